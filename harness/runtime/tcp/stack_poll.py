"""Asks all workers where their ranks wait, and collects the answers."""

import asyncio
from collections.abc import Callable, Sequence

from emucoll.harness.runtime.rpc.messages import RankStacks

BLOCKED_AFTER_S = 2.0
"""The seconds after which a worker that has not answered may be blocked by one of its ranks."""
EXTRA_S_PER_RANK = 1e-4
"""The seconds by which waits for an answer grow with each rank, whose frames have to be read."""


class StackPoll:
    """Collects stack dumps from all workers. Overlapping calls of `start` share one dump."""

    def __init__(
        self,
        workers: Sequence[str],
        nranks: int,
        send_request: Callable[[str], object],
        interrupt: Callable[[str], object],
    ) -> None:
        """`send_request` sends a worker the request. `interrupt` sends it a signal, at which it
        answers even if its event loop is blocked.
        """
        self.reports: dict[str, RankStacks] = {}
        """The answers to the last request, by worker."""
        self.extra_s = EXTRA_S_PER_RANK * nranks
        """The seconds that workers get in addition, for reading the frames of all ranks."""
        self._workers = workers
        self._send_request, self._interrupt = send_request, interrupt
        self._callbacks: list[Callable[[], object]] = []
        self._timers: list[asyncio.TimerHandle] = []

    def start(self, when_done: Callable[[], object] = lambda: None) -> None:
        """Ask the workers, and call `when_done` when all have answered or the time is up."""
        self._callbacks.append(when_done)
        if self._timers:  # a dump is in progress
            return
        self.reports.clear()
        for name in self._workers:
            self._send_request(name)
        loop = asyncio.get_running_loop()
        # Workers that stay silent are interrupted by a signal, and then get as long again.
        # `extra_s` allows for reading the frames of many ranks.
        self._timers = [
            loop.call_later(BLOCKED_AFTER_S + self.extra_s, self._interrupt_unresponsive),
            loop.call_later(2 * BLOCKED_AFTER_S + self.extra_s, self.finish),
        ]

    def _interrupt_unresponsive(self) -> None:
        """Signal the workers that have not answered: a rank may be blocking their event loop."""
        for name in self._workers:
            if name not in self.reports:
                self._interrupt(name)

    def add(self, name: str, report: RankStacks) -> None:
        """Keep a worker's answer, and finish if it was the last one missing."""
        self.reports[name] = report
        if len(self.reports) == len(self._workers):
            self.finish()

    def finish(self) -> None:
        """Stop waiting for answers, and call the callbacks of `start`."""
        while self._timers:
            self._timers.pop().cancel()
        while self._callbacks:
            self._callbacks.pop()()
