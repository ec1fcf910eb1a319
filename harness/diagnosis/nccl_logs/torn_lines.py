"""Joins lines that were torn because other processes wrote into them, but only where there is a
single way to do so.

The beginning of a torn line (its head) is read as far as it is complete. Its end (the tail) is
joined to it only if exactly one head can be continued by it in exactly one way, and if the sum of
its numbers is then right. Near a torn line, a line that looks complete may consist of two halves
from different ranks. In that case only what surely belongs to it is kept.

Lines of the same form have the same number of blanks. So a tail shows between which blanks its head
was cut, and only few ways to join them have to be tried.

No number is ever assigned to the wrong line. Memory is limited by `MAX_HEADS`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from emucoll.harness.diagnosis.nccl_logs.messages import (
    KNOWN_PARTS,
    TIMINGS_PREFIXES,
    is_complete,
    is_consistent,
    parse,
    part_bounds,
)
from emucoll.harness.diagnosis.nccl_logs.records import (
    BootstrapTimings,
    InitTimings,
    Origin,
    TimedLine,
)

NEAR_LINES = 64
"""The number of lines after a torn one within which a line that looks complete may consist of two
halves.
"""
MAX_HEADS = 64
"""The highest number of heads that wait for their tails. Once there were more, no tail is joined
any longer, and near a torn line every timings line keeps only its total.
"""
JOINED_ROUNDING_S = 0.015
"""The highest difference in seconds between total and parts of a joined line. It is stricter than
for other lines; nine in ten undamaged lines are within it.
"""

_MAX_CUT_SEARCH_LENGTH = 400
"""The highest number of characters of a head that are searched for the cut."""
_MAX_WORD_LENGTH = 40
"""The highest number of characters of the word that was cut."""
_TAIL = re.compile(
    r"(?:[^,()]{0,200}\((?=kernels |create ))?[^,()]{0,60}(?:, [a-z_]+ -?\d+\.\d+)*\)"
    r"|.{0,300}?- Init (?:START|COMPLETE)"
)
"""Matches what can be the end of a line of any known form."""
_BLANK_COUNTS = {"Init": (25, 23, 21), "Boot": (13,)}
"""The numbers of blanks in a timings line, by its first four letters. A line without a function's
name has two fewer, and so has one without `alloc`.
"""
_PREAMBLE = re.compile(
    r"(?:Init timings(?: - \w+)?: (?:rank \d+ (?:nranks \d+ (?:total )?)?)?"
    r"|Bootstrap (?:timings (?:total )?)?)?"
)
"""Matches the beginning of a timings line, up to the total."""
_PARTIAL_NUMBER = re.compile(r"[a-z_]* ?(-?\d*(?:\.\d{0,6})?)")
"""Matches the name of a part and the beginning of its number."""


@dataclass(slots=True)
class Head:
    """The beginning of a torn line that waits for its tail."""

    origin: Origin
    text: str
    line: int
    """The line's number in the source."""
    place: int
    """The position of the line's record among the records of the source; -1 if it has none."""
    record: TimedLine | None
    """What was read from the complete part of the text."""


@dataclass(slots=True)
class TornLines:
    """The torn lines of one source."""

    heads: list[Head] = field(default_factory=list)
    """Heads that wait for their tails."""
    doubted: list[Head] = field(default_factory=list)
    """Lines that look complete, but may be a head with another line's tail."""
    joins: bool = True
    """False once heads were dropped; tails are then no longer joined."""

    def add(self, head: Head, doubted: bool = False) -> None:
        """Let `head` wait for its tail. With `doubted`, it is a line that looks complete."""
        heads = self.doubted if doubted else self.heads
        heads.append(head)
        if len(heads) > MAX_HEADS:
            # A tail may belong to the head that is dropped here, so joining is no longer safe.
            del heads[0]
            self.joins = False

    def heads_near(self, line: int) -> list[Head]:
        """Return the heads shortly before line number `line`."""
        return [head for head in self.heads if head.line >= line - NEAR_LINES]

    def competing_heads(
        self, record: InitTimings | BootstrapTimings, text: str, line: int
    ) -> list[Head]:
        """Return the heads that the end of this timings line may belong to. If there are any, the
        line may consist of two halves.
        """
        sure = self.joins and record.parts.keys() <= KNOWN_PARTS[text[:4]]
        return [
            head
            for head in self.heads_near(line)
            if head.text[:4] == text[:4]
            and head.text.startswith(TIMINGS_PREFIXES)
            and not (sure and not _may_continue_head(head, record))
        ]

    def join(self, tail: str) -> tuple[Head, TimedLine] | None:
        """Return the head that `tail` belongs to and the record of the joined line, or None if
        there is no such head or more than one.
        """
        if not self.joins or not (self.heads or self.doubted):
            return None
        if (match := _TAIL.match(tail)) is None:
            return None
        tail = match[0]
        heads = [(head, _count_own_characters(head.text)) for head in self.heads]
        heads += [(head, 0) for head in self.doubted]
        fitting = [
            (head, record)
            for head, own in heads
            for begin in _candidate_prefixes(head.text, tail, own)
            if (record := _parse_joined_line(head.origin, begin + tail)) is not None
        ]
        if len(fitting) != 1 or not is_consistent(fitting[0][1], JOINED_ROUNDING_S):
            return None
        head, record = fitting[0]
        if "(" in tail and any(head is each for each in self.doubted):
            return None  # such a head has no number that could contradict a wrong tail
        self.heads = [each for each in self.heads if each is not head]
        self.doubted = [each for each in self.doubted if each is not head]
        return head, record


