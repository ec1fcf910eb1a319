"""Notes how the conditions of the user's code that depend on the rank have come out.

Each such condition is wrapped in a call when its file is compiled. At its first evaluation, the
call also reads the condition's operands, from which the coordinator works out which rank would take
the other way.
"""

import ast
import builtins
import json
import re
from collections.abc import Callable, Iterator
from copy import deepcopy
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.runtime.conditions import RANK, Dependence
from emucoll.harness.runtime.script.import_cache import ImportCache
from emucoll.harness.runtime.script.lines import is_users_own
from emucoll.harness.runtime.script.messages import Frame, Operand, RankBranch
from emucoll.harness.runtime.script.rank import step_loops
from emucoll.harness.runtime.script.rank.until import Breakpoint

_NOTE = "__emucoll_branch__"
_OPERATIONS = (ast.BoolOp, ast.BinOp, ast.UnaryOp, ast.Compare, ast.Tuple, ast.List, ast.Set)
_HARMLESS_CALL = re.compile(r"int|len|str|getenv|(get|is)_\w*(rank|world_size)|device_count")
"""The functions that may be called once more than the script calls them."""
_PLAIN = (bool, int, float, str, type(None), range)
_MAX_ITEMS = 256

SEEN: dict[tuple[Frame, int], RankBranch] = {}


_Use: TypeAlias = Literal["test", "value", "sleep"]
"""A test is converted to a boolean anyway. A comparison elsewhere may give a tensor."""


class _Condition(NamedTuple):
    """The compiled code contains this as JSON, so that any rank can use that code."""

    file: str
    line: int
    column: int
    text: str
    template: str
    is_of_rank: list[bool]


_OUTCOMES: dict[str, set[bool]] = {}


def _note(encoded: str, use: _Use, value: object, *operands: Callable[[], object]) -> object:
    if use == "test":
        value = bool(value)
    if encoded not in _OUTCOMES:
        condition = _Condition(*json.loads(encoded))
        values = list(map(Operand, map(_read, operands), condition.is_of_rank, strict=True))
        branch = RankBranch(condition.text, condition.template, values, is_sleep=use == "sleep")
        place = Frame(condition.file, condition.line, ""), condition.column
        _OUTCOMES[encoded] = SEEN.setdefault(place, branch).outcomes
    if isinstance(value, bool):
        _OUTCOMES[encoded].add(value)
    return value


def _read(operand: Callable[[], object]) -> object:
    try:
        value = operand()
    except Exception:  # the condition may not have got as far as this operand
        return ...
    is_small = type(value) in (list, tuple, set) and len(value) <= _MAX_ITEMS  # type: ignore[arg-type]
    if is_small and all(type(item) in _PLAIN for item in value):  # type: ignore[attr-defined]
        return tuple(value)  # type: ignore[arg-type]
    return value if type(value) in _PLAIN else ...


def _is_harmless(node: ast.expr) -> bool:
    """Return whether evaluating an expression is unlikely to change anything."""
    match node:
        case ast.Name() | ast.Constant():
            return True
        case ast.Attribute(value=owner) | ast.Subscript(value=owner, slice=ast.Constant()):
            return _is_harmless(owner)
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name) as function):
            is_reader = _HARMLESS_CALL.fullmatch(name) or "environ.get" in ast.unparse(function)
            arguments = [function, *node.args, *(keyword.value for keyword in node.keywords)]
            return bool(is_reader) and all(map(_is_harmless, arguments))
    return False


class _Operands(ast.NodeTransformer):
    """Replaces the operands of a condition by numbered names."""

    def __init__(self) -> None:
        self.found: list[ast.expr] = []

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, (*_OPERATIONS, ast.Constant)) or not isinstance(node, ast.expr):
            return self.generic_visit(node)
        self.found.append(node)
        return ast.Name(f"v{len(self.found) - 1}", ast.Load())


