"""Holds the values of runs against the bounds of gates, and says which runs need a repeat.

Counted and simulated values have no noise, except that a retry adds to a count now and then. So if
a gate on such a count fails, it is repeated, and the lowest value counts. The runs of time gates
are repeated until their confidence intervals decide. The runs of the target take too long for that,
so their times are judged like counts.
"""

from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.metrics import (
    COUNTS,
    JOB_TOTALS,
    is_common_metric,
    is_count,
    is_zero_if_absent,
)
from emucoll.harness.scaling.check.decide.findings import Findings, MissingRuns
from emucoll.harness.scaling.check.decide.gates import (
    MetricSeries,
    Values,
    is_far_above_bound,
    judge,
)
from emucoll.harness.scaling.check.decide.programs import blame_line, remove_timing
from emucoll.harness.scaling.check.decide.records import RunRecord, by_series
from emucoll.harness.scaling.check.decide.scripts import (
    blame_script_line,
    keep_spread_calls,
    remove_varying_lines,
)
from emucoll.harness.scaling.check.decide.stored_base import why_outdated
from emucoll.harness.scaling.check.evidence import Request
from emucoll.harness.scaling.check.schema import UNSEEN_WORK, GateResult, Rule
from emucoll.harness.scaling.check.spec import CheckSpec, Gate
from emucoll.harness.spec.run import NO_ALLGATHER
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workload import LIBRARY_METRIC_PREFIX

RETRIES = 2
"""How often runs are repeated when a gate on values without noise fails."""
TIMING_REPEATS = 6
"""How often a program whose counts depend on timing is run, before a count is held to be steady."""
_OF_ONE_RANK = ("script.collectives", "script.collective_bytes", "library.gpu_calls")
"""Counts of work that do not add up the ranks of the job. Memory and warnings are never excused."""
MAX_CONSTANT_FACTOR = 1.5
"""How much a constant may grow over a series, as a key does with the digits of a rank."""
_NOTICEABLE, _MUCH_FASTER = 1.1, 1.5
"""The factors by which a job's time must change to count as slower, and to outweigh more work."""
_HARMLESS_RISE = "The rise costs no noticeable time at the largest size."
_CPU_NOISE = 0.5
"""The share by which the same work may take longer in one minute than in the next."""
_CPU_IN_SIMULATED_TIME = ("script.cpu_s", "script.lock_wait_s", "root.cpu_s")


def select_runs(gate: Gate, records: Sequence[RunRecord]) -> list[RunRecord]:
    """Return the runs that a gate applies to. A projection gate takes only simulated runs, and a
    time gate only the largest measured run of each series.
    """
    records = [record for record in records if gate.of in (None, record.run.name)]
    if gate.kind == "projection":
        return [record for record in records if record.run.is_simulated]
    if gate.kind == "time":
        measured = by_series(
            record for record in records if not (record.run.is_simulated or record.undecided)
        )
        return [max(group, key=attrgetter("run.spec.nranks")) for group in measured.values()]
    return records


class Comparison(NamedTuple):
    """One metric of one series of runs, held against a gate's bound."""

    measured: GateResult
    """The values, with the verdict that they would give by themselves."""
    to_repeat: list[RunRecord]
    """The runs whose repeats may still change that."""
    other_rule: Rule | None = None
    """The rule that applies in place of the bound, if any."""

    @property
    def is_decided(self) -> bool:
        """True if the verdict waits neither for repeats nor for the times at the largest size."""
        return not self.to_repeat and self.other_rule != "constant-rise"

    @property
    def seems_to_pass(self) -> bool:
        """True for a measured value within its bound, which repeats will probably only confirm."""
        result = self.measured
        return result.kind == "time" and (result.candidate or 0.0) <= float(result.bound or 0.0)

    def judge(self, at_largest: Sequence[GateResult] = ()) -> GateResult:
        """Return the gate with its verdict. `at_largest` has the gates at the largest size."""
        if self.other_rule is None:
            return self.measured
        result = replace(self.measured, rule=self.other_rule)
        # The time of one server says nothing about the others, or about collectives.
        timed = (gate for gate in at_largest if gate.unit == "s" and gate.metric not in JOB_TOTALS)
        times = {gate.verdict for gate in timed}
        if self.other_rule != "constant-rise" or ("inconclusive" in times and "fail" not in times):
            return replace(result, verdict="inconclusive")
        if times == {"pass"}:
            return replace(result, verdict="pass", note=_HARMLESS_RISE, location=None, command=None)
        return result


