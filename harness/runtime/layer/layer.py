"""Records changes to files in a tree of its own, and never writes to the trees below it.

All state is on the disk, so any number of processes can share a layer, and a killed one leaves the
real files as they were. Like `view`, this module must not call the replaced functions of `os`.
"""

import errno
import json
import os
import posix
import re
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, lockf  # bound before the ranks of a program get their own
from io import FileIO
from typing import Literal, NamedTuple

from emucoll.harness.runtime.layer.checkpoints import stamp_of
from emucoll.harness.runtime.layer.names import without_numbers
from emucoll.harness.runtime.layer.view import (
    MOVED_FROM,
    REAL,
    REMOVED,
    STAND_IN_MODE,
    TREE_NAME,
    Entry,
    View,
    error,
    visible_path,
)

MAX_COPIED_BYTES = 64 << 20
"""A larger file is never copied. Copying this much takes less than a second on shared storage."""
_MAX_VERSION_BYTES = 4096
"""Earlier versions are kept of files that are as small as a pointer to the latest checkpoint."""
_PARTIAL = b"\0emucoll has only the end of this file, which a script has appended.\n"
"""The start of a sparse file that stands for a large one with something appended."""
CHANGING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT
_EXCLUSIVE = os.O_CREAT | os.O_EXCL
_thread_lock = threading.RLock()
os.register_at_fork(after_in_child=_thread_lock._at_fork_reinit)  # type: ignore[attr-defined]

Kind = Literal["change", "append", "stand-in", "read", "miss", "list"]


class Record(NamedTuple):
    """A line of a layer's journal."""

    kind: Kind
    path: str
    clock: int = 0
    size: int = 0
    """That of the file before it was appended to, or when it was read."""
    mtime_ns: int = 0
    """That of a file when it was read."""
    version: str | None = None
    """The location of a copy of a small file, as it was before this change."""


class TooLarge(OSError):
    """The layer would have to copy a large file."""

    def __init__(self, path: str) -> None:
        super().__init__(
            errno.ENOTSUP,
            f"emucoll does not copy {path}, which has more than {MAX_COPIED_BYTES >> 20} MiB. The "
            "script can replace such a file or append to it, but it can neither change it in place "
            "nor read it after appending",
        )


