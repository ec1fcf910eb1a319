"""Calculates this machine's costs from what one repeat of a calibration measured.

A cost is a measured CPU time less the costs that are known before it. So the sum of all counts
times their costs gives back the measured time.
"""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from emucoll.collectives.schedule import Traffic
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.calibrate.host_profile import COSTS
from emucoll.harness.spec.resolved import resolve

RING, ALLGATHER = "bootstrap.ring", "bootstrap.allgather"
"""The phases that are measured."""


@dataclass
class Measurements:
    """The measurements of one repeat, filled in as they are made."""

    connect_s: float = 0.0
    """The CPU seconds that the connecting side spends on one connection."""
    accept_s: float = 0.0
    """The CPU seconds that the accepting side spends on one connection."""
    runs: dict[str, RunResult] = field(default_factory=dict)
    """The runs by purpose: lockstep, both-ways, bytes, peers, cut-through-few, cut-through,
    cut-through-bytes, formation, root and, if a real libnccl was found, libnccl.
    """
    iterations_s: dict[str, float] = field(default_factory=dict)
    """The seconds of one iteration, by the loop's name."""


def derive_costs(measurements: Measurements) -> dict[str, float]:
    """Derive the unit costs (CPU seconds per connection, message, byte and so on) from one repeat
    of a calibration. Return them by name, in the order of `COSTS`.
    """
    runs = measurements.runs
    costs = {"cpu.connect": measurements.connect_s, "cpu.accept": measurements.accept_s}
    # Each cost is a measured CPU time less the costs found before it. The lockstep ring sends
    # records of only 28 bytes, so all its time counts as the cost of messages.
    message_s = costs["cpu.message"] = _cpu_per_message_s(runs["lockstep"], RING)
    # With large records, the time beyond that of the messages is the cost of the bytes.
    traffic = _allgather_traffic(runs["bytes"])
    payload_s = _phase_cpu_s(runs["bytes"], RING) - traffic.messages * message_s
    # Noise can make a difference negative.
    costs["cpu.byte"] = max(0.0, payload_s / traffic.sent_bytes)
    # This is what a message costs more on a socket that is used in both directions.
    costs["cpu.contention"] = max(0.0, _cpu_per_message_s(runs["both-ways"], RING) - message_s)
    # In this run each message goes to another peer, and so includes a connection.
    costs["cpu.peer"] = _cpu_per_message_s(runs["peers"], ALLGATHER)
    costs |= _cut_through_costs(
        runs["cut-through-few"], runs["cut-through"], runs["cut-through-bytes"]
    )
    costs |= _formation_costs(runs["formation"], costs)
    costs["root.check_in"] = _check_in_s(runs["root"])
    if "libnccl" in runs:  # the root of a real NCCL, if one is installed
        costs["root.check_in_libnccl"] = _check_in_s(runs["libnccl"])
    costs["cores.used_gathering"] = _allgather_utilization(runs["lockstep"])
    costs |= {f"loop.{name}": seconds for name, seconds in measurements.iterations_s.items()}
    return {name: costs[name] for name in COSTS if name in costs}


def _cpu_per_message_s(run: RunResult, phase: str) -> float:
    """Return the ranks' CPU seconds in an AllGather's `phase`, divided by its messages."""
    return _phase_cpu_s(run, phase) / _allgather_traffic(run).messages


def _cut_through_costs(few: RunResult, small: RunResult, large: RunResult) -> dict[str, float]:
    """Return the CPU costs per rank, per block and per byte of a cut-through (pipelined ring)
    AllGather, from the differences between three runs.

    `few` has few steps, `small` has more steps, and `large` has as many as `small` with larger
    records. Most blocks reach a rank together and cost one read, but those that come from another
    worker process arrive one by one. Hence the cost per block is that of blocks which enter a
    worker.
    """
    few_s, small_s, large_s = (_phase_cpu_s(run, RING) for run in (few, small, large))
    few_bytes, small_bytes, large_bytes = (
        _allgather_traffic(run).sent_bytes for run in (few, small, large)
    )
    # `large` and `small` differ only in bytes. Noise can make any of these differences negative.
    byte_s = max(0.0, (large_s - small_s) / (large_bytes - small_bytes))
    # `small` and `few` differ in blocks, and in bytes, whose cost is known now.
    extra_blocks = _blocks_entering_workers(small) - _blocks_entering_workers(few)
    extra_blocks_s = small_s - few_s - (small_bytes - few_bytes) * byte_s
    block_s = max(0.0, extra_blocks_s / extra_blocks)
    # What bytes and blocks do not explain in `few` is the fixed cost of its ranks.
    rank_s = (few_s - few_bytes * byte_s - _blocks_entering_workers(few) * block_s) / _nranks(few)
    return {
        "cpu.cut_through": max(0.0, rank_s),
        "cpu.cut_through_block": block_s,
        "cpu.cut_through_byte": byte_s,
    }


