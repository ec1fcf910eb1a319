"""The work of a role (ranks, root, store or controller), as counts that can be summed over
processes. Nothing is measured here.
"""

from collections.abc import Iterable

import msgspec


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one role, summed over all its processes. A key is None if it was not counted, for
    example inside a real server.
    """

    messages: int | None = None
    """The number of messages that were sent."""
    bytes: int | None = None
    """The size of these messages, without TCP and IP headers."""
    connections: int | None = None
    """Ranks count the connections that they tried to open, and a store counts those that it
    accepted. A root counts the sum of its outgoing and incoming connections.
    """
    retries: int | None = None
    """The number of times that a connection attempt or a handshake had to be repeated."""
    requests: int | None = None
    """The number of store requests that the ranks sent, or that the store handled."""
    syscalls: int | None = None
    """The number of system calls on sockets and epoll."""
    cpu_s: float | None = None
    """The user and system CPU time. Charged time is not included."""
    peak_rss_bytes: int | None = None
    """The sum of the peak resident memory of the processes. A shared page counts once for each
    process.
    """
    idle_rss_bytes: int | None = None
    """For ranks, the part of `peak_rss_bytes` that was in use before the first rank started."""


def sum_work(works: Iterable[Work]) -> Work:
    """Add up the work of several processes, field by field. A field that none has stays None."""
    parts = list(works)
    fields = Work.__struct_fields__
    return Work(**{name: sum_known(getattr(part, name) for part in parts) for name in fields})


def sum_known(values: Iterable[int | None]) -> int | None:
    """Return the sum of the values that are not None, or None if all are."""
    known = [value for value in values if value is not None]
    return sum(known) if known else None