def _wrap(test: ast.expr, file: str, dependence: Dependence, use: _Use) -> ast.expr:
    operands = _Operands()
    template = ast.unparse(operands.visit(deepcopy(test)))
    is_of_rank = list(map(dependence.holds_for, operands.found))
    text = ast.unparse(test)
    condition = _Condition(file, test.lineno, test.col_offset, text, template, is_of_rank)
    no_parameters = ast.arguments([], [], None, [], [], None, [])
    readers = [
        ast.Lambda(no_parameters, operand if _is_harmless(operand) else ast.Constant(...))
        for operand in operands.found
    ]
    arguments = [ast.Constant(json.dumps(condition)), ast.Constant(use), test, *readers]
    return ast.copy_location(ast.Call(ast.Name(_NOTE, ast.Load()), arguments, []), test)


class _Wrapper(ast.NodeTransformer):
    """Wraps the outermost conditions and sleeps of a file that depend on the rank."""

    def __init__(self, tree: ast.Module, file: str) -> None:
        self._file, self._dependence = file, Dependence(tree, RANK)
        self._wrapped: set[ast.AST] = set()

    def _wrap(self, node: ast.expr, use: _Use) -> ast.expr:
        if not self._dependence.holds_for(node):
            return node
        wrapped = _wrap(node, self._file, self._dependence, use)
        self._wrapped.add(wrapped)
        return wrapped

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        match node:
            case _ if node in self._wrapped:
                return node
            case ast.If() | ast.IfExp():
                node.test = self._wrap(node.test, "test")
            case ast.Compare() if self._dependence.holds_for(node):
                return self._wrap(node, "value")
            case ast.Call(func=ast.Name(id="sleep") | ast.Attribute(attr="sleep"), args=[seconds]):
                node.args = [self._wrap(seconds, "sleep")]
            case ast.Match() if self._dependence.holds_for(node.subject):
                return [*self._comparisons_for(node), self.generic_visit(node)]
        return self.generic_visit(node)

    def _comparisons_for(self, match: ast.Match) -> Iterator[ast.stmt]:
        """Yield a statement for each case with a value, which compares the subject with that."""
        operands = _Operands()
        operands.visit(deepcopy(match.subject))
        if not all(map(_is_harmless, operands.found)):
            return
        for case in match.cases:
            if isinstance(case.pattern, ast.MatchValue):
                comparison = ast.Compare(deepcopy(match.subject), [ast.Eq()], [case.pattern.value])
                wrapped = self._wrap(ast.copy_location(comparison, case.pattern), "value")
                yield ast.copy_location(ast.Expr(wrapped), match)


def instrument(
    path: str, module: str, stop_at: Breakpoint | None, cache: ImportCache | None = None
) -> CodeType | None:
    """Return a file's code with the calls for its conditions, its steps and `--until`; None if it
    needs none of them.
    """
    tree = None if stop_at is None else stop_at.parse(path, module)
    if not is_users_own(path):
        return None if tree is None else _compile(tree, path, module)
    with open(path, "rb") as file:
        source = file.read()
    may_use_rank, may_have_loop = b"rank" in source.lower(), step_loops.MAY_HAVE_LOOP.search(source)
    if not (tree or may_use_rank or may_have_loop):
        return None

    def compile_with_calls() -> CodeType:
        parsed = tree or ast.parse(source, path)
        if may_use_rank:
            _Wrapper(parsed, path).visit(parsed)
        if may_have_loop:
            step_loops.add_calls(parsed, path)
        return _compile(parsed, path, module)

    if cache is None or tree is not None:  # the next run may stop elsewhere
        return compile_with_calls()
    return cache.compile_once(path, source, compile_with_calls)


def _compile(tree: ast.Module, path: str, module: str) -> CodeType:
    # A check follows the changed lines through the loader.
    return SourceFileLoader(module, path).source_to_code(ast.fix_missing_locations(tree), path)


setattr(builtins, _NOTE, _note)
