"""Turns the evidence about phases into their costs.

Measured CPU is extrapolated to the target by its fitted growth; seconds of virtual time are
simulated at the target itself. Where a phase's measured CPU comes to more than its simulated time,
the CPU counts, because the simulation knows messages, but not what code computes. An extrapolation
far beyond the measured sizes is only known between bounds, so the lower bound decides whether there
is a cost.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal

from emucoll.harness.results.analysis.curves import (
    NOT_ENOUGH_SIZES,
    ONE,
    Amount,
    add_up,
    exponent_between,
)
from emucoll.harness.results.analysis.growth import (
    CPU_TIME,
    MEASURED,
    MIN_SIZES,
    fit_growth,
    noise_of_count,
)
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.schema import HotKey
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.profile.costs import MAX_CONNECTIONS_PER_RANK, JobCost, Place, Quantity
from emucoll.harness.scaling.profile.emulated.phase_stacks import phase_stacks
from emucoll.harness.scaling.profile.emulated.real_code import find_real_code
from emucoll.harness.scaling.profile.hot_functions import hottest_function
from emucoll.harness.scaling.profile.known_bottlenecks import (
    Bottleneck,
    BottleneckQuery,
    bottleneck_of_groups,
    bottleneck_of_keys,
    find_bottleneck,
    ring_bottleneck,
)
from emucoll.harness.scaling.profile.measure import Metric, Series
from emucoll.harness.scaling.profile.phases import (
    GROUPS,
    MERGED_GATHERS,
    SERVER_PHASE,
    parse_group_phase,
)
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE, MIN_GAIN_S
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.simulate import TimeBreakdown
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.hosts import host_sizes
from emucoll.plans.steps import Gather
from emucoll.programs.program import PROGRAM

CPU_OF_RUNS = CPU_TIME._replace(unrepeated=0.2, drift=0.05, min_sizes=MIN_SIZES)
"""A worker's many ranks have mostly left the caches at any size, and disturb each other."""
MIN_SHARE_TO_ADVISE = 0.1
"""The share of the longest AllGather's time from which on another AllGather of the plan is included
in the advice.
"""
MIN_EXCESS = 1.5
MIN_EXCESS_OF_LOOP = 3.0
MIN_EXCESS_OF_REAL_SERVER = 3.0
MIN_EXCESS_OF_PYTHON_SERVER = 10.0
"""The factors by which measured CPU has to exceed the simulated time of the same phase to count in
its place: for ranks in general, for local loops that a plan declares, for real servers, and for
servers in Python.

Declared loops are also simulated, and a shared machine may take twice as long over them. A server
in Python takes four to seven times what a cluster is charged for the same messages.
"""


@dataclass(frozen=True)
class PhaseTimes:
    """The time of one phase on a cluster's critical path, by size."""

    entity: str
    phase: str
    seconds: dict[int, float]
    """Seconds by size."""
    activities: dict[str, float]
    """The seconds at the target by activity."""
    phases: dict[str, float] = field(default_factory=dict)
    """The seconds at the target by the plan's phases, where this one stands for several."""
    extrapolated_size: int | None = None
    """The size whose seconds were extrapolated, not simulated, and so must not be used to fit
    growth.
    """

    def quantity(self, target: int) -> Quantity:
        """Return the time with its growth. Where it is 0, something else has hidden it."""
        simulated = {n: s for n, s in sorted(self.seconds.items()) if n != self.extrapolated_size}
        visible = {n: seconds for n, seconds in simulated.items() if seconds > 0}
        growth = fit_growth(visible, noise=None, target=target)
        quantity = Quantity.of(
            simulated,
            growth,
            target,
            entity=self.entity,
            phase=self.phase,
            resource=self.resource,
            kind="simulated",
        )
        return replace(quantity, at_target=quantity.at_target.scaled_to(self.seconds[target]))

    @property
    def main_activity(self) -> str | None:
        """What takes most of the phase's time at the target, if it takes any."""
        return max(self.activities, key=lambda name: self.activities[name], default=None)

    @property
    def resource(self) -> Literal["cpu", "wait"]:
        """Whether the phase spends most of its time at the target on the CPU, or waiting."""
        half_s = sum(self.activities.values()) / 2
        return "cpu" if self.activities.get("cpu", 0.0) > half_s else "wait"


