"""Reads pickles of plain data. Nothing that a pickle names is imported or called."""

import io
import pickle
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.nccl_logs.archives import DAMAGED
from emucoll.harness.spec.user_text import quoted

PICKLE_BEGINNINGS = tuple(pickle.PROTO + bytes((protocol,)) for protocol in range(2, 6))
PICKLE_BEGINNINGS += (b"(dp0\n", b"}q\0")  # of a dict in the protocols 0 and 1
_MAX_MEMORY_PER_BYTE, _SPARE_BYTES = 64, 256 << 20
"""Decoding may take this many bytes of memory for each byte of the file, plus a fixed amount."""


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        """Refuse every class or function that a pickle names, since loading one could run code."""
        raise UsageError(
            f"the pickle refers to {quoted(f'{module}.{name}')}, although a dump contains only "
            "plain data. It was refused, and no code was run"
        )


@contextmanager
def memory_bounded_by(size: int) -> Iterator[None]:
    """Lower the process's limit of address space within the block, so that it fails with
    MemoryError if it takes far more than decoding `size` bytes can need. One wrong index in a
    pickle can ask for gigabytes.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    # The first field of statm is the current size of the address space, in pages.
    pages = int(Path("/proc/self/statm").read_bytes().split()[0])
    bound = pages * resource.getpagesize() + _MAX_MEMORY_PER_BYTE * size + _SPARE_BYTES
    if soft == resource.RLIM_INFINITY or bound < soft:
        resource.setrlimit(resource.RLIMIT_AS, (bound, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def load_plain(data: bytes) -> object:
    """Return a pickle's content. Raises UsageError if it is broken, or names a class or
    function.
    """
    try:
        return _PlainUnpickler(io.BytesIO(data)).load()
    except UsageError:
        raise
    except Exception as error:  # a broken pickle can raise nearly any exception
        raise UsageError(f"{DAMAGED} pickle ({str(error) or type(error).__name__})") from None
