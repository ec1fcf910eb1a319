"""Finds the line that keeps a large size from finishing, and the growth of that line."""

from collections.abc import Iterable

from emucoll.harness.results.analysis.curves import Curve, add_up
from emucoll.harness.scaling.profile.causes.baseline import Baseline
from emucoll.harness.scaling.profile.causes.breakdown import Breakdown
from emucoll.harness.scaling.profile.causes.corrections import TOTAL_TOLERANCE, Corrections
from emucoll.harness.scaling.profile.causes.sampled.observation import (
    Observation,
    Stack,
    is_retried,
)
from emucoll.harness.scaling.profile.causes.target import TargetRun
from emucoll.harness.scaling.profile.causes.threshold import ThresholdSearch
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.sim.causes.trail import Line

_RACE_FACTOR = 2
"""A race is looked for at this multiple of the largest traced size."""
_MIN_RACE_SHARE = 0.25


def find_race(baseline: Baseline, search: ThresholdSearch) -> Stack:
    """Return a `compare_set` that often fails once computation takes time, although it does not in
    the traced sizes. The ranks have to compute between reading and writing for that.
    """
    largest = baseline.largest
    already_retried = {call.location for call in largest.program_calls if is_retried(call)}
    sites = [site for site in largest.calls if site.operation == "compare_set"]
    lines = {location_of(site.line): site.line for site in sites}
    candidates = lines.keys() - already_retried
    if not candidates:
        return ()
    observation = search.observe(max(largest.n, min(_RACE_FACTOR * largest.n, search.max_size)))
    for call in observation.calls if observation else ():
        if is_retried(call) and call.location in candidates:
            return (lines[call.location],)
    return ()


def has_stalled_in_race(search: ThresholdSearch, line: Line, target: int) -> bool:
    """Return whether the run of the target was stopped in a race that had taken a good part of its
    time. No fit gives the whole time of a race, but its share only rises as the retries pile up.
    """
    run = search.observations.get(target)
    if run is None or run.busy[-1:] != (line,) or not _is_retried_at(line, [run]):
        return False
    return search.seconds_at(line, run) > _MIN_RACE_SHARE * run.reached_s


def _is_retried_at(line: Line, runs: Iterable[Observation]) -> bool:
    calls = (call for run in runs for call in run.calls)
    return any(is_retried(call) and call.location == location_of(line) for call in calls)


def find_unforeseen_stack(
    breakdown: Breakdown, corrections: Corrections, target_run: TargetRun
) -> Stack:
    """Return the stack of the line that has refuted the projection, or else an empty one. The run
    of the target must have failed or been stopped.
    """
    run, observation = target_run.result, target_run.observation
    if observation is None:
        return ()
    stopped_in = observation.busy  # its innermost line is the last
    # Polls that overload their server have no reliable projection, so they refute nothing.
    overloading = {impact.cause.site.line for impact in breakdown.impacts if impact.saturates}
    if stopped_in and stopped_in[-1] in overloading:
        return ()
    # All ranks together can stop a run at a computation that is cheap in each of them. A known one
    # is judged by its busiest rank instead.
    if stopped_in and corrections.has_sampled_known_line(observation, stopped_in[-1]):
        stopped_in = ()
    # The strongest evidence is that the run needed more of this machine than was predicted.
    if stopped_in and run.outcome == "too-slow" and not run.is_expected:
        return stopped_in
    # Next, the job may have outlasted its projected total before the run ended.
    total = add_up(impact.time for impact in breakdown.impacts)
    if observation.times and observation.reached_s > TOTAL_TOLERANCE * total.high:
        longest = max(observation.times, key=lambda time: time.seconds)
        # The ranks of a job that hangs only wait for their timeout, so that line is not slow.
        is_hang = run.outcome == "failed" and location_of(longest.stack[-1]) == run.location
        return () if is_hang else longest.stack
    # Last, it may have been stopped at a line that only large jobs run, which has no projection.
    lacks_projection = bool(stopped_in) and corrections.begins_late(breakdown, stopped_in[-1])
    return stopped_in if lacks_projection and run.outcome == "too-slow" else ()


def fit_above_threshold(baseline: Baseline, search: ThresholdSearch, line: Line) -> Curve | None:
    """Return the time of a slow line, if the sizes just above the one where it begins show it."""
    # Retries cause further retries, so no fit of smaller sizes would hold.
    if _is_retried_at(line, search.observations.values()):
        return None
    first_size = baseline.first_size_with(line)
    sizes = list(baseline.traces)
    below = max((n for n in sizes if sizes[0] < n < first_size), default=sizes[-1])
    is_threshold_known = first_size == 2 * below or baseline.busy[-1:] == (line,)
    threshold = below if is_threshold_known else search.find_threshold(line, below)
    return None if threshold is None else search.fit(line, threshold)
