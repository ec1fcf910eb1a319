"""Decides the time of each line at the target. This module is pure.

| Precedence | Evidence | What it gives |
|---|---|---|
| 1 | the finished run of the target | the total, and the time of each line |
| 2 | the largest runs that have finished | a fit for each line at which they refute the model |
| 3 | the model from the small, traced jobs | all other times, and who waits for whom |

Samples divide the waiting among the lines less well than the model does. So the model's shares are
kept for as long as its sum is right. An unfinished run only gives lower bounds.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from emucoll.harness.results.analysis.curves import (
    LINEAR,
    Curve,
    Estimate,
    Exponent,
    Order,
    add_up,
    as_guess,
    exponent_between,
    term,
)
from emucoll.harness.results.analysis.growth import CPU_TIME, Noise, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.measure.line_times import (
    SURPRISING_SHARE,
    Activity,
    LineTime,
    RunTimes,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import CLEAR_S
from emucoll.harness.scaling.profile.causes.measure.traced_run import SLEEP
from emucoll.harness.scaling.profile.causes.model.blame import Blame, cause_of
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Impact
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.sim.causes.trail import Cost, Kind, Line, Site

_TOTAL_TOLERANCE = 1.15
"""The factor within which the model's waiting at the target counts as right."""
_WAITING_TOLERANCE, _COMPUTATION_TOLERANCE = 1.5, 4.0
"""The same for one line. A computation is slower in a large job, whose data leaves the caches."""
_MIN_RACE_SHARE = 0.25
_WAITING_NOISE = Noise(systematic=0.02, unrepeated=0.0, drift=0.05, min_sizes=MIN_POINTS)
_MAX_STEADY_EXPONENT, _SPREAD = 0.25, 1.3
"""The growth up to which the time of a request counts as steady, and the error that remains."""


def decide(
    model: Breakdown,
    runs: Sequence[RunTimes],
    target: int,
    entry: Line,
    has_unseen_code: bool = False,
) -> Breakdown:
    """Return the breakdown that the runs leave of the model's. `entry` defines the user's code,
    which may have a branch that no run has taken, or groups of which no run has had several.
    """
    if model.at_target is not None:  # a traced run has the critical path, which samples lack
        return model
    runs = sorted(runs, key=lambda run: run.n)
    finished = [_with_unsampled(run, model.impacts, entry) for run in runs if run.is_finished]
    if finished and finished[-1].n == target:
        impacts, is_confirmed = _from_target(model.impacts, finished)
        decided = replace(model, total_s=finished[-1].total_s, is_sampled=True)
    else:
        impacts = _from_largest_runs(model, finished, target)
        largest = max((*model.blames, *(run.n for run in finished)), default=target)
        impacts = [_with_distance(impact, largest, target, has_unseen_code) for impact in impacts]
        for run in runs:
            impacts = _with_lower_bounds(impacts, run, target)
        is_confirmed = not any(impact.is_refuted for impact in impacts)
        decided = replace(model, total_s=sum(impact.seconds for impact in impacts))
    impacts = [_with_samples(impact, finished) for impact in impacts]
    return replace(decided, impacts=impacts, is_confirmed=is_confirmed)


def _with_unsampled(run: RunTimes, model: Sequence[Impact], entry: Line) -> RunTimes:
    """A large AllGather is computed without running the user's lines, so it has no samples. Give
    its time to the top projected wait, or else to the line that defines the code.
    """
    waits = (impact for impact in model if not impact.is_computation)
    top_wait = max(waits, key=lambda wait: wait.weight, default=None)
    key = Activity(entry if top_wait is None else top_wait.line, is_computation=False)
    time = run.lines.get(key, LineTime(stack=(key.line,), operation="wait"))
    unsampled_s = max(0.0, run.total_s - _sum_s(run.lines.values()))
    return replace(run, lines={**run.lines, key: replace(time, seconds=time.seconds + unsampled_s)})


# -- the finished target


