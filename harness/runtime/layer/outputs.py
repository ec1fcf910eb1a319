"""Sorts the changes of a layer into ordinary outputs and those that have to be kept apart.

Two rules protect the user's files:

- A file that emucoll has not written is never replaced or removed.
- If it is a log, it grows by what the script has appended.

What remains is whether something new may appear. It may not if a real job could resume from it in
place of its own checkpoint, or if it may belong to a file that is kept apart. For that there is
only evidence: the names, the folders, and what the script has read or looked for. A wrong guess in
one direction merely keeps an ordinary file apart.
"""

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import filterfalse
from typing import NamedTuple

from emucoll.harness.runtime.layer.checkpoints import RealFiles, stamp_of
from emucoll.harness.runtime.layer.copying import MAX_COPIED_BYTES, is_partial, remove_tree
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.mounts import is_within_any
from emucoll.harness.runtime.layer.names import (
    TABLE_SUFFIXES,
    TENSOR_SUFFIXES,
    UNFINISHED_PREFIX,
    has_binary_log_name,
    has_checkpoint_name,
    has_log_name,
    is_hidden,
    without_numbers,
)
from emucoll.harness.runtime.layer.view import REAL, REMOVED, Entry, View

_REAL_FILES = View((REAL,))
_SAMPLE_BYTES = 8000
"""git looks at as many to tell text from other data."""


class Change(NamedTuple):
    """A file or a whole folder that a layer has added, replaced, removed or appended to."""

    path: str
    before: Entry
    after: Entry
    appended_at: int | None
    """The position from which the file is new, if the script has only appended to it."""

    @property
    def folder(self) -> str:
        """The folder in which this has happened."""
        return os.path.dirname(self.path)

    @property
    def is_folder(self) -> bool:
        """True if a whole folder was added, replaced or removed."""
        return self.before.is_folder or self.after.is_folder

    @property
    def is_hidden(self) -> bool:
        """True for a file of emucoll's own."""
        return is_hidden(self.path)


def appended_files(layer: Layer) -> dict[str, int]:
    """Return the earlier size of each file that was only ever opened for appending."""
    records = layer.journal.records()
    changed = {record.path for record in records if record.kind == "change"}
    sizes: dict[str, int] = {}
    for record in records:
        if record.kind == "append" and record.path not in changed:
            sizes[record.path] = min(record.size, sizes.get(record.path, record.size))
    return sizes


def find_changes(layer: Layer) -> list[Change]:
    """Return how a layer differs from what is below it now."""
    appended, changes, folders = appended_files(layer), [], ["/"]
    while folders:
        folder = folders.pop()
        folder_before, folder_after = layer.before.at(folder), layer.now.at(folder)
        for name in sorted(os.listdir(layer.tree + folder)):
            before = layer.before.child(folder_before, name)
            after = layer.now.child(folder_after, name)
            if before.is_folder and after.is_folder:
                if layer.tree in after.trees:
                    folders.append(after.path)
            elif not _is_unchanged(before, after):
                size = appended.get(after.path)
                is_longer = size is not None and has_grown(before, after, size)
                changes.append(Change(after.path, before, after, size if is_longer else None))
    return changes


def _is_unchanged(before: Entry, after: Entry) -> bool:
    """A file may have been opened for writing, and closed again."""
    if not (before.location and after.location):
        return before.location == after.location
    old, new = os.lstat(before.location), os.lstat(after.location)
    if (old.st_mode, old.st_size) != (new.st_mode, new.st_size) or not stat.S_ISREG(old.st_mode):
        return False
    if os.path.samestat(old, new) or not old.st_size:
        return True
    may_be_copy = old.st_mtime_ns == new.st_mtime_ns and old.st_size <= MAX_COPIED_BYTES
    return may_be_copy and _begins_alike(before, after, old.st_size)


def has_grown(before: Entry, after: Entry, size: int) -> bool:
    """Return whether a file has only been added to since it had this size. A script can also
    shorten a file that it has opened for appending.
    """
    if not (stat.S_ISREG(before.mode) and stat.S_ISREG(after.mode)):
        return False
    if os.path.getsize(after.location) <= size:
        return False
    return is_partial(after) or _begins_alike(before, after, size)


