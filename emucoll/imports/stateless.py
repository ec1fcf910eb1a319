"""Proves that ranks can share the user's modules, because no rank could tell the difference.

That holds if the import gives every process the same objects, and if no code can change them later.
The proof reads the whole source and runs none of it, so it also covers a branch that only one rank
of the largest job takes. It matches names without regard to their scope, and knows only a few
harmless patterns: a needless doubt costs no more than the time for the copies.
"""

import ast
import builtins
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from itertools import pairwise
from types import ModuleType
from typing import Any

from emucoll.imports.objects import MayHaveState, Objects
from emucoll.source_files import name_line, parse_source

_COMPUTING_PACKAGES = {
    *("abc", "base64", "bisect", "builtins", "collections", "contextlib", "dataclasses", "enum"),
    *("functools", "hashlib", "itertools", "json", "logging", "math", "numpy", "operator", "re"),
    *("posixpath", "string", "struct", "typing", "zlib"),
}
"""Their functions and classes give every process the same result, but for those below."""
_DEPENDS_ON_PROCESS = re.compile(r"\.(id|hash|input|load|save)$|random|file|txt|memmap", re.I)
_VARIABLE_OF_JOB = re.compile(r".*RANK|.*WORLD_SIZE|MASTER_.*|TORCHELASTIC_.*")
_REFLECTION = {
    *("__annotations__", "__builtins__", "__class_getitem__", "__closure__", "__defaults__"),
    *("__delattr__", "__dict__", "__getattribute__", "__globals__", "__import__", "__setattr__"),
    *("__init_subclass__", "__kwdefaults__", "attrgetter", "builtins", "ctypes", "delattr"),
    *("eval", "exec", "f_globals", "gc", "globals", "importlib", "inspect", "metaclass", "mock"),
    *("modules", "pkgutil", "runpy", "setattr", "slice", "vars"),
}
"""With these, code can reach or change an object, or run a function, without naming it."""
_READING_FUNCTIONS = {
    *("all", "any", "dict", "enumerate", "frozenset", "list", "max", "min", "reversed", "set"),
    *("sorted", "sum", "tuple", "zip"),
}
_READING_METHODS = {"copy", "count", "index", "items", "keys", "tolist", "values"}
_PLAIN_DECORATORS = {"dataclass", "property", "setter", "staticmethod"}
_NEVER_TRUE = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Definition = _Function | ast.ClassDef


def find_state(files: Mapping[str, str]) -> str | None:
    """Return the first variable or line that keeps ranks from sharing some modules, or None if they
    can. `files` has the source of each module by its name.
    """
    if later := sorted(files.keys() - sys.modules.keys()):
        return f"the later import of {later[0]}"
    try:
        sources = [_Source(name, files) for name in files]
        names = (source.written_names | source.aliases for source in sources)
        objects = Objects(files, set().union(*names))
        for source in sources:
            source.add_globals(objects)
        defined = {definition.name for source in sources for definition in source.definitions}
        modules = {part for name in files for part in name.split(".")}
        defined = defined.union(*(s.aliases | (s.imported & modules) for s in sources))
        # The only objects of an import whose attributes could be assigned are these definitions.
        may_alias = bool(objects.enum_classes) or any(s.hands_on(defined) for s in sources)
        for source in sources:
            source.check_functions(objects, may_alias)
        _check_import(sources, objects)
    except MayHaveState as doubt:
        return str(doubt)
    except RecursionError:
        return "a deeply nested expression"
    return None


def _check_import(sources: list[_Source], objects: Objects) -> None:
    """Check the code that the import runs, and each function and class that such code mentions."""
    pending = [(source, list(_run_by_import(source.tree))) for source in sources]
    seen: set[str] = set()
    while pending:
        source, nodes = pending.pop()
        names = source.check_same_in_all_processes(nodes, objects) - seen
        seen |= names
        for other in sources:
            for definition in other.definitions:
                if definition.name in names:
                    pending.append((other, list(ast.walk(definition))))


