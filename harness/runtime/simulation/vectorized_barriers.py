"""Simulates the barrier of a host's ranks where thousands of hosts go through the same barrier.

The duration of a barrier depends on how late each rank comes and on where the ranks are, and after
an AllGather that is the same on most hosts. So each different case is simulated once, in a small
virtual world of its own, with the code that ranks run. If only times are wanted,
`emucoll.sim.barrier` computes them faster. This is not possible with jitter or injected faults,
because then no two barriers are alike.
"""

import asyncio
import random
from collections.abc import Awaitable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from emucoll.harness.spec.profiles.clusters import Hosts
from emucoll.net.counters import Counters
from emucoll.net.waits import wait_readable
from emucoll.p2p import PointToPoint, barrier, opening_frames
from emucoll.rank import Job, Rank
from emucoll.sim.barrier import barrier_ends_s
from emucoll.sim.cost import Costs
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import Serial, VirtualNetwork, VirtualWorld
from emucoll.sim.rounds import Times
from emucoll.sim.sleep import Sleeper
from emucoll.trace import Trace

_ROUNDING_DIGITS = 12
"""The decimals that times are rounded to, in seconds: cases that differ by less than a picosecond
count as equal.
"""


class _BarrierCase(NamedTuple):
    """Everything that decides how a barrier goes. Times are seconds after the first rank has
    reached it, with one entry per rank.
    """

    starts: tuple[float, ...]
    """The time at which the rank reaches the barrier."""
    cpu_free_s: tuple[float, ...]
    """The time at which the rank's CPU is free."""
    hosts: tuple[int, ...]
    """The host of each rank; all 0 if the ranks are on one host."""


def _make_case(
    starts: Sequence[float], free_s: Sequence[float], hosts: Sequence[int]
) -> _BarrierCase:
    """Return the case of a barrier whose times are relative to the first arrival."""
    rounded = {time: round(time, _ROUNDING_DIGITS) for time in {*starts, *free_s}}
    return _BarrierCase(
        starts=tuple(map(rounded.__getitem__, starts)),
        cpu_free_s=tuple(map(rounded.__getitem__, free_s)),
        # If all ranks are on one host, it does not matter which.
        hosts=tuple(hosts) if len(set(hosts)) > 1 else (0,) * len(hosts),
    )


class _RankOutcome(NamedTuple):
    """The outcome of a barrier for one rank. Times are seconds after the first rank has reached
    it.
    """

    finish_s: float
    """The time at which the rank has passed the barrier."""
    free_s: float
    """The time at which the rank's CPU is free again."""
    busy_s: float
    """The seconds for which the barrier kept the rank's CPU busy."""
    counters: Counters
    descriptors: int
    """The largest number of files that the rank opened for the barrier at once."""


class _WaitingRank(NamedTuple):
    """A rank that has reached the barrier and waits. These sort by the rank's number."""

    rank: int
    network: VirtualNetwork
    sleeper: Sleeper
    reached_s: float


