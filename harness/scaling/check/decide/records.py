"""The results that a check has collected for each of its runs."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Self

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, USAGE
from emucoll.harness.formatting import as_sentence
from emucoll.harness.results.failures import has_met_limit, is_over_limit
from emucoll.harness.results.metrics import (
    Metric,
    extract_metrics,
)
from emucoll.harness.results.schema import RunError, RunResult, StoreContent
from emucoll.harness.results.script_lines import line_costs
from emucoll.harness.scaling.check.decide.programs import Calls, sends_of
from emucoll.harness.scaling.check.decide.scripts import ScriptLines
from emucoll.harness.scaling.check.evidence import CheckEvidence
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.estimate.size_runs import is_timeout_or_limit
from emucoll.harness.spec.series import series_key, series_names

_SILENT_FAILURES = (
    *(ErrorCode.WRONG_DATA, ErrorCode.WRONG_ALGORITHM, ErrorCode.WRONG_RING),
    *(ErrorCode.HANG, ErrorCode.DEADLINE, ErrorCode.TIMEOUT),
)


@dataclass(eq=False)
class RunRecord:
    """The results of one run so far, with one entry for each time it was made."""

    run: Run
    series: str
    """The name that the run shares with those that differ only in their number of ranks."""
    base: list[dict[str, Metric]] = field(default_factory=list)
    """The base's metrics by name."""
    candidate: list[dict[str, Metric]] = field(default_factory=list)
    """The candidate's metrics by name."""
    failure: RunResult | None = None
    """The candidate's first failed result."""
    base_failure: RunResult | None = None
    """The base's first failed result."""
    calls: Calls = field(default_factory=lambda: Calls([], []))
    """A program's calls by line, which belong to the metrics of `base` and `candidate`."""
    sends: Calls = field(default_factory=lambda: Calls([], []))
    """The same for the sends of an AllGather that is a coroutine."""
    script_lines: ScriptLines = field(default_factory=lambda: ScriptLines([], []))
    """The same for a script."""
    latest: RunResult | None = None
    """The candidate's latest successful result."""
    undecided: RunResult | None = None
    """The first result of either side that a limit of emucoll has ended."""
    is_undecided_in_base: bool = False
    base_of_undecided: RunResult | None = None
    """The base's result, if the candidate's is the undecided one."""
    refusal: RunResult | None = None
    """The base's failure at an uneven or optional size, whatever the candidate's result is."""
    stores: tuple[StoreContent, StoreContent] | None = None
    """What the base and the candidate have left in the store."""
    has_base_worked: bool = False
    """True if the base has finished the run, whatever the candidate's result is."""
    is_optional: bool = False
    """True for a size that was only tried, and that the code may not support."""
    is_at_target: bool = False
    cause: str = ""
    """What other runs have shown about the failure."""

    @property
    def has_stopped(self) -> bool:
        """True once the run has failed or is undecided, so that it is not repeated."""
        return self.failure is not None or self.undecided is not None

    @property
    def has_retries(self) -> bool:
        """True if the code has polled or retried, so that its counts depend on timing."""
        if self.latest is not None and self.latest.script is not None:
            return any(call.op == "check" for call in self.latest.script.store_calls)
        calls = (call for side in self.calls for repeat in side for call in repeat)
        return not self.run.is_simulated and any(call.retries for call in calls)

    def explain(self, failure: RunResult) -> str:
        """Return why a repeat of this run failed."""
        assert failure.error is not None
        return as_sentence(self.run.rules.explain(failure.error))

    def explain_briefly(self, failure: RunResult) -> str:
        """Return the same without the traceback of an exception that the first words name."""
        assert failure.error is not None
        is_named = _has_raised_in_dry_run(failure.error)
        return as_sentence(failure.error.what) if is_named else self.explain(failure)

    def fill(self, evidence: CheckEvidence) -> Self:
        """Add each repeat that all sides have made, and return the record."""
        results = (evidence.results(side, self.run) for side in evidence.sides)
        for *bases, candidate in zip(*results, strict=False):
            self.add(bases[0] if bases else None, candidate)
        return self

    def add(self, base: RunResult | None, candidate: RunResult) -> None:
        """Record one repeat: each side's metrics, or its failure if that is its first. If the
        candidate failed, the base's result is dropped. `base` is None if no revision runs as the
        base.
        """
        self.has_base_worked |= bool(self.base) or (base is not None and base.ok)
        if base is not None and _fails_worse(candidate, base):
            self.cause = f"The base raises an error instead. {self.explain_briefly(base)}"
        elif base is not None and not base.ok and (self.run.is_uneven or self.is_optional):
            self.refusal = self.refusal or base
        elif base is not None and base.error and candidate.error and base.exit_code != USAGE:
            self.cause = self.cause or "The base fails at this size, too."
        if not candidate.ok and not self._is_limit_of_emucoll(candidate, base):
            self.failure = self.failure or candidate
            return
        is_base_limited = base is not None and (
            is_over_limit(base) or self._is_limit_of_emucoll(base, candidate)
        )
        if not candidate.ok or is_base_limited:
            if self.undecided is None:
                self.undecided = base if candidate.ok else candidate
                self.is_undecided_in_base = candidate.ok
                self.base_of_undecided = None if candidate.ok else base
            return
        self.latest = candidate
        if base is not None and base.store_content and candidate.store_content:
            self.stores = base.store_content, candidate.store_content
        for lines, result in zip(self.script_lines, (base, candidate), strict=True):
            if result is not None and result.ok and result.script is not None:
                lines.append(line_costs(result.script))
        self.candidate.append(extract_metrics(candidate))
        for side, result in zip(self.calls, (base, candidate), strict=True):
            if result is not None and result.program is not None:
                side.append(result.program.calls)
        for side, result in zip(self.sends, (base, candidate), strict=True):
            if result is not None and result.ok and (sends := sends_of(result)):
                side.append(sends)
        if base is not None and base.ok:
            self.base.append(extract_metrics(base))
        elif base is not None:
            self.base_failure = self.base_failure or base

    def _is_limit_of_emucoll(self, result: RunResult, other_side: RunResult | None) -> bool:
        """Return whether a run has failed in a way that says nothing about the change."""
        if is_over_limit(result) and result.error and not result.error.copied_because:
            # The limits are far above what a small job needs, so it is the change that has done it.
            return other_side is None or not other_side.ok or self.is_at_target
        has_begun = result.kind is not None
        if self.run.rules.may_outgrow_machine and has_begun and result.exit_code == HARNESS:
            # A deadline or a lost process counts against the change unless both sides end so.
            return other_side is not None and other_side.exit_code == HARNESS
        return has_met_limit(result)


