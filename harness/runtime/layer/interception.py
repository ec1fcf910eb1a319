"""Makes Python's functions for files use a layer, in this process and in those that it forks.

Native code and other programs call the kernel themselves, so they see the layer only where an
overlay is mounted. Elsewhere, a command line gets the layer's locations in place of its paths.
"""

# Most methods of `Calls` act like the functions of `os` with the same names.
# ruff: noqa: D102

import errno
import functools
import importlib._bootstrap_external
import io
import os
import posix
import re
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Self
from urllib.parse import quote, unquote, urlsplit

from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.view import REAL, Entry, error, visible_path
from emucoll.rebinding import rebind_within

_READERS = ("stat", "lstat", "readlink", "getxattr", "listxattr", "statvfs", "pathconf", "chdir")
_ATTRIBUTE_WRITERS = ("chmod", "chown", "lchown", "utime", "setxattr", "removexattr")
_NOT_FOLLOWING = ("lstat", "readlink", "lchown")
_SHELL_WORD = re.compile(r"""(?<=")[^"]*(?=")|(?<=')[^']*(?=')|[^\s"'<>|&;()=]+""")
_open, _FileIO = io.open, io.FileIO


class BuiltinStandIn:
    """Stands in for a built-in function, which does not become a method in a class."""

    def __init__(self, original: Callable[..., Any], function: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._function = function

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        """Call the replacement."""
        return self._function(*arguments, **keywords)

    def __reduce__(self) -> str:
        return str(vars(self)["__name__"])


class FolderEntry:
    """Stands in for an `os.DirEntry`, and asks `os.stat` what that would know."""

    def __init__(self, folder: Any, name: str) -> None:
        self.name: Any = os.fsencode(name) if isinstance(folder, bytes) else name
        self.path = self.name if isinstance(folder, int) else os.path.join(folder, self.name)
        self._folder = folder if isinstance(folder, int) else None

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """Return the status of the entry."""
        return os.stat(self.path, dir_fd=self._folder, follow_symlinks=follow_symlinks)

    def _mode(self, follows: bool) -> int:
        try:
            return self.stat(follow_symlinks=follows).st_mode
        except FileNotFoundError:
            return 0

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        """Return whether it is a folder."""
        return stat.S_ISDIR(self._mode(follow_symlinks))

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        """Return whether it is a regular file."""
        return stat.S_ISREG(self._mode(follow_symlinks))

    def is_symlink(self) -> bool:
        """Return whether it is a link."""
        return stat.S_ISLNK(self._mode(False))

    def is_junction(self) -> bool:
        """Return False, since only Windows has these."""
        return False

    def inode(self) -> int:
        """Return the number of its inode."""
        return self.stat(follow_symlinks=False).st_ino


class FolderEntries:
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
        """Do nothing, because the folder has been read already."""

    __exit__ = close


def _path_of(path: Any, folder: int | None = None) -> str:
    """Return the text of a path or a descriptor. `folder` is the `dir_fd` of the call."""
    if isinstance(path, int):
        posix.fstat(path)  # raises the kernel's error if it is closed
        return visible_path(posix.readlink(f"/proc/self/fd/{path}"))
    text = os.fsdecode(path)
    return text if folder is None or not text else os.path.join(_path_of(folder), text)


class Calls:
    """The replacements of the functions of `os` with the same names."""

    def __init__(self, layer: Layer) -> None:
        self._layer = layer

    def inspect(self, name: str, path: Any, *rest: Any, **options: Any) -> Any:
        """Call one of `_READERS`."""
        if not isinstance(path, int):
            follows = options.get("follow_symlinks", name not in _NOT_FOLLOWING)
            entry = self._layer.require(_path_of(path, options.pop("dir_fd", None)), follows)
            is_bytes = isinstance(os.fspath(path), bytes)
            # An overlay would report the free space of the state folder.
            location = entry.location if name == "statvfs" else self._layer.reach(entry)
            path = os.fsencode(location) if is_bytes else location
        return getattr(posix, name)(path, *rest, **options)

    def set_attribute(self, name: str, path: Any, *rest: Any, **options: Any) -> None:
        """Call one of `_ATTRIBUTE_WRITERS`. A descriptor for reading may be that of a real file."""
        if not isinstance(path, int) or _is_real_file(path):
            follows = options.get("follow_symlinks", name not in _NOT_FOLLOWING)
            path = self._layer.own_version(_path_of(path, options.pop("dir_fd", None)), follows)
        if path is None:
            return
        try:
            getattr(posix, name)(path, *rest, **options)
        except OSError as failure:
            # The user's other groups have no numbers in a user namespace.
            is_unknown_group = name.endswith("chown") and failure.errno == errno.EINVAL
            if not (is_unknown_group and self._layer.confinement.has_namespace):
                raise

    def access(self, path: Any, mode: int, **options: Any) -> bool:
        try:
            if mode & os.W_OK:  # a folder that is read-only for native code is not so for Python
                entry = self._layer.require(_path_of(path, options.get("dir_fd")))
                self._layer.require_writable(entry)
            return bool(self.inspect("access", path, mode & ~os.W_OK, **options))
        except OSError:
            return False

    def getcwd(self) -> str:
        return visible_path(posix.getcwd())

    def getcwdb(self) -> bytes:
        return os.fsencode(self.getcwd())

    def _folder(self, path: Any) -> Entry:
        if isinstance(path, int) and not stat.S_ISDIR(posix.fstat(path).st_mode):
            raise error(errno.ENOTDIR)
        return self._layer.require(_path_of(path))

    def listdir(self, path: Any = None) -> list[Any]:
        names = self._layer.view.names(self._folder("." if path is None else path))
        is_bytes = not isinstance(path, int | None) and isinstance(os.fspath(path), bytes)
        return [*map(os.fsencode, names)] if is_bytes else [*names]

    def scandir(self, path: Any = None) -> FolderEntries:
        path = "." if path is None else path
        given = path if isinstance(path, int) else os.fspath(path)
        folder = self._folder(given)
        names = self._layer.view.names(folder)
        entries: dict[str, Any] = {}
        view = self._layer.view
        if folder.trees == (REAL,) or (view.is_mounted(folder.path) and not view.earlier):
            # The kernel's entries know their types without a call. Its links may lead elsewhere.
            with suppress(OSError), posix.scandir(given) as real:
                if os.path.samestat(posix.stat(given), posix.stat(self._layer.reach(folder))):
                    entries = {os.fsdecode(e.name): e for e in real if not e.is_symlink()}
        return FolderEntries([entries.get(name) or FolderEntry(given, name) for name in names])

    def open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        return self._layer.open(_path_of(os.fspath(path), dir_fd), flags, mode)

    def truncate(self, path: Any, length: int) -> None:
        if isinstance(path, int):
            posix.ftruncate(path, length)
            return
        with _FileIO(self.open(path, os.O_WRONLY | (0 if length else os.O_TRUNC)), "w") as file:
            file.truncate(length)

    def mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._layer.mkdir(_path_of(path, dir_fd), mode)

    def remove(self, path: Any, *, dir_fd: int | None = None) -> None:
        self._layer.remove(_path_of(path, dir_fd))

    unlink = remove

    def rmdir(self, path: Any, *, dir_fd: int | None = None) -> None:
        self._layer.remove(_path_of(path, dir_fd), is_folder=True)

    def rename(
        self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None
    ) -> None:
        old, new = _path_of(src, src_dir_fd), _path_of(dst, dst_dir_fd)
        try:
            self._layer.rename(old, new)
        except OSError as failure:
            if failure.errno != errno.EXDEV:
                raise
            # The real paths may well be on one file system, so the script does not expect this.
            if stat.S_ISDIR(self._layer.now.find(old, follows=False).mode):
                with suppress(FileNotFoundError):
                    self.rmdir(new)
                shutil.copytree(old, new, symlinks=True)
                shutil.rmtree(old)
            else:
                if os.path.islink(old) or os.path.islink(new):
                    with suppress(FileNotFoundError):
                        self.remove(new)
                shutil.copy2(old, new, follow_symlinks=False)
                self.remove(old)

    replace = rename

    def link(self, src: Any, dst: Any, **options: Any) -> None:
        old, new = (
            _path_of(src, options.get("src_dir_fd")),
            _path_of(dst, options.get("dst_dir_fd")),
        )
        self._layer.rename(old, new, keeps_old=True)

    def symlink(
        self, src: Any, dst: Any, target_is_directory: bool = False, *, dir_fd: int | None = None
    ) -> None:
        self._layer.symlink(os.fsdecode(src), _path_of(dst, dir_fd))

    def system(self, command: Any) -> int:
        return posix.system(self.for_shell(command))

    def for_other_program(self, word: Any, folder: str = ".") -> Any:
        """Return a word of a command, or its location if it is a path that only the layer has."""
        with suppress(OSError, TypeError, ValueError):
            text = os.fsdecode(word)
            if "/" in text or (text and shutil.which(text) is None):
                entry = self._layer.view.find(os.path.join(folder, text))
                if self._layer.view.is_mounted(entry.path):
                    return word
                if "/" in text:
                    self._layer.note_look("given", entry.path)
                if not entry.location and "/" in text:
                    return self._location_for_new(entry) or word
                return entry.location if entry.location and not entry.is_real else word
        return word

    def _location_for_new(self, entry: Entry) -> str | None:
        parent = self._layer.view.at(os.path.dirname(entry.path))
        location = self._layer.tree + entry.path
        is_free = parent.location == os.path.dirname(location) and not os.path.lexists(location)
        return location if is_free else None

    def for_shell(self, command: Any, folder: str = ".") -> str:
        """Return a command line in which `for_other_program` was applied to each word."""
        text = os.fsdecode(command)
        if text.startswith("git "):  # `git log` does not mean a new file called `log`
            return text
        return _SHELL_WORD.sub(lambda word: self.for_other_program(word[0], folder), text)

    def open_database(self, connect: Any, /, database: Any, *rest: Any, **options: Any) -> Any:
        """Call SQLite's `connect` for the layer's version of a database."""
        path, query = os.fsdecode(database), ""
        if options.get("uri") and path.startswith("file:"):
            parts = urlsplit(path)
            path, query = unquote(parts.path), parts.query
        if path in ("", ":memory:") or "mode=memory" in query:
            return connect(database, *rest, **options)
        try:
            if "mode=ro" not in query:
                posix.close(self._layer.open(path, os.O_RDWR | os.O_CREAT, 0o644))
        except OSError:  # it is too large to copy, or the user may not write to it
            query = "mode=ro"
        with suppress(OSError):  # SQLite has its own error for a missing file
            path = self._layer.locate(path)
        options["uri"] = True
        return connect(f"file:{quote(path)}?{query}", *rest, **options)

    def start_process(
        self, start: Any, /, process: Any, args: Any, *rest: Any, **options: Any
    ) -> None:
        """Call the constructor of `Popen` with the locations of the layer's files."""
        folder = os.fsdecode(options.get("cwd") or ".")
        if options.get("cwd") is not None:
            options["cwd"] = self.for_other_program(os.path.abspath(folder))
        if isinstance(args, str | bytes) and options.get("shell"):
            args = self.for_shell(args, folder)
        elif isinstance(args, list | tuple) and args and args[0] != "git":
            is_shell = str(args[0]).endswith("sh") and len(args) == 3 and args[1] == "-c"
            translate = self.for_shell if is_shell else self.for_other_program
            args = [translate(word, folder) for word in args]
        start(process, args, *rest, **options)


NAMES_IN_OS = (
    *_READERS,
    *_ATTRIBUTE_WRITERS,
    *(vars(Calls).keys() & os.__all__),
    "fchmod",
    "fchown",
)
"""The functions that `functions_of_os` replaces."""


def _is_real_file(descriptor: int) -> bool:
    location = posix.readlink(f"/proc/self/fd/{descriptor}")
    is_named = location.startswith("/") and posix.fstat(descriptor).st_nlink > 0
    return is_named and visible_path(location) == location


def _with_given_names(function: Callable[..., Any], count: int) -> Callable[..., Any]:
    """Make an error name the caller's paths, of which there are `count`, and not the layer's."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except OSError as failure:
            paths = [*arguments, *(keywords[k] for k in ("path", "src", "dst") if k in keywords)]
            for field, path in zip(("filename", "filename2")[:count], paths, strict=False):
                setattr(failure, field, path if isinstance(path, int | None) else os.fspath(path))
            raise

    return call


def functions_of_os(calls: Calls) -> dict[str, Callable[..., Any]]:
    """Return the replacements by their names."""
    functions: dict[str, Callable[..., Any]] = {
        **{name: functools.partial(calls.inspect, name) for name in _READERS},
        **{name: functools.partial(calls.set_attribute, name) for name in _ATTRIBUTE_WRITERS},
        **{name: getattr(calls, name) for name in vars(Calls) if name in os.__all__},
        "fchmod": functools.partial(calls.set_attribute, "chmod"),
        "fchown": functools.partial(calls.set_attribute, "chown"),
    }
    with_two_paths = ("rename", "replace", "link", "symlink")
    return {
        name: _with_given_names(function, 2 if name in with_two_paths else 1)
        for name, function in functions.items()
    }


def _replace_open(opener: Callable[[Any, int], int]) -> None:
    def open_file(file: Any, *arguments: Any, **keywords: Any) -> Any:
        # The script's own opener calls `os.open`. As a positional argument, it is the last.
        if len(arguments) < 7 and keywords.get("opener") is None:
            keywords["opener"] = opener
        return _open(file, *arguments, **keywords)

    class AnyFileIO(type(_FileIO)):  # type: ignore[misc]
        """Lets the files that `open` returns count as instances of the new class."""

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, _FileIO) if cls is FileIO else cls in type(instance).__mro__

    class FileIO(_FileIO, metaclass=AnyFileIO):  # type: ignore[misc,valid-type]
        def __init__(self, file: Any, mode: str = "r", closefd: bool = True, **own: Any) -> None:
            super().__init__(file, mode, closefd, own.get("opener") or opener)

    replace(io, {"open": open_file})
    io.FileIO = FileIO  # type: ignore[misc,assignment]


def _replace_sqlite(calls: Calls) -> None:
    try:
        import sqlite3
    except ImportError:  # Python can be built without it
        return
    replace(sqlite3, {"connect": functools.partial(calls.open_database, sqlite3.connect)})


def _replace_popen(calls: Calls) -> None:
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_with_locations(*arguments: Any, **keywords: Any) -> None:
        calls.start_process(start, *arguments, **keywords)

    subprocess.Popen.__init__ = start_with_locations  # type: ignore[method-assign]


def replace(module: Any, functions: Mapping[str, Callable[..., Any]]) -> None:
    """Replace built-in functions, also in the modules that have them under names of their own, and
    in the classes and default arguments of the standard library.
    """
    stand_ins = {}
    for name, function in functions.items():
        original = getattr(module, name)
        stand_in = stand_ins[id(original)] = BuiltinStandIn(original, function)
        stand_in.__module__ = module.__name__  # where a pickle looks for it
        for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in supporting:
                supporting.add(stand_in)
    for owner_name, owner in list(sys.modules.items()):
        names = getattr(owner, "__dict__", {}) if owner_name not in ("posix", __name__) else {}
        for key in [key for key, value in names.items() if id(value) in stand_ins]:
            names[key] = stand_ins[id(names[key])]
        if owner_name.partition(".")[0] in sys.stdlib_module_names:
            rebind_within(names, stand_ins)


def hidden_references() -> Iterator[tuple[object, str, object]]:
    """Yield the places that keep a function for files where no search of modules finds it. Each is
    an object, its attribute, and a new value with the function as it is now.
    """
    if (sources := sys.modules.get("numpy.lib._datasource")) is not None:  # for `np.savetxt`
        openers = sources._file_openers
        yield openers, "_file_openers", {**openers._file_openers, None: io.open}
        yield openers, "_loaded", False  # undoing this also undoes what it loads meanwhile


def install(layer: Layer, mark: str = "") -> None:
    """Send all later calls through the layer. `tempfile` puts `mark` into its names, so that they
    can be among the layer's direct paths.
    """
    tempfile.gettempdir()  # its test of the folder must be a real one
    calls = Calls(layer)
    replace(os, functions_of_os(calls))
    _replace_open(_with_given_names(functools.partial(calls.open, mode=0o666), 1))
    for owner, name, value in hidden_references():
        setattr(owner, name, value)
    _replace_popen(calls)
    _replace_sqlite(calls)
    # An import may need a module that the script has generated. Its bytecode is not private.
    readers = {name: getattr(os, name) for name in ("stat", "listdir", "getcwd")}
    importlib._bootstrap_external._os = SimpleNamespace(**(vars(posix) | readers))  # type: ignore[attr-defined]
    names: Any = tempfile._RandomNameSequence  # type: ignore[attr-defined]
    next_name = names.__next__
    names.__next__ = lambda sequence: mark + next_name(sequence)