class VectorizedBarriers:
    """The barriers of all hosts of a run."""

    def __init__(self, loop: VirtualLoop, costs: Costs, job: Job, tagged_apart: bool) -> None:
        """Prepare for a run in which no rank has reached a barrier yet. `tagged_apart` is True if a
        message's sender and tag are sent in a frame each, as by NCCL 2.22 and before.
        """
        self._loop = loop
        self._costs = costs
        self._job = job
        self._tagged_apart = tagged_apart
        self._waiting: dict[range, list[_WaitingRank]] = {}
        """The ranks that have reached a barrier, by all ranks of their host."""
        self._known: dict[_BarrierCase, list[_RankOutcome]] = {}
        """The cases that have been simulated so far."""
        self._known_ends_s: dict[_BarrierCase, list[float]] = {}
        """The cases of which only the times were wanted."""

    def reach(self, rank: Rank, network: VirtualNetwork, members: range) -> Awaitable[None]:
        """Return an awaitable that ends when `rank` has passed the barrier. It is simulated when
        the last of `members` has reached it.
        """
        sleeper = Sleeper()  # the rank sleeps on it until `Sleeper.end` is called
        waiting = self._waiting.setdefault(members, [])
        waiting.append(_WaitingRank(rank.rank, network, sleeper, self._loop.time()))
        if len(waiting) == len(members):
            del self._waiting[members]
            # Simulate it in an event of its own. Right now a rank is being resumed, and the small
            # world in which the barrier is simulated resumes ranks, too.
            self._loop.at(
                self._loop.time(), VectorizedBarriers._resume_after_barrier, self, sorted(waiting)
            )
        return wait_readable(sleeper)

    def _resume_after_barrier(self, waiting: list[_WaitingRank]) -> None:
        """Simulate the barrier of these ranks, and let each go on when it has passed."""
        networks = [waiter.network for waiter in waiting]
        # If the critical path is recorded, every rank's path continues from that of the last rank.
        path = networks[0].world.path
        last, last_path = max(waiting, key=lambda waiter: waiter.reached_s).network, None
        now = self._loop.time()
        if path is not None:
            last_path = path.close(last.number, now, busy_s=last.cpu.done_s(now))
        arrivals = [waiter.reached_s for waiter in waiting]
        cpu_free_s = [max(waiter.reached_s, waiter.network.cpu.free_at) for waiter in waiting]
        passes_s = self.compute(networks, arrivals, cpu_free_s)
        for waiter, passed_s in zip(waiting, passes_s, strict=True):
            finish = max(now, passed_s)  # an event cannot be scheduled in the past
            if path is not None:
                extended = path.goes_on(last_path, last.number, ends=((finish, "barrier"),))
                path.woken(waiter.network.number, cause=extended, busy_s=waiter.network.cpu.busy_s)
            self._loop.at(finish, Sleeper.end, waiter.sleeper)

    def compute(
        self, networks: Sequence[VirtualNetwork], starts: Sequence[float], free_s: Sequence[float]
    ) -> list[float]:
        """Return when each rank of a host has passed the barrier, in virtual time. The ranks reach
        it at `starts`, and their CPUs are free at `free_s`. The work that it costs them is added
        to their counters.
        """
        first = min(starts)
        case = _make_case(
            [time - first for time in starts],
            [time - first for time in free_s],
            [network.host for network in networks],
        )
        outcomes = self._outcomes(case)
        for network, outcome in zip(networks, outcomes, strict=True):
            network.cpu.free_at = first + outcome.free_s
            network.cpu.busy_s += outcome.busy_s
            network.counters.add(outcome.counters)
            network.peak_descriptors = max(
                network.peak_descriptors, network.held_descriptors + outcome.descriptors
            )
        return [first + outcome.finish_s for outcome in outcomes]

    def compute_times(self, sizes: Sequence[int], hosts: Hosts, starts: Times) -> Times:
        """Return when each rank of the job has passed its barrier, without counting any work.
        `sizes` has the number of ranks in each barrier. Rank r is on `hosts[r]`, and reaches the
        barrier at `starts[r]` with a free CPU.
        """
        counts = np.array(sizes)
        first_ranks = np.cumsum(counts) - counts
        finish = np.empty_like(starts)
        for size in set(sizes):
            ranks = first_ranks[counts == size, None] + np.arange(size)  # a row for each barrier
            first_s = starts[ranks].min(axis=1, keepdims=True)
            is_spread = np.ptp(hosts[ranks], axis=1, keepdims=True) > 0
            rows = np.hstack([starts[ranks] - first_s, hosts[ranks] * is_spread])
            # Rows are compared as bytes, which is much faster than `np.unique(axis=0)`.
            packed = rows.view(f"V{rows[0].nbytes}").ravel()
            _, examples, case_of_row = np.unique(packed, return_index=True, return_inverse=True)
            passed_s = [
                self._ends_s(_make_case(row[:size], row[:size], list(map(int, row[size:]))))
                for row in rows[examples].tolist()
            ]
            finish[ranks] = first_s + np.array(passed_s)[case_of_row]
        return finish

    def _ends_s(self, case: _BarrierCase) -> list[float]:
        """Return when each rank has passed a barrier that it has reached with a free CPU."""
        if case not in self._known_ends_s:
            frames = opening_frames(self._tagged_apart)
            ends_s = barrier_ends_s(case.starts, case.hosts, self._costs, frames)
            self._known_ends_s[case] = ends_s or [rank.finish_s for rank in self._outcomes(case)]
        return self._known_ends_s[case]

    def _outcomes(self, case: _BarrierCase) -> list[_RankOutcome]:
        """Return the outcomes of a barrier. Each case is simulated once."""
        if case not in self._known:
            with ThreadPoolExecutor(1) as executor:  # an event loop cannot run within another
                self._known[case] = executor.submit(self._run, case).result()
        return self._known[case]

    def _run(self, case: _BarrierCase) -> list[_RankOutcome]:
        """Simulate one case in a virtual world of its own."""
        loop = VirtualLoop()
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(self._simulate(case, loop))

    async def _simulate(self, case: _BarrierCase, loop: VirtualLoop) -> list[_RankOutcome]:
        """Create fresh ranks, each with a CPU and a listener, run NCCL's barrier on them at the
        times that `case` gives, and return how it went for each.
        """
        world, count = VirtualWorld(loop, self._costs), len(case.starts)
        trace, rng = Trace(count, loop.time), random.Random(0)
        networks = [world.network(host, Serial()) for host in case.hosts]
        listeners = [network.listen() for network in networks]
        for network, free_at in zip(networks, case.cpu_free_s, strict=True):
            # Opening the listener is no part of the barrier, so its CPU time is discarded.
            network.cpu.free_at, network.cpu.busy_s = free_at, 0.0

        async def pass_barrier(number: int) -> _RankOutcome:
            """Let rank `number` sleep until it is to reach the barrier, then take it through."""
            network = networks[number]
            rank = Rank(number, number, network, world.clock, trace, rng)
            p2p = PointToPoint(rank, self._job, listeners[number], self._tagged_apart)
            await world.clock.sleep(case.starts[number])
            await barrier(rank, p2p, range(count), lambda peer: listeners[peer].address)
            cpu, opened = network.cpu, network.peak_descriptors - 1  # without the listener
            return _RankOutcome(loop.time(), cpu.free_at, cpu.busy_s, network.counters, opened)

        return await asyncio.gather(*(pass_barrier(number) for number in range(count)))
