"""Project plans to clusters: simulate every plan at every size in virtual time, and find how much
the cluster's uncertain values change the result.

The requested sizes are simulated in full. For the interval, the same plans are simulated with
values drawn from their ranges, but with at most MAX_DRAWN_RANKS ranks. For a larger size, each
phase is taken to change by the same factor as there, since it consists of the same steps, serial
servers and loops at both sizes. All results are marked `projected`.
"""

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.exact_growth import law_of
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.phases import NCCL_INIT_PHASES, left_out_phases
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.result.warnings import group_warnings, plan_warnings
from emucoll.harness.runtime.validation import check_group_options
from emucoll.harness.scaling.project.groups import KindFigures
from emucoll.harness.scaling.project.held_out_error import Grounds, find_evidence, parts_of
from emucoll.harness.scaling.project.published import published_points, published_ratio
from emucoll.harness.scaling.project.schema import (
    Evidence,
    ProjectedGroups,
    ProjectedPhase,
    ProjectedPlan,
    ProjectResult,
    Sensitivity,
    SpeedUp,
)
from emucoll.harness.scaling.project.simulate import Simulators, Task, Times, simulate
from emucoll.harness.scaling.project.spec import (
    DEADLINE_S,
    ProjectSpec,
    check,
    hosts_of,
    rank_order_warnings,
)
from emucoll.harness.spec.group_plan import default_init
from emucoll.harness.spec.layouts import Grouping, kinds_of, with_any_size
from emucoll.harness.spec.profiles.clusters import (
    Cluster,
    Hosts,
    Setting,
    find_cluster,
    sequential_hosts,
)
from emucoll.harness.spec.profiles.inputs import Input, Origin
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.run import check as check_run
from emucoll.loading import find_plan

MAX_DRAWN_RANKS = 2048
"""The largest number of ranks with which drawn values are simulated."""
LAW_SIZES = (512, 1024, 2048, 4096, 8192)
"""The sizes that are simulated in addition, to find laws of growth, if they are below the largest
requested one.
"""
MIN_SIZES = 5
"""The number of sizes that are simulated at least, for the laws of growth."""
LOW_QUANTILE, HIGH_QUANTILE = 0.05, 0.95
"""The quantiles of the draws that limit the interval."""
_ENOUGH_DRAWS = 20
"""The fewest draws for which one is expected to fall beyond each end of the interval."""
_VALUE_CHANGE = 0.02
"""The relative change of a value with which its influence is measured."""
_MIN_ELASTICITY_SHOWN = 0.01
"""The smallest influence that is reported."""
_MIN_SHARE_TO_SCALE = 1e-6
"""Parts below this share of the total are not scaled: their factor would be meaningless."""

Array = npt.NDArray[np.float64]


def spec_of(plan: str, n: int, spec: ProjectSpec, cluster: Cluster) -> Spec:
    """Return the run whose simulation shows how long `plan` takes with `n` ranks. Raises UsageError
    if the groups do not fit.
    """
    grouping = spec.groups if n in spec.n else with_any_size(spec.groups) or ()
    return Spec(
        nranks=n,
        plan=plan,
        formation=find_plan(plan).formation.name,
        allgather=None,
        record_bytes=None,
        channels=spec.channels,
        ranks_per_host=cluster.gpus_per_host
        if spec.ranks_per_host is None
        else spec.ranks_per_host,
        nvls=has_nvls(plan, cluster.has_nvls if spec.nvls is None else spec.nvls),
        groups=kinds_of(grouping, n),
        group_init=spec.group_init or (default_init(plan) if grouping else None),
        group_callers=spec.group_callers,
        group_barrier=spec.group_barrier,
        used_groups=spec.used_groups,
        seed=spec.seed,
        deadline_s=DEADLINE_S,
        handshake_s=DEADLINE_S,
        world="virtual",
        cluster=spec.cluster,
    )


def warnings_of(spec: ProjectSpec) -> list[RunWarning]:
    """Return the warnings that the projection of `spec` would have, without projecting. Raises
    UsageError, Undecided.
    """
    return _warnings(spec, find_cluster(spec.cluster, max(spec.n)), find_evidence(spec))


def init_s(plan: str, cluster: str, n: int, validation: tuple[str, ...]) -> float:
    """Return the seconds that `plan` takes to initialize `n` ranks on `cluster`. `validation` lists
    files with results of `emucoll validate`, which may be needed as evidence for the plan's parts.
    Raises UsageError, Undecided.
    """
    spec = ProjectSpec(plan=(plan,), n=(n,), cluster=cluster, draws=0, validation=validation)
    check(spec)
    find_evidence(spec)
    found = find_cluster(cluster, n)
    found.check_room(n, found.gpus_per_host)
    setting = setting_of(found, sequential_hosts(n, found.gpus_per_host))
    return simulate(Task(spec_of(plan, n, spec, found), setting)).total_s


