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

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.resilience.ft.exchanges import (
    Computation,
    Disturbance,
    Exchange,
    Process,
    StepAttempt,
    absences,
    computations_by_process,
    exchanges_by_view,
    was_absent,
)


@dataclass(frozen=True, slots=True)
class Stall:
    """Seconds in which the job made no progress, by cause."""

    detect: float = 0.0
    """Waiting until a lost replica counted as dead, or answered again."""
    view: float = 0.0
    """Waiting for the next view after that, and for its members to be ready."""
    reconfigure: float = 0.0
    """Connecting the rings of a new view."""
    heal: float = 0.0
    """Waiting for a replica that is behind to be ready and to receive the state."""
    repeat: float = 0.0
    """Work on steps that were not committed, or that were lost with every replica that had the
    state.
    """
    restart: float = 0.0
    """Waiting while no replica was running that the job could continue with."""

    @property
    def parts(self) -> tuple[float, ...]:
        """The seconds of each cause, in the order of the fields."""
        return self.detect, self.view, self.reconfigure, self.heal, self.repeat, self.restart

    @property
    def total(self) -> float:
        """The sum of all causes."""
        return sum(self.parts)

    def __add__(self, other: "Stall") -> "Stall":
        """Return the sum of two stalls, cause by cause."""
        return Stall(*map(sum, zip(self.parts, other.parts, strict=True)))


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
    stall: Stall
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


def first_begin_s(tried: Sequence[StepAttempt], disturbances: Sequence[Disturbance]) -> float:
    """Return when the first replica began to compute, or the first one was lost if that was
    earlier. At least one of the two must have happened.
    """
    losses_s = [event.at_s for event in disturbances if event.is_loss]
    return min([*(report.attempt.began_s for report in tried), *losses_s])


def commit_intervals(
    tried: Sequence[StepAttempt],
    disturbances: Sequence[Disturbance],
    heartbeat_timeout_s: float,
    step_time_s: float,
    failed_at_s: float | None = None,
    last_view_s: float = 0.0,
) -> list[Interval]:
    """Return one interval for each committed step, in the order of the steps.

    `tried` has the attempts of all replicas. `disturbances` are in the order of time. If the job
    ended at `failed_at_s` with steps left to do, a last interval without work reaches until then;
    `last_view_s`, the time of its last view, shows whether it was still waiting for one.
    """
    commits: dict[int, Attempt] = {}
    for report in sorted(tried, key=lambda report: report.attempt.voted_s):
        if report.attempt.committed:
            commits.setdefault(report.attempt.step, report.attempt)
    if not commits:
        return []
    ledger = _Ledger(tried, disturbances, heartbeat_timeout_s, step_time_s)

    def cause_at(time_s: float) -> int | None:
        earlier = bisect_left(disturbances, time_s, key=lambda event: event.at_s)
        return earlier - 1 if earlier else None

    intervals = []
    begin_s, previous = first_begin_s(tried, disturbances), None
    for step, commit in sorted(commits.items()):
        stall, end_s = ledger.stall_before(commit, begin_s, previous), commit.voted_s
        cause = cause_at(end_s)
        intervals.append(
            Interval(step, begin_s, end_s, commit.contributors, stall, cause, commit.members)
        )
        begin_s, previous = end_s, commit
    if failed_at_s is not None and failed_at_s > begin_s:
        stall = ledger.stall_until_failure(begin_s, failed_at_s, last_view_s)
        intervals.append(Interval(None, begin_s, failed_at_s, 0, stall, cause_at(failed_at_s)))
    return intervals


