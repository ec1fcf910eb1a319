"""Gates on the waiting, the computation and the memory of the user's code in a large job.

Measured seconds decide alone only where they differ by more than any noise.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.scaling.check.decide.endings import (
    has_finished,
    largest_fitted_size,
)
from emucoll.harness.scaling.check.decide.gates import CERTAIN_FACTOR
from emucoll.harness.scaling.check.default_gates import COMPUTATION_ROW, MEMORY_ROW, WAITING_ROW
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import CheckSpec, ProfileGates
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.verdict import largest_finished
from emucoll.harness.spec.units import parse_size, parse_time

_PROJECTING_OPTIONS: dict[ProfileGates, tuple[str, int | None]] = {
    "computation": ("12s", None),
    "all": ("20s", 1024),
}
"""The budget and the largest size of a profile that does not run the target. With all gates, it
only explains a failure of the small runs.
"""
MIN_SIZE = 128
"""The size that a profile must reach for a gate to pass on its projection."""
WAITING, COMPUTATION, MEMORY = WAITING_ROW.metric, COMPUTATION_ROW.metric, MEMORY_ROW.metric
_MIN_COMPUTATION_SHARE = 0.02
"""The share of the candidate's total time up to which more computation always passes."""
_LINES_FACTOR, _SECONDS_FACTOR = 1.5, 1 + COMPUTATION_ROW.share
"""The factors by which the executed lines, or else their measured time, must rise to fail."""
_SAMPLING_ERROR_S = parse_time(str(WAITING_ROW.slack))
"""The time that a run of the target may take more by chance. Each rank that is sampled while it
computes loses a few milliseconds.
"""
_MEMORY_FACTOR, _MEMORY_ALLOWANCE_BYTES = 1 + MEMORY_ROW.share, parse_size(str(MEMORY_ROW.slack))
_BASE_PROJECTED = "The base's figure is projected."


class Profiles(NamedTuple):
    """The profiles of one series of runs in both revisions."""

    series: str
    base: ProfileResult
    candidate: ProfileResult

    @property
    def target(self) -> int:
        """The size that both are about."""
        assert self.candidate.spec is not None
        return self.candidate.spec.target


def profile_arguments(
    options: Sequence[str], check: CheckSpec, nranks: int | None, explains: bool = False
) -> tuple[str, ...]:
    """Return the command line that runs `nranks` ranks of the code that `options` name. Without
    `nranks`, it only projects the target.
    """
    words = ["profile", *options]
    if (nranks or check.target) != DEFAULT_TARGET:
        words += ["--target", str(nranks or check.target)]
    if nranks is None:
        budget, largest = _PROJECTING_OPTIONS[check.profile or "all"]
        max_np = min(largest or check.target, check.target - 1)
        words += ["--budget", budget, "--max-np", str(max_np)]
    elif check.budget_s is not None:
        words += ["--budget", f"{check.budget_s:g}s"]
    if nranks is not None and not explains:
        words.append("--no-explain")
    if check.start_skew is not None:
        words += ["--start-skew", check.start_skew]
    return tuple(words)


def why_unusable(profiles: Profiles) -> str | None:
    """Return why the profiles cannot be compared, as the end of a sentence."""
    for name, result in (("base", profiles.base), ("candidate", profiles.candidate)):
        if not result.simulated_sizes:
            reason = "it cannot be simulated" if result.error is None else result.error.what
            return f"the {name} could not be profiled ({reason.rstrip('.')})"
    return None


def judge_profiles(profiles: Profiles, gates: ProfileGates) -> list[GateResult]:
    """Return the gates on the figures of profiles that can be compared."""
    if gates == "computation":
        return [_judge_computation(profiles)]
    return [_judge_waiting(profiles), _judge_computation(profiles), _judge_memory(profiles)]


def _why_unreliable(profiles: Profiles) -> str | None:
    """Return why the projected times may hide a regression, or imitate a small one."""
    _, base, candidate = profiles
    if has_finished(candidate):  # it is better than a base without a figure
        return None
    if (size := min(map(largest_fitted_size, (base, candidate)))) < MIN_SIZE:
        return f"A projection needs {MIN_SIZE} ranks, but the profile had time for only {size}."
    errors = filter(None, (candidate.error, base.error))
    undecided = (error for error in errors if error.code == ErrorCode.NO_BOTTLENECK)
    return next((error.evidence for error in undecided), None)


