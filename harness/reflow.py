"""Fits text to the width of a terminal. Text for a pipe or a file passes unchanged.

Whatever writes to stdout or stderr calls `fit_for`. Plain text is wrapped there line by line. Text
with more structure, such as tables and paragraphs, is a `Reflowable`, which is laid out again.
"""

import os
import re
import textwrap
from collections.abc import Callable
from typing import Protocol, Self

DEFAULT_COLUMNS, MIN_COLUMNS = 80, 30
"""The width of a terminal that does not report one, and the least width that text is fitted to."""
_INDENTATION = re.compile(r"(?:#(?= ))? *")
_VALUE = r"(?:'[^']*'|\"[^\"]*\"|\S)++"
"""A word of the shell, which may have spaces within quotes."""
_PHRASE = re.compile(
    rf"""(?<!\S)(?:
        \S*emucoll\ [a-z]+(?:\ {_VALUE})?(?:\ --?[a-z]\S*(?:\ (?!-){_VALUE})?)+
        | emucoll\ (?:show|report)\ {_VALUE}
        | sysctl\ -w\ {_VALUE}
        | \S*`[^`]+`\S*
        | not\ certain\S*
        | \d+\ ×\ \S+
        | \S*\d\ (?:[nµm]?s|min|h|[KMGT]iB)\b\S*
    )""",
    re.VERBOSE,
)
"""Words that should stay on one line: a command within a sentence, a number with its unit, or a
verdict whose second half alone would say the opposite.
"""
_OPTION_WITH_VALUE = re.compile(r"(?<!\S)-\S+ (?!-)\S+")
_GLUE = "\0"
"""Stands for a space at which `textwrap` must not break."""
_CONTINUED = " \\"


class Stream(Protocol):
    """Where text is written to."""

    def fileno(self) -> int:
        """Return the file descriptor."""


class Reflowable(str):
    """Text as a pipe gets it, which can be laid out again for a terminal of any width."""

    fit: Callable[[int], str]
    """Returns the text for a terminal with this many columns."""

    def __new__(cls, lay_out: Callable[[int | None], str]) -> Self:
        """`lay_out` returns the text for a terminal's width, and that for a pipe if given None."""
        text = super().__new__(cls, lay_out(None))
        text.fit = lay_out
        return text

    def __add__(self, other: str) -> Reflowable:
        """Append a text. This one must end with a line break."""
        return Reflowable(lambda width: "".join([fit(self, width), fit(other, width)]))


def terminal_width(stream: Stream | None) -> int | None:
    """Return the columns of the terminal that `stream` leads to; None if it is no terminal. The
    variable COLUMNS overrides what the terminal reports.
    """
    try:
        if stream is None:
            return None
        columns = os.get_terminal_size(stream.fileno()).columns
    except OSError, ValueError:  # no terminal, or closed
        return None
    if (setting := os.environ.get("COLUMNS", "")).isdecimal():
        columns = int(setting) or columns
    return max(MIN_COLUMNS, columns or DEFAULT_COLUMNS)


def fit_for(stream: Stream | None, text: str) -> str:
    """Return `text` as it should be written to `stream`."""
    return fit(text, terminal_width(stream))


def fit(text: str, width: int | None) -> str:
    """Return `text` for a terminal with `width` columns, or for a pipe if that is None."""
    if width is None:
        return text
    if isinstance(text, Reflowable):
        return text.fit(width)
    return "\n".join(part for line in text.split("\n") for part in fit_line(line, width))


def fit_line(line: str, width: int) -> list[str]:
    """Wrap a line that is too long. The further lines keep its `#`, and are indented more."""
    if len(line) <= width:
        return [line]
    indentation = indentation_of(line)
    return fit_words(line.removeprefix(indentation), width, indentation, f"{indentation}  ")


def indentation_of(line: str) -> str:
    """Return the spaces with which a line begins, with its `#` if it is a comment."""
    match = _INDENTATION.match(line)
    return match[0] if match else ""


def wrap(text: str, width: int, first_indent: str = "", next_indent: str = "") -> list[str]:
    """Wrap at spaces only, so that paths and flags stay whole."""
    return textwrap.wrap(
        text,
        width,
        initial_indent=first_indent,
        subsequent_indent=next_indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def fit_words(text: str, width: int, first_indent: str = "", next_indent: str = "") -> list[str]:
    """Wrap `text` between words. Only a word that is longer than `width` makes a line too long."""
    return _wrap_phrases(text, _PHRASE, width, first_indent, next_indent)


def fit_command(command: str, width: int, label: str = "") -> list[str]:
    """Wrap a command that follows a `label`, so that a shell still reads it as one command."""
    if len(label + command) <= width:
        return [label + command]
    indent = " " * (len(indentation_of(label)) + 2)
    width -= len(_CONTINUED)
    words = re.sub(_VALUE, lambda word: word[0].replace(" ", _GLUE), command)
    *lines, last = _wrap_phrases(words, _OPTION_WITH_VALUE, width, label, indent)
    # A backslash after a label that stands alone would be no part of the command.
    label_lines = fit_line(lines.pop(0), width) if lines[:1] == [label.rstrip()] else []
    return [*label_lines, *(line + _CONTINUED for line in lines), last]


def _wrap_phrases(
    text: str, phrase: re.Pattern[str], width: int, first_indent: str, next_indent: str
) -> list[str]:
    """Wrap `text`, and keep each match of `phrase` on one line if a line has room for it."""

    def glue(match: re.Match[str]) -> str:
        return match[0].replace(" ", _GLUE) if len(next_indent + match[0]) <= width else match[0]

    lines = []
    for line in wrap(phrase.sub(glue, text), width, first_indent, next_indent):
        if len(line) > width:  # one long word, such as a path, which gets a line of its own
            label, _, word = line.rpartition(" ")
            if label.strip("# "):
                lines.append(label.rstrip())
            line = next_indent + word if len(next_indent + word) <= width else word
        lines.append(line.replace(_GLUE, " "))
    return lines or [first_indent.rstrip()]
