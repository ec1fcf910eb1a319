"""The syntax of one of the user's files, with the scope of each of its variables."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TypeAlias

Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
Comprehension: TypeAlias = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
Variable: TypeAlias = tuple[ast.AST | None, str]
"""A scope and a name. The scope is None at the top of a module or a class."""


class NotShareable(Exception):
    """Ranks might be able to tell that they share a result. The argument is the reason."""


class Source:
    """A file as the user has written it."""

    def __init__(self, file: str, tree: ast.Module) -> None:
        """The tree must not be changed afterwards."""
        self.file, self.tree = file, tree
        self.parents: dict[ast.AST, ast.AST] = {}
        self.scopes: dict[ast.Name, ast.AST | None] = {}
        self.mentions: dict[Variable, list[ast.Name]] = defaultdict(list)
        self.binders: dict[Variable, list[ast.AST]] = defaultdict(list)
        """The assignments, parameters, definitions and imports of each variable."""
        self.functions: dict[int, list[Function | ast.Lambda]] = defaultdict(list)
        """By the line with which their code begins."""
        self._visit(tree, {})

    def _visit(self, node: ast.AST, scopes: dict[str, ast.AST | None]) -> None:
        if isinstance(node, ast.Name):
            self.scopes[node] = scopes.get(node.id)
            self.mentions[scopes.get(node.id), node.id].append(node)
        if name := _name_bound_by(node):
            self.binders[scopes.get(name), name].append(node)
        inner, outside = scopes, _evaluated_outside(node)
        if isinstance(node, Function | ast.Lambda):
            decorators = getattr(node, "decorator_list", ())
            self.functions[min(each.lineno for each in (node, *decorators))].append(node)
            inner = scopes | _declarations(node)
        elif isinstance(node, Comprehension):
            targets = (name for each in node.generators for name in ast.walk(each.target))
            inner = scopes | {name: node for name in map(_name_bound_by, targets) if name}
        for child in ast.iter_child_nodes(node):
            self.parents[child] = node
            if not isinstance(child, ast.arguments | ast.comprehension):
                self._visit(child, scopes if child in outside else inner)
                continue
            for part in ast.iter_child_nodes(child):
                self.parents[part] = child
                self._visit(part, scopes if part in outside else inner)

    def around(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that contain one, the innermost first."""
        while node in self.parents:
            yield (node := self.parents[node])

    def variable(self, name: ast.Name) -> Variable:
        """Return the variable that a name stands for."""
        return self.scopes[name], name.id


def walk_scope(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield some nodes and their parts, but not the bodies of functions and classes."""
    pending = list(nodes)
    while pending:
        yield (node := pending.pop())
        is_scope = isinstance(node, Function | ast.Lambda | ast.ClassDef)
        pending += _evaluated_outside(node) if is_scope else ast.iter_child_nodes(node)


def parameters_of(function: Function | ast.Lambda) -> list[str]:
    """Return the names of the parameters that can be given by position."""
    return [each.arg for each in (*function.args.posonlyargs, *function.args.args)]


def name_of(node: ast.AST) -> str:
    """Return the name of a variable or an attribute, and nothing for any other node."""
    return str(getattr(node, "id", None) or getattr(node, "attr", ""))


def _evaluated_outside(node: ast.AST) -> list[ast.expr]:
    """Return the parts of a scope that belong to the one around it."""
    if isinstance(node, Function | ast.Lambda):
        defaults = *node.args.defaults, *filter(None, node.args.kw_defaults)
        return [*getattr(node, "decorator_list", ()), *defaults]
    return [node.generators[0].iter] if isinstance(node, Comprehension) else []


def _declarations(function: Function | ast.Lambda) -> dict[str, ast.AST | None]:
    """Return the scope of each variable that a function binds or declares as global."""
    body = function.body if isinstance(function.body, list) else [function.body]
    nodes = [*ast.iter_child_nodes(function.args), *walk_scope(body)]
    targets = (node.target for node in nodes if isinstance(node, ast.comprehension))
    of_comprehensions = {name for target in targets for name in ast.walk(target)}
    names = (_name_bound_by(node) for node in nodes if node not in of_comprehensions)
    scopes: dict[str, ast.AST | None] = dict.fromkeys(filter(None, names), function)
    for node in nodes:
        if isinstance(node, ast.Global):
            scopes |= dict.fromkeys(node.names)
        for name in node.names if isinstance(node, ast.Nonlocal) else ():
            scopes.pop(name, None)
    return scopes


def _name_bound_by(node: ast.AST) -> str | None:
    match node:
        case ast.Name(name, ast.Store() | ast.Del()) | ast.arg(name):
            return name
        case ast.alias(name, asname):
            return asname or name.partition(".")[0]
    bound = getattr(node, "name", None) or getattr(node, "rest", None)
    return bound if isinstance(bound, str) else None
