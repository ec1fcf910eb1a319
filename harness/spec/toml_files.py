"""TOML files that users write: clusters, profiles, plans, sweeps, checks and signatures."""

import re
import unicodedata
from typing import TYPE_CHECKING, Any

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import has_dotted_thousands
from emucoll.harness.spec.text_files import convert_parser_errors, read_text
from emucoll.harness.spec.user_text import normalize_text, quoted

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

MAX_DEPTH = 32
"""The most tables and lists around a value. No file of emucoll needs more than five."""
_STRING_OR_COMMENT = re.compile(
    r'''("""(?:[^\\"]|\\.?|"(?!""))*+"{0,5}'''
    r"""|'''(?:[^']|'(?!''))*+'{0,5}"""
    r"""|"(?:[^\\"\n]|\\.?)*+"?|'[^'\n]*+'?|#[^\n]*+)""",
    re.DOTALL,
)
"""Closing quotes are optional, so that an unclosed string is scanned only once."""
_LONG_KEY = re.compile(rf"(?:\.[\w \t-]++){{{MAX_DEPTH}}}")
_POSITION = re.compile(r"\(at line (?P<line>\d+), column (?P<column>\d+)\)")
_SEPARATED_THOUSANDS = re.compile(r"=\s*\d{1,3}(?:[,.' ]\d{3})+\s*(?:#|$)")


class WrittenFloat(float):
    """A number with a point that remembers its digits, because release 6.10 is not 6.1, and 2.000
    may mean 2,000. Messages show it as it was written.
    """

    def __init__(self, digits: str) -> None:
        self.digits = digits

    def __repr__(self) -> str:
        return self.digits

    def __str__(self) -> str:
        return float.__repr__(self)  # baselines identify their runs by this text


def count_as_text(value: object) -> str:
    """Return a value that should be a whole number as the text for `parse_count` or `parse_size`,
    which refuse an ambiguous number such as 2.000.
    """
    is_ambiguous = isinstance(value, WrittenFloat) and has_dotted_thousands(value.digits)
    return repr(value) if is_ambiguous else str(value)


def read_toml(
    file: str | Traversable, error_prefix: str, float_type: type[float] = WrittenFloat
) -> dict[str, Any]:
    """Return the content of a TOML file. Raises UsageError, which begins with `error_prefix`.

    Content that goes to msgspec needs `float` as its `float_type`, since that takes no subclass.
    """
    import tomllib  # imported here, since workers import this module but read no TOML

    # Text that was copied from a web page has no-break spaces and invisible characters. TOML allows
    # them only in strings and comments, which are the odd parts, so no valid file is changed.
    parts = _STRING_OR_COMMENT.split(read_text(file, error_prefix))
    parts[::2] = map(normalize_text, parts[::2])
    text = "".join(parts)
    too_deep = f"{error_prefix}: it is too deeply nested: expected at most {MAX_DEPTH} levels"
    # The parser's time and memory grow with the square of the number of a key's parts.
    if _LONG_KEY.search("_".join(parts[::2])):
        raise UsageError(f"{too_deep}, but a key has more dotted parts")
    with convert_parser_errors(f"{error_prefix}: it is not valid TOML"):
        try:
            content = tomllib.loads(text, parse_float=float_type)
        except tomllib.TOMLDecodeError as error:
            advice = _advise(text, str(error))
            raise UsageError(f"{error_prefix}: it is not valid TOML: {error}{advice}") from None
    if _is_too_deep(content):
        raise UsageError(too_deep)
    return content


def _is_too_deep(content: dict[str, Any]) -> bool:
    level: list[Any] = [content]
    for _ in range(MAX_DEPTH):
        level = [
            inner
            for outer in level
            for inner in (outer.values() if isinstance(outer, dict) else outer)
            if isinstance(inner, dict | list)
        ]
    return bool(level)


def _advise(text: str, error: str) -> str:
    """Return the likely cause of a parser's error, to be appended to it; "" if none is known."""
    lines = text.split("\n")
    position = _POSITION.search(error)  # an error at the end of the file has none
    line = lines[int(position["line"]) - 1] if position else lines[-1]
    character = line[int(position["column"]) - 1 :][:1] if position else ""
    if not character.isascii():
        name = unicodedata.name(character, f"U+{ord(character):04X}")
        return f"; {quoted(character)} ({name}) is allowed only between plain quotes"
    if _SEPARATED_THOUSANDS.search(line):
        return "; write a number without separators, as in 2000"
    # These are the parser's words for `= 50us` and `= yes`, the most likely slips.
    if re.search("Expected newline|Invalid value|Unclosed inline table", error):
        return '; words and units need quotes, as in "50us"'
    return ""
