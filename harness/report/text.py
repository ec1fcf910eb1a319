"""Writes a report as text: its verdict for a terminal, or all of it for a pipe and for `-v`."""

from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import as_sentence, pluralize, printable
from emucoll.harness.reflow import DEFAULT_COLUMNS, Reflowable, fit_command
from emucoll.harness.report.common import urgent_statements, warning_notes
from emucoll.harness.report.failure import failure_label, failure_lines, render_stacks
from emucoll.harness.report.model import (
    Block,
    Indented,
    Line,
    Report,
    Section,
    Statement,
    labelled,
)
from emucoll.harness.report.terminal import WIDTH, render_text, table_lines, text_lines
from emucoll.harness.results.files import REAL_FILES_CHANGED

MIN_LABEL_COLUMNS = 9
_MAX_LABEL_COLUMNS = 16
"""A longer label, such as `PASSED up to 4,096 ranks`, does not widen the column of the others."""
_WARNINGS_WITH_PATHS = ("unread", "empty")


def render_summary(report: Report) -> Reflowable:
    """Return the verdict for a terminal, with the warnings that matter and how to see more."""
    codes = [code for code, _ in warning_notes(report.result).entries]
    routine_count = sum(code in report.routine_warnings for code in codes)
    routine = f" and {pluralize(routine_count, 'routine warning')}" if routine_count else ""
    more = Statement("more", f"Add -v to see all tables{routine}. {report.saved or ''}".rstrip())
    statements = [*verdict_with_warnings(report), more]
    return Reflowable(lambda width: _lay_out_verdict(report, statements, width or DEFAULT_COLUMNS))


def verdict_with_warnings(report: Report) -> list[Statement]:
    """Return the verdict as a terminal and a page show it: with all warnings that limit it."""
    notes, warnings = [], []
    for code, text in warning_notes(report.result).entries:
        if code in report.routine_warnings or code == REAL_FILES_CHANGED:
            continue
        if code in report.mild_warnings:
            notes.append(text)
        else:
            warnings.append(_warning_statement(code, text))
    continues_notes = _last_label(report.verdict) == "note"
    return [*report.verdict, *labelled("" if continues_notes else "note", notes), *warnings]


def _warning_statement(code: str, text: str) -> Statement:
    return Statement("WARNING", f"{text} [{code}]", has_path=code in _WARNINGS_WITH_PATHS)


def _last_label(statements: Sequence[Statement]) -> str:
    return next((statement.label for statement in reversed(statements) if statement.label), "")


def render_full(report: Report) -> Reflowable:
    """Return the whole report. It ends with the verdict, since logs are read from their end."""
    statements = [
        statement if statement.keeps_table else statement._replace(table=None)
        for statement in report.verdict
    ]
    blocks = [
        block
        for section in report.sections
        if isinstance(section, Section)
        for block in _titled_blocks(section)
    ]
    if not blocks and report.setup is None:  # there are no tables to tell the verdict apart from
        warnings = [_warning_statement(*entry) for entry in warning_notes(report.result).entries]
        return Reflowable(lambda width: _lay_out_verdict(report, [*statements, *warnings], width))
    tables = render_text(
        [Line(report.title), report.setup],
        *blocks,
        None if report.limits is None else f"Limits of this result: {report.limits}",
        warning_notes(report.result),
        None if report.saved is None else Line(report.saved),
    )

    def lay_out_verdict(width: int | None) -> str:
        # In a pipe, a line without `#` would be taken for a row of data.
        prefix = "# " if width is None else ""
        text = _lay_out_verdict(report, statements, width, prefix)
        return f"{prefix.rstrip()}\n{text}" if text else ""

    return tables + Reflowable(lay_out_verdict)


def _titled_blocks(section: Section) -> list[Block]:
    """Return the blocks of a section that text can show, the first of them after the title."""
    shown = [block for block in section.blocks if text_lines(block)]
    return [[Line(section.title), shown[0]], *shown[1:]] if shown else []


def _lay_out_verdict(
    report: Report, statements: Sequence[Statement], width: int | None, prefix: str = ""
) -> str:
    """Return the details of the report's failure, if it has one, and then the statements."""
    failure, lines = report.result.error, []
    if not report.explains_error and not report.result.ok:
        lines = _failure_details(report, width, prefix)
        # The end of a log must not look like a success, and on a terminal long details may push
        # their first line off the screen. In both cases the verdict repeats the failure.
        is_long = failure is not None and (failure.traceback or failure.stacks or failure.waiting)
        if failure is not None and (is_long or (width is None and statements)):
            label = failure_label(report.result)
            statements = [Statement(label, as_sentence(failure.what)), *statements]
        lines += [prefix.rstrip()] if statements else []
    urgent = _statement_lines(urgent_statements(report.result), width, prefix)
    lines = [*urgent, *lines, *_statement_lines(statements, width, prefix)]
    return "".join(f"{line}\n" for line in lines)


def _statement_lines(statements: Sequence[Statement], width: int | None, prefix: str) -> list[str]:
    lines = []
    widths = [len(statement.label) + 1 for statement in statements]
    columns = max(
        [MIN_LABEL_COLUMNS, *(needed for needed in widths if needed <= _MAX_LABEL_COLUMNS)]
    )
    for statement in statements:
        label, margin = prefix + statement.label.ljust(columns), prefix + " " * columns
        if len(statement.label) >= columns:
            label += ": "
        if statement.is_command and width is not None:
            lines += fit_command(printable(statement.text), width, label)
        elif statement.text:
            pipe_width = None if statement.is_command or statement.has_path else WIDTH
            lines += text_lines(Indented(statement.text, label, margin, pipe_width), width)
        if statement.table is not None:
            lines += table_lines(statement.table, width, prefix=margin)
    return lines


def _failure_details(report: Report, width: int | None, prefix: str) -> list[str]:
    result = report.result
    stacks = None if result.error is None else result.error.stacks
    if result.error is not None and stacks is not None:
        # The stacks show the waiting ranks in fewer lines.
        result = replace(result, error=replace(result.error, waiting=[]))
    stack_lines = [Line(line, prefix) for line in render_stacks(stacks, indent="  ").splitlines()]
    return text_lines([failure_lines(result, prefix), stack_lines], width)
