"""Finds in the user's modules where a name may be read, and what a call may run. This module is
pure. Whatever it cannot list completely raises NotShareable.
"""

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TypeAlias

from emucoll.sharing.sources import Function, NotShareable, Source, name_of

Place: TypeAlias = tuple[Source, ast.AST]

_READS_LOCALS = {"eval", "exec", "f_locals", "get_objects", "get_referrers", "locals"}
_MAKES_VIEWS = {"__getitem__", "Ellipsis", "newaxis", "s_", "slice"}
"""With these, a subscript that looks like that of one item may yield many."""
_READS_ANY_NAME = {
    *("__dict__", "__getattribute__", "__globals__", "__import__", "attrgetter", "getmembers"),
    *("globals", "import_module", "methodcaller", "modules", "vars"),
}
_KEEPING_DECORATORS = {"cache", "classmethod", "lru_cache", "property", "staticmethod"}
"""They hand a function's arguments and its result on, and to nobody else."""
CONSTRUCTORS = ("__init__", "__post_init__", "__new__")
_LIBRARIES = {"bisect", "builtins", "collections", "copy", "emucoll", "json", "pickle", "zlib"}


class Program:
    """All modules whose code could get a result."""

    def __init__(self, sources: Mapping[str, Source]) -> None:
        """`sources` are by the name of their module."""
        self.names = set(sources)
        self.methods: dict[str, list[tuple[Source, Function]]] = defaultdict(list)
        self.operators: list[tuple[Source, Function]] = []
        """The methods that Python calls without their name, apart from constructors."""
        self.has_generator_input = False
        """Whether `send` may hand a value to the user's own code."""
        self._sources = list(sources.values())
        self._mentions: dict[str, list[Place]] = defaultdict(list)
        """The attributes and the variables outside of functions, by their name."""
        self._aliases: dict[str, set[str]] = defaultdict(set)
        self._classes = {"cls", ""}
        """What may stand for a class. A call such as `type(self)` has no name."""
        self._texts: set[object] = set()
        """The names that `getattr` is asked for. None stands for a computed one."""
        for source in self._sources:
            for node in source.parents:
                self._note(source, node)
        if names := self._mentions.keys() & (_READS_LOCALS | _MAKES_VIEWS):
            raise NotShareable(f"the code uses {min(names)}")

    def _note(self, source: Source, node: ast.AST) -> None:
        match node:
            case ast.Attribute(_, name):
                self._mentions[name].append((source, node))
            case ast.Name(name) if source.scopes[node] is None:
                self._mentions[name].append((source, node))
            case ast.alias(name, asname):
                self._aliases[name].add(asname or name)
                is_local = not isinstance(source.parents[source.parents[node]], ast.Module)
                for (scope, variable), names in source.mentions.items() if is_local else ():
                    if scope is not None and variable == (asname or name):
                        self._mentions[variable] += ((source, each) for each in names)
            case ast.Call(ast.Name("getattr"), [_, text, *_]):
                self._texts.add(text.value if isinstance(text, ast.Constant) else None)
            case ast.ClassDef(name):
                self._classes.add(name)
            case ast.Yield() if not isinstance(source.parents[node], ast.Expr):
                self.has_generator_input = True
            case ast.MatchClass():
                self._texts.add(None)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) if _is_method(source, node):
                self.methods[name].append((source, node))
                if name.endswith("__") and name not in CONSTRUCTORS:
                    self.operators.append((source, node))

    def readers_anywhere(self, name: str) -> Iterator[Place]:
        """Yield the expressions that may read a global or an attribute."""
        if self._texts & {name, None} or self._mentions.keys() & _READS_ANY_NAME:
            raise NotShareable(f"the code may read {name} without naming it")
        for alias in {name, *self._aliases[name]}:
            if alias != name and self._aliases[alias] - {alias}:
                raise NotShareable(f"{name} is imported under several names")
            yield from (place for place in self._mentions.get(alias, ()) if _is_read(*place))

    def is_fixed(self, name: str) -> bool:
        """Return whether a global or a member of a class keeps the value of its definition."""
        changes = [
            (source, node)
            for source, node in self._mentions.get(name, ())
            if not _is_load(node) and name_of(getattr(node, "value", node)) != "self"
        ]
        definitions = (source.parents.get(source.parents[node]) for source, node in changes)
        is_once = len(changes) <= 1 and all(
            isinstance(each, ast.Module | ast.ClassDef) for each in definitions
        )
        return is_once and not self._mentions.keys() & {"setattr", *_READS_ANY_NAME}

    def readers_of(self, source: Source, target: ast.AST, name: str) -> Iterator[Place]:
        """Yield the expressions that may read a variable or a parameter."""
        is_name = isinstance(target, ast.Name)
        scope = source.scopes[target] if is_name else source.parents[source.parents[target]]  # type: ignore[index]
        if scope is None:
            return self.readers_anywhere(name)
        if not is_name and (None, "super") in source.mentions:
            self._refuse_super(source, scope, target)
        return ((source, each) for each in source.mentions[scope, name] if _is_read(source, each))

    def _refuse_super(self, source: Source, function: ast.AST, parameter: ast.AST) -> None:
        """`super()` reads the first parameter without naming it."""
        is_first = parameter is next(ast.iter_child_nodes(source.parents[parameter]))
        if is_first and any(name_of(node) == "super" for node in ast.walk(function)):
            raise NotShareable("super() is not followed")

    def calls_of(self, source: Source, function: Function) -> Iterator[Place]:
        """Yield the expressions that may evaluate to what a function returns."""
        decorators = _decorators_of(function)
        if function.name.endswith("__"):
            raise NotShareable(f"Python calls {function.name} without naming it")
        scope = next((key[0] for key, nodes in source.binders.items() if function in nodes), None)
        readers = self.readers_anywhere(function.name)
        if scope is not None and not _is_method(source, function):
            readers = ((source, each) for each in source.mentions[scope, function.name])
        for other, node in readers:
            user = other.parents[node]
            if "property" in decorators:
                yield other, node
            elif isinstance(user, ast.Call) and user.func is node:
                yield other, user
            elif name_of(user) not in ("cache_clear", "cache_info"):
                raise NotShareable(f"{function.name} is used as a value")

    def library_name(self, source: Source, function: ast.expr) -> str | None:
        """Return the name of a function of Python's, or `numpy.` and that of one of NumPy's."""
        root = function.value if isinstance(function, ast.Attribute) else function
        if not isinstance(root, ast.Name):
            return None
        binders = source.binders[source.variable(root)]
        if not binders and root is function and "*" not in self._aliases:
            return root.id
        if len(binders) != 1 or not isinstance(binders[0], ast.alias):
            return None
        statement = source.parents[binders[0]]
        path = [getattr(statement, "module", None), binders[0].name]
        words = ".".join(filter(None, [*path, getattr(function, "attr", None)])).split(".")
        package, name = words[0], words[-1]
        if package in self.names or getattr(statement, "level", None):
            return None
        return name if package in _LIBRARIES else f"{package}.{name}"

    def callees(
        self, source: Source, function: ast.expr
    ) -> Iterator[tuple[Source, Function | ast.ClassDef, bool]]:
        """Yield what a call may run, each with whether its first parameter is bound already. A
        class stands for a constructor that Python has generated.
        """
        name = name_of(function)
        if isinstance(function, ast.Name) and source.scopes[function] is not None:
            binders = [(source, each) for each in source.binders[source.variable(function)]]
        else:
            binders = [
                (other, each)
                for other in self._sources
                for each in other.binders.get((None, name), ())
            ]
        if not all(_is_load(node) for _, node in self._mentions.get(name, ())):
            raise NotShareable(f"{name} may be any function")
        for other, node in dict.fromkeys([*binders, *self.methods.get(name, ())]):
            if isinstance(node, ast.ClassDef):
                yield from self._constructors(other, node)
            elif isinstance(node, Function):
                is_method = "staticmethod" not in _decorators_of(node) and _is_method(other, node)
                # `Class.method(self, table)` names the first argument itself.
                is_named = name_of(getattr(function, "value", function)) in self._classes
                for is_bound in {is_method, is_method and not is_named}:
                    yield other, node, is_bound
            elif not (isinstance(node, ast.alias) and self._is_own_import(other, node)):
                raise NotShareable(f"{name} may be any function")

    def _is_own_import(self, source: Source, alias: ast.alias) -> bool:
        statement = source.parents[alias]
        is_own = getattr(statement, "level", 0) or getattr(statement, "module", None) in self.names
        return bool(is_own) and alias.asname is None

    def _constructors(
        self, source: Source, cls: ast.ClassDef
    ) -> Iterator[tuple[Source, Function | ast.ClassDef, bool]]:
        methods = {node.name: node for node in cls.body if isinstance(node, Function)}
        if cls.bases or cls.keywords or "__new__" in methods:
            raise NotShareable(f"the constructor of {cls.name} is not followed")
        _decorators_of(methods.get("__init__", cls), allowed={"dataclass"})
        yield source, methods.get("__init__", cls), True

    def field_of(self, source: Source, cls: ast.ClassDef, at: int | str) -> ast.Attribute:
        """Return the attribute that gets an argument of a dataclass."""
        fields = [node for node in cls.body if isinstance(node, ast.AnnAssign)]
        names = [name_of(node.target) for node in fields]
        words = {
            name_of(part) or getattr(part, "arg", "") for node in fields for part in ast.walk(node)
        }
        is_field = at in names or at in range(len(names))
        if not is_field or words & {"ClassVar", "InitVar", "KW_ONLY", "init", "kw_only"}:
            raise NotShareable(f"the fields of {cls.name} are not followed")
        return ast.Attribute(ast.Name(cls.name), at if isinstance(at, str) else names[at])


def _is_read(source: Source, node: ast.AST) -> bool:
    """`x += y` reads `x`, too."""
    user = source.parents[node]
    is_updated = isinstance(user, ast.AugAssign) and user.target is node
    return is_updated or _is_load(node)


def _is_load(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Load)


def _is_method(source: Source, function: ast.AST) -> bool:
    scopes = (node for node in source.around(function) if isinstance(node, Function | ast.ClassDef))
    return isinstance(next(scopes, None), ast.ClassDef)


def _decorators_of(
    definition: Function | ast.ClassDef, allowed: set[str] = _KEEPING_DECORATORS
) -> set[str]:
    names = {name_of(getattr(each, "func", each)) for each in definition.decorator_list}
    if not names <= allowed:
        raise NotShareable(f"a decorator of {definition.name} is not followed")
    return names
