"""NCCL's bootstrap point-to-point messages, and the barrier among a host's ranks that is built on
them.

As in NCCL, every message has a TCP connection of its own, which its sender's rank and a tag
identify. AllGathers that keep their connections open them in the same way. The
source is bootstrapSend, bootstrapRecv and bootstrapIntraNodeBarrier in NCCL 2.23 to 2.31: first the
12-byte hello, then a framed pair (sender's rank, tag) of i32, then the payload. NCCL 2.22 and
before send the rank and the tag in a frame each. A peer that is ahead may connect before this rank
waits for it: its connection is kept until then.

This module must not know which network it runs on.
"""

import struct
from collections.abc import Callable, Sequence

from emucoll.errors import RemoteProtocolError
from emucoll.formation.base import accept_bootstrap, connect_bootstrap
from emucoll.net.base import Address, Channel, Listener, within
from emucoll.rank import Job, Rank
from emucoll.wire.nccl import LENGTH_BYTES, frame, unpack_length

_SENDER_AND_TAG = struct.Struct("<ii")
_NUMBER = struct.Struct("<i")
ALLGATHER_TAG = 1 << 30
"""The lowest tag of an AllGather's messages (NCCL's BOOTSTRAP_TAG_ALLGATHER), out of the range that
barriers use.
"""
_KEPT_TAG = ALLGATHER_TAG - 1
"""The tag of a connection that two ranks keep for all their messages, in both directions."""
_TAGS_PER_CALL = 64
"""The number of tags reserved for each AllGather, one for each of its rounds."""
OPENING_BYTES = LENGTH_BYTES + _SENDER_AND_TAG.size
"""The number of bytes that follow the hello on every connection: the frame with the sender's rank
and the tag.
"""


def opening_frames(tagged_apart: bool) -> tuple[int, ...]:
    """Return the bytes of each frame that follows the hello on a connection."""
    return (LENGTH_BYTES + _NUMBER.size,) * 2 if tagged_apart else (OPENING_BYTES,)


class PointToPoint:
    """One rank's side of all its point-to-point connections."""

    def __init__(
        self, rank: Rank, job: Job, listener: Listener, tagged_apart: bool = False
    ) -> None:
        """`listener` is where peers connect to this rank. If `tagged_apart` is true, the sender's
        rank and the tag are sent in separate frames, as by NCCL 2.22 and before.
        """
        self._tagged_apart = tagged_apart
        self._rank = rank
        self._number = rank.rank  # a copy: `rank.rank` changes while the rank is in a group
        self._job = job
        self._listener = listener
        self._early: dict[tuple[int, int], Channel] = {}

    async def connect(self, address: Address, tag: int) -> Channel:
        """Open a connection to the rank that listens at `address`, for a message with this tag."""
        channel = await connect_bootstrap(self._rank, address, self._job)
        if self._tagged_apart:
            for number in (self._number, tag):
                await channel.send(frame(_NUMBER.pack(number)))
        else:
            await channel.send(frame(_SENDER_AND_TAG.pack(self._number, tag)))
        return channel

    async def accept(self, sender: int, tag: int) -> Channel:
        """Return the connection that rank `sender` opened with this tag, as soon as it is there.
        Connections that identify themselves wrongly or not in time are closed and noted in the
        trace.
        """
        while (channel := self._early.pop((sender, tag), None)) is None:
            channel = await accept_bootstrap(self._rank, self._listener, self._job)
            try:
                key = await within(self._job.handshake_s, self._read_sender(channel))
            except TimeoutError:
                reason = f"silent for {self._job.handshake_s:g} s before it identified the sender"
            except RemoteProtocolError as error:
                reason = str(error)
            else:
                # The awaited connection is stored too, and the loop's condition takes it out.
                if key not in self._early:
                    self._early[key] = channel
                    continue
                reason = f"rank {key[0]} connected with tag {key[1]} a second time"
            self._rank.trace.dropped.append(reason)
            channel.close()
        return channel

    def close(self) -> None:
        """Close the connections that peers opened and this rank never waited for."""
        for channel in self._early.values():
            channel.close()
        self._early.clear()

    async def _read_sender(self, channel: Channel) -> tuple[int, int]:
        """Return the sender's rank and the tag with which a peer opened its connection."""
        if self._tagged_apart:
            (sender,) = await _recv_framed(channel, _NUMBER, "a sender's rank")
            (tag,) = await _recv_framed(channel, _NUMBER, "a tag")
            return sender, tag
        sender, tag = await _recv_framed(channel, _SENDER_AND_TAG, "a sender's rank and tag")
        return sender, tag


