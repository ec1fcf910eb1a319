"""Judges the target for the workloads that are not profiled: scripts, libraries and schedules."""

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.analysis.curves import LINEAR
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.decide.comparisons import RETRIES, compare_all, require_repeats
from emucoll.harness.scaling.check.decide.endings import (
    failure_gate,
    is_change_to_blame,
    passed_gate,
)
from emucoll.harness.scaling.check.decide.findings import (
    SMALL_RUNS_DONE,
    TARGET_DONE,
    Findings,
    MissingRuns,
)
from emucoll.harness.scaling.check.decide.gates import agrees_with_base
from emucoll.harness.scaling.check.decide.projected_job import judge_projected_totals, project
from emucoll.harness.scaling.check.decide.records import RunRecord, is_refused, name_runs
from emucoll.harness.scaling.check.decide.small_runs import note_too_late
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Observation, Request, Side
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.wording import describe_unfinished

_CLEAR_GROWTH = 2.0
"""The factor by which two measured values must differ for the difference to be trusted."""
_BRIEF_SHARE = 0.2
"""The share of its deadline that a run gets if neither side can finish. It can still meet an early
error, such as an overflow in a seed.
"""


def judge_target_runs(found: Findings) -> list[GateResult]:
    """Return the gates on the runs of the target, up to the first run that fails one."""
    if any(record.undecided or record.base_failure for record in found.records):
        return []
    results: list[GateResult] = []
    runs = found.spec.target_runs
    for number, (run, series) in enumerate(zip(runs, name_runs(runs), strict=True), start=1):
        record = RunRecord(run, series, is_at_target=True)
        if series not in found.unavailable_series:
            progress = SMALL_RUNS_DONE + (TARGET_DONE - SMALL_RUNS_DONE) * number / len(runs)
            try:
                results += _judge(found, record, progress) or _judge_projected_totals(found, record)
            except MissingRuns:
                if found.spec.budget_s is not None or not found.evidence.is_out_of_time:
                    raise
                note_too_late(found, [record])
        elif all(map(run.rules.may_stand_alone, found.finished_runs())):
            continue  # nothing else has run at any size, and the verdict says so
        elif (run.spec.roots or 1) == 1:  # an older library has run the target with its only root
            reason = f"It cannot make the runs '{series}' with this code."
            skipped = SizeRun(n=run.spec.nranks, outcome="not-tried", reason=reason)
            found.note_target(skipped, None, run.command())
        if any(result.verdict == "fail" for result in results):
            break
    return results


def _judge(found: Findings, record: RunRecord, progress: float) -> list[GateResult]:
    spec, run, series = found.spec, record.run, record.series
    base_run, command = _predict_too_slow(found, record, "base"), run.command()
    may_be_brief = spec.budget_s is None and not spec.demands_target
    if may_be_brief and base_run and _predict_too_slow(found, record, "candidate"):
        run = run.with_options("--deadline", f"{_BRIEF_SHARE * run.spec.deadline_s:g}s")
    sides = BOTH_SIDES if run.rules.runs_beside_base(run.spec) else BOTH_SIDES[1:]
    found.require(Request(series, (run,), sides, progress, accepts_kept=True))
    candidate = found.evidence.observed("candidate", run)[-1]  # a failed run is not repeated
    ending = _describe(record, candidate)

    if ending.outcome == "finished" and found.needs_no_comparison:
        found.shortcut = "not-executed"
        found.note_target(ending, None, command)
        return [passed_gate(series, ending.n)]
    if ending.outcome == "too-slow" and base_run is not None:
        found.note_target(ending, base_run, command)
        return []
    if ending.outcome != "finished":
        return _judge_unfinished(found, record, candidate)

    if base_run is None:
        found.require(Request(series, (run,), ("base",), accepts_kept=True))
        base_run = _describe(record, found.evidence.observed("base", run)[0])
    found.note_target(ending, base_run, command)
    if base_run.outcome != "finished":
        found.limits.append(
            "The candidate's figures at the target were not compared, because the base has none. "
            f"{describe_unfinished(base_run)}"
        )
        return []
    comparisons = compare_all(found, spec.target_gates, [record.fill(found.evidence)])
    found.compared_at_target.append(record)
    if not all(agrees_with_base(comparison.measured) for comparison in comparisons):
        found.require_new_base(run, series)
    results = [comparison.judge() for comparison in comparisons if comparison.is_decided]
    if all(result.verdict != "fail" for result in results):
        require_repeats(found, comparisons)
    return results


