"""Looks after the real files that a layer has replaced or renamed where no overlay is mounted.

Native code still finds them under their old names. This module must not call the replaced functions
of `os`.
"""

import os
import posix
import stat
from contextlib import suppress

from emucoll.harness.runtime.layer.checkpoints import stamp_of
from emucoll.harness.runtime.layer.copying import copy_whole, make_folders
from emucoll.harness.runtime.layer.journal import Journal, Record
from emucoll.harness.runtime.layer.mounts import REAL_MOUNT
from emucoll.harness.runtime.layer.names import has_log_name
from emucoll.harness.runtime.layer.opens import triggered_watches, watch_opens
from emucoll.harness.runtime.layer.view import REAL, Entry, View, visible_path


def state_of(path: str) -> tuple[int, int]:
    """Return the size and the time of a real file, or the number of a real folder's entries."""
    with suppress(OSError):
        entry = (real := View((REAL,))).at(path)
        if entry.is_folder:
            return len(real.names(entry)), 0
    return stamp_of(path) or (0, 0)


class ExposedFiles:
    """The exposed files of one layer. A path beneath an overlay is ignored by all methods."""

    def __init__(self, view: View, journal: Journal) -> None:
        self._view, self._journal = view, journal
        self._outdated: list[str] = []

    def _is_exposed(self, location: str) -> bool:
        path = location.removeprefix(REAL_MOUNT)
        return visible_path(path) == path and not self._view.is_mounted(path)

    def save_original(self, location: str, scratch: str) -> None:
        """Copy a file that the layer has under a new name. The old name is then free, so native
        code may write there, and would destroy the only copy. `scratch` is an unused name.
        """
        originals = self._view.confinement.originals
        if not originals or self._view.confinement.has_namespace or not self._is_exposed(location):
            return
        copy = originals + location
        if not posix.access(copy, os.F_OK) and stat.S_ISREG(posix.lstat(location).st_mode):
            make_folders(os.path.dirname(copy))
            copy_whole(location, scratch)
            posix.rename(scratch, copy)

    def note_use(self, entry: Entry) -> None:
        """Remember the state of a path that the script lists, or gives to another program. That may
        move a file from there into the layer, where it would be discarded.
        """
        is_guarded = self._view.confinement.has_namespace or self._view.is_direct(entry.path)
        if entry.is_real and not (is_guarded or self._view.is_cache_work(entry.path)):
            self._journal.note(Record("exposed", entry.path, 0, *state_of(entry.path)))

    def note_outdated(self, entry: Entry) -> None:
        """Note a file that is being changed in the layer. People open a log to follow their job."""
        is_real_file = entry.is_real and stat.S_ISREG(entry.mode)
        if is_real_file and self._is_exposed(entry.path) and not has_log_name(entry.path):
            self._outdated.append(entry.path)

    def watch_outdated(self) -> None:
        """Call this at the end of a change, which itself may have to read the real file."""
        opens, paths, self._outdated = self._view.confinement.opens, self._outdated, []
        if opens is not None:
            for path in paths:
                with suppress(OSError):
                    self._journal.note(Record("outdated", path, size=watch_opens(opens, path)))

    def note_reopening(self, entry: Entry) -> None:
        """Python reads such a file too: under its new name, or in a process that repeats others."""
        if self._view.confinement.opens is None or not self._is_exposed(entry.location):
            return
        if entry.is_elsewhere or entry.path in self._view.earlier:
            self._journal.note(Record("reopen", entry.location.removeprefix(REAL_MOUNT)))

    def opened_while_outdated(self) -> list[str]:
        """Return the files that native code has opened in place of the layer's versions."""
        if (opens := self._view.confinement.opens) is None:
            return []
        watches, records = triggered_watches(opens), self._journal.records()
        opened = {r.path for r in records if r.kind == "outdated" and r.size in watches}
        return sorted(opened - {record.path for record in records if record.kind == "reopen"})
