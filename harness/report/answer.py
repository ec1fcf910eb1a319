"""A command's answer in a few labelled sentences, which a terminal shows instead of the tables, and
with which a page begins.
"""

import shlex
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.formatting import pluralize, printable
from emucoll.harness.reflow import DEFAULT_COLUMNS, Reflowable, fit_command, fit_words
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.model import Block, Section, Table, Text
from emucoll.harness.report.terminal import table_lines
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import Document, RunWarning

LABEL_COLUMNS = 9
_PLAIN_PHRASES = {
    "nothing is under way at": "the run got stuck at",
    "no rank has done in time what it waited for": "the rank timed out while it waited for others",
    "each waits for something that the next would do only afterwards": "each of these ranks waits "
    "for the next one, so none can continue",
}
"""How a terminal words the parts of errors that pipes and JSON keep for the sake of scripts."""
_LOWERCASE_NAMES = ("emucoll", "perf", "torchft", "torchrun")


class Statement(NamedTuple):
    """One paragraph of an answer. Without a label it continues the one before."""

    label: str
    text: str
    is_failure: bool = False
    is_command: bool = False
    """A command is wrapped with backslashes, so that it can be copied."""
    table: Table | None = None
    """A small table that a terminal shows after the text."""


def render_statements(statements: Sequence[Statement]) -> Reflowable:
    """Return the statements for a terminal."""
    margin = " " * LABEL_COLUMNS

    def lay_out(width: int) -> str:
        lines = []
        for statement in statements:
            label, text = statement.label.ljust(LABEL_COLUMNS), printable(statement.text)
            if statement.is_command:
                lines += fit_command(text, width, label)
            elif text:
                lines += fit_words(text, width, label, margin)
            if statement.table is not None:
                lines += table_lines(statement.table, width, prefix=margin)
        return "".join(f"{line}\n" for line in lines)

    return Reflowable(lambda width: lay_out(width or DEFAULT_COLUMNS))


def render_answer(result: Document, statements: Sequence[Statement]) -> Reflowable:
    """Return the statements for a terminal, after the details of the result's failure, if any."""
    if (error := result.error) is None:
        return render_statements(statements)
    # Long details may push their first line off the screen, so the verdict follows them.
    if error.traceback:
        statements = [*failure_statements(result), *statements]
    elif error.stacks is not None or error.waiting:
        text = "The run did not finish."
        if error.rank is not None:
            text += f" The evidence above points to rank {error.rank}."
        statements = [Statement("FAILED", text, is_failure=True), *statements]
    if error.stacks is not None:  # the stacks show the waiting ranks in fewer lines
        error = replace(error, waiting=[])
    error = replace(error, what=_reword(error.what), cause=error.cause and _reword(error.cause))
    return render_failure(replace(result, error=error)) + "\n" + render_statements(statements)


def _reword(text: str) -> str:
    for phrase, plain_phrase in _PLAIN_PHRASES.items():
        text = text.replace(phrase, plain_phrase)
    return text


def labelled(label: str, texts: Iterable[str]) -> list[Statement]:
    """Return a statement for each text, of which only the first has the label."""
    return [Statement("" if index else label, text) for index, text in enumerate(texts)]


def warning_statements(
    warnings: Iterable[RunWarning], plain_texts: Mapping[str, str] | None = None
) -> list[Statement]:
    """Return a statement for each warning, which ends with its code. `plain_texts` replace the
    texts of the warnings with these codes.
    """
    statements = []
    for warning in warnings:
        text = (plain_texts or {}).get(warning.code, warning.text)
        statements.append(Statement("WARNING", f"{as_sentence(text)} [{warning.code}]"))
    return list(dict.fromkeys(statements))


def closing_statements(
    result: Document,
    out: str | None,
    page_file: str,
    routine: Container[str] = (),
    plain_texts: Mapping[str, str] | None = None,
) -> list[Statement]:
    """Return the warnings, and how to see more. Warnings with a `routine` code come with nearly
    every result, and are only counted.
    """
    tables = "Add -v to see all tables"
    if named := [warning.code for warning in result.warnings if warning.code in routine]:
        tables += f" and {pluralize(len(named), 'routine warning')}"
    page = "Add --out DIR to get an HTML report"
    if out is not None and is_saved(result):
        page = f"The HTML report is {out.rstrip('/')}/{page_file}"
    shown = (warning for warning in result.warnings if warning.code not in routine)
    return [*warning_statements(shown, plain_texts), Statement("more", f"{tables}. {page}.")]


def more_statement(result: Document, out: str | None, kept_as: str | None = None) -> Statement:
    """Return how to see all tables and an HTML report, for a command that writes none by itself.
    `kept_as` is the run's id in the history of runs.
    """
    tables = "Add -v to see all tables."
    if kept_as is not None:
        tables = f"To see all tables, add -v or run `emucoll show {kept_as}`."
    page = "For an HTML report, add --out DIR and then run `emucoll report DIR`."
    if source := (out if is_saved(result) else None) or kept_as:
        page = f"For an HTML report, run `emucoll report {shlex.quote(source)}`."
    return Statement("more", f"{tables} {page}")


def verdict_section(statements: Sequence[Statement]) -> Section:
    """Return the first section of a page. The first statement that is no failure stands out."""
    lead = next((statement for statement in statements if not statement.is_failure), None)
    blocks: list[Block] = []
    for statement in statements:
        if statement.is_command:
            blocks.append(Text(statement.text, "code"))
        elif statement.is_failure:
            blocks.append(Text(statement.text, "bad"))
        else:
            blocks.append(Text(statement.text, "lead" if statement is lead else "plain"))
    return Section(name="verdict", title="Verdict", blocks=blocks)


def failure_statements(result: Document) -> list[Statement]:
    """Return why the command has failed, if it has."""
    if result.error is None:
        return []
    return [Statement("FAILED", as_sentence(result.error.what), is_failure=True)]


def as_sentence(text: str) -> str:
    """Return `text` with a full stop, and with a capital unless it begins with a name from code."""
    first_word = text.partition(" ")[0]
    if first_word.isalpha() and first_word.islower() and first_word not in _LOWERCASE_NAMES:
        text = text[0].upper() + text[1:]
    return f"{text.rstrip('.')}."


def join_words(words: Sequence[str]) -> str:
    """Return `a`, `a and b`, or `a, b and c`."""
    return " and ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))
