"""The times of an AllGather that is written as a coroutine, computed message by message from its
script, without connections or bytes as objects.

The costs and their order are those that `emucoll.sim.channel` and `emucoll.sim.network` charge to
`emucoll.p2p.connect_peers` and `emucoll.collectives.comm_driver`. For messages of one chunk the
times are the same; the chunks of a longer message, and its waits for the window, are summed in
closed form. Accept queues never overflow here, and every rank has a CPU of its own. Pure.
"""

from array import array
from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from emucoll.collectives.driver import CHUNK_BYTES, PEER_CHUNK_BYTES
from emucoll.collectives.script import Script
from emucoll.sim.cost import Costs
from emucoll.wire.nccl import HELLO_BYTES


class MessageSimulation:
    """The clock, the CPU and the network interface of every rank."""

    def __init__(
        self,
        starts_s: Sequence[float],
        hosts: Sequence[int],
        costs: Costs,
        slowdowns: Sequence[float],
        jitter: Callable[[], float] | None = None,
    ) -> None:
        """Each rank begins at its time in `starts_s`, and its CPU is slower by its factor in
        `slowdowns`. `jitter` samples the seconds that a message takes beyond its latency.
        """
        self.now_s = list(starts_s)
        """When each rank has finished what was simulated so far."""
        self._cpu_free_s = list(starts_s)
        """When its CPU has: a rank does not wait for its writes."""
        self.busy_s = [0.0] * len(starts_s)
        self._wire_free_s = [0.0] * len(starts_s)
        self._hosts, self._costs, self._slowdowns, self._jitter = hosts, costs, slowdowns, jitter

    def connect(self, pairs: npt.NDArray[np.int64], frames: Sequence[int]) -> None:
        """Open the connections of `pairs` (see `Script.pairs`): each rank connects to its lower
        peers one after another, and then accepts its higher ones as they come. `frames` has
        the bytes of the messages that follow the hello on each connection.
        """
        costs, now_s, n = self._costs, self.now_s, len(self.now_s)
        established_s, hello_s, frames_s = array("d"), array("d"), array("d")
        for pair in pairs.tolist():
            rank, peer = divmod(pair, n)
            latency_s = self._latency_s(rank, peer)
            handshake_s = costs.handshake_latency_s
            if handshake_s is None:
                handshake_s = latency_s
            now_s[rank] = self._spend(rank, now_s[rank], costs.connect_s) + 2 * handshake_s
            established_s.append(now_s[rank] + handshake_s)
            hello_s.append(self._write(rank, HELLO_BYTES, latency_s))
            for size in frames:
                frames_s.append(self._write(rank, size, latency_s))
        listeners = (pairs % n).tolist()
        for index in np.argsort(established_s, kind="stable").tolist():
            rank = listeners[index]
            at_s = self._spend(rank, max(now_s[rank], established_s[index]), costs.accept_s)
            at_s = self._spend(rank, max(at_s, hello_s[index]), costs.recv_s)
            for arrives_s in frames_s[index * len(frames) : (index + 1) * len(frames)]:
                # A frame is read as its length and its content.
                at_s = self._spend(rank, max(at_s, arrives_s), 2 * costs.recv_s)
            now_s[rank] = at_s

    def exchange(self, script: Script, record_bytes: int) -> None:
        """Send and receive all messages of the script."""
        costs, now_s = self._costs, self.now_s
        senders, receivers, sizes = script.senders, script.receivers, script.sizes
        first_arrival_s, last_arrival_s = (array("d", bytes(8 * len(sizes))) for _ in range(2))
        drained_s: dict[int, float] = {}
        """When the network has taken a rank's messages that were larger than the window."""
        for entry in script.order:
            message = entry if entry >= 0 else ~entry
            size = sizes[message] * record_bytes
            if not size:
                continue
            sender, receiver = senders[message], receivers[message]
            if entry >= 0:
                latency_s = self._latency_s(sender, receiver)
                arrives_s = self._write(sender, min(size, PEER_CHUNK_BYTES), latency_s)
                first_arrival_s[message] = arrives_s
                if size > PEER_CHUNK_BYTES:
                    arrives_s = max(
                        arrives_s, self._write_chunks(sender, size - PEER_CHUNK_BYTES, latency_s)
                    )
                last_arrival_s[message] = arrives_s
                continue
            begins_s = max(now_s[receiver], first_arrival_s[message])
            arrives_s = last_arrival_s[message]
            if size > costs.window_bytes:
                # What the window does not hold leaves only as the receiver's reads are reported.
                latency_s, held_back = self._latency_s(sender, receiver), size - costs.window_bytes
                round_trips_s = 2 * latency_s * -(-held_back // costs.window_bytes)
                held_back_s = max(2 * latency_s + held_back * costs.byte_s, round_trips_s)
                arrives_s = max(arrives_s, begins_s + held_back_s)
                in_flight_s = latency_s + min(held_back, costs.window_bytes) * costs.byte_s
                drained_s[sender] = max(drained_s.get(sender, 0.0), arrives_s - in_flight_s)
            if size > CHUNK_BYTES:  # all reads but the last
                begins_s = self._spend(receiver, begins_s, (size - 1) // CHUNK_BYTES * costs.recv_s)
            now_s[receiver] = self._spend(receiver, max(begins_s, arrives_s), costs.recv_s)
        for sender, at_s in drained_s.items():
            now_s[sender] = max(now_s[sender], at_s)

    def _latency_s(self, rank: int, peer: int) -> float:
        return self._costs.latency_between(self._hosts[rank], self._hosts[peer])

    def _spend(self, rank: int, at_s: float, seconds: float) -> float:
        """Keep a rank's CPU busy as soon as it is free after `at_s`, and return when it is done."""
        if not seconds:
            return at_s
        seconds *= self._slowdowns[rank]
        free_s = self._cpu_free_s[rank]
        self._cpu_free_s[rank] = free_s = (at_s if at_s > free_s else free_s) + seconds
        self.busy_s[rank] += seconds
        return free_s

    def _write(self, rank: int, size: int, latency_s: float) -> float:
        """Write `size` bytes, and return when they arrive."""
        written_s = self._spend(rank, self.now_s[rank], self._costs.send_s)
        leaves_s = max(written_s, self._wire_free_s[rank]) + size * self._costs.byte_s
        self._wire_free_s[rank] = leaves_s
        return leaves_s + latency_s + (self._jitter() if self._jitter else 0.0)

    def _write_chunks(self, rank: int, size: int, latency_s: float) -> float:
        """Write `size` bytes in chunks right after a whole one, and return when the last arrives.
        CPU and interface work side by side, so the slower of them sets the pace.
        """
        costs = self._costs
        whole, last_bytes = divmod(size - 1, PEER_CHUNK_BYTES)
        written_s = self._spend(rank, self.now_s[rank], whole * costs.send_s)
        chunk_s = PEER_CHUNK_BYTES * costs.byte_s
        if whole:
            on_wire_s = self._wire_free_s[rank] + whole * chunk_s
            self._wire_free_s[rank] = max(on_wire_s, written_s + chunk_s)
        return self._write(rank, last_bytes + 1, latency_s)