def setting_of(cluster: Cluster, hosts: Hosts) -> Setting:
    """Return the conditions of a run on the cluster. All AllGathers are simulated in rounds for all
    ranks at once, and nothing but times is recorded.
    """
    return replace(cluster.setting(hosts), played_above=0, times_alone=True)


@dataclass(frozen=True)
class DrawFactors:
    """How much each draw changes one plan at one size."""

    factors: dict[str, Array]
    """The ratio of each part's time in every draw to its time with the cluster's own values. See
    `exclusive_times`.
    """


def project(
    spec: ProjectSpec,
    progress: Callable[[str, float], None] = lambda *_: None,
    *,
    explains: bool = True,
) -> ProjectResult:
    """Project all plans to all sizes. `progress` is told what is done and which share of it, from 0
    to 1. Unless it `explains`, nothing is simulated for laws and sensitivities. Raises UsageError,
    Undecided.
    """
    check(spec)
    cluster = find_cluster(spec.cluster, max(spec.n))
    grounds = find_evidence(spec)
    _check_runs(spec, cluster)
    order_warnings = rank_order_warnings(spec)
    sizes = _sizes(spec) if explains else sorted(spec.n)
    with Simulators() as simulators:
        simulated = _Simulations(spec, cluster, simulators, progress)
        centres = simulated.simulate_sizes(sizes)
        drawn = simulated.simulate_draws() if spec.draws else {}
        sensitivities = simulated.sensitivities(centres) if spec.draws and explains else []
    plans = [
        _project_plan(
            spec,
            plan,
            n,
            sizes,
            centres,
            drawn.get((plan, ranks_for_draws(n, spec.groups))),
            grounds.evidence,
        )
        for plan in spec.plan
        for n in spec.n
    ]
    return ProjectResult(
        kind="projected",
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=True,
        warnings=[*order_warnings, *_warnings(spec, cluster, grounds)],
        cluster=cluster.profile.text,
        inputs=inputs_of(cluster.profile.values),
        plans=plans,
        left_out=[
            name for name in NCCL_INIT_PHASES if any(name in plan.left_out for plan in plans)
        ],
        speed_ups=_speed_ups(spec, centres, drawn),
        sensitivities=sensitivities,
        grounds=grounds.evidence,
        published=published_points(spec.plan),
    )


def _check_runs(spec: ProjectSpec, cluster: Cluster) -> None:
    """Raise UsageError for hosts and groups that do not fit, before the long simulations."""
    for plan in spec.plan:
        for n in spec.n:
            check_run(run := spec_of(plan, n, spec, cluster))
            cluster.check_room(n, run.ranks_per_host)
            check_group_options(resolve(run))
    hosts_of(spec.rank_order, max(spec.n), cluster, spec.seed, spec.ranks_per_host)


