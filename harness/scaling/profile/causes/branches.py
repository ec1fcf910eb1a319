"""Finds the branches of the user's code that depend on the size or the rank, and that never ran.

A trace function would slow a large simulation too much. So its process compiles the user's modules
with one more statement in each such branch, which notes that the branch has run.
"""

import ast
import builtins
import linecache
from collections.abc import Iterable, Set
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import NamedTuple, TypeAlias

from emucoll.harness.runtime.conditions import ORDERINGS, SIZE_OR_RANK, Dependence
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.source_files import is_own_file

Block: TypeAlias = list[ast.stmt]
_ENTERED = "__emucoll_entered__"
_MAX_CONDITION = 80


class Branch(NamedTuple):
    """One side of an `if` statement whose condition depends on the size or the rank."""

    condition: ast.expr
    block: Block
    outer: Block | None
    """The body of the function or the branch that contains it."""
    is_else: bool

    @property
    def is_guard(self) -> bool:
        """True if the branch ends by raising an error, so that a healthy job never enters it."""
        return isinstance(self.block[-1], ast.Raise)

    @property
    def is_threshold(self) -> bool:
        """True if the condition has a comparison such as `world_size > 4096`."""
        return any(isinstance(node, ORDERINGS) for node in ast.walk(self.condition))


def find_branches(tree: ast.Module) -> list[Branch]:
    """Return the branches of a module that depend on the size or the rank. The statements after an
    early `return` are moved into an `else`, which does not change what they do.
    """
    dependence = Dependence(tree, SIZE_OR_RANK)
    branches = []

    def visit(block: Block, outer: Block | None) -> None:
        for index, statement in enumerate(block):
            if isinstance(statement, ast.If) and dependence.holds_for(statement.test):
                leaves = isinstance(statement.body[-1], ast.Return | ast.Continue | ast.Break)
                if leaves and not statement.orelse:
                    statement.orelse = block[index + 1 :]
                    del block[index + 1 :]
                branches.append(Branch(statement.test, statement.body, outer, is_else=False))
                if statement.orelse:
                    branches.append(Branch(statement.test, statement.orelse, outer, is_else=True))
            is_entered = isinstance(statement, ast.If | ast.FunctionDef | ast.AsyncFunctionDef)
            for inner in _blocks_in(statement):
                visit(inner, inner if is_entered else outer)

    visit(tree.body, None)
    return branches


def _blocks_in(statement: ast.stmt) -> list[Block]:
    parts = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    blocks = (getattr(part, name, []) for part in parts for name in ("body", "orelse", "finalbody"))
    return list(filter(None, blocks))


def _first_index(block: Block) -> int:
    """Return the index of a block's first statement that is executed. A docstring is not."""
    for index, statement in enumerate(block):
        is_constant = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        if not is_constant and not isinstance(statement, ast.Global | ast.Nonlocal):
            return index
    return len(block) - 1


def _first_line(block: Block) -> int:
    return block[_first_index(block)].lineno


def mark_blocks_at_import() -> set[tuple[str, int]]:
    """Change how this process imports the user's own modules. The returned set gets the file and
    the first line of each branch that runs, and of the blocks around such branches.
    """
    entered: set[tuple[str, int]] = set()
    setattr(builtins, _ENTERED, entered)
    get_code = SourceFileLoader.get_code

    def get_marked_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        file = loader.get_filename(name)
        if not is_own_file(file):
            return get_code(loader, name)
        tree = ast.parse(loader.get_data(file), file)
        branches = find_branches(tree)
        blocks = [block for branch in branches for block in (branch.block, branch.outer) if block]
        for block in {id(block): block for block in blocks}.values():
            index = _first_index(block)
            mark = ast.parse(f"{_ENTERED}.add({(file, block[index].lineno)!r})").body[0]
            for node in ast.walk(mark):
                ast.copy_location(node, block[index])
            block.insert(index, mark)
        return loader.source_to_code(tree, file)  # through which a check follows changed lines

    SourceFileLoader.get_code = get_marked_code  # type: ignore[assignment, method-assign]
    return entered


def branches_not_run(executed: Set[tuple[str, int]]) -> Iterable[tuple[str, Branch]]:
    """Yield the branches that were not entered although the code around them was, each with its
    file. `executed` has the files and the numbers of the lines that are known to have run.
    """
    for file in sorted({file for file, _ in executed if is_own_file(file)}):
        try:
            tree = ast.parse("".join(linecache.getlines(file)))
        except (SyntaxError, ValueError):  # the file has changed since it was imported
            continue
        for branch in find_branches(tree):
            is_reached = branch.outer is not None and (file, _first_line(branch.outer)) in executed
            if is_reached and (file, _first_line(branch.block)) not in executed:
                yield file, branch


def describe_branch(file: str, branch: Branch) -> str:
    """Return the sentence that says that a branch never ran."""
    condition = ast.unparse(branch.condition)
    if len(condition) > _MAX_CONDITION:
        condition = f"{condition[:_MAX_CONDITION]}…"
    outcome = "false" if branch.is_else else "true"
    location = f"{short_path(file)}:{branch.condition.lineno}"
    return f"The condition `{condition}` at {location} was never {outcome}."
