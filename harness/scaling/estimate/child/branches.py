"""Finds the branches of the user's code that depend on the size or the rank, and that never ran."""

import ast
import re
from collections.abc import Iterator, Set
from pathlib import Path
from typing import NamedTuple

from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.statements import (
    Module,
    Statement,
    evaluate,
    is_ordering,
    show_condition,
)
from emucoll.source_files import is_own_file

_HOST = re.compile("hosts?_per|nodes?_per|^host$|^node$", re.IGNORECASE)


class Branch(NamedTuple):
    """One side of an `if` statement. After an early `return`, the rest of the block is one."""

    owner: ast.If
    first: Statement


def find_branches(module: Module) -> Iterator[Branch]:
    """Yield the branches within functions that depend on the size or the rank."""
    for statement in module.statements:
        owners = (part.owner for part in statement.conditions if part.first is statement.node)
        for owner in dict.fromkeys(owners):
            if isinstance(owner, ast.If) and statement.function is not None:
                yield Branch(owner, statement)


def statements_to_mark(module: Module) -> list[ast.stmt]:
    """Return the statements that `describe_branches_not_run` has to know about."""
    return [node for owner, first in find_branches(module) for node in (owner, first.node)]


def describe_branches_not_run(executed: Set[tuple[str, int]], has_run_target: bool) -> list[str]:
    """Return a sentence for each branch that was not entered although its condition was tested.
    `executed` has the files and the numbers of the lines that are known to have run.
    """
    sentences = []
    for file in sorted({file for file, _ in executed if is_own_file(file)}):
        for owner, first in find_branches(Module(Path(file))):
            if (file, owner.lineno) not in executed or (file, first.node.lineno) in executed:
                continue
            # A healthy job never raises an error, unless a threshold lies above its size.
            if first.leads_to_error and (has_run_target or not is_ordering(owner.test)):
                continue
            outcome = "true" if first.node in owner.body else "false"
            place = f"{short_path(file)}:{owner.test.lineno}"
            sentences.append(
                f"The condition `{show_condition(owner.test)}` at {place} was never {outcome}."
            )
    return list(dict.fromkeys(sentences))


def describe_groups_not_run(
    executed: Set[tuple[str, int]], largest: int, target: int, ranks_per_host: int
) -> list[str]:
    """Return a sentence on the largest groups of which the target has several, although a job of
    `largest` ranks has not. Code forms its groups by dividing the rank or the host's number.
    """
    files = sorted({file for file, _ in executed if is_own_file(file)})
    modules = {file: Module(Path(file)) for file in files}
    constants = {name: n for module in modules.values() for name, n in module.constants.items()}
    places: dict[int, str] = {}
    for file, module in modules.items():
        for statement in module.statements:
            is_of_hosts = any(map(_HOST.search, statement.names))
            for divisor in module.divisors_in(statement):
                size = (evaluate(divisor, constants) or 0) * (ranks_per_host if is_of_hosts else 1)
                if largest / 2 < size < target and (file, statement.node.lineno) in executed:
                    places.setdefault(size, f"{short_path(file)}:{statement.node.lineno}")
    if not places:
        return []
    size = max(places)
    return [f"No finished run had two of the groups of {size:,} ranks that {places[size]} forms."]
