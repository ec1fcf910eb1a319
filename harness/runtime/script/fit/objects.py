"""Models of the pickled objects that absent ranks contribute.

Ranks whose pickles have the same structure form a class, such as the first pipeline stage. A
formula gives each rank's class, and within a class there is a formula for each value that varies.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import repeat
from typing import TypeAlias

import numpy as np

from emucoll.harness.runtime.script.fit import pickles
from emucoll.harness.runtime.script.fit.pickles import Parts, Value, encode
from emucoll.harness.runtime.script.fit.population import Population
from emucoll.harness.runtime.script.fit.search import (
    HELD_OUT,
    Evidence,
    Search,
    common_scale,
    index_by_value,
)
from emucoll.harness.runtime.script.fit.terms import Formula, Integers

_MAX_PARSED_BYTES, _BLOCK_RANKS = 16 << 20, 4096
_NUMBER = re.compile(r"([0-9]{1,18})")


@dataclass(frozen=True)
class _Choice:
    """One of the values that real ranks had."""

    formulas: tuple[Formula]
    options: tuple[Value, ...]

    def value(self, index: int) -> Value:
        return self.options[index % len(self.options)]


@dataclass(frozen=True)
class _Number:
    formulas: tuple[Formula]
    scale: int | None = None
    """The divisor that makes a float of the formula's value."""
    width: int | None = None
    """The number of bytes, if the integer is packed as NumPy does it."""

    def value(self, number: int) -> Value:
        if self.width is not None:
            return (number % (1 << 8 * self.width)).to_bytes(self.width, "little")
        return number if self.scale is None else number / self.scale


@dataclass(frozen=True)
class _Text:
    """A string with numbers in it, such as the name of a host or of a layer."""

    formulas: tuple[Formula, ...]
    pattern: str

    def value(self, *numbers: int) -> Value:
        return self.pattern.format(*numbers)


_Slot: TypeAlias = _Choice | _Number | _Text
_Template: TypeAlias = list[bytes | _Slot]


def _encode_slot(slot: _Slot, ranks: Integers) -> tuple[list[bytes], Integers]:
    """Return the slot's different opcodes, and for each rank the index of its own."""
    columns = [formula(ranks) for formula in slot.formulas]
    if len(columns) == 1:
        numbers, indices = np.unique(columns[0], return_inverse=True)
    else:
        numbers, indices = np.unique(np.array(columns).T, axis=0, return_inverse=True)
    rows = numbers.reshape(len(numbers), -1).tolist()
    return [encode(slot.value(*row)) for row in rows], indices.ravel()


@dataclass(frozen=True)
class Templates:
    """Builds each rank's pickle from the template of its class."""

    class_of: Formula
    templates: list[_Template]

    def _classes(self, ranks: Integers) -> Iterator[tuple[Integers, _Template]]:
        classes = self.class_of(ranks) % len(self.templates)
        for index, template in enumerate(self.templates):
            if len(places := np.flatnonzero(classes == index)):
                yield places, template

    def sizes(self, ranks: Integers) -> Integers:
        """Return the length of each rank's pickle."""
        sizes = np.zeros(len(ranks), dtype=np.int64)
        for places, template in self._classes(ranks):
            lengths: dict[_Slot, Integers] = {}
            for slot in {piece for piece in template if not isinstance(piece, bytes)}:
                opcodes, indices = _encode_slot(slot, ranks[places])
                lengths[slot] = np.array(list(map(len, opcodes)))[indices]
            sizes[places] = sum(len(p) if isinstance(p, bytes) else lengths[p] for p in template)
        return sizes + pickles.header_bytes(sizes)  # type: ignore[no-any-return]

    def pickles(self, ranks: Integers) -> Iterator[bytes]:
        """Yield each rank's pickle."""
        for start in range(0, len(ranks), _BLOCK_RANKS):
            block = ranks[start : start + _BLOCK_RANKS]
            bodies: dict[int, tuple[bytes, ...]] = {}
            for places, template in self._classes(block):
                columns: dict[_Slot, list[bytes]] = {}
                for slot in {piece for piece in template if not isinstance(piece, bytes)}:
                    opcodes, indices = _encode_slot(slot, block[places])
                    columns[slot] = [opcodes[index] for index in indices.tolist()]
                pieces = (repeat(p) if isinstance(p, bytes) else columns[p] for p in template)
                rows = zip(*pieces, strict=False)
                bodies.update(zip(places.tolist(), rows, strict=False))
            yield from (pickles.with_header(b"".join(bodies[place])) for place in range(len(block)))


