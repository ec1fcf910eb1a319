"""What emucoll reaches of the physical limit, as ratios from one run: `make bench`.

Each figure pairs emucoll with a C program, a SimPy model, an earlier commit, or itself at another
size. The two sides run in turns, and the median of the pairs' ratios is printed with its range. CPU
seconds are compared where one side could have been disturbed, and wall time where a core's idling
counts.
"""

import argparse
import re
import sys
import tempfile
from functools import partial
from itertools import chain

from benchmarks.commands import LONG_COMMANDS, SHORT_COMMANDS
from benchmarks.first_use import FIRST_USES
from benchmarks.formation import LARGE_FORMATIONS, SMALL_FORMATIONS
from benchmarks.pairs import (
    BASE,
    NO_WORSE,
    Benchmarks,
    Figure,
    c_program,
    command_of,
    compile_loops,
    emucoll,
    figures_of,
    now_and_then,
    now_beside_then,
    side_by_side,
)
from benchmarks.programs import LARGE_PROGRAMS, SMALL_PROGRAMS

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


def lockstep_by_base(flags: str, figure: Figure) -> None:
    """CPU seconds of the first 50 steps of 1,000 ranks."""
    pair = now_beside_then("run", "-np", 1000, "--steps=50", "--workers=1", *flags.split())
    now, base = (phase(result, "bootstrap.ring")["cpu_s"] for result in pair)
    figure.pairs.append((now, base))


def pipelined(by_c: Figure, by_base: Figure) -> None:
    """Bytes a second of one core: cut-through, 6,000 ranks, 28 bytes, one worker."""
    now, base = now_and_then("run", "-np", 6000, "--workers", 1)
    limit = c_program("ring_limit", 6000, 5999, 28, 262144)["bytes_per_s"]
    by_c.pairs.append((bytes_per_s(now), limit))
    by_base.pairs.append((now["allgathers"][0]["seconds"], base["allgathers"][0]["seconds"]))


def recording(figure: Figure) -> None:
    """CPU seconds of all of a run whose spans are all kept, against the same with none kept: a
    whole initialization of 4,096 ranks, AllGathers cut to 8 steps, so that there are many spans.
    """
    run = "run", "-np", 4096, "--plan", "nccl-2.27.7", "--steps", 8
    with tempfile.TemporaryDirectory() as folder:  # only what is kept is recorded
        record, none = (f"--out={folder}/{name}" for name in ("recorded", "not"))
        results = side_by_side((None, (*run, record)), (None, (*run, none, "--no-record")))
    with_spans_s, without_s = (
        each["work"]["ranks"]["cpu_s"] + each["work"]["root"]["cpu_s"] for each in results
    )
    figure.pairs.append((with_spans_s, without_s))


def main_job(*figures: Figure) -> None:
    """The default large run, against BASE, a C program with the same bytes, and fewer ranks."""
    with tempfile.TemporaryDirectory() as folder:
        now, base = (
            command_of(commit, "run", "-np", 98304, "--out", f"{folder}/{commit}")
            for commit in (None, BASE)
        )
    gather_s = now["allgathers"][0]["seconds"]
    pairs = (
        (now["wall_s"], base["wall_s"]),
        (now["formation"]["seconds"], base["formation"]["seconds"]),
        (gather_s, base["allgathers"][0]["seconds"]),
        (gather_s, c_program("allgather_limit", 98304)["seconds"]),
        (now["memory"]["rss_bytes_per_rank"], base["memory"]["rss_bytes_per_rank"]),
        (now["formation"]["ranks_per_s"], emucoll(6144, "--steps", 1)["formation"]["ranks_per_s"]),
        (bytes_per_s(now), bytes_per_s(emucoll(12288))),
    )
    for figure, pair in zip(figures, pairs, strict=True):
        figure.pairs.append(pair)


def two_way_ring(*figures: Figure) -> None:
    """The pipelined two-way ring of 98,304 ranks, against the one-way ring and the C program."""
    two_way, one_way = (
        emucoll(98304, "--allgather", name) for name in ("ring-bidir-pipelined", "ring-pipelined")
    )
    gather_s = two_way["allgathers"][0]["seconds"]
    pairs = (
        (two_way["wall_s"], one_way["wall_s"]),
        (gather_s, one_way["allgathers"][0]["seconds"]),
        (gather_s, c_program("allgather_limit", 98304)["seconds"]),
        (two_way["memory"]["rss_bytes_per_rank"], 14 * 1024),
    )
    for figure, pair in zip(figures, pairs, strict=True):
        figure.pairs.append(pair)


