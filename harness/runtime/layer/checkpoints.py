"""Finds the checkpoints of real jobs, and notices what has changed behind the layer.

A rank uses this module too, so it looks at the real files with `posix`.
"""

import json
import os
import posix
import stat
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice

from emucoll.harness.runtime.layer.names import (
    DATABASE_SUFFIXES,
    TABLE_SUFFIXES,
    has_checkpoint_name,
    has_log_name,
    is_hidden,
    is_source,
    without_numbers,
)

Stamp = tuple[int, int]
"""The size of a file and the time of its last change. A folder has zeros."""
MAX_ENTRIES, MAX_ENTRIES_OF_FOLDER = 50_000, 5_000
"""A search ends after so many entries, which take a few seconds on shared storage. The second limit
keeps one data set from using up the first.
"""
_NOT_SEARCHED = ("site-packages", "dist-packages", "node_modules", "__pycache__", ".git", ".cache")


def stamp_of(path: str) -> Stamp | None:
    """Return None if there is no such file."""
    try:
        status = posix.lstat(path)
    except OSError:
        return None
    return (0, 0) if stat.S_ISDIR(status.st_mode) else (status.st_size, status.st_mtime_ns)


def read_written(home: str) -> dict[str, Stamp]:
    """Return the files that emulated runs have written. Without this list, all are the user's."""
    with suppress(OSError, ValueError, TypeError, AttributeError), open(f"{home}/written") as file:
        return {path: (size, time) for path, (size, time) in json.load(file).items()}
    return {}


def entries_of(folder: str, limit: int | None = None) -> list[os.DirEntry[str]]:
    """Return the entries of a folder without emucoll's own, or none if it cannot be read."""
    with suppress(OSError), posix.scandir(folder) as entries:
        return [e for e in islice(entries, limit) if not is_hidden(e.name)]
    return []


def search(tops: Iterable[str]) -> Iterator[str]:
    """Yield the files at and below these paths, the nearest first. Links to folders count."""
    pending, seen, count = deque(tops), set(), 0
    while pending and count < MAX_ENTRIES:
        path = pending.popleft()
        try:
            status = posix.stat(path)
        except OSError:
            continue
        if not stat.S_ISDIR(status.st_mode):
            yield path
        elif (status.st_dev, status.st_ino) not in seen:
            seen.add((status.st_dev, status.st_ino))
            for entry in entries_of(path, MAX_ENTRIES_OF_FOLDER):
                count += 1
                if entry.is_file(follow_symlinks=False):
                    yield entry.path
                elif entry.name not in _NOT_SEARCHED:
                    pending.append(entry.path)


