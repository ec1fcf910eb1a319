"""Sleeping and clocks within a rank. Over sockets the time of day is the machine's own."""

import ctypes
import datetime
import gc
import operator
import os
import time
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

from emucoll.net.base import Clock
from emucoll.programs.calls import SLEEP, LocalCall, users_line
from emucoll.programs.green import block, current_thread
from emucoll.programs.locks import Lock
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated

EPOCH_S, UPTIME_S = 1_800_000_000, 1000
"""What `time.time` and `time.monotonic` show when virtual time begins. They are constants, so that
a run replays exactly.
"""
_REALTIME_COARSE, _MONOTONIC_COARSE, _REALTIME_ALARM, _BOOTTIME_ALARM, _TAI = 5, 6, 8, 9, 11
"""Linux's numbers of clocks for which Python may have no name."""
_ZEROS_BY_CLOCK = {
    **dict.fromkeys((time.CLOCK_REALTIME, _REALTIME_COARSE, _REALTIME_ALARM, _TAI), EPOCH_S),
    **dict.fromkeys((time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW, _MONOTONIC_COARSE), UPTIME_S),
    **dict.fromkeys((time.CLOCK_BOOTTIME, _BOOTTIME_ALARM), UPTIME_S),
}
MIN_SLEEP_S = 50e-6
"""Linux's timer slack. Without it, a loop around `sleep(0)` would never let virtual time pass."""
_MAX_SLEEP_S = 2**63 / 1e9
"""Python counts time in nanoseconds, in 64 bits."""
_REFUSED = {
    "clock_settime": "it would set the clock of this machine",
    "clock_settime_ns": "it would set the clock of this machine",
    "pthread_getcpuclockid": "a rank's threads are not the kernel's; use time.thread_time",
}
_real_sleep, _real_localtime, _real_tzset = time.sleep, time.localtime, time.tzset
_real_strftime, _real_times = time.strftime, os.times


def patch_clocks(patches: Patches) -> None:
    """Let sleeping suspend only its rank, and let clocks show virtual time where there is one."""
    redirects = [Redirect(time.sleep, _sleep), Redirect(time.strftime, _strftime)]
    for name, zero_s in {"time": EPOCH_S, "monotonic": UPTIME_S, "perf_counter": UPTIME_S}.items():
        redirects.append(_clock(getattr(time, name), zero_s, operator.add))
        redirects.append(_clock(getattr(time, f"{name}_ns"), zero_s, _add_as_ns))
    for suffix, add in (("", operator.add), ("_ns", _add_as_ns)):
        redirects.append(_cpu_clock(getattr(time, f"process_time{suffix}"), _process_cpu_s, add))
        redirects.append(_cpu_clock(getattr(time, f"thread_time{suffix}"), _thread_cpu_s, add))
        real = getattr(time, f"clock_gettime{suffix}")
        redirects.append(Redirect(real, partial(_clock_gettime, real, add)))
    redirects += map(_calendar, (time.gmtime, time.localtime, time.ctime))
    redirects += [Redirect(time.asctime, partial(_asctime, time.asctime))]
    redirects += [Redirect(time.tzset, _tzset), Redirect(os.times, _times)]
    for name, advice in _REFUSED.items():
        if hasattr(time, name):
            redirects.append(Redirect(getattr(time, name), refuse(f"time.{name}", advice)))
    patches.rebind(redirects)
    _patch_datetime(patches)


def is_seconds(value: Any) -> bool:
    """Return whether Python takes a value for a length of time, which may be negative."""
    if not isinstance(value, float):
        if not hasattr(value, "__index__"):
            return False
        value = operator.index(value)
    return bool(abs(value) < _MAX_SLEEP_S)  # NaN fails this


def _sleep(process: EmulatedProcess, seconds: Any, /) -> None:
    if not is_seconds(seconds) or seconds < 0:
        _real_sleep(seconds)  # raises Python's own error
    if process.shared.on_call is not None:
        _announce_sleep(process, float(seconds))
    pause(process, float(seconds))


def _announce_sleep(process: EmulatedProcess, seconds: float) -> None:
    """A real signal mostly comes during a sleep, so a search has to be able to send one there."""
    process.shared.usage.note_wait(seconds)
    thread = current_thread()
    if process.handles_sigterm and thread is not None and thread.is_main:
        on_end = process.observe_call(LocalCall(*users_line(), SLEEP))
        if on_end is not None:
            on_end(None)


def pause(process: EmulatedProcess, seconds: float) -> None:
    """Suspend the running thread for a time on its rank's clock."""
    site = process.shared.calls.count("sleep")
    clock, seconds = process.rank.clock, max(seconds, MIN_SLEEP_S)
    if process.shared.sends_signals:
        never_released = Lock()
        never_released.acquire()
        never_released.wait(process, seconds, site)
        return
    is_exact = process.shared.is_virtual
    block(clock.sleep(seconds) if is_exact else _sleep_at_least(clock, seconds), site)


async def _sleep_at_least(clock: Clock, seconds: float) -> None:
    """Sleep, and sleep again if a timer that is rounded to milliseconds has fired early."""
    end_s = clock.now() + seconds
    await clock.sleep(seconds)
    while clock.now() < end_s:
        await clock.sleep(1e-3)


