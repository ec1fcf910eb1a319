"""Finds the critical path of a recorded run, for its result."""

from collections.abc import Collection, Sequence

from emucoll.harness.results.analysis.critical_path import find_critical_path
from emucoll.harness.results.spans import Recording
from emucoll.harness.scaling.estimate.recording.segments import merge_short_segments
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans.steps import Barrier, host_of


def critical_path_of_run(
    spec: Spec, recording: Recording, full_queues: Collection[str] = ()
) -> list[PathSegment]:
    """Return the critical path of a recorded run, real or simulated. `full_queues` names those of
    "root" and "store" whose accept queue overflowed.
    """
    if not workload_of(spec).forms_ring:  # without collectives, its code need not be imported
        path = find_critical_path(recording, {}, lambda *_: None, full_queues)
        return merge_short_segments([PathSegment(**segment._asdict()) for segment in path])
    resolved = resolve(spec)
    plan = resolved.plan
    barriers = {step.phase for step in plan.steps if isinstance(step, Barrier)}
    gathers = {gather.phase for gather in plan.gathers}
    # Each kind of process group (tp, dp, ...) runs the plan's AllGathers again, in phases named
    # groups.KIND.NAME. ncclCommSplit adds one in which all ranks exchange their colors.
    gather_names = {"colors", *(phase.rpartition(".")[2] for phase in gathers)}
    gathers |= {f"groups.{kind.name}.{name}" for kind in spec.groups for name in gather_names}
    activity_by_collective = dict.fromkeys(gathers, "steps") | dict.fromkeys(barriers, "barrier")
    memberships = {kind.name: kind.places(range(spec.nranks)) for kind in spec.groups}

    def participants(phase: str, rank: int) -> Sequence[int] | None:
        """Return the ranks that take part in the collective `phase` together with `rank`; None for
        all ranks.
        """
        if phase in barriers:  # a plan's barriers are among the ranks of one host
            return host_of(rank, resolved.extent)
        # The phases of process groups are named groups.KIND.NAME.
        prefix, _, rest = phase.partition(".")
        kind, _, name = rest.partition(".")
        # The colors of a split are gathered by all ranks, not within a group.
        is_within_group = prefix == "groups" and name not in ("", "colors")
        if is_within_group and rank in memberships[kind]:
            return memberships[kind][rank].members
        return None

    path = find_critical_path(recording, activity_by_collective, participants, full_queues)
    return merge_short_segments([PathSegment(**segment._asdict()) for segment in path])