def _why_within_ranges(profiles: Profiles, metric: str, excess_s: float) -> str | None:
    """Return that the errors of two projections could explain why a time is above its bound."""
    _, base, candidate = profiles
    resource, errors_s = "cpu" if metric == COMPUTATION else "wait", []
    for profile in (each for each in (base, candidate) if not has_finished(each)):
        for figure in profile.figures:
            end_s = figure.at_target_high if profile is base else figure.at_target_low
            if figure.location and figure.resource == resource and figure.at_target and end_s:
                errors_s.append(end_s - figure.at_target)
    if excess_s > math.hypot(*errors_s):
        return None
    return "The candidate's time is above the bound by less than the projections may be wrong."


def may_be_noise(result: GateResult, profiles: Profiles) -> bool:
    """Return whether a gate may have failed only because this machine was slower for a while."""
    candidate, bound = result.candidate, result.bound
    if result.metric not in (WAITING, COMPUTATION):
        return False
    if not (isinstance(candidate, float) and isinstance(bound, float)):
        return False
    if result.metric == COMPUTATION:
        return candidate <= CERTAIN_FACTOR * bound
    # Waits are simulated, and change with the machine only as far as computation hides them.
    return candidate - bound <= min(_sum(profile, "cpu") for profile in profiles[1:])


def blame_cause(result: GateResult, profiles: Profiles) -> GateResult:
    """Return a failed gate on the simulated time with the line that causes the rise. The runs alone
    show only where the ranks wait.
    """
    is_time = (result.verdict, result.metric, result.of) == ("fail", "total_s", profiles.series)
    if not (is_time and isinstance(result.base, float) and isinstance(result.candidate, float)):
        return result

    def waits(profile: ProfileResult) -> list[tuple[str, str, float]]:
        return [
            (figure.phase, figure.location, figure.values[figure.sizes.index(result.nranks)])
            for figure in profile.figures
            if figure.location and figure.resource == "wait" and result.nranks in figure.sizes
        ]

    # An edit moves the lines, so each is compared with the base's most similar one of its kind.
    rises_s = {}
    for phase, location, seconds in waits(profiles.candidate):
        before_s = [0.0, *(old_s for old, _, old_s in waits(profiles.base) if old == phase)]
        rises_s[location] = min((seconds - old_s for old_s in before_s), key=abs)
    cause = max(rises_s, key=rises_s.__getitem__, default=None)
    if cause is None or rises_s[cause] < (result.candidate - result.base) / 3:
        return result
    note = f"The job waits {format_duration(rises_s[cause])} longer because of {cause}."
    return replace(result, note=note, location=cause)


def _result(
    profiles: Profiles,
    metric: str,
    base: float | None,
    candidate: float | None,
    bound: float | None,
) -> GateResult:
    """Return a gate with its verdict. A candidate without a figure fails, and any figure is better
    than a base without one.
    """
    fails = candidate is None or (bound is not None and candidate > bound)
    is_certain = candidate is None or (bound is not None and candidate > CERTAIN_FACTOR * bound)
    undecided_reason = None if is_certain or metric == MEMORY else _why_unreliable(profiles)
    if fails and metric != MEMORY and candidate is not None and bound is not None:
        undecided_reason = undecided_reason or _why_within_ranges(
            profiles, metric, candidate - bound
        )
    is_base_projected = has_finished(profiles.candidate) and not has_finished(profiles.base)
    result = GateResult(
        name=f"{metric} of {profiles.series}",
        kind="projection",
        verdict="fail" if fails else "pass",
        rule="bound",
        metric=metric,
        of=profiles.series,
        nranks=profiles.target,
        base=base,
        candidate=candidate,
        bound=bound,
        unit="B" if metric == MEMORY else "s",
        ratio=candidate / base if base and candidate is not None else None,
        note=_BASE_PROJECTED if is_base_projected else None,
    )
    if undecided_reason:
        return replace(result, verdict="inconclusive", rule="no-projection", note=undecided_reason)
    return result


