"""Measures how much of this machine other processes use during a calibration."""

import os
import resource
import time
from contextlib import suppress

import psutil

from emucoll.harness.runtime.processes.forkserver_client import shared_forker


class BackgroundLoad:
    """Measures other processes' CPU time from its creation on. The time of this process and of its
    runs, including those that have ended, is not counted; time that a hypervisor gave to other
    guests is.
    """

    def __init__(self) -> None:
        """Begin to measure."""
        self._cores = os.sched_getaffinity(0)
        self._since = time.monotonic()
        self._all_s, self._ours_s = self._total_busy_s(), _own_cpu_s()

    def share(self) -> float:
        """Return the share (0 to 1) that other processes took of the time of the cores that this
        process may use.
        """
        cores_s = (time.monotonic() - self._since) * len(self._cores)
        theirs_s = self._total_busy_s() - self._all_s - (_own_cpu_s() - self._ours_s)
        return min(1.0, max(0.0, theirs_s / cores_s)) if cores_s > 0 else 0.0

    def _total_busy_s(self) -> float:
        """Return the seconds that these cores have spent on all processes, and on other guests of
        the hypervisor.
        """
        each = psutil.cpu_times(percpu=True)
        ours = [each[core] for core in self._cores if core < len(each)] or each
        return sum(core.user + core.nice + core.system + getattr(core, "steal", 0) for core in ours)


def _own_cpu_s() -> float:
    """Return the CPU seconds of this process, its children and the process that forks workers."""
    total = 0.0
    for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN):
        usage = resource.getrusage(who)
        total += usage.ru_utime + usage.ru_stime
    forker = shared_forker()
    if forker is not None:
        with suppress(psutil.NoSuchProcess):  # then it is among our children that have ended
            own = psutil.Process(forker.pid).cpu_times()
            total += own.user + own.system + own.children_user + own.children_system
    return total
