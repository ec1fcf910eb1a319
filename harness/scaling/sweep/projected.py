"""Ranks the combinations of a sweep by their projections.

All are projected on the same samples of the cluster, and are compared sample by sample. Their
intervals can overlap even if one is much faster on every such cluster. What two combinations share
is left out of their comparison, so that a slow formation does not hide which AllGather is quicker.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import numpy as np
from msgspec.structs import replace

from emucoll.errors import EmucollError
from emucoll.harness.results.schema import MIN_RATIO
from emucoll.harness.runtime.simulation.tasks import DEADLINE_S, Task, Times
from emucoll.harness.scaling.estimate.conclude import STAGES, Stage
from emucoll.harness.scaling.estimate.projection.designs import Design, Projection, project_designs
from emucoll.harness.scaling.estimate.projection.phases import sample_stages
from emucoll.harness.scaling.estimate.projection.simulators import Simulators, failed_with
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    Array,
    quantile_interval,
    sample_clusters,
    total_time_per_sample,
)
from emucoll.harness.scaling.project.held_out_error import find_evidence
from emucoll.harness.scaling.project.projection import MIN_SAMPLES, start_up_failures
from emucoll.harness.scaling.project.schema import Failure
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import check_runs, make_task
from emucoll.harness.scaling.project.verdict import describe_remedy
from emucoll.harness.scaling.sweep.ranking import rank
from emucoll.harness.scaling.sweep.schema import Standing
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.run import Spec

_SAME_LOOKUP, _SAME_FITTED_LOOKUP = 0.001, 0.02
"""Lookups in the store that differ by less than this share are the same requests, with other keys
or with the error of a fit.
"""


@dataclass(frozen=True)
class Projected:
    """One combination at the target."""

    times: Times
    formation: ProjectSpec | None = None
    """Its job without the AllGather, which is equal for combinations that share a formation."""
    total_s: Array = field(default_factory=lambda: np.zeros(0))
    """The total on each sample of the cluster. It is empty if there is no interval."""
    stages_s: Mapping[Stage, Array] = field(default_factory=dict)
    error: float = MIN_RATIO["time"] - 1
    """The model's own relative error. Without a validation, it is the threshold of `compare`."""
    failures: Sequence[Failure] = ()


def project_all(
    jobs: Mapping[str, ProjectSpec | Spec],
    working_sizes: tuple[int, ...],
    budget_s: float,
    progress: Callable[[float], None],
) -> dict[str, Projected]:
    """Project jobs with one plan and one size each, and programs, which are given as the specs of
    their runs. A failure of one leaves the others alone. Raises HarnessError if a process is lost.
    """

    def task_of(job: ProjectSpec | Spec, n: int, cluster: Cluster) -> Task:
        if isinstance(job, Spec):
            run = replace(job, nranks=n, deadline_s=DEADLINE_S, handshake_s=DEADLINE_S)
            task = Task(run, cluster.setting(sequential_hosts(n, job.ranks_per_host)))
        else:
            task = make_task(job.names[0], n, job, cluster)
        return task._replace(may_fail=True, budget_s=budget_s, working_sizes=working_sizes)

    projected, designs = {}, {}
    for name, job in jobs.items():
        n, groups = (job.nranks, ()) if isinstance(job, Spec) else (job.n[0], job.groups)
        assert job.cluster is not None
        cluster = find_cluster(job.cluster, n)
        try:
            if isinstance(job, ProjectSpec):
                check_runs(job, cluster)
        except EmucollError as error:  # such as an algorithm that refuses this size
            projected[name] = Projected(failed_with(error))
            continue
        samples = sample_clusters(cluster, MIN_SAMPLES, job.seed, isinstance(job, Spec))
        designs[name] = Design(partial(task_of, job), [n], cluster, groups, samples)
    progress(0.0)
    with Simulators() as simulators:
        projections = project_designs(simulators, list(designs.values()), progress)
    for (name, design), projection in zip(designs.items(), projections, strict=True):
        projected[name] = _complete(jobs[name], projection, design.sizes[0])
    return projected


def _complete(job: ProjectSpec | Spec, projection: Projection, n: int) -> Projected:
    times, factors = projection.by_size[n], projection.factors.get(n)
    if times.has_failed:
        return Projected(times)
    total_s = np.zeros(0) if factors is None else total_time_per_sample(times, factors)
    if isinstance(job, Spec):
        return Projected(times, total_s=total_s)
    has_stages = factors is not None and times.allgather_s is not None and not job.groups
    return Projected(
        times,
        formation=replace(job, allgather=(), record_bytes=None) if has_stages else None,
        total_s=total_s,
        stages_s=sample_stages(times, factors) if factors and has_stages else {},
        error=max(part.error for part in find_evidence(job).evidence),
        failures=start_up_failures(job, times),
    )


