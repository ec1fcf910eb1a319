"""The event loop of one rank.

It is asyncio's own loop, and runs in a thread of the rank. Where a real one would wait in epoll, it
suspends that thread. So a rank's tasks, timers and exception handler are its own, a call that
blocks stops this rank alone, and whatever holds for a rank's threads holds for its coroutines: how
CPU time is counted, the watchdog, and the clock.
"""

import asyncio
import math
import sys
import threading
from asyncio.events import get_running_loop
from asyncio.tasks import _enter_task, _leave_task, current_task
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from greenlet import GreenletExit

from emucoll.net.waits import READY
from emucoll.programs.calls import STARTED_AT, users_line
from emucoll.programs.green import (
    MAX_KILLS,
    GreenThread,
    current_thread,
    handle_signal,
    let_signals_interrupt,
    suspend,
)
from emucoll.programs.process import CURRENT, Callback, EmulatedProcess, NotEmulated, Stopped
from emucoll.programs.watchdog import limit_s

MAX_BUSY_ITERATIONS, BUSY_PAUSE_S = 100, 1e-3
"""A loop that is never idle, such as one around `sleep(0)`, pauses after so many iterations, for
about the time that they take. Other ranks run meanwhile, and virtual time passes.
"""
_survivors: list[asyncio.Task[Any]] = []
"""Tasks that catch every cancellation. Freeing one would resume it again."""


class Resource(Protocol):
    """A connection or a server."""

    def end(self, closes: bool) -> None:
        """Stop calling the program, and close the socket if `closes` is True."""


class RankLoop(asyncio.BaseEventLoop):
    """An event loop without sockets; `emucoll.programs.network_loop` adds them."""

    _ready: Any
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, process: EmulatedProcess) -> None:
        super().__init__()
        self.process = process
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks, in the order of their creation."""
        self.resources: dict[Resource, None] = {}
        self.is_ending = False
        # asyncio's `_run_once` waits in `self._selector.select`, which leads to `select` below.
        self._selector: RankLoop | None = self
        self._main: asyncio.Future[Any] | None = None
        self._wakeup: asyncio.Future[None] | None = None
        self._busy_iterations = 0
        self._failed_at: WeakKeyDictionary[Any, float] | None = None
        """When tasks have raised exceptions, which the program may yet retrieve."""
        self._other_state: tuple[Any, Any, Any] = self, None, ()

    # -- running

    def run_forever(self) -> None:
        """See asyncio."""
        thread, loop = self._check_running(), self._as_private()
        loop._check_closed()
        hooks = loop._asyncgen_firstiter_hook, loop._asyncgen_finalizer_hook
        self._thread_id: int | None = threading.get_ident()
        self._other_state, thread.loop = (self, None, hooks), self
        self.swap()
        try:
            loop._run_once()
            while not loop._stopping:
                loop._run_once()
        finally:
            self.swap()
            loop._stopping, self._thread_id, thread.loop = False, None, None
            self._other_state = None, None, ()

    def _check_running(self) -> GreenThread:
        """Return the running thread, or raise RuntimeError if this loop cannot start in it."""
        thread = current_thread()
        if self.is_running():
            raise RuntimeError("This event loop is already running")
        if thread is None or thread.loop is not None:
            raise RuntimeError("Cannot run the event loop while another loop is running")
        return thread

    def _as_private(self) -> Any:
        """Return this loop, for the attributes of asyncio's that have no declared type."""
        return self

    def swap(self) -> None:
        """Exchange the state that Python keeps for each real thread, the running loop and task and
        the hooks of asynchronous generators, between this loop and the worker's.
        """
        loop, task, hooks = self._other_state
        running = get_running_loop()
        running_task = current_task(running)
        self._other_state = running, running_task, sys.get_asyncgen_hooks()
        if running_task is not None:
            _leave_task(running, running_task)
        asyncio._set_running_loop(loop)
        if task is not None:
            _enter_task(loop, task)
        sys.set_asyncgen_hooks(*hooks)

    def run_until_complete(self, future: Any) -> Any:
        """See asyncio."""
        self._check_running()
        if asyncio.isfuture(future) and future.get_loop() is self.process.shared.loop:
            # Its constructor is written in C, and has taken the worker's loop for the running one.
            raise NotEmulated("asyncio.Future() outside of a coroutine", "use loop.create_future()")
        self._main = asyncio.ensure_future(future, loop=self)
        try:
            return super().run_until_complete(self._main)
        finally:
            if self._main.done() and not self._main.cancelled():
                self._main.exception()  # it has been raised here, and is not to be reported again
            self._main = None

    @property
    def idle_main(self) -> object:
        """The task that the loop is run for, unless its thread is in one of the callbacks."""
        return self._main if self._wakeup is not None else None

    @property
    def has_work(self) -> bool:
        """True if something is pending that could still run code of the program."""
        return bool(self.tasks or self.resources or self._ready or self._scheduled)

    def select(self, timeout: float | None) -> tuple[()]:
        """Wait until `call_soon_threadsafe` is called or `timeout` seconds have passed."""
        shared = self.process.shared
        if self.is_ending or handle_signal(self.process):
            return ()
        if timeout == 0:
            # A busy loop still makes progress, so the watchdog must not take it for stuck.
            shared.turns += 1
            self._busy_iterations += 1
            if self._busy_iterations < MAX_BUSY_ITERATIONS:
                return ()
            timeout = BUSY_PAUSE_S
        self._busy_iterations = 0
        self._wakeup, timer = shared.loop.create_future(), None
        if timeout is not None:
            if not shared.is_virtual:  # as in epoll; the worker's loop would round down, and spin
                timeout = math.ceil(timeout * 1e3) * 1e-3
            # The timeout counts from this rank's clock, which its CPU time may have put ahead.
            timer = shared.loop.call_later(timeout + shared.ahead_s(), self._write_to_self)
        let_signals_interrupt(self.process, self._write_to_self)
        try:
            suspend(self._wakeup)
        finally:
            let_signals_interrupt(self.process, None)
            self._wakeup = None
            if timer is not None:
                timer.cancel()
        return ()

    def call_at(
        self, when: float, callback: Callback, *args: object, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        if self.process.shared.on_call is not None and callback != self.report_unseen_exceptions:
            self.process.shared.usage.note_wait(when - self.time())
        if (on_timer := self.process.shared.on_timer) is not None:
            now = self.time()
            delay, callback = on_timer(when - now, callback)
            when = now + delay
        return super().call_at(when, callback, *args, context=context)

    def _write_to_self(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def _process_events(self, _events: object) -> None:
        """Do nothing: network events are delivered as callbacks."""

    def catch_up(self) -> None:
        """Advance virtual time by the CPU time that the rank has used, if that is charged. Call
        this before the rank does something that other ranks can see.
        """
        if self.process.shared.occupy_cpu is not None and not self.is_ending and current_thread():
            # Ending the turn is enough: `run_thread` charges the CPU time between turns.
            suspend(READY)

    # -- tasks and their exceptions

    def create_task(
        self, coro: Coroutine[Any, Any, Any], *, context: Context | None = None, **keywords: Any
    ) -> asyncio.Task[Any]:
        """See asyncio."""
        if context is None:
            context = copy_context()
            context.run(STARTED_AT.set, users_line())
        # A context that the program has made itself has no rank, and would bypass the emulation.
        elif context.get(CURRENT) is None:
            context.run(CURRENT.set, self.process)
        task = super().create_task(coro, context=context, **keywords)
        self.tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: Any) -> None:
        """Look at a task's exception without marking it as retrieved."""
        del self.tasks[task]
        if isinstance(task._exception, Stopped):  # `return_exceptions` must not hide this
            self.fail(task._exception)
        elif task._exception is not None and task is not self._main:
            # asyncio reports it only when the task is freed, and others may wait for it in vain.
            self._watch_failed(task, self.time())

    def _watch_failed(self, task: object, failed_at: float) -> None:
        if self._failed_at is None:
            self._failed_at = WeakKeyDictionary()
            due_at = failed_at + limit_s(self.process.shared)
            self.call_at(due_at, self.report_unseen_exceptions, failed_at)
        self._failed_at[task] = failed_at

    def report_unseen_exceptions(self, until: float = math.inf) -> None:
        """Report the unretrieved exceptions that tasks have raised up to the time `until`."""
        if self.process.is_dead:
            return
        failed, self._failed_at = self._failed_at, None
        for task, failed_at in list(failed.items() if failed else ()):
            # asyncio clears `_log_traceback` when the program retrieves the exception.
            if task._log_traceback and failed_at > until:
                self._watch_failed(task, failed_at)
            elif task._log_traceback:
                message = "Task exception was never retrieved"
                context = {"message": message, "exception": task.exception(), "future": task}
                self.call_exception_handler(context)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run with an exception that asyncio would only log. Those of plain futures are
        left out: asyncio's streams leave some behind.
        """
        error, future = context.get("exception"), context.get("future")
        if error is not None and (future is None or isinstance(future, asyncio.Task)):
            self.fail(error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """See asyncio. A handler of the program's does not get what emucoll has raised."""
        error = context.get("exception")
        if isinstance(error, Stopped):
            self.fail(error)
        elif not self.is_ending and not isinstance(error, GreenletExit | asyncio.CancelledError):
            super().call_exception_handler(context)

    def fail(self, error: BaseException) -> None:
        """End the run with an exception of this rank."""
        if not self.is_ending:
            self.process.fail(error)

    # -- the end

    def end(self, cause: BaseException | None) -> None:
        """Cancel the tasks that are left, and close the loop. Unless the program has exited, its
        sockets stay open until the run is over: other ranks would mistake their closing for a
        failure.
        """
        if self.is_closed():
            return
        self.is_ending = True
        self._end_resources(closes=isinstance(cause, SystemExit) and not cause.code)
        for _ in range(MAX_KILLS):
            if not self.tasks:
                break
            for task in self.tasks:
                task.cancel()
            self.stop()  # after one iteration
            with suppress(SystemExit, GreenletExit):
                self.run_forever()
        _survivors.extend(self.tasks)
        self.close()

    def _end_resources(self, closes: bool) -> None:
        for resource in list(self.resources):
            resource.end(closes)
        self.resources.clear()

    def close(self) -> None:
        """See asyncio."""
        self.report_unseen_exceptions()
        super().close()
        self.is_ending, self._selector = True, None
        self._end_resources(closes=not self.process.shared.is_ending)

    def __del__(self) -> None:
        """Do nothing: a rank that is stopped cannot close its loops."""
