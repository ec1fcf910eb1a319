"""Sorts what the user's modules hold after their import into constants, tables and state.

A table is a list, a dictionary or the like with only constants in it. Whether code changes one is
for `emucoll.imports.stateless` to decide. All that is not known here counts as state.
"""

import dataclasses
import logging
import re
import struct
from collections.abc import Container
from datetime import timedelta
from enum import Enum
from functools import partial
from types import (
    BuiltinFunctionType,
    FunctionType,
    GenericAlias,
    MemberDescriptorType,
    ModuleType,
    NoneType,
    UnionType,
)
from typing import Any

import numpy as np

_CONSTANT_TYPES = {
    *(NoneType, bool, int, float, complex, str, bytes, range, timedelta, object),
    *(re.Pattern, struct.Struct, GenericAlias, UnionType, MemberDescriptorType),
    *(logging.Logger, logging.RootLogger),  # a copy of the module would get the same logger
}


class MayHaveState(Exception):
    """Something may differ between ranks. The argument is its name or its line, if it is known."""


class Objects:
    """The objects that have been looked at so far."""

    def __init__(self, own_modules: Container[str], written_names: Container[str]) -> None:
        """`written_names` are all that the source of these modules assigns or defines."""
        self._own_modules, self._written_names = own_modules, written_names
        self._definitions: set[int] = set()
        self.tables: dict[str, int] = {}
        """The depth of each table, by the name of the global or class attribute that holds it."""
        self.closure_variables: set[str] = set()
        self.enum_classes: set[str] = set()
        """The names of enumerations and their bases, whose `self` exists since the import."""

    def add_variable(self, name: str, value: object) -> None:
        """Look at a global or a class attribute. Raises MayHaveState."""
        is_pythons_own = name.startswith("_") and name not in self._written_names
        if not is_pythons_own and (depth := self.depth(value)):
            self.tables[name] = max(depth, self.tables.get(name, 0))

    def depth(self, value: Any) -> int:
        """Return how many subscripts lead from a table to its constants, or 0 for a constant.
        Raises MayHaveState for anything else.
        """
        kind = type(value)  # `isinstance` would run the code of a proxy
        if kind in _CONSTANT_TYPES:
            return 0
        if kind is np.ndarray and value.dtype.kind in "biuf":
            return max(1, int(value.ndim))
        if kind in (list, set, dict, bytearray, tuple, frozenset):
            items = [*value, *value.values()] if kind is dict else value
            inner = max(map(self.depth, items), default=0)
            return 0 if kind in (tuple, frozenset) and not inner else inner + 1
        if any(map(self.depth, self._parts(value))):
            raise MayHaveState  # such a table has no name by which its uses could be found
        return 0

    def _parts(self, value: Any) -> list[object]:
        """Return what an object holds. Raises MayHaveState if it can change by itself."""
        kind: Any = type(value)
        if kind is FunctionType or issubclass(kind, type):
            if id(value) in self._definitions:
                return []
            self._definitions.add(id(value))
            return self._of_function(value) if kind is FunctionType else self._of_class(value)
        is_field_of_named_tuple = kind.__name__ == "_tuplegetter"
        if kind is ModuleType or kind.__module__ == "typing" or is_field_of_named_tuple:
            return []
        if kind in (staticmethod, classmethod):
            return [value.__func__]
        if kind is property:
            return [value.fget, value.fset, value.fdel]
        if kind is partial:
            return [value.func, *value.args, *value.keywords.values()]
        if kind is BuiltinFunctionType:
            return [value.__self__]
        if issubclass(kind, Enum):
            self.enum_classes.update(base.__name__ for base in kind.__mro__)
            return [kind, *vars(value).values()]
        if issubclass(kind, tuple) and not hasattr(value, "__dict__"):
            return [kind, *value]
        if hasattr(kind, "__dataclass_params__") and kind.__dataclass_params__.frozen:
            return [kind, *(getattr(value, field.name) for field in dataclasses.fields(kind))]
        raise MayHaveState

    def _of_function(self, function: FunctionType) -> list[object]:
        self.closure_variables.update(function.__code__.co_freevars)
        return [
            *(cell.cell_contents for cell in function.__closure__ or ()),
            *(function.__defaults__ or ()),
            *(function.__kwdefaults__ or {}).values(),
            *vars(function).values(),
        ]

    def _of_class(self, cls: type) -> list[object]:
        if cls.__module__ not in self._own_modules:
            return []
        for name, member in vars(cls).items():
            is_generated = type(member) is FunctionType and member.__code__.co_filename[0] == "<"
            if not is_generated:
                self.add_variable(name, member)
        fields = vars(cls).get("__dataclass_fields__", {}).values()
        defaults = [part for field in fields for part in (field.default, field.default_factory)]
        defaults += vars(cls).get("_field_defaults", {}).values()
        return [*cls.__bases__, *(part for part in defaults if part is not dataclasses.MISSING)]
