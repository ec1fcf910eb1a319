"""Proves that no code changes a result, not even for a moment. This module is pure.

The proof follows the result through variables, attributes, calls and returns, in all of the user's
modules and in every branch. It ignores the order of statements, and matches attributes and methods
by their names. Each use that is not known to be harmless refutes it.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable

import numpy as np

from emucoll.sharing.definitions import Program
from emucoll.sharing.shapes import Shape
from emucoll.sharing.sites import Site
from emucoll.sharing.sources import (
    Comprehension,
    Function,
    NotShareable,
    Source,
    name_of,
    parameters_of,
)

_READING_FUNCTIONS = {
    *("all", "any", "bisect", "bisect_left", "bisect_right", "Blocks", "bool", "bytes", "crc32"),
    *("deepcopy", "dumps", "float", "int", "isinstance", "len", "print", "range", "repr", "str"),
}
"""They change and keep nothing of their arguments."""
_COPYING_FUNCTIONS = {
    "deque",
    "dict",
    "frozenset",
    "iter",
    "list",
    "reversed",
    "set",
    "sorted",
    "tuple",
}
_BLIND_FUNCTIONS = {"enumerate", "len", "list", "next", "print", "reversed", "str", "tuple", "zip"}
"""They do the same for instances of two copies of a class."""
_SENDING_METHODS = {
    *("debug", "error", "format", "index", "info", "join", "multi_get", "multi_set"),
    *("sendrecv", "wait", "warning"),
}
_ADDING_METHODS = {"difference", "extend", "intersection", "isdisjoint", "union", "update"}
"""They read their argument, and may keep its items."""
_COUNTING_METHODS = {"count", "index", "isdisjoint", "issubset", "issuperset", "total"}
_COPYING_METHODS = {"copy", "difference", "intersection", "keys", "union", "values"}
_OWN_METHODS = {
    "add",
    "append",
    "clear",
    "discard",
    "extend",
    "insert",
    "remove",
    "reverse",
    "sort",
}
"""They change a container, and return nothing."""
_ARRAY_READERS = {
    *("all", "any", "argmax", "argmin", "argsort", "argwhere", "array", "array_equal", "bincount"),
    *("copy", "count_nonzero", "dtype", "flatnonzero", "item", "max", "mean", "min", "nbytes"),
    *("ndim", "nonzero", "searchsorted", "shape", "size", "sum", "tobytes", "tolist", "unique"),
    "where",
}
"""The attributes of arrays and the functions of NumPy that return something new."""
_MAX_DEPTH = 4


def prove_unchanged(program: Program, site: Site, results: list[set[Shape]]) -> bool:
    """Raise NotShareable unless the results of a site are only read. Return whether the code may
    notice of which class an instance is, as by comparing it.
    """
    flow, first = _Flow(program), site.nodes[0]
    match site.kind:
        case "expression":
            flow.reach(site.source, first, results[0])
        case "body":
            flow.return_from(site.source, first, results[0])
        case "statements":
            building = site.contents.difference(site.inputs)  # here they are new objects
            for name, shapes in zip(site.outputs, results, strict=True):
                readers = program.readers_of(site.source, name, name.id) if shapes else ()
                for source, node in readers:
                    is_new = node in building and isinstance(node, ast.Name)
                    flow.reach(source, node, () if is_new else shapes)
    for shape in _all_within(set().union(*results)):
        if shape.is_instance:  # sorting or printing a list calls the operators of its items
            flow.pass_to_operators(shape, first_position=0)
    flow.follow()
    return any(shape.is_instance for shape in _all_within(flow.inspected))


class _Flow:
    """The expressions that may evaluate to a part of the result, each with that part's shape."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._pending: list[tuple[Source, ast.AST, Shape]] = []
        self._reached: set[tuple[ast.AST, Shape]] = set()
        self._containers: dict[object, Shape] = {}
        self._enumerated: set[Shape] = set()
        self._subscripted: set[Shape] = set()
        self.inspected: set[Shape] = set()
        """What is compared, hashed, or given to a function that may look at its type."""
        self._shared_operands: dict[ast.AST, ast.AST] = {}

    def follow(self) -> None:
        while self._pending:
            source, node, shape = self._pending.pop()
            self._use(source, node, shape)
        for shape in self._enumerated & self._subscripted:
            if shape.kind is defaultdict:
                raise NotShareable("looking a key up may add it to a defaultdict")

    def reach(self, source: Source, node: ast.AST, shapes: Iterable[Shape]) -> None:
        for shape in list(shapes):
            if (node, shape) not in self._reached:
                self._reached.add((node, shape))
                self._pending.append((source, node, shape))

    def _container(self, place: object, parts: set[Shape], at: int | None = None) -> set[Shape]:
        """Return the shape of a rank's own container with some parts; none if it has no parts."""
        shapes = set()
        for part in parts:
            if _depth(part) > _MAX_DEPTH:
                raise NotShareable("the result is put into ever more containers")
            new = Shape(None, {part}, {part}, {} if at is None else {at: {part}})
            shapes.add(self._containers.setdefault((place, part, at), new))
        return shapes

    def _use(self, source: Source, node: ast.AST, shape: Shape) -> None:
        user = source.parents[node]
        is_key = node is getattr(user, "key", None) or node in getattr(user, "keys", ())
        if is_key or isinstance(user, ast.Set | ast.SetComp | ast.Lambda):
            self.inspected.add(shape)
        match user:
            case ast.AugAssign(target) if node is target:
                self._require(source, node, shape.kind is None)
            case ast.Expr():
                pass
            case ast.Assign(targets):
                for each in targets:
                    self.assign(source, each, {shape})
            case ast.AnnAssign(target) | ast.NamedExpr(target):
                self.assign(source, target, {shape})
                self.reach(source, user, {shape} if isinstance(user, ast.NamedExpr) else ())
            case ast.Return():
                self.return_from(source, user, {shape})
            case ast.Subscript(owner) if node is owner:
                self._subscript(source, user, shape)
            case ast.Attribute(_, name):
                self._attribute(source, user, name, shape)
            case ast.Call(function) if node is not function:
                self._pass(source, user, node, shape)
            case ast.keyword(str()) if isinstance(call := source.parents[user], ast.Call):
                self._pass(source, call, user, shape)
            case ast.Tuple(parts) | ast.List(parts) | ast.Set(parts):
                is_record = isinstance(user, ast.Tuple) and not _has_star(parts)
                at = parts.index(node) if is_record else None  # type: ignore[arg-type]
                self.reach(source, user, self._container(user, {shape}, at))
            case ast.Dict(keys, values) if None not in keys or node not in values:
                self.reach(source, user, self._container(user, {shape}))
            case ast.IfExp(test) if node is not test:
                self.reach(source, user, {shape})
            case ast.Await():
                self.reach(source, user, {shape})
            case ast.DictComp(value=None):  # it unpacks each dictionary with `**`
                self._enumerated.add(shape)
                self.reach(source, user, self._container(user, _parts(shape)))
            case _ if isinstance(user, Comprehension):
                self.reach(source, user, self._container(user, {shape}))
            case _:
                self._enumerated.add(shape)
                self._read(source, node, user, shape)

    def _read(self, source: Source, node: ast.AST, user: ast.AST, shape: Shape) -> None:
        """Follow a use that looks at the whole object."""
        match user:
            case ast.For(target, items) | ast.comprehension(target, items) if node is items:
                self.assign(source, target, shape.items)
            case ast.BoolOp():
                self.reach(source, user, {shape})
            case ast.Starred() if not isinstance(source.parents[user], ast.Call):
                self.reach(source, user, shape.items)
            case ast.Starred() | ast.AugAssign() | ast.keyword() | ast.Dict():
                self._use_as_operand(shape)
                self._require(source, node, not _parts(shape))
            case ast.BinOp():
                self._use_as_operand(shape)
                parts = set() if shape.kind is np.ndarray else _parts(shape)
                self.reach(source, user, self._container(user, parts))
            case ast.Compare(_, [ast.Is() | ast.IsNot()], [ast.Constant()]):
                pass
            case ast.Compare(_, operators):
                self._use_as_operand(shape)
                is_second = self._shared_operands.setdefault(user, node) is not node
                is_identity = any(isinstance(each, ast.Is | ast.IsNot) for each in operators)
                has_own_equality = shape.kind is None or any(
                    "__eq__" in vars(base) for base in shape.kind.__mro__[:-1]
                )
                self._require(source, node, not is_second or (has_own_equality and not is_identity))
            case ast.Subscript(ctx=context):  # it is the key
                self._use_as_operand(shape)
                self._require(source, node, isinstance(context, ast.Load))
            case ast.Lambda():
                keyword, call, *_ = source.around(user)
                is_sorting = name_of(getattr(call, "func", call)) in (
                    "max",
                    "min",
                    "sort",
                    "sorted",
                )
                self._require(source, node, is_sorting and getattr(keyword, "arg", None) == "key")
            case _:
                is_test = node is getattr(user, "test", None) or isinstance(user, ast.comprehension)
                is_read = isinstance(user, ast.UnaryOp | ast.FormattedValue | ast.Slice)
                self._require(source, node, is_test or is_read)

    def _require(self, source: Source, node: ast.AST, is_harmless: bool) -> None:
        if not is_harmless:
            raise NotShareable(f"{source.file}:{getattr(node, 'lineno', 0)} may change the result")

    def assign(self, source: Source, target: ast.AST, shapes: set[Shape]) -> None:
        if not shapes:
            return
        match target:
            case ast.Name(name) | ast.arg(name):
                for other, node in self._program.readers_of(source, target, name):
                    self.reach(other, node, shapes)
            case ast.Attribute(_, name):
                for other, node in self._program.readers_anywhere(name):
                    self.reach(other, node, shapes)
            case ast.Tuple(parts) | ast.List(parts):
                self._enumerated |= shapes
                for shape in shapes:
                    is_record = shape.at and shape.items == shape.values and not _has_star(parts)
                    for index, part in enumerate(parts):
                        items = shape.at.get(index, set()) if is_record else shape.items
                        self.assign(source, part, items)
            case ast.Starred(rest):
                self.assign(source, rest, self._container(target, shapes))
            case _:
                self._require(source, target, is_harmless=False)

    def return_from(self, source: Source, node: ast.AST, shapes: set[Shape]) -> None:
        function = next(each for each in source.around(node) if isinstance(each, Function))
        for other, call in self._program.calls_of(source, function) if shapes else ():
            self.reach(other, call, shapes)

    def _subscript(self, source: Source, user: ast.Subscript, shape: Shape) -> None:
        self._require(source, user, isinstance(user.ctx, ast.Load) or shape.kind is None)
        self._subscripted.add(shape)
        is_updated = getattr(source.parents[user], "target", None) is user
        if not isinstance(user.ctx, ast.Load) and not is_updated:
            return
        key = user.slice
        if shape.kind is np.ndarray and isinstance(key, ast.Slice | ast.Tuple | ast.Constant):
            is_view = not isinstance(key, ast.Constant) or not isinstance(key.value, int)
            self.reach(source, user, {shape} if is_view else shape.values)
        elif isinstance(key, ast.Slice):
            self.reach(source, user, self._container(user, shape.items))
        elif isinstance(key, ast.Constant) and shape.at:
            self.reach(source, user, shape.at.get(key.value, ()))
        else:
            self.reach(source, user, shape.values)

    def _attribute(self, source: Source, user: ast.Attribute, name: str, shape: Shape) -> None:
        self._require(
            source, user, isinstance(user.ctx, ast.Load) and not name.startswith("_replace")
        )
        call = source.parents[user]
        if shape.is_instance:
            self._require(
                source, user, name not in ("_asdict", "__dict__") and not name.endswith("__")
            )
            self.reach(source, user, shape.attributes.get(name, ()))
            self._bind_methods(self._program.methods[name], shape)
        elif shape.kind is np.ndarray:
            has_output = (
                isinstance(call, ast.Call) and call.func is user and _may_have_output(call, 1)
            )
            self._require(source, user, name in _ARRAY_READERS and not has_output)
        else:
            self._require(source, user, isinstance(call, ast.Call) and call.func is user)
            self._enumerated.add(shape)
            self._call_method(source, call, name, shape)

    def _call_method(self, source: Source, call: ast.AST, name: str, shape: Shape) -> None:
        """Follow a method of a container."""
        is_own = shape.kind is None
        if name not in ("append", "get", "items", "keys", "values", "copy", "pop"):
            self.inspected.add(shape)
        self.inspected |= shape.items if name == "get" else set()
        if name == "get" or (is_own and name in ("pop", "popleft")):
            self.reach(source, call, shape.values)
        elif name == "items":
            pairs = self._container(call, shape.items, 0) | self._container(call, shape.values, 1)
            self.reach(source, call, self._container(call, pairs))
        elif name in _COPYING_METHODS:
            parts = shape.items if name == "keys" else _parts(shape)
            self.reach(source, call, self._container(call, parts))
        elif is_own and name in _OWN_METHODS:
            self._pass_to_key(source, call, shape)
        else:
            self._require(source, call, name in _COUNTING_METHODS)

    def _bind_methods(self, methods: Iterable[tuple[Source, Function]], shape: Shape) -> None:
        for source, method in methods:
            decorators = set(map(name_of, method.decorator_list))
            if not decorators & {"staticmethod", "classmethod"}:
                self._require(source, method, decorators <= {"property", "setter"})
                self._bind(source, method, 0, shape)

    def pass_to_operators(self, shape: Shape, first_position: int = 1) -> None:
        """Follow an operand into the methods that the other operand may have."""
        for source, method in self._program.operators:
            for position in range(first_position, len(parameters_of(method))):
                self._bind(source, method, position, shape)

    def _use_as_operand(self, shape: Shape) -> None:
        self.inspected.add(shape)
        self.pass_to_operators(shape)

    def _bind(
        self, source: Source, function: Function | ast.Lambda, at: int | str, shape: Shape
    ) -> None:
        """Follow an argument into a function. `at` is its position or its keyword."""
        positional = [*function.args.posonlyargs, *function.args.args]
        named = {each.arg: each for each in (*function.args.args, *function.args.kwonlyargs)}
        parameter = named.get(at) if isinstance(at, str) else next(iter(positional[at:]), None)
        if parameter is not None:
            self.assign(source, parameter, {shape})
        else:  # unless it takes any arguments, this is another function of the same name
            self._require(source, function, not (function.args.vararg or function.args.kwarg))

    def _pass_to_key(self, source: Source, call: ast.AST, shape: Shape) -> None:
        for keyword in getattr(call, "keywords", ()):
            if keyword.arg in ("key", None):
                for item in shape.items:
                    if isinstance(keyword.value, ast.Lambda):
                        self._bind(source, keyword.value, 0, item)
                    else:
                        is_known = self._program.library_name(source, keyword.value) == "len"
                        self._require(source, call, is_known)

    def _pass(self, source: Source, call: ast.Call, argument: ast.AST, shape: Shape) -> None:
        """Follow an argument of a call."""
        self._require(source, call, not _has_star(call.args))
        at = argument.arg if isinstance(argument, ast.keyword) else call.args.index(argument)  # type: ignore[arg-type]
        assert at is not None
        if library := self._program.library_name(source, call.func):
            self._enumerated.add(shape)
            has_key = any(keyword.arg == "key" for keyword in call.keywords)
            if library not in _BLIND_FUNCTIONS and not (
                has_key and library in ("min", "max", "sorted")
            ):
                self.inspected.add(shape)
            return self._pass_to_library(source, call, library, at, shape)
        callees = list(self._program.callees(source, call.func))
        for other, callee, is_bound in callees:
            if isinstance(callee, ast.ClassDef):
                self.assign(other, self._program.field_of(other, callee, at), {shape})
            else:
                self._bind(other, callee, at + is_bound if isinstance(at, int) else at, shape)
        # A method may be one of a library's as well.
        name = name_of(call.func) if isinstance(call.func, ast.Attribute) else ""
        self._enumerated |= {shape} if name else set()
        self.inspected |= {shape} if name in (*_ADDING_METHODS, "get", "index") else set()
        if name in _ADDING_METHODS:
            self._require(source, call, not _parts(shape))
        elif name == "send":
            self._require(source, call, not self._program.has_generator_input)
        elif name not in _SENDING_METHODS and not (at == 0 and name in ("get", "recv")):
            is_container_method = hasattr(list, name) or hasattr(dict, name) or hasattr(set, name)
            is_stored = name == "set" and at != 0  # a store takes only text
            self._require(source, call, is_stored or (bool(callees) and not is_container_method))
        return None

    def _pass_to_library(
        self, source: Source, call: ast.Call, name: str, at: int | str, shape: Shape
    ) -> None:
        self._pass_to_key(source, call, shape)
        parts, is_alone = _parts(shape), at == 0 and len(call.args) == 1
        if name.startswith("numpy."):
            name = name.removeprefix("numpy.")
            is_read = name in _ARRAY_READERS and at == 0 and not _may_have_output(call, 2)
            self._require(
                source,
                call,
                is_read and not shape.attributes and (shape.kind is np.ndarray or not parts),
            )
        elif name in _COPYING_FUNCTIONS and at == 0:
            if name == "dict":  # it may get pairs
                parts |= {part for item in shape.items for part in item.items}
            self.reach(
                source, call, self._container(call, parts if name == "dict" else shape.items)
            )
        elif name in ("enumerate", "zip") and isinstance(at, int):
            pairs = self._container(call, shape.items, 1 if name == "enumerate" else at)
            self.reach(source, call, self._container(call, pairs))
        elif name in ("min", "max", "next") and (is_alone or (name == "next" and at == 0)):
            self.reach(source, call, shape.items)
        else:
            is_sum = name == "sum" and is_alone and (shape.kind is np.ndarray or not parts)
            has_callback = any(keyword.arg in ("default", "cls") for keyword in call.keywords)
            self._require(source, call, is_sum or (name in _READING_FUNCTIONS and not has_callback))


def _parts(shape: Shape) -> set[Shape]:
    return shape.items | shape.values


def _all_within(shapes: set[Shape]) -> set[Shape]:
    found, pending = set(), list(shapes)
    while pending:
        if (shape := pending.pop()) not in found:
            found.add(shape)
            pending += _parts(shape).union(*shape.attributes.values())
    return found


def _depth(shape: Shape) -> int:
    """Return how many of a rank's own containers lie around a part of the result."""
    return 0 if shape.kind is not None else 1 + max(map(_depth, shape.items))


def _has_star(nodes: Iterable[ast.AST]) -> bool:
    return any(isinstance(node, ast.Starred) for node in nodes)


def _may_have_output(call: ast.Call, max_arguments: int) -> bool:
    """Return whether a call of NumPy may write into an argument, or return one."""
    has_keyword = any(keyword.arg not in ("axis", "dtype", "side") for keyword in call.keywords)
    return has_keyword or len(call.args) > max_arguments
