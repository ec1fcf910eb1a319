"""Records changes to files in a tree of its own, and never writes to the trees below it.

All state is on the disk, so any number of processes can share a layer, and a killed one leaves the
real files as they were. Where an overlay is mounted, the tree is its upper folder, which the kernel
wants changed only through that mount. Like `view`, this module must not call the replaced functions
of `os`.
"""

import errno
import os
import posix
import re
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, lockf  # bound before the ranks of a program get their own
from io import FileIO

from emucoll.harness.runtime.layer.caches import is_bookkeeping
from emucoll.harness.runtime.layer.copying import (
    MAX_COPIED_BYTES,
    copy_start,
    copy_whole,
    is_partial,
    make_folders,
    remove_tree,
)
from emucoll.harness.runtime.layer.exposed import ExposedFiles
from emucoll.harness.runtime.layer.journal import Journal, Kind, Record
from emucoll.harness.runtime.layer.limits import FULL_DISK_MARK
from emucoll.harness.runtime.layer.mounts import REAL_MOUNT, call_libc, is_within
from emucoll.harness.runtime.layer.names import UNFINISHED_PREFIX, without_numbers
from emucoll.harness.runtime.layer.real_files import stamp_of
from emucoll.harness.runtime.layer.view import (
    GONE,
    MOVED_FROM,
    OPAQUE_ATTRIBUTE,
    REAL,
    REMOVED,
    TREE_NAME,
    Confinement,
    Entry,
    View,
    error,
    is_whiteout,
    opacity_of,
    visible_path,
)

