"""Lists the defaults that decide a projection, so that the answer can show them."""

from collections.abc import Iterator

from emucoll.harness.formatting import format_size
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.job_settings import store_timeout_of
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import Resolved
from emucoll.hosts import host_sizes
from emucoll.sim.limits import DEFAULT_NOFILE


def list_assumptions(spec: ProjectSpec, run: Resolved, cluster: Cluster) -> list[str]:
    """Return in a few words each what `run` assumes although the user has not said it."""
    return [*_of_job(spec, run), *_of_hosts(run, cluster)]


def _of_job(spec: ProjectSpec, run: Resolved) -> Iterator[str]:
    if run.spec.start_skew is None:
        yield "all ranks start at once"
    if spec.ranks_per_host is None:
        yield f"{host_sizes(run.spec.ranks_per_host)[0]} ranks per host"
    if run.workload.supports("record_bytes"):
        if spec.record_bytes is None and run.plan.gathers:
            yield f"records of {format_size(run.plan.gathers[0].record_bytes)}"
    elif assumption := projection_of(spec).assumption:
        yield assumption
    elif not spec.groups:
        yield "no process groups"
    if run.spec.group_init == "first_use" and spec.used_groups is None:
        yield "every process group is used"


def _of_hosts(run: Resolved, cluster: Cluster) -> Iterator[str]:
    """Yield the limits that the job must stay within, unless the user's own file states them."""
    values, limits = cluster.profile.values, cluster.limits

    def is_assumed(key: str) -> bool:
        return key not in values or values[key].source is None

    if is_assumed("kernel.somaxconn"):
        yield f"somaxconn is {cluster.costs().somaxconn:,}"
    if "store" not in run.servers:
        return
    if is_assumed("limits.nofile"):
        yield f"`ulimit -n` is {limits.nofile or DEFAULT_NOFILE:,}"
    if is_assumed("limits.store_timeout"):
        default_s = store_timeout_of(run, "bootstrap.create_store").default_s
        yield f"the store times out after {limits.store_timeout_s or default_s:g} s"
