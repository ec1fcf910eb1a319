"""Creates files that exist only in memory."""

import ctypes
import os

_MFD_CLOEXEC = 1
_library = ctypes.CDLL(None, use_errno=True)


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file. Raises OSError.

    conda's Python is built for an old C library, and therefore lacks `os.memfd_create`.
    """
    descriptor: int = _library.memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
