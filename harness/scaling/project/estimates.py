"""Takes several alternatives to one size, where a failure of one leaves the others alone."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

import numpy as np

from emucoll.errors import EmucollError
from emucoll.harness.runtime.simulation.run import prepare
from emucoll.harness.runtime.simulation.times import Task, Times
from emucoll.harness.scaling.project.held_out_error import find_evidence
from emucoll.harness.scaling.project.projection import MIN_SAMPLES, sampling_size, start_up_failures
from emucoll.harness.scaling.project.schema import Failure
from emucoll.harness.scaling.project.simulate import Simulators, failed_with
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import check_runs, make_task
from emucoll.harness.scaling.project.uncertainty import (
    Array,
    phase_factors,
    sample_clusters,
    total_time_per_sample,
)
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import Spec

_SHARE_OF_SAMPLES = 0.3
"""About how much of the work the small simulations for the intervals are."""


class Estimate(NamedTuple):
    """The projection of one job at one size, without the phases' growth and without advice."""

    times: Times
    sampled_s: Array = np.zeros(0)
    """The total time on each sample of the cluster. It is empty if there is no interval."""
    held_out_error: float = 0.0
    failures: Sequence[Failure] = ()


def estimate_all(
    jobs: Sequence[ProjectSpec | Spec], budget_s: float, progress: Callable[[float], None]
) -> list[Estimate]:
    """Project jobs with one plan and one size each, and simulate programs, which are given as the
    specs of their runs. Jobs on the same cluster get the same samples of it.

    `progress` receives the share that is done. Raises HarnessError if a process is lost.
    """
    estimates: dict[int, Estimate] = {}
    tasks: dict[int, Task] = {}
    for index, job in enumerate(jobs):
        try:
            tasks[index] = _full_task(job)._replace(may_fail=True, budget_s=budget_s)
        except EmucollError as error:  # such as an algorithm that refuses this size
            estimates[index] = Estimate(failed_with(error))
    progress(0.0)
    with Simulators() as simulators:
        full = simulators.simulate_all(
            list(tasks.values()), lambda done: progress((1 - _SHARE_OF_SAMPLES) * done / len(tasks))
        )
        estimates |= {index: Estimate(times) for index, times in zip(tasks, full, strict=True)}
        finished = {
            index: job
            for index, job in enumerate(jobs)
            if isinstance(job, ProjectSpec) and not estimates[index].times.has_failed
        }
        samples = {index: _sampled_tasks(job, budget_s) for index, job in finished.items()}
        small = [task for tasks_of_job in samples.values() for task in tasks_of_job]
        results = simulators.simulate_all(
            small, lambda done: progress(1 - _SHARE_OF_SAMPLES * (1 - done / len(small)))
        )
    remaining = iter(results)
    for index, job in finished.items():
        sampled = list(islice(remaining, len(samples[index])))
        estimates[index] = _complete(job, estimates[index].times, sampled)
    return [estimates[index] for index in range(len(jobs))]


def _full_task(job: ProjectSpec | Spec) -> Task:
    if isinstance(job, Spec):
        _, setting = prepare(job)
        return Task(job, replace(setting, limits=replace(setting.limits, nofile=None)))
    (plan,), (n,) = job.names, job.n
    check_runs(job, cluster := find_cluster(job.cluster, n))
    return make_task(plan, n, job, cluster)


def _sampled_tasks(job: ProjectSpec, budget_s: float) -> list[Task]:
    """Return a small job on the cluster itself and on each sample, which share one budget."""
    (plan,), (n,) = job.names, job.n
    cluster = find_cluster(job.cluster, n)
    variants = (cluster, *sample_clusters(cluster, MIN_SAMPLES, job.seed))
    try:
        tasks = [make_task(plan, sampling_size(n, job.groups), job, sample) for sample in variants]
    except EmucollError:  # an algorithm need not work at that size
        return []
    return [task._replace(may_fail=True, budget_s=budget_s / len(tasks)) for task in tasks]


def _complete(job: ProjectSpec, times: Times, sampled: Sequence[Times]) -> Estimate:
    error = max(part.error for part in find_evidence(job).evidence)
    estimate = Estimate(times, held_out_error=error, failures=start_up_failures(job, times))
    if not sampled or any(sample.has_failed for sample in sampled):
        return estimate
    factors = phase_factors(sampled[0], sampled[1:])
    return estimate._replace(sampled_s=total_time_per_sample(times, factors))
