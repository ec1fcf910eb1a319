"""Collects one metric of the kept runs by series and commit."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.results.metrics import metrics_of
from emucoll.harness.results.schema import Repeat, RunResult, RunWarning
from emucoll.harness.scaling.history.schema import HistoryResult, Point, Series
from emucoll.harness.scaling.history.store import History
from emucoll.harness.scaling.sweep.schema import KeptRun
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


def select(entries: Sequence[KeptRun], wanted: Mapping[str, Sequence[object]]) -> list[KeptRun]:
    """Return the runs whose fields have one of the `wanted` values."""
    return [e for e in entries if all(getattr(e, name) in of for name, of in wanted.items())]


def metric_over_commits(metric: str, wanted: Mapping[str, Sequence[object]]) -> HistoryResult:
    """Return the metric of the kept runs that ended well and have the `wanted` values. Raises
    UsageError if there is no such run, or none has the metric.
    """
    history, unit = History(), ""
    known: set[str] = set()
    series: dict[_SeriesKey, dict[KeptRun, list[float]]] = {}
    entries = history.entries()
    unread = set(history.library.ids()) - {entry.id for entry in entries}
    for entry in select(entries, {**wanted, "ok": (True,)}):
        unread.add(entry.id)
        with suppress(UsageError):  # it was dropped meanwhile, or is damaged
            result = history.library.load(entry.id)
            unread.remove(entry.id)
            known.update(metrics := metrics_of(result))
            if metric in metrics:
                unit, key = metrics[metric].unit, _key_of(entry, result)
                repeats = result.repeats if metric in Repeat.__struct_fields__ else []
                values = [getattr(each, metric) for each in repeats] or [metrics[metric].value]
                series[key] = series.pop(key, {}) | {entry: values}
    if not known:
        raise UsageError(
            f"{history.library.directory} holds no {'such ' * bool(wanted)}run that ended well: "
            "emucoll run keeps its runs there, emucoll runs lists them"
        )
    if not series:
        raise UsageError(
            f"no run has a metric {quoted(metric)}: {suggest_name(metric, sorted(known))}"
        )
    names = series_names(tuple(key.spec for key in series))
    found = [
        Series(
            name=names[key.spec],
            nranks=key.nranks,
            kind=key.kind,
            repository=key.repository,
            machine=key.machine,
            points=_points(values),
        )
        for key, values in series.items()
    ]
    text = f"runs that cannot be read are left out: {', '.join(sorted(unread)[:8])}"
    warnings = [RunWarning(code="damaged", text=text)] if unread else []
    return HistoryResult(ok=True, warnings=warnings, metric=metric, unit=unit, series=found)


def _key_of(entry: KeptRun, result: RunResult) -> _SeriesKey:
    """Return the series of a run. A deadline that was met has no part in it."""
    assert result.spec is not None, "a kept run has a spec"
    here = result.environment if result.kind == "measured" else None
    return _SeriesKey(
        replace(series_key(result.spec), deadline_s=0.0, record=True),
        entry.nranks,
        result.kind,
        None if entry.commit is None else entry.commit.repository,
        None if here is None else f"{here.cores} cores of {here.cpu_model or 'a CPU'}",
    )


def _points(values: Mapping[KeptRun, list[float]]) -> list[Point]:
    """Return a point for each commit in their order, whenever they were run."""
    groups: dict[str, list[KeptRun]] = {}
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