def _begins_alike(before: Entry, after: Entry, size: int) -> bool:
    with open(before.location, "rb") as old, open(after.location, "rb") as new:
        for start in range(0, size, MAX_COPIED_BYTES):
            count = min(MAX_COPIED_BYTES, size - start)
            if old.read(count) != new.read(count):
                return False
    return True


class Sorter:
    """Decides about the changes of one layer, before any of them is applied."""

    def __init__(self, layer: Layer, real: RealFiles) -> None:
        self._layer, self._real = layer, real
        records = layer.journal.records()
        self._read = {record.path for record in records if record.kind == "read"}
        self._read_patterns = set(map(without_numbers, self._read))
        self._missed = {without_numbers(r.path) for r in records if r.kind == "miss"}
        self._listed = {record.path for record in records if record.kind == "list"}
        self._has_resumed = any(map(real.is_checkpoint, self._read))

    def kept_apart(self, changes: list[Change], earlier: list[Change]) -> list[Change]:
        """Return the changes that must not reach the real files, given those of `earlier` runs."""
        # Where the script removes the user's data, it is rotating checkpoints of some form.
        removed = (change for change in changes if not change.after.location)
        rotated = {change.folder for change in removed if self._real.has_data(change.path)}
        apart = {change for change in changes if self._concerns_real_checkpoint(change, rotated)}
        has_checkpoint = bool(apart)  # its other parts, and pointers to it, may be anywhere
        apart.update(filter(self._cannot_be_applied, changes))
        apart.update(self._with_renamed_copies(changes))
        folders = {change.folder for change in (*apart, *earlier)}
        related = (change for change in changes if has_checkpoint or change.folder in folders)
        apart.update(filterfalse(self._is_only_logs, related))
        # Even what looks like a log may be the journal of a file beside it, or of one above it.
        beside_files = {change.folder for change in (*apart, *earlier) if not change.is_folder}
        folders.update(change.folder for change in apart)
        special = list(filterfalse(self._real.is_general, folders))
        for change in changes:
            is_near = change.folder in (folders if change.is_hidden else beside_files)
            if is_near or is_within_any(change.path, special):
                apart.add(change)
        return [change for change in changes if change in apart]

    def _with_renamed_copies(self, changes: list[Change]) -> Iterator[Change]:
        """Yield the changes that give the user's files new names, while the old ones have to stay.
        An overlay copies such a file, and keeps its size and its time.
        """
        earlier = (file for change in changes for file in self._layer.before.files(change.before))
        real = (file.path for file in earlier if not self._real.is_emulated(file.path))
        stamps = set(filter(None, map(stamp_of, real)))
        for change in changes if stamps else ():
            files = self._layer.now.files(change.after)
            if change.appended_at is None and any(stamp_of(f.location) in stamps for f in files):
                yield change

    def _cannot_be_applied(self, change: Change) -> bool:
        if not _REAL_FILES.at(change.folder).is_folder:
            return True  # its folder has been kept apart
        real = _REAL_FILES.at(change.path)
        if real.location != change.before.location or len(change.before.trees) > 1:
            return True  # an earlier change to it has been kept apart
        if change.appended_at is not None:
            is_read = without_numbers(change.path) in self._read_patterns
            is_plain_text = change.path.endswith(".txt") and not is_read
            return not (self._is_log(change.path) or is_plain_text or self._is_emulated(real))
        for file in self._layer.now.files(change.after):
            is_renamed = file.location != self._layer.tree + file.path
            if is_partial(file) or (is_renamed and not self._real.is_emulated(file.location)):
                return True
        return bool(real.location) and not self._is_emulated(real)

    def _is_emulated(self, real: Entry) -> bool:
        children = _REAL_FILES.children(real) if real.is_folder else ()
        return self._real.is_emulated(real.path) and all(map(self._is_emulated, children))

    def _concerns_real_checkpoint(self, change: Change, rotated: set[str]) -> bool:
        real, path, folder = self._real, change.path, change.folder
        if change.is_hidden:
            return False
        for file in _REAL_FILES.files(_REAL_FILES.at(path)):
            is_state = has_checkpoint_name(file.path) or file.path in self._read
            if is_state and real.is_data(file.path):
                return True
        if real.has_other_version(path) or real.accompanies_data(path):
            return True
        files = self._files(change)
        if files and all(map(self._is_log, files)) and not has_checkpoint_name(path):
            return False
        is_sought = files == [path] and without_numbers(path) in self._missed
        if self._has_resumed and self._would_be_preferred(change, is_sought):
            return True
        if real.is_general(folder):
            # Such a folder has much else, so the name or the script has to show the connection.
            if (has_checkpoint_name(path) or is_sought) and real.holds_checkpoint(folder):
                return True
            if folder not in self._listed:
                return False
        elif folder in rotated or real.holds_checkpoint(folder):
            return True
        return self._has_read_alike(change) or self._has_copy(change, files)

    def _would_be_preferred(self, change: Change, is_sought: bool) -> bool:
        """Return whether a script that has loaded a real checkpoint had looked here for a better
        one, or for a marker. Libraries also test whether the file exists before they save weights.
        """
        if not has_weights(self._layer, change):
            return is_sought
        folder = change.folder
        is_in_listed = folder in self._listed and not self._real.is_general(folder)
        return is_in_listed or any(f"{f}/".startswith(f"{change.path}/") for f in self._listed)

    def _has_read_alike(self, change: Change) -> bool:
        """Return whether the script has read a real entry of the same folder and the same kind."""
        folder, suffix = change.folder, os.path.splitext(change.path)[1]
        for file in self._read:
            if file.startswith(f"{folder}/") and self._real.is_data(file):
                if change.after.is_folder:
                    is_alike = os.path.dirname(file) != folder and not self._real.is_general(folder)
                else:
                    is_alike = os.path.dirname(file) == folder and file.endswith(suffix)
                if is_alike:
                    return True
        return False

    def _has_copy(self, change: Change, files: list[str]) -> bool:
        """Return whether a folder beside a new one has the same files of a checkpoint, as
        `runs/calm-owl/last.ckpt` has beside `runs/brave-fox/last.ckpt`.
        """

        def within_sibling(path: str) -> str:
            return without_numbers(os.path.relpath(path, folder).partition("/")[2])

        folder = change.folder
        own = {within_sibling(file) for file in files if has_checkpoint_name(file)} - {""}
        others = self._real.checkpoints_below(folder) if own else ()
        return any(within_sibling(other) in own for other in others)

    def _is_only_logs(self, change: Change) -> bool:
        if has_checkpoint_name(change.path) or stat.S_ISLNK(change.after.mode):
            return False
        pattern, files = without_numbers(change.path), self._files(change)
        is_sought = pattern in self._missed and files == [change.path]
        # A table among the logs may be where the script looks up its latest checkpoint.
        is_read = pattern in self._read_patterns and not has_log_name(os.path.basename(change.path))
        return all(map(self._is_log, files)) and not (is_sought or is_read)

    def _is_log(self, file: str) -> bool:
        is_table = file.endswith(TABLE_SUFFIXES) and not has_checkpoint_name(file)
        if not (
            has_log_name(file) or (is_table and without_numbers(file) not in self._read_patterns)
        ):
            return False
        # A database may be called `metrics.db`, and its journal `000007.log`.
        entry = self._layer.now.at(file)
        if has_binary_log_name(file) or not stat.S_ISREG(entry.mode) or is_partial(entry):
            return True
        with suppress(OSError), open(entry.location, "rb") as content:
            return b"\0" not in content.read(_SAMPLE_BYTES)
        return False

    def _files(self, change: Change) -> list[str]:
        """Return the paths of the files that a change adds or removes."""
        layer = self._layer
        files = (*layer.before.files(change.before), *layer.now.files(change.after))
        return sorted({file.path for file in files if not is_hidden(file.path)})


