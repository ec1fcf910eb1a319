"""Makes the runs beyond the traced sizes, and notes what only they can show: failures, timeouts,
overwritten keys, and the branches that never ran.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import WRONG
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import JobFailure, RunError, RunWarning
from emucoll.harness.scaling.profile.causes.decide.decision import SURPRISING_SHARE
from emucoll.harness.scaling.profile.causes.decide.timeouts import ProjectedTimeouts
from emucoll.harness.scaling.profile.causes.measure.allowance import Expectation
from emucoll.harness.scaling.profile.causes.measure.baseline import (
    LARGE_UNEVEN_SIZE,
    Baseline,
    simulate_uneven_sizes,
)
from emucoll.harness.scaling.profile.causes.measure.branches import describe_branches_not_run
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.largest_runs import LargestRuns
from emucoll.harness.scaling.profile.causes.measure.line_times import RunTimes, SmallJobs
from emucoll.harness.scaling.profile.causes.measure.overwrites import KeyJudge
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Observation
from emucoll.harness.scaling.profile.causes.measure.target import TargetRun, describe_run
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown
from emucoll.harness.scaling.profile.schema import FAILED_WITH_SKIPPING, ProfileResult, SizeRun
from emucoll.harness.scaling.profile.simulate import SimulationFailed
from emucoll.harness.scaling.profile.size_runs import (
    describe_failure,
    failed_run,
    failure_location,
    is_timeout_or_limit,
)

_LARGEST_RUNS_SHARE = 0.3
"""The share of the budget for the largest sizes that can finish."""
_GROWTH_STEP = 16
"""A job that is so many times smaller is quick, and timing noise hardly changes the exponent."""
_UNEVEN_S = 10.0
"""The most CPU time for the large uneven size, which only tests whether the code works."""
_CONSEQUENCES = (ErrorCode.HANG, ErrorCode.WRONG_RING)
"""How a run fails far from the line at which a rank's value was lost."""


