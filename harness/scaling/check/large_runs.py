"""Runs the target for the workloads that are not profiled: scripts, libraries and schedules.

The candidate runs first. The base follows only if the candidate has not finished, or if the base's
smaller runs cannot show that the candidate's figures are good enough.
"""

import re
import time
from collections.abc import Sequence
from statistics import median
from typing import Literal, TypeAlias

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.metrics import Metric, extract_metrics, is_count
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.change import Change
from emucoll.harness.scaling.check.evidence import Observed
from emucoll.harness.scaling.check.judging import RETRIES, Judge
from emucoll.harness.scaling.check.progress import Stages
from emucoll.harness.scaling.check.projected_job import judge_projected_totals
from emucoll.harness.scaling.check.records import RunRecord, is_refused, name_runs
from emucoll.harness.scaling.check.run_maker import RunMaker
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.target_runs import failure_gate
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.verdict import describe_unfinished

_CLEAR_GROWTH = 2.0
"""The factor by which a measured value must grow between two sizes for its slope to be trusted."""
_CLEAR_SHARE = 0.5
"""If the base needs more of a deadline than this, the machine's load may explain a missed one."""
_BRIEF_SHARE = 0.2
"""The share of its deadline that a run gets if neither side can finish. It can still meet an early
error, such as an overflow in a seed.
"""
_Side: TypeAlias = Literal["base", "candidate"]
_PROJECTED = "The base's value is projected from its smaller runs."