def earlier_files(layer: Layer, change: Change) -> Iterator[tuple[str, bool]]:
    """Yield each file that a change has overwritten or removed, and whether it is still there."""
    if change.appended_at is None:
        for file in layer.before.files(change.before):
            if not is_hidden(file.path):
                yield file.path, bool(layer.now.at(file.path).location)


def has_weights(layer: Layer, change: Change) -> bool:
    """Return whether a change adds what seems to be a checkpoint."""
    return any(file.path.endswith(TENSOR_SUFFIXES) for file in layer.now.files(change.after))


def fetch_renamed(layer: Layer, change: Change, real: RealFiles) -> None:
    """Give the layer the renamed files that emulated runs have written, whose old names may go."""
    for file in list(layer.now.files(change.after)):
        own = layer.tree + file.path
        is_kept = any(file.location.startswith(tree) for tree in layer.before.trees if tree != REAL)
        if file.location != own and (is_kept or real.is_emulated(file.location)):
            os.unlink(own)
            try:
                os.link(file.location, own)
            except OSError:  # another file system, or one without hard links
                shutil.copy2(file.location, own)


def apply_to_real_files(layer: Layer, change: Change) -> None:
    """Make a change that `Sorter` has let pass. After an OSError, the layer still has it."""
    if change.appended_at is not None:
        _append(change, os.open(change.path, os.O_WRONLY | os.O_APPEND))
        return
    own = layer.tree + change.path
    is_same_kind = change.after.location and change.before.is_folder == change.after.is_folder
    if change.before.location and not is_same_kind:
        remove_tree(change.path)
    if not change.after.location:
        return
    _drop_markers(own)
    try:
        _inherit_group(own, os.stat(change.folder))
        _rename(own, change)
    except OSError as error:
        # A copy gets the folder's group even if the user is not a member of it.
        if error.errno not in (errno.EXDEV, errno.EPERM, errno.EINVAL):
            raise
        # A real job must not find half of a file or of a folder.
        unfinished = f"{change.folder}/{UNFINISHED_PREFIX}{os.urandom(4).hex()}"
        try:
            if change.after.is_folder:
                shutil.copytree(own, unfinished, symlinks=True)
            else:
                shutil.copy2(own, unfinished, follow_symlinks=False)
            _rename(unfinished, change)
        finally:
            remove_tree(unfinished)


