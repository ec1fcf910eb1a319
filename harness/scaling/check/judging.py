"""Judges the gates on a check's runs, and repeats the runs whose gates are not clear yet.

Counted and simulated values have no noise, except that a retry adds to a count now and then. So if
a gate on counts fails, its runs are repeated, and the lowest value counts. The runs of time gates
are repeated until their confidence intervals decide. The runs of the target take too long for that,
so their times are judged like counts.
"""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from operator import attrgetter

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.metrics import COUNTS, is_common_metric, is_count, is_zero_if_absent
from emucoll.harness.scaling.check.constant_rises import is_constant_rise
from emucoll.harness.scaling.check.failures import reject_impossible_runs
from emucoll.harness.scaling.check.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.programs import blame_line, remove_timing
from emucoll.harness.scaling.check.records import RunRecord, by_series
from emucoll.harness.scaling.check.run_maker import RunMaker
from emucoll.harness.scaling.check.schema import UNSEEN_WORK, Baseline, GateResult
from emucoll.harness.scaling.check.scripts import blame_script_line, remove_varying_lines
from emucoll.harness.scaling.check.spec import CheckSpec, Gate
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workload import LIBRARY_METRIC_PREFIX

RETRIES = 2
"""How often runs are repeated when a gate on values without noise fails."""
TIMING_REPEATS = 6
"""How often a program whose counts depend on timing is run, before a count is held to be steady."""
_CERTAIN_FACTOR = 3.0
"""Neither a retry nor the machine's load takes a value to this multiple of its bound."""
_CPU_NOISE = 0.5
"""The share by which the same work may take longer in one minute than in the next."""
_MEMORY_OF_SCRIPTS = ("script.peak_rss_bytes", "job.typical_rss_bytes")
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


