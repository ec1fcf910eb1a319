"""What a check knows about the change: which lines have run, and which is nearest to a failure."""

import ast
import os
import re
from collections.abc import Collection, Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from emucoll.harness.runtime.statements import (
    Module,
    evaluate,
    is_ordering,
    name_of,
    show_condition,
)
from emucoll.harness.scaling.check.checkouts.diff import (
    NATIVE_ENDINGS,
    PROSE_ENDINGS,
    FileDiff,
)
from emucoll.harness.scaling.check.checkouts.worktrees import Tree
from emucoll.harness.scaling.check.collect.coverage import Changed, Coverage
from emucoll.harness.scaling.check.evidence import UnreachedLine

_NATIVE_FUNCTION = re.compile(r"([A-Za-z_][\w:]*)\s*\(")
_NATIVE_COMMENT = re.compile(r"\s*(//|/?\*[*\s]|$)")


class ChangedLine(NamedTuple):
    """A line of the candidate that differs from the base."""

    location: str
    function: str | None = None
    """In C or C++, the function around it."""


class Change:
    """The difference between the base and the candidate."""

    def __init__(self, diffs: list[FileDiff], candidate: Tree) -> None:
        self._folder, self._diffs = candidate.folder, diffs
        self.coverage = Coverage(self._diffs, candidate.top)
        self.removes_code = any(
            hunk.removed
            for diff in diffs
            if diff.old is not None and diff.old.suffix not in PROSE_ENDINGS
            for hunk in diff.hunks
        )

    def _location(self, path: Path, line: int) -> str:
        return f"{os.path.relpath(path, self._folder)}:{line}"

    def location_of(self, changed: Changed) -> str:
        """Return a changed statement as `file:line`."""
        return self._location(changed.module.path, changed.line)

    def lines_not_run(self, ignored: Collection[Path] = ()) -> list[str]:
        """Return the changed statements of Python that no process has executed, as `file:line`."""
        counted = (edit for edit in self.coverage.changed if edit.module.path not in ignored)
        not_run = (changed for changed in counted if not self.coverage.has_run(changed))
        return list(dict.fromkeys(map(self.location_of, not_run)))

    def count_lines_run(self) -> int:
        """Return the number of changed lines at which an executed statement begins."""
        return len({*map(self.location_of, filter(self.coverage.has_run, self.coverage.changed))})

    def unreached(self) -> Iterator[UnreachedLine]:
        """Yield the changed statements that another size or rank would reach."""
        for changed, module, condition in self.coverage.unreached():
            subject = condition.subject
            numbers = list(module.numbers_in(subject))
            yield UnreachedLine(
                location=self.location_of(changed),
                condition=show_condition(subject),
                condition_location=self._location(module.path, subject.lineno),
                only_reports_error=changed.statement.leads_to_error,
                is_behind_threshold=is_ordering(subject) and any(number > 2 for number in numbers),
                nearby_sizes=tuple(number + step for number in numbers for step in (0, 1, -1)),
            )

    def boundary_sizes(self, ranks_per_host: int) -> Iterator[int]:
        """Yield the sizes at which changed arithmetic on the size or the rank comes out even: whole
        multiples of its divisors, in ranks and in hosts, and the limits of 8 and 16 bits.
        """
        modules, changed = self.coverage.known_modules(), self.coverage.changed
        constants = {name: value for module in modules for name, value in module.constants.items()}
        executed = [edit for edit in changed if self.coverage.has_run(edit)]
        statements = [(edit.module, edit.statement) for edit in executed]
        # A new value of a constant changes the statements that use it.
        defined = constants.keys() & {
            name
            for edit in executed
            if edit.statement.parent is None
            for name in edit.statement.names
        }
        statements += [
            (module, statement)
            for module in (modules if defined else ())
            for statement in module.statements
            if statement.names & defined
        ]
        for module, statement in statements:
            if module.counts_bits(statement):
                yield from (1 << 8, 1 << 16)
            for divisor in module.divisors_in(statement):
                if (number := evaluate(divisor, constants) or 0) > ranks_per_host:
                    yield from (number, number * ranks_per_host)

    def loop_not_run(self, ignored: Collection[Path] = ()) -> str | None:
        """Return a changed line that would communicate for each rank of the job, but never has."""
        counted = (edit for edit in self.coverage.changed if edit.module.path not in ignored)
        healthy = (edit for edit in counted if not edit.statement.leads_to_error)
        return next(map(self.location_of, filter(self.coverage.has_loop_not_run, healthy)), None)

    @cached_property
    def lines(self) -> frozenset[str]:
        """All lines of the changed statements, as `file:line`."""
        return frozenset(
            self._location(module.path, line)
            for module, statement, _ in self.coverage.changed
            for line in statement.lines
        )

    def is_in_tree(self, location: str | None) -> bool:
        """Return whether `file:line` names a file of the candidate."""
        path, _ = self._parse(location)
        return path is not None and path.is_file()

    def _parse(self, location: str | None) -> tuple[Path | None, int]:
        file, _, line = (location or "").rpartition(":")
        if not line.isdecimal():  # the name of a function
            return None, 0
        return Path(os.path.normpath(self._folder / file)), int(line)

    def nearest_line(self, location: str | None, is_native: bool) -> ChangedLine | None:
        """Return the changed line that most likely explains a failure at `location`, which is a
        line, a function of a library, or unknown.
        """
        if is_native:
            lines = list(self._native_lines())
            named = (line for line in lines if line.function and line.function in (location or ""))
            return next(named, next(iter(lines), None))
        path, line = self._parse(location)
        distance = _Distance(path, line)
        executed = filter(self.coverage.has_run, self.coverage.changed)
        if (nearest := min(executed, key=distance.of, default=None)) is not None:
            return ChangedLine(self.location_of(nearest))
        # The change has only removed or moved lines, or is not in Python.
        hunks = [(diff.new, hunk) for diff in self._diffs if diff.new for hunk in diff.hunks]
        hunks.sort(key=lambda item: (item[0] != path, abs(item[1].start - line)))
        return next(
            (ChangedLine(self._location(new, hunk.start or 1)) for new, hunk in hunks), None
        )

    def _native_lines(self) -> Iterator[ChangedLine]:
        """Yield the first line of each hunk that changes C or C++, beginning with the largest."""
        hunks = [
            (diff.new, hunk) for diff in self._diffs if _is_native(diff) for hunk in diff.hunks
        ]
        for path, hunk in sorted(hunks, key=lambda item: -len(item[1].added + item[1].removed)):
            if path is not None and not all(map(_NATIVE_COMMENT.match, hunk.added + hunk.removed)):
                # The heading of a hunk that adds a whole function is the function before it.
                heads = [*(line for line in hunk.added if line[:1].isalpha()), hunk.heading]
                function = next(filter(None, map(_NATIVE_FUNCTION.search, heads)), None)
                yield ChangedLine(self._location(path, hunk.start or 1), function and function[1])


