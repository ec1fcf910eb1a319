"""Judges how the runs of the target, and of the profile's other sizes, have ended on both sides."""

import math
from collections.abc import Iterator

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.scaling.check.schema import ALL_RUNS_GATE, GateResult
from emucoll.harness.scaling.profile.schema import (
    FAILED_WITH_SKIPPING,
    NEAR_TIMEOUT,
    SHARED_KEY,
    ProfileResult,
    SizeRun,
)
from emucoll.harness.scaling.profile.size_runs import describe_failure, failure_location
from emucoll.harness.scaling.profile.verdict import (
    describe_job_failure,
    describe_skipping,
    describe_unfinished,
    largest_finished,
)

FAILURES = "target.failures"
_MORE_WORK, _MORE_TIME = 2.0, 1.1
"""The factors by which an unfinished run must have exceeded the base's use of this machine, or its
simulated time. With less, the base may just have fitted into the limits, or the machine's load may
have changed.
"""


def has_finished(profile: ProfileResult) -> bool:
    """Return whether a profile has run the target to its end."""
    return profile.target_run is not None and profile.target_run.outcome == "finished"


def largest_fitted_size(profile: ProfileResult) -> int:
    """Return the largest size on which a profile's projection rests; 0 if it has none."""
    return max(profile.spec.n) if profile.spec is not None and profile.simulated_sizes else 0


def is_broken_run(gate: GateResult) -> bool:
    """Return whether a gate says that the candidate does not work at some size."""
    return gate.verdict == "fail" and (gate.name == ALL_RUNS_GATE or gate.metric == FAILURES)


def failure_gate(series: str, nranks: int, note: str, location: str | None) -> GateResult:
    """Return the failed gate of a candidate that does not work where the base does."""
    return replace(
        passed_gate(series, nranks), verdict="fail", candidate=1, note=note, location=location
    )


def passed_gate(series: str, nranks: int) -> GateResult:
    """Return the gate of a candidate that has finished this size."""
    return GateResult(
        name=f"{FAILURES} of {series}",
        kind="exact",
        verdict="pass",
        rule="works",
        metric=FAILURES,
        of=series,
        nranks=nranks,
        base=0,
        candidate=0,
        bound=0,
    )


def judge_failures(series: str, base: ProfileResult, candidate: ProfileResult) -> GateResult | None:
    """Return a failed gate if a run of the candidate has failed, and the base's has not."""
    assert candidate.spec is not None
    target = candidate.spec.target
    broken = [run for run in candidate.other_runs if run.outcome == "failed"]
    ended = candidate.target_run
    is_below_target = not candidate.ok and ended is not None and ended.outcome != "failed"
    nranks = broken[-1].n if broken and is_below_target else target
    # A failure that was seen is new even if the base is projected to fail later.
    if _has_seen_failure(candidate) and not _has_seen_failure(base):
        failure = candidate.fails[0]
        return failure_gate(series, nranks, describe_job_failure(failure, target), failure.location)
    works_in_base = {run.n for run in base.other_runs if run.outcome == "finished"}
    for run in broken:
        if run.n in works_in_base:
            return failure_gate(series, run.n, describe_unfinished(run), run.location)
    error = candidate.error
    if error is not None and error.code != ErrorCode.NO_BOTTLENECK and base.error is None:
        return failure_gate(series, nranks, describe_failure(error), failure_location(error))
    return None


def _has_seen_failure(profile: ProfileResult) -> bool:
    return any(not failure.is_projected for failure in profile.fails)


def judge_runs(series: str, base: ProfileResult, candidate: ProfileResult) -> GateResult | None:
    """Return the gate that the candidate finishes wherever the base does, for profiles without a
    new failure. There is none if the change is not to blame for an unfinished target.
    """
    assert candidate.spec is not None
    target, run = candidate.spec.target, candidate.target_run
    # Noise can take a projection past a timeout that the base is close to. The gates on the time
    # tell that from a real rise.
    is_close = any(warning.code == NEAR_TIMEOUT for warning in base.warnings)
    if candidate.fails and not base.fails and not is_close:
        failure = candidate.fails[0]
        gate = failure_gate(series, target, describe_job_failure(failure, target), failure.location)
        return replace(gate, is_projected_failure=failure.is_projected)
    works_in_base = {other.n: other for other in base.other_runs if other.outcome == "finished"}
    for other in candidate.other_runs:
        in_base = works_in_base.get(other.n)
        if in_base is not None and not other.is_expected and has_needed_more(other, in_base):
            return failure_gate(series, other.n, describe_unfinished(other), other.location)
    if has_finished(candidate):
        return passed_gate(series, target)
    if run is None or run.is_expected or base.target_run is None or not has_finished(base):
        # Work that the small sizes have predicted is judged by the other gates. It may be harmless,
        # such as a millisecond in each rank, which emucoll has to spend for one rank after another.
        return None
    leads = bool(candidate.findings) and candidate.findings[0].location == run.location
    if not leads and not has_needed_more(run, base.target_run):
        return None
    note = f"The base has finished {target:,} ranks. {describe_unfinished(run)}"
    return failure_gate(series, target, note, run.location)


def has_needed_more(unfinished: SizeRun, finished: SizeRun) -> bool:
    """Return whether the change is to blame for a run that was stopped where the base finished."""
    return (
        (unfinished.cpu_s or 0) > _MORE_WORK * (finished.cpu_s or math.inf)
        or (unfinished.peak_rss_bytes or 0) > _MORE_WORK * (finished.peak_rss_bytes or 0)
        or (unfinished.reached_s or 0) > _MORE_TIME * (finished.reached_s or 0)
    )


def describe_unseen(
    base: ProfileResult, candidate: ProfileResult, command: str | None
) -> Iterator[str]:
    """Yield what the candidate's profile has not seen. `command` runs the target, if the profile
    was not meant to.
    """
    assert candidate.spec is not None
    target = candidate.spec.target
    if command is not None:
        yield (
            f"The figures for {target:,} ranks are projected from at most "
            f"{largest_finished(candidate):,} ranks. To run the target, use `{command}`."
        )
    if base.fails and candidate.fails and command is not None:
        yield f"{describe_job_failure(candidate.fails[0], target)} The base would fail, too."
    yield from candidate.unseen_branches
    yield from (statement.text for statement in describe_skipping(candidate))
    repeated = NEAR_TIMEOUT, SHARED_KEY, FAILED_WITH_SKIPPING
    yield from (warning.text for warning in candidate.warnings if warning.code in repeated)
