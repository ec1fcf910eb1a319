"""Numbers and lists of numbers as people type them. Every command and every file reads them with
these functions.

`98,304`, `98_304`, `96K` and `1e5` are whole numbers; K, M and G are powers of 1,024, as in
nccl-tests. Values are exact. A text that is no number raises a UsageError that shows what is
expected, and so does a list of counts whose commas are ambiguous. The functions `remark_on_…`
return how a text was read that its author may have meant otherwise.
"""

import math
import re
from collections.abc import Callable, Hashable, Iterable
from fractions import Fraction
from itertools import chain
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.spec.user_text import normalize_text, quoted

MULTIPLES: dict[str, int] = {"K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40}
"""The factor of each letter that may follow a number of ranks or of bytes."""
MAX_RANKS_PER_RANGE = 10_000
"""The most ranks in one range such as 7-9."""
MAX_RANKS_LISTED = 2**20
"""The most ranks that one list may name."""
_LARGEST_READABLE_NUMBER = 10**15
"""The limit up to which a remark spells a number out. Larger ones are unreadable digit by digit,
and no option accepts them.
"""
_LARGEST_COUNT = 10**100
"""The largest whole number that is parsed: above the limit of every option, and still small enough
to become a float.
"""
_MAX_CHARACTERS = 200
"""The most characters of one number with its unit."""
_MAX_ODD_FACTOR = 15
"""A round number is a power of two times at most this, such as 98,304 = 3 × 2¹⁵."""

# Lengths are limited because the exact value of 1e999999999 would not fit into memory.
_NUMBER = r"(?:(?:\d{1,3}(?:[,_']\d{3})+|\d{1,40})(?:\.\d{0,40})?|\.\d{1,40})(?:e[+-]?\d{1,3})?"
_QUANTITY = re.compile(
    rf"(?P<sign>[+-]?)(?P<number>{_NUMBER})\s*(?P<unit>[a-zµμ]*)\s*", re.ASCII | re.IGNORECASE
)
_NUMBER_WITH_COMMAS = re.compile(
    r"(?:(?<![\d.])|(?<=\.\.))[1-9]\d{0,2}(?:,\d{3})+(?![\d=]|-\d+=)", re.ASCII
)
"""A number with commas between thousands, such as `98,304`, also at the end of a series. It does
not match `8192,304`, nor the `7=20,100=5` or `7=20,100-107=5` of ranks and their values.
"""
_SERIES_DOTS = re.compile(r"\.{2,3}|…")
_DIGITS = re.compile(r"\d{1,40}", re.ASCII)
_DOTTED_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:\.\d{3})+", re.ASCII)
"""A number such as `98.304`, which is 98,304 in half of Europe."""


class Quantity(NamedTuple):
    """An exact number, and the unit that follows it as it was written."""

    number: Fraction
    unit: str


def parse_quantities(text: str) -> list[Quantity]:
    """Split a text such as `1h 30min` into its numbers, each with its unit. The list is empty if
    the text is too long, or if any part of it is no number with an optional unit.
    """
    normalized = normalize_text(text).strip()
    if len(normalized) > _MAX_CHARACTERS:
        return []
    quantities: list[Quantity] = []
    position = 0
    while position < len(normalized):
        match = _QUANTITY.match(normalized, position)
        # Only the first quantity may have a sign.
        if match is None or (quantities and match["sign"]):
            return []
        number = Fraction(re.sub("[,_']", "", match["number"]))  # drops thousands separators
        quantities.append(Quantity(-number if match["sign"] == "-" else number, match["unit"]))
        position = match.end()
    return quantities


def _parse_exact_number(text: str) -> Fraction | None:
    """Return the value of one number, which K, M, G or T may follow; None for any other text."""
    match parse_quantities(text):
        case [(number, unit)] if not unit or unit.upper() in MULTIPLES:
            return number * MULTIPLES.get(unit.upper(), 1)
    return None


