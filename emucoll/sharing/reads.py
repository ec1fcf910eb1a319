"""Finds what some code reads from outside, and refuses code that reaches further than that.

This module is pure, and looks only at the syntax. `effects` looks at the values.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache

from emucoll.sharing.sites import Site
from emucoll.sharing.sources import Function, NotShareable, Source, name_of

_NOT_FOLLOWED = (
    *(ast.Await, ast.AsyncFor, ast.AsyncWith, ast.ClassDef),
    *(ast.Global, ast.Nonlocal, ast.Import, ast.ImportFrom),
)
_REACHES_OUTSIDE = re.compile(r"__.*|(gi|cr|ag|tb|f)_(frame|code)|tofile|ctypes|dump|samples")
"""The attributes that lead from plain data to anything else, or to random numbers."""
_ITERATING_FUNCTIONS = {"enumerate", "iter", "join", "list", "map", "repr", "str", "tuple", "zip"}


@dataclass(frozen=True, eq=False)
class Reads:
    """What a site or a function reads."""

    paths: tuple[tuple[str, ...], ...]
    """Each is a variable, and the attributes that are read of it one after another."""
    has_strings: bool
    iterates_over_set: bool


@cache
def reads_of_site(site: Site) -> Reads:
    """Return what a site reads. Raises NotShareable."""
    return _reads(site.source, site.contents, site.inputs)


@cache
def reads_of_function(source: Source, function: Function | ast.Lambda, owner: str | None) -> Reads:
    """Return what a function reads, apart from its arguments. `owner` is the parameter for `self`,
    which then counts as well. Raises NotShareable.
    """
    body = function.body if isinstance(function.body, list) else [function.body]
    # The order has to be the same in each process.
    nodes = [node for statement in body for node in ast.walk(statement)]
    annotations = (node.annotation for node in nodes if isinstance(node, ast.AnnAssign))
    unevaluated = {part for annotation in annotations for part in ast.walk(annotation)}
    if owner is not None and len(source.binders[function, owner]) > 1:
        raise NotShareable(f"{owner} is assigned")
    scopes = {function, *nodes}
    names = [
        node
        for node in nodes
        if isinstance(node, ast.Name)
        and node not in unevaluated
        and (source.scopes[node] not in scopes or source.variable(node) == (function, owner))
    ]
    return _reads(source, nodes, names)


def _reads(source: Source, nodes: Iterable[ast.AST], names: Iterable[ast.Name]) -> Reads:
    has_strings = iterates_over_set = False
    for node in nodes:
        if isinstance(node, _NOT_FOLLOWED) or _REACHES_OUTSIDE.fullmatch(name_of(node)):
            raise NotShareable(f"line {getattr(node, 'lineno', 0)} is not followed")
        is_text = isinstance(node, ast.Constant) and isinstance(node.value, str | bytes)
        is_docstring = isinstance(source.parents[node], ast.Expr)
        has_strings |= (is_text and not is_docstring) or isinstance(node, ast.JoinedStr)
        has_strings |= name_of(node) in ("str", "hex", "chr")
        iterates_over_set |= any(_is_set(source, part) for part in _iterated_by(node))
    paths = sorted({_path(source, name) for name in names})
    return Reads(tuple(paths), has_strings, iterates_over_set)


def _path(source: Source, name: ast.Name) -> tuple[str, ...]:
    path = [name.id]
    for node in source.around(name):
        if not (isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load)):
            break
        path.append(node.attr)
    return tuple(path)


def _iterated_by(node: ast.AST) -> Iterator[ast.expr]:
    match node:
        case ast.For(iter=items) | ast.comprehension(iter=items) | ast.Starred(items):
            yield items
        case ast.Call(ast.Attribute(items, "pop"), []):
            yield items
        case ast.Call(function, arguments) if name_of(function) in _ITERATING_FUNCTIONS:
            yield from arguments


def _is_set(source: Source, node: ast.AST) -> bool:
    """Return whether an expression visibly makes a set, or names a variable that gets one."""
    if isinstance(node, ast.Name):
        assignments = (source.parents[each] for each in source.binders[source.variable(node)])
        values = (getattr(assignment, "value", None) for assignment in assignments)
        return any(
            _is_set(source, each)
            for each in values
            if not isinstance(each, ast.Name | ast.BinOp | None)
        )
    if isinstance(node, ast.BinOp):
        return _is_set(source, node.left) or _is_set(source, node.right)
    is_made = isinstance(node, ast.Call) and name_of(node.func) in ("set", "frozenset")
    return is_made or isinstance(node, ast.Set | ast.SetComp)
