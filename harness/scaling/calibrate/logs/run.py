"""Calibrates a cluster with the logs of one job."""

from collections.abc import Callable

from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.storage import save_file
from emucoll.harness.scaling.calibrate.logs.cluster_file import (
    name_of_base,
    protect_files,
    render_cluster_file,
)
from emucoll.harness.scaling.calibrate.logs.findings import Findings, describe_ranks
from emucoll.harness.scaling.calibrate.logs.job import LoggedInit, LoggedJob, read_job
from emucoll.harness.scaling.calibrate.logs.latency import add_latency
from emucoll.harness.scaling.calibrate.logs.skew import add_skew, count_held_back
from emucoll.harness.scaling.calibrate.logs.timers import add_timers
from emucoll.harness.scaling.calibrate.schema import (
    DEFAULT_BASE,
    CalibratedValue,
    CalibrateResult,
    CalibrateSpec,
    check_spec,
)
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.plan_file import is_plan_file, load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.profiles.job_keys import CHANNELS, LOGGED_RANKS, SKEW, VERSION
from emucoll.harness.spec.run import MAX_CHANNELS
from emucoll.plans.releases import nccl_release_of, nearest_nccl_plan

_PLAN_WITHOUT_RELEASE = "nccl-2.27.7"
"""The plan whose charges are subtracted if the logs name no release. At the sizes of logged jobs
those of all releases agree within the resolution of the logs.
"""
_MAX_NAMED_PATHS = 2


def calibrate_from_logs(
    spec: CalibrateSpec, progress: Callable[[float], None] = lambda _: None
) -> CalibrateResult:
    """Read the logs of `spec.from_logs`, and write what they show to the cluster file `spec.out`.
    `progress` gets the share of the files that is read. Raises UsageError.
    """
    check_spec(spec)
    base_name = DEFAULT_BASE if spec.extends is None else spec.extends
    base = find_cluster(base_name, nranks=1)
    extends = name_of_base(base_name, spec.file)
    own_release = None if spec.plan is None else _release_of_plan(spec.plan)
    job = read_job(spec.from_logs, progress)
    protect_files(spec.file, job.files)
    plan = spec.plan or (nearest_nccl_plan(job.version) if job.version else None)
    findings, largest = Findings(_describe_paths(spec.from_logs)), job.inits[0]
    warnings = [*job.warnings, *_coverage_warnings(job)]
    _add_hosts(findings, largest, base, spec.hosts)
    warnings += _host_size_warnings(findings, base, base_name)
    _add_library(findings, job, own_release)
    if firsts := [init for init in job.inits if init.kind == "first_init"]:
        # Of several launches, the one with the earliest rank 0 shows the most of the skew.
        clearest = max(firsts, key=lambda init: (len(init.timers), -count_held_back(init)))
        add_skew(findings, clearest)
        warnings += _hidden_skew_warnings(clearest)
    else:
        findings.give_up(SKEW, "The logs have no timings of a process's first communicator.")
    latencies = add_latency(findings, largest, plan, base)
    add_timers(findings, job.inits, plan or _PLAN_WITHOUT_RELEASE, base, latencies)
    text = f"{base_name}, calibrated with the logs of a job of {largest.nranks:,} ranks"
    save_file(render_cluster_file(findings, extends, text).encode(), spec.file)
    return CalibrateResult(
        kind="measured",
        spec=spec,
        ok=True,
        warnings=warnings,
        file=spec.file,
        values=findings.values,
        unresolved=findings.unresolved,
    )


def _release_of_plan(plan: str) -> str | None:
    """Return the release of NCCL that `--plan` has. Raises UsageError for an unusable plan."""
    check_known_name("plan", plan)
    if is_plan_file(plan) or not load_plan(plan).gathers:
        raise UsageError(f"--plan {plan}: expected a plan of NCCL or PyTorch (see emucoll plans)")
    return nccl_release_of(load_plan(plan))


def _describe_paths(paths: tuple[str, ...]) -> str:
    more = len(paths) - _MAX_NAMED_PATHS
    return ", ".join(paths[:_MAX_NAMED_PATHS]) + (f" and {more} more" if more > 0 else "")


