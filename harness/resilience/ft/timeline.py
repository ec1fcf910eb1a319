"""Reconstruct what each replica of a job did over time, in few enough periods to draw. Pure.

A replica reports each attempt at a step when it is over. What it did in between follows from the
report: it computed, waited for a view, connected rings, healed or waited for a member that did, and
reduced.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from emucoll.harness.resilience.ft.exchanges import (
    Absence,
    Computation,
    computations_by_process,
    exchanges_by_view,
    find_absences,
    last_absence,
)
from emucoll.harness.resilience.ft.schema import Activity, ActivityPeriod, ReplicaTimeline, Timeline
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.resilience.ft.time_accounting import first_begin_s
from emucoll.harness.resilience.ft.tracker import History, IssuedView

MAX_REPLICAS_SHOWN, MAX_PERIODS = 24, 1500
"""The largest number of replicas in a timeline, and of periods of all of them together."""
_WIDTH_PIXELS = 2000
"""The assumed width of the timeline in pixels. Periods narrower than a pixel are merged."""
_DECIMALS = 6
"""The number of decimals of a time in seconds: microseconds."""


@dataclass(slots=True)
class Period:
    """A period in the life of one replica, to which later ones can be added."""

    until_s: float
    seconds: dict[Activity, float]
    """The total time of each activity in the period."""
    first_step: int | None
    last_step: int | None

    @property
    def activity(self) -> Activity:
        """The longest activity in the period."""
        return max(self.seconds, key=self.seconds.__getitem__)

    @property
    def length_s(self) -> float:
        """The length of the period in seconds."""
        return sum(self.seconds.values())

    def absorb(self, later: Period) -> None:
        """Add the period that follows to this one. A period in which no step was worked on has None
        as its first and last step.
        """
        self.until_s = later.until_s
        for activity, seconds in later.seconds.items():
            self.seconds[activity] = self.seconds.get(activity, 0.0) + seconds
        if later.last_step is not None:
            self.last_step = later.last_step
            if self.first_step is None:
                self.first_step = later.first_step


@dataclass(slots=True)
class Lane:
    """The activities of one replica, recorded without gaps from the start of the job."""

    recorded_until_s: float
    """The time up to which activities are recorded."""
    absences: list[Absence]
    """The absences of the replica that are not recorded yet, in order of time."""
    periods: list[Period] = field(default_factory=list)
    """The periods recorded so far."""

    def record(self, activity: Activity, until_s: float, step: int | None = None) -> None:
        """Extend the lane to `until_s` with this activity. An absence of the replica that begins
        before then is recorded as `lost`, in full, even if it lasts beyond `until_s`.
        """
        while self.absences and self.absences[0].from_s < until_s:
            absence = self.absences.pop(0)
            self._add(activity, absence.from_s, step)
            self._add("lost", absence.until_s, step=None)
        self._add(activity, until_s, step)

    def _add(self, activity: Activity, until_s: float, step: int | None) -> None:
        """Record one activity until `until_s`, if that is later than the time already recorded."""
        if until_s <= self.recorded_until_s:
            return
        seconds = {activity: until_s - self.recorded_until_s}
        period = Period(until_s, seconds, first_step=step, last_step=step)
        # Continue the last period if it is of the same activity.
        if self.periods and activity in self.periods[-1].seconds:
            self.periods[-1].absorb(period)
        else:
            self.periods.append(period)
        self.recorded_until_s = until_s


def job_begin_s(history: History) -> float | None:
    """Return when the job's first step began. If no attempt was reported, return when the first
    view was issued or the first replica lost; None if neither happened.
    """
    if history.attempts:
        return first_begin_s(history.attempts, history.disturbances)
    return min(_event_times_s(history), default=None)


def build_timeline(spec: FtSpec, history: History) -> Timeline | None:
    """Return what each replica did over time; None for a job that ended before anything happened in
    it.
    """
    began_s, end_s = job_begin_s(history), _job_end_s(history)
    if began_s is None or end_s <= began_s:
        return None
    builder = _LaneBuilder(spec, history, end_s)
    # A lane is one replica's row of the timeline.
    lanes = {replica: builder.build_lane(replica, began_s) for replica in builder.replicas}
    seconds = {replica: _seconds_by_activity(lane.periods) for replica, lane in lanes.items()}
    shown = _replicas_to_show(seconds)
    # The lanes that are shown share one budget of periods. Each lane's are merged in place to fit,
    # after the exact totals were taken above.
    max_periods = MAX_PERIODS // len(shown)
    merged_below_s = max(_coarsen_periods(lanes[replica].periods, max_periods) for replica in shown)
    return Timeline(
        until_s=round(end_s - began_s, _DECIMALS),
        merged_below_s=round(merged_below_s, _DECIMALS),
        seconds=_rounded(sum(seconds.values(), Counter())),
        left_out=len(lanes) - len(shown),
        replicas=[
            ReplicaTimeline(
                replica=replica,
                seconds=_rounded(seconds[replica]),
                stretches=list(_to_activity_periods(lanes[replica].periods, began_s)),
            )
            for replica in shown
        ],
    )


def _job_end_s(history: History) -> float:
    """Return when the job ended or, if that was not recorded, the time of the last thing that
    happened in it.
    """
    if history.ended_s is not None:
        return history.ended_s
    votes_s = [report.attempt.voted_s for report in history.attempts]
    return max([*votes_s, *_event_times_s(history)], default=0.0)


def _event_times_s(history: History) -> list[float]:
    """Return the times at which views were issued, and replicas were lost or returned."""
    return [view.at_s for view in history.views] + [event.at_s for event in history.disturbances]


class _LaneBuilder:
    """Reconstructs the activities of each replica from a job's history."""

    def __init__(self, spec: FtSpec, history: History, end_s: float) -> None:
        """Index the history. `end_s` is the time at which the job ended."""
        self._spec = spec
        self._end_s = end_s
        self._views: Sequence[IssuedView] = history.views
        self._absences = find_absences(history.disturbances)
        computations = computations_by_process(history.attempts)
        self._exchanges = exchanges_by_view(computations, self._absences, spec.step_time_s)
        self._computations_by_replica: dict[int, list[list[Computation]]] = defaultdict(list)
        """For each replica, one list of computations for each of its incarnations, in order."""
        for (replica, _), process_computations in sorted(computations.items()):
            self._computations_by_replica[replica].append(process_computations)
        self.replicas = sorted({*range(spec.replicas), *self._computations_by_replica})
        """All regular replicas, and the spares that have reported anything."""

    def build_lane(self, replica: int, began_s: float) -> Lane:
        """Return what one replica did from `began_s` until the job ended, or until the replica
        completed training.
        """
        absences = [
            replace(absence, until_s=min(absence.until_s, self._end_s))
            for absence in self._absences
            if absence.replica == replica
        ]
        lane = Lane(began_s, absences)
        has_completed = False
        for computations in self._computations_by_replica[replica]:  # once for each incarnation
            lane.record("start", computations[0].first.began_s)
            for computation in computations:
                self._record_step(lane, computation)
            last = computations[-1].last
            has_completed = last.committed and last.step == self._spec.steps - 1
            # An incarnation that did not complete went on to a step that it never reported, unless
            # it was lost during its last attempt. In that case the lane reaches beyond the vote.
            if not has_completed and lane.recorded_until_s <= last.voted_s:
                self._record_unfinished_step(lane, (replica, computations[-1].incarnation))
        if not has_completed:
            # Any time left is an absence, or a new process that has not reported yet.
            lane.record("start", self._end_s)
        return lane

    def _record_step(self, lane: Lane, computation: Computation) -> None:
        """Record one computation and all attempts to reduce and commit its gradients.

        Each `lane.record` extends the lane up to the given time, and does nothing if the lane has
        reached that time already. So the activities below are listed in the order of a step, and
        those that did not occur drop out.
        """
        last, exchange = computation.last, self._exchanges[computation.view]
        # Gradients are in vain if the step is not committed, or the replica has yet to heal.
        work: Activity = "train" if last.committed and not last.heals else "repeat"
        computed_s = min(computation.first.began_s + self._spec.step_time_s, last.voted_s)
        lane.record(work, computed_s, last.step)
        for failed_attempt in computation.attempts[:-1]:
            self._record_view_wait(lane, failed_attempt.voted_s)
        self._record_view_wait(lane, last.viewed_s)
        ready_s = lane.recorded_until_s
        lane.record("reconfigure", min(ready_s + exchange.reconfigure_s, last.voted_s))
        # What this replica took longer than the fastest member is a wait for the others.
        lane.record("wait", min(ready_s + last.reconfigure_s, last.voted_s))
        if last.heals:
            lane.record("heal", min(lane.recorded_until_s + last.heal_s, last.voted_s), last.step)
        if last.committed:
            # Until the AllReduce began it waited for an absent member, or else for a slow one.
            waiting: Activity = "detect" if exchange.is_disturbed else "wait"
            lane.record(waiting, min(exchange.reduce_from_s, last.voted_s))
        # The AllReduce and the vote are work, except while they waited for a lost member.
        absence = last_absence(self._absences, last.voted_s)
        if absence is not None and absence.delays_attempt(last):
            lane.record(work, absence.from_s, last.step)
            lane.record("detect", min(absence.until_s, last.voted_s))
        lane.record(work, last.voted_s, last.step)

    def _record_view_wait(self, lane: Lane, until_s: float) -> None:
        """Record a wait for a view until `until_s`. If a replica is lost meanwhile, the wait counts
        as detecting the loss until the replica's heartbeats have timed out.

        `lane.record` ignores times that the lane has passed, so an old absence changes nothing.
        """
        absence = last_absence(self._absences, until_s)
        if absence is not None:
            lane.record("view", absence.from_s)
            lane.record("detect", min(absence.from_s + self._spec.heartbeat_timeout_s, until_s))
        lane.record("view", until_s)

    def _record_unfinished_step(self, lane: Lane, process: tuple[int, int]) -> None:
        """Record the step in which a replica was lost or the job ended, of which there is no
        report.

        The replica's ranks computed. After that the replica waited for a view or, if it had got
        one, perhaps for a member.
        """
        since_s = lane.recorded_until_s
        # The step lasted until the replica's next absence, or until the job's end.
        end_s = lane.absences[0].from_s if lane.absences else self._end_s
        # Its work is `repeat` rather than `train`, since the step was never committed.
        lane.record("repeat", min(since_s + self._spec.step_time_s, end_s))
        later_views = self._views[bisect_right(self._views, since_s, key=lambda view: view.at_s) :]
        joined = [view for view in later_views if view.at_s < end_s and process in view.members]
        if not joined:
            self._record_view_wait(lane, end_s)
            return
        # It had a view. If another member of that view was lost, it waited for that member.
        absence = last_absence(self._absences, end_s)
        if absence is not None and absence.replica in joined[-1].replicas:
            lane.record("repeat", absence.from_s)
            lane.record("detect", min(absence.until_s, end_s))
        lane.record("repeat", end_s)


