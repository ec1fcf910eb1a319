"""Finds what a layer has changed, and moves that into the layer below."""

import os
import shutil
import stat
from collections.abc import Iterator
from typing import NamedTuple

from emucoll.harness.runtime.layer.copying import MAX_COPIED_BYTES, is_partial
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.names import is_hidden
from emucoll.harness.runtime.layer.view import Entry


class Change(NamedTuple):
    """A file or a whole folder that a layer has added, replaced, removed or appended to."""

    path: str
    before: Entry
    after: Entry

    @property
    def is_hidden(self) -> bool:
        """True for a file of emucoll's own."""
        return is_hidden(self.path)


def find_changes(layer: Layer) -> list[Change]:
    """Return how a layer differs from what is below it now."""
    changes, folders = [], ["/"]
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
                changes.append(Change(after.path, before, after))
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


def _has_only_grown(change: Change) -> bool:
    _, before, after = change
    if not (stat.S_ISREG(before.mode) and stat.S_ISREG(after.mode)):
        return False
    size = os.path.getsize(before.location)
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


def earlier_files(layer: Layer, change: Change) -> Iterator[tuple[str, bool]]:
    """Yield each file that a change has overwritten or removed, and whether it is still there."""
    if not _has_only_grown(change):
        for file in layer.before.files(change.before):
            if not is_hidden(file.path):
                yield file.path, bool(layer.now.at(file.path).location)


def move_changes(layer: Layer, lower: Layer) -> None:
    """Move all changes into the layer below."""
    changes = find_changes(layer)
    for change in changes:
        _fetch_renamed(layer, change)
    for change in changes:
        if change.after.location:
            lower.put(layer.tree + change.path, change.path)
        else:
            lower.erase(change.path)


def _fetch_renamed(layer: Layer, change: Change) -> None:
    """Give the layer the files of the lower one that it has renamed, since their old names go."""
    for file in list(layer.now.files(change.after)):
        if file.location.startswith(layer.before.trees[:-1]):
            own = layer.tree + file.path
            os.unlink(own)
            try:
                os.link(file.location, own)
            except OSError:  # a file system without hard links
                shutil.copy2(file.location, own)
