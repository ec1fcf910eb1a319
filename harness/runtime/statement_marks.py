"""Notes which statements of the user's code have run, and lets a guard skip some.

A trace function would slow a simulation too much. So the user's modules are compiled with one more
statement before or around each statement of interest.
"""

import ast
import builtins
from collections.abc import Callable, Collection, Iterable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import TypeAlias

from emucoll.harness.runtime.statements import Module
from emucoll.source_files import is_own_file

_EXECUTED, _GUARD = "__emucoll_executed__", "__emucoll_guard__"
Position: TypeAlias = tuple[str, int, int]
"""The file, the line and the column at which a statement begins."""


class _Marker(ast.NodeTransformer):
    def __init__(self, file: str, chosen: set[ast.stmt], guarded: Collection[Position]) -> None:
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
        place = node.lineno, node.col_offset
        if (self._file, *place) not in self._guarded:
            return statements
        guard = _parse_at(f"if {_GUARD}.enter{place}:\n with {_GUARD}: pass", node)
        assert isinstance(guard, ast.If) and isinstance(guard.body[0], ast.With)
        guard.body[0].body = statements
        return guard


def _parse_at(source: str, place: ast.stmt) -> ast.stmt:
    statement = ast.parse(source).body[0]
    for part in ast.walk(statement):
        ast.copy_location(part, place)
    return statement


def mark_at_import(
    choose: Callable[[Module], Iterable[ast.stmt]], guarded: Collection[Position] = ()
) -> set[tuple[str, int]]:
    """Change how this process imports the user's own modules. The returned set gets the file and
    the line of each statement that runs, among those that `choose` returns. For `guarded`, see
    `set_guard`.
    """
    executed: set[tuple[str, int]] = set()
    setattr(builtins, _EXECUTED, executed)
    get_code = SourceFileLoader.get_code

    def get_marked_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        file = loader.get_filename(name)
        if not is_own_file(file):
            return get_code(loader, name)
        module = Module(Path(file))
        chosen = set(choose(module))
        if not chosen and all(position[0] != file for position in guarded):
            return get_code(loader, name)
        _Marker(file, chosen, guarded).visit(module.tree)
        return loader.source_to_code(module.tree, file)  # where a check adds its own marks

    SourceFileLoader.get_code = get_marked_code  # type: ignore[assignment, method-assign]
    return executed


def set_guard(guard: object) -> None:
    """Let each guarded statement run only if `guard.enter(line, column)` is true, and then within
    `with guard`.
    """
    setattr(builtins, _GUARD, guard)
