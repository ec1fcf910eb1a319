"""Restores lines that a terminal, an editor or a mail program has wrapped at some column.

The first lines of NCCL in a text show whether it is wrapped, and at which column: they are cut off,
and joined with the next line they are complete.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from emucoll.harness.diagnosis.nccl_logs.messages import is_complete, is_consistent, parse
from emucoll.harness.diagnosis.nccl_logs.prefixes import find_headers, without_tags
from emucoll.harness.diagnosis.nccl_logs.records import UNKNOWN_ORIGIN, Topology

SAMPLE_LINES = 400
"""The number of lines that decide whether a text is wrapped, counted from the first line of
NCCL.
"""
MAX_COLUMNS = 400
"""The highest number of columns at which a text may be wrapped; no terminal is wider."""
MAX_CHARACTERS = 4096
"""The highest number of characters in a restored line: more than NCCL writes in one, including what
launchers add.
"""

_NCCL_LINE_START = re.compile(r"[^\s:]+:\d{1,10}:\d{1,10}(?: |$)")
"""Matches the beginning of a line of NCCL."""


@dataclass(frozen=True, slots=True)
class _WrapStyle:
    """How a text was wrapped."""

    width: int
    """The column at which the text was wrapped."""
    cuts_words: bool
    """True if words were cut at that column, False if lines were broken at blanks."""

    def join(self, line: str, last_piece: str, next_piece: str) -> str | None:
        """Return `line` continued by `next_piece`, or None if the line had ended. `last_piece` is
        the part of `line` that stood in the previous row.
        """
        if self.cuts_words:
            was_full = len(last_piece) == self.width
        else:
            next_word = next_piece.partition(" ")[0]
            was_full = len(last_piece) + 1 + len(next_word) > self.width
        # A line has ended if its row had room left, or the next row is empty or begins a new line
        # of NCCL.
        if not (was_full and next_piece) or _NCCL_LINE_START.match(without_tags(next_piece)):
            return None
        separator = "" if self.cuts_words or last_piece.endswith(" ") else " "
        return line + separator + next_piece


@dataclass(slots=True)
class LineUnwrapper:
    """Restores the lines of one source, which are passed in one after the other."""

    _sample: list[str] = field(default_factory=list)
    _style: _WrapStyle | Literal["unknown"] | None = "unknown"
    """How the text was wrapped; None if it was not, and "unknown" until enough lines were read."""
    _line: str | None = None
    """The current line, which may continue in the next piece."""
    _last_piece: str = ""
    """The last piece of the current line."""

    def feed(self, piece: str) -> Sequence[str]:
        """Take in the next row of the text, and return the unwrapped lines that are complete now.
        The first rows are held back as a sample, which shows how the text was wrapped.
        """
        if self._style is None:  # the text is not wrapped
            return (piece,)
        if self._style == "unknown":
            # The sample begins at the first line of NCCL or RCCL.
            if not self._sample and "CCL" not in piece:
                return (piece,)
            self._sample.append(piece)
            return self._process_sample() if len(self._sample) >= SAMPLE_LINES else ()
        return self._append_piece(self._style, piece)

    def flush(self) -> Sequence[str]:
        """Return the remaining lines when the text has ended."""
        lines = [*self._process_sample()] if self._style == "unknown" else []
        if self._line is not None:
            lines.append(self._line)
            self._line = None
        return lines

    def _process_sample(self) -> Sequence[str]:
        """Find out from the sample how the text was wrapped, and return the lines that are
        complete.
        """
        pieces, self._sample = self._sample, []
        self._style = style = _detect_wrap_style(pieces)
        if style is None:
            return pieces
        return [line for piece in pieces for line in self._append_piece(style, piece)]

    def _append_piece(self, style: _WrapStyle, piece: str) -> Sequence[str]:
        """Append a piece to the current line if the line continues in it. Otherwise return the
        current line, and begin a new one.
        """
        if self._line is not None and len(self._line) < MAX_CHARACTERS:
            joined = style.join(self._line, self._last_piece, piece)
            if joined is not None:
                self._line, self._last_piece = joined, piece
                return ()
        ended = () if self._line is None else (self._line,)
        self._line, self._last_piece = piece, piece
        return ended


def _detect_wrap_style(pieces: Sequence[str]) -> _WrapStyle | None:
    """Return how these lines were wrapped, or None if they were not."""
    possible_continuations = sum(" NCCL INFO " not in piece for piece in pieces)
    if possible_continuations < 2:
        return None
    # In a wrapped text the longest row shows the column.
    width = max((len(piece) for piece in pieces), default=0)
    complete, cut = _count_complete_and_cut(pieces)
    if not cut or width > MAX_COLUMNS:
        return None
    # Try both styles, and take the first one that repairs the cut lines.
    for cuts_words in (True, False):
        style = _WrapStyle(width, cuts_words)
        unwrapper = LineUnwrapper(_style=style)
        lines = [line for piece in pieces for line in unwrapper.feed(piece)]
        lines += unwrapper.flush()
        complete_after, cut_after = _count_complete_and_cut(lines)
        # A single torn line that is followed by its tail looks wrapped, too. So at least two lines
        # must have continued, and three quarters of the cut lines must be repaired.
        if len(pieces) - len(lines) > 1 and complete_after > complete and cut_after * 4 <= cut:
            return style
    return None


def _count_complete_and_cut(lines: Iterable[str]) -> tuple[int, int]:
    """Return how many lines of NCCL's initialization are complete, and how many are cut off."""
    complete = cut = 0
    for line in lines:
        _, headers = find_headers(line)
        for header in headers:
            record = parse(UNKNOWN_ORIGIN, header.text)
            if isinstance(record, Topology):
                continue  # its end is not parsed, so a cut would not show
            if record is not None and is_complete(record) and is_consistent(record):
                complete += 1
            elif record is not None or header.text.startswith(("Init ti", "Bootstrap ti")):
                cut += 1  # a timings line may be cut too early to give a record
    return complete, cut
