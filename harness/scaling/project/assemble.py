"""Turns simulated times into the parts of a projection's result."""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from emucoll.harness.results.phases import left_out_phases
from emucoll.harness.runtime.simulation.groups import KindFigures
from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.scaling.estimate.projection.designs import Projection
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    PhaseFactors,
    phase_time_per_sample,
    quantile_interval,
    total_time_per_sample,
)
from emucoll.harness.scaling.project.held_out_error import (
    evidence_parts,
)
from emucoll.harness.scaling.project.published import published_ratio
from emucoll.harness.scaling.project.schema import (
    Evidence,
    ProjectedGroups,
    ProjectedPhase,
    ProjectedPlan,
    SpeedUp,
)
from emucoll.harness.scaling.project.spec import (
    ProjectSpec,
)
from emucoll.harness.spec.group_plan import default_group_init
from emucoll.harness.spec.profiles.inputs import Input, Origin
from emucoll.harness.spec.profiles.job_keys import SKEW, VERSION
from emucoll.harness.spec.profiles.loader import Value

PlanAndSize: TypeAlias = tuple[str, int]


def project_plan(
    spec: ProjectSpec,
    plan: str,
    n: int,
    projection: Projection,
    factors: PhaseFactors | None,
    evidence: Sequence[Evidence],
) -> ProjectedPlan:
    """Return the prediction for one plan with `n` ranks.

    `factors` are the effects of the sampled clusters; None if there are no intervals.
    """
    by_size = projection.by_size
    times = by_size[n]
    phases = []
    for name, outer in times.within.items():
        low = high = None
        if factors is not None:
            low, high = quantile_interval(phase_time_per_sample(times, factors, name))
        seconds = {size: run.phases.get(name, 0.0) for size, run in by_size.items()}
        phases.append(
            ProjectedPhase(
                name=name,
                seconds=times.phases[name],
                low_s=low,
                high_s=high,
                law=projection.name_growth(seconds),
                within=outer,
            )
        )
    total_low_s = total_high_s = None
    if factors is not None:
        total_low_s, total_high_s = quantile_interval(total_time_per_sample(times, factors))
    # The model's errors in the runs that validated this plan's formation and AllGathers.
    parts = evidence_parts(spec, plan, evidence)
    errors = [checked.error for checked in evidence if checked.part in parts]
    groups = [_project_groups(figures, projection) for figures in times.groups]
    # `within` maps each phase to the one that contains it, so a leaf is not among its values.
    leaf_phases = [name for name in times.phases if name not in times.within.values()]
    return ProjectedPlan(
        groups=groups,
        group_init=(spec.group_init or default_group_init(None if plan in spec.pairs else plan))
        if groups and spec.workload.supports("group_init")
        else None,
        dominant_kind=max(groups, key=lambda group: group.seconds).kind if groups else None,
        name=plan,
        n=n,
        total_s=times.total_s,
        low_s=total_low_s,
        high_s=total_high_s,
        held_out_error=max(errors, default=None),
        largest_phase=max(leaf_phases, key=lambda name: times.phases[name]),
        phases=phases,
        # A script without a process group initializes no communicator, so it leaves nothing out.
        left_out=left_out_phases(times.longest_s) if times.longest_s else [],
        allgather_s=times.allgather_s,
        computing_s=times.computing_s,
        extrapolated_from=list(times.extrapolated_from),
    )


def _project_groups(figures: KindFigures, projection: Projection) -> ProjectedGroups:
    """Return the `figures` of one kind of process groups, with the complexity of each over the
    simulated sizes.
    """
    figures_by_size = {
        n: at_size
        for n, times in projection.by_size.items()
        for at_size in times.groups
        if at_size.kind == figures.kind
    }

    def complexity_of(field: str) -> str:
        return projection.name_growth(
            {n: getattr(each, field) for n, each in figures_by_size.items()}
        )

    return ProjectedGroups(
        kind=figures.kind,
        count=figures.groups,
        size=figures.size,
        seconds=figures.seconds,
        connections=figures.connections,
        requests=figures.requests,
        descriptors=figures.descriptors,
        laws={
            field: complexity_of(field)
            for field in ("seconds", "connections", "requests", "descriptors")
        },
    )


def compare_plans(
    spec: ProjectSpec, nominal: dict[PlanAndSize, Times], sampled: dict[PlanAndSize, PhaseFactors]
) -> list[SpeedUp]:
    """Compare each plan with the slowest one at the same size. The interval is that of the ratios
    sample by sample, since all plans were simulated on the same sampled clusters.
    """
    speed_ups = []
    for n in spec.n:
        base = max(spec.names, key=lambda plan: nominal[plan, n].total_s)
        for plan in spec.names:
            if plan == base:
                continue
            low = high = None
            if (base, n) in sampled and (plan, n) in sampled:
                base_s = total_time_per_sample(nominal[base, n], sampled[base, n])
                plan_s = total_time_per_sample(nominal[plan, n], sampled[plan, n])
                low, high = quantile_interval(base_s / plan_s)
            ratio = nominal[base, n].total_s / nominal[plan, n].total_s
            published = published_ratio(base, plan, n)
            speed_ups.append(
                SpeedUp(
                    plan=plan, base=base, n=n, ratio=ratio, low=low, high=high, published=published
                )
            )
    return speed_ups


def list_inputs(values: Mapping[str, Value], origin: Origin = "profile") -> list[Input]:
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
        if key not in ("nvlink_multicast", SKEW, VERSION)  # words, and an input is a number
    ]
