"""Simulate many runs in virtual time, on all cores of this machine."""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace

from emucoll.collectives.dry_run import allow_long_turns
from emucoll.errors import AlgorithmError, EmucollError, OverLimit, TooManyMessages
from emucoll.guard import MAX_CPU_S, Guard, memory_limit_bytes
from emucoll.harness.runtime.processes.pool import Limits, ProcessPool
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.simulation.groups import GroupProjection
from emucoll.harness.runtime.simulation.script_times import time_script
from emucoll.harness.runtime.simulation.times import Task, Times, group_phases, time_all_ranks
from emucoll.harness.scaling.project.extrapolation import (
    extrapolate,
    is_coroutine,
    sizes_to_extrapolate_from,
)
from emucoll.harness.scaling.project.shared_formations import (
    NO_ALLGATHER,
    simulate_sharing_formations,
)
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.workloads import workload_of
from emucoll.sim.kernels import expect_repeats

MAX_RANKS_IN_PROCESS = 3072
"""The most ranks, in all runs together, that are simulated in this process: the runs are over
before a helper process would have loaded its modules.
"""


class Simulators(ProcessPool):
    """A pool of processes that simulate runs."""

    def simulate_all(self, tasks: Sequence[Task], done: Callable[[int], None]) -> list[Times]:
        """Return the times of all tasks, in their order. `done` is called with the number of
        finished tasks.

        Raises HarnessError if a run fails, UsageError if one is invalid, and OverLimit.
        """
        return simulate_sharing_formations(tasks, self._simulate_or_extrapolate, done)

    def _simulate_or_extrapolate(
        self, tasks: Sequence[Task], done: Callable[[int], None]
    ) -> list[Times]:
        """Give a task that has reached a limit another budget for extrapolating its AllGather."""
        times, again = self._simulate_each(tasks, done), {}
        for index, task in enumerate(tasks):
            was_stopped = times[index].has_failed and times[index].error is None
            is_own_stop = task.budget_s is not None and task.all_ranks is None
            if (
                was_stopped
                and is_own_stop
                and OverLimit.PACE not in times[index].stopped  # smaller jobs are slow as well
                and is_coroutine(task.spec)
                and not task.extrapolate_from
            ):
                again[index] = task._replace(extrapolate_from=sizes_to_extrapolate_from(task.spec))
        extrapolated = self._simulate_each(list(again.values()), lambda _: None)
        for index, result in zip(again, extrapolated, strict=True):
            if not result.has_failed:
                times[index] = result._replace(stopped=times[index].stopped)
        return times

    def _simulate_each(self, tasks: Sequence[Task], done: Callable[[int], None]) -> list[Times]:
        all_ranks = sum(task.spec.nranks for task in tasks)
        is_small = len(tasks) < 2 or all_ranks <= MAX_RANKS_IN_PROCESS
        # Small tasks would be over before a helper process has started, unless some run already.
        is_quicker_here = self.max_processes == 1 or (is_small and not self._children)
        # Only a process of its own can be stopped in any state, and leaves no memory behind.
        if not tasks or (is_quicker_here and all(task.budget_s is None for task in tasks)):
            times = []
            for task in tasks:
                times.append(simulate(task._replace(repeats=all_ranks / task.spec.nranks)))
                done(len(times))
            return times
        # Tasks go to the helpers as JSON, and `sharing` (which ranks share a CPU) holds ranges.
        assert not any(task.setting.sharing for task in tasks), "ranges cannot be sent as JSON"
        ranks_per_process = all_ranks / min(self.max_processes, len(tasks))
        requests = [
            task._replace(
                setting=replace(task.setting, times_only=True),
                repeats=max(1.0, ranks_per_process / task.spec.nranks),
            )
            for task in tasks
        ]
        return self.map(
            simulate, requests, lambda count, _: done(count), _dry_run_key, _limits, _on_limit
        )


def _limits(task: Task) -> Limits:
    has_users_code = bool(workload_of(task.spec).user_modules)
    return Limits(task.budget_s or MAX_CPU_S, memory_limit_bytes() if has_users_code else math.inf)


def _on_limit(task: Task, error: OverLimit) -> Times:
    if not task.may_fail:
        raise error
    return failed_with(error)


def _dry_run_key(task: Task) -> Hashable:
    """Return what is equal for a sweep's tasks that need the same long dry run. Once a process has
    made it, each of them takes a fraction of its time.
    """
    spec = task.spec
    is_long = task.budget_s is not None and spec.nranks > MAX_RANKS_IN_PROCESS
    has_allgather = spec.allgather not in (None, NO_ALLGATHER)
    return (spec.allgather, spec.nranks) if is_long and has_allgather else None


def simulate(task: Task) -> Times:
    """Return a job's times: those of its formation and AllGather, its plan, or its program, and
    then those of its process groups. Raises HarnessError if it fails, unless the task may.
    """
    if Guard.current is not None:
        Guard.current.gives_up_early = task.budget_s is not None
    try:
        # A rank that computes for long uses up the budget, and is not taken to be in a loop.
        with expect_repeats(task.repeats), allow_long_turns(2 * (task.budget_s or 0.0)):
            return _simulate(task)
    except TooManyMessages:
        if task.budget_s is None:
            raise
        return Times(0.0, {}, {}, has_failed=True)
    except EmucollError as error:
        if not task.may_fail:
            raise
        return failed_with(error)


def failed_with(error: EmucollError) -> Times:
    """Return the result of a job that fails, or that emucoll has stopped."""
    if isinstance(error, OverLimit):
        return Times(0.0, {}, {}, has_failed=True, stopped=error.args)
    text = str(error).partition("\n")[0]
    if isinstance(error, AlgorithmError):
        text = f"{error.what}, at {error.line}"
    return Times(0.0, {}, {}, has_failed=True, error=text)


def _simulate(task: Task) -> Times:
    if task.script is not None:
        return time_script(task, task.script)
    times = task.all_ranks or simulate_all_ranks(task)
    if not task.spec.groups or times.has_failed:
        return times
    with pause_gc():
        resolved = with_calibrated_phases(resolve(task.spec), task.setting.init_s)
        groups_s, kinds = GroupProjection(resolved, task.setting).run(times.leads_s)
    phases, within = group_phases(kinds)
    return times._replace(
        total_s=times.total_s + groups_s,
        phases=times.phases | phases,
        within=times.within | within,
        groups=tuple(kinds),
        groups_s=groups_s,
    )


def simulate_all_ranks(task: Task) -> Times:
    """Simulate the communicator of all ranks, without process groups."""
    if task.extrapolate_from:
        return extrapolate(task, simulate_all_ranks)
    return time_all_ranks(task)