def rank_projected(
    by_runs: Sequence[Standing], projected: Mapping[str, Projected], nranks: int
) -> list[Standing]:
    """Return the ranking by projected times. A combination whose runs have failed has none."""
    standings = []
    for old in by_runs:
        standing = Standing(of=old.of, comparison=old.comparison, kind="projected", nranks=nranks)
        if old.of in projected:
            standings.append(_with_projection(standing, projected[old.of]))
        else:
            standings.append(replace(standing, failure=old.failure))

    def comparable_s(standing: Standing) -> float:
        """Return the total, but with the same figures for the stages that others share."""
        own = projected[standing.of]
        total_s = own.times.total_s
        for stage in STAGES:
            sharing = (each for each in projected.values() if stage in _shared_stages(own, each))
            least_s = min((_seconds(each, stage) for each in sharing), default=None)
            total_s -= 0.0 if least_s is None else _seconds(own, stage) - least_s
        return total_s

    ranking = rank(
        standings,
        lambda first, other: is_close(projected[first.of], projected[other.of]),
        comparable_s,
    )
    for index, (standing, following) in enumerate(pairwise(ranking)):
        is_next = following.comparison == standing.comparison and following.failure is None
        if is_next and following.seconds is not None:
            own_s, next_s = _what_differs(projected[standing.of], projected[following.of])
            if len(own_s) and len(next_s):
                ranking[index] = replace(standing, quicker_share=float(np.mean(own_s < next_s)))
    return ranking


def _seconds(projected: Projected, stage: Stage) -> float:
    return (
        (projected.times.formation_s or 0.0) if stage == "formation" else projected.times.lookup_s
    )


def _shared_stages(one: Projected, other: Projected) -> tuple[Stage, ...]:
    if one.formation is None or one.formation != other.formation:
        return ()
    is_fitted = one.times.extrapolated_from or other.times.extrapolated_from
    tolerance = _SAME_FITTED_LOOKUP if is_fitted else _SAME_LOOKUP
    if math.isclose(one.times.lookup_s, other.times.lookup_s, rel_tol=tolerance):
        return "formation", "lookup"
    return ("formation",)


def _what_differs(one: Projected, other: Projected) -> tuple[Array, Array]:
    """Return the time of both on each sample, without the stages that they share."""
    if not (shared := _shared_stages(one, other)):
        return one.total_s, other.total_s
    own = [stage for stage in STAGES if stage not in shared]
    one_s, other_s = (np.sum([each.stages_s[s] for s in own], axis=0) for each in (one, other))
    return one_s, other_s


def is_close(fastest: Projected, other: Projected) -> bool:
    """Return whether the lead of the fastest may be less than the model's own error."""
    error = max(fastest.error, other.error)
    fastest_s, other_s = _what_differs(fastest, other)
    if not (len(fastest_s) and len(other_s)):
        return other.times.total_s <= max(1 + error, MIN_RATIO["time"]) * fastest.times.total_s
    least_lead_s, _ = quantile_interval(other_s - (1 + error) * fastest_s)
    return least_lead_s <= 0


def _with_projection(standing: Standing, projected: Projected) -> Standing:
    times = projected.times
    if times.error is not None:
        return replace(standing, failure=times.error.removesuffix("."))
    standing = replace(standing, unfinished=times.unfinished)
    if times.has_failed:
        return standing
    if projected.failures:
        first = projected.failures[0]
        failure = f"at {standing.nranks:,} ranks, {first.what}. {describe_remedy(first)}"
        standing = replace(standing, failure=failure.removesuffix("."))
    low_s, high_s = quantile_interval(projected.total_s) if len(projected.total_s) else (None, None)
    return replace(
        standing,
        seconds=times.total_s,
        low_s=low_s,
        high_s=high_s,
        computing_s=times.computing_s,
        shared=list(times.shared),
        formation_s=times.formation_s,
        lookup_s=times.lookup_s,
        has_store_lookup=times.has_store_lookup,
        allgather_s=times.allgather_s,
        extrapolated_from=list(times.extrapolated_from),
        counts=dict(times.counts),
    )
