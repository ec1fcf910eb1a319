"""Prints how many block transfers of a ring with random jitter virtual time simulates in a second
of CPU time. It is run by its path, so that it can import the emucoll of any commit.
"""

import time

import numpy as np

from emucoll.collectives import ALLGATHERS
from emucoll.sim.cost import Costs
from emucoll.sim.rounds import Noise, simulate_rounds, wires

NRANKS, ROUNDS = 98304, 400


def main() -> None:
    """Simulate the first rounds of the ring, and print the rate."""
    costs = Costs(latency_s=50e-6, intra_host_latency_s=15e-6, send_s=5e-6, recv_s=5e-6)
    draws = np.random.default_rng(1)
    pool = draws.exponential(5e-6, 1 << 20)
    noise = Noise(pool, lambda below, count: draws.integers(below, size=count))
    wiring = wires(np.arange(NRANKS) // 8, costs)
    simulate_rounds(
        ALLGATHERS["ring"], 10, 120, np.zeros(NRANKS), costs, wiring, noise
    )  # loads the kernel
    began = time.process_time()
    simulate_rounds(ALLGATHERS["ring"], ROUNDS, 120, np.zeros(NRANKS), costs, wiring, noise)
    print(f"transfers_per_s={NRANKS * ROUNDS / (time.process_time() - began)}")


if __name__ == "__main__":
    main()
