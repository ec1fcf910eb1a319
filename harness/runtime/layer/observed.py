"""A layer that announces its changes, so that a search can put a crash between any two."""

import os
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from emucoll.harness.runtime.layer.layer import CHANGING_FLAGS, Layer

WRITE, HALF_WRITE = "write", "half-write"
"""The operations on an open file, which its layer does not see. The second is the rest of a write
whose first half is on the disk.
"""
Observer = Callable[..., AbstractContextManager[None]]
"""Gets the name of an operation and its absolute paths, and encloses that operation."""


class ObservedLayer(Layer):
    """See `Layer` for the methods."""

    def __init__(
        self, observer: Observer, folder: str, below: str | None, direct: re.Pattern[str]
    ) -> None:
        super().__init__(folder, below, direct)
        self._observer = observer

    def _change(self, operation: str, *paths: str) -> AbstractContextManager[None]:
        absolute = [os.path.abspath(path) for path in paths]
        if any(self.now.is_direct(path) or self.now.is_cache_work(path) for path in absolute):
            return nullcontext()
        return self._observer(operation, *absolute)

    def open(self, path: str, flags: int, mode: int = 0o777, is_replaced: bool = False) -> int:
        """Open a file."""
        with self._change("open", path) if flags & CHANGING_FLAGS else nullcontext():
            return super().open(path, flags, mode, is_replaced)

    def mkdir(self, path: str, mode: int = 0o777) -> None:
        """Make a folder."""
        with self._change("mkdir", path):
            super().mkdir(path, mode)

    def symlink(self, target: str, path: str) -> None:
        """Make a link."""
        with self._change("link", path):
            super().symlink(target, path)

    def remove(self, path: str, is_folder: bool = False) -> None:
        """Remove a file, or an empty folder."""
        with self._change("remove", path):
            super().remove(path, is_folder)

    def rename(self, old: str, new: str, keeps_old: bool = False) -> None:
        """Rename a file or a folder, or make a hard link."""
        with self._change("link" if keeps_old else "rename", old, new):
            super().rename(old, new, keeps_old)
