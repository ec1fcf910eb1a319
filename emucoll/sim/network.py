"""The network of `emucoll.net.base` in virtual time: connections over a modelled network that carry
real bytes.

A process's CPU does one thing at a time, in the order in which it is asked. What its coroutines
compute takes no other time. `emucoll.sim.channel` determines when data leaves and arrives.

The process that connects has its connection a round trip after it asked; from then on the
connection waits to be accepted. A listener whose backlog is full does not answer, and the process
asks again at the times at which Linux does.
"""

import errno
import math
import os
from collections import defaultdict, deque
from collections.abc import Callable
from typing import ClassVar

from emucoll.errors import ConnectFailed, ConnectionClosed, DeadlineExceeded, ListenFailed
from emucoll.net.base import LISTEN_BACKLOG, Address
from emucoll.net.counters import Counters
from emucoll.net.waits import Pollable, never_inside_drive, wait_readable
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.cost import Costs
from emucoll.sim.faults import Links
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.path import Path, Piece, What
from emucoll.sim.process import Serial as Serial
from emucoll.sim.sleep import sleep_until
from emucoll.source_files import awaiting_line

FIRST_PORT, LAST_PORT = 1024, 65_535
"""The ports that the listeners of one address get, in ascending order."""


class VirtualClock:
    """See `emucoll.net.base.Clock`."""

    def __init__(self, loop: VirtualLoop) -> None:
        """Make the clock that shows the time of `loop`."""
        self._loop = loop
        self.now = loop.time

    async def sleep(self, s: float) -> None:
        """Suspend for `s` virtual seconds."""
        await sleep_until(self._loop, self._loop.now + s)


class VirtualWorld:
    """The networks of all processes of one run, and the links between them."""

    network_type: ClassVar[Callable[..., VirtualNetwork]]

    def __init__(
        self,
        loop: VirtualLoop,
        costs: Costs | None = None,
        jitter: Callable[[], float] | None = None,
        links: Links | None = None,
        path: Path | None = None,
    ) -> None:
        """Make a world without processes. Without `costs` nothing takes time. `jitter` samples the
        seconds that a message takes beyond its latency. `links` are the faults between hosts.
        `path` records what each process waits for.
        """
        self.loop = loop
        self.links = links
        self.path = path
        self.jitter = jitter
        self.costs = costs or Costs()
        self.clock = VirtualClock(loop)
        self.listeners: dict[Address, VirtualListener] = {}
        self.networks: list[VirtualNetwork] = []
        self.host_links: defaultdict[int, Serial] = defaultdict(Serial)
        """The link that the processes of each host share (see `Costs.link_byte_s`)."""
        self.next_number = 0
        """The number of the next process."""
        self.dropped_syns: dict[VirtualListener, int] = {}
        """The number of connection requests that each listener dropped because its backlog was
        full.
        """
        self.notes_lines = False
        """Whether connections get `opened_at`. Reading the stack costs each rank 400 bytes."""
        self.max_descriptors: float = math.inf
        self.on_too_many_descriptors: Callable[[VirtualNetwork], None] = lambda network: None
        """Called when a process holds more than `max_descriptors`."""

    def network(self, host: int = 0, cpu: Serial | None = None) -> VirtualNetwork:
        """Return the network as one more process on `host` sees it. `cpu` is given where processes
        share one.
        """
        network = self.network_type(self, self.next_number, host, cpu or Serial())
        self.next_number += 1
        self.networks.append(network)
        if self.path is not None:
            self.path.add("")
        return network


