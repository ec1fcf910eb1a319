"""Prepares the critical path for a result: joins its short stretches."""

from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from emucoll.harness.results.analysis.critical_path import find_critical_path
from emucoll.harness.results.recording import Recording
from emucoll.harness.scaling.profile.schema import PathSegment
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import Barrier, host_of

_MIN_UNMERGED_SHARE = 0.005
"""The share of the whole path below which a stretch is short."""


class Stretch(Protocol):
    """A piece of the path as `merge_short_stretches` takes it."""

    @property
    def who(self) -> str: ...  # noqa: D102
    @property
    def phase(self) -> str: ...  # noqa: D102
    @property
    def what(self) -> str: ...  # noqa: D102
    @property
    def from_s(self) -> float: ...  # noqa: D102
    @property
    def until_s(self) -> float: ...  # noqa: D102


def merge_short_stretches(stretches: Iterable[Stretch], total_s: float) -> list[PathSegment]:
    """Return the path, which takes `total_s` seconds. Neighbouring short stretches become one."""
    least_s = _MIN_UNMERGED_SHARE * total_s
    found: list[PathSegment] = []
    for each in stretches:
        last = found[-1] if found else None
        what = each.what if each.until_s - each.from_s >= least_s else "short"
        link = PathSegment(
            who=each.who, phase=each.phase, what=what, from_s=each.from_s, until_s=each.until_s
        )
        if what != "short" or last is None or last.what != "short":
            found.append(link)
            continue
        found[-1] = PathSegment(
            who=last.who if last.who == link.who else "several",
            phase=last.phase if last.phase == link.phase else "several",
            what="short",
            from_s=last.from_s,
            until_s=link.until_s,
        )
    return found


def critical_path_of_run(
    spec: Spec, recording: Recording, full_queues: Collection[str] = ()
) -> list[PathSegment]:
    """Return the critical path of a recorded run, real or simulated. `full_queues` is explained in
    `emucoll.harness.results.analysis.critical_path.chain`.
    """
    resolved = resolve(spec)
    plan = resolved.plan
    barriers = {step.phase for step in plan.steps if isinstance(step, Barrier)}
    gathers = {each.phase for each in plan.gathers}
    names = {"colors", *(phase.rpartition(".")[2] for phase in gathers)}
    gathers |= {f"groups.{kind.name}.{name}" for kind in spec.groups for name in names}
    meetings = dict.fromkeys(gathers, "steps") | dict.fromkeys(barriers, "barrier")
    places = {kind.name: kind.places(range(spec.nranks)) for kind in spec.groups}

    def together(phase: str, rank: int) -> Sequence[int] | None:
        """Return the ranks that meet `rank` in `phase`; None where the phase is no meeting of some
        ranks.
        """
        if phase in barriers:
            return host_of(rank, resolved.extent)
        timer, _, rest = phase.partition(".")
        kind, _, name = rest.partition(".")
        if timer != "groups" or name in ("", "colors") or rank not in places[kind]:
            return None
        return places[kind][rank].members

    stretches = find_critical_path(recording, meetings, together, full_queues)
    return merge_short_stretches(stretches, stretches[-1].until_s if stretches else 0.0)
