"""Ranks that check in with NCCL's roots and are told their successors, in numbers alone.

This gives the times of `emucoll.formation.nccl` and `emucoll.servers.root` over
`emucoll.sim.network`, to the last digit. Only the way into a root's accept queue needs events. A
root serves one connection at a time and never waits for a rank's CPU, so all that follows from a
check-in is known as soon as it has its place in that queue. That leaves so few events that nothing
needs to be compiled. Pure: costs and hosts in, times out.
"""

import heapq
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

import numpy as np

from emucoll.servers.root_state import CollectingRootState, RootState, state_of_root
from emucoll.sim.clients import Seconds
from emucoll.sim.cost import Costs
from emucoll.sim.path import Ends, Piece, extended
from emucoll.wire.address import Address
from emucoll.wire.nccl import (
    HELLO_BYTES,
    LENGTH_BYTES,
    CheckIn,
    CheckInLayout,
    check_in_with_previous_root,
    root_of,
)


class Newcomer(NamedTuple):
    """A rank that is to check in."""

    host: int
    start_s: float
    """When it opens its two listeners."""
    stagger_s: float
    """How long it waits after that."""


@dataclass(slots=True)
class Cause:
    """What has led to the present of one process (see `emucoll.sim.path`)."""

    process: int
    """The number that its pieces get."""
    phase: str = ""
    last: Piece | None = None
    busy_s: float = 0.0
    """The seconds that its CPU has worked."""

    def followed_by(self, ends: Ends) -> Piece | None:
        """Return the chain of causes with more pieces of this process."""
        return extended(self.last, self.process, self.phase, ends)


def check_in_all(
    ranks: Sequence[Newcomer],
    order: Sequence[int],
    root_hosts: Sequence[int],
    layout: CheckInLayout,
    costs: Costs,
    backlog: int,
    causes: Sequence[Cause] = (),
) -> tuple[Seconds, Seconds] | None:
    """Return when each rank has checked in, and when it has read its successor's address.

    Ranks that start at the same time do so in this `order`. Writes, reads and accepts must cost
    something, and each message must fit into half the window. Returns None where this simulation
    would not be exact: when a rank gives up connecting, and when a SYN meets a full queue at the
    very moment at which the root takes a connection from it.

    `causes`, if given, has one entry for each rank and then for each root, which are continued.
    They do not cover dropped SYNs, so any of those makes the result None.
    """
    try:
        return _CheckIns(ranks, root_hosts, layout, costs, backlog, causes).play(order)
    except _NotExact:
        return None


class _NotExact(Exception):
    """Only a simulation of all events can tell how the run goes on."""


class _Delivery(NamedTuple):
    """When a connection, its hello and its only frame reach the listener's machine."""

    established_s: float
    hello_s: float
    frame_s: float
    sender: Cause | None = None
    """What has led the sender to have the connection, if causes are recorded."""
    ways: tuple[Ends, ...] = ()
    """What has passed the time from then until each of these three."""


