"""Recognizes the errors that code may get in a layer, but not from a real folder."""

import errno
import os
import re
from collections.abc import Iterable
from contextlib import suppress

from emucoll.harness.results.state import STATE_VARIABLE
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE, nearest_folder
from emucoll.harness.runtime.layer.view import Confinement

OVERLAY_ADVICE = f"To let your code change a folder directly, name it in {DIRECT_VARIABLE}."
FULL = f"It writes into the state directory, whose disk is full. {STATE_VARIABLE} moves that."
FULL_DISK_MARK = "full-disk"
"""A file in each layer's folder. It is empty unless another run has cleared a full disk."""
_READ_ONLY, _FOREIGN = os.strerror(errno.EROFS), os.strerror(errno.EOVERFLOW)
_DENIED = os.strerror(errno.EACCES)
"""This is how Landlock refuses a write."""
_LIMITS = {
    _DENIED: "",
    _READ_ONLY: "It shows a large renamed file only for reading.",
    _FOREIGN: "It cannot change a file of another owner or group, nor anything below such a "
    "folder unless the script or an argument names the place.",
    os.strerror(errno.EXDEV): "It cannot rename an earlier folder, or move a file to another one.",
    os.strerror(errno.EBUSY): "Its own top folder cannot be renamed or removed.",
    os.strerror(errno.ELOOP): "It lacks what an automounter has added since, so run this again.",
    "hardlink different from source": "git cannot link files in it, so clone with --no-hardlinks.",
    os.strerror(errno.ENOSPC): FULL,
    os.strerror(errno.EDQUOT): FULL,
    "emucoll does not copy": "It takes no copy of a large file.",
}
_ERROR_BY_SPELLING = {
    # Go has the words of glibc in lower case. Rust, Node.js and musl also have words of their own.
    **{error.lower(): error for error in _LIMITS},
    "read-only filesystem or storage medium": _READ_ONLY,
    "readonlyfilesystem": _READ_ONLY,
    "value too large for data type": _FOREIGN,
    "cross-device link": os.strerror(errno.EXDEV),
    "resource busy": os.strerror(errno.EBUSY),
    "too many symbolic links": os.strerror(errno.ELOOP),
}
_ANY_LIMIT = re.compile("|".join(map(re.escape, _ERROR_BY_SPELLING)))
"""Matches a line that was put into lower case."""
_QUOTED_PATH = r"(?<=['\"\u2018])[^'\"\u2019:,]*/(?:(?!: )[^'\"\u2019])*(?=['\"\u2019]|$)"
"""Quotes with a colon and a blank in them hold a whole message, as in a structured log."""
_PATH = re.compile(rf"{_QUOTED_PATH}|[^\s'\"\u2018]*/[^\s'\":,]*")
_FULL_BYTES = 1 << 16
"""A file system refuses writes a few blocks before it has none left."""


def lines_with_limits(text: str) -> list[str]:
    """Return the lines of a message or of output that `explain_limit` may have to explain."""
    return [line for line in text.splitlines() if _ANY_LIMIT.search(line.lower())]


def explain_limit(lines: Iterable[str], confinement: Confinement, has_failed: bool) -> str | None:
    """Return why the outcome may differ from that of a real job. Unless the code has failed, only a
    refused write counts, because programs get around the other errors.
    """
    for line in lines:
        error = _ERROR_BY_SPELLING[_ANY_LIMIT.findall(line.lower())[0]]
        possible_cause = f'The error "{error}" may come from the layer that guards your files.'
        # A message may begin with its program's path, and names a source before its target.
        paths = _PATH.findall(re.sub(r"^\S+: ", "", line)) or ["."]
        if error == _DENIED:
            if confinement.writable and (sentence := explain_read_only(paths[-1:], confinement)):
                return f"A write was refused. {sentence}"
            continue
        if error in (_READ_ONLY, _FOREIGN):
            if not confinement.has_namespace:
                continue
            if error == _READ_ONLY and confinement.why_read_only(os.path.realpath(paths[-1])) == "":
                continue  # a real job cannot write there either
            if sentence := explain_read_only(paths[::-1], confinement):
                return f"A write was refused. {sentence}"
            folder = nearest_folder(paths[-1])
            return f"A write in {folder} was refused. {possible_cause} {_LIMITS[error]}"
        if has_failed:
            return f"{possible_cause} {_LIMITS[error]}"
    return None


def explain_read_only(paths: Iterable[str], confinement: Confinement) -> str | None:
    """Return a sentence about the first path where only the confinement prevents writing."""
    for path in paths:
        folder, reason = nearest_folder(path), confinement.why_read_only(os.path.realpath(path))
        if reason and os.access(folder, os.W_OK):
            return f"To guard your files, {folder} is read-only for native code, because {reason}."
    return None


def find_full_disk(layer_folder: str) -> str | None:
    """Return a sentence if a layer has run out of room, which a program need not say."""
    # Another run sets the mark before it makes room, so the disk has to be looked at first.
    with suppress(OSError):
        if is_disk_full(layer_folder) or os.path.getsize(f"{layer_folder}/{FULL_DISK_MARK}"):
            return f"Your code's changes to files did not fit into their private layer. {FULL}"
    return None


def is_disk_full(folder: str) -> bool:
    """Return whether the disk of a folder has no room left at present."""
    with suppress(OSError):
        disk = os.statvfs(folder)
        return disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < _FULL_BYTES
    return False
