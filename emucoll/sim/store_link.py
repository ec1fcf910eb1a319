"""Carries a client's requests to the simulated store as objects, without encoding or parsing them.

A link lies on top of an ordinary connection, and charges each message the time and the bytes that
it would take there. It schedules the same events in the same order, so a run has the same result
with and without links. It knows nothing of faults.

A link can be detached at any moment. The messages that are under way then become bytes.
"""

from collections.abc import Callable
from typing import Any, Protocol

from emucoll.errors import RemoteProtocolError
from emucoll.net.waits import Stepped
from emucoll.servers.store import READ_BYTES, StoreServer
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.cost import Costs
from emucoll.sim.path import Piece
from emucoll.wire.tcpstore import LIBUV_LIMITS, Op, Request, encode

_EMPTY_REQUESTS = (
    Request(Op.SET, (b"",), (b"",)),
    Request(Op.COMPARE_SET, (b"",), (b"", b"")),
    *(Request(op, (b"",)) for op in (Op.GET, Op.ADD, Op.CHECK, Op.WAIT, Op.DELETE_KEY, Op.BARRIER)),
)
_FRAMING_BYTES = {request.op: len(encode(request)) for request in _EMPTY_REQUESTS}
"""The operations that a link carries, with the length of a request apart from its strings."""
_MAX_KEY_BYTES = LIBUV_LIMITS.key_bytes


def supports(costs: Costs) -> bool:
    """Return whether links work with these costs. A channel has other rules for what is free."""
    return min(costs.send_s, costs.recv_s, costs.byte_s) > 0


def _arrive_as_bytes(end: VirtualChannel, data: bytes, cause: Piece | None) -> None:
    """Deliver a message that was under way when its link was detached."""
    if cause is not None:  # it comes before whatever the channel has sent since
        end.causes = [cause, *(end.causes or ())]
    end._arrive(data)


class Client(Stepped, Protocol):
    """The user of a link. Its `step` is called when the channel itself has something to read: the
    late answer to a wait, the beginning of a long reply, or the end of the connection.
    """

    def on_reply(self, reply: bytes) -> None:
        """Take a whole reply that has come over the link."""


