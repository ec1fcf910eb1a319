"""Measures for how long the main thread holds the exclusive locks of `fcntl.flock` and `lockf`.

A lock also ends when its file is closed or dropped, which happens in C. So whenever the script has
spent some time, the kernel is asked which of its locks are still held.
"""

import fcntl
import os
import posix
import sys
import threading
from collections.abc import Callable
from typing import Any

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.script.messages import FileLock
from emucoll.harness.runtime.script.rank.file_calls import path_of_descriptor
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import Replacements, current_stack, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.meter import METER, is_scripts
from emucoll.harness.runtime.script.rank.pauses import PAUSES, is_in_while_loop


class Locks:
    """The one instance is `LOCKS`."""

    def __init__(self) -> None:
        self.held_s: dict[FileLock, float] = {}
        """The script's own time under each lock, without its wait for it."""
        self._by_descriptor: dict[int, FileLock] = {}

    def watching(self, lock: Callable[..., None]) -> Callable[..., None]:
        """Return a stand-in for `flock` or `lockf`."""

        @transparent
        def lock_and_note(file: Any, operation: int, /, *extent: int) -> None:
            lock(file, operation, *extent)
            is_main = threading.current_thread() is threading.main_thread()
            if LINK.is_rank and is_main and is_scripts(sys._getframe()):
                self._note(file if isinstance(file, int) else file.fileno(), operation, extent)

        return BuiltinStandIn(lock, lock_and_note)

    def _note(self, descriptor: int, operation: int, extent: tuple[int, ...]) -> None:
        self._by_descriptor.pop(descriptor, None)
        path, stack = path_of_descriptor(descriptor), current_stack()
        if path is None or not operation & fcntl.LOCK_EX:
            return
        # A rank that tries only once does not wait for its turn. `filelock` tries in a loop.
        if operation & fcntl.LOCK_NB and not is_in_while_loop(stack):
            return
        lock = FileLock(stack, path, extent, is_local=FILES.place_of(path) != "shared")
        self.held_s.setdefault(lock, 0.0)
        self._by_descriptor[descriptor] = lock

    def charge(self, seconds: float) -> None:
        """Add time that the script has just spent to the locks that it holds."""
        for descriptor, lock in list(self._by_descriptor.items()):
            if _is_locked(descriptor):
                self.held_s[lock] += seconds
            else:
                self._by_descriptor.pop(descriptor, None)


LOCKS = Locks()


def _is_locked(descriptor: int) -> bool:
    """Ask the kernel. A signal handler calls this, so it goes around the layer."""
    try:
        details = posix.open(f"/proc/self/fdinfo/{descriptor}", os.O_RDONLY)
    except OSError:
        return False
    try:
        return b"\nlock:" in posix.read(details, 4096)
    finally:
        posix.close(details)


def install(replacements: Replacements) -> None:
    """Replace the functions that lock a file."""
    for name in ("flock", "lockf"):
        replacements.set(fcntl, name, LOCKS.watching(getattr(fcntl, name)))
    METER.on_script_time = PAUSES.on_pause = LOCKS.charge
