"""Profiles whose sizes are fixed, so that their answers do not depend on this machine's speed."""

from functools import cache
from pathlib import Path

from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster


@cache
def small_profile(target: int = 98_304, max_size: int = 32, **code: str) -> ProfileResult:
    """Return the profile of the code that a keyword names, from at most `max_size` ranks."""
    limits = {"budget_s": 3600, "max_np": max_size, "chooses_sizes": True}
    spec = ProfileSpec(n=(4, 8), target=target, **limits, **code)  # type: ignore[arg-type]
    result = ProfileResult(ok=False, spec=spec)
    conclude(
        result, follow_causes(result, spec, find_cluster(spec.cluster, target), lambda *_: None)
    )
    return result


def source_at(location: str | None) -> str:
    assert location is not None
    file, _, line = location.partition(" in ")[0].rpartition(":")
    return Path(file).read_text().splitlines()[int(line) - 1]
