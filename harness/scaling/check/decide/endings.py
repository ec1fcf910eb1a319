"""Judges how the large runs of any workload have ended on both sides."""

import math
import re
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.scaling.check.schema import ALL_RUNS_GATE, GateResult
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import describe_failure, failure_location
from emucoll.harness.scaling.estimate.wording import describe_unfinished
from emucoll.harness.scaling.profile.schema import NEAR_TIMEOUT, SHARED_KEY, ProfileResult
from emucoll.harness.scaling.profile.verdict import describe_job_failure, largest_finished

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


def is_change_to_blame(run: SizeRun, base: SizeRun, changed_lines: Collection[str] = ()) -> bool:
    """Return whether the candidate's run fails the rule `works`, given the base's of that size."""
    if run.outcome == "failed":
        reasons = {re.sub(r"\d", "", stopped.reason or "") for stopped in (run, base)}
        return base.outcome != "failed" or (run.location in changed_lines and len(reasons) > 1)
    # Work that the small sizes have predicted is judged by the other gates. It may be harmless,
    # such as a millisecond in each rank, which emucoll has to spend for one rank after another.
    if run.outcome != "too-slow" or run.is_expected or not base.is_finished:
        return False
    needs_more = (run.cpu_s or 0) > _MORE_WORK * (base.cpu_s or math.inf)
    needs_more |= (run.peak_rss_bytes or 0) > _MORE_WORK * (base.peak_rss_bytes or 0)
    # A harmless change may keep ranks from sharing a result, which costs only this machine more.
    is_later = (run.reached_s or 0) > _MORE_TIME * (base.reached_s or 0)
    return (needs_more and not base.shared) or is_later


def _blamed_runs(base: ProfileResult, candidate: ProfileResult) -> Iterator[SizeRun]:
    """Yield the candidate's runs that break where the base's has finished."""
    in_base = {run.n: run for run in (*base.other_runs, base.target_run) if run is not None}
    for run in filter(None, [*candidate.other_runs, candidate.target_run]):
        other = in_base.get(run.n)
        larger = (in_base[n] for n in sorted(in_base) if n > run.n and in_base[n].cpu_s)
        # A quick base leaves out sizes on its way. At the pace of a larger one, it needs this time.
        if other is None and run.outcome == "too-slow" and (other := next(larger, None)):
            other = replace(other, cpu_s=(other.cpu_s or 0.0) * run.n / other.n)
        if other is not None and other.outcome == "finished" and is_change_to_blame(run, other):
            yield run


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
    for run in _blamed_runs(base, candidate):
        if run.outcome == "failed":
            return failure_gate(series, run.n, describe_unfinished(run), run.location)
    error = candidate.error
    if error is not None and error.code != ErrorCode.NO_BOTTLENECK and base.error is None:
        return failure_gate(series, nranks, describe_failure(error), failure_location(error))
    return None


def _has_seen_failure(profile: ProfileResult) -> bool:
    return any(not failure.is_projected for failure in profile.fails)


def judge_unfinished(
    series: str, base: ProfileResult, candidate: ProfileResult
) -> list[GateResult]:
    """Return the gate that the candidate finishes wherever the base does, for profiles without a
    new failure. There is none if the change is not to blame for an unfinished target.
    """
    assert candidate.spec is not None
    target = candidate.spec.target
    # Noise can take a projection past a timeout that the base is close to. The gates on the time
    # tell that from a real rise.
    is_close = any(warning.code == NEAR_TIMEOUT for warning in base.warnings)
    if candidate.fails and not base.fails and not is_close:
        failure = candidate.fails[0]
        gate = failure_gate(series, target, describe_job_failure(failure, target), failure.location)
        return [replace(gate, is_projected_failure=failure.is_projected)]
    for run in _blamed_runs(base, candidate):
        note = f"The base has finished {run.n:,} ranks. {describe_unfinished(run)}"
        return [failure_gate(series, run.n, note, run.location)]
    return [passed_gate(series, target)] if has_finished(candidate) else []


def describe_unseen(candidate: ProfileResult, command: str | None) -> Iterator[str]:
    """Yield what the candidate's profile has not seen. `command` runs the target, if the profile
    was not meant to.
    """
    assert candidate.spec is not None
    if command is not None:
        yield (
            f"The figures for {candidate.spec.target:,} ranks are projected from at most "
            f"{largest_finished(candidate):,} ranks. To run the target, use `{command}`."
        )
    yield from candidate.unseen_branches
    repeated = NEAR_TIMEOUT, SHARED_KEY
    yield from (warning.text for warning in candidate.warnings if warning.code in repeated)
