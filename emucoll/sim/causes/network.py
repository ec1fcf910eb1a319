"""A modelled network whose devices remember for which calls they have worked."""

from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from emucoll.errors import ConnectFailed
from emucoll.net.base import LISTEN_BACKLOG, Address, Buffer
from emucoll.sim.causes.loop import TracingLoop
from emucoll.sim.causes.trail import Call, Cost, Kind, Site, Step, Work, graft
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.network import VirtualListener, VirtualNetwork, VirtualWorld
from emucoll.sim.process import Serial

COMPUTE = "compute"
"""The operation of a site that only computes."""
_UNBOUNDED_BACKLOG = 1 << 60


class TracedSerial(Serial):
    """A device with a log of its work.

    For speed, channels read `slow` and assign `free_at` instead of calling `spend`. Both are
    properties here, so that this class sees all work without slowing ordinary simulations.
    """

    __slots__ = ("_free_at", "_log", "_loop", "_slow", "kind", "process")

    def __init__(self, loop: TracingLoop, process: int, kind: Kind, slow: float = 1.0) -> None:
        self._loop, self.process, self.kind, self._slow = loop, process, kind, slow
        self._free_at = self.busy_s = 0.0
        self._log: list[Work] = []

    def _cost(self) -> Cost | None:
        if (call := self._loop.call) is None:
            return None
        return Cost("computation" if call.site.operation == COMPUTE else self.kind, call.site)

    def _factor(self) -> float:
        scaling, cost = self._loop.scaling, self._cost()
        return scaling.default if cost is None else scaling.factor(cost)

    @property
    def slow(self) -> float:  # type: ignore[override]
        """The factor of the present call's work."""
        return self._slow * self._factor()

    @property
    def free_at(self) -> float:
        """When the present call gets its turn. A call that costs nothing does not queue."""
        return self._free_at if self._factor() else 0.0

    @free_at.setter
    def free_at(self, until_s: float) -> None:
        loop, cost = self._loop, self._cost()
        from_s = max(self._free_at, loop.now)
        if loop.device_waits:  # a network interface sends only what the CPU has written
            from_s = max(from_s, loop.device_waits[-1][0])
        if until_s <= from_s:
            return
        self._free_at = until_s
        kind = self.kind if cost is None else cost.kind
        self._log.append(Work(from_s, until_s, kind, loop.call))
        loop.device_waits.append((until_s, kind, self))
        if cost is not None:
            loop.loads[cost][self.process] += until_s - from_s

    def work_between(self, from_s: float, until_s: float) -> Iterator[Work]:
        """See Device."""
        log = self._log
        index = bisect_right(log, from_s, key=attrgetter("until_s"))
        while index < len(log) and log[index].from_s < until_s:
            yield log[index]
            index += 1


class _Message(NamedTuple):
    call: Call | None
    size: int
    end: int
    """The position in the stream after its last byte."""


class _Stream:
    """The calls that have sent the bytes which some stage of a connection has still to handle."""

    __slots__ = ("_end", "_messages", "_position")

    def __init__(self) -> None:
        self._messages: deque[_Message] = deque()
        self._position = self._end = 0

    def append(self, call: Call | None, size: int) -> None:
        self._end += size
        self._messages.append(_Message(call, size, self._end))

    @property
    def next_call(self) -> Call | None:
        return self._messages[0].call if self._messages else None

    def advance(self, size: int) -> list[_Message]:
        """Pass `size` bytes, and return the messages that end in them."""
        self._position += size
        messages, ended = self._messages, []
        while messages and messages[0].end <= self._position:
            ended.append(messages.popleft())
        return ended


