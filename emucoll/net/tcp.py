"""The network interface over real TCP, with IPv4 or IPv6.

One epoll instance per process watches all sockets. The event loop (uvloop or asyncio) sees only the
descriptor of that instance. Sockets are edge-triggered, and are registered once, when a coroutine
first has to wait for them. An event is dispatched through a list, so that a received block
costs neither an event-loop handle nor an epoll_ctl.

A process binds its outgoing connections to its own source address without a port
(IP_BIND_ADDRESS_NO_PORT), so that the kernel chooses the port when connecting, separately for each
destination. One address can then have far more connections than there are ports.

This module must not know what the bytes mean.
"""

import asyncio
import errno
import fcntl
import mmap
import os
import select
import socket
import sys
import termios
import types
from collections.abc import Awaitable, Callable, Generator, Iterable
from contextlib import suppress
from typing import Any

from emucoll.errors import ConnectFailed, ConnectionClosed, DeadlineExceeded, ListenFailed
from emucoll.net.base import LISTEN_BACKLOG, Address, Buffer, Channel
from emucoll.net.clock import TcpClock as TcpClock  # users' algorithms import it from here
from emucoll.net.counters import Counters
from emucoll.net.dispatch import Dispatcher, Watched
from emucoll.net.waits import (
    READY,
    Pollable,
    Stepped,
    begin_read_wait,
    never_inside_drive,
    wait_readable,
    wait_writable,
)

SMALL_BYTES = 4096
"""The longest message that is assembled by concatenating the pieces in which it arrives. A longer
one gets a buffer of its full size once it arrives in more than one piece.
"""
SEND_BOUND_BYTES = 256 * 1024
"""`send` suspends its caller while more than this many bytes are queued in user space."""
SCRATCH_BYTES = 256 * 1024
"""The most bytes that `recv_some` returns. With reads of 64 KiB, the kernel's TCP memory fills up;
see docs/measurements.md.
"""
ACKNOWLEDGED_POLL_S, ACKNOWLEDGED_POLL_MAX_S = 0.01, 0.5
"""The first and the longest pause, in seconds, between checks whether sent bytes were acknowledged.
"""

_IP_BIND_ADDRESS_NO_PORT = 24  # from <linux/in.h>; only later versions of Python have it
_IN = select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET
_INOUT = _IN | select.EPOLLOUT
GONE = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR
"""The events that mean that the peer has closed the connection or that it failed."""
_MORE_DESCRIPTORS = 1024
_DONT_WAIT = socket.MSG_DONTWAIT
_STREAM = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_BACKLOG_END = 28  # struct tcp_info up to tcpi_unacked: a listener's unaccepted connections
_SO_MEMINFO, _DROPS_END = 55, 36  # from <asm-generic/socket.h>; its array up to SK_MEMINFO_DROPS
_RESET_ERRNOS = (errno.ECONNRESET, errno.EPIPE, errno.ETIMEDOUT, errno.ENOTCONN)


