"""Calculates this machine's costs from what one repeat of a calibration measured.

A cost is what remains of a measured CPU time when the costs known before it are subtracted. So the
sum of all counts times their costs gives back the measured time.
"""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from emucoll.collectives.schedule import Traffic
from emucoll.harness.results.schema import Phase, RunResult
from emucoll.harness.spec.resolved import resolve

RING, ALLGATHER = "bootstrap.ring", "bootstrap.allgather"
"""The phases that are measured."""


class Cost(NamedTuple):
    """The description of one cost that a calibration measures."""

    unit: str
    how: str
    """A short description of how the cost is measured."""
    source: str
    """A full description of how the cost is calculated."""


_LOOP_SOURCE = "the least of five ranks' CPU / iterations, compiled"
COSTS: dict[str, Cost] = {
    "cpu.connect": Cost(
        "s/connection",
        "the side that connects",
        "CPU of a process that connects / connections, TCP over loopback, closing left out",
    ),
    "cpu.accept": Cost(
        "s/connection",
        "the side that accepts",
        "CPU of a process that accepts / connections, a listener for each, closing left out",
    ),
    "cpu.message": Cost(
        "s/message",
        "lockstep ring: write and read",
        "CPU of bootstrap.ring / messages, a write and a read each",
    ),
    "cpu.contention": Cost(
        "s/message",
        "more on a socket used both ways",
        "CPU of bootstrap.ring / messages of a ring both ways, less cpu.message",
    ),
    "cpu.byte": Cost(
        "s/byte",
        "lockstep ring, large records",
        "CPU of bootstrap.ring less messages x cpu.message / bytes",
    ),
    "cpu.cut_through": Cost(
        "s/rank",
        "ring-pipelined, few steps",
        "CPU of bootstrap.ring with few steps, less blocks that enter a worker x "
        "cpu.cut_through_block, less bytes x cpu.cut_through_byte / ranks",
    ),
    "cpu.cut_through_block": Cost(
        "s/block",
        "ring-pipelined, entering a worker",
        "CPU of bootstrap.ring with many steps less that with few, less bytes x "
        "cpu.cut_through_byte / (workers x steps more)",
    ),
    "cpu.cut_through_byte": Cost(
        "s/byte",
        "ring-pipelined",
        "CPU of bootstrap.ring with the larger records less that with the smaller / bytes more",
    ),
    "cpu.peer": Cost(
        "s/message",
        "to a peer, its connection included",
        "CPU of bootstrap.allgather / messages, each on a connection of its own",
    ),
    "cpu.rank": Cost(
        "s/rank",
        "forming, less all of the above",
        "CPU of bootstrap and loop without bootstrap.barrier and bootstrap.ring, less connections "
        "x cpu.connect, accepts x cpu.accept, messages that ranks sent x cpu.message / ranks",
    ),
    "store.request": Cost(
        "s/request",
        "built-in, connections included",
        "CPU of the store's process / requests",
    ),
    "root.check_in": Cost(
        "s/check-in",
        "built-in, connections included",
        "CPU of the root's process / check-ins",
    ),
    "root.check_in_libnccl": Cost(
        "s/check-in",
        "a real libnccl's root",
        "CPU of the process of a real root / check-ins",
    ),
    "cores.used_forming": Cost(
        "share",
        "while the ring formed",
        "CPU of ranks and store while the ring formed / its seconds x cores",
    ),
    "cores.used_gathering": Cost(
        "share",
        "while a lockstep ring ran",
        "CPU of bootstrap.ring / the AllGather's seconds x cores",
    ),
    "loop.ring_check": Cost("s/iteration", "nested loops, to 2.28.6", _LOOP_SOURCE),
    "loop.ring_check_bitmap": Cost("s/iteration", "a bitmap, 2.28.7 on", _LOOP_SOURCE),
    "loop.same_process": Cost("s/iteration", "pairs of peers", _LOOP_SOURCE),
    "loop.duplicate_gpu": Cost("s/iteration", "pairs of peers", _LOOP_SOURCE),
    "loop.node_numbering": Cost("s/iteration", "ranks, each through the nodes", _LOOP_SOURCE),
}
"""All costs by name, in the order in which they are shown."""