def compare_all(
    found: Findings, gates: Sequence[Gate], records: Sequence[RunRecord]
) -> list[Comparison]:
    """Return the comparisons of these gates, and note those that cannot be made."""
    comparisons = []
    for gate in gates:
        for metric, group in _metrics_and_series(found, gate, records):
            found.has_compared |= gate.needs_base
            comparisons.append(_compare(found, gate, metric, group))
    return comparisons


def require_repeats(found: Findings, comparisons: Iterable[Comparison]) -> None:
    """Raise MissingRuns if one of these comparisons needs a repeat."""
    due = [record for comparison in comparisons for record in comparison.to_repeat]
    if not due:
        return
    record, sides = min(due, key=lambda other: len(other.candidate)), found.evidence.sides
    if record.is_at_target:  # the memory may suffice only for one side at a time
        sides = (min(sides, key=lambda side: len(found.evidence.results(side, record.run))),)
    raise MissingRuns(Request(record.series, (record.run,), sides))


def _compare(found: Findings, gate: Gate, metric: str, group: Sequence[RunRecord]) -> Comparison:
    is_default = found.spec.has_default_gates
    result, series, varying_lines = _judge_once(found, gate, metric, group)
    found.timing_dependent += varying_lines
    may_vary = bool(varying_lines) or any(record.has_retries for record in group)
    repeats = _repeats_for(found, result, may_vary)
    # A simulated run would give the same values again.
    due = [
        record
        for record in group
        if len(record.candidate) < repeats and not record.run.is_simulated
    ]
    if due and is_default and group[0].script_lines.base and gate.kind == "exact":
        # One size is enough to show which lines vary, and each run of a script is slow.
        failed = [
            one for one in group if _judge_once(found, gate, metric, [one])[0].verdict == "fail"
        ]
        smallest = min(failed, key=attrgetter("run.spec.nranks"), default=None)
        due = [record for record in due if record is smallest]
    if due and not any(record.has_stopped for record in group):
        if not found.evidence.is_out_of_time:
            return Comparison(result, due)
        note = "The deadline left no time for the repeats that would rule out noise."
        return Comparison(replace(result, note=note, location=None), [], "measured")
    if result.verdict != "fail":
        return Comparison(result, [])

    # The value is above its bound. For the default gates, its kind says which rule applies.
    run = next(record.run for record in group if record.run.spec.nranks == result.nranks)
    result = replace(result, command=run.command())
    if is_default and metric == UNSEEN_WORK:
        return Comparison(result, [], "unseen-work")
    may_be_harmless = is_default and _may_be_harmless(found.spec, gate, series, group[-1])
    return Comparison(result, [], "constant-rise" if may_be_harmless else None)


def cannot_vary(found: Findings, result: GateResult) -> bool:
    """Return whether a result is about a count to which no retry and no polling adds."""
    if result.metric == "script.gpu_bytes":
        # Batches of random sizes can move the peak, so the change itself must have raised it.
        change = found.evidence.change
        return change is not None and result.location in change.lines
    return result.metric in ("script.overflows", "script.groups")


def _repeats_for(found: Findings, result: GateResult, may_vary: bool) -> int:
    """Return how often the runs must have been made for a result to stand."""
    spec = found.spec
    if result.verdict == "pass" or cannot_vary(found, result):
        return 0
    if may_vary and is_count(result.metric):
        return TIMING_REPEATS
    if result.verdict == "inconclusive":
        return 0 if is_count(result.metric) and result.kind != "time" else spec.repeat
    if result.rule == "measured" or (spec.has_default_gates and is_far_above_bound(result)):
        return 0
    return 1 + RETRIES


