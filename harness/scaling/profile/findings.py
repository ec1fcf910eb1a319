"""Turns evidence into findings: what will dominate at the target, the worst first.

Measured CPU is extrapolated to the target by its fitted growth; seconds of virtual time are
simulated at the target itself. Where a phase's measured CPU comes to more than its simulated time,
the CPU counts, because the simulation knows messages, but not what code computes. An extrapolation
far beyond the measured sizes is only known between bounds, so the lower bound decides whether there
is a finding.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import median
from typing import Any, Literal

import msgspec

from emucoll.harness.results.analysis.exact_growth import (
    MIN_SIZES,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    exponent_between,
    fit_exact_growth,
)
from emucoll.harness.results.analysis.growth import (
    CONSTANT,
    Exponent,
    Extrapolation,
    Growth,
    fit_growth,
)
from emucoll.harness.results.schema import HotKey
from emucoll.harness.runtime.ranks.state import START_SKEW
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
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE, worst_first
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.schema import UNITS, Finding
from emucoll.harness.scaling.profile.simulate import TimeBreakdown
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.plans.steps import Gather
from emucoll.programs.program import PROGRAM

MIN_VISIBLE_SHARE = 0.5
"""The least share of the time predicted by a complexity that has to be on the critical path for
that complexity to hold. The rest may be hidden, because other ranks are waited for at the same
time.
"""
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
MAX_BYTES_PER_RANK = float(1 << 30)
MAX_CONNECTIONS_PER_RANK = 32_768.0  # as many again come in, and it has 65,536 ports
"""The connections that a rank may make, and with MAX_BYTES_PER_RANK the memory that it may use,
before a job cannot start. Findings about these resources are ranked by their share of the limit, as
findings about time are by their share of the time.
"""
_LIMITS_PER_RANK = {"memory": MAX_BYTES_PER_RANK, "connections": MAX_CONNECTIONS_PER_RANK}
MIN_SUPERLINEAR_EXPONENT = 1.4
"""The exponent above which the memory or connections of all ranks grow faster than their number."""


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

    @property
    def simulated_points(self) -> list[tuple[int, float]]:
        """The simulated sizes at which the phase takes any time, in order, with its seconds."""
        sizes = sorted(self.seconds.keys() - {self.extrapolated_size})
        return [(n, self.seconds[n]) for n in sizes if self.seconds[n] > 0]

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
    find_culprit: Callable[[Finding, str | None], str | None] = lambda finding, activity: None
    """Returns the line of the user's code that causes a finding with this main activity, if any."""

    @property
    def at_target(self) -> TimeBreakdown:
        """Where the time goes at the target."""
        return self.breakdowns[self.spec.target]

    @property
    def is_simulated(self) -> bool:
        """Whether the target was simulated instead of extrapolated."""
        return self.at_target.is_simulated

    @cached_property
    def run_at_target(self) -> Resolved:
        """The run on this machine, as if it had as many ranks as the target."""
        return resolve(self.spec.real_run_spec(self.spec.target))

    @cached_property
    def growth_by_metric(self) -> dict[Metric, Growth]:
        """How each measured figure grows."""
        return {metric: fit_measured_growth(by_size) for metric, by_size in self.series.items()}

    @cached_property
    def values_at_target(self) -> dict[Metric, Extrapolation]:
        """The value of each measured figure at the target, if it can be extrapolated."""
        return {
            metric: extrapolated
            for metric, growth in self.growth_by_metric.items()
            if (extrapolated := growth.at(self.spec.target)) is not None
        }

    def simulated_s(self, entity: str, phase: str, n: int) -> float:
        """Return the time of a role's phase on the simulated critical path at `n` ranks."""
        if phase == PROGRAM:  # the estimate of a program's traffic has none of its CPU time
            return 0.0
        by_phase = {(times.entity, times.phase): times.seconds for times in self.phase_times}
        return by_phase.get((_role(entity), phase), {}).get(n, 0.0)

    @cached_property
    def excess_s(self) -> dict[Metric, float]:
        """The seconds by which measured CPU, extrapolated to the target, exceeds the simulated time
        of the same phase. Only phases where even the lower bound clearly does so are included.
        """
        excess_s = {}
        for metric, measured in self.values_at_target.items():
            # The groups' AllGathers are cut short in the runs, and grow from one member upwards.
            # Their CPU time therefore cannot be compared with the model's.
            if metric.phase == GROUPS:
                continue
            on_path_s = self.simulated_s(metric.entity, metric.phase, self.spec.target)
            # A server also uses simulated CPU off the critical path, while no rank waits for it.
            simulated_s = max(on_path_s, self.at_target.served_s.get(metric.entity, 0.0))
            clearly_more_s = self._min_excess_factor(metric) * simulated_s
            negligible_s = MIN_FINDING_SHARE * self.at_target.total_s
            if metric.resource == "cpu" and measured.low > max(clearly_more_s, negligible_s):
                excess_s[metric] = measured.value - on_path_s
        return excess_s

    def _min_excess_factor(self, metric: Metric) -> float:
        """Return the factor by which measured CPU has to exceed the simulated time to count. It is
        larger where this machine is expected to be slower than the simulated cluster anyway.
        """
        if _role(metric.entity) == "rank":
            is_loop = any(loop.phase == metric.phase for loop in self.run_at_target.local_work)
            return MIN_EXCESS_OF_LOOP if is_loop else MIN_EXCESS
        is_real = metric.entity in self.spec.real_servers
        return MIN_EXCESS_OF_REAL_SERVER if is_real else MIN_EXCESS_OF_PYTHON_SERVER

    @property
    def whole_s(self) -> float:
        """The time that findings' shares refer to: the simulated time, and the measured CPU beyond
        it.
        """
        return self.at_target.total_s + sum(self.excess_s.values())


