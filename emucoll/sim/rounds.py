"""A simulation of an AllGather round by round, for all ranks at once: the schedule's own formulas,
on arrays.

It is for more transfers than an event loop can simulate: a ring of 98,304 ranks has 9.66 × 10⁹. The
costs and their order are those of `emucoll.sim.network` under `emucoll.collectives.driver`: in an
exchange a rank writes, then reads, and each of these takes its CPU; when it has read everything,
the next exchange begins. Without noise the times are the same as event by event.

Lanes are simulated as if the rank had a CPU for each: lanes that share a CPU are too intricate for
rounds. So is the queue of a host's link, which here only lowers its ranks' bandwidths.
Schedules with peers (bruck) are left to `emucoll.sim.messages`. This module is pure.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from itertools import groupby
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.collectives.rings import HEADER_BYTES, Ring
from emucoll.collectives.schedule import NEXT, PREV, Exchange, Line, Part, Schedule, both_ways
from emucoll.errors import UsageError
from emucoll.sim import round_kernels
from emucoll.sim.cost import BULK_BYTES, GREETING_BYTES, Costs
from emucoll.sim.kernels import Kernel, one_record
from emucoll.sim.steady import Band, Hop, band, predict

_ROUNDING = 1e-14
"""The relative difference of two times below which they count as equal: it is due to rounding."""
_FIRST_ROUNDS = 64
"""Rounds to simulate before the first attempt to predict the remaining ones. The number doubles
after each attempt that fails.
"""
_MAX_MESSAGES_PER_CALL = 50_000_000
"""The most messages in one call of compiled code. They take about 0.1 s, during which no signal is
handled and no progress is reported.
"""
_SIMULATE_ROUNDS = Kernel(round_kernels.simulate_rounds, step_s=10e-6, needs_arrays=True)
"""A step is one message of up to a block of ranks."""
Times: TypeAlias = npt.NDArray[np.float64]
"""Seconds, one value for each rank."""


@dataclass(frozen=True)
class Noise:
    """Random delays that messages have beyond their cost. They are read from a pool that is sampled
    once. For each message, the ranks read consecutive values from a new random offset.
    """

    pool: Times
    """Delays in seconds, none below 0; at least twice as many as there are ranks."""
    places: Callable[[int, int], npt.NDArray[np.int64]]
    """`places(below, count)` samples `count` integers from 0 to `below` - 1."""

    def starts(self, n: int, count: int) -> npt.NDArray[np.int64]:
        """Return where in the pool each of `count` messages of `n` ranks begins to read. Raises
        UsageError if the pool is too small for `n` ranks.
        """
        spare = len(self.pool) - n
        if spare < n:
            raise UsageError(f"a pool of {len(self.pool)} samples is too small for {n} ranks")
        return self.places(spare + 1, count)


class Simulated(NamedTuple):
    """The result of one simulated AllGather."""

    finish: Times
    """When each rank finished, in seconds."""
    messages: int
    bytes: int


class Wiring:
    """The latencies and the bandwidths between the ranks of a communicator."""

    def __init__(self, hosts: npt.NDArray[np.int64], costs: Costs) -> None:
        """`hosts` has each rank's host."""
        self._hosts, self._costs = hosts, costs
        self._latencies_s: dict[Line, Times] = {}

    def __call__(self, line: Line) -> Times:
        """Return the latency to each rank from the rank that sends to it on this line."""
        if line not in self._latencies_s:
            senders = np.roll(self._hosts, line)
            self._latencies_s[line] = latencies_between(self._hosts, senders, self._costs)
        return self._latencies_s[line]

    def busy_s(self, line: Line, size: int, lines: Set[Line], other_lines: Set[Line]) -> Times:
        """Return how long each rank's write of `size` bytes on one of a lane's `lines` keeps its
        interface busy. `other_lines` are those of other lanes, which use the same links.

        If a host's link needs longer for a round than a rank's own CPU and interface, the rank's
        writes to other hosts are stretched until both take equally long.
        """
        hosts, costs = self._hosts, self._costs
        is_remote = {each: hosts != np.roll(hosts, -each) for each in {*lines, *other_lines}}
        remote_s = local_s = size * costs.byte_s
        if size >= BULK_BYTES:
            local_s = max(size * costs.byte_within_host_s, costs.min_bulk_s)
        own_s = {each: np.where(is_remote[each], remote_s, local_s) for each in lines}
        if size <= GREETING_BYTES:
            return own_s[line]
        writes_by_host = np.bincount(hosts, weights=sum(is_remote.values()))
        link_s = writes_by_host[hosts] * size * costs.link_byte_s
        excess_s = np.maximum(0.0, link_s - costs.send_s - sum(own_s.values()))
        remote_writes = np.maximum(1, sum(is_remote[each] for each in lines))
        stretched_s: Times = own_s[line] + is_remote[line] * excess_s / remote_writes
        return stretched_s


