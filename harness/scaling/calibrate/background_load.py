"""Measures how much of this machine other processes use during a calibration."""

import os
import resource
import time
from contextlib import suppress

import psutil

from emucoll.harness.runtime.processes.forkserver_client import shared_fork_server


class BackgroundLoad:
    """Measures other processes' CPU time from its creation on. The time of this process and of its
    runs, including those that have ended, is not counted; time that a hypervisor gave to other
    guests is.
    """

    def __init__(self) -> None:
        self._cores = os.sched_getaffinity(0)
        self._since = time.monotonic()
        self._busy_before_s, self._own_before_s = self._total_busy_s(), _own_cpu_s()

    def share(self) -> float:
        """Return the share (0 to 1) of this process's cores that other processes have used since
        this object was created.
        """
        available_s = (time.monotonic() - self._since) * len(self._cores)
        busy_s = self._total_busy_s() - self._busy_before_s
        others_s = busy_s - (_own_cpu_s() - self._own_before_s)
        return min(1.0, max(0.0, others_s / available_s)) if available_s > 0 else 0.0

    def _total_busy_s(self) -> float:
        """Return the seconds that these cores have spent on all processes, and on other guests of
        the hypervisor.
        """
        all_cores = psutil.cpu_times(percpu=True)
        # Take the cores that this process may use, or all if the system lists none of their
        # numbers.
        cores = [all_cores[core] for core in self._cores if core < len(all_cores)] or all_cores
        # `steal` is the time that the hypervisor gave to other guests.
        return sum(
            core.user + core.nice + core.system + getattr(core, "steal", 0) for core in cores
        )


def _own_cpu_s() -> float:
    """Return the CPU seconds of this process, the fork server, and the ended children of both."""
    total = 0.0
    for scope in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN):
        usage = resource.getrusage(scope)
        total += usage.ru_utime + usage.ru_stime
    # The runs' processes are children of the fork server. It still runs, so RUSAGE_CHILDREN
    # includes neither it nor them.
    forkserver = shared_fork_server()
    if forkserver is not None:
        with suppress(psutil.NoSuchProcess):  # then it is among our children that have ended
            times = psutil.Process(forkserver.pid).cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