@dataclass(frozen=True)
class Evidence:
    """Everything that runs, samples and the simulation have shown."""

    spec: ProfileSpec
    series: Series
    phase_times: Sequence[PhaseTimes]
    breakdowns: dict[int, TimeBreakdown]
    """Where the simulated time goes, by size."""
    locations: dict[str, str] = field(default_factory=dict)
    """The line of code where each phase begins."""
    sampled: Sequence[RoleSamples] = ()
    hot_keys: Sequence[HotKey] = ()
    """The keys that the store was asked for most at the largest size that was run, the hottest
    first.
    """
    is_sockets_only: bool = False
    """Whether nothing could be simulated. `breakdowns` then has estimates, or no time at all."""
    find_culprit: Callable[[Quantity, str | None], str | None] = lambda amount, activity: None
    """Returns the line of the user's code that causes an amount with this main activity, if any."""
    host_bytes: float = math.inf
    """The memory of one of the cluster's hosts."""

    @property
    def at_target(self) -> TimeBreakdown:
        """The breakdown of the job's time at the target."""
        return self.breakdowns[self.spec.target]

    @cached_property
    def run_at_target(self) -> Resolved:
        """The run on this machine, as if it had as many ranks as the target."""
        return resolve(self.spec.real_run_spec(self.spec.target))

    @cached_property
    def measured(self) -> dict[Metric, Quantity]:
        """Each measured figure with its growth."""
        return fit_series(self.series, self.spec.target)

    @cached_property
    def simulated(self) -> list[Quantity]:
        """Each of `phase_times` with its growth."""
        return [times.quantity(self.spec.target) for times in self.phase_times]

    def simulated_s(self, entity: str, phase: str, n: int) -> float:
        """Return the time of a role's phase on the simulated critical path at `n` ranks."""
        if phase == PROGRAM:  # the estimate of a program's traffic has none of its CPU time
            return 0.0
        by_phase = {(times.entity, times.phase): times.seconds for times in self.phase_times}
        return by_phase.get((role_of(entity), phase), {}).get(n, 0.0)

    @cached_property
    def excess(self) -> dict[Metric, Amount]:
        """The seconds by which measured CPU, extrapolated to the target, exceeds the simulated time
        of the same phase. Only phases where even the lower bound clearly does so are included.
        """
        if self.spec.is_of_release:
            return {}  # emucoll's own Python says nothing about the speed of that release
        excess = {}
        for metric, quantity in self.measured.items():
            # The groups' AllGathers are cut short in the runs, and grow from one member upwards.
            # Their CPU time therefore cannot be compared with the model's.
            if metric.phase == GROUPS or metric.resource != "cpu" or not _is_fitted(quantity):
                continue
            on_path_s = self.simulated_s(metric.entity, metric.phase, self.spec.target)
            # A server also uses simulated CPU off the critical path, while no rank waits for it.
            simulated_s = max(on_path_s, self.at_target.served_s.get(metric.entity, 0.0))
            clearly_more_s = self._min_excess_factor(metric) * simulated_s
            negligible_s = MIN_FINDING_SHARE * self.at_target.total_s
            low, value, high, _ = quantity.at_target
            if low > max(clearly_more_s, negligible_s):
                excess[metric] = Amount(low - on_path_s, value - on_path_s, high - on_path_s)
        return excess

    def _min_excess_factor(self, metric: Metric) -> float:
        """Return the factor by which measured CPU has to exceed the simulated time to count. It is
        larger where this machine is expected to be slower than the simulated cluster anyway.
        """
        if role_of(metric.entity) == "rank":
            is_loop = any(loop.phase == metric.phase for loop in self.run_at_target.local_work)
            return MIN_EXCESS_OF_LOOP if is_loop else MIN_EXCESS
        is_real = metric.entity in self.spec.real_servers
        return MIN_EXCESS_OF_REAL_SERVER if is_real else MIN_EXCESS_OF_PYTHON_SERVER

    @property
    def whole(self) -> Amount:
        """The time that shares refer to: the simulated time, and the measured CPU beyond it."""
        simulated = Amount.exactly(self.at_target.total_s)
        if not self.at_target.is_simulated and self.simulated:
            simulated = add_up(time.at_target for time in self.simulated)
        whole = add_up([simulated, *self.excess.values()])
        return whole._replace(is_supported=simulated.is_supported or self.is_sockets_only)


