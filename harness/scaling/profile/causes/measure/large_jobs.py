"""Times the user's lines in jobs that are too large for all ranks to execute them.

A line that copies a table is too fast to notice in a small job, and gets slower for each byte once
the table outgrows the caches. No fit of small sizes foresees that, so a few ranks are timed in ever
larger jobs, for as long as the budget allows.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from emucoll.harness.results.analysis.curves import Curve, Estimate, Exponent, Order
from emucoll.harness.scaling.profile.budget import predict_cost
from emucoll.harness.scaling.profile.causes.measure.baseline import (
    Baseline,
    usual_ranks,
    watched_ranks,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.meters import MAX_LINES_PER_RANK
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Observation,
    Status,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.process import START_S, SampledRun
from emucoll.harness.scaling.profile.spec import has_own_lines
from emucoll.sim.causes.trail import Line

STEP = 4
"""The ratio of neighbouring sizes, unless there is only time for half of it."""
_MIN_PREDICTABLE_S = 0.2
_MIN_SHARE_OF_SLOWEST = 0.7
"""A rank stands for a line if it has taken this share of the slowest rank's time there. That rules
out the middle rank of a loop over `range(rank)`.
"""
_SPREAD, _SPREAD_PER_DOUBLING = 1.3, 1.2
"""The factor by which a timing differs between runs, and what each doubling beyond it adds. A copy
of bytes that was extrapolated from 4,096 to 98,304 ranks stayed within this range.
"""
MAX_REACH = 24
"""The factor between a timed size and the target at which that range reaches a factor of 3."""


class TimedRun(NamedTuple):
    """What a run was to time, and what it has shown."""

    wanted_lines: list[WantedLine]
    observation: Observation


class LargeJobs:
    """Makes the runs of one profile in which a few ranks are timed."""

    def __init__(self, experiments: Experiments, baseline: Baseline, max_cpu_s: float) -> None:
        self._experiments, self._baseline, self._max_cpu_s = experiments, baseline, max_cpu_s
        self._runs: list[TimedRun] = []
        spec = experiments.spec
        self._max_size = min(spec.max_np or spec.target, spec.target)
        if spec.runs_target and not has_own_lines(spec.allgather):
            # The run of the target samples the first ranks that reach a line, so do not repeat it.
            self._max_size = spec.target // 2

    @property
    def used_s(self) -> float:
        """The CPU time of the runs so far."""
        return sum(START_S + run.observation.cpu_s for run in self._runs)

    def time_lines(self, counts: Mapping[Line, Curve], small_size: int) -> list[TimedRun]:
        """Return runs of ascending sizes above `small_size`, at which the baseline has timed the
        lines. `counts` has how often the busiest rank executes each.
        """
        n = small_size
        while (next_size := self._next_size(n, counts)) is not None:
            n = next_size
            wanted = [
                WantedLine(line, count.at(n), self._slowest_ranks(line, small_size, n))
                for line, count in counts.items()
            ]
            observation = self._run(n, wanted)
            self._runs.append(TimedRun(wanted, observation))
            if not observation.is_finished:
                break
        return self._runs

    def _next_size(self, n: int, counts: Mapping[Line, Curve]) -> int | None:
        spec = self._experiments.spec
        costs_s = [(run.observation.n, run.observation.cpu_s) for run in self._runs]
        for step in (STEP, STEP // 2):
            size = min(step * n, spec.target)
            is_allowed = n < size <= self._max_size and not self._experiments.was_interrupted
            expected_s = START_S + predict_cost(costs_s, size, _MIN_PREDICTABLE_S)
            has_time = self.used_s + expected_s < self._max_cpu_s
            lines = sum(count.at(size) for count in counts.values())
            if is_allowed and has_time and lines < MAX_LINES_PER_RANK:
                return size
        return None

    def _run(self, n: int, wanted: list[WantedLine]) -> Observation:
        experiments, allowed_s = self._experiments, self._max_cpu_s - self.used_s

        def should_go_on(cpu_s: float, _status: Status) -> bool:
            experiments.report(f"timing a few of {n:,} ranks")
            experiments.check_signals()
            return cpu_s <= allowed_s and not experiments.was_interrupted

        with SampledRun(experiments.spec, n, allowed_s, wanted) as run:
            return run.wait(should_go_on)

    def _slowest_ranks(self, line: Line, small_size: int, n: int) -> list[int]:
        """Return the ranks of a job of `n` ranks that will be among the slowest at a line."""
        meter = self._baseline.meters[small_size]
        uses = {rank: meter.use_of(rank, line) for rank in meter.uses()}
        seconds = {rank: use.amount for rank, use in uses.items() if use is not None}
        least_s = _MIN_SHARE_OF_SLOWEST * max(seconds.values())
        ranks = []
        for small_rank, rank in zip(usual_ranks(small_size), usual_ranks(n), strict=True):
            if small_rank in seconds and seconds[small_rank] >= least_s:
                ranks.append(rank)
        return ranks or sorted(watched_ranks(self._baseline, n))


def curve_through(times_s: Mapping[int, float], order: Order, rise_per_rank_s: float) -> Curve:
    """Return the curve that passes through measured times, and goes on from the last with `order`.
    The times have jumps where a cache ends, so no formula would fit them all. The range also
    covers a further rise of `rise_per_rank_s` for each rank.
    """
    largest = max(times_s)
    log_sizes, log_times = np.log(list(times_s)), np.log(list(times_s.values()))

    def estimate(n: float) -> Estimate:
        value = math.exp(np.interp(math.log(n), log_sizes, log_times))
        spread, most = _SPREAD, value
        if n > largest:
            value *= order.at(n) / order.at(largest)
            spread *= _SPREAD_PER_DOUBLING ** math.log2(n / largest)
            most = max(value, times_s[largest] + rise_per_rank_s * (n - largest))
        return Estimate(value / spread, value, most * spread, n <= MAX_REACH * largest)

    # The order is a rounded slope.
    return Curve(estimate, order, Exponent(order.power, order.power - 0.4, order.power + 0.6))