@dataclass(slots=True)
class _Process:
    """A rank or a root, whose CPU and network interface each do one thing at a time."""

    costs: Costs
    host: int
    cpu_free_s: float
    wire_free_s: float = 0.0
    cause: Cause | None = None

    def spend(self, now: float, s: float) -> float:
        """Keep the CPU busy for `s` seconds as soon as it is free, and return when that is done."""
        if self.cause is not None:
            self.cause.busy_s += s
        self.cpu_free_s = max(self.cpu_free_s, now) + s
        return self.cpu_free_s

    def enter(self, phase: str, now: float) -> None:
        """Record that the process has waited for no other until `now`, and then enters `phase`."""
        if (cause := self.cause) is not None:
            cause.last = cause.followed_by(((min(self.cpu_free_s, now), "cpu"), (now, "sleep")))
            cause.phase = phase

    def latencies_to(self, other: "_Process") -> tuple[float, float]:
        """Return the latency of a message, and that of the packets that establish a connection."""
        latency_s = self.costs.latency_between(self.host, other.host)
        handshake_s = self.costs.handshake_latency_s
        return latency_s, latency_s if handshake_s is None else handshake_s

    def deliver(self, now: float, to: "_Process", payload_bytes: int) -> _Delivery:
        """Write a hello and a frame to a connection that this process has got just `now`."""
        latency_s, handshake_s = self.latencies_to(to)
        asked_s, established_s = self.cpu_free_s, now + handshake_s
        hello_leaves_s = self._send(now, HELLO_BYTES)
        hello_written_s = self.cpu_free_s
        frame_leaves_s = self._send(now, LENGTH_BYTES + payload_bytes)
        hello_s, frame_s = hello_leaves_s + latency_s, frame_leaves_s + latency_s
        if (cause := self.cause) is None:
            return _Delivery(established_s, hello_s, frame_s)
        cause.last = cause.followed_by(((asked_s, "cpu"), (now, "latency")))
        ways: tuple[Ends, ...] = (
            ((established_s, "latency"),),
            ((hello_written_s, "cpu"), (hello_leaves_s, "bytes"), (hello_s, "latency")),
            ((self.cpu_free_s, "cpu"), (frame_leaves_s, "bytes"), (frame_s, "latency")),
        )
        sender = Cause(cause.process, cause.phase, cause.last)  # a copy, since the process goes on
        return _Delivery(established_s, hello_s, frame_s, sender, ways)

    def _send(self, now: float, size_bytes: int) -> float:
        """Write to a connection, and return when the last byte leaves the machine."""
        written = self.spend(now, self.costs.send_s)
        self.wire_free_s = max(self.wire_free_s, written) + self.costs.byte_s * size_bytes
        return self.wire_free_s

    def receive(self, since: float, delivery: _Delivery) -> float:
        """Accept a connection that is awaited `since` then, and return when all of it is read."""
        ready_s = max(since, self.cpu_free_s)
        accepted = self.spend(max(since, delivery.established_s), self.costs.accept_s)
        has_hello = self.spend(delivery.hello_s, self.costs.recv_s)
        has_length = self.spend(delivery.frame_s, self.costs.recv_s)
        has_frame = self.spend(has_length, self.costs.recv_s)
        if (cause := self.cause) is not None and (sender := delivery.sender) is not None:
            # The last arrival that the process has had to wait for is the cause of what follows.
            connection, hello, frame = delivery.ways
            if delivery.frame_s > has_hello:
                cause.last = sender.followed_by(frame)
            elif delivery.hello_s > accepted:
                cause.last = sender.followed_by(hello)
            elif delivery.established_s > ready_s:
                cause.last = sender.followed_by(connection)
            cause.last = cause.followed_by(((has_frame, "cpu"),))
        return has_frame


@dataclass(slots=True)
class _Root:
    """A root and its accept queue."""

    process: _Process
    state: RootState | CollectingRootState
    ready_s: float = 0.0
    """When it has served all connections that are established so far."""
    half_open: int = 0
    queued_until_s: deque[float] = field(default_factory=deque)
    """When each connection in the queue is taken from it."""


@dataclass(slots=True)
class _Visit:
    """A rank's connection to a root, for one check-in."""

    rank: int
    check_in: CheckIn
    second: CheckIn | None = None
    """The check-in that the rank makes after this one."""
    tries: int = 0
    """The number of SYNs that were dropped."""
    began_s: float = field(init=False)
    latency_s: float = field(init=False)
    handshake_s: float = field(init=False)
    delivery: _Delivery = field(init=False)


