"""Removes a run's temporary files. The coordinator and its fork servers all do so, because any of
them may be killed.
"""

import os
import posix
import shutil
from contextlib import suppress


def remove_temporary_files(folder: str) -> None:
    """Remove the run's folder, and the shared memory that is named after it."""
    shutil.rmtree(folder, ignore_errors=True)
    # In a server, the functions of `os` would act on the private layer.
    with suppress(OSError):  # a container may have no such folder
        for name in posix.listdir("/dev/shm"):
            if name.startswith(f"{os.path.basename(folder)}-"):
                with suppress(FileNotFoundError):  # another process was quicker
                    posix.unlink(f"/dev/shm/{name}")