class VirtualNetwork:
    """The network as one process sees it (see `emucoll.net.base.Network`)."""

    __slots__ = (
        "_ports",
        "costs",
        "counters",
        "cpu",
        "host",
        "loop",
        "number",
        "open",
        "peak_descriptors",
        "source",
        "wire",
        "world",
    )
    channel_type: ClassVar[type[VirtualChannel]] = VirtualChannel
    listener_type: ClassVar[Callable[..., VirtualListener]]

    def __init__(self, world: VirtualWorld, number: int, host: int, cpu: Serial) -> None:
        """Make the network of process `number` of `world`."""
        self.world = world
        self.number = number
        self.loop = world.loop
        self.costs = world.costs
        self.host = host
        self.cpu = cpu
        self.wire = Serial()
        self.counters = Counters()
        self.source = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        self._ports = FIRST_PORT
        self.open: dict[VirtualChannel | VirtualListener, None] = {}
        """Open connections and listeners, in the order in which they were opened: they are closed
        in that order, so that a run is repeatable.
        """
        self.peak_descriptors = 0

    @property
    def held_descriptors(self) -> int:
        """The number of connections and listeners that are open."""
        return len(self.open)

    def hold(self, what: VirtualChannel | VirtualListener) -> None:
        """Count `what` as one more open descriptor."""
        self.open[what] = None
        if (held := len(self.open)) > self.peak_descriptors:
            self.peak_descriptors = held
            if held > self.world.max_descriptors:
                self.world.on_too_many_descriptors(self)

    def listen(
        self, backlog: int = LISTEN_BACKLOG, address: Address | None = None
    ) -> VirtualListener:
        """See Network.listen. A server that is restarted gives the `address` that it had before."""
        if self._ports > LAST_PORT:
            raise ListenFailed(f"no listener on {self.source}: all ports of this address are taken")
        address = address or Address(self.source, self._ports)
        self._ports += 1
        self.cpu.spend(self.loop.now, self.costs.listen_s)
        listener = self.listener_type(self, address, min(backlog, self.costs.somaxconn))
        self.world.listeners[address] = listener
        self.hold(listener)
        return listener

    async def connect(self, address: Address, deadline_s: float) -> VirtualChannel:
        """See Network.connect."""
        never_inside_drive("Network.connect")
        self.counters.connects += 1
        now = self.loop.now
        path = self.world.path
        before = None if path is None else path.close(self.number, now, self.cpu.done_s(now))
        connecting = _Connecting(self, address, self.cpu.spend(now, self.costs.connect_s))
        connecting.before = before
        if deadline_s < self.costs.syn_give_up_s:  # otherwise the kernel gives up first
            self.loop.at(now + deadline_s, _Connecting.give_up, connecting, deadline_s)
        try:
            await wait_readable(connecting)
        finally:
            # Scheduled events cannot be cancelled, so those still pending check this flag.
            connecting.over = True
        if path is not None:
            now = self.loop.now
            path.woken(self.number, connecting.path_until(now), self.cpu.done_s(now))
        if connecting.error is not None:
            raise connecting.error
        assert connecting.channel is not None
        if self.world.notes_lines:
            connecting.channel.opened_at = awaiting_line()
        return connecting.channel

    def queue_for_link(self, seconds: float) -> float:
        """Give the link of this host a write of `seconds`, and return when it is sent."""
        # The write queues from now on, and not from when the process's own interface reaches it.
        # Otherwise the link would idle at the pace of one process while the others wait.
        return self.world.host_links[self.host].spend(self.loop.now, seconds)

    def woken(self, path: Path, cause: Piece | None) -> None:
        """Record that a wait ended because of `cause`. Where the CPU is still busy with other work,
        nothing is recorded: that work is then the reason.
        """
        now = self.loop.now
        if self.cpu.free_at <= now:
            path.woken(self.number, cause, self.cpu.done_s(now))

    def close(self, resets: bool = True) -> None:
        """End the process: reset its connections and close its listeners. Without `resets`, only a
        connection with unread data is reset, as when Linux kills a process. Idempotent.
        """
        for endpoint in list(self.open):
            if resets:
                endpoint.abort()
            else:
                endpoint.close()
        self.open.clear()


