"""Turns evidence into findings: what will dominate at the target, the worst first.

Measured CPU is extrapolated to the target by its growth law; seconds of virtual time are simulated
at the target itself. Where a phase's measured CPU comes to more than its simulated time, the CPU
counts, because the simulation knows messages, but not what code computes. An extrapolation far
beyond the measured sizes is only known between bounds, so the lower bound decides whether there is
a finding.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import median
from typing import Any, Literal

from emucoll.harness.formatting import format_quantity
from emucoll.harness.results.analysis.exact_growth import (
    ALL_ZERO,
    MIN_SIZES,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    Law,
    exponent_between,
    law_of,
)
from emucoll.harness.results.analysis.growth import (
    CONSTANT,
    Exponent,
    Extrapolation,
    Growth,
    fit_growth,
)
from emucoll.harness.results.schema import HotKey
from emucoll.harness.scaling.profile.hot_functions import hottest_function
from emucoll.harness.scaling.profile.known_bottlenecks import (
    GATHERS,
    MANY_KEYS,
    Bottleneck,
    BottleneckQuery,
    bottleneck_of_keys,
    find_bottleneck,
    ring_bottleneck,
)
from emucoll.harness.scaling.profile.measure import Metric, Series
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.schema import UNITS, Finding, ScarceResource
from emucoll.harness.scaling.profile.simulate import SERVING, Blame
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.plans.steps import Gather

MIN_VISIBLE_SHARE = 0.5
"""The least share of the time predicted by a law that has to be on the critical path for the law to
hold. The rest may be hidden, because other ranks are waited for at the same time.
"""
MAX_EXPONENT_DIFFERENCE = 0.05
"""The difference below which two exponents count as equal."""
MIN_SHARE_TO_ADVISE = 0.1
"""The share of the longest AllGather's time from which on another AllGather of the plan is included
in the advice.
"""
MIN_SHARE = 0.01
"""The share of the time at the target below which nothing is a finding."""
MIN_EXCESS, MIN_EXCESS_OF_LOOP, MIN_EXCESS_OF_REAL_SERVER, MIN_EXCESS_OF_PYTHON_SERVER = (
    1.5,
    3.0,
    3.0,
    10.0,
)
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
_REAL_SERVER_OPTIONS = {"root": "--root libnccl", "store": "--store torch"}
"""The option that runs the real server in place of emucoll's own."""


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
    skipped_size: int | None = None
    """The size whose seconds were extrapolated, not simulated, and therefore say nothing about the
    law.
    """

    @property
    def simulated_points(self) -> list[tuple[int, float]]:
        """The simulated sizes at which the phase takes any time, in order, with its seconds."""
        known_at = sorted(self.seconds.items())
        return [(n, seconds) for n, seconds in known_at if seconds > 0 and n != self.skipped_size]

    @property
    def resource(self) -> Literal["cpu", "wait"]:
        """What most of the time is: CPU or waiting."""
        return (
            "cpu" if self.activities.get("cpu", 0.0) > sum(self.activities.values()) / 2 else "wait"
        )


