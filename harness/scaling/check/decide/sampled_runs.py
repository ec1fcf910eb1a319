"""Judges the large runs of the user's program or algorithms.

They are made by `emucoll profile`, which samples their computation, and stops a run that cannot
finish. It projects only such a run.
"""

import shlex
from collections.abc import Iterator
from operator import attrgetter

from msgspec.structs import replace

from emucoll.harness.scaling.check.decide.endings import (
    FAILURES,
    describe_unseen,
    has_finished,
    judge_failures,
    judge_unfinished,
    passed_gate,
)
from emucoll.harness.scaling.check.decide.findings import (
    SMALL_RUNS_DONE,
    TARGET_DONE,
    Findings,
    MissingRuns,
)
from emucoll.harness.scaling.check.decide.gates import agrees_with_base
from emucoll.harness.scaling.check.decide.profile_gates import (
    Profiles,
    judge_profiles,
    may_be_noise,
    profile_arguments,
    why_unusable,
)
from emucoll.harness.scaling.check.decide.records import RunRecord, by_series
from emucoll.harness.scaling.check.decide.work_gates import compare_work, describe_other_store
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Command, Request
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.wording import describe_unfinished
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.verdict import describe_job_failure, largest_finished


def judge_largest_size(found: Findings) -> list[GateResult]:
    """Return the gates at the target, or at `--max-np`. If the check has failed already, quick
    projections only say what that means at the target.
    """
    spec = found.spec
    if spec.profile is None or (found.is_settled and spec.max_np is not None):
        return []
    if found.evidence.change is None:
        found.limits.append("Your code was not profiled, because that needs --base.")
        return []
    records: dict[tuple[str, ...], RunRecord] = {}
    for record in found.records:
        if record.run in spec.runs and not (record.failure or record.base_failure):
            records.setdefault(found.profile_options(record), record)
    records.pop((), None)
    is_projected, results = found.is_settled or spec.profile != "all", []
    for number, record in enumerate(records.values(), start=1):
        progress = SMALL_RUNS_DONE + (TARGET_DONE - SMALL_RUNS_DONE) * number / len(records)
        nranks = None if is_projected else spec.max_np or spec.target
        results += judge_size(found, record, record.series, nranks, progress)
    return [gate for gate in results if gate.verdict != "inconclusive" or not found.is_settled]


def judge_size(
    found: Findings, record: RunRecord, label: str, nranks: int | None, progress: float
) -> list[GateResult]:
    """Return the gates on runs of `nranks` ranks, or without these on projections to the target.
    `record` is a small run of the same code.
    """
    spec, options = found.spec, found.profile_options(record)
    command = profile_arguments(options, spec, nranks)
    if nranks is not None and (found.needs_no_comparison or found.is_base_too_slow):
        found.require(Request(label, (command,), ("candidate",), progress))
        candidate = found.profile("candidate", command)
        if candidate.target_run and has_finished(candidate) and not candidate.fails:
            _note_run_without_base(found, record, candidate, candidate.target_run)
            return [passed_gate(label, nranks)]

    if (profiles := _profiles_of_same_code(found, label, command, progress)) is not None:
        results = _judge(found, record, profiles)
        gaps = []
    else:
        found.require(Request(label, (command,), BOTH_SIDES, progress, accepts_kept=bool(nranks)))
        profiles = Profiles(label, *(found.profile(side, command) for side in BOTH_SIDES))
        results = [] if why_unusable(profiles) else _judge(found, record, profiles)
        gaps = list(describe_other_store(found.records, profiles))
        if gaps or not (has_finished(profiles.candidate) and all(map(agrees_with_base, results))):
            found.require_new_base(command, label)
        results = _confirm_rises(found, command, profiles, results)
    found.gaps += (("differs-when-large", reason) for reason in gaps)
    _note(found, record, profiles, nranks)

    runs = filter(None, [profiles.candidate.target_run, *profiles.candidate.other_runs])
    crashed_sizes = {run.n for run in runs if run.outcome == "failed"}
    for index, result in enumerate(results):
        repeat = shlex.join(["emucoll", *profile_arguments(options, spec, profiles.target, True)])
        if result.metric == FAILURES and result.nranks in crashed_sizes:
            repeat = record.run.command(result.nranks, like_profile=True)
        if result.verdict == "fail":
            results[index] = replace(result, command=repeat)
    return results


def _profiles_of_same_code(
    found: Findings, label: str, command: Command, progress: float
) -> Profiles | None:
    """Let the candidate's profile stand for both sides if only names have changed. If it does not
    work, a name has mattered after all, or the base has to show that it fails alike.
    """
    change = found.evidence.change
    if change is None or not change.only_renames:
        return None
    found.require(Request(label, (command,), ("candidate",), progress))
    candidate = found.profile("candidate", command)
    has_failed = any(run.outcome == "failed" for run in candidate.other_runs) or candidate.fails
    if has_failed or not candidate.simulated_sizes:
        return None
    found.shortcut = "same-code"
    return Profiles(label, candidate, candidate)


