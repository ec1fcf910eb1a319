"""Lets a test see what ranks have done, although each has its own copy of the test's modules."""

import sys


def shared[T](name: str, value: T) -> T:
    """Return the value that was first given under this name, in whichever copy of a module."""
    values: dict[str, T] = vars(sys).setdefault("shared_among_ranks", {})
    return values.setdefault(name, value)
