"""Simulate many runs in virtual time, on all cores of this machine."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from emucoll.errors import EmucollError
from emucoll.harness.runtime.processes.pool import ProcessPool
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.simulation.groups import GroupProjection
from emucoll.harness.runtime.simulation.script_times import time_script
from emucoll.harness.runtime.simulation.times import Task, Times, group_phases, time_all_ranks
from emucoll.harness.scaling.project.extrapolation import extrapolate
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.resolved import resolve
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

        Raises HarnessError if a run fails, and UsageError if one is invalid.
        """
        all_ranks = sum(task.spec.nranks for task in tasks)
        is_small = len(tasks) < 2 or all_ranks <= MAX_RANKS_IN_PROCESS
        # Small tasks would be over before a helper process has started, unless some run already.
        # Only a helper can be stopped at a time limit, so a limit needs one even on a single core.
        has_no_helper = self.max_processes == 1 and self.time_limit_s is None
        if has_no_helper or not tasks or (is_small and not self._helpers):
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
        return self.map(simulate, requests, lambda count, _times: done(count))


def simulate(task: Task) -> Times:
    """Simulate one run: the communicator of all ranks, then its process groups. Raises
    HarnessError if it fails, unless the task may.
    """
    try:
        with expect_repeats(task.repeats):
            return _simulate(task)
    except EmucollError:
        if task.may_fail:
            return Times(0.0, {}, {}, has_failed=True)
        raise


def _simulate(task: Task) -> Times:
    if task.script is not None:
        return time_script(task, task.script)
    times = task.all_ranks or simulate_all_ranks(task)
    if not task.spec.groups:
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
