"""Wraps Python's functions for files. The wrappers count each call, show the files of absent ranks,
and protect foreign checkpoints. Calls from imports and from emucoll itself pass unchanged.
"""

import builtins
import errno
import io
import os
import shutil
import sys
import tarfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Self

from emucoll.harness.runtime.script.listing import HIDDEN_PREFIX
from emucoll.harness.runtime.script.rank.absent_files import ABSENT
from emucoll.harness.runtime.script.rank.environment import OBSERVER
from emucoll.harness.runtime.script.rank.file_use import FILES, count_bytes
from emucoll.harness.runtime.script.rank.foreign_checkpoints import protect_file, protect_tree
from emucoll.harness.runtime.script.rank.frames import (
    STACKS,
    BuiltinStandIn,
    Replacements,
    transparent,
)
from emucoll.harness.runtime.script.rank.later_files import LATER
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.meter import is_scripts

_ENTRIES_PER_REQUEST = 1000
"""A file server returns a long listing in parts."""
_TESTS = ("exists", "lexists", "isfile", "isdir", "islink", "is_file", "is_dir", "is_symlink")
_access, _listdir = os.access, os.listdir
Handler = Callable[..., Any]
"""Gets the original function, the absolute path, and then the arguments of the call."""


def absolute(path: Any) -> str | None:
    """Return None for a descriptor, and for what the original function is going to refuse."""
    try:
        return os.path.abspath(os.fsdecode(path))
    except (TypeError, ValueError, OSError):
        return None


def handled_by(handler: Handler, original: Callable[..., Any], path_name: str = "path") -> Any:
    """Return a stand-in for a function whose first argument is a path."""

    @transparent
    def call(*arguments: Any, **keywords: Any) -> Any:
        is_relative = keywords.get("dir_fd") is not None or keywords.get("src_dir_fd") is not None
        if LINK.is_rank and not is_relative and is_scripts(sys._getframe()):
            given = arguments[0] if arguments else keywords.get(path_name, ".")
            if path := absolute(given) or (handler is _open and _path_of_descriptor(given)):
                others = {name: value for name, value in keywords.items() if name != path_name}
                return handler(original, path, given, *arguments[1:], **others)
        return original(*arguments, **keywords)

    return BuiltinStandIn(original, call)


def _path_of_descriptor(descriptor: Any) -> str | None:
    with suppress(OSError):
        if (path := os.readlink(f"/proc/self/fd/{descriptor}")).startswith(os.sep):
            return None if path.startswith("/memfd:") else path
    return None


def _opened(
    path: str, writes: bool, open_path: Callable[[Any], Any], given: Any
) -> tuple[Any, Any]:
    """Open a real or an absent file, and return it with the counts for its bytes."""
    if writes:
        written = FILES.before_writing(path)
        return open_path(given), FILES.note_open(path, written)
    if (content := LATER.former_content(path)) is not None:
        ABSENT.provide(path, content)
        try:
            return open_path(ABSENT.source(path)), FILES.note_open(path)
        finally:
            ABSENT.withdraw(path)
    try:
        _require_visible(path, given)
        return open_path(given), FILES.note_open(path)
    except FileNotFoundError:
        if (source := ABSENT.source(path)) is None:
            FILES.use_of(path).metadata_calls += 1
            raise
    file, use = open_path(source), FILES.note_open(path)
    if hasattr(file, "raw"):
        file.raw.name, file.raw.use_as_absent = given, use
    return file, use


def _require_visible(path: str, given: Any) -> None:
    if LATER.hides(path):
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
        _require_visible(path, given)
        return original(given, *rest, **options)
    except FileNotFoundError:
        if LATER.hides(path) or (stand_in := ABSENT.stand_in(path)) is None:
            OBSERVER.count_miss()
            OBSERVER.note_missing(path)
            raise
    status = original(stand_in, *rest, **options)
    # Working out a file's size takes long, and most calls only ask whether the file is there.
    asks_for_size = not any(frame.function in _TESTS for frame in STACKS.current()[:2])
    if isinstance(status, os.stat_result) and asks_for_size:
        return os.stat(ABSENT.source(path, is_read=False) or stand_in)
    return status


def _check_access(original: Any, path: str, given: Any, *rest: Any, **options: Any) -> Any:
    FILES.use_of(path).metadata_calls += 1
    if LATER.hides(path):
        return False
    is_there = _access(path, os.F_OK)
    return original(given if is_there else ABSENT.stand_in(path) or given, *rest, **options)


