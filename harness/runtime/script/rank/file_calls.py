"""Wraps Python's functions for files, which already use the layer. The wrappers count each call,
and show the files of absent ranks. Calls from imports and from emucoll itself pass unchanged.
"""

import errno
import io
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from emucoll.harness.runtime.layer.interception import FolderEntries, FolderEntry, replace
from emucoll.harness.runtime.layer.names import is_hidden
from emucoll.harness.runtime.layer.view import visible_path
from emucoll.harness.runtime.script.rank.files import FILES, count_bytes
from emucoll.harness.runtime.script.rank.frames import STACKS, Replacements, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.meter import is_scripts

_ENTRIES_PER_REQUEST = 1000
"""A file server returns a long listing in parts."""
_TESTS = ("exists", "lexists", "isfile", "isdir", "islink", "is_file", "is_dir", "is_symlink")
Handler = Callable[..., Any]
"""Gets the original function, the absolute path, and then the arguments of the call."""


def absolute(path: Any) -> str | None:
    """Return None for a descriptor, and for what the original function is going to refuse."""
    try:
        return visible_path(os.path.abspath(os.fsdecode(path)))
    except TypeError, ValueError, OSError:
        return None


def handled_by(handler: Handler, original: Callable[..., Any], path_name: str = "path") -> Any:
    """Return a stand-in for a function whose first argument is a path."""

    @transparent
    def call(*arguments: Any, **keywords: Any) -> Any:
        is_relative = keywords.get("dir_fd") is not None or keywords.get("src_dir_fd") is not None
        if LINK.is_rank and not is_relative and is_scripts(sys._getframe()):
            given = arguments[0] if arguments else keywords.get(path_name, ".")
            if path := absolute(given) or (handler is _open and path_of_descriptor(given)):
                others = {name: value for name, value in keywords.items() if name != path_name}
                return handler(original, path, given, *arguments[1:], **others)
        return original(*arguments, **keywords)

    return call


def path_of_descriptor(descriptor: Any) -> str | None:
    """Return the path of an open file as the script knows it, or None if it has none."""
    with suppress(OSError):
        if (path := os.readlink(f"/proc/self/fd/{descriptor}")).startswith(os.sep):
            return None if path.startswith("/memfd:") else visible_path(path)
    return None


def _opened(
    path: str, writes: bool, open_path: Callable[[Any], Any], given: Any
) -> tuple[Any, Any]:
    """Open a real or an absent file, and return it with the counts for its bytes."""
    if writes:
        is_created = not os.path.exists(path)
        return open_path(given), FILES.note_write(path, is_created)
    try:
        FILES.note_look("read" if os.access(path, os.F_OK) else "miss", path)
        _require_current(path, given)
        return open_path(given), FILES.note_open(path)
    except FileNotFoundError:
        if (source := FILES.absent.source(path)) is None:
            FILES.use_of(path).metadata_calls += 1
            raise
    file, use = open_path(source), FILES.note_open(path)
    if hasattr(file, "raw"):
        file.raw.name, file.raw.use_as_absent = given, use
    return file, use


def _require_current(path: str, given: Any) -> None:
    if FILES.absent.is_stale(path):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(given))


def _open(original: Any, path: str, given: Any, mode: Any = "r", *rest: Any, **options: Any) -> Any:
    def open_path(file: Any) -> Any:
        return original(file, mode, *rest, **options)

    if isinstance(given, int):  # `os.open` has counted it
        file, use = open_path(given), FILES.use_of(path)
    else:
        file, use = _opened(path, any(letter in str(mode) for letter in "wax+"), open_path, given)
    count_bytes(file, use)
    return file


def _os_open(original: Any, path: str, given: Any, flags: int, *rest: Any, **options: Any) -> Any:
    writes = bool(flags & (os.O_WRONLY | os.O_RDWR))
    return _opened(path, writes, lambda file: original(file, flags, *rest, **options), given)[0]


