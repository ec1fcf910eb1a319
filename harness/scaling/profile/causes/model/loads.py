"""Fits the time that one cost takes in its busiest process."""

from dataclasses import replace

from emucoll.harness.results.analysis.curves import Curve, Estimate, sum_of
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.sim.causes.store import Batches
from emucoll.sim.causes.trail import Cost


def fit_load(baseline: Baseline, cost: Cost, target: int) -> Curve:
    """Return the load of a cost. Its order is that of the part which dominates at `target`."""
    loads_s = {
        n: trace.loads[cost].most_s if cost in trace.loads else 0.0
        for n, trace in baseline.traces.items()
    }
    if (reparsing := fit_reparsing(baseline, cost)) is None:
        return fit_growth(loads_s, None, target)
    # Reparsing begins at a threshold and has its own curve, so fit only the rest of the load.
    batches = _batches(baseline, cost)
    rest_s = {n: loads_s[n] - batches[n].reparsing_s for n in batches}
    both = sum_of([fit_growth(rest_s, None, target), reparsing], target)

    def estimate(n: float) -> Estimate:
        return Estimate.exactly(loads_s[int(n)]) if n in loads_s else both.estimate(n)

    return replace(both, estimate=estimate)


def fit_reparsing(baseline: Baseline, cost: Cost) -> Curve | None:
    """Return the part of a cost in which the store parses long requests again, if it can have one.
    That part begins at a threshold, so it is computed from amounts that grow smoothly.
    """
    if cost.kind != "store-cpu" or cost.site not in baseline.largest.batches:
        return None
    batches = _batches(baseline, cost)
    pass_s = fit_growth({n: batches[n].pass_s for n in batches}, noise=None)
    reads_s = fit_growth({n: batches[n].reads_s for n in batches}, noise=None)

    def estimate(n: float) -> Estimate:
        # A request of r reads is parsed (r - 1) / 2 more times, and `reads_s` is r * `pass_s`.
        return reads_s.estimate(n).scaled_to(max(0.0, reads_s.at(n) - pass_s.at(n)) / 2)

    return replace(reads_s, estimate=estimate)


def _batches(baseline: Baseline, cost: Cost) -> dict[int, Batches]:
    return {n: trace.batches.get(cost.site, Batches()) for n, trace in baseline.traces.items()}
