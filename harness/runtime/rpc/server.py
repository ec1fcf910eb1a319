"""Receive the messages of a run's processes for its controller, over a ZeroMQ ROUTER socket.

Only processes that know the run's token are accepted; from then on they are known by name. Across a
network they must have its keys, too, and all is encrypted. This module knows nothing of what the
messages mean.
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable, Iterable

import msgspec
import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from emucoll.errors import HarnessError
from emucoll.harness.runtime.rpc import zmq_auth
from emucoll.harness.runtime.rpc.messages import AnyMessage, Hello, decode, encode

HANDSHAKE_IVL_MS = 10_000
"""The milliseconds after which a TCP peer that does not speak ZeroMQ is disconnected."""
BACKLOG = 4096
"""The connections that may wait to be accepted. With ZeroMQ's 100, most of a thousand workers would
have to try again a second later.
"""


class _CurveAuthenticator:
    """Lets only clients with an allowed key connect to a socket, and counts the others."""

    def __init__(
        self, context: zmq.asyncio.Context, socket: zmq.asyncio.Socket, keys: zmq_auth.Keys
    ) -> None:
        """Make `socket` a CURVE server that only clients with the run's `keys` can connect to."""
        from zmq.auth.asyncio import AsyncioAuthenticator

        self.rejected_connections = 0
        self._socket = socket
        self._authenticator = AsyncioAuthenticator(context)
        self._authenticator.configure_curve_callback("emucoll", zmq_auth.AllowedKeys(keys))
        self._authenticator.start()
        socket.curve_server, socket.curve_secretkey = True, keys.controller
        socket.zap_domain = b"emucoll"  # selects the authenticator's callback of that domain
        events = zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_SUCCEEDED
        self._monitor = socket.get_monitor_socket(events)
        self._counting_task = asyncio.create_task(self._count_rejected())

    async def _count_rejected(self) -> None:
        """Count accepted connections minus successful handshakes. Failed handshakes cannot be
        counted instead, because a client that sends nothing causes no such event.
        """
        while True:
            event = (await recv_monitor_message(self._monitor))["event"]
            self.rejected_connections += 1 if event == zmq.EVENT_ACCEPTED else -1

    def close(self) -> None:
        self._counting_task.cancel()
        self._socket.disable_monitor()
        self._monitor.close(linger=0)
        self._authenticator.stop()


class ControllerSocket:
    """The controller's socket for one run."""

    def __init__(
        self,
        context: zmq.asyncio.Context,
        bind: str,
        is_expected: Callable[[str], bool],
        keys: zmq_auth.Keys | None = None,
        port: int = 0,
    ) -> None:
        """Listen on the IP address `bind`, at `port` or, if that is 0, at any free one.

        `is_expected` returns whether a process of this name belongs to the run; others are not
        accepted. With `keys`, connections are encrypted, and only those who have them can connect.

        Raises HarnessError if the address can't be used.
        """
        self.token = secrets.token_hex(16) if keys is None else keys.token
        self.ignored_messages = 0
        """The number of messages that were ignored, because their senders were not accepted or they
        were unreadable.
        """
        self._is_expected = is_expected
        self._routing_id_by_name: dict[str, bytes] = {}
        """ZeroMQ's routing id of each registered process, by its name."""
        self._partial_messages: dict[bytes, bytearray] = {}
        """The frames of a large message that have come so far, by the sender's routing id."""
        self._name_by_routing_id: dict[bytes, str] = {}

        self._socket = socket = context.socket(zmq.ROUTER)
        socket.linger = 200  # milliseconds
        socket.handshake_ivl = HANDSHAKE_IVL_MS
        socket.maxmsgsize = zmq_auth.MAX_MESSAGE_BYTES if keys is None else zmq_auth.MAX_FRAME_BYTES
        socket.backlog = BACKLOG
        self._authenticator = None if keys is None else _CurveAuthenticator(context, socket, keys)
        socket.sndhwm = socket.rcvhwm = 0  # no limit on queued messages
        socket.ipv6 = ":" in bind
        host = f"[{bind}]" if ":" in bind else bind
        endpoint = f"tcp://{host}:{port or '*'}"
        try:
            socket.bind(endpoint)
        except zmq.ZMQError as error:
            self.close()
            raise HarnessError(f"the controller cannot listen on {endpoint}: {error}") from None

    @property
    def endpoint(self) -> str:
        """The endpoint to which processes connect."""
        return bytes(self._socket.getsockopt(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()

    @property
    def rejected_connections(self) -> int:
        """The number of connections that have not shown the run's keys."""
        return 0 if self._authenticator is None else self._authenticator.rejected_connections

    def is_registered(self, name: str) -> bool:
        """Return whether this process has sent a valid `Hello`."""
        return name in self._routing_id_by_name

    async def receive(self) -> tuple[str, AnyMessage]:
        """Return the name of the next message's sender, and the message. The first message of each
        process is its Hello. Messages that are unreadable, or whose sender is not accepted, are
        counted and skipped.
        """
        while True:
            frames = await self._socket.recv_multipart()
            try:
                routing_id, data = frames
                # Only registered processes have a buffer: the pieces of others are dropped.
                earlier_pieces = self._partial_messages.get(routing_id, bytearray())
                encoded = zmq_auth.join(earlier_pieces, data)
                if encoded is None:  # more pieces of a large message are to come
                    continue
                message = decode(encoded)
            except ValueError, msgspec.MsgspecError:
                self.ignored_messages += 1
                continue
            if isinstance(message, Hello):
                name = self._register(routing_id, message)
            else:
                name = self._name_by_routing_id.get(routing_id)
            if name is not None:
                return name, message
            self.ignored_messages += 1

    def _register(self, routing_id: bytes, hello: Hello) -> str | None:
        """Accept a process, and return its name. Return None if it does not belong to the run, or
        has been accepted before.
        """
        knows_token = hmac.compare_digest(hello.token.encode(), self.token.encode())
        is_duplicate = hello.process in self._routing_id_by_name
        if not knows_token or is_duplicate or not self._is_expected(hello.process):
            return None
        self._routing_id_by_name[hello.process] = routing_id
        self._name_by_routing_id[routing_id] = hello.process
        self._partial_messages[routing_id] = bytearray()
        return hello.process

    def send(self, name: str, message: AnyMessage) -> None:
        """Send a message to a process. Nothing is sent if the process has not registered."""
        self.send_to_all([name], message)

    def send_to_all(self, names: Iterable[str], message: AnyMessage) -> None:
        """Send one message to those of these processes that have registered. It is encoded once."""
        data = encode(message)
        routing_ids = [self._routing_id_by_name[name] for name in names if self.is_registered(name)]
        # ZeroMQ encrypts a frame in one go, so a large one would hold up the heartbeats.
        is_encrypted = self._authenticator is not None
        for frame in zmq_auth.split(data) if is_encrypted else [data]:
            for routing_id in routing_ids:
                self._socket.send_multipart([routing_id, frame])

    def close(self) -> None:
        """Close the socket."""
        if self._authenticator is not None:
            self._authenticator.close()
        self._socket.close()