def _role(entity: str) -> str:
    """Return `rank` for a single one, such as `rank 7`, and any other entity as it is."""
    return entity.partition(" ")[0]


def ranked_findings(evidence: Evidence) -> list[Finding]:
    """Return all findings, the worst at the target first."""
    return worst_first(weighted_findings(evidence))


def weighted_findings(
    evidence: Evidence, min_share_of_limit: float = MIN_FINDING_SHARE
) -> list[tuple[float, Finding]]:
    """Return all findings, each after its weight. They have no texts yet.

    Time is weighted by its share of the whole, and memory and connections by their share of a
    rank's limit. Extrapolated amounts are weighted by their lower bound.
    """
    target, whole_s = evidence.spec.target, evidence.whole_s
    weighted: list[tuple[float, Finding]] = []
    # Measured CPU that exceeds its simulated time. It was added to `whole_s`, so all is reported.
    for metric, excess_s in evidence.excess_s.items():
        if evidence.is_sockets_only and excess_s < MIN_FINDING_SHARE * whole_s:
            continue  # without a simulation, even the smallest phase exceeds its simulated time
        weight = evidence.values_at_target[metric].low / whole_s
        weighted.append((weight, _measured_finding(evidence, metric)))
    # The ranks' memory and connections, if they grow per rank and use a notable share of its limit.
    for metric, amount in evidence.values_at_target.items():
        limit = _LIMITS_PER_RANK.get(metric.resource) if metric.entity == "rank" else None
        if limit is None or not _grows_faster_than_ranks(evidence.growth_by_metric[metric]):
            continue
        weight = amount.low / target / limit  # per rank, of the limit
        if weight >= min_share_of_limit:
            weighted.append((weight, _measured_finding(evidence, metric)))
    # The phases on the simulated critical path, unless their measured CPU was reported above.
    measured_phases = {
        (_role(metric.entity), metric.phase)
        for metric in evidence.excess_s
        if metric.phase != PROGRAM
    }
    for times in evidence.phase_times:
        share = times.seconds[target] / whole_s if whole_s else 0.0
        if share >= MIN_FINDING_SHARE and (times.entity, times.phase) not in measured_phases:
            weighted.append((share, _simulated_finding(evidence, times, share)))
    return weighted


def fit_measured_growth(by_size: dict[int, list[float]]) -> Growth:
    """Return how a measured figure grows over the sizes."""
    return fit_growth(list(by_size), list(by_size.values()))


def _grows_faster_than_ranks(growth: Growth) -> bool:
    """Return whether the amount of all ranks together clearly grows faster than their number."""
    exponent = growth.exponent
    return exponent is not None and exponent.low > 1.0 and exponent.value > MIN_SUPERLINEAR_EXPONENT


