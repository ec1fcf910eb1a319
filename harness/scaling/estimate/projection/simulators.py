"""Simulate many runs in virtual time, on all cores of this machine."""

import math
import operator
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Event, Lock
from typing import NamedTuple

import msgspec
import numpy as np

from emucoll.collectives.dry_run import allow_long_turns
from emucoll.errors import AlgorithmError, EmucollError, OverLimit, Undecided
from emucoll.guard import MAX_CPU_S, memory_limit_bytes
from emucoll.harness.results.schema import RunFailed, RunResult
from emucoll.harness.runtime.processes.pool import Limits, ProcessPool
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.simulation.groups import GroupProjection
from emucoll.harness.runtime.simulation.script_times import time_script
from emucoll.harness.runtime.simulation.tasks import Task, Times, without_allgather
from emucoll.harness.runtime.simulation.times import group_phases, time_all_ranks
from emucoll.harness.scaling.estimate.child.process import OnStatus, run_trial
from emucoll.harness.scaling.estimate.conclude import Estimate
from emucoll.harness.scaling.estimate.projection.first_parts import (
    all_ranks_part,
    can_continue,
    first_part,
    needs_trials,
    question_of,
    rest_of,
)
from emucoll.harness.scaling.estimate.projection.phases import times_of
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.search import estimate
from emucoll.harness.scaling.estimate.trial import Request, Trial
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import NO_ALLGATHER
from emucoll.harness.spec.workloads import workload_of
from emucoll.sim.kernels import expect_repeats

MAX_RANKS_IN_PROCESS = 3072
"""The most ranks, in all runs together, that are simulated in this process: the runs are over
before a helper process would have loaded its modules.
"""
_SHARE_OF_FIRST_PARTS = 0.9
"""What follows a formation is computed for all ranks at once, and takes little of the time."""


class Answer(NamedTuple):
    """The result of a task."""

    times: Times
    estimate: Estimate | None = None
    """That of its first part, if that has needed trials."""
    part: Task | None = None
    times_of_part: Times | None = None


class _Cancelled(Exception):
    """Ends the trials of a thread whose answer is no longer wanted."""


class _Progress:
    """Adds up what several threads have done. Larger jobs count for more."""

    def __init__(self, ranks: Sequence[int], report: Callable[[float], None]) -> None:
        self._ranks, self._report, self._lock = ranks, report, Lock()
        self._shares = [0.0] * len(ranks)
        self.is_cancelled = Event()

    def note(self, index: int, share: float) -> None:
        if self.is_cancelled.is_set():
            raise _Cancelled
        with self._lock:
            self._shares[index] = max(self._shares[index], share)
            self._report(float(np.average(self._shares, weights=self._ranks)))


class _SharingFormations:
    """Makes trials, and the run of a formation alone only once for all its AllGathers."""

    def __init__(self) -> None:
        self._trials: dict[bytes, Trial] = {}
        self._lock = Lock()

    def __call__(self, question: Question, request: Request, on_status: OnStatus) -> Trial:
        if not request.is_only_formation:
            return run_trial(question, request, on_status)
        key = msgspec.json.encode((without_allgather(question.run), question.rank_order))
        with self._lock:
            if key not in self._trials:
                self._trials[key] = run_trial(question, request, on_status)
            return self._trials[key]