def wires(hosts: npt.NDArray[np.int64], costs: Costs) -> Wiring:
    """Return the wiring of a communicator. `hosts` has each rank's host."""
    return Wiring(hosts, costs)


def latencies_between(
    hosts: npt.NDArray[np.int64], others: npt.NDArray[np.int64] | int, costs: Costs
) -> Times:
    """Return `Costs.latency_between` for each of `hosts` and its counterpart in `others`."""
    between = np.full(len(hosts), costs.latency_s, dtype=np.float64)
    if costs.intra_rack_latency_s is not None:
        racks = hosts // costs.hosts_per_rack == others // costs.hosts_per_rack
        between[racks] = costs.intra_rack_latency_s
    if costs.intra_host_latency_s is not None:
        between[hosts == others] = costs.intra_host_latency_s
    return between


class Stretch(NamedTuple):
    """Successive rounds that differ only in which blocks they carry."""

    first: tuple[Exchange, ...]
    """The exchanges of the first of them."""
    rounds: int


def stretches_of(schedule: Schedule, n: int, rounds: int) -> list[Stretch]:
    """Ask a schedule of `n` ranks for its first `rounds`. The result is valid for all its lanes,
    and for records of any size.
    """
    if type(schedule) is Ring:  # a subclass may change any round
        alike_rounds = schedule.alike_rounds(n, rounds)
        return [Stretch(schedule.exchanges(n, steps[0]), len(steps)) for steps in alike_rounds]
    exchanges = (schedule.exchanges(n, step) for step in range(rounds))
    return [_stretch(alike) for _, alike in groupby(exchanges, _without_block_numbers)]


def _stretch(rounds: Iterator[tuple[Exchange, ...]]) -> Stretch:
    """Return the stretch that these rounds make up."""
    return Stretch(next(rounds), 1 + sum(1 for _ in rounds))


def _without_block_numbers(exchanges: tuple[Exchange, ...]) -> object:
    """Return the properties of a round that affect its duration."""
    return [
        [(each.to, each.part, each.blocks, each.lane) for each in exchange]
        for exchange in exchanges
    ]


def simulate_rounds(
    schedule: Schedule,
    rounds: int,
    record_bytes: int,
    starts: Times,
    costs: Costs,
    wiring: Wiring,
    noise: Noise | None = None,
    slow: Mapping[int, float] | None = None,
    heard: Callable[[int], object] = lambda rounds: None,
    stretches: Sequence[Stretch] | None = None,
) -> Simulated:
    """Simulate the first `rounds` of `schedule` with records of `record_bytes`, for ranks that
    begin at `starts`.

    `slow` has the factors by which the CPUs of certain ranks are slower. In a cut-through schedule
    each rank is assumed to read every block by itself, as it would where latency dominates. `heard`
    is called now and then with the number of rounds simulated since its last call. `stretches` is
    the result of `stretches_of`, if the caller has it. Raises UsageError for a schedule that
    connects to peers.
    """
    n = len(starts)
    if schedule.peers(n):
        raise UsageError(
            f"{schedule.name} cannot be simulated in rounds, because it connects to peers"
        )
    if costs.contention_s and both_ways(schedule, n, rounds):
        costs = replace(
            costs,
            send_s=costs.send_s + costs.contention_s,
            recv_s=costs.recv_s + costs.contention_s,
        )
    if stretches is None:
        stretches = stretches_of(schedule, n, rounds)
    since = float(starts.min())  # times relative to this have smaller rounding errors
    finish, messages, sent_bytes = starts - since, 0, 0
    for lane in range(schedule.lanes):
        cpu, wire = starts - since, np.zeros(n)
        for shape, times in _shapes(stretches, record_bytes, lane):
            messages += times * len(shape.lines)
            sent_bytes += times * sum(shape.sizes)
            shape.simulate(times, cpu, wire, costs, wiring, noise, slow or {}, heard)
        finish = np.maximum(finish, cpu)
    return Simulated(finish + since, n * messages, n * sent_bytes)