def role_of(entity: str) -> str:
    """Return `rank` for a single one, such as `rank 7`, and any other entity as it is."""
    return entity.partition(" ")[0]


def fit_series(series: Series, target: int) -> dict[Metric, Quantity]:
    """Return the figures of runs over sockets with their growth."""
    quantities = {}
    for metric, by_size in series.items():
        noise = {"cpu": CPU_OF_RUNS, "memory": MEASURED}.get(metric.resource)
        noise = noise or noise_of_count(by_size)
        quantities[metric] = Quantity.fit(by_size, noise, target, **metric._asdict())
    return quantities


def _is_fitted(quantity: Quantity) -> bool:
    return quantity.growth.failure != NOT_ENOUGH_SIZES and all(quantity.values.values())


def phase_costs(evidence: Evidence, min_weight_s: float = MIN_GAIN_S) -> Iterator[JobCost]:
    """Yield the times of the phases, and the ranks' memory and connections if these grow for each
    rank and hurt at least as much as `min_weight_s`.
    """
    for metric in evidence.excess:
        yield _measured_cost(evidence, evidence.measured[metric])
    for metric, amount in evidence.measured.items():
        is_limited = metric.entity == "rank" and metric.resource in ("memory", "connections")
        if is_limited and _is_fitted(amount) and amount.is_superlinear:
            cost = _measured_cost(evidence, amount)
            if cost.in_seconds(amount.at_target.low) >= min_weight_s:
                yield cost
    # A phase whose measured CPU counts is not reported again with its simulated time.
    measured = {
        (role_of(each.entity), each.phase) for each in evidence.excess if each.phase != PROGRAM
    }
    for times, amount in zip(evidence.phase_times, evidence.simulated, strict=True):
        if amount.at_target.value > 0 and (times.entity, times.phase) not in measured:
            yield _simulated_cost(evidence, times, amount)


def _measured_cost(evidence: Evidence, amount: Quantity) -> JobCost:
    """Return the cost of a figure that was measured here and extrapolated to the target."""
    *_, (smaller, at_smaller), (largest, measured) = amount.values.items()
    cost = JobCost(amount=amount)
    if amount.growth.failure:
        exponent = exponent_between(smaller, at_smaller, largest, measured)
        cost = replace(cost, note=f"Between the two largest sizes, it grows as n^{exponent:z.2f}.")
    if amount.resource != "cpu":
        target = evidence.spec.target
        limit: float = MAX_CONNECTIONS_PER_RANK
        if amount.resource == "memory":
            limit = evidence.host_bytes / max(
                host_sizes(evidence.run_at_target.spec.ranks_per_host)
            )
        cost = replace(cost, ranks=target, is_prohibitive=amount.at_target.low > limit * target)
    elif not evidence.is_sockets_only:
        # At the largest size, the whole is the simulated time plus the CPU measured beyond it.
        excess_s = max(0.0, measured - evidence.simulated_s(amount.entity, amount.phase, largest))
        cost = replace(cost, share=measured / (evidence.breakdowns[largest].total_s + excess_s))
    return _explain(evidence, cost)


def _simulated_cost(evidence: Evidence, times: PhaseTimes, amount: Quantity) -> JobCost:
    """Return the cost of a phase's time on the simulated critical path."""
    largest = max(evidence.spec.n)
    whole_at_largest_s = evidence.breakdowns[largest].total_s
    # A single rank is named only if it is the straggler at every size.
    key = times.entity, times.phase
    stragglers = {breakdown.stragglers.get(key) for breakdown in evidence.breakdowns.values()}
    straggler = stragglers.pop() if len(stragglers) == 1 else None
    parts = {
        part: seconds
        for part, seconds in evidence.at_target.parts.items()
        if part.entity == times.entity and part.phase in times.phases and seconds > 0
    }
    cost = JobCost(
        stacks=phase_stacks(evidence.run_at_target, parts, evidence.locations),
        amount=replace(amount, entity=straggler or times.entity),
        largest_size=largest,
        share=times.seconds[largest] / whole_at_largest_s if whole_at_largest_s else None,
        note=_qualify_growth(evidence, amount),
    )
    return _explain(evidence, cost, times.main_activity)


