"""Proves that some statements only compute, and finds the variables that they change.

The proof rests on a closed world. All that the statements read from outside is plain data, such as
numbers and lists, or a function that is known to compute, or a function of the user's for which the
same holds. Such code has nothing to communicate with, and it can change an object only by an
assignment or by one of a few known names. Whatever does not fit raises `MayHaveEffects`.
"""

import ast
import builtins
import dataclasses
import inspect
import logging
import re
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
)
from typing import Any

from emucoll.collectives import Blocks
from emucoll.harness.runtime.statements import Function, Module, name_of
from emucoll.programs.patching import Redirect

_CONSTANTS = {NoneType, bool, int, float, complex, str, bytes, range, re.Pattern, Blocks}
_CONTAINERS = {list, set, bytearray, deque, dict, Counter, OrderedDict, defaultdict}
_COMPUTING_MODULES = {
    *("base64", "binascii", "bisect", "blake2", "builtins", "collections", "copy", "dataclasses"),
    *("hashlib", "heapq", "ipaddress", "itertools", "json", "math", "pickle", "re", "statistics"),
    *("string", "struct", "zlib"),
}
_REACHES_OUTSIDE = {
    *("__import__", "breakpoint", "delattr", "eval", "exec", "getattr", "globals", "input"),
    *("locals", "memoryview", "open", "setattr", "super", "type", "vars"),
}
"""The exceptions among the built-in functions."""
_CLOCKS = {"time", "monotonic", "perf_counter", "process_time"}
_CHANGES_OBJECT = re.compile(
    r"(append|extend|pop)(left)?|insert|remove|clear|sort|reverse|rotate|add|discard|\w*update"
    r"|setdefault|popitem|subtract|move_to_end|insort\w*|heap(push|pop|ify|replace)\w*|pack_into"
)
"""The methods of plain data, and the functions of those modules, that change their argument."""
_NEW_OBJECTS = (
    *(ast.Constant, ast.List, ast.Set, ast.Dict),
    *(ast.ListComp, ast.SetComp, ast.DictComp),
)
_MAKES_NEW_OBJECT = {"sorted", *(kind.__name__ for kind in _CONTAINERS)}
_NOT_FOLLOWED = (
    *(ast.Await, ast.AsyncFor, ast.AsyncWith, ast.With, ast.Match, ast.ClassDef),
    *(ast.Global, ast.Nonlocal, ast.Import, ast.ImportFrom),
)
UNKNOWN = object()
"""Stands for the value of a variable that has not been assigned yet."""


class MayHaveEffects(Exception):
    """Code may communicate, or change something that emucoll cannot follow."""

    variable = ""
    """The input that is neither plain data nor such code, if that is the reason."""


