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


def total(works: Iterable[Work]) -> Work:
    """Return the sum of each count over those `works` that have it."""
    kept = list(works)
    sums = {}
    for name in Work.__struct_fields__:
        counts = [count for work in kept if (count := getattr(work, name)) is not None]
        sums[name] = sum(counts) if counts else None
    return Work(**sums)
