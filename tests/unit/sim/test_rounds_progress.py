"""The callback for progress receives every simulated round, and changes no result."""

import numpy as np
import pytest

from emucoll.collectives import ALLGATHERS
from emucoll.sim import rounds
from emucoll.sim.cost import Costs
from emucoll.sim.rounds import Noise, simulate_rounds, wires

N = 200
COSTS = Costs(latency_s=50e-6, send_s=5e-6, recv_s=5e-6)


def noise() -> Noise:
    draws = np.random.default_rng(7)
    places = np.random.default_rng(8)
    return Noise(
        draws.exponential(1e-5, 4 * N), lambda below, size: places.integers(below, size=size)
    )


@pytest.mark.parametrize("name", ["ring", "ring-bidir"])
@pytest.mark.parametrize("noisy", [False, True])
def test_every_round_is_reported(monkeypatch: pytest.MonkeyPatch, name: str, noisy: bool) -> None:
    schedule, reported = ALLGATHERS[name], []
    count = schedule.rounds(N)
    wiring, starts = wires(np.arange(N) // 8, COSTS), np.linspace(0, 1e-3, N)
    alone = simulate_rounds(schedule, count, 28, starts, COSTS, wiring, noise() if noisy else None)
    monkeypatch.setattr(rounds, "_MAX_MESSAGES_PER_CALL", 10 * N)
    watched = simulate_rounds(
        schedule,
        count,
        28,
        starts,
        COSTS,
        wiring,
        noise() if noisy else None,
        None,
        reported.append,
    )
    assert sum(reported) == count * schedule.lanes
    assert np.array_equal(watched.finish, alone.finish)
