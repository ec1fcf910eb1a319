"""Times and sizes as people type them, converted to seconds and bytes. All commands and files read
them with these functions.

Values are as exact as the text: `50us` is the float nearest to 50/1,000,000, and `64KiB` is 65,536,
never 65,535.999. A text that is no quantity, is negative or infinite, or gives a fraction of a byte
raises a UsageError that says what is accepted. This module knows no option and prints nothing.
"""

import re
from fractions import Fraction
from functools import lru_cache

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import (
    MAX_RANKS_LISTED,
    MULTIPLES,
    expand_series,
    explain_dotted_thousands,
    parse_quantities,
    parse_ranks,
    reject_duplicates,
    split_list,
    split_numbers,
    strip_thousands_commas,
)
from emucoll.harness.spec.skew import LateRanks, NormalSkew, StartSkew, UniformSkew
from emucoll.harness.spec.user_text import normalize_text, quoted

TIME_UNITS: dict[str, Fraction] = {
    "ns": Fraction(1, 10**9),
    "us": Fraction(1, 10**6),
    "ms": Fraction(1, 10**3),
    "s": Fraction(1),
    "min": Fraction(60),
    "h": Fraction(3600),
    "d": Fraction(86_400),
}
"""The seconds in one of each unit."""
_TIME_UNIT_ALIASES: dict[str, str] = {
    "ns": "nsec nanosecond nanoseconds",
    "us": "µs μs usec microsecond microseconds",
    "ms": "msec millisecond milliseconds",
    "s": "sec secs second seconds",
    "min": "m mins minute minutes",
    "h": "hr hrs hour hours",
    "d": "day days",
}
"""Other names of the units."""
_SECONDS_PER_UNIT = {
    name: TIME_UNITS[unit]
    for unit, others in _TIME_UNIT_ALIASES.items()
    for name in (unit, *others.split())
}

SIZE_UNITS: dict[str, Fraction] = {
    "B": Fraction(1),
    "kB": Fraction(10**3),
    "MB": Fraction(10**6),
    "GB": Fraction(10**9),
    "TB": Fraction(10**12),
    "KiB": Fraction(2**10),
    "MiB": Fraction(2**20),
    "GiB": Fraction(2**30),
    "TiB": Fraction(2**40),
}
"""The bytes in one of each unit."""
_BYTES_PER_UNIT = {
    **{unit.lower(): size for unit, size in SIZE_UNITS.items()},
    **{unit.lower(): Fraction(size) for unit, size in MULTIPLES.items()},
    "byte": Fraction(1),
    "bytes": Fraction(1),
}
_BITS = re.compile(r"[KMGT]i?b")
"""A unit of bits, such as `Gb` for a gigabit, in contrast to `GB`."""
_LARGEST_SIZE = 2**63 - 1
_LATE_RANK = re.compile(r"(?P<ranks>\d{1,10}(?:\s*-\s*\d{1,10})?)=(?P<time>.+)", re.ASCII)


@lru_cache(maxsize=1024)  # a cluster's profile has fifty times, and is read for every run
def parse_time(text: str) -> float:
    """Return the seconds in a text such as `50us`, `5ms`, `10s`, `5min`, `1h 30min` or `2 days`. A
    number without a unit is in seconds. Raises UsageError.
    """
    expected = "a time such as 50us, 5ms, 10s, 5min, 1h or 2d (a bare number is seconds)"
    quantities = parse_quantities(text)
    # Only a number that stands alone may lack its unit: `1h 30` is unclear.
    lacks_a_unit = len(quantities) > 1 and not all(quantity.unit for quantity in quantities)
    if not quantities or lacks_a_unit:
        raise UsageError(f"{quoted(text)} is not {expected}")
    if quantities[0].number < 0:  # only the first part can have a sign
        raise UsageError(f"{quoted(text)} is negative: expected {expected}")
    seconds, previous_unit_s = Fraction(0), None
    for number, unit in quantities:
        unit_s = _SECONDS_PER_UNIT.get(unit.lower() or "s")
        if unit_s is None:
            raise UsageError(
                f"{quoted(text)}: unknown unit {unit!r}, expected {expected}. The units are "
                f"{', '.join(TIME_UNITS)}"
            )
        # Units must get smaller from part to part, so `30min 1h` is rejected.
        if previous_unit_s is not None and unit_s >= previous_unit_s:
            raise UsageError(f"{quoted(text)} is not {expected}")
        seconds, previous_unit_s = seconds + number * unit_s, unit_s
    try:
        return float(seconds)
    except OverflowError:
        raise UsageError(f"{quoted(text)} is too long: expected {expected}") from None


def format_time(seconds: float) -> str:
    """Return a text that `parse_time` reads as `seconds`, with six digits and a suitable unit."""
    units = ("s", "ms", "us", "ns")
    unit = next((name for name in units if seconds >= TIME_UNITS[name]), "ns")
    return f"{seconds / float(TIME_UNITS[unit]):.6g}{unit}"


def parse_hop_delay(text: str) -> tuple[float, float | None]:
    """Return the delays in `5ms` or `5ms,intra-host=500us`: seconds between hosts, and seconds
    within a host or None if these are not given. Raises UsageError.
    """
    between_hosts, *rest = (part.strip() for part in strip_thousands_commas(text).split(","))
    within_host_s: float | None = None
    for part in rest:
        name, _, value = part.partition("=")
        is_given_twice = within_host_s is not None
        if name.strip() != "intra-host" or not value or is_given_twice:
            raise UsageError(
                f"{quoted(text)}: expected a time such as 5ms, or two as in 5ms,intra-host=500us"
            )
        within_host_s = parse_time(value)
    return parse_time(between_hosts), within_host_s


