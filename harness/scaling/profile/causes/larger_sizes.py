"""Adds to the small sizes what they cannot show: the target, uneven sizes, thresholds, timeouts,
overwritten keys, and the branches that never ran.
"""

from collections import defaultdict
from itertools import chain

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import WRONG
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import JobFailure, RunError, RunWarning
from emucoll.harness.scaling.profile.causes.allowance import expect
from emucoll.harness.scaling.profile.causes.baseline import Baseline, simulate_uneven_sizes
from emucoll.harness.scaling.profile.causes.branches import describe_branches_not_run
from emucoll.harness.scaling.profile.causes.breakdown import Breakdown
from emucoll.harness.scaling.profile.causes.computation import Computation
from emucoll.harness.scaling.profile.causes.corrections import Corrections
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.memory import Allocation
from emucoll.harness.scaling.profile.causes.overwrites import KeyJudge
from emucoll.harness.scaling.profile.causes.slow_lines import (
    find_race,
    find_unforeseen_stack,
    fit_above_threshold,
    has_stalled_in_race,
)
from emucoll.harness.scaling.profile.causes.target import TargetRun, describe_run
from emucoll.harness.scaling.profile.causes.threshold import ThresholdSearch
from emucoll.harness.scaling.profile.causes.timeouts import project_timeouts
from emucoll.harness.scaling.profile.schema import ProfileResult, SizeRun
from emucoll.harness.scaling.profile.simulate import SimulationFailed
from emucoll.harness.scaling.profile.size_runs import (
    describe_failure,
    failed_run,
    is_timeout_or_limit,
)
from emucoll.sim.causes.trail import Line

_SEARCH_SHARE = 0.3
"""The share of the budget for the sizes above a threshold."""
_CONSEQUENCES = (ErrorCode.HANG, ErrorCode.WRONG_RING)
"""How a run fails far from the line at which a rank's value was lost."""


