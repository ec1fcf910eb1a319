"""Renders a comparison of runs as text, in the style of asv (airspeed velocity), or as Markdown for
a pull request.

This module shows what the result holds and calculates nothing.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_quantity, printable
from emucoll.harness.report import markdown
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment
from emucoll.harness.scaling.compare.schema import CompareResult, Row

_MARKS = {"worse": "+", "better": "-", "noise": "~", "same": " "}
"""The mark in front of a row, by verdict."""
_DIFFERING = ("worse", "better")
"""The verdicts that say that the two sides differ."""
_WHOLE_RUN_METRICS = ("total_s", "formation_s", "ranks.", "root.", "store.", "rss_", "peak_")
"""Prefixes of the metrics that describe a whole run and not one of its phases."""
_HEADINGS = ("", "metric", "what", "ranks", "base", "candidate", "ratio", "95 %", "verdict")
"""The headings of the table."""


def render_differences(result: CompareResult) -> str:
    """Return the whole comparison as text for stdout, ending with a newline."""
    shown = _rows_to_show(result.rows)
    blocks = [
        [
            line
            for each in result.operands
            for line in wrap_comment(f"{each.role} {printable(each.names[0])}: {each.text}")
        ],
        align([_HEADINGS, *map(_cells, shown)], left=3) if shown else [],
        wrap_comment(f"{summary(result.rows)} (--json lists all)") if result.rows else [],
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        failure_lines(result),
    ]
    return join_blocks(blocks)


def render_markdown(result: CompareResult) -> str:
    """Return the comparison as Markdown for a pull request: a table of what is worse or better, and
    the number of other metrics.
    """
    clear = [row for row in result.rows if row.verdict in _DIFFERING]
    lines = [f"**{summary(result.rows)}**", ""]
    if clear:
        lines += [*markdown.table(_HEADINGS[1:], [_cells(row)[1:] for row in clear]), ""]
    lines += [markdown.item(each.code, each.text) for each in result.warnings]
    return "\n".join(lines).rstrip() + "\n"


def summary(rows: Sequence[Row]) -> str:
    """Return how many metrics have each verdict."""
    both = [row for row in rows if not _is_one_sided(row)]
    counts = [(sum(row.verdict == verdict for row in both), verdict) for verdict in _MARKS]
    words = {"noise": "too noisy to tell"}
    counts.append((len(rows) - len(both), "on one side alone"))
    return ", ".join(f"{count} {words.get(verdict, verdict)}" for count, verdict in counts if count)


def _is_one_sided(row: Row) -> bool:
    """Return whether only one side has this metric."""
    return row.base is None or row.candidate is None


def _rows_to_show(rows: Sequence[Row]) -> list[Row]:
    """Return the rows to show: those that are worse or better, and of the inconclusive ones only
    those about the whole run.
    """
    return [
        row
        for row in rows
        if row.verdict in _DIFFERING
        or (
            row.verdict == "noise"
            and not _is_one_sided(row)
            and row.metric.startswith(_WHOLE_RUN_METRICS)
        )
    ]


def _cells(row: Row) -> tuple[str, ...]:
    """Return a row of the table, in the order of the headings."""
    interval = "-"
    if row.low is not None and row.high is not None and row.low != row.high:
        interval = f"{row.low:.3g}-{row.high:.3g}"
    return (
        _MARKS[row.verdict or "noise"],
        row.metric,
        row.of or "",
        str(row.nranks),
        format_quantity(row.base, row.unit, digits=4),
        format_quantity(row.candidate, row.unit, digits=4),
        "-" if row.ratio is None else f"{row.ratio:.3g}",
        interval,
        row.note or row.verdict or "-",
    )
