"""Temporary folders that a later check removes if their process was killed.

A process holds a lock on its folder, which the kernel releases however the process ends. Hosts may
share TMPDIR without sharing their locks, so the folder's name says which kernel holds the lock.
"""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.runtime.launch.probe import kernel_id
from emucoll.harness.runtime.processes.signals import postpone_signals


@contextmanager
def scratch_folder(prefix: str) -> Iterator[Path]:
    """Make a temporary folder for the block, and remove the abandoned ones with the same prefix.
    Raises UsageError if there is no room for it.
    """
    prefix += f"{kernel_id()[:13]}-"
    with ExitStack() as stack:
        try:
            for other in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
                _remove_if_abandoned(other)
            with postpone_signals():
                folder = tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True)
                descriptor = stack.enter_context(_opened(Path(folder.name)))
                stack.enter_context(folder)  # so that it is removed before it is unlocked
        except OSError as error:
            raise UsageError(f"cannot make a temporary folder: {error}") from None
        with suppress(OSError):  # on a file system without locks, no other check can get it either
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield Path(folder.name).resolve()


def _remove_if_abandoned(folder: Path) -> None:
    """Remove a folder of this user's, unless a process holds its lock."""
    with suppress(OSError), _opened(folder) as descriptor:
        # An empty folder may be so new that its process has not locked it yet.
        if os.fstat(descriptor).st_uid == os.geteuid() and os.listdir(descriptor):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _opened(folder: Path) -> Iterator[int]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
