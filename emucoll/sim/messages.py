"""The times of an AllGather in which ranks connect to peers, computed message by message, without
connections or bytes as objects. The costs and their order are those of `emucoll.sim.channel` and
`emucoll.sim.network`.

A coroutine's rank does one thing after another, so its script can be followed in any order that
sends a message before it is received. For messages of one chunk the times are those of
`emucoll.p2p.connect_peers` and `emucoll.collectives.comm_driver`; the chunks of a longer message,
and its waits for the window, are summed in closed form. The link of a host takes its messages whole
and in the order of time, where events would alternate between the windows of very long ones.

A schedule's rank connects and sends while it accepts and receives, on one CPU, and peers that are
ahead connect early. What the CPU does first depends on the times, so here the events of
`emucoll.collectives.driver` are handled in their order, and the times are equal to the last digit.

Accept queues never overflow here, and every rank has a CPU of its own. The loops are in
`emucoll.sim.message_kernels`. This module is pure.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.collectives.driver import CHUNK_BYTES, PEER_CHUNK_BYTES
from emucoll.collectives.schedule import Schedule, keeps_connections
from emucoll.collectives.script import Script
from emucoll.sim import message_kernels as kernels
from emucoll.sim.cost import BULK_BYTES, GREETING_BYTES, Costs
from emucoll.sim.event_heap import empty_heap
from emucoll.sim.kernels import Kernel, one_record, read_only
from emucoll.sim.script_path import ScriptTimes
from emucoll.wire.nccl import HELLO_BYTES, LENGTH_BYTES

_EVENTS_PER_CALL = 1 << 22
"""Compiled code returns after this many events, which take about a second, so that progress can be
reported and Ctrl-C handled.
"""
_MAX_SCHEDULE_DELAYS = 1 << 22
"""The most delays of jitter that are sampled for a schedule. Further writes use them again."""
# The steps of these kernels are connections, connections again, messages, and writes.
_CONNECT_PAIRS = Kernel(kernels.connect_pairs, step_s=5e-6)
_ACCEPT_PAIRS = Kernel(kernels.accept_pairs, step_s=3e-6)
_FOLLOW_SCRIPT = Kernel(kernels.follow_script, step_s=4e-6)
_FOLLOW_SCRIPT_IN_TIME = Kernel(kernels.follow_script_in_time, step_s=8e-6)
_RUN_TRANSFERS = Kernel(kernels.run_transfers, step_s=10e-6)


class Message(NamedTuple):
    """What every rank sends in one transfer of a schedule with peers."""

    size: int
    """In bytes."""
    distance: int
    """It goes to rank + distance (mod n)."""
    last_block: int
    """Its highest block is rank + last_block (mod n)."""
    opened_by: int
    """The index of the message that opens its connection: its own, or an earlier one."""


def messages_of(schedule: Schedule, n: int, rounds: int, record_bytes: int) -> list[Message]:
    """Return the messages of a rank in the first `rounds` rounds, in their order."""
    messages: list[Message] = []
    kept: dict[int, int] = {}
    for step in range(rounds if record_bytes else 0):
        for exchange in schedule.exchanges(n, step):
            for transfer in exchange:
                distance, opened_by = transfer.to % n, len(messages)
                if keeps_connections(schedule):
                    opened_by = kept.setdefault(distance, opened_by)
                size, last = transfer.blocks * record_bytes, transfer.sends + transfer.blocks - 1
                messages.append(Message(size, distance, last % n, opened_by))
    return messages


def count_connections(messages: Sequence[Message]) -> int:
    """Return how many connections a rank opens for these messages."""
    return len({message.opened_by for message in messages})


class MessageSimulation:
    """The clock, the CPU and the network interface of every rank."""

    def __init__(
        self,
        starts_s: npt.ArrayLike,
        hosts: npt.NDArray[np.int64],
        costs: Costs,
        slowdowns: Sequence[float],
        frames: Sequence[int],
        jitter: Callable[[], float] | None = None,
    ) -> None:
        """Each rank begins at its time in `starts_s`, and its CPU is slower by its factor in
        `slowdowns`. `frames` has the bytes of the messages that follow the hello on a connection.
        `jitter` samples the seconds that a message takes beyond its latency.
        """
        self._ranks = ranks = np.zeros(len(hosts), kernels.RANK)
        ranks["now_s"] = ranks["cpu_free_s"] = starts_s
        ranks["slowdown"] = slowdowns
        ranks["host"], ranks["rack"] = hosts, hosts // costs.hosts_per_rack
        self.now_s: npt.NDArray[np.float64] = ranks["now_s"]
        """When each rank has finished what was simulated so far."""
        self.busy_s: npt.NDArray[np.float64] = ranks["busy_s"]
        """The seconds that each rank's CPU has worked."""
        self._links_free_s = np.zeros(int(hosts.max()) + 1)
        self._min_link_bytes = GREETING_BYTES + 1 if costs.link_byte_s else math.inf
        self._frames, self._jitter = frames, jitter
        self._opening = np.array([HELLO_BYTES, *frames])
        rack_s, handshake_s = costs.intra_rack_latency_s, costs.handshake_latency_s
        self._prices = one_record(
            kernels.PRICES,
            latency_s=costs.latency_s,
            intra_rack_latency_s=costs.latency_s if rack_s is None else rack_s,
            intra_host_latency_s=costs.latency_between(0, 0),
            handshake_latency_s=-1 if handshake_s is None else handshake_s,
            connect_s=costs.connect_s,
            accept_s=costs.accept_s,
            send_s=costs.send_s,
            recv_s=costs.recv_s,
            byte_s=costs.byte_s,
            intra_host_byte_s=costs.byte_within_host_s,
            link_byte_s=costs.link_byte_s,
            bulk_bytes=BULK_BYTES,
            min_link_bytes=GREETING_BYTES + 1,
            min_bulk_s=costs.min_bulk_s,
            window_bytes=costs.window_bytes,
            write_bytes=PEER_CHUNK_BYTES,
            read_bytes=CHUNK_BYTES,
        )

    def connect(self, pairs: npt.NDArray[np.int64]) -> None:
        """Open the connections of `pairs` (see `Script.pairs`): each rank connects to its lower
        peers one after another, and then accepts its higher ones in order of arrival.
        """
        prices, ranks, opening = self._prices, self._ranks, self._opening
        delays_s = self._sample_delays(len(pairs) * len(opening))
        established_s, arrivals_s = np.empty(len(pairs)), np.empty(len(pairs) * len(opening))
        inputs = map(read_only, (pairs, opening, delays_s))
        _CONNECT_PAIRS.run(prices, ranks, *inputs, established_s, arrivals_s, steps=len(pairs))
        order = np.argsort(established_s, kind="stable")
        arrivals_s = arrivals_s.reshape(len(pairs), len(opening))[order]
        listeners = pairs[order] % len(ranks)
        inputs = map(read_only, (listeners, established_s[order], arrivals_s))
        _ACCEPT_PAIRS.run(prices, ranks, *inputs, steps=len(pairs))

    def exchange(self, script: Script, record_bytes: int) -> ScriptTimes:
        """Send and receive all messages of the script."""
        sizes, connected_s = script.sizes * record_bytes, self.now_s.copy()
        # Only the first and the last chunk of a message have a delay.
        writes = np.count_nonzero(sizes) + np.count_nonzero(sizes > PEER_CHUNK_BYTES)
        messages = np.zeros(len(sizes), kernels.MESSAGE)
        messages["sender"], messages["receiver"] = script.senders, script.receivers
        messages["size"], messages["first_arrival_s"] = sizes, kernels.NONE
        messages["last_arrival_s"] = kernels.NONE
        operations = np.zeros(len(script.order), kernels.OPERATION)
        operations["entry"] = script.order
        delays_s = read_only(self._sample_delays(int(writes)))
        arrays = self._prices, self._ranks, messages, operations, delays_s, self._links_free_s
        if sizes.max(initial=0) >= self._min_link_bytes:
            n = len(self._ranks)
            scratch = empty_heap(n), np.zeros(n, kernels.CURSOR)
            _FOLLOW_SCRIPT_IN_TIME.run(*arrays, *scratch, steps=len(sizes))
        else:
            _FOLLOW_SCRIPT.run(*arrays, steps=len(sizes))
        np.maximum(self.now_s, self._ranks["drained_s"], out=self.now_s)
        done_s, arrivals_s = operations["done_s"], messages["last_arrival_s"]
        return ScriptTimes(script, connected_s, done_s, arrivals_s, self.now_s)

    def run_schedule(
        self,
        messages: Sequence[Message],
        record_bytes: int,
        keeps: bool,
        on_progress: Callable[[float], object] = lambda share: None,
    ) -> npt.NDArray[np.int32]:
        """Let every rank send and receive these messages, and return the most connections that each
        has held at once. With `keeps` it closes them only at the end. `on_progress` is called now
        and then with the share that is done.
        """
        n = len(self._ranks)
        if not messages:
            return np.zeros(n, np.int32)
        progress = np.zeros(n, kernels.PROGRESS)
        for connection in ("outgoing", "incoming", "reading", "first_unaccepted"):
            progress[connection] = kernels.NONE
        connections = np.zeros(n * len(messages), kernels.CONNECTION)
        transfers = np.array(list(map(tuple, messages)), kernels.TRANSFER)
        # A frame is read as its length and its content.
        frame_reads = (size for frame in self._frames for size in _length_and_content(frame))
        opening_reads = np.array([HELLO_BYTES, *frame_reads])
        writes = count_connections(messages) * len(self._opening)
        # A message whose blocks wrap around may take one more write.
        writes += sum(-(-message.size // PEER_CHUNK_BYTES) + 1 for message in messages)
        delays_s = self._sample_delays(min(n * writes, _MAX_SCHEDULE_DELAYS))

        # One event may let a rank do all its writes and reads, and a few more steps per message.
        reads = sum(len(opening_reads) + message.size // CHUNK_BYTES for message in messages)
        needed_room = writes + reads + 8 * len(messages)
        run = one_record(
            kernels.RUN, record_bytes=record_bytes, keeps_connections=keeps, needed_room=needed_room
        )
        inputs = tuple(map(read_only, (transfers, self._opening, opening_reads, delays_s)))
        events, pending = empty_heap(0), n
        while pending:
            if len(events) <= pending + needed_room:
                events = np.concatenate([events, empty_heap(4 * pending + needed_room)])
                state = events, self._ranks, progress, connections, self._links_free_s
                arrays = self._prices, run, *state, *inputs
                run_transfers = _RUN_TRANSFERS.bind(*arrays, steps=n * writes)
            pending = run_transfers(_EVENTS_PER_CALL)
            on_progress(min(1.0, run["writes"][0] / (n * writes)) if pending else 1.0)
        peak_descriptors: npt.NDArray[np.int32] = progress["peak_descriptors"]
        return peak_descriptors

    def _sample_delays(self, writes: int) -> npt.NDArray[np.float64]:
        """Return the jitter of so many writes; nothing if there is no jitter."""
        if self._jitter is None:
            return np.zeros(0)
        return np.fromiter(iter(self._jitter, None), np.float64, count=writes)


def _length_and_content(frame_bytes: int) -> tuple[int, int]:
    return LENGTH_BYTES, frame_bytes - LENGTH_BYTES
