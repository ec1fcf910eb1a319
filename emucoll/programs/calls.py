"""Counts what a program does by the line of its source, so that growth can be traced to a line."""

import sys
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from types import CodeType, FrameType

from emucoll.source_files import is_users_file

STARTED_AT: ContextVar[tuple[CodeType, int] | None] = ContextVar("started at", default=None)
"""The line of the user's code that has started the running thread."""
PROGRAM = "program"
"""The phase in which a rank runs a program, and the `formation` of its spec."""
MAX_HELPER_DEPTH = 4
RETURN = "return"
"""In place of an operation, the moment before a rank returns from the program."""
SLEEP = "sleep"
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
    is_background: bool = False
    """Whether the calls are made by other threads than a rank's main one."""
    retries: int = 0
    """Calls that were made too early or lost a race, so that their number depends on timing: a
    `compare_set` that did not write, a `check` that failed, a timeout, a refused connection.
    """
    phase_name: str = field(init=False)
    """The phase that a rank is in while its main thread waits here."""

    def __post_init__(self) -> None:
        self.phase_name = f"{PROGRAM}.{self.operation}"


class LocalCall(CallSite):
    """A change to a file, or a sleep. It is not counted, but a fault can strike before it."""

    __slots__ = ()


class CallLog:
    """The call sites of all ranks of one process."""

    def __init__(self) -> None:
        # The hash of a code object is computed from its content at every use, hence its `id`.
        self._sites: dict[tuple[int, int, str], CallSite] = {}
        self._sites_of_methods: dict[tuple[int, int], CallSite] = {}
        """The sites at which the user's code calls a method of the store by its name."""

    @property
    def sites(self) -> list[CallSite]:
        """All sites, in the order of their first call."""
        return list(self._sites.values())

    def count_method(self, operation: str, caller: FrameType) -> CallSite:
        """Count a call of a method as `count` does. `caller` is the frame that has called it. If
        that is known from an earlier call, the stack need not be searched.
        """
        key = id(caller.f_code), caller.f_lasti
        site = self._sites_of_methods.get(key)
        if site is not None and site.operation == operation:
            site.calls += 1
            return site
        site = self.count(operation, is_method=True)
        if site.code is caller.f_code and operation in site.code.co_names:
            self._sites_of_methods[key] = site
        return site

    def count(self, operation: str, is_method: bool = False) -> CallSite:
        """Count a call at the line that `users_line` returns. The call of a method counts for the
        function that names it, as in `retry(store.get, key)`, and not for the helper that calls it.
        """
        frame = innermost_users_frame()
        if is_method and frame is not None and operation not in frame.f_code.co_names:
            frame = _caller_that_names(operation, frame) or frame
        if frame is None:
            code, line = users_line()
            # The line is negated so that it cannot collide with an instruction's offset below.
            key = id(code), -line, operation
        else:  # the number of a line takes longer to compute than that of an instruction
            key = id(frame.f_code), frame.f_lasti, operation
        site = self._sites.get(key)
        if site is None:
            place = users_line() if frame is None else (frame.f_code, frame.f_lineno)
            site = self._sites[key] = CallSite(*place, operation)
        site.calls += 1
        return site


def _caller_that_names(name: str, frame: FrameType) -> FrameType | None:
    caller = frame
    for _ in range(MAX_HELPER_DEPTH):
        if caller.f_back is None:
            break
        caller = caller.f_back
        if name in caller.f_code.co_names and _is_users_file(caller.f_code.co_filename):
            return caller
    return None


def users_line() -> tuple[CodeType, int]:
    """Return the innermost line of the stack that is neither emucoll's nor Python's own. A thread
    or task without one, such as an idle worker of a pool, has the line that started it.
    """
    frame = innermost_users_frame()
    if frame is None:
        return STARTED_AT.get() or (users_line.__code__, users_line.__code__.co_firstlineno)
    return frame.f_code, frame.f_lineno


def innermost_users_frame() -> FrameType | None:
    """Return the innermost frame of the stack that is neither emucoll's nor Python's own."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and not _is_users_file(frame.f_code.co_filename):
        frame = frame.f_back
    return frame
