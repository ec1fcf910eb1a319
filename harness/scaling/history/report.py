"""Draws a metric over commits as text: a bar for each commit."""

from emucoll.harness.formatting import format_quantity, pluralize, printable
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment
from emucoll.harness.scaling.history.schema import HistoryResult, Point, Series

BAR_COLUMNS, SUBJECT_COLUMNS = 20, 36
"""The widths of the longest bar and of a commit's subject."""


def render_history(result: HistoryResult) -> str:
    """Return a table for each series, for stdout."""
    blocks = [
        [*wrap_comment(describe_series(each)), *_table(each.points, result)]
        for each in result.series
    ]
    blocks += [wrap_comment(f"WARNING {each.code}: {each.text}") for each in result.warnings]
    if result.file is not None:
        blocks.append([f"# Picture: {printable(result.file)}"])
    return join_blocks(blocks)


def describe_series(series: Series) -> str:
    """Return what was run, and where."""
    kind = f"{series.kind} on {series.machine}" if series.machine else series.kind
    parts = (series.name, pluralize(series.nranks, "rank"), kind, series.repository)
    return ", ".join(filter(None, parts))


def name_point(point: Point) -> str:
    """Return the commit's short name, or the run's id where there is no commit."""
    return f"run {point.runs[0]}" if point.commit is None else point.commit.label


def describe_point(point: Point) -> str:
    """Return the commit's subject, unless something else was run."""
    if point.commit is None:
        return ""
    return "(uncommitted changes)" if point.commit.is_dirty else point.commit.subject


def _table(points: list[Point], result: HistoryResult) -> list[str]:
    """Return a line for each point, with its change from the commit before. A trial before it was
    committed must not take the blame from its commit.
    """
    rows = [("commit", "runs", result.metric or "", "spread", "change")]
    before = None
    for point in points:
        off = max(point.high - point.value, point.value - point.low)
        spread = f"±{off / point.value:.0%}" if off and point.value else "-"
        change = f"{point.value / before.value - 1:+.0%}" if before and before.value else "-"
        value = format_quantity(point.value, result.unit, digits=4 if result.unit else 15)
        rows.append((name_point(point), str(len(point.runs)), value, spread, change))
        if point.commit is None or not point.commit.is_dirty:
            before = point
    head, *body = align(rows, indent="  ")
    most = max(point.value for point in points) or 1.0
    lines = [f"#{head[1:]}"]
    for line, point in zip(body, points, strict=True):
        bar = "█" * round(BAR_COLUMNS * point.value / most)
        subject = printable(describe_point(point))[:SUBJECT_COLUMNS]
        lines.append(f"{line}  {bar:{BAR_COLUMNS}}  {subject}".rstrip())
    return lines
