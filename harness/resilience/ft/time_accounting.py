"""Account for a job's time: split each interval between two committed steps into work and stall,
and the stall into its causes. Pure.

An interval ends when the first replica commits the step. Its work is one computation, and the
communication that follows once every member of the view is ready. All other time is a stall, so a
wait that no rule below explains can never count as training. The causes of a stall are those that
an up-to-date member met. The first replica to commit cannot serve for that: it may have been
started just before.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from msgspec.structs import astuple

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.resilience.ft.exchanges import (
    Computation,
    Disturbance,
    Exchange,
    Process,
    StepAttempt,
    computations_by_process,
    exchanges_by_view,
    find_absences,
    was_absent,
)
from emucoll.harness.resilience.ft.schema import StallParts


@dataclass(frozen=True, slots=True)
class Interval:
    """The time between two committed steps, or from the last one to the end of a failed job."""

    step: int | None
    """The step that was committed at the end of the interval. None: the job ended without one."""
    begin_s: float
    """The time at which the step before was committed, or the job began."""
    end_s: float
    """The time at which the first replica committed the step, or the job ended."""
    contributors: int
    """The number of replicas whose gradients counted."""
    stall: StallParts
    """The part of the interval in which the job made no progress."""
    cause: int | None
    """The index of the disturbance to which the stall is attributed. None: there was no disturbance
    before.
    """
    members: tuple[Process, ...] = ()
    """The members of the view in which the step was committed."""

    @property
    def work_s(self) -> float:
        """Seconds spent on the committed step itself: the interval without its stall."""
        return self.end_s - self.begin_s - self.stall.total


def first_begin_s(attempts: Sequence[StepAttempt], disturbances: Sequence[Disturbance]) -> float:
    """Return when the first replica began to compute, or the first one was lost if that was
    earlier. At least one of the two must have happened.
    """
    losses_s = [event.at_s for event in disturbances if event.is_loss]
    return min([*(report.attempt.began_s for report in attempts), *losses_s])


def commit_intervals(
    attempts: Sequence[StepAttempt],
    disturbances: Sequence[Disturbance],
    heartbeat_timeout_s: float,
    step_time_s: float,
    failed_at_s: float | None = None,
    last_view_s: float = 0.0,
) -> list[Interval]:
    """Return one interval for each committed step, in the order of the steps. It reaches from the
    previous commit to this one, and has the stall within it by cause.

    `attempts` has the attempts of all replicas. `disturbances`, the losses and returns of replicas,
    are in the order of time. If the job ended at `failed_at_s` with steps left to do, a last
    interval without work reaches until then; `last_view_s`, the time of its last view, shows
    whether it was still waiting for one.
    """
    commits: dict[int, Attempt] = {}
    for report in sorted(attempts, key=lambda report: report.attempt.voted_s):
        if report.attempt.committed:
            commits.setdefault(report.attempt.step, report.attempt)  # the first to commit counts
    if not commits:
        return []
    accounting = _StallAccounting(attempts, disturbances, heartbeat_timeout_s, step_time_s)

    def last_disturbance_before(time_s: float) -> int | None:
        """Return the index of the last disturbance before this time, or None."""
        count = bisect_left(disturbances, time_s, key=lambda event: event.at_s)
        return count - 1 if count else None

    intervals = []
    begin_s, previous = first_begin_s(attempts, disturbances), None
    for step, commit in sorted(commits.items()):
        stall, end_s = accounting.stall_before(commit, begin_s, previous), commit.voted_s
        cause = last_disturbance_before(end_s)
        intervals.append(
            Interval(step, begin_s, end_s, commit.contributors, stall, cause, commit.members)
        )
        begin_s, previous = end_s, commit
    if failed_at_s is not None and failed_at_s > begin_s:
        stall = accounting.stall_until_failure(begin_s, failed_at_s, last_view_s)
        cause = last_disturbance_before(failed_at_s)
        # This interval ends with no step, and so has no contributors.
        intervals.append(Interval(None, begin_s, failed_at_s, 0, stall, cause))
    return intervals


class _StallAccounting:
    """Finds how long a job stalled in an interval, and why."""

    def __init__(
        self,
        attempts: Sequence[StepAttempt],
        disturbances: Sequence[Disturbance],
        heartbeat_timeout_s: float,
        step_time_s: float,
    ) -> None:
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._step_time_s = step_time_s
        self._absences = find_absences(disturbances)
        self._computations = computations_by_process(attempts)
        self._exchanges = exchanges_by_view(self._computations, self._absences, step_time_s)

    def stall_before(self, commit: Attempt, begin_s: float, previous: Attempt | None) -> StallParts:
        """Return the stall between `begin_s` and this commit, by cause. `previous` is the commit of
        the step before, or None.
        """
        exchange, end_s = self._exchange(commit), commit.voted_s
        # The stall is all that is not ordinary work: the handover from the previous step, one
        # computation, and the AllReduce.
        reduce_s = max(0.0, end_s - exchange.reduce_from_s)
        handover_s = self._handover_s(previous, exchange)
        stall_s = max(0.0, end_s - begin_s - handover_s - self._step_time_s - reduce_s)

        # The causes are taken from one member: preferably one that had the current state and was
        # present throughout, since only such a member has seen the whole stall.
        # False sorts first, and among equals the member that began earliest is taken.
        witness = min(
            exchange.computations,
            key=lambda member: (
                member.last.heals,
                was_absent(self._absences, member.replica, begin_s, end_s),
                member.first.began_s,
            ),
        )
        process = witness.replica, witness.incarnation
        # The witness explains its time before the computation, and its wait for a view after it.
        # New rings and healing are common to all members.
        explained = self._wasted_time(process, begin_s + handover_s, witness.first.began_s)
        explained += self._split_view_wait(
            witness.first.began_s + self._step_time_s, witness.last.viewed_s
        )
        explained += StallParts(reconfigure=exchange.reconfigure_s, heal=exchange.heal_s)
        unexplained_s = stall_s - explained.total
        if unexplained_s < 0:
            # Different ranks measured the parts, so they may overlap. Scale them down to fit.
            return StallParts(*(part * stall_s / explained.total for part in astuple(explained)))
        # The rest is the wait for a member that had its view, and was not ready for the AllReduce.
        if exchange.is_disturbed:  # that member was lost or paused
            return explained + StallParts(detect=unexplained_s)
        if any(member.last.heals for member in exchange.computations):
            return explained + StallParts(heal=unexplained_s)
        return explained + StallParts(view=unexplained_s)

    def stall_until_failure(self, begin_s: float, end_s: float, last_view_s: float) -> StallParts:
        """Return the stall between the last commit and the end of a job that did not complete."""
        # Follow the process that voted last, preferably one that voted after the last commit and
        # was not healing: only such a process has seen the stall.
        last_attempts = {process: done[-1].last for process, done in self._computations.items()}
        _, last_vote_s, process = max(
            (attempt.voted_s > begin_s and not attempt.heals, attempt.voted_s, process)
            for process, attempt in last_attempts.items()
        )
        # Nobody reports the attempt that was under way at the end. Assume that the process computed
        # for a step, then waited for a view: until the last one was issued, or else until the end.
        since_s = max(begin_s, last_vote_s)
        viewed_s = min(end_s, last_view_s) if last_view_s > since_s else end_s
        explained = self._wasted_time(process, begin_s, end_s)
        explained += self._split_view_wait(since_s + self._step_time_s, viewed_s)
        # The rest was work on a step that was never committed.
        return explained + StallParts(repeat=max(0.0, end_s - begin_s - explained.total))

    def _exchange(self, attempt: Attempt) -> Exchange:
        return self._exchanges[attempt.step, attempt.epoch]

    def _handover_s(self, previous: Attempt | None, exchange: Exchange) -> float:
        """Return the seconds from the first commit of the previous step until the last member of
        `exchange` began to compute. They are ordinary communication, and no stall.

        Waiting for an absent replica must count as a stall, so the result is 0 if a member was
        absent during the previous step, and only members count that came straight from it.
        """
        if previous is None or self._exchange(previous).is_disturbed:
            return 0.0
        delays_s = (
            member.first.asked_s - previous.voted_s
            for member in exchange.computations
            if member.previous_view == (previous.step, previous.epoch)
            and not was_absent(
                self._absences, member.replica, previous.voted_s, member.first.asked_s
            )
        )
        return max([0.0, *delays_s])

    def _wasted_time(self, process: Process, from_s: float, until_s: float) -> StallParts:
        """Return by cause the time that a process lost between `from_s` and `until_s`: to its
        restart, and to computations whose vote fell into that time and so brought no new step.
        """
        computations = self._computations[process]
        _, incarnation = process
        # A restarted process was not there until its first computation, if that began after
        # `from_s`.
        restart_s = computations[0].first.began_s - from_s if incarnation > 0 else 0.0
        stall = StallParts(restart=max(0.0, restart_s))
        # Computations are sorted by the time of their vote.
        first, end = (
            bisect_right(computations, time_s, key=lambda computation: computation.last.voted_s)
            for time_s in (from_s, until_s)
        )
        for computation in computations[first:end]:
            stall += self._wasted_computation(computation, max(from_s, computation.first.began_s))
        return stall

    def _wasted_computation(self, computation: Computation, from_s: float) -> StallParts:
        """Split by cause the time from `from_s` to the vote on a computation that brought no new
        step.

        From the loss of a member on, it counts as detecting that loss. Before that come the waits
        for the view and for healing, and the rest is work that must be repeated.
        """
        attempt = computation.last
        losses_s = (
            max(from_s, absence.from_s)
            for absence in self._absences
            if absence.replica in attempt.replicas
            and absence.overlaps(attempt.viewed_s, attempt.voted_s)
        )
        loss_s = min(losses_s, default=attempt.voted_s)  # without a loss nothing is detected
        compute_end_s = max(from_s, computation.first.began_s + self._step_time_s)
        waits = self._split_view_wait(compute_end_s, min(attempt.viewed_s, loss_s))
        # Healing can only have taken the time between having both gradients and view, and the loss.
        exchange_s = max(0.0, loss_s - max(compute_end_s, attempt.viewed_s))
        waits += StallParts(heal=min(self._exchange(attempt).heal_s, exchange_s))
        return waits + StallParts(
            detect=attempt.voted_s - loss_s, repeat=max(0.0, loss_s - from_s - waits.total)
        )

    def _split_view_wait(self, from_s: float, until_s: float) -> StallParts:
        """Split a wait for a view into `detect`, which lasts while the heartbeat of a lost replica
        has not timed out, and `view`, which is the rest.
        """
        if until_s <= from_s:
            return StallParts()
        detect_s = 0.0
        counted_until_s = from_s  # so that overlapping timeouts are counted once
        for absence in self._absences:
            expires_s = min(until_s, absence.from_s + self._heartbeat_timeout_s)
            detect_s += max(0.0, expires_s - max(counted_until_s, absence.from_s))
            counted_until_s = max(counted_until_s, expires_s)
        return StallParts(detect=detect_s, view=max(0.0, until_s - from_s - detect_s))


def sum_stalls(stalls: Iterable[StallParts]) -> StallParts:
    """Return the sum of several stalls."""
    return sum(stalls, StallParts())
