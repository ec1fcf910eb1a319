"""Counts what a program does by the line of its source, so that growth can be traced to a line."""

import sys
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from types import CodeType, FrameType

from emucoll.source_files import is_users_file

STARTED_AT: ContextVar[tuple[CodeType, int] | None] = ContextVar("started at", default=None)
"""The line of the user's code that has started the running thread."""
_is_users_file = cache(is_users_file)


@dataclass(slots=True)
class CallSite:
    """One operation, such as the store's `get`, at one place in the source, summed over ranks."""

    code: CodeType
    line: int
    operation: str
    calls: int = 0
    requests: int = 0
    """Requests to the store."""
    connections: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    wait_s: float = 0.0
    """The time until the calls returned."""
    retries: int = 0
    """Calls that came too early or lost a race, so that their number depends on timing: a
    `compare_set` that did not write, a `check` that failed, a timeout, a refused connection.
    """


class CallLog:
    """The call sites of all ranks of one process."""

    def __init__(self) -> None:
        # The hash of a code object is computed from its content at every use, hence its `id`.
        self._sites: dict[tuple[int, int, str], CallSite] = {}

    @property
    def sites(self) -> list[CallSite]:
        """All sites, in the order of their first call."""
        return list(self._sites.values())

    def count(self, operation: str) -> CallSite:
        """Count a call at the line that `users_line` returns."""
        frame = _innermost_users_frame()
        if frame is None:
            code, line = users_line()
            key = id(code), -line, operation
        else:  # the number of a line takes longer to compute than that of an instruction
            key = id(frame.f_code), frame.f_lasti, operation
        site = self._sites.get(key)
        if site is None:
            site = self._sites[key] = CallSite(*users_line(), operation)
        site.calls += 1
        return site


def users_line() -> tuple[CodeType, int]:
    """Return the innermost line of the stack that is neither emucoll's nor Python's own. A thread
    or task without one, such as an idle worker of a pool, has the line that started it.
    """
    frame = _innermost_users_frame()
    if frame is None:
        return STARTED_AT.get() or (users_line.__code__, users_line.__code__.co_firstlineno)
    return frame.f_code, frame.f_lineno


def _innermost_users_frame() -> FrameType | None:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and not _is_users_file(frame.f_code.co_filename):
        frame = frame.f_back
    return frame