def _judge_unfinished(
    found: Findings, record: RunRecord, candidate: Observation
) -> list[GateResult]:
    """Return a failed gate if the change is to blame. `missing_evidence` has all other cases."""
    assert found.evidence.change is not None
    run, base_run, changed = _describe(record, candidate), None, found.evidence.change.lines
    is_to_blame = run.outcome == "failed" and run.location in changed and found.spec.demands_target
    if not is_to_blame:
        found.require_new_base(record.run, record.series)
        base = found.evidence.observed("base", record.run)[0]
        base_run = _describe(record, base)
        # The machine may have run out of memory, which says nothing unless the base has enough.
        is_lost = _code_of(candidate) == ErrorCode.PROCESS_LOST and not base.result.ok
        # These runs are limited by the clock, and their ranks do not share one process.
        stopped = replace(run, cpu_s=record.run.spec.deadline_s, reached_s=None)
        timed_base = replace(base_run, cpu_s=base.seconds)
        is_to_blame = not is_lost and is_change_to_blame(stopped, timed_base, changed)
    found.note_target(run, base_run, record.run.command())
    if not is_to_blame:
        return []
    gate = failure_gate(record.series, run.n, describe_unfinished(run), run.location)
    return [replace(gate, command=record.run.command())]


def _smaller_runs(found: Findings, record: RunRecord) -> list[RunRecord]:
    """Return the two largest runs of the same series that both sides have finished."""
    finished = (other for other in found.records if other.series == record.series and other.base)
    return sorted(finished, key=lambda other: other.run.spec.nranks)[-2:]


def _judge_projected_totals(found: Findings, record: RunRecord) -> list[GateResult]:
    if len(runs := _smaller_runs(found, record)) < 2:
        return []
    smaller, larger = runs
    results = list(
        judge_projected_totals(found.spec.target_gates, smaller, larger, found.spec.target)
    )
    is_final = len(smaller.candidate) > RETRIES or smaller.has_stopped
    if not is_final and any(result.verdict != "pass" for result in results):
        # A projection would magnify the noise of polling.
        raise MissingRuns(Request(smaller.series, (smaller.run,), BOTH_SIDES))
    return results


def _predict_too_slow(found: Findings, record: RunRecord, side: Side) -> SizeRun | None:
    """Return why a script cannot finish the target in time, if its smaller runs show that."""
    assert found.evidence.change is not None
    smaller, spec = _smaller_runs(found, record), record.run.spec
    if len(smaller) < 2 or "script.cpu_s" not in smaller[0].base[0]:
        return None
    cpu_s = {}
    for measured_side in BOTH_SIDES:
        # Only the first repeat counts, so that later ones do not change the plan.
        by_size = {
            run.run.spec.nranks: getattr(run, measured_side)[0]["script.cpu_s"].value
            for run in smaller
        }
        cpu_s[measured_side] = project(by_size, spec.nranks, fastest=LINEAR)
    # If the change has removed a cap, both sides take the same time below it.
    is_similar = cpu_s[side] < _CLEAR_GROWTH * cpu_s["candidate"]
    may_have_cap = (
        is_similar and found.evidence.change.removes_code and not found.needs_no_comparison
    )
    if cpu_s[side] <= spec.deadline_s or may_have_cap:
        return None
    reason = (
        f"One of its ranks would compute for at least {format_duration(cpu_s[side])} (projected), "
        "which is more than --budget."
    )
    return SizeRun(n=spec.nranks, outcome="not-tried", reason=reason)


def _describe(record: RunRecord, observation: Observation) -> SizeRun:
    """Return how a run has ended."""
    result = observation.result
    assert isinstance(result, RunResult)
    run = SizeRun(n=record.run.spec.nranks, outcome="finished", reached_s=result.total_s)
    if result.ok or result.error is None:
        return run
    run = replace(run, outcome="failed", reason=record.explain(result))
    if is_refused(result):
        return replace(run, outcome="not-tried" if result.kind is None else "too-slow")
    if has_met_limit(result) or result.error.code == ErrorCode.DEADLINE:
        run = replace(
            run, outcome="too-slow", is_expected=_code_of(observation) != ErrorCode.DEADLINE
        )
    return replace(run, location=record.run.rules.locate(result))


def _code_of(observation: Observation) -> str | None:
    return None if observation.result.error is None else observation.result.error.code
