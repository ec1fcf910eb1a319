"""One connection of the TCP network (`emucoll.net.tcp`): sending, receiving and closing.

The socket is edge-triggered, and is registered with epoll once, when a coroutine first has to wait
for it. This module must not know what the bytes mean.
"""

import asyncio
import errno
import fcntl
import os
import select
import socket
import termios
import types
from collections.abc import Awaitable, Generator
from contextlib import suppress
from typing import Protocol

from emucoll.errors import ConnectFailed, ConnectionClosed
from emucoll.net.base import Address, Buffer
from emucoll.net.counters import Counters
from emucoll.net.dispatch import Watched
from emucoll.net.waits import (
    READY,
    Pollable,
    Stepped,
    begin_read_wait,
    wait_readable,
    wait_writable,
)

SMALL_BYTES = 4096
"""The longest message that is assembled by concatenating the pieces in which it arrives. A longer
one gets a buffer of its full size once it arrives in more than one piece.
"""
SEND_BOUND_BYTES = 256 * 1024
"""`send` suspends its caller while more than this many bytes are queued in user space."""
ACKNOWLEDGED_POLL_S, ACKNOWLEDGED_POLL_MAX_S = 0.01, 0.5
"""The first and the longest pause, in seconds, between checks whether sent bytes were acknowledged.
"""

_IN = select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET
_INOUT = _IN | select.EPOLLOUT
GONE = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR
"""The events that mean that the peer has closed the connection or that it failed."""
_DROPPED = bytearray()
"""The queue of a channel whose queued bytes were lost with the connection. It stays empty."""
_DONT_WAIT = socket.MSG_DONTWAIT
_RESET_ERRNOS = (errno.ECONNRESET, errno.EPIPE, errno.ETIMEDOUT, errno.ENOTCONN)


class Sockets(Protocol):
    """What the channels of one process share (see `emucoll.net.tcp.TcpNetwork`)."""

    counters: Counters
    epoll: select.epoll
    channels: list[Watched | None]
    scratch: memoryview


