"""Simulates a task, and reads its times."""

from collections import Counter
from collections.abc import Sequence

import msgspec
import numpy as np

from emucoll.collectives import CoroutineAllGather
from emucoll.errors import ErrorCode, HarnessError
from emucoll.formation.store_client import StoreClient
from emucoll.harness.results.metrics import COUNTS
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.failure.wrong_ring import as_exception
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.result.assemble import OUTSIDE
from emucoll.harness.runtime.simulation.groups import KindFigures
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.profiles.clusters import Formed
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.plans.steps import Lookup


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
    times: list[Times] = []

    def read(simulator: VirtualRun, result: RunResult) -> None:
        needs_leads = bool(task.spec.groups) or task.needs_leads
        times.append(read_times(simulator, result, needs_leads, task.formation))

    result = run_on_cluster(resolved, task.setting, on_success=read)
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
    return times[0]


def read_times(
    simulator: VirtualRun, result: RunResult, needs_leads: bool, formation: Times | None = None
) -> Times:
    """Return the times of a simulation that has succeeded. See Task for the last two arguments."""
    assert result.total_s is not None
    resolved, formed = simulator.resolved, None
    leads_s: list[float] = []
    if needs_leads:
        ends_s = simulator.ends_s()
        leads_s = (ends_s.max() - ends_s).tolist()
    if not (resolved.has_computed_formation or resolved.plan.gathers) and simulator.ranks:
        kept = (map(type, rank.kept) for rank in simulator.ranks)
        formed = Formed(tuple(simulator.formed_at_s), sum(StoreClient in types for types in kept))
    # Leave out what is not a part of the ranks' own time, except for the start skew, without which
    # the phases would not add up to the total.
    phases = [
        msgspec.structs.replace(phase, within=None) if phase.name == START_SKEW else phase
        for phase in result.phases
        if phase.within != OUTSIDE or phase.name == START_SKEW
    ]
    earlier = formation or Times(0.0, {}, {})
    longest_s = {**earlier.longest_s, **{phase.name: phase.max_s or 0.0 for phase in phases}}
    lookups = (step.phase for step in resolved.plan.steps if isinstance(step, Lookup))
    return Times(
        total_s=result.total_s,
        phases=earlier.phases | {phase.name: phase.mean_s or 0.0 for phase in phases},
        within=earlier.within | {phase.name: phase.within for phase in phases},
        longest_s=longest_s,
        leads_s=leads_s,
        allgather_s=time_allgather(simulator),
        formation_s=result.formation.seconds if result.formation else None,
        lookup_s=sum(longest_s.get(phase, 0.0) for phase in lookups),
        has_store_lookup=resolved.plan.has_store_lookup,
        formed=formed,
        computing_s=earlier.computing_s,
        extrapolated_from=earlier.extrapolated_from,
        unfinished=earlier.unfinished,
        shared=earlier.shared,
        counts={**earlier.counts, **count_work(simulator, result.work.ranks)},
    )


def count_work(simulator: VirtualRun, work: Work | None) -> dict[str, int]:
    """Return `Times.counts` for a finished job, whose ranks have done `work` in all."""
    resolved, formed = simulator.resolved, simulator.formation_counters
    # Without an AllGather, the ranks' work is all that of their formation or program.
    if counts := _count_allgathers(resolved):
        work = Work(messages=formed.messages, bytes=formed.bytes_sent, connections=formed.connects)
    if work is None or not work.connections:
        return counts
    part = "formation" if resolved.workload.forms_ring else "program"
    return counts | {f"{part}.{name}": getattr(work, name) or 0 for name in COUNTS}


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
