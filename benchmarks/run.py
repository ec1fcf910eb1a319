"""What emucoll reaches of the physical limit, as ratios from one run: `make bench`.

Each figure pairs emucoll with a C program, a SimPy model, an earlier commit, or itself at another
size. The two sides run in turns, and the median of the pairs' ratios is printed with its range. CPU
seconds are compared where one side could have been disturbed, and wall time where a core's idling
counts.
"""

import argparse
import sys
import tempfile
import time
from functools import partial
from itertools import chain

import numpy as np

from benchmarks.commands import COMMANDS
from benchmarks.formation import LARGE_FORMATIONS, SMALL_FORMATIONS
from benchmarks.pairs import (
    RELEASE,
    Benchmarks,
    Figure,
    c_program,
    command_of,
    emucoll,
    now_and_then,
    side_by_side,
)
from emucoll.collectives import ALLGATHERS
from emucoll.sim.cost import Costs
from emucoll.sim.rounds import Noise, play, wires

ASKED_TRANSFERS_PER_S = 1.5e8


def phase(result: dict, name: str) -> dict:
    """One phase of a result."""
    return next(phase for phase in result["phases"] if phase["name"] == name)


def bytes_per_s(result: dict) -> float:
    """What the AllGather of a run has delivered in a second."""
    gather = result["allgathers"][0]
    return gather["transfers"] * gather["record_bytes"] / gather["seconds"]