@dataclass(frozen=True)
class Evidence:
    """Everything that runs, samples and the simulation have shown."""

    spec: ProfileSpec
    series: Series
    timed: Sequence[PhaseTimes]
    blames: dict[int, Blame]
    places: dict[str, str] = field(default_factory=dict)
    """The line of code where each phase begins."""
    sampled: Sequence[RoleSamples] = ()
    hot_keys: Sequence[HotKey] = ()
    """The keys that the store was asked for most at the largest size that was run, the hottest
    first.
    """

    @property
    def at_target(self) -> Blame:
        """Where the time goes at the target."""
        return self.blames[self.spec.target]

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
        return {metric: growth_of(by_size) for metric, by_size in self.series.items()}

    @cached_property
    def values_at_target(self) -> dict[Metric, Extrapolation]:
        """The value of each measured figure at the target, where its growth tells one."""
        return {
            metric: said
            for metric, each in self.growth_by_metric.items()
            if (said := each.at(self.spec.target)) is not None
        }

    @cached_property
    def excess_s(self) -> dict[Metric, float]:
        """The seconds by which measured CPU exceeds the simulated time of the same phase at the
        target.

        Only clear excesses are there. CPU that the simulation charges a server counts as simulated,
        also while no rank waits for it.
        """
        target, total_s = self.spec.target, self.at_target.total_s
        simulated_s = {(each.entity, each.phase): each.seconds[target] for each in self.timed}
        declared = {each.phase for each in self.run_at_target.local_work}
        found = {}
        for metric, said in self.values_at_target.items():
            has_s = simulated_s.get(metric[:2], 0.0)
            times = self._min_excess(metric, declared)
            charged_s = max(has_s, self.at_target.served_s.get(metric.entity, 0.0))
            is_more = said.low > max(times * charged_s, MIN_SHARE * total_s)
            if metric.resource == "cpu" and is_more:
                found[metric] = said.value - has_s
        return found

    def _min_excess(self, metric: Metric, declared: Set[str]) -> float:
        """Return the factor by which measured CPU has to exceed the simulated time to count."""
        if metric.entity == "rank":
            return MIN_EXCESS_OF_LOOP if metric.phase in declared else MIN_EXCESS
        return (
            MIN_EXCESS_OF_REAL_SERVER
            if metric.entity in self.spec.real_servers
            else MIN_EXCESS_OF_PYTHON_SERVER
        )

    @property
    def whole_s(self) -> float:
        """The time that findings' shares refer to: the simulated time, and the measured CPU beyond
        it.
        """
        return self.at_target.total_s + sum(self.excess_s.values())


def ranked_findings(evidence: Evidence) -> list[Finding]:
    """Return all findings, the worst at the target first."""
    grown, there = evidence.growth_by_metric, evidence.values_at_target
    more, whole_s = evidence.excess_s, evidence.whole_s
    weighed: list[tuple[float, Finding]] = []
    for metric in more:  # all are part of the whole, so all are findings; sorted by lower bounds
        finding = _finding_of_measured(evidence, metric, grown[metric], there[metric], whole_s)
        weighed.append((there[metric].low / whole_s, finding))
    for metric, said in there.items():
        limit = _limit_per_rank(metric)
        if limit is None or not _grows_faster_than_ranks(grown[metric]):
            continue
        weight = said.low / evidence.spec.target / limit
        if weight > MIN_SHARE:
            weighed.append(
                (weight, _finding_of_measured(evidence, metric, grown[metric], said, None))
            )
    counted = {metric[:2] for metric in more}
    for each in evidence.timed:
        share = each.seconds[evidence.spec.target] / whole_s
        if share >= MIN_SHARE and (each.entity, each.phase) not in counted:
            weighed.append((share, _finding_of_time(evidence, each, share)))
    return [finding for _, finding in sorted(weighed, key=lambda one: -one[0])]


def fastest_growing(findings: Sequence[Finding]) -> Finding | None:
    """Return the finding that will overtake the verdict at some larger size; None where none
    will.
    """
    known_ones = [each for each in findings if each.exponent is not None]
    most = max((each.exponent or 0.0 for each in known_ones), default=0.0)
    # Findings are sorted: the first with nearly the highest exponent is the largest of those.
    fastest = next(
        (each for each in known_ones if (each.exponent or 0.0) > most - MAX_EXPONENT_DIFFERENCE),
        None,
    )
    if fastest is None or fastest is findings[0] or findings[0].exponent is None:
        return None
    assert fastest.low is not None and findings[0].high is not None
    return fastest if fastest.low > findings[0].high else None


def growth_of(by_size: dict[int, list[float]]) -> Growth:
    """Return how a measured figure grows over the sizes."""
    return fit_growth(list(by_size), list(by_size.values()))


def _limit_per_rank(metric: Metric) -> float | None:
    """Return how much of a resource one rank may take before a job cannot start; None for no
    limit.
    """
    if metric.entity != "rank":
        return None
    limits = {"memory": MAX_BYTES_PER_RANK, "connections": MAX_CONNECTIONS_PER_RANK}
    return limits.get(metric.resource)


def _grows_faster_than_ranks(grown: Growth) -> bool:
    """Return whether the amount of all ranks together clearly grows faster than their number."""
    return grown.exponent is not None and grown.exponent.low > 1.0 and grown.exponent.value > 1.4


