"""A TCPStore server, with PyTorch's protocol, as coroutines on emucoll's network interface.

All clients share one state. Each client has one coroutine, which the network resumes directly,
without a Task: it only ever waits for its own channel. When a client changes a key for which
another one waits, its coroutine writes the reply to the other's channel. A client gets its replies
in the order of its requests. While it leaves many of them unread, its further requests are not
handled. This module must not know which network it runs on.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from emucoll.errors import ConnectionClosed, EmucollError, ListenFailed, RemoteProtocolError
from emucoll.net.base import READY, Channel, Clock, Listener, begin_drive
from emucoll.servers.overdue import Overdue
from emucoll.servers.store_state import StoreState
from emucoll.spans import REQUESTS, SpanLog
from emucoll.trace import DroppedConnections
from emucoll.wire.tcpstore_parser import Request, RequestParser

READ_BYTES = 256 * 1024
"""The most bytes that are read from a client at once."""
_REPLY_BYTES = 256 * 1024
"""Replies to a client are collected and sent together once they have this many bytes. The client's
next request then waits until the client has read them.
"""
UNREAD_S = 60.0
"""The seconds after which a client is disconnected if it leaves more replies unread than its
channel may queue.
"""
Forerunner = Callable[[], Awaitable[list[tuple[float, Channel]]]]
"""A function that serves a listener before the server does, such as the compiled engine. It returns
its clients in order of arrival, each with its time of arrival.
"""


class StoreServer:
    """One store with any number of clients."""

    def __init__(
        self,
        clock: Clock,
        handshake_s: float = 10.0,
        on_connect: Callable[[int], None] | None = None,
        unread_s: float = UNREAD_S,
        is_unexpected: Callable[[Channel], bool] = lambda _: False,
    ) -> None:
        """`on_connect` is called with the number of clients that have sent a valid request,
        whenever there is a new one.

        `is_unexpected` is called once for each of these clients. It returns true for an unexpected
        client. Such clients are served too, but `on_connect` does not count them, and their
        requests are also counted separately.
        """
        self.state = StoreState(wake=self._wake)
        self.connections = 0
        self.validated = 0
        """The number of clients that have sent a valid request, excluding unexpected ones."""
        self.unexpected_requests = 0
        """The number of requests in `state.requests` that unexpected clients sent."""
        self.full = 0
        """How many times a connection could not be accepted because no descriptor was left."""
        self.dropped = DroppedConnections()
        """The reasons for which clients were disconnected."""
        self._clock = clock
        self._on_connect = on_connect
        self._is_unexpected = is_unexpected
        self._unexpected_clients: set[Channel] = set()
        """The unexpected clients that are connected now."""
        self.spans: SpanLog | None = None
        """Records when requests were handled. The protocol does not identify the sending rank."""
        self.on_batch: Callable[[Channel, Request], None] | None = None
        """Called before a request of several keys is handled, so that a model can charge for it."""
        silence = f"sent nothing valid for {handshake_s:g} s"
        self._newcomers = Overdue(clock, handshake_s, silence, self.dropped)
        """Clients that have not sent a valid request yet."""
        standstill = f"left the store's replies unread for {unread_s:g} s"
        self._unread = Overdue(clock, unread_s, standstill, self.dropped)
        """Clients that must read their replies before their next request is handled."""
        self._clients: dict[Channel, Coroutine[Any, Any, None]] = {}
        self._fault: BaseException | None = None
        self._handled: Channel | None = None
        """The client whose requests are being handled; None between clients."""
        self._replies: list[bytes] = []
        """The replies that this client is to be sent."""

    async def serve(self, listener: Listener, forerunner: Forerunner | None = None) -> None:
        """Accept and serve clients until cancelled. A `forerunner` runs first, and the server takes
        over its clients when it returns.
        """
        watching = [asyncio.create_task(each.watch()) for each in (self._newcomers, self._unread)]
        try:
            for since, channel in await forerunner() if forerunner else ():
                self._welcome(channel, listener, since)
            while True:
                try:
                    channel = await listener.accept()
                except ListenFailed:
                    # Out of descriptors: the kernel keeps newcomers waiting until a client leaves.
                    self.full += 1
                    await self._clock.sleep(0.001)
                    continue
                self._welcome(channel, listener)
        except ConnectionClosed:
            if self._fault is not None:
                raise self._fault from None
            raise
        finally:
            for each in watching:
                each.cancel()
            for client in list(self._clients.values()):
                client.close()

    def _welcome(self, channel: Channel, listener: Listener, since: float | None = None) -> None:
        """Begin to serve a client that connected just now, or at the time `since`."""
        self.connections += 1
        self._newcomers.expect(channel, since)
        # Register the client first: `begin_drive` may run it to its end, which removes the entry.
        self._clients[channel] = client = self._serve_client(channel)
        begin_drive(client, partial(self._client_failed, listener))

    def _client_failed(self, listener: Listener, error: BaseException) -> None:
        """End the whole server because of an error that only a bug in emucoll can cause."""
        self._fault = error
        # A client has no Task to raise the error in. Closing the listener makes `accept` fail, and
        # `serve` then raises the error.
        listener.close()

    async def _serve_client(self, channel: Channel) -> None:
        """Serve one client until it leaves or breaks the protocol."""
        parser = RequestParser()
        try:
            while data := await channel.recv_some(READ_BYTES):
                began = 0.0 if self.spans is None else self._clock.now()
                breach: RemoteProtocolError | None = None
                try:
                    parser.feed(data)
                except RemoteProtocolError as error:
                    breach = error  # the valid requests before the error are still handled
                if channel in self._newcomers.since and parser.completed:
                    self._count_valid_client(channel)
                if self._unexpected_clients and channel in self._unexpected_clients:
                    self.unexpected_requests += len(parser.completed)
                if self.on_batch is not None:
                    for request in parser.completed:
                        if len(request.keys) > 1:
                            self.on_batch(channel, request)
                requests, are_left = iter(parser.completed), True
                while are_left:
                    replies: list[bytes] = []
                    try:
                        are_left = self._handle(channel, requests, replies)
                    except RemoteProtocolError as error:
                        breach, are_left = error, False
                    if self.spans is not None:
                        ended = self._clock.now()
                        self.spans.add(0, REQUESTS, None, began or ended, ended)
                    if replies:
                        taken = channel.send(b"".join(replies), messages=len(replies))
                        if taken is not READY:
                            await self._wait_replies_read(channel, taken)
                    if are_left and self.spans is not None:
                        began = self._clock.now()
                if breach is not None:
                    # Closing would discard the queued replies to the valid requests.
                    await self._wait_replies_read(channel, channel.flush())
                    raise breach
        except EmucollError as error:
            # A valid client may close its connection at any time. A client that `Overdue` closed is
            # no longer in `since`, and has been recorded already.
            if channel in self._newcomers.since or not isinstance(error, ConnectionClosed):
                self.dropped.append(str(error))
        finally:
            del self._clients[channel]
            self._newcomers.settle(channel)
            self._unexpected_clients.discard(channel)
            self.state.disconnect(channel)
            channel.close()

    def drop(self, channel: Channel, error: RemoteProtocolError) -> None:
        """Disconnect a client for a request that was handed to `state` directly, and refused."""
        self.dropped.append(str(error))
        channel.close()  # this resumes the client's coroutine, which cleans up

    def send_reply(self, channel: Channel, reply: bytes) -> None:
        """Send the reply to a request that was handed to `state` directly. The client must send
        nothing more until it has read the reply.
        """
        taken = channel.send(reply)
        if taken is not READY:
            # The only error is that of a closed connection, which the client's coroutine sees too.
            begin_drive(self._wait_replies_read(channel, taken), lambda _: None)

    def _handle(self, channel: Channel, requests: Iterator[Request], replies: list[bytes]) -> bool:
        """Handle requests in order and collect their replies, until those are long enough to be
        sent. Returns whether requests may be left.
        """
        reply_bytes, handle = 0, self.state.handle
        self._handled, self._replies = channel, replies
        try:
            for request in requests:
                if reply := handle(channel, request):
                    replies.append(reply)
                    reply_bytes += len(reply)
                    if reply_bytes >= _REPLY_BYTES:
                        return True
            return False
        finally:
            self._handled = None

    async def _wait_replies_read(self, channel: Channel, taken: Awaitable[None]) -> None:
        """Wait until a client has read enough of its replies. It is disconnected if it takes too
        long.
        """
        self._unread.expect(channel)
        try:
            await taken
        finally:
            self._unread.settle(channel)

    def _count_valid_client(self, channel: Channel) -> None:
        """Count a client that has sent its first valid request."""
        self._newcomers.settle(channel)
        if self._is_unexpected(channel):
            self._unexpected_clients.add(channel)
            return
        self.validated += 1
        if self._on_connect is not None:
            self._on_connect(self.validated)

    def _wake(self, channel: Channel, reply: bytes) -> None:
        """Send a client the reply to an earlier WAIT or BARRIER."""
        # The replies to this client's earlier requests may not be sent yet, and must go first.
        if channel is self._handled:
            self._replies.append(reply)
            return
        try:
            channel.send(reply)
        except RemoteProtocolError:
            # The error must not reach the client that set the key. Closing the channel resumes the
            # waiting client's own coroutine, which cleans up.
            channel.close()
