"""Profiles whose answers do not depend on this machine's speed. Their sizes are fixed, and code
that is not about computation is declared to compute in no time.
"""

from functools import cache
from pathlib import Path

from msgspec.structs import replace

from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster

AMPLE_S = 900
"""A run may take a sixth of this. With less, a slow machine would now and then stop one."""
MEASURED = {
    "BusyPolling",
    "check_in",
    "healthy",
    "hidden_loop",
    "hides_lack_of_memory",
    "hoards_above",
    "hoards_for_each_peer",
    "in_root",
    "keeps_a_table",
    "loop_in_chain",
    "neighbour",
    "never_ends",
    "plans_all_pairs",
    "search_above",
    "stuck_in_c",
    "work_in_c",
}
"""The planted code whose tests are about its samples. In any other small job, the few samples of a
line would now and then suggest a steep growth, which leaves the profile undecided.
"""


class _Spec(ProfileSpec, frozen=True, kw_only=True):
    def question(self) -> Question:
        paths = self.program, self.formation, self.allgather
        names = {path.rpartition(":")[2] for path in paths if path}
        return replace(super().question(), measures_computation=bool(names & MEASURED))


@cache
def small_profile(
    target: int = 98_304, max_size: int = 32, budget_s: float = AMPLE_S, **code: str
) -> ProfileResult:
    """Return the profile of the code that a keyword names, from at most `max_size` ranks."""
    limits = {"budget_s": budget_s, "max_np": max_size, "chooses_sizes": True}
    spec = _Spec(n=(4, 8), target=target, **limits, **code)  # type: ignore[arg-type]
    result = ProfileResult(ok=False, spec=spec)
    conclude(
        result, follow_causes(result, spec, find_cluster(spec.cluster, target), lambda *_: None)
    )
    return result


@cache
def profile_with_target(
    target: int, budget_s: float = AMPLE_S, **code: str
) -> tuple[ProfileResult, BaseException | None]:
    """Return a profile that runs its target, and the failure that would give it an exit code."""
    spec = _Spec(n=(8, 16), target=target, budget_s=budget_s, chooses_sizes=True, **code)  # type: ignore[arg-type]
    result = ProfileResult(ok=False, spec=spec)
    costs = follow_causes(result, spec, find_cluster(spec.cluster, target), lambda *_: None)
    conclude(result, costs)
    return result, costs.failure


def source_at(location: str | None) -> str:
    assert location is not None
    file, _, line = location.partition(" in ")[0].rpartition(":")
    return Path(file).read_text().splitlines()[int(line) - 1]
