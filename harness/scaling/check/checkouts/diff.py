"""Reads which lines differ between the base and the working tree."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from emucoll.harness.scaling.check.checkouts.git import (
    diff_working_tree,
    has_commit,
    list_files,
    list_overlooked_entries,
    list_submodules,
    nested_checkouts,
)
from emucoll.harness.scaling.git_environment import git_environment

NATIVE_ENDINGS = (".c", ".cc", ".cpp", ".cu", ".h", ".hpp", ".cuh")
SOURCE_ENDINGS = (".py", *NATIVE_ENDINGS)
PROSE_ENDINGS = (".md", ".rst")
_HUNK = re.compile(r"@@ -(\d+)(?:,\d+)? \+(\d+)(?:,\d+)? @@ ?(.*)")
_MIN_SHARED_LINES = 0.5
"""The share of its lines that a renamed file keeps. git uses the same."""


class Hunk(NamedTuple):
    """Adjacent lines that were replaced."""

    old_start: int
    removed: list[str]
    start: int
    """The first added line. If there is none, the line before the removed ones."""
    added: list[str]
    heading: str
    """The closest line above that is not indented, which in C is the head of the function."""


class FileDiff(NamedTuple):
    """The changes of one file. Its paths are None where a side lacks it."""

    old: Path | None
    new: Path | None
    hunks: list[Hunk]

    def added_lines(self) -> set[int]:
        """Return the numbers of the new lines."""
        return {hunk.start + step for hunk in self.hunks for step in range(len(hunk.added))}

    def removed_lines(self) -> set[int]:
        """Return the numbers that the removed lines have in the base."""
        return {hunk.old_start + step for hunk in self.hunks for step in range(len(hunk.removed))}


def read_diff(base_top: Path, revision: str, top: Path) -> list[FileDiff]:
    """Return the changes from `revision`, which is checked out in `base_top`, to the working tree
    in `top`. Untracked source files are new files.
    """
    diffs = []
    for old_name, name in _changed_names(base_top, revision, top):
        old = None if old_name is None else base_top / old_name
        new = None if name is None else top / name
        if all(path is None or path.is_file() for path in (old, new)):  # and no submodule
            diffs.append(FileDiff(old, new, list(_read_hunks(old, new))))
    return diffs


def list_differing_paths(revision: str, top: Path) -> tuple[list[str], list[str]]:
    """Return all tracked paths that differ from a revision, including links and submodules, and
    then the untracked files that git does not ignore.
    """
    # Without the last option, a setting in `.gitmodules` could hide a changed submodule.
    options = "--name-only", "--no-renames", "-z", "--ignore-submodules=untracked"
    listing = diff_working_tree(top, *options, revision, "--")
    tracked = list(filter(None, listing.split("\0")))
    for submodule in list_submodules(top):
        name = str(submodule.relative_to(top))
        if name not in tracked and _has_overlooked_edits(submodule):
            tracked.append(name)
    others = list_files(top, "--others", "--exclude-standard")
    untracked = [
        name for name in others if "__pycache__" not in name and not _is_in_environment(top, name)
    ]
    return tracked, untracked


def has_changed(top: Path, submodule: Path, revision: str) -> bool:
    """Return whether a submodule has another commit than in a revision, or has edited files."""
    options = "--name-only", "--ignore-submodules=untracked"
    listing = diff_working_tree(top, *options, revision, "--", str(submodule))
    return bool(listing) or _has_overlooked_edits(submodule)


def _has_overlooked_edits(submodule: Path) -> bool:
    """Git judges a submodule by that one's own index, whose flags can hide an edit."""
    checkouts = nested_checkouts(submodule) if has_commit(submodule, "HEAD") else ()
    options = "--name-only", "--ignore-submodules=untracked", "HEAD", "--"
    return any(
        list_overlooked_entries(checkout) and diff_working_tree(checkout, *options)
        for checkout in checkouts
    )


def _changed_names(
    base_top: Path, revision: str, top: Path
) -> Iterator[tuple[str | None, str | None]]:
    """Yield the old and the new name of each changed file."""
    listing = diff_working_tree(top, "--name-status", "--find-renames", "-z", revision, "--")
    fields, deleted = iter(filter(None, listing.split("\0"))), {}
    for status in fields:
        name = next(fields)
        if status.startswith(("R", "C")):
            yield name, next(fields)
        elif status == "D":
            deleted[name] = _distinct_lines(base_top / name)
        else:
            yield None if status == "A" else name, name
    for name in list_files(top, "--others", "--exclude-standard"):
        if not name.endswith(SOURCE_ENDINGS) or _is_in_environment(top, name):
            continue
        # git notices a renamed file only after `git add`.
        lines = _distinct_lines(top / name)
        shared = {old: len(lines & old_lines) for old, old_lines in deleted.items()}
        similar = max(shared, key=shared.__getitem__, default=None)
        if similar is not None and shared[similar] > _MIN_SHARED_LINES * len(lines):
            del deleted[similar]
            yield similar, name
        else:
            yield None, name
    yield from ((name, None) for name in deleted)


def _is_in_environment(top: Path, name: str) -> bool:
    return any((top / folder / "pyvenv.cfg").exists() for folder in Path(name).parents)


def _distinct_lines(path: Path) -> set[bytes]:
    with suppress(OSError):
        return set(path.read_bytes().splitlines())
    return set()


def _read_hunks(old: Path | None, new: Path | None) -> Iterator[Hunk]:
    options = ["--no-index", "--unified=0", "--inter-hunk-context=0", "--ignore-cr-at-eol"]
    options += ["--no-color", "--no-ext-diff", "--no-textconv"]
    command = ["git", "diff", *options, "--", old or "/dev/null", new or "/dev/null"]
    environment = git_environment(Path.cwd())
    output = subprocess.run(
        command, env=environment, capture_output=True, check=False, stdin=subprocess.DEVNULL
    )
    for text in output.stdout.decode(errors="replace").split("\n@@")[1:]:
        head, *lines = f"@@{text}".split("\n")
        if (match := _HUNK.match(head)) is not None:
            removed, added = ([line[1:] for line in lines if line[:1] == sign] for sign in "-+")
            yield Hunk(int(match[1]), removed, int(match[2]), added, match[3])
