"""Prepares the critical path for a result, with neighbouring short segments merged."""

from collections.abc import Collection, Sequence

import msgspec

from emucoll.harness.results.analysis.critical_path import find_critical_path
from emucoll.harness.results.spans import Recording
from emucoll.harness.scaling.profile.schema import PathSegment
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import Barrier, host_of

_MIN_UNMERGED_SHARE = 0.005
"""The share of the whole path below which a segment is short."""


def merge_short_segments(segments: Sequence[PathSegment]) -> list[PathSegment]:
    """Return the critical path with each series of short segments merged into one, whose activity
    is "short".
    """
    total_s = segments[-1].until_s if segments else 0.0
    merged: list[PathSegment] = []
    for segment in segments:
        if segment.until_s - segment.from_s >= _MIN_UNMERGED_SHARE * total_s:
            merged.append(segment)
        elif not merged or merged[-1].what != "short":
            merged.append(msgspec.structs.replace(segment, what="short"))
        else:
            last = merged[-1]
            who = last.who if last.who == segment.who else "several"
            phase = last.phase if last.phase == segment.phase else "several"
            merged[-1] = msgspec.structs.replace(
                last, who=who, phase=phase, until_s=segment.until_s
            )
    return merged


def critical_path_of_run(
    spec: Spec, recording: Recording, full_queues: Collection[str] = ()
) -> list[PathSegment]:
    """Return the critical path of a recorded run, real or simulated. `full_queues` names those of
    "root" and "store" whose accept queue overflowed.
    """
    resolved = resolve(spec)
    plan = resolved.plan
    barriers = {step.phase for step in plan.steps if isinstance(step, Barrier)}
    gathers = {gather.phase for gather in plan.gathers}
    # Each kind of groups has the plan's AllGathers again, and a split has one for the colors.
    names = {"colors", *(phase.rpartition(".")[2] for phase in gathers)}
    gathers |= {f"groups.{kind.name}.{name}" for kind in spec.groups for name in names}
    collectives = dict.fromkeys(gathers, "steps") | dict.fromkeys(barriers, "barrier")
    memberships = {kind.name: kind.places(range(spec.nranks)) for kind in spec.groups}

    def participants(phase: str, rank: int) -> Sequence[int] | None:
        """Return the ranks that take part in the collective `phase` together with `rank`; None for
        all ranks.
        """
        if phase in barriers:
            return host_of(rank, resolved.extent)
        # The phases of process groups are named groups.KIND.NAME.
        prefix, _, rest = phase.partition(".")
        kind, _, name = rest.partition(".")
        if prefix != "groups" or name in ("", "colors") or rank not in memberships[kind]:
            return None
        return memberships[kind][rank].members

    path = find_critical_path(recording, collectives, participants, full_queues)
    return merge_short_segments([PathSegment(**segment._asdict()) for segment in path])