def _blocks_entering_workers(run: RunResult) -> int:
    """Return the number of blocks that crossed from one worker process to the next in a ring
    AllGather: one per worker and step.
    """
    assert run.workers is not None
    return run.workers * (run.allgathers[-1].steps or 0)


def _formation_costs(run: RunResult, costs: Mapping[str, float]) -> dict[str, float]:
    """Return three costs from a run that forms its ring (bootstrap) through a store: the CPU per
    rank that the known `costs` of connections and messages do not explain, the store's CPU per
    request, and the cores' utilization.
    """
    nranks = _nranks(run)
    rank_work, store = run.work.ranks, run.work.store  # the counters of all ranks, and the store's
    assert rank_work is not None and store is not None and run.formation is not None
    # The barrier and the ring AllGather are within `bootstrap`, but come after the formation.
    later_s = _phase_cpu_s(run, "bootstrap.barrier") + _phase_cpu_s(run, RING)
    # The phase `loop` is the workers' CPU time that belongs to no other phase.
    ranks_s = _phase_cpu_s(run, "bootstrap") + _phase_cpu_s(run, "loop") - later_s
    store_s = store.cpu_s or 0.0
    # Only the formation's messages count. Each rank accepts one connection, from its ring
    # neighbour.
    messages = (rank_work.messages or 0) - _allgather_traffic(run).messages
    explained_s = (rank_work.connections or 0) * costs["cpu.connect"] + nranks * costs["cpu.accept"]
    explained_s += messages * costs["cpu.message"]
    return {
        "cpu.rank": max(0.0, (ranks_s - explained_s) / nranks),
        "store.request": store_s / (store.requests or 1),
        "cores.used_forming": _utilization(run, ranks_s + store_s, run.formation.seconds or 0.0),
    }


def _check_in_s(run: RunResult) -> float:
    """Return the CPU seconds that the bootstrap root spent on one check-in. Each rank checks in
    once.
    """
    assert run.work.root is not None
    return (run.work.root.cpu_s or 0.0) / _nranks(run)


def _allgather_utilization(run: RunResult) -> float:
    """Return the share of the cores' time that was used during the AllGather."""
    return _utilization(run, _phase_cpu_s(run, RING), run.allgathers[0].seconds or 0.0)


def _utilization(run: RunResult, cpu_s: float, wall_s: float) -> float:
    """Return `cpu_s` as a share of the CPU time available in `wall_s` seconds, at most 1."""
    assert run.environment is not None
    return min(1.0, cpu_s / (wall_s * run.environment.cores)) if wall_s else 0.0


def _allgather_traffic(run: RunResult) -> Traffic:
    """Return what all ranks together sent in the run's last AllGather."""
    assert run.spec is not None
    nranks, allgather = _nranks(run), resolve(run.spec).plan.gathers[-1]
    rounds = allgather.rounds(nranks, run.spec.steps)
    per_rank = allgather.schedule.traffic(nranks, rounds, allgather.record_bytes)
    return Traffic(*(nranks * count for count in per_rank))


def _nranks(run: RunResult) -> int:
    assert run.nranks is not None
    return run.nranks


def _phase_cpu_s(run: RunResult, name: str) -> float:
    """Return the CPU seconds of a phase; 0 if the run has no such phase."""
    return next((phase.cpu_s or 0.0 for phase in run.phases if phase.name == name), 0.0)


class Range(NamedTuple):
    """One cost over all repeats."""

    value: float
    """The median."""
    low: float
    """The smallest value."""
    high: float
    """The largest value."""


def cost_ranges(repeats: Sequence[Mapping[str, float]]) -> dict[str, Range]:
    """Return the median, the minimum and the maximum of each cost that all repeats have."""
    ranges = {}
    for name in COSTS:
        if all(name in costs for costs in repeats):
            values = [costs[name] for costs in repeats]
            ranges[name] = Range(statistics.median(values), min(values), max(values))
    return ranges


MAX_SPREAD = 0.3
"""The difference between the largest and the smallest repeat, as a share of the median, above which
a cost counts as uncertain.
"""


def noisy_costs(ranges: Mapping[str, Range]) -> list[str]:
    """Return the names of the costs whose repeats differ by more than the share MAX_SPREAD of their
    median (`cost.value`).
    """
    return [
        name
        for name, cost in ranges.items()
        if cost.high - cost.low > MAX_SPREAD * max(cost.value, 0)
    ]
