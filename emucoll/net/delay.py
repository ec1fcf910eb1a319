"""Real TCP with added latency: the receiving side holds each message back for the latency of a hop.

With it, a run of few ranks is limited by latency, as a cluster is, and not by this machine's cores.
Received bytes are delivered `delay_s` after their arrival, however many arrived before them:
messages that are under way at the same time are delayed by the same time, not one after the other.
The kernel reports when they arrived (SO_TIMESTAMPNS). A process that is busy with other ranks reads
them later, and that wait counts towards the delay instead of adding to it. The end of a connection
is delayed too; its establishment is not. Event loops round their timers to a millisecond, so each
network has one timerfd, which is precise to some microseconds.

A delayed channel reads whatever arrives at once, even if no rank waits for it, so that the kernel's
buffers never block a sender.
"""

import ctypes
import errno
import os
import select
import socket
import struct
import time
import types
from collections import deque
from collections.abc import Callable, Generator
from heapq import heappop, heappush
from itertools import count

from emucoll.errors import ConnectionClosed, NetworkError
from emucoll.net.base import Buffer
from emucoll.net.tcp import TcpListener, TcpNetwork
from emucoll.net.tcp_channel import GONE, TcpChannel
from emucoll.net.waits import Pollable, begin_read_wait, never_inside_drive, wait_readable

_CLOCK_MONOTONIC, _NONBLOCK, _CLOEXEC, _ABSOLUTE = 1, 0o4000, 0o2000000, 1  # from <sys/timerfd.h>
_READ_BYTES = 64 * 1024
"""The most bytes that are read at once."""
TAKEN_CONNECTIONS = 4096
"""The number of accepted connections that a listener holds for its process. Further ones stay in
the kernel until the process takes some.
"""
HELD_BYTES = 4 << 20
"""The number of received bytes above which a channel leaves further ones in the kernel."""
_NS_PER_S = 1_000_000_000
_SO_TIMESTAMPNS = 35  # from <asm-generic/socket.h>; also the control message's type
_TIMESPEC = struct.Struct("@qq")
_CONTROL_BYTES = socket.CMSG_SPACE(_TIMESPEC.size)