class LargerSizes:
    """The runs of one profile beyond its baseline. They correct `breakdown` in place."""

    def __init__(
        self,
        experiments: Experiments,
        baseline: Baseline,
        computations: list[Computation],
        allocations: list[Allocation],
        breakdown: Breakdown,
        budget_s: float,
    ) -> None:
        self._experiments, self._baseline, self._breakdown = experiments, baseline, breakdown
        self._computations, self.allocations = computations, allocations
        self._target = experiments.spec.target
        self._corrections = Corrections(baseline, computations, experiments.entry, self._target)
        max_size = min(experiments.spec.max_np or self._target, self._target - 1)
        if not experiments.spec.chooses_sizes:
            max_size = min(baseline.largest.n, max_size)
        self._search = ThresholdSearch(
            experiments, self._corrections.line_standing_for, max_size, _SEARCH_SHARE * budget_s
        )
        self._target_result: SizeRun | None = None
        self._uneven_runs: list[SizeRun] = []
        self._fails: list[JobFailure] = []
        self._warnings: list[RunWarning] = []
        self.failure: SimulationFailed | None = baseline.failure
        """The failure that gives the profile its exit code."""
        self.was_interrupted = False

    def calls_by_size(self) -> dict[int, list[ProgramCall]]:
        """Return a program's counts at each size that has finished."""
        sampled = {n: run.calls for n, run in self._search.observations.items() if run.is_finished}
        return sampled | {n: trace.program_calls for n, trace in self._baseline.traces.items()}

    def run(self, target_run: TargetRun) -> None:
        """Make the other runs, and wait for that of the target. Ctrl-C leaves what is known."""
        experiments, baseline = self._experiments, self._baseline
        with experiments.surviving_interruption():
            if experiments.spec.chooses_sizes:
                self._uneven_runs = simulate_uneven_sizes(experiments, baseline)
            experiments.report("comparing the waits with their timeouts")
            timeouts = project_timeouts(baseline, self._breakdown)
        is_refuted = False
        try:
            if experiments.was_interrupted:  # Ctrl-C was held back until there was an answer
                raise KeyboardInterrupt
            is_refuted = self._run_large_sizes(target_run)
            self._run_for_branches()
        except KeyboardInterrupt:
            self.was_interrupted = True
            if self._target_result is None:
                target_run.cancel("The profile was interrupted.")
                self._note_target(target_run)
        self._judge_keys()
        if self._fails or is_refuted:  # real runs say more, so leave out the projected timeouts
            return
        if timeouts.expiring is not None and not self._has_finished_target():
            self._fails.append(timeouts.expiring)
        elif timeouts.warning is not None and self._breakdown.is_confirmed:
            self._warnings.append(timeouts.warning)

    def _run_large_sizes(self, target_run: TargetRun) -> bool:
        """Correct the breakdown by what the large sizes show. Return whether an unfinished one has
        refuted the projection.
        """
        baseline, corrections, breakdown = self._baseline, self._corrections, self._breakdown
        already_slow = self._slow_stack_below_target()
        if baseline.failure is not None and baseline.failure.n == self._target:
            target_run.cancel("It has failed among the small sizes.")
        expected = expect(self._experiments, baseline, self._computations, self.allocations)
        target_run.finish(self._experiments, expected, already_slow[-1] if already_slow else None)
        self._note_target(target_run)

        observation = target_run.observation
        if self._has_finished_target():
            # A traced run of the target has its critical path, so samples do not replace it.
            if observation is not None and observation.is_finished and not breakdown.at_target:
                corrections.use_finished(breakdown, observation)
                corrections.use_busiest_ranks(breakdown, observation)
                self.allocations = corrections.with_observed_memory(self.allocations, observation)
            return False

        if not already_slow:
            slow_stack = find_unforeseen_stack(breakdown, corrections, target_run)
        elif observation is not None and observation.is_stuck_computing:
            slow_stack = observation.busy  # a smaller size may know only the line with most calls
        else:
            slow_stack = already_slow
        if slow_stack:
            self._add_slow_line(slow_stack, should_fit=target_run.result.outcome != "failed")
        if observation is not None:
            corrections.use_busiest_ranks(breakdown, observation)
        return any(impact.is_unforeseen for impact in breakdown.impacts)

    def _slow_stack_below_target(self) -> tuple[Line, ...]:
        """Return a race, or else the lines that have made a small size surprisingly slow."""
        baseline = self._baseline
        if self._computations and (race := find_race(baseline, self._search)):
            return race
        if baseline.given_up is not None and not baseline.given_up.is_expected:
            return baseline.busy
        return ()

    def _add_slow_line(self, stack: tuple[Line, ...], should_fit: bool) -> None:
        """Put the line that has kept a run from finishing into the breakdown."""
        line = stack[-1]
        growth = None
        try:
            if should_fit:
                growth = fit_above_threshold(self._baseline, self._search, line)
        finally:  # also after Ctrl-C
            runs = list(self._search.observations.values())
            seen_s = max((self._search.seconds_at(line, run) for run in runs), default=0.0)
            stalled = has_stalled_in_race(self._search, line, self._target)
            self._corrections.use_unfinished(self._breakdown, runs, stack, growth, seen_s, stalled)

    def _has_finished_target(self) -> bool:
        return self._target_result is not None and self._target_result.outcome == "finished"

    def describe_in(self, result: ProfileResult) -> None:
        """Give the result the runs, and why the job would fail."""
        baseline = self._baseline
        others = [*self._uneven_runs, *filter(None, [baseline.given_up])]
        others += [describe_run(run) for run in self._search.observations.values()]
        if baseline.failure is not None:
            others.append(failed_run(baseline.failure.n, baseline.failure.plain_error))
        runs = {run.n: run for run in others if run.n not in (self._target, *baseline.traces)}
        result.target_run = self._target_result
        result.other_runs = [runs[n] for n in sorted(runs)]
        result.fails += self._fails
        result.warnings += self._warnings
        result.unseen_branches = self._unseen_branches()

    def _note_target(self, target_run: TargetRun) -> None:
        """Record how the target has ended, and why the job would fail."""
        observation, traced_failure = target_run.observation, self._baseline.failure
        self._target_result = self._describe_target(target_run)
        if observation is not None:
            self._search.observations[self._target] = observation
        if observation is not None and observation.ending == "failed":
            error = observation.error
            assert error is not None
            self._fails.append(self._job_failure(target_run.result))
            # A timeout or a limit depends on the cluster's model, so it gives no exit code.
            if self.failure is None and not is_timeout_or_limit(error):
                spec = self._experiments.spec.sampled_run_spec(self._target)
                self.failure = SimulationFailed.with_error(spec, error, observation.exit_code)
        elif traced_failure is not None and not self._has_finished_target():
            smaller_run = failed_run(traced_failure.n, traced_failure.plain_error)
            self._fails.append(self._job_failure(smaller_run))

    def _describe_target(self, target_run: TargetRun) -> SizeRun:
        """Return the sampled run, unless the traced sizes have reached the target and say more."""
        failure, trace = self._baseline.failure, self._baseline.traces.get(self._target)
        if failure is not None and failure.n == self._target:
            return failed_run(failure.n, failure.plain_error)
        if trace is not None and target_run.result.outcome not in ("finished", "failed"):
            return SizeRun(n=self._target, outcome="finished", reached_s=trace.total_s)
        return target_run.result

    def _job_failure(self, run: SizeRun) -> JobFailure:
        size = "" if run.n == self._target else f"It fails with {run.n:,} ranks already. "
        return JobFailure(what=f"{size}{run.reason}", location=run.location)

    def _judge_keys(self) -> None:
        """Report the largest size at which ranks have overwritten a key that was not theirs."""
        experiments = self._experiments
        is_program = not experiments.spec.workload.forms_ring
        judge = KeyJudge(experiments.key_habits, experiments.entry, is_program)
        by_size = defaultdict(list, experiments.collisions)
        for n, observation in self._search.observations.items():
            by_size[n] = [*by_size[n], *observation.collisions]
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

    def _run_for_branches(self) -> None:
        """Only a few ranks have counted their lines, so another may have taken a branch."""
        if not self._search.observations and self._unseen_branches():
            self._search.observe(self._baseline.largest.n)

    def _unseen_branches(self) -> list[str]:
        executed = self._baseline.executed_lines()
        for observation in self._search.observations.values():
            executed.update(observation.executed_statements)
        return describe_branches_not_run(executed, self._has_finished_target())