def _sum(result: ProfileResult, *resources: str) -> float:
    """Return the sum at the target of the figures that describe lines."""
    return sum(
        figure.at_target or 0.0
        for figure in result.figures
        if figure.location is not None and figure.resource in resources
    )


def _exposed_s(profiles: Profiles) -> float:
    """Return the candidate's computation that the base's ranks do as well, but while the job waits
    for something else. It is no new work, so if it would fail the gate on computation, that on
    waiting judges it instead.
    """
    _, base, candidate = profiles
    is_allowed = _sum(candidate, "cpu") <= _computation_bound_s(profiles)
    if is_allowed or base.target_run is None or candidate.target_run is None:
        return 0.0
    in_base, exposed_s = _by_name(base, _computation_s), 0.0
    for name, seconds in _by_name(candidate, _computation_s).items():
        old_work_s = base.target_run.computing_s.get(name, 0.0)
        new_work_s = candidate.target_run.computing_s.get(name, 0.0)
        if 0 < new_work_s <= _SECONDS_FACTOR * old_work_s:
            exposed_s += max(0.0, seconds - in_base[name] * new_work_s / old_work_s)
    return exposed_s


def _judge_waiting(profiles: Profiles) -> GateResult:
    _, base, candidate = profiles
    base_s, candidate_s = _sum(base, "wait"), _sum(candidate, "wait") + _exposed_s(profiles)
    # Waits that computation has hidden so far come to light when that is made faster.
    uncovered_s = max(0.0, _sum(base, "cpu") - _sum(candidate, "cpu"))
    bound_s = base_s + uncovered_s + WAITING_ROW.share * _sum(base, "wait", "cpu")
    bound_s += _sampling_error_s(candidate)
    if has_finished(candidate) and base.total_at_target_s is None:
        # The base's sum lacks a cost that kept it from finishing.
        return _result(profiles, WAITING, None, candidate_s, None)
    unfitted_in_base = {
        finding.phase
        for finding in base.findings
        if _has_no_figure(finding) and finding.resource != "cpu"
    }
    worst = _worst_without_figure(candidate)
    if worst and worst.resource != "cpu" and worst.phase not in unfitted_in_base:
        return _fail_without_figure(profiles, WAITING, base_s, bound_s, worst)
    result = _result(profiles, WAITING, base_s, candidate_s, bound_s)
    rise_s = (result.candidate or 0.0) - (result.base or 0.0)
    is_due_to_exposed = 2 * _exposed_s(profiles) > rise_s
    return _with_largest_rise(result, profiles, _computation_s if is_due_to_exposed else _waiting_s)


def _sampling_error_s(profile: ProfileResult) -> float:
    return _SAMPLING_ERROR_S if has_finished(profile) else 0.0


def _has_no_figure(finding: Finding) -> bool:
    return finding.at_target is None


def _worst_without_figure(profile: ProfileResult) -> Finding | None:
    """Return the finding that takes most time according to a profile with a verdict, if that time
    has no figure. It need not be the verdict, which may be about memory.
    """
    timed = [finding for finding in profile.findings if finding.resource != "memory"]
    worst = [finding for finding in timed if finding.highlight == "uncertain"] + timed[:1]
    return next(filter(_has_no_figure, worst), None) if profile.verdict else None


def _fail_without_figure(
    profiles: Profiles, metric: str, base_s: float, bound_s: float, finding: Finding
) -> GateResult:
    result = _result(profiles, metric, base_s, None, bound_s)
    effect = "will dominate the start-up, but no fit supports a figure"
    return _blame(result, finding, f"At {profiles.target:,} ranks, {{}} {effect}.")


def _computation_bound_s(profiles: Profiles) -> float:
    _, base, candidate = profiles
    has_more_lines = _sum(candidate, "lines") > _LINES_FACTOR * _sum(base, "lines")
    factor = _LINES_FACTOR if has_more_lines else _SECONDS_FACTOR
    bound_s = factor * _sum(base, "cpu") + _MIN_COMPUTATION_SHARE * _sum(candidate, "wait", "cpu")
    return bound_s + _sampling_error_s(candidate)