@dataclass(frozen=True)
class Measurements:
    """The measurements of one repeat."""

    connect_s: float
    """The CPU seconds that the connecting side spends on one connection."""
    accept_s: float
    """The CPU seconds that the accepting side spends on one connection."""
    runs: Mapping[str, RunResult]
    """The runs by purpose: lockstep, both-ways, bytes, peers, cut-through-few, cut-through,
    cut-through-bytes, formation, root and, if a real libnccl was found, libnccl.
    """
    iterations_s: Mapping[str, float]
    """The seconds of one iteration, by the loop's name."""


def costs_of(observed: Measurements) -> dict[str, float]:
    """Return every cost that the measurements show, by name, in the order of `COSTS`."""
    runs = observed.runs
    costs = {"cpu.connect": observed.connect_s, "cpu.accept": observed.accept_s}
    costs |= _message_and_byte_costs(runs["lockstep"], runs["bytes"])
    both_ways = runs["both-ways"]
    each_s = _cpu_s(both_ways, RING) / _allgather_traffic(both_ways).messages
    costs["cpu.contention"] = max(0.0, each_s - costs["cpu.message"])
    peers = runs["peers"]
    costs["cpu.peer"] = _cpu_s(peers, ALLGATHER) / _allgather_traffic(peers).messages
    costs |= _cut_through_costs(
        runs["cut-through-few"], runs["cut-through"], runs["cut-through-bytes"]
    )
    costs |= _formation_costs(runs["formation"], costs)
    costs["root.check_in"] = _check_in_s(runs["root"])
    if "libnccl" in runs:
        costs["root.check_in_libnccl"] = _check_in_s(runs["libnccl"])
    costs["cores.used_gathering"] = _allgather_utilization(runs["lockstep"])
    costs |= {f"loop.{name}": seconds for name, seconds in observed.iterations_s.items()}
    return {name: costs[name] for name in COSTS if name in costs}


def _message_and_byte_costs(small: RunResult, large: RunResult) -> dict[str, float]:
    """Return the cost of a message, from a run with small records, and of a byte, from one with
    large records. The 28 bytes of a small record are neglected.
    """
    message_s = _cpu_s(small, RING) / _allgather_traffic(small).messages
    moved = _allgather_traffic(large)
    byte_s = (_cpu_s(large, RING) - moved.messages * message_s) / moved.sent_bytes
    return {"cpu.message": message_s, "cpu.byte": max(0.0, byte_s)}


def _cut_through_costs(few: RunResult, small: RunResult, large: RunResult) -> dict[str, float]:
    """Return the costs of a cut-through AllGather per rank, per block and per byte.

    The run `small` has more steps than `few`, and `large` has larger records than `small`. Most
    blocks reach a rank together and cost one read, but those that come from another worker arrive
    one by one. Hence the cost per block is that of blocks which enter a worker.
    """
    few_s, small_s, large_s = (_cpu_s(run, RING) for run in (few, small, large))
    few_bytes, small_bytes, large_bytes = (
        _allgather_traffic(run).sent_bytes for run in (few, small, large)
    )
    byte_s = max(0.0, (large_s - small_s) / (large_bytes - small_bytes))
    more_blocks = _blocks_entering_workers(small) - _blocks_entering_workers(few)
    more_s = small_s - few_s - (small_bytes - few_bytes) * byte_s
    block_s = max(0.0, more_s / more_blocks)
    rank_s = (few_s - few_bytes * byte_s - _blocks_entering_workers(few) * block_s) / _nranks(few)
    return {
        "cpu.cut_through": max(0.0, rank_s),
        "cpu.cut_through_block": block_s,
        "cpu.cut_through_byte": byte_s,
    }


