"""Builds the report of a comparison. The table of runs is in the style of airspeed velocity."""

from collections.abc import Iterator, Sequence

from emucoll.harness.diagnosis.init_analysis.naming import format_versions
from emucoll.harness.formatting import format_or_dash, format_quantity
from emucoll.harness.report.model import Report, Section, Table, Text
from emucoll.harness.results.program_lines import LineChange, name_line
from emucoll.harness.scaling.compare.log_sections import log_sections
from emucoll.harness.scaling.compare.schema import CompareResult, Row
from emucoll.harness.scaling.compare.verdict import (
    SIGNIFICANT_VERDICTS,
    is_one_sided,
    verdict_statements,
)

_MARKS = {"worse": "+", "better": "-", "noise": "~", "same": " "}
"""The mark in front of a row, by verdict."""
_WHOLE_RUN_METRICS = (
    *("total_s", "formation_s", "ranks.", "root.", "store.", "rss_", "peak_"),
    *("library.cpu_s", "library.peak_", "script.cpu_s", "script.peak_"),
)
"""Prefixes of the metrics that describe a whole run and not one of its phases."""
_MAX_LINES_SHOWN, _MAX_NAMES = 4, 4
_HEADINGS = ("", "metric", "what", "ranks", "base", "candidate", "ratio", "95 %", "verdict")
_LEGEND = (
    "In the first column, + means that the candidate is worse, - that it is better, and ~ that the "
    "data is too noisy. The column 95 % has the ratio's confidence interval, if repeats give one."
)


def build_report(result: CompareResult) -> Report:
    """Return the report on two runs, a run and logs, or logs alone."""
    return Report(
        result=result,
        title="Comparison" if result.rows or not result.file_count else "Analysis of a job's logs",
        verdict=verdict_statements(result),
        setup=list(_describe_operands(result)),
        sections=[_differences_section(result.rows), _lines_section(result), *log_sections(result)],
    )


def _describe_operands(result: CompareResult) -> Iterator[str]:
    """Yield what is compared, and which NCCL versions wrote the logs."""
    for operand in result.operands:
        if result.ranks:  # the logs of both jobs are described as one operand
            base, candidate = operand.names
            yield from (f"Base: {base}", f"Candidate: {candidate}")
            continue
        names = ", ".join(operand.names[:_MAX_NAMES])
        if (omitted := len(operand.names) - _MAX_NAMES) > 0:
            names += f" and {omitted} more"
        role = operand.role.capitalize() if len(result.operands) > 1 else "Logs"
        yield f"{role}: {names} ({operand.text})"
    if result.versions:
        yield f"Versions: {format_versions(result.versions)}"


def _differences_section(rows: Sequence[Row]) -> Section:
    """Return the metrics in which runs differ. The phases of logs have sections of their own."""
    cells = [_cells(row) for row in rows if row.of is not None and _is_shown(row)]
    table = Table(_HEADINGS, cells, text_columns=3)
    legend = Text(_LEGEND, look="quiet") if cells else None
    return Section("differences", "Metrics that differ", [[table, legend]])


def _lines_section(result: CompareResult) -> Section:
    """Return a table of the lines that differ for each pair of programs."""
    tables = [
        lines_table([line for line in result.lines if line.of == of], f"{of}, {nranks} ranks")
        for of, nranks in dict.fromkeys((line.of, line.nranks) for line in result.lines)
    ]
    return Section("lines", "Source lines whose traffic differs", tables)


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


def _is_shown(row: Row) -> bool:
    """Return whether the text lists this metric: if it is worse or better, or if it is too noisy
    to judge and describes the whole run.
    """
    if row.verdict == "noise":
        return not is_one_sided(row) and row.metric.startswith(_WHOLE_RUN_METRICS)
    return row.verdict in SIGNIFICANT_VERDICTS


def _cells(row: Row) -> tuple[str | None, ...]:
    """Return a metric's cells, in the order of `_HEADINGS`."""
    values = (format_quantity(value, row.unit, digits=4) for value in (row.base, row.candidate))
    ratio, interval = format_or_dash(row.ratio, ".3g"), None
    if row.low is not None and row.high is not None and row.low != row.high:
        interval = f"{row.low:.3g}-{row.high:.3g}"
    mark, verdict = _MARKS[row.verdict or "noise"], row.note or row.verdict
    return (mark, row.metric, row.of or "", str(row.nranks), *values, ratio, interval, verdict)