def _measured_finding(evidence: Evidence, metric: Metric) -> Finding:
    """Return the finding about a figure that was measured here and extrapolated to the target."""
    assert metric.resource != "messages", "no job runs out of them"
    growth, at_target = evidence.growth_by_metric[metric], evidence.values_at_target[metric]
    largest = max(evidence.series[metric])
    measured = median(evidence.series[metric][largest])
    finding = Finding(
        entity=metric.entity,
        phase=metric.phase,
        resource=metric.resource,
        kind="measured",
        law=growth.fits[0].law if growth.fits else NONE_FITS,
        laws=[fit.law for fit in growth.fits],
        **exponent_fields(growth.exponent),
        at_target=at_target.value,
        at_target_low=at_target.low,
        at_target_high=at_target.high,
        largest_size=largest,
        at_largest_size=measured,
        growth_note=None if growth.fits else _describe_last_growth(evidence.series[metric]),
        text="",
    )
    if metric.resource == "cpu":  # memory and connections have no share of the time
        # At the largest size, the whole is the simulated time plus the CPU measured beyond it.
        excess_s = max(0.0, measured - evidence.simulated_s(metric.entity, metric.phase, largest))
        # Each complexity that fits predicts another time at the target, and so another share.
        other_phases_s = evidence.whole_s - at_target.value
        fitted_s = {fit.law: fit.at(evidence.spec.target) for fit in growth.fits}
        shares = {law: seconds / (other_phases_s + seconds) for law, seconds in fitted_s.items()}
        whole_at_largest_s = evidence.breakdowns[largest].total_s + excess_s
        finding = msgspec.structs.replace(
            finding,
            share=None if evidence.is_sockets_only else measured / whole_at_largest_s,
            share_at_target=at_target.value / evidence.whole_s,
            shares_by_law=shares if len(shares) > 1 else {},
        )
    return _complete(evidence, finding)


def _describe_last_growth(by_size: Mapping[int, Sequence[float]]) -> str | None:
    """Say how the median grows between the two largest sizes, if it is positive at both."""
    smaller, largest = sorted(by_size)[-2:]
    at_smaller, at_largest = median(by_size[smaller]), median(by_size[largest])
    if at_smaller <= 0 or at_largest <= 0:
        return None
    exponent = exponent_between(smaller, at_smaller, largest, at_largest)
    return f"Between the two largest sizes, it grows as n^{exponent:z.2f}."


def _simulated_finding(evidence: Evidence, times: PhaseTimes, share_at_target: float) -> Finding:
    """Return the finding about a phase's time on the simulated critical path."""
    largest, complexity = max(evidence.spec.n), fit_complexity(times)
    whole_at_largest_s = evidence.breakdowns[largest].total_s
    # A single rank is named only if it is the straggler at every size.
    key = times.entity, times.phase
    stragglers = {breakdown.stragglers.get(key) for breakdown in evidence.breakdowns.values()}
    straggler = stragglers.pop() if len(stragglers) == 1 else None
    finding = Finding(
        entity=times.entity if straggler is None else straggler,
        phase=times.phase,
        resource=times.resource,
        kind="simulated",
        law=complexity,
        laws=[complexity],
        **exponent_fields(estimate_exponent(times)),
        at_target=times.seconds[evidence.spec.target],
        share_at_target=share_at_target,
        share=times.seconds[largest] / whole_at_largest_s if whole_at_largest_s else None,
        largest_size=largest,
        at_largest_size=times.seconds[largest],
        growth_note=_qualify_growth(evidence, times, complexity),
        text="",
    )
    return _complete(evidence, finding, times.main_activity)


def _qualify_growth(evidence: Evidence, times: PhaseTimes, complexity: str) -> str | None:
    if times.phase == START_SKEW and complexity != CONSTANT:
        return "This growth is not a trend, because --start-skew decides when the last rank starts."
    return _explain_few_sizes(evidence, times) if complexity == NOT_ENOUGH_SIZES else None


def _explain_few_sizes(evidence: Evidence, times: PhaseTimes) -> str:
    """Say why too few sizes show how a simulated phase grows."""
    takes_time = [times.seconds.get(n, 0.0) > 0 for n in evidence.spec.n]
    if takes_time.count(False) > takes_time.count(True):
        which = "most" if any(takes_time) else "all"
        return f"Its growth is uncertain, because it is 0 at {which} of the sizes that were run."
    return "There are too few sizes to be sure of its growth."


def _complete(evidence: Evidence, finding: Finding, activity: str | None = None) -> Finding:
    """Complete a finding with its cause, remedy, source location and amounts per rank. `activity`
    is what takes most of a simulated phase's time, such as "sleep".
    """
    spec, bottleneck = evidence.spec, _known_bottleneck(evidence, finding, activity)
    location = evidence.find_culprit(finding, activity) or _find_location(evidence, finding)
    # Seconds are those of one rank. Other amounts are sums over all ranks.
    is_time = UNITS.get(finding.resource) == "s"
    assert finding.at_target is not None
    return msgspec.structs.replace(
        finding,
        per_rank_at_target=finding.at_target if is_time else finding.at_target / spec.target,
        in_total_at_target=finding.at_target * spec.target if is_time else finding.at_target,
        location=location,
        **remedy_fields(bottleneck),
    )


