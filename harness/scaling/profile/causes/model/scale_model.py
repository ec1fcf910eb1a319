"""A small job whose costs have the proportions that they have at the target.

The critical path of a small job says little about a large one: a loop that takes minutes there may
take microseconds here, and hide behind a constant sleep. But the way in which ranks depend on each
other is the same at both sizes. So each cost is multiplied by its growth up to the target, and the
small job is simulated again. Its critical path is then that of the large job.

A cost grows in two ways. Its *load* is the time that it takes in the busiest process. Its
*recurrence* is how many such loads lie on one path: one if the ranks sleep at the same time, and n
if each sleeps while it holds a lock. It is 1/k if the load has k parts that overlap in time. A
*probe* measures the recurrence, by simulating a job in which that cost dominates.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from emucoll.harness.results.analysis.curves import LINEAR, Curve, term
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.computation import Computation, charges_at
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.meters import ChargingMeter
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.harness.scaling.profile.causes.model.loads import fit_load
from emucoll.harness.scaling.profile.simulate import SimulationFailed
from emucoll.sim.causes.trail import Cost, Scaling

MAX_SIZE = 64
"""The size of the model, if it can be simulated quickly. Its granularity is one part in so many."""
BUDGET_SHARE = 0.68
"""The share of the budget after which no more recurrences are probed."""
LAST_SHARE = 0.9
"""The share of the budget after which no experiment is made at all."""
_MAX_RUN_SHARE = 0.012
"""The share of the budget that one simulation of the model may take."""
_MAX_TIMEOUTS_S = 10.0
"""The time for the simulation with timeouts, which is made even if the budget is used up."""
_NEGLIGIBLE_SHARE = 0.003
_DOMINANCE = 200.0
"""How many times longer than the whole job a probe makes the load of its cost."""
_PAUSES_PER_LOAD, _PAUSES_PER_JOB = 4, 100
"""How often ranks poll in a probe and in the model. Their own pauses would not fit either."""
_MIN_CHANGE = 0.9
"""The number of loads by which a recurrence must change for that to be growth."""
_MAX_EXCESS = 1.6
"""The factor by which a real path may exceed a probed recurrence before that counts as wrong."""
_TOLERANCE = 0.1
"""The relative difference up to which two recurrences count as equal."""


@dataclass(frozen=True)
class CostGrowth:
    """How one cost grows."""

    load_s: Curve
    recurrence: Curve

    @cached_property
    def path_s(self) -> Curve:
        """The time that the cost would take if nothing else took any."""
        return self.load_s.times(self.recurrence)


def seconds_on_path(trace: Trace, cost: Cost) -> float:
    """Return the time of one cost on a trace's critical path."""
    return sum(
        piece.seconds
        for piece in trace.path
        if piece.kind == cost.kind and piece.call is not None and piece.call.site == cost.site
    )


def small_sizes(experiments: Experiments, baseline: Baseline) -> list[int]:
    """Return the sizes for experiments that are repeated often: the model's, and two below it."""
    sizes = list(baseline.traces)
    max_s = _MAX_RUN_SHARE * experiments.budget.total_s
    while len(sizes) > MIN_POINTS and (
        sizes[-1] > MAX_SIZE or _untraced_s(baseline, sizes[-1]) > max_s
    ):
        sizes.pop()
    return sizes[-MIN_POINTS:]


def _untraced_s(baseline: Baseline, n: int) -> float:
    """Return about how long size `n` takes. Some sizes were slowed by counting all ranks' lines."""
    return min(trace.cost_s for size, trace in baseline.traces.items() if size >= n)


