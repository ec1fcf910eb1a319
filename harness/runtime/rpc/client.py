"""Connect a worker or server to the controller, over one ZeroMQ DEALER socket.

The process exits when the controller is gone, since its work has no use then. This module knows
nothing of what the messages mean.
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable
from contextlib import suppress

import msgspec
import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from emucoll.errors import HarnessError
from emucoll.harness.runtime.rpc import zmq_auth
from emucoll.harness.runtime.rpc.messages import PROTOCOL, AnyMessage, Hello, decode, encode

TOKEN_VARIABLE = "EMUCOLL_TOKEN"
"""The environment variable that gives a started process the run's token, and on other hosts the
keys behind it (`Keys.credentials`).
"""
CONNECT_TRIES = 20
"""After how many refused connects, 0.1 s apart, a controller that was never reached
counts as gone.
"""
READ_STOP_GRACE_S = 0.5
"""The seconds that a process on another host has to read a `Stop` that came just before the end of
its connection.
"""
KEEPALIVE_S = 60
"""The seconds of silence after which TCP probes a connection between hosts, lest a firewall forget
it.
"""
EXIT_CONTROLLER_LOST = 3
"""The exit code of a process that has lost its controller."""


class RpcClient:
    """The connection of a worker, server or host to its controller."""

    def __init__(
        self,
        endpoint: str,
        process: str,
        loop_name: str,
        credentials: str | None = None,
        connect_timeout_s: float | None = None,
    ) -> None:
        """Connect the process named `process` to `endpoint` ("tcp://127.0.0.1:4711"), and send
        `Hello`. `credentials` default to those in the environment. With `connect_timeout_s`, a
        controller that does not listen yet is waited for so long.
        """
        # The credentials are the run's token. Between hosts two CURVE keys follow it: the
        # controller's public key and the clients' secret key.
        token, *keys = (credentials or os.environ.pop(TOKEN_VARIABLE, "")).split(" ")
        self.last_received_at = time.monotonic()
        """When the last frame came from the controller."""
        self._endpoint, self._connect_timeout_s = endpoint, connect_timeout_s
        self._is_encrypted, self._partial_message = bool(keys), bytearray()
        self.process_name = process

        self._loop = asyncio.get_running_loop()
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.linger = 1000  # milliseconds
        self._socket.sndhwm = self._socket.rcvhwm = 0  # no limit on queued messages
        self._socket.maxmsgsize = zmq_auth.MAX_FRAME_BYTES if keys else zmq_auth.MAX_MESSAGE_BYTES
        if keys:
            self._socket.curve_serverkey, secret_key = (key.encode() for key in keys)
            self._socket.curve_secretkey = secret_key
            self._socket.curve_publickey = zmq.curve_public(secret_key)
            self._socket.tcp_keepalive, self._socket.tcp_keepalive_idle = 1, KEEPALIVE_S
        self._socket.ipv6 = "[" in endpoint  # as in tcp://[::1]:4711

        # The process exits when the controller is gone. Refused connects count as a sign of that,
        # unless the controller is allowed to come late.
        events = zmq.EVENT_DISCONNECTED
        if connect_timeout_s is None:
            events |= zmq.EVENT_CONNECT_RETRIED
        self._monitor = self._socket.get_monitor_socket(events)
        self._disconnect_watcher = asyncio.create_task(self._exit_when_disconnected())

        self._socket.connect(endpoint)
        self._latest_send: Awaitable[object]
        self._registered = False
        """True once the controller has sent a message, which shows that it accepted the `Hello`."""
        host = socket.gethostname()
        self.send(Hello(protocol=PROTOCOL, token=token, process=process, host=host, loop=loop_name))

    def send(self, message: AnyMessage) -> None:
        """Hand a message to ZeroMQ, whose own thread sends it however busy the event loop is."""
        data = encode(message)
        # ZeroMQ encrypts a frame in one go, so a large one would hold up the heartbeats.
        # pyzmq would move the socket to the running loop, which may be one of a program's ranks.
        running = asyncio._get_running_loop()
        asyncio._set_running_loop(self._loop)
        try:
            for frame in zmq_auth.split(data) if self._is_encrypted else [data]:
                self._latest_send = self._socket.send(frame)
        finally:
            asyncio._set_running_loop(running)

    async def receive(self) -> AnyMessage:
        """Return the controller's next message.

        Raises HarnessError if it is unreadable, or if the first message, which answers this
        process's Hello, does not come within `connect_timeout_s`. There is no other limit, since
        the controller answers only when all processes have started, and has its own deadline.
        """
        timeout_s = None if self._registered else self._connect_timeout_s
        data = None
        try:
            async with asyncio.timeout(timeout_s):
                while data is None:  # a large message comes in several frames
                    data = zmq_auth.join(self._partial_message, await self._socket.recv())
                    self.last_received_at = time.monotonic()
        except TimeoutError:
            raise HarnessError(
                f"the controller at {self._endpoint} did not answer within {timeout_s:g} s"
            ) from None
        self._registered = True
        try:
            return decode(data)
        except msgspec.MsgspecError as error:
            raise HarnessError(f"the controller speaks another protocol: {error}") from None

    async def _exit_when_disconnected(self) -> None:
        """End this process when the connection to the controller breaks, or can't be opened after
        CONNECT_TRIES tries.
        """
        for _ in range(CONNECT_TRIES):
            event = (await recv_monitor_message(self._monitor))["event"]
            if event != zmq.EVENT_CONNECT_RETRIED:  # the only other event is a disconnection
                break
        # Between hosts, where connections are encrypted, a `Stop` may have come just before the
        # disconnection. If it is read in this time, `close` cancels this task.
        await asyncio.sleep(READ_STOP_GRACE_S if self._is_encrypted else 0)
        reason = "has disconnected" if self._registered else "is unreachable, or has other keys"
        with suppress(OSError):
            os.write(2, f"the controller at {self._endpoint} {reason}\n".encode())
        os._exit(EXIT_CONTROLLER_LOST)

    async def close(self) -> None:
        """Send the queued messages and disconnect."""
        await self._latest_send  # ZeroMQ sends in order, so it has all earlier frames then
        self._disconnect_watcher.cancel()
        self._socket.disable_monitor()
        self._monitor.close(linger=0)
        self._socket.close()
        self._context.term()
