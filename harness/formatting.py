"""Formats numbers with their units, and makes text from users and peers safe to show."""

from collections.abc import Sequence

NO_VALUE = "-"
_LOWERCASE_NAMES = ("emucoll", "perf", "torchft", "torchrun")


def printable(text: str) -> str:
    """Return `text` with control characters, and characters that UTF-8 cannot encode, written as
    escapes.
    """
    if text.isprintable():
        return text
    return "".join(
        character
        if character.isprintable()
        else character.encode("unicode_escape", errors="backslashreplace").decode("ascii")
        for character in text
    )


def printable_lines(text: str) -> str:
    """Return `text` with all control characters but line breaks written as escapes."""
    return "\n".join(map(printable, text.split("\n")))


def one_line(text: str) -> str:
    """Return `text` on one line, with single spaces and with control characters escaped."""
    return printable(" ".join(text.split()))


def escape_html(text: str) -> str:
    """Return `text` with the characters escaped that HTML would take for markup."""
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def format_size(size_bytes: float, digits: int = 1) -> str:
    """Return a size in binary units, such as `2.5 GiB`, with at most `digits` decimals."""
    units = ("bytes", "KiB", "MiB", "GiB", "TiB")
    power = 0
    while abs(size_bytes) >= 1024 and power < len(units) - 1:
        size_bytes /= 1024
        power += 1
    text = f"{size_bytes:,.{digits}f}"
    if digits:  # without decimals, trailing zeros belong to the number
        text = text.rstrip("0").rstrip(".")
    unit = "byte" if power == 0 and text in ("1", "-1") else units[power]
    return f"{text} {unit}"


def pluralize(count: int, noun: str) -> str:
    """Return a count with its noun, such as `1 rank` or `2,048 ranks`."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"


def as_sentence(text: str) -> str:
    """Return `text` with a full stop, and with a capital unless it begins with a name from code."""
    first_word = text.partition(" ")[0]
    if first_word.isalpha() and first_word.islower() and first_word not in _LOWERCASE_NAMES:
        text = text[0].upper() + text[1:]
    return f"{text.rstrip('.')}."


def join_words(words: Sequence[str], conjunction: str = "and") -> str:
    """Return `a`, `a and b`, or `a, b and c`."""
    return f" {conjunction} ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))


def name_some(names: Sequence[str], most: int = 40) -> str:
    """Return a list of names for a sentence. A very long one ends with the number of the others."""
    rest = [f"{len(names) - most:,} more"] if len(names) > most else []
    return join_words([*names[:most], *rest])


def format_or_dash(value: float | str | None, spec: str = "") -> str:
    """Return `format(value, spec)`, or `-` for None."""
    return NO_VALUE if value is None else format(value, spec)


def format_significant(value: float | None) -> str:
    """Return three significant digits, or from 100 on a whole number, which needs no exponent."""
    return f"{value:.0f}" if value is not None and value >= 100 else format_or_dash(value, ".3g")


def format_gib(size_bytes: int) -> str:
    """Return a size in GiB, with two decimals."""
    return f"{size_bytes / 2**30:.2f} GiB"


def format_number(value: float | None) -> str:
    """Return the number with six significant digits, or `-` for None."""
    return format_or_dash(value, ".6g")


def format_bytes(value: float | None) -> str:
    """Return a number of bytes with its unit, or `-` for None."""
    return NO_VALUE if value is None else format_size(value, digits=2)


def format_seconds(value: float | None) -> str:
    """Format seconds in s or ms with four significant digits, or in µs with three. None becomes
    "-".
    """
    if value is None:
        return NO_VALUE
    for unit, unit_s in (("s", 1.0), ("ms", 1e-3)):
        if abs(value) >= unit_s or value == 0:
            return f"{value / unit_s:.4g} {unit}"
    microseconds = float(f"{value / 1e-6:.3g}")
    return f"{microseconds:g} µs"  # with `.3g`, 999.6 would be 1e+03


def format_count(value: float | None) -> str:
    """Format a whole number with commas between thousands; None becomes "-"."""
    return format_or_dash(value, ",.0f")


def format_metric(value: float | None, unit: str) -> str:
    """Format seconds (unit "s"), bytes ("B") or a count (""), each in its usual way."""
    return {"s": format_seconds, "B": format_bytes, "": format_count}[unit](value)


def short_seconds(seconds: float) -> str:
    """Format seconds without an exponent: in ms with three decimals below 10 ms, with three
    significant digits below 100 s, and as a whole number from there on.
    """
    if seconds < 0.01:
        return f"{seconds * 1000:.3f} ms"
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:,.0f} s"


def format_duration(seconds: float) -> str:
    """Format a time for a sentence: three significant digits at most, in the unit that suits it."""
    for unit, unit_s, least_s in (
        ("h", 3600, 7200),
        ("min", 60, 1000),
        ("s", 1, 1),
        ("ms", 1e-3, 1e-3),
    ):
        if seconds >= least_s:
            return f"{float(f'{seconds / unit_s:.3g}'):,g} {unit}"
    return format_seconds(seconds)


def format_quantity(
    value: float | None, unit: str, digits: int = 3, *, decimals: int = 2, exact: bool = False
) -> str:
    """Return a value with its unit, rounded to `digits` significant digits.

    Bytes ("B") are given in KiB, MiB and so on, with at most `decimals` decimals. With `exact`, a
    whole number without a unit keeps all its digits.
    """
    if value is None:
        return NO_VALUE
    if unit == "B":
        return format_size(value, decimals)
    if exact and not unit and value == int(value):
        return f"{value:.0f}"
    return f"{value:.{digits}g} {unit}".rstrip()