async def _recv_framed(channel: Channel, layout: struct.Struct, what: str) -> tuple[int, ...]:
    """Receive a frame and return the numbers in it. Raises RemoteProtocolError if its length is not
    that of `layout`; `what` describes the expected content.
    """
    length = unpack_length(await channel.recv(LENGTH_BYTES), layout.size)
    if length != layout.size:
        raise RemoteProtocolError(f"received {length} bytes instead of {what}")
    return layout.unpack(await channel.recv(length))


async def barrier(
    rank: Rank,
    p2p: PointToPoint,
    members: Sequence[int],
    addresses: Callable[[int], Address],
    tag: int | None = None,
) -> None:
    """Return once all ranks of `members` have called this function.

    The barrier works by dissemination: in round k each rank sends 4 bytes to the member 2^k places
    after it and receives 4 bytes from the member 2^k places before it, for ceil(log2 members)
    rounds. `addresses` maps a rank to the address of its listener. `tag` defaults to the first
    member's rank.
    """
    me, count = members.index(rank.rank), len(members)
    tag = members[0] if tag is None else tag
    distance = 1
    # One tag is enough for all rounds, because a rank has a different source in each.
    while distance < count:
        to, source = members[(me + distance) % count], members[(me - distance) % count]
        rank.peer = to
        channel = await p2p.connect(addresses(to), tag)
        await channel.send(frame(bytes(4)))
        await channel.flush()
        channel.close()
        rank.peer = source
        channel = await p2p.accept(source, tag)
        length = unpack_length(await channel.recv(LENGTH_BYTES), 4)
        await channel.recv(length)
        channel.close()
        distance *= 2


async def connect_peers(
    rank: Rank, p2p: PointToPoint, peers: Sequence[int], addresses: Callable[[int], Address]
) -> dict[int, Channel]:
    """Return one connection to each of `peers`, which are ascending and must all do the same.

    The higher rank of a pair connects. That needs no `accept` on the other side, so no rank waits
    for one that waits for it.
    """
    channels = {}
    for peer in peers:
        rank.peer = peer
        if peer < rank.rank:
            channels[peer] = await p2p.connect(addresses(peer), _KEPT_TAG)
        else:
            channels[peer] = await p2p.accept(peer, _KEPT_TAG)
    return channels


class RingPeers:
    """Connections of one rank to the peers of a schedule, which are named by their offset from the
    rank (implements `emucoll.collectives.driver.Peers`). The peers' addresses must be known.
    """

    def __init__(
        self,
        rank: int,
        nranks: int,
        p2p: PointToPoint,
        addresses: Callable[[int], Address],
        call: int = 0,
        outgoing: Callable[[Channel], Channel] | None = None,
    ) -> None:
        """`p2p` is the rank's own, and `addresses` maps a rank to the address of its listener.
        `call` numbers the communicator's collectives, so that their connections are not confused.
        `outgoing`, if given, wraps every connection that this rank opens; it serves to inject
        faults.
        """
        self._outgoing = outgoing
        self._rank = rank
        self._n = nranks
        self._p2p = p2p
        self._addresses = addresses
        self._tag = ALLGATHER_TAG + call * _TAGS_PER_CALL

    async def connect(self, line: int, tag: int) -> Channel:
        """Open a connection to rank + line."""
        address = self._addresses((self._rank + line) % self._n)
        channel = await self._p2p.connect(address, self._tag + tag)
        return channel if self._outgoing is None else self._outgoing(channel)

    async def accept(self, line: int, tag: int) -> Channel:
        """Return the connection that rank + line opened with this tag."""
        return await self._p2p.accept((self._rank + line) % self._n, self._tag + tag)
