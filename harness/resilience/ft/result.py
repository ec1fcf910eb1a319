"""Make the result of a fault-tolerant job from its history. Pure."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise

from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, OK, WRONG
from emucoll.harness.resilience.ft.errors import explain_divergence, explain_failure, warnings_of
from emucoll.harness.resilience.ft.evictions import evictions_of
from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.invariants import (
    check_work_time,
    find_violations,
    first_state_mismatch,
    shares_member,
)
from emucoll.harness.resilience.ft.schema import (
    Divergence,
    FtResult,
    JobParts,
    JobWork,
    ReplicaFailure,
    Restore,
    StallParts,
    ViewMembers,
)
from emucoll.harness.resilience.ft.spec import FtSpec, min_view_size
from emucoll.harness.resilience.ft.time_accounting import (
    Interval,
    Stall,
    commit_intervals,
    sum_stalls,
)
from emucoll.harness.resilience.ft.timeline import job_begin_s, timeline_of
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.schema import RunError


def intervals_of(spec: FtSpec, history: History) -> list[Interval]:
    """Return the intervals between a job's commits, and after them that of a failure."""
    is_complete = any(
        report.attempt.committed and report.attempt.step == spec.steps - 1
        for report in reversed(history.tried)
    )
    return commit_intervals(
        history.tried,
        history.disturbances,
        spec.heartbeat_timeout_s,
        spec.step_time_s,
        failed_at_s=None if is_complete else history.ended_s,
        last_view_s=history.views[-1].at_s if history.views else 0.0,
    )


def violations_of(spec: FtSpec, history: History, intervals: Sequence[Interval]) -> list[str]:
    """Return all invariants that a job violates, in words, the most fundamental first."""
    violations = find_violations(history, min_view_size(spec), spec.checkpoint_every > 0)
    if history.communication_limit_s is not None:
        violations += check_work_time(intervals, spec.step_time_s, history.communication_limit_s)
    return violations


def build_result(spec: FtSpec, history: History, environment: Environment) -> tuple[FtResult, int]:
    """Return the result of the job and the exit code that follows from it."""
    found = intervals_of(spec, history)
    began_s = job_begin_s(history) or 0.0
    parts = _time_breakdown(found, spec.replicas)
    views = _view_changes(history, began_s)
    divergence = _divergence(history)
    violations = violations_of(spec, history, found)
    failures = _failures(found, history, began_s, spec.replicas)
    evictions = evictions_of(found, history)
    wall_s = found[-1].end_s - began_s if found else None
    error, exit_code = _verdict(spec, history, divergence, violations)
    result = FtResult(
        kind="measured" if spec.world == "loopback" else "simulated",
        spec=spec,
        environment=environment,
        seed=spec.seed,
        ok=exit_code == OK,
        error=error,
        steps=sum(interval.step is not None for interval in found),
        wall_s=wall_s,
        ett=parts.productive / wall_s if wall_s else None,
        epochs=len({view.epoch for view in history.views}),
        states_equal=divergence is None if found else None,
        wrong=len(history.wrong),
        broken=violations,
        parts=parts,
        stall=_stall_parts(sum_stalls(each.stall for each in found)),
        failures=failures,
        views=views,
        evictions=evictions,
        timeline=timeline_of(spec, history),
        divergence=divergence,
        restores=_restores(spec, history, began_s),
        warnings=warnings_of(spec, history, failures, evictions),
        work=JobWork(ranks=history.ranks, coordinator=history.coordinator),
    )
    return result, exit_code


def _verdict(
    spec: FtSpec, history: History, divergence: Divergence | None, violations: Sequence[str]
) -> tuple[RunError | None, int]:
    """Return the most important error, or None, and the exit code."""
    if history.interrupted:
        return RunError(what="interrupted while the job was training"), INTERRUPTED
    if history.wrong:
        wrong = history.wrong[0]
        what = (
            f"a sum was wrong: rank {wrong.position} of replica {wrong.replica} got another one in "
            f"step {wrong.step} than that of the gradients"
        )
        return RunError(what=what), WRONG
    if history.failure is not None:
        return explain_failure(spec, history, history.failure), HARNESS
    if divergence is not None:
        return explain_divergence(divergence), WRONG
    if violations:
        return RunError(what=violations[0]), WRONG
    return None, OK


def _time_breakdown(found: Sequence[Interval], replicas: int) -> JobParts:
    """Divide the time of these intervals into productive, degraded and stalled time."""
    productive = sum(each.work_s * each.contributors / replicas for each in found)
    work = sum(each.work_s for each in found)
    return JobParts(
        productive=productive,
        degraded=max(0.0, work - productive),
        stall=sum(each.stall.total for each in found),
    )


