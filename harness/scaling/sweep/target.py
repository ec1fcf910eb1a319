"""Carries the combinations of a sweep to its target size, with the model of `emucoll project`.

A ranking never mixes projected times with those of the runs. Where the runs' times are all that
there is, the result has the commands that answer the question instead.
"""

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from emucoll.errors import EmucollError, UsageError
from emucoll.harness.formatting import as_sentence
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.project.command_lines import project_command
from emucoll.harness.scaling.project.spec import ProjectSpec, check_range
from emucoll.harness.scaling.project.workloads import PROJECTIONS
from emucoll.harness.scaling.sweep.projected import project_all, rank_projected
from emucoll.harness.scaling.sweep.schema import Standing, Target
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_combinations
from emucoll.harness.scaling.sweep.workloads import sweep_of
from emucoll.harness.spec.layouts import Grouping, parse_grouping, scalable_layout
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.options.run import DEFAULTS, RUN_OPTIONS_BY_KEY, complete_spec
from emucoll.harness.spec.profiles.clusters import MAX_SIMULATED_RANKS, find_cluster
from emucoll.harness.spec.profiles.loader import with_change
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes

DEFAULT_BUDGET_S = 120.0
"""A formation of the user's takes about a third of this at 98,304 ranks, on a 2 GHz core."""
_PROJECTED_OPTIONS = (
    *("record_bytes", "channels", "roots", "ranks_per_host", "nvls", "start_skew", "seed"),
    *("uid_stagger_rate", "uid_stagger_threshold", "group_init", "group_callers", "group_barrier"),
    *("used_groups", "script_args", "until"),
)
"""The options that `project` shares with a run, apart from the workload, groups and cluster."""
_PROGRAM_OPTIONS = ("ranks_per_host", "start_skew", "seed")
_PROFILED_OPTIONS = ("allgather", "record_bytes", "roots", "ranks_per_host", "seed")


