"""Profiles: TOML files of values with units, each with its source or marked as an assumption.

    latency.between_hosts = { value = "50us", low = "20us", high = "100us", assumption = "…" }

An unknown or a missing key, a missing unit and a value out of bounds raise a UsageError that names
file and key, and says what was expected.
"""

import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import parse_count, parse_number, parse_share
from emucoll.harness.spec.suggestions import suggest_name, unknown_name_error
from emucoll.harness.spec.text_files import read_toml
from emucoll.harness.spec.units import parse_size, parse_time
from emucoll.harness.spec.user_text import normalize_text, quoted

Kind: TypeAlias = Literal["time", "size", "count", "number", "share", "counts", "text"]
"""The kind of a value: seconds, bytes, a whole number from 1 on, a number from 0 on, a number from
0 to 1, a table of whole numbers by name, or words.
"""
_DESCRIPTIONS = {
    "time": "a time with its unit, such as 50us",
    "size": "a size with its unit, such as 3GB",
    "count": "a whole number, 1 or more",
    "number": "a number, 0 or more",
    "share": "a number from 0 to 1",
    "counts": "a table of whole numbers, each 1 or more",
    "text": "words",
}
"""The description of each kind in errors."""
_PARSERS: dict[Kind, Callable[[str], float]] = {
    "count": parse_count,
    "number": parse_number,
    "share": parse_share,
}
_BOUNDS: dict[Kind, tuple[float, float]] = {
    "count": (1, 2**53),
    "number": (0, math.inf),
    "share": (0, 1),
}
"""The least and the greatest value of each kind. Counts above 2^53 would not be exact as floats,
and values are floats.
"""
_VALUE_KEYS = ("value", "low", "high", "source", "assumption")
"""The keys that a value's table may have."""


class Value(NamedTuple):
    """One value of a profile: seconds, bytes or a number. `low` and `high` are equal to `value`
    unless the file gives them.
    """

    value: float
    low: float
    high: float
    source: str | None
    """The source; None if the value is an assumption."""
    why: str
    """The source, or the reason for the assumption."""
    counts: Mapping[str, int] = {}
    """The whole numbers of a table, by name; `value` is their sum."""
    words: str = ""
    """The words of a text; `value` is 0 then."""


class Profile(NamedTuple):
    """The content of a profile's file."""

    name: str
    """The name or path that the user gave."""
    text: str
    """What the profile describes, in one line."""
    values: dict[str, Value]
    """The values by dotted key."""


def bundled_names(folder: str) -> list[str]:
    """Return the names of the profiles that come with emucoll."""
    return list_profile_names(files("emucoll.profiles").joinpath(folder))


def list_profile_names(folder: Traversable) -> list[str]:
    """Return the names of the profiles in `folder`; none if the folder cannot be read."""
    try:
        file_names = [entry.name for entry in folder.iterdir()]
    except OSError:
        return []
    return sorted(name.removesuffix(".toml") for name in file_names if name.endswith(".toml"))


def read_named_profile(
    folder: str, name: str, layout: Mapping[str, Kind], optional: set[str]
) -> Profile:
    """Read the profile called `name` in `profiles/FOLDER`, or the user's file of that path.
    `layout` has all possible keys; only those in `optional` may be missing. Raises UsageError.
    """
    return read_file(_find_file(folder, name), name, layout, optional)


def read_file(
    file: Traversable, name: str, layout: Mapping[str, Kind], optional: set[str]
) -> Profile:
    """Read the profile in `file`, which errors call `name`. `layout` has all possible keys, each
    with the kind of its value; only those in `optional` may be missing. Raises UsageError.
    """
    content = read_toml(file, name)
    text = content.pop("text", "")  # the profile's description; all other keys are values
    if not isinstance(text, str):
        raise UsageError(f"{name}: text is {quoted(text)}: expected words")
    values = {}
    for key, entry in _flatten_entries(content):
        if key not in layout:
            raise UsageError(f"{name}: unknown key {quoted(key)}: {suggest_name(key, layout)}")
        values[key] = _parse_value(f"{name}: {key}", entry, layout[key])
    for key in layout:
        if key not in values and key not in optional:
            raise UsageError(f"{name}: {key} is missing: expected {_DESCRIPTIONS[layout[key]]}")
    return Profile(name, text, values)


def _find_file(folder: str, name: str) -> Traversable:
    """Return the bundled profile of that name, or else the user's file. Raises UsageError."""
    if name in bundled_names(folder):
        return files("emucoll.profiles").joinpath(folder, f"{name}.toml")
    if "/" in name or name.endswith(".toml") or os.path.isfile(name):
        return Path(name)
    # The folder's name is the plural of what it holds, as in "clusters".
    raise unknown_name_error(folder.removesuffix("s"), name, bundled_names(folder))


