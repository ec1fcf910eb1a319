"""Turns the options of a projection into the simulation of one plan at one size."""

from dataclasses import replace

import msgspec

from emucoll.harness.runtime.simulation.tasks import DEADLINE_S, Task, make_setting
from emucoll.harness.runtime.validation import check_group_options, check_root_count, validate_run
from emucoll.harness.scaling.estimate.question import roots_at_size, skew_at_size
from emucoll.harness.scaling.project.spec import (
    ProjectSpec,
)
from emucoll.harness.spec.calibrated import cluster_defaults
from emucoll.harness.spec.group_plan import default_group_init
from emucoll.harness.spec.layouts import Layout, make_group_kinds, scalable_layout
from emucoll.harness.spec.plan_file import content_of, load_plan
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.profiles.placement import assign_hosts
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.run import check as check_run


def make_run_spec(plan: str, n: int, spec: ProjectSpec, cluster: Cluster) -> Spec:
    """Return the spec of a simulated run of `plan`, one of `spec.names`, with `n` ranks on
    `cluster` and the options of `spec`. Raises UsageError if the groups do not fit.
    """
    # Besides the requested sizes (`spec.n`), others are simulated to fit growth. These get the
    # process groups only if their layout can be scaled to another number of ranks.
    grouping = spec.groups if n in spec.n else (scalable_layout(spec.groups) or ())
    per_host = cluster.gpus_per_host if spec.ranks_per_host is None else spec.ranks_per_host
    algorithms = spec.pairs.get(plan) or Spec(
        nranks=n,
        plan=plan,
        plan_file=content_of(plan),
        formation=load_plan(plan).formation.name,
        allgather=None,  # a plan has AllGathers of its own
        record_bytes=None,
    )
    calibrated = cluster_defaults(cluster, algorithms.plan, n)
    roots, skew = spec.roots, spec.start_skew
    if n not in spec.n:
        roots, skew = roots_at_size(roots, max(spec.n), n), skew_at_size(skew, n)
    return msgspec.structs.replace(
        algorithms,
        roots=roots,
        uid_stagger_rate=spec.uid_stagger_rate,
        uid_stagger_threshold=spec.uid_stagger_threshold,
        nranks=n,
        channels=spec.channels or calibrated["channels"],
        start_skew=skew or calibrated["start_skew"],
        ranks_per_host=per_host,
        nvls=has_nvls(algorithms.plan, cluster.has_nvls if spec.nvls is None else spec.nvls),
        groups=make_group_kinds(grouping, n),
        group_layout=str(grouping) if isinstance(grouping, Layout) else None,
        group_init=spec.group_init or (default_group_init(algorithms.plan) if grouping else None),
        group_callers=spec.group_callers,
        group_barrier=spec.group_barrier,
        used_groups=spec.used_groups,
        seed=spec.seed,
        deadline_s=DEADLINE_S,
        handshake_s=DEADLINE_S,
        world="virtual",
        cluster=spec.cluster,
    )


def make_task(plan: str, n: int, spec: ProjectSpec, cluster: Cluster) -> Task:
    """Return the simulation of `plan` with `n` ranks on `cluster`, placed as `spec` asks. No
    limit ends it: `find_failures` compares its times with them.
    """
    hosts = assign_hosts(spec.rank_order, n, cluster, spec.seed, spec.ranks_per_host)
    setting = make_setting(cluster, hosts)
    setting = replace(setting, limits=replace(setting.limits, never_gives_up=True))
    run = make_run_spec(plan, n, spec, cluster)
    return Task(run, setting, rank_order=spec.rank_order, budget_s=spec.budget_s)


def check_runs(spec: ProjectSpec, cluster: Cluster) -> None:
    """Raise UsageError for hosts and groups that do not fit, before the long simulations."""
    for plan in spec.names:
        for n in spec.n:
            check_run(run := make_run_spec(plan, n, spec, cluster))
            cluster.check_room(n, run.ranks_per_host)
            check_root_count(resolve(run))
            check_group_options(resolve(run))
            if plan in spec.pairs:  # each simulation makes its own dry run
                validate_run(resolve(run), with_dry_runs=False)
    # Placing the ranks raises if the rank order is invalid; the result is not needed.
    assign_hosts(spec.rank_order, max(spec.n), cluster, spec.seed, spec.ranks_per_host)


def checked_task(spec: ProjectSpec) -> Task:
    """Return the simulation of a spec with one plan and size. Raises UsageError."""
    cluster = find_cluster(spec.cluster, spec.n[0])
    check_runs(spec, cluster)
    # A change with which ranks would give up connecting is no advice.
    return with_retries_enforced(make_task(spec.names[0], spec.n[0], spec, cluster))


def with_retries_enforced(task: Task) -> Task:
    """Return the same simulation, which fails if a rank needs more tries than it has."""
    limits = replace(task.setting.limits, never_gives_up=False)
    return task._replace(setting=replace(task.setting, limits=limits))
