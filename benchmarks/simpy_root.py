"""NCCL's formation through one root as a SimPy model: the peer for emucoll's event rate.

    python -m benchmarks.simpy_root 98304

It arrives at the time of `emucoll run --world virtual --formation nccl-root --allgather none`, and
is written to be fast: it has no bytes, sockets, timeouts, retries, accept queue or spans, and waits
only where another process must act first.
"""

import gc
import sys
import time
from collections.abc import Generator
from typing import Any

import simpy

from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.rank import stagger_s
from emucoll.sim.cost import Costs
from emucoll.wire.nccl import CHECK_IN_2_29, HELLO_BYTES, LENGTH_BYTES

CLUSTER = "h100-roce-98k"
RANKS_PER_HOST = 8
STAGGER_THRESHOLD, STAGGER_RATE = 256, 7000.0
Process = Generator[simpy.Event, Any]


def formation_s(n: int, costs: Costs) -> float:
    """Return the simulated seconds until `n` ranks have formed their ring."""
    env = simpy.Environment()
    check_ins = simpy.Store(env)
    answers = [env.event() for _ in range(n)]
    predecessors = [env.event() for _ in range(n)]
    send_s, recv_s, accept_s = costs.send_s, costs.recv_s, costs.accept_s
    hello_s = send_s + HELLO_BYTES * costs.byte_s
    check_in_s = 2 * send_s + (LENGTH_BYTES + CHECK_IN_2_29.size) * costs.byte_s
    answer_s = 2 * send_s + (LENGTH_BYTES + CHECK_IN_2_29.connect_info_bytes) * costs.byte_s

    def latency_s(rank: int, other: int) -> float:
        return costs.latency_between(rank // RANKS_PER_HOST, other // RANKS_PER_HOST)

    def read_s(hello_at: float, frame_at: float) -> float:
        """Return how long it takes to accept a connection, and to read a hello and a frame."""
        return max(max(env.now + accept_s, hello_at) + recv_s, frame_at) + 2 * recv_s - env.now

    def rank(r: int) -> Process:
        wire_s = latency_s(r, 0)
        start_s = max(2 * costs.listen_s, stagger_s(r, n, STAGGER_THRESHOLD, STAGGER_RATE))
        yield env.timeout(start_s + costs.connect_s + 3 * wire_s)  # until the root can accept
        check_ins.put((r, env.now + hello_s, env.now + check_in_s))
        hello_at, frame_at = yield answers[r]
        wire_s = latency_s(r, (r + 1) % n)
        yield env.timeout(read_s(hello_at, frame_at) + costs.connect_s + 2 * wire_s)
        predecessors[(r + 1) % n].succeed(env.now + wire_s)
        free_at = env.now + send_s
        connected_at = yield predecessors[r]
        read_at = max(max(free_at, connected_at) + accept_s, connected_at + hello_s)
        yield env.timeout(read_at + recv_s - env.now)

    def root() -> Process:
        has_checked_in, free_at = [False] * n, 0.0
        for _ in range(n):
            r, hello_at, frame_at = yield check_ins.get()
            yield env.timeout(read_s(max(hello_at, free_at + accept_s), frame_at))
            has_checked_in[r] = True
            for waiting in ((r - 1) % n, r):  # a rank is answered once its successor has come
                if has_checked_in[waiting] and has_checked_in[(waiting + 1) % n]:
                    wire_s = latency_s(waiting, 0)
                    yield env.timeout(max(free_at - env.now, 0.0) + costs.connect_s + 2 * wire_s)
                    free_at = env.now + 2 * send_s
                    arrival = env.timeout(wire_s, waiting)
                    arrival.callbacks.append(answer)

    def answer(arrival: simpy.Event) -> None:
        answers[arrival.value].succeed((env.now + hello_s, env.now + answer_s))

    env.process(root())
    for r in range(n):
        env.process(rank(r))
    env.run()
    return float(env.now)


def cluster_costs(n: int) -> Costs:
    """Return the costs with which emucoll simulates `n` ranks on CLUSTER."""
    return find_cluster(CLUSTER, n).setting(sequential_hosts(n, RANKS_PER_HOST)).costs


def main() -> None:
    """Print the simulated time and the CPU time that it took, as the C programs do."""
    n = int(sys.argv[1])
    costs = cluster_costs(n)
    gc.disable()  # as emucoll does
    began = time.process_time()
    total_s = formation_s(n, costs)
    print(f"total_s={total_s!r} cpu_s={time.process_time() - began}")


if __name__ == "__main__":
    main()
