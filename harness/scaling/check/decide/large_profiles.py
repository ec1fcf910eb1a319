"""Judges the profiles of the user's program or algorithms, which run the target."""

import shlex

from msgspec.structs import replace

from emucoll.harness.scaling.check.decide.endings import (
    FAILURES,
    describe_unseen,
    has_finished,
    passed_gate,
)
from emucoll.harness.scaling.check.decide.findings import SMALL_RUNS_DONE, TARGET_DONE, Findings
from emucoll.harness.scaling.check.decide.gates import agrees_with_base
from emucoll.harness.scaling.check.decide.profile_gates import (
    Profiles,
    judge_profiles,
    profile_arguments,
    why_unusable,
)
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Request
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.profile.schema import ProfileResult, SizeRun
from emucoll.harness.scaling.profile.verdict import describe_job_failure, largest_finished

_FAR_SLOWER = 3.0
"""The large uneven size is a third of the target. Up to this factor, the base needs no longer for
that than the candidate has needed for the target.
"""


def judge_profiled_target(found: Findings) -> list[GateResult]:
    """Return the gates on the profiles. If the check has failed already, quick profiles only
    explain what that means at the target.
    """
    spec = found.spec
    if spec.profile is None:
        return []
    if found.evidence.change is None:
        found.limits.append("Your code was not profiled, because that needs --base.")
        return []
    records: dict[tuple[str, ...], RunRecord] = {}
    for record in found.records:
        if record.run in spec.runs and not (record.failure or record.base_failure):
            records.setdefault(found.evidence.profile_options[spec.runs.index(record.run)], record)
    records.pop((), None)
    results = []
    for number, (options, record) in enumerate(records.items(), start=1):
        progress = SMALL_RUNS_DONE + (TARGET_DONE - SMALL_RUNS_DONE) * number / len(records)
        results += _judge(found, record, options, progress)
    return [gate for gate in results if gate.verdict != "inconclusive" or not found.is_settled]


def _judge(
    found: Findings, record: RunRecord, options: tuple[str, ...], progress: float
) -> list[GateResult]:
    spec, series = found.spec, record.series
    assert spec.profile is not None
    runs_target = spec.profile == "all" and spec.max_np is None and not found.is_settled
    command = profile_arguments(options, spec, runs_target)
    run_command = record.run.command(spec.target, like_profile=True)
    if runs_target and found.needs_no_comparison:
        found.require(Request(series, (command,), ("candidate",), progress))
        candidate = found.profile("candidate", command)
        has_worked = all(run.outcome == "finished" for run in candidate.other_runs)
        if candidate.target_run and has_finished(candidate) and has_worked and not candidate.fails:
            found.shortcut = "not-executed"
            found.profiled.append(replace(record.run.spec, nranks=spec.target))
            found.note_target(candidate.target_run, None, run_command)
            return [passed_gate(series, spec.target)]

    found.require(Request(series, (command,), BOTH_SIDES, progress, accepts_kept=runs_target))
    profiles = Profiles(series, *(found.profile(side, command) for side in BOTH_SIDES))
    results = [] if why_unusable(profiles) else list(judge_profiles(profiles, spec.profile))
    if not (results and has_finished(profiles.candidate) and all(map(agrees_with_base, results))):
        found.require_new_base(command, series)
    _note(found, record, profiles, runs_target)

    runs = filter(None, [profiles.candidate.target_run, *profiles.candidate.other_runs])
    crashed_sizes = {run.n for run in runs if run.outcome == "failed"}
    for index, result in enumerate(results):
        repeat = shlex.join(["emucoll", *profile_arguments(options, spec, spec.max_np is None)])
        if result.metric == FAILURES and result.nranks in crashed_sizes:
            repeat = record.run.command(result.nranks, like_profile=True)
        if result.verdict == "fail":
            results[index] = replace(result, command=repeat)
    return results


def _note(found: Findings, record: RunRecord, profiles: Profiles, runs_target: bool) -> None:
    """Record how far the profiles have got."""
    spec, (_, base, candidate) = found.spec, profiles
    run, command = candidate.target_run, record.run.command(spec.target, like_profile=True)
    if (reason := why_unusable(profiles)) is None:
        found.profiles.append(profiles)
        if spec.profile == "all":
            found.limits += describe_unseen(base, candidate, None if runs_target else command)
        if not found.is_settled and 2 * largest_finished(candidate) <= (spec.max_np or 0):
            found.limits.append(
                "To let the profile get as far as --max-np, give a larger --budget."
            )
    else:
        skipped = f"The gates at the target skipped {record.series}, because {reason}."
        if base.simulated_sizes and spec.has_default_gates:
            found.gaps.append(("less-checked", skipped))
        else:
            found.limits.append(skipped)
        if not candidate.simulated_sizes:
            run = SizeRun(n=spec.target, outcome="not-tried", reason=f"{reason.capitalize()}.")
    if candidate.simulated_sizes:
        found.profiled.append(replace(record.run.spec, nranks=largest_finished(candidate)))
    if runs_target and run is not None:
        found.note_target(run, base.target_run, command)
        found.is_base_too_slow |= _is_far_slower(base, candidate)
        if has_finished(candidate) and candidate.fails and base.fails:
            failure = describe_job_failure(candidate.fails[0], spec.target)
            failure += " The base would fail, too."
            if spec.demands_target:
                found.gaps.append(("unfinished-target", failure))
            else:
                found.limits.append(failure)


def _is_far_slower(base: ProfileResult, candidate: ProfileResult) -> bool:
    """Return whether the base has not finished the target, and may need many times as long."""
    if has_finished(base):
        return False
    base_s, candidate_s = base.total_at_target_s, candidate.total_at_target_s
    return base_s is None or candidate_s is None or base_s > _FAR_SLOWER * candidate_s
