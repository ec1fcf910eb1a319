"""Measures the memory of a guarded process, and watches it from a process of its own.

Python handles no signal during a call of C code, so one such call could fill the machine between
two samples of `emucoll.guard`. A standing limit of the kernel would prevent that, but it counts
pages that are never touched, and subprocesses inherit it. So the watcher steps in only once the
memory is really in use.

This file is run by its path and imports only the standard library, so that it starts quickly.
"""

import ctypes
import mmap
import os
import resource
import signal
import sys
import time

LIMIT, SHARED_BEFORE, STAGE = range(3)
"""The fields of the page that both processes share. The watcher is idle while the limit is 0."""
WATCHING, REFUSING, INTERRUPTING = range(3)
"""The stages, which only the watcher advances."""
INTERRUPT = signal.SIGRTMIN + 4
_REFUSE_FACTOR, _INTERRUPT_FACTOR = 1.1, 1.2
"""The multiples of the limit at which those stages begin. The limits of a command add up to 80% of
the free memory, so that much is still there.
"""
_PR_SET_PDEATHSIG = 1
_POLL_S, _REPORT_S = 0.02, 10.0
_GROWTH_BYTES, _MAX_INTERRUPTS = 16 * 2**20, 32
"""Reporting takes less memory than this, so more shows that a thread is still at work."""


def map_page(descriptor: int) -> memoryview:
    """Return the fields that a file in memory holds."""
    os.ftruncate(descriptor, mmap.PAGESIZE)
    return memoryview(mmap.mmap(descriptor, mmap.PAGESIZE)).cast("q")


def _read(descriptor: int) -> bytes:
    return os.pread(descriptor, 4096, 0)  # one call: a sample can interrupt another


def shared_bytes(meminfo: int) -> int:
    """Return the shared memory of the whole machine, given a descriptor of /proc/meminfo."""
    _, _, rest = _read(meminfo).partition(b"\nShmem:")
    return 1024 * int(rest.partition(b"kB")[0] or 0)


def used_bytes(statm: int, meminfo: int, shared_before_bytes: int) -> int:
    """Return the memory that a process has taken from the machine, given its /proc/PID/statm.

    That is what is resident and private. Mapped pages count only as far as the machine's shared
    memory has grown, since those of a file can be dropped, or have been there before.
    """
    resident, mapped = (int(pages) * mmap.PAGESIZE for pages in _read(statm).split()[1:3])
    return resident - mapped + min(mapped, max(0, shared_bytes(meminfo) - shared_before_bytes))


def _watch(pid: int, descriptor: int, statm: int, meminfo: int) -> None:
    """Watch the parent `pid` until it has ended."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    page = map_page(descriptor)
    earlier_rlimit: tuple[int, int] | None = None
    interrupts, interrupted_at_bytes, deadline_s = 0, 0, float("inf")
    while os.getppid() == pid:
        size_bytes = used_bytes(statm, meminfo, page[SHARED_BEFORE])
        if page[STAGE] == WATCHING and 0 < _REFUSE_FACTOR * page[LIMIT] < size_bytes:
            # A call that makes many allocations now ends with a MemoryError.
            page[STAGE] = REFUSING
            data_bytes = int(_read(statm).split()[5]) * mmap.PAGESIZE
            _, hard = resource.prlimit(pid, resource.RLIMIT_DATA)
            earlier_rlimit = resource.prlimit(pid, resource.RLIMIT_DATA, (data_bytes, hard))
        elif page[STAGE] == REFUSING and 0 < _INTERRUPT_FACTOR * page[LIMIT] < size_bytes:
            # The call fills what it has allocated before, so only the end of the process helps.
            page[STAGE], deadline_s = INTERRUPTING, time.monotonic() + _REPORT_S

        if earlier_rlimit is not None and (page[STAGE] != REFUSING or not page[LIMIT]):
            resource.prlimit(pid, resource.RLIMIT_DATA, earlier_rlimit)  # room to report
            earlier_rlimit = None
        if page[STAGE] == INTERRUPTING and size_bytes > interrupted_at_bytes + _GROWTH_BYTES:
            interrupts, interrupted_at_bytes = interrupts + 1, size_bytes
            os.kill(pid, INTERRUPT)
        if interrupts > _MAX_INTERRUPTS or time.monotonic() > deadline_s:
            os.kill(pid, signal.SIGKILL)
        time.sleep(_POLL_S)


if __name__ == "__main__":
    _watch(*map(int, sys.argv[1:]))
