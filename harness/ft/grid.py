"""Compare choices of replicas, spares and timeouts: each meets the same failures, in virtual time.

From what the simulated failures cost follows, by calculation alone, what each choice would cost in
a job that runs for weeks.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import pairwise

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.exits import OK
from emucoll.harness.ft.account import Stall
from emucoll.harness.ft.course import History
from emucoll.harness.ft.document import FtResult, GridResult, GridRow, TimeoutBound
from emucoll.harness.ft.engine import with_init_time
from emucoll.harness.ft.result import build_result
from emucoll.harness.ft.spec import FtSpec, heartbeat_s
from emucoll.harness.ft.virtual import VirtualJob
from emucoll.harness.progress import Progress
from emucoll.harness.results.environment import read_environment
from emucoll.harness.values.clusters import find_cluster
from emucoll.training.isolation import Isolation, isolated_effective
from emucoll.training.model import Job
from emucoll.training.rates import mtbf_s, nodes_of

MAX_RATE = 1e9
"""The highest accepted failure rate, in failures per 1,000 node-days."""
FAILURES_PER_1000_NODE_DAYS = 6.5
"""The failure rate of Meta's research cluster RSC-1 (Kokolis et al., arXiv 2410.21680)."""
MAX_GPUS = 2**31 - 1
"""The largest accepted number of GPUs."""
_STALL_PARTS = [each.name for each in fields(Stall)]
"""The names of the parts of a stall."""


@dataclass(frozen=True, slots=True)
class CostAssumptions:
    """The long job for which choices are compared: its GPUs, its length and its failure rate."""

    gpus: int | None = None
    """The number of GPUs that train, spares not included. None: one for each simulated rank."""
    failures_per_1000_node_days: float = FAILURES_PER_1000_NODE_DAYS
    gpus_per_node: int = 8
    job_length_s: float = 30 * 86_400.0
    """How long the job would take without failures, in seconds."""


def compare(specs: Sequence[FtSpec], costs: CostAssumptions, progress: Progress) -> GridResult:
    """Simulate the job of each choice and return what all of them cost. Raises UsageError."""
    _check(costs)
    rows, bounds = [], _TimeoutBounds()
    environment = read_environment("virtual")
    init_s = with_init_time(specs[0]).init_s  # the same for all choices
    for index, spec in enumerate(specs):
        progress.step("comparing", index / len(specs), f"{index} of {len(specs)} choices", None)
        ranks = (spec.replicas + spec.spares) * spec.ranks_per_replica
        cluster = find_cluster(spec.cluster, ranks, "--replicas × --ranks-per-replica")
        history = VirtualJob(replace(spec, init_s=init_s), cluster).run()
        result, exit_code = build_result(spec, history, environment)
        bounds.add_job(spec, history)
        rows.append(_row(spec, result, exit_code, costs, _count_evictions(history)))
    good = [index for index, row in enumerate(rows) if row.gpu_hours is not None and not row.error]
    return GridResult(
        kind="simulated",
        spec=specs[0],
        environment=environment,
        seed=specs[0].seed,
        ok=bool(good),
        failures_per_1000_node_days=costs.failures_per_1000_node_days,
        gpus_per_node=costs.gpus_per_node,
        job_length_s=costs.job_length_s,
        rows=rows,
        best=min(good, key=lambda index: rows[index].gpu_hours or math.inf) if good else None,
        musts=bounds.lower_bounds(),
    )


def _check(costs: CostAssumptions) -> None:
    """Raise UsageError if the costs are invalid."""
    rate = costs.failures_per_1000_node_days
    if not 0 < rate <= MAX_RATE:
        raise UsageError(
            f"--failures-per-1000-node-days is {rate:g}: expected more than 0, at most {MAX_RATE:g}"
        )
    if costs.gpus is not None and not 1 <= costs.gpus <= MAX_GPUS:
        raise UsageError(f"--gpus is {costs.gpus}: expected 1 to {MAX_GPUS}")