class TcpChannel(Pollable):
    """One TCP connection with TCP_NODELAY (implements `emucoll.net.base.Channel`)."""

    __slots__ = (
        "_ahead",
        "_broken",
        "_gone",
        "_network",
        "_queue",
        "_readable",
        "_registered",
        "_sock",
        "bound",
    )

    def __init__(
        self, network: "TcpNetwork", sock: socket.SocketType, fd: int, readable: bool
    ) -> None:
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
        self._gone = self._broken = False
        self._registered = False
        self.bound = SEND_BOUND_BYTES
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
        return self._drained(0) if self._queue or self._broken else READY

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
    def _drained(self, limit: int) -> Generator[object, None, None]:
        """Wait until at most `limit` bytes are queued. Raises ConnectionClosed if the peer closed
        the connection.
        """
        while self._queue and len(self._queue) > limit:  # woken when the queue is empty
            yield from wait_writable(self)
        if self._broken:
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
                self._broken = True
                break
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

    # -- lending the descriptor to a `Borrower`

    def is_idle(self) -> bool:
        """Return whether the channel can be lent: it is open, nothing is queued, no reader is
        waiting, and at most one byte was read ahead.
        """
        return (
            self._sock.fileno() >= 0
            and len(self._ahead) < 2
            and not (self._queue or self._broken or self.reader)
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
            self._broken, self._queue = True, None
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


class TcpListener(Pollable):
    """A bound, listening socket (implements `emucoll.net.base.Listener`)."""

    __slots__ = ("_network", "_port", "_registered", "_sock", "hear_of")

    def __init__(self, network: "TcpNetwork", sock: socket.SocketType, port: int) -> None:
        """Take over a non-blocking socket that listens on the network's own address."""
        Pollable.__init__(self)
        self._network = network
        self._sock = sock
        self._registered = False
        self._port = port
        self.hear_of: Callable[[TcpChannel, str], None] | None = None
        """An optional function that is called with each accepted connection and the peer's IP
        address.
        """
        network.channels[sock.fileno()] = self

    @property
    def address(self) -> Address:
        """See Listener.address. Keeping it would cost every rank memory."""
        host, _, *flowinfo_and_scope = self._network.bound_name
        return Address(host, self._port, *flowinfo_and_scope)

    async def accept(self) -> TcpChannel:
        """See Listener.accept. Skips peers that closed the connection before it was accepted."""
        never_inside_drive("Listener.accept")
        # Try before waiting: one edge-triggered event can stand for many connections.
        while (channel := self._take()) is None:
            self._watch()
            await wait_readable(self)
        return channel

    def fileno(self) -> int:
        """Return the descriptor, for a compiled loop that accepts while `accept` is not called."""
        return self._sock.fileno()

    def waiting(self) -> int:
        """Return how many connections have not been accepted yet; 0 if the kernel does not report
        it.
        """
        if self._sock.fileno() < 0:
            return 0
        info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_END)
        return int.from_bytes(info[_BACKLOG_END - 4 :], sys.byteorder) if info else 0

    def overflow(self) -> tuple[int, int]:
        """Return the capacity of the accept queue, and how many packets the kernel has dropped at
        this listener because the queue was full; zeros if the kernel does not report them.
        """
        try:
            info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_END + 4)
            memory = self._sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _DROPS_END)
        except OSError:
            return 0, 0
        # For a listener, Linux puts the queue's capacity in tcpi_sacked, which follows
        # tcpi_unacked.
        backlog, dropped = info[_BACKLOG_END:], memory[_DROPS_END - 4 :]
        return int.from_bytes(backlog, sys.byteorder), int.from_bytes(dropped, sys.byteorder)

    def _watch(self) -> None:
        """Ask epoll to report new peers."""
        if not self._registered:
            self._network.counters.other += 1
            self._network.epoll.register(self._sock.fileno(), select.EPOLLIN | select.EPOLLET)
            self._registered = True

    def _take(self) -> TcpChannel | None:
        """Accept the next connection, or return None if there is none yet. Raises the same errors
        as `accept`.
        """
        while True:
            self._network.counters.accepts += 1
            try:
                fd, peer = self._sock._accept()  # type: ignore[attr-defined]  # half the cost of accept()
            except BlockingIOError:
                return None
            except (ConnectionAbortedError, InterruptedError):
                continue
            except OSError as error:
                if self._sock.fileno() < 0:
                    raise ConnectionClosed("the listener was closed") from None
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    raise ListenFailed(
                        f"no descriptor left to accept with ({error.strerror})"
                    ) from None
                raise ListenFailed(f"accept failed: {error.strerror}") from None
            channel = self._network.adopt(fd)
            if self.hear_of is not None:
                self.hear_of(channel, peer[0])
            return channel

    def ready(self, _event: int) -> None:
        """Resume the coroutine that waits for a peer, if there is one; else the next `accept` finds
        the peer.
        """
        if self.reader is not None:
            self.reader.step()

    def close(self) -> None:
        """See Listener.close."""
        if self._sock.fileno() < 0:
            return
        self._network.channels[self._sock.fileno()] = None
        self._sock.close()
        if self.reader is not None:
            self.reader.step()

    abort = close


class _Connecting(Pollable):
    """A connection that the kernel is still establishing."""

    __slots__ = ("_sock",)

    def __init__(self, sock: socket.SocketType) -> None:
        super().__init__()
        self._sock = sock

    def ready(self, _event: int) -> None:
        if self.writer is not None:
            self.writer.step()

    def abort(self) -> None:
        """Close the socket, which lets the coroutine that waits for the connection fail."""
        self._sock.close()
        self.ready(0)


