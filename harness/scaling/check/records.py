"""The results that a check has collected for each of its runs."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from emucoll.harness.results.metrics import (
    Metric,
    extract_metrics,
)
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.programs import Calls
from emucoll.harness.scaling.check.spec import CheckSpec, Run
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.workloads import workload_of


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

    @property
    def has_retries(self) -> bool:
        """Whether a program has polled or lost races, in a run that does not replay exactly."""
        calls = (call for side in self.calls for repeat in side for call in repeat)
        return not self.run.is_simulated and any(call.retries for call in calls)

    @property
    def uses_workers(self) -> bool:
        """Whether emucoll runs the ranks' code, and so knows their algorithms and phases."""
        return workload_of(self.run.spec).uses_workers

    def explain(self, failure: RunResult) -> str:
        """Return why a repeat of this run failed."""
        error = failure.error
        assert error is not None
        # Outside the workers, the evidence is only a log, which says less than the cause.
        detail = error.evidence if self.uses_workers else error.cause or error.evidence
        return error.what if detail is None else f"{error.what.rstrip('.')}: {detail}"

    def add(self, base: RunResult | None, candidate: RunResult) -> None:
        """Record one repeat: each side's metrics, or its failure if that is its first. If the
        candidate failed, the base's result is dropped. `base` is None if no revision runs as the
        base.
        """
        if not candidate.ok:
            self.failure = self.failure or candidate
            return
        self.candidate.append(extract_metrics(candidate))
        for side, result in zip(self.calls, (base, candidate), strict=True):
            if result is not None and result.program is not None:
                side.append(result.program.calls)
        if base is not None and base.ok:
            self.base.append(extract_metrics(base))
        elif base is not None:
            self.base_failure = self.base_failure or base


def name_runs(spec: CheckSpec) -> list[str]:
    """Return for each run the name of its series, that is, of the runs that differ only in their
    number of ranks. It is the name from the check file; if that is missing or is given to several
    series, a label such as `tcpstore ring` replaces or follows it.
    """
    labels_by_name = {
        name: series_names(tuple(run.spec for run in spec.runs if run.name == name))
        for name in {run.name for run in spec.runs}
    }
    names = []
    for run in spec.runs:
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