class ScaleModel:
    """The growth of each cost, and the model that follows from it."""

    def __init__(
        self, experiments: Experiments, baseline: Baseline, computations: Sequence[Computation]
    ) -> None:
        """Fit the loads, and probe the recurrence of the costs that may matter."""
        self._experiments, self._baseline = experiments, baseline
        self._sizes = small_sizes(experiments, baseline)
        self.n, self.target = self._sizes[-1], experiments.spec.target
        self._computations = {computation.cost: computation for computation in computations}
        loads = {cost: fit_load(baseline, cost, self.target) for cost in baseline.largest.loads}
        loads |= {computation.cost: computation.seconds for computation in computations}
        self.growths = self._find_growths(loads)
        """The costs that the model has."""
        self.late_loads = {
            cost: load
            for cost, load in loads.items()
            if cost not in self.growths and not baseline.is_adaptive(cost)
        }
        """The loads of costs that begin only above the model's size."""
        times_s = [growth.path_s.at(self.target) for growth in self.growths.values()]
        # The small job is known to meet its timeouts, so the model is shrunk to its duration.
        self.time_scale = self._duration_s(self.n) / (sum(times_s) or 1.0)
        """The model's seconds for each second at the target."""

    def _find_growths(self, loads: Mapping[Cost, Curve]) -> dict[Cost, CostGrowth]:
        """Give each load its recurrence. Only those that could matter for the total are probed."""
        growths = {}
        least_total_s = max((load.at(self.target) for load in loads.values()), default=0.0)
        for cost in sorted(loads, key=lambda cost: -loads[cost].at(self.target)):
            if loads[cost].at(self.n) <= 0 or self._baseline.is_adaptive(cost):
                continue
            recurrence = term(1.0)
            # At worst, the loads of all ranks add up. If even that is negligible, skip the probe.
            worst_case_s = self._sum_over_ranks_s(cost, loads[cost])
            can_recur = not cost.kind.startswith("store")  # the store is a single process
            if can_recur and worst_case_s > _NEGLIGIBLE_SHARE * least_total_s:
                recurrence = self._probe_recurrence(cost, loads[cost])
            recurrence = self._with_larger_sizes(cost, recurrence)
            growths[cost] = CostGrowth(loads[cost], recurrence)
            least_total_s = max(least_total_s, growths[cost].path_s.at(self.target))
        return growths

    def _duration_s(self, n: int) -> float:
        return max(self._baseline.traces[n].total_s, 1e-3)

    def _sum_over_ranks_s(self, cost: Cost, load_s: Curve) -> float:
        largest = self._baseline.largest
        load = largest.loads.get(cost)
        share = 1.0 if load is None or not load.most_s else load.total_s / load.most_s / largest.n
        return load_s.at(self.target) * max(1.0, share * self.target)

    def _simulate(
        self,
        n: int,
        factors: Mapping[Cost, float],
        default: float,
        pause_s: float,
        allowed_s: float,
        on_failure: Callable[[SimulationFailed], None] = lambda failure: None,
    ) -> Trace | None:
        """Simulate `n` ranks with each cost multiplied by its factor, or else by `default`. Ranks
        that poll pause for `pause_s`.
        """
        small = self._baseline.traces[n]
        # `default` does not apply to timeouts, so list every cost of the small job explicitly.
        factors = dict.fromkeys(small.loads, default) | dict(factors)
        pauses = {cost: pause_s for cost in small.loads if cost.site in self._experiments.pauses}
        if not pauses:  # ranks may poll without sleeping, so pace them by their latency instead
            one_way_s = pause_s / 4  # a `get` has two round trips
            pauses = {Cost("latency", site): one_way_s for site in self._baseline.elastic}
        charged = [self._computations[cost] for cost in self._computations if factors.get(cost)]
        meter = ChargingMeter(charges_at(charged, n)) if charged else None
        scaling = Scaling(factors, default, pauses, has_backlogs=False)
        # Give up a run with far more events than the unscaled one. Leave room for each rank to poll
        # while n loads pass in a probe, and throughout the model.
        max_events = 20 * small.events
        if pauses:
            max_events += 40 * n * n + 20 * _PAUSES_PER_JOB * n
        return self._experiments.attempt(n, scaling, meter, allowed_s, max_events, on_failure)

    def _probe_recurrence(self, cost: Cost, load_s: Curve) -> Curve:
        self._experiments.report("finding which costs add up")
        recurrences: dict[int, float] = {}
        for n in self._sizes:
            # If the first two sizes agree, the recurrence is constant, so skip the third.
            if len(recurrences) == 2 and math.isclose(*recurrences.values(), rel_tol=_TOLERANCE):
                break
            recurrence = self._probe(cost, n, load_s.at(n)) if load_s.at(n) > 0 else None
            if recurrence is not None:
                recurrences[n] = recurrence
        return self._fit_recurrence(recurrences)

    def _fit_recurrence(self, recurrences: dict[int, float]) -> Curve:
        """Return a constant, rising or falling curve through the recurrences by size."""
        if len(recurrences) < 2:
            return term(1.0)
        first, *_, last = recurrences.values()
        if not first or not last:
            # Nobody has waited for the cost at one size, so no trend shows. 0 would drop it from
            # the model, which should find out by itself whether it is on the path.
            return term(last or 1.0)
        if last - first >= _MIN_CHANGE:  # more loads come in a row
            curve = fit_growth(recurrences, None, self.target)
            # A load cannot recur more often than there are ranks, so cap the growth at linear.
            return curve if curve.order <= LINEAR else term(last / max(recurrences), LINEAR)
        # A recurrence of 1/k means that the load has k parts that overlap. k may rise, too.
        parts = {n: 1 / value for n, value in recurrences.items() if value}
        if parts[max(parts)] - parts[min(parts)] >= _MIN_CHANGE:
            return fit_growth(parts, None, self.target).inverse()
        return term(last)

    def _probe(self, cost: Cost, n: int, load_s: float) -> float | None:
        """Return how many loads of a cost lie on the critical path when it dominates."""
        # With this load, the job takes no longer than before even if the load recurs n times.
        scaled_s = self._duration_s(n) / n
        trace = self._simulate(
            n,
            {cost: scaled_s / load_s},
            default=1 / (n * _DOMINANCE),  # all other costs together are then that much shorter
            pause_s=scaled_s / _PAUSES_PER_LOAD,
            allowed_s=self._experiments.budget.left_s(BUDGET_SHARE),
        )
        if trace is None or cost not in trace.loads:
            return None
        return seconds_on_path(trace, cost) / trace.loads[cost].most_s

    def _with_larger_sizes(self, cost: Cost, probed: Curve) -> Curve:
        """Return the probed recurrence, unless the largest job's path has clearly more. Ranks that
        take turns in groups of 256, for example, all overlap in the probes.
        """

        def recurrence_in(trace: Trace) -> float:
            load = trace.loads.get(cost)
            return seconds_on_path(trace, cost) / load.most_s if load and load.most_s else 0.0

        largest = self._baseline.largest
        if recurrence_in(largest) <= _MAX_EXCESS * max(1.0, probed.at(largest.n)):
            return probed
        traces = self._baseline.traces
        recurrences = {n: max(recurrence_in(trace), probed.at(n)) for n, trace in traces.items()}
        return fit_growth(recurrences, None, self.target)

    def simulate(self, without: frozenset[Cost] = frozenset()) -> Trace | None:
        """Simulate the model without some costs. Return None if that fails."""
        allowed_s = self._experiments.budget.left_s(LAST_SHARE)
        return self._simulate_with(dict.fromkeys(without, 0.0), allowed_s)

    def fail_with(self, timeouts: Mapping[Cost, float]) -> SimulationFailed | None:
        """Return how the model fails if these timeouts are scaled by their factors, if it does."""
        failures: list[SimulationFailed] = []
        self._simulate_with(timeouts, _MAX_TIMEOUTS_S, failures.append)
        return next(iter(failures), None)

    def _simulate_with(
        self,
        changes: Mapping[Cost, float],
        allowed_s: float,
        on_failure: Callable[[SimulationFailed], None] = lambda failure: None,
    ) -> Trace | None:
        """Scale each cost by its growth up to the target, unless `changes` has its factor."""
        factors = {
            cost: self.time_scale * growth.path_s.at(self.target) / growth.path_s.at(self.n)
            for cost, growth in self.growths.items()
            if growth.path_s.at(self.n) > 0
        }
        pause_s = self._duration_s(self.n) / _PAUSES_PER_JOB
        factors.update(changes)
        return self._simulate(self.n, factors, self.time_scale, pause_s, allowed_s, on_failure)

    def seconds_at_target(self, trace: Trace) -> float:
        """Return the time at the target that a simulation of the model stands for."""
        return sum(
            piece.seconds / self.time_scale
            for piece in trace.path
            if piece.call is not None and Cost(piece.kind, piece.call.site) in self.growths
        )
