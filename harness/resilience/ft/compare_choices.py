"""Compare choices of replicas, spares and timeouts: each meets the same failures, in virtual time.

From what the simulated failures cost follows, by calculation alone, what each choice would cost in
a job that runs for weeks.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, fields

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.evictions import count_evictions
from emucoll.harness.resilience.ft.result import build_result
from emucoll.harness.resilience.ft.run import with_init_time
from emucoll.harness.resilience.ft.schema import FtResult, GridResult, GridRow, TimeoutBound
from emucoll.harness.resilience.ft.simulator import simulate_whole
from emucoll.harness.resilience.ft.spec import FtSpec, heal_s, heartbeat_s, quorum_timeout_s
from emucoll.harness.resilience.ft.time_accounting import Stall
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.results.storage import RESULT_FILE, prepare_directory, save_file
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.training.isolation import isolated_effective
from emucoll.training.model import Job
from emucoll.training.rates import mtbf_s, nodes_of
from emucoll.training.recovery import FailureCost, Recovery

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
    """Simulate the job of each choice and return what all of them cost. The result is saved if the
    jobs name a folder. Raises UsageError.
    """
    _check(costs)
    out = specs[0].out
    with lock_directory(out):
        if out is not None:
            prepare_directory(out)
        result = _compare(specs, costs, progress)
        if out is not None:
            try_save(result, lambda: save_file(to_json(result), f"{out}/{RESULT_FILE}"))
    return result


def _compare(specs: Sequence[FtSpec], costs: CostAssumptions, progress: Progress) -> GridResult:
    rows, warnings, bounds = [], [], _TimeoutBounds()
    unrecovered = set()
    environment = read_environment("virtual")
    init_s = with_init_time(specs[0]).init_s  # the same for all choices
    for index, spec in enumerate(specs):
        progress.step("comparing", index / len(specs), f"{index} of {len(specs)} choices", None)
        ranks = (spec.replicas + spec.spares) * spec.ranks_per_replica
        cluster = find_cluster(spec.cluster, ranks, "--replicas × --ranks-per-replica")
        history = simulate_whole(replace(spec, init_s=init_s), cluster)
        result, _ = build_result(spec, history, environment)
        bounds.add_job(spec, history)
        rows.append(_row(spec, result, costs, count_evictions(history)))
        for warning in result.warnings:
            if warning.text != rows[-1].error and warning.code != "not-recovered":
                text = f"row {index + 1}: {warning.text}"
                warnings.append(RunWarning(code=warning.code, text=text))
            if warning.code == "replicas-dropped":
                unrecovered.add(index)
        if rows[-1].ett is not None and any(loss.out_s is None for loss in result.failures):
            text = (
                f"row {index + 1}: the simulated job ended before a lost replica worked again, so "
                "only a part of the cost is counted; use back= in --inject, and enough --steps"
            )
            warnings.append(RunWarning(code="not-recovered", text=text))
    good = [index for index, row in enumerate(rows) if row.gpu_hours is not None and not row.error]
    return GridResult(
        kind="simulated",
        spec=specs[0],
        environment=environment,
        seed=specs[0].seed,
        ok=bool(good),
        error=None if good else RunError(what="no choice can be recommended"),
        warnings=warnings,
        failures_per_1000_node_days=costs.failures_per_1000_node_days,
        gpus_per_node=costs.gpus_per_node,
        job_length_s=costs.job_length_s,
        rows=rows,
        best=min(
            good, key=lambda index: (index in unrecovered, rows[index].gpu_hours), default=None
        ),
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


def _row(spec: FtSpec, result: FtResult, costs: CostAssumptions, thrown_out: int) -> GridRow:
    """Return one choice and its cost. `thrown_out` is the number of healthy replicas that views
    left out.
    """
    row = GridRow(
        replicas=spec.replicas,
        spares=spec.spares,
        join_timeout_s=spec.join_timeout_s,
        heartbeat_timeout_s=spec.heartbeat_timeout_s,
        collective_timeout_s=spec.collective_timeout_s,
        quorum_timeout_s=quorum_timeout_s(spec),
        thrown_out=thrown_out,
        states_equal=result.states_equal,
        error=_error_of(result),
    )
    if not result.failures or result.steps != spec.steps:
        return replace(row, error=row.error or "nothing failed")
    failures = [
        FailureCost(failure.stall_s, failure.degraded_s or 0.0, failure.out_s)
        for failure in result.failures
    ]
    recovery = Recovery.of(failures, spec.replicas, spec.spares)
    stall_s, ett = recovery.isolation.stall_s, _ett(spec, recovery, costs)
    by_cause = {
        name: sum(getattr(failure.parts, name) for failure in result.failures)
        for name in _STALL_PARTS
    }
    return replace(
        row,
        stall_s=stall_s,
        largest=max(by_cause, key=by_cause.__getitem__) if stall_s else None,
        ett=ett,
        gpu_hours=_total_gpus(spec, costs) * costs.job_length_s / 3600 / ett if ett else None,
    )


def _error_of(result: FtResult) -> str | None:
    """Return why a choice cannot be recommended, or None."""
    if result.error is not None:
        what, cause = result.error.what, result.error.cause
        return what if cause is None else f"{what}: {cause}"
    # Replicas that end by themselves would count as failures, and make each one seem cheap.
    return next((w.text for w in result.warnings if w.code == "quorum-timeout"), None)


def _ett(spec: FtSpec, recovery: Recovery, costs: CostAssumptions) -> float:
    """Return the effective training time of a job that runs for weeks, and in which each failure
    costs what one cost in the simulated job.
    """
    nodes = nodes_of(_training_gpus(spec, costs), costs.gpus_per_node)
    job = Job(mtbf_s=mtbf_s(nodes, costs.failures_per_1000_node_days), restart_s=recovery.restart_s)
    return isolated_effective(job, recovery.isolation, 0.0)


def _training_gpus(spec: FtSpec, costs: CostAssumptions) -> int:
    return costs.gpus or spec.replicas * spec.ranks_per_replica


def _total_gpus(spec: FtSpec, costs: CostAssumptions) -> float:
    """Return the number of all GPUs, those of spares included."""
    return _training_gpus(spec, costs) * (spec.replicas + spec.spares) / spec.replicas


class _TimeoutBounds:
    """Lower bounds for the timeouts: the longest healthy waits that were observed in any job."""

    def __init__(self) -> None:
        """Begin with bounds of 0 s."""
        self._late_s = self._silent_s = self._collective_s = self._view_s = 0.0
        self._given_up_s = 0.0
        """The longest quorum timeout that a replica ran into."""

    def add_job(self, spec: FtSpec, history: History) -> None:
        """Update the bounds with the history of a job."""
        is_sound = history.failure is None and not history.quorum_timeouts
        asked: dict[tuple[int, int], list[float]] = defaultdict(list)
        for each in history.tried:
            attempt = each.attempt
            if is_sound:
                self._view_s = max(self._view_s, attempt.viewed_s - attempt.asked_s)
            if not attempt.heals:  # a healing replica may come at any time
                asked[attempt.step, attempt.epoch].append(attempt.asked_s)
            if attempt.committed:
                took_s = attempt.reconfigure_s + attempt.heal_s + attempt.reduce_s
                self._collective_s = max(self._collective_s, took_s)
        if history.quorum_timeouts:
            self._given_up_s = max(self._given_up_s, quorum_timeout_s(spec) or 0.0)
        if any(report.attempt.heals for report in history.tried):
            self._collective_s = max(self._collective_s, heal_s(spec))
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
                because="the longest healthy collective, healing included: else healthy "
                "replicas give it up. It must also exceed --heartbeat-timeout",
            ),
            TimeoutBound(
                timeout="--quorum-timeout",
                exceed_s=self._view_s or self._given_up_s,
                because="the longest wait for a view: else the replica that waits ends"
                if self._view_s
                else "and by an unknown amount: no job came through with such a timeout",
            ),
        ]
