"""The network interface over real TCP, with IPv4 or IPv6.

One epoll instance per process watches all sockets. The event loop (uvloop or asyncio) sees only the
descriptor of that instance. An event is dispatched through a list, so that a received block costs
neither an event-loop handle nor an epoll_ctl. The connections are in `emucoll.net.tcp_channel`.

A process binds its outgoing connections to its own source address without a port
(IP_BIND_ADDRESS_NO_PORT), so that the kernel chooses the port when connecting, separately for each
destination. One address can then have far more connections than there are ports.

This module must not know what the bytes mean.
"""

import asyncio
import errno
import mmap
import os
import select
import socket
import sys
from collections.abc import Callable, Iterable
from typing import Any

from emucoll.errors import ConnectFailed, ConnectionClosed, DeadlineExceeded, ListenFailed
from emucoll.net.base import LISTEN_BACKLOG, Address, Channel
from emucoll.net.clock import TcpClock as TcpClock  # users' algorithms import it from here
from emucoll.net.counters import Counters
from emucoll.net.dispatch import Dispatcher, Watched
from emucoll.net.tcp_channel import TcpChannel as TcpChannel
from emucoll.net.waits import (
    Pollable,
    never_inside_drive,
    wait_readable,
    wait_writable,
)
from emucoll.source_files import awaiting_line

SCRATCH_BYTES = 256 * 1024
"""The most bytes that `recv_some` returns. With smaller reads, the kernel's TCP memory fills up."""

_IP_BIND_ADDRESS_NO_PORT = 24  # from <linux/in.h>; only later versions of Python have it
_MORE_DESCRIPTORS = 1024
_STREAM = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_BACKLOG_END = 28  # struct tcp_info up to tcpi_unacked: a listener's unaccepted connections
_SO_MEMINFO, _DROPS_END = 55, 36  # from <asm-generic/socket.h>; its array up to SK_MEMINFO_DROPS


class TcpListener(Pollable):
    """A bound, listening socket (implements `emucoll.net.base.Listener`)."""

    __slots__ = ("_network", "_port", "_registered", "_sock", "hear_of")

    def __init__(self, network: TcpNetwork, sock: socket.SocketType, port: int) -> None:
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
            except ConnectionAbortedError, InterruptedError:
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
        self.receives_both_ways = False
        """Whether the connections that this network opens get that receive buffer too."""
        self.notes_lines = False
        """Whether connections get `opened_at`. Reading the stack costs each rank 400 bytes."""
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
            if self.receives_both_ways and self.receive_buffer_bytes is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, self.receive_buffer_bytes)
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
        channel = self._channel_type(self, sock, fd, False)
        if self.notes_lines:
            channel.opened_at = awaiting_line()
        return channel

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