class Layer:
    """The changes of one run. Its methods act like the functions of `os` with the same names."""

    def __init__(
        self, folder: str, below: str | None = None, direct: re.Pattern[str] | None = None
    ) -> None:
        """`below` is the folder of a layer that this one starts from. Paths that match `direct`
        are changed for real.
        """
        self.folder, self.tree = folder, f"{folder}/{TREE_NAME}"
        lower = (REAL,) if below is None else (f"{below}/{TREE_NAME}", REAL)
        self.before, self.now = View(lower, direct), View((self.tree, *lower), direct)
        self.view = View(self.now.trees, direct)
        """What this process sees. It differs from `now` after `rewind`."""
        self.clock = 0
        """The logical time of this process, with which its changes are recorded."""
        self.journal = f"{folder}/journal"
        self._ahead: dict[str, list[Record]] = {}
        self._looks: set[tuple[Kind, str]] = set()
        self._lock, self._catch_ups = f"{folder}/lock", 0
        self._folders: dict[str, Entry] = {}
        self._folders_version = 0, 0

    def create(self) -> None:
        """Make the folder of a new layer. An existing one keeps its files, but not its past."""
        os.makedirs(self.tree, exist_ok=True)
        for name in set(posix.listdir(self.folder)) - {TREE_NAME}:
            remove_tree(f"{self.folder}/{name}")
        for file in (self.journal, self._lock):
            FileIO(file, "w").close()

    # -- reading

    def version(self) -> tuple[int, int]:
        """Return a value that differs after any change that this process would see."""
        return posix.stat(self._lock).st_size, self._catch_ups

    def require(self, path: str, follows: bool = True) -> Entry:
        """Resolve a path that has to exist. Its folder is remembered, because a script may look at
        the files of 100,000 ranks in it.
        """
        if not path.startswith("/"):
            path = f"{visible_path(posix.getcwd())}/{path}" if path else ""
        folder, _, name = path.rpartition("/")
        if (version := self.version()) != self._folders_version:
            self._folders, self._folders_version = {}, version
        entry = None
        if name not in ("", ".", "..") and not path.startswith("/proc/"):
            parent = self._folders.get(folder) or self.view.find(folder + "/")
            if parent.is_folder:
                entry = self.view.child(parent, name)
            if parent.is_folder and parent.path == folder:  # a child process may change a link
                self._folders[folder] = parent
        if entry is None or stat.S_ISLNK(entry.mode):
            entry = self.view.find(path, follows)
        if not entry.location:
            raise error(errno.ENOENT)
        return entry

    def locate(self, path: str, follows: bool = True) -> str:
        """Return where native code can read a file."""
        entry = self.require(path, follows)
        if is_partial(entry):
            raise TooLarge(entry.path)
        return entry.location

    def records(self) -> list[Record]:
        """Return the journal, without a line that a full disk or a kill has cut off."""
        records = []
        with FileIO(self.journal) as file:
            for line in file.readall().splitlines():
                with suppress(ValueError):
                    records.append(Record(*json.loads(line)))
        return records

    def note(self, record: Record) -> None:
        """Add a line to the journal."""
        with _thread_lock, FileIO(self.journal, "a") as journal:
            journal.write(f"\n{json.dumps(record)}".encode())

    def note_look(self, kind: Kind, path: str) -> None:
        """Record that the code reads, misses or lists an earlier path, as it does when it resumes.
        Of the paths that differ only in their numbers, the first is enough.
        """
        if (key := (kind, without_numbers(path))) in self._looks:
            return
        self._looks.add(key)
        with suppress(OSError):
            entry = self.view.find(path)
            is_own = self.tree in entry.trees
            if is_own and kind == "list":  # a script makes its folder before it searches in it
                is_own = bool(posix.listdir(self.tree + entry.path))
            if not (is_own or self.view.is_direct(entry.path)):
                size, mtime_ns = stamp_of(entry.path) or (0, 0)
                self.note(Record(kind, entry.path, size=size, mtime_ns=mtime_ns))

    # -- going back in time

    def rewind(self) -> None:
        """Hide all changes so far from this process, which repeats what others have done."""
        for record in self.records():
            if record.kind in ("change", "append"):
                self._ahead.setdefault(record.path, []).append(record)
        self.view.earlier = dict.fromkeys(self._ahead)
        self._catch_ups += 1

    def catch_up(self, clock: float) -> None:
        """Show the hidden changes that were made before this logical time."""
        for path, records in list(self._ahead.items()):
            remaining = [record for record in records if record.clock >= clock]
            self._catch_ups += len(remaining) < len(records)
            if not remaining:
                self._show(path)
            elif len(remaining) < len(records):
                self._ahead[path] = remaining
                if remaining[0].version is None:
                    self.view.earlier.pop(path, None)
                else:
                    self.view.earlier[path] = remaining[0].version

    def _show(self, path: str) -> None:
        self._ahead.pop(path, None)
        self.view.earlier.pop(path, None)

    # -- changing

    def open(self, path: str, flags: int, mode: int = 0o777) -> int:
        """Open a file, after giving the layer its own version if it may be written."""
        is_exclusive = flags & _EXCLUSIVE == _EXCLUSIVE
        follows = not (is_exclusive or flags & os.O_NOFOLLOW)
        if not flags & CHANGING_FLAGS:
            return posix.open(self.locate(path, follows), flags)
        with self.locked():
            entry = self._claim(path, follows)
            is_file = stat.S_ISREG(entry.mode) or not entry.location
            if is_file and not self.now.is_direct(entry.path):
                if is_exclusive and entry.location:
                    raise error(errno.EEXIST)
                if not entry.location and not flags & os.O_CREAT:
                    raise error(errno.ENOENT)
                return self._open_own(entry, flags, mode)
        # Opening a pipe waits for its other end, so it must not hold the lock.
        return posix.open(entry.location or entry.path, flags, mode)

    def _open_own(self, entry: Entry, flags: int, mode: int) -> int:
        is_kept = entry.location and not flags & os.O_TRUNC
        size = posix.stat(entry.location).st_size if is_kept else 0
        appends = flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND
        is_own = entry.location == self.tree + entry.path
        if size > MAX_COPIED_BYTES and not appends and (not is_own or is_partial(entry)):
            raise TooLarge(entry.path)
        self._require_writable(entry if entry.location else self._parent(entry))
        if appends:
            self.note(Record("append", entry.path, self.clock, size))
        else:
            self._note_change(entry)
        if is_own:
            return posix.open(entry.location, flags, mode)
        # Other processes must not see the file before it has its content.
        new = self._scratch()
        if entry.location:
            _copy(entry.location, new, size)
        descriptor = posix.open(new, flags, mode)
        posix.rename(new, self._slot(entry.path))
        return descriptor

    def own_version(self, path: str, follows: bool = True) -> str | None:
        """Return a location at which the mode, the owner or the times of a path may be changed.
        Return None for a real folder, link or large file, which keep theirs.
        """
        with self.locked():
            entry = self._claim(path, follows)
            if not entry.location:
                raise error(errno.ENOENT)
            if entry.location == self.tree + entry.path or self.now.is_direct(entry.path):
                return entry.location
            size = posix.lstat(entry.location).st_size
            if not stat.S_ISREG(entry.mode) or size > MAX_COPIED_BYTES:
                return None
            # A script may touch its log before it appends to it.
            self.note(Record("append", entry.path, self.clock, size))
            _copy(entry.location, new := self._scratch(), size)
            posix.rename(new, self._slot(entry.path))
            return self.tree + entry.path

    def mkdir(self, path: str, mode: int = 0o777) -> None:
        """Make a folder."""
        with self.locked():
            is_hidden = self.now.find(path, follows=False).path in self.view.earlier
            entry = self._claim(path, follows=False)
            if is_hidden and entry.is_folder and not self.before.at(entry.path).location:
                return  # this process repeats what another one has done
            self._require_new(entry)
            if self.now.is_direct(entry.path):
                _make_folders(os.path.dirname(entry.path))  # they may exist only in the layer
                posix.mkdir(entry.path, mode)
                return
            self._note_change(entry)
            posix.mkdir(new := self._scratch(), mode | stat.S_IRWXU)
            self._place(new, entry.path)

    def add_stand_in(self, path: str) -> None:
        """Make an empty real folder for a new folder of the layer, which other layers ignore."""
        with suppress(OSError), self.locked():
            posix.mkdir(path, STAND_IN_MODE)
            self.note(Record("stand-in", path))

    def symlink(self, target: str, path: str) -> None:
        """Make a link."""
        with self.locked():
            entry = self._claim(path, follows=False)
            self._require_new(entry)
            if self.now.is_direct(entry.path):
                posix.symlink(target, entry.path)
                return
            self._note_change(entry)
            self._put_link(target, entry.path)

    def remove(self, path: str, is_folder: bool = False) -> None:
        """Remove a file, or an empty folder."""
        with self.locked():
            entry = self._claim(path, follows=False)
            # A socket's file is made by the kernel, which would refuse to make it again.
            if self.now.is_direct(entry.path) or (entry.is_real and stat.S_ISSOCK(entry.mode)):
                (posix.rmdir if is_folder else posix.unlink)(entry.path)
                return
            if not entry.location:
                raise error(errno.ENOENT)
            self._require_replaceable(entry, is_folder)
            self._note_change(entry)
            self.erase(entry.path)

    def rename(self, old: str, new: str, keeps_old: bool = False) -> None:
        """Rename a file or a folder without copying it. `keeps_old` makes a hard link instead.
        A direct path and a layered one are like two file systems.
        """
        with self.locked():
            source, target = self._claim(old, follows=False), self._claim(new, follows=False)
            if not source.location:
                raise error(errno.ENOENT)
            if self.now.is_direct(source.path) != self.now.is_direct(target.path):
                raise error(errno.EXDEV)
            if self.now.is_direct(source.path):
                (posix.link if keeps_old else posix.rename)(source.path, target.path)
            elif keeps_old:
                self._require_new(target)
                if source.is_folder:
                    raise error(errno.EPERM)
                self._note_change(target)
                self._place(self._gather(source), target.path)
            elif source.path != target.path:
                self._move(source, target)

    def _move(self, source: Entry, target: Entry) -> None:
        if target.path.startswith(f"{source.path}/"):
            raise error(errno.EINVAL)
        if source.path.startswith(f"{target.path}/"):
            raise error(errno.ENOTEMPTY)
        self._require_writable(self._parent(source))
        self._require_replaceable(target, source.is_folder)
        self._note_change(source)
        self._note_change(target)
        self._lift(source)
        self._place(self.tree + source.path, target.path)
        self.erase(source.path)

    def put(self, location: str, path: str) -> None:
        """Move a file or a tree, from the layer's own file system, to a resolved path."""
        self._place(location, path)

    def erase(self, path: str) -> None:
        """Make a resolved path disappear, with everything below it."""
        if self.before.at(path).location:
            self._put_link(REMOVED, path)
        else:
            remove_tree(self.tree + path)

    # -- the parts of a change

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep out other threads and processes. A forked child inherits no such lock."""
        with _thread_lock, FileIO(self._lock, "a") as file:
            with suppress(OSError):  # some network file systems have no locks
                lockf(file, LOCK_EX)
            try:
                yield
            finally:
                file.write(b".")  # the size of this file counts the changes

    def _claim(self, path: str, follows: bool) -> Entry:
        """Resolve a path that is to be changed. This process then sees it as it is now."""
        entry = self.now.find(path, follows)
        shown = entry.path
        while self._ahead and shown != "/":
            self._show(shown)
            shown = os.path.dirname(shown)
        return entry

    def _parent(self, entry: Entry) -> Entry:
        return self.now.at(os.path.dirname(entry.path))

    def _require_writable(self, entry: Entry) -> None:
        """Refuse what the real file system would refuse."""
        if not posix.access(entry.location, os.W_OK):
            is_read_only = posix.statvfs(entry.location).f_flag & os.ST_RDONLY
            raise error(errno.EROFS if is_read_only else errno.EACCES)

    def _require_new(self, entry: Entry) -> None:
        if entry.location:
            raise error(errno.EEXIST)
        self._require_writable(self._parent(entry))

    def _require_replaceable(self, entry: Entry, by_folder: bool) -> None:
        self._require_writable(self._parent(entry))
        if entry.location and entry.is_folder != by_folder:
            raise error(errno.EISDIR if entry.is_folder else errno.ENOTDIR)
        if entry.is_folder and self.now.children(entry):
            raise error(errno.ENOTEMPTY)

    def _note_change(self, entry: Entry) -> None:
        version = None
        if stat.S_ISREG(entry.mode) and entry.trees == (self.tree,):
            with suppress(OSError):  # it is unreadable, or the real file behind it has gone
                size = posix.stat(entry.location).st_size
                if size <= _MAX_VERSION_BYTES:
                    _copy(entry.location, copy := self._scratch(), size)
                    version = copy
        self.note(Record("change", entry.path, self.clock, version=version))

    def _scratch(self) -> str:
        """Return an unused name beside the tree."""
        return f"{self.folder}/{os.urandom(8).hex()}"

    def _slot(self, path: str) -> str:
        """Return the location of a path in the tree, after making the folders above it."""
        _make_folders(self.tree + os.path.dirname(path))
        return self.tree + path

    def _put_link(self, target: str, path: str) -> None:
        posix.symlink(target, new := self._scratch())
        self._place(new, path)

    def _place(self, location: str, path: str) -> None:
        """Move something into the tree, where it takes the place of whatever the path has."""
        slot = self._slot(path)
        is_folder = stat.S_ISDIR(posix.lstat(location).st_mode)
        if is_folder:
            self._cover(location, self.before.at(path))
        with suppress(FileNotFoundError):
            if is_folder or stat.S_ISDIR(posix.lstat(slot).st_mode):
                remove_tree(slot)
        posix.rename(location, slot)

    def _cover(self, folder: str, lower: Entry) -> None:
        """Add the markers without which a folder would be merged with a lower one."""
        for entry in self.before.children(lower) if lower.is_folder else ():
            location = f"{folder}/{os.path.basename(entry.path)}"
            try:
                posix.symlink(REMOVED, location)
            except FileExistsError:
                if stat.S_ISDIR(posix.lstat(location).st_mode):
                    self._cover(location, entry)

    def _lift(self, entry: Entry) -> None:
        """Give the tree everything at and below an entry, so that it can be moved there."""
        if entry.is_folder:
            _make_folders(self.tree + entry.path)
            for child in self.now.children(entry):
                self._lift(child)
        elif entry.trees != (self.tree,):
            self._place(self._gather(entry), entry.path)

    def _gather(self, entry: Entry) -> str:
        """Return a new name beside the tree for anything but a folder."""
        new = self._scratch()
        if stat.S_ISLNK(entry.mode):
            posix.symlink(posix.readlink(entry.location), new)
        elif entry.location == self.tree + entry.path:
            posix.link(entry.location, new)
        else:
            # A hard link would let a later write reach the real file.
            posix.symlink(MOVED_FROM + entry.location, new)
        return new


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


def _make_folders(location: str) -> None:
    try:
        posix.mkdir(location)
    except FileExistsError:
        pass
    except FileNotFoundError:
        _make_folders(os.path.dirname(location))
        posix.mkdir(location)


def _copy(source: str, target: str, size: int) -> None:
    """Copy so many bytes of a file, with its mode and its times. A large one becomes a hole."""
    status = posix.stat(source)
    with FileIO(target, "x") as new:
        if size > MAX_COPIED_BYTES:
            new.write(_PARTIAL)
            new.truncate(size)
        elif size:
            with FileIO(source) as old:
                while posix.sendfile(new.fileno(), old.fileno(), None, size - new.tell()):
                    pass
    posix.chmod(target, stat.S_IMODE(status.st_mode))
    posix.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