def _blocks_entering_workers(run: RunResult) -> int:
    """Return the number of blocks that reached a worker from another one."""
    assert run.workers is not None
    return run.workers * (run.allgathers[-1].steps or 0)


def _formation_costs(run: RunResult, costs: Mapping[str, float]) -> dict[str, float]:
    """Return the costs of forming a rank and of a request to the store, and the share of the cores'
    time that was used meanwhile.
    """
    n, work, store = _nranks(run), run.work.ranks, run.work.store
    assert work is not None and store is not None and run.formation is not None
    forming_s = _formation_cpu_s(run)
    messages = (work.messages or 0) - _allgather_traffic(run).messages
    known_s = (work.connections or 0) * costs["cpu.connect"] + n * costs["cpu.accept"]
    known_s += messages * costs["cpu.message"]
    all_s = forming_s + (store.cpu_s or 0.0)
    return {
        "cpu.rank": max(0.0, (forming_s - known_s) / n),
        "store.request": (store.cpu_s or 0.0) / (store.requests or 1),
        "cores.used_forming": _utilization(run, all_s, run.formation.seconds or 0.0),
    }


def _formation_cpu_s(run: RunResult) -> float:
    """Return the CPU seconds of the ranks while they formed, including those of the event loop."""
    outside = _cpu_s(run, "bootstrap.barrier") + _cpu_s(run, RING)
    return _cpu_s(run, "bootstrap") + _cpu_s(run, "loop") - outside


def _check_in_s(run: RunResult) -> float:
    """Return the CPU seconds that the root spent on one check-in."""
    assert run.work.root is not None
    return (run.work.root.cpu_s or 0.0) / _nranks(run)


def _allgather_utilization(run: RunResult) -> float:
    """Return the share of the cores' time that was used during the AllGather."""
    return _utilization(run, _cpu_s(run, RING), run.allgathers[0].seconds or 0.0)


def _utilization(run: RunResult, cpu_s: float, wall_s: float) -> float:
    """Return `cpu_s` as a share of the CPU time available in `wall_s` seconds, at most 1."""
    assert run.environment is not None
    return min(1.0, cpu_s / (wall_s * run.environment.cores)) if wall_s else 0.0


def _allgather_traffic(run: RunResult) -> Traffic:
    """Return what all ranks together sent in the run's last AllGather."""
    assert run.spec is not None
    n, gather = _nranks(run), resolve(run.spec).plan.gathers[-1]
    rounds = gather.rounds(n, run.spec.steps)
    each = gather.schedule.traffic(n, rounds, gather.record_bytes)
    return Traffic(*(n * count for count in each))


def _nranks(run: RunResult) -> int:
    assert run.nranks is not None
    return run.nranks


def _cpu_s(run: RunResult, name: str) -> float:
    """Return the CPU seconds of a phase; 0 if the run has no such phase."""
    phase = next((each for each in run.phases if each.name == name), Phase(name=name))
    return phase.cpu_s or 0.0


class Range(NamedTuple):
    """One cost over all repeats."""

    value: float
    """The median."""
    low: float
    """The smallest value."""
    high: float
    """The largest value."""


def cost_ranges(repeats: Sequence[Mapping[str, float]]) -> dict[str, Range]:
    """Return the range of each cost that all repeats have, by name."""
    ranges = {}
    for name in COSTS:
        if all(name in costs for costs in repeats):
            each = [costs[name] for costs in repeats]
            ranges[name] = Range(statistics.median(each), min(each), max(each))
    return ranges


MAX_SPREAD = 0.3
"""The difference between the largest and the smallest repeat, as a share of the median, above which
a cost counts as uncertain.
"""


def noisy_costs(ranges: Mapping[str, Range]) -> list[str]:
    """Return the names of the costs whose repeats differ by more than MAX_SPREAD."""
    return [
        name
        for name, each in ranges.items()
        if each.high - each.low > MAX_SPREAD * max(each.value, 0)
    ]
