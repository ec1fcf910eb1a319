"""Sleeping and clocks within a rank. Over sockets the clocks are the machine's own."""

import ctypes
import datetime
import gc
import time
from collections.abc import Callable
from typing import Any

from emucoll.net.base import Clock
from emucoll.programs.green import block
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import CURRENT, EmulatedProcess

EPOCH_S, UPTIME_S = 1.8e9, 1000.0
"""What `time.time` and `time.monotonic` show when virtual time begins. They are constants, so that
a run replays exactly.
"""
_ZEROS_BY_CLOCK = {
    time.CLOCK_REALTIME: EPOCH_S,
    **dict.fromkeys(
        (time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW, time.CLOCK_BOOTTIME), UPTIME_S
    ),
}
_real_clock_gettime = time.clock_gettime
MIN_SLEEP_S = 50e-6
"""Linux's timer slack. Without it, a loop around `sleep(0)` would never let virtual time pass."""


def patch_clocks(patches: Patches) -> None:
    """Let sleeping suspend only its rank, and let clocks show virtual time where there is one."""
    clocks = {"time": EPOCH_S, "monotonic": UPTIME_S, "perf_counter": UPTIME_S}
    redirects = [Redirect(time.sleep, _sleep)]
    for name, zero_s in clocks.items():
        redirects.append(_clock(getattr(time, name), zero_s, float))
        redirects.append(_clock(getattr(time, f"{name}_ns"), zero_s, lambda s: round(s * 1e9)))
    redirects += [_calendar(time.gmtime), _calendar(time.localtime)]
    redirects.append(Redirect(time.clock_gettime, _clock_gettime))
    patches.rebind(redirects)
    _patch_datetime(patches)


def _sleep(process: EmulatedProcess, seconds: float) -> None:
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    site = process.shared.calls.count("sleep")
    clock, seconds = process.rank.clock, max(seconds, MIN_SLEEP_S)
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


def _clock(real: Callable[[], Any], zero_s: float, convert: Callable[[float], Any]) -> Redirect:
    def read(process: EmulatedProcess) -> Any:
        return convert(zero_s + _virtual_now_s(process)) if process.shared.is_virtual else real()

    return Redirect(real, read)


def _calendar(real: Callable[[float | None], time.struct_time]) -> Redirect:
    def convert(process: EmulatedProcess, seconds: float | None = None) -> time.struct_time:
        if seconds is None and process.shared.is_virtual:
            seconds = EPOCH_S + _virtual_now_s(process)
        return real(seconds)

    return Redirect(real, convert)


def _clock_gettime(process: EmulatedProcess, clock: int) -> float:
    if not process.shared.is_virtual or clock not in _ZEROS_BY_CLOCK:
        return _real_clock_gettime(clock)
    return _ZEROS_BY_CLOCK[clock] + _virtual_now_s(process)


def _patch_datetime(patches: Patches) -> None:
    """Let `datetime.now` and `utcnow` show virtual time.

    The class is changed itself, although it is written in C. With another class in its place, dates
    could not be pickled, and torchrun's rendezvous pickles them.
    """
    # `vars` returns a read-only proxy. Its only referent is the class's real dictionary.
    (methods,) = gc.get_referents(vars(datetime.datetime))
    real_now, real_utcnow = methods["now"], methods["utcnow"]

    def now(cls: type[datetime.datetime], tz: datetime.tzinfo | None = None) -> Any:
        process = CURRENT.get()
        if process is None or not process.shared.is_virtual:
            return real_now(cls, tz)
        return cls.fromtimestamp(EPOCH_S + _virtual_now_s(process), tz)

    def utcnow(cls: type[datetime.datetime]) -> Any:
        if CURRENT.get() is None:
            return real_utcnow(cls)
        return now(cls, datetime.UTC).replace(tzinfo=None)

    def install(**replacements: object) -> None:
        methods.update(replacements)
        # CPython caches the lookup of a type's attributes, and must be made to drop that cache.
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime.datetime))

    install(now=classmethod(now), utcnow=classmethod(utcnow))
    patches.callback(install, now=real_now, utcnow=real_utcnow)
