"""Signals within a rank. The real ones belong to the worker, so each rank has its own handlers,
masks and timer here.

A signal that the main thread sends to its own process is handled at once, as in CPython. The
SIGTERM of a fault interrupts a sleep, a lock or an event loop, but no call of the store, which
waits in C++. Any other signal is refused when it is due.
"""

import _thread
import asyncio
import errno
import math
import operator
import os
import signal
import sys
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from emucoll.programs.calls import innermost_users_frame, users_line
from emucoll.programs.green import handle_signal, suspend, thread_ident
from emucoll.programs.modules import copy_modules_if_imported_by
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import EmulatedProcess, NotEmulated
from emucoll.programs.usage import calling_line

_INITIAL_HANDLERS: dict[int, Any] = {
    signal.SIGINT: signal.default_int_handler,
    **dict.fromkeys((signal.SIGPIPE, signal.SIGXFSZ), signal.SIG_IGN),
}
"""The handlers that Python installs at its start."""
_IGNORED_BY_DEFAULT = (signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH)
UNCATCHABLE = frozenset((signal.SIGKILL, signal.SIGSTOP))
_NO_INTERRUPTS = "a signal cannot interrupt a rank; use a timeout or a threading.Event"
_real_getsignal, _real_kill, _real_killpg = signal.getsignal, os.kill, os.killpg


@dataclass
class _Signals:
    """What the kernel and Python keep about the signals of one process."""

    handlers: dict[int, Any] = field(default_factory=_INITIAL_HANDLERS.copy)
    masks: dict[int, frozenset[int]] = field(default_factory=dict)
    """The blocked signals, by thread."""
    installed_at: dict[int, str] = field(default_factory=dict)
    """In a run with faults, the line that has installed each handler, by its `id`."""
    is_sigterm_blocked: bool = False
    """Whether a SIGTERM has come that waits to be unblocked."""
    wakeup_fd: int = -1
    alarm: asyncio.TimerHandle | None = None
    alarm_due_s: float = 0.0
    alarm_interval_s: float = 0.0


def _signals(process: EmulatedProcess) -> _Signals:
    return process.own(_Signals, _Signals)  # type: ignore[no-any-return]


class _SignalCall(Redirect):
    """Stands in for a function that acts on signals."""

    def __init__(self, original: Any, emulated: Any, result_at_import: object = None) -> None:
        """With a `result_at_import`, a call at the program's first import only returns that. Each
        rank then makes the call in an import of its own.
        """
        super().__init__(original, emulated)
        self._result_at_import = result_at_import

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        caller = sys._getframe(1)
        # emucoll's handler of Ctrl-C runs on top of whichever rank the signal has interrupted.
        if str(caller.f_globals.get("__name__")).startswith("emucoll.harness."):
            return self.__wrapped__(*arguments, **keywords)
        if self._result_at_import is not None and copy_modules_if_imported_by(caller):
            return self._result_at_import
        return super().__call__(*arguments, **keywords)


def patch_signals(patches: Patches) -> None:
    """Keep the signals of each rank apart from those of other ranks and of emucoll."""
    patches.rebind(
        [
            _SignalCall(signal.signal, set_handler, signal.SIG_DFL),
            _SignalCall(signal.alarm, _alarm, 0),
            _SignalCall(signal.setitimer, _set_timer, (0.0, 0.0)),
            _SignalCall(signal.getitimer, _get_timer),
            _SignalCall(signal.getsignal, get_handler),
            _SignalCall(signal.set_wakeup_fd, _set_wakeup_fd),
            _SignalCall(signal.pthread_sigmask, _change_mask),
            _SignalCall(signal.siginterrupt, lambda _process, number, _flag: _check_number(number)),
            _SignalCall(signal.raise_signal, partial(_send, "signal.raise_signal")),
            _SignalCall(signal.pthread_kill, _send_to_thread),
            _SignalCall(_thread.interrupt_main, _interrupt_main),
            _SignalCall(os.kill, _kill),
            _SignalCall(os.killpg, _kill_group),
            *(
                _SignalCall(getattr(signal, name), refuse(f"signal.{name}", _NO_INTERRUPTS))
                for name in ("pause", "sigwait", "sigwaitinfo", "sigtimedwait")
            ),
        ]
    )


