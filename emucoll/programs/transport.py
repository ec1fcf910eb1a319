"""asyncio's Transport and its sockets, on a channel of emucoll's network."""

import asyncio
import errno
import os
import socket
from asyncio.transports import _FlowControlMixin
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, cast

from emucoll.errors import EmucollError
from emucoll.net.base import begin_drive
from emucoll.programs.calls import CallSite
from emucoll.programs.ports import Stream
from emucoll.programs.process import NotEmulated
from emucoll.programs.rank_loop import RankLoop

READ_BYTES = 256 * 1024
"""The most that a protocol receives at once, as in asyncio."""
_UNBOUNDED = 1 << 62
_LINUX_KEEPALIVE = {socket.TCP_KEEPIDLE: 7200, socket.TCP_KEEPINTVL: 75, socket.TCP_KEEPCNT: 9}
_RETRANSMISSION_S = 924.6
"""How long Linux resends data that is not acknowledged, with the default `tcp_retries2`."""
Name = tuple[str, int]


def os_error(code: int, text: str | None = None) -> OSError:
    """Return the exception that Python raises for an errno, such as ConnectionResetError."""
    return OSError(code, text or os.strerror(code))


class Socket:
    """What a program sees of a socket: its names, and options that have no effect, but for an
    SO_LINGER of zero and for keepalive.
    """

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP

    def __init__(self, name: Name, peer_name: Name | None = None) -> None:
        self._name, self._peer_name = name, peer_name
        self._options: dict[tuple[int, int], Any] = {}

    def getsockname(self) -> Name:
        """See `socket.socket`."""
        return self._name

    def getpeername(self) -> Name:
        """See `socket.socket`."""
        if self._peer_name is None:
            raise os_error(errno.ENOTCONN)
        return self._peer_name

    def setsockopt(self, level: int, option: int, value: object) -> None:
        """See `socket.socket`."""
        self._options[level, option] = value

    def getsockopt(self, level: int, option: int, _length: int = 0) -> Any:
        """See `socket.socket`."""
        is_no_delay = (level, option) == (socket.IPPROTO_TCP, socket.TCP_NODELAY)
        return self._options.get((level, option), int(is_no_delay))

    def fileno(self) -> int:
        """Return no descriptor: a program must not reach the real one."""
        return -1

    @property
    def resets_at_close(self) -> bool:
        """True if closing resets the connection, because SO_LINGER is on with a time of zero."""
        linger = self._options.get((socket.SOL_SOCKET, socket.SO_LINGER))
        # The option is a `struct linger`: two 4-byte integers, the switch and the time.
        return isinstance(linger, bytes) and any(linger[:4]) and not any(linger[4:])

    @property
    def keepalive_s(self) -> float | None:
        """The longest time until keepalive notices that the peer's host is dead, if it is on."""
        if not self._options.get((socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
            return None
        idle_s, interval_s, probes = (
            self._options.get((socket.IPPROTO_TCP, option), default)
            for option, default in _LINUX_KEEPALIVE.items()
        )
        return float(idle_s + probes * interval_s)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(socket.socket, name):
            raise AttributeError(name)
        raise NotEmulated(f"`{name}` of a stream's socket", "use its stream or transport")


class Transport(_FlowControlMixin):
    """One end of a connection. The network resumes `_read` and `_flush` outside of the rank, and
    they hand their outcome to its loop.
    """

    def __init__(
        self,
        loop: RankLoop,
        channel: Stream,
        sock: Socket,
        site: CallSite,
        on_lost: Callable[[Transport], None] | None = None,
    ) -> None:
        """`site` is the line that has connected or listened. It gets the bytes that a Protocol
        receives; those of streams count for the line that reads them.
        """
        names = {"sockname": sock.getsockname(), "peername": sock.getpeername()}
        super().__init__({"socket": TransportSocket(cast(Any, sock)), **names}, loop)
        self._rank_loop, self._channel, self._socket, self._site = loop, channel, sock, site
        self._on_lost, self._context = on_lost, copy_context()
        self._protocol: Any = None
        self._held: bytes | None = None
        """What was received while reading was paused."""
        self._is_paused = self._is_receiving = self._is_flushing = False
        self._has_read_eof = self._has_written_eof = False
        self._is_closing = self._is_lost = False
        self._after_unacknowledged_write: Callable[[], None] | None = None
        """Set from the death of the peer's host until the next write."""
        channel.bound = _UNBOUNDED  # the protocol is paused instead
        loop.resources[self] = None
        if loop.process.shared.on_call is not None:
            loop.process.shared.transports[self] = None

    def start(self, protocol: asyncio.BaseProtocol) -> None:
        """Call the protocol's `connection_made`, and start reading."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._receive()

    @property
    def peer(self) -> str:
        """The other end, as `address:port`."""
        return "{}:{}".format(*self._socket.getpeername())

    def _soon(self, callback: Callable[..., object], *arguments: object) -> None:
        if not self._rank_loop.is_ending:
            self._rank_loop.call_soon_threadsafe(callback, *arguments, context=self._context)

    def _drive(self, coroutine: Coroutine[Any, Any, None]) -> None:
        begin_drive(coroutine, self._on_network_error)

    def _on_network_error(self, error: BaseException) -> None:
        if isinstance(error, EmucollError):
            self._soon(self._reset)
        elif not isinstance(error, GeneratorExit):
            self._rank_loop.fail(error)

    def _reset(self) -> None:
        self._lose(os_error(errno.EPIPE if self._has_read_eof else errno.ECONNRESET))

    def note_dead_host(self, host: int, later: Callable[[float, Callable[[], None]], None]) -> None:
        """Let this simulated connection time out as on Linux, if its peer was on that host."""
        if self._is_lost or cast(Any, self._channel).peer.network.host != host:
            return
        self._after_unacknowledged_write = lambda: later(_RETRANSMISSION_S, self._time_out)
        if (keepalive_s := self._socket.keepalive_s) is not None:
            later(keepalive_s, self._end_probes)

    def _end_probes(self) -> None:
        # Linux sends no probes while it resends data.
        if self._after_unacknowledged_write is not None:
            self._time_out()

    def _time_out(self) -> None:
        if not self._rank_loop.process.is_dead:
            self._soon(self._lose, os_error(errno.ETIMEDOUT))

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """See asyncio."""
        self._protocol = protocol

    def get_protocol(self) -> Any:
        """See asyncio."""
        return self._protocol

    # -- reading

    def _receive(self) -> None:
        if self.is_reading() and not (self._is_receiving or self._has_read_eof):
            self._is_receiving = True
            self._drive(self._read())

    async def _read(self) -> None:
        # Copy the data: the channel's buffer is valid only until the next await.
        self._soon(self._deliver, bytes(await self._channel.recv_some(READ_BYTES)))

    def _deliver(self, data: bytes) -> None:
        if not self.is_reading():
            # `_is_receiving` stays set, so that no further read can overtake this data.
            self._held = data
            return
        protocol, self._is_receiving = self._protocol, False
        if not isinstance(protocol, asyncio.StreamReaderProtocol):
            self._site.received_bytes += len(data)
        try:
            if not data:
                self._has_read_eof = True
                if not protocol.eof_received():
                    self.close()
            elif isinstance(protocol, asyncio.BufferedProtocol):
                asyncio.protocols._feed_data_to_buffered_proto(protocol, data)  # type: ignore[attr-defined]
            else:
                protocol.data_received(data)
        except Exception as error:
            self._lose(error)
            raise
        self._receive()

    def is_reading(self) -> bool:
        """See asyncio."""
        return not (self._is_paused or self._is_closing)

    def pause_reading(self) -> None:
        """See asyncio."""
        self._is_paused = True

    def resume_reading(self) -> None:
        """See asyncio."""
        self._is_paused = False
        if self._held is not None:
            self._soon(self._deliver, self._held)
            self._held = None
        self._receive()

    # -- writing

    def write(self, data: Any) -> None:
        """See asyncio."""
        if not isinstance(data, bytes | bytearray | memoryview):
            kind = type(data).__name__
            raise TypeError(f"data argument must be a bytes-like object, not {kind!r}")
        if self._has_written_eof:
            raise RuntimeError("Cannot call write() after write_eof()")
        self._rank_loop.catch_up()
        if not data or self._is_lost:
            return
        # The program may reuse its buffer as soon as `write` returns.
        data = bytes(data)
        process = self._rank_loop.process
        site = process.shared.calls.count("write")
        if process.shared.on_call is not None and (
            on_end := process.observe_call(site, self.peer, data)
        ):
            on_end(None)
        site.sent_bytes += len(data)
        if start_timer := self._after_unacknowledged_write:
            self._after_unacknowledged_write = None
            start_timer()
        try:
            self._channel.send(data)
        except EmucollError:
            self._reset()
            return
        if self._channel.queued_bytes:
            if not self._is_flushing:
                self._is_flushing = True
                self._drive(self._flush())
            self._maybe_pause_protocol()  # type: ignore[attr-defined]

    async def _flush(self) -> None:
        await self._channel.flush()
        self._soon(self._on_flushed)

    def _on_flushed(self) -> None:
        if not self._is_lost:
            self._maybe_resume_protocol()  # type: ignore[attr-defined]
        # Check again: the protocol's `resume_writing` may have aborted the connection.
        if self._is_lost:
            return
        if self._channel.queued_bytes:  # more was written meanwhile
            self._drive(self._flush())
            return
        self._is_flushing = False
        if self._is_closing:
            self._lose(None)
        elif self._has_written_eof:
            self._channel.shutdown()

    def get_write_buffer_size(self) -> int:
        """See asyncio."""
        return self._channel.queued_bytes

    def can_write_eof(self) -> bool:
        """See asyncio."""
        return True

    def write_eof(self) -> None:
        """See asyncio."""
        self._rank_loop.catch_up()
        if not (self._is_closing or self._has_written_eof):
            self._has_written_eof = True
            if not self._is_flushing:
                self._channel.shutdown()

    # -- closing

    def is_closing(self) -> bool:
        """See asyncio."""
        return self._is_closing

    def close(self) -> None:
        """See asyncio. What was written is sent first."""
        self._is_closing = True
        if not self._is_flushing:
            self._lose(None)

    def abort(self) -> None:
        """See asyncio."""
        self._lose(None)

    def _lose(self, error: Exception | None) -> None:
        if not self._is_lost:
            self._is_closing = self._is_lost = True
            self._soon(self._call_connection_lost, error)

    def _call_connection_lost(self, error: Exception | None) -> None:
        try:
            self._protocol.connection_lost(error)
        finally:
            self._rank_loop.catch_up()
            self.end(closes=not self._rank_loop.is_ending)
            self._rank_loop.resources.pop(self, None)
            self._protocol = None
            if self._on_lost is not None:
                self._on_lost(self)

    def end(self, closes: bool) -> None:
        """See `Resource`."""
        self._is_closing = self._is_lost = True
        if closes and self._socket.resets_at_close:
            self._channel.abort()
        elif closes:
            self._channel.close()
