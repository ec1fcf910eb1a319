"""Runs blocking code in greenlets, so that thousands of its threads share one event loop.

Each greenlet is driven by a coroutine. When the code blocks, it hands an awaitable to that
coroutine, which awaits it outside of the greenlet. So the network is only ever used from the event
loop's own stack.
"""

import asyncio
import ctypes
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

from greenlet import getcurrent, greenlet

from emucoll.programs.calls import CallSite
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.program import PROGRAM

T = TypeVar("T")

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


class GreenThread(greenlet):
    """One thread of a rank."""

    __slots__ = ("cpu_s", "handle", "ident", "is_main", "loop", "process")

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

    def run(self, function: Callable[..., object], *arguments: object) -> object:
        """Call the thread's function."""
        # A new greenlet starts with an empty context, and inherits nothing from its creator.
        CURRENT.set(self.process)
        return function(*arguments)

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
            except (Exception, SystemExit):  # the run is over, and its outcome stands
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
    resume: Callable[..., Any] = thread.switch
    arguments = (function, *arguments)
    uncharged_s = 0.0
    try:
        while True:
            if thread.process.resumption is not None:
                await thread.process.until_resumed()
            # Other ranks have put their own copies into `sys.modules` since this thread's last
            # turn.
            if thread.process.modules is not None:
                sys.modules.update(thread.process.modules)
            shared.begin_turn(rank)
            try:
                awaited = resume(*arguments)
            finally:
                uncharged_s += shared.end_turn(rank)
                thread.cpu_s += shared.last_turn_cpu_s
            # Charge the CPU time first, so that the thread's request starts after its computation.
            if shared.occupy_cpu is not None and uncharged_s > shared.min_charged_s:
                try:
                    await shared.occupy_cpu(rank, uncharged_s)
                except asyncio.CancelledError:
                    _discard(awaited)
                    raise
                uncharged_s = 0.0
            if thread.dead:
                return awaited
            try:
                resume, arguments = thread.switch, (await awaited,)
            # A cancellation is not passed on to the program: it ends the thread through `kill`.
            except Exception as error:
                resume, arguments = thread.throw, (error,)
    finally:
        thread.kill()


def current_thread() -> GreenThread | None:
    """Return the running thread of a rank; None outside of ranks."""
    running = getcurrent()
    return running if isinstance(running, GreenThread) else None


def thread_ident(process: EmulatedProcess) -> int:
    """Return `threading.get_ident()` for the running thread of a rank."""
    running = getcurrent()
    return running.ident if isinstance(running, GreenThread) else process.main_ident


def suspend(awaitable: Awaitable[T]) -> T:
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


def block(awaitable: Awaitable[T], site: CallSite, peer: str | None = None) -> T:
    """Suspend the running thread as `suspend` does. The time counts for `site`, and in a rank's
    main thread for the phase of its operation.
    """
    thread = getcurrent()
    if not isinstance(thread, GreenThread):
        _discard(awaitable)
        raise NotEmulated(
            f"a blocking `{site.operation}` outside of a rank's threads",
            "it would stop all ranks of the worker; run coroutines with asyncio.run",
        )
    rank = thread.process.rank
    began_s = rank.clock.now()
    # The phases of a rank add up to its total time, so other threads' waits belong to no phase.
    span = rank.span(f"{PROGRAM}.{site.operation}", peer) if thread.is_main else None
    if span is not None:
        span.__enter__()
    try:
        return suspend(awaitable)
    finally:
        site.is_background = not thread.is_main
        site.wait_s += rank.clock.now() - began_s
        if span is not None:
            span.__exit__(None, None, None)  # also after an exception, which may be expected
