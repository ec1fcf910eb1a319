"""Finds the commit that a run is kept with."""

import subprocess
import sys
from pathlib import Path

from emucoll.harness.scaling.sweep.schema import Commit
from emucoll.harness.spec.run import Spec
from emucoll.loading import is_path

GIT_TIMEOUT_S = 2.0
"""The seconds that git may take for one answer. No run should wait long for a huge repository."""


def find_commit(spec: Spec) -> Commit | None:
    """Return the commit of the repository that holds the user's algorithm, else that of the working
    folder; None if neither has one. The spec's algorithms must have been loaded.
    """
    for name in (spec.plan, spec.formation, spec.allgather):
        module = sys.modules.get(name.partition(":")[0]) if name and is_path(name) else None
        if module is not None and module.__file__ is not None:
            file = Path(module.__file__).resolve()
            if (commit := _commit_of(file.parent, file.name)) is not None:
                return commit
    return _commit_of(Path(), None)


def _commit_of(folder: Path, algorithm: str | None) -> Commit | None:
    """Return the commit that is checked out at `folder`. An `algorithm` there that git does not
    track is a change, too.
    """
    top = _git(folder, "rev-parse", "--show-toplevel")
    head = top and _git(folder, "log", "-1", "--no-show-signature", "--format=%H %ct %s")
    if not top or not head:
        return None
    name, committed_at, subject = head.split(" ", 2)
    is_changed = _git(folder, "status", "--porcelain", "--untracked-files=no") != ""
    is_untracked = algorithm is not None and not _git(folder, "ls-files", "--", algorithm)
    return Commit(
        repository=top,
        hash=name,
        committed_at=int(committed_at),
        subject=subject,
        is_dirty=is_changed or is_untracked,
    )


def _git(folder: Path, *words: str) -> str | None:
    """Return what a git command prints; None if it fails, is too slow, or git is missing."""
    try:
        printed = subprocess.check_output(
            ["git", "--no-optional-locks", *words],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=GIT_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return printed.decode(errors="replace").rstrip("\n")
