"""Finds out whether a timeout would expire at the target, without running that size.

The scale model is simulated with its timeouts scaled as its waits are. The user's code then decides
what an expired timeout means, so one that it catches and retries is no failure.
"""

from typing import NamedTuple

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.analysis.curves import add_up
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.results.schema import JobFailure, RunWarning
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown
from emucoll.harness.scaling.profile.causes.model.scale_model import ScaleModel
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import NEAR_TIMEOUT
from emucoll.harness.scaling.profile.size_runs import failure_location
from emucoll.sim.causes.trail import Cost, Site

_MIN_SHARE = 0.1
"""The share of the total time below which the model's waits say nothing. Each of its requests may
stand for millions, so a call that only queues behind a few of them seems to wait for long.
"""
_MAX_MORE_CALLS = 4.0
"""The factor by which a rank's calls at a site may rise over the sizes, as they do in a tree. With
more, each call of the model stands for many, and waits for longer than any of them.
"""
_NEAR_TIMEOUT = 2.0
"""The factor by which the simulated times may well be too low."""


class ProjectedTimeouts(NamedTuple):
    """What the projection says about the timeouts at the target."""

    expiring: JobFailure | None = None
    warning: RunWarning | None = None
    """Names a timeout that expires if the job is somewhat slower."""


def project_timeouts(baseline: Baseline, breakdown: Breakdown) -> ProjectedTimeouts:
    """Compare the projected waits with their timeouts, if the projection has a total."""
    model = breakdown.model
    total = add_up(impact.time for impact in breakdown.impacts)
    if model is None or not total.is_supported:
        return ProjectedTimeouts()
    near = _find_expiring_timeout(baseline, model, total.value, _NEAR_TIMEOUT)
    if near is None:
        return ProjectedTimeouts()
    text = (
        f"With {model.target:,} ranks, a wait at {near.location} takes more than half of its "
        "timeout. The job would fail there on a cluster that is slower than the simulated one."
    )
    expiring = _find_expiring_timeout(baseline, model, total.value, slowdown=1.0)
    return ProjectedTimeouts(expiring, RunWarning(code=NEAR_TIMEOUT, text=text))


def _find_expiring_timeout(
    baseline: Baseline, model: ScaleModel, total_s: float, slowdown: float
) -> JobFailure | None:
    """Return a timeout that ends the job if everything takes `slowdown` times as long as it is
    projected to. `total_s` is the job's projected time.
    """
    timeouts_s = _timeouts_at_target(baseline, model)
    in_model = baseline.traces[model.n].timeouts
    factors = {}
    for site, seconds in timeouts_s.items():
        # A slower job is the same as a shorter timeout, down to what the model can resolve.
        at_target_s = max(seconds / slowdown, _MIN_SHARE * total_s)
        scaled_s = model.time_scale * at_target_s
        factors[Cost("sleep", site)] = scaled_s / in_model[site].shortest_s
    failure = model.fail_with(factors) if factors else None
    if failure is None or failure.error.code != ErrorCode.TIMEOUT:
        return None
    location = failure_location(failure.error)
    # With `asyncio.timeout`, another line has set the timeout, so its length may be unknown.
    here = [seconds for site, seconds in timeouts_s.items() if location_of(site.line) == location]
    length = f" of {format_duration(min(here))}" if here else ""
    what = f"A rank waits for longer than its timeout{length}."
    return JobFailure(what=what, location=location, is_projected=True)


def _timeouts_at_target(baseline: Baseline, model: ScaleModel) -> dict[Site, float]:
    """Return the timeouts that can be scaled. Some programs compute them from the size."""
    timeouts_s = {}
    largest = baseline.largest
    for site, in_model in baseline.traces[model.n].timeouts.items():
        # One that expires in a small job is a cost that the model scales already, so skip it.
        if site not in largest.timeouts or Cost("sleep", site) in largest.loads:
            continue
        by_size = {n: t.timeouts[site] for n, t in baseline.traces.items() if site in t.timeouts}
        calls = {n: max(timeouts.by_rank.values()) for n, timeouts in by_size.items()}
        is_repeated = calls[largest.n] > _MAX_MORE_CALLS * calls[min(calls)]
        if site in baseline.elastic or is_repeated or in_model.shortest_s <= 0:
            continue
        # Rounding errors would spoil an exact fit. Its upper bound avoids false alarms.
        lengths_s = {n: round(timeouts.shortest_s, 6) for n, timeouts in by_size.items()}
        timeouts_s[site] = fit_growth(lengths_s, None, model.target).estimate(model.target).high
    return timeouts_s
