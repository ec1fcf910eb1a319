"""The changes that a user can make to a job, and how each is made in the real one.

A change is proposed only if the job has what it removes, since trying it costs a simulation.
Sources of the settings: NCCL's src/bootstrap.cc and src/misc/socket.cc from 2.22.3 on, PyTorch's
distributed_c10d.py, and those of `emucoll.harness.spec.job_settings`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import numpy as np

from emucoll.formation.nccl import NcclMultiRoot, NcclRoot
from emucoll.harness.formatting import join_words
from emucoll.harness.runtime.simulation.script_job import ScriptJob
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.project.carried import release_of
from emucoll.harness.scaling.project.overflow import first_overflow
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.group_members import first_uneven_kind, members_by_size
from emucoll.harness.spec.group_plan import default_group_init
from emucoll.harness.spec.groups import Grid, GroupKind
from emucoll.harness.spec.job_settings import (
    WITHOUT_GLOO,
    framework_of,
    install_command,
    members_only_setting,
    reuse_groups_setting,
    roots_setting,
)
from emucoll.harness.spec.layouts import without_gloo
from emucoll.harness.spec.options.run import DEFAULTS
from emucoll.harness.spec.profiles.loader import with_change
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.net.base import LISTEN_BACKLOG
from emucoll.plans import PLANS
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.releases import is_ahead_of_its_plan, later_releases
from emucoll.plans.steps import Plan

MIN_SHARE = 0.01
"""The smallest share of the total that a change has to save."""
LONG_QUEUE = 65_535
FASTER_STAGGER = 3
"""The factor by which the rate of check-ins is raised."""
_TITLES = {"nccl": "NCCL", "pytorch": "PyTorch"}

Topic: TypeAlias = Literal[
    "queue",
    "roots",
    "stagger",
    "release",
    "barrier",
    "callers",
    "unused",
    "split",
    "gloo",
    "allgather",
    "skew",
]
_EXCLUSIVE: tuple[set[Topic], ...] = (
    {"roots", "stagger"},  # small roots are not staggered
    {"split", "barrier"},  # a split replaces the calls of new_group, and makes every communicator
    {"split", "callers"},
    {"split", "unused"},
)


class Change(NamedTuple):
    """One change to a job. Changes of the same topic are alternatives."""

    topic: Topic
    text: str
    setting: str
    fields: Mapping[str, object]
    """The new values of the job's ProjectSpec."""
    adds_roots: bool = False
    """Whether the plan gets `+multiroot`, whichever release another change makes it."""
    edit: Callable[[ScriptJob], ScriptJob] | None = None
    """Returns what a script would do after the user has changed its code."""

    def goes_with(self, other: Change) -> bool:
        """Return whether a job can have both changes."""
        return {self.topic, other.topic} not in _EXCLUSIVE


def apply_changes(job: ProjectSpec, changes: Sequence[Change]) -> ProjectSpec:
    """Return the job, which has one plan and one size, with these changes."""
    for change in changes:
        job = msgspec.structs.replace(job, **change.fields)
    if any(change.adds_roots for change in changes):
        job = msgspec.structs.replace(job, plan=(job.plan[0] + MULTIROOT,))
    return job


def propose_changes(job: ProjectSpec, task: Task, times: Times) -> list[Change]:
    """Return the changes that may shorten `job`, whose simulation `task` took `times`."""
    run, somaxconn = resolve(task.spec), task.setting.costs.somaxconn
    if task.script is not None:  # its own code decides the rest
        return list(_longer_queue(job, run, somaxconn)) if task.script.connections else []
    return [
        *_longer_queue(job, run, somaxconn),
        *_other_roots(job, run, times),
        *_other_stagger(run, somaxconn),
        *_newer_release(job, run),
        *_cheaper_calls(run, times),
        *_fewer_communicators(run),
        *_split_or_new(run, times),
        *_without_gloo_groups(job),
    ]


