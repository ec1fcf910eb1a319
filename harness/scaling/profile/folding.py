"""Shortens sampled Python stacks to the part that a reader wants to see.

Where ranks run a user's code, a stack begins at the user's function, and each call into emucoll is
one frame. Elsewhere it begins at emucoll's algorithm or server. A frame is `function (file:line)`.
Files of emucoll begin with `emucoll/`, those of Python's library are relative to that, and all
others have an absolute path until they are folded.
"""

import os
from collections.abc import Sequence
from functools import cache
from typing import Literal, NamedTuple

from emucoll.harness.results.analysis.call_tree import FRAME
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.estimate.recording.source_lines import import_path
from emucoll.source_files import is_users_file

OUTSIDE_USERS_CODE = "outside your code (emucoll)"
"""The one frame of all stacks without a user's function."""
OUTSIDE_ALGORITHMS = "event loop and harness (emucoll)"
"""The one frame of all stacks without an algorithm or server."""
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_ALGORITHM_FOLDERS = tuple(
    f"emucoll/{name}" for name in ("formation/", "collectives/", "plans/", "servers/", "engine/")
)
_PATCHES = "emucoll/programs/patching.py"
"""Its wrappers have the same names for all calls, so the next frame names a call better."""
_DEPENDENCIES = frozenset(
    {"greenlet", "llvmlite", "msgspec", "numba", "numpy", "psutil", "uvloop", "zmq"}
)
"""The packages that a worker calls by itself. They are the user's only below the user's code."""


class _Frame(NamedTuple):
    owner: Literal["emucoll", "user", "library"]
    """`library` is Python's own, or one of _DEPENDENCIES."""
    function: str
    file: str
    line: str

    @property
    def label(self) -> str:
        """The frame as it is shown, with its file as it is imported."""
        if not self.file:
            return self.function
        return f"{self.function} ({import_path(self.file)}:{self.line})"


@cache
def shorten_own_file(frame: str) -> str:
    """Return a frame that has a full path, with a relative one if it is emucoll's or Python's."""
    parts = FRAME.fullmatch(frame)
    if parts is None or is_users_file(parts["file"]):
        return frame
    file = parts["file"]
    file = file.removeprefix(_STANDARD_LIBRARY) if "site-packages" not in file else file
    return f"{parts['name']} ({short_path(file)}:{parts['line']})"


@cache
def _parse(frame: str) -> _Frame:
    parts = FRAME.fullmatch(frame)
    if parts is None:
        return _Frame("library", frame, "", "")
    function, file, line = parts["name"], parts["file"], parts["line"]
    if file.startswith("emucoll/"):
        return _Frame("emucoll", function, file, line)
    is_users = os.path.isabs(file) and import_path(file).partition(os.sep)[0] not in _DEPENDENCIES
    return _Frame("user" if is_users else "library", function, file, line)


def _from_users_function(stack: Sequence[str]) -> list[_Frame]:
    """Return the frames from the outermost one of the user's on; empty if there is none."""
    frames = list(map(_parse, stack))
    # The script that has started the process is a file of the user's, too, if it uses emucoll.api.
    own = [index for index, frame in enumerate(frames) if frame.owner == "emucoll"]
    for index in range(own[0] if own else 0, len(frames)):
        if frames[index].owner == "user":
            return frames[index:]
    return []


def fold_to_users_code(stack: Sequence[str]) -> tuple[str, ...]:
    """Return the stack from the user's function on. A call into emucoll is one frame, down to where
    emucoll calls the user's code again.
    """
    folded, is_in_emucoll = [], False
    for frame in _from_users_function(stack):
        if frame.owner == "user" or (frame.owner == "library" and not is_in_emucoll):
            folded.append(frame.label)
            is_in_emucoll = False
        elif not is_in_emucoll and frame.file != _PATCHES:
            folded.append(f"{frame.function} (emucoll)")
            is_in_emucoll = True
    return tuple(folded) or (OUTSIDE_USERS_CODE,)


def fold_to_algorithm(stack: Sequence[str]) -> tuple[str, ...]:
    """Return the stack from the outermost function of an algorithm or server on."""
    frames = list(map(_parse, stack))
    for index, frame in enumerate(frames):
        if frame.file.startswith(_ALGORITHM_FOLDERS):
            return tuple(frame.label for frame in frames[index:])
    return (OUTSIDE_ALGORITHMS,)


def keep_whole(stack: Sequence[str]) -> tuple[str, ...]:
    """Return all frames of the stack."""
    return tuple(_parse(frame).label for frame in stack)


def computing_line(stack: Sequence[str]) -> str | None:
    """Return the user's line, as `file:line`, that computes by itself or through a library. None if
    the stack's time is emucoll's, or asyncio's for connections and streams.
    """
    for frame in reversed(_from_users_function(stack)):
        if frame.file.startswith("asyncio/"):
            return None
        if frame.owner != "library":
            return f"{short_path(frame.file)}:{frame.line}" if frame.owner == "user" else None
    return None