def _stat(original: Any, path: str, given: Any, *rest: Any, **options: Any) -> Any:
    FILES.note_stat(path)
    try:
        _require_current(path, given)
        return original(given, *rest, **options)
    except FileNotFoundError:
        if (stand_in := FILES.absent.stand_in(path)) is None:
            FILES.count_miss()
            FILES.note_look("miss", path)
            FILES.note_missing(path)
            raise
    status = original(stand_in, *rest, **options)
    # Working out a file's size takes long, and most calls only ask whether the file is there.
    asks_for_size = not any(frame.function in _TESTS for frame in STACKS.current()[:2])
    if isinstance(status, os.stat_result) and asks_for_size:
        return os.stat(FILES.absent.source(path, is_read=False) or stand_in)
    return status


def _check_access(original: Any, path: str, given: Any, *rest: Any, **options: Any) -> Any:
    FILES.use_of(path).metadata_calls += 1
    if not os.access(path, os.F_OK):
        FILES.note_look("miss", path)
        given = FILES.absent.stand_in(path) or given
    return original(given, *rest, **options)


def _read_folder(read: Callable[[Any], Any], path: str, given: Any) -> tuple[list[Any], list[str]]:
    """Return what `read` finds in a folder, and the names that absent ranks would have added."""
    FILES.note_look("list", path)
    use, absent = FILES.use_of(path), FILES.absent.entries(path)
    use.listings += 1
    use.metadata_calls += 1
    FILES.count_miss()
    FILES.note_search(path)
    try:
        real = {os.fsdecode(getattr(entry, "name", entry)): entry for entry in read(given)}
    except FileNotFoundError:
        if not absent:
            raise
        real = {}
    use.metadata_calls += (len(real) + len(absent)) // _ENTRIES_PER_REQUEST
    shown = [entry for name, entry in real.items() if not is_hidden(name)]
    return shown, sorted(set(absent).difference(real))


def _list(original: Any, path: str, given: Any) -> list[Any]:
    real, absent = _read_folder(original, path, given)
    return [*real, *(map(os.fsencode, absent) if isinstance(given, bytes) else absent)]


class _AbsentEntry(FolderEntry):
    """Asks no file server, as the kernel's own entries would not."""

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        path, absent = absolute(self.path) or "", FILES.absent
        return os.stat(absent.source(path, is_read=False) or absent.stand_in(path) or path)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(FILES.absent.stand_in(absolute(self.path) or "") or self.path)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self.is_dir()

    def is_symlink(self) -> bool:
        return False


def _scan(original: Any, path: str, given: Any) -> FolderEntries:
    real, absent = _read_folder(original, path, given)
    return FolderEntries([*real, *(_AbsentEntry(given, name) for name in absent)])


def _count(original: Any, path: str, *arguments: Any, **options: Any) -> Any:
    FILES.note_change(path).metadata_calls += 1
    return original(*arguments, **options)


def _remove(original: Any, path: str, given: Any, **options: Any) -> None:
    try:
        _count(original, path, given, **options)
    except FileNotFoundError:
        if not FILES.absent.remove(path):
            raise


def _remove_folder(original: Any, path: str, given: Any, **options: Any) -> None:
    try:
        _count(original, path, given, **options)
    except OSError as error:
        if error.errno != errno.ENOTEMPTY or not all(map(is_hidden, os.listdir(path))):
            raise
        shutil.rmtree(path)


def _rename(original: Any, path: str, given: Any, dst: Any, **options: Any) -> None:
    _count(original, path, given, dst, **options)
    if (target := absolute(dst)) and not os.path.isdir(target):
        FILES.note_new_file(target)


def install(_replacements: Replacements) -> None:
    """Replace the functions."""
    handlers: dict[str, Handler] = {
        "open": _os_open,
        "stat": _stat,
        "lstat": _stat,
        "listxattr": _stat,
        "getxattr": _stat,
        "access": _check_access,
        "listdir": _list,
        "scandir": _scan,
        "mkdir": _count,
        "chmod": _count,
        "utime": _count,
        "remove": _remove,
        "unlink": _remove,
        "rmdir": _remove_folder,
        "rename": _rename,
        "replace": _rename,
    }
    functions = {
        name: handled_by(handler, getattr(os, name), "src" if handler is _rename else "path")
        for name, handler in handlers.items()
    }
    replace(os, functions)
    replace(io, {"open": handled_by(_open, io.open, "file")})
    replace(shutil, {"rmtree": handled_by(_count, shutil.rmtree)})
