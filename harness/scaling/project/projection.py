"""Project plans to clusters: simulate every plan at every size in virtual time, and find how much
the cluster's uncertain values change the result.

The requested sizes are simulated in full. For the interval, the same plans are simulated with
values sampled from their ranges, but with at most MAX_SAMPLED_RANKS ranks. For a larger size, each
phase is taken to change by the same factor as there, since it consists of the same steps, serial
servers and loops at both sizes. All results are marked `projected`.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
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
from emucoll.harness.runtime.simulation.script_job import ScriptJob
from emucoll.harness.runtime.simulation.times import Task, Times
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
    ProjectedPlan,
    ProjectResult,
    Sensitivity,
)
from emucoll.harness.scaling.project.simulate import Simulators, simulate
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
from emucoll.harness.scaling.project.uncertainty import (
    PhaseFactors,
    is_uncertain,
    phase_factors,
    sample_clusters,
    total_time_per_sample,
    with_values,
)
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.layouts import Grouping, scalable_layout
from emucoll.harness.spec.plan_file import content_of
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.resolved import resolve

if TYPE_CHECKING:
    from emucoll.harness.scaling.project.script import RecordedScript

MAX_SAMPLED_RANKS = 2048
"""The largest number of ranks with which sampled values are simulated."""
GROWTH_SIZES = (512, 1024, 2048, 4096, 8192)
"""The sizes that are simulated in addition, to fit complexities, if they are below the largest
requested one.
"""
MIN_SIZES_TO_FIT = 5
"""The number of sizes that are simulated at least, to fit complexities."""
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
    sizes = _sizes_for_growth(spec) if detailed else sorted(spec.n)
    recorded: RecordedScript | None = None
    if (recorder := projection_of(spec).recorder) is not None:
        recorded = resolve_name(recorder)(spec, cluster, script_progress or Progress(enabled=False))
    script_of_size = recorded.job_of_size if recorded else lambda _: None
    largest = spec.names[0], max(spec.n)

    def prepare(job: ProjectSpec) -> Task:
        return checked_task(job)._replace(script=script_of_size(job.n[0]))

    with _explain_other_sizes(spec), Simulators() as simulators:
        simulations = _Simulations(spec, cluster, simulators, progress, script_of_size)
        nominal, sampled, sensitivities = simulations.run(sizes, detailed)
        failures = simulations.failures(nominal) if detailed else []
        advice, together = (
            advise(spec, nominal[largest], prepare, simulators, progress)
            if spec.advice and detailed
            else ([], None)
        )
    plans = []
    for plan in spec.names:
        by_size = {n: nominal[plan, n] for n in sizes}
        plans += [
            project_plan(spec, plan, n, by_size, sampled.get((plan, n)), validations.evidence)
            for n in spec.n
        ]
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
            *_extrapolation_warnings(plans),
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


def _extrapolation_warnings(plans: Sequence[ProjectedPlan]) -> Iterator[RunWarning]:
    """Warn once of each AllGather whose time was extrapolated."""
    by_size = sorted(plans, key=lambda plan: plan.n)
    for plan in {plan.name: plan for plan in by_size if plan.extrapolated_from}.values():
        first, *_, last = plan.extrapolated_from
        text = (
            f"With {plan.n:,} ranks, the AllGather of {plan.name} has too many messages to "
            f"simulate. Its time is extrapolated from {first:,} to {last:,} ranks. It lacks any "
            "cost that appears only in larger jobs, such as a full accept queue."
        )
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


def sampling_size(n: int, groups: Grouping) -> int:
    """Return the number of ranks with which samples of the cluster's values are simulated for a
    projection to `n` ranks.
    """
    if not groups:
        return min(MAX_SAMPLED_RANKS, n)
    layout = scalable_layout(groups)
    if layout is None:  # groups from a file exist at one size only
        return n
    # A layout fits only multiples of `unit` ranks. Take as many as the limit allows, at least two.
    replicas = max(2, MAX_SAMPLED_RANKS // layout.min_nranks)
    return min(n, replicas * layout.min_nranks)


def _sizes_for_growth(spec: ProjectSpec) -> list[int]:
    """Return the requested sizes, and as many smaller ones as are needed to fit a complexity."""
    largest = max(spec.n)
    if (layout := scalable_layout(spec.groups)) is not None:
        # A layout fits only multiples of `unit` ranks, so halve the number of such replicas.
        replicas = (
            largest // layout.min_nranks // 2**halvings for halvings in range(MIN_SIZES_TO_FIT)
        )
        return sorted({*spec.n, *(count * layout.min_nranks for count in replicas if count > 1)})
    if spec.groups or projection_of(spec).recorder:  # a file has groups of one size
        return sorted(spec.n)
    # A rank alone on the last host slows a whole ring, so where --ranks-per-host is a
    # pattern of unequal hosts, the added sizes are multiples of its period.
    period = sum(spec.ranks_per_host) if isinstance(spec.ranks_per_host, tuple) else 1
    sizes = {*spec.n, *(n - n % period for n in GROWTH_SIZES if period <= n < largest)}
    # If these are too few, add halves of the largest size.
    smaller = largest // 2
    while len(sizes) < MIN_SIZES_TO_FIT and smaller > 1:
        rounded_down = smaller - smaller % period
        sizes.add(rounded_down or smaller)  # a size below one period stays as it is
        smaller //= 2
    return sorted(sizes)


@dataclass(frozen=True)
class _Simulations:
    """The simulations that a projection needs."""

    spec: ProjectSpec
    cluster: Cluster
    simulators: Simulators
    progress: Callable[[str, float], None]
    script_of_size: Callable[[int], ScriptJob | None]

    def run(
        self, sizes: Sequence[int], detailed: bool
    ) -> tuple[dict[PlanAndSize, Times], dict[PlanAndSize, PhaseFactors], list[Sensitivity]]:
        """Return the times of every plan at every size with the cluster's nominal values, how each
        sample of its uncertain values changes the phases at the requested sizes, and the influence
        of each such value if `detailed`.
        """
        spec, largest = self.spec, max(self.spec.n)
        samples = sample_clusters(
            self.cluster, spec.draws, spec.seed, spec.workload.makes_own_calls
        )
        raised = self._raise_each_value() if spec.draws and detailed else {}
        # Large sizes take the factors of a smaller one, which is cheaper to simulate.
        stand_ins = {n: sampling_size(n, spec.groups) for n in spec.n} if spec.draws else {}
        clusters = {n: [self.cluster] for n in {*sizes, *stand_ins.values()}}
        for n in set(stand_ins.values()):
            clusters[n] += samples
        if raised:
            clusters[stand_ins[largest]] += raised.values()
        results = self._simulate(clusters)
        nominal = {(plan, n): times[0] for (plan, n), times in results.items() if n in sizes}
        sampled = {}
        sensitivities: list[Sensitivity] = []
        for plan in spec.names:
            for n, stand_in in stand_ins.items():
                unchanged, *varied = results[plan, stand_in]
                sampled[plan, n] = self._factors(nominal[plan, n], unchanged, varied[: spec.draws])
                if n == largest and raised and nominal[plan, n].total_s:
                    factors = self._factors(nominal[plan, n], unchanged, varied[spec.draws :])
                    sensitivities += _sensitivities(plan, n, nominal[plan, n], raised, factors)
        return nominal, sampled, sensitivities

    def _factors(self, times: Times, unchanged: Times, varied: Sequence[Times]) -> PhaseFactors:
        """Return the factors for the phases of `times`, from the runs at a smaller size."""
        factors = phase_factors(unchanged, varied)
        if projection_of(self.spec).recorder is None:
            return factors
        # A script may create some kinds of groups only in a large job.
        return dict.fromkeys(times.phases, np.ones(len(varied))) | factors

    def _raise_each_value(self) -> dict[str, Cluster]:
        """Return for each uncertain value the cluster in which it alone is a little higher."""
        values = self.cluster.profile.values
        return {
            key: with_values(
                self.cluster,
                {**values, key: value._replace(value=value.value * (1 + _VALUE_CHANGE))},
            )
            for key, value in values.items()
            if is_uncertain(key, value, has_batches=self.spec.workload.makes_own_calls)
        }

    def failures(self, nominal: dict[PlanAndSize, Times]) -> list[Failure]:
        """Return the ways in which the first plan fails. `nominal` has its times so far."""
        spec, first = self.spec, self.spec.names[0]
        by_size = {n: times for (plan, n), times in nominal.items() if plan == first}
        if (script := self.script_of_size(max(spec.n))) is not None and not script.connections:
            return []  # it needs neither the store nor NCCL
        simulated_ranks = sum(by_size) + spec.draws * sampling_size(max(spec.n), spec.groups)
        task_of_size = partial(make_task, first, spec=spec, cluster=self.cluster)
        # Searching for the sizes may add a fifth to the ranks that are simulated anyway.
        return find_failures(spec, self.cluster, by_size, task_of_size, simulated_ranks // 5)

    def _simulate(self, clusters: Mapping[int, list[Cluster]]) -> dict[PlanAndSize, list[Times]]:
        """Simulate every plan on the `clusters` of each size, and return the times in their order.

        All runs form one batch with the largest first, so that the other cores simulate the samples
        meanwhile.
        """
        runs = [(plan, n) for n in sorted(clusters, reverse=True) for plan in self.spec.names]
        scripts = {n: self.script_of_size(n) for n in clusters}
        tasks = [
            make_task(plan, n, self.spec, cluster)._replace(script=scripts[n])
            for plan, n in runs
            for cluster in clusters[n]
        ]
        # Only the number of finished runs is known. They are taken to be the smallest.
        ranks_done = np.cumsum([task.spec.nranks for task in reversed(tasks)])

        def report_progress(tasks_done: int) -> None:
            self.progress("simulating", float(ranks_done[tasks_done - 1] / ranks_done[-1]))

        times = iter(self.simulators.simulate_all(tasks, report_progress))
        return {(plan, n): [next(times) for _ in clusters[n]] for plan, n in runs}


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
