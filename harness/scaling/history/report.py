"""Formats a metric over commits as text, with a bar for each commit."""

from emucoll.harness.formatting import format_quantity, pluralize, printable
from emucoll.harness.report.model import Line, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.history.schema import HistoryResult, Point, Series

_BAR_COLUMNS, _SUBJECT_COLUMNS = 20, 36
"""The widths of the longest bar and of a commit's subject."""


def render_history(result: HistoryResult) -> str:
    """Return a table for each series, for stdout."""
    return render_text(
        *(_series_table(series, result.metric or "", result.unit) for series in result.series),
        *(f"WARNING {warning.code}: {warning.text}" for warning in result.warnings),
        None if result.file is None else Line(f"Picture: {result.file}"),
    )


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
    rows, previous_value = [], 0.0
    for point in series.points:
        # A metric without a unit is a count, and is shown with all its digits.
        value = format_quantity(point.value, unit, digits=4 if unit else 15)
        deviation = max(point.high - point.value, point.value - point.low)
        spread = f"±{deviation / point.value:.0%}" if deviation and point.value else None
        change = f"{point.value / previous_value - 1:+.0%}" if previous_value else None
        bar = ("█" * round(_BAR_COLUMNS * point.value / largest)).ljust(_BAR_COLUMNS)
        subject = printable(describe_point(point))[:_SUBJECT_COLUMNS]
        rows.append((name_point(point), len(point.runs), value, spread, change, bar, subject))
        # Changes are not measured from a run with uncommitted edits: once these are committed,
        # their commit would show no change.
        if point.commit is None or not point.commit.is_dirty:
            previous_value = point.value
    # The bar and the subject have no heading, and are aligned to the left like words.
    head = ("commit", "runs", metric, "spread", "change", "", "")
    return Table(
        head, rows, caption=describe_series(series), extra_text_columns=("",), is_data=True
    )
