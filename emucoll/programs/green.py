"""Runs blocking code in greenlets, so that thousands of its threads share one event loop.

Each greenlet is driven by a coroutine. When the code blocks, it hands an awaitable to that
coroutine, which awaits it outside of the greenlet. So the network is only ever used from the event
loop's own stack. A `DirectWait` spares the coroutine: its events resume the greenlet themselves.
"""

import asyncio
import ctypes
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, NamedTuple, Protocol

from greenlet import getcurrent, greenlet

from emucoll.net.waits import Stepped, running_waiter
from emucoll.programs.calls import CallSite
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated

MAX_KILLS = 100
"""How often a thread is interrupted at the end. Each `finally` that blocks takes one more."""
_survivors: list[greenlet] = []
"""Threads that catch every exception. Freeing one would resume it again."""


class ThreadsLoop(Protocol):
    """An event loop that runs in a thread of a rank (`emucoll.programs.rank_loop`)."""

    @property
    def idle_main(self) -> object:
        """The task that the loop waits for, if it is idle."""

    def swap(self) -> None:
        """Make the worker's loop the running one in place of this, or the other way round."""


class DirectWait:
    """A wait that resumes its thread by itself, and so saves resuming a chain of coroutines."""

    __slots__ = ()

    def begin(self, thread: GreenThread) -> bool:
        """Begin to wait, and return True if there is nothing to wait for. Otherwise end the wait
        with `thread.resume`, or give `thread.wake_task` an awaitable that completes it. The
        wait has to charge the thread's CPU time, as `run_thread` does.
        """
        raise NotImplementedError

    def abandon(self) -> None:
        """Leave the thread alone from now on, since it is being ended."""
        raise NotImplementedError


class _Raised(NamedTuple):
    error: BaseException


class GreenThread(greenlet):
    """One thread of a rank."""

    __slots__ = (
        "_needs_task",
        "_outcome",
        "_task",
        "_wait",
        "cpu_s",
        "handle",
        "ident",
        "is_main",
        "loop",
        "process",
        "uncharged_s",
    )
    _needs_task: bool
    _outcome: object
    _wait: DirectWait

    def __init__(self, process: EmulatedProcess, handle: object = None) -> None:
        """`handle` is the program's `threading.Thread`; None for the rank's main thread."""
        super().__init__()
        self.process, self.handle, self.is_main = process, handle, handle is None
        # What a coroutine leaves running goes on in a new greenlet, as the same main thread.
        self.ident = (
            process.main_ident if self.is_main or handle is process.main_thread else id(self)
        )
        self.loop: ThreadsLoop | None = None
        self.cpu_s = 0.0
        """The CPU time of the thread's finished turns."""
        self.uncharged_s = 0.0
        """The part of that time which has yet to pass as virtual time."""
        self._task: Stepped | None = None

    def run(self, call: tuple[Callable[..., object], tuple[object, ...]]) -> object:
        """Call the thread's function with its arguments."""
        # A new greenlet starts with an empty context, and inherits nothing from its creator.
        CURRENT.set(self.process)
        function, arguments = call
        return function(*arguments)

    def take_turn(self, resume: Callable[[Any], Any], argument: object) -> Any:
        """Run the thread through `switch` or `throw`. Return what it then waits for, or its result
        if it has ended.
        """
        process = self.process
        shared = process.shared
        shared.begin_turn(process.rank)
        try:
            if shared.copied_modules is None or process.modules is None:
                return resume(argument)
            return shared.copied_modules.take_turn(process.modules, resume, argument)
        finally:
            self.uncharged_s += shared.end_turn(process.rank)
            self.cpu_s += shared.last_turn_cpu_s

    @types.coroutine
    def run_without_task(self, wait: DirectWait) -> Generator[object, None, Any]:
        """Suspend the thread's task for as long as the thread meets only direct waits. Return what
        the task has to await then, or the thread's result. Raises what the thread raises.
        """
        self._needs_task, self._wait, self._outcome = False, wait, None
        if wait.begin(self):
            self.resume(None)
        try:
            if not self._needs_task:
                self._task = running_waiter()
                yield self._task.waits_for
        except BaseException:  # the task was cancelled
            self._wait.abandon()
            _discard(self._outcome)
            raise
        finally:
            self._task = None
        outcome, self._outcome = self._outcome, None
        if isinstance(outcome, _Raised):
            raise outcome.error
        return outcome

    def resume(self, result: object) -> None:
        """End the thread's direct wait with a result, and run the thread until it waits again."""
        while True:
            try:
                awaited = self.take_turn(self.switch, result)
            except BaseException as error:
                awaited = _Raised(error)
            if not isinstance(awaited, DirectWait):
                self.wake_task(awaited)
                return
            self._wait, result = awaited, None
            if not awaited.begin(self):
                return

    def wake_task(self, outcome: object) -> None:
        """Let `run_without_task` return `outcome`."""
        self._needs_task, self._outcome = True, outcome
        if self._task is not None:
            self._task.step()

    def kill(self) -> None:
        """End the thread where it waits."""
        if self.process.is_dead and not self.dead:
            # Freeing a greenlet runs its `finally` blocks, which a crashed process does not. Even a
            # global list would be freed when Python exits.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
            return
        for _ in range(MAX_KILLS):
            if self.dead:
                return
            try:
                _discard(self.throw())
            except Exception, SystemExit:  # the run is over, and its outcome stands
                return
        _survivors.append(self)