def _finding_of_measured(
    evidence: Evidence, metric: Metric, grown: Growth, there: Extrapolation, whole_s: float | None
) -> Finding:
    """Return a finding about a measured figure. `whole_s` is the time of which it is a share, or
    None.
    """
    assert metric.resource != "messages", "no job runs out of them"
    by_size = evidence.series[metric]
    largest = max(by_size)
    before = median(by_size[largest])
    draft = _Draft(
        entity=metric.entity,
        phase=metric.phase,
        resource=metric.resource,
        law=grown.fits[0].law if grown.fits else NONE_FITS,
        laws=[fit.law for fit in grown.fits],
        exponent=grown.exponent,
        at_target=there.value,
        at_target_low=there.low,
        at_target_high=there.high,
        kind="measured",
        before=(largest, before),
        latest_exponent=_latest_exponent(by_size),
    )
    if whole_s is None:
        return _finding(evidence, draft)
    others_s = whole_s - there.value
    said = {fit.law: fit.at(evidence.spec.target) for fit in grown.fits}
    of_whole = replace(
        draft,
        share_at_target=there.value / whole_s,
        share=before / _whole_s(evidence, metric, largest, before),
        shares_by_law={law: its / (others_s + its) for law, its in said.items()}
        if len(said) > 1
        else {},
    )
    return _finding(evidence, of_whole)


def _latest_exponent(by_size: Mapping[int, Sequence[float]]) -> float | None:
    """Return the exponent between the two largest sizes."""
    fewer, largest = sorted(by_size)[-2:]
    before, last = median(by_size[fewer]), median(by_size[largest])
    if before <= 0 or last <= 0:
        return None
    return exponent_between(fewer, before, largest, last)


def _whole_s(evidence: Evidence, metric: Metric, n: int, measured_s: float) -> float:
    """Return the simulated time at `n` ranks, with one phase's time replaced by its measured CPU if
    that is more.
    """
    timed = {(each.entity, each.phase): each.seconds.get(n, 0.0) for each in evidence.timed}
    return evidence.blames[n].total_s + max(0.0, measured_s - timed.get(metric[:2], 0.0))


def _finding_of_time(evidence: Evidence, each: PhaseTimes, share: float) -> Finding:
    """Return a finding about a phase's simulated time."""
    largest = max(evidence.spec.n)
    law = law_over_sizes(each)
    draft = _Draft(
        entity=_entity_of(evidence, each),
        phase=each.phase,
        resource=each.resource,
        law=law,
        laws=[law],
        exponent=estimate_exponent(each),
        at_target=each.seconds[evidence.spec.target],
        share_at_target=share,
        share=each.seconds[largest] / evidence.blames[largest].total_s,
        kind="simulated",
        before=(largest, each.seconds[largest]),
        what=max(each.activities, key=lambda what: each.activities[what]),
    )
    return _finding(evidence, draft)


def _entity_of(evidence: Evidence, each: PhaseTimes) -> str:
    """Return the entity of a phase: its role, or a single rank that is the cause at every size."""
    key = (each.entity, each.phase)
    names = {blamed.alone.get(key) for blamed in evidence.blames.values()}
    (name, *others) = names
    return each.entity if others or name is None else name


@dataclass(frozen=True, kw_only=True)
class _Draft:
    """A finding before it is put into words. Fields are explained in `Finding`."""

    entity: str
    phase: str
    resource: ScarceResource
    kind: Literal["measured", "simulated"]
    law: str
    laws: list[str]
    exponent: Exponent | None
    at_target: float
    at_target_low: float | None = None
    at_target_high: float | None = None
    share_at_target: float | None = None
    share: float | None = None
    shares_by_law: dict[str, float] = field(default_factory=dict)
    before: tuple[int, float]
    """The largest size that was run, and the amount there."""
    latest_exponent: float | None = None
    """The exponent between the two largest sizes."""
    what: str | None = None
    """The activity that takes most of the time in the simulation."""


