"""Replaces what was projected for the target by what its run has shown.

The total of a finished run is exact, but its samples divide it less well than the scale model does.
So the model's shares are kept as long as its total is right. Otherwise the samples decide, and the
growth and the experiments of a line that they contradict are dropped.
"""

import linecache
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from emucoll.harness.results.analysis.curves import LINEAR, Curve, Estimate, as_guess, term
from emucoll.harness.scaling.profile.causes.baseline import Baseline
from emucoll.harness.scaling.profile.causes.blame import Blame, cause_of
from emucoll.harness.scaling.profile.causes.breakdown import Breakdown, Impact
from emucoll.harness.scaling.profile.causes.computation import Computation
from emucoll.harness.scaling.profile.causes.memory import Allocation
from emucoll.harness.scaling.profile.causes.overwrites import MAX_SMALL_JOB
from emucoll.harness.scaling.profile.causes.sampled.observation import Observation, Stack
from emucoll.harness.scaling.profile.causes.traced_run import CONNECT, SLEEP
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.sim.causes.network import COMPUTE
from emucoll.sim.causes.trail import Cost, Line, Site

TOTAL_TOLERANCE = 1.15
"""The factor within which the projected waiting counts as right."""
_WAITING_TOLERANCE, _COMPUTATION_TOLERANCE = 1.5, 4.0
"""The same for one line. A computation is slower in a large job, whose data leaves the caches."""
SURPRISING_SHARE = 0.1
"""A line is called slower than predicted if it exceeds its projection by this share of the total
time.
"""
_CLEAR_S = 0.1
"""A rank's time at a line from which on it has enough samples, namely 25."""
_UNKNOWN_OPERATION = "wait"


def _agree(first: float, second: float, tolerance: float) -> bool:
    return first <= tolerance * second and second <= tolerance * first


def _begins_function(line: Line) -> bool:
    """A sample at such a line has waited for a connection, with which a program or a server's
    handler begins.
    """
    text = linecache.getline(line.file, line.number).lstrip()
    return text.startswith(("def ", "async def ", "@"))


