"""Arranges a report as the sections of a page: the verdict, its own, and the environment."""

import msgspec
from msgspec.structs import replace

from emucoll.harness.report.common import describe_environment, urgent_statements, warning_notes
from emucoll.harness.report.failure import failure_blocks
from emucoll.harness.report.model import (
    Block,
    Chart,
    Flame,
    Folded,
    Indented,
    Labelled,
    Legend,
    Line,
    Notes,
    Page,
    PageBlock,
    Report,
    Section,
    Statement,
    Table,
    Text,
)
from emucoll.harness.report.text import verdict_with_warnings


def to_page(report: Report) -> Page:
    """Return the page of a report."""
    own = [section for section in report.sections if section is not None]
    verdict = verdict_section(replace(report, verdict=verdict_with_warnings(report)))
    return Page(report.title, [verdict, *own, _environment_section(report)])


def verdict_section(report: Report) -> Section:
    """Return the first section of a page: the failure if there is one, and then the statements."""
    failure = [] if report.explains_error else failure_blocks(report.result)
    parts: list[Labelled] = []
    for statement in report.verdict:
        is_headline = not failure and not parts
        if statement.label or not parts:
            parts.append(Labelled(statement.label, []))
        if statement.text:
            parts[-1].blocks.append(_statement_text(statement, is_headline))
        if statement.table is not None:
            parts[-1].blocks.append(statement.table.for_people())
    urgent = [Text(statement.text, "bad") for statement in urgent_statements(report.result)]
    return Section(name="verdict", title="Verdict", blocks=[*urgent, *failure, *parts])


def _statement_text(statement: Statement, is_headline: bool) -> Text:
    if statement.is_command or statement.is_source:
        return Text(statement.text, "code")
    if statement.is_failure:
        return Text(statement.text, "bad")
    return Text(statement.text, "lead" if is_headline else "plain")


def _environment_section(report: Report) -> Section:
    result = report.result
    # All other warnings are part of the verdict.
    routine = [note for note in warning_notes(result).entries if note[0] in report.routine_warnings]
    blocks: list[Block] = [Table(("warning", ""), routine, text_columns=2)]
    if report.limits is not None:
        blocks.append(f"Limits of this result: {report.limits}")
    setup = [block.text for block in page_blocks(report.setup) if isinstance(block, Text)]
    if result.environment is not None:
        setup.append(describe_environment(result.environment))
    blocks.append(Text("\n".join(dict.fromkeys(setup)), look="quiet") if setup else None)
    if result.environment is not None and result.environment.command is not None:
        blocks.append(Text(result.environment.command, look="code"))
    rows = [
        (entry.name, entry.origin, entry.because, f"{entry.value:g} {entry.unit or ''}".rstrip())
        for entry in report.inputs
    ]
    blocks.append(Table(("input", "origin", "reason", "value"), rows, text_columns=3))
    if result.spec is not None:
        spec = msgspec.json.format(msgspec.json.encode(result.spec)).decode()
        blocks.append(Folded("All options, including the defaults", spec))
    return Section(name="environment", title="Warnings, limits and environment", blocks=blocks)


def page_blocks(block: Block) -> list[PageBlock]:
    """Return a block in the forms that the template can show. Empty tables are left out."""
    match block:
        case None:
            return []
        case str():
            return [Text(block)]
        case Line() if block.command:  # long commands would hide the sentences between them
            return [Folded(block.text.rstrip(": ") or "Command", block.command)]
        case Line() | Indented():
            return [Text(block.text)]
        case Notes():
            return [Text(f"{name}: {text}") for name, text in block.entries]
        case Table():
            return [_with_commas(block.for_people())] if block.rows else []
        case Text() | Chart() | Flame() | Legend() | Folded() | Labelled():
            return [block]
        case _:
            return [shown for element in block for shown in page_blocks(element)]


def _with_commas(table: Table) -> Table:
    """Separate the thousands of counts. A number in a column of words is a name, such as a rank."""
    rows = [
        [
            f"{cell:,}" if isinstance(cell, int) and not table.holds_words(column) else cell
            for column, cell in enumerate(row)
        ]
        for row in table.rows
    ]
    return replace(table, rows=rows)
