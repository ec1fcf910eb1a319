"""NCCL's split of a communicator: some of its ranks form a ring of their own, with the help of the
connections that they already have.

Source: bootstrapSplit and commGetSplitInfo, NCCL 2.27. An AllGather of (color, key), 8 bytes per
rank, over the parent communicator gives every rank the members of its new communicator. Each rank
then sends the address of its new ring listener to the rank before it, in a point-to-point message
over the parent, and connects to the rank after it.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from emucoll.formation.base import accept_bootstrap, connect_bootstrap
from emucoll.net.base import Address, Channel
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address
from emucoll.wire.nccl import CONNECT_INFO_BYTES, LENGTH_BYTES, frame, unpack_length

SPLIT_TAG = 1 << 29
"""The tag of a split's messages (NCCL's BOOTSTRAP_TAG_COMMSPLIT)."""
SPLIT_INFO_BYTES = 8
"""The length of a rank's color and key, an i32 each."""


class ParentConnections(Protocol):
    """A rank's point-to-point connections in the parent communicator. `emucoll.p2p.PointToPoint`
    provides them; it is built on this package, and so is not imported here.
    """

    async def connect(self, address: Address, tag: int) -> Channel:
        """Open a connection to the rank that listens at `address`, for a message with this tag."""

    async def accept(self, sender: int, tag: int) -> Channel:
        """Return the connection that rank `sender` opened with this tag."""


def split_magic(parent: int, child: int) -> int:
    """Return the magic of the `child`-th communicator that is split from one with the magic
    `parent`; no other communicator has the same.
    """
    return (parent * 0x9E3779B97F4A7C15 + child + 1) % 2**64


async def form_split(
    rank: Rank,
    job: Job,
    members: Sequence[int],
    parent: ParentConnections,
    addresses: Callable[[int], Address],
) -> Ring:
    """Connect `rank` to its neighbours in the ring of `members` and return its connections.

    `members` has the ranks' numbers in the parent communicator, in their new order. `parent` is
    this rank's point-to-point connections there, and `addresses` maps a parent's rank to its
    listener's address. `job` is the new communicator's.
    """
    r, n = rank.rank, job.nranks
    before, after = (r - 1) % n, (r + 1) % n
    with rank.span("bootstrap.create"):
        listener = rank.network.listen()
    # Every rank sends before it receives. The send does not wait for the peer to accept, so the
    # ring cannot deadlock.
    with rank.span("bootstrap.send", peer=before):
        channel = await parent.connect(addresses(members[before]), SPLIT_TAG)
        info = pack_address(listener.address).ljust(CONNECT_INFO_BYTES, b"\0")
        await channel.send(frame(info))
        await channel.flush()
        channel.close()
    with rank.span("bootstrap.recv", peer=after):
        channel = await parent.accept(members[after], SPLIT_TAG)
        length = unpack_length(await channel.recv(LENGTH_BYTES), CONNECT_INFO_BYTES)
        successor = unpack_address((await channel.recv(length))[:ADDRESS_BYTES])
        channel.close()
    with rank.span("bootstrap.connect", peer=after):
        next_channel = await connect_bootstrap(rank, successor, job)
    with rank.span("bootstrap.accept", peer=before):
        prev_channel = await accept_bootstrap(rank, listener, job)
    return Ring(next_channel, prev_channel, listener)
