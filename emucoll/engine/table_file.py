"""Memory for a table of records that is also a file, so that the compiled loop can send from it
with sendfile(2). The kernel then refers to the table's pages, instead of allocating pages for each
segment and copying into them.
"""

import ctypes
import mmap
import os
import weakref
from typing import Self

from emucoll import libc
from emucoll.memory_file import create_memory_file
from emucoll.wire.address import Buffer

MIN_BYTES = 512 * 1024
"""A smaller table travels in pieces that are too small to gain from sendfile."""
HUGE_PAGE_BYTES = 2 * 1024 * 1024
_MAP_FIXED, _MADV_COLLAPSE = 0x10, 25  # Python has neither


class TableFile(mmap.mmap):
    """A file in memory, mapped (implements `emucoll.collectives.table.Rows`)."""

    descriptor: int

    @classmethod
    def create(cls, size: int) -> Self:
        """Return `size` zero bytes. Raises OSError."""
        descriptor = create_memory_file("records")
        try:
            _grow_in_huge_pages(descriptor, size)
            file = cls(descriptor, size)
        except OSError:
            os.close(descriptor)
            raise
        file.descriptor = descriptor
        weakref.finalize(file, os.close, descriptor)
        return file

    def startswith(self, prefix: Buffer, start: int, /) -> bool:
        """See bytearray.startswith. Comparing a copy is faster than comparing memoryviews."""
        return self[start : start + len(prefix)].startswith(prefix)


def _grow_in_huge_pages(descriptor: int, size: int) -> None:
    """Give an empty file at least `size` bytes, in huge pages if the kernel has them (Linux 6.1).
    A segment then has one fragment instead of sixteen.
    """
    starts = range(0, size, HUGE_PAGE_BYTES)
    length = len(starts) * HUGE_PAGE_BYTES
    os.ftruncate(descriptor, length)
    for start in starts:  # a range without any page is not collapsed
        os.pwrite(descriptor, b"\0", start)
    # Only a mapping at an aligned address is collapsed, and Python's mmap takes no address.
    with mmap.mmap(-1, length + HUGE_PAGE_BYTES) as space:
        address = ctypes.addressof(ctypes.c_char.from_buffer(space))
        address += -address % HUGE_PAGE_BYTES
        flags = mmap.MAP_SHARED | _MAP_FIXED
        if libc.mmap(address, length, mmap.PROT_READ, flags, descriptor, 0) == address:
            libc.madvise(address, length, _MADV_COLLAPSE)