def _finding(evidence: Evidence, draft: _Draft) -> Finding:
    """Put a draft into words, with the known remedy and the place in the code."""
    run, target = evidence.run_at_target, evidence.spec.target
    least = 0.0 if draft.exponent is None else draft.exponent.low
    asked = BottleneckQuery(draft.entity, draft.phase, draft.resource, draft.what, least)
    likely = find_bottleneck(asked, run.plan, run.nroots)
    if likely is None and draft.phase in (GATHERS, *(each.phase for each in run.plan.gathers)):
        likely = ring_bottleneck(_slowest_gathers(evidence, run.plan.gathers), target)
    keys = evidence.hot_keys if draft.entity == "store" else ()
    of_store = bottleneck_of_keys([each.requests for each in keys], max(evidence.spec.n))
    likely = of_store or likely
    sentences = [_describe_amount(evidence, draft, likely)]
    is_ours = (
        draft.entity in _REAL_SERVER_OPTIONS and draft.entity not in evidence.spec.real_servers
    )
    if draft.kind == "measured" and is_ours:
        real = _REAL_SERVER_OPTIONS[draft.entity]
        sentences.append(f"It is emucoll's own, in Python: {real} measures the real one")
    if of_store is not None:
        others = ", as others were" if of_store is MANY_KEYS else ""
        times = f"{keys[0].requests} times at {max(evidence.spec.n)}"
        sentences.append(f"{keys[0].key!r} was asked for {times}{others}")
    if likely is not None:
        sentences.append(f"Avoided by {likely.fix}")
    location = _location(evidence, draft.entity, draft.phase)
    if location is not None:
        sentences.append(f"See {location}")
    is_time = UNITS.get(draft.resource) == "s"
    return Finding(
        entity=draft.entity,
        phase=draft.phase,
        resource=draft.resource,
        kind=draft.kind,
        law=draft.law,
        laws=draft.laws,
        **exponent_fields(draft.exponent),
        at_target=draft.at_target,
        at_target_low=draft.at_target_low,
        at_target_high=draft.at_target_high,
        per_rank_at_target=draft.at_target if is_time else draft.at_target / target,
        in_total_at_target=draft.at_target * target if is_time else draft.at_target,
        share_at_target=draft.share_at_target,
        share=draft.share,
        shares_by_law=draft.shares_by_law,
        location=location,
        known_fix=None if likely is None else likely.fix,
        text=". ".join(sentences),
    )


def _describe_amount(evidence: Evidence, draft: _Draft, likely: Bottleneck | None) -> str:
    """Return the first sentence: the phase, its amount here, how that grows, and to what."""
    unit, (size, here) = UNITS.get(draft.resource, ""), draft.before
    name = draft.phase if likely is None else f"{likely.name} ({draft.phase})"
    text = (
        f"{name}, {_describe_resource(draft.entity, draft.resource, draft.what)}: "
        f"{format_quantity(here, unit, decimals=1)} at {size} ranks"
    )
    if draft.share is not None:
        text += f" ({draft.share:.1%} of the whole)"
    is_late = _is_only_at_large_sizes(evidence, draft.entity, draft.phase)
    text += f", {_describe_growth(draft.laws or [draft.law], draft.exponent, is_late)}"
    text += f", {format_quantity(draft.at_target, unit, decimals=1)} at {evidence.spec.target}"
    if draft.law == NONE_FITS and draft.latest_exponent is not None:
        text += f" (as n^{draft.latest_exponent:.2f} between the two largest sizes)"
    if draft.kind == "simulated" and not evidence.is_simulated:
        text += " (carried on, not played)"
    if draft.at_target_low is not None and draft.at_target_high is not None:
        text += (
            f" [{format_quantity(draft.at_target_low, unit, decimals=1)}, "
            f"{format_quantity(draft.at_target_high, unit, decimals=1)}]"
        )
    if draft.shares_by_law:
        shares = (f"{share:.0%} (as {law})" for law, share in draft.shares_by_law.items())
        text += f", {' or '.join(shares)}"
    elif draft.share_at_target is not None:
        text += f", {draft.share_at_target:.0%}"
    return text


def _describe_resource(entity: str, resource: str, what: str | None) -> str:
    """Return the resource and its owner, as in `CPU of the store`."""
    if what == "sleep":
        how = "sleep"
    elif resource == "cpu":
        how = "CPU"
    else:
        how = resource if resource != "wait" else f"waiting ({what})"
    if entity == "rank":
        return f"{how} of {'a rank' if UNITS.get(resource) == 's' else 'all ranks'}"
    return f"{how} of {f'the {entity}' if entity in ('root', 'store') else f'{entity} alone'}"


