"""Finds the places in a file whose result ranks may be able to share. This module is pure.

A site is an expression, a loop with the statements that prepare its tables, or a function's body.
Sites contain each other, and the outermost one that can be shared saves the others.
"""

import ast
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

from emucoll.sharing.sources import Comprehension, Function, Source, name_of, walk_scope

_MAX_NESTING = 3
"""Each site doubles the code of those within it."""
_WAITS = ast.Await | ast.Yield | ast.YieldFrom | ast.AsyncFor | ast.AsyncWith
_DEFINES = Function | ast.ClassDef | ast.Import | ast.ImportFrom | ast.Global | ast.Nonlocal
_QUICK_FUNCTIONS = {"enumerate", "isinstance", "len", "print", "range", "reversed", "super", "zip"}
_RECEIVING_METHODS = {"get", "multi_get", "read", "read_bytes", "read_text", "recv"}


@dataclass(eq=False)
class Site:
    """A place whose result may be shared."""

    source: Source
    kind: Literal["expression", "statements", "body"]
    nodes: Sequence[ast.stmt | ast.expr]
    received: ast.expr | None = None
    """A part of the expression that is evaluated first and by every rank, as it may communicate."""

    @cached_property
    def lines(self) -> range:
        """The numbers of its lines."""
        return range(self.nodes[0].lineno, (self.nodes[-1].end_lineno or 0) + 1)

    @cached_property
    def contents(self) -> set[ast.AST]:
        """All nodes that a shared result saves."""
        received = ast.walk(self.received) if self.received else ()
        return {part for node in self.nodes for part in ast.walk(node)}.difference(received)

    @cached_property
    def inputs(self) -> list[ast.Name]:
        """The names that may be read before the site has assigned them."""
        return list(self._exposed(self.nodes, set()))

    @cached_property
    def outputs(self) -> list[ast.Name]:
        """An assignment to each variable that may be read after the statements."""
        outputs, inputs = {}, {name.id for name in self.inputs}
        for name in self._names(self.nodes, ast.Store):
            scope, _ = variable = self.source.variable(name)
            is_local = scope and self.contents.issuperset(self.source.mentions[variable])
            if name.id in inputs or not is_local:
                outputs[name.id] = name
        return list(outputs.values())

    def _names(self, nodes: Sequence[ast.AST], context: type[ast.expr_context]) -> list[ast.Name]:
        """Return those of the variables that exist outside of the site."""
        names = (part for node in nodes for part in ast.walk(node) if isinstance(part, ast.Name))
        return [
            name
            for name in names
            if isinstance(name.ctx, context)
            and name in self.contents
            and self.source.scopes[name] not in self.contents
        ]

    def _exposed(self, nodes: Sequence[ast.AST], assigned: set[str]) -> Iterator[ast.Name]:
        for node in nodes:
            match node:
                case ast.For(target, first, body, other):
                    yield from self._exposed([first, target], assigned)
                    yield from self._exposed(body, assigned | self._assigned([target]))
                    yield from self._exposed(other, assigned)
                case ast.If(first, body, other) | ast.While(first, body, other):
                    for block in ([first], body, other):
                        yield from self._exposed(block, assigned)
                case ast.AnnAssign(target, _, value):  # a function does not evaluate the annotation
                    yield from self._exposed([target, *filter(None, [value])], assigned)
                    assigned = assigned | self._assigned([target] if value else [])
                case _:
                    updates = (each for each in ast.walk(node) if isinstance(each, ast.AugAssign))
                    names = self._names([each.target for each in updates], ast.Store)
                    names += self._names([node], ast.Load)
                    yield from (name for name in names if name.id not in assigned)
                    if isinstance(node, ast.Assign):
                        assigned = assigned | self._assigned(node.targets)

    def _assigned(self, targets: Sequence[ast.AST]) -> set[str]:
        return {name.id for name in self._names(targets, ast.Store)}


def find_sites(source: Source) -> list[Site]:
    """Return the sites of a file, always in the same order."""
    sites: list[Site] = []
    functions = [node for node in ast.walk(source.tree) if isinstance(node, Function)]
    for scope in (source.tree, *functions):
        body = scope.body[ast.get_docstring(scope) is not None :]
        if isinstance(scope, ast.FunctionDef) and _is_worth_sharing(body):
            sites.append(Site(source, "body", body))
        _add_block(sites, source, body, is_hot=False)
    return sites


def _has(nodes: Sequence[ast.AST], kinds: object) -> bool:
    return any(isinstance(node, kinds) for node in walk_scope(nodes))  # type: ignore[arg-type]


def _is_worth_sharing(body: list[ast.stmt]) -> bool:
    """A `finally` would run after the result has been kept."""
    has_finally = any(getattr(node, "finalbody", None) for node in walk_scope(body))
    has_work = _has(body, ast.For | ast.While) or (len(body) > 1 and _has(body, ast.Call))
    return has_work and not has_finally and not _has(body, _WAITS)


