"""Notes which statements of the user's code have run, and lets a guard skip some.

A trace function would slow a simulation too much. So the user's modules are compiled with one more
statement before or around each statement of interest.
"""

import ast
import builtins
import gc
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import TypeAlias

from emucoll.harness.runtime.statements import Module
from emucoll.source_files import is_own_file

_EXECUTED, _GUARD = "__emucoll_executed__", "__emucoll_guard__"
Position: TypeAlias = tuple[int, int]
"""The line and the column at which a statement begins."""


class _Marker(ast.NodeTransformer):
    def __init__(self, file: str, chosen: set[ast.stmt], guarded: Mapping[Position, int]) -> None:
        self._file, self._chosen, self._guarded = file, chosen, guarded

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        if isinstance(node, ast.expr):
            return node
        self.generic_visit(node)
        if not isinstance(node, ast.stmt):
            return node
        statements = [node]
        if node in self._chosen:
            statements.insert(0, _parse_at(f"{_EXECUTED}.add({(self._file, node.lineno)!r})", node))
        if (number := self._guarded.get((node.lineno, node.col_offset))) is None:
            return statements
        guard = _parse_at(f"if {_GUARD}.enter({number}):\n with {_GUARD}: pass", node)
        assert isinstance(guard, ast.If) and isinstance(guard.body[0], ast.With)
        guard.body[0].body = statements
        return guard


def _parse_at(source: str, place: ast.stmt) -> ast.stmt:
    statement = ast.parse(source).body[0]
    for part in ast.walk(statement):
        ast.copy_location(part, place)
    return statement


def mark_at_import(choose: Callable[[Module], Iterable[ast.stmt]]) -> set[tuple[str, int]]:
    """Change how this process imports the user's own modules. The returned set gets the file and
    the line of each statement that runs, among those that `choose` returns.
    """
    executed: set[tuple[str, int]] = set()
    setattr(builtins, _EXECUTED, executed)
    get_code = SourceFileLoader.get_code

    def get_marked_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        file = loader.get_filename(name)
        if not is_own_file(file):
            return get_code(loader, name)
        module = Module(Path(file))
        if not (chosen := set(choose(module))):
            return get_code(loader, name)
        _Marker(file, chosen, guarded={}).visit(module.tree)
        return loader.source_to_code(module.tree, file)  # where a check adds its own marks

    SourceFileLoader.get_code = get_marked_code  # type: ignore[assignment, method-assign]
    return executed


def guard_statements(
    file: str,
    numbers: Mapping[Position, int],
    guard: object,
    choose: Callable[[Module], Iterable[ast.stmt]],
) -> None:
    """Change the functions of a file that is imported already, while none of them is running. Each
    statement of `numbers` then runs only if `guard.enter(number)` is true, and does so within
    `with guard`. `choose` is what `mark_at_import` was given.
    """
    setattr(builtins, _GUARD, guard)
    module = Module(Path(file))
    _Marker(file, set(choose(module)), numbers).visit(module.tree)
    changed = SourceFileLoader("", file).source_to_code(module.tree, file)
    by_place = {(code.co_qualname, code.co_firstlineno): code for code in _functions_in(changed)}
    for function in gc.get_objects():
        if type(function) is FunctionType and function.__code__.co_filename == file:
            old = function.__code__
            new = by_place.get((old.co_qualname, old.co_firstlineno))
            if new is not None and new.co_freevars == old.co_freevars:
                function.__code__ = new


def _functions_in(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of all functions within. Lambdas have no statements, and can share a line."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_name != "<lambda>":
            yield inner
            yield from _functions_in(inner)
