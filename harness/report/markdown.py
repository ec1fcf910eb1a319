"""Writes a report as Markdown, for pull requests on GitHub and GitLab."""

import re

from emucoll.harness.formatting import as_sentence, one_line, printable_lines
from emucoll.harness.report.common import COMMAND_PATTERN, urgent_statements, warning_notes
from emucoll.harness.report.failure import failure_label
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
    Report,
    Section,
    Statement,
    Table,
    Text,
)
from emucoll.harness.results.schema import RunError

_MARKS = {"OK": "✅ ", "PASSED": "✅ ", "FAILED": "❌ ", "UNCLEAR": "❔ "}
"""The symbol before a verdict, by its label."""
_MARKUP = re.compile(
    r"[\\`*~\[\]<>&|$]|(?<![^\W_])_|_(?![^\W_])|^[-+#](?=[-+#]*\s)|(?<=^\d)[.)](?!\S)"
)
"""Characters that would act as markup in a table's cell or a list's item. An underscore within a
word does not.
"""
_QUOTED_CODE = re.compile(rf"(?<!`)( ?`(?:{COMMAND_PATTERN}|[^`]+(?=` at \S+:\d))`(?!`) ?)")
"""A command, or a condition that is followed by its place, with its backticks and the spaces around
them.
"""
_LOCATION = re.compile(r"(?<![^\s(])((?:[\w.-]+/)*[\w.-]+\.\w+:\d+)(?=[.,:)]*(?:\s|$))")
"""A `file:line` that stands as a word of its own."""
_SOURCE = re.compile(r"(?:The line is|The largest (?:rise is at|share comes from) .*?): (.+)$")
"""A line of source code at the end of a statement."""
_MENTION = re.compile(r"@(?=\w)")
"""An `@` that would notify the user whose name follows."""


def escape_markdown(text: str) -> str:
    """Return `text` on one line, escaped so that a table's cell or a list's item shows it
    literally.

    Markup is written as character references, since tables and code spans treat backslashes
    differently. An empty comment after `@` keeps `@name` from notifying a user of that name.
    """
    line = _MARKUP.sub(lambda match: f"&#{ord(match[0])};", one_line(text))
    return _MENTION.sub("@<!-- -->", line)


def render_markdown(report: Report) -> str:
    """Return the report as a comment for a pull request, which begins with the verdict."""
    error = None if report.explains_error else report.result.error
    failure = _error_statements(failure_label(report.result), error)
    headline, *statements = [*failure, *report.verdict]
    mark, label = _MARKS.get(headline.label, ""), escape_markdown(headline.label)
    paragraphs = [
        *map(_list_item, urgent_statements(report.result)),
        f"{mark}**{label}**: {_with_code(headline.text)}",
        _code_block(error.evidence) if error is not None and error.evidence else "",
        "\n".join(_list_item(statement) for statement in statements if statement.text),
        *_paragraphs(
            [section.blocks for section in report.sections if isinstance(section, Section)]
        ),
        *_paragraphs(warning_notes(report.result)),
    ]
    return "\n\n".join(filter(None, paragraphs)) + "\n"


def _error_statements(heading: str, error: RunError | None) -> list[Statement]:
    if error is None:
        return []
    details = {heading: error.what, "cause": error.cause, "next": error.next}
    return [Statement(label, as_sentence(text)) for label, text in details.items() if text]


def _list_item(statement: Statement) -> str:
    label = f"**{escape_markdown(statement.label)}**: " if statement.label else ""
    if statement.is_command or statement.is_source:
        return f"- {label}{_code_span(statement.text)}"
    text = one_line(statement.text)
    if source := _SOURCE.search(text):
        return f"- {label}{_with_code(text[: source.start(1)])} {_code_span(source[1])}"
    return f"- {label}{_with_code(text)}"


def _with_code(text: str) -> str:
    """Return escaped text, in which commands, conditions and locations are shown as code."""
    pieces = _QUOTED_CODE.split(one_line(text))
    for at in range(0, len(pieces), 2):  # splitting leaves the code at the odd positions
        pieces[at] = _LOCATION.sub(r"`\1`", escape_markdown(pieces[at]))
    return "".join(pieces)


def _code_span(text: str) -> str:
    fence = "`" * max([1, *(len(run) + 1 for run in re.findall("`+", text))])
    padding = " " if "`" in text else ""
    return f"{fence}{padding}{one_line(text)}{padding}{fence}"


def _paragraphs(block: Block) -> list[str]:
    """Return the Markdown of a block, in parts that need an empty line between them."""
    match block:
        case None | Chart() | Flame() | Legend() | Folded() | Labelled():
            return []
        case str():
            return [escape_markdown(block)]
        case Text() if block.look in ("code", "lines"):
            return [_code_block(block.text)]
        case Line():
            return [
                escape_markdown(block.text),
                _code_block(block.command) if block.command else "",
            ]
        case Text() | Indented():
            return [escape_markdown(block.text)]
        case Notes():
            items = (f"{block.prefix}{name.strip()}: {text}" for name, text in block.entries)
            return ["\n".join(f"- {escape_markdown(item)}" for item in items)]
        case Table():
            table = _table(block.for_people())
            return [escape_markdown(block.caption), table] if block.rows else []
        case _:
            return [paragraph for element in block for paragraph in _paragraphs(element)]


def _table(table: Table) -> str:
    head, *rows = (
        f"| {' | '.join(map(escape_markdown, row))} |" for row in (table.head, *table.cells)
    )
    return "\n".join([head, f"|{'---|' * len(table.head)}", *rows])


def _code_block(text: str) -> str:
    # Only a fence that is at least as long as the opening one ends the block.
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
    return f"{fence}\n{printable_lines(text)}\n{fence}"
