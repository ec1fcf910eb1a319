"""Makes the runs of a check in both trees, and leaves out those that cannot be compared."""

import math
import time
from collections.abc import Callable, Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.script import (
    CHECKPOINT_CHANGED,
    FILES_CHANGED,
    NOT_CONFINED,
    REAL_FILES_CHANGED,
)
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.evidence import Observed
from emucoll.harness.scaling.check.libraries import Libraries
from emucoll.harness.scaling.check.progress import Stages
from emucoll.harness.scaling.check.records import RunRecord, name_runs
from emucoll.harness.scaling.check.script_sources import check_same_stop
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.worktrees import SideBySide, Tree
from emucoll.harness.scaling.profile.size_runs import describe_failure
from emucoll.harness.spec.options.remarks import remark

_NOT_AVAILABLE = (ErrorCode.CANNOT_IMPERSONATE, ErrorCode.UNSUPPORTED_OPTION)
"""The errors of a default run that says nothing about the code, since it cannot be made with it."""


class RunMaker:
    """The runs of one check, with their results so far."""

    def __init__(
        self, spec: CheckSpec, side_by_side: SideBySide, stages: Stages, observed: Observed
    ) -> None:
        """The last tree of `side_by_side` is the candidate, and the one before it the base."""
        self._spec, self._stages, self._observed = spec, stages, observed
        self.side_by_side = side_by_side
        *bases, self.candidate = side_by_side.trees
        self.base = bases[0] if bases else None
        self.libraries = Libraries(spec.runs, side_by_side.trees)
        self.records = [
            RunRecord(run, name) for run, name in zip(spec.runs, name_runs(spec.runs), strict=True)
        ]
        self.unavailable_series: set[str] = set()
        self._skipped_by_reason: dict[str, list[str]] = {}
        self.warnings_about_files: dict[str, RunWarning] = {}
        self.has_refused_size = False
        self.runs_made = 0
        self._expected_runs = range(len(self.records))
        self._last_start_at = math.inf

    def expect(self, count: int, share_of_rest: float) -> None:
        """Begin a stage of the progress that will probably have this many runs."""
        self._expected_runs = range(self.runs_made, self.runs_made + max(1, count))
        self._stages.begin(share_of_rest)

    def is_out_of_time(self) -> bool:
        """Return whether the check's deadline leaves no time for another run."""
        return time.monotonic() > self._last_start_at

    def run_once(self, *records: RunRecord) -> None:
        """Make these runs once more in both trees, and record the results. They all run at the same
        time, except those of the target, which need much memory.
        """
        if records[0].is_at_target:
            [record] = records
            record.add(*(self.run_alone(record, tree) for tree in self.side_by_side.trees))
            return
        # Repeats beyond the expected ones share the last tenth.
        share = (self.runs_made - self._expected_runs.start) / len(self._expected_runs)
        self._stages.report(records[0].series, 0.9 * share if share < 1 else 1 - 0.1 / share)
        self.runs_made += len(records)
        commands = [record.run.arguments for record in records]
        is_reversed = len(records[0].candidate) % 2 == 1  # the tree that starts first alternates
        results = self.side_by_side.run_in_all_trees(commands, reverse=is_reversed)
        for record, by_tree in zip(records, results, strict=True):
            for tree, result in by_tree.items():
                self._inspect(record, tree, result)
            base = None if self.base is None else by_tree[self.base]
            if base is not None:
                folders = [tree.folder for tree in self.side_by_side.trees]
                check_same_stop(base, by_tree[self.candidate], folders)
            record.add(base, by_tree[self.candidate])

    def run_alone(self, record: RunRecord, tree: Tree) -> RunResult:
        """Make a run in one tree, and return its result without recording it."""
        side = "candidate" if tree is self.candidate else "base"
        name = f"{record.series} with {record.run.spec.nranks:,} ranks, {side}"

        def report(_: Tree, stage: str, share: float) -> None:
            self._stages.report(f"{name}: {stage}", share)

        self._stages.report(name, 0.0)
        [result] = self.side_by_side.run([(tree, record.run.arguments)], report)
        self._stages.report(name, 1.0)
        self._inspect(record, tree, result)
        return result

    def run_together(self, record: RunRecord) -> list[RunResult]:
        """Make a run in both trees at once, and return their results without recording them."""
        name, trees = (
            f"{record.series} with {record.run.spec.nranks:,} ranks",
            self.side_by_side.trees,
        )
        results = self.side_by_side.run(
            [(tree, record.run.arguments) for tree in trees],
            lambda _tree, stage, share: self._stages.report(f"{name}: {stage}", share),
        )
        for tree, result in zip(trees, results, strict=True):
            self._inspect(record, tree, result)
        return results

    def _inspect(self, record: RunRecord, tree: Tree, result: RunResult) -> None:
        self.libraries.verify(tree, record.run, result)
        if result.ok and tree is self.candidate:
            self._observed.finished.append(record.run.spec)
        for warning in result.warnings:
            if warning.code == "not-verified":
                self._observed.unverified["candidate" if tree is self.candidate else "base"] = (
                    warning.text
                )
            # It must reach the user even if the check ends early.
            if warning.code in (CHECKPOINT_CHANGED, REAL_FILES_CHANGED):
                remark(warning.text, warning.code)
                self.warnings_about_files[warning.text] = warning
            elif warning.code in (FILES_CHANGED, NOT_CONFINED) and tree is self.candidate:
                self.warnings_about_files[warning.code] = warning

    def make_each_run(self, has_failed_gate: Callable[[], bool]) -> None:
        """Make every run once. A check without a file stops when the candidate has failed."""
        if self._spec.last_start_s is not None:
            self._last_start_at = time.monotonic() + self._spec.last_start_s
        simulated = [record for record in self.records if record.run.is_simulated]
        # Simulated values have no noise, so several runs may share the machine. Measured runs
        # would disturb each other.
        size = max(1, read_environment(LOOP).cores // len(self.side_by_side.trees))
        batches = [simulated[start : start + size] for start in range(0, len(simulated), size)]
        batches += [[record] for record in self.records if not record.run.is_simulated]
        too_late: list[RunRecord] = []
        for batch in batches:
            if batch[0] not in self.records:
                continue
            if self._spec.has_default_gates and (self.has_crashed() or has_failed_gate()):
                self._drop(batch)
            elif self.runs_made and self.is_out_of_time():
                too_late += self._drop(batch)
            else:
                self.run_once(*batch)
                self._skip_if_not_available(batch[0])
                self._skip_larger_if_stopped(batch[0])
        for reason, runs in self._skipped_by_reason.items():
            self._observed.limits.append(f"The runs {join_words(runs)} were skipped, {reason}")
        if too_late:
            self.note_too_late(too_late)
        self._skip_refused_sizes()

    def note_too_late(self, records: Sequence[RunRecord]) -> None:
        """Record that the deadline has left no time for some runs."""
        series = join_words(list(dict.fromkeys(record.series for record in records)))
        self._observed.unfinished.append(f"The deadline left no time for runs of {series}.")

    def has_crashed(self) -> bool:
        """Return whether a run of the candidate has failed at a size that the base accepts."""
        return any(record.failure and not record.refusal for record in self.records)

    def _skip_refused_sizes(self) -> None:
        """Drop the uneven sizes at which the base fails although it works at others. Some
        algorithms need a power of two, and some jobs need whole hosts.
        """
        working = {record.run.spec.label for record in self.records if record.has_base_worked}
        for record in list(self.records):
            if record.refusal is not None and record.run.spec.label in working:
                self.skip_refused(record)

    def skip_refused(self, record: RunRecord) -> None:
        """Drop a size at which the base fails, and say so."""
        assert record.refusal is not None and record.refusal.error is not None
        self._drop([record])
        self.has_refused_size |= not record.is_optional
        hosts = " on hosts of different sizes" if "--ranks-per-host" in record.run.words else ""
        who = "Both revisions fail" if record.has_stopped else "The base fails"
        self._observed.limits.append(
            f"{who} with {pluralize(record.run.spec.nranks, 'rank')}{hosts}, so that size was "
            f"not compared. {describe_failure(record.refusal.error)}"
        )

    def _skip_if_not_available(self, record: RunRecord) -> None:
        """Drop a default run of a library that cannot be made, and the later runs of its series.
        The runs in the other modes can still find a failure.
        """
        failure = record.failure or record.base_failure
        is_default = self._spec.has_default_gates and record.run.rules.is_built
        if not is_default or failure is None or failure.error is None:
            return
        if failure.error.code not in _NOT_AVAILABLE:
            return
        later = self.records[self.records.index(record) :]
        self._drop([other for other in later if other.series == record.series])
        self.unavailable_series.add(record.series)
        side = "candidate" if record.failure else "base"
        reason = f"because emucoll cannot make them with the {side}. {record.explain(failure)}"
        runs = f"'{record.series}'"
        if any(other.series == record.series for other in self.records):
            runs += f" from {record.run.spec.nranks:,} ranks on"
        if record.failure is not None and record.has_base_worked:
            self._observed.lost.append(f"The runs {runs} were skipped, {reason}")
        else:
            self._skipped_by_reason.setdefault(reason, []).append(runs)

    def _skip_larger_if_stopped(self, record: RunRecord) -> None:
        """Drop the larger sizes of a run that has not finished, if each may take long to fail."""
        if not record.run.rules.may_outgrow_machine or not record.has_stopped or record.refusal:
            return
        nranks = record.run.spec.nranks
        series = (other for other in self.records if other.series == record.series)
        if self._drop([other for other in series if other.run.spec.nranks > nranks]):
            sentence = f"{record.series} was not run with more than {nranks:,} ranks."
            self._observed.limits.append(sentence)

    def _drop(self, records: Sequence[RunRecord]) -> Sequence[RunRecord]:
        self.records = [record for record in self.records if record not in records]
        return records