def _from_target(model: Sequence[Impact], runs: Sequence[RunTimes]) -> tuple[list[Impact], bool]:
    """Return the lines of the last run, and whether the model has predicted its waiting."""
    run = runs[-1]
    computations = {key: time for key, time in run.lines.items() if key.is_computation}
    waits = {key: time for key, time in run.lines.items() if not key.is_computation}
    waiting_s = run.total_s - _sum_s(computations.values())
    projected = [impact for impact in model if not impact.is_computation]
    projected_s = sum(wait.seconds for wait in projected)
    # Code that no small size has run is in no projection, so leave it out of the comparison.
    new_waits = {key: time for key, time in waits.items() if time.is_new}
    new_s = _sum_s(new_waits.values())
    is_confirmed = (
        abs(waiting_s - new_s - projected_s) < MIN_FINDING_SHARE * run.total_s
        or _agree(waiting_s - new_s, projected_s, _TOTAL_TOLERANCE)
        # Ranks that compute while others wait take samples from the waiting, but do not shorten it.
        or _agree(run.total_s - new_s, projected_s, _TOTAL_TOLERANCE)
    )
    kept = []
    if is_confirmed and projected_s:
        factor = (waiting_s - new_s) / projected_s
        kept = [_with_time(wait, Estimate.exactly(factor * wait.seconds)) for wait in projected]
        waits = new_waits
    sampled = [
        _as_observed(_largest_at(model, key), key, runs)
        for key, time in (waits | computations).items()
        if time.seconds > MIN_FINDING_SHARE * run.total_s / 10
    ]
    return [*kept, *sampled], is_confirmed


def _as_observed(predicted: Impact | None, key: Activity, runs: Sequence[RunTimes]) -> Impact:
    """Return a line with its time in the last run, and the model's growth if that was right."""
    run = runs[-1]
    time = run.lines[key]
    seconds = Estimate.exactly(time.seconds)
    fitted = _last_growth(key, runs)
    if predicted is not None and _agree(predicted.seconds, time.seconds, _tolerance(key)):
        return replace(_with_time(predicted, seconds), growth=fitted or predicted.growth)
    growth = fitted or as_guess(term(time.seconds / run.n, LINEAR))
    # A line that is faster than predicted needs no explanation, and nor does a small excess.
    if predicted is not None and time.seconds < predicted.seconds + SURPRISING_SHARE * run.total_s:
        return _with_growth(predicted, seconds, growth)
    return _unforeseen(key, time, seconds, growth)


def _last_growth(key: Activity, runs: Sequence[RunTimes]) -> Curve | None:
    """Return how a computation has grown from the run before the last. No formula fits more sizes,
    since its time jumps where its data leaves a cache.
    """
    times_s = [(run.n, run.lines[key].rank_s) for run in runs[-2:] if key in run.lines]
    if len(times_s) < 2 or not all(seconds for _, seconds in times_s):
        return None
    (smaller, smaller_s), (n, seconds) = times_s
    order = Order(max(0.0, round(exponent_between(smaller, smaller_s, n, seconds), 1)))
    return term(seconds / order.at(n), order, spread=_COMPUTATION_TOLERANCE)


# -- the largest runs


def _from_largest_runs(model: Breakdown, runs: Sequence[RunTimes], target: int) -> list[Impact]:
    """Return the model's lines, with a fit of the runs in place of each that they refute."""
    if not runs:
        return list(model.impacts)
    refuted = _refuted_by(runs[-1], model, target)
    impacts = [_with_fit_if_guessed(impact, runs, target) for impact in model.impacts]
    if any(not key.is_computation for key in refuted):
        impacts = [_with_whole_load(impact, target) for impact in impacts]
    for key in refuted:
        predicted = _largest_at(impacts, key)
        impacts = [impact for impact in impacts if _activity_of(impact) != key]
        if (time := runs[-1].lines.get(key)) is None:
            continue
        growth = _fit_line(key, runs, target)
        if predicted is not None and time.least_s < _predicted_s(predicted, runs[-1].n, target):
            growth = growth or _slower_than_predicted(predicted, key, runs, target)
        if growth is None:
            impacts.append(_lower_bound(key, time, time.least_s))
        elif predicted is not None and predicted.seconds >= growth.at(target):
            impacts.append(_with_growth(predicted, growth.estimate(target), growth))
        else:
            impacts.append(_unforeseen(key, time, growth.estimate(target), growth))
    return impacts