def _inherit_group(location: str, folder: os.stat_result) -> None:
    """Do what the kernel would have done, had this been made in a folder with the setgid bit."""
    status = os.lstat(location)
    if folder.st_mode & stat.S_ISGID and status.st_gid in (os.getegid(), folder.st_gid):
        if stat.S_ISDIR(status.st_mode):
            os.chmod(location, status.st_mode | stat.S_ISGID)
            for name in os.listdir(location):
                _inherit_group(f"{location}/{name}", folder)
        os.lchown(location, -1, folder.st_gid)


def _rename(source: str, change: Change) -> None:
    # Another program may have made the path since it was looked at.
    is_replaced = change.before.location and not change.before.is_folder
    if os.path.lexists(change.path) and not is_replaced and not change.after.is_folder:
        raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
    os.rename(source, change.path)  # it replaces no folder but an empty one


def _drop_markers(top: str) -> None:
    for folder, _, names in os.walk(top) if not os.path.islink(top) else ():
        for name in names:
            with suppress(OSError):  # most files are no links
                if os.readlink(f"{folder}/{name}") == REMOVED:
                    os.unlink(f"{folder}/{name}")


def apply_to_layer(layer: Layer, change: Change, lower: Layer) -> None:
    """Move a change into the layer below."""
    if change.appended_at is not None and is_partial(change.after):
        _append(change, lower.open(change.path, os.O_WRONLY | os.O_APPEND))
    elif change.after.location:
        lower.put(layer.tree + change.path, change.path)
    else:
        lower.erase(change.path)


def _append(change: Change, descriptor: int) -> None:
    with open(descriptor, "ab", buffering=0) as target, open(change.after.location, "rb") as source:
        source.seek(change.appended_at or 0)
        size, added = os.fstat(descriptor).st_size, 0
        try:
            while data := source.read(MAX_COPIED_BYTES):
                count = target.write(data)
                added += count
                source.seek(count - len(data), os.SEEK_CUR)
        except OSError:
            # A full disk must not leave half a line, unless another program's lines follow it.
            if os.fstat(descriptor).st_size == size + added:
                target.truncate(size)
            raise
