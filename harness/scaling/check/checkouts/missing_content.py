"""Finds the files of which a checkout has only a pointer of Git LFS, and its empty submodules.

Code that reads a pointer does not do what it does in a real job. It may crash, or hide a regression
by making three requests where the real file makes thousands, so such a run gives no verdict.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from emucoll.errors import EmucollError, ErrorCode, Undecided
from emucoll.harness.formatting import name_some, printable
from emucoll.harness.runtime.layer.opens import READ, triggered_watches, watch_opens, watching_opens
from emucoll.harness.scaling.check.checkouts.git import (
    list_files,
    list_submodules,
    nested_checkouts,
)

_POINTER_START = b"version https://git-lfs.github.com/spec/"
_MAX_POINTER_BYTES = 1024
"""The limit in the specification of Git LFS."""
_MAX_NAMED = 5
"""A data set may have thousands of files, and one remedy helps for all of them."""
_FETCH = (
    "Run `git lfs pull`, or set `lfs: true` for actions/checkout. For a file that the change "
    "modifies, also run `git lfs fetch REMOTE BASE`."
)


def list_lfs_files(top: Path) -> list[str]:
    """Return the files of a checkout that belong to Git LFS, which need not be installed."""
    return list_files(top, "--", ":(attr:filter=lfs)")


def is_pointer(path: Path) -> bool:
    """Return whether a file is a pointer of Git LFS."""
    with suppress(OSError):
        is_small = path.stat().st_size < _MAX_POINTER_BYTES
        return is_small and path.read_bytes().startswith(_POINTER_START)
    return False


class MissingContent:
    """What one checkout lacks of its commit. Paths are relative to its top."""

    def __init__(self, name: str, top: Path, is_in_git: bool) -> None:
        """`name` is the checkout's name in messages."""
        self._name, self._top = name, top
        self.pointers: set[str] = set()
        self.empty_submodules: set[str] = set()
        for checkout in nested_checkouts(top) if is_in_git else ():
            for file in list_lfs_files(checkout):
                if is_pointer(checkout / file):
                    self.pointers.add(os.path.relpath(checkout / file, top))
            for folder in list_submodules(checkout):
                if folder.is_dir() and not os.listdir(folder):
                    self.empty_submodules.add(os.path.relpath(folder, top))

    @contextmanager
    def refusing_pointers(self) -> Iterator[None]:
        """Raise Undecided if a process on this machine reads a pointer during the block."""
        if not self.pointers:
            yield
            return
        with watching_opens() as inotify:
            if inotify is None:
                raise self._cannot_watch()
            watches = self._watch_pointers(inotify)
            try:
                yield
            except EmucollError:  # a pointer may have caused it
                self.refuse_pointers({watches[watch] for watch in triggered_watches(inotify)})
                raise
            self.refuse_pointers({watches[watch] for watch in triggered_watches(inotify)})

    def refuse_pointers(self, read_files: set[str]) -> None:
        """Raise Undecided if the code has read a pointer among these files."""
        if pointers := read_files & self.pointers:
            raise Undecided(
                f"the code has read {_list(pointers)}, of which {self._name} has only a Git LFS "
                f"pointer, so its runs say nothing about the real job\n{_FETCH}",
                error_code=ErrorCode.NO_EVIDENCE,
            )

    def _watch_pointers(self, inotify: int) -> dict[int, str]:
        watches = {}
        for name in self.pointers:
            try:
                watches[watch_opens(inotify, str(self._top / name), READ)] = name
            except FileNotFoundError:  # a build has removed it
                continue
            except OSError:
                raise self._cannot_watch() from None
        return watches

    def _cannot_watch(self) -> Undecided:
        return Undecided(
            f"{self._name} has only Git LFS pointers for {_list(self.pointers)}, and the limits in "
            f"/proc/sys/fs/inotify keep emucoll from seeing whether the code reads them\n{_FETCH}",
            error_code=ErrorCode.NO_EVIDENCE,
        )


def describe_missing_content(base: MissingContent, candidate: MissingContent) -> Iterator[str]:
    """Say what the runs of a check went without. If no base has run, pass the candidate twice."""
    if pointers := base.pointers | candidate.pointers:
        yield (
            f"There were only Git LFS pointers for {_list(pointers)}. No run on this machine has "
            "read such a file."
        )
    if candidate.empty_submodules:
        yield f"These submodules are not checked out: {_list(candidate.empty_submodules)}."
    if only_in_base := base.empty_submodules - candidate.empty_submodules:
        yield (
            f"The base ran without the files of {_list(only_in_base)}, because the working tree "
            "has no such submodule with the base's commit."
        )


def _list(names: Collection[str]) -> str:
    return name_some(sorted(map(printable, names)), _MAX_NAMED)
