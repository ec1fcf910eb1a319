"""Compare choices of replicas, spares and timeouts: each meets the same failures, in virtual time.

From what the simulated failures cost follows, by calculation alone, what each choice would cost in
a job that runs for weeks.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import asdict, replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import as_sentence
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ett.spec import MAX_RATE
from emucoll.harness.resilience.ft.errors import describe_unrecovered
from emucoll.harness.resilience.ft.evictions import count_evictions
from emucoll.harness.resilience.ft.result import build_result
from emucoll.harness.resilience.ft.run import reserve_folder, save_result, with_init_time
from emucoll.harness.resilience.ft.schema import FtResult, GridResult, GridRow, TimeoutBound
from emucoll.harness.resilience.ft.simulator import simulate_to_end
from emucoll.harness.resilience.ft.spec import (
    FtSpec,
    check_range,
    heal_s,
    heartbeat_s,
    quorum_timeout_s,
)
from emucoll.harness.resilience.ft.time_accounting import sum_stalls
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import INT_MAX
from emucoll.training.isolation import isolated_effective
from emucoll.training.model import TrainingJob
from emucoll.training.rates import DAY_S, mtbf_s, nodes_of
from emucoll.training.recovery import FailureCost, Recovery

FAILURES_PER_1000_NODE_DAYS = 6.5
"""The failure rate of Meta's research cluster RSC-1 (Kokolis et al., arXiv 2410.21680)."""


@dataclass(frozen=True, slots=True)
class CostAssumptions:
    """The long job for which choices are compared: its GPUs, its length and its failure rate."""

    gpus: int | None = None
    """The number of GPUs that train, spares not included. None: one for each simulated rank."""
    failures_per_1000_node_days: float = FAILURES_PER_1000_NODE_DAYS
    gpus_per_node: int = 8
    job_length_s: float = 30 * DAY_S
    """How long the job would take without failures, in seconds."""


def compare(specs: Sequence[FtSpec], costs: CostAssumptions, progress: Progress) -> GridResult:
    """Simulate the job of each choice of replicas, spares and timeouts, and return what each would
    cost in the long job that `costs` describes. The result is saved if the jobs name a folder.
    Raises UsageError.
    """
    rate = costs.failures_per_1000_node_days
    if not 0 < rate <= MAX_RATE:
        raise UsageError(
            f"--failures-per-1000-node-days is {rate:g}: expected more than 0, at most {MAX_RATE:g}"
        )
    if costs.gpus is not None:
        check_range("--gpus", costs.gpus, low=1, high=INT_MAX)
    out = specs[0].out  # the same for all choices
    with reserve_folder(out):
        result = _simulate_choices(specs, costs, progress)
        save_result(result, out)
    return result


def _simulate_choices(
    specs: Sequence[FtSpec], costs: CostAssumptions, progress: Progress
) -> GridResult:
    """Simulate one job per choice, and recommend the choice that needs the fewest GPU-hours."""
    rows, warnings, bounds = [], [], _TimeoutBounds()
    # For each row that can be recommended, by index: whether it drops replicas, and its GPU-hours.
    ranking: dict[int, tuple[bool, float]] = {}
    environment = read_environment("virtual")
    init_s = with_init_time(specs[0]).init_s  # slow to project, and the same for all choices
    for index, spec in enumerate(specs):
        detail = f"{index} of {len(specs)} choices"
        progress.step("comparing", index / len(specs), detail, time_left_s=None)
        ranks = (spec.replicas + spec.spares) * spec.ranks_per_replica
        cluster = find_cluster(spec.cluster, ranks, flag="--replicas × --ranks-per-replica")
        history = simulate_to_end(replace(spec, init_s=init_s), cluster)
        result, _exit_code = build_result(spec, history, environment)
        bounds.add_job(spec, history)
        row = _build_row(spec, result, costs, thrown_out=count_evictions(history))
        rows.append(row)
        warnings += _row_warnings(index + 1, row, result)
        if row.gpu_hours is not None and not row.error:
            # The cost of a job that keeps dropping replicas is underestimated, so it comes last.
            drops_replicas = any(warning.code == "replicas-dropped" for warning in result.warnings)
            ranking[index] = drops_replicas, row.gpu_hours
    return GridResult(
        kind="simulated",
        spec=specs[0],
        environment=environment,
        seed=specs[0].seed,
        ok=bool(ranking),
        error=None
        if ranking
        else RunError(code=ErrorCode.UNDECIDED, what="none of these choices can be recommended"),
        warnings=warnings,
        failures_per_1000_node_days=costs.failures_per_1000_node_days,
        gpus_per_node=costs.gpus_per_node,
        job_length_s=costs.job_length_s,
        rows=rows,
        best=min(ranking, key=ranking.__getitem__, default=None),
        musts=bounds.lower_bounds(),
    )


def _row_warnings(number: int, row: GridRow, result: FtResult) -> list[RunWarning]:
    """Return the warnings about the job of one choice, except one that is the row's error."""
    texts = {warning.code: warning.text for warning in result.warnings if warning.text != row.error}
    # A job warns only of replicas that were meant to return. A row's cost is also too low if a
    # replica was never meant to.
    texts.pop("not-recovered", None)
    if row.ett is not None and (unrecovered := describe_unrecovered(result.failures)):
        texts["not-recovered"] = unrecovered
    return [RunWarning(code=code, text=f"Row {number}: {text}") for code, text in texts.items()]


