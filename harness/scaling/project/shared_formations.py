"""Simulates a formation of the user's once for all AllGathers that follow it.

Only such a formation needs an event for every message. What follows it depends on nothing but when
each rank has formed, and on whether it has kept its connection to the store.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import msgspec
import numpy as np

from emucoll.harness.runtime.simulation.times import Task, Times
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.workloads import workload_of

NO_ALLGATHER = "none"


def only_formation(task: Task) -> Task:
    """Return the task without its AllGather."""
    spec = msgspec.structs.replace(task.spec, allgather=NO_ALLGATHER, record_bytes=0)
    return task._replace(spec=spec, extrapolate_from=())


def with_shared_formations(
    tasks: Sequence[Task], simulate_all: Callable[[Sequence[Task]], list[Times]]
) -> list[Task]:
    """Simulate the distinct formations of the user's among these tasks, and return tasks that begin
    after them. A task whose formation has failed gets that result.
    """
    formations: dict[bytes, Task] = {}
    keys: dict[int, bytes] = {}
    for index, task in enumerate(tasks):
        if _can_share(task):
            formation = only_formation(task)
            keys[index] = msgspec.json.encode(formation, enc_hook=np.ndarray.tolist)
            formations[keys[index]] = formation
    results = dict(zip(formations, simulate_all(list(formations.values())), strict=True))
    return [
        _after(task, results[keys[index]]) if index in keys else task
        for index, task in enumerate(tasks)
    ]


def _can_share(task: Task) -> bool:
    # Process groups need the ring's connections, and with jitter the ranks run all later steps.
    is_plain = not (task.spec.groups or task.all_ranks or task.setting.jitter)
    if not (is_plain and workload_of(task.spec).supports("allgather")):
        return False
    return task.spec.allgather != NO_ALLGATHER and resolve(task.spec).has_users_formation


def _after(task: Task, formation: Times) -> Task:
    if formation.has_failed:
        return task._replace(all_ranks=formation)
    setting = replace(task.setting, formed=formation.formed)
    return task._replace(setting=setting, formation=formation._replace(formed=None))
