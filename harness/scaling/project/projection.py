"""Projects plans to clusters, and adds what a user does with their times: the limits at which the
job fails, and advice. All results are marked `projected`.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING

import numpy as np

from emucoll.errors import AlgorithmError
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.phases import NCCL_INIT_PHASES
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.result.warnings import group_warnings, plan_warnings
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.projection.designs import (
    Design,
    Projection,
    project_designs,
    sampling_size,
)
from emucoll.harness.scaling.estimate.projection.simulators import Simulators, simulate
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    PhaseFactors,
    is_uncertain,
    sample_clusters,
    total_time_per_sample,
    with_values,
)
from emucoll.harness.scaling.estimate.wording import describe_extrapolation
from emucoll.harness.scaling.project.advice import advise
from emucoll.harness.scaling.project.assemble import (
    PlanAndSize,
    compare_plans,
    list_inputs,
    project_plan,
)
from emucoll.harness.scaling.project.assumptions import list_assumptions
from emucoll.harness.scaling.project.carried import (
    calibration_warnings,
    carried_phases,
    with_default_plan,
)
from emucoll.harness.scaling.project.held_out_error import (
    ModelEvidence,
    find_evidence,
    require_evidence,
)
from emucoll.harness.scaling.project.limits import failure_warnings, find_failures
from emucoll.harness.scaling.project.published import published_points
from emucoll.harness.scaling.project.schema import (
    Failure,
    ProjectResult,
    Sensitivity,
)
from emucoll.harness.scaling.project.spec import (
    ProjectSpec,
    check,
    rank_order_warnings,
)
from emucoll.harness.scaling.project.tasks import (
    check_runs,
    checked_task,
    make_run_spec,
    make_task,
    with_retries_enforced,
)
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.plan_file import content_of
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.resolved import resolve

if TYPE_CHECKING:
    from emucoll.harness.scaling.project.script import RecordedScript

MIN_SAMPLES = 20
"""The fewest samples for which one is expected to fall beyond each end of the interval."""
_VALUE_CHANGE = 0.02
"""The relative change of a value with which its influence is measured."""
_MIN_ELASTICITY_SHOWN = 0.01
"""The smallest influence that is reported."""


def projection_warnings(spec: ProjectSpec) -> list[RunWarning]:
    """Return the warnings that the projection of `spec` would have, without projecting. Raises
    UsageError.
    """
    return _warnings(spec, find_cluster(spec.cluster, max(spec.n)), find_evidence(spec))


def project_init_s(spec: ProjectSpec) -> float:
    """Return the seconds that the one plan of `spec` takes at its one size, process groups
    included. Raises UsageError, Undecided.
    """
    return simulate_start_up(spec).total_s


def simulate_start_up(spec: ProjectSpec) -> Times:
    """Simulate the one plan of `spec` at its one size. Raises UsageError, Undecided."""
    (plan,), (n,) = spec.names, spec.n
    check(spec)
    require_evidence(spec)
    cluster = find_cluster(spec.cluster, n)
    check_runs(spec, cluster)
    return simulate(with_retries_enforced(make_task(plan, n, spec, cluster)))


def start_up_failures(spec: ProjectSpec, times: Times) -> list[Failure]:
    """Return the limits at which the job fails that `simulate_start_up` has given `times` for."""
    (plan,), (n,) = spec.names, spec.n
    cluster = find_cluster(spec.cluster, n)
    task_of_size = partial(make_task, plan, spec=spec, cluster=cluster)
    failures = find_failures(spec, cluster, {n: times}, task_of_size, searched_ranks=0)
    return [failure for failure in failures if failure.from_n <= n]


def project(
    spec: ProjectSpec,
    progress: Callable[[str, float], None] = lambda *_: None,
    *,
    detailed: bool = True,
    script_progress: Progress | None = None,
) -> ProjectResult:
    """Project all plans of `spec` to all its sizes.

    `progress` receives the current stage and the share of it that is done, from 0 to 1. With
    `detailed` False, the extra simulations for complexities, sensitivities and advice are skipped.
    `script_progress` shows the runs of a script. Raises UsageError, and RunFailed if a
    script fails.
    """
    spec = with_default_plan(spec)
    check(spec)
    cluster = find_cluster(spec.cluster, max(spec.n))
    validations = find_evidence(spec)
    check_runs(spec, cluster)
    order_warnings = rank_order_warnings(spec)
    recorded: RecordedScript | None = None
    if (recorder := projection_of(spec).recorder) is not None:
        recorded = resolve_name(recorder)(spec, cluster, script_progress or Progress(enabled=False))
    script_of_size = recorded.job_of_size if recorded else lambda _: None
    largest = spec.names[0], max(spec.n)

    def prepare(job: ProjectSpec) -> Task:
        return checked_task(job)._replace(script=script_of_size(job.n[0]))

    def task_of(plan: str, n: int, variant: Cluster) -> Task:
        return make_task(plan, n, spec, variant)._replace(script=script_of_size(n))

    raised = _raise_each_value(spec, cluster) if spec.draws and detailed else {}
    design = partial(
        Design,
        sizes=spec.n,
        cluster=cluster,
        groups=spec.groups,
        samples=sample_clusters(cluster, spec.draws, spec.seed, spec.workload.makes_own_calls),
        changes=list(raised.values()),
        needs_growth=detailed and recorded is None,
    )
    with _explain_other_sizes(spec), Simulators() as simulators:
        designs = [design(partial(task_of, plan)) for plan in spec.names]
        projected = project_designs(simulators, designs, partial(progress, "simulating"))
        projections = dict(zip(spec.names, projected, strict=True))
        nominal = {(plan, n): projections[plan].by_size[n] for plan in spec.names for n in spec.n}
        script_job = script_of_size(max(spec.n))
        # A script without a process group needs neither the store nor NCCL.
        has_limits = detailed and (script_job is None or script_job.connections)
        failures = _find_failures(spec, cluster, projected[0]) if has_limits else []
        advice, together = (
            advise(spec, nominal[largest], prepare, simulators, progress)
            if spec.advice and detailed
            else ([], None)
        )
    sampled: dict[PlanAndSize, PhaseFactors] = {}
    plans, sensitivities = [], list[Sensitivity]()
    for (plan, n), times in nominal.items():
        if (factors := projections[plan].factors.get(n)) is not None:
            if recorded is not None:  # a script may create some kinds of groups only in a large job
                count = spec.draws + len(raised) * (n == max(spec.n))
                factors = dict.fromkeys(times.phases, np.ones(count)) | factors
            sampled[plan, n] = {phase: each[: spec.draws] for phase, each in factors.items()}
            if n == max(spec.n) and raised and times.total_s:
                of_raised = {phase: each[spec.draws :] for phase, each in factors.items()}
                sensitivities += _sensitivities(plan, n, times, raised, of_raised)
        plans.append(
            project_plan(
                spec, plan, n, projections[plan], sampled.get((plan, n)), validations.evidence
            )
        )
    first_run = make_run_spec(*largest, spec, cluster)
    script, script_warnings = None, list[RunWarning]()
    if recorded is not None:
        task = make_task(*largest, spec, cluster)
        script, script_warnings = recorded.summarize(task, nominal[largest])
    return ProjectResult(
        kind="projected",
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=True,
        warnings=[
            *failure_warnings(spec, failures),
            *script_warnings,
            *order_warnings,
            *_extrapolation_warnings(nominal),
            *_warnings(spec, cluster, validations),
        ],
        fails=failures,
        cluster=cluster.profile.text,
        inputs=list_inputs(cluster.profile.values),
        plans=plans,
        # The phases of NCCL's initialization that any of the plans lacks, in NCCL's order.
        left_out=[
            name for name in NCCL_INIT_PHASES if any(name in plan.left_out for plan in plans)
        ],
        carried=carried_phases(spec, first_run, cluster),
        advice=advice,
        advice_together=together,
        speed_ups=compare_plans(spec, nominal, sampled),
        sensitivities=sensitivities,
        grounds=validations.evidence,
        published=published_points(spec.plan),
        assumptions=list_assumptions(spec, resolve(first_run), cluster),
        script=script,
    )


def _extrapolation_warnings(nominal: Mapping[PlanAndSize, Times]) -> Iterator[RunWarning]:
    """Warn once of each design whose time was extrapolated."""
    by_size = sorted(nominal.items(), key=lambda entry: entry[0][1])
    largest = {plan: times for (plan, _), times in by_size if times.extrapolated_from}
    for plan, times in largest.items():
        text = describe_extrapolation(plan, times.extrapolated_from, times.unfinished)
        text += " It lacks any cost that appears only in larger jobs."
        yield RunWarning(code="allgather-extrapolated", text=text)


@contextmanager
def _explain_other_sizes(spec: ProjectSpec) -> Iterator[None]:
    """Say why an AllGather has failed at a size that the user has not asked for."""
    try:
        yield
    except AlgorithmError as error:
        if error.nranks not in spec.n:
            error.evidence += (
                f"\n`emucoll project` also simulates {error.nranks:,} ranks, to fit the growth. "
                "To simulate only one size, use `emucoll run --world virtual`."
            )
        raise


def _raise_each_value(spec: ProjectSpec, cluster: Cluster) -> dict[str, Cluster]:
    """Return for each uncertain value the cluster in which it alone is a little higher."""
    values = cluster.profile.values
    return {
        key: with_values(
            cluster, {**values, key: value._replace(value=value.value * (1 + _VALUE_CHANGE))}
        )
        for key, value in values.items()
        if is_uncertain(key, value, has_batches=spec.workload.makes_own_calls)
    }


def _find_failures(spec: ProjectSpec, cluster: Cluster, first: Projection) -> list[Failure]:
    """Return the ways in which the first plan fails."""
    simulated_ranks = sum(first.by_size) + spec.draws * sampling_size(max(spec.n), spec.groups)
    task_of_size = partial(make_task, spec.names[0], spec=spec, cluster=cluster)
    # Searching for the sizes may add a fifth to the ranks that are simulated anyway.
    return find_failures(spec, cluster, first.by_size, task_of_size, simulated_ranks // 5)


def _sensitivities(
    plan: str, n: int, times: Times, keys: Iterable[str], factors: PhaseFactors
) -> Iterator[Sensitivity]:
    """Yield the influence of the cluster's values on a plan that takes `times`, where it is worth
    showing. `factors` has how the phases change if the value of each of `keys` is raised.
    """
    for key, total_s in zip(keys, total_time_per_sample(times, factors), strict=True):
        # The elasticity is the total's change in percent if the value changes by 1 %.
        elasticity = math.log(float(total_s) / times.total_s) / math.log(1 + _VALUE_CHANGE)
        if abs(elasticity) >= _MIN_ELASTICITY_SHOWN:
            yield Sensitivity(plan=plan, n=n, value=key, elasticity=elasticity)


def _warnings(spec: ProjectSpec, cluster: Cluster, validations: ModelEvidence) -> list[RunWarning]:
    """Return the warnings of a projection: of its plans and groups, of sizes beyond the validated
    ones, of few samples, and of assumed values.
    """
    warnings = [
        warning
        for plan in spec.plan
        for warning in plan_warnings(plan, content_of(plan), max(spec.n))
    ]
    warnings += validations.warnings
    first_run = make_run_spec(spec.names[0], max(spec.n), spec, cluster)
    warnings += calibration_warnings(spec, first_run, cluster)
    if spec.groups:
        warnings += group_warnings(first_run)
    largest_validated = max((part.largest_n for part in validations.evidence), default=0)
    if max(spec.n) > largest_validated:
        text = (
            f"The model was checked against runs of at most {largest_validated:,} ranks, with "
            f"latencies of milliseconds. It was not checked for {max(spec.n):,} ranks or for "
            "latencies of microseconds. Its times for barriers, for NCCL's loops over all ranks "
            "and for the framework's start-up were not checked at all."
        )
        warnings.append(RunWarning(code="extrapolated", text=text))
    if 0 < spec.draws < MIN_SAMPLES:
        text = (
            f"--draws {spec.draws} gives too few samples for a reliable 90% interval. Use "
            f"--draws {MIN_SAMPLES} or more."
        )
        warnings.append(RunWarning(code="few-draws", text=text))
    assumed = [key for key, value in cluster.profile.values.items() if value.source is None]
    if assumed:
        text = f"These values of {spec.cluster} are assumed, not measured: {', '.join(assumed)}."
        warnings.append(RunWarning(code="assumed", text=text))
    return warnings
