"""The times of NCCL's barrier among the ranks of a host, without connections or bytes as objects.

They equal those of `emucoll.p2p.barrier` over `emucoll.sim.network` to the last digit. A rank does
one thing after another on a CPU of its own, and depends on others only through the order of the
connections in its accept queue. So the only events are connections that become established. This
module is pure.
"""

import heapq
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from emucoll.sim.cost import Costs
from emucoll.wire.nccl import HELLO_BYTES, LENGTH_BYTES

_DATA_BYTES = LENGTH_BYTES + 4
"""The frame that a rank sends in each round."""


class _Connection(NamedTuple):
    """A connection of one round. These sort by the time at which they are established."""

    established_s: float
    receiver: int
    distance: int
    arrivals_s: list[float]
    """When the hello, each opening frame, and the data arrive."""


def barrier_ends_s(
    starts_s: Sequence[float], hosts: Sequence[int], costs: Costs, frames: Sequence[int]
) -> list[float] | None:
    """Return when each rank has passed the barrier, which it reaches at `starts_s` with a free CPU.
    `frames` has the bytes of the frames that follow the hello on a connection.

    Returns None where the times might not be exact: if a window or an accept queue could be full,
    if writes cost nothing, or if two connections reach a rank at the same moment.
    """
    count, sizes = len(starts_s), (HELLO_BYTES, *frames, _DATA_BYTES)
    is_tight = costs.window_bytes < 2 * sum(sizes) or costs.somaxconn < count.bit_length()
    if is_tight or not costs.send_s:
        return None
    ends_s, latest_s = list(starts_s), [-1.0] * count
    events: list[_Connection] = []
    queues = [deque[_Connection]() for _ in range(count)]

    def run(number: int) -> Iterator[None]:
        """Take a rank through the barrier. Yield whenever its accept queue is empty."""
        rank, distance = _Rank(starts_s[number], costs), 1
        accepted: dict[int, _Connection] = {}
        while distance < count:
            peer = (number + distance) % count
            latency_s = costs.latency_between(hosts[number], hosts[peer])
            established_s = rank.connect(latency_s)
            arrivals_s = [rank.write(size) + latency_s for size in sizes]
            heapq.heappush(events, _Connection(established_s, peer, distance, arrivals_s))
            # Connections of later rounds may be ahead in the queue, and are identified first.
            while distance not in accepted:
                while not queues[number]:
                    yield
                connection = queues[number].popleft()
                accepted[connection.distance] = connection
                rank.accept(connection)
            rank.read_frame(accepted[distance].arrivals_s[-1])
            distance *= 2
        ends_s[number] = rank.now_s

    ranks = [run(number) for number in range(count)]
    for running in ranks:
        next(running, None)
    while events:
        connection = heapq.heappop(events)
        if connection.established_s == latest_s[connection.receiver]:
            return None
        latest_s[connection.receiver] = connection.established_s
        queues[connection.receiver].append(connection)
        next(ranks[connection.receiver], None)
    return ends_s


class _Rank:
    """A rank's clock, CPU and network interface. It does not wait for its writes."""

    __slots__ = ("_costs", "_cpu_free_s", "_wire_free_s", "now_s")

    def __init__(self, start_s: float, costs: Costs) -> None:
        self._costs, self._wire_free_s = costs, 0.0
        self.now_s = self._cpu_free_s = start_s

    def connect(self, latency_s: float) -> float:
        """Connect to a peer, and return when the connection is established there."""
        costs = self._costs
        handshake_s = latency_s if costs.handshake_latency_s is None else costs.handshake_latency_s
        self._cpu_free_s = max(self._cpu_free_s, self.now_s) + costs.connect_s
        self.now_s = self._cpu_free_s + handshake_s + handshake_s
        return self.now_s + handshake_s

    def write(self, size: int) -> float:
        """Write `size` bytes, and return when the last of them leaves."""
        self._cpu_free_s = max(self._cpu_free_s, self.now_s) + self._costs.send_s
        self._wire_free_s = max(self._wire_free_s, self._cpu_free_s) + self._costs.byte_s * size
        return self._wire_free_s

    def accept(self, connection: _Connection) -> None:
        """Accept a connection, and read its hello and its opening frames."""
        hello_s, *frames_s, _ = connection.arrivals_s
        self._work(connection.established_s, self._costs.accept_s)
        self._work(hello_s, self._costs.recv_s)
        for arrives_s in frames_s:
            self.read_frame(arrives_s)

    def read_frame(self, arrives_s: float) -> None:
        """Read the length of a frame, and then its content."""
        self._work(arrives_s, self._costs.recv_s)
        self._work(arrives_s, self._costs.recv_s)

    def _work(self, from_s: float, seconds: float) -> None:
        """Wait until `from_s`, and then until the CPU has worked for so many seconds."""
        self.now_s = max(self.now_s, from_s)
        if seconds:
            self.now_s = self._cpu_free_s = max(self._cpu_free_s, self.now_s) + seconds
