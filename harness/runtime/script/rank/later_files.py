"""Hides from a rank that has started late the files that the others have made further on.

It would otherwise resume from a checkpoint that they are just writing, for example. A file appears
when the rank has passed a collective before which another rank had created it. If the script runs
again, the files of its earlier attempts are hidden from all ranks, until one of them writes them.
"""

import os
from contextlib import suppress

from emucoll.harness.runtime.script.messages import Leftover, NewFile
from emucoll.harness.runtime.script.rank.frames import NotEmulated

_MAX_MISSES = 10_000
"""A rank that looks for hidden files more often is taken to wait for one, without sleeping."""


class _LaterFiles:
    """All paths are absolute."""

    def __init__(self) -> None:
        self._first: dict[str, NewFile] = {}
        """The first change of each path that is still ahead."""
        self._changes: list[NewFile] = []
        self._own: set[str] = set()
        self._misses = 0
        self.leftovers: dict[str, Leftover] = {}
        self.passed = 0
        """The `answered_at` of the latest reply."""

    def expect(self, changes: list[NewFile]) -> None:
        """Hide these changes, which other ranks have made before this one started."""
        self._changes = changes
        self._first = {c.path: c for c in reversed(changes) if c.path not in self._own}

    def advance(self, answered_at: int) -> None:
        """Show the changes that were made before a collective or a message."""
        self.passed = max(self.passed, answered_at)
        if any(change.made_after < self.passed for change in self._changes):
            self.expect([change for change in self._changes if change.made_after >= self.passed])

    def hides(self, path: str) -> bool:
        """Return whether a file, or a folder that it is in, does not exist yet."""
        while (self._first or self.leftovers) and path != os.sep:
            if (leftover := self.leftover(path)) and leftover.is_created:
                return True
            if path in self._first and self._first[path].is_created:
                self._misses += 1
                if self._misses > _MAX_MISSES:
                    self.expect([])
                return True
            path = os.path.dirname(path)
        return False

    def leftover(self, path: str) -> NewFile | None:
        """Return an earlier attempt's change, unless this attempt has written the path since."""
        if leftover := self.leftovers.get(path):
            with suppress(OSError):
                if os.lstat(path).st_ctime_ns == leftover.ctime_ns:
                    return leftover.change
        return None

    def former_content(self, path: str) -> bytes | None:
        """Return what a small file holds until another rank overwrites it. Raises NotEmulated if an
        earlier attempt has overwritten a large one.
        """
        if (leftover := self.leftover(path)) is None:
            return self._first[path].former_content if path in self._first else None
        if leftover.former_content is None and not leftover.is_created:
            raise NotEmulated(
                f"The script reads {path}, which its first run has overwritten. Restore that file, "
                "and give --real-ranks the ranks with which the script ran again."
            )
        return leftover.former_content

    def claim(self, path: str) -> None:
        """Show a path that this rank is creating itself, and the folders above it."""
        if self._first and path.endswith(".lock"):
            # Whoever gets a lock sees what the others have done under it, as in a cache.
            folder = os.path.dirname(path).partition(f"{os.sep}.locks")[0] + os.sep
            self.expect([change for change in self._changes if not change.path.startswith(folder)])
        while self._first and path != os.sep:
            self._own.add(path)
            self._first.pop(path, None)
            path = os.path.dirname(path)


LATER = _LaterFiles()
