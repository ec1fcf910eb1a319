"""Describes the parts of a result that could be changed, and refuses one that is not plain data.

All objects that are reached in the same way have one shape, so a table of 98,304 rows has two.
"""

import sys
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np

from emucoll.imports.copies import present_turn
from emucoll.sharing.effects import (
    ATOMS,
    COLLECTIONS,
    LARGE,
    MAPPINGS,
    Inputs,
    fields_of,
    is_blocks,
)
from emucoll.sharing.sources import NotShareable

_MAX_SHAPES = 200
_MAX_POSITIONS = 16
"""The length up to which a tuple or a dictionary is taken for a record, whose parts differ."""


@dataclass(eq=False)
class Shape:
    """Objects of one type that are mutable, or hold something that is."""

    kind: type | None
    """None for a container that a rank has made for itself, and has put shared objects into."""
    items: set[Shape] = field(default_factory=set)
    """What an iteration yields."""
    values: set[Shape] = field(default_factory=set)
    """What a subscript yields."""
    at: dict[Hashable, set[Shape]] = field(default_factory=dict)
    """The same by the subscript, for a record."""
    attributes: dict[str, set[Shape]] = field(default_factory=dict)
    is_instance: bool = False
    """Whether its class is the user's."""


class Description:
    """What some results consist of."""

    def __init__(
        self,
        results: Sequence[object],
        inputs: Inputs,
        known: Mapping[int, object],
        max_objects: float,
    ) -> None:
        """`known` has the ids of objects that were shared before. Raises NotShareable, and
        OverflowError for more than `max_objects`.
        """
        self._inputs, self._known, self._objects_left = inputs, known, max_objects
        self.size_bytes = 0
        self.large_parts: list[object] = []
        self.classes: set[type] = set()
        """The user's classes that have instances here."""
        self.signature: list[Hashable] = []
        """Is equal for results that have the same shapes."""
        self._instances: dict[type, tuple[Shape, set[int]]] = {}
        self._count = 0
        self.shapes = [self._shapes([result], is_new=True) for result in results]

    def _shapes(self, objects: list[Any], is_new: bool) -> set[Shape]:
        self._objects_left -= len(objects)
        if self._objects_left < 0:
            raise OverflowError
        distinct = dict(zip(map(id, objects), objects, strict=True))
        if not distinct.keys().isdisjoint(self._inputs.mutables):
            raise NotShareable("the result holds an object of the rank's own")
        is_new = is_new and not distinct.keys() <= self._known.keys()
        if is_new:
            self.size_bytes += sum(map(sys.getsizeof, distinct.values()))
        shapes = set()
        for kind in dict.fromkeys(map(type, objects)):
            if kind in ATOMS or issubclass(kind, np.number | np.bool_) or is_blocks(kind):
                continue
            self._count += 1
            if self._count > _MAX_SHAPES:
                raise NotShareable("the result has too many levels")
            self.signature.append(kind.__qualname__)
            same = [each for each in distinct.values() if type(each) is kind]
            shapes |= self._shape(kind, same, is_new)
        self.signature.append(None)
        return shapes

    def _shape(self, kind: type, objects: list[Any], is_new: bool) -> set[Shape]:
        shape = Shape(kind)
        if kind in COLLECTIONS or kind in (bytearray, np.ndarray):
            sizes = map(np.size if kind is np.ndarray else len, objects)
            self.large_parts += (x for x, size in zip(objects, sizes, strict=True) if size > LARGE)
        elif kind in self._inputs.classes and not issubclass(kind, Exception):
            self.classes.add(kind)
            shape.is_instance = True
        else:
            raise NotShareable(f"the result holds a {kind.__name__}")
        is_frozen = issubclass(kind, tuple | frozenset) and not hasattr(objects[0], "__dict__")
        is_frozen |= getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
        if kind in self.classes and not is_frozen:  # nodes of a tree may refer to each other
            shape, seen = self._instances.setdefault(kind, (shape, set()))
            objects = [each for each in objects if id(each) not in seen]
            seen.update(map(id, objects))
            self.large_parts += objects if len(objects) == 1 else ()
        if kind is np.ndarray:
            self._add_arrays(shape, objects)
        elif kind in COLLECTIONS or issubclass(kind, tuple):
            self._add_items(shape, objects, is_new)
        if kind in self.classes:
            self._add_attributes(shape, objects, is_new)
        has_parts = shape.items or shape.values or any(shape.attributes.values())
        return {shape} if has_parts or not is_frozen or self._has_copies(kind) else set()

    def _has_copies(self, kind: type) -> bool:
        """Even a frozen instance has to be followed if each rank has its own class."""
        return kind in self.classes and present_turn() is not None

    def _add_items(self, shape: Shape, objects: list[Any], is_new: bool) -> None:
        is_mapping = shape.kind in MAPPINGS
        if is_mapping:
            shape.items = self._shapes(list(chain.from_iterable(objects)), is_new)
        for factory in {getattr(each, "default_factory", None) for each in objects} - {None}:
            if factory not in COLLECTIONS and factory not in ATOMS:
                raise NotShareable("the result holds a function")
            shape.values |= self._shapes([factory()], is_new=False)
        is_record = shape.kind is dict or isinstance(objects[0], tuple) if objects else False
        if is_record and max(map(len, objects)) <= _MAX_POSITIONS:
            by_position = defaultdict(list)
            for each in objects:
                for position, value in each.items() if is_mapping else enumerate(each):
                    by_position[position].append(value)
            if len(by_position) <= _MAX_POSITIONS and not shape.items:
                self.signature.append(tuple(by_position))
                shape.at = {at: self._shapes(parts, is_new) for at, parts in by_position.items()}
        if shape.at:
            shape.values.update(*shape.at.values())
        else:
            values = chain.from_iterable(map(dict.values, objects) if is_mapping else objects)
            shape.values |= self._shapes(list(values), is_new)
        if not is_mapping:
            shape.items = shape.values
        for position, name in enumerate(getattr(shape.kind, "_fields", ())):
            shape.attributes[name] = shape.at.get(position, shape.values)

    def _add_attributes(self, shape: Shape, objects: list[Any], is_new: bool) -> None:
        by_name = defaultdict(list)
        for each in objects:
            for name, value in fields_of(each).items():
                by_name[name].append(value)
        for name, values in by_name.items():
            self.signature.append(name)
            found = self._shapes(values, is_new)
            shape.attributes.setdefault(name, set()).update(found)

    def _add_arrays(self, shape: Shape, arrays: list[Any]) -> None:
        for array in arrays:
            base = array.base
            is_view_of_input = id(base) in self._inputs.mutables
            if array.dtype.kind in "OV" or is_view_of_input or isinstance(base, memoryview):
                raise NotShareable("the result holds an array that refers to other objects")
        if any(array.ndim > 1 for array in arrays):
            self.signature.append("rows")
            shape.items = shape.values = {shape}
