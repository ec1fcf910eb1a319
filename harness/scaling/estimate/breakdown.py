"""Decides the time of each line at the target. This module is pure.

A target that has finished answers by itself. Otherwise a line's computation is what a few ranks of
the target have measured, and `waiting` extrapolates all other times. The total is the sum.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec.structs import replace as replace_fields

from emucoll.harness.results.analysis.curves import LINEAR, Amount, Curve, Order, add_up
from emucoll.harness.scaling.estimate.fits import fit_largest, growth_at_end, guess_from_executions
from emucoll.harness.scaling.estimate.needs import rank_seconds
from emucoll.harness.scaling.estimate.recording.calls import COMPUTE, Site
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime, Part
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import (
    CLEAR_S,
    NOTABLE_S,
    BusiestRank,
    Trial,
)
from emucoll.harness.scaling.estimate.waiting import (
    extrapolate_waiting,
    with_allgathers_by_themselves,
)

MAX_SPAN = 10.0
"""A range whose ends differ by more than this factor is no answer."""
TIMING_ERROR = Amount(low=1 / 1.25, value=1.0, high=1.25)
"""How much the time of the same computation varies between two ranks."""
_MIN_SHARE_OF_MANY = 1 / 16
"""The share of the ranks from which on they are many. One rank of each host is twice as much."""


@dataclass(frozen=True)
class Impact:
    """What one cause takes at the target."""

    seen: CauseTime
    """The cause in the largest run that has shown it, which has `n` ranks."""
    n: int
    seconds_by_size: Mapping[int, float]
    growth: Curve
    time: Amount
    """If it is not supported, it is a guess that may rank the cause, but must not be printed."""
    least_s: float = 0.0
    """Its longest time in any run, including those that were stopped."""
    has_stopped_run: bool = False
    may_never_end: bool = False
    """Whether nothing in the finished runs explains why it has stopped a run."""

    @property
    def may_overload(self) -> bool:
        """Whether so many ranks poll at this line that a larger job may overload the server."""
        return self.seen.has_many_pollers

    @property
    def is_open(self) -> bool:
        """Whether the runs give no upper bound for this cause's time at the target."""
        return self.has_stopped_run or self.may_overload

    @property
    def cause(self) -> Cause:
        """The site, and the way in which it takes time."""
        return self.seen.cause

    @property
    def order(self) -> Order:
        """How its time grows."""
        return self.growth.order

    @property
    def chain_site(self) -> Site | None:
        """The call at which each rank waits for its turn; None if the ranks do not take turns."""
        return self.seen.waiting_site if self.seen.is_chain(self.n) else None

    @property
    def is_in_groups(self) -> bool:
        """Whether the ranks take their turns in large groups."""
        return self.seen.ranks < _MIN_SHARE_OF_MANY * self.n


@dataclass(frozen=True)
class Breakdown:
    """The job's total time at the target, and how it divides among the causes."""

    impacts: list[Impact]
    total: Amount
    least_total_s: float = 0.0


