"""A simulation of which only the times are wanted, and its result."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec
import numpy as np

from emucoll.collectives import CoroutineAllGather
from emucoll.errors import ErrorCode, HarnessError
from emucoll.formation.store_client import StoreClient
from emucoll.harness.results.metrics import COUNTS
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.failure.wrong_ring import as_exception
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.result.assemble import OUTSIDE
from emucoll.harness.runtime.simulation.groups import KindFigures
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.runtime.simulation.script_job import ScriptJob
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.profiles.clusters import Cluster, Formed, Hosts, Setting
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import Lookup

DEADLINE_S = 1e9
"""The deadline of simulated runs, in virtual seconds: so long that none reaches it."""


class Times(NamedTuple):
    """The result of one run, in seconds."""

    total_s: float
    """The time until the last rank has finished."""
    phases: dict[str, float]
    """The mean time of each phase over the ranks, including phases within others."""
    within: dict[str, str | None]
    """The phase that contains each phase, or None."""
    groups: tuple[KindFigures, ...] = ()
    groups_s: float = 0.0
    """The part of `total_s` that the process groups add."""
    has_failed: bool = False
    longest_s: Mapping[str, float] = {}
    """The longest time of any rank in each phase of the communicator of all ranks."""
    leads_s: Sequence[float] = ()
    """How long before the last rank each one has that communicator, if groups follow it."""
    allgather_s: float | None = None
    """Without a plan, a rank's mean time in the AllGather after the last rank has begun it."""
    extrapolated_from: tuple[int, ...] = ()
    """See `Task.extrapolate_from`."""
    formation_s: float | None = None
    """The time until the last rank has formed the ring."""
    lookup_s: float = 0.0
    """The time from then until the last rank has the addresses of its peers."""
    has_store_lookup: bool = False
    formed: Formed | None = None
    """Where other simulations can begin, if this was one of a formation alone."""
    error: str | None = None
    """Why the job fails. A simulation that `has_failed` without this was stopped by a limit."""
    stopped: tuple[str, ...] = ()
    """The arguments of the OverLimit that has ended the simulation of the whole job, if any."""
    counts: Mapping[str, int] = {}
    """What all ranks together do in each part, such as `allgather.bytes` or `program.requests`.
    A formation has counts only if it was simulated alone, event by event.
    """


class Task(NamedTuple):
    """One run, and the cluster on which it is simulated."""

    spec: Spec
    setting: Setting
    all_ranks: Times | None = None
    """The times of the communicator of all ranks, if they are known already."""
    may_fail: bool = False
    """Whether a failure is a result (`Times.has_failed`), and no error."""
    extrapolate_from: tuple[int, ...] = ()
    """The sizes at which the AllGather is simulated instead, because it has too many messages."""
    script: ScriptJob | None = None
    """What a script does, whose default group `spec` describes."""
    repeats: float = 1.0
    """About how many times the work of this task its process has to do in all."""
    needs_leads: bool = False
    """Whether `Times.leads_s` is needed although `spec` has no groups."""
    formation: Times | None = None
    """The times of the formation alone, if `setting.formed` comes from them."""
    budget_s: float | None = None
    """The CPU time after which the simulation is given up."""


def make_setting(cluster: Cluster, hosts: Hosts) -> Setting:
    """Return the simulator's setting for ranks on `hosts` of the cluster. All AllGathers are
    vectorized, whatever their size, and nothing but times is recorded. Descriptors and the store's
    timeout do not limit the simulation.
    """
    limits = replace(cluster.limits, nofile=None, store_timeout_s=math.inf)
    return replace(cluster.setting(hosts), vectorize_above=0, times_only=True, limits=limits)


def group_phases(kinds: Sequence[KindFigures]) -> tuple[dict[str, float], dict[str, str | None]]:
    """Return the seconds of the phases `groups`, `groups.KIND` and `groups.KIND.PART`, and the
    phase within which each lies.
    """
    phases = {"groups": 0.0}
    for kind in kinds:
        name = f"groups.{kind.kind}"
        phases[name] = kind.seconds
        phases["groups"] += phases[name]
        phases |= {f"{name}.{part}": seconds for part, seconds in kind.parts_s.items()}
    return phases, {name: name.rpartition(".")[0] or None for name in phases}