def _slowest_gathers(evidence: Evidence, gathers: Sequence[Gather]) -> Sequence[Gather]:
    """Return the AllGathers that take much of the time, the longest first."""
    took_s = next((each.phases for each in evidence.timed if each.phase == GATHERS), {})
    least_s = MIN_SHARE_TO_ADVISE * max(took_s.values(), default=0.0)
    heavy = [each for each in gathers if took_s.get(each.phase, 0.0) >= least_s]
    return sorted(heavy, key=lambda each: -took_s.get(each.phase, 0.0))


def _location(evidence: Evidence, entity: str, phase: str) -> str | None:
    """Return the line where a phase of ranks begins, or the function that a server spends most CPU
    on.
    """
    if phase == GATHERS:
        gathers = evidence.run_at_target.plan.gathers
        phase = _slowest_gathers(evidence, gathers)[0].phase
    if phase in evidence.places:
        return evidence.places[phase]
    return hottest_function(evidence.sampled, entity) if phase == SERVING else None


def _is_only_at_large_sizes(evidence: Evidence, entity: str, phase: str) -> bool:
    """Return whether the phase takes no time at most of the simulated sizes below the target."""
    took_s = [
        each.seconds for each in evidence.timed if (each.entity, each.phase) == (entity, phase)
    ]
    there = [each.get(n, 0.0) > 0 for each in took_s for n in evidence.spec.n]
    return 2 * sum(there) < len(there)


def _describe_growth(laws: Sequence[str], exponent: Exponent | None, is_late: bool) -> str:
    """Return in words how an amount grows. Several laws may fit equally well."""
    if NOT_ENOUGH_SIZES in laws and not is_late:
        return "too few sizes tell how it grows"
    if NOT_ENOUGH_SIZES in laws:
        slope = "" if exponent is None else f"; there as n^{exponent.value:.2f}"
        return f"begins above most sizes that were run{slope}"
    growing = " or ".join(law for law in laws if law != CONSTANT)
    if CONSTANT in laws:
        return f"does not grow, or as {growing}" if growing else "does not grow"
    grows = (
        "grows by none of the laws" if growing in (NONE_FITS, ALL_ZERO) else f"grows as {growing}"
    )
    return grows if exponent is None else f"{grows} [{exponent.low:.2f}, {exponent.high:.2f}]"


def exponent_fields(exponent: Exponent | None) -> dict[str, Any]:
    """Return the exponent as the fields of findings and figures."""
    if exponent is None:
        return {}
    return {"exponent": exponent.value, "low": exponent.low, "high": exponent.high}


def law_over_sizes(each: PhaseTimes) -> str:
    """Return the law by which a phase's time grows, from the largest sizes at which it takes any.

    At the target, a part of the time may be hidden, because other ranks are waited for at the same
    time. So where no law fits, the law of the sizes before the target holds, if at least
    MIN_VISIBLE_SHARE of the time that it predicts is there.
    """
    known_at = each.simulated_points
    law = _law_of(known_at[-MIN_SIZES:])
    if law.text == NONE_FITS and len(known_at) > MIN_SIZES:
        *_, (largest, seconds), (target, at_target) = known_at
        before = _law_of(known_at[-MIN_SIZES - 1 : -1])
        grown = before.growth_factor(largest, target)
        if MIN_VISIBLE_SHARE * grown <= at_target / seconds <= grown:
            law = before
    return CONSTANT if law.text == "1" else law.text


def _law_of(known_at: Sequence[tuple[int, float]]) -> Law:
    """Return the law that fits the seconds at these sizes."""
    return law_of([n for n, _ in known_at], [seconds for _, seconds in known_at])


def estimate_exponent(each: PhaseTimes) -> Exponent | None:
    """Return the exponent between the two largest sizes, with a range.

    The range is that of the exponents between the largest size and each of the three before it.
    Only simulated sizes at which the phase takes any time count. None where there are fewer than
    two.
    """
    points = each.simulated_points[-4:]
    if len(points) < 2:
        return None
    n, seconds = points[-1]
    found = [exponent_between(fewer, before, n, seconds) + 0.0 for fewer, before in points[:-1]]
    return Exponent(found[-1], min(found), max(found))