def choose_target(spec: SweepSpec) -> int:
    """Return the number of ranks of the target. By default, that is as many of the usual number as
    the clusters and the groups have room for. Raises UsageError if the user's own does not fit.
    """
    check_range("--target", spec.target, 1, MAX_SIMULATED_RANKS)
    target = spec.target or max(DEFAULT_TARGET, *(run.nranks for run in spec.runs))
    runs = [run for run in list_combinations(spec).values() if workload_of(run).supports("cluster")]
    if spec.cluster is not None and all(run.cluster for run in runs):
        raise UsageError(
            "--cluster would have no effect, because each run has its own cluster or needs none"
        )
    for run in runs:
        cluster = find_cluster(_cluster_of(run, spec), spec.target or 1, flag="--target")
        layout = scalable_layout(_grouping_of(run))
        unit = 1 if layout is None else layout.min_nranks
        given = _given_options(run, ["ranks_per_host"])
        per_host = given.get("ranks_per_host", cluster.gpus_per_host)
        if spec.target is None:
            sizes = host_sizes(per_host)
            room = cluster.hosts // len(sizes) * sum(sizes)
            target = max(unit, min(target, room) // unit * unit)
        elif target % unit:
            raise UsageError(
                f"--target {target} does not fit --groups, which needs a multiple of {unit} ranks"
            )
        else:
            cluster.check_room(target, per_host)
    return target


def decide(
    spec: SweepSpec, nranks: int, by_runs: Sequence[Standing], progress: Callable[[float], None]
) -> tuple[list[Standing], Target]:
    """Return the ranking at `nranks` ranks, or else `by_runs` with the reason and the commands.
    `progress` receives the share of the projection that is done.
    """
    combinations = list_combinations(spec)
    working = {
        standing.of: combinations[standing.of] for standing in by_runs if standing.failure is None
    }
    jobs = {
        name: _job_of(run, nranks, _cluster_of(run, spec))
        for name, run in working.items()
        if type(workload_of(run)) in PROJECTIONS
    }
    ranking = list(by_runs)
    reason = _why_unwanted(spec) or _why_impossible(working, jobs)
    if reason is None:
        budget_s = spec.budget_s or DEFAULT_BUDGET_S
        at_target = {
            name: jobs.get(name) or _program_of(run, nranks, _cluster_of(run, spec))
            for name, run in working.items()
        }
        sizes = tuple(sorted({run.nranks for run in spec.runs}))
        try:
            ranking = rank_projected(
                by_runs, project_all(at_target, sizes, budget_s, progress), nranks
            )
        except EmucollError as error:  # the runs are still worth reporting
            reason = as_sentence(f"The projection failed: {error}")
    # The best comes first, because `project` gives advice for the first that it is given.
    # One that fails there, or has no figure, would keep it from showing the others.
    shown = [row.of for row in ranking if reason is not None or row.seconds is not None]
    commands = _project_commands(jobs[name] for name in shown if name in jobs)
    for name, run in working.items():
        if name not in jobs:
            commands.append(_profile_command(run, nranks, spec))
    simulated = (run for name, run in working.items() if name in jobs or reason is None)
    target = Target(
        nranks=nranks,
        clusters=list(dict.fromkeys(_cluster_of(run, spec) for run in simulated)),
        why_not_projected=reason,
        commands=list(dict.fromkeys(commands)),
    )
    return ranking, target


def _why_impossible(working: Mapping[str, Spec], jobs: Mapping[str, ProjectSpec]) -> str | None:
    """Return why a sweep cannot project these combinations, as a sentence; None if it can."""
    if not working:
        return "No combination worked at all sizes."
    for run in working.values():
        if not workload_of(run).uses_workers:
            return "A sweep does not run a script or a library at that size."
        if run.groups and scalable_layout(_grouping_of(run)) is None:
            return "The groups in the file exist at only one size."
    distinct: list[ProjectSpec] = []  # a start skew cannot be hashed
    for job in jobs.values():
        if job in distinct:
            return "Some combinations differ only in options that a projection does not have."
        distinct.append(job)
    return None


def _why_unwanted(spec: SweepSpec) -> str | None:
    """Return why a possible projection is skipped, as a sentence; None if it is made."""
    if spec.project is not None:
        return None if spec.project else "The sweep ran with --no-project."
    if len(list_combinations(spec)) == 1 and spec.target is None:
        return "There is only one combination. To project it, add --resume --project."
    return None


def _cluster_of(run: Spec, spec: SweepSpec) -> str:
    """Return the cluster of a run's target, with hosts that are large enough for its ranks."""
    name = run.cluster or spec.cluster or DEFAULT_CLUSTER
    if per_host := _given_options(run, ["ranks_per_host"]).get("ranks_per_host"):
        most = max(host_sizes(per_host))
        if most > find_cluster(name, 1).gpus_per_host:
            return with_change(name, "gpus_per_host", most)
    return name


def _grouping_of(run: Spec) -> Grouping:
    """Return a run's groups, as a layout that fits other sizes if there is one."""
    grouping = parse_grouping(run.group_layout) if run.group_layout else run.groups
    return scalable_layout(grouping) or grouping


def _given_options(run: Spec, names: Iterable[str]) -> dict[str, Any]:
    """Return those of a run's options that differ from their defaults. The defaults depend on the
    size and the cluster, so the target must get its own.
    """
    workload = workload_of(run).kind
    fields = (workload, "library", "real", "nranks", "world", "cluster")
    try:
        default = complete_spec({name: getattr(run, name) for name in fields})
    except UsageError:  # a user's plan may work only with the options of this run
        default = DEFAULTS
    values = {name: getattr(run, name) for name in names}
    return {name: value for name, value in values.items() if value != getattr(default, name)}


def _job_of(run: Spec, nranks: int, cluster: str) -> ProjectSpec:
    """Return the projection of a run's combination."""
    options = _given_options(run, _PROJECTED_OPTIONS)
    job = ProjectSpec(n=(nranks,), cluster=cluster, groups=_grouping_of(run), **options)
    if run.allgather is not None:
        return replace(job, formation=(run.formation,), allgather=(run.allgather,))
    return replace(job, plan=(run.plan,) if run.plan else (), script=run.script)


def _program_of(run: Spec, nranks: int, cluster: str) -> Spec:
    """Return the simulation of a program at the target."""
    options = _given_options(run, _PROGRAM_OPTIONS) | {"program": run.program}
    return complete_spec({**options, "nranks": nranks, "world": "virtual", "cluster": cluster})


def _project_commands(jobs: Iterable[ProjectSpec]) -> list[str]:
    """Return as few commands as project all jobs."""
    merged: dict[str, ProjectSpec] = {}
    for job in jobs:
        if job.groups and scalable_layout(job.groups) is None:
            continue
        other_options = project_command(replace(job, plan=(), formation=(), allgather=()))
        earlier = merged.get(other_options, job)
        merged[other_options] = replace(
            job,
            plan=tuple(dict.fromkeys(earlier.plan + job.plan)),
            formation=tuple(dict.fromkeys(earlier.formation + job.formation)),
            allgather=tuple(dict.fromkeys(earlier.allgather + job.allgather)),
        )
    return list(map(project_command, merged.values()))


def _profile_command(run: Spec, nranks: int, spec: SweepSpec) -> str:
    """Return the command that carries a program or a library to the target."""
    options = {"program": run.program, "library": run.library}
    options |= _given_options(run, _PROFILED_OPTIONS)
    options["cluster"] = run.cluster or spec.cluster
    words = ["emucoll", "profile", "--target", str(nranks)]
    for name, value in options.items():
        if isinstance(value, str | int):
            words += [RUN_OPTIONS_BY_KEY[name].flag, str(value)]
    return shlex.join([*words, *sweep_of(run).profile_flags])
