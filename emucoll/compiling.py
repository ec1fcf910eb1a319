"""What commands need to know about compiling, without importing `emucoll.machine_code`: whether a
small job may do without it, and how its start is announced.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

ALWAYS_VARIABLE = "EMUCOLL_ALWAYS_COMPILE"
"""If it is 1, even a small job waits for machine code, so that its CPU time and its memory do not
depend on the cache.
"""
NOTICE = "Compiling code for this machine. It takes a few seconds, and is kept for later commands."
_listeners: list[Callable[[], object]] = []


def is_always_wanted() -> bool:
    """Return whether even a small job is to wait for machine code."""
    return os.environ.get(ALWAYS_VARIABLE) == "1"


@contextmanager
def notifying(listener: Callable[[], object]) -> Iterator[None]:
    """Call `listener` whenever the `with` block begins to wait for the compiler."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def announce() -> None:
    """Tell the innermost listener that this process, or one that works for it, has begun to wait
    for the compiler.
    """
    if _listeners:
        _listeners[-1]()
