"""One end of a connection over a modelled network.

Data leaves the sender once its CPU has spent `send_s` on the write and its network interface has
transmitted the bytes, as has its host's link for a bulk write to another host. It arrives a latency
later, and the reader has it once the reader's CPU has spent `recv_s` on the read. Data on one
connection arrives in the order in which it was sent.
"""

import math
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator

from emucoll.errors import ConnectionClosed
from emucoll.net.base import Buffer
from emucoll.net.waits import READY, Pollable, begin_read_wait, wait_writable
from emucoll.sim.cost import BULK_BYTES, GREETING_BYTES
from emucoll.sim.path import Piece
from emucoll.sim.process import SimulatedProcess
from emucoll.sim.sleep import sleep_until

SEND_BOUND_BYTES = 256 * 1024
"""Bytes queued beyond the connection's window above which `send` suspends its caller."""
_NEVER = math.inf


class VirtualChannel(Pollable):
    """One end of a connection (see `emucoll.net.base.Channel`)."""

    __slots__ = (
        "_broken",
        "_closed",
        "_error",
        "_arrived",
        "_last_arrival_s",
        "_ended",
        "_queue",
        "_queued_bytes",
        "_is_reading",
        "_wanted_bytes",
        "bound",
        "causes",
        "latency_s",
        "network",
        "opened_at",
        "peer",
        "phase",
        "unread",
    )

    def __init__(self, network: SimulatedProcess, latency_s: float) -> None:
        """Make one end for the process of `network`. The caller must set `peer` on both ends."""
        self.reader = self.writer = None  # as in Pollable, without the cost of a call
        self.both_ways = False
        self.network = network
        self.latency_s = latency_s
        self.peer: VirtualChannel = self
        """The other end. The attribute is deleted when both ends are closed."""
        self.opened_at: tuple[str, int] | None = None
        """The file and the line of the user's code that has connected, if that was noted."""
        self.bound = SEND_BOUND_BYTES
        self.causes: list[Piece | None] | None = None
        """What caused each message that is on its way to this end, in order; None where causes are
        not recorded.
        """
        self.phase: str | None = None
        """See `emucoll.sim.path.End`."""
        self.unread = 0
        """Bytes sent to this end that it has not read, including those still on their way."""
        self._arrived: bytes | bytearray = b""
        """Bytes that have arrived and are not read. A single message is kept as it is, without a
        copy; several are joined in a bytearray.
        """
        self._queue: deque[bytes] | None = None
        self._queued_bytes = 0
        self._last_arrival_s = 0.0
        """When the last data sent from this end arrives at the other end, in virtual seconds."""
        self._wanted_bytes = 0
        """The number of bytes that the reader waits for."""
        self._is_reading = False
        """True while the CPU is busy reading for the reader."""
        self._ended = self._closed = self._broken = False
        self._error: ConnectionClosed | None = None

    # -- sending

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        """See Channel.send."""
        if self._closed or self._broken:
            raise ConnectionClosed("the connection was lost: it is closed")
        network, size = self.network, len(data)
        counters = network.counters
        counters.messages += messages
        counters.bytes_sent += size
        counters.writes += 1
        # The data is kept until the peer reads it, so a mutable buffer has to be copied.
        if type(data) is not bytes:
            data = bytes(data)
        if self._queue is None:
            if self.peer.unread + size <= network.costs.window_bytes:
                self._transmit(data, size)
                return READY
            self._queue = deque()
        self._queue.append(data)
        self._queued_bytes += size
        self._transmit_queue()
        return READY if self._queued_bytes <= self.bound else self._drained(self.bound)

    def _transmit(self, data: bytes, size: int) -> None:
        """Send data at once: determine when it leaves this process and when it arrives, and
        schedule its arrival at the peer.
        """
        network, peer = self.network, self.peer
        costs, loop, world = network.costs, network.loop, network.world
        written = loop.now
        # `Serial.spend` is written out here and in `_read`, which run for every message.
        if seconds := costs.send_s + costs.contention_s if self.both_ways else costs.send_s:
            cpu = network.cpu
            seconds *= cpu.slow
            cpu.busy_s += seconds
            cpu.free_at = written = (cpu.free_at if cpu.free_at > written else written) + seconds
        leaves = written
        is_within_host = network.host == peer.network.host
        seconds = costs.byte_s * size
        if is_within_host and size >= BULK_BYTES:
            seconds = max(costs.byte_within_host_s * size, costs.min_bulk_s)
        if seconds:
            wire = network.wire
            seconds *= wire.slow
            wire.busy_s += seconds
            wire.free_at = leaves = (wire.free_at if wire.free_at > leaves else leaves) + seconds
        # A store has a host with a negative number. Its clients wait for the store itself and not
        # for their own links, so the shortcuts that compute its requests need no links.
        is_between_hosts = not is_within_host and network.host >= 0 and peer.network.host >= 0
        if is_between_hosts and costs.link_byte_s and size > GREETING_BYTES:
            link_s = costs.link_byte_s * size * network.wire.slow
            leaves = max(leaves, network.queue_for_link(link_s))
        arrives = leaves + self.latency_s
        if world.jitter is not None:
            arrives += world.jitter()
        if world.links is not None:
            late_s = world.links.late_s(network.host, peer.network.host, leaves)
            arrives = _NEVER if late_s is None else arrives + late_s
        # TCP delivers in order, so jitter or a retransmission also delays all later data.
        if arrives < self._last_arrival_s:
            arrives = self._last_arrival_s
        self._last_arrival_s = arrives
        peer.unread += size
        if arrives < _NEVER:
            if world.path is not None:
                peer.add_cause(world.path.sent(self, written, leaves, arrives))
            loop.at(arrives, _ARRIVE, peer, data)

    def add_cause(self, cause: Piece | None) -> None:
        """Note the cause of a message that is on its way to this end."""
        if self.causes is None:
            self.causes = []
        self.causes.append(cause)

    def note_arrival(self, cause: Piece | None, is_awaited: bool) -> None:
        """Tell the path, if one is recorded, that something has reached this end."""
        if cause is not None and (path := self.network.world.path) is not None:
            path.arrived(self, cause, is_awaited)

    def _signal_peer(self, event: Callable[..., None], when: float) -> None:
        """Schedule an event of the peer that the kernel causes without any data."""
        loop, path = self.network.loop, self.network.world.path
        cause = None if path is None else path.sent(self, loop.now, loop.now, when)
        loop.at(when, event, self.peer, cause)

    def _transmit_queue(self) -> None:
        """Transmit as much of the queue as fits into the window."""
        queue = self._queue
        while queue and (room := self.network.costs.window_bytes - self.peer.unread) > 0:
            data = queue[0]
            if len(data) <= room:
                queue.popleft()
                self._queued_bytes -= len(data)
                self._transmit(data, len(data))
            else:
                queue[0] = data[room:]
                self._queued_bytes -= room
                self._transmit(data[:room], room)
        if not queue:
            self._queue = None
            if self.writer is not None:
                self.writer.step()

    def _on_window_freed(self, cause: Piece | None = None) -> None:
        """Continue sending, now that the peer's window update has arrived."""
        if self._queue is not None:
            self.note_arrival(cause, is_awaited=True)
            self._transmit_queue()

    @property
    def queued_bytes(self) -> int:
        """The bytes that were sent, and that do not fit into the window yet."""
        return self._queued_bytes

    def flush(self) -> Awaitable[None]:
        """See Channel.flush."""
        return self._drained(0) if self._queue or self._broken else READY

    async def acknowledged(self) -> None:
        """See Channel.acknowledged."""
        await self.flush()
        loop = self.network.loop
        if self._last_arrival_s == _NEVER:
            await loop.create_future()  # the data never arrives, so it is never acknowledged
        await sleep_until(loop, self._last_arrival_s + self.latency_s)
        if self._broken or self._closed:
            raise ConnectionClosed("the connection was lost")

    @types.coroutine
    def _drained(self, limit: int) -> Generator[object]:
        while self._queue and self._queued_bytes > limit:
            yield from wait_writable(self)
        if self._broken:
            raise ConnectionClosed("the peer closed the connection while data was queued for it")

    # -- receiving

    def _arrive(self, data: bytes) -> None:
        """Take data that reaches this machine. If the reader now has all it waits for, its CPU
        begins to read as soon as it is free.
        """
        cause = self.causes.pop(0) if self.causes else None
        if self._closed:
            self._answer_with_reset()
            return
        if here := self._arrived:
            if not isinstance(here, bytearray):
                self._arrived = here = bytearray(here)
            here += data
        else:
            self._arrived = here = data
        is_due = (
            self.reader is not None and not self._is_reading and len(here) >= self._wanted_bytes
        )
        if cause is not None:
            self.note_arrival(cause, is_due)
        if is_due:
            self._read()

    def _read(self) -> None:
        """Spend the CPU time of a read, then resume the reader, whose data has arrived."""
        # A read that a timeout has abandoned serves the next reader. The end of a second read
        # would later wake a reader for which nothing has arrived.
        if self._is_reading:
            return
        network = self.network
        costs, loop = network.costs, network.loop
        if seconds := costs.recv_s + costs.contention_s if self.both_ways else costs.recv_s:
            self._is_reading = True
            cpu, now = network.cpu, loop.now
            seconds *= cpu.slow
            cpu.busy_s += seconds
            cpu.free_at = done = (cpu.free_at if cpu.free_at > now else now) + seconds
            loop.at(done, _FINISH_READ, self)
        else:
            self._finish_read()

    def _is_reading_free(self) -> bool:
        """Return whether a read takes no time. A reader whose data has already arrived is then not
        suspended, because it can't be resumed from inside its own call.
        """
        costs = self.network.costs
        return not (costs.recv_s or (self.both_ways and costs.contention_s))

    def _finish_read(self, _: None = None) -> None:
        self._is_reading = False
        if self.reader is not None:
            self.reader.step()

    def _wait_to_read(self, wanted: int) -> Generator[object]:
        """Wait until `wanted` bytes have arrived and been read, or until no more can arrive. `recv`
        and `recv_some` inline this code, which saves a generator for each message.
        """
        are_here = len(self._arrived) >= wanted
        if are_here and self._is_reading_free():
            return
        self._wanted_bytes = wanted
        waits_for = begin_read_wait(self)
        if are_here:
            self._read()
        try:
            yield waits_for
        finally:
            self.reader = None

    @types.coroutine
    def recv(self, n: int) -> Generator[object, None, bytes]:
        """See Channel.recv."""
        if n + n > self.network.costs.window_bytes and n > 1:
            return (yield from self._recv_in_parts(n, max(1, self.network.costs.window_bytes // 2)))
        are_here = len(self._arrived) >= n
        if are_here and (not n or self._is_reading_free()):
            return self._take_arrived(n)
        while True:
            if not are_here and (self._ended or self._closed):
                raise self._short_read_error(len(self._arrived), n)
            self._wanted_bytes = n
            waits_for = begin_read_wait(self)
            if are_here:
                self._read()
            try:
                yield waits_for
            finally:
                self.reader = None
            if are_here := len(self._arrived) >= n:
                return self._take_arrived(n)

    def _recv_in_parts(self, n: int, part_bytes: int) -> Generator[object, None, bytes]:
        """Receive `n` bytes in parts of at least `part_bytes` bytes, so that a message can be
        larger than the window.
        """
        parts = bytearray()
        try:
            while len(parts) < n:
                wanted = min(n - len(parts), part_bytes)
                if len(self._arrived) < wanted and (self._ended or self._closed):
                    parts += self._take_arrived(wanted)
                    raise self._short_read_error(len(parts), n)
                yield from self._wait_to_read(wanted)
                if len(self._arrived) >= wanted:
                    parts += self._take_arrived(n - len(parts))
        except BaseException:
            # A failed or cancelled `recv` must consume nothing, as when it reads in one part.
            self._arrived = bytes(parts) + self._arrived
            self.unread += len(parts)
            raise
        return bytes(parts)

    def _short_read_error(self, received: int, n: int) -> ConnectionClosed:
        return self._error or ConnectionClosed(
            f"the peer closed the connection {n - received} bytes short of {n}"
        )

    @types.coroutine
    def recv_some(self, limit: int) -> Generator[object, None, Buffer]:
        """See Channel.recv_some."""
        while True:
            if not self._arrived:
                if self._error is not None:
                    raise self._error
                if self._ended:
                    return b""
                if self._closed:
                    raise ConnectionClosed("the channel was closed")
            elif self._is_reading_free():
                return self._take_arrived(limit)
            self._wanted_bytes = 1
            waits_for = begin_read_wait(self)
            if self._arrived:
                self._read()
            try:
                yield waits_for
            finally:
                self.reader = None
            if self._arrived:
                return self._take_arrived(limit)

    def _take_arrived(self, limit: int) -> bytes:
        """Return up to `limit` bytes that have arrived, and send a window update if the peer has
        queued data.
        """
        here = self._arrived
        if limit >= len(here):
            data, self._arrived = here if type(here) is bytes else bytes(here), b""
        elif isinstance(here, bytearray):
            data = bytes(here[:limit])
            del here[:limit]
        else:
            data, self._arrived = here[:limit], here[limit:]
        self.unread -= len(data)
        self.network.counters.reads += 1
        if data and self.peer._queue is not None:
            self._signal_peer(
                VirtualChannel._on_window_freed, self.network.loop.now + self.latency_s
            )
        return data

    # -- the end

    def close(self) -> None:
        """See Channel.close. The peer sees a reset if bytes were left unread here, as with the
        kernel.
        """
        self._close(bool(self._arrived))

    def abort(self) -> None:
        """Close the connection with a reset."""
        self._close(reset=True)

    def _close(self, reset: bool) -> None:
        """Close this end, and notify the peer once all earlier data has arrived."""
        if self._closed:
            return
        self._closed = True
        self.network.open.pop(self, None)
        self._broken = self._broken or self._queue is not None
        self._queue, self._queued_bytes = None, 0
        self._arrived = b""
        peer = self.peer
        if peer._closed:
            del peer.peer, self.peer  # no event follows; this avoids a reference cycle
        else:
            self._send_end(reset)
        if self.writer is not None or self.reader is not None:
            self._resume_waiting()

    def _resume_waiting(self) -> None:
        for waits in (self.writer, self.reader):
            if waits is not None:
                waits.step()

    def shutdown(self) -> None:
        """End the stream in the sending direction. Nothing may be queued."""
        if not self._closed:
            self._send_end(reset=False)

    def _send_end(self, reset: bool) -> None:
        loop = self.network.loop
        when = max(self._last_arrival_s, loop.now + self.latency_s + self._end_delay_s())
        self._last_arrival_s = when
        if when < _NEVER:
            end = VirtualChannel._on_reset if reset else VirtualChannel._on_peer_closed
            self._signal_peer(end, when)

    def _end_delay_s(self) -> float:
        """Return how many seconds later than usual the peer learns that this end closed; infinity
        if never.
        """
        links = self.network.world.links
        if links is None:
            return 0.0
        hosts = self.network.host, self.peer.network.host
        late_s = links.late_s(*hosts, self.network.loop.now)
        return _NEVER if late_s is None else late_s

    def _on_peer_closed(self, cause: Piece | None = None) -> None:
        """Note that the peer has closed the connection. This event follows the arrival of all data
        that the peer sent.
        """
        self._ended = True
        # If a read is in progress, `_finish_read` resumes the reader once its CPU time is spent.
        if self.reader is not None and not self._is_reading:
            self.note_arrival(cause, is_awaited=True)
            self.reader.step()

    def _on_reset(self, cause: Piece | None = None) -> None:
        """Note that the peer's machine accepts no more data on this connection."""
        if self._closed:
            return
        self._broken = self._ended = True
        if self._error is None:
            self._error = ConnectionClosed("the connection was lost: reset by the peer")
        self._queue, self._queued_bytes = None, 0
        self.note_arrival(cause, is_awaited=self.reader is not None or self.writer is not None)
        self._resume_waiting()

    def _answer_with_reset(self) -> None:
        # Data can still arrive after both ends have closed and `_close` has deleted `peer`.
        peer: VirtualChannel | None = getattr(self, "peer", None)
        if peer is not None:
            loop = self.network.loop
            loop.at(loop.now + self.latency_s, VirtualChannel._on_reset, peer)


# These events occur for every message, and a global is faster to look up than a class attribute.
_ARRIVE, _FINISH_READ = VirtualChannel._arrive, VirtualChannel._finish_read
