"""Looks at the real files, and notices what has changed behind the layer.

A rank uses this module too, so it calls `posix`.
"""

import os
import posix
import stat
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from emucoll.harness.runtime.layer.names import is_hidden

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


class FileWatch:
    """The state of the real files at and below some paths, as it was before a run."""

    def __init__(self, tops: Iterable[str]) -> None:
        self._states = {file: _state_of(file) for file in search(tops)}

    def changed_files(self) -> list[str]:
        """Return the files that have changed or gone."""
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
