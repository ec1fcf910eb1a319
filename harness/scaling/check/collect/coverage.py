"""Follows which changed statements of Python have run, and finds those that only another size or
another rank would reach. `line_marks` takes the notes in the processes of the runs.
"""

import ast
import json
import re
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.runtime.statements import (
    Condition,
    Function,
    Module,
    Statement,
    declarations_in,
    differing_blocks,
    first_of,
)
from emucoll.harness.scaling.check.checkouts.diff import FileDiff
from emucoll.harness.scaling.check.checkouts.git import git
from emucoll.harness.scaling.check.checkouts.import_hook import MARKS_MODULE
from emucoll.harness.scaling.check.collect import line_marks
from emucoll.harness.scaling.check.collect.line_marks import (
    FLAGS_SUFFIX,
    MARKS_FILE,
    key_of,
    key_of_value,
)

_CALLER_LEVELS, _MAX_NAMES, _MAX_FILES = 3, 500, 40
"""How far the callers of changed functions are searched. Every file has to be parsed."""
_COMPILED = re.compile(rb"^\s*(import|from) numba\b", re.MULTILINE)
"""Matches a file whose functions may be translated to machine code, which cannot take notes."""


class Changed(NamedTuple):
    """A changed statement."""

    module: Module
    statement: Statement
    line: int
    """The first of its lines that has changed."""


class Unreached(NamedTuple):
    """A changed statement, and the condition on the size or the rank that kept it from running."""

    changed: Changed
    module: Module
    """The file of the condition."""
    condition: Condition


class Marks:
    """The flags that the processes of one checkout set."""

    def __init__(self) -> None:
        self._flags: dict[Path, dict[str, int]] = {}
        self._count = 0
        self._values = b""
        self._folder: Path | None = None

    def add(self, module: Module, node: ast.stmt | ast.expr | None) -> None:
        """Ask for a note on a statement or a condition."""
        if node is not None:
            self.add_key(module, key_of(node))

    def add_key(self, module: Module, key: str) -> None:
        """Ask for a note on whatever has this key in `line_marks`."""
        flags = self._flags.setdefault(module.path, {})
        if key not in flags:
            flags[key] = self._count
            self._count += 2

    def write(self, folder: Path) -> None:
        """Save what is to be noted in the folder of an import hook."""
        if self._count:
            by_file = {str(path.resolve()): flags for path, flags in self._flags.items()}
            (folder / MARKS_FILE).write_text(json.dumps([self._count, by_file]), encoding="utf-8")
            shutil.copyfile(line_marks.__file__, folder / f"{MARKS_MODULE}.py")
        self._folder = folder

    def read(self) -> None:
        """Load the notes that all machines have taken so far."""
        assert self._folder is not None
        files = [path.read_bytes() for path in self._folder.glob(f"*{FLAGS_SUFFIX}")]
        self._values = bytes(map(any, zip(*filter(None, files), strict=True)))

    def has_seen(self, module: Module, node: ast.stmt | ast.expr, outcome: bool = False) -> bool:
        """Return whether a statement has run, or a condition has had this outcome."""
        return self.is_set(module, key_of(node), outcome)

    def is_set(self, module: Module, key: str, outcome: bool = False) -> bool:
        """Return whether the note with this key was taken."""
        flag = self._flags[module.path][key] + outcome
        return any(self._values[flag : flag + 1])


class Coverage:
    """The changed statements of the working tree."""

    def __init__(self, diffs: Sequence[FileDiff], top: Path) -> None:
        self._top = top
        self._modules: dict[Path, Module] = {}
        self.changed: list[Changed] = []
        self.marks, self.base_marks = Marks(), Marks()
        """Nobody reads those of the base. They make it pay the same time for its side."""
        self._differing_blocks: dict[Path, list[ast.stmt | None]] = {}
        for diff in diffs:
            if diff.new is not None and diff.new.suffix == ".py":
                self._add_file(diff, diff.new)
        self._callers: dict[str, list[tuple[Module, Statement]]] = {}
        self._find_callers()

    def _module(self, path: Path) -> Module | None:
        """Return a file of the working tree, unless it cannot be marked."""
        if path not in self._modules:
            self._modules[path] = Module(path)
        module = self._modules[path]
        is_emucoll = (self._top / "emucoll" / "compiling.py").exists() and any(
            path.is_relative_to(self._top / package) for package in ("emucoll", "harness")
        )
        return None if is_emucoll or _COMPILED.search(module.source) else module

    def _add_file(self, diff: FileDiff, path: Path) -> None:
        if (module := self._module(path)) is None:
            return
        new = _touched(module, diff.added_lines())
        old: list[Changed] = []
        if diff.old is not None:
            before = Module(diff.old)
            old = _touched(before, diff.removed_lines())
            if declarations_in(before) == declarations_in(module):
                with suppress(RecursionError):
                    self._differing_blocks[path] = [
                        *differing_blocks(before.tree.body, module.tree.body)
                    ]
            for first in self._differing_blocks.get(path, ()):
                self.marks.add(module, first)
        self.changed += _without_equal(new, old)
        for changed in _without_equal(new, old):
            self.marks.add(module, changed.statement.node)
            self._mark_way_to(module, changed.statement, changed.statement.conditions)
            for call in module.calls_for_each_rank(changed.statement):
                self.marks.add_key(module, key_of_value(call))
        for changed in _without_equal(old, new):
            self.base_marks.add(changed.module, changed.statement.node)

    def _mark_way_to(
        self, module: Module, statement: Statement, conditions: Iterable[Condition]
    ) -> None:
        if statement.function is not None:
            self.marks.add(module, first_of(statement.function.body))
        for condition in conditions:
            self.marks.add(module, condition.node)
            self.marks.add(module, condition.first)

    def _find_callers(self) -> None:
        """Mark the way to each statement that mentions a changed function, and so on upwards."""
        statements = [changed.statement for changed in self.changed]
        for _ in range(_CALLER_LEVELS):
            names = set(filter(None, map(_called_by, statements))) - self._callers.keys()
            self._callers |= {name: [] for name in names}
            statements = []
            for module in filter(None, map(self._module, self._files_with(names))):
                for statement in module.statements:
                    for name in statement.names & names:
                        self._callers[name].append((module, statement))
                        conditions = module.conditions_of_mention(statement, name)
                        self._mark_way_to(module, statement, conditions)
                        statements.append(statement)

    def _files_with(self, names: set[str]) -> list[Path]:
        patterns = [word for name in sorted(names)[:_MAX_NAMES] for word in ("-e", name)]
        options = ("--files-with-matches", "--word-regexp", "--fixed-strings", "--untracked", "-z")
        found: list[str] = []
        if patterns:
            with suppress(UsageError):  # no file matches
                found = git(self._top, "grep", *options, *patterns, "--", "*.py").split("\0")
        files = [self._top / name for name in found if name]
        # Callers are mostly near the changed files.
        near = {changed.module.path.parent for changed in self.changed}
        return sorted(files, key=lambda file: file.parent not in near)[:_MAX_FILES]

    def has_run(self, changed: Changed) -> bool:
        """Return whether any process of the candidate has executed a statement."""
        return self.marks.has_seen(changed.module, changed.statement.node)

    def may_have_met_change(self, path: Path) -> bool:
        """Return whether a process may have entered a block of this file that differs from the
        base's, also if statements were only removed from it, or moved.
        """
        return any(
            first is None or self.marks.has_seen(self._modules[path], first)
            for first in self._differing_blocks.get(path, [None])
        )

    def has_loop_not_run(self, changed: Changed) -> bool:
        """Return whether a statement would communicate for each rank, but never has."""
        module, statement, _ = changed
        calls = module.calls_for_each_rank(statement)
        return not all(self.marks.is_set(module, key_of_value(call)) for call in calls)

    def known_modules(self) -> list[Module]:
        """Return the changed files, and those that call changed functions."""
        return list(self._modules.values())

    def unreached(self) -> Iterator[Unreached]:
        """Yield the statements that have not run because of the job's size or the rank."""
        for changed in self.changed:
            if not self.has_run(changed):
                module, statement, _ = changed
                obstacles = self._obstacles(module, statement, statement.conditions, set())
                if (obstacle := next(obstacles, None)) is not None:
                    yield Unreached(changed, *obstacle)

    def _obstacles(
        self, module: Module, statement: Statement, conditions: Iterable[Condition], seen: set[str]
    ) -> Iterator[tuple[Module, Condition]]:
        for condition in conditions:
            if self._has_blocked(module, condition):
                yield module, condition
        name = _called_by(statement)
        if name is None or name in seen or self._was_called(module, statement.function):
            return
        seen.add(name)
        for calling_module, caller in self._callers.get(name, ()):
            to_call = calling_module.conditions_of_mention(caller, name)
            yield from self._obstacles(calling_module, caller, to_call, seen)

    def _was_called(self, module: Module, function: Function | None) -> bool:
        first = None if function is None else first_of(function.body)
        return first is None or self.marks.has_seen(module, first)

    def _has_blocked(self, module: Module, condition: Condition) -> bool:
        """Return whether ranks have come to a condition, but none has got past it."""
        node, wanted, first = condition.node, condition.wanted, condition.first
        if first is not None and self.marks.has_seen(module, first):
            return False
        if isinstance(node, ast.stmt):
            return self.marks.has_seen(module, node)
        has_had = {outcome: self.marks.has_seen(module, node, outcome) for outcome in (False, True)}
        return has_had[not wanted] and not has_had[wanted]


def _called_by(statement: Statement) -> str | None:
    """Return the name by which other code calls the function that a statement is in."""
    if statement.function is None:
        return None
    if statement.function.name != "__init__":
        return statement.function.name
    outer = statement.parent
    while outer is not None and not isinstance(outer.node, ast.ClassDef):
        outer = outer.parent
    return None if outer is None else getattr(outer.node, "name", None)


def _touched(module: Module, lines: set[int]) -> list[Changed]:
    return [
        Changed(module, statement, min(lines.intersection(statement.lines)))
        for statement in module.statements
        if not lines.isdisjoint(statement.lines)
    ]


def _without_equal(statements: Sequence[Changed], others: Sequence[Changed]) -> list[Changed]:
    """Return the statements that differ from the others in more than comments and layout."""
    left = Counter(other.statement.meaning for other in others)
    differing = []
    for changed in statements:
        left[changed.statement.meaning] -= 1
        if left[changed.statement.meaning] < 0:
            differing.append(changed)
    return differing
