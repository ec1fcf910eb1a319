"""Makes each change to a file a call of its rank, before which a fault can strike."""

import posix
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from emucoll.harness.runtime.layer.layer import TooLarge
from emucoll.harness.runtime.layer.names import shorten
from emucoll.harness.runtime.layer.observed import HALF_WRITE, WRITE
from emucoll.harness.runtime.private_files.callers import is_within
from emucoll.programs.calls import LocalCall, users_line
from emucoll.programs.green import current_thread, handle_signal
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.usage import calling_line

_FIRST_WRITES = 8
"""Of the later writes to an open file, only the 16th, the 32nd and so on are points. A checkpoint
has thousands, between which a crash leaves the same kind of damage.
"""


@contextmanager
def change_to_file(has_crash_points: bool, operation: str, *paths: str) -> Iterator[None]:
    """Enclose a change to a file, before which a fault can strike."""
    process, on_end = CURRENT.get(), None
    if process is not None and has_crash_points:
        process.shared.usage.changes_files = True
        if operation == "rename" and _is_temporary(paths[0]) and not _is_temporary(paths[1]):
            process.shared.usage.moves_from_temporary.add(calling_line())
        # These two packages hold locks that all ranks share, so a rank must not stop within them.
        if current_thread() and not (is_within("logging") or is_within("importlib")):
            on_end = process.observe_call(LocalCall(*users_line(), operation), *map(shorten, paths))
            handle_signal(process)
    try:
        yield
    except TooLarge as error:
        if process is None:
            raise
        raise NotEmulated("this change to a large file", str(error.strerror)) from None
    except OSError as error:
        if on_end is not None:
            on_end(error)
        raise
    if on_end is not None:
        on_end(None)


def _is_temporary(path: str) -> bool:
    return path.startswith(f"{tempfile.gettempdir()}/") and shorten(path) == path


class Writer:
    """Takes the place of the method `write` of a file, below Python's buffers."""

    def __init__(self, descriptor: int, path: str, owner: EmulatedProcess) -> None:
        self._descriptor, self._path, self._owner = descriptor, path, owner
        self._writes = 0

    def __call__(self, data: Any) -> int:
        """Write all of it, and return its length."""
        content = bytes(memoryview(data))
        if self._owner.is_dead:  # Python has freed a file whose buffer went with its process
            return len(content)
        self._writes += 1
        is_point = self._writes <= _FIRST_WRITES or self._writes.bit_count() == 1
        if not is_point or CURRENT.get() is not self._owner:
            return posix.write(self._descriptor, content)
        middle = len(content) // 2
        with change_to_file(True, WRITE, self._path):
            written = posix.write(self._descriptor, content[: middle or None])
        if middle:
            # Other writers cannot get between the halves, since only a crash strikes here.
            with change_to_file(True, HALF_WRITE, self._path):
                written += posix.write(self._descriptor, content[written:])
        return written
