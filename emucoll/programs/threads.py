"""Threads and locks within a rank.

Only the primitives are emulated. `Event`, `Condition`, `Semaphore`, `Barrier`, `Timer`, `Queue` and
`ThreadPoolExecutor` are built on them in Python, and run as they are.
"""

import _thread
import _threading_local
import asyncio
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from types import CodeType
from typing import Any

from emucoll.programs.calls import STARTED_AT, users_line
from emucoll.programs.green import GreenThread, block, current_thread, run_thread
from emucoll.programs.patching import Patches, Redirect, namespace, patchable_modules
from emucoll.programs.process import CURRENT, EmulatedProcess, Stopped
from emucoll.source_files import is_users_file

_RUNNING = "_emucoll_running"
"""The attribute of a `Thread` that a rank has started: a Lock that is held until it has ended."""
_PythonRLock: Callable[[], Any] = vars(threading)["_PyRLock"]
_PythonSimpleQueue: Callable[[], Any] = vars(queue)["_PySimpleQueue"]
_REAL_LOCK, _REAL_RLOCK, _REAL_LOCAL = (
    type(threading.Lock()),
    type(threading.RLock()),
    threading.local,
)
_REAL_ALLOCATE_LOCK = _thread.allocate_lock
_real_get_ident = threading.get_ident


