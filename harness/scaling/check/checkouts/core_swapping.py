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
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol

ROTATION_INTERVAL_S = 0.02
"""The seconds until processes exchange their cores; the module's docstring has the measurements."""
LONG_INTERVAL_S = 0.25
"""The same for processes that run for minutes. Each exchange empties their caches."""


class Process(Protocol):
    """The parts of subprocess.Popen that are needed here."""

    pid: int

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""


def partition_cores(count: int) -> list[list[int]]:
    """Split this process's cores into `count` equal sets. If there are fewer cores than that, every
    set has all of them.
    """
    cores = sorted(os.sched_getaffinity(0))
    per_process = len(cores) // count
    if not per_process:
        return [cores] * count
    return [
        cores[start : start + per_process] for start in range(0, per_process * count, per_process)
    ]


def rotate_cores(
    processes: Sequence[Process],
    interval_s: float = ROTATION_INTERVAL_S,
    on_tick: Callable[[], None] | None = None,
    core_sets: Sequence[Sequence[int]] = (),
) -> None:
    """Pin each process to its own set of cores, and pass the sets on at short intervals until all
    processes have ended, so that a slow core slows all of them equally. Their descendants move with
    them. `on_tick` is called at each interval. Without it, return at once if the sets are equal, as
    they are with too few cores.
    """
    core_sets = core_sets or partition_cores(len(processes))
    are_separate = len(processes) > 1 and core_sets[0] != core_sets[1]
    if not are_separate and on_tick is None:
        return
    while any(process.poll() is None for process in processes):
        if are_separate:
            _pin(processes, core_sets)
            core_sets = [*core_sets[1:], core_sets[0]]
        if on_tick is not None:
            on_tick()
        time.sleep(interval_s)


def _pin(processes: Sequence[Process], core_sets: Sequence[Sequence[int]]) -> None:
    for process, cores in zip(processes, core_sets, strict=True):
        for thread in _thread_ids(process.pid):
            with suppress(OSError):  # the thread has ended
                os.sched_setaffinity(thread, cores)


def _thread_ids(pid: int) -> Iterator[int]:
    """Yield the ids of all threads of a process and of its descendants."""
    # A process or thread may end at any time, and its files in /proc go with it.
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            yield int(thread)
            with suppress(OSError), open(f"/proc/{pid}/task/{thread}/children") as children:
                for child in children.read().split():
                    yield from _thread_ids(int(child))
