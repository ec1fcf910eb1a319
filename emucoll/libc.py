"""The functions of the C library that compiled loops call, and their constants on x86-64 Linux.

Addresses are passed as integers. `emucoll.machine_code` turns these calls into direct ones.
"""

import ctypes
from collections.abc import Callable
from ctypes import c_int32, c_int64

EPOLLIN, EPOLLOUT, EPOLLERR, EPOLLHUP, EPOLLRDHUP, EPOLLET = 1, 4, 8, 16, 0x2000, 1 << 31
EPOLL_CTL_MOD = 3
MSG_DONTWAIT, MSG_NOSIGNAL = 0x40, 0x4000
CLOCK_MONOTONIC = 1

_library = ctypes.CDLL(None)
_Integer = type[c_int32] | type[c_int64]


def _declare(name: str, returns: _Integer, *takes: _Integer) -> Callable[..., int]:
    """Return the library's function of this name and signature."""
    function = _library[name]
    function.restype, function.argtypes = returns, takes
    return function


recv = _declare("recv", c_int64, c_int32, c_int64, c_int64, c_int32)
send = _declare("send", c_int64, c_int32, c_int64, c_int64, c_int32)
epoll_wait = _declare("epoll_wait", c_int32, c_int32, c_int64, c_int32, c_int32)
epoll_ctl = _declare("epoll_ctl", c_int32, c_int32, c_int32, c_int32, c_int64)
clock_gettime = _declare("clock_gettime", c_int32, c_int32, c_int64)
memchr = _declare("memchr", c_int64, c_int64, c_int32, c_int64)
memcmp = _declare("memcmp", c_int32, c_int64, c_int64, c_int64)
memcpy = _declare("memcpy", c_int64, c_int64, c_int64, c_int64)
errno_location = _declare("__errno_location", c_int64)