def parse_count(text: str) -> int:
    """Return the whole number in a text such as `1024`, `98,304`, `96K` or `1e5`. It may be
    negative: the caller checks its range. Raises UsageError.
    """
    if _DIGITS.fullmatch(text):  # a shortcut for nearly all numbers, in lists of thousands
        return int(text)
    if re.search(r"\w\s*\.\.+\s*\d", text):  # as in 128..2048
        raise UsageError(
            f"{quoted(text)} is a series: expected one number. To run a series, use `emucoll "
            "sweep`."
        )
    count = _parse_exact_number(text)
    if count is None:
        raise UsageError(
            f"{quoted(text)} is not a whole number: expected one such as 1024, 98,304, 96K or 1e5"
        )
    if ambiguity := explain_dotted_thousands(text):
        raise UsageError(ambiguity)
    if count.denominator != 1:
        raise UsageError(f"{quoted(text)} is not a whole number: it is {float(count):g}")
    # This limit only keeps the number convertible to a float. The message names a lower one, which
    # is the most that options take.
    if abs(count) > _LARGEST_COUNT:
        raise UsageError(f"{quoted(text)} is too large: expected at most {2**63 - 1}")
    return count.numerator


def has_dotted_thousands(text: str) -> bool:
    """Return whether a text is a number such as `2.000`, whose points may separate thousands."""
    return _DOTTED_THOUSANDS.fullmatch(normalize_text(text).strip()) is not None


def explain_dotted_thousands(text: str) -> str | None:
    """Return why a text such as `2.000` is not taken for a whole number; None for other texts."""
    if not has_dotted_thousands(text):
        return None
    digits = normalize_text(text).strip().replace(".", "")
    return (
        f"{quoted(text)} is ambiguous: it looks like thousands, but a point separates decimals. "
        f"Did you mean {digits}?"
    )


def parse_number(text: str) -> float:
    """Return a number, which may have decimals. Raises UsageError."""
    number = _parse_exact_number(text)
    if number is None:
        raise UsageError(f"{quoted(text)} is not a number: expected one such as 6.5, 7000 or 1e-3")
    try:
        return float(number)
    except OverflowError:
        raise UsageError(f"{quoted(text)} is too large: expected at most 1e308") from None


def parse_share(text: str) -> float:
    """Return a share that is given as `0.9` or `90%`. Raises UsageError."""
    normalized = normalize_text(text).strip()
    if normalized.endswith("%"):
        return parse_number(normalized[:-1]) / 100
    return parse_number(normalized)


def split_list(text: str) -> list[str]:
    """Split a list at its commas, and strip the parts. A comma that can only separate thousands
    does not split: `100,000` and `131,072` stay one number each, since no item would begin with 0.
    """
    joined = _NUMBER_WITH_COMMAS.sub(_join_before_zero, normalize_text(text))
    return [part.strip() for part in joined.split(",")]


def join_list(items: Iterable[str]) -> str:
    """Return a list as an option takes it. If a comma might be read as a separator of thousands,
    the commas are followed by spaces.
    """
    texts = list(items)
    compact = ",".join(texts)
    return ", ".join(texts) if _NUMBER_WITH_COMMAS.search(compact) else compact


def strip_thousands_commas(text: str) -> str:
    """Return `text` with `98,304` as `98304`. This is for texts in which a comma never separates
    two numbers.
    """
    return _NUMBER_WITH_COMMAS.sub(lambda match: match[0].replace(",", ""), normalize_text(text))


def _join_before_zero(match: re.Match[str]) -> str:
    return match[0].replace(",", "") if ",0" in match[0] else match[0]


