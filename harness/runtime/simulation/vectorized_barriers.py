"""Simulates the barrier of a host's ranks where thousands of hosts go through the same barrier.

The duration of a barrier depends on how late each rank comes and on where the ranks are, and after
an AllGather that is the same on most hosts. So each different case is simulated once, in a small
virtual world of its own, with the code that ranks run. This is not possible with jitter or injected
faults, because then no two barriers are alike.
"""

import asyncio
import random
from collections.abc import Awaitable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from emucoll.net.counters import Counters
from emucoll.net.waits import wait_readable
from emucoll.p2p import PointToPoint, barrier
from emucoll.rank import Job, Rank
from emucoll.sim.cost import Costs
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.naps import Nap
from emucoll.sim.network import Serial, VirtualNetwork, VirtualWorld
from emucoll.trace import Trace

_ROUNDING_DIGITS = 12
"""The decimals that times are rounded to, in seconds: cases that differ by less than a picosecond
count as equal.
"""


class _BarrierInput(NamedTuple):
    """Everything that decides how a barrier goes. Times are seconds after the first rank has
    reached it, with one entry per rank.
    """

    starts: tuple[float, ...]
    """The time at which the rank reaches the barrier."""
    free: tuple[float, ...]
    """The time at which the rank's CPU is free."""
    hosts: tuple[int, ...]
    """The host of each rank; all 0 if the ranks are on one host."""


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
    nap: Nap
    since: float


class VectorizedBarriers:
    """The barriers of all hosts of a run."""

    def __init__(self, loop: VirtualLoop, costs: Costs, job: Job, tagged_apart: bool) -> None:
        """Prepare for a run in which no rank has reached a barrier yet."""
        self._loop = loop
        self._costs = costs
        self._job = job
        self._tagged_apart = tagged_apart
        self._waiting: dict[range, list[_WaitingRank]] = {}
        self._known: dict[_BarrierInput, list[_RankOutcome]] = {}

    def reach(self, rank: Rank, network: VirtualNetwork, members: range) -> Awaitable[None]:
        """Return an awaitable that ends when `rank` has passed the barrier. It is simulated when
        the last of `members` has reached it.
        """
        nap = Nap()
        waiting = self._waiting.setdefault(members, [])
        waiting.append(_WaitingRank(rank.rank, network, nap, self._loop.time()))
        if len(waiting) == len(members):
            del self._waiting[members]
            # Not now, while the event loop resumes a rank: the barrier's own world does so, too.
            self._loop.at(
                self._loop.time(), VectorizedBarriers._resume_after_barrier, self, sorted(waiting)
            )
        return wait_readable(nap)

    def _resume_after_barrier(self, waiting: list[_WaitingRank]) -> None:
        """Simulate the barrier of these ranks, and let each go on when it has passed."""
        networks = [waiter.network for waiter in waiting]
        path = networks[0].world.path
        # On the critical path, every rank continues from the one that came last.
        last, last_piece = max(waiting, key=lambda waiter: waiter.since).network, None
        now = self._loop.time()
        if path is not None:
            last_piece = path.close(last.number, now, last.cpu.done_s(now))
        arrivals = [waiter.since for waiter in waiting]
        free = [max(waiter.since, waiter.network.cpu.free_at) for waiter in waiting]
        for waiter, passed_s in zip(waiting, self.compute(networks, arrivals, free), strict=True):
            finish = max(now, passed_s)
            if path is not None:
                piece = path.goes_on(last_piece, last.number, ((finish, "barrier"),))
                path.woken(waiter.network.number, piece, waiter.network.cpu.busy_s)
            self._loop.at(finish, Nap.end, waiter.nap)

    def compute(
        self, networks: Sequence[VirtualNetwork], since: Sequence[float], free: Sequence[float]
    ) -> list[float]:
        """Return when each rank of a host has passed the barrier, in virtual time. The ranks reach
        it at `since`, and their CPUs are free at `free`. The work that it costs them is added to
        their counters.
        """
        # With times relative to the first arrival, most hosts are the same case: simulate it once.
        first = min(since)
        hosts = tuple(network.host for network in networks)
        case = _BarrierInput(
            tuple(round(time - first, _ROUNDING_DIGITS) for time in since),
            tuple(round(time - first, _ROUNDING_DIGITS) for time in free),
            hosts if len(set(hosts)) > 1 else (0,) * len(hosts),
        )
        outcomes = self._known.get(case)
        if outcomes is None:
            with ThreadPoolExecutor(1) as executor:  # an event loop cannot run within another
                outcomes = self._known[case] = executor.submit(self._run, case).result()
        for network, outcome in zip(networks, outcomes, strict=True):
            network.cpu.free_at = first + outcome.free_s
            network.cpu.busy_s += outcome.busy_s
            network.counters.add(outcome.counters)
            network.peak_descriptors = max(
                network.peak_descriptors, network.held_descriptors + outcome.descriptors
            )
        return [first + outcome.finish_s for outcome in outcomes]

    def _run(self, case: _BarrierInput) -> list[_RankOutcome]:
        """Simulate one case in a virtual world of its own."""
        loop = VirtualLoop()
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(self._simulate(case, loop))

    async def _simulate(self, case: _BarrierInput, loop: VirtualLoop) -> list[_RankOutcome]:
        """Let ranks that have only a listener go through the barrier, and return how it went for
        each.
        """
        world, count = VirtualWorld(loop, self._costs), len(case.starts)
        trace, rng = Trace(count, loop.time), random.Random(0)
        networks = [world.network(host, Serial()) for host in case.hosts]
        listeners = [network.listen() for network in networks]
        for network, free_at in zip(networks, case.free, strict=True):
            network.cpu.free_at, network.cpu.busy_s = free_at, 0.0

        async def pass_barrier(number: int) -> _RankOutcome:
            network = networks[number]
            rank = Rank(number, number, network, world.clock, trace, rng)
            p2p = PointToPoint(rank, self._job, listeners[number], self._tagged_apart)
            await world.clock.sleep(case.starts[number])
            await barrier(rank, p2p, range(count), lambda peer: listeners[peer].address)
            cpu, opened = network.cpu, network.peak_descriptors - 1  # without the listener
            return _RankOutcome(loop.time(), cpu.free_at, cpu.busy_s, network.counters, opened)

        return await asyncio.gather(*(pass_barrier(number) for number in range(count)))
