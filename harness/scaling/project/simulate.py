"""Simulate many runs in virtual time, on all cores of this machine."""

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import Any, NamedTuple

import msgspec
import numpy as np

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.pool import ask_all
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.result.assemble import OUTSIDE
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.scaling.project.groups import GroupProjection, KindFigures
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.sim.cost import Costs

WORKER_MODULE = "emucoll.harness.scaling.project.simulation_worker"
"""The module that helper processes run."""
RUN_TIMEOUT_S = 3600.0
"""Seconds after which a single run fails. One with 98,304 ranks takes one to two minutes."""
MAX_RANKS_IN_PROCESS = 1024
"""The most ranks, in all runs together, that are simulated in this process: the runs are over
before a helper process would have loaded its modules.
"""


class Task(NamedTuple):
    """One run, and the cluster on which it is simulated."""

    spec: Spec
    setting: Setting


class Times(NamedTuple):
    """The result of one run, in seconds."""

    total_s: float
    """The time until the last rank has finished."""
    phases: dict[str, float]
    """The mean time of each phase over the ranks, including phases within others."""
    within: dict[str, str | None]
    """The phase that contains each phase, or None."""
    groups: tuple[KindFigures, ...] = ()


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A task in the form in which it is sent to a helper process."""

    spec: Spec
    hosts: list[int]
    costs: Costs
    iteration_s: float
    loops_s: dict[str, float]
    jitter: Jitter
    played_above: float

    @classmethod
    def of(cls, task: Task) -> "Request":
        """Return the request from which `task` restores the given task."""
        setting = task.setting
        assert not setting.sharing, "ranks that share a CPU are simulated where they are asked for"
        return cls(
            spec=task.spec,
            hosts=setting.hosts.tolist(),
            costs=setting.costs,
            iteration_s=setting.iteration_s,
            loops_s=dict(setting.loops_s),
            jitter=setting.jitter,
            played_above=setting.played_above,
        )

    def task(self) -> Task:
        """Return the task of this request."""
        setting = Setting(
            hosts=np.array(self.hosts, dtype=np.int64),
            costs=self.costs,
            iteration_s=self.iteration_s,
            loops_s=self.loops_s,
            jitter=self.jitter,
            played_above=self.played_above,
            times_alone=True,
        )
        return Task(self.spec, setting)


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a request: times, or an error."""

    times: Times | None = None
    error: str | None = None
    usage: bool = False
    """True if the error is a UsageError."""


class Simulators:
    """A group of helper processes that simulate runs, at most one per core.

    They start when there is enough work for them. When the `with` block is left, for whatever
    reason, all have ended.
    """

    def __init__(self, processes: int | None = None) -> None:
        """`processes` is the number of processes. None: one for each core that this process may
        use.
        """
        self._count = len(os.sched_getaffinity(0)) if processes is None else processes
        self._helpers: list[Helper] = []
        self._stack = ExitStack()

    def __enter__(self) -> "Simulators":
        """Return this group. No process has started yet."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """End all processes."""
        self._stack.__exit__(kind, error, traceback)

    def simulate_all(self, tasks: Sequence[Task], done: Callable[[int], None]) -> list[Times]:
        """Return the times of all tasks, in their order. `done` is told the number of finished
        tasks.

        Raises HarnessError if a run fails, and UsageError if one is invalid.
        """
        is_little = (
            sum(task.spec.nranks for task in tasks) <= MAX_RANKS_IN_PROCESS and not self._helpers
        )
        if self._count == 1 or len(tasks) < 2 or is_little:
            times = []
            for task in tasks:
                times.append(simulate(task))
                done(len(times))
            return times
        while len(self._helpers) < min(self._count, len(tasks)):
            self._helpers.append(self._stack.enter_context(Helper(WORKER_MODULE, os.getcwd())))
        questions = [msgspec.to_builtins(Request.of(task)) for task in tasks]

        def check(count: int, told: Any) -> None:
            """Raise the error of an answer as soon as it comes, or else report the progress."""
            _times_of(msgspec.convert(told, Answer))
            done(count)

        answers = ask_all(self._helpers, questions, RUN_TIMEOUT_S, check)
        return [_times_of(msgspec.convert(told, Answer)) for told in answers]


def _times_of(answer: Answer) -> Times:
    """Return the times in an answer, or raise its error."""
    if answer.times is None:
        assert answer.error is not None
        raise (UsageError if answer.usage else HarnessError)(answer.error)
    return answer.times


def simulate(task: Task) -> Times:
    """Simulate one run. Raises HarnessError if it fails."""
    times = _simulate_all_ranks(task)
    if not task.spec.groups:
        return times
    with pause_gc():
        groups_s, kinds = GroupProjection(resolve(task.spec), task.setting).run()
    phases = {"groups": 0.0}
    for kind in kinds:
        name = f"groups.{kind.kind}"
        phases[name] = kind.seconds
        phases["groups"] += phases[name]
        phases |= {f"{name}.{part}": seconds for part, seconds in kind.parts_s.items()}
    within = {name: name.rpartition(".")[0] or None for name in phases}
    return Times(
        times.total_s + groups_s, times.phases | phases, times.within | within, tuple(kinds)
    )


def _simulate_all_ranks(task: Task) -> Times:
    """Simulate the communicator of all ranks."""
    spec = msgspec.structs.replace(task.spec, groups=(), group_init=None)
    result = run_on_cluster(resolve(spec), task.setting)
    if not result.ok or result.total_s is None:
        why = "no word why" if result.error is None else result.error.what
        raise HarnessError(
            f"{task.spec.plan} of {task.spec.nranks} ranks in virtual time failed: {why}"
        )
    phases = [each for each in result.phases if each.within != OUTSIDE]
    return Times(
        result.total_s,
        {each.name: each.mean_s or 0.0 for each in phases},
        {each.name: each.within for each in phases},
    )