def _row(
    spec: FtSpec, result: FtResult, exit_code: int, costs: CostAssumptions, thrown_out: int
) -> GridRow:
    """Return one choice and its cost. `thrown_out` is the number of healthy replicas that views
    left out.
    """
    choice = {
        name: getattr(spec, name)
        for name in (
            *("replicas", "spares", "join_timeout_s", "heartbeat_timeout_s"),
            "collective_timeout_s",
        )
    }
    error = None if result.error is None else result.error.what
    if not result.failures or result.parts is None or result.wall_s is None:
        return GridRow(**choice, states_equal=result.states_equal, error=error or "nothing failed")
    failures = len(result.failures)
    stall = result.stall
    ett = _ett(spec, result, failures, costs)
    return GridRow(
        **choice,
        stall_s=result.parts.stall / failures,
        largest=max(_STALL_PARTS, key=lambda name: getattr(stall, name))
        if result.parts.stall
        else None,
        thrown_out=thrown_out,
        states_equal=result.states_equal,
        ett=ett,
        gpu_hours=_total_gpus(spec, costs) * costs.job_length_s / 3600 / ett if ett else None,
        error=None if exit_code == OK else error,
    )


def _ett(spec: FtSpec, result: FtResult, failures: int, costs: CostAssumptions) -> float:
    """Return the effective training time of a job that runs for weeks.

    Each of its failures costs what a failure cost in the simulated job: the stall, and the capacity
    that was missing until the replica worked again or a spare replaced it.
    """
    assert result.parts is not None
    nodes = nodes_of(math.ceil(_total_gpus(spec, costs)), costs.gpus_per_node)
    apart_s = mtbf_s(nodes, costs.failures_per_1000_node_days)
    stall_s = result.parts.stall / failures
    degraded_s = result.parts.degraded / failures * spec.replicas
    job = Job(mtbf_s=apart_s, restart_s=stall_s + degraded_s)
    kept = isolated_effective(job, Isolation(replicas=max(2, spec.replicas), stall_s=stall_s), 0.0)
    return kept


def _total_gpus(spec: FtSpec, costs: CostAssumptions) -> float:
    """Return the number of all GPUs, those of spares included."""
    training = costs.gpus or spec.replicas * spec.ranks_per_replica
    return training * (spec.replicas + spec.spares) / spec.replicas


def _count_evictions(history: History) -> int:
    """Count how often a replica that was alive was a member of one view and missing from
    the next.
    """
    lost: dict[int, list[tuple[float, bool]]] = defaultdict(list)
    for each in history.disturbances:
        lost[each.replica].append((each.at_s, each.is_loss))

    def lives(replica: int, at_s: float) -> bool:
        """Return whether the replica was running at that time."""
        return not next((loss for when, loss in reversed(lost[replica]) if when <= at_s), False)

    count = 0
    for before, view in pairwise(history.views):
        gone = set(before.members) - set(view.members)
        count += sum(lives(replica, view.at_s) for replica, _ in gone)
    return count


class _TimeoutBounds:
    """Lower bounds for the timeouts: the longest healthy waits that were observed in any job."""

    def __init__(self) -> None:
        """Begin with bounds of 0 s."""
        self._late_s = self._silent_s = self._collective_s = 0.0

    def add_job(self, spec: FtSpec, history: History) -> None:
        """Update the bounds with the history of a job."""
        asked: dict[tuple[int, int], list[float]] = defaultdict(list)
        for each in history.tried:
            attempt = each.attempt
            if not attempt.heals:  # a healing replica may come at any time
                asked[attempt.step, attempt.epoch].append(attempt.asked_s)
            if attempt.committed:
                took_s = attempt.reconfigure_s + attempt.heal_s + attempt.reduce_s
                self._collective_s = max(self._collective_s, took_s)
        spreads = (max(times) - min(times) for times in asked.values())
        self._late_s = max(self._late_s, spec.step_time_s, *spreads)
        pauses = (fault.back_s or 0.0 for fault in spec.inject if fault.what != "kill")
        self._silent_s = max(self._silent_s, heartbeat_s(spec), *pauses)

    def lower_bounds(self) -> list[TimeoutBound]:
        """Return the lower bound of each timeout."""
        return [
            TimeoutBound(
                timeout="--join-timeout",
                exceed_s=self._late_s,
                because="a step, and how far apart healthy replicas asked for a view: who is left "
                "out trains on by itself",
            ),
            TimeoutBound(
                timeout="--heartbeat-timeout",
                exceed_s=self._silent_s,
                because="the longest silence of a living replica: else it counts as dead",
            ),
            TimeoutBound(
                timeout="--collective-timeout",
                exceed_s=self._collective_s,
                because="the longest collective that was kept, healing included: else healthy "
                "replicas give it up",
            ),
        ]