def _with_fit_if_guessed(impact: Impact, runs: Sequence[RunTimes], target: int) -> Impact:
    if impact.time.is_supported or impact.saturates:
        return impact
    growth = _fit_line(_activity_of(impact), runs, target)
    if growth is None or not _agree(growth.at(target), impact.seconds, _WAITING_TOLERANCE):
        return impact
    return replace(_with_time(impact, growth.estimate(target)), growth=growth)


def _with_whole_load(impact: Impact, target: int) -> Impact:
    """Return the store's work without what the model has hidden behind a refuted wait."""
    if not _is_of_store(impact):
        return impact
    return _with_time(impact, impact.time.scaled_to(max(impact.seconds, impact.growth.at(target))))


def _predicted_s(impact: Impact, n: int, target: int) -> float:
    at_target = impact.growth.at(target)
    return impact.seconds * impact.growth.at(n) / at_target if at_target else 0.0


def _slower_than_predicted(
    predicted: Impact, key: Activity, runs: Sequence[RunTimes], target: int
) -> Curve | None:
    """Return the time of a line whose growth has slowed, as it does when its groups are full. It
    goes on as between the last two runs, and lies between the last of them and the model.
    """
    times_s = [(run.n, run.lines[key].least_s) for run in runs[-2:] if key in run.lines]
    if len(times_s) < 2 or not all(seconds for _, seconds in times_s):
        return None
    (smaller, smaller_s), (largest, last_s) = times_s
    slope = round(exponent_between(smaller, smaller_s, largest, last_s), 1)
    order = Order(min(max(0.0, slope), predicted.order.power))

    def estimate(n: float) -> Estimate:
        value = last_s * order.at(n) / order.at(largest)
        most_s = _predicted_s(predicted, int(n), target)
        return Estimate(min(last_s, value), value, max(most_s, value))

    return Curve(estimate, order, Exponent(order.power, 0.0, predicted.order.power))


def _refuted_by(run: RunTimes, model: Breakdown, target: int) -> list[Activity]:
    """Return the activities whose time in a finished run is far from the model's for that size."""
    largest_traced = max(model.blames, default=0)
    # Polls that overload their server at the target need not do so at any size that has finished.
    if run.n <= largest_traced or any(impact.saturates for impact in model.impacts):
        return []
    predicted_s: dict[Activity, float] = defaultdict(float)
    for impact in model.impacts:
        predicted_s[_activity_of(impact)] += _predicted_s(impact, run.n, target)
    # A cost that is hidden at the target may show at this size, as it does in the traced jobs.
    for cause, blame in model.blames.get(largest_traced, {}).items():
        key = Activity(cause.site.line, is_computation=False)
        predicted_s[key] = max(predicted_s[key], blame.seconds)
    computing_s = _sum_s(time for key, time in run.lines.items() if key.is_computation)
    predicted_waiting_s = sum(s for key, s in predicted_s.items() if not key.is_computation)
    is_total_right = _agree(run.total_s, sum(predicted_s.values()), _WAITING_TOLERANCE)
    is_waiting_right = _agree(run.total_s - computing_s, predicted_waiting_s, _WAITING_TOLERANCE)
    refuted = []
    for key in sorted({*predicted_s, *run.lines}):
        time = run.lines.get(key, LineTime(stack=(key.line,)))
        if key.is_computation:
            # Ranks that compute while others wait take samples, although the job is no slower.
            seen_s = time.rank_s if is_total_right else time.least_s
            difference_s = seen_s - predicted_s[key] if seen_s > CLEAR_S else 0.0
            if not is_total_right and seen_s > CLEAR_S:  # counting a line can also slow it down
                difference_s = abs(difference_s)
        elif time.requests and not time.seconds:  # a `set` does not wait, but delays a later call
            continue
        elif time.is_new or not (is_total_right or is_waiting_right):
            seen_s, difference_s = time.seconds, time.seconds - predicted_s[key]
            # A line that differs in the other direction than the sum has only exchanged samples.
            if not time.is_new and run.total_s - computing_s < predicted_waiting_s:
                difference_s = -difference_s
        else:
            continue
        is_notable = difference_s > SURPRISING_SHARE * run.total_s
        if is_notable and not _agree(seen_s, predicted_s[key], _tolerance(key)):
            refuted.append(key)
    return refuted