class Simulators(ProcessPool):
    """Answers tasks side by side: plain simulations in a pool of processes, and estimates beside
    them.
    """

    def simulate_all(
        self, tasks: Sequence[Task], progress: Callable[[float], None] = lambda share: None
    ) -> list[Times]:
        """Return only the times of `answer_all`."""
        return [answer.times for answer in self.answer_all(tasks, progress)]

    def answer_all(self, tasks: Sequence[Task], progress: Callable[[float], None]) -> list[Answer]:
        """Return the answers in the order of their tasks. `progress` gets the share that is done.

        Raises UsageError if a task is invalid. Unless it may fail, also raises RunFailed or
        HarnessError if it does, and Undecided if it has no figure.
        """
        parts = [first_part(task) for task in tasks]
        share = (
            _SHARE_OF_FIRST_PARTS if any(map(operator.is_not, parts, tasks, strict=True)) else 1.0
        )
        answers = self._answer_distinct(parts, lambda done: progress(share * done))
        rests: dict[int, Task] = {}
        for index, (task, part, answer) in enumerate(zip(tasks, parts, answers, strict=True)):
            if answer.estimate is not None and not can_continue(task, answer.times):
                part = all_ranks_part(task)
                [answer] = self._answer_distinct([part], lambda _: None)
            answers[index] = answer._replace(part=part, times_of_part=answer.times)
            if part.spec != task.spec:
                rests[index] = rest_of(task, part, answer.times)
        later = self._answer_distinct(
            list(rests.values()), lambda done: progress(share + (1 - share) * done)
        )
        for index, answer in zip(rests, later, strict=True):
            answers[index] = answers[index]._replace(times=answer.times)
        return answers

    def _answer_distinct(
        self, tasks: Sequence[Task], report: Callable[[float], None]
    ) -> list[Answer]:
        """Answer each task as a whole, and equal ones only once."""
        keys = [msgspec.json.encode(task, enc_hook=np.ndarray.tobytes) for task in tasks]
        distinct = list(dict(zip(keys, tasks, strict=True)).items())
        progress = _Progress([task.spec.nranks for _, task in distinct], report)
        questions = {
            i: question_of(task) for i, (_, task) in enumerate(distinct) if needs_trials(task)
        }
        plain = [index for index in range(len(distinct)) if index not in questions]

        runner = _SharingFormations()

        def make_estimate(index: int, question: Question) -> Estimate:
            made = estimate(question, lambda _, share: progress.note(index, share), run=runner)
            progress.note(index, 1.0)
            return made

        with ThreadPoolExecutor(self.max_processes) as threads:
            try:
                futures = {i: threads.submit(make_estimate, i, q) for i, q in questions.items()}
                # Only the number of finished runs is known. They are taken to be the smallest.
                times = self._simulate_each(
                    [distinct[index][1] for index in plain],
                    lambda count: progress.note(plain[-count], 1.0),
                )
                answers = {index: Answer(each) for index, each in zip(plain, times, strict=True)}
                for index, future in futures.items():
                    answers[index] = _answer_with(future.result(), distinct[index][1].may_fail)
            finally:
                progress.is_cancelled.set()
                threads.shutdown(cancel_futures=True)
        by_key = {key: answers[index] for index, (key, _) in enumerate(distinct)}
        return [by_key[key] for key in keys]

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


def _answer_with(made: Estimate, may_fail: bool) -> Answer:
    times, question, failed = times_of(made), made.ladder.question, made.ladder.failure
    if may_fail or not times.has_failed:
        return Answer(times, made)
    if failed is None or failed.error is None:
        raise Undecided(
            f"emucoll has no figure for {question.run.label} with {question.target:,} ranks\n"
            f"{times.unfinished}"
        )
    error = msgspec.structs.replace(failed.error, what=f"{failed.n:,} ranks: {failed.error.what}")
    spec = question.run_of(failed.n)
    raise RunFailed(RunResult(ok=False, spec=spec, error=error, exit_code=failed.exit_code))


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
    """Return the times of one plain simulation in this process: those of a job's formation and
    AllGather or its plan, and then those of its process groups. Raises HarnessError if it fails,
    unless the task may.
    """
    try:
        # A rank that computes for long uses up the budget, and is not taken to be in a loop.
        with expect_repeats(task.repeats), allow_long_turns(2 * (task.budget_s or 0.0)):
            return _simulate(task)
    except EmucollError as error:
        if not task.may_fail:
            raise
        return failed_with(error)


def failed_with(error: EmucollError) -> Times:
    """Return the result of a job that fails, or that emucoll has stopped."""
    if isinstance(error, OverLimit):
        return Times(
            0.0, {}, {}, has_failed=True, unfinished=f"Its simulation {error.need}. {error.advice}"
        )
    text = str(error).partition("\n")[0]
    if isinstance(error, AlgorithmError):
        text = f"{error.what}, at {error.line}"
    return Times(0.0, {}, {}, has_failed=True, error=text)


def _simulate(task: Task) -> Times:
    if task.script is not None:
        return time_script(task, task.script)
    times = task.all_ranks or time_all_ranks(task)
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
    """Return the times of the communicator of all ranks alone. Raises what `answer_all` does."""
    if not needs_trials(task):
        return time_all_ranks(task)
    return _answer_with(estimate(question_of(all_ranks_part(task))), task.may_fail).times
