"""Collects one metric of the runs in the history, by series and commit."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.results.changed_plans import changed_plan_warnings
from emucoll.harness.results.metrics import extract_metrics, is_count
from emucoll.harness.results.schema import Repeat, RunResult
from emucoll.harness.scaling.history.schema import HistoryResult, Point, Series
from emucoll.harness.scaling.history.store import History
from emucoll.harness.scaling.sweep.schema import PastRun
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted


class _SeriesKey(NamedTuple):
    """What runs must have in common for a difference between them to be the code's."""

    spec: Spec
    nranks: int
    kind: str | None
    repository: str | None
    machine: str | None
    conditions: tuple[str, ...]
    """The user's settings of a real library as NAME=VALUE, and whether the engine was skipped."""


def filter_runs(
    entries: Sequence[PastRun], wanted: Mapping[str, Sequence[object]]
) -> list[PastRun]:
    """Return the runs in which each field that `wanted` names has one of the values it lists."""
    return [run for run in entries if all(getattr(run, name) in wanted[name] for name in wanted)]


def metric_over_commits(metric: str, wanted: Mapping[str, Sequence[object]]) -> HistoryResult:
    """Return a metric by series and commit, over the successful runs in the history whose fields
    have the `wanted` values. Raises UsageError if there is no such run, or none has the metric.
    """
    history = History()
    unit = ""
    known_metrics: set[str] = set()
    # A series is the runs of one spec and size, in one repository and on one kind of machine.
    values_by_series: dict[_SeriesKey, dict[PastRun, list[float]]] = {}
    entries = history.entries()
    readable = {entry.id for entry in entries}
    results: list[RunResult] = []
    for entry in filter_runs(entries, {**wanted, "ok": (True,)}):
        try:
            result = history.library.load(entry.id)
        except UsageError:  # it was dropped meanwhile, or is damaged
            readable.discard(entry.id)
            continue
        metrics = extract_metrics(result)
        known_metrics.update(metrics)
        if metric in metrics:
            unit, key = metrics[metric].unit, _series_key(entry, result, metric)
            results.append(result)
            # A run with --repeat keeps a few times for each repeat. Other metrics have one value.
            repeats = result.repeats if metric in Repeat.__struct_fields__ else []
            values = [getattr(repeat, metric) for repeat in repeats] or [metrics[metric].value]
            # Inserted anew, so that the series that was run last comes last.
            values_by_series[key] = values_by_series.pop(key, {}) | {entry: values}
    if not known_metrics:
        raise UsageError(
            f"the history in {history.library.directory} has no successful run"
            f"{' that matches these filters' if wanted else ''}. `emucoll run` adds runs to the "
            "history, and `emucoll runs` lists them."
        )
    if not values_by_series:
        suggestion = suggest_name(metric, sorted(known_metrics))
        raise UsageError(f"no run has a metric {quoted(metric)}: {suggestion}")
    names = series_names(tuple(key.spec for key in values_by_series))
    series = [
        Series(
            name=" ".join([names[key.spec], *key.conditions]),
            nranks=key.nranks,
            kind=key.kind,
            repository=key.repository,
            machine=key.machine,
            points=_points_by_commit(values_by_run),
        )
        for key, values_by_run in values_by_series.items()
    ]
    warnings = history.warn_of_unlisted(readable) + changed_plan_warnings(results)
    return HistoryResult(ok=True, warnings=warnings, metric=metric, unit=unit, series=series)


def _series_key(entry: PastRun, result: RunResult, metric: str) -> _SeriesKey:
    """Return what a run must share with others to be compared with them over commits. Its deadline
    and `--no-record` make no difference, so they are set to fixed values; nor does the machine of a
    simulated run, nor the driver for a count.
    """
    assert result.spec is not None, "a saved run has a spec"
    host = result.environment if result.kind == "measured" else None
    variables = {} if result.library is None else result.library.variables
    conditions = [f"{name}={value}" for name, value in variables.items()]
    if result.spec.skips_engine and not is_count(metric):
        conditions.append("(not compiled)")
    return _SeriesKey(
        spec=replace(series_key(result.spec), deadline_s=0.0, record=True),
        nranks=entry.nranks,
        kind=result.kind,
        repository=None if entry.commit is None else entry.commit.repository,
        machine=None if host is None else f"{host.cores} cores of {host.cpu_model or 'a CPU'}",
        conditions=tuple(conditions),
    )


def _points_by_commit(values: Mapping[PastRun, list[float]]) -> list[Point]:
    """Summarize the runs' values in one point for each commit, the oldest commit first. A run with
    uncommitted changes, or without a commit, gets a point of its own.
    """
    groups: dict[str, list[PastRun]] = {}
    for run in values:
        name = run.id if run.commit is None or run.commit.is_dirty else run.commit.hash
        groups.setdefault(name, []).append(run)
    points = []
    for runs in groups.values():
        all_values = [value for run in runs for value in values[run]]
        points.append(
            Point(
                commit=runs[0].commit,
                runs=[run.id for run in runs],
                value=median(all_values),
                low=min(all_values),
                high=max(all_values),
            )
        )
    return sorted(points, key=lambda point: point.commit.committed_at if point.commit else 0)
