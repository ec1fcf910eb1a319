"""Account for a job's time: split each interval between two committed steps into its causes.

An interval ends when the first replica commits the step. What that replica did in the interval
counts as what the job did, so that the parts add up to the whole exactly. Pure.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass
from itertools import accumulate
from math import inf

from emucoll.faulttolerance.attempt import Attempt


@dataclass(frozen=True, slots=True)
class StepAttempt:
    """One attempt at a step, and the replica that made it."""

    replica: int
    incarnation: int
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class Disturbance:
    """The loss or the return of a replica."""

    replica: int
    at_s: float
    is_loss: bool
    """True for a loss, False for a return."""


@dataclass(frozen=True, slots=True)
class Absence:
    """The time in which a replica was lost."""

    replica: int
    from_s: float
    until_s: float
    """The time of its return. Infinity: it did not return."""

    def delays_attempt(self, attempt: Attempt) -> bool:
        """Return whether the other members waited for the absent replica in this attempt's
        collective. If the attempt was committed, they can only have waited if the replica returned
        before the vote.
        """
        is_over = self.until_s <= attempt.voted_s or not attempt.committed
        return is_over and self.replica in attempt.replicas


def absences(disturbances: Sequence[Disturbance]) -> list[Absence]:
    """Pair each loss of a replica with its return. The result is in the order of the losses."""
    lost_s: dict[int, float] = {}
    found = []
    for each in disturbances:
        if each.is_loss:
            lost_s.setdefault(each.replica, each.at_s)
        elif each.replica in lost_s:
            found.append(Absence(each.replica, lost_s.pop(each.replica), each.at_s))
    found += [Absence(replica, from_s, inf) for replica, from_s in lost_s.items()]
    return sorted(found, key=lambda absence: absence.from_s)


def last_absence(in_order: Sequence[Absence], until_s: float) -> Absence | None:
    """Return the last absence that began at `until_s` or before, or None. `in_order` is sorted by
    `from_s`.
    """
    begun = bisect_right(in_order, until_s, key=lambda absence: absence.from_s)
    return in_order[begun - 1] if begun else None


@dataclass(frozen=True, slots=True)
class Stall:
    """Seconds in which the job made no progress, by cause."""

    detect: float = 0.0
    """Waiting until a lost replica counted as dead."""
    view: float = 0.0
    """Waiting for the next view after that."""
    reconfigure: float = 0.0
    """Connecting the rings of a new view."""
    heal: float = 0.0
    """Waiting for a replica to receive the state from another."""
    repeat: float = 0.0
    """Work on steps that were not committed, or that were lost with every replica that had the
    state.
    """
    restart: float = 0.0
    """Waiting while no replica was running."""

    @property
    def total(self) -> float:
        """The sum of all causes."""
        return sum(astuple(self))

    def __add__(self, other: "Stall") -> "Stall":
        """Return the sum of two stalls, cause by cause."""
        return Stall(*map(sum, zip(astuple(self), astuple(other), strict=True)))


@dataclass(frozen=True, slots=True)
class Interval:
    """The time between two committed steps."""

    step: int
    """The step that was committed at the end of the interval."""
    begin_s: float
    """The time at which the step before was committed. For the first interval: when the first
    attempt began.
    """
    end_s: float
    """The time at which the first replica committed the step."""
    contributors: int
    """The number of replicas whose gradients counted."""
    stall: Stall
    """The part of the interval in which the job made no progress."""
    cause: int | None
    """The index of the disturbance to which the stall is attributed. None: there was no disturbance
    before.
    """

    @property
    def work_s(self) -> float:
        """Seconds spent on the committed step itself: the interval without its stall."""
        return self.end_s - self.begin_s - self.stall.total


def commit_intervals(
    tried: Sequence[StepAttempt],
    disturbances: Sequence[Disturbance],
    heartbeat_timeout_s: float,
    step_time_s: float,
) -> list[Interval]:
    """Return one interval for each committed step, in the order of the steps.

    `tried` has the attempts of all replicas. `disturbances` are in the order of time.
    """
    first_commits: dict[int, StepAttempt] = {}
    """The attempt that committed each step first."""
    by_view: dict[tuple[int, int], list[Attempt]] = defaultdict(list)
    """All attempts, by step and epoch."""
    by_replica: dict[tuple[int, int], list[Attempt]] = defaultdict(list)
    """All attempts, by replica and incarnation."""
    in_order: list[Attempt] = []
    """All attempts, in the order in which they ended."""
    for each in sorted(tried, key=lambda each: each.attempt.voted_s):
        in_order.append(each.attempt)
        attempt = each.attempt
        by_view[attempt.step, attempt.epoch].append(attempt)
        by_replica[each.replica, each.incarnation].append(attempt)
        if attempt.committed:
            first_commits.setdefault(attempt.step, each)
    absent = absences(disturbances)
    earliest_begin_s = list(accumulate((a.began_s for a in reversed(in_order)), min))[::-1]
    """The earliest start of each attempt and all attempts that ended later."""
    found = []
    begin_s = min((each.attempt.began_s for each in tried), default=0.0)
    last_commit: Attempt | None = None
    for step in sorted(first_commits):
        leader = first_commits[step]
        end_s = leader.attempt.voted_s
        before = bisect_left(disturbances, end_s, key=lambda each: each.at_s)
        cause = before - 1 if before else None
        lost_s = disturbances[cause].at_s if cause is not None else None
        waits = _Waits(
            formed_s=min(a.reconfigure_s for a in by_view[step, leader.attempt.epoch]),
            healed_s=max(a.heal_s for a in by_view[step, leader.attempt.epoch]),
            expires_s=None if lost_s is None else lost_s + heartbeat_timeout_s,
            step_time_s=step_time_s,
            absent=last_absence(absent, end_s),
        )
        later = bisect_right(in_order, begin_s, key=_voted_s)
        while later < len(in_order) and _shares_step_and_view(in_order[later], last_commit):
            later += 1  # other members committed the last step a moment after the first
        begun_s = begin_s  # if no attempt ended later
        if later < len(earliest_begin_s):
            begun_s = earliest_begin_s[later]
        stall = Stall(restart=max(0.0, begun_s - begin_s))
        attempts = by_replica[leader.replica, leader.incarnation]
        for attempt in attempts[bisect_right(attempts, begin_s, key=_voted_s) :]:
            if attempt.voted_s > end_s:
                break
            since_s = max(begin_s, attempt.began_s)
            if attempt is leader.attempt:
                stall += _stall_of_committed(attempt, since_s, waits)
            else:
                stall += _stall_of_uncommitted(attempt, since_s, waits.absent)
        found.append(
            Interval(
                step=step,
                begin_s=begin_s,
                end_s=end_s,
                contributors=leader.attempt.contributors,
                stall=_cap_stall(stall, end_s - begin_s),
                cause=cause,
            )
        )
        begin_s, last_commit = end_s, leader.attempt
    return found


def _shares_step_and_view(attempt: Attempt, kept: Attempt | None) -> bool:
    """Return whether `attempt` is at the same step in the same view as `kept`."""
    return kept is not None and (attempt.step, attempt.epoch) == (kept.step, kept.epoch)


def _voted_s(attempt: Attempt) -> float:
    """Return when the attempt ended: its ranks had voted. This is a sort key."""
    return attempt.voted_s


@dataclass(frozen=True, slots=True)
class _Waits:
    """The waits that can have delayed a committed step."""

    formed_s: float
    """How long new rings took. The shortest time that a member reports is the right one: it came
    last, and the others waited for it.
    """
    healed_s: float
    """How long the slowest healing replica took to receive the state."""
    expires_s: float | None
    """The time at which the replica that was lost last counted as dead. None: none was lost."""
    step_time_s: float
    """How long a rank computes in a step."""
    absent: Absence | None
    """The last absence before the step was committed. A paused member stops the others in the
    middle of their collective.
    """


def _stall_of_uncommitted(attempt: Attempt, begin_s: float, absent: Absence | None) -> Stall:
    """Return the stall of an attempt that was not committed, or that had to be repeated. Until a
    member was lost the time counts as repeated work, and after that as detecting the loss.
    """
    if absent is None or absent.replica not in attempt.replicas or absent.until_s <= begin_s:
        return Stall(repeat=attempt.voted_s - begin_s)
    waits_from_s = min(max(begin_s, absent.from_s), attempt.voted_s)
    return Stall(repeat=waits_from_s - begin_s, detect=attempt.voted_s - waits_from_s)


def _stall_of_committed(attempt: Attempt, begin_s: float, waits: _Waits) -> Stall:
    """Return the stall within the attempt that was committed."""
    ready_s = min(attempt.viewed_s, begin_s + waits.step_time_s)
    waited_s = attempt.viewed_s - ready_s  # the ranks had computed, and there was no view yet
    detect_s = 0.0
    if waits.expires_s is not None:
        detect_s = min(waited_s, max(0.0, waits.expires_s - ready_s))
    view_s = waited_s - detect_s
    if waits.absent is not None and waits.absent.delays_attempt(attempt):
        reduces_s = max(attempt.viewed_s, begin_s + waits.step_time_s, waits.absent.from_s)
        detect_s += max(0.0, waits.absent.until_s - reduces_s)
    return Stall(
        detect=detect_s,
        view=view_s,
        reconfigure=waits.formed_s,
        heal=min(waits.healed_s, attempt.heal_s + attempt.reduce_s),
    )


def _cap_stall(stall: Stall, seconds: float) -> Stall:
    """Scale the stall down to at most `seconds`, the length of the interval. Several ranks measured
    its parts, which may therefore overlap.
    """
    if stall.total <= seconds:
        return stall
    share = seconds / stall.total
    return Stall(*(part * share for part in astuple(stall)))


def sum_stalls(stalls: Iterable[Stall]) -> Stall:
    """Return the sum of several stalls."""
    return sum(stalls, Stall())
