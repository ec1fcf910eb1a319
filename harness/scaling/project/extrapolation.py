"""Projects an AllGather that is written as a coroutine and has too many messages to simulate.

The formation is simulated at the full size. The time that the AllGather adds to it is simulated at
four smaller sizes, and continued along the growth that fits them.
"""

from collections.abc import Callable
from dataclasses import replace

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.harness.results.analysis.growth import growth_factor
from emucoll.harness.results.phases import AFTER_LAST, WAIT_FOR_LAST
from emucoll.harness.runtime.simulation.times import Task, Times
from emucoll.harness.scaling.project.shared_formations import only_formation
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes

MAX_SAMPLE_MESSAGES = 600_000
"""The most messages at a size from which the time is extrapolated. They take a few seconds."""
_MIN_REACH = 8
"""The least factor between the extrapolated size and the simulated ones. It keeps the many
simulations for the interval small.
"""
_SIZES = 4


def has_too_many_messages(run: Spec, limit: int = MAX_MESSAGES) -> bool:
    """Return whether the run's only AllGather is a coroutine with more messages than `limit`."""
    if not workload_of(run).supports("allgather"):
        return False
    schedules = (gather.schedule for gather in resolve(run).plan.gathers)
    return any(
        schedule.estimate_messages(run.nranks) > limit
        for schedule in schedules
        if isinstance(schedule, CoroutineAllGather)
    )


def is_coroutine(run: Spec) -> bool:
    """Return whether the run's only AllGather is one whose time can be extrapolated."""
    gathers = resolve(run).plan.gathers if workload_of(run).supports("allgather") else ()
    return any(gather.is_coroutine for gather in gathers)


def sizes_to_extrapolate_from(run: Spec) -> tuple[int, ...]:
    """Return the ascending sizes that stand in for a run. Each has whole hosts, and twice as many
    as the one before it.
    """
    sizes = [sum(host_sizes(run.ranks_per_host)) << doublings for doublings in range(_SIZES)]
    while 2 * sizes[-1] * _MIN_REACH <= run.nranks:
        larger = msgspec.structs.replace(run, nranks=2 * sizes[-1])
        if has_too_many_messages(larger, MAX_SAMPLE_MESSAGES):
            break
        sizes = [*sizes[1:], larger.nranks]
    return tuple(sizes)


def extrapolate(task: Task, simulate: Callable[[Task], Times]) -> Times:
    """Return the times of a task that has sizes to extrapolate from."""
    n = task.spec.nranks
    added_s, own_s = {}, {}
    for size in task.extrapolate_from:
        small = _resized(task, size)
        times = simulate(small)
        added_s[size] = times.total_s - simulate(only_formation(small)).total_s
        own_s[size] = times.allgather_s or 0.0
    largest = task.extrapolate_from[-1]
    allgather_s = own_s[largest] * growth_factor(own_s)(n)
    # Besides its own time, the AllGather adds the lookups of its peers' addresses.
    extra_s = max(allgather_s, added_s[largest] * growth_factor(added_s)(n))
    formed = simulate(only_formation(task))
    total_s = formed.total_s + extra_s
    mean_formed_s = sum(s for name, s in formed.phases.items() if formed.within[name] is None)
    # The AllGather's phase gets all that follows the formation, and so does the phase around it.
    (phase,) = (gather.phase for gather in resolve(task.spec).plan.gathers)
    outer, after_s = times.within[phase], total_s - mean_formed_s
    parts_s = {phase + WAIT_FOR_LAST: after_s - allgather_s, phase + AFTER_LAST: allgather_s}
    phases = formed.phases | {phase: after_s} | parts_s
    if outer is not None:
        phases[outer] += after_s
    return formed._replace(
        total_s=total_s,
        phases=phases,
        within=formed.within | {phase: outer} | dict.fromkeys(parts_s, phase),
        allgather_s=allgather_s,
        lookup_s=extra_s - allgather_s,
        has_store_lookup=times.has_store_lookup,
        extrapolated_from=task.extrapolate_from,
    )


def _resized(task: Task, n: int) -> Task:
    """Return the task with its first `n` ranks, which start together and have a single root."""
    spec = msgspec.structs.replace(task.spec, nranks=n, start_skew=None, roots=None)
    return Task(spec, replace(task.setting, hosts=task.setting.hosts[:n], formed=None))