_MAX_VERSION_BYTES = 4096
"""Earlier versions are kept of files that are as small as a pointer to the latest checkpoint."""
_REFUSED_BY_OVERLAY = errno.EXDEV, errno.EBUSY, errno.EOVERFLOW
"""An overlay moves neither a real folder nor its own top, and copies no file whose owner or group
is unknown in the namespace. The layer then does that itself.
"""
CHANGING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT
_EXCLUSIVE = os.O_CREAT | os.O_EXCL
_thread_lock = threading.RLock()
os.register_at_fork(after_in_child=_thread_lock._at_fork_reinit)  # type: ignore[attr-defined]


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
        self._cache_entries = f"{folder}/cache-entries"
        self.before = View(lower, direct, self._cache_entries)
        self.now = View((self.tree, *lower), direct, self._cache_entries)
        self.view = View(self.now.trees, direct, self._cache_entries)
        """What this process sees. It differs from `now` after `rewind`."""
        self.clock = 0
        """The logical time of this process, with which its changes are recorded."""
        self.journal = Journal(f"{folder}/journal")
        self.exposed = ExposedFiles(self.view, self.journal)
        self._ahead: dict[str, list[Record]] = {}
        self._looks: set[tuple[Kind, str]] = set()
        self._lock, self._catch_ups = f"{folder}/lock", 0
        self._folders: dict[str, tuple[Entry, object]] = {}
        self._folders_version = 0, 0
        self._copy_budget = 0
        self.confinement = Confinement()

    def confine(self, confinement: Confinement) -> None:
        """Tell the layer what is mounted over it."""
        self.confinement = confinement
        for view in (self.before, self.now, self.view):
            view.confine(confinement)

    def create(self) -> None:
        """Make the folder of a new layer. An existing one keeps its files, but not its past."""
        os.makedirs(self.tree, exist_ok=True)
        for name in set(posix.listdir(self.folder)) - {TREE_NAME}:
            remove_tree(f"{self.folder}/{name}")
        for file in (self.journal.location, self._lock, f"{self.folder}/{FULL_DISK_MARK}"):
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
            identity = self._identity_of(folder)
            parent, known_identity = self._folders.get(folder, (None, None))
            if parent is None or known_identity != identity:
                parent = self.view.find(folder + "/")
            if parent.is_folder:
                entry = self.view.child(parent, name)
            if parent.is_folder and parent.path == folder:  # a child process may change a link
                self._folders[folder] = parent, identity
        if entry is None or stat.S_ISLNK(entry.mode):
            entry = self.view.find(path, follows)
        if not entry.location:
            raise error(errno.ENOENT)
        return entry

    def _identity_of(self, folder: str) -> object:
        """Native code does not change the layer's version. But when it first writes into a folder,
        or replaces or removes that, something else takes the folder's place in the tree.
        """
        if not self.confinement.folders:
            return None
        try:
            status = posix.lstat(self.tree + folder)
        except OSError as failure:
            return failure.errno, posix.access(self._in_overlay(folder), os.F_OK)
        return status.st_ino, status.st_ctime_ns

    def locate(self, path: str, follows: bool = True) -> str:
        """Return where native code can read a file."""
        entry = self.require(path, follows)
        self.exposed.note_reopening(entry)
        if is_partial(entry):
            raise TooLarge(entry.path)
        return self.reach(entry)

    def locate_for_writing(self, path: str, is_replaced: bool = False) -> str:
        """Empty or create a file, and return where native code has to write it."""
        try:
            posix.close(self.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666, is_replaced))
        except OSError as failure:
            failure.filename = path
            raise
        return self.locate(path)

    def reach(self, entry: Entry) -> str:
        """Return the name by which to give an existing entry to the kernel. That is its own path if
        an overlay shows it there, so that Python and native code share its locks and its folder.
        """
        if entry.is_elsewhere or not self.confinement.has_namespace:
            return entry.location
        if entry.is_real and not _shows(self._in_overlay(entry.path), entry):
            return entry.location
        if not (entry.is_real or self.now.is_mounted(entry.path)):
            return entry.location
        if self.view.earlier:
            current = self.now.at(entry.path)
            if current.location != entry.location and not (current.is_folder and entry.is_folder):
                return entry.location
        return self._in_overlay(entry.path)

    def _in_overlay(self, path: str) -> str:
        return self.confinement.root + path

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
            is_ignored = self.view.is_direct(entry.path) or self.view.is_cache_work(entry.path)
            if not (is_own or is_ignored):
                size, mtime_ns = stamp_of(self.view.real_location(entry.path)) or (0, 0)
                self.journal.note(Record(kind, entry.path, size=size, mtime_ns=mtime_ns))

    # -- going back in time

    def rewind(self) -> None:
        """Hide all changes so far from this process, which repeats what others have done."""
        for record in self.journal.records():
            if record.kind in ("change", "append") and not self.now.is_cache_entry(record.path):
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

    def open(self, path: str, flags: int, mode: int = 0o777, is_replaced: bool = False) -> int:
        """Open a file, after giving the layer its own version if it may be written. With
        `is_replaced`, a new file takes its place, so that mappings of the old one stay valid.
        """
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
                return self._open_own(entry, flags, mode, is_replaced)
        # Opening a pipe waits for its other end, so it must not hold the lock.
        return posix.open(entry.location or entry.path, flags, mode)

    def _open_own(self, entry: Entry, flags: int, mode: int, is_replaced: bool) -> int:
        is_kept = entry.location and not flags & os.O_TRUNC
        size = posix.stat(entry.location).st_size if is_kept else 0
        appends = flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND
        is_own = entry.location == self.tree + entry.path
        if size > MAX_COPIED_BYTES and not appends and (not is_own or is_partial(entry)):
            raise TooLarge(entry.path)
        self.require_writable(entry if entry.location else self._parent(entry))
        if appends:
            self.journal.note(Record("append", entry.path, self.clock))
            self.exposed.note_outdated(entry)
        else:
            self._note_change(entry)
        if is_own and not is_replaced:
            return posix.open(self.reach(entry), flags, mode)
        is_shown = not entry.location or self.reach(entry) == self._in_overlay(entry.path)
        if is_shown and not is_own and size <= MAX_COPIED_BYTES and self.now.is_mounted(entry.path):
            with _unless_overlay_refuses():
                return posix.open(self._in_overlay(entry.path), flags, mode)
        # Other processes must not see the file before it has its content.
        new = self.scratch(entry.path)
        if entry.location:
            self.exposed.note_reopening(entry)
            copy_start(entry.location, new, size)
        descriptor = posix.open(new, flags, mode)
        self.put(new, entry.path)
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
                return self.reach(entry)
            size = posix.lstat(entry.location).st_size
            if not stat.S_ISREG(entry.mode) or size > MAX_COPIED_BYTES:
                return None
            self.journal.note(Record("append", entry.path, self.clock))
            self.exposed.note_reopening(entry)
            copy_start(entry.location, new := self.scratch(entry.path), size)
            self.put(new, entry.path)
            return self.reach(self.now.at(entry.path))

    def mkdir(self, path: str, mode: int = 0o777) -> None:
        """Make a folder."""
        with self.locked():
            is_hidden = self.now.find(path, follows=False).path in self.view.earlier
            entry = self._claim(path, follows=False)
            if is_hidden and entry.is_folder and not self.before.at(entry.path).location:
                return  # this process repeats what another one has done
            self._require_new(entry)
            if self.now.is_direct(entry.path):
                make_folders(os.path.dirname(entry.path))  # they may exist only in the layer
                posix.mkdir(entry.path, mode)
                return
            self._note_change(entry)
            self._put_folder(entry.path, mode)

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
            elif self.now.is_cache_entry(target.path) and not self._is_new_cache_entry(source):
                raise error(errno.EXDEV)  # the real cache needs the content, and not a marker
            elif keeps_old:
                self._require_new(target)
                if source.is_folder:
                    raise error(errno.EPERM)
                self._note_change(target)
                self._put_second_name(source, target.path)
            elif source.path != target.path:
                self._move(source, target)

    def _move(self, source: Entry, target: Entry) -> None:
        if target.path.startswith(f"{source.path}/"):
            raise error(errno.EINVAL)
        if source.path.startswith(f"{target.path}/"):
            raise error(errno.ENOTEMPTY)
        self.require_writable(self._parent(source))
        self._require_replaceable(target, source.is_folder)
        self._note_change(source)
        self._note_change(target)
        if any(self.now.is_mounted(e.path) or self._holds_mount(e.path) for e in (source, target)):
            self._copy_budget = MAX_COPIED_BYTES
            self._move_in_overlay(source, target.path)
        else:
            self._lift(source)
            self.put(self.tree + source.path, target.path)
            self.erase(source.path)

    def _move_in_overlay(self, source: Entry, path: str) -> None:
        """Let the kernel move what it can. It copies a file that the layer does not have yet, which
        native code then sees as the regular file that it is. Beyond a budget, a marker has to do.
        """
        is_movable = self.now.is_mounted(source.path) and self.now.is_mounted(path)
        if is_movable and not source.is_folder and source.trees != (self.tree,):
            size = posix.lstat(source.location).st_size
            is_movable = size <= self._copy_budget
            self._copy_budget -= size * is_movable
        if is_movable:
            with _unless_overlay_refuses():
                posix.rename(self._in_overlay(source.path), self._in_overlay(path))
                return
        if source.is_folder:
            if not self.now.at(path).location:
                self._put_folder(path, stat.S_IMODE(source.mode))
            for child in self.now.children(source):
                self._move_in_overlay(child, f"{path}/{os.path.basename(child.path)}")
        else:
            self._put_second_name(source, path)
        self.erase(source.path)

    def put(self, location: str, path: str) -> None:
        """Move something into the tree, where it takes the place of whatever a resolved path has.
        It must be on the same mount.
        """
        if self.now.is_mounted(path):
            posix.rename(location, self._in_overlay(path))
            return
        self.make_upper_folder(os.path.dirname(path))
        slot = self.tree + path
        is_folder = stat.S_ISDIR(posix.lstat(location).st_mode)
        if is_folder:
            self.cover(location, self.before.at(path))
        with suppress(FileNotFoundError):
            if is_folder or stat.S_ISDIR(posix.lstat(slot).st_mode):
                remove_tree(slot)
        posix.rename(location, slot)

    def make_upper_folder(self, folder: str) -> None:
        """Give the tree a folder and those above it."""
        if self.now.is_mounted(folder):
            posix.chown(self._in_overlay(folder), -1, -1)  # the kernel has to do that itself
        elif not posix.access(self.tree + folder, os.F_OK):
            self.make_upper_folder(os.path.dirname(folder))
            make_folders(self.tree + folder)

    def erase(self, path: str) -> None:
        """Make a resolved path disappear. Only without an overlay may there be more below it."""
        if self._holds_mount(path) or (self.now.is_mounted(path) and self._holds_marker(path)):
            posix.setxattr(self.tree + path, OPAQUE_ATTRIBUTE, GONE.encode())
        elif self.now.is_mounted(path):
            (posix.rmdir if self.now.at(path).is_folder else posix.unlink)(self._in_overlay(path))
        elif self.before.at(path).location:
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
                self.exposed.watch_outdated()
                file.write(b".")  # the size of this file counts the changes

    def _claim(self, path: str, follows: bool) -> Entry:
        """Resolve a path that is to be changed. This process then sees it as it is now."""
        entry = self.now.find(path, follows)
        shown = entry.path
        while self._ahead and shown != "/":
            self._show(shown)
            shown = os.path.dirname(shown)
        if self.now.is_cache_work(entry.path) and not self.now.is_cache_entry(entry.path):
            self._claim_for_library(entry)
        return entry

    def _claim_for_library(self, entry: Entry) -> None:
        """Make a new path a cache entry. Without a namespace it is real at once, and otherwise when
        the run ends. That replaces nothing, so it discards a change to an earlier lock or pointer.
        """
        is_new = not entry.location and stamp_of(self.now.real_location(entry.path)) is None
        is_discarded = self.confinement.has_namespace and is_bookkeeping(entry.path)
        if is_new or (is_discarded and entry.is_real and not entry.is_folder):
            claim = self._cache_entries + entry.path
            remove_tree(claim)  # the script may have removed a folder with claimed entries
            make_folders(os.path.dirname(claim))
            FileIO(claim, "w").close()
            if self.now.is_direct(entry.path):
                make_folders(os.path.dirname(entry.path))  # they may exist only in the layer

    def _is_new_cache_entry(self, entry: Entry) -> bool:
        return self.now.is_cache_entry(entry.path) and not self.before.at(entry.path).location

    def _parent(self, entry: Entry) -> Entry:
        return self.now.at(os.path.dirname(entry.path))

    def require_writable(self, entry: Entry) -> None:
        """Refuse what the real file system would refuse."""
        try:
            call_libc("access", os.fsencode(self.reach(entry)), os.W_OK)
        except OSError as failure:
            # The kernel tests the modes first, so only the namespace may be in the way.
            is_guarded = self.confinement.has_namespace and failure.errno == errno.EROFS
            if not is_guarded or self.confinement.why_read_only(entry.path) == "":
                raise

    def _require_new(self, entry: Entry) -> None:
        if entry.location:
            raise error(errno.EEXIST)
        self.require_writable(self._parent(entry))

    def _require_replaceable(self, entry: Entry, by_folder: bool) -> None:
        self.require_writable(self._parent(entry))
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
                    self.exposed.note_reopening(entry)
                    copy_start(entry.location, copy := self.scratch(), size)
                    version = copy
        self.journal.note(Record("change", entry.path, self.clock, version=version))
        self.exposed.note_outdated(entry)

    def _holds_mount(self, path: str) -> bool:
        return any(is_within(folder, path) for folder in self.confinement.folders)

    def _holds_marker(self, path: str) -> bool:
        """A folder that seems empty may have the marker of a foreign one, unknown to the kernel."""
        entry = self.now.at(path)
        is_upper = entry.is_folder and self.tree in entry.trees
        names = posix.listdir(self.tree + path) if is_upper else ()
        return not all(is_whiteout(posix.lstat(f"{self.tree}{path}/{name}")) for name in names)

    def scratch(self, path: str | None = None) -> str:
        """Return an unused name, from which `put` can move something to this path."""
        name = os.urandom(8).hex()
        if path is not None and self._holds_mount(path):
            raise error(errno.EBUSY)
        if path is not None and self.now.is_mounted(path):
            return self._in_overlay(f"{os.path.dirname(path)}/{UNFINISHED_PREFIX}{name}")
        return f"{self.folder}/{name}"

    def _put_link(self, target: str, path: str) -> None:
        posix.symlink(target, new := self.scratch(path))
        self.put(new, path)

    def _put_folder(self, path: str, mode: int) -> None:
        if opacity_of(self.tree + path) == GONE:  # it has stayed, and is empty
            posix.removexattr(self.tree + path, OPAQUE_ATTRIBUTE)
        elif self.now.is_mounted(path):
            posix.mkdir(self._in_overlay(path), mode | stat.S_IRWXU)
        else:
            posix.mkdir(new := self.scratch(), mode | stat.S_IRWXU)
            self.put(new, path)

    def cover(self, folder: str, lower: Entry) -> None:
        """Add the markers without which a folder would be merged with a lower one."""
        for entry in self.before.children(lower) if lower.is_folder else ():
            location = f"{folder}/{os.path.basename(entry.path)}"
            try:
                posix.symlink(REMOVED, location)
            except FileExistsError:
                if stat.S_ISDIR(posix.lstat(location).st_mode):
                    self.cover(location, entry)

    def _lift(self, entry: Entry) -> None:
        """Give the tree everything at and below an entry, so that it can be moved there."""
        if entry.is_folder:
            self.make_upper_folder(entry.path)
            for child in self.now.children(entry):
                self._lift(child)
        elif entry.trees != (self.tree,):
            self._put_second_name(entry, entry.path)

    def _put_second_name(self, entry: Entry, path: str) -> None:
        """Let a path lead to the same content as anything but a folder."""
        if stat.S_ISLNK(entry.mode):
            self._put_link(posix.readlink(entry.location), path)
        elif entry.location == self.tree + entry.path:
            new = self.scratch(path)
            try:
                posix.link(self.reach(entry), new)
            except OSError as failure:
                if failure.errno != errno.EXDEV:
                    raise
                copy_whole(entry.location, new)
            self.put(new, path)
        elif not self.confinement.guards_files and stat.S_ISREG(entry.mode):
            # The old name is free now, so native code may overwrite what would be the only copy.
            self.exposed.note_reopening(entry._replace(path=path))
            copy_whole(entry.location, new := self.scratch(path))
            self.put(new, path)
        else:
            # A hard link would let a later write reach the real file.
            marker = REAL_MOUNT if self.now.is_mounted(path) else MOVED_FROM
            self._put_link(marker + entry.location.removeprefix(REAL_MOUNT), path)


def _shows(path: str, real: Entry) -> bool:
    """Return whether a path in the namespace leads to a real entry. An overlay remembers what it
    has looked up, even if another program has replaced or created that since. Its pipes are not
    connected to the real ones.
    """
    try:
        shown, status = posix.lstat(path), posix.lstat(real.location)
    except OSError:
        return False
    if real.is_folder:
        return stat.S_ISDIR(shown.st_mode)
    same = ("st_mode", "st_nlink", "st_size", "st_mtime_ns", "st_ctime_ns")
    is_plain = stat.S_ISREG(real.mode) or stat.S_ISLNK(real.mode)
    return is_plain and all(getattr(shown, name) == getattr(status, name) for name in same)


@contextmanager
def _unless_overlay_refuses() -> Iterator[None]:
    try:
        yield
    except OSError as failure:
        if failure.errno not in _REFUSED_BY_OVERLAY:
            raise