def _names_in(path: str, given: Any) -> tuple[list[str], list[str]]:
    """Return the names in a folder, and those that absent ranks would have added."""
    use, absent = FILES.use_of(path), ABSENT.entries(path)
    use.listings += 1
    use.metadata_calls += 1
    OBSERVER.count_miss()
    OBSERVER.note_listing(path)
    _require_visible(path, given)
    try:
        real = list(map(os.fsdecode, _listdir(given)))
    except FileNotFoundError:
        if not absent:
            raise
        real = []
    use.metadata_calls += (len(real) + len(absent)) // _ENTRIES_PER_REQUEST
    return real, sorted(set(absent).difference(real))


def _list(_original: Any, path: str, given: Any) -> list[Any]:
    real, absent = _names_in(path, given)
    names = [name for name in (*real, *absent) if not _is_hidden(path, name)]
    return list(map(os.fsencode, names)) if isinstance(given, bytes) else list(names)


class _AbsentEntry:
    """Stands in for an `os.DirEntry`."""

    def __init__(self, folder: Any, name: str) -> None:
        self.name = os.fsencode(name) if isinstance(folder, bytes) else name
        self.path = os.path.join(folder, self.name)

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        path = absolute(self.path) or ""
        return os.stat(ABSENT.source(path, is_read=False) or ABSENT.stand_in(path) or path)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(ABSENT.stand_in(absolute(self.path) or "") or self.path)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self.is_dir()

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink


class _Entries:
    """Stands in for what `os.scandir` returns."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[Any]:
        return self._entries

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def close(self, *_exception: object) -> None:
        pass

    __exit__ = close


def _scan(original: Any, path: str, given: Any) -> Any:
    real, absent = _names_in(path, given)
    if not (absent or any(_is_hidden(path, name) for name in real)):
        return original(given)
    entries = (
        [e for e in original(given) if not _is_hidden(path, os.fsdecode(e.name))] if real else []
    )
    return _Entries([*entries, *(_AbsentEntry(given, name) for name in absent)])


def _is_hidden(folder: str, name: str) -> bool:
    return name.startswith(HIDDEN_PREFIX) or LATER.hides(f"{folder}{os.sep}{name}")


def _count(original: Any, path: str, *arguments: Any, **options: Any) -> Any:
    FILES.use_of(path).metadata_calls += 1
    return original(*arguments, **options)


def _make_folder(original: Any, path: str, *arguments: Any, **options: Any) -> None:
    is_hidden, written = LATER.hides(path), FILES.before_writing(path, is_folder=True)
    try:
        _count(original, path, *arguments, **options)
    except FileExistsError:
        if not is_hidden:
            raise
        os.utime(path)  # so that the other ranks no longer take it for an earlier attempt's
    FILES.note_written(written)


def _remove(original: Any, path: str, given: Any, **options: Any) -> None:
    protect_file(path)
    try:
        _count(original, path, given, **options)
    except FileNotFoundError:
        if not ABSENT.remove(path):
            raise


def _remove_folder(original: Any, path: str, given: Any, **options: Any) -> None:
    try:
        _count(original, path, given, **options)
    except OSError as error:
        is_full = error.errno == errno.ENOTEMPTY
        if not (is_full and all(name.startswith(HIDDEN_PREFIX) for name in _listdir(path))):
            raise
        shutil.rmtree(path)


def _remove_tree(original: Any, path: str, *arguments: Any, **options: Any) -> None:
    protect_tree(path)
    _count(original, path, *arguments, **options)


def _rename(original: Any, path: str, given: Any, dst: Any, **options: Any) -> None:
    target = absolute(dst) or path
    protect_file(path)
    protect_tree(path)
    written = FILES.before_writing(target, os.path.isdir(path))
    _count(original, path, given, dst, **options)
    FILES.note_written(written)


def install(replacements: Replacements) -> None:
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
        "mkdir": _make_folder,
        "chmod": _count,
        "utime": _count,
        "remove": _remove,
        "unlink": _remove,
        "rmdir": _remove_folder,
        "rename": _rename,
        "replace": _rename,
    }
    for name, handler in handlers.items():
        original = getattr(os, name)
        stand_in = handled_by(handler, original, "src" if handler is _rename else "path")
        stand_in.__module__ = "os"  # where a pickle looks for it
        replacements.set(os, name, stand_in)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(stand_in)
    builtins.open = io.open = handled_by(_open, io.open, "file")
    io.open.__module__ = "io"
    tarfile.bltn_open = io.open  # type: ignore[attr-defined]
    shutil.rmtree = handled_by(_remove_tree, shutil.rmtree)