class LargeRuns:
    """The runs of the target in one check."""

    def __init__(
        self,
        spec: CheckSpec,
        runs: RunMaker,
        judge: Judge,
        change: Change,
        observed: Observed,
        stages: Stages,
    ) -> None:
        self._spec, self._runs, self._judge = spec, runs, judge
        self._change, self._observed, self._stages = change, observed, stages

    def evaluate(self) -> list[GateResult]:
        """Make the runs until a gate fails, and return the results of the gates."""
        results: list[GateResult] = []
        runs = self._spec.target_runs
        for index, (run, series) in enumerate(zip(runs, name_runs(runs), strict=True)):
            record = RunRecord(run, series, is_at_target=True)
            self._stages.begin(1 / (len(runs) - index + 2))  # the base and the repeats follow
            if series in self._runs.unavailable_series:
                if (run.spec.roots or 1) > 1:
                    continue  # an older library has only one root, and has run the target with it
                if all(spec.real == "bootstrap" for spec in self._observed.finished):
                    continue  # nothing else has run at any size, and the verdict says so
                reason = f"It cannot make the runs '{series}' with this code."
                skipped = SizeRun(n=run.spec.nranks, outcome="not-tried", reason=reason)
                self._observed.note_target(skipped, None, run.command())
            elif self._has_time_for(record):
                results += self._evaluate(record) or self._judge_projected_totals(record)
            if any(result.verdict == "fail" for result in results):
                break
        return results

    def _has_time_for(self, record: RunRecord) -> bool:
        if self._spec.budget_s is None and self._runs.is_out_of_time():
            self._runs.note_too_late([record])
            return False
        return True

    def _smaller_runs(self, record: RunRecord) -> list[RunRecord]:
        """Return the two largest runs of the same series that both sides have finished."""
        series = (other for other in self._runs.records if other.series == record.series)
        finished = (other for other in series if other.base)
        return sorted(finished, key=lambda other: other.run.spec.nranks)[-2:]

    def _judge_projected_totals(self, record: RunRecord) -> list[GateResult]:
        if len(runs := self._smaller_runs(record)) < 2:
            return []
        gates, target = self._spec.target_gates, record.run.spec.nranks
        smaller, larger = runs
        while True:
            results = list(judge_projected_totals(gates, smaller, larger, target))
            is_final = len(smaller.candidate) > RETRIES or smaller.has_stopped
            if is_final or all(result.verdict == "pass" for result in results):
                return results
            self._runs.run_once(smaller)  # a projection would magnify the noise of polling

    def _hopeless_run(self, record: RunRecord, side: _Side) -> SizeRun | None:
        """Return why a script cannot finish the target in time, if its smaller runs show that."""
        smaller, spec = self._smaller_runs(record), record.run.spec
        if len(smaller) < 2:
            return None
        cpu_s = _project("script.cpu_s", smaller, spec.nranks, side)
        candidate_s = _project("script.cpu_s", smaller, spec.nranks, "candidate")
        # If the change has removed a cap, both sides take the same time below it.
        may_have_cap = self._change.may_lift_limit and cpu_s < _CLEAR_GROWTH * candidate_s
        if cpu_s <= spec.deadline_s or may_have_cap:
            return None
        reason = (
            f"One of its ranks would compute for at least {format_duration(cpu_s)} (projected), "
            "which is more than --budget."
        )
        return SizeRun(n=spec.nranks, outcome="not-tried", reason=reason)

    def _run_base(self, record: RunRecord) -> RunResult | None:
        assert self._runs.base is not None
        self._stages.begin(0.15)
        return self._runs.run_alone(record, self._runs.base) if self._has_time_for(record) else None

    def _evaluate(self, record: RunRecord) -> list[GateResult]:
        base, hopeless_base = None, self._hopeless_run(record, "base")
        is_brief = hopeless_base and self._hopeless_run(record, "candidate")
        if is_brief and self._spec.budget_s is None and not self._spec.demands_target:
            deadline = f"{_BRIEF_SHARE * record.run.spec.deadline_s:g}s"
            brief = RunRecord(record.run.with_options("--deadline", deadline), record.series)
            candidate = self._runs.run_alone(brief, self._runs.candidate)
        elif record.run.rules.runs_beside_base(record.run.spec):
            base, candidate = self._runs.run_together(record)
        else:
            candidate = self._runs.run_alone(record, self._runs.candidate)
        run, command = _describe(record, candidate), record.run.command()
        if run.outcome == "too-slow" and hopeless_base is not None:
            self._observed.note_target(run, hopeless_base, command)
            return []
        if not candidate.ok:
            return self._judge_unfinished(record, candidate)
        results, base_run = self._judge_by_projection(record, candidate), None
        if results is None and hopeless_base is not None:
            base_run = hopeless_base
        elif results is None and (base := base or self._run_base(record)) is not None:
            base_run = _describe(record, base)
            if base.ok:
                record.add(base, candidate)
                results = self._judge.judge_all(self._spec.target_gates, [record])
        if results is None and base_run is not None:
            self._observed.limits.append(
                "The candidate's figures at the target were not compared, because the base has "
                f"none. {describe_unfinished(base_run)}"
            )
        if record.failure is not None:  # in a repeat
            return self._judge_unfinished(record, record.failure)
        self._observed.note_target(run, base_run, command)
        return results or []

    def _judge_by_projection(
        self, record: RunRecord, candidate: RunResult
    ) -> list[GateResult] | None:
        """Return the results if all gates pass against what the base's smaller runs predict."""
        smaller = self._smaller_runs(record)
        if self._change.may_lift_limit or len(smaller) < 2:
            return None
        metrics = extract_metrics(candidate)
        projected = {
            name: metric._replace(value=_project(name, smaller, record.run.spec.nranks))
            for name, metric in metrics.items()
        }
        pair = RunRecord(record.run, record.series, [projected], [metrics], is_at_target=True)
        results = self._judge.judge_without_repeats(self._spec.target_gates, pair)
        if any(result.verdict != "pass" for result in results):
            return None
        return [replace(result, note=_PROJECTED) for result in results]

    def _judge_unfinished(self, record: RunRecord, candidate: RunResult) -> list[GateResult]:
        """Return a failed gate if the change is to blame. `evidence` judges all other cases."""
        run, base_run = _describe(record, candidate), None
        is_in_change = run.outcome == "failed" and self._change.has_line(run.location)
        is_to_blame = is_in_change and self._spec.demands_target
        began_at = time.monotonic()
        if not is_to_blame and (base := self._run_base(record)) is not None:
            base_run, code = _describe(record, base), candidate.error and candidate.error.code
            if code == ErrorCode.DEADLINE:
                is_quick = time.monotonic() - began_at < _CLEAR_SHARE * record.run.spec.deadline_s
                is_to_blame = base.ok and is_quick
            elif code == ErrorCode.PROCESS_LOST:  # the machine may have run out of memory
                is_to_blame = base.ok
            elif run.outcome == "failed":
                is_same = base_run.outcome == "failed" and (
                    not is_in_change or _without_numbers(run) == _without_numbers(base_run)
                )
                is_to_blame = not is_same
        self._observed.note_target(run, base_run, record.run.command())
        if not is_to_blame:
            return []
        gate = failure_gate(record.series, run.n, describe_unfinished(run), run.location)
        return [replace(gate, command=record.run.command())]


def _describe(record: RunRecord, result: RunResult) -> SizeRun:
    """Return how a run has ended."""
    run = SizeRun(n=record.run.spec.nranks, outcome="finished", reached_s=result.total_s)
    if result.ok or result.error is None:
        return run
    run = replace(run, outcome="failed", reason=record.explain(result))
    if is_refused(result):
        return replace(run, outcome="not-tried" if result.kind is None else "too-slow")
    if has_met_limit(result) or result.error.code == ErrorCode.DEADLINE:
        run = replace(run, outcome="too-slow")
    return replace(run, location=record.run.rules.locate(result))


def _without_numbers(run: SizeRun) -> str:
    return re.sub(r"\d", "", run.reason or "")


def _project(name: str, records: Sequence[RunRecord], target: int, side: _Side = "base") -> float:
    """Return a low estimate of one side's value at the target, from its runs of two sizes. Growth
    that is faster than linear makes it too low, which only costs a run of the base.
    """
    absent = Metric(0.0, "", "exact")
    by_size = (record.base if side == "base" else record.candidate for record in records)
    before, last = (median(run.get(name, absent).value for run in runs) for runs in by_size)
    smaller, larger = (record.run.spec.nranks for record in records)
    if last <= before or (not is_count(name) and last < _CLEAR_GROWTH * before):
        return last
    return last + (last - before) * (target - larger) / (larger - smaller)
