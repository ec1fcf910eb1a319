"""Runs the largest sizes that can finish, if the target cannot."""

import math
from collections.abc import Iterator

from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.budget import predict_cost
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.line_times import SmallJobs
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Observation,
    Skipping,
    Status,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.process import START_S, SampledRun

_ABOVE_THRESHOLD = (1.25, 1.5)
"""The further sizes for a line that only larger jobs run, as multiples of the last size without it.
Most thresholds are powers of two, and the sizes just above them are the quickest to simulate.
"""
_MIN_PREDICTABLE_S = 0.5


class LargestRuns:
    """Makes the sampled runs of one profile that lie below the target."""

    def __init__(self, experiments: Experiments, max_cpu_s: float, skipping: Skipping) -> None:
        self._experiments, self._left_s = experiments, max_cpu_s
        self.skipping = skipping
        """What the runs so far have found out about slow statements."""
        self.observations: dict[int, Observation] = {}

    def climb(self, small_jobs: SmallJobs, baseline: Baseline, max_size: int) -> None:
        """Double the size until a run would not finish in the time that is left."""
        traced_s = [(n, trace.cost_s) for n, trace in baseline.traces.items()]
        for below, n in _doublings(baseline.largest.n, max_size):
            # Starting its process would take most of the time, and three larger sizes say more.
            is_brief = predict_cost(traced_s, n) < START_S
            if is_brief and not self.observations and 2 ** (MIN_POINTS - 1) * n < max_size:
                continue
            if self._expected_s(n) > self._left_s:
                return
            # A third leaves time for smaller sizes, should this one be far slower than expected.
            run = small_jobs.read(self.observe(n, max(self._left_s / 3, 2 * self._expected_s(n))))
            if run.failed_at is None and self._shows_new_line(small_jobs, n, below):
                for factor in _ABOVE_THRESHOLD:
                    if int(factor * below) < n and self._left_s > START_S:
                        self.observe(int(factor * below), self._left_s / (MIN_POINTS - 1))
            if not run.is_finished:
                return

    def _shows_new_line(self, small_jobs: SmallJobs, n: int, below: int) -> bool:
        """Return whether most of a run's time is at a line that the size before it lacks."""
        run = small_jobs.read(self.observations[n])
        if self.observations[n].ending == "failed" or not run.lines:
            return False
        longest = max(run.lines, key=lambda key: run.lines[key].least_s)
        before = small_jobs.read(self.observations[below]) if below in self.observations else None
        return run.lines[longest].is_new and (before is None or longest not in before.lines)

    def _expected_s(self, n: int) -> float:
        finished = (run for run in self.observations.values() if run.is_finished)
        costs_s = sorted((run.n, max(0.0, run.cpu_s - START_S)) for run in finished)
        return START_S + predict_cost(costs_s, n, _MIN_PREDICTABLE_S)

    def observe(self, n: int, allowed_s: float = math.inf) -> Observation:
        """Run `n` ranks for at most `allowed_s` of CPU time."""
        allowed_s = min(allowed_s, self._left_s)
        with SampledRun(self._experiments.spec, n, allowed_s, skipping=self.skipping) as run:

            def should_go_on(cpu_s: float, _status: Status) -> bool:
                self._experiments.report(f"simulating {n:,} ranks with their computation")
                return cpu_s <= allowed_s

            self.observations[n] = observation = run.wait(should_go_on)
        self._left_s -= observation.cpu_s
        self.skipping = observation.skipping
        return observation


def _doublings(first: int, last: int) -> Iterator[tuple[int, int]]:
    """Yield each size above `first` with the one before it."""
    while first < last:
        yield first, min(2 * first, last)
        first *= 2
