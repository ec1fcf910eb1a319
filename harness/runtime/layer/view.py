"""Resolves paths in a stack of trees, of which the lowest is the real file system.

A tree is a folder that mirrors absolute paths, so `TREE/data/a.pt` stands for `/data/a.pt`. The
highest tree that has a path decides what it is, and folders are merged. Two kinds of dangling link
are markers: one hides what the lower trees have, and the other stands for a file that was renamed.

During a run, parts of the highest tree may be the upper folders of overlay mounts. The kernel then
hides a lower file with a device that has the number 0, and a lower folder with an attribute.

This module calls `posix`, because `interception` replaces the functions of `os`.
"""

import errno
import os
import posix
import re
import stat
from collections.abc import Iterator
from typing import NamedTuple

from emucoll.harness.runtime.layer.caches import is_bookkeeping, is_called_by_library
from emucoll.harness.runtime.layer.mounts import REAL_MOUNT, is_within_any

REAL = ""
"""The tree that is the real file system."""
TREE_NAME = ".emucoll-tree"
REMOVED, MOVED_FROM = ".emucoll-removed", ".emucoll-moved-from:"
"""The targets of the markers. The second is followed by the location of the content."""
OPAQUE_ATTRIBUTE = "user.overlay.opaque"
OPAQUE, GONE = "y", "gone"
"""Its values. The kernel gives the first to a folder that has replaced a lower one. A layer gives
the second to a folder that was removed, but has to stay because of a mount.
"""
_MAX_LINKS = 40
"""Linux follows this many links in one path."""


class Confinement(NamedTuple):
    """What keeps native code from harming the real files. It passes to other processes as JSON."""

    folders: tuple[str, ...] = ()
    """The folders that an overlay covers. Their part of the layer changes only through that."""
    read_only: tuple[tuple[str, str], ...] = ()
    """The folders and mounts without an overlay, each with the reason. One that is read-only
    outside of the namespace, too, has none. Without a namespace, this is empty.
    """
    foreign: tuple[str, ...] = ()
    """Foreign folders whose upper folders emucoll makes, because the kernel cannot."""
    bypasses: tuple[str, ...] = ()
    caches: tuple[str, ...] = ()
    """The folders in which the new entries of libraries become real."""
    scratch: tuple[str, ...] = ()
    """The folders without an overlay in which native code can make real, new files."""
    writable: tuple[str, ...] = ()
    """The only folders in which Landlock lets native code write. It is empty without Landlock."""
    obstacle: str = ""
    """Why there is no namespace."""
    root: str = ""
    """How a process outside the namespace reaches its root folder. It is empty within."""
    opens: int | None = None
    """An inotify descriptor, which watches the real files that are outdated without an overlay."""

    @property
    def has_namespace(self) -> bool:
        """True if native code runs in a mount namespace."""
        return bool(self.read_only)

    @property
    def guards_files(self) -> bool:
        """True if native code cannot change the real files."""
        return self.has_namespace or bool(self.writable)

    def without_namespace(self) -> Confinement:
        """Return what is left for a process that is outside of it."""
        return Confinement(caches=self.caches) if self.has_namespace else self

    def without_overlays(self, reasons: dict[str, str]) -> Confinement:
        """Return the same with these folders read-only."""
        folders = tuple(folder for folder in self.folders if folder not in reasons)
        rest = self._replace(folders=folders, read_only=(*self.read_only, *reasons.items()))
        return rest._replace(foreign=tuple(f for f in self.foreign if not rest.why_read_only(f)))

    def why_read_only(self, path: str) -> str | None:
        """Return the reason for a resolved path, or None if native code can write there."""
        if self.writable:
            return None if is_within_any(path, self.writable) else self.obstacle
        reasons = {"/": "", **dict(self.read_only), **dict.fromkeys(self.folders)}
        while path not in reasons:
            path = path.rpartition("/")[0] or "/"
        return reasons[path]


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
        """True for a real file or folder that is at its own path."""
        return self.location.removeprefix(REAL_MOUNT) == self.path

    @property
    def is_elsewhere(self) -> bool:
        """True for a file that a marker or an earlier version stands for."""
        return bool(self.location) and visible_path(self.location) != self.path


