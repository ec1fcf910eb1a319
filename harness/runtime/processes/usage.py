"""CPU time and memory that processes have used, as the kernel counts them."""

import resource
import time
from pathlib import Path


def cpu_s() -> float:
    """Return this process's user and system time so far, in seconds."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def core_wait_s() -> float:
    """Return how long this process's main thread has been ready to run and had no core, in seconds;
    0 where the kernel does not count that.
    """
    try:
        _running_ns, waiting_ns, *_ = Path("/proc/self/schedstat").read_text().split()
        return int(waiting_ns) / 1e9
    except OSError:
        return 0.0


_PROCESS_CLOCK = 2
"""The kernel's CPUCLOCK_SCHED: the clock that counts the CPU time of all threads of a process."""


def read_process_cpu_s(pid: int) -> float:
    """Return the user and system time of another process so far, in seconds. This clock counts
    nanoseconds, where /proc has steps of 10 ms. Raises OSError if there is no such process.
    """
    # This is Linux's encoding of a process's CPU clock, as clock_getcpuclockid(3) returns it.
    return time.clock_gettime((~pid << 3) | _PROCESS_CLOCK)


def peak_rss_bytes() -> int:
    """Return the largest resident memory that this process has had, in bytes.

    It is read from /proc, because getrusage(2) reports a peak that a process inherits from its
    parent, even across exec(2).
    """
    return _status_bytes("VmHWM")


def rss_bytes() -> int:
    """Return the resident memory of this process, in bytes."""
    return _status_bytes("VmRSS")


def _status_bytes(name: str) -> int:
    """Return the entry `name` of /proc/self/status in bytes; the file has it in KiB."""
    lines = Path("/proc/self/status").read_text().splitlines()
    [entry] = [line for line in lines if line.startswith(f"{name}:")]
    return int(entry.split()[1]) * 1024