def _known_bottleneck(
    evidence: Evidence, finding: Finding, activity: str | None
) -> Bottleneck | None:
    """Return the most specific of the known bottlenecks that explain a finding."""
    run, phase, largest = evidence.run_at_target, finding.phase, max(evidence.spec.n)
    if (group_phase := parse_group_phase(phase)) is not None:
        return bottleneck_of_groups(group_phase, run.spec)
    keys = evidence.hot_keys if finding.entity == "store" else ()
    if (of_keys := bottleneck_of_keys([key.requests for key in keys], largest)) is not None:
        count = f"At {largest:,} ranks, {keys[0].key!r} was requested {keys[0].requests:,} times."
        return of_keys._replace(cause=f"{of_keys.cause} {count}")
    query = BottleneckQuery(finding.entity, phase, finding.resource, activity, finding.low or 0.0)
    bottleneck = find_bottleneck(query, run.plan, run.nroots)
    is_allgather = phase in (MERGED_GATHERS, *(gather.phase for gather in run.plan.gathers))
    if bottleneck is None and is_allgather:
        return ring_bottleneck(_slowest_gathers(evidence), evidence.spec.target)
    return bottleneck


def remedy_fields(bottleneck: Bottleneck | None) -> dict[str, Any]:
    """Return a known bottleneck as keyword arguments of Finding."""
    return {} if bottleneck is None else {"cause": bottleneck.cause, "known_fix": bottleneck.fix}


def _slowest_gathers(evidence: Evidence) -> list[Gather]:
    """Return the plan's AllGathers that take much of the time at the target, the longest first."""
    # A profile merges several AllGathers into one phase, whose `phases` has the time of each.
    merged = (times.phases for times in evidence.phase_times if times.phase == MERGED_GATHERS)
    phase_s = next(merged, {})
    min_s = MIN_SHARE_TO_ADVISE * max(phase_s.values(), default=0.0)
    gathers = evidence.run_at_target.plan.gathers
    slow = [gather for gather in gathers if phase_s.get(gather.phase, 0.0) >= min_s]
    return sorted(slow, key=lambda gather: -phase_s.get(gather.phase, 0.0))


def _find_location(evidence: Evidence, finding: Finding) -> str | None:
    """Return the source line where a phase of ranks begins, or a server's hottest function."""
    phase = finding.phase
    if phase == START_SKEW:  # it passes before any code of the job runs
        return None
    if phase == MERGED_GATHERS:  # all AllGathers together; point to the slowest one
        phase = _slowest_gathers(evidence)[0].phase
    if phase in evidence.locations:
        return evidence.locations[phase]
    return hottest_function(evidence.sampled, finding.entity) if phase == SERVER_PHASE else None


def exponent_fields(exponent: Exponent | None) -> dict[str, Any]:
    """Return a growth exponent and its bounds as keyword arguments of Finding and GrowthFigure."""
    if exponent is None:
        return {}
    return {"exponent": exponent.value, "low": exponent.low, "high": exponent.high}


def fit_complexity(times: PhaseTimes) -> str:
    """Return the complexity of a phase's simulated time, such as "n log n", fitted to the largest
    sizes at which the phase takes any time.

    At the target, a part of the time may be hidden, because other ranks are waited for at the same
    time. So if nothing fits, the complexity of the sizes below the target holds, provided that at
    least MIN_VISIBLE_SHARE of the time that it predicts is on the critical path.
    """
    sizes = [n for n, _ in times.simulated_points]
    seconds = [times.seconds[n] for n in sizes]
    fit = fit_exact_growth(sizes[-MIN_SIZES:], seconds[-MIN_SIZES:])
    if fit.text == NONE_FITS and len(sizes) > MIN_SIZES:
        below_target = fit_exact_growth(sizes[:-1][-MIN_SIZES:], seconds[:-1][-MIN_SIZES:])
        # Compare the predicted with the simulated growth from the second largest to the largest.
        predicted_factor = below_target.growth_factor(sizes[-2], sizes[-1])
        if MIN_VISIBLE_SHARE * predicted_factor <= seconds[-1] / seconds[-2] <= predicted_factor:
            fit = below_target
    return CONSTANT if fit.text == "1" else fit.text  # the fit writes O(1) as "1"


def estimate_exponent(times: PhaseTimes) -> Exponent | None:
    """Return the exponent between the two largest sizes, with a range.

    The range is that of the exponents between the largest size and each of the three before it.
    Only simulated sizes at which the phase takes any time count. None where there are fewer than
    two.
    """
    points = times.simulated_points[-4:]
    if len(points) < 2:
        return None
    *smaller, largest = points
    exponents = [exponent_between(*point, *largest) for point in smaller]
    return Exponent(value=exponents[-1], low=min(exponents), high=max(exponents))
