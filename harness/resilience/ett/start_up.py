"""Projects how long a job takes to start, and how long one of its replicas takes alone."""

import math
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.formatting import as_sentence
from emucoll.harness.resilience.ett.spec import PROJECTION_FIELDS, EttSpec
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.project.schema import FAILS_WARNING
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import Layout, make_group_kinds, scalable_layout

if TYPE_CHECKING:
    from emucoll.harness.runtime.simulation.tasks import Times

_REPLICATE = "dp_replicate"
"""torchtitan's dimension along which a sharded model is replicated."""


def job_spec(spec: EttSpec, plans: tuple[str, ...], sizes: tuple[int, ...]) -> ProjectSpec:
    """Return the projection of the whole job with these plans and sizes."""
    assert spec.cluster is not None, "plans come with a cluster"
    options = {name: getattr(spec, name) for name in PROJECTION_FIELDS}
    return ProjectSpec(
        plan=plans, n=sizes, cluster=spec.cluster, validation=spec.validation, **options
    )


def count_replicas(layout: Layout, n: int) -> int:
    """Return how many whole copies of the model `n` ranks hold."""
    if (stated := layout.sizes.get(_REPLICATE, 1)) > 1 and layout.growing != _REPLICATE:
        return stated
    return n // layout.min_nranks


def replica_spec(job: ProjectSpec, replicas: int) -> ProjectSpec:
    """Return the projection of the largest of a job's `replicas`, which starts alone."""
    (n,) = job.n
    if not job.groups:
        return _resize(job, max(1, n // replicas))
    layout = scalable_layout(job.groups)
    if layout is None:  # groups from a file exist at one size only, so this is an upper bound
        return job
    copies = count_replicas(layout, n)
    copies_per_replica = math.ceil(copies / replicas)
    size = n // copies * copies_per_replica
    if layout.sizes.get(_REPLICATE) == copies:
        layout = replace(layout, sizes=layout.sizes | {_REPLICATE: copies_per_replica})
    replica = _resize(job, size)
    try:
        kinds = {kind.name for kind in make_group_kinds(layout, size)}
    except UsageError:  # torchtitan makes no groups if a single dimension is left
        defaults = {name: getattr(EttSpec(), name) for name in PROJECTION_FIELDS if "group" in name}
        return replace(replica, **defaults)
    used = job.used_groups and tuple(name for name in job.used_groups if name in kinds)
    return replace(replica, groups=layout, used_groups=used)


def _resize(job: ProjectSpec, size: int) -> ProjectSpec:
    """Return the job with `size` ranks, and as many ranks for each root as before."""
    return replace(job, n=(size,), roots=job.roots and math.ceil(job.roots * size / job.n[0]))


def describe_source(spec: EttSpec, plan: str, n: int) -> str:
    """Return the command that projects the whole job's start-up."""
    # Imported here since it loads the simulator, which takes long.
    from emucoll.harness.scaling.project.command_lines import project_command

    return project_command(replace(job_spec(spec, (plan,), (n,)), validation=()))


def projected_s(spec: ProjectSpec) -> float:
    """Return the seconds that `emucoll project` gives for one plan at one size. Raises UsageError,
    and Undecided if no projection is possible.
    """
    return _cached_projection(msgspec.json.encode(spec)).total_s  # a layout is not hashable


def failure_warnings(spec: ProjectSpec) -> list[RunWarning]:
    """Return a warning for each limit at which one plan fails to start at one size."""
    from emucoll.harness.scaling.project.projection import start_up_failures
    from emucoll.harness.scaling.project.verdict import describe_remedy

    return [
        RunWarning(
            code=FAILS_WARNING,
            text=f"The plan {failure.plan} does not start with {spec.n[0]:,} ranks. "
            f"{as_sentence(failure.what)} {describe_remedy(failure)} The results ignore this "
            "limit.",
        )
        for failure in start_up_failures(spec, _cached_projection(msgspec.json.encode(spec)))
    ]


@lru_cache(maxsize=4096)
def _cached_projection(encoded_spec: bytes) -> Times:
    """A projection takes long, and every random sample of the other inputs asks for the same."""
    # Imported here since it loads scipy and the simulation, which takes long.
    from emucoll.harness.scaling.project import projection

    return projection.simulate_start_up(msgspec.json.decode(encoded_spec, type=ProjectSpec))