class _CheckIns:
    """The simulation of `check_in_all`."""

    def __init__(
        self,
        ranks: Sequence[Newcomer],
        root_hosts: Sequence[int],
        layout: CheckInLayout,
        costs: Costs,
        backlog: int,
        causes: Sequence[Cause],
    ) -> None:
        self._newcomers, self._layout, self._costs = ranks, layout, costs
        self._backlog = min(backlog, costs.somaxconn)
        self._ranks = [
            _Process(costs, each.host, each.start_s + costs.listen_s + costs.listen_s)
            for each in ranks
        ]
        self._roots = [
            _Root(
                _Process(costs, host, costs.listen_s),
                state_of_root(layout, len(ranks), iroot, len(root_hosts)),
            )
            for iroot, host in enumerate(root_hosts)
        ]
        processes = (*self._ranks, *(root.process for root in self._roots))
        for process, cause in zip(processes, causes, strict=False):
            process.cause = cause
        self._now = 0.0
        self._numbers = count()
        self._events: list[tuple[float, int, Callable[[_Visit], None], _Visit]] = []
        self._checked_in_s = [0.0] * len(ranks)
        self._answers: dict[int, _Delivery] = {}

    def play(self, order: Sequence[int]) -> tuple[Seconds, Seconds]:
        """Return the times of `check_in_all`. Raises _NotExact."""
        n, nroots = len(self._ranks), len(self._roots)
        for rank in order:
            address = Address("", rank)  # the root's state only hands it back
            own = CheckIn(rank, n, root_of(rank, n, nroots), nroots, 0, address, address)
            visit = _Visit(rank, own, check_in_with_previous_root(own))
            self._schedule(self._newcomers[rank].start_s, self._start, visit)
        while self._events:
            self._now, _, happen, visit = heapq.heappop(self._events)
            happen(visit)
        answered_s = []
        for rank, process in enumerate(self._ranks):
            process.enter("bootstrap.recv", self._checked_in_s[rank])
            answered_s.append(process.receive(self._checked_in_s[rank], self._answers.pop(rank)))
        return np.array(self._checked_in_s), np.array(answered_s)

    def _schedule(self, when: float, happen: Callable[[_Visit], None], visit: _Visit) -> None:
        """Schedule an event, after all that are scheduled for the same time."""
        heapq.heappush(self._events, (when, next(self._numbers), happen, visit))

    def _start(self, visit: _Visit) -> None:
        """Let a rank connect, after its stagger if it has one."""
        stagger_s = self._newcomers[visit.rank].stagger_s
        self._ranks[visit.rank].enter("bootstrap.delay", self._now)
        if stagger_s > 0:
            self._schedule(self._now + stagger_s, self._connect, visit)
        else:
            self._connect(visit)

    def _connect(self, visit: _Visit) -> None:
        """Let a rank ask for its connection."""
        rank, root = self._ranks[visit.rank], self._roots[visit.check_in.iroot]
        visit.latency_s, visit.handshake_s = rank.latencies_to(root.process)
        rank.enter("bootstrap.send", self._now)
        visit.began_s = rank.spend(self._now, self._costs.connect_s)
        self._schedule(visit.began_s + visit.handshake_s, self._handle_syn, visit)

    def _handle_syn(self, visit: _Visit) -> None:
        """Answer a SYN if the root's backlog has room; if not, the rank sends another one later."""
        root, retries_s = self._roots[visit.check_in.iroot], self._costs.syn_retries_s
        queue = root.queued_until_s
        while queue and queue[0] < self._now:
            queue.popleft()
        if root.half_open + len(queue) <= self._backlog:
            root.half_open += 1
            self._schedule(self._now + visit.handshake_s, self._send_check_in, visit)
            return
        if visit.tries == len(retries_s) or (queue and queue[0] == self._now):
            raise _NotExact
        if root.process.cause is not None:
            raise _NotExact
        again = visit.began_s + retries_s[visit.tries]
        visit.tries += 1
        self._schedule(again + visit.handshake_s, self._handle_syn, visit)

    def _send_check_in(self, visit: _Visit) -> None:
        """Let a rank that has its connection check in, and wait for the acknowledgement."""
        rank, root = self._ranks[visit.rank], self._roots[visit.check_in.iroot]
        visit.delivery = rank.deliver(self._now, root.process, self._layout.size)
        self._schedule(visit.delivery.established_s, self._serve, visit)
        acknowledged = self._checked_in_s[visit.rank] = visit.delivery.frame_s + visit.latency_s
        if visit.second is not None:
            self._schedule(acknowledged, self._connect, _Visit(visit.rank, visit.second))

    def _serve(self, visit: _Visit) -> None:
        """Queue an established connection, and work out all that the root will do about it."""
        root = self._roots[visit.check_in.iroot]
        root.half_open -= 1
        if root.ready_s >= self._now:
            root.queued_until_s.append(root.ready_s)
        root.ready_s = root.process.receive(root.ready_s, visit.delivery)
        due = root.state.check_in(visit.check_in)
        if root.state.complete:
            due += root.state.finish()
        for reply, _ in due:
            self._answer(root, reply.port)

    def _answer(self, root: _Root, rank: int) -> None:
        """Let a root connect to a rank and send it its successor's address."""
        process, to = root.process, self._ranks[rank]
        _, handshake_s = process.latencies_to(to)
        began = process.spend(root.ready_s, self._costs.connect_s)
        root.ready_s = began + handshake_s + handshake_s
        self._answers[rank] = process.deliver(root.ready_s, to, self._layout.connect_info_bytes)