# -- merging periods


def _coarsen_periods(periods: list[Period], max_periods: int) -> float:
    """Merge periods in place that are too short to be seen, and then longer ones until at most
    `max_periods` are left. Return the length below which periods were merged.
    """
    short_s = sum(period.length_s for period in periods) / _WIDTH_PIXELS  # one pixel
    periods[:] = _merge_short_periods(periods, short_s)
    while len(periods) > max_periods:
        short_s *= 2
        periods[:] = _merge_short_periods(periods, short_s)
    return short_s


def _merge_short_periods(periods: Iterable[Period], short_s: float) -> list[Period]:
    """Merge each period shorter than `short_s` with the next one, and then neighbours with the same
    activity.
    """
    long_periods = _merge_while(periods, lambda before, _: before.length_s < short_s)
    return _merge_while(long_periods, lambda before, after: before.activity == after.activity)


def _merge_while(
    periods: Iterable[Period], belong_together: Callable[[Period, Period], bool]
) -> list[Period]:
    """Merge each period with the next one as long as `belong_together` returns True for the two."""
    merged: list[Period] = []
    for period in periods:
        if merged and belong_together(merged[-1], period):
            merged[-1].absorb(period)
        else:
            merged.append(period)
    return merged


# -- the form of the result


def _seconds_by_activity(periods: Iterable[Period]) -> Counter[Activity]:
    """Return the total time of each activity."""
    seconds: Counter[Activity] = Counter()
    for period in periods:
        seconds.update(period.seconds)
    return seconds


def _replicas_to_show(seconds: Mapping[int, Counter[Activity]]) -> list[int]:
    """Choose the replicas to show: those that were lost, then those that trained least, and for
    comparison the one that trained most.
    """
    # False sorts first, so replicas with any lost time lead.
    by_interest = sorted(
        seconds, key=lambda replica: (seconds[replica]["lost"] == 0, seconds[replica]["train"])
    )
    return sorted({*by_interest[: MAX_REPLICAS_SHOWN - 1], by_interest[-1]})


def _rounded(seconds: Counter[Activity]) -> dict[Activity, float]:
    """Return the times rounded to microseconds, the longest first."""
    return {activity: round(total_s, _DECIMALS) for activity, total_s in seconds.most_common()}


def _to_activity_periods(periods: Iterable[Period], began_s: float) -> Iterator[ActivityPeriod]:
    """Convert periods to the form of the result, with times from the start of the first step."""
    from_s = 0.0
    for period in periods:
        until_s = round(period.until_s - began_s, _DECIMALS)
        yield ActivityPeriod(
            what=period.activity,
            from_s=from_s,
            until_s=until_s,
            first_step=period.first_step,
            last_step=period.last_step,
        )
        from_s = until_s
