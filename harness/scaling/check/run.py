"""Runs a check: makes every run once in both trees (base and candidate), repeats those whose gates
are not clear yet, and judges the gates.

Base and candidate run at the same time. Counted and simulated values have no noise, except that a
retry adds to a count now and then. So if a gate on counts fails, its runs are repeated, and the
lowest value counts. The runs of time gates are repeated until their confidence intervals decide.
"""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.environment import environment_differences, read_environment
from emucoll.harness.results.metrics import Metric, is_zero_if_absent, metrics_of
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.schema import (
    Baseline,
    BaselineRun,
    CheckResult,
    CheckVerdict,
    GateResult,
    LoadedFiles,
)
from emucoll.harness.scaling.check.spec import CheckSpec, Gate, Run
from emucoll.harness.scaling.check.worktrees import (
    SideBySide,
    Tree,
    checked_out,
    count_changed_files,
    working_tree,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.loading import is_path

RETRIES = 2
"""How often runs are repeated when a gate on values without noise fails."""
BASELINE_REPEATS = 6
"""How often a baseline repeats a run for its measured values."""
ALL_RUNS_GATE = "every run ends well"
"""The name of the gate that every check has beside those in its file."""
_NOT_AVAILABLE = re.compile(
    r"no (formation|AllGather|plan) is called|there is no module |has no (?!attribute)"
    r"|No such option"
)
"""Matches the error messages with which a tree says that it does not have a formation, an option or
the like.
"""
_VERDICT_ORDER: dict[CheckVerdict, int] = {"fail": 0, "inconclusive": 1, "pass": 2}
"""The order in which results are listed."""

Progress = Callable[[str, float], None]
"""A function that is called with the name of the current run and the share of the check that is
done.
"""


def check(
    spec: CheckSpec,
    revision: str | None,
    baseline: Baseline | None = None,
    force: bool = False,
    progress: Progress = lambda *_: None,
) -> CheckResult:
    """Make the check and return its result. The base is `revision` if given, else `baseline`;
    without either, nothing is compared. With `force`, measured values are compared with a
    baseline's, even if it was made on another machine.

    Raises UsageError for a base that cannot be checked out, for runs that neither tree can make,
    and if a tree cannot run its own code.
    """
    began = time.monotonic()
    here = working_tree()
    if revision is not None:
        with (
            checked_out(here, revision) as base,
            SideBySide(here, [base, here], modules_of(spec.runs)) as side_by_side,
        ):
            checking = _Checker(spec, side_by_side, here, base, None, progress)
            gates = checking.evaluate_gates()
            name: str | None = base.name
    else:
        with SideBySide(here, [here], modules_of(spec.runs)) as side_by_side:
            checking = _Checker(spec, side_by_side, here, None, baseline, progress, force)
            gates = checking.evaluate_gates()
        name = None if baseline is None else f"the baseline of {(baseline.revision or '-')[:10]}"
    gates.sort(key=lambda gate: _VERDICT_ORDER[gate.verdict])
    return CheckResult(
        kind="measured",
        spec=spec,
        environment=read_environment(LOOP),
        ok=True,
        warnings=checking.warnings(),
        verdict=gates[0].verdict,
        gates=gates,
        left_out=checking.left_out,
        base=name,
        candidate=here.name,
        loaded=checking.loaded_files(),
        seconds=time.monotonic() - began,
    )


def make_baseline(spec: CheckSpec, progress: Progress = lambda *_: None) -> Baseline:
    """Make the runs in the working tree, and return their results for later comparisons. Raises
    UsageError if a run fails.
    """
    here = working_tree()
    compared = _compared_metrics(spec)
    with SideBySide(here, [here], modules_of(spec.runs)) as side_by_side:
        checking = _Checker(spec, side_by_side, here, None, None, progress)
        measured = [run for gate in spec.gates for run in checking.runs_to_repeat(gate)]
        for history in checking.histories:
            for _ in range(BASELINE_REPEATS if history in measured else 1):
                checking.run_once(history)
            if history.failed is not None:
                raise UsageError(
                    f"a baseline needs runs that end well\n{_failure_text(history.failed)}"
                )
    return Baseline(
        kind="measured",
        environment=read_environment(LOOP),
        ok=True,
        warnings=checking.warnings(),
        revision=here.revision,
        compared=compared,
        runs=[
            BaselineRun(
                words=each.run.words,
                metrics={
                    name: [metrics[name] for metrics in each.candidate if name in metrics]
                    for name in each.candidate[0]
                    if any(fnmatchcase(name, wanted) for wanted in compared)
                },
            )
            for each in checking.histories
        ],
    )


def _compared_metrics(spec: CheckSpec) -> list[str]:
    """Return the metrics that the gates compare with a base, as the check file names them."""
    names = (name for gate in spec.gates if gate.needs_base for name in gate.metrics)
    return list(dict.fromkeys(names))


def modules_of(runs: Sequence[Run]) -> list[str]:
    """Return the modules of the user's own formations, AllGathers and plans."""
    paths = [
        name
        for run in runs
        for name in (run.spec.formation, run.spec.allgather, run.spec.plan)
        if name is not None and is_path(name)
    ]
    return list(dict.fromkeys(name.partition(":")[0] for name in paths))


@dataclass(eq=False)
class _RunHistory:
    """The results of one run so far, with one entry for each time it was made."""

    run: Run
    of: str
    """The name that the run shares with those that differ only in their number of ranks."""
    base: list[dict[str, Metric]] = field(default_factory=list)
    """The base's metrics by name."""
    candidate: list[dict[str, Metric]] = field(default_factory=list)
    """The candidate's metrics by name."""
    failed: RunResult | None = None
    """The candidate's first result that did not end well."""
    base_failed: RunResult | None = None
    """The base's first result that did not end well."""


class _Checker:
    """The state of one check: makes its runs, collects their results and judges the gates."""

    def __init__(
        self,
        spec: CheckSpec,
        side_by_side: SideBySide,
        here: Tree,
        base: Tree | None,
        baseline: Baseline | None,
        progress: Progress,
        force: bool = False,
    ) -> None:
        """Prepare the check; no run is started yet."""
        self._spec = spec
        self._side_by_side = side_by_side
        self._here = here
        self._baseline = baseline
        self._trees = [here] if base is None else [base, here]
        self._progress = progress
        self._done = 0
        self.histories = [
            _RunHistory(run, name) for run, name in zip(spec.runs, names_of_runs(spec), strict=True)
        ]
        self._machine_differences: list[str] = []
        """The differences between the baseline's machine and this one, if measured values are
        compared nevertheless.
        """
        self._compares_measured = baseline is None or force
        """True if measured values may be compared with the base's."""
        self._not_comparable: list[str] = []
        """The measured metrics that are not compared, since the baseline's values would not be
        comparable.
        """
        self._missing_in_base: list[str] = []
        """The metrics that the base does not have."""
        self.left_out = 0
        """The number of comparisons that were left out because the base lacks their metric."""
        if baseline is not None:
            if force:
                self._machine_differences = environment_differences(
                    baseline.environment, read_environment(LOOP)
                )
            self._load_baseline(baseline, force)

    def _load_baseline(self, baseline: Baseline, force: bool) -> None:
        """Use the baseline's values as the base's results. Measured values are left out unless
        `force` is set: a machine's speed changes from day to day, and memory differs by a percent
        between installations. Raises UsageError if the baseline lacks a run or metric of the check
        file.
        """
        known = {each.words: each.metrics for each in baseline.runs}
        anew = f"the file has changed\nemucoll check {self._spec.file} --update makes it anew"
        for name in _compared_metrics(self._spec):
            if name not in baseline.compared:
                raise UsageError(f"the baseline has no metric {name}: {anew}")
        refused = set() if force else {"time", "cpu", "memory"}
        for history in self.histories:
            metrics = known.get(history.run.words)
            if metrics is None:
                raise UsageError(f"the baseline has no run {' '.join(history.run.words)!r}: {anew}")
            if history.run.spec.world != "virtual":
                metrics = {
                    name: each for name, each in metrics.items() if each[0].kind not in refused
                }
            for number in range(max([1, *map(len, metrics.values())])):
                history.base.append(
                    {name: each[number] for name, each in metrics.items() if number < len(each)}
                )

    # -- running

    def run_once(self, *wanted: _RunHistory) -> None:
        """Make runs once more in both trees, all at the same time. The tree that starts first
        alternates.
        """
        # An estimate: the runs of time gates are repeated about five times.
        expected = len(self.histories) + 5 * sum(
            len(self.runs_to_repeat(each)) for each in self._spec.gates
        )
        self._progress(wanted[0].of, min(0.99, self._done / expected))
        self._done += len(wanted)
        turned = len(wanted[0].candidate) % 2 == 1
        trees = self._trees[::-1] if turned else self._trees
        results = self._side_by_side.run(
            [(tree, each.run.arguments) for each in wanted for tree in trees]
        )
        for number, history in enumerate(wanted):
            of_run = results[number * len(trees) : (number + 1) * len(trees)]
            *before, after = of_run[::-1] if turned else of_run
            _add_results(history, before[0] if before else None, after)

    def evaluate_gates(self) -> list[GateResult]:
        """Make all runs, and return the results of all gates. Raises UsageError for a run that
        cannot be made.
        """
        simulated = [history for history in self.histories if history.run.spec.world == "virtual"]
        # Simulated values have no noise, so several runs may share the machine.
        at_once = max(1, read_environment(LOOP).cores // len(self._trees))
        for number in range(0, len(simulated), at_once):
            self.run_once(*simulated[number : number + at_once])
        for history in self.histories:
            if history not in simulated:
                self.run_once(history)
        for history in self.histories:
            if (
                history.failed is not None
                and history.failed.exit_code == USAGE
                and not history.base
            ):
                raise UsageError(
                    f"there is a run that cannot be made\n{_failure_text(history.failed)}"
                )
            if history.base_failed is not None and not self._lacks_feature(history):
                raise UsageError(
                    f"{self._trees[0].name} cannot make a run that the candidate makes: "
                    f"{_failure_text(history.base_failed)}\nchoose another --base"
                )
        return [
            self._judge_all_runs(),
            *(outcome for gate in self._spec.gates for outcome in self._judge(gate)),
        ]

    def _lacks_feature(self, history: _RunHistory) -> bool:
        """Return whether the run failed in the base only because the base does not have yet what it
        runs.
        """
        assert history.base_failed is not None and history.base_failed.error is not None
        return _NOT_AVAILABLE.search(history.base_failed.error.what) is not None

    def _judge_all_runs(self) -> GateResult:
        """Return the result of the gate that requires every run to end well."""
        failed = [each for each in self.histories if each.failed is not None]
        note = None
        if failed:
            assert failed[0].failed is not None
            note = f"{' '.join(failed[0].run.words)}: {_failure_text(failed[0].failed)}"
        return GateResult(
            name=ALL_RUNS_GATE,
            kind="exact",
            verdict="fail" if failed else "pass",
            metric="failed",
            of="all runs",
            candidate=len(failed),
            bound=0,
            note=note,
        )

    # -- judging

    def runs_to_repeat(self, gate: Gate) -> list[_RunHistory]:
        """Return the runs that are repeated for a time gate: the largest size of each series. Other
        gates have none.
        """
        if gate.kind != "time":
            return []
        largest: dict[str, _RunHistory] = {}
        for history in self._runs_of_gate(gate):
            known = largest.setdefault(history.of, history)
            if history.run.spec.nranks > known.run.spec.nranks:
                largest[history.of] = history
        return list(largest.values())

    def _runs_of_gate(self, gate: Gate) -> list[_RunHistory]:
        """Return the runs that the gate applies to."""
        simulated = gate.kind == "projection"
        return [
            history
            for history in self.histories
            if gate.of in (None, history.run.name)
            and (
                gate.kind in ("exact", "law") or (history.run.spec.world == "virtual") == simulated
            )
        ]

    def _judge(self, gate: Gate) -> Iterator[GateResult]:
        """Yield the gate's result for each of its metrics and each series of runs."""
        runs = self.runs_to_repeat(gate) or self._runs_of_gate(gate)
        available = {name: None for history in runs for each in history.candidate for name in each}
        wanted = [
            name for pattern in gate.metrics for name in available if fnmatchcase(name, pattern)
        ]
        if available and not wanted:
            name = gate.metrics[0]
            raise UsageError(f"no run has a metric {quoted(name)}: {suggest_name(name, available)}")
        groups: dict[str, list[_RunHistory]] = {}
        for history in runs:
            if history.candidate:
                groups.setdefault(history.of, []).append(history)
        for of, group in groups.items():
            if gate.kind == "law" and len(group) < MIN_SIZES:
                continue  # another series has enough sizes, or the file would have been refused
            for metric in dict.fromkeys(wanted):
                if not any(metric in history.candidate[0] for history in group):
                    continue
                if gate.needs_base and not self._has_base(gate, metric, of, group):
                    self.left_out += 1
                else:
                    yield self._judge_until_clear(gate, metric, of, group)

    def _has_base(self, gate: Gate, metric: str, of: str, group: Sequence[_RunHistory]) -> bool:
        """Return whether the base has a value of this metric for these runs. If it does not, the
        metric is noted for the warnings.
        """
        if any(history.base_failed for history in group):
            return False
        if self._is_zero_if_absent(metric) or all(metric in history.base[0] for history in group):
            return True
        is_unmeasured = gate.kind == "time" and not self._compares_measured
        (self._not_comparable if is_unmeasured else self._missing_in_base).append(
            f"{metric} of {of}"
        )
        return False

    def _is_zero_if_absent(self, metric: str) -> bool:
        """Return whether a base that lacks this metric has done none of that work. A baseline holds
        only the metrics that it was made for, so the absence of any other says nothing.
        """
        return is_zero_if_absent(metric) and (
            self._baseline is None
            or any(fnmatchcase(metric, pattern) for pattern in self._baseline.compared)
        )

    def _judge_until_clear(
        self, gate: Gate, metric: str, of: str, group: Sequence[_RunHistory]
    ) -> GateResult:
        """Judge one metric, and repeat its runs until the verdict is clear or more runs would not
        change it.
        """
        outcome = judge(gate, self._collect_values(metric, of, group))
        times = self._spec.repeat if gate.kind == "time" else 1 + RETRIES
        open_verdict = "inconclusive" if gate.kind == "time" else "fail"
        while outcome.verdict == open_verdict and not _is_exhausted(group, times):
            for history in group:
                if history.run.spec.world != "virtual":
                    self.run_once(history)
            outcome = judge(gate, self._collect_values(metric, of, group))
        return outcome

    def _collect_values(self, metric: str, of: str, group: Sequence[_RunHistory]) -> MetricSeries:
        """Return the metric's values so far, by number of ranks."""
        absent_is_zero = self._is_zero_if_absent(metric)
        sizes, unit = {}, ""
        for history in group:
            candidate = [each[metric] for each in history.candidate if metric in each]
            if candidate:
                base = [
                    metrics[metric].value if metric in metrics else 0.0
                    for metrics in history.base
                    if metric in metrics or absent_is_zero
                ]
                sizes[history.run.spec.nranks] = Values(base, [each.value for each in candidate])
                unit = candidate[0].unit
        return MetricSeries(metric, unit, of, sizes, in_pairs=len(self._trees) == 2)

    def loaded_files(self) -> LoadedFiles:
        """Return the repository's files that the runs of each tree have loaded so far."""
        *base, candidate = (sorted(self._side_by_side.imports[tree].files) for tree in self._trees)
        return LoadedFiles(base=base[0] if base else None, candidate=candidate)

    def warnings(self) -> list[RunWarning]:
        """Return what a reader must know to understand the result."""
        warnings = []
        if changed := count_changed_files(self._here):
            files = "1 file differs" if changed == 1 else f"{changed} files differ"
            text = f"{files} from the commit; what is here is checked"
            warnings.append(RunWarning(code="dirty", text=text))
        if self._machine_differences:
            text = (
                f"the baseline is another machine's ({', '.join(self._machine_differences)}): what "
                "was measured there is compared all the same, as --force wants it"
            )
            warnings.append(RunWarning(code="other-machine", text=text))
        if self._not_comparable:
            text = (
                f"left out: {', '.join(self._not_comparable)}: measured "
                "values need a base that runs at the same time; give --base REF, or --force to "
                "compare them all the same"
            )
            warnings.append(RunWarning(code="needs-base", text=text))
        if self._missing_in_base:
            text = f"left out: {', '.join(self._missing_in_base)}: the base does not have it"
            warnings.append(RunWarning(code="new-metrics", text=text))
        failed = [history for history in self.histories if history.base_failed is not None]
        if failed:
            text = (
                f"the base does not have yet what {len(failed)} of {len(self.histories)} runs "
                "need: gates that compare are left out there"
            )
            warnings.append(RunWarning(code="new-runs", text=text))
        if len(self._trees) == 2 and self._trees[0].revision == self._here.revision and not changed:
            text = "base and candidate are the same commit: nothing can differ"
            warnings.append(RunWarning(code="same-code", text=text))
        if len(self._trees) == 2 and not self.loaded_files().candidate:
            text = "the runs load no module of this repository: no change to its code is tested"
            warnings.append(RunWarning(code="no-own-code", text=text))
        return warnings


def names_of_runs(spec: CheckSpec) -> list[str]:
    """Return a name for each run that it shares only with runs that differ in their number of
    ranks: the name from the file, followed by what distinguishes the run from others of the same
    name.
    """
    series = [(run.name, series_key(run.spec)) for run in spec.runs]
    by_name: dict[str | None, dict[Spec, None]] = {}
    for name, own_series in series:
        by_name.setdefault(name, {})[own_series] = None
    differences = {name: series_names(tuple(keys)) for name, keys in by_name.items()}
    names = []
    for name, own_series in series:
        same_name, difference = by_name[name], differences[name][own_series]
        names.append(
            difference if name is None else name if len(same_name) == 1 else f"{name}, {difference}"
        )
    return names


def _add_results(history: _RunHistory, before: RunResult | None, after: RunResult) -> None:
    """Add the results of the base (None if it made no run) and of the candidate to the run's
    results.
    """
    if not after.ok:
        history.failed = history.failed or after
        return
    history.candidate.append(metrics_of(after))
    if before is not None and before.ok:
        history.base.append(metrics_of(before))
    elif before is not None:
        history.base_failed = history.base_failed or before


def _is_exhausted(group: Sequence[_RunHistory], times: int) -> bool:
    """Return whether more runs would not change the verdict: all were made `times` times, one has
    failed, or all are simulated.
    """
    return (
        all(len(history.candidate) >= times for history in group)
        or any(history.failed is not None for history in group)
        or all(history.run.spec.world == "virtual" for history in group)
    )


def _failure_text(failed: RunResult) -> str:
    """Return in one line why a run failed."""
    error = failed.error
    assert error is not None
    return error.what if error.evidence is None else f"{error.what}: {error.evidence}"
