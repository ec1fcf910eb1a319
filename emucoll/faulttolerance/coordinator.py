"""The coordinator of a fault-tolerant job. It learns which replicas are alive and which ask for a
view, and issues views as its policy decides.

A replica has two connections here: one for its heartbeats, which must not wait for busy ranks, and
one on which its manager asks for views. A manager that closes its connection has given up. While a
manager waits, the coordinator sends it keepalive messages. This module must not know which network
it runs on.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from emucoll.errors import ConnectionClosed, EmucollError, RemoteProtocolError
from emucoll.faulttolerance.clients import Clients
from emucoll.faulttolerance.message_reader import MessageReader, close_on_timeout
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import Member, StateLost
from emucoll.net.base import Channel, Clock, Listener
from emucoll.trace import DroppedConnections
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.replicas import FEW_BYTES, Asking, Beat, Hello, Issued, Placed, pack

TICK_S = 0.1
"""Seconds between two decisions on whether there can be a view, while a manager waits (torchft's
default).
"""
KEEPALIVE_INTERVAL_S = 1.0
"""Seconds between two keepalive messages to a waiting manager."""
_KEEPALIVE = pack(Beat())


@dataclass(slots=True)
class _WaitingManager:
    """A manager that has asked for a view."""

    channel: Channel
    last_message_s: float
    """When it asked for the view, or was last sent a keepalive message."""


class Coordinator:
    """The coordinator of one job."""

    def __init__(
        self,
        clock: Clock,
        views: QuorumState,
        magic: bytes,
        on_view: Callable[[float, Issued], None],
        fresh_ids: bool = False,
        handshake_s: float = 10.0,
        on_state_lost: Callable[[str], object] | None = None,
    ) -> None:
        """Make a coordinator that decides with `views`. `on_view` is called with each view when it
        is issued. With `fresh_ids` a replica that returns gets another id than before, as in
        torchft, so that it seems to be another replica. A peer that has not sent its hello is
        dropped after `handshake_s`. `on_state_lost` is called when no replica has the job's state
        any more; without it, replicas start from a checkpoint and the job goes on from there.
        """
        self._clock = clock
        self._views = views
        self._magic = magic
        self._fresh_ids = fresh_ids
        self._on_view = on_view
        self._handshake_s = handshake_s
        self._on_state_lost = on_state_lost
        self._clients = Clients(clock, self._serve_client)
        self._waiting: dict[str, _WaitingManager] = {}
        """The managers that wait for a view, by the id of their replica."""
        self._newest: dict[int, int] = {}
        """The latest incarnation that has connected, by replica."""
        self._has_waiting = asyncio.Event()
        self._is_decision_due = False
        """True if `_decide` is already scheduled in this turn of the event loop."""
        self.why_none = ""
        """Why the waiting managers have no view yet."""
        self.connections = 0
        """The number of connections that were accepted."""
        self.dropped = DroppedConnections()
        """Why peers were turned away."""

    async def serve(self, listener: Listener) -> None:
        """Serve until cancelled. Raises any error that the policy raises."""
        deciding = asyncio.create_task(self._decide_regularly())
        try:
            await self._clients.serve(listener)
        finally:
            deciding.cancel()

    async def _serve_client(self, channel: Channel) -> None:
        """Serve one connection of a replica: take its hello, then its heartbeats and requests for
        views.
        """
        self.connections += 1
        replica = ""
        try:
            reader = MessageReader(channel, FEW_BYTES)
            with close_on_timeout(self._handshake_s, channel):
                hello = await reader.receive(Hello)
            if hello.magic != self._magic:
                raise RemoteProtocolError("the peer belongs to another job")
            newest = self._newest.get(hello.replica, 0)
            self._newest[hello.replica] = max(newest, hello.incarnation)
            replica = self._id_of(hello)
            while True:
                message = await reader.receive(Beat, Asking)
                # Checked for every message, since a replica can restart while its old process is
                # still connected.
                if hello.incarnation < self._newest[hello.replica]:
                    raise RemoteProtocolError(f"replica {hello.replica} has been restarted")
                if isinstance(message, Beat):
                    self._views.on_heartbeat(replica, self._clock.now())
                else:
                    self._on_view_request(replica, hello.incarnation, message, channel)
        except EmucollError as error:
            # A known replica that merely closes its connection has not been turned away.
            if not replica or not isinstance(error, ConnectionClosed):
                self.dropped.append(str(error))
        finally:
            waiting = self._waiting.get(replica)
            # A replica's other connections have the same id, and must not cancel its request.
            if waiting is not None and waiting.channel is channel:
                del self._waiting[replica]
                self._views.cancel_request(replica)

    def _id_of(self, hello: Hello) -> str:
        """Return the id of a replica. Ids sort in the order of the replicas' numbers."""
        return f"{hello.replica:05}" + (f":{hello.incarnation}" if self._fresh_ids else "")

    def _on_view_request(
        self, replica: str, incarnation: int, asking: Asking, channel: Channel
    ) -> None:
        """Handle a manager's request for the next view."""
        member = Member(
            replica=replica,
            step=asking.step,
            incarnation=incarnation,
            address=unpack_address(asking.address),
            ranks=asking.ranks,
            failures=asking.failures,
            epoch=asking.epoch,
        )
        now = self._clock.now()
        self._waiting[replica] = _WaitingManager(channel, now)
        self._views.on_request(member, now)
        self._has_waiting.set()
        if not self._is_decision_due:
            # Decide only after everything that has arrived is handled: a heartbeat may be among it.
            self._is_decision_due = True
            asyncio.get_running_loop().call_soon(self._decide)

    async def _decide_regularly(self) -> None:
        """Decide at regular intervals while a manager waits, because time alone can make a view
        possible: a heartbeat expires, or the wait for a late replica ends.
        """
        while True:
            if not self._waiting:
                self._has_waiting.clear()
                await self._has_waiting.wait()
            await self._clock.sleep(TICK_S)
            self._decide()
            now = self._clock.now()
            for waiting in list(self._waiting.values()):
                if now >= waiting.last_message_s + KEEPALIVE_INTERVAL_S:
                    waiting.last_message_s = now
                    _send(waiting.channel, _KEEPALIVE)

    def _decide(self) -> None:
        """Issue a view to the waiting managers, if there can be one."""
        self._is_decision_due = False
        if not self._waiting:
            return
        try:
            self._issue_view()
        except Exception as error:  # from a policy, which the user may have written
            self._clients.fail(error)

    def _issue_view(self) -> None:
        """Let the policy decide, and send the view to its members if there is one."""
        now = self._clock.now()
        view = self._views.decide(now)
        if isinstance(view, StateLost):
            if self._on_state_lost is None:
                self._views.reset_for_restart()
                view = self._views.decide(now)
            else:
                self._on_state_lost(view)
        # `StateLost` is a str too, so it also ends here.
        if isinstance(view, str):
            self.why_none = view
            return
        members = tuple(_to_wire_member(member) for member in view.members)
        issued = Issued(view.epoch, members)
        self._on_view(now, issued)
        answer = pack(issued)
        for member in view.members:
            # torchft's rules can include members that have gone or no longer wait.
            if member.replica in self._waiting:
                _send(self._waiting.pop(member.replica).channel, answer)


def _to_wire_member(member: Member) -> Placed:
    """Convert a member of a view to the form in which it is sent to managers."""
    assert member.address is not None, "a manager sends its address with its request"
    number = int(member.replica.partition(":")[0])
    return Placed(number, member.incarnation, member.step, pack_address(member.address))


def _send(channel: Channel, message: bytes) -> None:
    """Send a message to a manager that may have gone."""
    try:
        channel.send(message)
    except EmucollError:
        channel.close()