def _build_row(spec: FtSpec, result: FtResult, costs: CostAssumptions, thrown_out: int) -> GridRow:
    """Return the table row of one choice: its settings, its mean stall per failure, and the
    effective training time and GPU-hours of a long job. `thrown_out` is how often views left out a
    healthy replica.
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
        error=_disqualifying_error(result),
    )
    # A cost needs failures in a job that did all its steps. An unfinished one has its own error.
    if not result.failures or result.steps != spec.steps:
        error = row.error or "No replica was lost, so the cost of a failure is unknown."
        return replace(row, error=error)
    failures = [
        FailureCost(failure.stall_s, failure.degraded_s or 0.0, failure.out_s)
        for failure in result.failures
    ]
    recovery = Recovery.of(failures, spec.replicas, spec.spares)
    stall_s = recovery.isolation.stall_s
    stall_by_cause = asdict(sum_stalls(failure.parts for failure in result.failures))

    # Extrapolate to a job of weeks, in which each failure costs what one cost in the simulation.
    training_gpus = costs.gpus or spec.replicas * spec.ranks_per_replica
    nodes = nodes_of(training_gpus, costs.gpus_per_node)
    job = TrainingJob(
        mtbf_s=mtbf_s(nodes, costs.failures_per_1000_node_days), restart_s=recovery.restart_s
    )
    # The job has no write time, so with an interval of 0 checkpoints cost nothing and lose no work.
    ett = isolated_effective(job, recovery.isolation, interval_s=0.0)
    gpus_with_spares = training_gpus * (spec.replicas + spec.spares) / spec.replicas
    return replace(
        row,
        stall_s=stall_s,
        largest=max(stall_by_cause, key=stall_by_cause.__getitem__) if stall_s else None,
        ett=ett,
        gpu_hours=gpus_with_spares * costs.job_length_s / 3600 / ett if ett else None,
    )


def _disqualifying_error(result: FtResult) -> str | None:
    """Return why a choice cannot be recommended, or None."""
    if result.error is not None:
        return " ".join(map(as_sentence, filter(None, (result.error.what, result.error.cause))))
    # A replica that ends at its quorum timeout counts as a failure, too. Such losses would lower
    # the mean cost of a failure, and make the choice look better than it is.
    timeouts = (warning.text for warning in result.warnings if warning.code == "quorum-timeout")
    return next(timeouts, None)


class _TimeoutBounds:
    """Lower bounds for the timeouts: the longest healthy waits that were observed in any job."""

    def __init__(self) -> None:
        self._longest_join_s = self._longest_silence_s = 0.0
        self._longest_collective_s = self._longest_view_wait_s = 0.0
        self._expired_quorum_timeout_s = 0.0
        """The longest quorum timeout that a replica ran into."""

    def add_job(self, spec: FtSpec, history: History) -> None:
        """Raise the bounds to the longest waits in this job that must not end in a timeout."""
        # A job that failed or ran into a quorum timeout does not show how long a wait must be.
        is_healthy = history.failure is None and not history.quorum_timeouts
        request_times_s: dict[tuple[int, int], list[float]] = defaultdict(list)
        for report in history.attempts:
            attempt = report.attempt
            if is_healthy:
                view_wait_s = attempt.viewed_s - attempt.asked_s
                self._longest_view_wait_s = max(self._longest_view_wait_s, view_wait_s)
            if not attempt.heals:  # a healing replica may come at any time
                request_times_s[attempt.step, attempt.epoch].append(attempt.asked_s)
            if attempt.committed:
                took_s = attempt.reconfigure_s + attempt.heal_s + attempt.reduce_s
                self._longest_collective_s = max(self._longest_collective_s, took_s)
        if history.quorum_timeouts:
            timeout_s = quorum_timeout_s(spec) or 0.0
            self._expired_quorum_timeout_s = max(self._expired_quorum_timeout_s, timeout_s)
        # The collective must outlast healing, also where no such attempt was committed.
        if any(report.attempt.heals for report in history.attempts):
            self._longest_collective_s = max(self._longest_collective_s, heal_s(spec))
        # The join timeout must cover how far apart the members of a view asked for it.
        spreads = (max(times) - min(times) for times in request_times_s.values())
        self._longest_join_s = max(self._longest_join_s, spec.step_time_s, *spreads)
        # A living replica is silent between two heartbeats, and while it is paused or cut off.
        pauses = (fault.back_s or 0.0 for fault in spec.inject if fault.what != "kill")
        self._longest_silence_s = max(self._longest_silence_s, heartbeat_s(spec), *pauses)

    def lower_bounds(self) -> list[TimeoutBound]:
        """Return the lower bound of each timeout."""
        return [
            TimeoutBound(
                timeout="--join-timeout",
                exceed_s=self._longest_join_s,
                because="A healthy replica can ask for a quorum that much later than the others. "
                "With a shorter timeout, it is left out and continues to train by itself.",
            ),
            TimeoutBound(
                timeout="--heartbeat-timeout",
                exceed_s=self._longest_silence_s,
                because="A live replica can be silent for this long. With a shorter timeout, it "
                "counts as dead.",
            ),
            TimeoutBound(
                timeout="--collective-timeout",
                exceed_s=self._longest_collective_s,
                because="A healthy collective can take this long, including healing. This timeout "
                "must also exceed --heartbeat-timeout.",
            ),
            TimeoutBound(
                timeout="--quorum-timeout",
                # Without a healthy job, all that is known is a timeout that was too short.
                exceed_s=self._longest_view_wait_s or self._expired_quorum_timeout_s,
                because="A replica may have to wait that long for a quorum. With a shorter "
                "timeout, it exits."
                if self._longest_view_wait_s
                else "No job finished with that value, so a safe one is not known.",
            ),
        ]
