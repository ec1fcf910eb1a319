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
from emucoll.harness.runtime.rpc import zmq_auth as curve
from emucoll.harness.runtime.rpc.messages import AnyMessage, Hello, decode, encode

HANDSHAKE_IVL_MS = 10_000
"""The milliseconds after which a TCP peer that does not speak ZeroMQ is disconnected."""
BACKLOG = 4096
"""The connections that may wait to be accepted. With ZeroMQ's 100, most of a thousand workers would
have to try again a second later.
"""


class _Guard:
    """Lets only clients with an allowed key connect to a socket, and counts the others."""

    def __init__(
        self, context: zmq.asyncio.Context, socket: zmq.asyncio.Socket, keys: curve.Keys
    ) -> None:
        from zmq.auth.asyncio import AsyncioAuthenticator

        self.without_keys = 0
        self._socket = socket
        self._authenticator = AsyncioAuthenticator(context)
        self._authenticator.configure_curve_callback("emucoll", curve.AllowedKeys(keys))
        self._authenticator.start()
        socket.curve_server, socket.curve_secretkey = True, keys.controller
        socket.zap_domain = b"emucoll"
        self._events = socket.get_monitor_socket(zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self._counting = asyncio.create_task(self._count())

    async def _count(self) -> None:
        """Count connections less handshakes: a silent stranger causes no event of failure."""
        while True:
            event = (await recv_monitor_message(self._events))["event"]
            self.without_keys += 1 if event == zmq.EVENT_ACCEPTED else -1

    def close(self) -> None:
        self._counting.cancel()
        self._socket.disable_monitor()
        self._events.close(linger=0)
        self._authenticator.stop()


class ControllerSocket:
    """The controller's socket for one run."""

    def __init__(
        self,
        context: zmq.asyncio.Context,
        bind: str,
        expects: Callable[[str], bool],
        keys: curve.Keys | None = None,
        port: int = 0,
    ) -> None:
        """Listen on the IP address `bind`. `expects` returns whether a process of this name belongs
        to the run; others are not accepted. With `keys`, CURVE keeps all others from connecting.

        Raises HarnessError if the address can't be used.
        """
        self.token = secrets.token_hex(16) if keys is None else keys.token
        self.ignored_messages = 0
        """The number of messages that were ignored, because their senders were not accepted or they
        were unreadable.
        """
        self._expects = expects
        self._peers: dict[str, bytes] = {}
        self._unfinished: dict[bytes, bytearray] = {}
        self._names: dict[bytes, str] = {}
        self._socket = socket = context.socket(zmq.ROUTER)
        socket.linger = 200
        socket.handshake_ivl = HANDSHAKE_IVL_MS
        socket.maxmsgsize = curve.MAX_MESSAGE_BYTES if keys is None else curve.MAX_FRAME_BYTES
        socket.backlog = BACKLOG
        self._guard = None if keys is None else _Guard(context, socket, keys)
        socket.sndhwm = socket.rcvhwm = 0
        socket.ipv6 = ":" in bind
        where = (f"tcp://[{bind}]" if ":" in bind else f"tcp://{bind}") + f":{port or '*'}"
        try:
            socket.bind(where)
        except zmq.ZMQError as error:
            self.close()
            raise HarnessError(f"the controller cannot listen on {where}: {error}") from None

    @property
    def endpoint(self) -> str:
        """The endpoint to which processes connect."""
        return bytes(self._socket.getsockopt(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()

    @property
    def rejected_connections(self) -> int:
        """The number of connections that have not shown the run's keys."""
        return 0 if self._guard is None else self._guard.without_keys

    def is_registered(self, name: str) -> bool:
        """Return whether this process has said hello."""
        return name in self._peers

    async def receive(self) -> tuple[str, AnyMessage]:
        """Return the name of the next message's sender, and the message. The first message of each
        process is its Hello.
        """
        while True:
            frames = await self._socket.recv_multipart()
            try:
                peer, data = frames
                if (whole := curve.join(self._unfinished.get(peer, bytearray()), data)) is None:
                    continue
                message = decode(whole)
            except (ValueError, msgspec.MsgspecError):
                self.ignored_messages += 1
                continue
            name = (
                self._admit(peer, message) if isinstance(message, Hello) else self._names.get(peer)
            )
            if name is not None:
                return name, message
            self.ignored_messages += 1

    def _admit(self, peer: bytes, hello: Hello) -> str | None:
        """Accept a process, and return its name. Return None if it does not belong to the run, or
        has been accepted before.
        """
        knows_token = hmac.compare_digest(hello.token.encode(), self.token.encode())
        if not knows_token or hello.process in self._peers or not self._expects(hello.process):
            return None
        self._peers[hello.process] = peer
        self._names[peer] = hello.process
        self._unfinished[peer] = bytearray()
        return hello.process

    def send(self, name: str, message: AnyMessage) -> None:
        """Send a message to a process. Nothing is sent if the process has not said hello."""
        self.send_to_all([name], message)

    def send_to_all(self, names: Iterable[str], message: AnyMessage) -> None:
        """Send one message to several processes. It is encoded once."""
        data = encode(message)
        peers = [self._peers[name] for name in names if name in self._peers]
        for frame in [data] if self._guard is None else curve.split(data):
            for peer in peers:
                self._socket.send_multipart([peer, frame])

    def close(self) -> None:
        """Close the socket."""
        if self._guard is not None:
            self._guard.close()
        self._socket.close()
