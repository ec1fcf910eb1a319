"""Copies and removes the files of layers. It must not call the replaced functions of `os`."""

import errno
import os
import posix
import stat
from contextlib import suppress
from io import FileIO

from emucoll.harness.runtime.layer.view import Entry

MAX_COPIED_BYTES = 64 << 20
"""A larger file is not copied for a change. This much takes under a second on shared storage."""
_PARTIAL = b"\0emucoll has only the end of this file, which a script has appended.\n"
"""The start of a sparse file that stands for a large one with something appended."""


def is_partial(entry: Entry) -> bool:
    """Return whether a layer has only what was appended to a large file."""
    if entry.is_real or not stat.S_ISREG(entry.mode):
        return False
    if posix.stat(entry.location).st_size <= MAX_COPIED_BYTES:
        return False
    with FileIO(entry.location) as file:
        return file.read(len(_PARTIAL)) == _PARTIAL


def remove_tree(location: str) -> None:
    """Remove a file or a folder of a layer, if it exists. No link is followed."""
    with suppress(FileNotFoundError):
        if not stat.S_ISDIR(posix.lstat(location).st_mode):
            posix.unlink(location)
            return
        posix.chmod(location, stat.S_IRWXU)  # the script may have made it read-only
        for name in posix.listdir(location):
            remove_tree(f"{location}/{name}")
        posix.rmdir(location)


def make_folders(location: str) -> None:
    """Make a folder and those above it, unless they exist."""
    try:
        posix.mkdir(location)
    except FileExistsError:
        pass
    except FileNotFoundError:
        make_folders(os.path.dirname(location))
        posix.mkdir(location)


def copy_start(source: str, target: str, size: int) -> None:
    """Copy so many bytes of a file, with its mode and its times. A large one becomes a hole."""
    status = posix.stat(source)
    with FileIO(target, "x") as new:
        if size > MAX_COPIED_BYTES:
            new.write(_PARTIAL)
            new.truncate(size)
        elif size:
            with FileIO(source) as old:
                _copy_range(old, new, 0, size)
    _copy_status(status, target)


def copy_whole(source: str, target: str) -> None:
    """Copy a file of any size, with its mode, its times and its holes."""
    status = posix.stat(source)
    with FileIO(source) as old, FileIO(target, "x") as new:
        end = 0
        while (start := _find_data(old, end)) is not None:
            end = old.seek(start, os.SEEK_HOLE)
            _copy_range(old, new, start, end)
        new.truncate(status.st_size)
    _copy_status(status, target)


def _find_data(file: FileIO, position: int) -> int | None:
    try:
        return file.seek(position, os.SEEK_DATA)
    except OSError as failure:
        if failure.errno != errno.ENXIO:
            raise
    return None


def _copy_range(old: FileIO, new: FileIO, start: int, end: int) -> None:
    new.seek(start)
    while posix.sendfile(new.fileno(), old.fileno(), new.tell(), end - new.tell()):
        pass


def _copy_status(status: posix.stat_result, target: str) -> None:
    posix.chmod(target, stat.S_IMODE(status.st_mode))
    posix.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