class Lock:
    """A `threading.Lock` that suspends only the thread that waits for it."""

    __slots__ = ("__weakref__", "_is_locked", "_waiters")

    def __init__(self) -> None:
        self._is_locked = False
        self._waiters: deque[asyncio.Future[bool]] | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """See `threading.Lock`."""
        if timeout != -1 and (not blocking or not 0 <= timeout <= threading.TIMEOUT_MAX):
            _REAL_ALLOCATE_LOCK().acquire(blocking, timeout)  # raises Python's own error
        if not self._is_locked:
            self._is_locked = True
            return True
        if not blocking or timeout == 0:
            return False
        process = CURRENT.get()
        if process is None:
            return self._acquire_outside_of_ranks(timeout)
        loop = process.shared.loop
        waiter: asyncio.Future[bool] = loop.create_future()
        if self._waiters is None:
            self._waiters = deque()
        self._waiters.append(waiter)
        timer = loop.call_later(timeout, self._give_up, waiter) if timeout > 0 else None
        try:
            return block(waiter, process.shared.calls.count("lock"))
        finally:
            waiter.cancel()  # if the thread is killed, `release` must pass it over
            if timer is not None:
                timer.cancel()

    def _give_up(self, waiter: asyncio.Future[bool]) -> None:
        if not waiter.done() and self._waiters is not None:
            self._waiters.remove(waiter)
            waiter.set_result(False)

    def _acquire_outside_of_ranks(self, timeout: float) -> bool:
        """Wait in real time. A lock outlives its run if a rank has imported the module with it."""
        end_s = time.monotonic() + timeout
        while not self.acquire(blocking=False):
            if timeout > 0 and time.monotonic() > end_s:
                return False
            time.sleep(1e-3)
        return True

    def release(self) -> None:
        """See `threading.Lock`. The thread that has waited longest gets the lock."""
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        while self._waiters:
            if not (waiter := self._waiters.popleft()).done():
                # The lock stays locked, so that no other thread takes it before the waiter runs.
                waiter.set_result(True)
                return
        self._is_locked = False

    def locked(self) -> bool:
        """See `threading.Lock`."""
        return self._is_locked

    def __repr__(self) -> str:
        return f"<{'locked' if self._is_locked else 'unlocked'} lock object at {id(self):#x}>"

    __enter__ = acquire

    def __exit__(self, *_exception: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        self._is_locked, self._waiters = False, None


class _PerRank:
    """Stands in for a module's global lock or `threading.local`, of which every real process would
    have its own. If ranks shared a lock, one that holds it at a barrier would keep the others out.
    """

    def __init__(self, original: object, make: Callable[[], object]) -> None:
        vars(self).update(_original=original, _make=make)

    def _own(self) -> Any:
        process = CURRENT.get()
        return self._original if process is None else process.own(self, self._make)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._own(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._own(), name)

    def __enter__(self) -> Any:
        return self._own().__enter__()

    def __exit__(self, *exception: object) -> Any:
        return self._own().__exit__(*exception)


def patch_threads(patches: Patches) -> None:
    """Let the threads that ranks start be greenlets, and their locks block only these."""
    factories = {
        id(real): Redirect(real, lambda _process: Lock())
        for real in (threading.Lock, vars(threading)["_allocate_lock"])  # the same until 3.12
    }
    # `rebind` skips the module `_thread`, but programs may call this function through it.
    start_new_thread = Redirect(_thread.start_new_thread, _start_new_thread)
    patches.set(_thread, "start_new_thread", start_new_thread)
    patches.rebind(
        [
            *factories.values(),
            start_new_thread,
            # The C versions of these three know only real threads. The Python versions build on the
            # locks and thread identities that are emulated here.
            Redirect(threading.RLock, lambda _process: _PythonRLock()),
            Redirect(threading.local, lambda _process: _threading_local.local()),
            Redirect(queue.SimpleQueue, lambda _process: _PythonSimpleQueue()),
            Redirect(threading.get_ident, _get_ident),
            Redirect(threading.current_thread, _current_thread),
            Redirect(threading.main_thread, _main_thread),
        ]
    )
    patches.method(threading.Thread, "start", _start)
    patches.method(threading.Thread, "join", _join)
    patches.method(threading.Thread, "is_alive", _is_alive)


def separate_global_locks(patches: Patches) -> None:
    """Give every rank its own instance of the locks and thread-locals in modules' globals."""
    makers: dict[type, Callable[[], object]] = {
        _REAL_LOCK: Lock,
        _REAL_RLOCK: _PythonRLock,
        _REAL_LOCAL: _threading_local.local,
    }
    stand_ins: dict[int, _PerRank] = {}  # one for a lock that several modules have imported
    for module in patchable_modules():
        names = namespace(module)
        if makers.keys().isdisjoint(map(type, names.values())):
            continue
        if not is_users_file(str(names.get("__file__") or "<frozen>")):
            continue
        for name, value in list(names.items()):
            make = makers.get(type(value))
            # A thread-local that was given values at import needs them in the main thread.
            if make is not None and not getattr(value, "__dict__", None):
                patches.set(module, name, stand_ins.setdefault(id(value), _PerRank(value, make)))


def _get_ident(_process: EmulatedProcess) -> int:
    thread = current_thread()
    return _real_get_ident() if thread is None else id(thread)


def _current_thread(process: EmulatedProcess) -> Any:
    thread = current_thread()
    return _main_thread(process) if thread is None or thread.is_main else thread.handle


def _main_thread(process: EmulatedProcess) -> Any:
    if process.main_thread is None:
        process.main_thread = threading.Thread(name="MainThread", daemon=False)
        vars(process.main_thread)[_RUNNING] = running = Lock()
        running.acquire()
    return process.main_thread


def _start(process: EmulatedProcess, _original: object, handle: threading.Thread) -> None:
    state = vars(handle)
    if _RUNNING in state:
        raise RuntimeError("threads can only be started once")
    state[_RUNNING] = running = Lock()
    running.acquire()
    # Finalizers and exit handlers join threads outside of any rank, where nothing can be waited
    # for, and where Python's own `join` would complain of a thread that it has never started.
    handle_type = type(handle)
    state["join"] = lambda *arguments, **keywords: (
        None if CURRENT.get() is None else handle_type.join(handle, *arguments, **keywords)
    )
    thread = GreenThread(process, handle)
    # `Thread.ident` must agree with what `_get_ident` returns within the thread.
    state["_ident"] = id(thread)
    process.start_task(_run(thread, handle, running, users_line()))


def _start_new_thread(
    _process: EmulatedProcess,
    function: Callable[..., object],
    arguments: tuple[object, ...],
    keywords: dict[str, object] | None = None,
) -> int | None:
    handle = threading.Thread(target=function, args=arguments, kwargs=keywords, daemon=True)
    handle.start()
    return handle.ident


async def _run(
    thread: GreenThread, handle: threading.Thread, running: Lock, line: tuple[CodeType, int]
) -> None:
    def run() -> None:
        STARTED_AT.set(line)
        handle.run()

    try:
        await run_thread(thread, run)
    except SystemExit:  # this ends only its thread, as in a real process
        pass
    except (Exception, Stopped) as error:
        thread.process.fail(error)
    finally:
        running.release()


def _join(
    process: EmulatedProcess, original: Any, handle: threading.Thread, timeout: float | None = None
) -> None:
    running: Lock | None = vars(handle).get(_RUNNING)
    if running is None:
        original(handle, timeout)
    elif handle is _current_thread(process):
        raise RuntimeError("cannot join current thread")
    elif running.acquire(timeout=-1 if timeout is None else max(timeout, 0)):
        running.release()


def _is_alive(_process: EmulatedProcess, original: Any, handle: threading.Thread) -> bool:
    running: Lock | None = vars(handle).get(_RUNNING)
    return bool(original(handle)) if running is None else running.locked()
