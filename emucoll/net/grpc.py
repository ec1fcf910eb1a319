"""A gRPC client on emucoll's network interface: unary calls to one server, several at a time over
one connection.

The library h2 handles HTTP/2, with prior knowledge and without TLS. Import this module only where
it is needed, so that ordinary workers need not load h2. It must not know which network it runs on,
nor what the messages mean.
"""

import asyncio
from collections.abc import Iterable

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

from emucoll.errors import ConnectionClosed, DeadlineExceeded, EmucollError, RemoteProtocolError
from emucoll.net.base import Address, Channel, Network
from emucoll.wire.grpc import (
    Method,
    Status,
    call_failed,
    failure,
    frame,
    request_headers,
    unframe,
)

LARGEST_REPLY_BYTES = 64 << 20
"""The longest answer that is accepted by default. It is large because a lighthouse's answer grows
with its replicas and all their ranks.
"""
_WINDOW_BYTES = 4 << 20
"""The number of bytes that a server may send before this client confirms that it has read them."""
_FIRST_WINDOW_BYTES = 65_535
"""The same limit for a new HTTP/2 connection as a whole, which settings cannot change."""
_FRAME_BYTES = 1 << 20
"""The longest HTTP/2 frame that a server may send."""
_READ_BYTES = 256 << 10
"""The most bytes that are read at once."""
_FRAME_HEAD_BYTES = 9
"""The length of a frame's header."""
_SETTINGS_FRAME = 4
"""The type of the frame that a server must send first; a frame's type is the fourth byte of its
header.
"""


class _Call:
    """A call that is under way."""

    __slots__ = ("answer", "body", "ended", "headers", "name", "sent")

    def __init__(self, name: str) -> None:
        self.name = name
        self.sent = False
        """Whether the whole request has been sent."""
        self.ended = False
        """Whether the server has ended its answer."""
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.headers: dict[str, str] = {}
        self.body = bytearray()

    def fail(self, error: EmucollError) -> None:
        """Let the call raise `error`, unless it has an outcome already."""
        if not self.answer.done():
            self.answer.set_exception(error)

    def finish(self) -> None:
        """Set the call's outcome, since its whole answer has arrived."""
        if self.answer.done():
            return
        error = failure(self.name, self.headers)
        if error is None:
            try:
                self.answer.set_result(unframe(self.body))
            except RemoteProtocolError as found:
                error = found
        if error is not None:
            self.answer.set_exception(error)