def break_down(runs: Sequence[Trial], target: int, surprise: Trial | None = None) -> Breakdown:
    """Return what the runs support. They are in ascending order, and the other trials follow
    them. `surprise` was stopped, although the smaller runs predict that it finishes.
    """
    finished = [run for run in runs if run.is_finished and run.kind in ("small", "sampled")]
    if (largest := finished[-1]).n == target:
        impacts = [_as_observed(time, finished) for time in largest.causes]
        return Breakdown(impacts, Amount.exactly(largest.reached_s))

    formation_s = next((run.reached_s for run in runs if run.kind == "formation"), 0.0)
    runs = with_allgathers_by_themselves([run for run in runs if run.kind != "formation"])
    finished = [run for run in runs if run.is_finished and run.kind != "timing"]
    largest, waiting = finished[-1], extrapolate_waiting(finished, target, formation_s)
    timings = [_complete_part(run) for run in runs if run.kind == "timing"]
    overload = culprit = None
    if surprise is not None:
        overload = _find_overload(surprise, finished)
        culprit = overload or _find_culprit(surprise, timings)
    impacts = []
    for seen, n in _candidates(largest, timings, surprise, culprit):
        seconds = _seconds_by_size(seen.cause, [*finished, *timings])
        if target in seconds:  # a few ranks of the target itself were timed
            growth, time = growth_at_end(seconds), TIMING_ERROR.scaled_to(seconds[target])
        elif seen.cause in waiting and seen is not culprit:
            seen, growth, time = waiting[seen.cause]
        else:
            growth = fit_largest(seconds, target, is_measured=seen.cause.activity == "computation")
            time = growth.estimate(target)
            if (most_s := _most_s(seen.cause, runs, target)) < time.high and seen is not culprit:
                time = Amount(min(time.low, most_s / 2), min(time.value, most_s), most_s)
        least_s = max(_least_s(seen.cause, run) for run in runs)
        impact = Impact(seen, n, seconds, growth, time, least_s)
        if seen is culprit:
            impact = replace(impact, has_stopped_run=True, may_never_end=overload is None)
        is_refuted = least_s > time.high and not math.isclose(least_s, time.high)
        if impact.is_open or is_refuted or not _is_answer(time):
            guess_s = max(least_s, time.value)
            impact = replace(impact, time=Amount(least_s, guess_s, max(guess_s, time.high), False))
        impacts.append(impact)

    least_s = max([largest.reached_s, *(impact.least_s for impact in impacts)])
    return Breakdown(impacts, _total_of(impacts), least_s)


def with_counted_guesses(
    breakdown: Breakdown, executions: Mapping[Line, Mapping[int, int]], target: int
) -> Breakdown:
    """Raise the guesses for computations whose lines were counted in small jobs. A machine that
    changes its speed between two sizes can make a quadratic loop look linear, and so harmless.
    """
    impacts = []
    for impact in breakdown.impacts:
        (line, _), activity = impact.cause
        time = impact.time
        if activity == "computation" and not time.is_supported and executions.get(line):
            guess_s = guess_from_executions(impact.seconds_by_size, executions[line], target)
            time = time._replace(value=max(time.value, guess_s), high=max(time.high, guess_s))
        impacts.append(replace(impact, time=time))
    if impacts == breakdown.impacts:  # a target that has finished keeps its exact total
        return breakdown
    return replace(breakdown, impacts=impacts, total=_total_of(impacts))


def _total_of(impacts: Sequence[Impact]) -> Amount:
    total = add_up(impact.time for impact in impacts)
    is_answer = _is_answer(total) and not any(impact.is_open for impact in impacts)
    return total._replace(is_supported=is_answer)


def _as_observed(time: CauseTime, runs: Sequence[Trial]) -> Impact:
    n = runs[-1].n
    seconds = _seconds_by_size(time.cause, runs) | {n: time.seconds}
    return Impact(time, n, seconds, growth_at_end(seconds), Amount.exactly(time.seconds))


def _candidates(
    largest: Trial,
    timings: Sequence[Trial],
    surprise: Trial | None,
    culprit: CauseTime | None,
) -> Iterable[tuple[CauseTime, int]]:
    """Return each cause as the largest run that has it shows it, with the size of that run. A
    computation counts even if the job has not had to wait for it yet.
    """
    notable = (each for each in largest.busiest_ranks if each.all_ranks_s > NOTABLE_S)
    found = {time.cause: (time, largest.n) for time in map(_as_cause, notable)}
    found |= {time.cause: (time, largest.n) for time in largest.causes}
    for run in timings:
        parallel = (each for each in run.busiest_ranks if not largest.is_serial(each.stack[-1]))
        found |= {time.cause: (time, run.n) for time in map(_as_cause, parallel)}
    if surprise is not None and culprit is not None:
        found[culprit.cause] = culprit, largest.n if culprit in largest.causes else surprise.n
    return found.values()


def _is_answer(estimate: Amount) -> bool:
    return estimate.is_supported and estimate.high <= MAX_SPAN * estimate.low


def _complete_part(timing: Trial) -> Trial:
    """Return a timing without the lines at which its ranks may have had more to do."""
    complete = [
        each for each in timing.busiest_ranks if each.is_complete and each.seconds > NOTABLE_S
    ]
    return replace_fields(timing, busiest_ranks=complete)


def _as_cause(computed: BusiestRank) -> CauseTime:
    *callers, line = computed.stack
    parts = [Part(tuple(callers), "computation", computed.seconds)]
    only_rank = computed.rank if computed.is_alone else None
    return CauseTime(Cause(Site(line, COMPUTE), "computation"), parts, only_rank=only_rank)


