"""Finds what each cause takes at the target, and simulates what the job gains without it."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from emucoll.harness.results.analysis.curves import LINEAR, Curve, Estimate, Order, add_up, term
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.computation import (
    Computation,
    charges_at,
    uncounted_computation,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.meters import ChargingMeter
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.harness.scaling.profile.causes.model.adaptive import Addition, find_additions
from emucoll.harness.scaling.profile.causes.model.blame import (
    MIN_SHARE_OF_MANY,
    Blame,
    Cause,
    blame_path,
    cause_of,
    costs_of,
)
from emucoll.harness.scaling.profile.causes.model.scale_model import LAST_SHARE, ScaleModel
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.schema import Experiment
from emucoll.sim.causes.trail import Cost, Line, Scaling

MAX_REMOVED = 4
"""The number of causes without which the job is simulated. The others save less than these take.
"""
_PAUSE_FACTOR = 0.05
"""What is left of a pause that is removed. With nothing left, polls would never let time pass."""
_MIN_HIDDEN_SHARE = 0.5
"""The share of a cause's time that another must take over to count as hidden by it."""
_PROOF_SHARE = 0.2
"""The share of the budget that the proof at a real size may take."""
_CHARGED_LINE_S = 0.25e-6
"""About how long it takes to count one execution of a line that is charged."""
_MODEL_ERROR = Estimate(low=1 / 1.1, value=1.0, high=1.1)
"""The error of the scale model itself, whose queues are shorter than those at the target."""
_RUNS_AT_TARGET = 3
"""How many more simulations of the target must fit into the budget for it to replace the model."""


@dataclass
class Impact:
    """What one cause costs at the target."""

    cause: Cause
    blame: Blame
    time: Estimate
    """If it is not supported, it is a guess that may rank the cause, but must not be printed."""
    growth: Curve
    saturates: bool = False
    """Whether its polls overload their server at the target."""
    saves_s: float | None = None
    """What the job gains without it. None: that was not simulated."""
    hidden: Cause | None = None
    """The cause that would take this one's place."""
    saves_with_hidden_s: float | None = None
    experiment: Experiment | None = None
    is_confirmed: bool = False
    timed_size: int = 0
    """For a computation, the largest size at which some ranks were timed."""
    is_refuted: bool = False
    """Whether a larger job has contradicted the model's time."""
    sampled_s: Mapping[int, float] = field(default_factory=dict)
    """In that case, its time in each sampled run that has finished."""
    is_unforeseen: bool = False
    """Whether only a large job has shown it."""
    only_rank: int | None = None
    """The one rank that has done such a computation there."""
    is_of_several_ranks: bool = False
    """Whether a large job has shown that, although the small ones may have watched only one."""
    loop: Line | None = None
    """The line by which the small jobs know its loop, if that is not its own."""
    is_lower_bound: bool = False
    has_stalled_target: bool = False
    """`JobCost` describes these two."""
    at_least_s: float = 0.0
    """Its longest time in a smaller or an unfinished run."""

    @property
    def line(self) -> Line:
        """The line that causes it."""
        return self.cause.site.line

    @property
    def seconds(self) -> float:
        """The most likely time of this cost."""
        return self.time.value

    @property
    def is_computation(self) -> bool:
        """Whether the user's code computes for this time, and does not wait."""
        return self.cause.activity == "computation"

    @property
    def order(self) -> Order:
        """How its time grows."""
        return self.growth.order

    @property
    def weight(self) -> float:
        """What it is ranked by. Two costs that hide each other share what both would save. A call
        that only queues behind a slow one would save that wait too, but is not its cause.
        """
        if self.saves_s is None:
            return 0.0
        return min(self.seconds, max(self.saves_s, (self.saves_with_hidden_s or 0.0) / 2))


@dataclass
class Breakdown:
    """The job's total time at the target, and how it divides among the causes."""

    impacts: list[Impact]
    """One for each cause on the critical path. A profile ranks them with its other costs."""
    total_s: float
    at_target: Trace | None = None
    """The simulation of the target, if there was time for one."""
    is_complete: bool = True
    """False if the model could not be simulated, so that costs may be hidden or overlap."""
    blames: dict[int, dict[Cause, Blame]] = field(default_factory=dict)
    """The baseline's critical paths by size."""
    model: ScaleModel | None = None
    is_sampled: bool = False
    """Whether the times are those of the target's sampled run."""
    is_confirmed: bool = True
    """False if a larger job has contradicted the projected waiting."""


