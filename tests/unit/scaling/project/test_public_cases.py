"""Initialization times that others published, as far as the models can express them: each an input
with its outcome, misses included.
"""

import asyncio
import math
from collections import Counter

import pytest

from emucoll.errors import ConnectFailed
from emucoll.harness.results.analysis.curves import LINEAR
from emucoll.harness.results.analysis.growth import MEASURED, fit_growth
from emucoll.net.base import Listener
from emucoll.sim.cost import SYN_RETRIES_S, Costs
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import VirtualWorld

OPEN_MPI_INIT_S = {128: 4.341, 256: 4.713, 512: 5.143, 1024: 6.596, 2048: 9.240, 4096: 17.532}
"""flux-core #625."""


def test_the_growth_of_open_mpis_init_is_not_taken_for_linear() -> None:
    assert fit_growth(OPEN_MPI_INIT_S, MEASURED).order > LINEAR


def storm(backlog: int, peers: int, apart_s: float = 0.0) -> Counter[float]:
    """How long each of many connects to one server took, who asks one after the other or all at
    once; infinity for who gave up. The server accepts as fast as it can, at 13 us each.
    """
    loop = VirtualLoop()
    world = VirtualWorld(loop, Costs(somaxconn=backlog, latency_s=50e-6, accept_s=13e-6))

    async def ask(listener: Listener, after_s: float) -> float:
        await world.clock.sleep(after_s)
        try:
            await world.network().connect(listener.address, 600.0)
        except ConnectFailed:
            return math.inf
        return math.floor(loop.time() - after_s)

    async def accept(listener: Listener) -> None:
        while True:
            await listener.accept()

    async def main() -> Counter[float]:
        listener = world.network().listen()
        accepting = asyncio.create_task(accept(listener))
        took = await asyncio.gather(*(ask(listener, i * apart_s) for i in range(peers)))
        accepting.cancel()
        return Counter(took)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main())


@pytest.mark.full
@pytest.mark.parametrize(
    ("backlog", "peers", "holds"),
    [
        (64, 64, True),
        (64, 80, False),
        (2048, 2048, True),
        (2048, 4096, False),
        (12_288, 12_000, True),
    ],
)
def test_a_burst_fails_where_it_is_longer_than_the_backlog(
    backlog: int, peers: int, holds: bool
) -> None:
    """pytorch #10268, #107878, #109217: 64 fails above some 64 processes, 2,048 at 4K ranks, raised
    somaxconn holds at 12K. What fails here is the first SYN: the kernel asks again.
    """
    took = storm(backlog, peers)
    assert (set(took) == {0}) is holds
    assert set(took) <= {0, *SYN_RETRIES_S}


@pytest.mark.full
def test_an_ordered_fan_in_holds_where_an_unordered_one_does_not() -> None:
    """MCSclimate/MCT #56: 10,000 tasks, hours to minutes by one barrier. Here: half of a burst has
    given up after 131 s, and of those that come one after the other none waits.
    """
    at_once = storm(backlog=128, peers=4000)
    in_turn = storm(backlog=128, peers=4000, apart_s=20e-6)
    assert at_once[math.inf] > 1000
    assert in_turn == {0: 4000}