@dataclass(frozen=True)
class _RoundShape:
    """What a round consists of for every rank: a number of exchanges, in each of which it sends and
    receives messages on lines.
    """

    exchanges: tuple[int, ...]
    """The number of messages in each exchange."""
    lines: tuple[Line, ...]
    """The line of each message, exchange after exchange."""
    sizes: tuple[int, ...]
    """The bytes of each message."""
    other_lines: frozenset[Line] = frozenset()
    """The lines on which other lanes send in this round."""

    def simulate(
        self,
        times: int,
        cpu: Times,
        wire: Times,
        costs: Costs,
        wiring: Wiring,
        noise: Noise | None,
        slow: Mapping[int, float],
        on_rounds: Callable[[int], object],
    ) -> None:
        """Simulate `times` rounds of this shape, and update `cpu` and `wire`, the times at which
        each rank's CPU and network interface are free.

        Without noise most rounds need not be simulated one by one (see `emucoll.sim.steady`): only
        the first ones are, until the result of the remaining ones can be predicted.
        """
        n, count = len(cpu), len(self.lines)
        if not count:
            return
        if noise is not None:
            places = noise.starts(n, times * count).reshape(times, count)
            at_once = max(1, _MAX_MESSAGES_PER_CALL // (n * count))
            for first in range(0, times, at_once):
                chunk = places[first : first + at_once]
                self._simulate_rounds(cpu, wire, costs, wiring, noise.pool, chunk, slow)
                on_rounds(len(chunk))
            return
        busy_s = self._busy_s(costs, wiring)
        if self._is_one_way(costs, busy_s) and not slow:
            line = self.lines[0]  # a ring that runs backward is the mirror image of the other
            order = slice(None, None, 1 if line == NEXT else -1)
            # A delay travels around the whole ring, so it meets the mean of the ranks' bandwidths.
            means_s = busy_s.mean(axis=1).tolist()
            self._simulate_one_way(times, cpu[order], costs, wiring(line)[order], means_s)
            on_rounds(times)
            return
        no_noise, now = np.zeros(0), _FIRST_ROUNDS
        one = self._band(n, costs, wiring, slow) if times > now else None
        while times:
            now = min(times, now)
            places = np.zeros((now, count), dtype=np.int64)
            self._simulate_rounds(cpu, wire, costs, wiring, no_noise, places, slow)
            on_rounds(now)
            times -= now
            now *= 2
            found = (
                predict(one, times, cpu, _ROUNDING * float(cpu.max())) if one and times else None
            )
            if found is not None:
                predicted_rounds, cpu[:] = found
                wire[:] = cpu  # the network interface is free again before the next message
                on_rounds(predicted_rounds)
                times -= predicted_rounds

    def _busy_s(self, costs: Costs, wiring: Wiring) -> Times:
        """Return how long each message keeps a network interface busy, as a row for the message.
        The rows have a time for each rank, or one for all if hosts make no difference.
        """
        same_s: Times = costs.byte_s * np.array(self.sizes, dtype=np.float64)[:, None]
        if not costs.link_byte_s and costs.intra_host_byte_s is None:
            return same_s
        lines = set(self.lines)
        by_rank_s = np.array(
            [
                wiring.busy_s(line, size, lines, self.other_lines)
                for line, size in zip(self.lines, self.sizes, strict=True)
            ]
        )
        return same_s if (by_rank_s == same_s).all() else by_rank_s

    def _band(self, n: int, costs: Costs, wiring: Wiring, slow: Mapping[int, float]) -> Band | None:
        """Return one round as a `Band`, or None where a round can't be expressed as one."""
        slower = np.ones(n)
        for rank, factor in slow.items():
            slower[rank] = factor
        hops = [
            Hop(line, wiring(line), busy_s)
            for line, busy_s in zip(self.lines, self._busy_s(costs, wiring), strict=True)
        ]
        exchanges, first = [], 0
        for count in self.exchanges:
            exchanges.append(hops[first : first + count])
            first += count
        return band(exchanges, costs.send_s * slower, costs.recv_s * slower)

    def _is_one_way(self, costs: Costs, busy_s: Times) -> bool:
        """Return whether every message goes to the same neighbour, one at a time, and the network
        interface is always free again before the next message.
        """
        alone = set(self.exchanges) <= {0, 1} and set(self.lines) in ({NEXT}, {PREV})
        return alone and float(busy_s.max()) <= costs.send_s + costs.recv_s

    def _simulate_one_way(
        self, times: int, cpu: Times, costs: Costs, latency_s: Times, busy_s: list[float]
    ) -> None:
        """Compute the result of all one-way rounds at once. `latency_s` is that to each rank, and
        `busy_s` the transmission time of each message.

        In each exchange, a rank's delay either stays with it or travels to the next rank, which
        adds the link's latency and the message's transmission time. Of all paths that end at a
        rank, the longest determines its time. The longest path over j links carries the j largest
        messages, and a path has at most as many links as there are exchanges.
        """
        n, unit_s = len(cpu), costs.send_s + costs.recv_s
        total = times * len(self.sizes)
        # Place p belongs to rank (p - total) mod n: ranks of earlier turns of the ring come first.
        first = -total % n
        places = np.arange(total + n)
        way = np.cumsum(np.resize(np.roll(latency_s, -first), total + n))
        start = np.resize(np.roll(cpu, -first), total + n)
        longest = np.full(n, -np.inf)
        fewest, carried_s = 0, 0.0
        for each_s in sorted(busy_s, reverse=True):
            most = fewest + times
            # Within this range of link counts, a path's length is a term of its origin plus a term
            # of its end. The best origin for every rank is then a sliding-window maximum.
            ahead = start - way - places * each_s
            best = _window_max(ahead, total - most, total - fewest + n - 1, most - fewest + 1)
            here = best + way[total:] + places[total:] * each_s - fewest * each_s + carried_s
            np.maximum(longest, here, out=longest)
            carried_s += times * each_s
            fewest = most
        # Every path pays one write and one read in each exchange, whether or not it takes a link.
        cpu[:] = longest + total * unit_s

    def _simulate_rounds(
        self,
        cpu: Times,
        wire: Times,
        costs: Costs,
        wiring: Wiring,
        pool: Times,
        places: npt.NDArray[np.int64],
        slow: Mapping[int, float],
    ) -> None:
        """Simulate as many rounds as `places` has rows. `pool` is empty if there is no noise."""
        n = len(cpu)
        exchanges = np.array(self.exchanges, dtype=np.int64)
        sources = np.array([-line % n for line in self.lines], dtype=np.int64)
        busy_s = self._busy_s(costs, wiring)
        latency_s = np.array([wiring(line) for line in self.lines])
        slow_ranks = np.array(list(slow), dtype=np.int64)
        # The kernel charges every rank the normal cost, so it needs only the slow ranks' excess.
        slower = np.array(list(slow.values()), dtype=np.float64) - 1.0
        at_once = max(1, _MAX_MESSAGES_PER_CALL // (n * len(self.lines)))
        prices = one_record(round_kernels.PRICES, send_s=costs.send_s, recv_s=costs.recv_s)
        shape = exchanges, sources, busy_s, latency_s
        scratch = np.empty((max(self.exchanges), n + 1)), np.empty(len(slow))
        steps = places.size * (1 + n / round_kernels.RANKS_PER_BLOCK + len(slow))
        for first in range(0, len(places), at_once):
            chunk = places[first : first + at_once]
            arrays = cpu, wire, *shape, pool, chunk, prices, slow_ranks, slower, *scratch
            _SIMULATE_ROUNDS.run(*arrays, steps=steps)


def _window_max(values: Times, first: int, last: int, width: int) -> Times:
    """Return the largest value in each window of `width` values from `values[first]` to
    `values[last]`.
    """
    best = values[first : last + 1].copy()
    reach = 1
    # Doubling the window takes log2(width) passes over the array instead of `width`.
    while reach < width:
        step = min(reach, width - reach)
        best = np.maximum(best[step:], best[:-step])
        reach += step
    return best


def _shapes(
    stretches: Sequence[Stretch], record_bytes: int, lane: int
) -> Iterator[tuple[_RoundShape, int]]:
    """Yield the shapes of the rounds in their order, each with the number of successive rounds that
    have it.
    """
    for shape, alike in groupby(stretches, lambda each: _shape(each.first, record_bytes, lane)):
        yield shape, sum(each.rounds for each in alike)


def _shape(exchanges: tuple[Exchange, ...], record_bytes: int, lane: int) -> _RoundShape:
    """Return the shape of a round's exchanges on one lane. A block of 0 bytes is not sent as a
    message.
    """
    counts: list[int] = []
    lines: list[Line] = []
    sizes: list[int] = []
    for exchange in exchanges:
        before = len(lines)
        for transfer in exchange:
            header = transfer.part is Part.HEADER
            size = HEADER_BYTES if header else record_bytes * transfer.blocks
            if size and transfer.lane == lane:
                lines.append(transfer.to)
                sizes.append(size)
        counts.append(len(lines) - before)
    others = frozenset(each.to for exchange in exchanges for each in exchange if each.lane != lane)
    return _RoundShape(tuple(counts), tuple(lines), tuple(sizes), others)