class _Timerfd:
    """A timer of the kernel's monotonic clock, set to an absolute time."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self.fd = self._libc.timerfd_create(_CLOCK_MONOTONIC, _NONBLOCK | _CLOEXEC)
        if self.fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create")

    def set(self, at_s: float) -> None:
        """Let the timer expire once at `at_s`, or at once if that time has passed."""
        # An expiry time of 0 would disarm the timer.
        nanoseconds = max(1, round(at_s * _NS_PER_S))
        # struct itimerspec: no interval, then the first expiry.
        spec = (ctypes.c_long * 4)(0, 0, *divmod(nanoseconds, _NS_PER_S))
        if self._libc.timerfd_settime(self.fd, _ABSOLUTE, spec, None):
            raise OSError(ctypes.get_errno(), "timerfd_settime")

    def close(self) -> None:
        os.close(self.fd)


class Alarms(Pollable):
    """Calls functions at given times, for all channels of a network. The network's epoll instance
    watches a single timerfd for it.
    """

    def __init__(self, network: TcpNetwork) -> None:
        super().__init__()
        self._timer = _Timerfd()
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._number = count()
        self._set_for = float("inf")
        self._network = network
        network.make_room(self._timer.fd)
        network.channels[self._timer.fd] = self
        network.epoll.register(self._timer.fd, select.EPOLLIN | select.EPOLLET)

    def at(self, due_s: float, call: Callable[[], None]) -> None:
        """Call `call` at the time `due_s` of the monotonic clock."""
        # The serial number breaks ties, because functions cannot be compared.
        heappush(self._heap, (due_s, next(self._number), call))
        self._set()

    def _set(self) -> None:
        """Set the timer to the earliest call, if it is not set to that or an earlier time."""
        if self._heap and self._heap[0][0] < self._set_for:
            self._set_for = self._heap[0][0]
            self._timer.set(self._set_for)
            self._network.counters.other += 1

    def ready(self, _event: int) -> None:
        """Make the calls that are due, since the timer has expired."""
        # The timerfd is never read: it is edge-triggered, and setting it again clears its count.
        self._set_for = float("inf")
        while self._heap and self._heap[0][0] <= time.monotonic():
            heappop(self._heap)[2]()
        self._set()

    def abort(self) -> None:
        """Drop all calls and close the timer."""
        self._heap.clear()
        self._timer.close()


class LateChannel(TcpChannel):
    """A TcpChannel that delivers received bytes `delay_s` seconds late. Sending is not delayed."""

    __slots__ = ("_alarms", "_delayed", "_error", "_full", "_due", "_held", "_ended", "delay_s")

    def __init__(
        self,
        network: LateNetwork,
        sock: socket.SocketType,
        fd: int,
        readable: bool,
    ) -> None:
        """Take over a connected socket (see TcpChannel). Bytes that have already arrived are
        delayed too.
        """
        super().__init__(network, sock, fd, readable)
        self.delay_s = network.delay_s
        self._alarms = network.alarms
        self._delayed: deque[tuple[float, bytes]] = deque()
        """Received bytes that are not due yet, each piece with the time at which it is; b"" is the
        stream's end.
        """
        self._due = bytearray()
        """Bytes that are due and have not been read."""
        self._held = 0
        """The number of bytes in `_delayed` and `_due`."""
        self._ended = self._full = False
        """Whether the stream's end is due, and whether the channel holds more than HELD_BYTES."""
        self._error: Exception | None = None
        sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self._register()
        if readable:
            self._take()

    def ready(self, event: int) -> None:
        """Handle an event as TcpChannel does, but read what has arrived at once, for later
        delivery.
        """
        # The base class gets only the write event, or it would resume the reader too early.
        super().ready(event & select.EPOLLOUT)
        self._gone = self._gone or bool(event & GONE)
        if event & ~select.EPOLLOUT and self._sock.fileno() >= 0:
            self._take()

    def _take(self) -> None:
        """Read all bytes that have arrived and schedule their delivery."""
        while not self._full:
            self._network.counters.reads += 1
            age_s = 0.0
            try:
                data, notes, _, _ = self._sock.recvmsg(
                    _READ_BYTES, _CONTROL_BYTES, socket.MSG_DONTWAIT
                )
                if notes:
                    age_s = _age_s(notes[0][2])
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.EINTR:
                    continue
                # An error is delayed like the end of the stream, so earlier bytes arrive first.
                self._error = self.error_for(error)
                data = b""
            self._held += len(data)
            self._full = self._held > HELD_BYTES
            due = time.monotonic() + max(0.0, self.delay_s - age_s)
            self._delayed.append((due, data))
            self._alarms.at(due, self._arrive)
            # A short read has emptied the socket. But if the peer has closed the connection, no
            # further event will announce the end of the stream, so it must be read now.
            if not data or (len(data) < _READ_BYTES and not self._gone):
                return

    def _arrive(self) -> None:
        """Deliver the bytes that are due and resume the reader."""
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now:
            data = self._delayed.popleft()[1]
            self._ended = self._ended or not data
            self._due += data
        if self.reader is not None:
            self.reader.step()

    @types.coroutine
    def recv(self, n: int) -> Generator[object, None, bytes]:
        """See Channel.recv."""
        parts = bytearray()  # apart from `_due`, so that `n` may be more than HELD_BYTES
        try:
            while len(parts) + len(self._due) < n:
                parts += self._pop_due_bytes(n)
                if not self._due and (self._ended or self._sock.fileno() < 0):
                    raise self._error or self._short_read_error(n, len(parts))
                yield from self._wait()
        except BaseException:
            self._due[:0] = parts
            self._held += len(parts)
            raise
        return (
            bytes(parts + self._pop_due_bytes(n - len(parts))) if parts else self._pop_due_bytes(n)
        )

    @types.coroutine
    def recv_some(self, limit: int) -> Generator[object, None, Buffer]:
        """See Channel.recv_some."""
        while not self._due:
            if self._error is not None:
                raise self._error
            if self._ended:
                return b""
            if self._sock.fileno() < 0:
                raise ConnectionClosed("the channel was closed")
            yield from self._wait()
        return self._pop_due_bytes(limit)

    def _pop_due_bytes(self, limit: int) -> bytes:
        """Return up to `limit` bytes that are due, and read on if the channel was full."""
        data = bytes(self._due[:limit])
        del self._due[:limit]
        self._held -= len(data)
        if self._full and self._held <= HELD_BYTES:
            self._full = False
            self._take()
        return data

    def _wait(self) -> Generator[object]:
        """Wait until more bytes are due."""
        waits_for = begin_read_wait(self)
        try:
            yield waits_for
        finally:
            self.reader = None


