"""Lists the statements of a Python file, each with the conditions on the job's size or on the rank
that a rank has to pass to get there. Checks and profiles both learn from these which code only
another size or another rank would run.
"""

import ast
import operator
import re
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, TypeAlias

from emucoll.harness.runtime.conditions import ORDERINGS, SIZE_OR_RANK, Dependence

Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
_LEAVING = (ast.Return, ast.Continue, ast.Break, ast.Raise)
_COMMUNICATES = re.compile(r"(store|client|comm|dist|distributed|group|pg)$", re.IGNORECASE)
"""The usual names of the objects and the modules whose functions talk to other processes."""
_ARITHMETIC = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul}
_MAX_CONDITION = 80
_LONG_LIST = 64
"""A comparison of a list's length with a smaller number is not taken for a limit on the size."""


class Condition(NamedTuple):
    """Something that depends on the size or the rank, and decides whether a block runs."""

    node: ast.expr | ast.stmt
    """A part of a test. For a loop or a `match`, it is the whole statement."""
    wanted: bool
    """The outcome of that part which leads into the block."""
    subject: ast.expr
    """The expression that people are shown."""
    first: ast.stmt | None
    """The first statement of the block. It is None for a branch of a conditional expression."""
    owner: ast.stmt
    """The statement that has the test."""


@dataclass(eq=False)
class Statement:
    """A statement, without the blocks that it contains."""

    node: ast.stmt
    parent: Statement | None
    function: Function | None
    conditions: tuple[Condition, ...]
    """Those within its function."""
    leads_to_error: bool
    """True if its block raises an error or only warns, so that a healthy job never enters it."""

    @cached_property
    def parts(self) -> list[ast.AST]:
        """The nodes that are not in one of its blocks."""
        return list(_own_parts(self.node))

    @cached_property
    def lines(self) -> range:
        """The numbers of its lines."""
        first, end = self.node.lineno, self.node.end_lineno or self.node.lineno
        first = min(
            [first, *(decorator.lineno for decorator in getattr(self.node, "decorator_list", ()))]
        )
        blocks = _blocks_in(self.node)
        return range(first, max(first + 1, blocks[0][0].lineno) if blocks else end + 1)

    @cached_property
    def names(self) -> set[str]:
        """The variables, functions and attributes that it mentions."""
        return set(filter(None, map(name_of, self.parts)))

    @cached_property
    def meaning(self) -> tuple[object, ...]:
        """What stays the same if only its comments or its layout change."""
        own = [
            (type(part), name_of(part), repr(getattr(part, "value", None)))
            if isinstance(part, ast.Constant)
            else (type(part), *(value for _, value in ast.iter_fields(part) if type(value) is str))
            for part in self.parts
        ]
        if self.parent is None or isinstance(self.parent.node, Function | ast.ClassDef):
            return tuple(own)
        is_else = self.node in getattr(self.parent.node, "orelse", ())
        return (self.parent.meaning, is_else, *own)