class TracedChannel(VirtualChannel):
    """One end of a connection. A client may be several calls ahead of its data, so the work on
    each byte is charged to the call that has sent it.
    """

    __slots__ = ("_sender", "_unread", "_unsent", "longest_request", "request", "waiter")
    network: "TracedNetwork"

    def __init__(self, network: "TracedNetwork", latency_s: float) -> None:
        super().__init__(network, latency_s)
        self.request: Call | None = None
        """At the store's end, the call that has sent the latest request that was read."""
        self.longest_request: Call | None = None
        """The call that has sent the longest of the requests that were read with that one."""
        self._unsent, self._unread = _Stream(), _Stream()
        self._sender: Call | None = None
        self.waiter: Call | None = None
        """The call that reads from this end, if the world locates calls."""

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        """See Channel.send."""
        network, peer = self.network, getattr(self, "peer", None)
        # The rest of a long message may be sent after the rank's turn has ended.
        self._sender = network.world.locate(network) or self._sender
        # The store's reply may be to another client than the one that it is serving.
        call = self.request if network.is_store else self._sender or network.loop.call
        self._unsent.append(call, len(data))
        if isinstance(peer, TracedChannel) and peer.network.is_store:
            peer._unread.append(call, len(data))
        return super().send(data, messages)

    def recv(self, n: int) -> Any:
        """See Channel.recv."""
        self.waiter = self.network.world.locate(self.network)
        return super().recv(n)

    def recv_some(self, limit: int) -> Any:
        """See Channel.recv_some."""
        self.waiter = self.network.world.locate(self.network)
        return super().recv_some(limit)

    def _transmit(self, data: bytes, size: int) -> None:
        loop = self.network.loop
        call, loop.call = loop.call, self._unsent.next_call
        self._unsent.advance(size)
        # The loop scales the latency, so it also has to keep the order of arrival.
        loop.not_before_s, self._last_arrival_s = self._last_arrival_s, 0.0
        super()._transmit(data, size)
        if self._last_arrival_s < float("inf"):
            self._last_arrival_s = loop.last_scheduled_s
        loop.not_before_s, loop.call = 0.0, call

    def _send_end(self, reset: bool) -> None:
        loop = self.network.loop
        loop.not_before_s, self._last_arrival_s = self._last_arrival_s, 0.0
        super()._send_end(reset)
        self._last_arrival_s, loop.not_before_s = loop.last_scheduled_s, 0.0

    def _read(self) -> None:
        loop = self.network.loop
        call = loop.call
        loop.call = self._unread.next_call or self.waiter or call
        super()._read()
        loop.call = call

    def _take_arrived(self, limit: int) -> bytes:
        data = super()._take_arrived(limit)
        if requests := self._unread.advance(len(data)):
            self.request = requests[-1].call
            # Apart from the read, only a request of many keys takes time, and that is a long one.
            self.longest_request = max(requests, key=attrgetter("size")).call
            self.network.loop.call = self.longest_request
        return data


class TracedListener(VirtualListener):
    """A listener whose waits end in the call of `accept`."""

    __slots__ = ()
    network: "TracedNetwork"

    async def accept(self) -> VirtualChannel:
        """See Listener.accept."""
        loop, waiter = self.network.loop, self.network.world.locate(self.network)
        channel = await super().accept()
        if waiter is not None:
            loop.trail, loop.call = Step(loop.trail, loop.now, waiter, "latency"), waiter
        return channel


class TracedNetwork(VirtualNetwork):
    """The network of one process."""

    __slots__ = ("is_store", "refused")
    channel_type, listener_type = TracedChannel, TracedListener
    loop: TracingLoop
    world: "TracedWorld"

    def __init__(self, world: "TracedWorld", number: int, host: int, cpu: Serial) -> None:
        super().__init__(world, number, host, cpu)
        self.wire = TracedSerial(self.loop, number, "bytes")
        self.is_store = False
        self.refused: set[Site] | None = None
        """The sites whose last attempt to connect has failed."""

    def become_store(self) -> None:
        """Count this process's work as that of the store."""
        assert isinstance(self.cpu, TracedSerial) and isinstance(self.wire, TracedSerial)
        self.is_store, self.cpu.kind, self.wire.kind = True, "store-cpu", "store-bytes"

    def queue_for_link(self, seconds: float) -> float:
        """See VirtualNetwork. The wait is time for bytes, and must not count as latency."""
        sent_s = super().queue_for_link(seconds)
        self.loop.device_waits.append((sent_s, "bytes", None))
        return sent_s

    def listen(
        self, backlog: int = LISTEN_BACKLOG, address: Address | None = None
    ) -> VirtualListener:
        """See Network.listen."""
        self.world.locate(self)
        listener = super().listen(backlog, address)
        self.world.listened[listener.address] = self.loop.trail
        if not self.loop.scaling.has_backlogs:
            listener.backlog = _UNBOUNDED_BACKLOG
        return listener

    async def connect(self, address: Address, deadline_s: float) -> VirtualChannel:
        """See Network.connect. A rank that was refused before has really waited for the server."""
        loop = self.loop
        self.world.locate(self)
        site = None if loop.call is None else loop.call.site
        try:
            channel = await super().connect(address, deadline_s)
        except ConnectFailed:
            if site is not None:
                self.refused = {site, *(self.refused or ())}
            raise
        if self.refused and site is not None and site in self.refused:
            self.refused.remove(site)
            self.world.polls.add(site)
            loop.trail = graft(loop.trail, self.world.listened.get(address))
        return channel


class TracedWorld(VirtualWorld):
    """The networks of all processes."""

    network_type = TracedNetwork
    loop: TracingLoop

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)  # type: ignore[arg-type]
        self.listened: dict[Address, Step | None] = {}
        """What has led to each listener."""
        self.polls: set[Site] = set()
        """The sites that have asked again and again until another rank had done something."""
        self.locate: Callable[[TracedNetwork], Call | None] = lambda network: None
        """Is called before each operation of a process. Where nothing else tells the loop which
        call a rank makes, this does, and returns that call.
        """
        self._cpus: dict[Serial, TracedSerial] = {}

    def network(self, host: int = 0, cpu: Serial | None = None) -> VirtualNetwork:
        """See VirtualWorld."""
        cpu = cpu or Serial()
        if cpu not in self._cpus:  # several processes may share one
            self._cpus[cpu] = TracedSerial(self.loop, self.next_number, "cpu", cpu.slow)
        return super().network(host, self._cpus[cpu])
