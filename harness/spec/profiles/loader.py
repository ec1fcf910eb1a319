"""Profiles: TOML files of values with units. A file may extend another, and a value may come with
its range and its source or assumption:

    extends = "h100-roce-16k"
    hosts = 2048
    latency.between_hosts = { value = "50us", low = "20us", high = "100us", assumption = "…" }

All mistakes of a file are reported in one UsageError, each with its key and what was expected.
"""

import math
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from difflib import SequenceMatcher
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import (
    explain_dotted_thousands,
    parse_count,
    parse_number,
    parse_share,
)
from emucoll.harness.spec.suggestions import suggest_name, unknown_name_error
from emucoll.harness.spec.toml_files import WrittenFloat, count_as_text, read_toml
from emucoll.harness.spec.units import parse_bandwidth, parse_size, parse_time
from emucoll.harness.spec.user_text import normalize_text, quoted

Kind: TypeAlias = Literal["time", "size", "bandwidth", "count", "number", "share", "counts", "text"]
"""The kind of a value: seconds, bytes, bytes per second, a whole number from 1 on, a number from 0
on, a number from 0 to 1, a table of whole numbers by name, or words.
"""
_DESCRIPTIONS = {
    "time": "a time with its unit, such as 50us",
    "size": "a size with its unit, such as 3GB",
    "bandwidth": "bytes per second with their unit, such as 3GB/s",
    "count": "a whole number, 1 or more",
    "number": "a number, 0 or more",
    "share": "a number from 0 to 1",
    "counts": "a table of whole numbers, each 1 or more",
    "text": "words in quotes",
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
_FILE_KEYS = ("extends", "text")
"""The keys of a file that are no values."""
_CHANGE = re.compile(r"\+(?=[\w.-]+=)")
"""Matches where `+KEY=VALUE` begins in the name of a profile."""
MAX_EXTENDS = 16
"""The longest chain of files that extend each other."""
_MAX_CHANGES, _MAX_LISTED_MISTAKES, _MAX_MISSING_ONE_BY_ONE = 200, 40, 3
_NEAR = 0.7
"""The similarity, from 0 to 1, from which a key is suggested for an unknown one."""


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
    files: tuple[str, ...] = ()
    """The user's files that the values come from. Shipped profiles are not among them."""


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


Check: TypeAlias = Callable[[Mapping[str, Value]], Iterable[str]]
"""Yields a sentence for each mistake among values that are valid one by one. Some may be absent."""


def read_named_profile(
    folder: str,
    name: str,
    layout: Mapping[str, Kind],
    optional: set[str],
    check: Check = lambda _: (),
    keys_command: str | None = None,
    opt_in: Sequence[str] = (),
) -> Profile:
    """Read the profile called `name` in `profiles/FOLDER`, or the user's file. The name may end in
    changes such as `+kernel.somaxconn=4096`. `layout` has all possible keys; only those in
    `optional` may be missing. Errors refer to `keys_command` for a list of the keys. A file does
    not inherit the keys in `opt_in` from a shipped profile. The value `none` removes an optional
    number. Raises UsageError.
    """
    reader = _Reader(layout, optional, folder, keys_command, opt_in)
    reader.read_named(name)
    return reader.finish(name, check)


def read_file(
    file: Traversable, name: str, layout: Mapping[str, Kind], optional: set[str]
) -> Profile:
    """Read the profile in `file`, which errors call `name`. `layout` has all possible keys, each
    with the kind of its value; only those in `optional` may be missing. Raises UsageError.
    """
    reader = _Reader(layout, optional)
    reader.read(file, name)
    return reader.finish(name, lambda _: ())


def with_change(name: str, key: str, value: object) -> str:
    """Return the name of the profile that differs from the profile `name` in one value."""
    return f"{name}+{key}={value}"


def split_changes(name: str, directory: str = "") -> tuple[str, list[str]]:
    """Split `NAME+KEY=VALUE+…` into the name or path, and its changes. A file in `directory` may
    have such characters in its own name.
    """
    parts = _CHANGE.split(name, maxsplit=_MAX_CHANGES)
    for count in range(len(parts), 1, -1):
        if os.path.isfile(os.path.join(directory, path := "+".join(parts[:count]))):
            return path, parts[count:]
    return parts[0], parts[1:]


class _Reader:
    """Collects the values and the mistakes of a file and of those that it extends."""

    def __init__(
        self,
        layout: Mapping[str, Kind],
        optional: set[str],
        folder: str | None = None,
        keys_command: str | None = None,
        opt_in: Sequence[str] = (),
    ) -> None:
        """`folder` has the shipped profiles that a name may stand for."""
        self._layout, self._folder, self._keys_command = layout, folder, keys_command
        self._optional, self._opt_in = optional, opt_in
        self._shipped = [] if folder is None else bundled_names(folder)
        self._text = ""
        self._values: dict[str, Value] = {}
        self._attempted: set[str] = set()  # also the keys that are misspelled or have a bad value
        self._mistakes: list[tuple[str, str]] = []  # where, and what
        self._chain: dict[str, str] = {}  # the names of the files read so far, by real path
        self._users_files: list[str] = []
        self._lacks_base = False

    def read_named(self, name: str, directory: str | None = None) -> None:
        """Read a shipped profile or a file, and apply the changes that end its name. `directory`
        is that of the file which extends it, if any. Raises UsageError if it cannot be read.
        """
        base, changes = split_changes(name, directory or "")
        path = os.path.join(directory or "", base)
        if self._folder is not None and base in self._shipped:
            self.read(files("emucoll.profiles").joinpath(self._folder, f"{base}.toml"), base)
            if directory is not None:
                for key in self._opt_in:
                    self._values.pop(key, None)
        elif os.path.isfile(path):
            self._users_files.append(path)
            self.read(Path(path), path)
        elif self._folder is not None and "/" not in base and not base.endswith(".toml"):
            noun = "cluster" if self._folder == "clusters" else "profile"
            beside = [f"{base}.toml"] if os.path.isfile(f"{path}.toml") else []
            raise unknown_name_error(noun, base, [*self._shipped, *beside])
        elif directory is None:
            self.read(Path(path), path)  # a pipe can be read, and all else fails with its cause
        else:
            raise UsageError(
                f"there is no file {quoted(path)}; a path is relative to the file that names it"
            )
        for change in changes:
            key, _, text = change.partition("=")
            self._add_entries(name, [(key, text)], source=f"given as +{change}")
        if changes:
            self._text += f"{'; ' if self._text else ''}changed: {', '.join(changes)}"

    def read(self, file: Traversable, name: str) -> None:
        """Read a file, after the one that it extends. Raises UsageError if it cannot be read."""
        content = read_toml(file, name)
        real_path = os.path.realpath(str(file))
        if real_path in self._chain:
            cycle = list(self._chain.values())[list(self._chain).index(real_path) :]
            raise UsageError(f"a file cannot extend itself: {' → '.join([*cycle, name])}")
        if len(self._chain) == MAX_EXTENDS:
            raise UsageError(f"at most {MAX_EXTENDS} files may extend each other")
        self._chain[real_path] = name
        if "extends" in content:
            self._read_base(content.pop("extends"), file, name)
        text = content.pop("text", self._text)  # the description; all other keys are values
        if isinstance(text, str):
            self._text = text
        else:
            self._mistakes.append((name, f"text is {quoted(text)}: expected words"))
        self._add_entries(name, self._flatten(content), source=f"given in {name}")

    def finish(self, name: str, check: Check) -> Profile:
        """Return the profile. Raises UsageError with all mistakes."""
        # Without its base, a file lacks nearly everything, which is not worth listing.
        if not self._lacks_base:
            self._mistakes += ((name, mistake) for mistake in self._describe_missing())
        self._mistakes += ((name, mistake) for mistake in check(self._values))
        if not self._mistakes:
            return Profile(name, self._text, self._values, tuple(self._users_files))
        if len(self._mistakes) == 1:
            raise UsageError(": ".join(self._mistakes[0]))
        items = [what if where == name else f"{where}: {what}" for where, what in self._mistakes]
        if (more := len(items) - _MAX_LISTED_MISTAKES) > 1:
            items[-more:] = [f"and {more} more"]
        raise UsageError("\n- ".join([f"{name} has {len(self._mistakes)} mistakes:", *items]))

    def _read_base(self, base: object, file: Traversable, name: str) -> None:
        """Read the profile `base`, which `file` extends."""
        try:
            if not isinstance(base, str) or not base.strip():
                raise UsageError(f"expected one name or path in quotes, not {quoted(base)}")
            self.read_named(base, directory=os.path.dirname(str(file)))
        except UsageError as error:
            self._mistakes.append((name, f"extends: {error}"))
            self._lacks_base = True
        self._text = f"based on {base}"  # the base's own description may no longer be true

    def _flatten(self, content: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
        """Yield the entries of nested TOML tables by dotted key, such as `latency.within_host`. A
        table is one entry if it has a known key, or a part such as `value` or `source`.
        """
        for name, entry in content.items():
            key = f"{prefix}{name}"
            is_section = isinstance(entry, dict) and key not in self._layout
            if is_section and not any(part in entry for part in _VALUE_KEYS):
                yield from self._flatten(entry, f"{key}.")
            else:
                yield key, entry

    def _add_entries(self, where: str, entries: Iterable[tuple[str, object]], source: str) -> None:
        """Add values, which replace earlier ones. Plain ones get `source` as theirs."""
        given = set()
        for written_key, entry in entries:
            try:
                key = self._resolve_key(written_key)
                if key in given:
                    raise UsageError(f"{key} is given twice")
                given.add(key)
                if entry == "none" and key in self._optional and self._layout[key] != "text":
                    self._values.pop(key, None)
                else:
                    self._values[key] = _parse_value(key, entry, self._layout[key], source)
            except UsageError as error:
                self._mistakes.append((where, str(error)))
        self._attempted |= given

    def _resolve_key(self, written: str) -> str:
        """Return the layout's key for a written one, which may lack its section if that is
        unambiguous. Raises UsageError.
        """
        folded = written.lower().replace("-", "_")
        if written in self._layout or folded in self._layout:
            return written if written in self._layout else folded
        section, _, last = folded.rpartition(".")
        namesakes = [key for key in self._layout if key.rpartition(".")[2] == last]
        if not section and len(namesakes) == 1:
            return namesakes[0]
        if not section and namesakes:
            raise UsageError(f"{written} is ambiguous: write {' or '.join(namesakes)}")
        if section and last in (*self._layout, *_FILE_KEYS):
            self._note_attempt(last)
            raise UsageError(f"{last} belongs to no section: move it above the line [{section}]")
        if (near := _nearest_key(folded, [*self._layout, *_FILE_KEYS])) is not None:
            self._note_attempt(near)
            raise UsageError(f"unknown key {quoted(written)}: did you mean {near!r}?")
        known = f"there are: {', '.join(self._layout)}"
        if self._keys_command is not None:
            known = f"{self._keys_command} lists the keys"
        raise UsageError(f"unknown key {quoted(written)} ({known})")

    def _note_attempt(self, key: str) -> None:
        """Keep a misspelled or misplaced key from being reported as missing, too."""
        self._attempted.add(key)
        self._lacks_base |= key == "extends"

    def _describe_missing(self) -> list[str]:
        """Return a sentence for each missing key, or one for all if there are many."""
        missing = [key for key in self._layout if key not in self._optional | self._attempted]
        if len(missing) <= _MAX_MISSING_ONE_BY_ONE:
            return [
                f"{key} is missing: expected {_DESCRIPTIONS[self._layout[key]]}" for key in missing
            ]
        text = f"{len(missing)} keys are missing: {', '.join(missing)}"
        if self._shipped:
            names = ", ".join(self._shipped)
            text += (
                '. To inherit them, begin the file with extends = "NAME", where NAME is one of '
                f"{names}"
            )
        return [text]


def _nearest_key(written: str, keys: Sequence[str]) -> str | None:
    """Return the key that was probably meant, or None if none is near."""
    section, _, last = written.rpartition(".")

    def similarity(key: str) -> float:
        key_section, _, key_last = key.rpartition(".")
        score = SequenceMatcher(None, last[:100], key_last).ratio()
        if len(last) > 2 and (key_last.startswith(last) or key_section == last):
            score = max(score, _NEAR)  # such as gpus for gpus_per_host
        return score + (0.05 if section == key_section else 0.0)

    nearest = max(keys, key=similarity)
    return nearest if similarity(nearest) >= _NEAR else None


def _parse_value(key: str, entry: object, kind: Kind, plain_source: str) -> Value:
    """Parse a profile's entry as a value of this `kind`. It is a table such as `{ value = "50us",
    low = "20us", source = "…" }`, or a plain value, whose source is `plain_source`. Raises
    UsageError, which begins with `key`.
    """
    if not isinstance(entry, dict):
        if kind not in ("text", "counts"):
            number = _parse_number_entry(key, entry, kind)
            return Value(number, number, number, plain_source, plain_source)
        if kind == "counts" or (words := _as_words(entry)) is None:
            raise UsageError(f"{key} is {quoted(entry)}: expected {_DESCRIPTIONS[kind]}")
        return Value(0.0, 0.0, 0.0, plain_source, plain_source, words=words)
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
        raise UsageError(
            f'{key}: say where the value comes from, with either source = "…" or assumption = "…"'
        )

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


def _as_words(given: object) -> str | None:
    """Return a TOML value as a text, or None. `true`, `false` and `5.15` count as texts."""
    if isinstance(given, WrittenFloat):
        return given.digits
    if isinstance(given, bool):
        return str(given).lower()
    return given if isinstance(given, str) and given.strip() else None


def _parse_text_entry(key: str, entry: Mapping[str, Any]) -> str:
    """Return the text of an entry. Raises UsageError."""
    words = _as_words(entry.get("value"))
    has_range = "low" in entry or "high" in entry  # only numbers may have one
    if words is None or has_range:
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
    if kind in ("time", "size", "bandwidth"):
        return _parse_with_unit(key, given, kind)
    if kind == "count" and (ambiguity := explain_dotted_thousands(count_as_text(given))):
        raise UsageError(f"{key}: {ambiguity}")
    low, high = _BOUNDS[kind]
    if isinstance(given, int | float | str) and not isinstance(given, bool):
        with suppress(UsageError):  # the error below names the key, which the parser's does not
            if low <= (value := _PARSERS[kind](str(given))) <= high:
                return value
    raise UsageError(f"{key} is {quoted(given)}: expected {_DESCRIPTIONS[kind]}")


def _parse_with_unit(key: str, given: object, kind: Kind) -> float:
    """Return seconds, bytes or bytes per second, from a text with a unit. Raises UsageError."""
    expected = _DESCRIPTIONS[kind]
    # The command line takes a bare number, but in a profile the text must end with a unit's letter.
    if not isinstance(given, str) or not normalize_text(given).strip()[-1:].isalpha():
        raise UsageError(f"{key} is {quoted(given)}: the unit is missing: expected {expected}")
    try:
        if kind == "bandwidth" and re.search("/|ps$", normalize_text(given).strip()):
            return float(parse_bandwidth(given))
        # A bandwidth may leave out its "/s".
        return parse_time(given) if kind == "time" else float(parse_size(given))
    except UsageError as error:
        raise UsageError(f"{key}: {error}") from None
