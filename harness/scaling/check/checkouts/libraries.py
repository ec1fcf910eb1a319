"""Makes sure that each side of a comparison runs its own build of a real library (`--library`)."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.results.environment import differing_variables
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.runtime.library.build import file_digest
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.scaling.check.checkouts.builds import build
from emucoll.harness.scaling.check.checkouts.git import list_files
from emucoll.harness.scaling.check.checkouts.kept_builds import KeptBuild
from emucoll.harness.scaling.check.checkouts.worktrees import Tree
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.spec.text_files import is_file

_OWN_FILE = (
    "Set `library` to a path inside the repository, and `build` to a command that writes that "
    "file. To compare two existing files, use `emucoll sweep --library A,B`."
)


class Libraries:
    """The files that the runs' `library` paths stand for in each tree."""

    def __init__(self, runs: Sequence[Run], trees: Sequence[Tree]) -> None:
        """`trees` are the base, if one runs, and the candidate. Raises UsageError if they would
        load the same file, as far as that shows before anything is built.
        """
        self._runs, self._trees = runs, trees
        self._paths = list(dict.fromkeys(filter(None, (run.spec.library for run in runs))))
        self.digests: dict[Tree, dict[str, str]] = {tree: {} for tree in trees}
        """The SHA-256 of each prepared tree's libraries, by their path in the check file."""
        self._stale: list[str] = []
        self._reject_shared_files()

    def prepare(self, tree: Tree, progress: Callable[[str, float], None]) -> None:
        """Run the `build` commands in a tree, and record its libraries. Raises BuildFailed, and
        UsageError if the tree has no library of its own afterwards.
        """
        build(tree, self._runs, progress)
        self._record(tree)

    def prepare_base(self, base: Tree, progress: Callable[[str, float], None]) -> list[str]:
        """Prepare a clean checkout, and return a sentence if an earlier check's build is used."""
        commands = list(dict.fromkeys(run.build for run in self._runs if run.build))
        kept = None
        if commands and len(self._paths) == 1:
            with suppress(OSError):
                kept = KeptBuild(base, commands, self._paths[0])
        if kept is not None and kept.restore():
            self._record(base)
            return [f"An earlier check built the base. To build it again, remove {kept.path}."]
        self.prepare(base, progress)
        if kept is not None:
            kept.save()
        return []

    def _record(self, tree: Tree) -> None:
        self._reject_shared_files()  # a build may have made a link
        for path in self._paths:
            if not is_file(tree.folder / path):
                raise self._missing_library_error(tree, path)
            self.digests[tree][path] = file_digest(str(tree.folder / path))
            if (source := _newer_source(tree, tree.folder / path)) is not None:
                self._stale.append(f"In {tree.name}, {path} is older than {source}.")

    def verify(self, tree: Tree, run: Run, result: RunResult) -> None:
        """Raise UsageError if a run has loaded another library than the one that was prepared."""
        path = run.spec.library
        if path and result.library and result.library.digest != self.digests[tree][path]:
            raise UsageError(
                f"{printable(path)} of {tree.name} changed between the runs\nWait for its build to "
                "finish, and start again."
            )

    def files(self, tree: Tree) -> list[str]:
        """Return a tree's own libraries, relative to its top folder."""
        own = (path for path in self.digests[tree] if not os.path.isabs(path))
        return [os.path.relpath(tree.folder / path, tree.top) for path in own]

    def warnings(self, baseline: Baseline | None = None) -> Iterator[RunWarning]:
        """Yield warnings about libraries that may not have the change which is to be tested, and
        about a baseline that was made with other settings.
        """
        if self._stale:
            text = (
                f"{' '.join(self._stale)} If the library depends on that file, the change to the "
                "file is not tested. Give the run a `build` command that writes the library."
            )
            yield RunWarning(code="stale-library", text=text)
        candidate = self.digests[self._trees[-1]]
        base = self.digests[self._trees[0]] if len(self._trees) > 1 else {}
        if baseline is not None and candidate:
            base = baseline.libraries
            if names := differing_variables(baseline.variables, users_variables()):
                text = f"The baseline was made with different values of {', '.join(names)}."
                yield RunWarning(code="other-variables", text=text)
        if same := [path for path, digest in candidate.items() if base.get(path) == digest]:
            text = (
                f"The base and the candidate have identical builds of {', '.join(same)}, so no "
                "change to the library is tested."
            )
            yield RunWarning(code="same-library", text=text)

    def _reject_shared_files(self) -> None:
        for path in self._paths:
            files = {os.path.realpath(tree.folder / path) for tree in self._trees}
            if len(files) < len(self._trees):
                raise UsageError(
                    f"both sides would load the same library, {printable(files.pop())}, so no "
                    f"change would be tested\n{_OWN_FILE}"
                )

    def _missing_library_error(self, tree: Tree, path: str) -> UsageError:
        is_built = any(run.build for run in self._runs)
        reason = "`build` has not written it" if is_built else "the runs have no `build` command"
        return UsageError(f"{tree.name} has no library {printable(path)}: {reason}\n{_OWN_FILE}")


def _newer_source(tree: Tree, library: Path) -> str | None:
    """Return the newest file in git if that was changed after `library` was built. A library that
    is in git itself, or outside the repository, is no product of these files.
    """
    library = library.parent.resolve() / library.name
    if tree.revision is None or not library.is_relative_to(tree.top):
        return None
    tracked = list_files(tree.top)
    if str(library.relative_to(tree.top)) in tracked:
        return None
    changed_at = {}
    for name in tracked:
        with suppress(OSError):  # it was deleted
            changed_at[name] = (tree.top / name).stat().st_mtime
    # Unlike its modification time, a file's status time is new after `cp -p` or unpacking, too.
    built_at = max(library.lstat().st_ctime, library.stat().st_mtime)
    newer = [name for name, seconds in changed_at.items() if seconds > built_at]
    return max(newer, key=changed_at.__getitem__, default=None)
