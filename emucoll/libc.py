"""The functions of the C library that compiled loops call, and their constants on x86-64 Linux.

Addresses are passed as integers. `emucoll.machine_code` turns these calls into direct ones. A loop
cannot allocate memory, so it provides `scratch`, an array of two integers, for arguments and
results that are passed by address.
"""

import ctypes
from collections.abc import Callable
from ctypes import c_int32, c_int64
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

Array: TypeAlias = npt.NDArray[Any]
Record: TypeAlias = Any
"""One element of a structured array. Compiled code has its fields as attributes."""
EVENT = np.dtype([("events", np.uint32), ("fd", np.int32), ("unused", np.int32)])
"""`struct epoll_event`, which is packed like this on x86-64 alone."""

EPOLLIN, EPOLLOUT, EPOLLERR, EPOLLHUP, EPOLLRDHUP, EPOLLET = 1, 4, 8, 16, 0x2000, 1 << 31
EPOLL_CTL_ADD, EPOLL_CTL_MOD = 1, 3
SOCK_NONBLOCK, SOCK_CLOEXEC = 0x800, 0x80000
MSG_DONTWAIT, MSG_NOSIGNAL = 0x40, 0x4000
CLOCK_MONOTONIC = 1

_library = ctypes.CDLL(None)
_Integer = type[c_int32] | type[c_int64]


def _declare(name: str, returns: _Integer, *takes: _Integer) -> Callable[..., int]:
    """Return the library's function of this name and signature."""
    function = _library[name]
    function.restype, function.argtypes = returns, takes
    return function


accept4 = _declare("accept4", c_int32, c_int32, c_int64, c_int64, c_int32)
close = _declare("close", c_int32, c_int32)
recv = _declare("recv", c_int64, c_int32, c_int64, c_int64, c_int32)
send = _declare("send", c_int64, c_int32, c_int64, c_int64, c_int32)
sendfile = _declare("sendfile", c_int64, c_int32, c_int32, c_int64, c_int64)
epoll_wait = _declare("epoll_wait", c_int32, c_int32, c_int64, c_int32, c_int32)
epoll_ctl = _declare("epoll_ctl", c_int32, c_int32, c_int32, c_int32, c_int64)
clock_gettime = _declare("clock_gettime", c_int32, c_int32, c_int64)
memchr = _declare("memchr", c_int64, c_int64, c_int32, c_int64)
memcmp = _declare("memcmp", c_int32, c_int64, c_int64, c_int64)
memcpy = _declare("memcpy", c_int64, c_int64, c_int64, c_int64)
mmap = _declare("mmap", c_int64, c_int64, c_int64, c_int32, c_int32, c_int32, c_int64)
madvise = _declare("madvise", c_int32, c_int64, c_int64, c_int32)
errno_location = _declare("__errno_location", c_int64)


def integers(*fields: str, bits: int = 64) -> np.dtype[np.void]:
    """Return the type of a C structure of integers."""
    return np.dtype([(name, f"int{bits}") for name in fields], align=True)


def address_of(array: Array) -> int:
    """Return an array's address as a signed integer, because numba converts to float when it adds a
    signed and an unsigned one.
    """
    return int(np.int64(array.ctypes.data))


def now_ns(scratch: Array) -> int:
    """Return the same time as `time.monotonic_ns`."""
    clock_gettime(CLOCK_MONOTONIC, address_of(scratch))
    return int(scratch[0] * 1_000_000_000 + scratch[1])


def last_errno(scratch: Array) -> int:
    """Return the errno of the last call that failed."""
    # errno fills only the lower 4 of the integer's 8 bytes.
    scratch[0] = 0
    memcpy(address_of(scratch), errno_location(), 4)
    return int(scratch[0])


def watch(scratch: Array, epoll: int, operation: int, fd: int, events: int) -> int:
    """Make epoll report these events of a descriptor, with the descriptor as their data. Return -1
    if that fails.
    """
    # On a little-endian machine, this gives the first two fields of EVENT.
    scratch[0] = fd << 32 | events
    return epoll_ctl(epoll, operation, fd, address_of(scratch))