class RealFiles:
    """Answers questions about the real folders, each of which it lists only once."""

    def __init__(self, written: Mapping[str, Stamp], working_folder: str) -> None:
        """`written` has the files that emulated runs have left, and which are not the user's."""
        self._written, self._working_folder = written, working_folder
        self._paths: dict[str, list[str]] = {}
        self._has_data: dict[str, bool] = {}

    def is_emulated(self, path: str) -> bool:
        """Return whether an emulated run has written a path, and nothing has changed it since."""
        if is_hidden(path):
            return True
        return path in self._written and self._written[path] == stamp_of(path)

    def is_data(self, file: str) -> bool:
        """Return whether a real job may resume from a file."""
        is_table = file.endswith(TABLE_SUFFIXES) and not has_checkpoint_name(file)
        return not (is_table or has_log_name(file) or is_source(file) or self.is_emulated(file))

    def has_data(self, path: str) -> bool:
        """Return whether a path is such a file, or a folder with one."""
        if path not in self._has_data:
            self._has_data[path] = any(map(self.is_data, search([path])))
        return self._has_data[path]

    def is_checkpoint(self, path: str) -> bool:
        """Return whether a file or a folder seems to be a real job's checkpoint."""
        return has_checkpoint_name(path) and self.has_data(path)

    def paths_in(self, folder: str) -> list[str]:
        """Return the entries of a folder."""
        if folder not in self._paths:
            self._paths[folder] = [entry.path for entry in entries_of(folder)]
        return self._paths[folder]

    def holds_checkpoint(self, folder: str) -> bool:
        """Return whether a folder is a checkpoint, or has one among its entries."""
        if not self.is_general(folder) and self.is_checkpoint(folder):
            return True
        return any(map(self.is_checkpoint, self.paths_in(folder)))

    def has_other_version(self, path: str) -> bool:
        """Return whether the user has data whose name differs only in its numbers."""
        pattern = without_numbers(path)
        others = (other for other in self.paths_in(os.path.dirname(path)) if other != path)
        return any(without_numbers(other) == pattern and self.has_data(other) for other in others)

    def accompanies_data(self, path: str) -> bool:
        """Return whether a file would change what the user's data means. SQLite replays
        `study.db-wal` into `study.db`, and RocksDB its numbered logs.
        """
        folder, name = os.path.split(path)
        owners = [f"{folder}/{name[:end]}" for end in range(1, len(name)) if name[end] in "-."]
        if name.removesuffix(".log").isdigit() and name.endswith(".log"):
            owners.append(f"{folder}/CURRENT")
        return any(os.path.isfile(owner) and not self.is_emulated(owner) for owner in owners)

    def checkpoints_below(self, folder: str) -> Iterator[str]:
        """Yield the files of checkpoints at any depth."""
        return filter(self.is_checkpoint, search([folder]))

    def is_general(self, folder: str) -> bool:
        """Return whether a folder has all kinds of things, so that a file in it need not belong to
        a checkpoint that is there too.
        """
        is_above_job = f"{self._working_folder}/".startswith(folder.rstrip("/") + "/")
        return is_above_job or folder in (os.path.expanduser("~"), tempfile.gettempdir(), "/tmp")

    def is_far_from_checkpoints(self, new_folder: str) -> bool:
        """Return whether no real job would mind an empty folder of this name."""
        parent = os.path.dirname(new_folder)
        if self.has_other_version(new_folder):
            return False
        if self.is_general(parent):
            return not (has_checkpoint_name(new_folder) and self.holds_checkpoint(parent))
        return not self.holds_checkpoint(parent) and not any(self.checkpoints_below(parent))


class FileWatch:
    """The state of the real files at and below some paths, as it was before a run."""

    def __init__(self, real: RealFiles, tops: Iterable[str]) -> None:
        self._states = {file: _state_of(file) for file in search(tops)}
        files = [file for file in self._states if real.is_data(file)]
        self._folders: dict[str, set[str]] = {}
        """The entries of the folders in which a newer checkpoint would appear."""
        for file in files:
            folder = os.path.dirname(file)
            for path in (file, folder):
                if has_checkpoint_name(path) and (path == file or not real.is_general(folder)):
                    self._folders[folder] = self._folders[os.path.dirname(path)] = set()
        for folder in self._folders:
            self._folders[folder] = set(real.paths_in(folder))
        self.stamps: dict[str, Stamp | None] = {}
        """The files from which a real job may resume."""
        for file in files:
            folder = os.path.dirname(file)
            is_side_file = folder in self._folders and not real.is_general(folder)
            if is_side_file or has_checkpoint_name(file) or file.endswith(DATABASE_SUFFIXES):
                self.stamps[file] = stamp_of(file)
            if file.endswith(DATABASE_SUFFIXES):
                self.stamps[f"{file}-wal"] = stamp_of(f"{file}-wal")

    def changed_checkpoints(self, real: RealFiles) -> list[str]:
        """Return their files that have changed or gone, and the checkpoints that were added."""
        changed = [path for path, stamp in self.stamps.items() if stamp_of(path) != stamp]
        for folder, earlier in self._folders.items():
            added = (path for path in real.paths_in(folder) if path not in earlier)
            changed += filter(real.is_checkpoint, added)
        return sorted(changed)

    def changed_files(self) -> list[str]:
        """Return all earlier files that have changed or gone, whatever they are."""
        return sorted(path for path, state in self._states.items() if _state_of(path) != state)


def _state_of(path: str) -> tuple[int, ...] | None:
    """Return None also for a file that receives this command's output."""
    try:
        status = posix.stat(path)
        if any(os.path.samestat(status, posix.fstat(stream)) for stream in (1, 2)):
            return None
    except OSError:
        return None
    return status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns
