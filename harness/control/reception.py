"""Receive the messages of a run's processes for its controller, over a ZeroMQ ROUTER socket.

Only processes that know the run's token are accepted; from then on they are known by name. This
module knows nothing of what the messages mean.
"""

import hmac
import secrets
from collections.abc import Callable

import msgspec
import zmq
import zmq.asyncio

from emucoll.errors import HarnessError
from emucoll.harness.control.link import MAX_MESSAGE_BYTES
from emucoll.harness.control.messages import AnyMessage, Hello, decode, encode

HANDSHAKE_IVL_MS = 10_000
"""The milliseconds after which a TCP peer that does not speak ZeroMQ is disconnected."""


class ControllerSocket:
    """The controller's socket for one run."""

    def __init__(
        self, context: zmq.asyncio.Context, bind: str, expects: Callable[[str], bool]
    ) -> None:
        """Listen on the IP address `bind`. `expects` returns whether a process of this name belongs
        to the run; others are not accepted.

        Raises HarnessError if the address can't be used.
        """
        self.token = secrets.token_hex(16)
        self.strangers = 0
        """The number of messages that were ignored, because their senders were not accepted or they
        were unreadable.
        """
        self._expects = expects
        self._peers: dict[str, bytes] = {}
        self._names: dict[bytes, str] = {}
        self._socket = socket = context.socket(zmq.ROUTER)
        socket.linger = 200
        socket.handshake_ivl = HANDSHAKE_IVL_MS
        socket.maxmsgsize = MAX_MESSAGE_BYTES
        socket.sndhwm = socket.rcvhwm = 0
        socket.ipv6 = ":" in bind
        where = f"tcp://[{bind}]:*" if ":" in bind else f"tcp://{bind}:*"
        try:
            socket.bind(where)
        except zmq.ZMQError as error:
            socket.close()
            raise HarnessError(f"the controller cannot listen on {where}: {error}") from None

    @property
    def endpoint(self) -> str:
        """The endpoint to which processes connect."""
        return bytes(self._socket.getsockopt(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()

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
                message = decode(data)
            except (ValueError, msgspec.MsgspecError):
                self.strangers += 1
                continue
            name = (
                self._admit(peer, message) if isinstance(message, Hello) else self._names.get(peer)
            )
            if name is not None:
                return name, message
            self.strangers += 1

    def _admit(self, peer: bytes, hello: Hello) -> str | None:
        """Accept a process, and return its name. Return None if it does not belong to the run, or
        has been accepted before.
        """
        knows_token = hmac.compare_digest(hello.token.encode(), self.token.encode())
        if not knows_token or hello.process in self._peers or not self._expects(hello.process):
            return None
        self._peers[hello.process] = peer
        self._names[peer] = hello.process
        return hello.process

    def send(self, name: str, message: AnyMessage) -> None:
        """Send a message to a process. Nothing is sent if the process has not said hello."""
        peer = self._peers.get(name)
        if peer is not None:
            self._socket.send_multipart([peer, encode(message)])

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()
