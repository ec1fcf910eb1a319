"""Reads how much memory the kernel uses for sockets: buffers (/proc/net/sockstat) and the TCP slabs
(/proc/slabinfo, which only the root user can read).
"""

import os
from dataclasses import dataclass, field
from pathlib import Path

_SLABS = ("TCP", "TCPv6", "tw_sock_TCP", "tw_sock_TCPv6", "request_sock_TCP", "request_sock_TCPv6")
"""The slab caches that hold TCP sockets."""


@dataclass(slots=True)
class KernelMemory:
    """Measures the growth of the kernel's memory for sockets since the object was created. Call
    `sample` from time to time.
    """

    root: Path = Path("/")
    """The folder that contains `proc`."""
    peak_bytes: int | None = None
    """The largest growth that was seen, in bytes; None if it is not known."""
    _base: int | None = field(default=None)

    def __post_init__(self) -> None:
        """Read the value that growth is measured from."""
        self._base = self._read()

    def sample(self) -> None:
        """Read the current value, and keep the highest growth."""
        now = self._read()
        if now is not None and self._base is not None:
            self.peak_bytes = max(self.peak_bytes or 0, now - self._base)

    def _read(self) -> int | None:
        """Return the bytes in buffers and slabs, or None if the kernel does not reveal them."""
        try:
            return _buffer_bytes((self.root / "proc/net/sockstat").read_text()) + _slab_bytes(
                (self.root / "proc/slabinfo").read_text()
            )
        except (OSError, ValueError):
            return None


def _buffer_bytes(sockstat: str) -> int:
    """Return the bytes in TCP buffers. Raises ValueError if sockstat has no line about TCP."""
    for line in sockstat.splitlines():
        words = line.split()
        if words and words[0] == "TCP:":
            return int(words[words.index("mem") + 1]) * os.sysconf("SC_PAGE_SIZE")
    raise ValueError("no TCP line in sockstat")


def _slab_bytes(slabinfo: str) -> int:
    """Return the bytes in the slab caches of TCP sockets."""
    total = 0
    for line in slabinfo.splitlines()[2:]:
        name, _active, objects, size, *_ = line.split()
        if name in _SLABS:
            total += int(objects) * int(size)
    return total