def _confirm_rises(
    found: Findings, command: Command, profiles: Profiles, results: list[GateResult]
) -> list[GateResult]:
    """Let a rise that a measurement could explain fail only if both sides show it once more."""
    failed = [result for result in results if result.verdict == "fail"]
    if found.has_failed or not failed or not all(may_be_noise(each, profiles) for each in failed):
        return results
    observed = [found.evidence.observed(side, command) for side in BOTH_SIDES]
    if min(map(len, observed)) < 2:
        raise MissingRuns(Request(profiles.series, (command,), BOTH_SIDES))
    base, candidate = (seen[-1].result for seen in observed)
    assert isinstance(base, ProfileResult) and isinstance(candidate, ProfileResult)
    again = Profiles(profiles.series, base, candidate)
    if why_unusable(again):
        return results
    repeated = {each.metric: each for each in judge_profiles(again, found.spec.profile or "all")}
    return [repeated[each.metric] if each in failed else each for each in results]


def _judge(found: Findings, record: RunRecord, profiles: Profiles) -> list[GateResult]:
    if found.spec.profile == "computation":
        return judge_profiles(profiles, "computation")
    # The figures of a job that fails would only repeat that failure.
    if (failure := judge_failures(*profiles)) is not None:
        return [failure]
    results = [*judge_profiles(profiles, "all"), *judge_unfinished(*profiles)]
    if found.is_settled or (pair := _largest_finished_pair(found, record, profiles)) is None:
        return results
    small = max(by_series(found.records)[record.series], key=attrgetter("run.spec.nranks"))
    work = list(compare_work(small, profiles.series, *pair))
    times = [*results, *(comparison.measured for comparison in work)]
    return [*results, *(comparison.judge(times) for comparison in work)]


def _largest_finished_pair(
    found: Findings, record: RunRecord, profiles: Profiles
) -> tuple[SizeRun, SizeRun] | None:
    """Return the runs of the largest size that both sides finish. Raises MissingRuns."""
    base, candidate = _counted_runs(profiles.base), _counted_runs(profiles.candidate)
    if base and has_finished(profiles.candidate) and max(base) not in candidate:
        command = profile_arguments(found.profile_options(record), found.spec, max(base))
        found.require(Request(profiles.series, (command,), ("candidate",)))
        candidate = _counted_runs(found.profile("candidate", command))
    nranks = max(base.keys() & candidate.keys(), default=None)
    return None if nranks is None else (base[nranks], candidate[nranks])


def _counted_runs(profile: ProfileResult) -> dict[int, SizeRun]:
    runs: Iterator[SizeRun] = filter(None, [*profile.other_runs, profile.target_run])
    return {run.n: run for run in runs if run.counts}


def _note_complete_size(found: Findings, record: RunRecord, candidate: ProfileResult) -> None:
    """Record the size for which a pass can hold."""
    found.profiled.append(replace(record.run.spec, nranks=largest_finished(candidate)))


def _note_run_without_base(
    found: Findings, record: RunRecord, candidate: ProfileResult, run: SizeRun
) -> None:
    _note_complete_size(found, record, candidate)
    if found.needs_no_comparison:
        found.shortcut = "not-executed"
    else:
        found.limits.append(f"Only the candidate ran {run.n:,} ranks, because the base is slow.")
    if run.n == found.spec.target:
        found.note_target(run, None, record.run.command(run.n, like_profile=True))


def _note(found: Findings, record: RunRecord, profiles: Profiles, nranks: int | None) -> None:
    """Record how far the runs of `nranks` ranks, or the projections, have got."""
    spec, (_, base, candidate) = found.spec, profiles
    run, command = candidate.target_run, record.run.command(profiles.target, like_profile=True)
    if (reason := why_unusable(profiles)) is None:
        found.profiles.append(profiles)
        if spec.profile == "all" and nranks in (None, spec.max_np or spec.target):
            found.limits += describe_unseen(candidate, None if nranks else command)
    else:
        skipped = f"The gates at {profiles.target:,} ranks skipped {record.series}, since {reason}."
        if base.simulated_sizes and spec.has_default_gates:
            found.gaps.append(("less-checked", skipped))
        else:
            found.limits.append(skipped)
        if not candidate.simulated_sizes:
            run = SizeRun(n=profiles.target, outcome="not-tried", reason=f"{reason.capitalize()}.")
    if candidate.simulated_sizes:
        _note_complete_size(found, record, candidate)
    if nranks == spec.target and run is not None:
        found.note_target(run, base.target_run, command)
    elif nranks is not None and run is not None and run.outcome in ("too-slow", "not-tried"):
        if has_finished(base):
            found.gaps.append(("unfinished-run", describe_unfinished(run)))
        else:
            found.limits.append(f"{describe_unfinished(run)} The base did not finish it either.")
    if candidate.fails and base.fails and (nranks != spec.target or has_finished(candidate)):
        failure = describe_job_failure(candidate.fails[0], profiles.target)
        failure += " The base would fail, too."
        if nranks == spec.target and spec.demands_target:
            found.gaps.append(("unfinished-target", failure))
        else:
            found.limits.append(failure)
