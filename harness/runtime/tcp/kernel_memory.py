"""Reads how much memory the kernel uses for sockets: buffers (/proc/net/sockstat) and the TCP slabs
(/proc/slabinfo, which only the root user can read).
"""

import os
from pathlib import Path

_SLABS = ("TCP", "TCPv6", "tw_sock_TCP", "tw_sock_TCPv6", "request_sock_TCP", "request_sock_TCPv6")
"""The slab caches that hold TCP sockets."""


class KernelMemory:
    """Measures the growth of the kernel's memory for sockets since the object was created. Call
    `sample` from time to time.
    """

    def __init__(self) -> None:
        self._initial_bytes = _read_socket_bytes()
        self.peak_bytes: int | None = None
        """The largest growth that was seen, in bytes; None if it is not known."""

    def sample(self) -> None:
        """Read the current value, and keep the highest growth."""
        current_bytes = _read_socket_bytes()
        if current_bytes is not None and self._initial_bytes is not None:
            self.peak_bytes = max(self.peak_bytes or 0, current_bytes - self._initial_bytes)


def _read_socket_bytes() -> int | None:
    """Return the kernel's memory for all TCP sockets: their buffers, and their own structures (in
    slab caches). None if it cannot be read; only root may read /proc/slabinfo.
    """
    try:
        buffers = _buffer_bytes(Path("/proc/net/sockstat").read_text())
        return buffers + _slab_bytes(Path("/proc/slabinfo").read_text())
    except OSError, ValueError:
        return None


def _buffer_bytes(sockstat: str) -> int:
    """Return the bytes in TCP buffers. Raises ValueError if sockstat has no line about TCP."""
    for line in sockstat.splitlines():
        words = line.split()
        if words and words[0] == "TCP:":  # TCP: inuse 4 orphan 0 tw 9 alloc 5 mem PAGES
            return int(words[words.index("mem") + 1]) * os.sysconf("SC_PAGE_SIZE")
    raise ValueError("no TCP line in sockstat")


def _slab_bytes(slabinfo: str) -> int:
    """Return the bytes in the slab caches of TCP sockets."""
    total = 0
    for line in slabinfo.splitlines()[2:]:  # after the version and the column names
        name, _active, objects, size, *_ = line.split()
        if name in _SLABS:
            total += int(objects) * int(size)
    return total