class TcpChannel(Pollable):
    """One TCP connection with TCP_NODELAY (implements `emucoll.net.base.Channel`)."""

    __slots__ = (
        "_ahead",
        "_gone",
        "_network",
        "_queue",
        "_readable",
        "_registered",
        "_sock",
        "bound",
        "opened_at",
    )

    def __init__(self, network: Sockets, sock: socket.SocketType, fd: int, readable: bool) -> None:
        """Take over a connected socket.

        If `readable` is true, bytes may have arrived already, and the first read is tried at once.
        Otherwise it waits for an event.
        """
        Pollable.__init__(self)  # `super()` would cost as much as all the rest
        self._network = network
        self._sock = sock
        self._ahead = b""
        self._queue: bytearray | None = None
        self._readable = readable
        self._gone = self._registered = False
        self.bound = SEND_BOUND_BYTES
        self.opened_at: tuple[str, int] | None = None
        """The file and the line of the user's code that has connected, if that was noted."""
        network.channels[fd] = self

    # -- sending

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        """See Channel.send."""
        counters = self._network.counters
        counters.messages += messages
        size = len(data)
        counters.bytes_sent += size
        # New bytes must not overtake queued ones, even if the socket has room by now.
        if self._queue:
            self._queue += data
        else:
            counters.writes += 1
            try:
                sent = self._sock.send(data, _DONT_WAIT)
            except BlockingIOError:
                sent = 0
            except OSError as error:
                raise self.error_for(error) from None
            if sent == size:
                return READY
            self._queue = bytearray(memoryview(data)[sent:])
            self._await_writable()
        return READY if len(self._queue) <= self.bound else self._drained(self.bound)

    @property
    def queued_bytes(self) -> int:
        """The bytes that were sent, and that the kernel has not taken yet."""
        return len(self._queue or b"")

    def shutdown(self) -> None:
        """End the stream in the sending direction. Nothing may be queued."""
        with suppress(OSError):  # the connection is lost, which the next read shows
            self._sock.shutdown(socket.SHUT_WR)

    def flush(self) -> Awaitable[None]:
        """See Channel.flush."""
        return READY if self._queue is None else self._drained(0)

    async def acknowledged(self) -> None:
        """See Channel.acknowledged. On loopback the acknowledgement is there at once, unless the
        peer's accept queue was full. Then the kernel retransmits, and this method polls.
        """
        await self.flush()
        pause_s = ACKNOWLEDGED_POLL_S
        while self._has_unacked_bytes():
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, ACKNOWLEDGED_POLL_MAX_S)

    def _has_unacked_bytes(self) -> bool:
        """Return whether sent bytes are still unacknowledged. Raises ConnectionClosed if the
        connection is lost.
        """
        self._network.counters.other += 1
        # TIOCOUTQ is the same number as SIOCOUTQ.
        waiting = fcntl.ioctl(self._sock.fileno(), termios.TIOCOUTQ, bytes(4))
        if waiting == bytes(4):
            return False
        # The count stays above 0 after a reset, so only the error shows that waiting is useless.
        code = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise ConnectionClosed(f"the connection was lost: {os.strerror(code)}")
        return True

    @types.coroutine
    def _drained(self, limit: int) -> Generator[object]:
        """Wait until at most `limit` bytes are queued. Raises ConnectionClosed if the peer closed
        the connection.
        """
        while self._queue and len(self._queue) > limit:  # woken when the queue is empty
            yield from wait_writable(self)
        if self._queue is _DROPPED:
            raise ConnectionClosed("the peer closed the connection while data was queued for it")

    def _await_writable(self) -> None:
        """Ask epoll to report when the socket can take more bytes."""
        self._network.counters.other += 1
        if self._registered:
            self._network.epoll.modify(self._sock.fileno(), _INOUT)
        else:
            self._network.epoll.register(self._sock.fileno(), _INOUT)
            self._registered = True

    def _write_queue(self) -> None:
        """Write as much of the queue as the socket takes. If the connection is lost, drop the rest
        and let `_drained` raise the error.
        """
        queue = self._queue
        while queue:
            self._network.counters.writes += 1
            try:
                # The view must be released before `del`, which resizes the bytearray.
                with memoryview(queue) as view:
                    sent = self._sock.send(view, _DONT_WAIT)
            except BlockingIOError:
                return
            except OSError:
                self._queue = _DROPPED
                return
            del queue[:sent]
        self._queue = None

    # -- receiving

    @types.coroutine
    def recv(self, n: int) -> Generator[object, None, bytes]:
        """See Channel.recv."""
        data = self._ahead
        try:
            while len(data) < n:
                if data and n > SMALL_BYTES:
                    break
                if not self._readable:
                    if not self._registered:
                        self._register()
                    waits_for = begin_read_wait(self)
                    try:
                        yield waits_for
                    finally:
                        self.reader = None
                # Ask for one byte more than needed: a shorter result shows that the socket is
                # empty, which saves a read that fails with EAGAIN. Not more, so that each message
                # still costs a read of its own.
                missing = n - len(data)
                self._network.counters.reads += 1
                try:
                    more = self._sock.recv(missing + 1, _DONT_WAIT)
                except BlockingIOError:
                    self._readable = False
                    continue
                except OSError as error:
                    raise self.error_for(error) from None
                if len(more) == missing:  # the usual case
                    # If the peer has closed the connection, no further event will arrive. The next
                    # read must then go ahead without one, to find the end of the stream.
                    self._readable, self._ahead = self._gone, b""
                    return data + more
                if len(more) < missing:
                    if not more:
                        raise self._short_read_error(n, len(data))
                    self._readable = self._gone
                data += more
        except BaseException:
            self._ahead = data
            raise
        if len(data) < n:
            return (yield from self._recv_large(data, n))
        if len(data) == n:
            self._ahead = b""
            return data
        self._ahead = data[n:]
        return data[:n]

    def _recv_large(self, head: bytes, n: int) -> Generator[object, None, bytes]:
        """Receive a message of `n` bytes, which begins with `head`, into one buffer of its full
        size.
        """
        buffer = bytearray(n)
        have = len(head)
        buffer[:have] = head
        try:
            with memoryview(buffer) as view:
                while have < n:
                    if not self._readable:
                        if not self._registered:
                            self._register()
                        yield from wait_readable(self)
                    got = self._read_into(view[have:])
                    if got == 0:
                        raise self._short_read_error(n, have)
                    have += max(got, 0)
        except BaseException:
            self._ahead = bytes(buffer[:have])
            raise
        self._ahead = b""
        return bytes(buffer)

    def _short_read_error(self, n: int, have: int) -> ConnectionClosed:
        """Return the error for a peer that closed the connection after `have` of `n` bytes."""
        return ConnectionClosed(f"the peer closed the connection {n - have} bytes short of {n}")

    @types.coroutine
    def recv_some(self, limit: int) -> Generator[object, None, Buffer]:
        """See Channel.recv_some."""
        if self._ahead:
            data, self._ahead = self._ahead[:limit], self._ahead[limit:]
            return data
        view = self._network.scratch
        if limit < len(view):
            view = view[:limit]
        while True:
            if not self._readable:
                if not self._registered:
                    self._register()
                waits_for = begin_read_wait(self)
                try:
                    yield waits_for
                finally:
                    self.reader = None
            got = self._read_into(view)
            if got >= 0:
                return view[:got]

    def _read_into(self, view: memoryview) -> int:
        """Read once into `view`. Returns the number of bytes, 0 at the end of the stream, or -1 if
        none have arrived.
        """
        self._network.counters.reads += 1
        try:
            got = self._sock.recv_into(view, 0, _DONT_WAIT)
        except BlockingIOError:
            self._readable = False
            return -1
        except OSError as error:
            raise self.error_for(error) from None
        # As in `recv`, a short read shows that the socket is empty, which saves a failing read.
        if got < len(view) and got and not self._gone:
            self._readable = False
        return got

    def _register(self) -> None:
        """Let the next read wait for an event. Epoll also reports what has arrived already."""
        self._network.counters.other += 1
        self._network.epoll.register(self._sock.fileno(), _IN)
        self._readable, self._registered = False, True

    def delay_acknowledgements(self) -> None:
        """Make the kernel send one acknowledgement per read. After a pause, it would otherwise
        acknowledge each segment.
        """
        self._network.counters.other += 1
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)

    def never_block(self) -> None:
        """Prepare for calls that cannot be given MSG_DONTWAIT. An accepted socket would block."""
        self._network.counters.other += 1
        self._sock.setblocking(False)

    def own_address(self) -> Address:
        """Return the address of this end. Raises OSError if the connection is closed."""
        return Address(*self._sock.getsockname())

    def peer_address(self) -> Address:
        """Return the peer's address. Raises OSError if the connection has ended."""
        return Address(*self._sock.getpeername())

    def leads_to(self, other: TcpChannel) -> bool:
        """Return whether this end and `other` are the two ends of one open connection."""
        own, far = self._sock, other._sock
        try:
            return bool(
                own.getpeername() == far.getsockname() and far.getpeername() == own.getsockname()
            )
        except OSError:
            return False

    # -- lending the descriptor to a `Borrower`

    def is_idle(self) -> bool:
        """Return whether the channel can be lent: it is open, nothing is queued, no reader is
        waiting, and at most one byte was read ahead.
        """
        return (
            self._sock.fileno() >= 0
            and len(self._ahead) < 2
            and self._queue is None
            and self.reader is None
        )

    def lend(self, reader: Stepped) -> tuple[int, bool, bool, int]:
        """Return the descriptor (-1 if closed), whether it may be readable, whether the peer has
        gone, and the byte that was read ahead (-1 if none). `reader.step` is called when these
        change.
        """
        self.reader = reader
        if not self._registered:
            self._register()
        ahead = self._ahead[0] if self._ahead else -1
        return self._sock.fileno(), self._readable, self._gone, ahead

    def take_back(self, readable: bool, gone: bool, ahead: int) -> None:
        """End the loan, and take over the borrower's current values of what `lend` returned."""
        self.reader, self._gone = None, gone
        self._readable = readable or self._sock.fileno() < 0
        self._ahead = b"" if ahead < 0 else bytes((ahead,))

    def put_back(self, data: bytes) -> None:
        """Let `data` be received before anything else."""
        self._ahead = data + self._ahead

    # -- events and closing

    def ready(self, event: int) -> None:
        """Handle an `event` that the kernel reported, and resume the coroutines waiting for it."""
        if event != select.EPOLLIN or self.writer is not None:  # more than the usual arrival
            if event & GONE:
                self._gone = True
            if event & select.EPOLLOUT and self._queue:
                self._write_queue()
            if self.writer is not None and not self._queue:
                self.writer.step()
            if not event & ~select.EPOLLOUT:
                return
        # Errors and hang-ups resume the reader too, whose next read then reports them.
        self._readable = True
        if self.reader is not None:
            self.reader.step()

    def error_for(self, error: OSError) -> Exception:
        """Return the exception for an error of the socket."""
        if error.errno in _RESET_ERRNOS or self._sock.fileno() < 0:
            return ConnectionClosed(f"the connection was lost: {error.strerror or error}")
        return ConnectFailed(f"the socket failed: {error.strerror or error}")

    def close(self) -> None:
        """See Channel.close."""
        fd = self._sock.fileno()
        if fd < 0:
            return
        # Closing cannot wait, so whatever the kernel does not take now is lost. Callers that need
        # all bytes delivered call `flush` first.
        if self._queue:
            self._write_queue()
        self._network.channels[fd] = None
        if self._queue is not None:
            self._queue = _DROPPED
        self._sock.close()
        self._readable = True  # so that a waiting reader tries to read and gets the error
        writer, reader = self.writer, self.reader
        if writer is not None:
            writer.step()
        if reader is not None:
            reader.step()

    def abort(self) -> None:
        """Close the connection with a reset, which leaves no TIME_WAIT behind. For the end of a
        run.
        """
        if self._sock.fileno() >= 0:
            # This `struct linger` is on with a timeout of 0, which makes `close` send a reset.
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
            self.close()
