"""`select`, `poll` and `epoll` within a rank, and thus the module `selectors`.

The descriptors are real. But a rank that waited for them in the kernel would stop the threads and
ranks that could make them ready, so it looks at them between sleeps. Without any descriptor, such a
call is only a sleep.
"""

import math
import select
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import Any

from emucoll.programs.clocks import is_seconds, pause
from emucoll.programs.locks import Lock
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import CURRENT, EmulatedProcess

MIN_PAUSE_S, MAX_PAUSE_S, PAUSE_SHARE = 1e-3, 0.1, 0.1
"""The pause between two looks is this share of the time waited so far, within these bounds."""
_real_select, _real_poll, _real_epoll = select.select, select.poll, select.epoll


def patch_polling(patches: Patches) -> None:
    """Let a wait for descriptors suspend only its thread, on the clock of its rank."""
    patches.rebind(
        [
            Redirect(_real_select, _select),
            Redirect(_real_poll, lambda _process: _Poll(_real_poll())),
            Redirect(_real_epoll, lambda _, *sizes, **keys: _Epoll(_real_epoll(*sizes, **keys))),
        ]
    )


def _wait[T: Iterable[object]](
    look: Callable[[float], T],
    timeout_s: float | None,
    has_descriptors: bool,
    is_among_ranks: bool = False,
) -> T:
    """Return what `look` finds once there is something, or after the timeout. `look` gets the real
    seconds for which it may wait, which it need not if only ranks can end the wait.
    """
    process = CURRENT.get()
    assert process is not None
    if not has_descriptors:
        if timeout_s is None:
            (never_released := Lock()).acquire()
            never_released.acquire()
        pause(process, timeout_s or 0.0)
        return look(0)
    began_s, really_began_s = process.rank.clock.now(), monotonic()
    found, waited_s = look(0), 0.0
    left_s = math.inf if timeout_s is None else timeout_s
    while not any(found):
        # A timeout of 0 pauses as well, or a loop around it would never let another thread run.
        pause(process, min(left_s, max(MIN_PAUSE_S, min(PAUSE_SHARE * waited_s, MAX_PAUSE_S))))
        waited_s = process.rank.clock.now() - began_s
        # The other end may be a subprocess, which must get as much real time as has been simulated.
        behind_s = max(0.0, waited_s - (monotonic() - really_began_s))
        found = look(0 if is_among_ranks else behind_s)
        if timeout_s is not None and (left_s := timeout_s - waited_s) <= 0:
            break
    return found


def _select(
    _process: EmulatedProcess, reads: Any, writes: Any, errors: Any, timeout: Any = None, /
) -> Any:
    lists = list(reads), list(writes), list(errors)
    if timeout is not None and not (is_seconds(timeout) and timeout >= 0):
        return _real_select(*lists, timeout)  # raises Python's own error
    return _wait(partial(_real_select, *lists), timeout, any(lists))


def wait_until_readable(fd: int, timeout_s: float | None, is_among_ranks: bool) -> bool:
    """Suspend the running thread until a descriptor can be read. Return False after the timeout."""
    poll = _real_poll()
    poll.register(fd, select.POLLIN)
    return bool(
        _wait(
            lambda wait_s: poll.poll(wait_s * 1e3),
            timeout_s,
            has_descriptors=True,
            is_among_ranks=is_among_ranks,
        )
    )


class _Poll:
    """A rank's `select.poll()`."""

    def __init__(self, real: Any) -> None:
        self._real, self._descriptors = real, set[int]()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._real)  # for `isinstance`

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def register(self, fd: Any, *arguments: Any, **keywords: Any) -> None:
        self._real.register(fd, *arguments, **keywords)
        self._descriptors.add(fd if isinstance(fd, int) else fd.fileno())

    def unregister(self, fd: Any) -> None:
        self._real.unregister(fd)
        self._descriptors.discard(fd if isinstance(fd, int) else fd.fileno())

    def poll(self, timeout: Any = None, /) -> Any:
        if CURRENT.get() is None or not (timeout is None or is_seconds(timeout)):
            return self._real.poll(timeout)
        timeout_s = None if timeout is None or timeout < 0 else math.ceil(timeout) / 1e3
        return _wait(
            lambda wait_s: self._real.poll(wait_s * 1e3), timeout_s, bool(self._descriptors)
        )


class _Epoll(_Poll):
    """A rank's `select.epoll()`."""

    def poll(self, timeout: Any = None, maxevents: int = -1) -> Any:
        if CURRENT.get() is None or not (timeout is None or is_seconds(timeout)):
            return self._real.poll(timeout, maxevents)
        look = partial(self._real.poll, maxevents=maxevents)
        timeout_s = None if timeout is None or timeout < 0 else timeout
        # Without a timeout, the caller expects another thread to register a descriptor.
        return _wait(look, timeout_s, bool(self._descriptors) or timeout_s is None)

    def __enter__(self) -> _Epoll:
        self._real.__enter__()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._real.close()