class Module:
    """The statements of a file that are executed. Docstrings and declarations are not."""

    def __init__(self, path: Path) -> None:
        """A file that cannot be parsed has no statements."""
        self.path = path
        try:
            self.source = path.read_bytes()
            with warnings.catch_warnings(action="ignore"):  # the import itself shows them
                self.tree = ast.parse(self.source)
            self._dependence = Dependence(self.tree, SIZE_OR_RANK)
            self.statements = list(self._visit(self.tree.body, None, None, ()))
        except OSError, SyntaxError, ValueError, RecursionError:
            self.source, self.tree, self.statements = b"", ast.Module([], []), []

    def _visit(
        self,
        block: list[ast.stmt],
        parent: Statement | None,
        function: Function | None,
        conditions: tuple[Condition, ...],
    ) -> Iterator[Statement]:
        leads_to_error = _reports_problem(block)
        leads_to_error |= parent is not None and parent.leads_to_error
        for index, node in enumerate(block):
            if not _is_executed(node):
                continue
            statement = Statement(node, parent, function, conditions, leads_to_error)
            yield statement
            for inner in _blocks_in(node):
                if isinstance(node, Function):
                    yield from self._visit(inner, statement, node, ())
                else:
                    to_enter = (*conditions, *self._conditions_of(node, inner))
                    yield from self._visit(inner, statement, function, to_enter)
            if isinstance(node, ast.If) and isinstance(node.body[-1], _LEAVING):
                conditions += self._parts_of(node.test, False, first_of(block[index + 1 :]), node)

    def _conditions_of(self, node: ast.stmt, block: list[ast.stmt]) -> tuple[Condition, ...]:
        match node:
            case ast.If(test=test) | ast.While(test=test):
                return self._parts_of(test, block is node.body, first_of(block), node)
            case ast.For(iter=subject) if block is node.body and self._is_range_of_size(subject):
                return (Condition(node, True, subject, first_of(block), node),)
            case ast.Match(subject=subject) if self._dependence.holds_for(subject):
                return (Condition(node, True, subject, first_of(block), node),)
        return ()

    def _parts_of(
        self, test: ast.expr, wanted: bool, first: ast.stmt | None, owner: ast.stmt
    ) -> tuple[Condition, ...]:
        """Split a test at `and`, `or` and `not`, since it may also depend on other things."""
        match test:
            case ast.BoolOp(values=values):
                return sum((self._parts_of(value, wanted, first, owner) for value in values), ())
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                return self._parts_of(operand, not wanted, first, owner)
        is_relevant = self._dependence.holds_for(test) and not _holds_for_any_job(test)
        return (Condition(test, wanted, test, first, owner),) if is_relevant else ()

    def conditions_of_mention(self, statement: Statement, name: str) -> tuple[Condition, ...]:
        """Return the conditions under which a statement uses a name."""
        conditions = statement.conditions
        for choice in (part for part in statement.parts if isinstance(part, ast.IfExp)):
            sides = (choice.orelse, choice.body)
            in_else, in_body = (name in map(name_of, ast.walk(side)) for side in sides)
            if in_body != in_else:
                conditions += self._parts_of(choice.test, in_body, None, statement.node)
        return conditions

    def calls_for_each_rank(self, statement: Statement) -> Iterator[ast.Call]:
        """Yield a statement's calls of a store or a group in a loop over the job's size."""
        is_in_loop = any(isinstance(condition.node, ast.For) for condition in statement.conditions)
        loops = [part for part in statement.parts if isinstance(part, ast.comprehension)]
        if is_in_loop or any(self._is_range_of_size(loop.iter) for loop in loops):
            for part in statement.parts:
                match part:
                    case ast.Call(func=ast.Attribute(value=owner)):
                        if _COMMUNICATES.search(name_of(owner) or ""):
                            yield part

    def _is_range_of_size(self, node: ast.expr) -> bool:
        is_range = isinstance(node, ast.Call) and name_of(node.func) == "range"
        return is_range and any(map(self._dependence.holds_for, ast.iter_child_nodes(node)))

    def divisors_in(self, statement: Statement) -> Iterator[ast.expr]:
        """Yield what a statement divides the size, the rank or the number of a host by."""
        for part in statement.parts:
            match part:
                case ast.BinOp(number, ast.FloorDiv() | ast.Mod() | ast.Div(), divisor) | ast.Call(
                    ast.Name("divmod"), [number, divisor]
                ) if self._dependence.holds_for(number) or name_of(number) in ("host", "node"):
                    yield divisor

    def counts_bits(self, statement: Statement) -> bool:
        """Return whether a statement asks how many bits the size or the rank needs."""
        is_of_size = any(map(self._dependence.holds_for, statement.parts))
        return is_of_size and not statement.names.isdisjoint(("bit_length", "log2"))

    @cached_property
    def constants(self) -> dict[str, int]:
        """The whole numbers that the file has named."""
        constants: dict[str, int] = {}
        for node in self.tree.body:
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                    if value is not None and (number := evaluate(value, constants)) is not None:
                        constants[name] = number
        return constants

    def numbers_in(self, expression: ast.expr) -> Iterator[int]:
        """Yield the whole numbers in an expression, also those that the file has named."""
        for node in ast.walk(expression):
            if (
                isinstance(node, ast.expr)
                and (number := evaluate(node, self.constants)) is not None
            ):
                yield number


