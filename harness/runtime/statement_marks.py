"""Notes which statements of the user's code have run.

A trace function would slow a simulation too much. So the user's modules are compiled with one more
statement before each statement of interest.
"""

import ast
import builtins
from collections.abc import Callable, Iterable
from pathlib import Path

from emucoll.harness.runtime.statements import Module
from emucoll.sharing.rewriting import FURTHER_REWRITERS, parse_statements

_EXECUTED = "__emucoll_executed__"


def _place_of(node: ast.stmt) -> tuple[int | None, ...]:
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


class _Marker(ast.NodeTransformer):
    def __init__(self, file: str, chosen: Iterable[ast.stmt]) -> None:
        self._file, self._chosen = file, set(map(_place_of, chosen))

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        if isinstance(node, ast.expr):
            return node
        self.generic_visit(node)
        if not isinstance(node, ast.stmt) or _place_of(node) not in self._chosen:
            return node
        return [*parse_statements(f"{_EXECUTED}.add({(self._file, node.lineno)!r})", node), node]


def mark_at_import(choose: Callable[[Module], Iterable[ast.stmt]]) -> set[tuple[str, int]]:
    """Change how this process imports the user's own modules. The returned set gets the file and
    the line of each statement that runs, among those that `choose` returns.
    """
    executed: set[tuple[str, int]] = set()
    setattr(builtins, _EXECUTED, executed)

    def mark(file: str, tree: ast.Module) -> None:
        _Marker(file, choose(Module(Path(file)))).visit(tree)

    FURTHER_REWRITERS.append(mark)
    return executed
