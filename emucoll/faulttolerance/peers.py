"""The ranks of one position in all replicas of a view, as one of them reaches the others: a ring
for gradients, and connections on which a state is handed over.

A rank that finds a neighbour gone, or gives up itself, closes all its connections of this view. The
rank before it in the ring notices that at once, since it never receives anything else on that
connection, and does the same. So all ranks learn of it within moments, whatever they wait for. A
view's ring is formed only once.

This module must not know which network it runs on, nor what the numbers mean.
"""

import asyncio
import hashlib
from collections.abc import Coroutine
from typing import Any

from emucoll.errors import ConnectionClosed, DeadlineExceeded, EmucollError
from emucoll.faulttolerance.allreduce import reduce_in_ring
from emucoll.faulttolerance.epoch_listener import EpochListener, hello_for
from emucoll.faulttolerance.gradients import Numbers
from emucoll.net.base import Channel, begin_drive, drive, within
from emucoll.rank import Rank
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.replicas import Joining, Plan


class Peers:
    """The neighbours of one rank, over all views in turn."""

    __slots__ = (
        "_epoch",
        "_is_lost",
        "_limit_s",
        "_magic",
        "_next",
        "_prev",
        "_rank",
        "_replicas",
        "_ring_listener",
        "_ring_magic",
        "_state_channel",
        "_state_listener",
        "_state_magic",
    )

    def __init__(self, rank: Rank, magic: bytes, limit_s: float, handshake_s: float) -> None:
        """Listen for the neighbours of `rank`. `magic` is the job's. A wait for a neighbour fails
        after `limit_s`; a peer that has not sent its hello is dropped after `handshake_s`.
        """
        self._rank = rank
        self._magic = magic
        self._limit_s = limit_s
        self._ring_magic, self._state_magic = magic_of(magic, b"ring"), magic_of(magic, b"state")
        network, drop_reasons = rank.network, rank.trace.dropped
        self._ring_listener = EpochListener(
            network.listen(), self._ring_magic, drop_reasons, handshake_s
        )
        self._state_listener = EpochListener(
            network.listen(), self._state_magic, drop_reasons, handshake_s
        )
        self._epoch = 0
        self._replicas: tuple[int, ...] = ()
        self._is_lost = False
        """True when the present view is over for this rank."""
        self._next: Channel | None = None
        self._prev: Channel | None = None
        self._state_channel: Channel | None = None
        """The connection on which a state is being handed over."""

    def join_message(self) -> Joining:
        """Return the message with which the rank introduces itself to its manager."""
        ring, state = self._ring_listener.address, self._state_listener.address
        return Joining(self._magic, self._rank.rank, pack_address(ring), pack_address(state))

    # -- the present view

    async def enter(self, plan: Plan) -> None:
        """Form the view's ring, unless the rank is already in it. Raises an EmucollError if that
        fails, or if the ring has been lost since.
        """
        if (plan.epoch, plan.replicas) != (self._epoch, self._replicas):
            self._begin(plan.epoch, plan.replicas)
            if len(plan.replicas) > 1:
                after = plan.replicas[(plan.index + 1) % len(plan.replicas)]
                with self._rank.span("reconfigure", peer=after):
                    await self._form_ring(plan)
        if self._is_lost:
            raise ConnectionClosed(f"the ring of view {plan.epoch} was lost")

    def skip(self, epoch: int) -> None:
        """Take no part in the view `epoch`, and turn away peers that wait for this rank there."""
        self._begin(epoch, ())
        self.leave()

    def _begin(self, epoch: int, replicas: tuple[int, ...]) -> None:
        self._close_all()
        self._ring_listener.begin(epoch)
        self._state_listener.begin(epoch)
        self._epoch, self._replicas, self._is_lost = epoch, replicas, False

    def leave(self) -> None:
        """Leave a view that has failed, so that no peer waits for this rank, nor this rank for a
        peer.
        """
        self._is_lost = True
        self._ring_listener.end(self._epoch)
        self._state_listener.end(self._epoch)
        self._close_all()

    def _close_all(self) -> None:
        channels = self._next, self._prev, self._state_channel
        self._next = self._prev = self._state_channel = None
        for channel in channels:
            if channel is not None:
                channel.close()

    async def _form_ring(self, plan: Plan) -> None:
        """Connect to the next rank, watch that connection in the background, and accept the
        connection of the previous rank.
        """
        self._next = await self._connect(plan.next, self._ring_magic)
        begin_drive(self._leave_when_lost(self._next), _report_bug)
        self._prev = await self._with_timeout(self._ring_listener.accept(plan.epoch))

    async def _leave_when_lost(self, after: Channel) -> None:
        """Leave the view when the next rank's connection ends. Nothing is ever sent against the
        ring's direction, so only the end of the connection can end this wait.
        """
        try:
            await after.recv(1)
        except EmucollError:
            pass
        # If this rank closed the connection itself, it may already be in a later view.
        if after is self._next:
            self.leave()

    # -- the work of a view

    async def fetch_state(self, source: bytes, size_bytes: int) -> bytes:
        """Return the state of another rank, which listens at `source`."""
        with self._rank.span("heal"):
            self._state_channel = channel = await self._connect(source, self._state_magic)
            try:
                return await self._with_timeout(_receive(channel, size_bytes))
            finally:
                self._state_channel = None
                channel.close()

    async def send_state(self, state: bytes, receivers: int) -> None:
        """Send the state to `receivers` ranks, one after another."""
        for _ in range(receivers):
            with self._rank.span("heal"):
                channel = await self._with_timeout(self._state_listener.accept(self._epoch))
                self._state_channel = channel
                try:
                    await self._with_timeout(_send_and_flush(channel, state))
                finally:
                    self._state_channel = None
                    channel.close()

    async def reduce(self, numbers: Numbers, index: int) -> Numbers:
        """Return the sum of all members' numbers. `index` is this rank's place among the
        members.
        """
        if len(self._replicas) == 1:
            return numbers
        if self._next is None or self._prev is None:
            raise ConnectionClosed(f"the ring of view {self._epoch} was lost")
        reducing = reduce_in_ring(numbers, index, len(self._replicas), self._next, self._prev)
        resumption = self._rank.trace.resumption(self._rank.phase)
        return await self._with_timeout(drive(reducing, resumption))

    # -- one peer

    async def _connect(self, address: bytes, magic: int) -> Channel:
        """Connect to a peer, in a single try: a peer that refuses has died since the view was
        issued.
        """
        epoch = self._epoch
        channel = await self._rank.network.connect(unpack_address(address), self._limit_s)
        try:
            # `leave` may have run during the connect, when it could not close this channel yet.
            if self._is_lost:
                raise ConnectionClosed(f"view {epoch} was abandoned in the meantime")
            await channel.send(hello_for(magic, epoch))
        except BaseException:
            channel.close()
            raise
        return channel

    async def _with_timeout[T](self, waiting: Coroutine[Any, Any, T]) -> T:
        try:
            return await within(self._limit_s, waiting)
        except TimeoutError:
            raise DeadlineExceeded(f"a peer did not answer within {self._limit_s:g} s") from None


def magic_of(magic: bytes, what: bytes) -> int:
    """Return the magic number of a job's connections of one kind, "ring" or "state", for epoch
    0.
    """
    return int.from_bytes(hashlib.blake2b(magic + what, digest_size=8).digest(), "little")


async def _receive(channel: Channel, size_bytes: int) -> bytes:
    return await channel.recv(size_bytes)


async def _send_and_flush(channel: Channel, data: bytes) -> None:
    await channel.send(data)
    await channel.flush()


def _report_bug(error: BaseException) -> None:
    """Report an error that ended the watch on a neighbour. Only a bug of emucoll can cause one."""
    what = {"message": "monitoring the connection to a neighbour failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(what)
