"""Makes all folders but a few read-only for a thread and its descendants, with Landlock.

That needs neither root nor a namespace, so it also works in an ordinary container. It cannot be
undone, and it does not cover the mode, the owner and the times of a file.
"""

import ctypes
import errno
import os
import posix
import stat
import struct
from collections.abc import Iterable
from contextlib import suppress

from emucoll.harness.runtime.layer.mounts import call_libc

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
"""The system calls, which have these numbers on all architectures."""
_ASK_VERSION = _PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_WRITE_FILE, _TRUNCATE = 1 << 1, 1 << 14
_CHANGE_FOLDER = 0b11_1111_1111_0000
"""The rights to remove, to make and to move entries of any type."""


def _rights_to_change() -> int:
    """Return the rights that this kernel can withhold. Raises OSError."""
    version = call_libc("syscall", _CREATE_RULESET, None, ctypes.c_size_t(0), _ASK_VERSION)
    if version < 2:  # it refuses every move to another folder, which a layer depends on
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    return _WRITE_FILE | _CHANGE_FOLDER | (_TRUNCATE if version >= 3 else 0)


def has_landlock() -> bool:
    """Return whether the kernel has it, and no filter of system calls is in the way."""
    try:
        return bool(_rights_to_change())
    except OSError:
        return False


def restrict_writes(writable: Iterable[str]) -> None:
    """Allow changes only at and below these paths, and to the standard streams. Raises OSError."""
    rights = _rights_to_change()
    attributes = struct.pack("Q", rights)
    ruleset = call_libc("syscall", _CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0)
    try:
        for path in (*writable, "/dev/stdout", "/dev/stderr"):
            with suppress(OSError):  # it does not exist, or is a pipe, which needs no rule
                _allow(ruleset, path, rights)
        call_libc("prctl", _PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        call_libc("syscall", _RESTRICT_SELF, ruleset, 0)
    finally:
        posix.close(ruleset)


def _allow(ruleset: int, path: str, rights: int) -> None:
    descriptor = posix.open(path, os.O_PATH)
    try:
        if not stat.S_ISDIR(posix.fstat(descriptor).st_mode):
            rights &= ~_CHANGE_FOLDER
        rule = struct.pack("=Qi", rights, descriptor)
        call_libc("syscall", _ADD_RULE, ruleset, _PATH_BENEATH, rule, 0)
    finally:
        posix.close(descriptor)
