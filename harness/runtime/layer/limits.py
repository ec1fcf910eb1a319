"""Recognizes the errors that native code may get from an overlay, but not from a real folder."""

import errno
import os
import re
from contextlib import suppress

from emucoll.harness.results.state import STATE_VARIABLE
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE

OVERLAY_ADVICE = f"To let native code change a folder directly, name it in {DIRECT_VARIABLE}."
_FULL = f"It writes into the state directory, whose disk is full. {STATE_VARIABLE} moves that."
_LIMITS = {
    os.strerror(errno.EOVERFLOW): "It cannot change a file of another owner or group.",
    os.strerror(errno.EXDEV): "It cannot rename an earlier folder, or move a file to another one.",
    os.strerror(errno.EBUSY): "Its own top folder cannot be renamed or removed.",
    os.strerror(errno.EROFS): "It shows a large renamed file only for reading.",
    os.strerror(errno.ENOSPC): _FULL,
    os.strerror(errno.EDQUOT): _FULL,
}
_ANY_LIMIT = re.compile("|".join(map(re.escape, _LIMITS)))
_FULL_BYTES = 1 << 16
"""A file system refuses writes a few blocks before it has none left."""


def find_overlay_limit(text: str) -> str | None:
    """Return why the failure with this message or output need not be the fault of the code."""
    if (found := _ANY_LIMIT.search(text)) is None:
        return None
    limit = _LIMITS[found[0]]
    return f'The error "{found[0]}" may come from the overlay that guards your files. {limit}'


def find_full_disk(layer_folder: str) -> str | None:
    """Return the same if a layer has no room left, which a program need not say when it fails."""
    with suppress(OSError):
        disk = os.statvfs(layer_folder)
        if disk.f_bavail * disk.f_frsize < _FULL_BYTES:
            return f"The failure may come from the overlay that guards your files. {_FULL}"
    return None