def _qualify_growth(evidence: Evidence, amount: Quantity) -> str | None:
    """Say why the growth of a simulated phase means little, if it does."""
    if amount.phase == START_SKEW and amount.growth.orders != [ONE]:
        return "This growth is not a trend, because --start-skew decides when the last rank starts."
    if sum(seconds > 0 for seconds in amount.values.values()) > MIN_POINTS:
        return None
    takes_time = [amount.values.get(n, 0.0) > 0 for n in evidence.spec.n]
    if takes_time.count(False) > takes_time.count(True):
        which = "most" if any(takes_time) else "all"
        return f"Its growth is uncertain, because it is 0 at {which} of the sizes that were run."
    return "There are too few sizes to be sure of its growth."


def _explain(evidence: Evidence, cost: JobCost, activity: str | None = None) -> JobCost:
    """Give a cost its cause, its remedy and its source location. `activity` is what takes most of a
    simulated phase's time, such as "sleep".
    """
    amount = cost.amount
    location = _find_location(evidence, amount)
    is_emucolls = location is None or short_path(location).startswith("emucoll/")
    is_users = not is_emucolls and amount.phase != SERVER_PHASE
    # Finding the line may take another simulation, which a negligible phase is not worth.
    if cost.seconds is None or amount.at_target.value >= MIN_FINDING_SHARE * evidence.whole.value:
        culprit = evidence.find_culprit(amount, activity)
        location, is_users = culprit or location, is_users or culprit is not None
    place = Place(location, user_location=location if is_users else None)
    if not is_users and amount.kind == "simulated":
        phase = _single_phase(evidence, amount.phase)
        real = find_real_code(evidence.run_at_target, role_of(amount.entity), phase)
        place = place._replace(real_code=None if real is None else real.location)
    return replace(cost, place=place, bottleneck=_known_bottleneck(evidence, amount, activity))


def _known_bottleneck(
    evidence: Evidence, amount: Quantity, activity: str | None
) -> Bottleneck | None:
    """Return the most specific of the known bottlenecks that explain an amount."""
    run, phase, largest = evidence.run_at_target, amount.phase, max(evidence.spec.n)
    if (group_phase := parse_group_phase(phase)) is not None:
        return bottleneck_of_groups(group_phase, run.spec)
    keys = evidence.hot_keys if amount.entity == "store" else ()
    if (of_keys := bottleneck_of_keys([key.requests for key in keys], largest)) is not None:
        count = f"At {largest:,} ranks, {keys[0].key!r} was requested {keys[0].requests:,} times."
        return of_keys._replace(cause=f"{of_keys.cause} {count}")
    least = amount.growth.exponent.low if amount.growth.exponent else 0.0
    query = BottleneckQuery(amount.entity, phase, amount.resource, activity, least)
    bottleneck = find_bottleneck(query, run.plan, run.nroots)
    is_allgather = phase in (MERGED_GATHERS, *(gather.phase for gather in run.plan.gathers))
    if bottleneck is None and is_allgather:
        return ring_bottleneck(_slowest_gathers(evidence), evidence.spec.target)
    return bottleneck


def _slowest_gathers(evidence: Evidence) -> list[Gather]:
    """Return the plan's AllGathers that take much of the time at the target, the longest first."""
    # A profile merges several AllGathers into one phase, whose `phases` has the time of each.
    merged = (times.phases for times in evidence.phase_times if times.phase == MERGED_GATHERS)
    phase_s = next(merged, {})
    min_s = MIN_SHARE_TO_ADVISE * max(phase_s.values(), default=0.0)
    gathers = evidence.run_at_target.plan.gathers
    slow = [gather for gather in gathers if phase_s.get(gather.phase, 0.0) >= min_s]
    return sorted(slow, key=lambda gather: -phase_s.get(gather.phase, 0.0))


def _single_phase(evidence: Evidence, phase: str) -> str:
    """Return the slowest AllGather for all of them together, and any other phase as it is."""
    return _slowest_gathers(evidence)[0].phase if phase == MERGED_GATHERS else phase


def _find_location(evidence: Evidence, amount: Quantity) -> str | None:
    """Return the source line where a phase of ranks begins, or a server's hottest function."""
    phase = _single_phase(evidence, amount.phase)
    if phase == START_SKEW:  # it passes before any code of the job runs
        return None
    if phase in evidence.locations:
        return evidence.locations[phase]
    return hottest_function(evidence.sampled, amount.entity) if phase == SERVER_PHASE else None
