"""Makes the sampled runs of a profile: the target, and whichever smaller sizes are needed."""

from collections.abc import Iterator
from contextlib import contextmanager

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.scaling.profile.causes.measure.allowance import Expectation
from emucoll.harness.scaling.profile.causes.measure.baseline import (
    LARGE_UNEVEN_SIZE,
    Baseline,
    simulate_uneven_sizes,
)
from emucoll.harness.scaling.profile.causes.measure.branches import (
    describe_branches_not_run,
    describe_groups_not_run,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.largest_runs import LargestRuns
from emucoll.harness.scaling.profile.causes.measure.line_times import (
    SURPRISING_SHARE,
    RunTimes,
    SmallJobs,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Observation, Skipping
from emucoll.harness.scaling.profile.causes.measure.target import TargetRun, describe_run
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.size_runs import (
    failed_run,
)
from emucoll.harness.scaling.profile.spec import LONG_BUDGET_S

_LARGEST_SHARE = 0.3
"""The share of the default budget, or of a larger one, for the largest sizes that can finish."""
_GROWTH_STEP = 16
"""A job that is so many times smaller is quick, and timing noise hardly changes the exponent."""
_UNEVEN_S = 10.0
"""The most CPU time for the large uneven size, which only tests whether the code works."""


class SampledRuns:
    """The runs of one profile beyond its baseline."""

    def __init__(self, experiments: Experiments, baseline: Baseline, target_run: TargetRun) -> None:
        self._experiments, self._baseline, self._target_run = experiments, baseline, target_run
        self._target = experiments.spec.target
        self._below: list[Observation] = []
        self._large_uneven: Observation | None = None
        self._uneven_runs: list[SizeRun] = []

    @property
    def at_target(self) -> Observation | None:
        """What the run of the target has shown, if there was one."""
        return self._target_run.observation

    @property
    def observations(self) -> list[Observation]:
        """The runs from which times are read, by ascending size."""
        return [*self._below, *filter(None, [self.at_target])]

    @property
    def with_uneven(self) -> list[Observation]:
        """The same with the large uneven size, which only tests whether the code works."""
        return [*self.observations, *filter(None, [self._large_uneven])]

    @property
    def needs_projection(self) -> bool:
        """True unless the run of the target has finished, or has shown that the job fails."""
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

    def wait_for_target(self, expected: Expectation) -> None:
        """Wait until the run of the target has ended, or cannot finish."""
        failure = self._baseline.failure
        if failure is not None and failure.n == self._target:
            self._target_run.cancel("It has failed among the small sizes.")
        if not self._experiments.was_interrupted:
            with self._until_interrupted():
                self._target_run.finish(self._experiments, expected)
        self._target_run.cancel("The profile was interrupted.")

    def run_others(self, small_jobs: SmallJobs, budget_s: float) -> None:
        """Run the largest sizes that can finish if the target has not, and the uneven sizes."""
        experiments, baseline, spec = self._experiments, self._baseline, self._experiments.spec
        if spec.chooses_sizes:
            with experiments.surviving_interruption():
                self._uneven_runs = simulate_uneven_sizes(experiments, baseline)
        if experiments.was_interrupted:
            return
        max_size = min(spec.max_np or self._target, self._target // 2)
        skipping = Skipping() if self.at_target is None else self.at_target.skipping
        allowed_s = max(_LARGEST_SHARE * budget_s, min(budget_s, _LARGEST_SHARE * LONG_BUDGET_S))
        largest = LargestRuns(experiments, allowed_s, skipping)
        with self._until_interrupted():
            if spec.chooses_sizes and self.needs_projection and baseline.failure is None:
                largest.climb(small_jobs, baseline, max_size)
            if self._needs_growth():
                largest.observe(self._target // _GROWTH_STEP)
            # Traced ranks do not compute, so they lose no race. And only a few of them have counted
            # their lines, so another may have taken a branch.
            may_race = any(site.operation == "compare_set" for site in baseline.sites)
            has_sampled = largest.observations or self.observations
            if not has_sampled and (may_race or self.unseen_branches()):
                largest.observe(baseline.largest.n)
        self._below = [largest.observations[n] for n in sorted(largest.observations)]
        if spec.chooses_sizes and not experiments.was_interrupted and self._can_afford_uneven():
            with self._until_interrupted():
                uneven = LargestRuns(experiments, _UNEVEN_S, largest.skipping)
                self._large_uneven = uneven.observe(LARGE_UNEVEN_SIZE)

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

    def _can_afford_uneven(self) -> bool:
        """Return whether a larger job has finished at a pace at which that size is quick."""
        n = LARGE_UNEVEN_SIZE
        costs_s = {run.n: run.cpu_s for run in self.observations if run.is_finished}
        costs_s |= {size: trace.cost_s for size, trace in self._baseline.traces.items()}
        return any(size > n and cpu_s * n / size < _UNEVEN_S / 2 for size, cpu_s in costs_s.items())

    def read_times(self, small_jobs: SmallJobs) -> list[RunTimes]:
        """Return the records of all runs."""
        runs = []
        for run in self.observations:
            ended = self._target_run.result if run is self.at_target else describe_run(run)
            failed_at = (ended.location or "") if ended.outcome == "failed" else None
            runs.append(small_jobs.read(run, ended.is_expected or not ended.location, failed_at))
        # A traced job knows only its line with the most calls, so it counts only if none is larger.
        given_up = self._baseline.given_up
        if given_up and not given_up.is_expected and all(run.n < given_up.n for run in runs):
            stopped = Observation(n=given_up.n, ending="stopped", busy=self._baseline.busy)
            runs.append(small_jobs.read(stopped, is_expected=False))
        return runs

    def describe_others(self) -> list[SizeRun]:
        """Return how the sizes have ended that are neither the target nor a finished traced one."""
        baseline = self._baseline
        others = [*self._uneven_runs, *filter(None, [baseline.given_up])]
        others += map(describe_run, self.with_uneven)
        if baseline.failure is not None:
            others.append(failed_run(baseline.failure.n, baseline.failure.plain_error))
        runs = {run.n: run for run in others if run.n not in (self._target, *baseline.traces)}
        return [runs[n] for n in sorted(runs)]

    def describe_target(self) -> SizeRun:
        """Return the sampled run, unless the traced sizes have reached the target and say more."""
        failure, trace = self._baseline.failure, self._baseline.traces.get(self._target)
        if failure is not None and failure.n == self._target:
            return failed_run(failure.n, failure.plain_error)
        if trace is not None and self.needs_projection:
            return SizeRun(n=self._target, outcome="finished", reached_s=trace.total_s)
        return self._target_run.result

    def unseen_branches(self) -> list[str]:
        """Return a sentence for each branch on the size or the rank that no run has taken."""
        executed = self._baseline.executed_lines()
        for observation in self.with_uneven:
            executed.update(observation.executed_statements)
        return describe_branches_not_run(executed, self.describe_target().outcome == "finished")

    def unseen_groups(self) -> list[str]:
        """Return a sentence on groups of ranks that are too large for the runs that finished."""
        spec, cluster = self._experiments.spec, self._experiments.cluster
        largest = max(self.calls_by_size())
        per_host = spec.ranks_per_host or cluster.gpus_per_host
        executed = self._baseline.executed_lines()
        return (
            []
            if largest == spec.target
            else describe_groups_not_run(executed, largest, spec.target, per_host)
        )
