"""The connection of a replica's manager and its heartbeat to the coordinator, which issues views:
emucoll's own, or torchft's.

This module must not know which network it runs on.
"""

from collections.abc import Callable
from typing import Protocol

from emucoll.errors import DeadlineExceeded, EmucollError
from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.replica import Replica
from emucoll.net.base import Channel, Clock, Network, within
from emucoll.wire.replicas import Asking, Beat, Issued, pack

SILENCE_TIMEOUT_S = 10.0
"""Seconds of silence after which the coordinator counts as gone. While a manager waits, the
coordinator sends it a message every second.
"""


class CoordinatorClient(Protocol):
    """A client of the coordinator. Each process has its own, with its own connections."""

    async def next_view(self, asking: Asking) -> Issued:
        """Ask for the next view and wait for it. Raises an EmucollError when the coordinator has
        gone; the caller then asks again.
        """

    async def send_heartbeats(
        self, clock: Clock, every_s: float, sent: Callable[[], object]
    ) -> None:
        """Send a heartbeat every `every_s` seconds until that fails. `sent` is called after each
        one.
        """

    def disconnect(self) -> None:
        """Close the connections. A call that waits for the coordinator then fails with a closed
        connection.
        """


def make_coordinator_client(network: Network, replica: Replica) -> CoordinatorClient:
    """Return a client for the job's coordinator: emucoll's own, or torchft's lighthouse."""
    if replica.lighthouse:
        # Imported here because it needs h2, which no other coordinator does.
        from emucoll.faulttolerance.lighthouse import LighthouseClient

        return LighthouseClient(network, replica)
    return BuiltinClient(network, replica)


async def run_heartbeats(
    network: Network,
    clock: Clock,
    replica: Replica,
    every_s: float,
    sent: Callable[[], object] = lambda: None,
) -> None:
    """Send the replica's heartbeats to the coordinator, until cancelled. Run this where the
    replica's busy ranks can't delay it. `sent` is called after each heartbeat.
    """
    while True:
        leader = make_coordinator_client(network, replica)
        try:
            await leader.send_heartbeats(clock, every_s, sent)
        except EmucollError:  # the coordinator has gone, but another one may start
            await clock.sleep(every_s)
        finally:
            leader.disconnect()


class BuiltinClient:
    """A client of emucoll's own coordinator (see `CoordinatorClient`)."""

    def __init__(self, network: Network, replica: Replica) -> None:
        """Prepare for a replica, without connecting."""
        self._network = network
        self._replica = replica
        self._reader: MessageReader | None = None

    async def _connect(self) -> Channel:
        replica = self._replica
        channel = await self._network.connect(replica.coordinator, replica.deadline_s)
        self._reader = MessageReader(channel)
        await channel.send(replica.hello)
        return channel

    async def next_view(self, asking: Asking) -> Issued:
        """See CoordinatorClient."""
        if self._reader is None:
            await self._connect()
        reader = self._reader
        assert reader is not None
        await reader.channel.send(pack(asking))
        try:
            while isinstance(
                answer := await within(SILENCE_TIMEOUT_S, reader.receive(Issued, Beat)), Beat
            ):
                pass  # there is no view yet, but the coordinator is alive
        except TimeoutError:
            raise DeadlineExceeded("the coordinator does not answer") from None
        return answer

    async def send_heartbeats(
        self, clock: Clock, every_s: float, sent: Callable[[], object]
    ) -> None:
        """See CoordinatorClient."""
        alive, channel = pack(Beat()), await self._connect()
        while True:
            await channel.send(alive)
            sent()
            await clock.sleep(every_s)

    def disconnect(self) -> None:
        """See CoordinatorClient."""
        if self._reader is not None:
            reader, self._reader = self._reader, None
            reader.channel.close()
