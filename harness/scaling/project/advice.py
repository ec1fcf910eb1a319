"""Try the changes that a user can make to a job, and rank them by the seconds that they save.

A job's time is that of the communicator of all ranks plus that of its process groups. A change that
affects only the groups reuses the first.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.projection.simulators import Simulators
from emucoll.harness.scaling.project.changes import (
    MIN_SHARE,
    Change,
    apply_changes,
    propose_changes,
)
from emucoll.harness.scaling.project.command_lines import project_command, run_command
from emucoll.harness.scaling.project.schema import Advice
from emucoll.harness.scaling.project.script_changes import propose_script_changes
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.run import Spec


class _Trial(NamedTuple):
    """A job with some changes, and its projected time."""

    changes: Sequence[Change]
    job: ProjectSpec
    task: Task
    total_s: float


def advise(
    spec: ProjectSpec,
    times: Times,
    prepare: Callable[[ProjectSpec], Task],
    simulators: Simulators,
    progress: Callable[[str, float], None],
    further: Sequence[Change] = (),
) -> tuple[list[Advice], Advice | None]:
    """Return the advice for the first plan at the largest size, which takes `times`, and the best
    changes together if they save more than any one.

    `prepare` returns the simulation of a spec with one plan and size, or raises UsageError. The
    `further` changes are tried beside the usual ones.
    """
    job = first_job(spec)
    trials = _Trials(job, times, prepare, simulators)
    worthwhile_s = MIN_SHARE * times.total_s
    changes = [*propose_changes(job, trials.base, times), *further]
    if trials.base.script is not None:
        changes += propose_script_changes(trials.base.script)
    proposed = [[change] for change in changes]
    best_by_topic: dict[str, _Trial] = {}
    for trial in trials.run(proposed, lambda share: progress("trying changes", share)):
        if times.total_s - trial.total_s >= worthwhile_s:
            best_by_topic.setdefault(trial.changes[0].topic, trial)
    ranked = list(best_by_topic.values())

    def describe(trial: _Trial) -> Advice:
        return Advice(
            change="; ".join(change.text for change in trial.changes),
            saves_s=times.total_s - trial.total_s,
            setting="\n".join(change.setting for change in trial.changes),
            command=project_command(trial.job),
            check=None
            if times.extrapolated_from or projection_of(job).recorder
            else run_command(trial.job, trial.task.spec, trial.total_s),
            plan=job.names[0],
            n=job.n[0],
        )

    compatible: list[Change] = []
    for (change,) in (trial.changes for trial in ranked):
        if all(change.goes_with(other) for other in compatible):
            compatible.append(change)
    together = None
    if len(compatible) > 1:
        for trial in trials.run([compatible], lambda share: progress("combining changes", share)):
            if ranked[0].total_s - trial.total_s >= worthwhile_s:
                together = describe(trial)
    return [describe(trial) for trial in ranked], together


def first_job(spec: ProjectSpec) -> ProjectSpec:
    """Return the spec of the first plan at the largest size. It has no `out`, so that the commands
    of the advice do not overwrite the result that they belong to.
    """
    job = msgspec.structs.replace(spec, n=(max(spec.n),), out=None)
    if spec.plan:
        return msgspec.structs.replace(
            job, plan=spec.plan[:1], formation=(), allgather=(), record_bytes=None
        )
    return msgspec.structs.replace(job, formation=spec.formation[:1], allgather=spec.allgather[:1])


class _Trials:
    """Simulates changes to one job."""

    def __init__(
        self,
        job: ProjectSpec,
        times: Times,
        prepare: Callable[[ProjectSpec], Task],
        simulators: Simulators,
    ) -> None:
        self._job, self._prepare, self._simulators = job, prepare, simulators
        self.base = prepare(job)
        self._all_ranks = Times(
            times.total_s - times.groups_s,
            phases={},
            within={},
            leads_s=times.leads_s,
            computing_s=times.computing_s,
        )

    def run(
        self, proposals: Sequence[Sequence[Change]], progress: Callable[[float], None]
    ) -> list[_Trial]:
        """Return the job with each list of changes, the fastest first. Those that are invalid, or
        whose simulation fails, are left out.
        """
        prepared = []
        for changes in proposals:
            job = apply_changes(self._job, changes)
            try:
                task = self._prepare(job)
            except UsageError:  # such as --used-groups with a release that has no lazy groups
                continue
            if task.script is not None:
                for edit in filter(None, (change.edit for change in changes)):
                    task = task._replace(script=task.script and edit(task.script))
            elif _without_groups(task.spec) == _without_groups(self.base.spec):
                task = task._replace(all_ranks=self._all_ranks)
            prepared.append((changes, job, task._replace(may_fail=True)))
        results = self._simulators.simulate_all([task for *_, task in prepared], progress)
        # No change touches the user's code, so another measurement of that would only be noise.
        finished = (
            _Trial(*trial, times.total_s - times.computing_s + self._all_ranks.computing_s)
            for trial, times in zip(prepared, results, strict=True)
            if not times.has_failed
        )
        return sorted(finished, key=lambda trial: trial.total_s)


def _without_groups(spec: Spec) -> Spec:
    """Return what decides the time of the communicator of all ranks."""
    return msgspec.structs.replace(
        spec,
        groups=(),
        group_layout=None,
        group_init=None,
        group_callers="all",
        group_barrier="off",
        used_groups=None,
    )
