"""Projects the costs that the scale model cannot have.

Polling and full accept queues adapt to the rest of the job, so they cannot be multiplied by a
factor. Other costs begin only above the model's size. Their time is fitted on the critical paths of
real sizes instead, and is added to the model's.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from emucoll.harness.results.analysis.curves import LINEAR, Curve, as_guess, term
from emucoll.harness.results.analysis.growth import Noise, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.harness.scaling.profile.causes.model.blame import (
    MIN_SHARE_OF_MANY,
    Blame,
    Cause,
    blame_path,
    cause_of,
)
from emucoll.harness.scaling.profile.causes.model.scale_model import (
    BUDGET_SHARE,
    ScaleModel,
    small_sizes,
)
from emucoll.sim.causes.trail import Cost, Scaling, Site

_SERVER_SHARE = 0.3
"""The share of a cost's load from which on the process that has it counts as a server."""
_POLLING_NOISE = Noise(systematic=0.1, unrepeated=0.0, drift=0.1, min_sizes=MIN_POINTS)
"""A simulation has no noise, but it is chance how much of a pause is left when a wait ends."""
_PAUSE_SPREAD = 2.0
_ROUND_TRIP_S = 100e-6
"""About how often a rank polls that does not pause."""


class Addition(NamedTuple):
    """A cause's time that is added to the model's."""

    cause: Cause
    blame: Blame
    seconds: Curve
    saturates: bool = False
    """Whether polls overload their server at the target. `seconds` then ranks them, but it is not
    printed, since no simulated size may have been in that state.
    """


def find_additions(
    experiments: Experiments,
    baseline: Baseline,
    model: ScaleModel,
    blames: Mapping[int, Mapping[Cause, Blame]],
) -> Iterator[Addition]:
    """Yield what the model lacks. `blames` has the baseline's critical paths by size."""
    largest = baseline.largest
    overloads = {addition.cause: addition for addition in _overloads(experiments, baseline)}
    yield from overloads.values()
    for cost, load_s in model.late_loads.items():
        on_path = _fit_on_path(cause_of(cost), blames, {cost})
        # A cost that is hidden so far may show at the target, so project its whole load. Use its
        # time on the path only if that is clearly more.
        seconds = on_path if on_path.at(largest.n) > 2 * load_s.at(largest.n) else load_s
        blame = blames[largest.n].get(cause_of(cost)) or Blame.of(cost, load_s.at(largest.n))
        yield Addition(cause_of(cost), blame, seconds)
    for cause, blame in blames[largest.n].items():
        costs = {cost for cost in blame.costs_s if baseline.is_adaptive(cost)}
        if not costs or cause in overloads:
            continue
        on_path = _fit_on_path(cause, blames, costs)
        seconds = _project_adaptive(cause, blame, on_path, baseline, experiments.spec.target)
        yield Addition(cause, blame, seconds)


def _project_adaptive(
    cause: Cause, blame: Blame, path_fit: Curve, baseline: Baseline, target: int
) -> Curve:
    """Return the growth of polls or of a full accept queue, from their time on real paths."""
    at_largest_s = path_fit.at(baseline.largest.n)
    if cause.activity == "backlog":
        # The kernel retries at fixed times, which makes steps that no curve fits, so guess linear.
        return as_guess(term(at_largest_s / baseline.largest.n, LINEAR))
    if blame.chain_site is not None:
        # Each link of the chain adds a random part of a pause, so fit again allowing for noise.
        return fit_growth({n: path_fit.at(n) for n in baseline.traces}, _POLLING_NOISE, target)
    if not path_fit.estimate(target).is_supported:
        # No chain and no fit: this is the random rest of one pause, so take it as constant.
        return term(at_largest_s, spread=_PAUSE_SPREAD)
    return path_fit


def _fit_on_path(
    cause: Cause, blames: Mapping[int, Mapping[Cause, Blame]], costs: set[Cost]
) -> Curve:
    seconds = {}
    for n, on_path in blames.items():
        costs_s = on_path.get(cause, Blame()).costs_s
        seconds[n] = sum(costs_s.get(cost, 0.0) for cost in costs)
    return fit_growth(seconds, noise=None)


def _server_costs(trace: Trace) -> set[Cost]:
    return {
        cost
        for cost, load in trace.loads.items()
        if cost.kind in ("store-cpu", "store-bytes", "cpu", "bytes")
        and load.most_s > _SERVER_SHARE * load.total_s
    }


def _saturates(experiments: Experiments, trace: Trace, site: Site) -> bool:
    """Return whether a site's polls would keep their server over half busy at the target."""
    round_trips = trace.loads.get(Cost("latency", site))
    polling_ranks = 0 if round_trips is None else round_trips.peers
    if polling_ranks < max(2, MIN_SHARE_OF_MANY * trace.n):
        return False  # these are special ranks, whose number does not grow with the job
    polling_at_target = polling_ranks * experiments.spec.target / trace.n
    served_s = sum(trace.loads[cost].most_s for cost in _server_costs(trace) if cost.site == site)
    each_poll_s = served_s / trace.calls[site]

    # It is not known which pause belongs to this site, so assume the shortest.
    pauses_s = []
    for pause in experiments.pauses:
        sleep = trace.loads.get(Cost("sleep", pause))
        if sleep is not None:
            pauses_s.append(sleep.total_s / trace.calls[pause])
    poll_interval_s = min(pauses_s, default=0.0) + _ROUND_TRIP_S
    return polling_at_target * each_poll_s > poll_interval_s / 2


def _simulate_overload(experiments: Experiments, baseline: Baseline, n: int) -> Trace | None:
    """Simulate `n` ranks that load their servers as the target does. For that, everything but the
    servers is as much faster as the job is smaller.
    """
    factors = dict.fromkeys(_server_costs(baseline.largest), 1.0)
    for cost in baseline.traces[n].loads:
        # Long sleeps would only be filled with polls that nobody waits for, so remove the sleeps.
        if cost.kind == "sleep" and cost.site not in experiments.pauses:
            factors[cost] = 0.0
    scaling = Scaling(factors, default=n / experiments.spec.target, has_backlogs=False)
    allowed_s = experiments.budget.left_s(BUDGET_SHARE)
    return experiments.attempt(n, scaling, None, allowed_s, max_events=200 * n * n)


def _overloads(experiments: Experiments, baseline: Baseline) -> Iterator[Addition]:
    """Yield the polls that overload a server at the target."""
    largest, target = baseline.largest, experiments.spec.target
    sites = [site for site in sorted(baseline.elastic) if _saturates(experiments, largest, site)]
    if not sites:
        return
    experiments.report("simulating an overloaded server")
    paths = {}
    for n in small_sizes(experiments, baseline):
        trace = _simulate_overload(experiments, baseline, n)
        if trace is not None:
            paths[n] = blame_path(trace)
    for site in sites:
        cause = Cause(site, "traffic")
        by_size = {n: path.get(cause, Blame()).seconds for n, path in paths.items()}
        seconds = fit_growth(by_size, _POLLING_NOISE, target)
        costs = sorted(cost for cost in _server_costs(largest) if cost.site == site)
        cost = max(costs, key=lambda cost: largest.loads[cost].most_s)
        load_s = largest.loads[cost].most_s
        if not seconds.at(target):  # no path shows it, so assume one round of all ranks' polls
            seconds = as_guess(term(load_s / largest.calls[site] * target))
        blame = paths[max(paths)].get(cause) if paths else None
        yield Addition(cause, blame or Blame.of(cost, load_s), seconds, saturates=True)