def _judge_once(
    found: Findings, gate: Gate, metric: str, group: Sequence[RunRecord]
) -> tuple[GateResult, MetricSeries, list[str]]:
    """Return the result so far, its values, and the lines that vary and were left out."""
    by_size = {record.run.spec.nranks: record for record in group}
    calls = {n: record.calls for n, record in by_size.items() if record.calls.candidate}
    lines = {
        n: record.script_lines for n, record in by_size.items() if record.script_lines.candidate
    }
    series, counted_lines, left_out = remove_varying_lines(_values(found, metric, group), lines)
    # The slack allows each rank a few calls of its own, but not those that one rank used to make.
    has_slack = found.spec.has_default_gates and metric == "storage.calls" and lines
    if has_slack and (spread := keep_spread_calls(series, counted_lines)) is not None:
        gate, (series, counted_lines, _) = replace(gate, slack=0.0, per_rank=False), spread
    if calls and not all(record.run.is_simulated for record in group):
        series, calls, left_out = remove_timing(gate, series, calls)
    if group[0].is_at_target and gate.kind == "time":
        result = replace(judge(_for_few_runs(gate, metric, group[0]), series), kind="time")
    else:
        result = judge(gate, series, found.spec.has_default_gates and gate.slack > 0)
    if result.verdict == "fail" and lines:
        result = blame_script_line(gate, result, counted_lines)
    elif result.verdict == "fail" and calls:
        result = blame_line(gate, result, calls)
    elif result.verdict == "fail" and all(record.sends.candidate for record in group):
        result = blame_line(gate, result, {n: record.sends for n, record in by_size.items()})
    if group[0].is_at_target:
        result = replace(result, name=f"{result.name}, at the target")
    return result, series, left_out


def is_much_faster(base_s: float | None, candidate_s: float | None) -> bool:
    """Return whether a change saves so much time that more of some work does not matter."""
    return base_s is not None and candidate_s is not None and base_s > _MUCH_FASTER * candidate_s


def _may_be_harmless(spec: CheckSpec, gate: Gate, series: MetricSeries, largest: RunRecord) -> bool:
    """Return whether a failed gate shows work that has risen by the same amount for each rank at
    every size, or that is the price of a much faster job.
    """
    metric, run = series.metric, largest.run.spec
    if metric.rpartition(".")[2] in COUNTS:
        is_sum = run.real != "one"
    elif metric == "total_s" and gate.kind == "projection":
        # A server works for one rank after another. An AllGather's time is what it is judged by.
        is_sum = run.allgather in (None, NO_ALLGATHER)
    elif metric in _OF_ONE_RANK:
        is_sum = False
    else:
        return False
    if largest.run.is_simulated and largest.base and metric != "total_s":
        base_s, candidate_s = (
            largest.base[0]["total_s"].value,
            largest.candidate[0]["total_s"].value,
        )
        if spec.runs_target and is_much_faster(base_s, candidate_s):
            return True
        # Below the target, the slack of the sampled times could hide any rise. This one is exact.
        if not spec.runs_target and candidate_s > _NOTICEABLE * base_s:
            return False
    if gate.kind == "law" or len(series.sizes) < 2:
        return False
    first, *later = (
        (min(values.candidate) - min(values.base, default=0.0)) / (nranks if is_sum else 1)
        for nranks, values in sorted(series.sizes.items())
    )
    return max(later) <= MAX_CONSTANT_FACTOR * first


def _metrics_and_series(
    found: Findings, gate: Gate, all_records: Sequence[RunRecord]
) -> Iterator[tuple[str, list[RunRecord]]]:
    """Yield each metric that the gate's patterns match, with each series that has it. Raises
    UsageError if they match none.
    """
    # `record.candidate` has the metrics of each successful repeat, so failed runs drop out.
    records = [record for record in select_runs(gate, all_records) if record.candidate]
    available = [name for record in records for repeat in record.candidate for name in repeat]
    matching = [
        name for pattern in gate.metrics for name in available if fnmatchcase(name, pattern)
    ]
    required = _required_metrics(gate, records) if matching else gate.metrics
    # The default gates have no typo, but a changed library may lack some of their metrics.
    for pattern in () if found.spec.has_default_gates else required:
        if available and not any(fnmatchcase(name, pattern) for name in matching):
            suggestion = suggest_name(pattern, dict.fromkeys(available))
            raise UsageError(f"no run has a metric {quoted(pattern)}: {suggestion}")
    for group in by_series(records).values():
        # Growth cannot be fitted to so few sizes. Another series has enough, or the check file
        # would have been rejected.
        if gate.kind == "law" and len(group) < MIN_SIZES:
            continue
        _note_lost_metrics(found, gate, group)
        for metric in dict.fromkeys(matching):
            if not any(metric in record.candidate[0] for record in group):
                continue  # only other series have this metric
            if gate.needs_base and not _has_base(found, gate, metric, group):
                found.left_out += 1  # there is nothing to compare with
            else:
                yield metric, group


