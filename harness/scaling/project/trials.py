"""Finds the simulations that cannot finish within their budget, by trying a part of their ranks.

A rank's work does not shrink when the job grows. So a sixteenth of the ranks need at most a
sixteenth of the time, apart from the time in which their process starts.
"""

from emucoll.errors import OverLimit
from emucoll.harness.runtime.simulation.times import Task, Times
from emucoll.harness.scaling.project.extrapolation import resized
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes

_FRACTION, _MIN_RANKS = 16, 1024
"""A job whose trial would have fewer ranks than this gets its whole budget."""
_MARGIN = 2
"""A job is given up only if it would need so many times its budget."""
_START_S = 2.0


def trial_size(task: Task) -> int:
    """Return the number of ranks of a task's trial, which fill whole hosts."""
    unit = sum(host_sizes(task.spec.ranks_per_host))
    return task.spec.nranks // _FRACTION // unit * unit


def make_trial(task: Task) -> Task | None:
    """Return the small task that stands in for one with a budget and with the user's code."""
    n, has_users_code = trial_size(task), workload_of(task.spec).user_modules
    is_plain = not (task.all_ranks or task.extrapolate_from or task.spec.groups)
    if task.budget_s is None or n < _MIN_RANKS or not (is_plain and has_users_code):
        return None
    budget_s = _START_S + _MARGIN * task.budget_s / _FRACTION
    return resized(task, n)._replace(may_fail=True, budget_s=budget_s)


def reason_to_give_up(trial: Task, times: Times) -> OverLimit | None:
    """Return the limit that the whole job would reach, if its trial has shown that."""
    stop = OverLimit(*times.stopped) if times.stopped else None
    # Without a line, the time may have gone into compiling emucoll's own code.
    if stop is None or stop.limit != stop.CPU or not stop.line:
        return None
    need = f"would take far longer than the budget, since {trial.spec.nranks:,} ranks {stop.need}"
    return OverLimit(need, stop.line, stop.limit)