def _discard(awaitable: object) -> None:
    """Close a coroutine that will not be awaited, so that Python does not warn of it."""
    if asyncio.iscoroutine(awaitable):
        awaitable.close()


async def run_thread(thread: GreenThread, function: Callable[..., Any], *arguments: object) -> Any:
    """Run `function` in `thread` and return its result. Raises what it raises."""
    rank, shared = thread.process.rank, thread.process.shared
    thread.parent = getcurrent()  # and not the thread that has started it
    resume: Callable[[Any], Any] = thread.switch
    argument: object = (function, arguments)
    try:
        while True:
            if thread.process.resumption is not None:
                await thread.process.until_resumed()
            awaited = thread.take_turn(resume, argument)
            if isinstance(awaited, DirectWait):
                awaited = await thread.run_without_task(awaited)
            # Charge the CPU time first, so that the thread's request starts after its computation.
            if shared.occupy_cpu is not None and thread.uncharged_s > shared.min_charged_s:
                try:
                    await shared.occupy_cpu(rank, thread.uncharged_s)
                except asyncio.CancelledError:
                    _discard(awaited)
                    raise
                thread.uncharged_s = 0.0
            if thread.dead:
                return awaited
            try:
                resume, argument = thread.switch, await awaited
            # A cancellation is not passed on to the program: it ends the thread through `kill`.
            except Exception as error:
                resume, argument = thread.throw, error
    finally:
        thread.kill()


def current_thread() -> GreenThread | None:
    """Return the running thread of a rank; None outside of ranks."""
    running = getcurrent()
    return running if isinstance(running, GreenThread) else None


def require_thread(operation: str) -> GreenThread:
    """Return the running thread, which is about to block. Raises NotEmulated outside of ranks."""
    thread = getcurrent()
    if not isinstance(thread, GreenThread):
        raise NotEmulated(
            f"a blocking `{operation}` outside of a rank's threads",
            "it would stop all ranks of the worker; run coroutines with asyncio.run",
        )
    return thread


def thread_ident(process: EmulatedProcess) -> int:
    """Return `threading.get_ident()` for the running thread of a rank."""
    running = getcurrent()
    return running.ident if isinstance(running, GreenThread) else process.main_ident


def suspend[T](awaitable: Awaitable[T] | DirectWait) -> T:
    """Suspend the running thread until `awaitable` is done, and return its result."""
    thread = current_thread()
    assert thread is not None and thread.parent is not None
    # asyncio keeps its running loop for each real thread, which all greenlets share. So the
    # worker's loop must be put back for as long as this thread is suspended.
    if thread.loop is not None:
        thread.loop.swap()
    try:
        result: T = thread.parent.switch(awaitable)
        return result
    finally:
        if thread.loop is not None:
            thread.loop.swap()


def let_signals_interrupt(process: EmulatedProcess, wake: Callable[[], None] | None) -> None:
    """Say what ends the wait that the running thread is about to begin; None once it is over."""
    if process.shared.sends_signals and thread_ident(process) == process.main_ident:
        process.interrupt = wake
        if wake is not None and process.pending_signal is not None:
            wake()


def handle_signal(process: EmulatedProcess) -> bool:
    """Run the handler of a pending signal if this is the main thread, and return whether it is."""
    if process.pending_signal is None or thread_ident(process) != process.main_ident:
        return False
    deliver, process.pending_signal = process.pending_signal, None
    deliver()
    return True


def call_in_workers_loop(function: Callable[[], None]) -> None:
    """Call a function that may resume tasks of the worker, for which its loop must be running."""
    thread = current_thread()
    if thread is None or thread.loop is None:
        function()
        return
    thread.loop.swap()
    try:
        function()
    finally:
        thread.loop.swap()


def block[T](awaitable: Awaitable[T] | DirectWait, site: CallSite, peer: str | None = None) -> T:
    """Suspend the running thread as `suspend` does. The time counts for `site`, and in a rank's
    main thread for the phase of its operation.
    """
    try:
        thread = require_thread(site.operation)
    except NotEmulated:
        _discard(awaitable)
        raise
    rank = thread.process.rank
    began_s = rank.clock.now()
    # The phases of a rank add up to its total time, so other threads' waits belong to no phase.
    span = rank.span(site.phase_name, peer) if thread.is_main else None
    if span is not None:
        span.__enter__()
    try:
        return suspend(awaitable)
    finally:
        site.is_background = not thread.is_main
        site.wait_s += rank.clock.now() - began_s
        if span is not None:
            span.__exit__(None, None, None)  # also after an exception, which may be expected