def _check_number(number: int) -> None:
    _real_getsignal(number)  # raises Python's own error


def is_main_thread(process: EmulatedProcess) -> bool:
    """Return whether the running thread may set up signals."""
    return thread_ident(process) == process.main_ident


def get_handler(process: EmulatedProcess, signalnum: int) -> Any:
    """Emulate `signal.getsignal`."""
    _check_number(signalnum)
    return _signals(process).handlers.get(signalnum, signal.SIG_DFL)


def set_handler(process: EmulatedProcess, signalnum: int, handler: Any) -> Any:
    """Emulate `signal.signal`."""
    if not is_main_thread(process):
        raise ValueError("signal only works in main thread of the main interpreter")
    previous = get_handler(process, signalnum)
    if not callable(handler) and handler not in (signal.SIG_DFL, signal.SIG_IGN):
        raise TypeError(
            "signal handler must be signal.SIG_IGN, signal.SIG_DFL, or a callable object"
        )
    if signalnum in UNCATCHABLE:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    _signals(process).handlers[signalnum] = (
        handler if callable(handler) else signal.Handlers(handler)
    )
    if signalnum == signal.SIGTERM:
        process.handles_sigterm = callable(handler)
    if process.shared.on_call is not None and _is_programs_handler(signalnum, handler):
        # A handler that is put back later is still the same one.
        lines = _signals(process).installed_at
        process.shared.usage.handlers.add(
            (int(signalnum), lines.setdefault(id(handler), calling_line()))
        )
    return previous


def _is_programs_handler(number: int, handler: Any) -> bool:
    """Return False for the handlers of Ctrl-C that Python and `asyncio.run` install."""
    module = getattr(getattr(handler, "func", handler), "__module__", None)
    return (
        callable(handler)
        and handler != _INITIAL_HANDLERS.get(number)
        and module != "asyncio.runners"
    )


def send_sigterm(process: EmulatedProcess) -> bool:
    """Send SIGTERM from outside. Return False if that kills the process at once."""
    signals = _signals(process)
    signals.is_sigterm_blocked = signal.SIGTERM in signals.masks.get(process.main_ident, ())
    if signals.is_sigterm_blocked:
        return True
    process.pending_signal = partial(_send, "SIGTERM", process, signal.SIGTERM)
    if process.interrupt is not None:
        process.interrupt()
    return get_handler(process, signal.SIGTERM) is not signal.SIG_DFL


def reset_handler(process: EmulatedProcess, number: int) -> None:
    """Put back the handler that asyncio leaves when it removes its own."""
    is_interrupt = number == signal.SIGINT
    _signals(process).handlers[number] = (
        _INITIAL_HANDLERS[number] if is_interrupt else signal.SIG_DFL
    )


def _set_wakeup_fd(
    process: EmulatedProcess, fd: int, /, *, warn_on_full_buffer: bool = True
) -> int:
    if not is_main_thread(process):
        raise ValueError("set_wakeup_fd only works in main thread of the main interpreter")
    if fd != -1 and os.get_blocking(fd):
        raise ValueError(f"the fd {fd} must be in non-blocking mode")
    signals = _signals(process)
    previous, signals.wakeup_fd = signals.wakeup_fd, fd
    return previous


def _change_mask(process: EmulatedProcess, how: int, mask: Any) -> set[int]:
    numbers = frozenset(mask) - UNCATCHABLE
    for number in numbers:
        _check_number(number)
    masks, thread = _signals(process).masks, thread_ident(process)
    previous = masks.get(thread, frozenset())
    changed: dict[int, frozenset[int]] = {
        signal.SIG_BLOCK: previous | numbers,
        signal.SIG_UNBLOCK: previous - numbers,
        signal.SIG_SETMASK: numbers,
    }
    if how not in changed:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    masks[thread] = changed[how]
    if _signals(process).is_sigterm_blocked:
        send_sigterm(process)
        handle_signal(process)
    return {number for number in signal.valid_signals() if number in previous}  # with their names


def _is_ignored(process: EmulatedProcess, number: int) -> bool:
    handler = get_handler(process, number)
    return handler is signal.SIG_IGN or (
        handler is signal.SIG_DFL and number in _IGNORED_BY_DEFAULT
    )