def coroutines(*figures: Figure) -> None:
    """AllGathers of 24,576 ranks that are written as coroutines, after `host-leaders`, against the
    pipelined ring and the C program, which move the same bytes.
    """

    def run(allgather: str) -> tuple[float, float]:
        result = emucoll(24576, "--formation", "host-leaders", "--allgather", allgather)
        cpu_s = sum(role["cpu_s"] for role in result["work"].values() if role)
        return cpu_s, result["allgathers"][0]["seconds"]

    ring_cpu_s, _ = run("ring-pipelined")
    limit_s = c_program("allgather_limit", 24576)["seconds"]
    pairs = []
    for allgather in ("hierarchical", "examples.allgathers:rack_tree"):
        cpu_s, gather_s = run(allgather)
        pairs += [(cpu_s, ring_cpu_s), (gather_s, limit_s)]
    for figure, pair in zip(figures, pairs, strict=True):
        figure.pairs.append(pair)


def noisy_ring(by_rate: Figure, by_base: Figure) -> None:
    """Transfers (a size and a block) a second of one core, of a ring in virtual time with noise of
    its own for every message.
    """
    script = sys.executable, "-P", "benchmarks/noisy_ring.py"
    now, base = (figures_of(*script, commit=side)["transfers_per_s"] for side in (None, BASE))
    by_rate.pairs.append((now, ASKED_TRANSFERS_PER_S))
    by_base.pairs.append((1e9 / now, 1e9 / base))


SMALL: Benchmarks = {
    **FIRST_USES,
    **SHORT_COMMANDS,
    lockstep: [
        Figure("ring: messages/s per core ÷ C with headers", ">= 0.95", "messages/s"),
        Figure("ring-bidir: messages/s per core ÷ C with headers", ">= 1.2", "messages/s"),
        Figure("ring in ring order: messages/s per core ÷ C in ring order", ">= 0.9", "messages/s"),
    ],
    **{
        partial(lockstep_by_base, f"--allgather {name}"): [
            Figure(f"{name}: CPU ÷ {BASE}", NO_WORSE, "s")
        ]
        for name in ("ring", "ring-bidir", "ring-bidir-headerless", "ring --serve=in-ring-order")
    },
    pipelined: [
        Figure("ring-pipelined, 6,000 ranks: bytes/s ÷ C", ">= 0.5", "bytes/s"),
        Figure(f"ring-pipelined, 6,000 ranks: wall ÷ {BASE}", NO_WORSE, "s"),
    ],
    **SMALL_FORMATIONS,
    **SMALL_PROGRAMS,
    recording: [Figure("CPU with every span kept ÷ without", "<= 1.05", "s")],
    noisy_ring: [
        Figure("98,304 in virtual time, noisy ring ÷ 150M transfers/s", ">= 1", "transfers/s"),
        Figure(f"98,304 in virtual time, noisy ring: CPU ÷ {BASE}", NO_WORSE, "ns"),
    ],
}
LARGE: Benchmarks = {
    **LONG_COMMANDS,
    **LARGE_FORMATIONS,
    **LARGE_PROGRAMS,
    two_way_ring: [
        Figure("two-way ring, the run: wall ÷ ring-pipelined", "<= 1.1", "s"),
        Figure("two-way ring, the AllGather: wall ÷ ring-pipelined", "<= 1.1", "s"),
        Figure("two-way ring, the AllGather: wall ÷ C", "<= 1.25", "s"),
        Figure("two-way ring: memory per rank ÷ 14 KiB", "<= 1", "bytes"),
    ],
    coroutines: [
        Figure("coroutine hierarchical, the run: CPU ÷ ring-pipelined", "<= 2", "s"),
        Figure("coroutine hierarchical, the AllGather: wall ÷ C", "<= 4", "s"),
        Figure("coroutine rack_tree, the run: CPU ÷ ring-pipelined", "<= 2", "s"),
        Figure("coroutine rack_tree, the AllGather: wall ÷ C", "<= 4", "s"),
    ],
    main_job: [
        Figure(f"the demo's run: wall ÷ {BASE}", NO_WORSE, "s"),
        Figure(f"the demo's formation: wall ÷ {BASE}", NO_WORSE, "s"),
        Figure(f"the demo's AllGather: wall ÷ {BASE}", NO_WORSE, "s"),
        Figure("the demo's AllGather: wall ÷ C", "<= 1.25", "s"),
        Figure(f"the demo's memory per rank ÷ {BASE}", NO_WORSE, "bytes"),
        Figure("formation, tcpstore: ranks/s at 98,304 ÷ at 6,144", ">= 0.7", "ranks/s"),
        Figure("ring-pipelined: bytes/s at 98,304 ÷ at 12,288", ">= 0.8", "bytes/s"),
    ],
}


def main() -> None:
    """Run the figures and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeat", type=int, default=5, help="pairs of the small figures [5]")
    parser.add_argument("--large", type=int, default=1, help="pairs of those that take minutes [1]")
    parser.add_argument("--only", default="", help="a pattern for the figures' names [all]")
    options = parser.parse_args()
    compile_loops()
    for benchmarks, repeat in ((SMALL, options.repeat), (LARGE, options.large)):
        for measure, figures in [*benchmarks.items()] * repeat:
            if any(re.search(options.only, figure.name) for figure in figures):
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