def parse_start_skew(text: str) -> StartSkew:
    """Return the skew that `uniform:5s`, `normal:2s:500ms` (mean, standard deviation) or
    `ranks:0-7=20s,9=1s` describes. Raises UsageError.
    """
    kind, _, rest = strip_thousands_commas(text).strip().partition(":")
    values = [part.strip() for part in rest.split(":")]
    if kind == "uniform" and len(values) == 1 and values[0]:
        return UniformSkew(high_s=parse_time(values[0]))
    if kind == "normal" and len(values) == 2:
        mean, deviation = values
        return NormalSkew(mean_s=parse_time(mean), deviation_s=parse_time(deviation))
    # The only form left is `ranks:`, in which every part must be RANK=TIME or FIRST-LAST=TIME.
    parts = [part.strip() for part in rest.split(",")]
    matches = [match for part in parts if (match := _LATE_RANK.fullmatch(part)) is not None]
    if kind != "ranks" or len(matches) < len(parts):
        raise UsageError(
            f"{quoted(text)}: expected uniform:T, normal:MEAN:DEVIATION or ranks:RANK=T,…, as in "
            "uniform:5s, normal:2s:500ms or ranks:0-7=20s,9=1s"
        )
    late_s: dict[int, float] = {}
    for match in matches:
        is_range = "-" in match["ranks"]
        ranks = parse_ranks(match["ranks"]) if is_range else [int(match["ranks"])]
        if not late_s.keys().isdisjoint(ranks):
            raise UsageError(f"{quoted(text)}: a rank is named twice")
        late_s |= dict.fromkeys(ranks, parse_time(match["time"]))
        if len(late_s) > MAX_RANKS_LISTED:
            raise UsageError(f"{quoted(text)}: expected at most {MAX_RANKS_LISTED} ranks")
    return LateRanks(late_s=late_s)


def parse_size(text: str) -> int:
    """Return the bytes in a text such as `28`, `64KiB`, `64K`, `1MiB`, `4GB` or `1.5kB`. The units
    kB, MB … are powers of 1,000; the letters K, M … alone are powers of 1,024. Raises UsageError.
    """
    expected = "a size such as 28, 64KiB, 1MiB or 4GB (a bare number is bytes)"
    quantities = parse_quantities(text)
    if len(quantities) != 1:
        raise UsageError(f"{quoted(text)} is not {expected}")
    [(number, unit)] = quantities
    if ambiguity := explain_dotted_thousands(text.rstrip().removesuffix("B")):
        raise UsageError(ambiguity)
    if number < 0:
        raise UsageError(f"{quoted(text)} is negative: expected {expected}")
    if _BITS.fullmatch(unit):  # as in `Gb`, in contrast to `GB`
        raise UsageError(f"{quoted(text)}: {unit} are bits: expected bytes, as in 4{unit[:-1]}B")
    unit_bytes = _BYTES_PER_UNIT.get(unit.lower() or "b")
    if unit_bytes is None:
        raise UsageError(
            f"{quoted(text)}: unknown unit {unit!r}, expected {expected}. The units are "
            f"{', '.join(SIZE_UNITS)}"
        )
    size = number * unit_bytes
    if size.denominator != 1:
        raise UsageError(
            f"{quoted(text)} is {float(size):g} bytes, not a whole number of them: expected "
            f"{expected}"
        )
    if size > _LARGEST_SIZE:
        raise UsageError(f"{quoted(text)} is more than {_LARGEST_SIZE} bytes: expected {expected}")
    return size.numerator


def parse_sizes(text: str) -> tuple[int, ...]:
    """Return the sizes in a list such as `28,64KiB`, in their order. Raises UsageError."""
    sizes = tuple(
        parse_size(size) for part in split_numbers(text) for size in expand_series(part, parse_size)
    )
    reject_duplicates(text, sizes)
    return sizes


def parse_bandwidth(text: str) -> int:
    """Return the bytes per second in a text such as `2TB/s` or `500GB/s`. Raises UsageError."""
    size, slash, time_unit = re.sub(r"ps\s*$", "/s", normalize_text(text)).rpartition("/")  # GBps
    if not slash or time_unit.strip().lower() not in ("s", "sec", "second"):
        raise UsageError(f"{quoted(text)}: expected bytes per second, as in 2TB/s or 500GB/s")
    # Networks are rated in bits, so even `gb` may mean them.
    if size.rstrip().endswith(("b", "bit", "bits")):
        raise UsageError(
            f"{quoted(text)}: a lowercase b could mean bits: expected bytes per second, as in "
            "2TB/s or 500GB/s. Divide bits by 8."
        )
    return parse_size(size)


def parse_times(text: str) -> tuple[float, ...]:
    """Return the times in a list such as `5s,60s`, in their order. Raises UsageError."""
    times = tuple(map(parse_time, split_list(text)))
    reject_duplicates(text, times)
    return times


def parse_time_or_auto(text: str) -> float | str:
    """Return a time in seconds, or "auto". Raises UsageError."""
    return "auto" if text.strip().lower() == "auto" else parse_time(text)