class Effects:
    """What some statements of one function do."""

    def __init__(self, function: Function, nodes: Iterable[ast.AST], values: Mapping[str, Any]):
        """`values` has the names that the nodes read from outside. Raises MayHaveEffects."""
        self.changed: set[str] = set()
        """The variables whose objects the nodes change."""
        self.changes_inputs = False
        """Whether they also change an object that may be any of the mutable inputs."""
        self.mutable_inputs: set[str] = set()
        """The names of those inputs. An attribute or a callee's global has the empty name."""
        self._seen: dict[int, object] = {}
        for node in nodes:
            self._follow(function, node, values, is_callee=False)

    def _follow(
        self, function: Function, top: ast.AST, values: Mapping[str, Any], is_callee: bool
    ) -> None:
        parents = {child: node for node in ast.walk(top) for child in ast.iter_child_nodes(node)}
        for node in ast.walk(top):
            if isinstance(node, _NOT_FOLLOWED) or (name_of(node) or "").startswith("__"):
                raise MayHaveEffects
            if (changed := _changed_by(node)) is not None:
                is_variable = isinstance(changed, ast.Name)
                if not (is_variable and name_of(changed) in _private_objects(function)):
                    self.changes_inputs = True
                if isinstance(changed, ast.Name) and not is_callee:
                    self.changed.add(changed.id)
            if isinstance(node, ast.Name) and node.id in values:
                try:
                    self._read(node, values[node.id], parents, is_callee)
                except MayHaveEffects as error:
                    error.variable = "" if is_callee else node.id
                    raise

    def _read(
        self, name: ast.Name, value: object, parents: Mapping[ast.AST, ast.AST], is_callee: bool
    ) -> None:
        """Look at an input. Of an object such as `comm`, only the attribute that is read counts."""
        reader, is_variable = parents.get(name), not is_callee
        while isinstance(reader, ast.Attribute) and _has_only_attributes(value):
            value, reader, is_variable = _read_attribute(value, reader), parents.get(reader), False
        # A variable that is None in this rank may be a list in another.
        if self._is_mutable(value) or (is_variable and value is None):
            self.mutable_inputs.add(name.id if is_variable else "")

    def _is_mutable(self, value: Any) -> bool:
        """Return whether plain data can be changed. Raises MayHaveEffects for anything else than
        that, or than code that only computes.
        """
        kind = type(value)
        if kind in _CONSTANTS or issubclass(kind, logging.Logger):
            return False
        if id(value) in self._seen:
            return not callable(value)
        self._seen[id(value)] = value
        if kind is Redirect:
            return self._is_mutable(value.__wrapped__)
        if kind in (FunctionType, BuiltinFunctionType, MethodType) or issubclass(kind, type):
            self._follow_code(value)
            return False
        self.changes_inputs |= kind is defaultdict  # looking a key up adds it
        if kind in _CONTAINERS:
            parts = [*value, *(value.values() if isinstance(value, dict) else ())]
        elif issubclass(kind, tuple | frozenset):
            parts = [*value] if kind.__module__.startswith("emucoll.") else [kind, *value]
        elif dataclasses.is_dataclass(kind):
            parts = [kind, *(getattr(value, field.name) for field in dataclasses.fields(kind))]
        else:
            raise MayHaveEffects
        mutable_parts = list(filter(self._is_mutable, parts))  # each part has to be looked at
        if mutable_parts or not isinstance(value, tuple | frozenset):
            return True
        del self._seen[id(value)]  # or it would count as mutable when it is met again
        return False

    def _follow_code(self, code: Any) -> None:
        """Raise MayHaveEffects unless a function or a class only computes."""
        module, name = (code.__module__ or "").strip("_"), code.__name__
        owner = getattr(code, "__self__", None)
        if owner is not None and not isinstance(owner, ModuleType | type):
            parts = [owner, getattr(code, "__func__", None)]  # a method that is bound to an object
            self.changes_inputs |= _CHANGES_OBJECT.fullmatch(name) is not None
        elif module.partition(".")[0] in _COMPUTING_MODULES:
            if name in _REACHES_OUTSIDE:
                raise MayHaveEffects
            self.changes_inputs |= _CHANGES_OBJECT.fullmatch(name) is not None
            return
        elif module == "logging" or (module == "time" and name in _CLOCKS) or code is Blocks:
            return
        elif isinstance(code, FunctionType):
            parts = [code.__defaults__, *(code.__kwdefaults__ or {}).values()]
            function = definition_of(code.__code__)
            cells = dict(zip(code.__code__.co_freevars, code.__closure__ or (), strict=True))
            enclosing = {name: cell.cell_contents for name, cell in cells.items()}
            outside = ChainMap(enclosing, code.__globals__, vars(builtins))
            values = {name: outside[name] for name in outside.keys() - variables_of(code.__code__)}
            for statement in function.body:
                self._follow(function, statement, values, is_callee=True)
        elif isinstance(code, type):
            parts = [*code.__bases__, *_written_members(code)]
        else:
            raise MayHaveEffects
        if list(filter(self._is_mutable, parts)):
            self.mutable_inputs.add("")


