"""Makes every run of a check once in both trees (base and candidate), repeats those whose gates
are not clear yet, and judges the gates.

Base and candidate run at the same time. Counted and simulated values have no noise, except that a
retry adds to a count now and then. So if a gate on counts fails, its runs are repeated, and the
lowest value counts. The runs of time gates are repeated until their confidence intervals decide.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partial
from operator import attrgetter

import msgspec

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.environment import environment_differences, read_environment
from emucoll.harness.results.metrics import (
    COUNTS,
    is_common_metric,
    is_count,
    is_zero_if_absent,
)
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.script import CHECKPOINT_CHANGED, FILES_CHANGED
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.at_target import (
    Profiles,
    blame_cause,
    judge_profiles,
    profile_arguments,
    why_unusable,
)
from emucoll.harness.scaling.check.baselines import has_corrected_plan, load_as_base
from emucoll.harness.scaling.check.builds import BuildFailed
from emucoll.harness.scaling.check.failures import (
    failed_build,
    files_missing_in_base,
    interrupted,
    judge_limits,
    judge_no_run_failed,
    nothing_compared,
    out_of_time,
    reject_impossible_runs,
)
from emucoll.harness.scaling.check.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.libraries import Libraries
from emucoll.harness.scaling.check.programs import blame_line, remove_timing
from emucoll.harness.scaling.check.records import RunRecord, by_series, name_runs
from emucoll.harness.scaling.check.schema import (
    Baseline,
    CheckVerdict,
    GateResult,
    LoadedFiles,
)
from emucoll.harness.scaling.check.script_sources import check_same_stop, have_same_files
from emucoll.harness.scaling.check.scripts import blame_script_line, remove_varying_lines
from emucoll.harness.scaling.check.spec import CheckSpec, Gate
from emucoll.harness.scaling.check.target_runs import describe_unseen
from emucoll.harness.scaling.check.unchecked import describe_unchecked
from emucoll.harness.scaling.check.worktrees import (
    SideBySide,
    Tree,
    count_changed_files,
)
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.size_runs import describe_failure, failed_run
from emucoll.harness.scaling.profile.target_flame_graph import difference_svg
from emucoll.harness.scaling.profile.workloads import PROFILERS
from emucoll.harness.spec.options.remarks import remark
from emucoll.harness.spec.series import explain_real_switch
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workload import LIBRARY_METRIC_PREFIX
from emucoll.plans.revisions import CORRECTIONS

RETRIES = 2
"""How often runs are repeated when a gate on values without noise fails."""
TIMING_REPEATS = 6
"""How often a program whose counts depend on timing is run, before a count is held to be steady."""
_TYPICAL_REPEATS = 5
"""About how often the runs of a time gate are repeated. Only the progress depends on it."""
_RUNS_BEFORE_PROFILES = 0.15
"""About the share of a check's time that its runs take, if profiles follow. It is for the progress.
"""

Progress = Callable[[str, float], None]
"""A function that is called with the name of the current run and the share of the check that is
done.
"""


class Checker:
    """The state of one check: makes its runs, collects their results and judges the gates."""

    def __init__(
        self,
        spec: CheckSpec,
        side_by_side: SideBySide,
        progress: Progress,
        baseline: Baseline | None = None,
        force: bool = False,
    ) -> None:
        """Prepare the check; no run is started yet. The last tree of `side_by_side` is the
        candidate, and the one before it, if any, the base. A stored `baseline` takes the place of a
        base tree; its measured values, and not only its counts, are compared if `force` is set.
        """
        self._spec = spec
        self._side_by_side = side_by_side
        *bases, self._candidate = side_by_side.trees
        self._base = bases[0] if bases else None
        self._baseline = baseline
        self._force = force
        self._progress = progress
        self._runs_made = 0
        self._share_done = 0.0
        has_profiles = spec.profile is not None and self._base is not None
        has_profiles &= any(run.can_be_profiled for run in spec.runs)
        self._share_of_runs = _RUNS_BEFORE_PROFILES if has_profiles else 1.0
        self._last_start_at = math.inf
        self._unmade: list[RunRecord] = []
        """The runs for which the deadline has left no time."""
        self.libraries = Libraries(spec.runs, side_by_side.trees)
        self.records = [
            RunRecord(run, name) for run, name in zip(spec.runs, name_runs(spec), strict=True)
        ]
        time_gates = [gate for gate in spec.gates if gate.kind == "time"]
        self.timed_records = [record for gate in time_gates for record in self._select_runs(gate)]
        """The runs that time gates repeat, once for each gate."""
        self._unpaired_metrics: list[str] = []
        """The measured metrics that are not compared, since a baseline's values would mislead."""
        self._missing_in_base: list[str] = []
        """The metrics that the base does not have."""
        self._timing_dependent: dict[str, None] = {}
        """The operations and lines of programs whose counts are left out, in whole or in part."""
        self.left_out = 0
        """The number of comparisons that were left out because the base lacks their metric."""
        self._skipped: list[str] = []
        """Why runs, or the gates on a program's profile, were left out."""
        self._about_files: dict[str, RunWarning] = {}
        self.difference_svg: str | None = None
        self.target_run = SizeRun(n=DEFAULT_TARGET, outcome="not-tried")
        self.base_target_run: SizeRun | None = None
        if baseline is not None:
            load_as_base(baseline, spec, self.records, force)

    # -- running

    def run_once(self, *records: RunRecord) -> None:
        """Make these runs once more in both trees, all at the same time, and record the results.
        The tree that starts first alternates.
        """
        # How many repeats will be needed is not known yet, so the progress stays below 100 %.
        estimated_runs = len(self.records) + _TYPICAL_REPEATS * len(self.timed_records)
        self._share_done = self._share_of_runs * min(0.99, self._runs_made / estimated_runs)
        self._progress(records[0].series, self._share_done)
        self._runs_made += len(records)
        commands = [record.run.arguments for record in records]
        repeats_so_far = len(records[0].candidate)
        results = self._side_by_side.run_in_all_trees(commands, reverse=repeats_so_far % 2 == 1)
        for record, by_tree in zip(records, results, strict=True):
            for tree, result in by_tree.items():
                self.libraries.verify(tree, record.run, result)
                for warning in result.warnings:
                    # It must reach the user even if the check ends early.
                    if warning.code == CHECKPOINT_CHANGED:
                        remark(warning.text, warning.code)
                        self._about_files[warning.text] = warning
                    elif warning.code == FILES_CHANGED and tree is self._candidate:
                        self._about_files[warning.code] = warning
            base = None if self._base is None else by_tree[self._base]
            if base is not None:
                folders = [tree.folder for tree in self._side_by_side.trees]
                check_same_stop(base, by_tree[self._candidate], folders)
            record.add(base, by_tree[self._candidate])

    def evaluate_gates(self) -> list[GateResult]:
        """Build the libraries, make all runs, and return the results of all gates. Raises
        UsageError for a base that does not build, and for a run that cannot be made.
        """
        # The candidate comes first: its author should not wait for the base to learn of a typo.
        try:
            self.libraries.prepare(self._candidate, self._progress)
        except BuildFailed as failure:
            return [failed_build(failure)]
        if self._base is not None:
            self.libraries.prepare(self._base, self._progress)
        if self._spec.last_start_s is not None:
            self._last_start_at = time.monotonic() + self._spec.last_start_s
        simulated = [record for record in self.records if record.run.is_simulated]
        # Simulated values have no noise, so several runs may share the machine.
        batch_size = max(1, read_environment(LOOP).cores // len(self._side_by_side.trees))
        for start in range(0, len(simulated), batch_size):
            self.run_once(*simulated[start : start + batch_size])
        # Measured runs would disturb each other, so they are made one at a time.
        for record in list(self.records):
            if record.run.is_simulated or record not in self.records:
                continue
            if self._runs_made and self._is_out_of_time():
                self.records.remove(record)
                self._unmade.append(record)
                continue
            self.run_once(record)
            self._skip_if_not_impersonated(record)
            self._skip_larger_if_stopped(record)
        self._note_runs_of_target()
        self._skip_refused_sizes()
        reject_impossible_runs(self.records, self._side_by_side.trees[0])
        judged = [(gate, result) for gate in self._spec.gates for result in self._judge(gate)]
        # Judging has repeated some runs, and a repeat may have failed.
        results = [judge_no_run_failed(self.records), *(result for _, result in judged)]
        results += [out_of_time(self._unmade)] if self._unmade else judge_limits(self.records)
        try:
            results = self._with_gates_at_target(results)
        except KeyboardInterrupt:  # they take most of the time, and the other gates are complete
            results.append(interrupted())
        # New runs beside old ones may go without a base. But a base that can make none of the runs,
        # as after a module was renamed, would let any regression through.
        lacks_runs = any(record.base_failure for record in self.records)
        has_compared = any(gate.needs_base for gate, _ in judged)
        if self.left_out and not has_compared and (lacks_runs or not judged):
            results.append(nothing_compared())
        return results

    def _is_out_of_time(self) -> bool:
        return time.monotonic() > self._last_start_at

    def _note_runs_of_target(self) -> None:
        """Keep how the runs ended that have the target's size by themselves."""
        for record in self.records:
            if record.run.spec.nranks == DEFAULT_TARGET:
                self.target_run = _size_run(record.failure or record.undecided)
                if self._base is not None:
                    self.base_target_run = _size_run(record.refusal)

    def _skip_refused_sizes(self) -> None:
        """Drop the uneven sizes at which the base fails although it works at others. Some
        algorithms need a power of two, and some jobs need whole hosts.
        """
        working = {record.run.spec.label for record in self.records if record.base}
        for record in list(self.records):
            if record.refusal is not None and record.run.spec.label in working:
                self.records.remove(record)
                who = "Both revisions fail" if record.has_stopped else "The base fails"
                assert record.refusal.error is not None
                self._skipped.append(
                    f"{who} with {record.run.spec.nranks:,} ranks, so that size was not compared. "
                    f"{describe_failure(record.refusal.error)}"
                )

    def _skip_if_not_impersonated(self, record: RunRecord) -> None:
        """Drop a default run that `--real one` refuses, and the later runs of its series. That is a
        limit of emucoll, and the runs in the other modes can still judge the change.
        """
        failure = record.failure or record.base_failure
        error = failure.error if failure and self._spec.has_default_gates else None
        if error is None or error.code != ErrorCode.CANNOT_IMPERSONATE:
            return
        self._drop_series(self.records[self.records.index(record) :], record.series)
        side = "candidate" if record.failure else "base"
        self._skipped.append(
            f"The runs with --real one were skipped from {record.run.spec.nranks:,} ranks on, "
            f"because emucoll cannot impersonate the other ranks for the {side}: {error.cause}."
        )

    def _skip_larger_if_stopped(self, record: RunRecord) -> None:
        """Drop the larger sizes of a run that has not finished, if each may take long to fail."""
        if not record.run.rules.may_outgrow_machine or not record.has_stopped or record.refusal:
            return
        nranks = record.run.spec.nranks
        larger = [other for other in self.records if other.run.spec.nranks > nranks]
        if self._drop_series(larger, record.series):
            self._skipped.append(f"{record.series} was not run with more than {nranks:,} ranks.")

    def _drop_series(self, records: Sequence[RunRecord], series: str) -> bool:
        """Leave those of `records` that belong to a series out. Return whether there were any."""
        dropped = [record for record in records if record.series == series]
        self.records = [record for record in self.records if record not in dropped]
        return bool(dropped)

    def describe_unchecked(self, gates: Sequence[GateResult]) -> list[str]:
        """Return what the runs that were made, and these judged gates, could not have noticed."""
        made = msgspec.structs.replace(self._spec, runs=tuple(each.run for each in self.records))
        texts = [*self._skipped, *describe_unchecked(made, gates)]
        for rules in dict.fromkeys(run.rules for run in made.runs):
            records = [record for record in self.records if record.run.rules == rules]
            results = [record.latest for record in records if record.latest is not None]
            texts += rules.unchecked([record.run.spec for record in records], results)
        return texts

    def _with_gates_at_target(self, results: list[GateResult]) -> list[GateResult]:
        """Profile the user's code in both revisions, and add the gates on the profiles."""
        if (gates := self._spec.profile) is None:
            return results
        if self._base is None:
            self._skipped.append("Your code was not profiled, because that needs --base.")
            return results
        commands = {
            tuple(profile_arguments(record.run, gates, self._spec.max_np)): record.series
            for record in reversed(self.records)
            if record.run.can_be_profiled and not (record.failure or record.base_failure)
        }
        for index, (command, series) in enumerate(reversed(commands.items())):
            on_progress = partial(self._report_profile, series, index, len(commands))
            self._progress(f"{series}, profiling both revisions", self._share_done)
            results_by_tree = self._side_by_side.profile_in_all_trees(command, on_progress)
            profiles = Profiles(series, *results_by_tree)
            if gates == "all":
                self._note_profiles(profiles)
            if (reason := why_unusable(profiles)) is not None:
                self._skipped.append(f"The gates at the target skipped {series}, because {reason}.")
                continue
            self.difference_svg = self.difference_svg or difference_svg(*profiles[1:])
            results = [blame_cause(result, profiles) for result in results]
            results += judge_profiles(profiles, gates)
        return results

    def _report_profile(
        self, series: str, index: int, count: int, tree: Tree, stage: str, share: float
    ) -> None:
        """Show the progress of one of `count` pairs of profiles."""
        share_of_profiles = (index + share) / count
        share_done = self._share_of_runs + (1 - self._share_of_runs) * share_of_profiles
        self._share_done = max(self._share_done, min(0.99, share_done))
        side = "candidate" if tree is self._candidate else "base"
        self._progress(f"{series}, {side}: {stage}", self._share_done)

    def _note_profiles(self, profiles: Profiles) -> None:
        """Keep what two profiles have not seen, and their runs of the target. Of several series,
        one whose run has not finished stands for all.
        """
        _, base, candidate = profiles
        if candidate.spec is None or candidate.target_run is None:
            return
        if self.base_target_run is None or self.target_run.outcome == "finished":
            self.target_run = candidate.target_run
            self.base_target_run = base.target_run if self._spec.max_np is None else None
        command = PROFILERS[candidate.spec.workload](candidate).target_command()
        self._skipped += describe_unseen(base, candidate, command)

    # -- judging

    def _select_runs(self, gate: Gate) -> list[RunRecord]:
        """Return the runs that a gate applies to. A projection gate takes only simulated runs, and
        a time gate only the largest measured run of each series.
        """
        # `gate.of` is the name of the runs that the gate is for; None stands for all runs.
        records = [record for record in self.records if gate.of in (None, record.run.name)]
        if gate.kind == "projection":
            return [record for record in records if record.run.is_simulated]
        if gate.kind == "time":
            measured = by_series(
                record for record in records if not (record.run.is_simulated or record.undecided)
            )
            return [max(group, key=attrgetter("run.spec.nranks")) for group in measured.values()]
        return records

    def _judge(self, gate: Gate) -> Iterator[GateResult]:
        """Yield the gate's result for each series (runs that differ only in their number of ranks)
        and each metric that the gate's patterns match. Raises UsageError if they match none.
        """
        # `record.candidate` has the metrics of each successful repeat, so failed runs drop out.
        records = [record for record in self._select_runs(gate) if record.candidate]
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
            for metric in dict.fromkeys(matching):
                if not any(metric in record.candidate[0] for record in group):
                    continue  # only other series have this metric
                if gate.needs_base and not self._has_base(gate, metric, group):
                    self.left_out += 1  # there is nothing to compare with
                else:
                    yield self._judge_until_clear(gate, metric, group)

    def _has_base(self, gate: Gate, metric: str, group: Sequence[RunRecord]) -> bool:
        """Return whether the base has a value of this metric for a series of runs. If it does not,
        the metric is noted for the warnings.
        """
        if any(record.base_failure for record in group):
            return False  # these runs get a warning of their own
        # `record.base` has the base's metrics for each repeat.
        # Real ranks always send messages, so there a missing count means that it is unknown.
        is_zero = self._is_zero_if_absent(metric) and not (
            group[0].run.spec.real == "all" and metric.rpartition(".")[2] in COUNTS
        )
        if is_zero or all(metric in record.base[0] for record in group):
            return True
        # A stored baseline's measured values were dropped on purpose unless --force was given.
        needs_force = gate.kind == "time" and self._baseline is not None and not self._force
        skipped = self._unpaired_metrics if needs_force else self._missing_in_base
        skipped.append(f"{metric} of {group[0].series}")
        return False

    def _is_zero_if_absent(self, metric: str) -> bool:
        """Return whether a base that lacks this metric has done none of that work. A baseline holds
        only the metrics that it was made for, so the absence of any other proves nothing.
        """
        return is_zero_if_absent(metric) and (
            self._baseline is None
            or any(fnmatchcase(metric, pattern) for pattern in self._baseline.compared)
        )

    def _judge_until_clear(self, gate: Gate, metric: str, group: Sequence[RunRecord]) -> GateResult:
        """Judge one metric over a series of runs, and repeat the runs while that may change the
        verdict: for a measured metric while it is inconclusive, and for other gates than time gates
        while they fail, since a retry may have added to a count.
        """
        max_repeats: dict[CheckVerdict, int] = {
            "pass": 0,
            "fail": 0 if gate.kind == "time" else 1 + RETRIES,
            "inconclusive": self._spec.repeat if gate.kind == "time" or not is_count(metric) else 0,
        }
        # A simulated run would give the same values again.
        measured = [record for record in group if not record.run.is_simulated]
        calls = {record.run.spec.nranks: record.calls for record in group if record.calls.candidate}
        lines = {
            record.run.spec.nranks: record.script_lines
            for record in group
            if record.script_lines.candidate
        }
        while True:
            series = self._collect_values(metric, group)
            series, counted_lines, left_out = remove_varying_lines(series, lines)
            counted_calls = calls
            if calls and measured:
                series, counted_calls, left_out = remove_timing(gate, series, calls)
            result = judge(gate, series)
            has_failed = any(record.has_stopped for record in group)
            limit = max_repeats[result.verdict]
            may_vary = left_out or any(record.has_retries for record in group)
            if may_vary and result.verdict != "pass" and is_count(metric):
                limit = max(limit, TIMING_REPEATS)
            due = [record for record in measured if len(record.candidate) < limit]
            if has_failed or not due or self._is_out_of_time():
                self._timing_dependent |= dict.fromkeys(left_out)
                if result.verdict == "fail" and lines:
                    return blame_script_line(gate, result, counted_lines)
                is_to_blame = calls and result.verdict == "fail"
                return blame_line(gate, result, counted_calls) if is_to_blame else result
            for record in due:
                self.run_once(record)
            # A base that fails only now would leave the candidate's last repeat without its pair.
            reject_impossible_runs(self.records, self._side_by_side.trees[0])

    def _collect_values(self, metric: str, group: Sequence[RunRecord]) -> MetricSeries:
        """Return the base's and the candidate's values of a metric so far, by number of ranks."""
        # For example, a base that has no store has made 0 requests to one.
        absent_is_zero = self._is_zero_if_absent(metric)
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
        in_pairs = self._base is not None
        return MetricSeries(metric, unit, name=group[0].series, sizes=sizes, in_pairs=in_pairs)

    def loaded_files(self) -> LoadedFiles:
        """Return the repository's files that the runs of each tree have loaded so far."""
        files = {
            tree: sorted({*imports.files, *self.libraries.files(tree)})
            for tree, imports in self._side_by_side.imports.items()
        }
        base = None if self._base is None else files[self._base]
        return LoadedFiles(base=base, candidate=files[self._candidate])

    def _has_loaded_same_files(self) -> bool:
        loaded, tops = self.loaded_files(), [tree.top for tree in self._side_by_side.trees]
        return (
            all(
                record.run.rules.warns_of_same_files and record.candidate for record in self.records
            )
            and bool(loaded.base)
            and loaded.base == loaded.candidate
            and have_same_files(tops, loaded.candidate)
        )

    def warnings(self) -> list[RunWarning]:
        """Return the warnings about what was checked, and about comparisons that were left out."""
        texts: dict[str, str] = {}  # by the warning's code
        if changed := count_changed_files(self._candidate):
            texts["dirty"] = (
                f"The working tree has uncommitted changes in {pluralize(changed, 'file')}, and "
                "the check includes them."
            )
        # The baseline's machine matters only if --force has its measured values compared.
        baseline_machine = self._baseline.environment if self._baseline and self._force else None
        if differences := environment_differences(baseline_machine, read_environment(LOOP)):
            texts["other-machine"] = (
                f"The baseline was made on a different machine ({', '.join(differences)}). Its "
                "measured values are compared anyway, because of --force."
            )
        if any(has_corrected_plan(self._baseline, run) for run in self._spec.runs):
            texts["corrected-plan"] = (
                "The plan ran as it was when the baseline was made. It has been corrected since: "
                f"{CORRECTIONS}. To use the corrected plan, run "
                f"`emucoll check {self._spec.file} --update`."
            )
        if self._unpaired_metrics:
            texts["needs-base"] = (
                f"These comparisons were skipped: {', '.join(self._unpaired_metrics)}. Measured "
                "values need a base that runs at the same time. Add --base REF, or add --force to "
                "compare them with the baseline anyway."
            )
        if self._timing_dependent:
            texts["timing-dependent"] = (
                f"The counts of {', '.join(self._timing_dependent)} depend on timing, so the gates "
                "leave out retries and calls whose number varies."
            )
            if any(run.workload.supports("charge_cpu") for run in self._spec.runs):
                texts["timing-dependent"] += (
                    ' To gate all calls, use world = "virtual" without charge-cpu, which repeats '
                    "exactly."
                )
        if missing := ", ".join(self._missing_in_base):
            texts["new-metrics"] = (
                f"These metrics were skipped because the base lacks them: {missing}."
            )
        # The check goes on if the base fails a run because it lacks a feature of the candidate.
        if new_runs := [record for record in self.records if record.base_failure is not None]:
            texts["new-runs"] = (
                f"The base lacks code, files or options for {len(new_runs)} of "
                f"{pluralize(len(self.records), 'run')}, so their comparisons were skipped."
            )
            base = self._side_by_side.trees[0]
            if files := {file for new in new_runs for file in files_missing_in_base(new, base)}:
                texts["new-runs"] += f" It does not have {join_words(sorted(files))}."
        if self._base and self._base.revision == self._candidate.revision and not changed:
            texts["same-code"] = (
                "The base and the candidate are the same commit, so they cannot differ."
            )
        elif self._has_loaded_same_files():
            texts["same-code"] = (
                "The script and the modules that it imports from this repository are the same on "
                "both sides. Only other files, such as a configuration, can have made a difference."
            )
        if self._base and self._runs_made and not self.loaded_files().candidate:
            texts["no-own-code"] = (
                "The runs import no module from this repository, so none of its code is tested."
            )
        law_runs = (self._select_runs(gate) for gate in self._spec.gates if gate.kind == "law")
        for records in law_runs:
            if switch := explain_real_switch(record.run.spec for record in records):
                texts["real-switch"] = f"{switch} A law gate needs {MIN_SIZES} sizes in one series."
        warnings = [RunWarning(code=code, text=text) for code, text in texts.items()]
        return [*self._about_files.values(), *warnings, *self.libraries.warnings(self._baseline)]


def _size_run(failure: RunResult | None) -> SizeRun:
    if failure is None or failure.error is None:
        return SizeRun(n=DEFAULT_TARGET, outcome="finished")
    return failed_run(DEFAULT_TARGET, failure.error)


def _required_metrics(gate: Gate, records: Sequence[RunRecord]) -> list[str]:
    """Return those of a gate's metrics that some run must have, or the gate would pass untested.
    The others may be those of a server or a phase that only some algorithms have.
    """
    if not any(record.run.workload.uses_workers for record in records):
        return [name for name in gate.metrics if not is_common_metric(name)]
    return [name for name in gate.metrics if name.startswith(LIBRARY_METRIC_PREFIX)]
