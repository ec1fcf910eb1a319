"""Proves that a site only computes, and makes a key of all that its result can depend on.

The proof rests on a closed world. All that the site reads is plain data, or a function that is
known to compute, or a function or a class of the user's for which the same holds. Such code has
nothing to communicate with, and it could change only the objects that have been listed here.
"""

import builtins
import dataclasses
import inspect
import operator
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import (
    BuiltinFunctionType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
    SimpleNamespace,
)
from typing import Any, NamedTuple, TypeGuard

import numpy as np

from emucoll.sharing.reads import Reads, reads_of_function
from emucoll.sharing.rewriting import SOURCES
from emucoll.sharing.sources import NotShareable, parameters_of

ATOMS = {NoneType, bool, int, float, complex, str, bytes, range, re.Pattern}
MAPPINGS = {dict, Counter, OrderedDict, defaultdict}
COLLECTIONS = {tuple, frozenset, list, set, deque, *MAPPINGS}
LARGE = 64
"""The length from which an object is worth recognizing by its identity."""
_UNIFORM_TYPES = {NoneType}, {bool}, {int}, {str}, {bytes}, {range}
_COMPUTING_MODULES = {
    *("base64", "binascii", "bisect", "blake2", "builtins", "collections", "copy", "dataclasses"),
    *("functools", "hashlib", "heapq", "ipaddress", "itertools", "json", "math", "numpy"),
    *("operator", "pickle", "re", "statistics", "string", "struct", "typing", "zlib"),
}
_REACHES_OUTSIDE = re.compile(
    r"builtins\.(_.*|breakpoint|(del|get|set)attr|dir|eval|exec|globals|hash|id|input|locals"
    r"|memoryview|open|print|super|type|vars)|operator\.methodcaller"
    r"|numpy\..*(random|load|save|file|txt|regex|memmap|empty|ndarray|datetime|err|printopt).*"
)
"""The exceptions among the functions of those modules."""
_LAYOUT = re.compile(r"(Job|Comm)\.(have|hosts|leaders|max_host_ranks)")
_LAYOUT_METHODS = {"Job.host", "Job.host_ranks", "Comm.wrap"}
"""The properties and the methods of emucoll that only describe the job."""
_GENERATING_MODULES = {"collections", "dataclasses", "functools", "reprlib", "typing"}
_LIBRARY_CODE = {FunctionType, BuiltinFunctionType, type, np.ufunc, type(np.sum)}
_PLAIN_LOOKUPS = object.__getattribute__, SimpleNamespace.__getattribute__
MISSING = object()
_uniform_tuples: dict[int, object] = {}
"""The latest ones by their id, since all ranks read the same `comm.hosts`."""


class Constant(NamedTuple):
    """Code or a large object that nothing changes. A key has only a token for it."""

    value: object
    token: object
    classes: set[type]
    """The user's classes whose instances it may hold."""
    proof: Inputs | None = None
    """For a function or a class, all that it can read."""


class Namespace(NamedTuple):
    """The variables that some code sees."""

    local: Mapping[str, Any]
    module: Mapping[str, Any]

    def get(self, name: str) -> Any:
        """Return a variable's value, or MISSING."""
        if name in self.local:
            return self.local[name]
        return self.module[name] if name in self.module else getattr(builtins, name, MISSING)