def _fit_line(key: Activity, runs: Sequence[RunTimes], target: int) -> Curve | None:
    """Return the time of an activity, if the last runs that have it support a figure. Earlier
    ones are left out, since the code may behave differently once its groups are full.
    """
    having = [run for run in runs if key in run.lines and run.lines[key].least_s]
    times = {run.n: run.lines[key] for run in having[-MIN_POINTS:]}
    # Retries cause further retries, so no fit of smaller sizes would hold.
    if len(times) < MIN_POINTS or any(time.is_retried for time in times.values()):
        return None
    seconds = {n: time.least_s for n, time in times.items()}
    growth = fit_growth(seconds, CPU_TIME if key.is_computation else _WAITING_NOISE, target)
    if all(time.requests and time.seconds for time in times.values()):
        *_, smaller, larger = times
        request_s = {n: time.seconds / time.requests for n, time in times.items()}
        exponent = exponent_between(smaller, request_s[smaller], larger, request_s[larger])
        if exponent < -_MAX_STEADY_EXPONENT:  # they get cheaper until the store is saturated
            return None
        if exponent < _MAX_STEADY_EXPONENT:  # steady, so fit the count, which has no noise
            count = fit_growth({n: time.requests for n, time in times.items()}, None, target)
            growth = count.times(term(request_s[larger], spread=_SPREAD))
    return growth if growth.estimate(target).is_supported else None


def _with_distance(impact: Impact, largest: int, target: int, has_unseen_code: bool) -> Impact:
    """Widen the range of a time that is extrapolated from `largest` ranks, since the code may work
    in larger groups than that. A cost within a group loses a power of n once that is full, although
    the store still has to serve every rank. A cost between groups gains one, so the range
    covers that as well if such code is known to be missing from the runs.
    """
    reach = target / max(largest, impact.timed_size)
    time = impact.time.with_slower_growth(
        min(1.0, impact.order.power - _is_of_store(impact)), reach
    )
    if has_unseen_code:
        time = time._replace(high=max(time.high, time.value * reach))
    return replace(impact, time=time)


# -- lower bounds


def _with_lower_bounds(impacts: Sequence[Impact], run: RunTimes, target: int) -> list[Impact]:
    """Return the lines with the least times that a run below the finished target has shown."""
    total = add_up(impact.time for impact in impacts)
    refuting = _refuting_activity(impacts, run, total)
    impacts = list(impacts)
    for key, time in run.lines.items():
        predicted = _largest_at(impacts, key)
        is_computed = time.rank_s > max(CLEAR_S, MIN_FINDING_SHARE * total.value)
        is_within_range = predicted is not None and time.rank_s <= predicted.time.high
        # A computation that takes little of the time may rightly be hidden behind a longer cost.
        is_large = time.rank_s > SURPRISING_SHARE * total.value
        if (
            key == refuting
            or time.is_new_race
            or (is_computed and is_large and not is_within_range)
        ):
            least_s = max(time.least_s, predicted.at_least_s if predicted else 0.0)
            bounded = _lower_bound(key, time, least_s, predicted.time.low if predicted else 0.0)
            # The share of a race only rises as its retries pile up, so it needs no figure to lead.
            is_stuck = run.n == target and key == run.busy and time.is_retried
            bounded.has_stalled_target = is_stuck and time.seconds > _MIN_RACE_SHARE * run.total_s
        elif is_computed and predicted is not None:
            low, value, high = (max(seconds, time.rank_s) for seconds in predicted.time[:3])
            bounded = _with_time(predicted, Estimate(low, value, high, predicted.time.is_supported))
        else:
            continue
        impacts = [bounded, *(impact for impact in impacts if impact is not predicted)]
    return impacts


