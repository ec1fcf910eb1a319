"""Builds the report of a metric over commits, with a bar for each commit."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_quantity, pluralize, printable
from emucoll.harness.report.model import Report, Section, Statement, Table
from emucoll.harness.scaling.history.schema import HistoryResult, Point, Series

_BAR_COLUMNS, _SUBJECT_COLUMNS = 20, 36
"""The widths of the longest bar and of a commit's subject."""


def build_report(result: HistoryResult) -> Report:
    """Return the report, with a table for each series."""
    metric = result.metric or ""
    tables = [_series_table(series, metric, result.unit) for series in result.series]
    return Report(
        result=result,
        title=f"History of {metric}",
        verdict=[Statement("latest", _describe_latest(result.series[-1], metric, result.unit))],
        sections=[Section("numbers", "Values by commit", tables)],
        saved=None if result.file is None else f"The HTML report is {result.file}.",
    )


def _describe_latest(series: Series, metric: str, unit: str) -> str:
    *earlier, latest = series.points
    text = (
        f"The most recent run was {series.name} with {pluralize(series.nranks, 'rank')} "
        f"({series.kind}). For these options, {metric} is {_format_value(latest, unit)} at "
        f"{name_point(latest)}."
    )
    if (previous := _last_committed(earlier)) is None:
        return text
    return f"{text} It was {_format_value(previous, unit)} at {name_point(previous)}."


def _last_committed(points: Sequence[Point]) -> Point | None:
    """Return the point from which a change is calculated. Runs with uncommitted edits are skipped:
    once the edits are committed, their commit would show no change.
    """
    clean = (point for point in reversed(points) if not (point.commit and point.commit.is_dirty))
    return next(clean, None)


def _format_value(point: Point, unit: str) -> str:
    # A metric without a unit is a count, and is shown with all its digits.
    return format_quantity(point.value, unit, digits=4 if unit else 15)


def describe_series(series: Series) -> str:
    """Return what was run, with how many ranks, on which machine and from which repository."""
    kind = f"{series.kind} on {series.machine}" if series.machine else series.kind
    parts = (series.name, pluralize(series.nranks, "rank"), kind, series.repository)
    return ", ".join(filter(None, parts))


def name_point(point: Point) -> str:
    """Return the commit's short name, or the run's id where there is no commit."""
    return f"run {point.runs[0]}" if point.commit is None else point.commit.label


def describe_point(point: Point) -> str:
    """Return the commit's subject, or a note if the run had uncommitted changes."""
    if point.commit is None:
        return ""
    return "(uncommitted changes)" if point.commit.is_dirty else point.commit.subject


def _series_table(series: Series, metric: str, unit: str) -> Table:
    """Return a row for each commit: the metric, its change from the previous commit, and a bar."""
    largest = max(point.value for point in series.points) or 1.0  # the longest bar; never 0
    rows = []
    for index, point in enumerate(series.points):
        value, previous = _format_value(point, unit), _last_committed(series.points[:index])
        deviation = max(point.high - point.value, point.value - point.low)
        spread = f"±{deviation / point.value:.0%}" if deviation and point.value else None
        change = f"{point.value / previous.value - 1:+.0%}" if previous and previous.value else None
        bar = ("█" * round(_BAR_COLUMNS * point.value / largest)).ljust(_BAR_COLUMNS)
        subject = printable(describe_point(point))[:_SUBJECT_COLUMNS]
        rows.append((name_point(point), len(point.runs), value, spread, change, bar, subject))
    # The bar and the subject have no heading, and are aligned to the left like words.
    head = ("commit", "runs", metric, "spread", "change", "", "")
    return Table(
        head, rows, caption=describe_series(series), extra_text_columns=("",), is_data=True
    )
