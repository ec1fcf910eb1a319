"""Start, watch and stop the processes of a run or of a fault-tolerant job.

A controller derives from `Supervisor`, and turns messages, exits, signals and its deadline into
events of its own state machine.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from emucoll.harness.runtime.processes.children import Process
from emucoll.harness.runtime.processes.signals import postpone_signals, record_signals
from emucoll.harness.runtime.processes.site import Site
from emucoll.harness.runtime.rpc.messages import AnyMessage, Stop


def run_controller[T](main: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Like `asyncio.run(main())`, but a signal waits until the task has started, and while the
    event loop is closed. A loop that is interrupted halfway prints a traceback when it is
    collected, or waits forever for a task whose first step it has lost.
    """
    runner, starting = asyncio.Runner(), ExitStack()

    async def start() -> T:
        starting.close()
        return await main()

    try:
        with starting:
            starting.enter_context(postpone_signals())
            return runner.run(start())
    finally:
        with postpone_signals():
            runner.close()


class Supervisor(ABC):
    """The processes, tasks and timers of a controller. None of them outlives `_supervise`."""

    def __init__(self) -> None:
        self._site: Site
        self._processes: dict[str, Process] = {}
        self._pids: dict[str, int] = {}
        self._done = asyncio.Event()
        """The subclass sets this to end `_supervise`."""
        self._stopping = False
        self._start_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: list[asyncio.TimerHandle] = []

    @abstractmethod
    async def _launch(self) -> None:
        """Start the first processes."""

    @abstractmethod
    def _on_start(self, process: Process) -> None:
        """Handle a process that has just been started. Its `Hello` may have arrived already."""

    @abstractmethod
    def _on_message(self, name: str, message: AnyMessage) -> None:
        """Handle a message from the process `name`."""

    @abstractmethod
    async def _watch_exit(self, process: Process) -> None:
        """Wait until the process has ended, and handle that."""

    @abstractmethod
    def _on_interrupt(self) -> None:
        """Handle Ctrl-C, SIGTERM or SIGHUP."""

    @abstractmethod
    def _on_deadline(self) -> None:
        """Handle the passing of the deadline."""

    @abstractmethod
    async def _shut_down(self) -> None:
        """Stop all processes, and wait until they have ended. It must call `_wait_for_exits`."""

    def _catch_signals(self) -> AbstractContextManager[list[int]]:
        """Return a context in which signals call `_on_interrupt`. It yields their numbers."""
        loop = asyncio.get_running_loop()
        return record_signals(lambda: loop.call_soon_threadsafe(self._on_interrupt))

    async def _supervise(self, deadline_s: float) -> None:
        """Launch the processes, handle their messages until `_done` is set, and shut them down."""
        self._call_later(deadline_s, self._on_deadline)
        self._create_task(self._receive_messages())
        try:
            await self._launch()
            await self._done.wait()
        finally:
            for timer in self._timers:
                timer.cancel()
            await self._shut_down()
            await asyncio.sleep(0)  # one more turn for messages that have already arrived
            for task in list(self._tasks):
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _receive_messages(self) -> None:
        while True:
            name, message = await self._site.receive()
            self._on_message(name, message)

    async def _start_processes(
        self,
        names: Sequence[str],
        uses_engine: bool = False,
        hash_seeds: Mapping[str, int] | None = None,
    ) -> None:
        """Start these processes, unless all are being stopped. Raises HarnessError."""
        async with self._start_lock:  # the fork server's client handles one request at a time
            async for process in self._site.start(names, uses_engine, hash_seeds or {}):
                self._processes[process.name] = process
                self._pids[process.name] = process.pid
                self._create_task(self._watch_exit(process))
                if self._stopping:  # it has started too late to be sent `Stop`
                    process.kill()
                self._on_start(process)

    def _stop_processes(self) -> None:
        """Send every process `Stop`, and kill those that have not connected. Does not wait."""
        self._stopping = True
        self._site.cancel_start()
        for name, process in self._processes.items():
            if self._site.rpc.is_registered(name):
                self._site.rpc.send(name, Stop())
            else:
                process.kill()

    async def _wait_for_exits(self, timeout_s: float) -> list[str]:
        """Stop all processes and wait until they have ended. Kill those that take longer than
        `timeout_s`, and return their names.
        """
        if not self._stopping:
            self._stop_processes()
        # Wait for a start that is in progress, so that its process is in `_processes`, too.
        async with self._start_lock:
            waits = [process.wait_or_kill(timeout_s) for process in self._processes.values()]
        ended_in_time = dict(zip(self._processes, await asyncio.gather(*waits), strict=True))
        return [name for name, in_time in ended_in_time.items() if not in_time]

    def _create_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background, at most until all processes have ended."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _call_later(self, delay_s: float, callback: Callable[..., object], *args: object) -> None:
        """Set a timer, which is cancelled when the shutdown begins."""
        self._timers.append(asyncio.get_running_loop().call_later(delay_s, callback, *args))
