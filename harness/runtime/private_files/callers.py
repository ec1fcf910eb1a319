"""Tells whether the running call is made for the user's code or for emucoll."""

import sys
from collections.abc import Iterator
from functools import cache
from types import FrameType

from emucoll.loading import is_named_by_user
from emucoll.programs.process import CURRENT
from emucoll.source_files import is_own_file

_PASSING_ON = (
    "emucoll.programs.patching",
    *(f"emucoll.harness.runtime.layer.{name}" for name in ("interception", "observed")),
    *(f"{__package__}.{name}" for name in ("callers", "calls", "crash_points")),
)
"""The modules of emucoll that only stand between a caller and the layer."""
_CALLING_BACK = ("asyncio.events", "weakref")
"""These call a function such as `os.remove` long after the user's code has given it to them."""
_is_own_file = cache(is_own_file)


def _frames() -> Iterator[tuple[FrameType, str]]:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        if name not in _PASSING_ON:
            yield frame, name
        frame = frame.f_back


def _is_emucoll(frame: FrameType, name: str) -> bool:
    return str(frame.f_globals.get("__package__") or name).partition(".")[0] == "emucoll"


def is_users_call() -> bool:
    """Return whether the nearest caller that is no library is the user's code. So is that of a
    thread in which emucoll has no frame.
    """
    if CURRENT.get() is not None:
        return True
    for frame, name in _frames():
        if _is_emucoll(frame, name):
            return False
        if (
            name in _CALLING_BACK
            or _is_own_file(frame.f_code.co_filename)
            or is_named_by_user(name)
        ):
            return True
    return True


def users_frame() -> FrameType | None:
    """Return the frame of the user's own code that has led to this call. A call of emucoll or of a
    library's import has none.
    """
    for frame, name in _frames():
        if _is_emucoll(frame, name) or name.startswith("importlib."):
            break
        if _is_own_file(frame.f_code.co_filename):
            return frame
    return None


def is_within(package: str) -> bool:
    """Return whether a module of this package is among the callers."""
    return any(name.partition(".")[0] == package for _, name in _frames())