def _age_s(stamp: bytes) -> float:
    """Return how many seconds ago the kernel received the bytes that have this time stamp; 0 if the
    clock was set back since then.
    """
    seconds, nanoseconds = _TIMESPEC.unpack(stamp)
    # The kernel takes these time stamps from the real-time clock, not from the monotonic one.
    age_s: float = time.time() - (seconds + nanoseconds / _NS_PER_S)
    return max(0.0, age_s)


class LateListener(TcpListener):
    """A TcpListener that accepts connections as soon as they are established, so that what arrives
    on them is delayed from its arrival on, not from when the process accepts them.
    """

    __slots__ = ("_error", "_taken")

    def __init__(self, network: LateNetwork, sock: socket.SocketType, port: int) -> None:
        """See TcpListener."""
        super().__init__(network, sock, port)
        self._taken: deque[TcpChannel] = deque()
        self._error: NetworkError | None = None
        self._watch()

    def ready(self, _event: int) -> None:
        """Accept all peers that have connected."""
        self._accept_all()
        super().ready(_event)

    def _accept_all(self) -> None:
        """Accept all connections that wait, up to the limit of TAKEN_CONNECTIONS."""
        try:
            while len(self._taken) < TAKEN_CONNECTIONS and (channel := self._take()) is not None:
                self._taken.append(channel)
        except NetworkError as error:
            self._error = error

    def waiting(self) -> int:
        """Return how many connections have not been accepted yet (see TcpListener.waiting)."""
        return super().waiting() + len(self._taken)

    async def accept(self) -> TcpChannel:
        """See Listener.accept."""
        never_inside_drive("Listener.accept")
        while not self._taken:
            error, self._error = self._error, None
            if error is not None:
                raise error
            self._accept_all()  # needed after an error, or if TAKEN_CONNECTIONS were held
            if not self._taken and self._error is None:
                if self._sock.fileno() < 0:
                    raise ConnectionClosed("the listener was closed")
                await wait_readable(self)
        return self._taken.popleft()

    def close(self) -> None:
        """See Listener.close."""
        for channel in self._taken:
            channel.abort()
        self._taken.clear()
        super().close()

    # The inherited `abort` is TcpListener.close, which would leave the accepted channels open.
    abort = close


def make_network(
    source: str, delay_s: float, after_dispatch: Callable[[], None] | None = None
) -> TcpNetwork:
    """Return a network on address `source` whose messages arrive `delay_s` seconds late; an
    ordinary one if that is 0.
    """
    if delay_s:
        return LateNetwork(source, delay_s, after_dispatch)
    return TcpNetwork(source, after_dispatch)


class LateNetwork(TcpNetwork):
    """A TcpNetwork whose channels deliver what they receive `delay_s` seconds late. Each channel
    can be given a delay of its own.
    """

    _channel_type, _listener_type = LateChannel, LateListener

    def __init__(
        self, source: str, delay_s: float, after_dispatch: Callable[[], None] | None = None
    ) -> None:
        """See TcpNetwork."""
        super().__init__(source, after_dispatch)
        self.delay_s = delay_s
        self.alarms = Alarms(self)

    @property
    def held_descriptors(self) -> int:
        """The number of open sockets, without the timer."""
        return super().held_descriptors - 1