def _is_native(diff: FileDiff) -> bool:
    return diff.new is not None and diff.new.suffix in NATIVE_ENDINGS


class _Distance:
    """Orders changed statements by how directly they can affect one line."""

    def __init__(self, path: Path | None, line: int) -> None:
        self._path, self._line = path, line
        statements = [] if path is None else Module(path).statements
        here = next(
            (statement for statement in reversed(statements) if line in statement.lines), None
        )
        function = None if here is None else here.function
        self._function = None if function is None else function.name
        self._in_line = set() if here is None else here.names
        self._in_file = {name for statement in statements for name in statement.names}
        self._in_function = self._in_file
        if function is not None:
            self._in_function = set(filter(None, map(name_of, ast.walk(function))))

    def of(self, changed: Changed) -> tuple[int, bool, int]:
        """Return a key that is lowest for the nearest statement."""
        statement, is_same_file = changed.statement, changed.module.path == self._path
        function = None if statement.function is None else statement.function.name
        provides = {function}
        if function is None:
            stored = (part for part in statement.parts if isinstance(part, ast.Name))
            provides = {part.id for part in stored if isinstance(part.ctx, ast.Store)}
        is_same_function = is_same_file and function == self._function
        relations = [
            is_same_file and self._line in statement.lines,
            bool(provides & self._in_line),
            is_same_function and changed.line < self._line,
            bool(provides & self._in_function) or self._function in statement.names,
            is_same_function or bool(provides & self._in_file),
            is_same_file,
            True,
        ]
        # Defining or importing something does less than the statements that use it.
        is_definition = isinstance(statement.node, ast.FunctionDef | ast.Import | ast.ImportFrom)
        gap = abs(changed.line - self._line) if is_same_file else 0
        return relations.index(True), is_definition, gap
