"""Formats a comparison of runs as text, in the style of asv (airspeed velocity), or as Markdown for
a pull request.
"""

from collections import Counter
from collections.abc import Sequence

from emucoll.harness.formatting import format_or_dash, format_quantity, pluralize, printable
from emucoll.harness.report.answer import join_words
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.markdown import render_summary
from emucoll.harness.report.model import Reworded, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.program_lines import LineChange, name_line
from emucoll.harness.scaling.compare.schema import CompareResult, Row

_MARKS = {"worse": "+", "better": "-", "noise": "~", "same": " "}
"""The mark in front of a row, by verdict."""
_SIGNIFICANT_VERDICTS = ("worse", "better")
"""The verdicts by which the two sides differ."""
_WHOLE_RUN_METRICS = (
    *("total_s", "formation_s", "ranks.", "root.", "store.", "rss_", "peak_"),
    *("library.cpu_s", "library.peak_"),
)
"""Prefixes of the metrics that describe a whole run and not one of its phases."""
_MAX_LINES_SHOWN = 4
_HEADINGS = ("metric", "what", "ranks", "base", "candidate", "ratio", "95 %", "verdict")


def render_differences(result: CompareResult) -> str:
    """Return the whole comparison as text for stdout. Each row begins with a mark for its verdict,
    such as + for worse.
    """
    rows = [(_MARKS[row.verdict or "noise"], *_cells(row)) for row in result.rows if _is_shown(row)]
    return render_text(
        [f"{side.role} {printable(side.names[0])}: {side.text}" for side in result.operands],
        # The mark, the metric and what was run are words, and are aligned to the left.
        Table(("", *_HEADINGS), rows, text_columns=3).unless_empty(),
        _verdict(result.rows) if result.rows else None,
        *_lines_tables(result),
        warning_notes(result),
        failure_lines(result),
    )


def render_markdown(result: CompareResult) -> str:
    """Return the comparison as Markdown for a pull request: a table of what is worse or better, and
    the number of other metrics.
    """
    rows = [_cells(row) for row in result.rows if row.verdict in _SIGNIFICANT_VERDICTS]
    table = Table(_HEADINGS, rows).unless_empty()
    return render_summary(
        f"**{_count_verdicts(result.rows)}**", table, *_lines_tables(result), warning_notes(result)
    )


def _lines_tables(result: CompareResult) -> list[Table]:
    """Return a table of the lines that differ for each pair of programs."""
    return [
        lines_table([line for line in result.lines if line.of == of], f"{of}, {nranks} ranks")
        for of, nranks in dict.fromkeys((line.of, line.nranks) for line in result.lines)
    ]


def lines_table(changes: Sequence[LineChange], caption: str) -> Table:
    """Return the largest differences between the lines of two programs, for each quantity."""
    rows = []
    for quantity in dict.fromkeys(change.quantity for change in changes):
        own = [change for change in changes if change.quantity == quantity]
        own.sort(key=lambda change: -abs(change.candidate - change.base))
        for change in own[:_MAX_LINES_SHOWN]:
            line = name_line(change.location, change.function)
            values = f"{change.base:,.0f}", f"{change.candidate:,.0f}"
            rows.append((change.operation, quantity, *values, line))
    head = ("operation", "metric", "base", "candidate", "line")
    return Table(head, rows, text_columns=2, caption=caption, extra_text_columns=("line",))


def _count_verdicts(rows: Sequence[Row]) -> str:
    """Return how many metrics have each verdict, such as `2 worse, 40 same`. Metrics that only one
    side has are counted separately.
    """
    counts = Counter("one-sided" if _is_one_sided(row) else row.verdict for row in rows)
    wording = {"noise": "too noisy to tell", "one-sided": "on one side alone"}
    verdicts = [verdict for verdict in (*_MARKS, "one-sided") if counts[verdict]]
    return ", ".join(f"{counts[verdict]} {wording.get(verdict, verdict)}" for verdict in verdicts)


def _verdict(rows: Sequence[Row]) -> Reworded:
    """Return how many metrics have each verdict, on a terminal as sentences."""
    counts = Counter("one-sided" if _is_one_sided(row) else row.verdict for row in rows)
    changes = [f"{word} in {counts[word]:,}" for word in _SIGNIFICANT_VERDICTS if counts[word]]
    metrics = pluralize(len(rows), "metric")
    text = f"The candidate is {join_words(changes)} of {metrics}."
    if not changes:
        text = f"The candidate is not clearly better or worse in any of {metrics}."
    if counts["noise"]:
        text += f" The measurements are too noisy to judge {counts['noise']:,} of them."
    if counts["one-sided"]:
        text += f" Only one side has a value for {counts['one-sided']:,} of them."
    return Reworded(f"{_count_verdicts(rows)} (--json lists all)", f"{text} --json lists them all.")


def _is_one_sided(row: Row) -> bool:
    """Return whether only one side has this metric."""
    return row.base is None or row.candidate is None


def _is_shown(row: Row) -> bool:
    """Return whether the text lists this metric: if it is worse or better, or if it is too noisy
    to judge and describes the whole run.
    """
    if row.verdict == "noise":
        return not _is_one_sided(row) and row.metric.startswith(_WHOLE_RUN_METRICS)
    return row.verdict in _SIGNIFICANT_VERDICTS


def _cells(row: Row) -> tuple[str | None, ...]:
    """Return a metric's table cells: its name, what was run (`row.of`), ranks, both values, their
    ratio, the ratio's confidence interval, and the verdict or a note in its place.
    """
    values = (format_quantity(value, row.unit, digits=4) for value in (row.base, row.candidate))
    ratio, interval = format_or_dash(row.ratio, ".3g"), None
    if row.low is not None and row.high is not None and row.low != row.high:
        interval = f"{row.low:.3g}-{row.high:.3g}"
    verdict = row.note or row.verdict
    return (row.metric, row.of or "", str(row.nranks), *values, ratio, interval, verdict)