def _add_hosts(findings: Findings, init: LoggedInit, base: Cluster, hosts: int | None) -> None:
    """Add the number of hosts, where the base's is not the user's, and the ranks of each."""
    if hosts is not None:
        findings.values.append(
            CalibratedValue(
                name="hosts", value=hosts, low=hosts, high=hosts, unit="count", source="--hosts"
            )
        )
    elif (init.hosts or 0) > base.hosts:
        findings.add("hosts", init.hosts or 0, "count", "the hosts of the job")
    if init.hosts is None:
        findings.give_up("gpus_per_host", "The logs do not show which ranks share a host.")
    elif init.hosts == 1 and init.nranks < base.gpus_per_host:
        findings.give_up("gpus_per_host", "The job ran on one host, and may not have filled it.")
    else:
        how = f"{init.nranks} ranks on {pluralize(init.hosts, 'host')}"
        findings.add("gpus_per_host", init.ranks_per_host, "count", how)


def _host_size_warnings(findings: Findings, base: Cluster, base_name: str) -> list[RunWarning]:
    """Warn if the job had other ranks per host than the base, since it may not have filled them."""
    return [
        RunWarning(
            code="other-hosts",
            text=f"The logged job had {value.value:g} ranks per host, but {base_name} has "
            f"{base.gpus_per_host}. If your large job does not have {value.value:g}, correct "
            "gpus_per_host in the new file.",
        )
        for value in findings.values
        if value.name == "gpus_per_host" and value.value != base.gpus_per_host
    ]


def _add_library(findings: Findings, job: LoggedJob, own_release: str | None) -> None:
    """Add NCCL's release, its channels and the job's size. `own_release` is that of --plan."""
    init = job.inits[0]
    if own_release is not None and own_release != job.version:
        findings.add_text(VERSION, own_release, f"--plan; the logs name {job.version or 'none'}")
    elif job.version is not None:
        findings.add_text(VERSION, job.version, "the `NCCL version` lines")
    else:
        findings.give_up(
            VERSION, "The logs have no `NCCL version` line, so `project` needs --plan."
        )
    if init.channels is None or init.channels > MAX_CHANNELS:
        findings.give_up(CHANNELS, "The logs have no `N coll channels` line.")
    elif init.hosts == 1:
        why = f"The job had {init.channels} channels on one host, but a job on several may differ."
        findings.give_up(CHANNELS, why)
    else:
        ranks = [member.rank for member in init.communicator.members.values() if member.channels]
        how = f"the `coll channels` lines of {describe_ranks(ranks, init.nranks)}"
        findings.add(CHANNELS, init.channels, "count", how)
    findings.add(LOGGED_RANKS, init.nranks, "count", "the largest communicator")


def _hidden_skew_warnings(init: LoggedInit) -> list[RunWarning]:
    """Warn if rank 0 may have hidden most of the start skew."""
    if (held_back := count_held_back(init)) <= max(1, init.nranks // 2) or init.hosts == 1:
        return []
    text = (
        f"{held_back} of {init.nranks} ranks arrived at the same time as rank 0. If they were "
        "waiting for its unique id, as they do under PyTorch, the start skew may be far larger "
        "than these logs show. Give the logs of several launches together."
    )
    return [RunWarning(code="skew-hidden", text=text)]


def _coverage_warnings(job: LoggedJob) -> list[RunWarning]:
    """Warn if the logs show only a part of what a large job meets."""
    init, warnings = job.inits[0], []
    if len(init.timers) < init.nranks:
        text = (
            f"The logs have timings only for {describe_ranks(init.timers, init.nranks)}. The other "
            "ranks may have been later or slower."
        )
        warnings.append(RunWarning(code="some-ranks", text=text))
    if init.hosts == 1:
        text = (
            "The job ran on one host. Its logs cannot show the skew or the latency between hosts, "
            "or the time to set up their network. Calibrate with a job on at least two hosts."
        )
        warnings.append(RunWarning(code="one-host", text=text))
    return warnings
