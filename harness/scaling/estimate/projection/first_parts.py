"""Divides a task into the part that is worth making by itself, and the rest that builds on it.

That part has all of the user's code which ranks run. Several AllGathers also share a formation that
needs an event for every message, since they depend on nothing but when each rank has formed, and on
whether it has kept its connection to the store.
"""

from dataclasses import replace

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.driver import PEER_CHUNK_BYTES
from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.harness.runtime.simulation.tasks import Task, Times, without_allgather
from emucoll.harness.scaling.estimate.question import TARGET_BUDGET_S, Question, ask
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import is_path

_MAX_WRITES = 30_000_000
"""A schedule with peers is simulated write by write, and so many take about half a minute."""


def needs_trials(task: Task) -> bool:
    """Return whether a task's computation counts, or whether it is too large for one simulation. A
    plan declares its computation, and a script's has been recorded.
    """
    if task.all_ranks or task.formation:
        return False
    workload = workload_of(task.spec)
    if not workload.supports("allgather"):
        return workload.makes_own_calls
    return is_path(task.spec.formation) or _has_allgather_for_trials(task.spec)


def _has_allgather_for_trials(spec: Spec) -> bool:
    n = spec.nranks
    for gather in resolve(spec).plan.gathers:
        if isinstance(gather.schedule, CoroutineAllGather):
            is_own = is_path(spec.allgather or "")
            return is_own or gather.schedule.estimate_messages(n) > MAX_MESSAGES
        if n * n * gather.record_bytes > _MAX_WRITES * PEER_CHUNK_BYTES and gather.has_peers(n):
            return True
    return False


def question_of(task: Task) -> Question:
    """Return the question about a task that needs trials."""
    return ask(
        task.spec,
        budget_s=task.budget_s or TARGET_BUDGET_S,
        rank_order=task.rank_order,
        sizes=task.working_sizes,
        has_limits=not task.setting.limits.never_gives_up,
        needs_phases=True,
    )


def first_part(task: Task) -> Task:
    """Return what has to be known before the rest of a task. That may be all of it."""
    if _can_share_formation(task):
        return task._replace(spec=without_allgather(task.spec))
    return all_ranks_part(task) if needs_trials(task) else task


def all_ranks_part(task: Task) -> Task:
    """Return a task without its process groups."""
    spec = msgspec.structs.replace(task.spec, groups=(), group_layout=None, group_init=None)
    return task._replace(spec=spec)


def _can_share_formation(task: Task) -> bool:
    # Process groups need the ring's connections, and with jitter the ranks run all later steps.
    is_plain = not (task.spec.groups or task.all_ranks or task.formation or task.setting.jitter)
    if not (is_plain and workload_of(task.spec).supports("allgather")):
        return False
    if task.spec.allgather == NO_ALLGATHER or _has_allgather_for_trials(task.spec):
        return False
    resolved = resolve(task.spec)
    # A formation's own lookup needs the connections and the state of its ranks.
    return not (resolved.has_computed_formation or resolved.plan.has_own_lookup)


def can_continue(task: Task, first: Times) -> bool:
    """Return whether the rest of a task can be computed without running its ranks again."""
    if first.formed is None or not resolve(task.spec).plan.has_lookup:
        return True
    return first.formed.store_connections in (0, len(first.formed.ends_s))


def rest_of(task: Task, part: Task, times: Times) -> Task:
    """Return the task that goes on from the times of its first part."""
    if times.has_failed or part.spec.allgather == task.spec.allgather:
        return task._replace(all_ranks=times._replace(formed=None))
    setting = replace(task.setting, formed=times.formed)
    return task._replace(setting=setting, formation=times._replace(formed=None))
