"""Notes which blocks of the user's code have run.

A trace function would slow a simulation too much. So the user's modules are compiled with one more
statement in each block of interest.
"""

import ast
import builtins
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import TypeAlias

from emucoll.source_files import is_own_file

Block: TypeAlias = list[ast.stmt]
_ENTERED = "__emucoll_entered__"


def _first_index(block: Block) -> int:
    """Return the index of a block's first statement that is executed. A docstring is not."""
    for index, statement in enumerate(block):
        is_constant = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        if not is_constant and not isinstance(statement, ast.Global | ast.Nonlocal):
            return index
    return len(block) - 1


def first_line(block: Block) -> int:
    """Return the line by which a block is known."""
    return block[_first_index(block)].lineno


def mark_blocks_at_import(choose: Callable[[ast.Module], list[Block]]) -> set[tuple[str, int]]:
    """Change how this process imports the user's own modules. The returned set gets the file and
    the first line of each block that runs, among those that `choose` returns.
    """
    entered: set[tuple[str, int]] = set()
    setattr(builtins, _ENTERED, entered)
    get_code = SourceFileLoader.get_code

    def get_marked_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        file = loader.get_filename(name)
        if not is_own_file(file):
            return get_code(loader, name)
        tree = ast.parse(loader.get_data(file), file)
        for block in {id(block): block for block in choose(tree)}.values():
            index = _first_index(block)
            mark = ast.parse(f"{_ENTERED}.add({(file, block[index].lineno)!r})").body[0]
            for node in ast.walk(mark):
                ast.copy_location(node, block[index])
            block.insert(index, mark)
        return loader.source_to_code(tree, file)  # through which a check follows changed lines

    SourceFileLoader.get_code = get_marked_code  # type: ignore[assignment, method-assign]
    return entered
