"""Make the result of a fault-tolerant job from its history. Pure."""

from collections.abc import Sequence
from itertools import groupby

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, OK, WRONG
from emucoll.harness.resilience.ft.errors import (
    collect_warnings,
    explain_divergence,
    explain_failure,
)
from emucoll.harness.resilience.ft.evictions import summarize_evictions
from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.invariants import (
    BrokenRule,
    check_work_time,
    disjoint_views,
    find_divergence,
    find_violations,
)
from emucoll.harness.resilience.ft.schema import (
    Divergence,
    FtResult,
    JobParts,
    JobWork,
    ReplicaFailure,
    Restore,
    ViewMembers,
)
from emucoll.harness.resilience.ft.spec import FtSpec, min_view_size
from emucoll.harness.resilience.ft.time_accounting import (
    Interval,
    commit_intervals,
    sum_stalls,
)
from emucoll.harness.resilience.ft.timeline import build_timeline, job_begin_s
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.schema import RunError


def job_intervals(spec: FtSpec, history: History) -> list[Interval]:
    """Return the intervals between a job's commits. If the job did not complete, a last interval
    reaches from its last commit to its end.
    """
    is_complete = any(
        report.attempt.committed and report.attempt.step == spec.steps - 1
        for report in reversed(history.attempts)
    )
    return commit_intervals(
        history.attempts,
        history.disturbances,
        spec.heartbeat_timeout_s,
        spec.step_time_s,
        failed_at_s=None if is_complete else history.ended_s,
        last_view_s=history.views[-1].at_s if history.views else 0.0,
    )


def all_violations(
    spec: FtSpec, history: History, intervals: Sequence[Interval]
) -> list[BrokenRule]:
    """Return all invariants that a job violates, the most fundamental first."""
    has_checkpoints = spec.checkpoint_every > 0
    violations = find_violations(history, min_view_size(spec), has_checkpoints)
    # Only a simulated cluster gives a bound for the time that a step's messages take.
    if history.communication_limit_s is not None:
        violations += check_work_time(intervals, spec.step_time_s, history.communication_limit_s)
    return violations


def build_result(spec: FtSpec, history: History, environment: Environment) -> tuple[FtResult, int]:
    """Return the result of the job and the exit code that follows from it."""
    # There is one interval for each committed step, and in a failed job a last one without a step.
    intervals = job_intervals(spec, history)
    began_s = job_begin_s(history) or 0.0  # the result's times count from here
    parts = _time_breakdown(intervals, spec.replicas)
    divergence = find_divergence(history)
    violations = [broken.what for broken in all_violations(spec, history, intervals)]
    failures = _replica_failures(intervals, history, began_s, spec.replicas)
    evictions = summarize_evictions(intervals, history)
    wall_s = intervals[-1].end_s - began_s if intervals else None
    error, exit_code = _error_and_exit_code(spec, history, divergence, violations)
    result = FtResult(
        kind="measured" if spec.world == "loopback" else "simulated",
        spec=spec,
        environment=environment,
        seed=spec.seed,
        ok=exit_code == OK,
        error=error,
        steps=sum(interval.step is not None for interval in intervals),
        wall_s=wall_s,
        ett=parts.productive / wall_s if wall_s else None,
        epochs=len({view.epoch for view in history.views}),
        states_equal=(divergence is None) if intervals else None,  # unknown without a commit
        wrong=len(history.wrong_sums),
        broken=violations,
        parts=parts,
        stall=sum_stalls(interval.stall for interval in intervals),
        failures=failures,
        views=_view_changes(history, began_s),
        evictions=evictions,
        timeline=build_timeline(spec, history),
        divergence=divergence,
        restores=_find_restores(history, began_s) if spec.checkpoint_every else [],
        warnings=collect_warnings(spec, history, failures, evictions),
        work=JobWork(ranks=history.ranks, coordinator=history.coordinator),
    )
    return result, exit_code


def _error_and_exit_code(
    spec: FtSpec, history: History, divergence: Divergence | None, violations: Sequence[str]
) -> tuple[RunError | None, int]:
    """Return the most important error, or None, and the exit code: WRONG if the job computed
    something wrong or broke an invariant, HARNESS if it could not go on. `divergence` is a case in
    which replicas with different states trained together.
    """
    if history.interrupted:
        return RunError(
            code=ErrorCode.INTERRUPTED, what="interrupted while the job was training"
        ), INTERRUPTED
    if history.wrong_sums:
        wrong = history.wrong_sums[0]
        message = (
            f"rank {wrong.position} of replica {wrong.replica} computed a wrong sum of gradients "
            f"in step {wrong.step}"
        )
        return RunError(code=ErrorCode.WRONG_DATA, what=message), WRONG
    if history.failure is not None:
        return explain_failure(spec, history, history.failure), HARNESS
    if divergence is not None:
        return explain_divergence(divergence), WRONG
    if violations:
        return RunError(code=ErrorCode.INVARIANT_VIOLATED, what=violations[0]), WRONG
    return None, OK