def _send(call: str, process: EmulatedProcess, number: int, /) -> None:
    """Deliver a signal that a rank sends to itself with the function `call`."""
    if number == 0:  # this only tests whether the process exists
        return
    if not 0 < number < signal.NSIG:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    if _is_ignored(process, number):
        return
    signals, handler = _signals(process), get_handler(process, number)
    if not callable(handler):
        if process.end is not None:  # a handler may pass its signal on to the default action
            suspend(process.end())
        raise NotEmulated(
            f"{call} of a rank's own process", "thousands of ranks share this process; use sys.exit"
        )
    if not is_main_thread(process):
        raise NotEmulated(f"{call} outside of the main thread", _NO_INTERRUPTS)
    if number in signals.masks.get(process.main_ident, ()):
        raise NotEmulated(f"{call} of a blocked signal", _NO_INTERRUPTS)
    if signals.wakeup_fd != -1:
        os.write(signals.wakeup_fd, bytes([number]))
    if (line := signals.installed_at.get(id(handler))) is not None:
        process.shared.usage.handlers_run.add((int(number), line))
    handler(int(number), innermost_users_frame())


def _send_to_thread(process: EmulatedProcess, ident: int, number: int, /) -> None:
    if number and ident != thread_ident(process):
        raise NotEmulated("signal.pthread_kill of another thread", _NO_INTERRUPTS)
    _send("signal.pthread_kill", process, number)


def _interrupt_main(process: EmulatedProcess, number: int = signal.SIGINT, /) -> None:
    if callable(get_handler(process, number)):  # otherwise Python does nothing
        _send("_thread.interrupt_main", process, number)


def _kill(process: EmulatedProcess, pid: int, number: int, /) -> None:
    if pid == os.getpid():
        _send("os.kill", process, number)
    elif number and pid in (0, -1, -os.getpgrp(), os.getppid()):
        raise NotEmulated("os.kill of a rank's parent or group", "these are emucoll's processes")
    else:
        _real_kill(pid, number)


def _kill_group(_process: EmulatedProcess, group: int, number: int, /) -> None:
    if number and group in (0, os.getpgrp()):
        raise NotEmulated("os.killpg of a rank's own group", "these are emucoll's processes")
    _real_killpg(group, number)


def _alarm(process: EmulatedProcess, seconds: int, /) -> int:
    left_s, _ = _set_timer(process, signal.ITIMER_REAL, operator.index(seconds))
    return max(1, round(left_s)) if left_s else 0  # Linux never rounds a pending alarm to 0


def _get_timer(process: EmulatedProcess, which: int, /) -> tuple[float, float]:
    if which not in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        raise signal.ItimerError(errno.EINVAL, os.strerror(errno.EINVAL))
    signals = _signals(process)
    if which != signal.ITIMER_REAL or signals.alarm is None:
        return 0.0, 0.0
    return max(1e-6, signals.alarm_due_s - time.monotonic()), signals.alarm_interval_s


def _set_timer(
    process: EmulatedProcess, which: int, seconds: float, interval: float = 0.0, /
) -> tuple[float, float]:
    """Emulate `signal.setitimer`. Most alarms guard against a hang, and are cancelled in time."""
    previous, signals = _get_timer(process, which), _signals(process)
    if math.isnan(seconds) or math.isnan(interval):
        raise ValueError("Invalid value NaN (not a number)")
    if seconds < 0 or interval < 0:
        raise signal.ItimerError(errno.EINVAL, os.strerror(errno.EINVAL))
    if which != signal.ITIMER_REAL:
        if seconds:
            raise NotEmulated("signal.setitimer on CPU time", _NO_INTERRUPTS)
        return previous
    if signals.alarm is not None:
        signals.alarm.cancel()
        signals.alarm = None
    if seconds:
        code, line = users_line()
        place = f"{code.co_filename}:{line}"
        signals.alarm = process.shared.loop.call_later(seconds, _expire, process, place)
        signals.alarm_due_s, signals.alarm_interval_s = time.monotonic() + seconds, float(interval)
    return previous


def _expire(process: EmulatedProcess, place: str) -> None:
    signals = _signals(process)
    signals.alarm = None
    if signals.alarm_interval_s or not _is_ignored(process, signal.SIGALRM):
        name = f"the expiry of the signal.alarm or setitimer at {place}"
        process.fail(NotEmulated(name, _NO_INTERRUPTS))