def _seconds_by_size(cause: Cause, runs: Sequence[Trial]) -> dict[int, float]:
    """Return the time of a cause in the runs that can show it. Where ranks compute at the same
    time, that is the time of the busiest, whether or not the job has waited for it.
    """
    jobs = [run for run in runs if run.kind != "timing"]
    if cause.activity != "computation":
        return {run.n: run.seconds_of(cause) for run in jobs}
    line = cause.site.line
    computations = [each for run in jobs if (each := run.computation_at(line)) is not None]
    if computations and computations[-1].is_shared_import:  # it cannot depend on the job's size
        return dict.fromkeys((run.n for run in jobs), max(each.seconds for each in computations))
    if jobs[-1].is_serial(line):
        # Other costs hide a short chain. The work of all ranks then shows how long it is.
        work_s = {run.n: each.all_ranks_s for run in jobs if (each := run.computation_at(line))}
        path_s = {run.n: run.seconds_of(cause) for run in jobs}
        share = path_s[jobs[-1].n] / work_s[jobs[-1].n]
        return {n: path_s[n] if path_s[n] > CLEAR_S else share * work_s[n] for n in work_s}
    return rank_seconds(runs, line)


def _most_s(cause: Cause, runs: Sequence[Trial], target: int) -> float:
    """Return a bound for a line that ranks of the target have passed with hardly any samples,
    as the end of that line or of a later one in its function shows.
    """
    line, last = cause.site.line, runs[-1]
    if cause.activity != "computation" or (last.kind, last.n) != ("timing", target):
        return math.inf
    if any(run.is_serial(line) for run in runs):
        return math.inf
    brief = last.computation_at(line)
    for timed in (each.stack[-1] for each in last.busiest_ranks if each.is_complete):
        if (timed.file, timed.function) == (line.file, line.function) and timed >= line:
            return NOTABLE_S + (0.0 if brief is None else brief.seconds)
    return math.inf


def _least_s(cause: Cause, run: Trial) -> float:
    """Return what a run proves of a cause. The path of a failed one may only lead to a timeout."""
    computed = run.computation_at(cause.site.line) if cause.activity == "computation" else None
    rank_s = computed.seconds if computed is not None and computed.seconds > CLEAR_S else 0.0
    on_path_s = 0.0 if run.ending == "failed" else run.seconds_of(cause)
    return max(rank_s, on_path_s if on_path_s > CLEAR_S or cause.activity != "computation" else 0.0)


def _find_overload(run: Trial, finished: Sequence[Trial]) -> CauseTime | None:
    """Return the polls or the race of the function in which a run was stopped, if the finished runs
    show that they take ever more of their server's time.
    """
    functions = {(line.file, line.function) for line in run.busy[-1:]}
    for time in finished[-1].causes:
        line, activity = time.cause.site.line, time.cause.activity
        is_here = (line.file, line.function) in functions and activity == "traffic"
        if is_here and (time.has_many_pollers or time.cause.site.operation == "compare_set"):
            growth = growth_at_end(_seconds_by_size(time.cause, finished))
            if growth.order > LINEAR:
                return time
    return None


def _find_culprit(run: Trial, timings: Sequence[Trial]) -> CauseTime | None:
    """Return the cause that has kept a run from finishing. Return None if the run was merely slow
    at a line that a timing has seen end.
    """
    longest_cause = run.causes[0] if run.causes else None
    if not run.busy:  # no sample shows where the simulation was
        return longest_cause
    line = run.busy[-1]
    if any(timing.n >= run.n and timing.computation_at(line) for timing in timings):
        return None

    has_mostly_computed = 2 * run.executed_s > run.running_s
    if has_mostly_computed and (computed := run.computation_at(line)):
        return _as_cause(computed)
    if cause_at_line := next((time for time in run.causes if time.cause.site.line == line), None):
        return cause_at_line
    if run.calls and longest_cause:  # the simulation was busy with the calls of a program
        return longest_cause
    # The path never came to the line, so it is blamed without a time of its own.
    return _as_cause(BusiestRank(run.busy, rank=0, seconds=0.0, is_alone=False))
