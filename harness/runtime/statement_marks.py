"""Notes which statements of the user's code have run.

A trace function would slow a simulation too much. So the user's modules are compiled with one more
statement before each statement of interest.
"""

import ast
import builtins
from collections.abc import Callable, Iterable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType

from emucoll.harness.runtime.statements import Module
from emucoll.source_files import is_own_file

_EXECUTED = "__emucoll_executed__"


class _Marker(ast.NodeTransformer):
    def __init__(self, file: str, chosen: set[ast.stmt]) -> None:
        self._file, self._chosen = file, chosen

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        if isinstance(node, ast.expr):
            return node
        self.generic_visit(node)
        if not isinstance(node, ast.stmt) or node not in self._chosen:
            return node
        return [_parse_at(f"{_EXECUTED}.add({(self._file, node.lineno)!r})", node), node]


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
        chosen = set(choose(module))
        if not chosen:
            return get_code(loader, name)
        _Marker(file, chosen).visit(module.tree)
        return loader.source_to_code(module.tree, file)  # where a check adds its own marks

    SourceFileLoader.get_code = get_marked_code  # type: ignore[assignment, method-assign]
    return executed
