"""Fits text to the width of a terminal. Text for a pipe or a file passes unchanged.

Whatever writes to stdout or stderr calls `fit_for`. Plain text is wrapped there line by line. Text
with more structure, such as tables and paragraphs, is a `Reflowable`, which is laid out again.
"""

import os
import re
from collections.abc import Callable, Iterable
from typing import Protocol, Self

DEFAULT_COLUMNS, MIN_COLUMNS = 80, 30
"""The width of a terminal that does not report one, and the least width that text is fitted to."""
_INDENTATION = re.compile(r"(?:#(?= ))? *")
_WORD = re.compile(r"( *)(\S+)")
_VALUE = r"(?:'[^']*'|\"[^\"]*\"|\S)++"
"""A word of the shell, which may have spaces within quotes."""
_PHRASE = re.compile(
    rf"""(\ *)(
        \S*emucoll\ [a-z]+(?:\ {_VALUE})?(?:\ --?[a-z]\S*(?:\ (?!-){_VALUE})?)+
        | emucoll\ (?:show|report)\ {_VALUE}
        | sysctl\ -w\ {_VALUE}
        | \S*`[^`]+`\S*
        | not\ certain\S*
        | \d+\ ×\ \S+
        | \S*\d\ (?:[nµm]?s|min|h|[KMGT]iB)\b\S*
        | \S+
    )""",
    re.VERBOSE,
)
"""A word, or words that should stay on one line: a command within a sentence, a number with its
unit, or a verdict whose second half alone would say the opposite.
"""
_ARGUMENT = re.compile(rf"( *)(-{_VALUE} (?!-){_VALUE}|{_VALUE})")
"""An option with its value, or another word of a command."""
_SHELL_WORD = re.compile(rf"( *)({_VALUE})")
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


def fit_words(text: str, width: int, first_indent: str = "", next_indent: str = "") -> list[str]:
    """Wrap `text` between words. Only a word that is longer than `width` makes a line too long."""
    pieces = _split(text, _PHRASE, _WORD, width - len(next_indent))
    return _fill(pieces, width, first_indent, next_indent)


def fit_command(command: str, width: int, label: str = "") -> list[str]:
    """Wrap a command that follows a `label`, so that a shell still reads it as one command."""
    if len(label + command) <= width:
        return [label + command]
    indent = " " * (len(indentation_of(label)) + 2)
    width -= len(_CONTINUED)
    pieces = _split(command, _ARGUMENT, _SHELL_WORD, width - len(indent))
    # A backslash after a label that stands alone would be no part of the command.
    label_lines = []
    if len(label + pieces[0][1]) > width:
        label_lines, label = fit_line(label.rstrip(), width), indent
    *lines, last = _fill(pieces, width, label, indent)
    return [*label_lines, *(line + _CONTINUED for line in lines), last]


def _split(
    text: str, phrase: re.Pattern[str], word: re.Pattern[str], room: int
) -> list[tuple[str, str]]:
    """Return the phrases of `text`, each after its spaces. Those that exceed `room` are split."""
    pieces: list[tuple[str, str]] = []
    for gap, found in phrase.findall(text):
        pieces += [(gap, found)] if len(found) <= room else word.findall(gap + found)
    return pieces


def _fill(
    pieces: Iterable[tuple[str, str]], width: int, first_indent: str, next_indent: str
) -> list[str]:
    lines, line = [], first_indent
    for gap, piece in pieces:
        if len(line + gap + piece) <= width:
            line += gap + piece
            continue
        if line != indentation_of(line):
            lines.append(line.rstrip())
        # A long word, such as a path, gives up the indentation.
        line = next_indent + piece if len(next_indent + piece) <= width else piece
    return [*lines, line.rstrip()]