class _Bulk:
    """A long string or a tuple of equal types. Comparing it is far quicker than hashing it."""

    __slots__ = ("value",)

    def __init__(self, value: str | bytes | tuple[Hashable, ...]) -> None:
        self.value = value

    def __hash__(self) -> int:
        return hash(self.value[:: 1 + len(self.value) // LARGE])

    def __eq__(self, other: object) -> bool:
        return type(other) is _Bulk and (self.value is other.value or self.value == other.value)


class Inputs:
    """All that one evaluation of a site can read. Its methods raise NotShareable."""

    def __init__(self, constants: Mapping[int, Constant], max_parts: float) -> None:
        """`constants` are by their id. Inputs with more than `max_parts` raise OverflowError."""
        self._constants, self._max_parts = constants, max_parts
        self.key: list[object] = []
        self.size_bytes = 0
        """What the key holds of long strings and arrays."""
        self.classes: set[type] = set()
        """The user's classes that have been followed."""
        self.mutables: dict[int, tuple[object, list[object]]] = {}
        """Each object that belongs to the rank and could be changed, with its parts, by its id."""
        self.reads_packages = False
        """Whether a variable of a module is among them that may be an installed package's."""
        self._seen: dict[Hashable, tuple[int, object]] = {}
        self._has_strings = self._iterates_over_set = False

    def read(self, reads: Reads, namespace: Namespace) -> None:
        """Add what some code reads."""
        self.key.append(reads)
        for name, *attributes in reads.paths:
            value = namespace.get(name)
            for attribute in attributes:
                if _is_data_or_code(value):
                    break
                value = self._attribute(value, attribute)
            self.add(value)
        self._note_strings(reads.has_strings, reads.iterates_over_set)

    def _note_strings(self, has_strings: bool, iterates_over_set: bool) -> None:
        self._has_strings |= has_strings
        self._iterates_over_set |= iterates_over_set
        if self._has_strings and self._iterates_over_set:
            raise NotShareable("each process has its own order for a set of strings")

    def are_unchanged(self) -> bool:
        """Return whether each mutable object has the parts that it had."""
        for value, before in self.mutables.values():
            now = _parts_of(value)
            is_same = operator.eq if isinstance(value, bytearray | np.ndarray) else operator.is_
            if len(now) != len(before) or not all(map(is_same, now, before, strict=True)):
                return False
        return True

    def add(self, value: Any) -> None:
        """Add a value with all that can be reached from it."""
        kind, key = type(value), self.key
        if kind is int or kind is NoneType or value is MISSING:
            key.append(value)
        elif kind is str or kind is bytes:
            self._has_strings, self.size_bytes = True, self.size_bytes + len(value)
            key += kind, _Bulk(value) if len(value) > LARGE else value
        elif kind in ATOMS or issubclass(kind, np.generic | np.dtype) or is_blocks(kind):
            # Equality would not tell 0.0 from -0.0, or one empty range from another.
            key += kind, value if kind is re.Pattern or is_blocks(kind) else _exactly(value)
        elif kind in (set, frozenset) and isinstance(next(iter(value), 0), str | bytes):
            raise NotShareable("each process has its own order for a set of strings")
        elif (constant := self._constants.get(id(value))) is not None:
            key.append(constant.token)
            for each in constant.classes:
                self.add(each)
            if (proof := constant.proof) is not None:
                self.classes |= proof.classes
                self._note_strings(proof._has_strings, proof._iterates_over_set)
        elif id(value) in self._seen:
            key += "as before", self._seen[id(value)][0]
        else:
            self._seen[id(value)] = len(self._seen), value
            self._add_object(value, kind)

    def _add_object(self, value: Any, kind: type) -> None:
        if kind is MethodType and is_users_function(value.__func__):
            return self._add_function(value.__func__, value.__self__)
        if is_users_function(value):
            self._add_function(value)
        elif issubclass(kind, type) and not _only_computes(value):
            self._add_class(value)
        elif kind is BuiltinFunctionType and not isinstance(value.__self__, ModuleType | None):
            self.key.append(value.__name__)
            return self.add(value.__self__)
        elif kind in COLLECTIONS or kind in (bytearray, np.ndarray):
            self.key += kind, getattr(value, "maxlen", None)
        elif callable(value) and _only_computes(value):
            return self.key.append(value)
        else:
            self.add(kind if is_users_class(kind) else _refuse(kind))
        if kind is tuple and (_uniform_tuples.get(id(value)) is value or _is_uniform(value)):
            if len(_uniform_tuples) > LARGE:
                _uniform_tuples.clear()
            _uniform_tuples[id(value)] = value
            return self._add_bulk(value)
        parts = _parts_of(value)
        if kind is not tuple and kind is not frozenset:
            self.mutables[id(value)] = value, parts
        if not issubclass(kind, type):
            self._add_all(parts)
        return None

    def _add_bulk(self, items: tuple[Hashable, ...]) -> None:
        self._has_strings |= isinstance(items[0], str | bytes)
        self.key += type(items[0]), _Bulk(items)

    def _add_all(self, parts: list[Any]) -> None:
        if len(parts) + len(self.key) > self._max_parts:
            raise OverflowError
        self.key.append(len(parts))
        self.size_bytes += 8 * len(parts)
        if _is_uniform(parts):
            return self._add_bulk(tuple(parts))
        for part in parts:
            self.add(part)
        return None

    def _add_function(self, function: Any, owner: object = MISSING) -> None:
        """Add what a function reads. For a method, that is only a part of its `owner`."""
        code, source = function.__code__, SOURCES[function.__code__.co_filename]
        enclosing: dict[str, object] = dict.fromkeys(code.co_freevars, MISSING)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # it is not assigned yet
                enclosing[name] = cell.cell_contents
        if (place := (id(function), id(owner))) in self._seen:  # a recursion
            return self.key.append(self._seen[place][0])
        self._seen[place] = len(self._seen), (function, owner)
        # One line may have several lambdas.
        self.key.append(code)
        for definition in source.functions[code.co_firstlineno] or _refuse(function):
            name = None
            if owner is not MISSING:
                name = (parameters_of(definition) or _refuse(function))[0]
                enclosing[name] = owner
            namespace = Namespace(enclosing, function.__globals__)
            self.read(reads_of_function(source, definition, name), namespace)
        keywords = (function.__kwdefaults__ or {}).values()
        return self._add_all([*(function.__defaults__ or ()), *keywords])

    def _add_class(self, cls: type) -> None:
        bases = [base for base in cls.__mro__ if base.__module__ == "builtins"]
        is_plain = bases[0] in (object, tuple) or issubclass(cls, Exception)
        if type(cls) is not type or not is_plain or not is_users_class(cls):
            _refuse(cls)
        self.classes.add(cls)
        self.key.append(cls.__qualname__)
        self._add_all([*cls.__bases__, *_written_members(cls)])

    def _attribute(self, owner: Any, name: str) -> object:
        """Return an attribute without running any code of the user's."""
        if type(owner) is ModuleType:
            is_known = (
                owner.__name__ in _COMPUTING_MODULES or vars(owner).get("__file__") in SOURCES
            )
            self.reads_packages |= not is_known
            return vars(owner).get(name) if name in vars(owner) else _refuse(name)
        member = _member_of(type(owner), name)
        if _member_of(type(owner), "__getattribute__") not in _PLAIN_LOOKUPS:
            _refuse(owner)
        if name in _dictionary_of(owner) and not hasattr(type(member), "__set__"):
            return vars(owner)[name]
        function = getattr(member, "fget", None) or getattr(member, "func", member)
        qualified = getattr(function, "__qualname__", "") if _is_of_emucoll(function) else ""
        if qualified in _LAYOUT_METHODS:
            return qualified, owner.nranks, getattr(owner, "ranks_per_host", None)
        if type(member) in (staticmethod, classmethod) or _LAYOUT.fullmatch(qualified):
            return getattr(owner, name)
        if type(member) is MemberDescriptorType:
            return getattr(owner, name, MISSING)
        if type(member) in (FunctionType, property):
            return MethodType(function, owner)
        return _refuse(name) if member is MISSING or hasattr(member, "__get__") else member


def is_blocks(kind: type) -> bool:
    """Return whether a type is emucoll's `Blocks`, whose module depends on this one."""
    return kind.__name__ == "Blocks" and _is_of_emucoll(kind)


def is_users_class(cls: type) -> bool:
    """Return whether a class is defined in a file that has been rewritten."""
    return getattr(sys.modules.get(cls.__module__), "__file__", None) in SOURCES


def fields_of(instance: Any) -> dict[str, Any]:
    """Return the attributes that an object of the user's has for itself."""
    slots = {name: getattr(instance, name, None) for name in _slots_of(instance.__class__)}
    return slots | _dictionary_of(instance)


def _dictionary_of(instance: object) -> dict[str, Any]:
    return vars(instance) if type(instance).__dictoffset__ else {}


def _is_uniform(items: Sequence[object]) -> bool:
    """Return whether there are many items, of one type for which `==` tells all."""
    return len(items) > LARGE and set(map(type, items)) in _UNIFORM_TYPES


@cache
def _slots_of(cls: type) -> list[str]:
    members = (entry for base in cls.__mro__ for entry in vars(base).items())
    return [name for name, member in members if type(member) is MemberDescriptorType]


def _refuse(what: object) -> Any:
    raise NotShareable(getattr(what, "__name__", what) if callable(what) else type(what).__name__)


def _exactly(value: Any) -> object:
    return value.tobytes() if isinstance(value, np.number) else repr(value)


def _is_of_emucoll(code: object) -> bool:
    return str(getattr(code, "__module__", "")).startswith("emucoll.")


def is_users_function(value: object) -> TypeGuard[FunctionType]:
    """Return whether a value is a function from a file that has been rewritten."""
    return type(value) is FunctionType and value.__code__.co_filename in SOURCES


def _is_data_or_code(value: object) -> bool:
    """Return whether a value counts as a whole, unlike a module or an object such as `comm`."""
    kind = type(value)
    is_data = kind in ATOMS or kind in COLLECTIONS or kind is bytearray or is_blocks(kind)
    is_array = issubclass(kind, np.ndarray | np.generic | np.dtype | tuple)
    return is_data or is_array or callable(value) or value is MISSING


def _only_computes(code: Any) -> bool:
    """Return whether a function or a class is one of a library that is known to compute."""
    if type(code) is np.ufunc or (isinstance(code, type) and is_blocks(code)):
        return True
    module, name = str(getattr(code, "__module__", "")).lstrip("_"), getattr(code, "__name__", "")
    is_known = type(code) in _LIBRARY_CODE and module.partition(".")[0] in _COMPUTING_MODULES
    is_users = isinstance(code, type) and is_users_class(code)
    return is_known and not is_users and not _REACHES_OUTSIDE.fullmatch(f"{module}.{name}")


def _member_of(cls: type, name: str) -> Any:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), MISSING)


