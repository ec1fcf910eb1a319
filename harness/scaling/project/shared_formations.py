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


def simulate_sharing_formations(
    tasks: Sequence[Task],
    simulate_each: Callable[[Sequence[Task], Callable[[int], None]], list[Times]],
    done: Callable[[int], None],
) -> list[Times]:
    """Return the times of all tasks. The distinct formations of the user's are simulated first,
    beside the tasks that need none of them. `done` receives the number of finished tasks.
    """
    formations: dict[bytes, Task] = {}
    keys: dict[int, bytes] = {}
    for index, task in enumerate(tasks):
        if _can_share(task):
            formation = only_formation(task)
            keys[index] = msgspec.json.encode(formation, enc_hook=np.ndarray.tolist)
            formations[keys[index]] = formation
    others = {index: task for index, task in enumerate(tasks) if index not in keys}
    first = simulate_each(
        [*formations.values(), *others.values()],
        lambda count: done(max(0, count - len(formations))),
    )
    formed = dict(zip(formations, first[: len(formations)], strict=True))
    times = dict(zip(others, first[len(formations) :], strict=True))
    continued = [_after(tasks[index], formed[key]) for index, key in keys.items()]
    second = simulate_each(continued, lambda count: done(len(others) + count))
    times.update(zip(keys, second, strict=True))
    return [times[index] for index in range(len(tasks))]


def _can_share(task: Task) -> bool:
    # Process groups need the ring's connections, and with jitter the ranks run all later steps.
    is_plain = not (task.spec.groups or task.all_ranks or task.setting.jitter)
    if not (is_plain and workload_of(task.spec).supports("allgather")):
        return False
    if task.spec.allgather == NO_ALLGATHER:
        return False
    resolved = resolve(task.spec)
    # A formation's own lookup needs the connections and the state of its ranks.
    return not (resolved.has_computed_formation or resolved.plan.has_own_lookup)


def _after(task: Task, formation: Times) -> Task:
    if formation.has_failed:
        return task._replace(all_ranks=formation)
    setting = replace(task.setting, formed=formation.formed)
    return task._replace(setting=setting, formation=formation._replace(formed=None))
