"""The ranks of one replica, as their manager sees them. They act in turns: first every rank sends
a message, then every rank gets a reply.

A replica needs all of its ranks. If one is lost, or sends a message out of turn, the whole replica
ends. This module must not know what a step is.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import cast

from emucoll.errors import ConnectionClosed, EmucollError, RemoteProtocolError
from emucoll.net.base import Channel
from emucoll.wire.address import ADDRESS_BYTES, unpack_address
from emucoll.wire.replicas import Joining, Ready, Table, Vote


class ReplicaRanks:
    """A manager's connections to its ranks. It receives one message from every rank, then answers
    all of them.
    """

    def __init__(self, ranks: int, now: Callable[[], float], on_loss: Callable[[], None]) -> None:
        """Wait for `ranks` ranks. `on_loss` is called when one of them is lost, so that the manager
        stops waiting for anything else.
        """
        self._now = now
        self._on_loss = on_loss
        self._ranks: list[Channel | None] = [None] * ranks
        self._rings = bytearray(ADDRESS_BYTES * ranks)
        self._states = bytearray(ADDRESS_BYTES * ranks)
        self._messages: list[Ready | Vote | None] = [None] * ranks
        self._missing = ranks
        """The number of ranks that have not sent the awaited message."""
        self._awaited: type[Ready | Vote] | None = Ready
        """The kind of message that all ranks are to send; None: they are to send nothing."""
        self._first_received_s = 0.0
        """When the first rank sent it."""
        self._all_received: asyncio.Future[None] | None = None
        self._loss: EmucollError | None = None

    def join(self, joining: Joining, channel: Channel) -> None:
        """Add a rank that has connected. Raises RemoteProtocolError if the replica has no place for
        it.
        """
        position = joining.position
        if position >= len(self._ranks):
            raise RemoteProtocolError(f"no rank has position {position} of {len(self._ranks)}")
        if self._ranks[position] is not None:
            raise RemoteProtocolError(f"the rank at position {position} has already joined")
        for address in (joining.ring, joining.state):
            unpack_address(address)  # raises here, before any neighbour uses a bad address
        self._ranks[position] = channel
        at = slice(ADDRESS_BYTES * position, ADDRESS_BYTES * (position + 1))
        self._rings[at], self._states[at] = joining.ring, joining.state

    def on_message(self, position: int, message: Ready | Vote) -> None:
        """Take a message from a rank. Raises RemoteProtocolError if the rank was not asked for
        it.
        """
        if type(message) is not self._awaited or self._messages[position] is not None:
            raise RemoteProtocolError(f"it sent an unexpected {type(message).__name__}")
        if self._missing == len(self._messages):
            self._first_received_s = self._now()
        self._messages[position] = message
        self._missing -= 1
        if not self._missing:
            self._wake_manager()

    def mark_lost(self, position: int, error: EmucollError) -> None:
        """Note that a rank is gone, or has broken the protocol."""
        if self._loss is None:
            self._loss = ConnectionClosed(f"its rank {position} was lost: {error}")
            self._wake_manager()
            self._on_loss()

    def _wake_manager(self) -> None:
        if self._all_received is not None and not self._all_received.done():
            self._all_received.set_result(None)

    def raise_if_lost(self) -> None:
        """Raise ConnectionClosed if a rank was lost."""
        if self._loss is not None:
            raise self._loss

    async def receive_all[Message: (Ready, Vote)](
        self, kind: type[Message]
    ) -> tuple[list[Message], float]:
        """Wait until every rank has sent a message of this kind. Return the messages by position,
        and the time at which the first one arrived.
        """
        assert kind is self._awaited, "ranks send what they were asked for"
        if self._missing and self._loss is None:
            self._all_received = asyncio.get_running_loop().create_future()
            await self._all_received
        self.raise_if_lost()
        messages = cast("list[Message]", self._messages)
        self._messages, self._missing, self._awaited = [None] * len(messages), len(messages), None
        return messages, self._first_received_s

    def send_all(self, messages: Iterable[bytes], then: type[Ready | Vote] | None) -> None:
        """Send each rank its message, by position. `then` is the kind of message that the ranks are
        to send next, if any.
        """
        self.raise_if_lost()
        self._awaited = then
        for channel, message in zip(self._ranks, messages, strict=True):
            assert channel is not None, "all have joined"
            channel.send(message)

    def address_table(self) -> Table:
        """Return where all ranks listen. Raises RemoteProtocolError before all have joined."""
        if None in self._ranks:
            raise RemoteProtocolError("not all of its ranks have joined")
        return Table(bytes(self._rings), bytes(self._states))