def lockstep(one_way: Figure, both_ways: Figure, in_ring_order: Figure) -> None:
    """Messages a second of one core: NCCL's sizes and blocks in lockstep, 1,000 ranks, 28 bytes,
    300 blocks a rank; the C program sends as many one way.
    """
    n, blocks = 1000, 300

    def ours(allgather: str, steps: int, *flags: str) -> float:
        result = emucoll(n, "--allgather", allgather, "--steps", steps, "--workers", 1, *flags)
        return 2 * result["allgathers"][0]["transfers"] / phase(result, "bootstrap.ring")["cpu_s"]

    def theirs(flag: str) -> float:
        return 2 * n * blocks / c_program("ring_limit", n, blocks, 28, flag)["cpu_s"]

    ring, as_arrived = ours("ring", blocks), theirs("--headers")
    one_way.pairs.append((ring, as_arrived))
    both_ways.pairs.append((ours("ring-bidir", blocks // 2), as_arrived))
    in_ring_order.pairs.append(
        (ours("ring", blocks, "--serve=in-ring-order"), theirs("--in-ring-order"))
    )


def lockstep_released(allgather: str, figure: Figure) -> None:
    """CPU seconds of the first 50 steps of 1,000 ranks."""
    pair = now_and_then(
        RELEASE, "run", "-np", 1000, "--allgather", allgather, "--steps=50", "--workers=1"
    )
    now, released = (phase(each, "bootstrap.ring")["cpu_s"] for each in pair)
    figure.pairs.append((now, released))


def pipelined(by_c: Figure, by_release: Figure) -> None:
    """Bytes a second of one core: cut-through, 6,000 ranks, 28 bytes, one worker."""
    now, released = map(bytes_per_s, now_and_then(RELEASE, "run", "-np", 6000, "--workers", 1))
    by_c.pairs.append((now, c_program("ring_limit", 6000, 5999, 28, 262144)["bytes_per_s"]))
    by_release.pairs.append((now, released))


def recording(figure: Figure) -> None:
    """CPU seconds of all of a run whose spans are all kept, against the same with none kept: a
    whole initialization of 4,096 ranks, AllGathers cut to 8 steps, so that there are many spans.
    """
    flags = "--plan", "nccl-2.27.7", "--steps", 8
    with tempfile.TemporaryDirectory() as folder:  # only what is kept is recorded
        record, none = (f"--out={folder}/{name}" for name in ("recorded", "not"))
        results = side_by_side(4096, (*flags, record), (*flags, none, "--no-record"))
    with_spans_s, without_s = (
        each["work"]["ranks"]["cpu_s"] + each["work"]["root"]["cpu_s"] for each in results
    )
    figure.pairs.append((with_spans_s, without_s))


def main_job(
    wall: Figure, bandwidth: Figure, memory: Figure, forming: Figure, scaling: Figure
) -> None:
    """The run of `make demo`, against the release and against fewer ranks."""
    with tempfile.TemporaryDirectory() as folder:
        now, released = (
            command_of(commit, "run", "-np", 98304, "--out", f"{folder}/{commit}")
            for commit in (None, RELEASE)
        )
    wall.pairs.append((now["wall_s"], released["wall_s"]))
    bandwidth.pairs.append((bytes_per_s(now), bytes_per_s(released)))
    memory.pairs.append(
        (now["memory"]["rss_bytes_per_rank"], released["memory"]["rss_bytes_per_rank"])
    )
    forming.pairs.append(
        (now["formation"]["ranks_per_s"], emucoll(6144, "--steps", 1)["formation"]["ranks_per_s"])
    )
    scaling.pairs.append((bytes_per_s(now), bytes_per_s(emucoll(12288))))


def demo_allgather(figure: Figure) -> None:
    """Wall seconds of the AllGather of `make demo`, against the C program with the same bytes."""
    ours = emucoll(98304)["allgathers"][0]["seconds"]
    figure.pairs.append((ours, c_program("allgather_limit", 98304)["seconds"]))


def projection(plan: str, figure: Figure) -> None:
    """Wall seconds of a projection to 98,304 ranks, when both sides have compiled their loops."""
    flags = "project", "--plan", plan, "--cluster", "h100-roce-98k", "--draws", 0, "-np"
    for n in (98304,) if figure.pairs else (8192, 98304):
        now, released = command_of(None, *flags, n, "--no-advice"), command_of(RELEASE, *flags, n)
    figure.pairs.append((now["wall_s"], released["wall_s"]))


def vectorised_ring(figure: Figure) -> None:
    """Transfers (a size and a block) a second of one core, of the first rounds of a ring of 98,304
    in virtual time, with noise of its own for every message; against what is asked.
    """
    n, rounds = 98304, 400
    costs = Costs(latency_s=50e-6, intra_host_latency_s=15e-6, send_s=5e-6, recv_s=5e-6)
    draws = np.random.default_rng(1)
    pool = draws.exponential(5e-6, 1 << 20)
    noise = Noise(pool, lambda below, count: draws.integers(below, size=count))
    wiring = wires(np.arange(n) // 8, costs)
    play(ALLGATHERS["ring"], 10, 120, np.zeros(n), costs, wiring, noise)  # what compiles it
    began = time.process_time()
    play(ALLGATHERS["ring"], rounds, 120, np.zeros(n), costs, wiring, noise)
    figure.pairs.append((n * rounds / (time.process_time() - began), ASKED_TRANSFERS_PER_S))


SMALL: Benchmarks = {
    lockstep: [
        Figure("ring: messages/s per core ÷ C with headers", ">= 0.95", "messages/s"),
        Figure("ring-bidir: messages/s per core ÷ C with headers", ">= 1.2", "messages/s"),
        Figure("ring in ring order: messages/s per core ÷ C in ring order", ">= 0.9", "messages/s"),
    ],
    **{
        partial(lockstep_released, name): [Figure(f"{name}: CPU ÷ {RELEASE}", "< 1", "s")]
        for name in ("ring", "ring-bidir", "ring-bidir-headerless")
    },
    pipelined: [
        Figure("ring-pipelined, 6,000 ranks: bytes/s ÷ C", ">= 0.5", "bytes/s"),
        Figure(f"ring-pipelined, 6,000 ranks: bytes/s ÷ {RELEASE}", ">= 2", "bytes/s"),
    ],
    **SMALL_FORMATIONS,
    recording: [Figure("CPU with every span kept ÷ without", "<= 1.05", "s")],
    vectorised_ring: [
        Figure("98,304 in virtual time, noisy ring ÷ 150M transfers/s", ">= 1", "transfers/s")
    ],
}
LARGE: Benchmarks = {
    **COMMANDS,
    **LARGE_FORMATIONS,
    demo_allgather: [Figure("the demo's AllGather: wall ÷ C", "<= 1.25", "s")],
    main_job: [
        Figure(f"the demo's run: wall ÷ {RELEASE}", "<= 0.5", "s"),
        Figure(f"ring-pipelined, 98,304 ranks: bytes/s ÷ {RELEASE}", ">= 2", "bytes/s"),
        Figure(f"memory per rank at 98,304 ÷ {RELEASE}", "<= 1.1", "bytes"),
        Figure("formation, tcpstore: ranks/s at 98,304 ÷ at 6,144", ">= 0.7", "ranks/s"),
        Figure("ring-pipelined: bytes/s at 98,304 ÷ at 12,288", ">= 0.8", "bytes/s"),
    ],
    **{
        partial(projection, plan): [Figure(f"project {plan}: wall ÷ {RELEASE}", f"<= {bound}", "s")]
        for plan, bound in (("ncclx", 0.25), ("nccl-2.22.3", 0.4), ("nccl-2.30.7", 0.4))
    },
}


def main() -> None:
    """Run the figures and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeat", type=int, default=5, help="pairs of the small figures [5]")
    parser.add_argument("--large", type=int, default=1, help="pairs of those that take minutes [1]")
    parser.add_argument("--only", default="", help="figures whose name has this in it [all]")
    options = parser.parse_args()
    for benchmarks, repeat in ((SMALL, options.repeat), (LARGE, options.large)):
        for measure, figures in [*benchmarks.items()] * repeat:
            if any(options.only in figure.name for figure in figures):
                measure(*figures)
                for figure in figures:
                    ours, theirs = figure.pairs[-1]
                    pair = f"{ours:,.4g} ÷ {theirs:,.4g} = {ours / theirs:.2f}"
                    print(f"  {figure.name}: {pair}", file=sys.stderr)
    print(f"{'figure':<62} {'emucoll':>12} {'against':>12} {'':<14} ratio (range)     asked")
    for figure in chain(*SMALL.values(), *LARGE.values()):
        if figure.pairs:
            print(figure.line())


if __name__ == "__main__":
    main()
