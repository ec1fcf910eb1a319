"""Lists the defaults that decide a projection, so that the answer can show them."""

from collections.abc import Iterator

from emucoll.harness.formatting import format_size
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.job_settings import store_timeout_of
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.skew import expected_last_start_s
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.hosts import host_sizes
from emucoll.sim.limits import DEFAULT_NOFILE


def list_assumptions(spec: ProjectSpec, run: Resolved, cluster: Cluster) -> list[str]:
    """Return in a few words each what `run` assumes although the user has not said it."""
    return [*_of_launch(run, cluster), *_of_job(spec, run), *_of_hosts(run, cluster)]


def _of_launch(run: Resolved, cluster: Cluster) -> Iterator[str]:
    """Yield the launcher if it decides the answer, as it does when ranks are very late.

    torchrun's agent owns the store. Without it rank 0 does, and waits in `init_process_group` until
    all ranks have connected (`wait_for_workers` of PyTorch's TCPStore).
    """
    skew = run.spec.start_skew
    if run.plan.front is None or skew is None:
        return
    last_s = expected_last_start_s(skew, run.spec.nranks)
    wait_s = last_s - start_delay_s(skew, 0, run.spec.seed)
    timeout_s = _store_timeout_s(run, cluster)
    if wait_s > timeout_s:
        yield (
            "torchrun launches the job (without torchrun it fails, because rank 0 then waits at "
            f"most {timeout_s:g} s for all ranks to connect, and the last comes after "
            f"{wait_s:,.4g} s)"
        )


def _store_timeout_s(run: Resolved, cluster: Cluster) -> float:
    default_s = store_timeout_of(run, "bootstrap.create_store").default_s
    return cluster.limits.store_timeout_s or default_s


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
        yield f"the store times out after {_store_timeout_s(run, cluster):g} s"
