"""Simulates a script's job on a cluster.

The parts are taken to follow one another: the script's own time, connecting to the store, the
process groups, the collectives, the script's requests to the store and its files. Different kinds
of groups overlap as they do in a projection of `--groups`.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from emucoll.harness.results.script import (
    COLLECTIVES,
    CONNECT,
    PAUSES,
    SCRIPT_CPU,
    STORAGE,
    STORE_REQUESTS,
    TURNS,
)
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.simulation.communicators import Communicators
from emucoll.harness.runtime.simulation.groups import GROUP_PHASES, GroupProjection, KindFigures
from emucoll.harness.runtime.simulation.script_job import Connection, ScriptJob
from emucoll.harness.runtime.simulation.script_traffic import (
    storage_load_s,
    store_load_s,
    transfers_s,
)
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.runtime.simulation.times import group_phases, time_all_ranks
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.groups import GroupInit, GroupKind, Listed
from emucoll.harness.spec.profiles.clusters import NEW_GROUP_S
from emucoll.harness.spec.resolved import resolve

_MAX_KINDS_AT_ONCE = 32
"""A simulation needs memory for each rank and kind."""


class _ListedGloo(Listed, frozen=True, kw_only=True):
    backend = "gloo"


class _Shape(NamedTuple):
    """Kinds of groups that agree in this take the same time."""

    how: str
    counts_by_size: frozenset[tuple[int, int]]
    hosts: int


def time_script(task: Task, job: ScriptJob) -> Times:
    """Return the times of a script's job, whose phases add up to the total. Raises HarnessError if
    the simulation of a communicator fails.
    """
    costs = task.setting.costs
    phases, kinds, all_ranks = {SCRIPT_CPU: job.cpu_s}, [], Times(0.0, {}, {})
    for name, seconds in ((PAUSES, job.pauses_s), (TURNS, job.turns_s)):
        if seconds:
            phases[name] = seconds
    if job.connections:
        all_ranks = time_all_ranks(task._replace(needs_leads=True))
        longest_s = all_ranks.longest_s
        if skew_s := longest_s.get(START_SKEW, 0.0):
            phases[START_SKEW] = skew_s
        connect_s = longest_s["pytorch.store"] + longest_s["pytorch.init"]
        phases[CONNECT] = min(connect_s, all_ranks.total_s - skew_s)
        default_s = all_ranks.total_s - skew_s - phases[CONNECT]
        with pause_gc():
            kinds = _time_kinds(task, job.connections, all_ranks, default_s)
    of_groups, within = group_phases(kinds)
    phases |= of_groups
    phases[COLLECTIVES] = max((transfers_s(calls, costs) for calls in job.transfers), default=0.0)
    phases[STORE_REQUESTS] = sum(store_load_s(load, costs) for load in job.store_loads)
    if job.storage_loads:
        storage = task.setting.storage
        phases[STORAGE] = sum(storage_load_s(load, storage) for load in job.storage_loads)
    within = {name: within.get(name) for name in phases}
    return Times(
        total_s=sum(seconds for name, seconds in phases.items() if within[name] is None),
        phases=phases,
        within=within,
        groups=tuple(kinds),
        groups_s=phases["groups"],
        longest_s=all_ranks.longest_s,
    )


def _without_cost(kind: str, groups: GroupKind) -> KindFigures:
    return KindFigures(kind, groups.count, groups.size, dict.fromkeys(GROUP_PHASES, 0.0), 0, 0, 0)


def _default_group(task: Task, all_ranks: Times, seconds: float) -> KindFigures:
    """Return the figures of NCCL's communicator of all ranks, which takes `seconds`."""
    n, mean_s, run = task.spec.nranks, all_ranks.phases, resolve(task.spec)
    parts_s = dict.fromkeys(GROUP_PHASES, 0.0)
    parts_s["store"] = min(seconds, mean_s["pytorch.unique_ids"])
    parts_s["steps"] = seconds - parts_s["store"]
    communicator = Communicators(run, task.setting).prepare(run.extent, task.setting.hosts)
    # Each rank waits for the unique ids and gets them. Their owners have set them before.
    requests = 2 * n + run.nroots
    return KindFigures("", 1, n, parts_s, communicator.connections, requests, 0)


