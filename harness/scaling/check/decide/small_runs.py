"""Decides which of the small runs a check needs, and what it means if one of them fails."""

from collections.abc import Sequence
from operator import attrgetter

from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.formatting import join_words, name_some, pluralize
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.decide.comparisons import cannot_vary, compare_all
from emucoll.harness.scaling.check.decide.findings import SMALL_RUNS_DONE, Findings
from emucoll.harness.scaling.check.decide.gates import agrees_with_base
from emucoll.harness.scaling.check.decide.records import RunRecord, by_series, is_refused, name_runs
from emucoll.harness.scaling.check.decide.stored_base import load_as_base
from emucoll.harness.scaling.check.evidence import Request
from emucoll.harness.scaling.check.schema import ALL_RUNS_GATE, GateResult
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import failed_run, traceback_lines

_MISSING_FEATURE_CODES = {
    ErrorCode.UNKNOWN_OPTION,
    ErrorCode.UNSUPPORTED_OPTION,
    ErrorCode.UNKNOWN_PLAN,
    ErrorCode.UNKNOWN_FORMATION,
    ErrorCode.UNKNOWN_ALLGATHER,
    ErrorCode.UNKNOWN_CLUSTER,
    ErrorCode.UNKNOWN_MODULE,
    ErrorCode.UNKNOWN_ATTRIBUTE,
    ErrorCode.UNKNOWN_PARAMETER,
}
"""The errors of a revision that is not broken, but lacks something that a run names."""
_MAX_CALLERS = 4
_NOT_AVAILABLE = (ErrorCode.CANNOT_IMPERSONATE, ErrorCode.UNSUPPORTED_OPTION)
"""The errors of a default run that says nothing about the code, since it cannot be made with it."""


def is_job_unchanged(found: Findings) -> bool:
    """Return whether one run has shown that the job uses nothing that has changed."""
    spec, change = found.spec, found.evidence.change
    if change is None or change.reach != "none" or change.runs_only_driver:
        return False
    if not spec.has_default_gates or spec.has_given_target:
        return False
    run = min(spec.runs, key=attrgetter("is_uneven"))  # some jobs need whole hosts
    if not found.result("candidate", run, run.spec.label).ok:
        return False
    found.shortcut = "job-unchanged"
    return True


def require_all(found: Findings) -> None:
    """Put the small runs that count into the findings. Raises MissingRuns and UsageError."""
    spec, evidence = found.spec, found.evidence
    planned = list(map(RunRecord, spec.runs, name_runs(spec.runs), strict=True))
    if evidence.baseline is not None:
        load_as_base(evidence.baseline, spec, planned, evidence.force)
    pending = sorted(planned, key=lambda record: not record.run.is_simulated)
    while pending:
        if not all(evidence.observed(side, pending[0].run) for side in evidence.sides):
            if spec.has_default_gates and _has_certain_failure(found):
                break
            if evidence.is_out_of_time:
                note_too_late(found, pending)
                break
            found.require(_request_for(found, pending))
        record = pending.pop(0).fill(evidence)
        _renew_kept_base(found, record)
        rest_of_series = [other for other in pending if other.series == record.series]
        skipped = _admit(found, record, rest_of_series)
        pending = [other for other in pending if other not in skipped]

    # Some algorithms need a power of two, and some jobs need whole hosts.
    working = {record.run.spec.label for record in found.records if record.has_base_worked}
    for record in list(found.records):
        if record.refusal is not None and record.run.spec.label in working:
            found.records.remove(record)
            note_refused_size(found, record)
        elif record.run.spec.nranks == spec.target:
            run = _ending(spec.target, record.failure or record.undecided)
            base_run = _ending(spec.target, record.refusal) if evidence.change else None
            found.note_target(run, base_run, record.run.command())
    _reject_impossible_runs(found)


