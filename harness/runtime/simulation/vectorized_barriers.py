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
from dataclasses import dataclass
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


@dataclass(frozen=True)
class _WaitingRank:
    """A rank that has reached the barrier and waits."""

    rank: Rank
    network: VirtualNetwork
    nap: Nap
    since: float


def _by_rank(waiting: _WaitingRank) -> int:
    return waiting.rank.rank


class PlayedBarriers:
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
        waiting.append(_WaitingRank(rank, network, nap, self._loop.time()))
        if len(waiting) == len(members):
            del self._waiting[members]
            # Not now, while the event loop resumes a rank: the barrier's own world does so, too.
            now = self._loop.time()
            self._loop.at(now, PlayedBarriers._play, self, sorted(waiting, key=_by_rank))
        return wait_readable(nap)

    def _play(self, waiting: list[_WaitingRank]) -> None:
        """Simulate the barrier of these ranks, and let each go on when it has passed."""
        networks = [each.network for each in waiting]
        path = networks[0].world.path
        last, last_piece = max(waiting, key=lambda each: each.since).network, None
        if path is not None:
            now = self._loop.time()
            last_piece = path.close(last.number, now, last.cpu.done_s(now))
        since = [each.since for each in waiting]
        free = [max(each.since, each.network.cpu.free_at) for each in waiting]
        for each, through in zip(waiting, self.play(networks, since, free), strict=True):
            network = each.network
            finish = max(self._loop.time(), through)
            if path is not None:
                did = path.goes_on(last_piece, last.number, ((finish, "barrier"),))
                path.woken(network.number, did, network.cpu.busy_s)
            self._loop.at(finish, Nap.end, each.nap)

    def play(
        self, networks: Sequence[VirtualNetwork], since: Sequence[float], free: Sequence[float]
    ) -> list[float]:
        """Return when each rank of a host has passed the barrier, in virtual time. The ranks reach
        it at `since`, and their CPUs are free at `free`. The work that it costs them is added to
        their counters.
        """
        first = min(since)
        hosts = tuple(network.host for network in networks)
        case = _BarrierInput(
            tuple(round(each - first, _ROUNDING_DIGITS) for each in since),
            tuple(round(each - first, _ROUNDING_DIGITS) for each in free),
            hosts if len(set(hosts)) > 1 else (0,) * len(hosts),
        )
        ends = self._known.get(case)
        if ends is None:
            with ThreadPoolExecutor(1) as executor:  # an event loop cannot run within another
                ends = self._known[case] = executor.submit(self._run, case).result()
        for network, end in zip(networks, ends, strict=True):
            network.cpu.free_at = first + end.free_s
            network.cpu.busy_s += end.busy_s
            network.counters.add(end.counters)
            network.peak_descriptors = max(
                network.peak_descriptors, network.held_descriptors + end.descriptors
            )
        return [first + end.finish_s for end in ends]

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
        trace, numbers = Trace(count, loop.time), random.Random(0)
        networks = [world.network(host, Serial()) for host in case.hosts]
        listeners = [network.listen() for network in networks]
        for network, free_at in zip(networks, case.free, strict=True):
            network.cpu.free_at, network.cpu.busy_s = free_at, 0.0

        async def go(number: int) -> _RankOutcome:
            network = networks[number]
            rank = Rank(number, number, network, world.clock, trace, numbers)
            ends = PointToPoint(rank, self._job, listeners[number], self._tagged_apart)
            await world.clock.sleep(case.starts[number])
            await barrier(rank, ends, range(count), lambda peer: listeners[peer].address)
            cpu, more = network.cpu, network.peak_descriptors - 1
            return _RankOutcome(loop.time(), cpu.free_at, cpu.busy_s, network.counters, more)

        return await asyncio.gather(*(go(number) for number in range(count)))