class Judge:
    """Judges gates, and keeps what it had to leave out."""

    def __init__(
        self, spec: CheckSpec, runs: RunMaker, baseline: Baseline | None, force: bool
    ) -> None:
        self._spec, self._runs, self._baseline, self._force = spec, runs, baseline, force
        self.unpaired_metrics: list[str] = []
        """The measured metrics that are not compared, since a baseline's values would mislead."""
        self.missing_in_base: list[str] = []
        self.missing_in_candidate: list[str] = []
        self.timing_dependent: dict[str, None] = {}
        """The operations and lines of programs whose counts are left out, in whole or in part."""
        self.left_out = 0
        """The number of comparisons that were left out because the base lacks their metric."""
        self.has_compared = False
        self.constant_rises: list[GateResult] = []
        """The failed gates that the time at the target may yet excuse."""
        self.deferred: list[tuple[Gate, str, list[RunRecord]]] = []
        self.is_settled = False
        """True once a check without a file has failed for certain, so that no run is repeated."""

    def judge_all(
        self, gates: Sequence[Gate], records: Sequence[RunRecord], may_defer: bool = False
    ) -> list[GateResult]:
        """Return the results of these gates. Once the check is settled, those that would need
        repeats are left out. With `may_defer`, repeats that will probably only confirm a pass are
        kept for `judge_deferred`.
        """
        self.is_settled |= self.has_certain_failure(gates, records)
        results = []
        for gate in gates:
            for metric, group in self._comparisons(gate, records):
                self.has_compared |= gate.needs_base
                if may_defer and _seems_to_pass(self._judge_once(gate, metric, group)[0]):
                    self.deferred.append((gate, metric, group))
                else:
                    results.append(self._judge_until_clear(gate, metric, group))
        return list(filter(None, results))

    def has_certain_failure(self, gates: Sequence[Gate], records: Sequence[RunRecord]) -> bool:
        """Return whether a script or a library's bootstrap has failed a default gate so clearly
        that neither a repeat nor a larger size could change the verdict.
        """
        # A bootstrap whose traffic grows too fast would use up the deadline of each larger run.
        bootstraps = (record for record in records if record.run.spec.real == "bootstrap")
        for group in by_series(bootstraps).values():
            on_counts = [
                gate for gate in gates if gate.kind == "exact" and select_runs(gate, group)
            ]
            is_complete = all(record.base and record.candidate for record in group)
            if is_complete and self._fails_for_certain(on_counts, group, group):
                return True
        scripts = [record for record in records if record.script_lines.base]
        return self._fails_for_certain(gates, records, scripts)

    def _fails_for_certain(
        self, gates: Sequence[Gate], records: Sequence[RunRecord], compared: Sequence[RunRecord]
    ) -> bool:
        """`compared` are those of the records that both sides have finished so far."""
        # It takes two sizes to tell growth from a constant, which the target may excuse.
        if not self._spec.has_default_gates or len(compared) < min(2, len(records)) or not compared:
            return False
        if any(record.has_retries or record.base_failure for record in records):
            return False
        known = compared[0].base[0].keys() & compared[0].candidate[0].keys() - {UNSEEN_WORK}
        for gate in gates:
            if gate.kind == "time" and len(compared) < len(records):
                continue  # only the largest size counts, at which a slower start may pay off
            for metric in known.intersection(gate.metrics):
                result, series, _ = self._judge_once(gate, metric, compared)
                is_certain = result.verdict == "fail" and _is_beyond_noise(result)
                if is_certain and not is_constant_rise(gate, series, compared[0].run.spec):
                    return True
        return False

    def judge_deferred(self, has_passed_target: bool) -> list[GateResult]:
        """Return the results of the gates that `judge_all` has deferred. If the times at the target
        have passed, a gate with a slack for its noise needs no repeats while it is far from its
        bound. Neither does a script's, whose paired runs differ by far less than half of that gap.
        """
        results: list[GateResult | None] = []
        for gate, metric, group in self.deferred:
            first = self._judge_once(gate, metric, group)[0]
            is_one_enough = has_passed_target or bool(group[0].script_lines.base)
            if is_one_enough and gate.slack and _uses_half_at_most(first):
                results.append(replace(first, verdict="pass", note=None))
            else:
                results.append(self._judge_until_clear(gate, metric, group))
        return list(filter(None, results))

    def judge_without_repeats(self, gates: Sequence[Gate], record: RunRecord) -> list[GateResult]:
        """Return the results for a run whose base has all of the candidate's metrics."""
        return [
            self._judge_once(gate, metric, [record])[0]
            for gate in gates
            if select_runs(gate, [record])
            for metric in record.candidate[0]
            if any(fnmatchcase(metric, pattern) for pattern in gate.metrics)
        ]

    def _comparisons(
        self, gate: Gate, all_records: Sequence[RunRecord]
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
        for pattern in () if self._spec.has_default_gates else required:
            if available and not any(fnmatchcase(name, pattern) for name in matching):
                suggestion = suggest_name(pattern, dict.fromkeys(available))
                raise UsageError(f"no run has a metric {quoted(pattern)}: {suggestion}")
        for group in by_series(records).values():
            # Growth cannot be fitted to so few sizes. Another series has enough, or the check file
            # would have been rejected.
            if gate.kind == "law" and len(group) < MIN_SIZES:
                continue
            self._note_lost_metrics(gate, group)
            for metric in dict.fromkeys(matching):
                if not any(metric in record.candidate[0] for record in group):
                    continue  # only other series have this metric
                if gate.needs_base and not self._has_base(gate, metric, group):
                    self.left_out += 1  # there is nothing to compare with
                else:
                    yield metric, group

    def _note_lost_metrics(self, gate: Gate, group: Sequence[RunRecord]) -> None:
        for metric in gate.metrics:
            is_lost = any(
                record.base and metric in record.base[0] and metric not in record.candidate[0]
                for record in group
            )
            name = f"{metric} of {group[0].series}"
            is_new = is_lost and name not in self.missing_in_candidate
            if is_new and not self._counts_as_zero(metric, group):
                self.missing_in_candidate.append(name)

    def _has_base(self, gate: Gate, metric: str, group: Sequence[RunRecord]) -> bool:
        """Return whether the base has a value of this metric for a series of runs. If it does not,
        the metric is noted for the warnings.
        """
        if any(record.base_failure for record in group):
            return False  # these runs get a warning of their own
        if self._counts_as_zero(metric, group) or all(metric in record.base[0] for record in group):
            return True
        # A stored baseline's measured values were dropped on purpose unless --force was given.
        needs_force = gate.kind == "time" and self._baseline is not None and not self._force
        skipped = self.unpaired_metrics if needs_force else self.missing_in_base
        skipped.append(f"{metric} of {group[0].series}")
        return False

    def _counts_as_zero(self, metric: str, group: Sequence[RunRecord]) -> bool:
        """Return whether a side that lacks this metric has done none of that work. A baseline holds
        only the metrics that it was made for, so the absence of any other proves nothing.
        """
        # Real ranks always send messages, so there a missing count means that it is unknown.
        if group[0].run.spec.real == "all" and metric.rpartition(".")[2] in COUNTS:
            return False
        return is_zero_if_absent(metric) and (
            self._baseline is None
            or any(fnmatchcase(metric, pattern) for pattern in self._baseline.compared)
        )

    def _judge_until_clear(
        self, gate: Gate, metric: str, group: Sequence[RunRecord]
    ) -> GateResult | None:
        """Judge one metric over a series of runs, and repeat the runs while that may change the
        verdict. Return None if that is no longer worth its time.
        """
        # A simulated run would give the same values again.
        measured = [record for record in group if not record.run.is_simulated]
        is_default = self._spec.has_default_gates
        while True:
            result, series, left_out = self._judge_once(gate, metric, group)
            may_vary = bool(left_out) or any(record.has_retries for record in group)
            limit = self._repeats_for(result, may_vary, group[0].is_at_target)
            due = [record for record in measured if len(record.candidate) < limit]
            if is_default and group[0].script_lines.base and gate.kind == "exact":
                # One size is enough to show which lines vary, and each run of a script is slow.
                due = [
                    record for record in due if record is self._first_failed(gate, metric, group)
                ]
            if due and self.is_settled:
                return None
            if not due or any(record.has_stopped for record in group):
                break
            if self._runs.is_out_of_time():
                note = "The deadline left no time for the repeats that would rule out noise."
                result = replace(result, verdict="inconclusive", note=note, location=None)
                break
            for record in due:
                self._runs.run_once(record)
            if not group[0].is_at_target:
                # A base that fails only now would leave the last repeat without its pair.
                reject_impossible_runs(self._runs.records, self._runs.side_by_side.trees[0])
        self.timing_dependent |= dict.fromkeys(left_out)
        if result.verdict != "fail":
            return result
        failed = next(record for record in group if record.run.spec.nranks == result.nranks)
        result = replace(result, command=failed.run.command())
        if is_default and metric == UNSEEN_WORK:
            note = (
                f"emucoll cannot see what the programs cost that ranks start. {result.note or ''}"
            )
            return replace(result, verdict="inconclusive", note=note)
        if is_default and is_constant_rise(gate, series, failed.run.spec):
            self.constant_rises.append(result)
        else:
            self.is_settled |= is_default
        return result

    def _first_failed(
        self, gate: Gate, metric: str, group: Sequence[RunRecord]
    ) -> RunRecord | None:
        """Return the smallest run that fails a gate by itself."""
        for record in sorted(group, key=attrgetter("run.spec.nranks")):
            if self._judge_once(gate, metric, [record])[0].verdict == "fail":
                return record
        return None

    def _repeats_for(self, result: GateResult, may_vary: bool, is_at_target: bool) -> int:
        """Return how often the runs must have been made for a result to stand."""
        if result.verdict == "pass" or result.metric == "script.overflows":  # no retry adds one
            return 0
        if may_vary and is_count(result.metric):
            return TIMING_REPEATS
        if result.verdict == "inconclusive":
            return 0 if is_count(result.metric) and result.kind != "time" else self._spec.repeat
        if result.kind == "time" and not is_at_target:
            return 0
        return 0 if _is_beyond_noise(result) and self._spec.has_default_gates else 1 + RETRIES

    def _judge_once(
        self, gate: Gate, metric: str, group: Sequence[RunRecord]
    ) -> tuple[GateResult, MetricSeries, list[str]]:
        """Return the result so far, its values, and the lines that vary and were left out."""
        calls = {record.run.spec.nranks: record.calls for record in group if record.calls.candidate}
        lines = {
            record.run.spec.nranks: record.script_lines
            for record in group
            if record.script_lines.candidate
        }
        series, counted_lines, left_out = remove_varying_lines(self._values(metric, group), lines)
        if calls and not all(record.run.is_simulated for record in group):
            series, calls, left_out = remove_timing(gate, series, calls)
        if group[0].is_at_target and gate.kind == "time":
            result = replace(judge(_for_few_runs(gate, metric, group[0]), series), kind="time")
        else:
            result = judge(gate, series)
            is_open = gate.kind == "time" and result.verdict == "inconclusive"
            if is_open and lines and self._spec.has_default_gates and _is_beyond_noise(result):
                result = replace(result, verdict="fail", note=None)
        if result.verdict == "fail" and lines:
            result = blame_script_line(gate, result, counted_lines)
        elif result.verdict == "fail" and calls:
            result = blame_line(gate, result, calls)
        if group[0].is_at_target:
            result = replace(result, name=f"{result.name}, at the target")
        return result, series, left_out

    def _values(self, metric: str, group: Sequence[RunRecord]) -> MetricSeries:
        """Return the base's and the candidate's values of a metric so far, by number of ranks."""
        # For example, a base that has no store has made 0 requests to one.
        absent_is_zero = self._counts_as_zero(metric, group)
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
        in_pairs = self._runs.base is not None
        return MetricSeries(metric, unit, name=group[0].series, sizes=sizes, in_pairs=in_pairs)


def _is_beyond_noise(result: GateResult) -> bool:
    """Return whether a value exceeds its bound so far that a single run proves it."""
    if not isinstance(result.bound, float) or result.candidate is None:
        return False
    if result.metric == "job.same_path_changes":
        return False  # a race for a lock file decides whether it counts for all ranks or for none
    # Most of a rank's memory is PyTorch itself, which does not vary with the machine's load.
    steady = (result.base or 0.0) if result.metric in _MEMORY_OF_SCRIPTS else 0.0
    return result.candidate - steady > _CERTAIN_FACTOR * (result.bound - steady) > 0


def _seems_to_pass(result: GateResult) -> bool:
    """Return whether a time gate is within its bound, but lacks the repeats that would prove it."""
    is_open = result.kind == "time" and result.verdict == "inconclusive"
    return is_open and (result.candidate or 0.0) <= float(result.bound or 0.0)


def _uses_half_at_most(result: GateResult) -> bool:
    """Return whether the candidate is no nearer to a gate's bound than to the base."""
    return 2 * (result.candidate or 0.0) <= (result.base or 0.0) + float(result.bound or 0.0)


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