def error(number: int) -> OSError:
    """Return the exception for an error of the kernel's, such as FileNotFoundError."""
    return OSError(number, os.strerror(number))


def visible_path(location: str) -> str:
    """Return the path for which a location in a tree stands. Any other path stays as it is."""
    return location.removeprefix(REAL_MOUNT).rpartition(f"/{TREE_NAME}")[2] or "/"


def is_whiteout(status: posix.stat_result) -> bool:
    """Return whether this is the kernel's marker for a removed file."""
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0


def opacity_of(location: str) -> str:
    """Return `OPAQUE` or `GONE` for a folder of a tree that hides the lower ones, or else ""."""
    try:
        return posix.getxattr(location, OPAQUE_ATTRIBUTE).decode()
    except OSError:
        return ""


def moved_from(link_target: str) -> str | None:
    """Return the location of the content, if a link in a tree stands for a renamed file. Beneath an
    overlay, such a link is not dangling, so that native code can read the file.
    """
    if link_target.startswith(f"{REAL_MOUNT}/"):
        return link_target.removeprefix(REAL_MOUNT)
    return link_target.removeprefix(MOVED_FROM) if link_target.startswith(MOVED_FROM) else None


def is_foreign(folder: str) -> bool:
    """Return whether a folder's owner or group is unknown in the namespace, so that an overlay can
    change nothing below it. Unknown owners look like the user `nobody`, who may be the caller.
    """
    try:  # only the owner and root may use the last flag
        posix.close(posix.open(folder, os.O_DIRECTORY | os.O_NOFOLLOW | os.O_NOATIME))
        return posix.geteuid() != 0 and posix.stat(folder).st_gid != posix.getegid()
    except OSError as failure:
        return isinstance(failure, PermissionError)