def _stall_parts(stall: Stall) -> StallParts:
    """Convert a stall to the form of the result."""
    return StallParts(
        detect=stall.detect,
        view=stall.view,
        reconfigure=stall.reconfigure,
        heal=stall.heal,
        repeat=stall.repeat,
        restart=stall.restart,
    )


def _failures(
    found: Sequence[Interval], history: History, began_s: float, replicas: int
) -> list[ReplicaFailure]:
    """Return each loss of a replica with the time that it cost. Time lost after the replica's
    return belongs to the loss, too.
    """
    disturbances = history.disturbances
    first_losses = _first_losses(disturbances)
    by_loss: dict[int, list[Interval]] = defaultdict(list)
    for interval in found:
        if interval.cause is not None:
            by_loss[first_losses[interval.cause]].append(interval)
    failures = []
    for index, loss in enumerate(disturbances):
        if first_losses[index] == index:
            later = (
                each.at_s - began_s
                for each in disturbances[index:]
                if each.replica == loss.replica and not each.is_loss
            )
            stall = sum_stalls(interval.stall for interval in by_loss[index])
            failures.append(
                ReplicaFailure(
                    replica=loss.replica,
                    at_s=loss.at_s - began_s,
                    back_s=next(later, None),
                    out_s=_downtime_s(loss, history.tried),
                    stall_s=stall.total,
                    parts=_stall_parts(stall),
                    degraded_s=_time_breakdown(by_loss[index], replicas).degraded,
                )
            )
    return failures


def _downtime_s(loss: Disturbance, tried: Sequence[StepAttempt]) -> float | None:
    """Return the seconds from the loss until the replica had committed a step to which it
    contributed; None if it never did.
    """
    worked_s = (
        each.attempt.voted_s
        for each in tried
        if each.replica == loss.replica
        and each.attempt.committed
        and not each.attempt.heals
        and each.attempt.began_s > loss.at_s
    )
    first_s = min(worked_s, default=None)
    return None if first_s is None else first_s - loss.at_s


def _first_losses(disturbances: Sequence[Disturbance]) -> list[int]:
    """Return for each disturbance the index of the loss with which that absence began. Faults that
    overlap on one replica, such as deafness and muteness, are one failure.
    """
    began: dict[int, int] = {}
    is_absent: dict[int, bool] = {}
    indices = []
    for index, event in enumerate(disturbances):
        if event.is_loss and not is_absent.get(event.replica):
            began[event.replica] = index
        is_absent[event.replica] = event.is_loss
        indices.append(began[event.replica])
    return indices


def _view_changes(history: History, began_s: float) -> list[ViewMembers]:
    """Return the views whose epoch differs from that of the view before."""
    views: list[ViewMembers] = []
    for view in history.views:
        if not views or views[-1].epoch != view.epoch:
            views.append(
                ViewMembers(
                    epoch=view.epoch,
                    at_s=max(0.0, view.at_s - began_s),
                    replicas=list(view.replicas),
                    incarnations=[incarnation for _, incarnation in view.members],
                )
            )
    return views


def _restores(spec: FtSpec, history: History, began_s: float) -> list[Restore]:
    """Find the returns to a checkpoint: views that share no member with the view before, after
    which steps were done again.
    """
    if not spec.checkpoint_every:
        return []
    restores = []
    for before, view in pairwise(history.views):
        if not shares_member(before, view):
            done = [each.attempt for each in history.tried if each.attempt.committed]
            earlier = [attempt.step for attempt in done if attempt.epoch <= before.epoch]
            again = [attempt.step for attempt in done if attempt.epoch >= view.epoch]
            if earlier and again:
                lost = max(earlier) + 1 - min(again)
                at_s = view.at_s - began_s
                restores.append(Restore(at_s=at_s, to_step=min(again), lost_steps=lost))
    return restores


def _divergence(history: History) -> Divergence | None:
    """Return the first case in which replicas with different states trained together, or None."""
    mixture = first_state_mismatch(history)
    if mixture is None:
        return None
    return Divergence(
        epoch=mixture.epoch,
        step=mixture.step,
        replicas=[list(group) for group in mixture.groups],
        disjoint_epoch=next(
            (
                view.epoch
                for before, view in pairwise(history.views)
                if not shares_member(before, view)
            ),
            None,
        ),
    )