def time_all_ranks(task: Task) -> Times:
    """Simulate the communicator of all ranks in full. Raises AlgorithmError if its ring is wrong,
    and HarnessError if it fails otherwise.
    """
    spec = msgspec.structs.replace(task.spec, groups=(), group_init=None)
    resolved = with_calibrated_phases(resolve(spec), task.setting.init_s)
    leads_s: list[float] = []
    allgather_s, formed = None, None

    def note_ends(simulator: VirtualRun) -> None:
        nonlocal allgather_s, formed
        if task.spec.groups or task.needs_leads:
            ends_s = simulator.ends_s()
            leads_s.extend((ends_s.max() - ends_s).tolist())
        if not (resolved.has_computed_formation or resolved.plan.gathers) and simulator.ranks:
            kept = (map(type, rank.kept) for rank in simulator.ranks)
            formed = Formed(
                tuple(simulator.formed_at_s), sum(StoreClient in types for types in kept)
            )
        allgather_s = time_allgather(simulator)

    result = run_on_cluster(resolved, task.setting, on_success=note_ends)
    if result.error is not None and result.error.code == ErrorCode.WRONG_RING:
        raise as_exception(result.error, spec.nranks)
    if not result.ok or result.total_s is None:
        reason = "the reason is unknown" if result.error is None else result.error.what
        if result.error is not None and result.error.code == ErrorCode.RANK_RAISED:
            exception, _, _ = (result.error.evidence or "").partition("\n")
            reason += f" ({exception})"
        raise HarnessError(
            f"the simulation of {task.spec.label} with {task.spec.nranks:,} ranks failed: {reason}"
        )
    # Leave out what is not a part of the ranks' own time, except for the start skew, without which
    # the phases would not add up to the total.
    phases = [
        msgspec.structs.replace(phase, within=None) if phase.name == START_SKEW else phase
        for phase in result.phases
        if phase.within != OUTSIDE or phase.name == START_SKEW
    ]
    earlier = task.formation or Times(0.0, {}, {})
    longest_s = {**earlier.longest_s, **{phase.name: phase.max_s or 0.0 for phase in phases}}
    lookups = (step.phase for step in resolved.plan.steps if isinstance(step, Lookup))
    return Times(
        total_s=result.total_s,
        phases=earlier.phases | {phase.name: phase.mean_s or 0.0 for phase in phases},
        within=earlier.within | {phase.name: phase.within for phase in phases},
        longest_s=longest_s,
        leads_s=leads_s,
        allgather_s=allgather_s,
        formation_s=result.formation.seconds if result.formation else None,
        lookup_s=sum(longest_s.get(phase, 0.0) for phase in lookups),
        has_store_lookup=resolved.plan.has_store_lookup,
        formed=formed,
        counts={**earlier.counts, **count_work(resolved, result.work.ranks)},
    )


def count_work(resolved: Resolved, work: Work | None) -> dict[str, int]:
    """Return `Times.counts` for a finished job, whose ranks have done `work` in all."""
    counts = _count_allgathers(resolved)
    # Without an AllGather, the ranks' work is all that of their formation or program.
    if counts or work is None or not work.connections:
        return counts
    part = "formation" if resolved.workload.forms_ring else "program"
    return {f"{part}.{name}": getattr(work, name) or 0 for name in COUNTS}


def _count_allgathers(resolved: Resolved) -> dict[str, int]:
    """Return the steps of a job's AllGathers, and what all ranks send in them."""
    n, counts = resolved.spec.nranks, Counter[str]()
    for gather in resolved.plan.gathers:
        rounds = gather.rounds(n, resolved.spec.steps)
        if isinstance(gather.schedule, CoroutineAllGather):
            messages, blocks = gather.schedule.script(n).totals  # `traffic` rounds a rank's mean up
        else:
            traffic = gather.schedule.traffic(n, rounds, gather.record_bytes)
            messages, blocks = n * traffic.messages, n * traffic.blocks
        counts["allgather.steps"] += rounds
        counts["allgather.messages"] += messages
        counts["allgather.bytes"] += blocks * gather.record_bytes
    return dict(counts)


def time_allgather(simulator: VirtualRun) -> float | None:
    """Return `Times.allgather_s` for a finished simulation."""
    resolved = simulator.resolved
    if not (resolved.workload.supports("allgather") and resolved.plan.gathers):
        return None
    ends_s, trace, last_phase = simulator.ends_s(), simulator.trace, resolved.plan.gathers[-1].phase
    begins_s = ends_s - np.frombuffer(trace.wall[trace.phase(last_phase)])
    return float(np.maximum(ends_s - begins_s.max(), 0.0).mean())