def ranks_for_draws(n: int, groups: Grouping = ()) -> int:
    """Return the number of ranks with which drawn values are simulated for a projection to `n`
    ranks. A layout keeps two replicas, and a file's groups have no other size.
    """
    if not groups:
        return min(MAX_DRAWN_RANKS, n)
    layout = with_any_size(groups)
    return n if layout is None else min(n, max(2, MAX_DRAWN_RANKS // layout.unit) * layout.unit)


def _sizes(spec: ProjectSpec) -> list[int]:
    """Return the requested sizes, and as many smaller ones as a law of growth needs."""
    largest = max(spec.n)
    if (layout := with_any_size(spec.groups)) is not None:
        replicas = (largest // layout.unit >> halvings for halvings in range(MIN_SIZES))
        return sorted({*spec.n, *(count * layout.unit for count in replicas if count > 1)})
    if spec.groups:
        return sorted(spec.n)
    # A rank alone on the last host slows a whole ring, so unequal hosts come in whole turns.
    turn = sum(spec.ranks_per_host) if isinstance(spec.ranks_per_host, tuple) else 1
    sizes = {*spec.n, *(n - n % turn for n in LAW_SIZES if turn <= n < largest)}
    part = largest // 2
    while len(sizes) < MIN_SIZES and part > 1:
        sizes.add(part - part % turn or part)
        part //= 2
    return sorted(sizes)


@dataclass(frozen=True)
class _Simulations:
    """The simulations that a projection needs."""

    spec: ProjectSpec
    cluster: Cluster
    simulators: Simulators
    progress: Callable[[str, float], None]

    def simulate_sizes(self, sizes: Sequence[int]) -> dict[tuple[str, int], Times]:
        """Simulate every plan at every size, and return the times by plan and size. The largest
        runs come first, so that none of them occupies a single core at the end.
        """
        wanted = [(plan, n) for n in sorted(sizes, reverse=True) for plan in self.spec.plan]
        tasks = [self._task(plan, n, self.cluster) for plan, n in wanted]
        shares = np.cumsum([n for _, n in wanted]) / sum(n for _, n in wanted)
        times = self.simulators.simulate_all(
            tasks, lambda count: self.progress("sizes", float(shares[count - 1]))
        )
        return dict(zip(wanted, times, strict=True))

    def simulate_draws(self) -> dict[tuple[str, int], DrawFactors]:
        """Simulate every plan with draws of the cluster's uncertain values, and return their
        influence by plan and size.
        """
        clusters = sample_clusters(self.cluster, self.spec.draws, self.spec.seed)
        return self._simulate_variants(
            "draws", {ranks_for_draws(n, self.spec.groups) for n in self.spec.n}, clusters
        )

    def sensitivities(self, centres: dict[tuple[str, int], Times]) -> list[Sensitivity]:
        """Return the influence of each uncertain value on each plan's total at the largest size. It
        is scaled to that size in the same way as the draws.
        """
        values, largest = self.cluster.profile.values, max(self.spec.n)
        uncertain = [key for key, value in values.items() if _is_uncertain(key, value)]
        nudged = []
        for key in uncertain:
            value = values[key]._replace(value=values[key].value * (1 + _VALUE_CHANGE))
            nudged.append(with_values(self.cluster, {**values, key: value}))
        found = []
        for (plan, _), changed in self._simulate_variants(
            "sensitivities", {ranks_for_draws(largest, self.spec.groups)}, nudged
        ).items():
            centre = centres[plan, largest]
            totals = total_time_per_draw(centre, changed)
            assert totals is not None
            for key, total_s in zip(uncertain, totals, strict=True):
                elasticity = math.log(float(total_s) / centre.total_s) / math.log(1 + _VALUE_CHANGE)
                if abs(elasticity) >= _MIN_ELASTICITY_SHOWN:
                    found.append(
                        Sensitivity(plan=plan, n=largest, value=key, elasticity=elasticity)
                    )
        return found

    def _simulate_variants(
        self, what: str, sizes: set[int], changed: Sequence[Cluster]
    ) -> dict[tuple[str, int], DrawFactors]:
        """Simulate every plan on each of the `changed` clusters, and return the influence of the
        changes by plan and size.
        """
        wanted = [(plan, n) for n in sorted(sizes, reverse=True) for plan in self.spec.plan]
        clusters = [self.cluster, *changed]
        tasks = [self._task(plan, n, each) for plan, n in wanted for each in clusters]
        shares = np.cumsum([task.spec.nranks for task in tasks])
        times = self.simulators.simulate_all(
            tasks, lambda count: self.progress(what, float(shares[count - 1] / shares[-1]))
        )
        its = (times[at : at + len(clusters)] for at in range(0, len(times), len(clusters)))
        return {key: factors_of(each[0], each[1:]) for key, each in zip(wanted, its, strict=True)}

    def _task(self, plan: str, n: int, cluster: Cluster) -> Task:
        """Return the simulation of `plan` with `n` ranks on `cluster`."""
        hosts = hosts_of(
            self.spec.rank_order, n, self.cluster, self.spec.seed, self.spec.ranks_per_host
        )
        return Task(spec_of(plan, n, self.spec, cluster), setting_of(cluster, hosts))


def _is_uncertain(key: str, value: Value) -> bool:
    """Return whether the value has a range and influences a simulation."""
    return value.low < value.high and key.partition(".")[0] in (
        "latency",
        "cpu",
        "network",
        "loops",
        "pytorch",
    )


def sample_clusters(cluster: Cluster, draws: int, seed: int) -> list[Cluster]:
    """Return `draws` copies of the cluster whose uncertain values are drawn from their ranges (see
    `quantile`), independently of each other.

    The draws form a Latin hypercube: the distribution of each value is divided into as many equally
    likely sections as there are draws, and one draw lies in each. So even few draws cover both
    ends.
    """
    numbers = random.Random(f"project {seed}")
    drawn = {
        key: [quantile(value, where) for where in _stratified_sample(draws, numbers)]
        for key, value in cluster.profile.values.items()
        if _is_uncertain(key, value)
    }
    return [
        with_values(cluster, {**cluster.profile.values, **dict(zip(drawn, each, strict=True))})
        for each in zip(*drawn.values(), strict=True)
    ] or [cluster] * draws  # there are no combinations if no value is uncertain


def _stratified_sample(count: int, numbers: random.Random) -> list[float]:
    """Return `count` random numbers in random order, one from each of `count` equal sections
    between 0 and 1.
    """
    order = list(range(count))
    numbers.shuffle(order)
    return [(each + numbers.random()) / count for each in order]


def quantile(value: Value, where: float) -> Value:
    """Return an uncertain value at the quantile `where`, from 0 to 1, of its distribution.

    Half of the distribution lies on either side of the most likely value, and is uniform there on a
    logarithmic scale, or on a linear one if the range reaches 0. If the range extends to one side
    only, the other half lies at the value itself.
    """
    low, high = (value.low, value.value) if where < 0.5 else (value.value, value.high)
    part = 2 * where - (where >= 0.5)
    found = low * (high / low) ** part if low > 0 else low + (high - low) * part
    return value._replace(value=found)


def with_values(cluster: Cluster, values: dict[str, Value]) -> Cluster:
    """Return the cluster with other values."""
    return replace(cluster, profile=cluster.profile._replace(values=values))


def factors_of(centre: Times, drawn: Sequence[Times]) -> DrawFactors:
    """Return the factor by which each draw changes each part's time, relative to `centre`, the run
    with the cluster's nominal values.
    """
    names, of_draws = exclusive_times(centre), [exclusive_times(each) for each in drawn]
    least_s = _MIN_SHARE_TO_SCALE * centre.total_s
    factors = {}
    for name, seconds in names.items():
        values = np.array([each.get(name, 0.0) for each in of_draws])
        factors[name] = values / seconds if seconds > least_s else np.ones(len(drawn))
    return DrawFactors(factors)


def exclusive_times(times: Times) -> dict[str, float]:
    """Return the mean time of each phase without the phases within it. These parts add up to the
    mean of the ranks' total times.
    """
    within: dict[str, float] = {}
    for name, outer in times.within.items():
        if outer is not None:
            within[outer] = within.get(outer, 0.0) + times.phases[name]
    return {name: seconds - within.get(name, 0.0) for name, seconds in times.phases.items()}


def _project_plan(
    spec: ProjectSpec,
    plan: str,
    n: int,
    sizes: Sequence[int],
    centres: dict[tuple[str, int], Times],
    drawn: DrawFactors | None,
    grounds: Sequence[Evidence],
) -> ProjectedPlan:
    """Return the prediction for one plan at one size. `drawn` is None if nothing was drawn."""
    times = centres[plan, n]
    known = [size for size in sizes if size <= max(spec.n)]
    phases = []
    for name, outer in times.within.items():
        low, high = _interval(_phase_time_per_draw(times, drawn, name))
        law = law_of(known, [centres[plan, size].phases.get(name, 0.0) for size in known])
        phases.append(
            ProjectedPhase(
                name=name,
                seconds=times.phases[name],
                low_s=low,
                high_s=high,
                law=law.text,
                within=outer,
            )
        )
    low, high = _interval(total_time_per_draw(times, drawn))
    held_out = [each.error for each in grounds if each.part in parts_of(plan)]
    groups = [
        _project_kind(kind, {size: centres[plan, size] for size in known}) for kind in times.groups
    ]
    return ProjectedPlan(
        groups=groups,
        group_init=(spec.group_init or default_init(plan)) if groups else None,
        dominant_kind=max(groups, key=lambda each: each.seconds).kind if groups else None,
        name=plan,
        n=n,
        total_s=times.total_s,
        low_s=low,
        high_s=high,
        held_out_error=max(held_out) if held_out else None,
        largest_phase=max(_leaf_phases(times), key=lambda name: times.phases[name]),
        phases=phases,
        left_out=left_out_phases(times.phases),
    )


def _project_kind(kind: KindFigures, by_size: dict[int, Times]) -> ProjectedGroups:
    """Return one kind of groups, with the laws of its figures over the sizes."""
    same = {
        n: each for n, times in by_size.items() for each in times.groups if each.kind == kind.kind
    }
    return ProjectedGroups(
        kind=kind.kind,
        count=kind.groups,
        size=kind.size,
        seconds=kind.seconds,
        connections=kind.connections,
        requests=kind.requests,
        descriptors=kind.descriptors,
        laws={
            name: law_of(list(same), [getattr(each, name) for each in same.values()]).text
            for name in ("seconds", "connections", "requests", "descriptors")
        },
    )


def _leaf_phases(times: Times) -> list[str]:
    """Return the phases that contain no others."""
    outer = set(times.within.values())
    return [name for name in times.phases if name not in outer]


def _phase_time_per_draw(times: Times, drawn: DrawFactors | None, phase: str) -> Array | None:
    """Return the time of one phase in every draw, including the phases within it."""
    if drawn is None:
        return None
    return _sum(
        seconds * drawn.factors[name]
        for name, seconds in exclusive_times(times).items()
        if name in drawn.factors and (name == phase or name.startswith(f"{phase}."))
    )


def total_time_per_draw(times: Times, drawn: DrawFactors | None) -> Array | None:
    """Return the total time in every draw."""
    if drawn is None:
        return None
    here = exclusive_times(times)
    mean_s = sum(here.values())
    whole = _sum(
        seconds * drawn.factors[name] for name, seconds in here.items() if name in drawn.factors
    )
    return whole * (times.total_s / mean_s) if mean_s else whole


def _sum(arrays: Iterable[Array]) -> Array:
    """Return the sum of arrays, entry by entry; a single 0 if there are none."""
    total: Array = np.zeros(1)
    for each in arrays:
        total = total + each
    return total


def _interval(values: Array | None) -> tuple[float | None, float | None]:
    """Return the limits of the interval, or None for both if nothing was drawn."""
    if values is None:
        return None, None
    low, high = np.quantile(values, (LOW_QUANTILE, HIGH_QUANTILE))
    return float(low), float(high)


def _speed_ups(
    spec: ProjectSpec,
    centres: dict[tuple[str, int], Times],
    drawn: dict[tuple[str, int], DrawFactors],
) -> list[SpeedUp]:
    """Compare each plan with the slowest one at the same size. Both used the same draws."""
    found = []
    for n in spec.n if len(spec.plan) > 1 else ():
        base = max(spec.plan, key=lambda plan: centres[plan, n].total_s)
        for plan in spec.plan:
            if plan == base:
                continue
            low = high = None
            if drawn:
                at = ranks_for_draws(n, spec.groups)
                ours, theirs = (
                    total_time_per_draw(centres[each, n], drawn[each, at]) for each in (plan, base)
                )
                assert ours is not None and theirs is not None
                low, high = _interval(theirs / ours)
            ratio = centres[base, n].total_s / centres[plan, n].total_s
            found.append(
                SpeedUp(
                    plan=plan,
                    base=base,
                    n=n,
                    ratio=ratio,
                    low=low,
                    high=high,
                    published=published_ratio(base, plan, n),
                )
            )
    return found


def inputs_of(values: Mapping[str, Value], origin: Origin = "profile") -> list[Input]:
    """Return a cluster's values, each with its range and its source."""
    return [
        Input(
            name=key,
            value=value.value,
            low=value.low,
            high=value.high,
            unit=None,
            origin=origin,
            because=value.why if value.source is not None else f"assumed: {value.why}",
        )
        for key, value in values.items()
        if key != "nvlink_multicast"  # no number
    ]


def _warnings(spec: ProjectSpec, cluster: Cluster, grounds: Grounds) -> list[RunWarning]:
    """Warn of what the evidence for the model does not cover."""
    warnings = [warning for plan in spec.plan for warning in plan_warnings(plan)]
    warnings += grounds.warnings
    if spec.groups:
        warnings += group_warnings(spec_of(spec.plan[0], max(spec.n), spec, cluster))
    largest = max((part.largest_n for part in grounds.evidence), default=0)
    if max(spec.n) > largest:
        text = (
            f"the model was checked against runs of at most {largest} ranks whose messages were "
            f"milliseconds late; {max(spec.n)} ranks, latencies of microseconds, barriers, loops "
            "and what a framework does in front lie outside of that"
        )
        warnings.append(RunWarning(code="extrapolated", text=text))
    if 0 < spec.draws < _ENOUGH_DRAWS:
        text = (
            f"{spec.draws} draws are few for an interval that holds 90 % of them: --draws "
            f"{_ENOUGH_DRAWS} or more"
        )
        warnings.append(RunWarning(code="few-draws", text=text))
    assumed = [key for key, value in cluster.profile.values.items() if value.source is None]
    if assumed:
        text = f"assumed, not measured, of {spec.cluster}: {', '.join(assumed)}"
        warnings.append(RunWarning(code="assumed", text=text))
    return warnings