class Corrections:
    """Compares the impacts of one profile with a sampled run."""

    def __init__(
        self, baseline: Baseline, computations: Sequence[Computation], entry: Line, target: int
    ) -> None:
        self._baseline, self._computations = baseline, computations
        self._entry, self._target = entry, target
        self._executed = baseline.executed_lines()

    def use_finished(self, breakdown: Breakdown, run: Observation) -> None:
        """Give the breakdown the times of the target's run."""
        computing_s: dict[Line, float] = defaultdict(float)
        for line, seconds in run.seconds_by_line(is_computation=True).items():
            computing_s[self.line_standing_for(line)] += seconds
        computations = self._sampled_impacts(breakdown, run, computing_s, is_computation=True)
        waits = self._reconcile_waits(breakdown, run, run.reached_s - sum(computing_s.values()))
        unsampled = []
        if run.lacks_allgather_computation:
            projected = (impact for impact in breakdown.impacts if impact.is_computation)
            unsampled = [impact for impact in projected if impact.line not in computing_s]
        breakdown.impacts = [*waits, *computations, *unsampled]
        breakdown.total_s = run.reached_s + sum(impact.seconds for impact in unsampled)
        breakdown.is_sampled = True

    def use_busiest_ranks(self, breakdown: Breakdown, run: Observation) -> None:
        """The job takes at least as long as any of its ranks has computed. Raise the projected
        times to that, unless the run has finished and its total includes them.
        """
        for busiest in run.busiest_ranks:
            line = busiest.stack[-1]
            is_in_total = not run.lacks_allgather_computation or bool(run.times_at(line))
            is_notable = busiest.seconds > max(_CLEAR_S, MIN_FINDING_SHARE * breakdown.total_s)
            if is_notable and not (run.is_finished and is_in_total):
                self._raise_to(breakdown, run, busiest.stack, busiest.seconds)

    def _raise_to(
        self, breakdown: Breakdown, run: Observation, stack: Stack, seconds: float
    ) -> None:
        impact = _largest_impact_at(breakdown.impacts, stack[-1], is_computation=True)
        if impact is None:
            known_as = self.line_standing_for(stack[-1])
            impact = _largest_impact_at(breakdown.impacts, known_as, is_computation=True)
        is_large = seconds > SURPRISING_SHARE * breakdown.total_s
        if impact is None and not is_large:
            return  # the scale model may rightly have found it hidden behind a longer cost
        if impact is not None and seconds <= impact.time.high:
            raised = _with_time(impact, max(impact.seconds, seconds))
            low = max(impact.time.low, seconds)
            raised.time = impact.time._replace(low=low, value=raised.seconds)
        else:
            growth = as_guess(term(seconds / self._target, LINEAR))
            time = Estimate(seconds, seconds, seconds, is_supported=run.is_finished)
            raised = self._unforeseen_impact(run, stack, True, time, growth)
            raised.at_least_s = seconds
            raised.is_lower_bound = is_large and not run.is_finished
        breakdown.impacts = [raised, *(other for other in breakdown.impacts if other is not impact)]
        breakdown.total_s += raised.seconds - (impact.seconds if impact else 0.0)

    def _reconcile_waits(
        self, breakdown: Breakdown, run: Observation, waiting_s: float
    ) -> list[Impact]:
        """Divide the run's `waiting_s` among its lines, and note if it confirms the projection."""
        projected = [impact for impact in breakdown.impacts if not impact.is_computation]
        projected_s = sum(wait.seconds for wait in projected)
        sampled_s = run.seconds_by_line(is_computation=False)
        # Code that no small size has run is in no projection, so leave it out of the comparison.
        new_lines_s = {line: seconds for line, seconds in sampled_s.items() if self._is_new(line)}
        observed_s = waiting_s - sum(new_lines_s.values())
        is_negligible = abs(observed_s - projected_s) < MIN_FINDING_SHARE * run.reached_s
        # Ranks that compute while others wait take samples from the waiting, but do not shorten it.
        with_computation_s = run.reached_s - sum(new_lines_s.values())
        breakdown.is_confirmed = is_negligible or any(
            _agree(seconds, projected_s, TOTAL_TOLERANCE)
            for seconds in (observed_s, with_computation_s)
        )

        if breakdown.is_confirmed and projected_s:
            # The model divides the waiting better than samples do, so only rescale its shares.
            factor = observed_s / projected_s
            rescaled = [_with_time(wait, factor * wait.seconds) for wait in projected]
            return rescaled + self._sampled_impacts(
                breakdown, run, new_lines_s, is_computation=False
            )

        # A large AllGather is computed without running the user's lines, so it has no samples.
        # Give its time to the top projected wait, or else to the line that defines the code.
        top_wait = max(projected, key=lambda wait: wait.weight, default=None)
        line = self._entry if top_wait is None else top_wait.line
        unsampled_s = max(0.0, waiting_s - sum(sampled_s.values()))
        sampled_s[line] = sampled_s.get(line, 0.0) + unsampled_s
        return self._sampled_impacts(breakdown, run, sampled_s, is_computation=False)

    def _sampled_impacts(
        self,
        breakdown: Breakdown,
        run: Observation,
        by_line: dict[Line, float],
        is_computation: bool,
    ) -> list[Impact]:
        """Return the lines with their sampled time, unless that is far too little for a finding."""
        return [
            self._as_observed(breakdown.impacts, run, line, is_computation, seconds)
            for line, seconds in by_line.items()
            if seconds > MIN_FINDING_SHARE * run.reached_s / 10
        ]

    def use_unfinished(
        self,
        breakdown: Breakdown,
        observations: Sequence[Observation],
        stack: Stack,
        growth: Curve | None,
        at_least_s: float,
        has_stalled: bool,
    ) -> None:
        """Put the line that a run was busy with into the breakdown. `growth` is its time, if sizes
        above its threshold have shown that, and `at_least_s` its longest time in any run.
        `has_stalled` says that the target's run was stopped in a race at that line.
        """
        line = stack[-1]
        runs_with_line = [run for run in observations if run.times_at(line)]
        largest_run = max(runs_with_line, key=lambda run: run.n, default=None)
        # A stack from a traced run may lack the callers, so take them from a sample.
        if largest_run is not None and len(stack) == 1:
            stack = largest_run.times_at(line)[0].stack
        is_computation = self._computes(largest_run, line)
        known_as = self.line_standing_for(line) if is_computation else line
        projected = _largest_impact_at(breakdown.impacts, known_as, is_computation)
        others = [impact for impact in breakdown.impacts if impact is not projected]
        is_lower_bound = False
        if growth is None or growth.estimate(self._target).high < at_least_s:
            # No fit explains what was seen, so report only a lower bound on the time.
            projected_s = projected.time.low if projected else 0.0
            growth = as_guess(term(max(at_least_s, projected_s)))
            is_lower_bound = True
        time = growth.estimate(self._target)
        impact = self._unforeseen_impact(largest_run, stack, is_computation, time, growth)
        impact.at_least_s = at_least_s
        impact.has_stalled_target = has_stalled
        impact.is_lower_bound = is_lower_bound
        # Other ranks may still come to the line, so only a finished run can single out one rank.
        finished_run = next((run for run in runs_with_line if run.is_finished), None)
        impact.only_rank = self._only_rank(finished_run, line) if is_computation else None
        breakdown.impacts = [impact, *others]
        breakdown.total_s = sum(impact.seconds for impact in breakdown.impacts)

    def has_sampled_known_line(self, run: Observation, line: Line) -> bool:
        """Return whether a run has sampled a computation that the small sizes know, too."""
        is_known = any(line in computation.counts for computation in self._computations)
        return is_known and any(busiest.stack[-1] == line for busiest in run.busiest_ranks)

    def begins_late(self, breakdown: Breakdown, line: Line) -> bool:
        """Return whether too few of the small sizes have run a line to project its time."""
        line = self.line_standing_for(line)
        is_projected = any(
            impact.time.is_supported for impact in _impacts_at(breakdown.impacts, line)
        )
        is_in_small_jobs = self._baseline.first_size_with(line) <= MAX_SMALL_JOB
        return not is_projected and not is_in_small_jobs

    def line_standing_for(self, line: Line) -> Line:
        """Return the line by which the small sizes know the loop of a sampled line."""
        for computation in self._computations:
            if line in computation.counts:
                return computation.call.site.line
        return line

    def _is_new(self, line: Line) -> bool:
        return (line.file, line.number) not in self._executed and not _begins_function(line)

    def _computes(self, observation: Observation | None, line: Line) -> bool:
        """Return whether a line computes, and does not wait."""
        if observation is None:
            return all(site.line != line for site in self._baseline.sites)
        waiting_s = observation.seconds_by_line(is_computation=False).get(line, 0.0)
        computing_s = observation.seconds_by_line(is_computation=True).get(line, 0.0)
        is_call = any(call.location == location_of(line) for call in observation.calls)
        return computing_s > waiting_s or not (waiting_s or is_call)

    def _as_observed(
        self,
        projected: Sequence[Impact],
        observation: Observation,
        line: Line,
        is_computation: bool,
        seconds: float,
    ) -> Impact:
        """Return a line with its sampled time. It keeps its growth if that has predicted it."""
        predicted = _largest_impact_at(projected, line, is_computation)
        tolerance = _COMPUTATION_TOLERANCE if is_computation else _WAITING_TOLERANCE
        if predicted is not None and _agree(predicted.seconds, seconds, tolerance):
            return _with_time(predicted, seconds)
        time = Estimate.exactly(seconds)
        guessed_growth = as_guess(term(seconds / self._target, LINEAR))
        # A line that is faster than predicted needs no explanation. Nor does a small excess, since
        # the samples give a line some of its neighbours' time.
        margin_s = SURPRISING_SHARE * observation.reached_s
        if predicted is not None and seconds < predicted.seconds + margin_s:
            return Impact(predicted.cause, predicted.blame, time, guessed_growth, saves_s=seconds)
        # In a large job, another line of the loop may take the time than in a small one.
        samples = [
            sample
            for sample in observation.times
            if line in (sample.stack[-1], self.line_standing_for(sample.stack[-1]))
        ]
        stack = max(samples, key=lambda sample: sample.seconds).stack if samples else (line,)
        return self._unforeseen_impact(observation, stack, is_computation, time, guessed_growth)

    def _unforeseen_impact(
        self,
        observation: Observation | None,
        stack: Stack,
        is_computation: bool,
        time: Estimate,
        growth: Curve,
    ) -> Impact:
        """Return the impact of a line whose time the small sizes have not predicted."""
        line = stack[-1]
        cost = Cost("computation", Site(line, COMPUTE))
        if not is_computation:
            operation = self._operation_at(observation, line)
            cost = Cost("sleep" if operation == SLEEP else "latency", Site(line, operation))
        return Impact(
            cause_of(cost),
            Blame.of(cost, time.value, callers=stack[:-1]),
            time,
            growth,
            saves_s=time.value,
            is_unforeseen=True,
            only_rank=self._only_rank(observation, line) if is_computation else None,
        )

    def _only_rank(self, observation: Observation | None, line: Line) -> int | None:
        for busiest in observation.busiest_ranks if observation else []:
            if busiest.stack[-1] == line and busiest.is_alone:
                return busiest.rank
        return None

    def _operation_at(self, observation: Observation | None, line: Line) -> str:
        calls = observation.calls if observation else []
        here = [call for call in calls if call.location == location_of(line)]
        if here:
            return max(here, key=lambda call: call.wait_s).operation
        operations = [site.operation for site in self._baseline.sites if site.line == line]
        default = CONNECT if _begins_function(line) else _UNKNOWN_OPERATION
        return min(operations, default=default)

    def with_observed_memory(
        self, allocations: list[Allocation], observation: Observation
    ) -> list[Allocation]:
        """Add the memory of a rank that has needed far more at the target than was projected."""
        if observation.memory is None:
            return allocations
        rank, (*callers, line), size_bytes = observation.memory
        projected_bytes = sum(allocation.size_bytes.at(self._target) for allocation in allocations)
        if size_bytes < 2 * projected_bytes:
            return allocations
        guessed_growth = as_guess(term(size_bytes / self._target, LINEAR))
        sizes = {self._target: float(size_bytes)}
        observed = Allocation(line, tuple(callers), sizes, guessed_growth, {self._target: rank})
        return [observed, *(allocation for allocation in allocations if allocation.line != line)]


def _impacts_at(impacts: Sequence[Impact], line: Line) -> list[Impact]:
    return [impact for impact in impacts if impact.line == line]


def _largest_impact_at(
    impacts: Sequence[Impact], line: Line, is_computation: bool
) -> Impact | None:
    here = [
        impact for impact in _impacts_at(impacts, line) if impact.is_computation == is_computation
    ]
    return max(here, key=lambda impact: impact.seconds, default=None)


def _with_time(impact: Impact, seconds: float) -> Impact:
    """Return an impact whose time is known, with savings in the same proportion."""
    factor = seconds / impact.seconds if impact.seconds else 1.0
    saves_s, with_hidden_s = impact.saves_s, impact.saves_with_hidden_s
    return replace(
        impact,
        time=Estimate.exactly(seconds),
        saturates=False,
        saves_s=None if saves_s is None else factor * saves_s,
        saves_with_hidden_s=None if with_hidden_s is None else factor * with_hidden_s,
    )