def _candidate_prefixes(text: str, tail: str, own: int) -> Iterator[str]:
    """Yield the possible beginnings of a torn line that `tail` may continue, since text of another
    line may stand at its end. Its first `own` characters surely belong to it.
    """
    form = text[:4] if text.startswith(TIMINGS_PREFIXES) else None
    if (form is None) != tail.endswith(("START", "COMPLETE")):
        return
    if form is None:
        yield text
        return
    blanks = [blank.start() for blank in re.finditer(" ", text[:_MAX_CUT_SEARCH_LENGTH])]
    blanks = [*blanks, len(text)]
    for count in _BLANK_COUNTS[form]:
        before = count - tail.count(" ")
        if 0 < before < len(blanks):
            start = blanks[before - 1] + 1
            for end in range(max(start, own), min(blanks[before], start + _MAX_WORD_LENGTH) + 1):
                yield text[:end]


def _count_own_characters(text: str) -> int:
    """Return how many characters of a torn timings line are surely complete. A blank at their end
    is not counted, since it may belong to another text.
    """
    begun = _PREAMBLE.match(text)
    end = (part_bounds(text) or [0 if begun is None else begun.end()])[-1]
    return len(text[:end].rstrip(" "))


def _parse_joined_line(origin: Origin, text: str) -> TimedLine | None:
    """Return the record of a joined line, or None if it is not a line as NCCL writes it. Unknown
    names of parts are refused, since a name that was cut looks like one.
    """
    record = parse(origin, text)
    if record is None or not is_complete(record) or not is_consistent(record):
        return None
    if isinstance(record, InitTimings | BootstrapTimings):
        return record if record.parts.keys() <= KNOWN_PARTS[text[:4]] else None
    return record


def _may_continue_head(head: Head, record: InitTimings | BootstrapTimings) -> bool:
    """Return whether the end of `record`'s line, which looks complete, could continue `head`."""
    cut_record = head.record
    if not isinstance(cut_record, InitTimings | BootstrapTimings) or cut_record.total is None:
        return True  # all its numbers may have ended up in the other line
    names = list(record.parts)
    count = len(cut_record.parts)
    if names[:count] != list(cut_record.parts) or count >= len(names):
        return False
    after = sum(record.parts[name] for name in names[count + 1 :])
    missing = cut_record.total - sum(cut_record.parts.values()) - after
    begun = _PARTIAL_NUMBER.match(head.text, part_bounds(head.text)[-1])
    digits = 2 if isinstance(record, InitTimings) else 6
    complete = f"{record.parts[names[count]]:.{digits}f}"
    for value in _spliced_numbers("" if begun is None else begun[1], complete, digits):
        if abs(missing - value) <= 0.05 if digits == 2 else value - missing <= 0.00001:
            return True
    return False


def _spliced_numbers(begun: str, complete: str, digits: int) -> Iterator[float]:
    """Yield the numbers that begin like `begun` and end like `complete`, with this many
    decimals.
    """
    for end in range(len(begun) + 1):
        for start in range(len(complete)):
            text = begun[:end] + complete[start:]
            if re.fullmatch(rf"-?(?:0|[1-9]\d*)\.\d{{{digits}}}", text):
                yield float(text)