class GrpcClient:
    """A client for the server at the other end of a channel, which belongs to the client from then
    on.
    """

    def __init__(
        self, channel: Channel, server: Address, largest_reply: int = LARGEST_REPLY_BYTES
    ) -> None:
        """`largest_reply` is the longest answer that is accepted, in bytes. The clients of gRPC
        itself accept 4 MiB by default.
        """
        self._channel = channel
        self._server = server
        self._largest_reply = largest_reply
        self._calls: dict[int, _Call] = {}
        self._lost = ""
        """Why no more calls are possible; empty while they are."""
        self._room = asyncio.Event()
        """Set whenever the server may have allowed this client to send more."""
        self._http = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self._http.local_settings = Settings(
            client=True,
            initial_values={
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES,
                SettingCodes.MAX_FRAME_SIZE: _FRAME_BYTES,
            },
        )
        # h2 copied this limit from its default settings, before they were replaced above.
        self._http.max_inbound_frame_size = _FRAME_BYTES
        self._http.initiate_connection()
        self._http.increment_flow_control_window(_WINDOW_BYTES - _FIRST_WINDOW_BYTES)
        self._reader = asyncio.ensure_future(self._read())

    @classmethod
    async def connect(cls, network: Network, server: Address, deadline_s: float) -> GrpcClient:
        """Return a client on a new connection. Raises ConnectFailed, or DeadlineExceeded after
        `deadline_s` seconds.
        """
        return cls(await network.connect(server, deadline_s), server)

    async def call[Asked, Answered](
        self, method: Method[Asked, Answered], request: Asked, deadline_s: float
    ) -> Answered:
        """Send a request and return the server's answer.

        Raises DeadlineExceeded after `deadline_s` seconds, CallFailed when the server answers with
        an error, ConnectionClosed when the connection is lost, and RemoteProtocolError when the
        answer is malformed.
        """
        name = f"{method.path} of {self._server}"
        try:
            async with asyncio.timeout(deadline_s):
                headers = request_headers(method.path, str(self._server), deadline_s)
                reply = await self._exchange(name, headers, frame(method.request.pack(request)))
        except TimeoutError:
            raise DeadlineExceeded(f"{name} was not answered within {deadline_s:g} s") from None
        return method.reply.unpack(reply)

    async def _exchange(self, name: str, headers: list[tuple[str, str]], body: bytes) -> bytes:
        """Send a request's headers and body and return the answer's body, once the server allows
        another call.
        """
        settings = self._http.remote_settings
        while not self._lost and len(self._calls) >= settings.max_concurrent_streams:
            await self._wait_for_room()
        if self._lost:
            raise ConnectionClosed(f"{name}: {self._lost}")
        call = _Call(name)
        # h2 reserves the id only in `send_headers`, so there must be no await between the two.
        stream = self._http.get_next_available_stream_id()
        self._http.send_headers(stream, headers)
        self._calls[stream] = call
        try:
            await self._send_body(stream, call, body)
            return await call.answer
        finally:
            del self._calls[stream]
            self._room.set()
            self._cancel_if_unfinished(stream, call)

    async def _send_body(self, stream: int, call: _Call, body: bytes) -> None:
        """Send a body as fast as the server's flow control allows, and stop if the server answers
        before the end.
        """
        at = 0
        while at < len(body) and not call.answer.done():
            size = min(
                self._http.local_flow_control_window(stream),
                self._http.max_outbound_frame_size,
                len(body) - at,
            )
            if size > 0:
                at += size
                call.sent = at == len(body)
                self._http.send_data(stream, body[at - size : at], end_stream=call.sent)
            else:
                self._send()
                await self._wait_for_room()
        self._send()

    async def _wait_for_room(self) -> None:
        """Wait until the server may have allowed this client to send more."""
        self._room.clear()
        await self._room.wait()

    def _cancel_if_unfinished(self, stream: int, call: _Call) -> None:
        """Let the server cancel a call that has not ended, since its caller no longer waits."""
        if call.answer.done() and not call.answer.cancelled():
            call.answer.exception()  # retrieved, so that asyncio does not warn of it
        if not (call.sent and call.ended) and not self._lost:
            self._http.reset_stream(stream, ErrorCodes.CANCEL)
            self._send()

    def _send(self) -> None:
        """Queue the bytes that h2 has ready. There is no need to wait until they are sent: the
        server's flow control limits how many can be queued.
        """
        data = self._http.data_to_send()
        if data and not self._lost:
            try:
                self._channel.send(data)
            except EmucollError as error:
                self._fail_all(str(error))

    async def _read(self) -> None:
        """Read the answers to all calls until the connection ends."""
        self._send()
        try:
            # h2 would take an HTTP/1 server's text for the header of a huge frame and wait for the
            # rest.
            head = await self._channel.recv(_FRAME_HEAD_BYTES)
            if head[3] != _SETTINGS_FRAME:
                raise ProtocolError(f"it begins with {head!r}")
            self._handle_events(self._http.receive_data(head))
            while data := await self._channel.recv_some(_READ_BYTES):
                self._handle_events(self._http.receive_data(bytes(data)))
                self._send()
            self._fail_all("the server closed the connection")
        except ProtocolError as error:
            self._fail_all(f"the server does not speak HTTP/2 as it should: {error}")
        except EmucollError as error:
            self._fail_all(str(error))

    def _handle_events(self, events: Iterable[Event]) -> None:
        """Handle h2's events: pass each to its call, and confirm the bytes that were read."""
        for event in events:
            if isinstance(event, ConnectionTerminated):
                self._fail_all(f"the server ended the connection (HTTP/2 error {event.error_code})")
                return
            stream: int = getattr(event, "stream_id", None) or 0
            if isinstance(event, DataReceived):
                self._http.acknowledge_received_data(event.flow_controlled_length or 0, stream)
            if stream in self._calls:
                self._handle_event(self._calls[stream], event)
        self._room.set()

    def _handle_event(self, call: _Call, event: Event) -> None:
        """Handle an event of one call."""
        if isinstance(event, ResponseReceived | TrailersReceived):
            call.headers.update((str(name), str(value)) for name, value in event.headers or ())
        elif isinstance(event, DataReceived) and not call.answer.done():
            call.body += event.data or b""
            if len(call.body) > self._largest_reply:
                reason = f"the answer has more than {self._largest_reply} bytes"
                call.fail(call_failed(call.name, Status.OUT_OF_RANGE, reason))
        elif isinstance(event, StreamEnded):
            call.ended = True
            call.finish()
        elif isinstance(event, StreamReset):
            # The stream is closed, so `_cancel_if_unfinished` must not reset it again.
            call.ended = call.sent = True
            reason = f"the server reset the call (HTTP/2 error {event.error_code})"
            call.fail(call_failed(call.name, Status.UNAVAILABLE, reason))

    def _fail_all(self, why: str) -> None:
        """Close the connection, because of `why`, and let all calls fail."""
        if not self._lost:
            self._lost = why
            self._channel.close()
            for call in self._calls.values():
                call.fail(ConnectionClosed(f"{call.name}: {why}"))
            self._room.set()

    def close(self) -> None:
        """Close the connection. Calls under way raise ConnectionClosed. May be called more than
        once.
        """
        self._fail_all("the connection was closed here")
        self._reader.cancel()