def split_numbers(text: str) -> list[str]:
    """Split a list of counts or sizes, in which `98,304` is one number and `128,256` are two.
    Raises UsageError if a comma may be either, as in `12,500`.
    """
    is_sequence = _is_sequence(text)

    def read_commas(match: re.Match[str]) -> str:
        written, joined = match[0], match[0].replace(",", "")
        groups = written.split(",")
        if ",0" in written:  # no item of a list begins with 0
            return joined
        has_round_groups = all(_is_round(int(group)) for group in groups)
        if has_round_groups and is_sequence:  # 8,192,98304
            return written
        if len(joined) <= _MAX_CHARACTERS and _is_round(int(joined)):  # 98,304 and 16,384
            return joined
        if has_round_groups or is_sequence:  # 128,256 and 17,79,163
            return written
        raise UsageError(
            f"{quoted(written)} is ambiguous: a comma may separate thousands or numbers. Leave it "
            f"out for one number, or write {quoted(', '.join(groups))} for a list."
        )

    return split_list(_NUMBER_WITH_COMMAS.sub(read_commas, normalize_text(text)))


def _is_sequence(text: str) -> bool:
    """Return whether the commas divide a text into three or more numbers that are in order. That
    holds for `7,17,79,163`, but hardly by chance for thousands, as in `8192,98,304`.
    """
    if ", " in text:  # who puts spaces between numbers means something else by a bare comma
        return False
    items = split_list(_SERIES_DOTS.sub(", ", text))
    numbers = [number for number in map(_parse_exact_number, items) if number is not None]
    return len(numbers) == len(items) > 2 and sorted(numbers) in (numbers, numbers[::-1])


def _is_round(number: int) -> bool:
    power_of_two = number & -number  # the largest that divides it
    return number <= _MAX_ODD_FACTOR * power_of_two


def expand_series(part: str, parse: Callable[[str], int] = parse_count) -> list[str]:
    """Return the numbers of a doubling series: `128..1024` is 128, 256, 512 and 1024. The last
    number always belongs to it. Any other part of a list is returned alone. Raises UsageError.
    """
    ends = _SERIES_DOTS.split(part)
    if len(ends) == 1:
        return [part]
    if len(ends) > 2 or not 0 < parse(ends[0]) <= parse(ends[1]):
        raise UsageError(
            f"{quoted(part)} is not a series: expected a positive number and a larger one, as in "
            "128..2048"
        )
    first, last = map(parse, ends)
    doubled = (first << shift for shift in range(last.bit_length()))
    return [*(str(number) for number in doubled if number < last), str(last)]


def parse_counts(text: str) -> tuple[int, ...]:
    """Return the whole numbers of a list such as `8192,98304` or `128..2048`, in their order.
    Raises UsageError.
    """

    def parse(number: str) -> int:
        try:
            return parse_count(number)
        except UsageError as error:
            raise UsageError(
                f"{quoted(text)}: expected whole numbers, as in 16384,98304 or 32..512: {error}"
            ) from None

    parts = split_numbers(text)
    counts = tuple(parse(number) for part in parts for number in expand_series(part, parse))
    reject_duplicates(text, counts)
    return counts


def parse_names(text: str) -> tuple[str, ...]:
    """Return the names of a list such as `ncclx,nccl-2.30.7`, in their order. Raises UsageError."""
    names = tuple(name.strip() for name in text.split(","))
    if not all(names):
        raise UsageError(f"{quoted(text)}: expected names, as in ncclx,nccl-2.30.7")
    reject_duplicates(text, names)
    return names


_RANKS = re.compile(r"(?P<first>\d{1,9})(?:\s*-\s*(?P<last>\d{1,9}))?", re.ASCII)


