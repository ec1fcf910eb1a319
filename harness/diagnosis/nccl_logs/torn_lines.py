"""Joins lines that were torn because other processes wrote into them, but only where there is a
single way to do so.

The beginning of a torn line (its head) is read as far as it is complete. Its end (the tail) is
joined to it only if exactly one head can be continued by it in exactly one way, and if the sum of
its numbers is then right. Near a torn line, a line that looks complete may consist of two halves
from different ranks. In that case only what surely belongs to it is kept.

Lines of the same form have the same number of blanks. So a tail shows between which blanks its head
was cut, and only few ways to join them have to be tried.

Where several lines are torn into one another, halves of different lines can still fit by chance, in
fewer than one of a thousand such logs. Memory is limited by `MAX_HEADS`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import product

from emucoll.harness.diagnosis.nccl_logs.messages import (
    BOOTSTRAP_ROUNDING_S,
    INIT_ROUNDING_S,
    TIMINGS_PREFIXES,
    end_of_complete_parts,
    is_complete,
    is_consistent,
    parse,
    timings_format,
)
from emucoll.harness.diagnosis.nccl_logs.records import (
    InitRecord,
    InitTimings,
    Origin,
    Timings,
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
_PREAMBLE = re.compile(
    r"(?:Init timings(?: - \w+)?: (?:rank \d+ (?:nranks \d+ (?:total )?)?)?"
    r"|Bootstrap (?:timings (?:total )?)?)?"
)
"""Matches the beginning of a timings line, up to the total."""
_PARTIAL_NUMBER = re.compile(r"[a-z_]* ?(?P<number>-?\d*(?:\.\d{0,6})?)")
"""Matches the name of a part and the beginning of its number."""


@dataclass(slots=True)
class Head:
    """The beginning of a torn line that waits for its tail."""

    origin: Origin
    text: str
    line_number: int
    record_index: int | None
    """The position of the line's record among the records of the log; None if it has none."""
    record: InitRecord | None
    """What was read from the complete part of the text."""


@dataclass(slots=True)
class TornLines:
    """The torn lines of one source."""

    waiting_heads: list[Head] = field(default_factory=list)
    """Heads that wait for their tails."""
    uncertain_lines: list[Head] = field(default_factory=list)
    """Lines that look complete, but may be a head with another line's tail."""
    can_join: bool = True
    """False once heads were dropped; tails are then no longer joined."""

    def add(self, head: Head, uncertain: bool = False) -> None:
        """Keep the beginning of a torn line (`head`) until its end (tail) is found. With
        `uncertain`, it is a line that looks complete, but may end with the tail of another one.
        """
        heads = self.uncertain_lines if uncertain else self.waiting_heads
        heads.append(head)
        if len(heads) > MAX_HEADS:
            # A tail may belong to the head that is dropped here, so joining is no longer safe.
            del heads[0]
            self.can_join = False

    def heads_near(self, line_number: int) -> list[Head]:
        """Return the heads that are at most `NEAR_LINES` before this line."""
        return [head for head in self.waiting_heads if head.line_number >= line_number - NEAR_LINES]

    def competing_heads(self, timings: Timings, text: str, line_number: int) -> list[Head]:
        """Return the nearby torn lines to which the end of the timings line `text` could belong. If
        there are any, `text` may be spliced from two lines.
        """
        form = timings_format(text)
        # A torn line can be ruled out by its numbers only if no torn line was forgotten, and all
        # parts of `timings` have known names.
        can_rule_out = self.can_join and timings.parts.keys() <= form.known_parts
        return [
            head
            for head in self.heads_near(line_number)
            if head.text.startswith(TIMINGS_PREFIXES)
            and timings_format(head.text) is form
            and (not can_rule_out or _may_continue_head(head, timings))
        ]

    def join(self, tail: str) -> tuple[Head, InitRecord] | None:
        """Find the torn line (head) whose missing end is at the beginning of `tail`, and stop
        waiting for it. Return it with the record of the joined line, or None if there is no such
        head or more than one.
        """
        if not self.can_join or not (self.waiting_heads or self.uncertain_lines):
            return None
        if (match := _TAIL.match(tail)) is None:
            return None
        tail = match[0]
        # Each head comes with the earliest position at which it may have been cut.
        heads = [(head, _certain_length(head.text)) for head in self.waiting_heads]
        heads += [(head, 0) for head in self.uncertain_lines]
        fitting = [
            (head, record)
            for head, min_length in heads
            for prefix in _candidate_prefixes(head.text, tail, min_length)
            if (record := _parse_joined_line(head.origin, prefix + tail)) is not None
        ]
        if len(fitting) != 1 or not is_consistent(fitting[0][1], JOINED_ROUNDING_S):
            return None
        head, record = fitting[0]
        if "(" in tail and any(head is other for other in self.uncertain_lines):
            # The tail has the whole list of parts, and an uncertain head has no number that could
            # contradict a wrong tail.
            return None
        self.waiting_heads = [other for other in self.waiting_heads if other is not head]
        self.uncertain_lines = [other for other in self.uncertain_lines if other is not head]
        return head, record