@dataclass(frozen=True)
class Listed:
    """Gives each rank one of these whole pickles."""

    index_of: Formula
    blobs: Sequence[bytes]

    def sizes(self, ranks: Integers) -> Integers:
        """Return the length of each rank's pickle."""
        return np.array(list(map(len, self.blobs)), dtype=np.int64)[self.index_of(ranks)]

    def pickles(self, ranks: Integers) -> Iterator[bytes]:
        """Yield each rank's pickle."""
        return (self.blobs[index] for index in self.index_of(ranks).tolist())


ObjectModel: TypeAlias = Templates | Listed


def fit_objects(
    samples: Mapping[int, bytes], population: Population
) -> tuple[ObjectModel, Evidence]:
    """Return the model for these pickles, which are given by rank, the newest last."""
    evidence, ranks, blobs = Evidence(), list(samples), list(samples.values())
    search = Search(population, ranks, evidence)
    if len(set(blobs)) == 1:
        search.finish()
        return Listed(Formula(0), blobs[:1]), evidence
    parts: list[Parts] = []
    if max(map(len, blobs)) <= _MAX_PARSED_BYTES:
        with suppress(ValueError):  # a value in the store may only look like a pickle
            parts = [pickles.take_apart(blob) for blob in blobs]
    if not parts:
        return Listed(Formula(0), blobs[-1:]), Evidence(is_irregular=True)
    classes = index_by_value((part.structure, *map(type, part.values)) for part in parts)
    class_of = search.choices(classes)
    templates = []
    class_by_rank, has_one_class = class_of(population.ranks), max(classes) == 0
    for index in range(max(classes) + 1):
        own = {
            rank: part for rank, part, i in zip(ranks, parts, classes, strict=True) if i == index
        }
        members = population.where(class_by_rank == index)
        # A class of rank 0 alone has no members, since formulas need not hold for that rank.
        members = members if len(members.ranks) else Population(population.shape, np.array([*own]))
        totals = _constant_integers(list(own.values()))
        within = Search(members, list(own), evidence, totals)
        templates.append(_fit_template(list(own.values()), within))
        if has_one_class:
            search = within
        else:
            within.finish(fewest_samples=HELD_OUT + 1)
    search.finish()
    return Templates(class_of, templates), evidence


def _constant_integers(parts: list[Parts]) -> list[int]:
    columns = zip(*(part.values for part in parts), strict=True)
    return [first for first, *rest in columns if type(first) is int and set(rest) <= {first}]


def _fit_template(parts: list[Parts], search: Search) -> _Template:
    structure = parts[0].structure
    template: _Template = []
    fixed = bytearray(structure[0])
    columns = zip(*(part.values for part in parts), strict=True)
    for values, opcodes in zip(columns, structure[1:], strict=True):
        if len(set(map(encode, values))) == 1:
            fixed += encode(values[0]) + opcodes
        else:
            template += [bytes(fixed), _fit_slot(values, search)]
            fixed = bytearray(opcodes)
    return [*template, bytes(fixed)]


def _fit_slot(values: tuple[Value, ...], search: Search) -> _Slot:
    """Return the slot for values of one type that are not all equal."""
    integers = [value for value in values if type(value) is int and abs(value) < 2**62]
    if len(integers) == len(values):
        return _Number((search.integers(integers),))
    if isinstance(values[0], float) and (scale := common_scale(np.array(values))):
        return _Number((search.integers([round(float(v) * scale) for v in values]),), scale=scale)
    packed = [value for value in values if isinstance(value, bytes)]
    if set(map(len, packed)) in ({4}, {8}):
        numbers = [int.from_bytes(value, "little", signed=True) for value in packed]
        return _Number((search.integers(numbers),), width=len(packed[0]))
    if isinstance(values[0], str) and (text := _fit_text(list(map(str, values)), search)):
        return text
    return _Choice((search.choices(index_by_value(values)),), tuple(dict.fromkeys(values)))


def _fit_text(texts: list[str], search: Search) -> _Text | None:
    pieces = [_NUMBER.split(text) for text in texts]
    if len({tuple(split[::2]) for split in pieces}) > 1:
        return None
    pattern, formulas = "", []
    for column in zip(*pieces, strict=True):
        if len(set(column)) == 1:
            pattern += column[0].replace("{", "{{").replace("}", "}}")
            continue
        padded = [len(digits) for digits in column if digits != str(int(digits))]
        field = f"{{:0{max(padded)}}}" if padded else "{}"
        if any(field.format(int(digits)) != digits for digits in column):
            return None
        pattern += field
        formulas.append(search.integers(list(map(int, column))))
    return _Text(tuple(formulas), pattern)