def _parts_of(value: Any) -> list[Any]:
    """Return all that an object holds."""
    if isinstance(value, dict):
        return [*value, *value.values(), getattr(value, "default_factory", None) or 0]
    if isinstance(value, np.ndarray):
        layout = (
            _refuse(value)
            if value.dtype.hasobject
            else f"{value.dtype}{value.shape}{value.strides}"
        )
        return [layout, value.tobytes()]
    if isinstance(value, bytearray):
        return [bytes(value)]
    if type(value) in COLLECTIONS:
        return list(value)
    fields = vars(value) if isinstance(value, type | FunctionType) else fields_of(value)
    return [*fields, *fields.values(), *(value if isinstance(value, tuple) else ())]


def _written_members(cls: type) -> Iterator[object]:
    """Yield the names and the members that the body of a class has, but not those that Python has
    generated for a dataclass or a named tuple.
    """
    for name, member in vars(cls).items():
        if name.startswith("__") and not (callable(member) or hasattr(member, "__get__")):
            continue
        function = getattr(member, "__func__", member)
        if isinstance(member, property):
            yield from (name, member.fget, member.fset, member.fdel)
        elif isinstance(function, FunctionType):
            inner = getattr(function, "__wrapped__", function)
            is_generated = type(inner) is FunctionType and (
                inner.__code__.co_filename.startswith("<")
                or inner.__globals__.get("__name__") in _GENERATING_MODULES
            )
            if not is_generated and not name.startswith("__annotate"):
                yield from (name, function)
        elif inspect.isdatadescriptor(member) and not is_users_class(type(member)):
            continue  # a slot, or a field of a named tuple
        elif callable(member) or not name.startswith("__"):
            yield from (name, member)
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        defaults = field.default, field.default_factory
        yield from (default for default in defaults if default is not dataclasses.MISSING)