def _refuting_activity(
    impacts: Sequence[Impact], run: RunTimes, total: Estimate
) -> Activity | None:
    """Return the activity that has kept a run from going as the projection says, if any."""
    if run.is_finished:
        return None
    predicted = run.busy and _largest_at(impacts, run.busy)
    if predicted is not None and predicted.saturates:  # such polls have no figure to refute
        return None
    if run.busy is not None and run.failed_at is None:
        busy = run.lines[run.busy]
        # All ranks together can stop a run at a computation that is cheap in each of them. A known
        # one is judged by its busiest rank instead.
        is_judged = bool(busy.rank_s) and not busy.is_new
        is_fitted = (
            predicted is not None and predicted.is_unforeseen and predicted.time.is_supported
        )
        if (busy.is_new or not run.is_expected) and not (is_judged or is_fitted):
            return run.busy
    if not run.lines or run.total_s <= _TOTAL_TOLERANCE * total.high:
        return None
    longest = max(run.lines, key=lambda key: run.lines[key].seconds)
    # The ranks of a job that hangs only wait for their timeout, so that line is not slow.
    return None if location_of(longest.line) == run.failed_at else longest


# -- impacts


def _activity_of(impact: Impact) -> Activity:
    return Activity(impact.loop or impact.line, impact.is_computation)


def _is_of_store(impact: Impact) -> bool:
    return impact.blame.main_cost.kind.startswith("store")


def _largest_at(impacts: Iterable[Impact], key: Activity) -> Impact | None:
    here = (impact for impact in impacts if _activity_of(impact) == key)
    return max(here, key=lambda impact: impact.seconds, default=None)


def _sum_s(times: Iterable[LineTime]) -> float:
    return sum(time.seconds for time in times)


def _agree(first: float, second: float, tolerance: float) -> bool:
    return first <= tolerance * second and second <= tolerance * first


def _tolerance(key: Activity) -> float:
    return _COMPUTATION_TOLERANCE if key.is_computation else _WAITING_TOLERANCE


def _with_time(impact: Impact, time: Estimate) -> Impact:
    """Return an impact with another time, and with savings in the same proportion."""
    factor = time.value / impact.seconds if impact.seconds else 1.0
    saves_s, with_hidden_s = impact.saves_s, impact.saves_with_hidden_s
    return replace(
        impact,
        time=time,
        saturates=False,
        saves_s=None if saves_s is None else factor * saves_s,
        saves_with_hidden_s=None if with_hidden_s is None else factor * with_hidden_s,
    )


def _with_growth(impact: Impact, time: Estimate, growth: Curve) -> Impact:
    """Return an impact that keeps its explanation, but not what the model has projected."""
    return Impact(impact.cause, impact.blame, time, growth, saves_s=time.value, is_refuted=True)


def _unforeseen(key: Activity, seen: LineTime, time: Estimate, growth: Curve) -> Impact:
    """Return the impact of a line whose time the small sizes have not predicted."""
    *callers, line = seen.stack
    kind: Kind = "sleep" if seen.operation == SLEEP else "latency"
    cost = Cost("computation" if key.is_computation else kind, Site(line, seen.operation))
    return Impact(
        cause_of(cost),
        Blame.of(cost, time.value, tuple(callers)),
        time,
        growth,
        saves_s=time.value,
        is_refuted=True,
        is_unforeseen=True,
        only_rank=seen.only_rank,
        loop=key.line,
    )


def _lower_bound(key: Activity, seen: LineTime, least_s: float, guess_s: float = 0.0) -> Impact:
    """Return a line of which only the least time is known. `guess_s` serves the ranking."""
    growth = as_guess(term(max(least_s, guess_s)))
    impact = _unforeseen(key, seen, growth.estimate(1), growth)
    return replace(impact, is_lower_bound=True, at_least_s=least_s)


def _with_samples(impact: Impact, runs: Iterable[RunTimes]) -> Impact:
    """Add a line's time in each finished run, unless the model describes that line, and whether
    several ranks compute there.
    """
    key = _activity_of(impact)
    times = {run.n: run.lines[key] for run in runs if key in run.lines}
    if times and times[max(times)].rank_s > CLEAR_S and times[max(times)].only_rank is None:
        impact = replace(impact, is_of_several_ranks=True)
    if not impact.is_refuted:
        return impact
    return replace(impact, sampled_s={n: time.seconds for n, time in times.items()})
