"""Locks and queues within a rank.

Only the primitives are emulated. `Event`, `Condition`, `Semaphore`, `Barrier`, `Timer`, `Queue` and
`ThreadPoolExecutor` are built on them in Python, and run as they are.
"""

import _thread
import asyncio
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

from emucoll.programs.calls import CallSite
from emucoll.programs.green import block, handle_signal, let_signals_interrupt
from emucoll.programs.patching import Patches, Redirect, namespace, patchable_modules
from emucoll.programs.process import CURRENT, EmulatedProcess
from emucoll.programs.thread_locals import REAL_LOCAL, Local
from emucoll.source_files import is_users_file

_REAL_LOCK, _REAL_RLOCK = type(threading.Lock()), type(threading.RLock())
_REAL_SIMPLE_QUEUE = queue.SimpleQueue
_real_allocate_lock = _thread.allocate_lock
# The C versions of these two know only real threads. The Python versions build on the locks and
# thread identities that are emulated.
_PythonRLock: Any = vars(threading)["_PyRLock"]
_PythonSimpleQueue: Any = vars(queue)["_PySimpleQueue"]


class Lock:
    """A `threading.Lock` that suspends only the thread that waits for it."""

    __slots__ = ("__weakref__", "_is_locked", "_waiters")

    def __init__(self) -> None:
        self._is_locked = False
        self._waiters: deque[asyncio.Future[bool]] | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """See `threading.Lock`."""
        if timeout != -1:
            _real_allocate_lock().acquire(blocking, timeout)  # raises if the arguments are invalid
        if not self._is_locked:
            self._is_locked = True
            return True
        if not blocking or timeout == 0:
            return False
        process = CURRENT.get()
        if process is None:
            return self._acquire_outside_of_ranks(timeout)
        if process.shared.on_call is not None:
            process.shared.usage.note_wait(timeout)
        return self.wait(process, timeout, process.shared.calls.count("lock"))

    def wait(self, process: EmulatedProcess, timeout: float, site: CallSite) -> bool:
        """Wait for a lock that is taken. As in Python, the wait goes on after a signal."""
        began_s = process.shared.loop.time()
        if self._wait_once(process, timeout, site):
            return True
        if not handle_signal(process):
            return False
        left_s = max(0.0, began_s + timeout - process.shared.loop.time())
        return self.acquire(timeout=-1 if timeout == -1 else left_s)

    def _wait_once(self, process: EmulatedProcess, timeout: float, site: CallSite) -> bool:
        loop = process.shared.loop
        waiter: asyncio.Future[bool] = loop.create_future()
        if self._waiters is None:
            self._waiters = deque()
        self._waiters.append(waiter)
        timer = loop.call_later(timeout, self._give_up, waiter) if timeout > 0 else None
        let_signals_interrupt(process, partial(self._give_up, waiter))
        try:
            return block(waiter, site)
        finally:
            let_signals_interrupt(process, None)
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
        state = "locked" if self._is_locked else "unlocked"
        return f"<{state} _thread.lock object at {id(self):#x}>"

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return _REAL_LOCK  # for `isinstance`

    __enter__ = acquire

    def __exit__(self, *_exception: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        self._is_locked, self._waiters = False, None


class RLock(_PythonRLock):  # type: ignore[misc]
    """A `threading.RLock` of a rank."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return _REAL_RLOCK


class SimpleQueue(_PythonSimpleQueue):  # type: ignore[misc]
    """A `queue.SimpleQueue` of a rank, and the base of a program's subclasses."""

    def __new__(cls, *_arguments: object, **_keywords: object) -> Any:
        """Set the queue up here, since subclasses of the C class need not call `__init__`."""
        self = super().__new__(cls)
        _PythonSimpleQueue.__init__(self)
        return self

    def __init__(self) -> None:
        pass

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return _REAL_SIMPLE_QUEUE if type(self) is SimpleQueue else type(self)


class _PerRank:
    """Stands in for a lock or a `threading.local` that was made at import, of which every real
    process would have its own. If ranks shared a lock, one that holds it at a barrier would keep
    the others out.
    """

    __slots__ = ("__weakref__", "_parts")

    def __init__(self, original: object, make: Callable[[], object]) -> None:
        object.__setattr__(self, "_parts", (original, make))

    def __getattribute__(self, name: str) -> Any:
        return getattr(_own(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(_own(self), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_own(self), name)

    def __repr__(self) -> str:
        return repr(_own(self))

    def __enter__(self) -> Any:
        return _own(self).__enter__()

    def __exit__(self, *exception: object) -> Any:
        return _own(self).__exit__(*exception)


def _own(stand_in: _PerRank) -> Any:
    original, make = object.__getattribute__(stand_in, "_parts")
    process = CURRENT.get()
    return original if process is None else process.own(stand_in, make)


def _new_lock(*_: object) -> Lock:
    return Lock()


def _new_rlock(*_: object) -> RLock:
    return RLock()


def patch_locks(patches: Patches) -> None:
    """Let the locks and queues that ranks make block only the thread that waits."""
    patches.rebind(
        [
            *(Redirect(real, _new_lock) for real in (threading.Lock, _thread.allocate_lock)),
            *(Redirect(real, _new_rlock) for real in (threading.RLock, _REAL_RLOCK)),
            Redirect(_REAL_SIMPLE_QUEUE, lambda _process: SimpleQueue(), base=SimpleQueue),
        ]
    )
    _separate_existing_locks(patches)


def _separate_existing_locks(patches: Patches) -> None:
    """Give every rank its own instance of the locks and thread-locals that were made without the
    patches: those in the globals of installed packages. The user's own modules are copied.
    """
    kinds = {_REAL_LOCK, _REAL_RLOCK, REAL_LOCAL}
    stand_ins: dict[int, _PerRank] = {}  # one for a lock that several modules have imported

    def separate(owner: object, names: Any) -> None:
        if kinds.isdisjoint(map(type, names.values())):
            return
        for name, value in list(names.items()):
            if type(value) in kinds:
                stand_in = stand_ins.setdefault(id(value), _PerRank(value, _maker_of(value)))
                patches.set(owner, name, stand_in)

    for module in patchable_modules():
        names = namespace(module)
        if is_users_file(str(names.get("__file__") or "<frozen>")):
            separate(module, names)


def _maker_of(original: object) -> Callable[[], object]:
    if type(original) is not REAL_LOCAL:
        return Lock if type(original) is _REAL_LOCK else RLock

    def copy_local() -> Local:
        local: Local = Local()
        vars(local).update(vars(original))
        return local

    # In an empty context no rank is current, so the values count as those of the import.
    return lambda: Context().run(copy_local)
