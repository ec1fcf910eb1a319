"""A timer with a signal of its own, which is finer than the kernel's ticks of CPU time."""

import ctypes
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from emucoll.harness.runtime.script.rank.frames import transparent

_SIGNAL = signal.SIGRTMIN + 4
_SIGEV_THREAD_ID = 4


class Alarm:
    """Calls a handler once, a short time after `arm`. SIGALRM stays free for the script."""

    def __init__(self, handler: Callable[[int, FrameType | None], None], delay_s: float) -> None:
        libc = ctypes.PyDLL(None)
        self._library = libc if hasattr(libc, "timer_create") else ctypes.PyDLL("librt.so.1")
        self._timer = ctypes.c_void_p()
        self._setting = (ctypes.c_long * 4)(0, 0, 0, int(delay_s * 1e9))  # struct itimerspec
        signal.signal(_SIGNAL, handler)
        signal.siginterrupt(_SIGNAL, False)
        thread = threading.get_native_id()
        event = (ctypes.c_int * 16)(0, 0, _SIGNAL, _SIGEV_THREAD_ID, thread)  # struct sigevent
        self._exists = not self._library.timer_create(
            time.CLOCK_MONOTONIC, event, ctypes.byref(self._timer)
        )

    @transparent
    def arm(self) -> None:
        """Start the delay."""
        if self._exists:
            self._library.timer_settime(self._timer, 0, self._setting, None)