def _candidate_prefixes(text: str, tail: str, min_length: int) -> Iterator[str]:
    """Yield the prefixes of the torn line `text` that `tail` could continue. The exact cut is
    unknown, since text of another line may follow it; it is not before `min_length`.
    """
    is_timings_head = text.startswith(TIMINGS_PREFIXES)
    # The tail of an Init line can only continue an Init line, and only at its end.
    if tail.endswith(("START", "COMPLETE")):
        if not is_timings_head:
            yield text
        return
    if not is_timings_head:
        return
    word_ends = [blank.start() for blank in re.finditer(" ", text[:_MAX_CUT_SEARCH_LENGTH])]
    word_ends.append(len(text))
    # A complete line has a known number of blanks, so the tail shows in which word the cut is.
    for blank_count in timings_format(text).blank_counts:
        cut_word = blank_count - tail.count(" ")
        if 0 < cut_word < len(word_ends):
            start = word_ends[cut_word - 1] + 1
            end = min(word_ends[cut_word], start + _MAX_WORD_LENGTH)
            for cut in range(max(start, min_length), end + 1):
                yield text[:cut]


def _certain_length(text: str) -> int:
    """Return how many characters of a torn timings line are surely complete: up to its last
    complete part, or else up to the word `total`. A blank at their end is not counted, since it may
    belong to another text.
    """
    preamble = _PREAMBLE.match(text)
    end = end_of_complete_parts(text) or (0 if preamble is None else preamble.end())
    return len(text[:end].rstrip(" "))


def _parse_joined_line(origin: Origin, text: str) -> InitRecord | None:
    """Return the record of a joined line, or None if it is not a line as NCCL writes it. Unknown
    names of parts are rejected, since a name that was cut looks like one.
    """
    record = parse(origin, text)
    if record is None or not is_complete(record) or not is_consistent(record):
        return None
    if isinstance(record, Timings):
        return record if record.parts.keys() <= timings_format(text).known_parts else None
    return record


def _may_continue_head(head: Head, timings: Timings) -> bool:
    """Return whether the last parts of `timings`, whose line looks complete, could instead be the
    missing end of the torn line `head`: whether they would fit its total.
    """
    torn = head.record
    if not isinstance(torn, Timings) or torn.total is None:
        return True  # all its numbers may have ended up in the other line
    names, complete_count = list(timings.parts), len(torn.parts)
    if names[:complete_count] != list(torn.parts) or complete_count >= len(names):
        return False  # the parts are in another order, or none is left for the torn line
    cut_part, *later_parts = names[complete_count:]
    # This is what the part that was cut must have taken, if the later parts are the head's.
    later_s = sum(timings.parts[name] for name in later_parts)
    missing_s = torn.total - sum(torn.parts.values()) - later_s
    # The cut may lie within that number, so the head may have its first digits.
    partial = _PARTIAL_NUMBER.match(head.text, end_of_complete_parts(head.text) or 0)
    first_digits = "" if partial is None else partial["number"]
    if isinstance(timings, InitTimings):
        candidates = _spliced_numbers(first_digits, timings.parts[cut_part], decimals=2)
        return any(abs(missing_s - seconds) <= INIT_ROUNDING_S for seconds in candidates)
    # The parts of a bootstrap need not reach its total.
    candidates = _spliced_numbers(first_digits, timings.parts[cut_part], decimals=6)
    return any(seconds - missing_s <= BOOTSTRAP_ROUNDING_S for seconds in candidates)


def _spliced_numbers(first_digits: str, other: float, decimals: int) -> Iterator[float]:
    """Yield each well-formed number that consists of a prefix of `first_digits` and a suffix of
    `other`, printed with `decimals` decimals.
    """
    other_digits = f"{other:.{decimals}f}"
    for end, start in product(range(len(first_digits) + 1), range(len(other_digits))):
        text = first_digits[:end] + other_digits[start:]
        if re.fullmatch(rf"-?(?:0|[1-9]\d*)\.\d{{{decimals}}}", text):
            yield float(text)