class _Ledger:
    """A job's computations, exchanges and absences, indexed for the accounting."""

    def __init__(
        self,
        tried: Sequence[StepAttempt],
        disturbances: Sequence[Disturbance],
        heartbeat_timeout_s: float,
        step_time_s: float,
    ) -> None:
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._step_time_s = step_time_s
        self._absences = absences(disturbances)
        self._computations = computations_by_process(tried)
        self._exchanges = exchanges_by_view(self._computations, self._absences, step_time_s)

    def stall_before(self, commit: Attempt, begin_s: float, previous: Attempt | None) -> Stall:
        """Return the stall between `begin_s` and this commit. `previous` is the commit before."""
        exchange, end_s = self._exchange_of(commit), commit.voted_s
        reduce_s = max(0.0, end_s - exchange.reduce_from_s)
        handover_s = self._handover_s(previous, exchange)
        stall_s = max(0.0, end_s - begin_s - handover_s - self._step_time_s - reduce_s)

        witness = min(
            exchange.computations,
            key=lambda member: (
                member.last.heals,
                self._was_absent(member.process, begin_s, end_s),
                member.first.began_s,
            ),
        )
        known = self._wasted(witness.process, begin_s + handover_s, witness.first.began_s)
        known += self._view_wait(witness.first.began_s + self._step_time_s, witness.last.viewed_s)
        known += Stall(reconfigure=exchange.reconfigure_s, heal=exchange.heal_s)
        # Several ranks measured these parts, which may therefore overlap.
        rest_s = stall_s - known.total
        if rest_s < 0:
            return Stall(*(part * stall_s / known.total for part in known.parts))
        # The rest is the wait for a member that had its view, and was not ready for the AllReduce.
        if exchange.is_disturbed:
            return known + Stall(detect=rest_s)
        if any(member.last.heals for member in exchange.computations):
            return known + Stall(heal=rest_s)
        return known + Stall(view=rest_s)

    def stall_until_failure(self, begin_s: float, end_s: float, last_view_s: float) -> Stall:
        """Return the stall between the last commit and the end of a job that did not complete."""
        _, last_vote_s, process = max(
            (
                own[-1].last.voted_s > begin_s and not own[-1].last.heals,
                own[-1].last.voted_s,
                process,
            )
            for process, own in self._computations.items()
        )
        # Nobody reports the attempt that was under way at the end.
        since_s = max(begin_s, last_vote_s)
        viewed_s = min(end_s, last_view_s) if last_view_s > since_s else end_s
        known = self._wasted(process, begin_s, end_s)
        known += self._view_wait(since_s + self._step_time_s, viewed_s)
        return known + Stall(repeat=max(0.0, end_s - begin_s - known.total))

    def _exchange_of(self, attempt: Attempt) -> Exchange:
        return self._exchanges[attempt.step, attempt.epoch]

    def _handover_s(self, previous: Attempt | None, exchange: Exchange) -> float:
        """Return how long after the first commit of the step before the last rank had its verdict
        and began to compute. That is ordinary communication, unless a member was absent.
        """
        if previous is None or self._exchange_of(previous).is_disturbed:
            return 0.0
        delays_s = (
            member.first.asked_s - previous.voted_s
            for member in exchange.computations
            if member.follows == (previous.step, previous.epoch)
            and not self._was_absent(member.process, previous.voted_s, member.first.asked_s)
        )
        return max([0.0, *delays_s])

    def _was_absent(self, process: Process, from_s: float, until_s: float) -> bool:
        replica, _ = process
        return was_absent(self._absences, replica, from_s, until_s)

    def _wasted(self, process: Process, from_s: float, until_s: float) -> Stall:
        """Return the time that a process spent starting, and on computations that ended between
        these times and so brought no new step.
        """
        own = self._computations[process]
        _, incarnation = process
        stall = Stall(restart=max(0.0, own[0].first.began_s - from_s) if incarnation else 0.0)
        first, end = (
            bisect_right(own, time_s, key=lambda computation: computation.last.voted_s)
            for time_s in (from_s, until_s)
        )
        for computation in own[first:end]:
            stall += self._wasted_computation(computation, max(from_s, computation.first.began_s))
        return stall

    def _wasted_computation(self, computation: Computation, from_s: float) -> Stall:
        """Return the time from `from_s` to the vote on a computation that brought no new step. From
        the loss of a member on, it counts as detecting that loss.
        """
        attempt = computation.last
        losses_s = (
            max(from_s, absence.from_s)
            for absence in self._absences
            if absence.replica in attempt.replicas
            and absence.overlaps(attempt.viewed_s, attempt.voted_s)
        )
        loss_s = min(losses_s, default=attempt.voted_s)
        computed_s = max(from_s, computation.first.began_s + self._step_time_s)
        waits = self._view_wait(computed_s, min(attempt.viewed_s, loss_s))
        exchanged_s = max(0.0, loss_s - max(computed_s, attempt.viewed_s))
        waits += Stall(heal=min(self._exchange_of(attempt).heal_s, exchanged_s))
        return waits + Stall(
            detect=attempt.voted_s - loss_s, repeat=max(0.0, loss_s - from_s - waits.total)
        )

    def _view_wait(self, from_s: float, until_s: float) -> Stall:
        """Split a wait for a view: while a lost replica still counts as alive, it is detection."""
        if until_s <= from_s:
            return Stall()
        detect_s, counted_s = 0.0, from_s
        for absence in self._absences:
            expires_s = min(until_s, absence.from_s + self._heartbeat_timeout_s)
            detect_s += max(0.0, expires_s - max(counted_s, absence.from_s))
            counted_s = max(counted_s, expires_s)
        return Stall(detect=detect_s, view=max(0.0, until_s - from_s - detect_s))


def sum_stalls(stalls: Iterable[Stall]) -> Stall:
    """Return the sum of several stalls."""
    return sum(stalls, Stall())