class _Connecting(Pollable):
    """A connection that a process has asked for, and on which it waits."""

    __slots__ = (
        "address",
        "before",
        "began",
        "channel",
        "error",
        "message_latency_s",
        "network",
        "over",
        "server",
        "tries",
    )

    def __init__(self, network: VirtualNetwork, address: Address, began: float) -> None:
        self.reader = None  # all that is used of Pollable
        self.network = network
        self.address = address
        self.began = began
        self.channel: VirtualChannel | None = None
        self.error: ConnectFailed | DeadlineExceeded | None = None
        self.over = False
        self.tries = 0
        self.before: Piece | None = None
        """What led to the request, where that is recorded."""
        self.server: tuple[VirtualNetwork, float, float] | None = None
        """The process whose full backlog first dropped the request, and how long its CPU and its
        network interface had been busy by then. Known only where paths are recorded.
        """
        self._send_syn(began)

    def path_until(self, now: float) -> Piece | None:
        """Return the chain of causes of a connection that is established at `now`."""
        path, costs = self.network.world.path, self.network.costs
        assert path is not None
        last_syn_s = self.began + (costs.syn_retries_s[self.tries - 1] if self.tries else 0.0)
        if self.tries and self.error is not None:
            last_syn_s = now  # the last SYN went unanswered, too
        last = path.goes_on(self.before, self.network.number, ((self.began, "cpu"),))
        if self.server is not None:
            # A longer backlog would not have saved the time in which the server was busy with
            # other clients: the request would have waited in the queue instead.
            server, cpu_s, wire_s = self.server
            clock_s = self.network.loop.now
            busy: dict[What, float] = {
                "cpu": server.cpu.done_s(clock_s) - cpu_s,
                "bytes": server.wire.done_s(clock_s) - wire_s,
            }
            what = max(busy, key=busy.__getitem__)
            served_s = min(last_syn_s, self.began + busy[what])
            last = path.goes_on(last, server.number, ((served_s, what),))
        ends: tuple[tuple[float, What], ...] = ((last_syn_s, "syn-retry"), (now, "latency"))
        return path.goes_on(last, self.network.number, ends)

    def _send_syn(self, when: float) -> None:
        """Send a request at `when`. If a fault between the hosts loses it, send another one
        later.
        """
        world = self.network.world
        listener = world.listeners.get(self.address)
        here = self.network.host
        there = here if listener is None else listener.network.host
        latency_s = world.costs.latency_between(here, there)
        self.message_latency_s = latency_s
        if world.costs.handshake_latency_s is not None:
            latency_s = world.costs.handshake_latency_s
        if world.links is not None:
            if not world.links.passes(here, there, when):
                self._schedule_retry()
                return
            latency_s += world.links.delay_s(here, there)
        world.loop.at(when + latency_s, _Connecting._syn_arrives, self, latency_s)

    def _schedule_retry(self) -> None:
        """Ask again at the times at which Linux does, until it would give up."""
        costs, loop = self.network.costs, self.network.loop
        if self.tries < len(costs.syn_retries_s):
            again = self.began + costs.syn_retries_s[self.tries]
            self.tries += 1
            if self.network.world.links is None:
                # Without faults no SYN is lost, so schedule its arrival now and save an event.
                self._send_syn(again)
            else:
                loop.at(again, _Connecting._resend_syn, self)
        else:
            loop.at(self.began + costs.syn_give_up_s, _Connecting._fail, self, errno.ETIMEDOUT)

    def _resend_syn(self, _: None) -> None:
        if not self.over:
            self._send_syn(self.network.loop.now)

    def _syn_arrives(self, latency_s: float) -> None:
        """Let the listener's side handle a request that has arrived there."""
        if self.over:
            return
        network = self.network
        loop, links = network.loop, network.world.links
        listener = network.world.listeners.get(self.address)
        if listener is None:
            loop.at(loop.now + latency_s, _Connecting._fail, self, errno.ECONNREFUSED)
        elif listener.is_full():
            dropped = network.world.dropped_syns
            dropped[listener] = dropped.get(listener, 0) + 1
            if self.server is None and network.world.path is not None:
                server, now = listener.network, loop.now
                self.server = server, server.cpu.done_s(now), server.wire.done_s(now)
            self._schedule_retry()
        elif links is not None and not self._syn_ack_passes(links, listener.network.host):
            self._schedule_retry()
        else:
            late_s = self.message_latency_s
            if links is not None:
                late_s += links.delay_s(network.host, listener.network.host)
            near = network.channel_type(network, late_s)
            far = network.channel_type(listener.network, late_s)
            near.peer, far.peer = far, near
            listener.half_open += 1
            loop.at(
                loop.now + latency_s, _Connecting._established, self, (near, listener, latency_s)
            )

    def _syn_ack_passes(self, links: Links, there: int) -> bool:
        network = self.network
        return not links.has_one_way_rule or links.passes(there, network.host, network.loop.now)

    def _established(self, made: tuple[VirtualChannel, VirtualListener, float]) -> None:
        """Hand the connection to both sides: to the process that asked now, and to the listener a
        latency later.
        """
        near, listener, latency_s = made
        loop = self.network.loop
        if self.network.world.path is not None:
            # This first cause is that of the connection itself. The listener removes it, so that
            # the remaining causes match the messages.
            near.peer.add_cause(self.path_until(loop.now + latency_s))
        loop.at(loop.now + latency_s, type(listener).established, listener, near.peer)
        if self.over:
            # The caller timed out or was cancelled during the handshake, so nothing owns this end.
            near.abort()
            return
        self.network.hold(near)
        self.channel = near
        self._end()

    def _end(self) -> None:
        self.over = True
        if self.reader is not None:
            self.reader.step()

    def _fail(self, code: int) -> None:
        if not self.over:
            text = f"cannot connect to {self.address}: {os.strerror(code)}"
            self.error = ConnectFailed(text, code)
            self._end()

    def give_up(self, deadline_s: float) -> None:
        """End the wait with DeadlineExceeded, if there is no connection yet."""
        if not self.over:
            text = f"{self.address} did not answer within {deadline_s:g} s"
            self.error = DeadlineExceeded(text)
            self._end()


