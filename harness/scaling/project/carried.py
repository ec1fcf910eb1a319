"""What a projection takes from a cluster that was calibrated with a real job's logs, and how that
was carried to the projected size.
"""

from collections.abc import Iterator, Mapping

import msgspec

from emucoll.harness.formatting import format_seconds, printable
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.project.schema import CarriedPhase
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.calibrated import group_init_kind
from emucoll.harness.spec.groups import PYTORCH_INITS
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.profiles.job_keys import LOGGED_RANKS, VERSION, start_skew, timer_keys
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.releases import parse_release
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks, expected_last_start_s, format_skew
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.releases import nccl_release_of, nearest_nccl_plan

_CONSTANT = "constant per rank"
_BESIDE_THE_PLAN = {
    "bootstrap": "check-ins and ring, which grow with n",
    "topo": "exchange within a host",
    "allgathers": "AllGathers, which grow with n",
    "connections": "tables, which grow with n",
    "rest": "loops and barrier",
}
"""What a plan has under the timers to which a cluster adds."""


def with_default_plan(spec: ProjectSpec) -> ProjectSpec:
    """Give a spec that names nothing to project the plan of the cluster's NCCL, if it names one."""
    if spec.names:
        return spec
    if not (version := find_cluster(spec.cluster, nranks=1).nccl_version):
        return spec
    return msgspec.structs.replace(spec, plan=(nearest_nccl_plan(version),))


def release_of(spec: ProjectSpec) -> str:
    """Return the release of NCCL that the first plan stands for, which may lie between two plans.
    It is empty unless the plan is named after a release of NCCL.
    """
    name = spec.names[0].removesuffix(MULTIROOT)
    if not name.startswith("nccl-") or not spec.plan:
        return ""
    stated = find_cluster(spec.cluster, nranks=1).nccl_version
    return stated if stated and nearest_nccl_plan(stated) == name else name.removeprefix("nccl-")


def carried_phases(spec: ProjectSpec, run: Spec, cluster: Cluster) -> list[CarriedPhase]:
    """Return what the cluster adds to `run`, and how each part was scaled to its size."""
    values = cluster.profile.values
    logged_n = int(values[LOGGED_RANKS].value) if LOGGED_RANKS in values else 0
    # --start-skew replaces the cluster's skew.
    skew = () if spec.start_skew else _carried_skew(values, logged_n or run.nranks, run.nranks)
    return [
        CarriedPhase(name=name, measured_s=seconds, measured_n=logged_n, how=how)
        for name, seconds, how in (*skew, *_carried_timers(values, run))
    ]


def _carried_skew(
    values: Mapping[str, Value], logged_n: int, n: int
) -> Iterator[tuple[str, float, str]]:
    if (skew := start_skew(values, logged_n)) is None:
        return
    how = "the same ranks are equally late, although a larger job may have worse stragglers"
    if not isinstance(skew, LateRanks):
        last = format_seconds(expected_last_start_s(skew, n))
        how = (
            f"the same distribution, {format_skew(skew)}, so the last of {n:,} ranks starts after "
            f"about {last}"
        )
    yield "start-skew", expected_last_start_s(skew, logged_n), how


def _carried_timers(values: Mapping[str, Value], run: Spec) -> Iterator[tuple[str, float, str]]:
    if not workload_of(run).has_nccl_timers:
        return
    for timer, key in timer_keys(values, "first_init").items():
        beside = _BESIDE_THE_PLAN.get(timer)
        yield (
            timer,
            values[key].value,
            _CONSTANT + (f", added to the plan's {beside}" if beside else ""),
        )
    if keys := _group_keys(values, run):
        sections = " and ".join(dict.fromkeys(key.partition(".")[0] for key in keys))
        how = f"constant for each communicator of a process group, from the cluster's {sections}"
        yield "groups", sum(values[key].value for key in keys), how


def _group_keys(values: Mapping[str, Value], run: Spec) -> list[str]:
    """Return the keys of the times that each communicator of the run's process groups pays."""
    if not workload_of(run).has_nccl_timers or run.group_init not in PYTORCH_INITS:
        return []
    return list(timer_keys(values, group_init_kind(run)).values())


def calibration_warnings(spec: ProjectSpec, run: Spec, cluster: Cluster) -> Iterator[RunWarning]:
    """Warn of plans with another NCCL than the cluster's, and of process groups whose times are
    those of a first communicator. `run` is that of the first plan.
    """
    values, name = cluster.profile.values, printable(spec.cluster)
    if VERSION in values:
        logged = values[VERSION].words
        nearest = nearest_nccl_plan(logged)
        for plan in spec.plan:
            own = nccl_release_of(load_plan(plan))
            if own is None or parse_release(own) == parse_release(logged):
                continue
            text = f"{plan} uses NCCL {own}, but {name} was calibrated with {printable(logged)}"
            if nearest_nccl_plan(own) == nearest:
                text += ", which has no plan of its own."
            else:
                text += f" (plan {nearest}). The calibrated times are assumed to hold for both."
            yield RunWarning(code="other-release", text=text)
    if any(key.startswith("first_init.") for key in _group_keys(values, run)):
        text = (
            f"The cluster {name} has calibrated times only for the first communicator of a "
            "process. Each process group is assumed to take these times too, except for loading "
            "kernels. That is probably too long. Calibrate with the logs of a job that creates "
            "several communicators."
        )
        yield RunWarning(code="groups-as-first", text=text)