def _fails_worse(candidate: RunResult, base: RunResult) -> bool:
    """Return whether the candidate hangs or has a wrong result where the base raises an error."""
    if candidate.error is None or base.error is None or has_met_limit(candidate):
        return False
    is_silent = candidate.error.code in _SILENT_FAILURES and not _has_raised(candidate.error)
    return is_silent and _has_raised(base.error)


def _has_raised(error: RunError) -> bool:
    return error.code == ErrorCode.RANK_RAISED or _has_raised_in_dry_run(error)


def _has_raised_in_dry_run(error: RunError) -> bool:
    """All mistakes of an AllGather have one code, but only an exception has a traceback."""
    has_traceback = (error.evidence or "").startswith("Traceback")
    return error.code == ErrorCode.WRONG_ALGORITHM and has_traceback


def is_refused(result: RunResult) -> bool:
    """Return whether emucoll would not make a run. A wrong schedule has the same exit code."""
    code = None if result.error is None else result.error.code
    return result.exit_code == USAGE and code != ErrorCode.WRONG_ALGORITHM


def has_crashed(result: RunResult) -> bool:
    """Return whether a run has failed otherwise than by a timeout or a limit."""
    if result.error is None or has_met_limit(result) or is_refused(result):
        return False
    return not is_timeout_or_limit(result.error) and result.error.code != ErrorCode.DEADLINE


def name_runs(runs: Sequence[Run]) -> list[str]:
    """Return for each run the name of its series, that is, of the runs that differ only in their
    number of ranks. It is the name from the check file; if that is missing or is given to several
    series, a label such as `tcpstore ring` replaces or follows it.
    """
    labels_by_name = {
        name: series_names(tuple(run.spec for run in runs if run.name == name))
        for name in {run.name for run in runs}
    }
    names = []
    for run in runs:
        labels = labels_by_name[run.name]
        label = labels[series_key(run.spec)]
        if run.name is None:
            names.append(label)
        else:
            names.append(run.name if len(labels) == 1 else f"{run.name}, {label}")
    return names


def by_series(records: Iterable[RunRecord]) -> dict[str, list[RunRecord]]:
    """Group runs that differ only in their number of ranks, by the name that they share."""
    groups: dict[str, list[RunRecord]] = {}
    for record in records:
        groups.setdefault(record.series, []).append(record)
    return groups
