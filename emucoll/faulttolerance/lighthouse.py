"""torchft's own coordinator, the lighthouse, as a replica's manager and its heartbeat reach it (see
`leader`).

As with torchft, a replica has another id each time that it is started. The address of its manager
is part of each view.
"""

from collections.abc import Callable

from emucoll.errors import RemoteProtocolError
from emucoll.faulttolerance.replica import Replica
from emucoll.net.base import Address, Clock, Network
from emucoll.net.grpc import GrpcClient
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.replicas import Asking, Issued, Placed
from emucoll.wire.torchft import (
    LIGHTHOUSE_HEARTBEAT,
    LIGHTHOUSE_QUORUM,
    Heartbeat,
    QuorumMember,
)

ANSWER_TIMEOUT_S = 600.0
"""Seconds that a request waits for a view before it is made again."""
_HTTP = "http://"


class LighthouseClient:
    """A client of torchft's lighthouse (see `CoordinatorClient`)."""

    def __init__(self, network: Network, replica: Replica) -> None:
        """Prepare for a replica, without connecting."""
        self._network = network
        self._replica = replica
        self._id = f"{replica.number:05}:{replica.incarnation}"
        self._client: GrpcClient | None = None

    async def _ensure_connected(self) -> GrpcClient:
        if self._client is None:
            where, limit_s = self._replica.coordinator, self._replica.deadline_s
            self._client = await GrpcClient.connect(self._network, where, limit_s)
        return self._client

    async def next_view(self, asking: Asking) -> Issued:
        """See CoordinatorClient."""
        client = await self._ensure_connected()
        member = QuorumMember(
            replica_id=self._id,
            address=f"{_HTTP}{unpack_address(asking.address)}",
            step=asking.step,
            world_size=asking.ranks,
            commit_failures=asking.failures,
        )
        quorum = await client.call(LIGHTHOUSE_QUORUM, member, ANSWER_TIMEOUT_S)
        return Issued(quorum.quorum_id, tuple(map(_to_wire_member, quorum.participants)))

    async def send_heartbeats(
        self, clock: Clock, every_s: float, sent: Callable[[], object]
    ) -> None:
        """See CoordinatorClient. Like torchft's managers, it waits for each answer."""
        client, heartbeat = await self._ensure_connected(), Heartbeat(self._id)
        while True:
            await client.call(LIGHTHOUSE_HEARTBEAT, heartbeat, self._replica.deadline_s)
            sent()
            await clock.sleep(every_s)

    def disconnect(self) -> None:
        """See CoordinatorClient."""
        if self._client is not None:
            client, self._client = self._client, None
            client.close()


def _to_wire_member(member: QuorumMember) -> Placed:
    """Return a member of a view as emucoll describes it. Raises RemoteProtocolError for a member
    that does not belong to this job.
    """
    number, _, incarnation = member.replica_id.partition(":")
    host, _, port = member.address.removeprefix(_HTTP).rpartition(":")
    try:
        address = pack_address(Address(host.strip("[]"), int(port)))
        return Placed(int(number), int(incarnation), member.step, address)
    except ValueError:
        raise RemoteProtocolError(
            f"the lighthouse lists the replica {member.replica_id!r} at {member.address!r}, which "
            "does not belong to this job"
        ) from None
