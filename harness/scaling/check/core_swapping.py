"""Runs processes side by side on separate cores, and exchanges the cores between them all the time.

The speed of a core depends on who else uses it: another guest on the machine, or the other half of
its hyperthreads. If the processes exchange their cores, a slow core slows all of them equally.

How much this helps was measured as the standard deviation of the ratio between two equal stores'
CPU seconds. On a shared machine with 2 cores it was 5 % with exchanged cores (eight pairs) and 22 %
where both stores used both cores (six pairs); for the CPU seconds of ranks it was 0.8 % and 7.8 %.
On another machine it was 4.5 % with an exchange every 20 ms and 6.3 % with one every 50 ms (60
pairs each, in the same minutes).
"""

import os
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

ROTATION_INTERVAL_S = 0.02
"""The seconds until processes exchange their cores; the module's docstring has the measurements."""


class Process(Protocol):
    """The parts of subprocess.Popen that are needed here."""

    pid: int

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""


def partition_cores(count: int) -> list[list[int]]:
    """Return the cores with which each of `count` processes begins: separate ones, or all cores for
    each process if there are fewer cores than processes.
    """
    cores = sorted(os.sched_getaffinity(0))
    share = len(cores) // count
    if not share:
        return [cores] * count
    return [cores[start : start + share] for start in range(0, share * count, share)]


def rotate_cores(processes: Sequence[Process]) -> None:
    """Exchange the processes' cores until all processes have ended. Their descendants move with
    them. Return at once if there are too few cores to separate the processes.
    """
    core_sets = partition_cores(len(processes))
    if len(processes) < 2 or core_sets[0] == core_sets[1]:
        return
    while any(process.poll() is None for process in processes):
        for process, cores in zip(processes, core_sets, strict=True):
            for thread in _thread_ids(process.pid):
                try:
                    os.sched_setaffinity(thread, cores)
                except OSError:  # the thread has ended
                    continue
        time.sleep(ROTATION_INTERVAL_S)
        core_sets.append(core_sets.pop(0))


def _thread_ids(pid: int) -> Iterator[int]:
    """Yield the ids of all threads of a process and of its descendants."""
    try:
        names = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return
    for name in names:
        yield int(name)
        try:
            with open(f"/proc/{pid}/task/{name}/children") as children:
                pids = children.read().split()
        except OSError:
            continue
        for child in pids:
            yield from _thread_ids(int(child))
