"""Marks the places at which the user's code runs outside of a run, so that the harness can keep it
from changing their files.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

enclose: Callable[[bool], AbstractContextManager[object]] = nullcontext
"""The harness replaces this in each of its processes."""


def importing_users_code() -> AbstractContextManager[object]:
    """Return the context of an import."""
    return enclose(False)


def dry_running_users_code() -> AbstractContextManager[object]:
    """Return the context of a dry run, whose changes count only if a simulation replays it."""
    return enclose(True)