def _ranks_per_group_root(run: Resolved) -> int:
    """Return the most ranks that check in with one root of a process group."""
    return max(
        (
            # Groups without roots are simulated with those of NcclMultiRoot all the same.
            -(-kind.size // roots)
            if (roots := run.groups.nroots(kind, kind.size))
            else min(kind.size, NcclMultiRoot.ranks_per_root)
            for kind in run.groups.initialized
        ),
        default=0,
    )


def _ranks_per_root(run: Resolved) -> int:
    """Return the most ranks that check in with one root of the job or of a group."""
    of_all_ranks = -(-run.spec.nranks // run.nroots) if run.nroots else 0
    return max(of_all_ranks, _ranks_per_group_root(run))


def _may_matter(times: Times, seconds: float) -> bool:
    """Return whether removing `seconds` from the mean rank could be worth advice. The last rank may
    have twice as much of them.
    """
    return 2 * seconds >= MIN_SHARE * times.total_s


def _longer_queue(job: ProjectSpec, run: Resolved, somaxconn: int) -> Iterator[Change]:
    # A store takes the longest queue that the kernel allows, but a root asks for LISTEN_BACKLOG.
    useful = min(_ranks_per_root(run), LISTEN_BACKLOG)
    if "store" in run.servers:
        useful = run.spec.nranks
    if somaxconn < useful:
        longer = max(LONG_QUEUE, useful)
        yield Change(
            "queue",
            f"raise the accept queue from {somaxconn} to {longer}",
            f"sysctl -w net.core.somaxconn={longer} on every host, and in the job's container",
            {"cluster": with_change(job.cluster, "kernel.somaxconn", longer)},
        )


def _other_roots(job: ProjectSpec, run: Resolved, times: Times) -> Iterator[Change]:
    n, formation, usual = run.spec.nranks, run.plan.formation, NcclMultiRoot.ranks_per_root
    setting = partial(roots_setting, run.plan, n)
    more = f"use a root for every {usual} ranks"
    if type(formation) is NcclRoot and n > usual:  # NCCL 2.22 has a subclass, and one root only
        if job.plan:
            yield Change("roots", more, setting(usual), {}, adds_roots=True)
        else:
            yield Change("roots", more, setting(usual), {"formation": (NcclMultiRoot.name,)})
    elif isinstance(formation, NcclMultiRoot):
        if n > usual * run.nroots:
            yield Change("roots", more, setting(usual), {"roots": None})
        # Every rank of PyTorch fetches the ids of all roots, so there can also be too many. This
        # is as few as NCCL allows without a stagger.
        most = run.spec.uid_stagger_threshold
        fewer = -(-n // max(most, 1))
        if fewer < run.nroots and _may_matter(times, times.phases.get("pytorch.unique_ids", 0.0)):
            text = f"use fewer roots, one for every {most} ranks"
            yield Change("roots", text, setting(most), {"roots": fewer})


def _other_stagger(run: Resolved, somaxconn: int) -> Iterator[Change]:
    # Until 2.22 the stagger is fixed.
    if type(run.plan.formation) not in (NcclRoot, NcclMultiRoot):
        return
    ranks = _ranks_per_root(run)
    rate, threshold = run.spec.uid_stagger_rate, run.spec.uid_stagger_threshold
    fits_queue = ranks <= min(somaxconn, LISTEN_BACKLOG)
    is_staggered = rate > 0 and ranks > threshold
    if is_staggered and fits_queue:
        # NCCL divides by the rate, so only the threshold can turn the stagger off.
        setting = f"NCCL_UID_STAGGER_THRESHOLD={ranks}"
        yield Change("stagger", "turn the stagger off", setting, {"uid_stagger_threshold": ranks})
    elif is_staggered:
        faster = max(round(FASTER_STAGGER * rate), round(DEFAULTS.uid_stagger_rate))
        text = f"stagger at {faster} check-ins per second"
        yield Change(
            "stagger", text, f"NCCL_UID_STAGGER_RATE={faster}", {"uid_stagger_rate": float(faster)}
        )
    if not fits_queue and (rate > DEFAULTS.uid_stagger_rate or not is_staggered):
        yield Change(
            "stagger",
            "stagger as NCCL does by default",
            "unset NCCL_UID_STAGGER_RATE and NCCL_UID_STAGGER_THRESHOLD",
            {
                name: getattr(DEFAULTS, name)
                for name in ("uid_stagger_rate", "uid_stagger_threshold")
            },
        )


def _algorithms(plan: Plan) -> set[object]:
    """Return what a plan does, without the sizes of its records."""
    formation = NcclRoot if isinstance(plan.formation, NcclMultiRoot) else type(plan.formation)
    schedules = (gather.schedule.name for gather in plan.gathers)
    return {formation, type(plan.front), *schedules, *(local.work.text for local in plan.locals)}


def _newer_release(job: ProjectSpec, run: Resolved) -> Iterator[Change]:
    if not job.plan:
        return
    name = job.plan[0].removesuffix(MULTIROOT)
    if is_ahead_of_its_plan(release_of(job)):  # it already has what an upgrade would bring
        return
    # A release that only adds steps or enlarges records cannot be faster than the one before it.
    # Of the others, the last has the gains of all.
    best, previous = None, run.plan
    for release in later_releases(name):
        if not _algorithms(previous) <= _algorithms(PLANS[release]):
            best = release
        previous = PLANS[release]
    if best is None:
        return
    overflow = first_overflow(PLANS[best])
    if overflow is None or run.spec.nranks < overflow.nranks:
        library, _, version = best.partition("-")
        text = f"upgrade to {_TITLES[library]} {version}"
        plan = best + job.plan[0].removeprefix(name)
        yield Change("release", text, install_command(best), {"plan": (plan,)})


def _cheaper_calls(run: Resolved, times: Times) -> Iterator[Change]:
    spec = run.spec
    if not run.groups.calls_new_group:
        return
    if spec.group_barrier != "off":
        setting = "unset TORCH_DIST_INIT_BARRIER"
        if spec.group_barrier == "polling":
            setting = "use PyTorch 2.1 or later, without TORCH_DIST_INIT_BARRIER"
        yield Change("barrier", "turn the store barrier off", setting, {"group_barrier": "off"})
    calls_s = sum(kind.parts_s["calls"] + kind.parts_s["store_barrier"] for kind in times.groups)
    is_worthwhile = spec.group_callers == "all" and _may_matter(times, calls_s)
    if is_worthwhile and first_uneven_kind(spec.groups, spec.nranks) is None:
        yield Change(
            "callers",
            "let only a group's members call new_group",
            members_only_setting(spec),
            {"group_callers": "members"},
        )


def _fewer_communicators(run: Resolved) -> Iterator[Change]:
    """Propose to do without the kinds whose groups repeat earlier ones. Which kinds a job uses is
    not known, but any job could do without these.
    """
    if not run.groups.calls_new_group:
        return
    all_ranks = Grid(name="", size=run.spec.nranks, stride=1, count=1)
    first_names = {_partition(all_ranks, run.spec.nranks): "the default group"}
    kept, repeats = [], dict[str, list[str]]()
    for kind in run.groups.initialized:
        first = first_names.setdefault(_partition(kind, run.spec.nranks), kind.name)
        if first == kind.name:
            kept.append(kind.name)
        else:
            repeats.setdefault(first, []).append(kind.name)
    if not repeats:
        return
    uses = [f"Use {first} instead of {join_words(names)}." for first, names in repeats.items()]
    how = [
        reuse_groups_setting(run.spec),
        "Collectives of merged groups run in one order, so they can no longer overlap.",
    ]
    if run.spec.group_init == "first_use":
        how.append("If your job never uses the replaced groups, it already saves this time.")
    yield Change(
        "unused",
        "merge the process groups that have the same ranks",
        "\n".join([*uses, *how]),
        {"group_init": "first_use", "used_groups": tuple(kept)},
    )


def _without_gloo_groups(job: ProjectSpec) -> Iterator[Change]:
    if (layout := without_gloo(job.groups)) is not None:
        fields = {"groups": layout, "groups_text": None}
        yield Change("gloo", "leave out the gloo groups", WITHOUT_GLOO, fields)


def _partition(kind: GroupKind, nranks: int) -> bytes:
    """Return a value that is equal for kinds whose groups have the same ranks, in any order."""
    lowest_of_group = np.full(nranks, -1)
    for _, members in members_by_size(kind):
        lowest_of_group[members] = members.min(axis=1, keepdims=True)
    return lowest_of_group.tobytes()


def _can_split(run: Resolved) -> bool:
    """Return whether the user can replace the job's new groups by splits.

    Megatron has no way to split. torchtitan splits if it is given a device, but then every rank
    also takes part in one split for each of the many groups that have the fake backend.
    """
    if framework_of(run.spec) is not None:
        return False
    if not run.groups.calls_new_group:
        return True
    return first_uneven_kind(run.spec.groups, run.spec.nranks) is None


def _split_or_new(run: Resolved, times: Times) -> Iterator[Change]:
    init = run.spec.group_init
    if init == "split_group":
        yield Change(
            "split",
            "create new groups instead of splitting",
            "new_group instead of split_group, and no device_id in init_process_group",
            # None leaves the choice to the release, which another change may replace.
            {"group_init": None if default_group_init(run.spec.plan) else "new_group"},
        )
    elif init == "split":
        text, setting = "create new communicators", "ncclCommInitRank instead of ncclCommSplit"
        yield Change("split", text, setting, {"group_init": "new"})
    elif init is not None and _can_split(run):
        # Each kind's split begins with an AllGather of all ranks. Its records are small, but it
        # has as many rounds as the job's own.
        gather_s = min(
            (times.phases.get(step.phase, 0.0) for step in run.plan.gathers), default=0.0
        )
        if len(run.groups.initialized) * gather_s / 2 > times.groups_s:
            return
        if run.groups.calls_new_group:
            yield Change(
                "split",
                "split the groups off the default group",
                "split_group instead of new_group, with device_id in init_process_group",
                {
                    "group_init": "split_group",
                    "group_callers": "all",
                    "group_barrier": "off",
                    "used_groups": None,
                },
            )
        else:
            text, setting = "split the communicators", "ncclCommSplit instead of ncclCommInitRank"
            yield Change("split", text, setting, {"group_init": "split"})
