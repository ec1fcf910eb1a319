"""Resolves paths in a stack of trees, of which the lowest is the real file system.

A tree is a folder that mirrors absolute paths, so `TREE/data/a.pt` stands for `/data/a.pt`. The
highest tree that has a path decides what it is, and folders are merged. Two kinds of dangling link
are markers: one hides what the lower trees have, and the other stands for a file that was renamed.

This module calls `posix`, because `interception` replaces the functions of `os`.
"""

import errno
import os
import posix
import re
import stat
from collections.abc import Iterator
from typing import NamedTuple

REAL = ""
"""The tree that is the real file system."""
TREE_NAME = ".emucoll-tree"
REMOVED, MOVED_FROM = ".emucoll-removed", ".emucoll-moved-from:"
"""The targets of the markers. The second is followed by the location of the content."""
STAND_IN_MODE = stat.S_ISVTX | 0o755
"""Marks a real folder that only exists so that native code can write into a new folder of a layer.
Nobody else has a use for the sticky bit on a folder that only its owner can write to.
"""
_MAX_LINKS = 40
"""Linux follows this many links in one path."""


class Entry(NamedTuple):
    """What a path leads to."""

    path: str
    """The absolute path, with all links to folders resolved."""
    location: str = ""
    """Where the kernel finds it. This is empty if it does not exist."""
    mode: int = 0
    trees: tuple[str, ...] = ()
    """The trees that have it, from the highest down. Only a folder can be in several."""

    @property
    def is_folder(self) -> bool:
        """False for a link to a folder."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_real(self) -> bool:
        """True if the kernel finds it at its own path."""
        return self.location == self.path


def error(number: int) -> OSError:
    """Return the exception for an error of the kernel's, such as FileNotFoundError."""
    return OSError(number, os.strerror(number))


def visible_path(location: str) -> str:
    """Return the path for which a location in a tree stands. Any other path stays as it is."""
    return location.rpartition(f"/{TREE_NAME}")[2] or "/"


def is_stand_in(mode: int) -> bool:
    """Return whether a real folder was made for a layer. It may have inherited the setgid bit."""
    return stat.S_ISDIR(mode) and mode & (stat.S_ISVTX | 0o022) == stat.S_ISVTX


def _is_unused_stand_in(path: str) -> bool:
    if not is_stand_in(posix.lstat(path).st_mode):
        return False
    return all(_is_unused_stand_in(f"{path}/{name}") for name in posix.listdir(path))


class View:
    """The files that a stack of trees shows. Its methods raise OSError as the kernel would."""

    def __init__(self, trees: tuple[str, ...], direct: re.Pattern[str] | None = None) -> None:
        """Paths that match `direct` are always the real ones."""
        self.trees, self._direct = trees, direct
        self.earlier: dict[str, str | None] = {}
        """The paths for which the highest tree is ignored. Each has the location of an earlier
        version of its file, or None if the lower trees decide.
        """

    def is_direct(self, path: str) -> bool:
        """Return whether a resolved path bypasses the layers."""
        return self._direct is not None and self._direct.match(path) is not None

    def find(self, path: str, follows: bool = True) -> Entry:
        """Resolve a path, whose last part need not exist. `follows` applies to that part."""
        if not path:
            raise error(errno.ENOENT)
        if not path.startswith("/"):
            path = f"{visible_path(posix.getcwd())}/{path}"
        chain = [Entry("/", "/", stat.S_IFDIR, self.trees)]
        pending, links = path.split("/")[::-1], 0
        while pending:
            name, current = pending.pop(), chain[-1]
            if not current.location and name:
                raise error(errno.ENOENT)
            if current.location and not current.is_folder:
                raise error(errno.ENOTDIR)
            if current.path == "/proc":  # only the kernel can follow the links in there
                rest = "/".join(["/proc", name, *reversed(pending)])
                return Entry(rest, rest, trees=(REAL,))
            if name == "..":
                chain = chain[:-1] or chain
            elif name not in ("", "."):
                entry = self.child(current, name)
                if not (stat.S_ISLNK(entry.mode) and (pending or follows)):
                    chain.append(entry)
                    continue
                links += 1
                if links > _MAX_LINKS:
                    raise error(errno.ELOOP)
                target = posix.readlink(entry.location)
                pending += target.split("/")[::-1]
                if target.startswith("/"):
                    chain = chain[:1]
        return chain[-1]

    def at(self, path: str) -> Entry:
        """Return the entry at an absolute path, without following any link."""
        entry = Entry("/", "/", stat.S_IFDIR, self.trees)
        for name in filter(None, path.split("/")):
            if not entry.is_folder:
                return Entry(path)
            entry = self.child(entry, name)
        return entry

    def child(self, folder: Entry, name: str) -> Entry:
        """Return an entry of a folder, without following a link."""
        path = f"{folder.path.rstrip('/')}/{name}"
        trees = (REAL,) if self.is_direct(path) else folder.trees
        if path in self.earlier:
            if (version := self.earlier[path]) is not None:
                return Entry(path, version, stat.S_IFREG, self.trees[:1])
            trees = tuple(tree for tree in trees if tree != self.trees[0])
        merged = Entry(path)
        for tree in trees:
            location = tree + path
            try:
                mode = posix.lstat(location).st_mode
            except (FileNotFoundError, NotADirectoryError):
                continue
            if not stat.S_ISDIR(mode):
                return merged if merged.location else _file(path, tree, mode)
            if tree == REAL and is_stand_in(mode):
                if not merged.location and _is_unused_stand_in(path):
                    break
                location = merged.location or location
            # The lowest folder has the true owner, mode and file system.
            merged = Entry(path, location, mode, (*merged.trees, tree))
        return merged

    def children(self, folder: Entry) -> list[Entry]:
        """Return what a folder holds."""
        if not folder.is_folder:
            raise error(errno.ENOTDIR if folder.location else errno.ENOENT)
        names = (name for tree in folder.trees for name in posix.listdir(tree + folder.path))
        entries = (self.child(folder, name) for name in dict.fromkeys(names))
        return [entry for entry in entries if entry.location]

    def names(self, folder: Entry) -> list[str]:
        """Return the names in a folder, which may be a million files of a data set."""
        if folder.trees != (REAL,):
            return [os.path.basename(entry.path) for entry in self.children(folder)]
        with posix.scandir(folder.location) as entries:
            return [
                entry.name
                for entry in entries
                if not entry.is_dir(follow_symlinks=False)
                or self.child(folder, entry.name).location
            ]

    def files(self, top: Entry) -> Iterator[Entry]:
        """Yield everything but the folders in a tree, or the entry itself if it is no folder."""
        if top.is_folder:
            for entry in self.children(top):
                yield from self.files(entry)
        elif top.location:
            yield top


def _file(path: str, tree: str, mode: int) -> Entry:
    """Return the entry for anything but a folder, which may be a marker."""
    location = tree + path
    if tree != REAL and stat.S_ISLNK(mode):
        target = posix.readlink(location)
        if target == REMOVED:
            return Entry(path)
        if target.startswith(MOVED_FROM):
            return Entry(path, target.removeprefix(MOVED_FROM), stat.S_IFREG, (tree,))
    return Entry(path, location, mode, (tree,))