def _flatten_entries(content: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the entries of nested TOML tables by dotted key, such as `latency.within_host`. A table
    with a key such as `value` or `source` is one entry; any other table is descended into.
    """
    for name, entry in content.items():
        key = f"{prefix}{name}"
        if isinstance(entry, dict) and not any(part in entry for part in _VALUE_KEYS):
            yield from _flatten_entries(entry, f"{key}.")
        else:
            yield key, entry


def _parse_value(key: str, entry: object, kind: Kind) -> Value:
    """Parse a profile's entry, such as `{ value = "50us", low = "20us", source = "…" }`, as a value
    of this `kind`. Raises UsageError, which begins with `key`.
    """
    if not isinstance(entry, dict):
        raise UsageError(
            f'{key} is {quoted(entry)}: expected {{ value = …, source = "…" }}, or an assumption'
        )
    for part in entry:
        if part not in _VALUE_KEYS:
            raise UsageError(
                f"{key}: unknown part {quoted(part)}: {suggest_name(part, _VALUE_KEYS)}"
            )
    # Every value must say where it comes from: a source, or else the reason for assuming it.
    source, assumption = entry.get("source"), entry.get("assumption")
    why = assumption if source is None else source
    has_exactly_one = (source is None) != (assumption is None)
    if not has_exactly_one or not isinstance(why, str) or not why.strip():
        raise UsageError(f"{key}: expected its origin: either source or assumption, in words")

    if kind == "text":
        words = _parse_text_entry(key, entry)
        return Value(value=0.0, low=0.0, high=0.0, source=source, why=why, words=words)
    if kind == "counts":
        counts = _parse_counts_entry(key, entry)
        total = float(sum(counts.values()))
        return Value(value=total, low=total, high=total, source=source, why=why, counts=counts)
    numbers = {
        part: _parse_number_entry(f"{key}.{part}", entry[part], kind)
        for part in ("value", "low", "high")
        if part in entry
    }
    if "value" not in numbers:
        raise UsageError(f"{key}: value is missing: expected {_DESCRIPTIONS[kind]}")
    value = numbers["value"]
    low, high = numbers.get("low", value), numbers.get("high", value)
    if not low <= value <= high:
        raise UsageError(f"{key}: expected low ≤ value ≤ high, not {low:g}, {value:g}, {high:g}")
    return Value(value, low, high, source, why)


def _parse_text_entry(key: str, entry: Mapping[str, Any]) -> str:
    """Return the text of an entry; TOML's true and false count as texts. Raises UsageError."""
    words = entry.get("value")
    words = str(words).lower() if isinstance(words, bool) else words
    has_range = "low" in entry or "high" in entry  # only numbers may have one
    if not isinstance(words, str) or not words.strip() or has_range:
        raise UsageError(f"{key}: expected value, {_DESCRIPTIONS['text']}")
    return words


def _parse_counts_entry(key: str, entry: Mapping[str, Any]) -> dict[str, int]:
    """Return a table of whole numbers. Raises UsageError, which begins with `key`."""
    counts = entry.get("value")
    has_range = "low" in entry or "high" in entry  # only single numbers may have one
    if not isinstance(counts, dict) or not counts or has_range:
        raise UsageError(f"{key}: expected value, {_DESCRIPTIONS['counts']}")
    return {
        name: int(_parse_number_entry(f"{key}.value.{name!r}", count, kind="count"))
        for name, count in counts.items()
    }


def _parse_number_entry(key: str, given: object, kind: Kind) -> float:
    """Return a number, which the file has as a number or as a text that the command line would
    accept, too. Raises UsageError.
    """
    if kind in ("time", "size"):
        return _parse_with_unit(key, given, kind)
    low, high = _BOUNDS[kind]
    if isinstance(given, int | float | str) and not isinstance(given, bool):
        with suppress(UsageError):  # the error below names the key, which the parser's does not
            if low <= (value := _PARSERS[kind](str(given))) <= high:
                return value
    raise UsageError(f"{key} is {quoted(given)}: expected {_DESCRIPTIONS[kind]}")


def _parse_with_unit(key: str, given: object, kind: Kind) -> float:
    """Return a time in seconds or a size in bytes, from a text with a unit. Raises UsageError."""
    expected = _DESCRIPTIONS[kind]
    # The command line takes a bare number, but in a profile the text must end with a unit's letter.
    if not isinstance(given, str) or not normalize_text(given).strip()[-1:].isalpha():
        raise UsageError(f"{key} is {quoted(given)}: the unit is missing: expected {expected}")
    try:
        return parse_time(given) if kind == "time" else float(parse_size(given))
    except UsageError as error:
        raise UsageError(f"{key}: {error}") from None