def parse_ranks(text: str) -> tuple[int, ...]:
    """Return the ranks of a list such as `3,7-9`, in ascending order. Raises UsageError."""
    ranges: list[range] = []
    for part in split_list(text):
        match = _RANKS.fullmatch(part)
        if match is None:
            raise UsageError(f"{quoted(text)}: expected ranks and ranges of them, as in 3,7-9")
        first = int(match["first"])
        last = first if match["last"] is None else int(match["last"])
        if last < first or last - first >= MAX_RANKS_PER_RANGE:
            raise UsageError(
                f"{quoted(text)}: {part} is not a range of at most {MAX_RANKS_PER_RANGE} ranks"
            )
        ranges.append(range(first, last + 1))
    if (rank_count := sum(map(len, ranges))) > MAX_RANKS_LISTED:
        raise UsageError(
            f"{quoted(text)} names {rank_count} ranks: expected at most {MAX_RANKS_LISTED}"
        )
    ranks = sorted(chain.from_iterable(ranges))
    if (duplicate := first_repeated(ranks)) is not None:
        raise UsageError(f"{quoted(text)}: rank {duplicate} is named twice")
    return tuple(ranks)


def first_repeated[Value: Hashable](values: Iterable[Value]) -> Value | None:
    """Return the first value that occurred before; None if all are different."""
    seen: set[Value] = set()
    for value in values:
        if value in seen:
            return value
        seen.add(value)
    return None


def reject_duplicates(text: str, values: Iterable[str | int | float]) -> None:
    """Raise UsageError if `text` names one of its values twice."""
    if (duplicate := first_repeated(values)) is not None:
        raise UsageError(f"{quoted(text)}: {duplicate} is named twice")


def remark_on_number(text: str) -> str | None:
    """Return a warning that says how an ambiguous number was understood: the K of `100K` could
    mean 1,000, and the comma of `98,304` could separate two numbers. Return None for any other
    text.
    """
    quantities = parse_quantities(text)
    # K, M, G and T are powers of 1,024.
    if len(quantities) == 1 and (unit := quantities[0].unit.upper()) in MULTIPLES:
        value = quantities[0].number * MULTIPLES[unit]
        if abs(value) >= _LARGEST_READABLE_NUMBER:
            return None
        # Who writes 16K or 96K means the round size of a job, and not 16,000 or 96,000.
        if value.denominator == 1 and _is_round(value.numerator):
            return None
        return (
            f"{text.strip()} is read as {float(value):,.15g}, because {unit} is "
            f"{MULTIPLES[unit]:,}."
        )
    return remark_on_thousands(text)


def remark_on_thousands(text: str) -> str | None:
    """Return a warning that says how a number with commas, such as `1,500ms`, was understood; None
    if it has none. Unlike `remark_on_number` this says nothing about a letter after the number,
    which may be a unit here.
    """
    joined = strip_thousands_commas(text).strip()
    if joined == normalize_text(text).strip():
        return None
    return f"{text.strip()} is read as {joined}."


def remark_on_numbers(text: str) -> str | None:
    """Return a warning that says how a list of counts or sizes was read: about its commas between
    thousands, or else about its first ambiguous number. Raises UsageError like `split_numbers`.
    """
    parts = split_numbers(text)
    if parts != split_list(text):
        return (
            f"{text.strip()} is read as {', '.join(parts)}. If a comma separates two numbers, put "
            "a space after it."
        )
    numbers = (end for part in parts for end in _SERIES_DOTS.split(part))
    remarks = [remark_on_list(text, largest=0), *map(remark_on_number, numbers)]
    return next(filter(None, remarks), None)


def remark_on_list(text: str, largest: float = math.inf) -> str | None:
    """Return a warning that says how `split_list` has read a comma that may separate thousands, as
    in `98,304`; otherwise None. No number above `largest` can have been meant.
    """
    for match in _NUMBER_WITH_COMMAS.finditer(normalize_text(text)):
        joined, groups = match[0].replace(",", ""), match[0].split(",")
        if ",0" in match[0]:
            return f"{match[0]} is read as one number, {joined}."
        has_powers_of_two = all(int(group).bit_count() == 1 for group in groups)
        if float(joined) <= largest and not has_powers_of_two and not _is_sequence(text):
            return (
                f"{match[0]} is read as {len(groups)} numbers, {', '.join(groups[:-1])} and "
                f"{groups[-1]}. If you meant {joined}, leave the comma out."
            )
    return None