class View:
    """The files that a stack of trees shows. Its methods raise OSError as the kernel would."""

    def __init__(
        self, trees: tuple[str, ...], direct: re.Pattern[str] | None = None, cache_entries: str = ""
    ) -> None:
        """Paths that match `direct` are always the real ones. The folder `cache_entries` mirrors
        absolute paths, and has an empty file for each that a library has claimed in its cache.
        """
        self.trees, self._direct, self._cache_entries = trees, direct, cache_entries
        self.confine(Confinement())
        self.earlier: dict[str, str | None] = {}
        """The paths for which the highest tree is ignored. Each has the location of an earlier
        version of its file, or None if the lower trees decide.
        """

    def confine(self, confinement: Confinement) -> None:
        """Tell the view what is mounted."""
        self.confinement = confinement
        self._caches = tuple(f"{folder}/" for folder in confinement.caches)
        self._is_covered = dict.fromkeys(("/", *dict(confinement.read_only)), False)
        self._is_covered |= dict.fromkeys((*confinement.folders, *confinement.foreign), True)

    def is_direct(self, path: str) -> bool:
        """Return whether a resolved path bypasses the layers."""
        if self._direct is not None and self._direct.match(path) is not None:
            return True
        if not self.confinement.has_namespace:
            # A library's native code and compilers can only find real files. Its locks have to
            # keep out other jobs, since it downloads into the real cache.
            is_shared = is_bookkeeping(path) and self.is_cache_work(path)
            return is_shared or self.is_cache_entry(path)
        for folder in () if self.confinement.root else self.confinement.scratch:
            if path.startswith(f"{folder}/"):
                return self._is_native_scratch(f"{folder}/{path[len(folder) :].split('/')[1]}")
        return False

    def is_cache_work(self, path: str) -> bool:
        """Return whether the running call is that of a library, for a resolved path in a cache."""
        return f"{path}/".startswith(self._caches) and is_called_by_library()

    def is_cache_entry(self, path: str) -> bool:
        """Return whether a library has claimed a resolved path in this run, or a folder above."""
        if not f"{path}/".startswith(self._caches):
            return False
        try:
            return stat.S_ISREG(posix.lstat(self._cache_entries + path).st_mode)
        except OSError as failure:
            return failure.errno == errno.ENOTDIR

    def _is_native_scratch(self, top: str) -> bool:
        """Python has to share what native code has made there. Earlier entries are mounts."""
        if self.is_cache_entry(top) and not posix.access(top, os.F_OK, follow_symlinks=False):
            return True  # a library is about to make it
        is_writable = posix.access(top, os.W_OK, follow_symlinks=False)
        return is_writable and top not in self.confinement.folders

    def is_mounted(self, path: str) -> bool:
        """Return whether native code can change a resolved path, in an overlay."""
        if not self.confinement.folders or not path.startswith("/") or self.is_direct(path):
            return False
        if path not in self._is_covered:
            is_in_overlay = self.is_mounted(os.path.dirname(path))
            self._is_covered[path] = is_in_overlay and not is_foreign(self.real_location(path))
        return self._is_covered[path]

    def real_location(self, path: str) -> str:
        """Return where a real file is. Within the namespace, its path may lead to an overlay."""
        is_inside = self.confinement.has_namespace and not self.confinement.root
        return REAL_MOUNT + path if is_inside and not self.is_direct(path) else path

    def _location(self, tree: str, path: str) -> str:
        return self.real_location(path) if tree == REAL else tree + path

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
            location = self._location(tree, path)
            try:
                status = posix.lstat(location)
            except FileNotFoundError, NotADirectoryError:
                continue
            mode = status.st_mode
            if not stat.S_ISDIR(mode):
                return merged if merged.location else self._file(path, tree, status)
            opacity = "" if tree == REAL else opacity_of(location)
            if opacity == GONE:
                break
            # The lowest folder has the true owner, mode and file system.
            merged = Entry(path, location, mode, (*merged.trees, tree))
            if opacity == OPAQUE:
                break
        return merged

    def _file(self, path: str, tree: str, status: posix.stat_result) -> Entry:
        """Return the entry for anything but a folder, which may be a marker."""
        location = self._location(tree, path)
        if tree != REAL and is_whiteout(status):
            return Entry(path)
        if tree != REAL and stat.S_ISLNK(status.st_mode):
            target = posix.readlink(location)
            if target == REMOVED:
                return Entry(path)
            if (content := moved_from(target)) is not None:
                return Entry(path, self.real_location(content), stat.S_IFREG, (tree,))
        return Entry(path, location, status.st_mode, (tree,))

    def children(self, folder: Entry) -> list[Entry]:
        """Return what a folder holds."""
        if not folder.is_folder:
            raise error(errno.ENOTDIR if folder.location else errno.ENOENT)
        locations = (self._location(tree, folder.path) for tree in folder.trees)
        names = (name for location in locations for name in posix.listdir(location))
        entries = (self.child(folder, name) for name in dict.fromkeys(names))
        return [entry for entry in entries if entry.location]

    def names(self, folder: Entry) -> list[str]:
        """Return the names in a folder, which may be a million files of a data set."""
        if REAL not in folder.trees or not folder.is_folder:
            return [os.path.basename(entry.path) for entry in self.children(folder)]
        upper = (name for tree in folder.trees[:-1] for name in posix.listdir(tree + folder.path))
        may_be_hidden = dict.fromkeys(upper, True)
        real = dict.fromkeys(posix.listdir(self.real_location(folder.path)), False)
        return [
            name
            for name, needs_look in (real | may_be_hidden).items()
            if not needs_look or self.child(folder, name).location
        ]

    def files(self, top: Entry) -> Iterator[Entry]:
        """Yield everything but the folders in a tree, or the entry itself if it is no folder."""
        if top.is_folder:
            for entry in self.children(top):
                yield from self.files(entry)
        elif top.location:
            yield top