def _request_for(found: Findings, pending: Sequence[RunRecord]) -> Request:
    """Return the next runs. Simulated values have no noise, so such runs may share the machine."""
    spec, sides = found.spec, found.evidence.sides
    batch = [pending[0].run]
    for record in pending[1 : found.evidence.cores // len(sides)]:
        is_new = record.run not in batch and not found.evidence.observed("candidate", record.run)
        if record.run.is_simulated and is_new:
            batch.append(record.run)
    # Repeats take about half of a check that has no later stage.
    share = SMALL_RUNS_DONE if spec.profile or spec.target_runs else 0.5
    done = 1 - (len(pending) - len(batch)) / len(spec.runs)
    # Other small runs take less time than their fingerprints, or need pairs for their times.
    accepts_kept = spec.has_default_gates and bool(batch[0].rules.few_sizes)
    return Request(pending[0].series, tuple(batch), sides, share * done, accepts_kept)


def _renew_kept_base(found: Findings, record: RunRecord) -> None:
    """Raise MissingRuns if the base's result is a kept one, and the candidate's is unlike it."""
    if any(base.is_kept for base in found.evidence.observed("base", record.run)):
        comparisons = compare_all(Findings(found.evidence), found.spec.gates, [record])
        if not (comparisons and all(agrees_with_base(result) for result, *_ in comparisons)):
            found.require_new_base(record.run, record.series)


def _has_certain_failure(found: Findings) -> bool:
    """Return whether the runs so far fail, whatever the other small runs would show."""
    for record in found.records:
        # A size that the base refuses as well may be unsupported, but no size installs a package.
        if record.failure and (not record.refusal or _lacks_package(record.failure)):
            return True
    slow = [
        record
        for record in found.records
        if record.base and record.run.rules.is_slow_to_fail(record.run.spec)
    ]
    gates = [gate for gate in found.spec.gates if gate.kind != "time"]  # for the largest size only
    for group in by_series(slow).values():
        for comparison in compare_all(Findings(found.evidence), gates, group):
            has_failed = comparison.is_decided and comparison.measured.verdict == "fail"
            # For most work, it takes two sizes to tell growth from a harmless constant.
            if has_failed and (len(group) > 1 or cannot_vary(found, comparison.measured)):
                return True
    return False


def _lacks_package(failure: RunResult) -> bool:
    return failure.error is not None and failure.error.code == ErrorCode.IMPORT_FAILED


def _admit(found: Findings, record: RunRecord, rest: list[RunRecord]) -> list[RunRecord]:
    """Add a run to the findings if it counts, and return those of its series that are skipped."""
    failure = record.failure or record.base_failure
    nranks, rules = record.run.spec.nranks, record.run.rules
    is_default_library = found.spec.has_default_gates and rules.is_built
    if is_default_library and failure and failure.error and failure.error.code in _NOT_AVAILABLE:
        # The runs in the library's other modes can still find a failure.
        found.unavailable_series.add(record.series)
        side, runs = "candidate" if record.failure else "base", f"'{record.series}'"
        reason = f"because emucoll cannot make them with the {side}. {record.explain(failure)}"
        if any(other.series == record.series for other in found.records):
            runs += f" from {nranks:,} ranks on"
        if record.failure is not None and record.has_base_worked:
            found.gaps.append(("less-checked", f"The runs {runs} were skipped, {reason}"))
        else:
            found.skipped_by_reason.setdefault(reason, []).append(runs)
        return rest
    found.records.append(record)
    larger = [other for other in rest if other.run.spec.nranks > nranks]
    if larger and rules.may_outgrow_machine and record.has_stopped and not record.refusal:
        found.limits.append(f"{record.series} was not run with more than {nranks:,} ranks.")
        return larger  # each of them may take long to fail
    return []


def _ending(nranks: int, failure: RunResult | None) -> SizeRun:
    if failure is None or failure.error is None:
        return SizeRun(n=nranks, outcome="finished")
    return failed_run(nranks, failure.error)


def note_too_late(found: Findings, records: Sequence[RunRecord]) -> None:
    """Record that the deadline has left no time for some runs."""
    series = join_words(list(dict.fromkeys(record.series for record in records)))
    found.gaps.append(("unfinished-run", f"The deadline left no time for runs of {series}."))


def note_refused_size(found: Findings, record: RunRecord) -> None:
    """Record that a size does not count, because the base fails at it."""
    assert record.refusal is not None
    found.has_refused_size |= not record.is_optional
    size = pluralize(record.run.spec.nranks, "rank")
    if "--ranks-per-host" in record.run.words:
        size += " on hosts of different sizes"
    if place := record.run.rules.locate(record.refusal):
        size += f" at {place}"
    who = "Both revisions fail" if record.has_stopped else "The base fails"
    error = record.explain_briefly(record.refusal)
    found.limits.append(f"{who} with {size}, so that size was not compared. {error}")


def _reject_impossible_runs(found: Findings) -> None:
    """Raise UsageError if a run failed in a way that shows a mistake in the check file, in the
    hosts or in the choice of the base. Other failures of the candidate fail a gate instead.
    """
    for record in found.records:
        failure, base_failure = record.failure, record.base_failure
        for result in (failure, base_failure):
            if result and result.error and result.error.code == ErrorCode.HOST_UNREACHABLE:
                raise UsageError(record.explain(result), error_code=ErrorCode.HOST_UNREACHABLE)
        # If a baseline has the run, it was valid once, so rejecting it is a regression.
        if failure is not None and is_refused(failure) and not record.base:
            assert failure.error is not None
            lines = (
                "one of the check's runs cannot start",
                record.explain(failure),
                failure.error.next if _lacks_package(failure) else None,
            )
            raise UsageError("\n".join(filter(None, lines)))
        if base_failure and not _is_new_run(found, record, base_failure):
            raise UsageError(
                f"a run fails in the base, {found.evidence.base_name}, although it works in the "
                f"candidate: {record.explain(base_failure)}\nChoose another --base."
            )


def _is_new_run(found: Findings, record: RunRecord, base_failure: RunResult) -> bool:
    """Return whether the base cannot make a run only because it lacks an algorithm, an option
    or a file that the candidate adds.
    """
    # A library that the base cannot run is an error, whatever the message's words.
    if not record.run.rules.is_built and lacks_feature(base_failure):
        return True
    missing_files = found.evidence.observed("candidate", record.run)[0].files_missing_in_base
    return base_failure.exit_code == USAGE and bool(missing_files)


def judge_no_run_failed(found: Findings) -> GateResult:
    """Return the result of the implicit gate that no run of the candidate may fail."""
    records = found.records
    failed = [record for record in records if record.failure is not None]
    gate = GateResult(
        name=ALL_RUNS_GATE,
        kind="exact",
        verdict="fail" if failed else "pass",
        rule="works",
        metric="failed",
        of="all runs",
        candidate=len(failed),  # the candidate's value of the metric "failed"
        bound=0,
    )
    if not failed:
        return gate
    first, result = failed[0], failed[0].failure
    assert result is not None
    size = pluralize(first.run.spec.nranks, "rank") + f" ({first.series})" * first.is_optional
    note = f"The run of {size} failed. {first.explain(result)} {first.cause}".rstrip()
    assert result.error is not None
    if callers := [line for line in traceback_lines(result.error)[:-1] if line not in note]:
        note += f" It was called from {name_some(list(dict.fromkeys(callers)), _MAX_CALLERS)}."
    if len(failed) > 1:
        note = f"{len(failed):,} of {pluralize(len(records), 'run')} failed. {note}"
    locations = (record.run.rules.locate(record.failure) for record in failed if record.failure)
    location = next(filter(None, locations), None)
    return replace(gate, note=note, location=location, command=first.run.command())


def lacks_feature(failed_run: RunResult) -> bool:
    """Return whether a run failed because its revision has no such formation, AllGather, plan,
    cluster, module, parameter or option.
    """
    error = failed_run.error
    assert error is not None
    return error.code in _MISSING_FEATURE_CODES
