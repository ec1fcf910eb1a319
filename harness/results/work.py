"""The work of a role (ranks, root, store or controller), as counts that can be summed over
processes. Nothing is measured here.
"""

from collections.abc import Iterable

import msgspec


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """The work that one role did, summed over its processes. None means: not counted."""

    messages: int | None = None
    bytes: int | None = None
    connections: int | None = None
    retries: int | None = None
    requests: int | None = None
    syscalls: int | None = None
    cpu_s: float | None = None
    peak_rss_bytes: int | None = None
    """The largest resident memory, in bytes."""
    idle_rss_bytes: int | None = None
    """The part of `peak_rss_bytes` that was resident before the first rank started."""


def sum_work(works: Iterable[Work]) -> Work:
    """Add up the work of several processes, field by field. A field that none has stays None."""
    parts = list(works)
    fields = Work.__struct_fields__
    return Work(**{name: sum_known(getattr(part, name) for part in parts) for name in fields})


def sum_known(values: Iterable[int | None]) -> int | None:
    """Return the sum of the values that are not None, or None if all are."""
    known = [value for value in values if value is not None]
    return sum(known) if known else None
