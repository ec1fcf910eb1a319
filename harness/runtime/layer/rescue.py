"""Saves what a real job would still have, after unconfined native code has changed real files.

A script that makes a backup before it saves has that backup only in its layer, which is discarded.
"""

import glob
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress

from emucoll.harness.runtime.layer.checkpoints import stamp_of
from emucoll.harness.runtime.layer.exposed import state_of
from emucoll.harness.runtime.layer.journal import Record
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.view import REMOVED, TREE_NAME, moved_from, visible_path

ORIGINALS = "originals"
"""The folder of a command in which its layers keep the real files that they have renamed."""


def _layers_in(folder: str) -> list[Layer]:
    patterns = (f"{glob.escape(folder)}{'/*' * depth}/{TREE_NAME}" for depth in (1, 2, 3))
    trees = (tree for pattern in patterns for tree in glob.glob(pattern))
    return [Layer(os.path.dirname(tree)) for tree in sorted(trees, key=os.path.getctime)]


def _files_in(top: str) -> list[str]:
    return [f"{folder}/{name}" for folder, _, names in os.walk(top) for name in names]


def lost_originals(folder: str) -> list[str]:
    """Return the real files that have changed since a layer of this command renamed them."""
    top = f"{folder}/{ORIGINALS}"
    copies = {copy.removeprefix(top): copy for copy in _files_in(top)}
    return [path for path, copy in copies.items() if stamp_of(path) != stamp_of(copy)]


def harmed_paths(folder: str) -> list[str]:
    """Return the real files that a command's layers have renamed or given to other programs, and
    that have changed since. A folder counts if it has lost entries.
    """
    harmed = lost_originals(folder)
    for record in _records_in(folder):
        if record.kind == "exposed" and record.path not in ("/tmp", tempfile.gettempdir()):
            size, mtime_ns = state_of(record.path)
            if size < record.size or mtime_ns != record.mtime_ns:
                harmed.append(record.path)
    return harmed


def may_have_lost_files(folder: str) -> bool:
    """Return whether a file has changed that a killed command had used."""
    is_unconfined = os.path.isdir(f"{folder}/{ORIGINALS}")
    reads = (record for record in _records_in(folder) if record.kind == "read" and record.mtime_ns)
    has_changed = any(stamp_of(read.path) != (read.size, read.mtime_ns) for read in reads)
    return (is_unconfined and has_changed) or bool(harmed_paths(folder))


def _records_in(folder: str) -> Iterator[Record]:
    for layer in _layers_in(folder):
        with suppress(OSError):  # a search keeps a state of the files without a journal
            yield from layer.journal.records()


def rescue(folder: str, root: str) -> tuple[dict[str, str], str | None]:
    """Save the files of a command's layers. The content of a renamed real file gets its new name
    if that is free. Return these names by the old ones, and the new folder in `root` below which
    all other files are at their absolute paths, if there are any.
    """
    lost, restored = lost_originals(folder), {}
    files: dict[str, str] = {}
    # The earliest layer has started from the unharmed files, so its versions count.
    for layer in _layers_in(folder):
        for location in _files_in(layer.tree):
            path = visible_path(location)
            if not os.path.islink(location):
                if os.path.isfile(location):  # and no marker of the kernel's
                    files.setdefault(path, location)
            elif (old := moved_from(os.readlink(location))) in lost and not os.path.lexists(path):
                with suppress(OSError):
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    shutil.move(f"{folder}/{ORIGINALS}{old}", path)
                    restored[old] = path
                    os.unlink(location)  # the rename is now real, and no change of the layer's
                    if os.readlink(layer.tree + old) == REMOVED:
                        os.unlink(layer.tree + old)
    originals = {f"{path}.before": f"{folder}/{ORIGINALS}{path}" for path in lost_originals(folder)}
    if not (files or originals):
        return restored, None
    rescued = tempfile.mkdtemp(prefix="rescued-", dir=root)
    for path, location in (originals | files).items():
        with suppress(FileExistsError, NotADirectoryError):  # layers may disagree about a name
            os.makedirs(rescued + os.path.dirname(path), exist_ok=True)
            try:
                os.link(location, rescued + path)  # this works even if the disk is nearly full
            except OSError:
                shutil.copy2(location, rescued + path)
    for location in originals.values():
        os.unlink(location)
    return restored, rescued
