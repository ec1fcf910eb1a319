"""Watches the real files that a layer has replaced or renamed where no overlay is mounted.

Native code still finds them under their old names. This module must not call the replaced functions
of `os`.
"""

import stat
from contextlib import suppress

from emucoll.harness.runtime.layer.journal import Journal, Record
from emucoll.harness.runtime.layer.mounts import REAL_MOUNT
from emucoll.harness.runtime.layer.opens import triggered_watches, watch_opens
from emucoll.harness.runtime.layer.view import Entry, View, visible_path


class ExposedFiles:
    """The exposed files of one layer. A path beneath an overlay is ignored by all methods."""

    def __init__(self, view: View, journal: Journal) -> None:
        self._view, self._journal = view, journal
        self._outdated: list[str] = []

    def _is_exposed(self, location: str) -> bool:
        path = location.removeprefix(REAL_MOUNT)
        return visible_path(path) == path and not self._view.is_mounted(path)

    def note_outdated(self, entry: Entry) -> None:
        """Note a file that is being changed in the layer."""
        is_real_file = entry.is_real and stat.S_ISREG(entry.mode)
        if is_real_file and self._is_exposed(entry.path):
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
