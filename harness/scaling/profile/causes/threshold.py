"""Fits a cost that begins above the small sizes, from sampled runs just above its threshold."""

from collections.abc import Callable

from emucoll.harness.results.analysis.curves import Curve, exponent_between, term
from emucoll.harness.results.analysis.growth import CPU_TIME, Noise, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.sampled.observation import (
    Observation,
    Status,
    is_retried,
)
from emucoll.harness.scaling.profile.causes.sampled.process import SampledRun
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.sim.causes.trail import Line

_MIN_SHARE = 0.05
"""The share of a job's time from which on the samples show a line clearly."""
_STEPS = (1.125, 1.25, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0)
"""The sizes above the threshold, as multiples of the last size below it. Most thresholds are
powers of two, and the sizes just above them are the quickest to simulate.
"""
_WAITING_NOISE = Noise(systematic=0.02, unrepeated=0.0, drift=0.05, min_sizes=MIN_POINTS)
_RUN_SHARE = 0.4
"""The share of the time for all runs that one may take."""
_MAX_STEADY_EXPONENT, _SPREAD = 0.25, 1.3
"""The growth up to which the time of a request counts as steady, and the error that remains."""


class ThresholdSearch:
    """Makes sampled runs of sizes between the small ones and the target."""

    def __init__(
        self,
        experiments: Experiments,
        line_standing_for: Callable[[Line], Line],
        max_size: int,
        max_cpu_s: float,
    ) -> None:
        """`line_standing_for` returns the same line for all lines of a loop."""
        self._experiments, self._standing_for = experiments, line_standing_for
        self.max_size = max_size
        self._max_cpu_s = self._left_s = max_cpu_s
        self.observations: dict[int, Observation] = {}

    def observe(self, n: int) -> Observation | None:
        """Return the run of `n` ranks, unless it is too large or too little time is left."""
        if n in self.observations or n > self.max_size:
            return self.observations.get(n)
        allowed_s = min(self._left_s, _RUN_SHARE * self._max_cpu_s)
        smaller_runs_cpu_s = [run.cpu_s for size, run in self.observations.items() if size < n]
        if allowed_s <= max(smaller_runs_cpu_s, default=0.0):
            return None
        stage = f"simulating {n:,} ranks with their computation"
        with SampledRun(self._experiments.spec, n, allowed_s) as run:

            def should_go_on(cpu_s: float, status: Status) -> bool:
                self._experiments.report(stage)
                return cpu_s <= allowed_s and status.turn_s <= run.request.long_turn_s

            self.observations[n] = run.wait(should_go_on)
        self._left_s -= self.observations[n].cpu_s
        return self.observations[n]

    def seconds_at(self, line: Line, observation: Observation) -> float:
        """Return the time of a line in a run, or 0 if its samples do not show that clearly."""
        line = self._standing_for(line)
        times = (time for time in observation.times if self._standing_for(time.stack[-1]) == line)
        seconds = sum(time.seconds for time in times)
        return seconds if seconds > _MIN_SHARE * observation.reached_s else 0.0

    def find_threshold(self, line: Line, below: int) -> int | None:
        """Return the last doubling of `below` at which a line does not matter. Return None if that
        is so close to the target that no size above it could finish.
        """
        while 4 * below <= self._experiments.spec.target:
            if (observation := self.observe(2 * below)) is None:
                break
            if not observation.is_finished or self.seconds_at(line, observation):
                return below
            below *= 2
        return None

    def fit(self, line: Line, threshold: int) -> Curve | None:
        """Return the time of a line, if enough sizes above its threshold finish to support it."""
        seconds: dict[int, float] = {}
        for n in (int(step * threshold) for step in _STEPS):
            observation = self.observe(n)
            if observation is None or not observation.is_finished:
                break
            if line_s := self.seconds_at(line, observation):
                seconds[n] = line_s
            growth = self._fit(line, seconds) if len(seconds) >= MIN_POINTS else None
            if growth is not None and growth.estimate(self._experiments.spec.target).is_supported:
                return growth
        return None

    def _fit(self, line: Line, seconds: dict[int, float]) -> Curve | None:
        """Fit a line's time by size, through its number of requests if each takes a steady time."""
        target = self._experiments.spec.target
        *_, smaller, larger = seconds
        requests = {n: self._requests_at(line, self.observations[n]) for n in seconds}
        if all(requests.values()):
            request_s = {n: seconds[n] / requests[n] for n in seconds}
            exponent = exponent_between(smaller, request_s[smaller], larger, request_s[larger])
            # Requests get cheaper only until a larger job saturates the store, so give no fit.
            if exponent < -_MAX_STEADY_EXPONENT:
                return None
            if exponent < _MAX_STEADY_EXPONENT:  # steady, so fit the count, which has no noise
                count = fit_growth(requests, None, target)
                return count.times(term(request_s[larger], spread=_SPREAD))
        is_waiting = line in self.observations[larger].seconds_by_line(is_computation=False)
        return fit_growth(seconds, _WAITING_NOISE if is_waiting else CPU_TIME, target)

    @staticmethod
    def _requests_at(line: Line, observation: Observation) -> int:
        calls = (call for call in observation.calls if call.location == location_of(line))
        return sum(call.requests for call in calls if not is_retried(call))