class LargerSizes:
    """The runs of one profile beyond its baseline."""

    def __init__(self, experiments: Experiments, baseline: Baseline, budget_s: float) -> None:
        self._experiments, self._baseline = experiments, baseline
        self._target = experiments.spec.target
        self._largest = LargestRuns(experiments, _LARGEST_RUNS_SHARE * budget_s)
        self.at_target: Observation | None = None
        self._large_uneven: Observation | None = None
        self._target_result: SizeRun | None = None
        self._uneven_runs: list[SizeRun] = []
        self._fails: list[JobFailure] = []
        self._warnings: list[RunWarning] = []
        self.failure: SimulationFailed | None = None
        """The failure that gives the profile its exit code."""

    @property
    def observations(self) -> list[Observation]:
        """The sampled runs from which times are read, by ascending size."""
        below = self._largest.observations
        return [*(below[n] for n in sorted(below)), *filter(None, [self.at_target])]

    @property
    def needs_projection(self) -> bool:
        """Whether the run of the target has neither finished nor found the job to fail."""
        return self.at_target is None or self.at_target.ending not in ("finished", "failed")

    def calls_by_size(self) -> dict[int, list[ProgramCall]]:
        """Return a program's counts at each size that has finished."""
        sampled = {run.n: run.calls for run in self.observations if run.is_finished}
        return sampled | {n: trace.program_calls for n, trace in self._baseline.traces.items()}

    @contextmanager
    def _until_interrupted(self) -> Iterator[None]:
        """Let Ctrl-C end only the block, and leave a few seconds for an answer."""
        try:
            yield
        except KeyboardInterrupt:
            if not self._experiments.try_shortening_budget():
                raise

    def wait_for_target(self, target_run: TargetRun, expected: Expectation) -> None:
        """Wait until the run of the target has ended, or cannot finish."""
        failure = self._baseline.failure
        if failure is not None and failure.n == self._target:
            target_run.cancel("It has failed among the small sizes.")
        if not self._experiments.was_interrupted:
            with self._until_interrupted():
                target_run.finish(self._experiments, expected)
        target_run.cancel("The profile was interrupted.")
        self._target_result, self.at_target = target_run.result, target_run.observation
        if self.at_target is not None:
            self._largest.skipping = self.at_target.skipping

    def run_others(self, small_jobs: SmallJobs) -> None:
        """Run the largest sizes that can finish if the target has not, and the uneven sizes."""
        experiments, baseline, spec = self._experiments, self._baseline, self._experiments.spec
        if spec.chooses_sizes:
            with experiments.surviving_interruption():
                self._uneven_runs = simulate_uneven_sizes(experiments, baseline)
        if experiments.was_interrupted:
            return
        max_size = min(spec.max_np or self._target, self._target // 2)
        with self._until_interrupted():
            if spec.chooses_sizes and self.needs_projection and baseline.failure is None:
                self._largest.climb(small_jobs, baseline.largest.n, max_size)
            if self._needs_growth():
                self._largest.observe(self._target // _GROWTH_STEP, allowed_s=math.inf)
            # Traced ranks do not compute, so they lose no race. And only a few of them have counted
            # their lines, so another may have taken a branch.
            may_race = any(site.operation == "compare_set" for site in baseline.sites)
            if not self.observations and (may_race or self._unseen_branches()):
                self._largest.observe(baseline.largest.n, allowed_s=math.inf)
            if spec.chooses_sizes and self._can_afford(LARGE_UNEVEN_SIZE):
                uneven = LargestRuns(experiments, _UNEVEN_S)
                uneven.skipping = self._largest.skipping
                self._large_uneven = uneven.observe(LARGE_UNEVEN_SIZE, _UNEVEN_S)

    def _needs_growth(self) -> bool:
        """Return whether a skipped computation matters at the target. The traced jobs may be far
        too small to show how it grows.
        """
        run = self.at_target
        if run is None or not run.is_finished or not run.skipping_ranks:
            return False
        computing_s = sum(run.seconds_by_line(is_computation=True).values())
        is_far_above = self._target // _GROWTH_STEP > self._baseline.largest.n
        return is_far_above and computing_s > SURPRISING_SHARE * run.reached_s

    def _can_afford(self, n: int) -> bool:
        """Return whether a larger job has finished at a pace at which `n` ranks are quick."""
        costs_s = {run.n: run.cpu_s for run in self.observations if run.is_finished}
        costs_s |= {size: trace.cost_s for size, trace in self._baseline.traces.items()}
        return any(size > n and cpu_s * n / size < _UNEVEN_S / 2 for size, cpu_s in costs_s.items())

    def read_times(self, small_jobs: SmallJobs) -> list[RunTimes]:
        """Return the records of all runs."""
        runs = []
        for run in self.observations:
            is_target = run is self.at_target and self._target_result is not None
            ended = self._target_result if is_target else describe_run(run)
            assert ended is not None
            failed_at = (ended.location or "") if ended.outcome == "failed" else None
            runs.append(small_jobs.read(run, ended.is_expected, failed_at))
        # A traced job knows only its line with the most calls, so it counts only if none is larger.
        given_up = self._baseline.given_up
        if given_up and not given_up.is_expected and all(run.n < given_up.n for run in runs):
            stopped = Observation(n=given_up.n, ending="stopped", busy=self._baseline.busy)
            runs.append(small_jobs.read(stopped, is_expected=False))
        return runs

    def judge(self, breakdown: Breakdown, timeouts: ProjectedTimeouts) -> None:
        """Find out why the job would fail. `timeouts` come from the model."""
        self._note_failures()
        self._judge_keys()
        is_refuted = not breakdown.is_confirmed and not self._has_finished_target()
        if self._fails or is_refuted:  # real runs say more, so leave out the projected timeouts
            return
        if timeouts.expiring is not None and not self._has_finished_target():
            self._fails.append(timeouts.expiring)
        elif timeouts.warning is not None and breakdown.is_confirmed:
            self._warnings.append(timeouts.warning)

    def _has_finished_target(self) -> bool:
        return self._target_result is not None and self._target_result.outcome == "finished"

    def describe_in(self, result: ProfileResult) -> None:
        """Give the result the runs, and why the job would fail."""
        baseline = self._baseline
        others = [*self._uneven_runs, *filter(None, [baseline.given_up])]
        others += map(describe_run, filter(None, [*self.observations, self._large_uneven]))
        if baseline.failure is not None:
            others.append(failed_run(baseline.failure.n, baseline.failure.plain_error))
        runs = {run.n: run for run in others if run.n not in (self._target, *baseline.traces)}
        result.target_run = self._target_result
        result.other_runs = [runs[n] for n in sorted(runs)]
        result.fails += self._fails
        result.warnings += self._warnings
        result.unseen_branches = self._unseen_branches()

    def _note_failures(self) -> None:
        """Record the largest size that has failed, unless the target has finished."""
        self.failure = traced = self._baseline.failure
        self._target_result = self._describe_target()
        failed = [run for run in self.observations if run.ending == "failed"]
        if self._has_finished_target():  # the code need not work at a smaller size
            failed = []
        if failed and (error := failed[-1].error) is not None:
            self._fails.append(self._job_failure(describe_run(failed[-1])))
            # A timeout or a limit depends on the cluster's model, so it gives no exit code.
            if self.failure is None and not is_timeout_or_limit(error):
                spec = self._experiments.spec.sampled_run_spec(failed[-1].n)
                self.failure = SimulationFailed.with_error(spec, error, failed[-1].exit_code)
        elif traced is not None and not self._has_finished_target():
            self._fails.append(self._job_failure(failed_run(traced.n, traced.plain_error)))
        for run in self.observations:
            if run.failure_with_skipping and run.ending not in ("finished", "failed"):
                self._warn_of_open_failure(run.n, run.failure_with_skipping)
                break

    def _warn_of_open_failure(self, n: int, error: RunError) -> None:
        where = f" at {location}" if (location := failure_location(error)) else ""
        text = (
            f"A run of {n:,} ranks failed{where} while most ranks skipped slow statements. "
            f"{describe_failure(error)} The whole code was too slow to show whether that is real."
        )
        self._warnings.append(RunWarning(code=FAILED_WITH_SKIPPING, text=text))

    def _describe_target(self) -> SizeRun | None:
        """Return the sampled run, unless the traced sizes have reached the target and say more."""
        failure, trace = self._baseline.failure, self._baseline.traces.get(self._target)
        if failure is not None and failure.n == self._target:
            return failed_run(failure.n, failure.plain_error)
        if trace is not None and self.needs_projection:
            return SizeRun(n=self._target, outcome="finished", reached_s=trace.total_s)
        return self._target_result

    def _job_failure(self, run: SizeRun) -> JobFailure:
        size = "" if run.n == self._target else f"It fails with {run.n:,} ranks already. "
        return JobFailure(what=f"{size}{run.reason}", location=run.location)

    def _judge_keys(self) -> None:
        """Report the largest size at which ranks have overwritten a key that was not theirs."""
        experiments = self._experiments
        is_program = not experiments.spec.workload.forms_ring
        judge = KeyJudge(experiments.key_habits, experiments.entry, is_program)
        by_size = defaultdict(list, experiments.collisions)
        for run in filter(None, [*self.observations, self._large_uneven]):
            by_size[run.n] = [*by_size[run.n], *run.collisions]
        overwrites: dict[int, RunError] = {}
        for n, collisions in by_size.items():
            if (error := judge.find_overwrite(collisions)) is not None:
                overwrites[n] = error
        if overwrites:
            self._note_overwrites(overwrites)
        else:
            self._warnings += judge.warn_of_undecided(chain(*by_size.values()))

    def _note_overwrites(self, overwrites: dict[int, RunError]) -> None:
        """Put an overwritten key first, and in place of a failure that is its usual consequence."""
        failure = self.failure
        if failure and failure.n in overwrites and failure.plain_error.code in _CONSEQUENCES:
            error = overwrites[failure.n]
            consequence = describe_failure(failure.plain_error)
            error = replace(error, cause=f"{error.cause} The run then failed. {consequence}")
            spec = self._experiments.spec.virtual_run_spec(failure.n)
            self.failure = SimulationFailed.with_error(spec, error, WRONG)
            self._fails.clear()
        largest = max(overwrites)
        self._fails.insert(0, self._job_failure(failed_run(largest, overwrites[largest])))

    def _unseen_branches(self) -> list[str]:
        executed = self._baseline.executed_lines()
        for observation in filter(None, [*self.observations, self._large_uneven]):
            executed.update(observation.executed_statements)
        return describe_branches_not_run(executed, self._has_finished_target())