def _judge_computation(profiles: Profiles) -> GateResult:
    _, base, candidate = profiles
    base_s, candidate_s = _sum(base, "cpu"), _sum(candidate, "cpu") - _exposed_s(profiles)
    bound_s = _computation_bound_s(profiles)
    worst = _worst_without_figure(candidate)
    if worst and worst.resource == "cpu" and base.total_at_target_s is not None:
        return _fail_without_figure(profiles, COMPUTATION, base_s, bound_s, worst)
    if has_finished(candidate) and base.total_at_target_s is None:
        return _result(profiles, COMPUTATION, None, candidate_s, None)
    result = _result(profiles, COMPUTATION, base_s, candidate_s, bound_s)
    return _with_largest_rise(result, profiles, _computation_s)


def _judge_memory(profiles: Profiles) -> GateResult:
    base, candidate = (
        sum(map(_rank_bytes, result.findings)) for result in (profiles.base, profiles.candidate)
    )
    bound = _MEMORY_FACTOR * base + _MEMORY_ALLOWANCE_BYTES
    result = _result(profiles, MEMORY, base, candidate, bound)
    return _with_largest_rise(result, profiles, _rank_bytes)


def _waiting_s(finding: Finding) -> float:
    return (finding.at_target if finding.resource == "wait" else finding.time_at_target_s) or 0.0


def _computation_s(finding: Finding) -> float:
    return (finding.at_target or 0.0) if finding.resource == "cpu" else 0.0


def _rank_bytes(finding: Finding) -> float:
    return (finding.per_rank_at_target or 0.0) if finding.resource == "memory" else 0.0


def _name_across_edits(finding: Finding) -> str:
    """An edit moves the lines, so their text names them. emucoll's own work has only its phase."""
    return finding.source_line or finding.phase


def _by_name(profile: ProfileResult, amount: Callable[[Finding], float]) -> dict[str, float]:
    amounts: dict[str, float] = defaultdict(float)
    for finding in profile.findings:
        amounts[_name_across_edits(finding)] += amount(finding)
    return amounts


def _with_largest_rise(
    result: GateResult, profiles: Profiles, amount: Callable[[Finding], float]
) -> GateResult:
    """Return a failed gate with the line whose amount has risen most, and the effect of that."""
    if result.verdict != "fail" or not profiles.candidate.findings:
        return result
    before = _by_name(profiles.base, amount)
    worst = max(
        profiles.candidate.findings,
        key=lambda finding: amount(finding) - before[_name_across_edits(finding)],
    )
    basis = (
        "simulated" if all(map(has_finished, (profiles.base, profiles.candidate))) else "projected"
    )
    if result.metric == MEMORY:
        effect = f"needs {format_size(amount(worst))} in one rank"
        basis = "measured" if worst.largest_size == profiles.target else "projected"
        return _blame(result, worst, f"At {profiles.target:,} ranks, {{}} {effect} ({basis}).")
    totals = [_sum(profile, "wait", "cpu") for profile in (profiles.candidate, profiles.base)]
    text = (
        f"At {profiles.target:,} ranks, the job would start in {format_duration(totals[0])} "
        f"instead of {format_duration(totals[1])} ({basis}), and {{}} takes "
        f"{format_duration(amount(worst))} of that."
    )
    if not has_finished(profiles.candidate):
        text += (
            f" A cost that is still small at {largest_finished(profiles.candidate):,} ranks can "
            "make the real rise far larger."
        )
    return _blame(result, worst, text)


def _blame(result: GateResult, finding: Finding, template: str) -> GateResult:
    """Return a gate with a finding's line. Its location fills the braces of `template`."""
    sentences = [template.format(finding.location), finding.cause, finding.known_fix]
    if finding.source_line is not None:
        sentences.append(f"The line is: {finding.source_line}")
    return replace(result, note=" ".join(filter(None, sentences)), location=finding.location)
