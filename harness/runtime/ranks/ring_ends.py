"""Finds out where the connections that a formation returns really lead.

An AllGather does not show this: there may be none, it may stop after a few steps, and a large one
is computed without the connections. Nothing is sent here, so no count and no simulated time
changes. Over sockets, two ends belong together if they have the same addresses, swapped.
"""

import errno
from collections.abc import Iterator, Sequence
from itertools import pairwise

from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.rpc.messages import RingEnd, RingSide
from emucoll.net.tcp_channel import TcpChannel
from emucoll.rank import Ring
from emucoll.sim.channel import VirtualChannel

_KINDS = (TcpChannel, VirtualChannel)


def unwrap[ChannelT: (TcpChannel, VirtualChannel)](
    channel: object, kind: type[ChannelT]
) -> ChannelT | None:
    """Return a connection, or the only one among the attributes of the user's wrapper around it."""
    if isinstance(channel, kind):
        return channel
    names = (*getattr(channel, "__dict__", ()), *getattr(channel, "__slots__", ()))
    values = (getattr(channel, name, None) for name in names)
    inner = [value for value in values if isinstance(value, kind)]
    return inner[0] if len(inner) == 1 else None


def is_checkable(ring: Ring) -> bool:
    """Return whether emucoll can see where both connections of a ring lead."""
    for channel in (ring.next, ring.prev):
        is_plain = isinstance(channel, _KINDS)
        if not (is_plain or unwrap(channel, TcpChannel) or unwrap(channel, VirtualChannel)):
            return False
    return True


def opening_line(channel: TcpChannel | VirtualChannel) -> str | None:
    """Return the line of the user's code that has opened this end, as `file:line`."""
    if channel.opened_at is None:
        return None
    file, number = channel.opened_at
    return f"{short_path(file)}:{number}"


def unmatched_ends(rings: Sequence[Ring | None], first: int) -> list[RingEnd]:
    """Return the ends of a worker's `rings` that do not match a neighbour's in the same worker. If
    all is well, these are the two that lead to other workers. `first` is the first rank's number.
    """
    unmatched: list[RingEnd] = []
    for rank, (before, after) in enumerate(pairwise([None, *rings, None]), start=first):
        sending = None if before is None else unwrap(before.next, TcpChannel)
        receiving = None if after is None else unwrap(after.prev, TcpChannel)
        if sending is None or receiving is None or not sending.leads_to(receiving):
            unmatched += _describe(rank - 1, "next", sending)
            unmatched += _describe(rank, "prev", receiving)
    return unmatched


def _describe(rank: int, side: RingSide, channel: TcpChannel | None) -> Iterator[RingEnd]:
    if channel is None:
        return
    try:
        own, far = channel.own_address(), channel.peer_address()
    except OSError as error:
        if error.errno == errno.EBADF:  # otherwise the peer is lost, which is another failure
            yield RingEnd(rank, side, "", "", opening_line(channel))
        return
    # Without the scope of an IPv6 address, which differs between hosts.
    own_text, far_text = f"{own.host}:{own.port}", f"{far.host}:{far.port}"
    yield RingEnd(rank, side, own_text, far_text, opening_line(channel))