def _find_hidden(
    removed: Impact, impacts: Sequence[Impact], path: dict[Cause, Blame]
) -> Cause | None:
    """Return the cause that takes the place of `removed` on the `path` without it, if one does.
    `impacts` are those before the removal.
    """
    before_s = {impact.cause: impact.blame.seconds for impact in impacts}
    gained_s = {}
    for cause, blame in path.items():
        if cause.site != removed.cause.site:
            gained_s[cause] = blame.seconds - before_s.get(cause, 0.0)
    if not gained_s or max(gained_s.values()) < _MIN_HIDDEN_SHARE * removed.blame.seconds:
        return None
    return max(gained_s, key=gained_s.__getitem__)


class Estimator:
    """Computes the breakdown of one profile."""

    def __init__(
        self, experiments: Experiments, baseline: Baseline, computations: Sequence[Computation]
    ) -> None:
        self._experiments, self._baseline = experiments, baseline
        self._computations = {computation.cost: computation for computation in computations}
        self._target = experiments.spec.target
        self._costs = {*baseline.largest.loads, *self._computations}
        on_path = blame_path(baseline.largest).values()
        self._chains = {blame.chain_site for blame in on_path if blame.chain_site is not None}
        self._blames = {n: self._blame(trace) for n, trace in baseline.traces.items()}

    def _blame(self, trace: Trace) -> dict[Cause, Blame]:
        return blame_path(trace, self._chains)

    def estimate(self) -> Breakdown:
        """Return the breakdown, from the target itself where it can be simulated."""
        breakdown = self._simulate_target() or self._project_with_model()
        breakdown.blames = self._blames
        return breakdown

    def without_estimate(self) -> Breakdown:
        """Return a breakdown that leaves all times to the run of the target."""
        return Breakdown([], 0.0, blames=self._blames)

    def _simulate(self, n: int, without: frozenset[Cost], allowed_s: float) -> Trace | None:
        """Simulate a real size with its computation, and without some costs."""
        if not without and not self._computations:
            return self._baseline.traces[n]
        charged = [self._computations[cost] for cost in self._computations if cost not in without]
        meter = ChargingMeter(charges_at(charged, n)) if charged else None
        return self._experiments.attempt(n, self._scaling_without(without), meter, allowed_s)

    def _scaling_without(self, removed: frozenset[Cost]) -> Scaling:
        """Return the scaling that removes some costs."""
        polls = {cost for cost in self._costs if cost.site in self._baseline.elastic}
        pauses = {cost for cost in polls if cost.kind == "sleep"}
        # Without their round trips, polls would never let time pass.
        round_trips = {cost for cost in polls if cost.kind == "latency"}
        backlogs = {cost for cost in removed if cost.kind == "backlog"}
        factors = dict.fromkeys(removed - round_trips - backlogs, 0.0)
        if removed & pauses:
            factors |= dict.fromkeys(removed & pauses, _PAUSE_FACTOR)
            # The remedy is a wait, which sends nothing, so remove the polls' load as well.
            factors |= dict.fromkeys(polls - pauses - round_trips, 0.0)
        return Scaling(factors, has_backlogs=not backlogs)

    def _simulate_target(self) -> Breakdown | None:
        """Return the breakdown from experiments at the target, if the budget has room for them."""
        experiments, n = self._experiments, self._target
        if n not in self._baseline.traces or uncounted_computation(experiments, self._baseline):
            return None
        allowed_s = experiments.budget.left_s(LAST_SHARE) / _RUNS_AT_TARGET
        if self._simulation_cost_s(n) > allowed_s:
            return None
        experiments.report(f"simulating {n:,} ranks without each cost")
        if (trace := self._simulate(n, frozenset(), allowed_s)) is None:
            return None
        impacts = []
        for cause, blame in self._blame(trace).items():
            growth = self._growth_on_path(cause, blame)
            time = Estimate.exactly(blame.seconds)
            if cause.activity == "computation":  # its time was fitted, so keep the fit's error
                time = growth.estimate(n).scaled_to(blame.seconds)._replace(is_supported=True)
            impacts.append(Impact(cause, blame, time, growth))
        self._measure_savings(
            impacts,
            trace,
            lambda without: self._simulate(n, without, self._allowed_s(n)),
            lambda run: run.total_s,
        )
        for impact in impacts:
            if impact.saves_s is not None:
                without_s = max(0.0, trace.total_s - impact.saves_s)
                impact.experiment = Experiment(n=n, with_s=trace.total_s, without_s=without_s)
                impact.is_confirmed = impact.saves_s > 0
        return Breakdown(impacts, trace.total_s, at_target=trace)

    def _growth_on_path(self, cause: Cause, blame: Blame) -> Curve:
        """Return the growth of a cause that was simulated at the target."""
        cost = blame.main_cost
        traces = self._baseline.traces
        if cost in self._computations:
            load_s = self._computations[cost].seconds
            return load_s if blame.chain_site is None else load_s.times(term(1.0, LINEAR))
        loads = {n: trace.loads[cost] for n, trace in traces.items() if cost in trace.loads}
        is_serial = blame.chain_site is not None
        seconds = {n: load.total_s if is_serial else load.most_s for n, load in loads.items()}
        # Other costs hide a varying part of it on the path, so fit its load. Use the path only if
        # the load does not explain the time: the cost recurs, or it adapts to the other costs.
        recurs = blame.costs_s[cost] > 1.5 * seconds.get(self._target, 0.0)
        if recurs or self._baseline.is_adaptive(cost):
            seconds = {n: path.get(cause, Blame()).seconds for n, path in self._blames.items()}
        return fit_growth(seconds, None, self._target)

    def _project_with_model(self) -> Breakdown:
        """Return the breakdown from the scale model, plus the costs that the model cannot have."""
        experiments, baseline = self._experiments, self._baseline
        model = ScaleModel(experiments, baseline, list(self._computations.values()))
        additions = list(find_additions(experiments, baseline, model, self._blames))
        if (uncounted := uncounted_computation(experiments, baseline)) is not None:
            cost, seconds = uncounted
            blame = Blame.of(cost, seconds=1)  # a placeholder: the curve has the time
            additions.append(Addition(Cause(cost.site, "computation"), blame, seconds))
        experiments.report(f"simulating a scale model of {self._target:,} ranks")
        trace = model.simulate()
        blames = self._standalone_blames(model) if trace is None else self._blame(trace)
        impacts = []
        for cause, blame in blames.items():
            if any(seconds for cost, seconds in blame.costs_s.items() if cost in model.growths):
                impacts.append(self._impact_in_model(model, cause, blame))
        impacts.sort(key=lambda impact: -impact.seconds)
        if trace is None:  # no removal can be simulated, so assume that each saves its own time
            for impact in impacts:
                impact.saves_s = impact.seconds
        else:
            self._measure_savings(impacts, trace, model.simulate, model.seconds_at_target)
        for addition in additions:
            self._merge_addition(impacts, addition)
        total_s = sum(impact.seconds for impact in impacts)
        if trace is None:
            return Breakdown(impacts, total_s, is_complete=False)
        return Breakdown(impacts, total_s, model=model)

    def _standalone_blames(self, model: ScaleModel) -> dict[Cause, Blame]:
        """Return blames as if no two costs overlapped, for a model that cannot be simulated."""
        on_path = self._blames[self._baseline.largest.n]
        # A cost that is part of a chain in the largest job belongs to that chain here, too.
        chain_of_cost: dict[Cost, Cause] = {}
        for cause, blame in on_path.items():
            if blame.chain_site is not None:
                for cost in blame.costs_s:
                    chain_of_cost.setdefault(cost, cause)
        blames: dict[Cause, Blame] = {}
        for cost, growth in model.growths.items():
            cause = chain_of_cost.get(cost, cause_of(cost))
            if cause not in blames:
                blames[cause] = Blame.of(cost, 0.0)
                blames[cause].chain_site = on_path.get(cause, Blame()).chain_site
            blames[cause].costs_s[cost] += model.time_scale * growth.path_s.at(self._target)
        return blames

    def _impact_in_model(self, model: ScaleModel, cause: Cause, blame: Blame) -> Impact:
        """Return a cause of the model's path with its time at the target. `blame` learns whether
        the cause forms a chain there.
        """
        times = {}
        for cost, model_s in blame.costs_s.items():
            if cost in model.growths:
                # The time is as uncertain as the growth by which the cost was scaled.
                projected = model.growths[cost].path_s.estimate(self._target)
                times[cost] = projected.scaled_to(model_s / model.time_scale)
        main_growth = model.growths[max(times, key=lambda cost: times[cost].value)]
        # The model may be too small for a chain of a few ranks to stand out on its path. So a cost
        # that recurs linearly counts as a chain, at the site where the next rank waits for it.
        if blame.chain_site is None and main_growth.recurrence.order >= LINEAR:
            in_largest = self._blames[self._baseline.largest.n].get(cause, blame)
            blame.chain_site = in_largest.waiting_site or blame.waiting_site
        links = main_growth.recurrence.at(self._target)
        blame.is_in_groups = links < MIN_SHARE_OF_MANY * self._target
        time = add_up(times.values()).times(_MODEL_ERROR)
        computation = self._computations.get(blame.main_cost)
        timed_size = computation.timed_sizes[-1] if computation else 0
        return Impact(cause, blame, time, main_growth.path_s, timed_size=timed_size)

    def _merge_addition(self, impacts: list[Impact], addition: Addition) -> None:
        cause, blame, curve, saturates = addition
        time = curve.estimate(self._target).times(_MODEL_ERROR)
        added = Impact(cause, blame, time, curve, saturates, saves_s=time.value)
        # A line that has a part in the model keeps one impact, that of its larger part.
        for index, other in enumerate(impacts):
            if other.cause == cause:
                larger = impacts[index] = max(other, added, key=lambda part: part.seconds)
                larger.saves_s = time.value + (other.saves_s or 0.0)
                larger.time = add_up([time, other.time])
                return
        impacts.append(added)

    def _measure_savings(
        self,
        impacts: Sequence[Impact],
        whole: Trace,
        simulate: Callable[[frozenset[Cost]], Trace | None],
        duration_of: Callable[[Trace], float],
    ) -> None:
        """Find what removing each of the largest causes saves. `impacts` has them first.
        `duration_of` converts a run, which may be of the scale model, to seconds at the target.
        """
        whole_s = duration_of(whole)
        for impact in impacts[:MAX_REMOVED]:
            if impact.seconds < MIN_FINDING_SHARE * whole_s:
                break
            costs = costs_of(impact.cause, impact.blame, self._costs)
            if (without := simulate(costs)) is None:
                continue
            impact.saves_s = max(0.0, whole_s - duration_of(without))

            # If another cause takes its place, only removing both shows what can be saved.
            blames = self._blame(without)
            hidden = _find_hidden(impact, impacts, blames)
            if hidden is None:
                continue
            neither = simulate(costs | costs_of(hidden, blames[hidden], self._costs))
            if neither is None:
                continue
            both_save_s = whole_s - duration_of(neither)
            if both_save_s > 2 * impact.saves_s:
                impact.hidden, impact.saves_with_hidden_s = hidden, both_save_s
        if impacts and impacts[0].saves_s is None:  # its time is then all that is known
            impacts[0].saves_s = impacts[0].seconds

    def _simulation_cost_s(self, n: int) -> float:
        """Return about how long it takes to simulate a size with its computation."""
        return self._baseline.traces[n].cost_s + _CHARGED_LINE_S * sum(
            computation.lines_in_all_ranks(n) for computation in self._computations.values()
        )

    def _allowed_s(self, n: int) -> float:
        """Return when an experiment at a real size is given up. A removal can add polls."""
        return min(
            self._experiments.budget.left_s(LAST_SHARE), max(1.0, 2.5 * self._simulation_cost_s(n))
        )

    def prove(self, impact: Impact) -> None:
        """Simulate the largest size that the time allows, with and without the cause."""
        experiments = self._experiments
        costs = costs_of(impact.cause, impact.blame, self._costs)
        if not costs or impact.experiment is not None:
            return
        runs = 2 if self._computations else 1  # else the baseline has the run with the cause
        for n in reversed(self._baseline.traces):
            left_s = min(
                experiments.budget.left_s(LAST_SHARE), _PROOF_SHARE * experiments.budget.total_s
            )
            if runs * self._simulation_cost_s(n) > left_s and n > min(self._baseline.traces):
                continue
            experiments.report(f"simulating {n:,} ranks without the bottleneck")
            whole = self._simulate(n, frozenset(), self._allowed_s(n))
            without = whole and self._simulate(n, costs, self._allowed_s(n))
            if whole is not None and without is not None:
                impact.experiment = Experiment(n=n, with_s=whole.total_s, without_s=without.total_s)
                on_path_s = self._blame(whole).get(impact.cause, Blame()).seconds
                expected_saving_s = on_path_s * (impact.saves_s or 0.0) / impact.seconds
                saved_s = whole.total_s - without.total_s
                impact.is_confirmed = expected_saving_s > 0 and saved_s > expected_saving_s / 2
                return
