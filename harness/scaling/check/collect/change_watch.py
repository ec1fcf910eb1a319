"""Follows a change through the runs of a check, and sums it up for the evidence."""

from pathlib import Path
from typing import Literal

from emucoll.harness.scaling.check.checkouts.borrowed_files import BorrowedFiles
from emucoll.harness.scaling.check.checkouts.diff import (
    PROSE_ENDINGS,
    SOURCE_ENDINGS,
    list_differing_paths,
)
from emucoll.harness.scaling.check.checkouts.worktrees import SideBySide
from emucoll.harness.scaling.check.collect.change import Change
from emucoll.harness.scaling.check.collect.kept_results import job_variables
from emucoll.harness.scaling.check.collect.renames import differ_only_in_names
from emucoll.harness.scaling.check.collect.used_files import (
    UsedFiles,
    is_ordinary_python,
    is_prose_or_test,
)
from emucoll.harness.scaling.check.evidence import ChangeFacts
from emucoll.harness.scaling.check.spec import CheckSpec

_RANKS_PER_HOST = 8


class ChangeWatch:
    """The change between the two trees of a check."""

    def __init__(
        self, spec: CheckSpec, trees: SideBySide, borrowed: BorrowedFiles, inotify: int | None
    ) -> None:
        """Let the processes of both trees take notes. None of them may have started yet."""
        base, here = trees.trees
        assert base.revision is not None
        self.borrowed, self.change = borrowed, Change(borrowed.changes(), here)
        self.change.coverage.base_marks.write(trees.hook_folder(base))
        self.change.coverage.marks.write(trees.hook_folder(here))
        self._base, self._top, self._loaded = base.top, here.top, trees.imports[here].files
        self._is_built = any(run.rules.is_built for run in spec.runs)
        self._tracked, untracked = list_differing_paths(base.revision, here.top)
        # Both sides share those that the base has got, such as a driver or a checkpoint.
        self._untracked = [name for name in untracked if not (base.top / name).exists()]
        arguments = {word for run in spec.runs for word in (*run.words, run.build or "")}
        arguments.update(job_variables().values())
        self._used = UsedFiles(here.top, [*self._tracked, *self._untracked], inotify, arguments)

    def facts(self) -> ChangeFacts:
        """Return what the runs so far have shown of the change."""
        change = self.change
        change.coverage.marks.read()
        return ChangeFacts(
            reach=self._reach(),
            lines=change.lines,
            removes_code=change.removes_code,
            unreached=list(change.unreached()),
            loop_not_run=change.loop_not_run(self.unloaded_tests()),
            boundary_sizes=sorted(set(change.boundary_sizes(_RANKS_PER_HOST))),
            unbuilt_sources=self.borrowed.unbuilt_sources(self._loaded),
            only_renames=self._only_renames(),
            runs_only_driver=self.borrowed.runs_only_driver(self._loaded),
        )

    def unloaded_tests(self) -> set[Path]:
        """Return the changed tests that are no part of the job."""
        names = {*self._tracked, *self._untracked} - self._loaded
        return {self._top / name for name in names if is_prose_or_test(name)}

    def _only_renames(self) -> bool:
        """See `ChangeFacts.only_renames`."""
        modules = [
            name for name in self._tracked if is_ordinary_python(name) and name in self._loaded
        ]
        others = {*self._tracked, *self._untracked}.difference(modules)
        # Of other tracked files, only prose and tests are known to be no input of the job.
        if not modules or not all(map(is_prose_or_test, others.intersection(self._tracked))):
            return False
        if any(
            name in self._loaded or self._used.may_be_used(name, self._loaded) for name in others
        ):
            return False
        return differ_only_in_names([(self._base / name, self._top / name) for name in modules])

    def _reach(self) -> Literal["none", "not-executed", "executed"]:
        """See `ChangeFacts.reach`."""
        # Whoever checks a revision against itself may have changed something outside of git.
        if not self._tracked:
            return "executed"
        # A build finds its sources by patterns, and may have read them before this check.
        if self._is_built and not all(name.endswith(PROSE_ENDINGS) for name in self._tracked):
            return "executed"
        for name in self._tracked:
            paths = self._base / name, self._top / name
            is_plain_file = not any(path.is_symlink() or path.is_dir() for path in paths)
            if not is_plain_file or not (is_prose_or_test(name) or is_ordinary_python(name)):
                return "executed"
        for name in (*self._tracked, *self._untracked):
            if name in self._loaded and (self._base / name).exists():
                is_met = self.change.coverage.may_have_met_change(self._top / name)
            else:
                is_met = self._used.may_be_used(name, self._loaded)
            if is_met:
                return "executed"
        sources = [
            *self._tracked,
            *(name for name in self._untracked if name.endswith(SOURCE_ENDINGS)),
        ]
        if all(map(is_prose_or_test, sources)) and self._loaded.isdisjoint(sources):
            return "none"
        return "executed" if self._is_built else "not-executed"