def _time_kinds(
    task: Task, connections: Sequence[Connection], all_ranks: Times, default_s: float
) -> list[KindFigures]:
    """Return the figures of each kind. Their seconds are what they add to the job's time.
    `default_s` is the part of `all_ranks` that NCCL's communicator takes.
    """
    shapes = [_shape_of(task, connection) for connection in connections]
    # Splits cannot be simulated together with new communicators, but gloo's groups go with both.
    has_splits = any(shape.how == "split" for shape in shapes)
    batches: dict[GroupInit, dict[_Shape, Connection]] = defaultdict(dict)
    for shape, connection in zip(shapes, connections, strict=True):
        if shape.how in ("nccl", "split", "gloo"):
            is_split = has_splits and shape.how != "nccl"
            batches["split_group" if is_split else "new_group"].setdefault(shape, connection)
    by_shape: dict[_Shape, KindFigures] = {}
    leads_s = all_ranks.leads_s if any(shape.how == "default" for shape in shapes) else ()
    for init, batch in batches.items():
        # NCCL's kinds would otherwise be blamed for their wait behind gloo's many requests.
        pending = sorted(batch, key=lambda shape: shape.how != "gloo")
        while together := pending[:_MAX_KINDS_AT_ONCE]:
            figures = _simulate_together(task, init, [batch[shape] for shape in together], leads_s)
            by_shape |= zip(together, figures, strict=True)
            pending, leads_s = pending[_MAX_KINDS_AT_ONCE:], ()
    default = _default_group(task, all_ranks, default_s)
    colors_s = 0.0
    if any(connection.splits for connection in connections):
        colors_s = Communicators(resolve(task.spec), task.setting).colors_s()
    kinds: dict[str, KindFigures] = {}
    for shape, connection in zip(shapes, connections, strict=True):
        nothing = _without_cost(connection.kind, connection.groups)
        own = default if shape.how == "default" else by_shape.get(shape, nothing)
        if shape.how == "split":  # each split waits for the members of the one before
            own = _scaled(own, connection.splits)
        else:
            own = own._replace(parts_s=own.parts_s | {"colors": connection.splits * colors_s})
        kinds[connection.kind] = _sum(kinds.get(connection.kind, nothing), own)
    return list(kinds.values())


def _shape_of(task: Task, connection: Connection) -> _Shape:
    hosts = task.setting.hosts[list(connection.groups.largest)]
    sizes = frozenset(Counter(connection.groups.sizes).items())
    return _Shape(connection.how, sizes, len(set(hosts.tolist())))


def _simulate_together(
    task: Task, init: GroupInit, connections: Sequence[Connection], leads_s: Sequence[float]
) -> list[KindFigures]:
    """Simulate these kinds on one store, and divide the last rank's time among them."""
    # The script has already spent the CPU time of its calls of `new_group`.
    free_calls = {**task.setting.loops_s, **dict.fromkeys(NEW_GROUP_S, 0.0)}
    setting = replace(task.setting, loops_s=free_calls)
    groups = tuple(
        _kind_to_simulate(each, f"kind{index}") for index, each in enumerate(connections)
    )
    spec = msgspec.structs.replace(task.spec, groups=groups, group_init=init)
    run = with_calibrated_phases(resolve(spec), setting.init_s)
    total_s, kinds = GroupProjection(run, setting).run(leads_s)
    # The figures are means over all ranks, which would hide a slow kind that has few members.
    kinds = [
        kind if each.how == "split" else _scaled(kind, spec.nranks / sum(each.groups.sizes))
        for each, kind in zip(connections, kinds, strict=True)
    ]
    means_s = sum(kind.seconds for kind in kinds)
    return [_scaled(kind, total_s / means_s if means_s else 0.0) for kind in kinds]


def _kind_to_simulate(connection: Connection, name: str) -> GroupKind:
    groups, is_gloo = connection.groups, connection.how == "gloo"
    if isinstance(groups, Listed):
        return (_ListedGloo if is_gloo else Listed)(name=name, groups=groups.groups)
    return msgspec.structs.replace(groups, name=name, backend="gloo" if is_gloo else "nccl")


def _scaled(kind: KindFigures, factor: float) -> KindFigures:
    return kind._replace(parts_s={part: factor * seconds for part, seconds in kind.parts_s.items()})


def _sum(kind: KindFigures, more: KindFigures) -> KindFigures:
    return kind._replace(
        parts_s={part: seconds + more.parts_s[part] for part, seconds in kind.parts_s.items()},
        connections=kind.connections + more.connections,
        requests=kind.requests + more.requests,
        descriptors=kind.descriptors + more.descriptors,
    )