class StoreLink:
    """The shortcut for one connection. While it is attached, the client sends only through it."""

    __slots__ = (
        "_arrived",
        "_arrived_bytes",
        "_client",
        "_client_end",
        "_path",
        "_reply",
        "_store_end",
        "_window_bytes",
        "store",
    )

    def __init__(self, channel: VirtualChannel, store: StoreServer) -> None:
        """`channel` is the client's end of a connection that the store has accepted."""
        self._client_end, self._store_end, self.store = channel, channel.peer, store
        self._path = channel.network.world.path
        self._window_bytes = min(channel.network.costs.window_bytes, READ_BYTES)
        """The unread bytes up to which a message is sent at once, and read in one piece."""
        self._client: Client | None = None
        """None while the link is detached."""
        self._arrived: list[Request] | None = None
        """The requests that the store's CPU is reading."""
        self._arrived_bytes = 0
        self._reply: bytes | None = None
        """The reply that the client's CPU is reading."""

    def send(self, client: Client, request: Request) -> int:
        """Send a request, and return the length that it would have as bytes. Return 0 instead, and
        send nothing, if this request needs the channel.
        """
        op, keys, values, _ = request
        if len(keys) != 1 or op not in _FRAMING_BYTES:
            return 0
        key_bytes = len(keys[0])
        size = _FRAMING_BYTES[op] + key_bytes
        for value in values:
            size += len(value)
        if key_bytes > _MAX_KEY_BYTES or self._store_end.unread + size > self._window_bytes:
            return 0
        if self._client is None and not self._attach(client):
            return 0
        self._transmit(self._client_end, size, StoreLink._request_arrives, request)
        return size

    def _attach(self, client: Client) -> bool:
        """Attach the link if no bytes are under way, and return whether it was."""
        client_end, store_end = self._client_end, self._store_end
        if client_end.queued_bytes or store_end.unread or client_end.unread:
            return False
        # A store that does not wait to read has closed the connection.
        if store_end.reader is None or client_end._closed:
            return False
        self._client = client_end.reader = client
        client_end._wanted_bytes = 1
        return True

    def detach(self) -> None:
        """Leave the connection in the state that it would have had without the link."""
        if self._client is None:
            return
        self._client = self._client_end.reader = None
        if self._arrived is not None:
            self._store_end._arrived = b"".join(map(encode, self._arrived))
            self._store_end._is_reading = True
            self._arrived = None
        if self._reply is not None:
            self._client_end._arrived = self._reply
            self._client_end._is_reading = True
            self._reply = None

    def _transmit(
        self,
        end: VirtualChannel,
        size: int,
        on_arrival: Callable[[Any, Any], None],
        message: object,
    ) -> None:
        """Do what `VirtualChannel.send` does in a network without faults. What no simulated result
        shows, such as the number of system calls, is not counted.
        """
        network = end.network
        counters, costs, cpu, wire = network.counters, network.costs, network.cpu, network.wire
        counters.messages += 1
        counters.bytes_sent += size
        # `Serial.spend` is written out, since this runs for every message.
        now_s, seconds = network.loop.now, costs.send_s * cpu.slow
        cpu.busy_s += seconds
        cpu.free_at = written_s = (cpu.free_at if cpu.free_at > now_s else now_s) + seconds
        seconds = costs.byte_s * size
        wire.free_at = left_s = (wire.free_at if wire.free_at > written_s else written_s) + seconds
        arrival_s = left_s + end.latency_s
        if network.world.jitter is not None:
            arrival_s = max(arrival_s + network.world.jitter(), end._last_arrival_s)
        end._last_arrival_s = arrival_s
        end.peer.unread += size
        cause = None if self._path is None else self._path.sent(end, written_s, left_s, arrival_s)
        network.loop.at(arrival_s, on_arrival, self, (message, size, cause))

    def _request_arrives(self, message: tuple[Request, int, Piece | None]) -> None:
        """Let the store's CPU read a request, together with any that it has yet to read."""
        request, size, cause = message
        if self._client is None:
            _arrive_as_bytes(self._store_end, encode(request), cause)
            return
        if cause is not None and self._path is not None:
            self._path.arrived(self._store_end, cause, self._arrived is None)
        if self._arrived is not None:
            self._arrived.append(request)
            self._arrived_bytes += size
        else:
            self._arrived, self._arrived_bytes = [request], size
            network = self._store_end.network
            read_s = network.cpu.spend(network.loop.now, network.costs.recv_s)
            network.loop.at(read_s, StoreLink._handle_requests, self)

    def _handle_requests(self, _: None) -> None:
        """Handle the requests that the store has read. Only the last one can have a reply."""
        store_end, requests = self._store_end, self._arrived
        if requests is None:  # they have become bytes
            store_end._finish_read()
            return
        self._arrived = None
        store_end.unread -= self._arrived_bytes
        try:
            for request in requests:
                reply = self.store.state.handle(store_end, request)
        except RemoteProtocolError as error:
            self.store.drop(store_end, error)
            return
        size = len(reply)
        if size > self._window_bytes:
            self.store.send_reply(store_end, reply)
        elif size:
            self._transmit(store_end, size, StoreLink._reply_arrives, reply)

    def _reply_arrives(self, message: tuple[bytes, int, Piece | None]) -> None:
        """Let the client's CPU read a reply."""
        reply, _, cause = message
        if self._client is None:
            _arrive_as_bytes(self._client_end, reply, cause)
            return
        if cause is not None and self._path is not None:
            self._path.arrived(self._client_end, cause, True)
        self._reply = reply
        network = self._client_end.network
        read_s = network.cpu.spend(network.loop.now, network.costs.recv_s)
        network.loop.at(read_s, StoreLink._deliver_reply, self)

    def _deliver_reply(self, _: None) -> None:
        client, reply = self._client, self._reply
        if client is None or reply is None:  # it has become bytes
            self._client_end._finish_read()
            return
        self._reply = None
        self._client_end.unread = 0
        client.on_reply(reply)