class TcpNetwork:
    """All sockets of a process (implements `emucoll.net.base.Network`)."""

    _channel_type: Callable[..., TcpChannel] = TcpChannel
    _listener_type: Callable[..., TcpListener] = TcpListener

    def __init__(self, source: str, after_dispatch: Callable[[], None] | None = None) -> None:
        """Use the address `source`, IPv4 or IPv6, and the running event loop. `after_dispatch` is
        called after each round of events.
        """
        self.source = source
        """The address of this process's listeners and outgoing connections."""
        self.bound_name: tuple[Any, ...] = ()
        """The kernel's name of the newest listener. Those of the others differ only in the port."""
        self.counters = Counters()
        self.epoll = select.epoll()
        self.channels: list[Watched | None] = [None]
        """The objects that handle the events, by descriptor. A dictionary would take eight times
        the memory.
        """
        self.peak_descriptors = 0
        """The highest number that a socket's descriptor has had."""
        self.scratch = memoryview(mmap.mmap(-1, SCRATCH_BYTES, mmap.MAP_PRIVATE))  # no page yet
        """The buffer into which `recv_some` of all channels reads."""
        self.receive_buffer_bytes: int | None = None
        """The receive buffer of accepted connections; None lets the kernel tune it, as
        NCCL does.
        """
        self._family = socket.AF_INET6 if ":" in source else socket.AF_INET
        self.dispatcher = Dispatcher(self.epoll, self.channels, self.counters, after_dispatch)

    def dispatch_in_order(self, channels: Iterable[tuple[Channel, float]]) -> None:
        """Serve the ready channel with the lowest order first from now on.

        This is for a pipelined ring: the data that travels through the ranks of one process then
        moves as one piece. If channels were served as they become ready, the data would break up
        into as many pieces as there are ranks, each with a read and a write of its own. The pieces
        all move at the same speed, so they would never merge again.
        """
        for channel, order in channels:
            assert isinstance(channel, TcpChannel)
            channel.order = order
        self.dispatcher.by_priority = True

    def listen(self, backlog: int = LISTEN_BACKLOG) -> TcpListener:
        """See Network.listen."""
        self.counters.other += 3
        try:
            sock, _ = self._socket()
        except OSError as error:
            raise ListenFailed(f"no socket for a listener: {error.strerror}") from None
        try:
            # Accepted sockets inherit these options.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.receive_buffer_bytes is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self.receive_buffer_bytes)
            sock.bind((self.source, 0))
            sock.listen(backlog)
            self.bound_name = sock.getsockname()
        except OSError as error:
            sock.close()
            why = (
                "all ephemeral ports of this address are taken"
                if error.errno == errno.EADDRINUSE
                else error.strerror
            )
            raise ListenFailed(f"no listener on {self.source}: {why}") from None
        return self._listener_type(self, sock, self.bound_name[1])

    def _socket(self) -> tuple[socket.SocketType, int]:
        """Return a new non-blocking socket and its descriptor."""
        sock = socket.SocketType(self._family, _STREAM)
        fd = sock.fileno()
        if fd > self.peak_descriptors:
            self.peak_descriptors = fd
            if fd >= len(self.channels):
                self.make_room(fd)
        return sock, fd

    def make_room(self, fd: int) -> None:
        """Extend `channels`, so that it has an entry for the descriptor `fd` and some to spare."""
        self.channels += [None] * (fd + _MORE_DESCRIPTORS - len(self.channels))

    def adopt(self, fd: int) -> TcpChannel:
        """Return a Channel for an accepted connection, given its descriptor."""
        if fd > self.peak_descriptors:
            self.peak_descriptors = fd
            if fd >= len(self.channels):
                self.make_room(fd)
        sock = socket.SocketType(self._family, _STREAM, 0, fd)
        return self._channel_type(self, sock, fd, True)

    async def connect(self, address: Address, deadline_s: float) -> TcpChannel:
        """See Network.connect."""
        never_inside_drive("Network.connect")
        self.counters.connects += 1
        try:
            sock, fd = self._socket()
        except OSError as error:
            raise ConnectFailed(
                f"no socket to connect to {address}: {error.strerror}", error.errno or 0
            ) from None
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            target: tuple[object, ...] = address
            if self._family == socket.AF_INET:
                sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
                sock.bind((self.source, 0))
                target = address[:2]
            code = sock.connect_ex(target)
            if code == errno.EINPROGRESS:
                # On loopback the peer has answered already, but the kernel could not process that
                # while connect held the socket lock. A second call gets the result.
                code = sock.connect_ex(target)
            if code == errno.EALREADY:
                code = await self._finish_connect(sock, address, deadline_s)
            if code:
                raise ConnectFailed(f"cannot connect to {address}: {os.strerror(code)}", code)
        except OSError as error:
            sock.close()
            raise ConnectFailed(
                f"cannot connect to {address}: {error.strerror}", error.errno or 0
            ) from None
        except BaseException:
            sock.close()
            raise
        return self._channel_type(self, sock, fd, False)

    async def _finish_connect(
        self, sock: socket.SocketType, address: Address, deadline_s: float
    ) -> int:
        """Wait until the kernel has established the connection or given up, and return the errno, 0
        for success. Raises DeadlineExceeded after `deadline_s` seconds.
        """
        fd = sock.fileno()
        connecting = _Connecting(sock)
        self.channels[fd] = connecting
        self.epoll.register(fd, select.EPOLLOUT | select.EPOLLET)
        self.counters.other += 2
        try:
            async with asyncio.timeout(deadline_s):
                await wait_writable(connecting)
        except TimeoutError:
            raise DeadlineExceeded(f"{address} did not answer within {deadline_s:g} s") from None
        finally:
            # The new channel registers the socket itself, which fails if it is still registered.
            if sock.fileno() >= 0:
                self.channels[fd] = None
                self.epoll.unregister(fd)
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    @property
    def held_descriptors(self) -> int:
        """The number of open sockets."""
        return len(self.channels) - self.channels.count(None)

    def close(self) -> None:
        """Reset all connections and close all listeners and the epoll instance."""
        for channel in list(filter(None, self.channels)):
            channel.abort()
        self.channels[:] = [None] * len(self.channels)
        if not self.epoll.closed:
            self.dispatcher.close()
            self.epoll.close()