def _run_by_import(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and those in it, apart from the bodies of functions. Annotations and base
    classes are left out too, since they are not called.
    """
    yield node
    children: Iterable[ast.AST | None] = ast.iter_child_nodes(node)
    if isinstance(node, _Function):
        children = [*node.decorator_list, *node.args.defaults, *node.args.kw_defaults]
    elif isinstance(node, ast.ClassDef):
        calls = [base for base in node.bases if isinstance(base, ast.Call)]
        children = [*node.decorator_list, *calls, *node.keywords, *node.body]
    elif isinstance(node, ast.AnnAssign):
        children = [node.target, node.value]
    for child in filter(None, children):
        yield from _run_by_import(child)


def _identifiers(node: ast.AST) -> list[str]:
    """Return the names that a node itself mentions, of whatever kind."""
    fields = (getattr(node, field, None) for field in ("id", "attr", "name", "arg", "module"))
    return [part for text in fields if isinstance(text, str) for part in text.split(".")]


class _Source:
    """One module with its syntax tree. All checks raise MayHaveState."""

    def __init__(self, name: str, files: Mapping[str, str]) -> None:
        self._name, self._file, self._own_modules = name, files[name], files.keys()
        self._globals = vars(sys.modules[name])
        if (tree := parse_source(self._file)) is None:
            raise MayHaveState(self._file)
        self.tree = tree
        for statement in tree.body:
            if isinstance(statement, ast.If) and ast.unparse(statement.test) in _NEVER_TRUE:
                statement.body = []
        self._parents = {
            child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)
        }
        self.definitions = [node for node in self._parents if isinstance(node, _Definition)]
        self.written_names = {definition.name for definition in self.definitions}
        self.aliases = {node.asname or "" for node in self._parents if isinstance(node, ast.alias)}
        aliases = (node for node in self._parents if isinstance(node, ast.alias))
        self.imported = {part for alias in aliases for part in _identifiers(alias)}
        self._from_libraries: set[str] = set()
        for node in self._parents:
            if isinstance(node, ast.Name | ast.Attribute) and not isinstance(node.ctx, ast.Load):
                self.written_names.update(_identifiers(node))
            elif isinstance(node, ast.ImportFrom) and not node.level and node.module not in files:
                self._from_libraries.update(alias.asname or alias.name for alias in node.names)

    def _doubt(self, node: ast.AST) -> MayHaveState:
        return MayHaveState(name_line((self._file, getattr(node, "lineno", 1))))

    def _around(self, node: ast.AST) -> Iterator[ast.AST]:
        while node in self._parents:
            node = self._parents[node]
            yield node

    def add_globals(self, objects: Objects) -> None:
        """Look at what the module holds. A copy would still share what it has from a library."""
        for name, value in list(self._globals.items()):
            if name not in self._from_libraries or name in self.written_names:
                try:
                    objects.add_variable(name, value)
                except Exception:  # also a list that holds itself, or an error of the user's object
                    raise MayHaveState(f"{self._name}.{name}") from None

    def hands_on(self, defined: set[str]) -> bool:
        """Return whether one of these modules, classes and functions may get into a variable."""
        for node, user in self._parents.items():
            if isinstance(node, _Definition):
                decorators = (getattr(each, "func", each) for each in node.decorator_list)
                if not _PLAIN_DECORATORS.issuperset(
                    "".join(_identifiers(each)) for each in decorators
                ):
                    return True
            if isinstance(node, ast.Lambda) and not self._may_run_later(node):
                return True
            if not isinstance(node, ast.Name | ast.Attribute):
                continue
            [name] = _identifiers(node)
            is_called = isinstance(user, ast.Call) and user.func is node
            is_read = isinstance(user, ast.Attribute) and isinstance(user.ctx, ast.Load)
            if name == "type" or (name.startswith("__") and name not in ("__init__", "__name__")):
                return True
            is_made = name in self.written_names and callable(self._globals.get(name))
            if (name in defined or is_made) and not (
                is_called or is_read or self._is_declaration(node)
            ):
                return True
        return False

    def _is_declaration(self, node: ast.AST) -> bool:
        """Return whether a name is a base class, or a part of an annotation."""
        for inner, outer in pairwise((node, *self._around(node))):
            if inner in (getattr(outer, "annotation", None), getattr(outer, "returns", None)):
                return True
        return node in getattr(self._parents[node], "bases", ())

    def check_functions(self, objects: Objects, may_alias: bool) -> None:
        """Check that nothing changes the objects once the import is over. Without `may_alias`, no
        variable can hold one of the user's modules, classes or functions.
        """
        for node in self._parents:
            names = _identifiers(node)
            if not _REFLECTION.isdisjoint(names) or (objects.tables and "getattr" in names):
                raise self._doubt(node)
            if self._may_change(node, objects, may_alias) and self._may_run_later(node):
                raise self._doubt(node)

    def _may_run_later(self, node: ast.AST) -> bool:
        return any(isinstance(outer, _Function | ast.Lambda) for outer in self._around(node))

    def _may_change(self, node: ast.AST, objects: Objects, may_alias: bool) -> bool:
        match node:
            case ast.Global():
                return True
            case ast.Nonlocal(names):
                return not objects.closure_variables.isdisjoint(names)
            case ast.ImportFrom(names=aliases):
                return any(alias.name in objects.tables for alias in aliases)
            case ast.Name(id=name) | ast.Attribute(attr=name) if name in objects.tables:
                return not self._is_only_read(node, objects.tables[name])
            case ast.Attribute(value=owner, ctx=ast.Store() | ast.Del()):
                if not may_alias and not self._is_global(owner):
                    return False
                return not (isinstance(owner, ast.Name) and self._is_new_instance(owner, objects))
        return False

    def _is_global(self, node: ast.AST) -> bool:
        """Return whether an expression begins with a global, such as a logger or a library."""
        while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
            node = node.func if isinstance(node, ast.Call) else node.value
        return not isinstance(node, ast.Name) or node.id in self._globals

    def _is_only_read(self, table: ast.AST, depth: int) -> bool:
        """Return whether the code around a table neither changes it nor lets a part of it escape
        that could be changed.
        """
        if depth == 0:
            return True
        user = self._parents[table]
        match user:
            case ast.Subscript(value, index, ast.Load()) if value is table:
                may_be_view = re.search(r":|\.\.\.|None|newaxis", ast.unparse(index))  # of an array
                return self._is_only_read(user, depth if may_be_view else depth - 1)
            case ast.Attribute(attr=method) if isinstance(call := self._parents[user], ast.Call):
                if method == "get" and call.func is user:
                    return self._is_only_read(call, depth - 1)
                return depth == 1 and method in _READING_METHODS
            case ast.Call(func=ast.Name(id=function)) if function not in self.written_names:
                return function == "len" or (depth == 1 and function in _READING_FUNCTIONS)
            case ast.For() | ast.comprehension() | ast.Starred():
                return depth == 1
        return isinstance(user, ast.Compare | ast.FormattedValue | ast.If)

    def _is_new_instance(self, variable: ast.Name, objects: Objects) -> bool:
        """Return whether a variable holds an object that its rank has made."""
        around = list(self._around(variable))
        functions = [node for node in around if isinstance(node, _Function)]
        nodes = list(ast.walk(functions[-1])) if functions else []
        if variable.id == "self":
            classes = {node.name for node in around if isinstance(node, ast.ClassDef)}
            is_class_method = any("classmethod" in _identifiers(node) for node in nodes)
            return bool(classes) and not (is_class_method or classes & objects.enum_classes)
        made = []
        for node in nodes:
            is_read = isinstance(getattr(node, "ctx", None), ast.Load)
            if variable.id in _identifiers(node) and not is_read:
                made.append(self._class_assigned_to(node))
        return bool(made) and all(name and name not in objects.enum_classes for name in made)

    def _class_assigned_to(self, target: ast.AST) -> str | None:
        """Return the name of the class, if this is the target of a statement like `x = Class()`."""
        match self._parents[target]:
            case ast.Assign(value=ast.Call(func=callee)):
                cls = self._resolve(callee)
                return cls.__name__ if isinstance(cls, type) and cls is not type else None
        return None

    def _resolve(self, node: ast.AST) -> Any:
        """Return what a global or an attribute of a module holds, and None for other nodes."""
        if isinstance(node, ast.Name):
            return self._globals.get(node.id, vars(builtins).get(node.id))
        if isinstance(node, ast.Attribute):
            owner = self._resolve(node.value)
            if isinstance(owner, ModuleType):
                return vars(owner).get(node.attr, owner)  # it may compute what it lacks
        return None

    def check_same_in_all_processes(self, nodes: list[ast.AST], objects: Objects) -> set[str]:
        """Check that some nodes only compute. Return the names of all that they may call."""
        names: set[str] = set()
        for node in nodes:
            if isinstance(node, ast.alias):
                # The globals would not show what such a name has stood for.
                is_local = any(isinstance(outer, _Definition) for outer in self._around(node))
                if is_local or (node.asname or node.name.partition(".")[0]) in self.written_names:
                    raise self._doubt(node)
            elif isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load):
                value = self._resolve(node)
                names.update(_identifiers(node))
                if callable(value) and getattr(value, "__module__", None) in self._own_modules:
                    names.add(getattr(value, "__name__", ""))
                    names.update(self._decorated_with(node))
                elif not self._only_computes(node, value, objects):
                    raise self._doubt(node)
        return names

    def _decorated_with(self, node: ast.AST) -> list[str]:
        """A decorator of the user's may call what it decorates."""
        statement = next(outer for outer in self._around(node) if isinstance(outer, ast.stmt))
        return [statement.name] if isinstance(statement, _Definition) else []

    def _only_computes(self, node: ast.AST, value: Any, objects: Objects) -> bool:
        if isinstance(value, ModuleType):  # the attribute is checked by itself
            return isinstance(self._parents[node], ast.Attribute)
        if value is os.environ or value is os.getenv:
            return self._names_a_setting(node)
        if callable(value):
            module = str(getattr(value, "__module__", "")).lstrip("_")
            name = f"{module}.{getattr(value, '__name__', '')}"
            is_known = module.partition(".")[0] in _COMPUTING_PACKAGES or value is timedelta
            return is_known and not _DEPENDS_ON_PROCESS.search(name)
        try:
            if objects.tables.keys().isdisjoint(_identifiers(node)):  # a large one takes long
                objects.depth(value)
        except MayHaveState:
            return False
        return True

    def _names_a_setting(self, node: ast.AST) -> bool:
        """Return whether the environment is asked for one variable that is equal in all ranks."""
        user = self._parents[node]
        if isinstance(user, ast.Attribute):
            user = self._parents[user]
        match user:
            case ast.Call(args=[ast.Constant(key), *_]) | ast.Subscript(slice=ast.Constant(key)):
                return not _VARIABLE_OF_JOB.fullmatch(str(key))
        return False
