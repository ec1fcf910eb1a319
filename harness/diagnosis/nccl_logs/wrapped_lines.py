"""Restores lines that a terminal, an editor or a mail program has wrapped at some column.

The first lines of NCCL in a text show whether it is wrapped, and at which column: they are cut off,
and joined with the next line they are complete.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from emucoll.harness.diagnosis.nccl_logs.messages import is_complete, is_consistent, parse
from emucoll.harness.diagnosis.nccl_logs.prefixes import headers_in, without_tags
from emucoll.harness.diagnosis.nccl_logs.records import Origin, Topology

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
_UNKNOWN_ORIGIN = Origin("", "", 0, 0)
"""Stands for a line's thread where only the form of the line matters."""


@dataclass(frozen=True, slots=True)
class _WrapStyle:
    """How a text was wrapped."""

    width: int
    """The column at which the text was wrapped."""
    hard: bool
    """True if words were cut at that column, False if lines were broken at blanks."""

    def joined(self, line: str, last: str, following: str) -> str | None:
        """Return `line` continued by `following`, or None if the line had ended. `last` is the last
        piece of `line`.
        """
        word = following.split(" ", 1)[0]
        full = len(last) == self.width if self.hard else len(last) + 1 + len(word) > self.width
        if not (full and following) or _NCCL_LINE_START.match(without_tags(following)):
            return None
        if self.hard:
            return line + following
        return line + ("" if last.endswith(" ") else " ") + following


@dataclass(slots=True)
class LineUnwrapper:
    """Restores the lines of one source, which are passed in one after the other."""

    _sample: list[str] = field(default_factory=list)
    _fold: _WrapStyle | Literal["unknown"] | None = "unknown"
    """How the text was wrapped; None if it was not, and "unknown" until enough lines were read."""
    _line: str | None = None
    """The current line, which may continue in the next piece."""
    _last: str = ""
    """The last piece of the current line."""

    def feed(self, piece: str) -> Sequence[str]:
        """Take in the next piece, and return the lines that are complete now."""
        if self._fold is None:
            return (piece,)
        if self._fold == "unknown":
            if not self._sample and "CCL" not in piece:
                return (piece,)
            self._sample.append(piece)
            return self._process_sample() if len(self._sample) >= SAMPLE_LINES else ()
        return self._add(self._fold, piece)

    def flush(self) -> Sequence[str]:
        """Return the remaining lines when the text has ended."""
        held = [*self._process_sample()] if self._fold == "unknown" else []
        if self._line is not None:
            held.append(self._line)
            self._line = None
        return held

    def _process_sample(self) -> Sequence[str]:
        """Find out from the sample how the text was wrapped, and return the lines that are
        complete.
        """
        pieces, self._sample = self._sample, []
        self._fold = fold = _detect_wrap_style(pieces)
        if fold is None:
            return pieces
        return [line for piece in pieces for line in self._add(fold, piece)]

    def _add(self, fold: _WrapStyle, piece: str) -> Sequence[str]:
        """Append a piece to the current line if the line continues in it. Otherwise return the
        current line, and begin a new one.
        """
        if self._line is not None and len(self._line) < MAX_CHARACTERS:
            joined = fold.joined(self._line, self._last, piece)
            if joined is not None:
                self._line, self._last = joined, piece
                return ()
        ended = () if self._line is None else (self._line,)
        self._line, self._last = piece, piece
        return ended


def _detect_wrap_style(pieces: Sequence[str]) -> _WrapStyle | None:
    """Return how these lines were wrapped, or None if they were not."""
    if sum(" NCCL INFO " not in piece for piece in pieces) < 2:  # too few can be continuations
        return None
    width = max((len(piece) for piece in pieces), default=0)
    whole, cut = _count_complete_and_cut(pieces)
    if not cut or width > MAX_COLUMNS:
        return None
    for hard in (True, False):
        fold = _WrapStyle(width, hard)
        lines = list(_unwrap_lines(fold, pieces))
        whole_then, cut_then = _count_complete_and_cut(lines)
        # A single torn line that is followed by its tail looks wrapped, too. So at least two lines
        # must have continued.
        if len(pieces) - len(lines) > 1 and whole_then > whole and cut_then * 4 <= cut:
            return fold
    return None


def _unwrap_lines(fold: _WrapStyle, pieces: Iterable[str]) -> Iterator[str]:
    """Yield the lines that the pieces make if they were wrapped like `fold`."""
    unwrapping = LineUnwrapper(_fold=fold)
    for piece in pieces:
        yield from unwrapping.feed(piece)
    yield from unwrapping.flush()


def _count_complete_and_cut(lines: Iterable[str]) -> tuple[int, int]:
    """Return how many lines of NCCL's initialization are complete, and how many are cut off."""
    whole = cut = 0
    for line in lines:
        for header in headers_in(line)[1]:
            record = parse(_UNKNOWN_ORIGIN, header.text)
            if isinstance(record, Topology):
                continue
            if record is not None and is_complete(record) and is_consistent(record):
                whole += 1
            elif record is not None or header.text.startswith(("Init ti", "Bootstrap ti")):
                cut += 1
    return whole, cut
