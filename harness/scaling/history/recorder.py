"""Adds a command's run to the history, with its git commit. An error here is only a warning."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.git_environment import git_environment
from emucoll.harness.scaling.history.store import History, runs_to_keep
from emucoll.harness.scaling.sweep.schema import Commit
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of


class HistoryRecorder:
    """Adds one run to the history."""

    def __init__(self, spec: Spec, show_note: Callable[[str], None]) -> None:
        """Look up the commit now, since the user may edit and commit during the run. `show_note`
        prints a warning.
        """
        self._show_note = show_note
        self._max_runs = 0  # 0 turns the history off, also if its setting is invalid
        try:
            self._max_runs = runs_to_keep()
        except UsageError as error:
            self._warn(error)
        self._commit = find_commit(spec) if self._max_runs else None

    def record(self, result: RunResult) -> str | None:
        """Add the result to the history and return its id; None if the history is off or cannot be
        written.
        """
        if not self._max_runs:
            return None
        try:
            return History().add(result, self._commit, self._max_runs)
        except UsageError as error:
            self._warn(error)
            return None

    def _warn(self, error: UsageError) -> None:
        self._show_note(
            printable(f"WARNING history: This run is not added to the history: {error}")
        )


GIT_TIMEOUT_S = 2.0
"""The seconds that git may take for one answer. No run should wait long for a huge repository."""


def find_commit(spec: Spec) -> Commit | None:
    """Return the commit of the repository that holds the user's algorithm or real library, else
    that of the working folder; None if neither has one. The algorithms must have been loaded.
    """
    folder = workload_of(spec).source_folder
    if folder is not None and (commit := _read_commit(folder, algorithm_file=None)):
        return commit
    for module in map(sys.modules.get, workload_of(spec).user_modules):
        if module is not None and module.__file__ is not None:
            file = Path(module.__file__).resolve()
            if (commit := _read_commit(file.parent, file.name)) is not None:
                return commit
    return _read_commit(Path(), algorithm_file=None)


def _read_commit(folder: Path, algorithm_file: str | None) -> Commit | None:
    """Return the commit that is checked out at `folder`, or None. It counts as dirty if tracked
    files have changed, or if git does not track `algorithm_file`, the user's module in that folder.
    """
    top = _git(folder, "rev-parse", "--show-toplevel")
    # The format gives the hash, the commit's Unix time and its subject.
    head = top and _git(folder, "log", "-1", "--no-show-signature", "--format=%H %ct %s")
    if not top or not head:
        return None
    commit_hash, committed_at, subject = head.split(" ", 2)
    # If git fails or is too slow, the tree counts as changed.
    is_changed = _git(folder, "status", "--porcelain", "--untracked-files=no") != ""
    is_untracked = algorithm_file is not None and not _git(folder, "ls-files", "--", algorithm_file)
    return Commit(
        repository=top,
        hash=commit_hash,
        committed_at=int(committed_at),
        subject=subject,
        is_dirty=is_changed or is_untracked,
    )


def _git(folder: Path, *arguments: str) -> str | None:
    """Return what a git command prints; None if it fails, is too slow, or git is missing."""
    try:
        output = subprocess.check_output(
            ["git", *arguments],
            cwd=folder,
            env=git_environment(folder),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=GIT_TIMEOUT_S,
        )
    except OSError, subprocess.SubprocessError:
        return None
    return output.decode(errors="replace").rstrip("\n")