def _virtual_now_s(process: EmulatedProcess) -> float:
    """Return the virtual time. If CPU time is charged, this includes that of the current turn."""
    return process.rank.clock.now() + process.shared.ahead_s()


def _add_as_ns(zero_s: int, seconds: float) -> int:
    """Add in integers, since a float of the present date is only precise to 238 ns."""
    return zero_s * 1_000_000_000 + round(seconds * 1e9)


def _clock(real: Callable[[], Any], zero_s: int, add: Callable[[int, float], Any]) -> Redirect:
    def read(process: EmulatedProcess) -> Any:
        return add(zero_s, _virtual_now_s(process)) if process.shared.is_virtual else real()

    return Redirect(real, read)


def _process_cpu_s(process: EmulatedProcess) -> float:
    """Return the CPU time of the rank's own code, without that of the ranks beside it."""
    shared = process.shared
    return shared.cpu_s.get(process.rank.rank, 0.0) + shared.turn_cpu_s()


def _thread_cpu_s(process: EmulatedProcess) -> float:
    thread = current_thread()
    earlier_s = 0.0 if thread is None else thread.cpu_s
    return earlier_s + process.shared.turn_cpu_s()


_CPU_CLOCKS = {
    time.CLOCK_PROCESS_CPUTIME_ID: _process_cpu_s,
    time.CLOCK_THREAD_CPUTIME_ID: _thread_cpu_s,
}


def _cpu_clock(
    real: object, read: Callable[[EmulatedProcess], float], add: Callable[[int, float], Any]
) -> Redirect:
    return Redirect(real, lambda process: add(0, read(process)))


def _clock_gettime(
    real: Callable[[int], Any],
    add: Callable[[int, float], Any],
    process: EmulatedProcess,
    clock: int,
    /,
) -> Any:
    machines_time = real(clock)  # raises Python's own error for an invalid clock
    if clock in _CPU_CLOCKS:
        return add(0, _CPU_CLOCKS[clock](process))
    if process.shared.is_virtual and clock in _ZEROS_BY_CLOCK:
        return add(_ZEROS_BY_CLOCK[clock], _virtual_now_s(process))
    return machines_time


def _times(process: EmulatedProcess) -> os.times_result:
    """Emulate `os.times`, with all of the rank's CPU time as user time."""
    _, _, *children_s, elapsed_s = _real_times()
    if process.shared.is_virtual:
        elapsed_s = UPTIME_S + _virtual_now_s(process)
    return os.times_result((_process_cpu_s(process), 0.0, *children_s, elapsed_s))


def _date_s(process: EmulatedProcess) -> float | None:
    """Return the simulated date, or None, which Python's functions take for the machine's."""
    return EPOCH_S + _virtual_now_s(process) if process.shared.is_virtual else None


def _calendar(real: Callable[[float | None], object]) -> Redirect:
    def convert(process: EmulatedProcess, seconds: float | None = None, /) -> object:
        return real(_date_s(process) if seconds is None else seconds)

    return Redirect(real, convert)


def _asctime(real: Callable[..., str], process: EmulatedProcess, /, *when: Any) -> str:
    return real(*when or [_real_localtime(_date_s(process))])


def _strftime(process: EmulatedProcess, pattern: str, /, *when: Any) -> str:
    return _real_strftime(pattern, *when or [_real_localtime(_date_s(process))])


def _tzset(_process: EmulatedProcess) -> None:
    # In an empty context no rank is current, so the variables are those of the real process.
    if os.environ.get("TZ") != Context().run(os.environ.get, "TZ"):
        raise NotEmulated("time.tzset", "ranks share one time zone; set TZ before emucoll starts")
    _real_tzset()


def _patch_datetime(patches: Patches) -> None:
    """Let `datetime.now`, `datetime.utcnow` and `date.today` show virtual time."""
    real_now = vars(datetime.datetime)["now"]
    real_utcnow = vars(datetime.datetime)["utcnow"]

    def now(cls: type[datetime.datetime], tz: datetime.tzinfo | None = None) -> Any:
        process = CURRENT.get()
        if process is None or not process.shared.is_virtual:
            return real_now(cls, tz)
        return cls.fromtimestamp(EPOCH_S + _virtual_now_s(process), tz)

    def utcnow(cls: type[datetime.datetime]) -> Any:
        if CURRENT.get() is None:
            return real_utcnow(cls)
        return now(cls, datetime.UTC).replace(tzinfo=None)

    def today(cls: type[datetime.date]) -> Any:
        return cls.fromtimestamp(time.time())

    _replace_class_method(patches, datetime.datetime, now)
    _replace_class_method(patches, datetime.datetime, utcnow)
    _replace_class_method(patches, datetime.date, today)


def _replace_class_method(patches: Patches, cls: type, function: Callable[..., Any]) -> None:
    """Change a class itself, although it is written in C. With another class in its place, dates
    could not be pickled, and torchrun's rendezvous pickles them.
    """
    # `vars` returns a read-only proxy. Its only referent is the class's real dictionary.
    (methods,) = gc.get_referents(vars(cls))

    def install(method: object) -> None:
        methods[function.__name__] = method
        # CPython caches the lookup of a type's attributes, and must be made to drop that cache.
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))

    patches.callback(install, methods[function.__name__])
    install(classmethod(function))
