"""Decides when each rank of a worker starts: by the start window, and after its start skew."""

import asyncio
from collections import deque
from collections.abc import Callable, Container, Sequence

from emucoll.harness.runtime.ranks.fault_injection import RankFaults
from emucoll.harness.runtime.ranks.state import (
    ADMISSION,
    NEVER_STARTED,
    START_SKEW,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.rank import Rank
from emucoll.trace import Trace

MAX_ADMITTED_PER_TURN = 64
"""How many ranks are admitted in one turn of the event loop."""


class Admission:
    """The ranks of a worker that have yet to start."""

    def __init__(
        self,
        spec: Spec,
        ranks: Sequence[Rank],
        faults: RankFaults,
        trace: Trace,
        since_start_s: Callable[[], float],
        launch: Callable[[Rank], None],
    ) -> None:
        """`ranks` are those that run in this worker, and `launch` starts one of them."""
        self._spec, self._faults, self._trace = spec, faults, trace
        self._since_start_s, self._launch = since_start_s, launch
        self._waiting = deque(ranks)
        self._admission_phase, self._skew_phase = trace.phase(ADMISSION), trace.phase(START_SKEW)
        self._loop = asyncio.get_running_loop()  # looking it up costs a system call
        self._skew_timers: list[asyncio.TimerHandle] = []

    def open(self, window: int, leaders: Container[int]) -> None:
        """Fill the start window. `leaders` are the ranks that publish the roots' unique ids, for
        which all others wait. So they start first, and are not counted in the window.
        """
        self._waiting = deque(sorted(self._waiting, key=lambda rank: rank.rank not in leaders))
        self._admit_many(window + sum(rank.rank in leaders for rank in self._waiting))

    def _admit_many(self, count: int) -> None:
        """Admit a few ranks in each turn of the event loop. Ranks that have started are served in
        between, as they would be if every rank had a process of its own.
        """
        for _ in range(min(count, MAX_ADMITTED_PER_TURN)):
            self.admit_next()
        if count > MAX_ADMITTED_PER_TURN and self._waiting:
            self._loop.call_soon(self._admit_many, count - MAX_ADMITTED_PER_TURN)

    def admit_next(self) -> None:
        """Let the next rank start, at once or after its start skew. A rank that must never start
        (fault injection) is admitted too, and keeps its place in the window as a dead host would.
        """
        if not self._waiting:
            return
        rank = self._waiting.popleft()
        self._trace.wall[self._admission_phase][rank.slot] = self._since_start_s()
        if self._faults.never_starts(rank.rank):
            rank.phase = self._trace.phase(NEVER_STARTED)
            return
        late_s = start_delay_s(self._spec.start_skew, rank.rank, self._spec.seed)
        if not late_s:
            self._launch(rank)
            return
        rank.phase = self._skew_phase
        timer = self._loop.call_later(late_s, self._launch_late, rank, rank.clock.now())
        self._skew_timers.append(timer)

    def _launch_late(self, rank: Rank, admitted_at: float) -> None:
        """Record how long a rank was delayed by its start skew, and start it."""
        now = rank.clock.now()
        self._trace.wall[self._skew_phase][rank.slot] = now - admitted_at
        if self._trace.spans is not None:
            no_peer = None
            self._trace.spans.add(rank.slot, self._skew_phase, no_peer, admitted_at, now)
        self._launch(rank)

    def delay_s(self, slot: int) -> float:
        """Return how long a rank has waited for its admission and its start skew."""
        wall = self._trace.wall
        return wall[self._admission_phase][slot] + wall[self._skew_phase][slot]

    def close(self) -> None:
        """Let no further rank start."""
        self._waiting.clear()
        for timer in self._skew_timers:
            timer.cancel()