class VirtualListener(Pollable):
    """See `emucoll.net.base.Listener`."""

    __slots__ = ("_closed", "address", "backlog", "half_open", "network", "waiting")

    def __init__(self, network: VirtualNetwork, address: Address, backlog: int) -> None:
        """Make a listener that is bound to the address of its process."""
        self.reader = None  # all that is used of Pollable
        self.network = network
        self.address = address
        self.backlog = backlog
        self.half_open = 0
        """The number of connections whose handshake is not finished."""
        self.waiting: deque[VirtualChannel] | None = None
        """Connections that are not accepted yet. None where there are none, because an empty deque
        takes 600 bytes.
        """
        self._closed = False

    def is_full(self) -> bool:
        """Return whether a new request would go unanswered. The kernel accepts one more than the
        backlog.
        """
        return self.half_open + len(self.waiting or ()) > self.backlog

    def established(self, channel: VirtualChannel) -> None:
        """Add an established connection to those that wait to be accepted."""
        self.half_open -= 1
        if self._closed:
            channel.abort()
            return
        if self.waiting is None:
            self.waiting = deque()
        self.waiting.append(channel)
        if channel.causes:
            channel.note_arrival(channel.causes.pop(0), is_awaited=self.reader is not None)
        if self.reader is not None:
            self.reader.step()

    async def accept(self) -> VirtualChannel:
        """See Listener.accept."""
        never_inside_drive("Listener.accept")
        network = self.network
        while not self.waiting:
            if self._closed:
                raise ConnectionClosed("the listener was closed")
            await wait_readable(self)
        channel = self.waiting.popleft()
        if not self.waiting:
            self.waiting = None
        network.counters.accepts += 1
        network.hold(channel)
        if network.world.path is not None:
            network.world.path.work_for(channel)
        if accept_s := self._accept_s(channel):
            await sleep_until(network.loop, network.cpu.spend(network.loop.now, accept_s))
        return channel

    def _accept_s(self, channel: VirtualChannel) -> float:
        return self.network.costs.accept_s

    def close(self) -> None:
        """See Listener.close."""
        if self._closed:
            return
        self._closed = True
        self.network.open.pop(self, None)
        del self.network.world.listeners[self.address]
        for channel in self.waiting or ():
            channel.abort()
        self.waiting = None
        if self.reader is not None:
            self.reader.step()

    abort = close


# A profile of the user's code has classes of its own.
VirtualWorld.network_type, VirtualNetwork.listener_type = VirtualNetwork, VirtualListener