def _has_base(found: Findings, gate: Gate, metric: str, group: Sequence[RunRecord]) -> bool:
    """Return whether the base has a value of this metric for a series of runs. If it does not,
    the metric is noted for the warnings.
    """
    if any(record.base_failure for record in group):
        return False  # these runs get a warning of their own
    baseline = found.evidence.baseline
    if baseline is not None and (why := why_outdated(baseline, group[0], metric)):
        found.gaps.append(("outdated-baseline", why))
        return False
    if _counts_as_zero(found, metric, group) or all(metric in record.base[0] for record in group):
        return True
    # A stored baseline's measured values were dropped on purpose unless --force was given.
    needs_force = gate.kind == "time" and baseline is not None and not found.evidence.force
    skipped = found.unpaired_metrics if needs_force else found.missing_in_base
    skipped.append(f"{metric} of {group[0].series}")
    return False


def _counts_as_zero(found: Findings, metric: str, group: Sequence[RunRecord]) -> bool:
    """Return whether a side that lacks this metric has done none of that work. A baseline holds
    only the metrics that it was made for, so the absence of any other proves nothing.
    """
    # Real ranks always send messages, so there a missing count means that it is unknown.
    if group[0].run.spec.real == "all" and metric.rpartition(".")[2] in COUNTS:
        return False
    return is_zero_if_absent(metric) and (
        found.evidence.baseline is None
        or any(fnmatchcase(metric, pattern) for pattern in found.evidence.baseline.compared)
    )


def _values(found: Findings, metric: str, group: Sequence[RunRecord]) -> MetricSeries:
    """Return the base's and the candidate's values of a metric so far, by number of ranks."""
    # For example, a base that has no store has made 0 requests to one.
    absent_is_zero = _counts_as_zero(found, metric, group)
    sizes, unit = {}, ""
    for record in group:
        candidate = [repeat[metric] for repeat in record.candidate if metric in repeat]
        if candidate:
            base = [
                repeat[metric].value if metric in repeat else 0.0
                for repeat in record.base
                if metric in repeat or absent_is_zero
            ]
            sizes[record.run.spec.nranks] = Values(base, [sample.value for sample in candidate])
            unit = candidate[0].unit
    # A base tree runs at the same time as the candidate; a stored baseline did not.
    in_pairs = found.evidence.change is not None
    return MetricSeries(metric, unit, name=group[0].series, sizes=sizes, in_pairs=in_pairs)


def _note_lost_metrics(found: Findings, gate: Gate, group: Sequence[RunRecord]) -> None:
    for metric in gate.metrics:
        is_lost = any(
            record.base and metric in record.base[0] and metric not in record.candidate[0]
            for record in group
        )
        if is_lost and not _counts_as_zero(found, metric, group):
            reason = f"The base has {metric} of {group[0].series}, but the candidate does not."
            found.gaps.append(("less-checked", reason))


def _for_few_runs(gate: Gate, metric: str, record: RunRecord) -> Gate:
    """Return a time gate as one on the lowest values. A simulated time may also rise by the noise
    of the measured CPU time that it includes.
    """
    noise_s = 0.0
    if metric in ("total_s", "formation_s"):
        base = record.base[0]
        noise_s = _CPU_NOISE * sum(base[cpu].value for cpu in _CPU_IN_SIMULATED_TIME if cpu in base)
    return replace(gate, kind="exact", slack=gate.slack + noise_s)


def _required_metrics(gate: Gate, records: Sequence[RunRecord]) -> list[str]:
    """Return those of a gate's metrics that some run must have, or the gate would pass untested.
    The others may be those of a server or a phase that only some algorithms have.
    """
    if not any(record.run.workload.uses_workers for record in records):
        return [name for name in gate.metrics if not is_common_metric(name)]
    return [name for name in gate.metrics if name.startswith(LIBRARY_METRIC_PREFIX)]
