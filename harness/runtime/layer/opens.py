"""Learns from inotify which files any process uses, including native code."""

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from emucoll.harness.runtime.layer.mounts import call_libc

OPENED = 0x20
READ = 0x01 | 0x10
"""A read, or the end of a descriptor that was only for reading, as that of a mapping is."""
_ONLY_ONCE = 1 << 31
_EVENT = struct.Struct("iIII")
"""The watch, the kind of event, and two fields that only the events of folders use."""


@contextmanager
def watching_opens() -> Iterator[int | None]:
    """Yield a descriptor for `watch_opens`, or None if the user has too many of them."""
    try:
        descriptor = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        yield None
        return
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def watch_opens(descriptor: int, path: str, events: int = OPENED) -> int:
    """Watch a file, and return the number of that watch. Raises OSError."""
    return call_libc("inotify_add_watch", descriptor, os.fsencode(path), events | _ONLY_ONCE)


def triggered_watches(descriptor: int) -> set[int]:
    """Return the numbers of the watches whose files have been used."""
    watches: set[int] = set()
    with suppress(BlockingIOError):
        while True:
            events = _EVENT.iter_unpack(os.read(descriptor, 1024 * _EVENT.size))
            watches.update(watch for watch, kind, _, _ in events if kind & (OPENED | READ))
    return watches