def evaluate(node: ast.expr, constants: Mapping[str, int]) -> int | None:
    """Return the value of simple arithmetic on whole numbers, and None for other expressions."""
    if isinstance(node, ast.Constant):
        return node.value if type(node.value) is int else None
    if not isinstance(node, ast.BinOp):
        return constants.get(name_of(node) or "")
    left, right = evaluate(node.left, constants), evaluate(node.right, constants)
    if left is None or right is None:
        return None
    if isinstance(node.op, ast.LShift) or (isinstance(node.op, ast.Pow) and left == 2):
        factor = left if isinstance(node.op, ast.LShift) else 1
        return factor << right if 0 <= right < 64 else None
    calculate = _ARITHMETIC.get(type(node.op))
    return None if calculate is None else int(calculate(left, right))


def show_condition(test: ast.expr) -> str:
    """Return the source of a test, shortened to fit into a sentence."""
    text = ast.unparse(test)
    return text if len(text) <= _MAX_CONDITION else f"{text[:_MAX_CONDITION]}…"


def is_ordering(test: ast.expr) -> bool:
    """Return whether a test has a comparison such as `world_size > 4096`."""
    return any(isinstance(node, ORDERINGS) for node in ast.walk(test))


def name_of(node: ast.AST) -> str | None:
    """Return the name of a variable or an attribute, and None for any other node."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return None


def first_of(block: list[ast.stmt]) -> ast.stmt | None:
    """Return the first statement of a block that is executed."""
    return next(filter(_is_executed, block), None)


def _holds_for_any_job(test: ast.expr) -> bool:
    """Return whether a comparison asks something that no other size or rank would change, such as
    whether the rank is set at all.
    """
    match test:
        case ast.Compare(ops=[ast.Is() | ast.IsNot()]) | ast.Compare(left=ast.Constant(str())):
            return True
        case ast.Compare(comparators=[ast.UnaryOp(op=ast.USub())]):
            return True
        case ast.Compare(ops=[ast.Lt() | ast.GtE()], comparators=[ast.Constant(0)]):
            return True
        case ast.Compare(left=ast.Call(func=ast.Name("len")), comparators=[ast.Constant(int(n))]):
            return n < _LONG_LIST
    return False


def _reports_problem(block: list[ast.stmt]) -> bool:
    match block:
        case [*_, ast.Raise()]:
            return True
        case [ast.Expr(ast.Call(func=ast.Attribute(attr="warn" | "warning" | "error")) as call)]:
            # A call within the message could communicate or take long.
            return not any(isinstance(node, ast.Call) for node in list(ast.walk(call))[1:])
    return False


def _is_executed(node: ast.stmt) -> bool:
    match node:
        case ast.Expr(value=ast.Constant()) | ast.Global() | ast.Nonlocal():
            return False
        case ast.ImportFrom(module="__future__"):
            return False
    return True


def _blocks_in(node: ast.stmt) -> list[list[ast.stmt]]:
    parts = [node, *getattr(node, "handlers", ()), *getattr(node, "cases", ())]
    blocks = (getattr(part, name, []) for part in parts for name in ("body", "orelse", "finalbody"))
    return list(filter(None, blocks))


def _own_parts(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.stmt):
            yield from _own_parts(child)


def differing_blocks(old: list[ast.stmt], new: list[ast.stmt]) -> Iterator[ast.stmt | None]:
    """Yield the first statement of each block in `new` whose own statements differ from those in
    `old`, or None if it has none. A run that enters none of these blocks does the same in both.
    """
    old, new = ([*filter(_is_executed, block)] for block in (old, new))
    if [*map(_without_blocks, old)] != [*map(_without_blocks, new)]:
        yield first_of(new)
        return
    for before, after in zip(old, new, strict=True):
        for blocks in zip(_blocks_in(before), _blocks_in(after), strict=True):
            yield from differing_blocks(*blocks)


def _without_blocks(part: object) -> object:
    """Return a statement or a part of one for comparisons, in which all its blocks are equal."""
    if isinstance(part, ast.AST):
        return type(part), [_without_blocks(value) for _, value in ast.iter_fields(part)]
    if isinstance(part, list):
        return "block" if part and isinstance(part[0], ast.stmt) else [*map(_without_blocks, part)]
    return repr(part)


def declarations_in(module: Module) -> list[object]:
    """Return what changes the behaviour of a file's code without being executed itself."""
    kinds = (ast.Global, ast.Nonlocal, ast.Yield, ast.YieldFrom)
    nodes = ast.walk(module.tree)
    return [
        _without_blocks(node)
        for node in nodes
        if isinstance(node, kinds) or getattr(node, "module", None) == "__future__"
    ]