def _time_breakdown(intervals: Sequence[Interval], replicas: int) -> JobParts:
    """Divide the time of these intervals into productive, degraded and stalled time. Work counts
    as productive for the share of the `replicas` that contributed to it.
    """
    productive = sum(interval.work_s * interval.contributors / replicas for interval in intervals)
    work = sum(interval.work_s for interval in intervals)
    return JobParts(
        productive=productive,
        degraded=max(0.0, work - productive),
        stall=sum(interval.stall.total for interval in intervals),
    )


def _replica_failures(
    intervals: Sequence[Interval], history: History, began_s: float, replicas: int
) -> list[ReplicaFailure]:
    """Return each loss of a replica with the time that it cost. Time lost after the replica's
    return belongs to the loss, too. Times in the result count from `began_s`.
    """
    disturbances = history.disturbances
    # Disturbances are losses and returns, and are referred to by their index. An interval's `cause`
    # is the last one before it ended. Charge the interval to the loss that began that absence.
    loss_index_of = _loss_indices(disturbances)
    intervals_by_loss: dict[int, list[Interval]] = {index: [] for index in loss_index_of}
    for interval in intervals:
        if interval.cause is not None:
            intervals_by_loss[loss_index_of[interval.cause]].append(interval)
    failures = []
    for index, affected in intervals_by_loss.items():
        loss = disturbances[index]
        returns_s = (
            event.at_s - began_s
            for event in disturbances[index:]
            if event.replica == loss.replica and not event.is_loss
        )
        stall = sum_stalls(interval.stall for interval in affected)
        failures.append(
            ReplicaFailure(
                replica=loss.replica,
                at_s=loss.at_s - began_s,
                back_s=next(returns_s, None),  # its first return after this loss
                out_s=_downtime_s(loss, history.attempts),
                stall_s=stall.total,
                parts=stall,
                degraded_s=_time_breakdown(affected, replicas).degraded,
            )
        )
    return failures


def _downtime_s(loss: Disturbance, reports: Sequence[StepAttempt]) -> float | None:
    """Return the seconds from the loss until the replica had committed a step to which it
    contributed; None if it never did.
    """
    attempts = (report.attempt for report in reports if report.replica == loss.replica)
    # A replica that heals only receives the state in that step, and contributes nothing.
    downtimes_s = (
        attempt.voted_s - loss.at_s
        for attempt in attempts
        if attempt.committed and not attempt.heals and attempt.began_s > loss.at_s
    )
    return min(downtimes_s, default=None)


def _loss_indices(disturbances: Sequence[Disturbance]) -> list[int]:
    """Return for each disturbance, a loss or a return, the index of the loss with which that
    absence of the replica began. Faults that overlap on one replica, such as deafness and muteness,
    are one absence.
    """
    loss_index_by_replica: dict[int, int] = {}
    is_absent: dict[int, bool] = {}
    loss_indices = []
    for index, event in enumerate(disturbances):
        if event.is_loss and not is_absent.get(event.replica):
            loss_index_by_replica[event.replica] = index
        is_absent[event.replica] = event.is_loss
        loss_indices.append(loss_index_by_replica[event.replica])
    return loss_indices


def _view_changes(history: History, began_s: float) -> list[ViewMembers]:
    """Return the views whose epoch differs from that of the view before; the coordinator issues a
    view for every step, mostly the same one again. Their times count from `began_s`.
    """
    changes = (next(views) for _, views in groupby(history.views, key=lambda view: view.epoch))
    return [
        ViewMembers(
            epoch=view.epoch,
            at_s=max(0.0, view.at_s - began_s),  # a view from before the first step gets 0
            replicas=list(view.replicas),
            incarnations=[incarnation for _, incarnation in view.members],
        )
        for view in changes
    ]


def _find_restores(history: History, began_s: float) -> list[Restore]:
    """Find the returns to a checkpoint: views that share no member with the view before, after
    which steps were done again.
    """
    commits = [report.attempt for report in history.attempts if report.attempt.committed]
    restores = []
    for before, view in disjoint_views(history):
        steps_before = [commit.step for commit in commits if commit.epoch <= before.epoch]
        steps_after = [commit.step for commit in commits if commit.epoch >= view.epoch]
        if steps_before and steps_after:
            # The first step after the gap is the checkpoint's. Steps count from 0.
            at_s, to_step = view.at_s - began_s, min(steps_after)
            lost_steps = max(steps_before) + 1 - to_step
            restores.append(Restore(at_s=at_s, to_step=to_step, lost_steps=lost_steps))
    return restores