def _add_block(sites: list[Site], source: Source, block: list[ast.stmt], is_hot: bool) -> None:
    """`is_hot` says that the block is in a loop that never waits. A site would slow that down."""
    taken = 0
    for index, statement in enumerate(block):
        if isinstance(statement, Function | ast.ClassDef):
            continue
        is_busy_loop = isinstance(statement, ast.For | ast.While) and not _has([statement], _WAITS)
        if is_busy_loop and index >= taken:
            first, last = _extent(block, index, taken)
            if _can_be_left_out(block[first : last + 1]):
                sites.append(Site(source, "statements", block[first : last + 1]))
                taken = last + 1
        for name, value in ast.iter_fields(statement):
            for part in value if name in ("handlers", "cases") else ():
                _add_block(sites, source, part.body, is_hot)
            if name in ("body", "orelse", "finalbody"):
                _add_block(sites, source, value, is_hot or is_busy_loop)
            elif name in ("value", "iter", "test") and value is not None:
                is_repeated = is_hot or (is_busy_loop and name == "test")
                _add_expression(sites, source, value, is_repeated)


def _changed_by(statement: ast.stmt) -> set[str]:
    """Return the variables whose objects a statement may well change. A wrong guess is harmless."""
    changed = set()
    for node in ast.walk(statement):
        match node:
            case (
                ast.AugAssign(owner)
                | ast.Subscript(owner, _, ast.Store())
                | ast.Attribute(owner, _, ast.Store())
                | ast.Expr(ast.Call(ast.Attribute(owner)))
            ):
                while isinstance(owner, ast.Subscript | ast.Attribute | ast.Call):
                    owner = owner.func if isinstance(owner, ast.Call) else owner.value
                changed.add(name_of(owner))
    return changed


def _extent(block: list[ast.stmt], loop: int, start: int) -> tuple[int, int]:
    """Return the first and the last statement that build the tables which a loop fills."""
    tables, first, last = _changed_by(block[loop]), loop, loop
    while last + 1 < len(block) and _changed_by(block[last + 1]) & tables:
        last += 1
        tables |= _changed_by(block[last])
    for index in reversed(range(start, loop)):
        if not isinstance(block[index], ast.Assign | ast.AnnAssign):
            break
        names = (node for node in ast.walk(block[index]) if isinstance(node, ast.Name))
        if assigned := tables & {name.id for name in names if isinstance(name.ctx, ast.Store)}:
            tables, first = tables - assigned, index
    return first, last


def _can_be_left_out(statements: list[ast.stmt]) -> bool:
    """Return whether some statements can only end at their last line, or with an error."""

    def may_jump(node: ast.AST) -> bool:
        parts = node.orelse if isinstance(node, ast.For | ast.While) else ast.iter_child_nodes(node)
        return isinstance(node, ast.Break | ast.Continue) or any(map(may_jump, parts))

    others = _WAITS | _DEFINES | ast.Return | ast.Delete | ast.ExceptHandler | ast.Match
    return not _has(statements, others) and not any(map(may_jump, statements))


def _add_expression(sites: list[Site], source: Source, node: ast.AST, is_hot: bool) -> int:
    """Add the sites within an expression, and return how deeply they are nested."""
    parts = [] if isinstance(node, ast.Lambda | Comprehension) else ast.iter_child_nodes(node)
    if isinstance(node, Comprehension):
        parts = [node.generators[0].iter]
    nesting = max((_add_expression(sites, source, part, is_hot) for part in parts), default=0)
    if not isinstance(node, ast.expr) or nesting == _MAX_NESTING:
        return nesting
    has_loop = _has([node], Comprehension) and not isinstance(node, ast.GeneratorExp)
    is_call = isinstance(node, ast.Call) and name_of(node.func) not in _QUICK_FUNCTIONS
    is_whole = isinstance(source.parents[node], ast.Assign | ast.AnnAssign | ast.Return)
    is_arithmetic = is_whole and isinstance(node, ast.BinOp) and (nesting or _has([node], ast.List))
    if not (is_call or is_arithmetic or (has_loop and isinstance(node, Comprehension))):
        return nesting
    site = Site(source, "expression", [node], _received_by(source, node))
    is_awaited = isinstance(source.parents[node], ast.Await)
    is_bound = any(
        isinstance(part, _WAITS | ast.NamedExpr) or getattr(part, "is_async", False)
        for part in site.contents
    )
    if is_awaited or is_bound or (is_hot and not (has_loop or site.received)):
        return nesting
    sites.append(site)
    return nesting + 1


def _received_by(source: Source, expression: ast.expr) -> ast.expr | None:
    """Return the message or the file that an expression parses, if it begins by reading that."""
    around = list(source.around(expression))
    # The value needs a local variable, which a comprehension cannot assign.
    if not any(isinstance(node, Function) for node in around) or any(
        isinstance(node, Comprehension) for node in around
    ):
        return None
    node = expression
    while True:
        match node:
            case ast.Await() | ast.Call(ast.Attribute()) if node is not expression and (
                isinstance(node, ast.Await) or name_of(node.func) in _RECEIVING_METHODS
            ):
                return node
            case ast.Call(ast.Name() | ast.Attribute(ast.Name()), [first, *_]):
                node = first
            case ast.Call(ast.Attribute(first)) | ast.Subscript(first):
                node = first
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                node = node.generators[0].iter
            case _:
                return None
