"""Finds the branches of the user's code that depend on the size or the rank, and that never ran."""

import ast
import linecache
from collections.abc import Iterable, Set
from typing import NamedTuple

from emucoll.harness.runtime.block_marks import Block, first_line
from emucoll.harness.runtime.conditions import ORDERINGS, SIZE_OR_RANK, Dependence
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.source_files import is_own_file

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
                exits_early = isinstance(statement.body[-1], ast.Return | ast.Continue | ast.Break)
                if exits_early and not statement.orelse:
                    # The rest of the block is then visited as the `else`, and this loop ends.
                    statement.orelse = block[index + 1 :]
                    del block[index + 1 :]
                branches.append(Branch(statement.test, statement.body, outer, is_else=False))
                if statement.orelse:
                    branches.append(Branch(statement.test, statement.orelse, outer, is_else=True))
            # Only functions and branches are marked when they run, so a loop passes `outer` on.
            becomes_outer = isinstance(statement, ast.If | ast.FunctionDef | ast.AsyncFunctionDef)
            for inner in _blocks_in(statement):
                visit(inner, inner if becomes_outer else outer)

    visit(tree.body, None)
    return branches


def _blocks_in(statement: ast.stmt) -> list[Block]:
    parts = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    blocks = (getattr(part, name, []) for part in parts for name in ("body", "orelse", "finalbody"))
    return list(filter(None, blocks))


def blocks_to_mark(tree: ast.Module) -> list[Block]:
    """Return the branches of a module, and the blocks around them."""
    return [
        block for branch in find_branches(tree) for block in (branch.block, branch.outer) if block
    ]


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
            is_reached = branch.outer is not None and (file, first_line(branch.outer)) in executed
            if is_reached and (file, first_line(branch.block)) not in executed:
                yield file, branch


def describe_branch(file: str, branch: Branch) -> str:
    """Return the sentence that says that a branch never ran."""
    condition = ast.unparse(branch.condition)
    if len(condition) > _MAX_CONDITION:
        condition = f"{condition[:_MAX_CONDITION]}…"
    outcome = "false" if branch.is_else else "true"
    location = f"{short_path(file)}:{branch.condition.lineno}"
    return f"The condition `{condition}` at {location} was never {outcome}."