@cache
def parse(file: str) -> Module:
    """Return the statements of a file."""
    return Module(Path(file))


def definition_of(code: CodeType) -> Function:
    """Return the source of a function. Raises MayHaveEffects if there is none."""
    for statement in parse(code.co_filename).statements:
        node = statement.node
        is_same_place = statement.lines.start == code.co_firstlineno
        if is_same_place and isinstance(node, Function) and node.name == code.co_name:
            return node
    raise MayHaveEffects


def variables_of(code: CodeType) -> set[str]:
    """Return the local variables of a function, with its parameters."""
    return {*code.co_varnames, *code.co_cellvars}


def parameters_of(function: Function) -> set[str]:
    """Return the names of a function's parameters."""
    return {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}


def _changed_by(node: ast.AST) -> ast.expr | None:
    """Return the expression whose object a node changes, if any."""
    match node:
        case (
            ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del())
        ):
            return node.value
        case ast.Attribute(attr=name) if _CHANGES_OBJECT.fullmatch(name):
            return node.value
        case ast.AugAssign(target=target):  # `+=` extends a list in place
            return target
    return None


@cache
def _private_objects(function: Function) -> set[str]:
    """Return the variables to which a function assigns nothing but new objects. Changing such an
    object cannot change one that existed before.
    """
    harmless_targets: set[ast.AST] = set()
    for node in ast.walk(function):
        match node:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, value):
                is_made = isinstance(value, ast.Call) and name_of(value.func) in _MAKES_NEW_OBJECT
                if is_made or isinstance(value, _NEW_OBJECTS):
                    harmless_targets.add(target)
    private = {node.id for node in harmless_targets if isinstance(node, ast.Name)}
    harmless_targets |= {n.target for n in ast.walk(function) if isinstance(n, ast.AugAssign)}
    for node in ast.walk(function):
        if isinstance(node, ast.arg):
            private.discard(node.arg)
        is_assigned = isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
        if is_assigned and node not in harmless_targets:
            private.discard(name_of(node) or "")
    return private


def _has_only_attributes(value: object) -> bool:
    """Return whether a value is a module or an object, as opposed to data or code."""
    is_data = type(value) in _CONSTANTS | _CONTAINERS or isinstance(value, tuple | frozenset)
    return not (is_data or callable(value) or isinstance(value, logging.Logger))


def _read_attribute(owner: object, reader: ast.Attribute) -> object:
    """Return an attribute without running any code of the user's. Raises MayHaveEffects."""
    found = inspect.getattr_static(owner, reader.attr, UNKNOWN)
    if found is UNKNOWN or not isinstance(reader.ctx, ast.Load):
        raise MayHaveEffects
    is_computed = hasattr(found, "__get__") and not isinstance(owner, ModuleType)
    is_of_emucoll = isinstance(found, property) and found.fget.__module__.startswith("emucoll.")
    if is_computed and not (
        is_of_emucoll or isinstance(found, FunctionType | MemberDescriptorType)
    ):
        raise MayHaveEffects
    return getattr(owner, reader.attr, UNKNOWN)


def _written_members(cls: type) -> Iterator[object]:
    """Yield the methods and the attributes that the body of a class has, and not those that Python
    has generated for a dataclass or a named tuple.
    """
    if not (dataclasses.is_dataclass(cls) or issubclass(cls, tuple | Exception)):
        raise MayHaveEffects
    for name, member in vars(cls).items():
        if isinstance(member, property):
            yield from (member.fget, member.fset, member.fdel)
        elif isinstance(function := getattr(member, "__func__", member), FunctionType):
            is_generated = inspect.unwrap(function).__code__.co_filename == "<string>"
            if not is_generated and function.__globals__["__name__"] not in _COMPUTING_MODULES:
                yield function
        elif not name.startswith("_") and not inspect.isdatadescriptor(member):
            yield member
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if field.default_factory is not dataclasses.MISSING:
            yield field.default_factory
