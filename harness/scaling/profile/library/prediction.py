"""Divides a real rank's CPU time into parts, and predicts it for another size as their sum.

Functions make better parts than NCCL's timers. A timer may hold both socket calls, which grow with
n and are noisy, and a loop over pairs, which is still small at the measured sizes.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from statistics import median
from typing import Literal

from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import Amount, Curve, add_up
from emucoll.harness.results.analysis.growth import CPU_TIME, Noise, fit_growth
from emucoll.harness.scaling.profile.hot_functions import MAX_FUNCTIONS, MIN_SAMPLES, MIN_SHARE
from emucoll.harness.scaling.profile.library.measure import RankRun, Runs
from emucoll.harness.scaling.profile.library.stacks import (
    KERNEL,
    Stack,
    count_by_function,
    has_kernel,
)
from emucoll.harness.scaling.profile.schema import Prediction

TOTAL = "total"
"""NCCL's timer of the whole initialization."""
OTHER_FUNCTIONS, UNSAMPLED_KERNEL = "(other functions)", "(the kernel, not sampled)"
_KERNEL_ERROR = 0.3
"""The relative error of the kernel's time at one size that repeating does not remove. The cost of
the same page faults and socket calls may double from one size to the next, which must not pass for
n².
"""
_KERNEL_SHARE_OF_TIMERS = 0.5
"""Timers do not show how much of their time is the kernel's, so this is assumed."""
SPEED_OF_LARGE_RUN = Amount(1 / 1.3, 1.0, 1.3)
"""What the same work costs in a later and larger run, compared with the measured ones. A shared
machine changes its speed from hour to hour, and does so for all functions alike. So this error does
not average out in their sum.
"""


@dataclass(frozen=True)
class Series:
    """A quantity's value in each run, by size."""

    by_size: dict[int, list[float]]
    quantum: float = 0.0
    """The seconds of one sample, if the values come from counting samples."""
    kernel_share: float = 0.0
    """The share of a time that is spent in the kernel."""

    @property
    def noise(self) -> Noise:
        """The errors of the values, if they are CPU times."""
        more = self.kernel_share * (_KERNEL_ERROR - CPU_TIME.systematic)
        return CPU_TIME._replace(systematic=CPU_TIME.systematic + more, quantum=self.quantum)

    @cached_property
    def growth(self) -> Curve:
        """How those times grow."""
        return fit_growth(self.by_size, self.noise)

    def median_at(self, n: int) -> float:
        """Return the median of the runs at `n` ranks."""
        return median(self.by_size[n])


def series_of(runs: Runs, value: Callable[[RankRun], float], kernel_share: float = 0.0) -> Series:
    """Return the series of a value that each run has."""
    by_size = {n: [value(run) for run in repeats] for n, repeats in runs.items()}
    return Series(by_size, kernel_share=kernel_share)


def _all_runs(runs: Runs) -> list[RankRun]:
    return [run for repeats in runs.values() for run in repeats]


def is_sampled(runs: Runs) -> bool:
    """Return whether perf has sampled every run."""
    return all(run.stacks for run in _all_runs(runs))


def is_kernel_sampled(runs: Runs) -> bool:
    """Return whether the samples include the time in the kernel."""
    return any(has_kernel(run.stacks) for run in _all_runs(runs))


def sample_seconds(run: RankRun) -> float:
    """Return the CPU time that a sample of the run stands for. Where all time is sampled, the
    rank's own clock is more exact than perf's interval, and makes up for samples that were lost.
    """
    return run.library.cpu_s / run.stacks.total() if has_kernel(run.stacks) else run.interval_s


def pool_stacks(repeats: Iterable[RankRun]) -> Counter[Stack]:
    """Return how often each stack was seen in all these runs."""
    return sum((run.stacks for run in repeats), Counter())


def timer_series(runs: Runs) -> dict[str, Series]:
    """Return each of NCCL's timers that all runs have, in NCCL's order, without the total."""
    first, *others = (run.library.timers for run in _all_runs(runs))
    names = [name for name in first if name != TOTAL and all(name in timers for timers in others)]
    return {name: _timer(runs, name) for name in names}


def _timer(runs: Runs, name: str) -> Series:
    return series_of(runs, lambda run: run.library.timers[name], _KERNEL_SHARE_OF_TIMERS)


def function_series(runs: Runs) -> dict[str, Series]:
    """Return the CPU time of the functions that matter at the largest size, and of what remains.
    The parts of a run add up to its CPU time. Without samples there are none.
    """
    if not is_sampled(runs):
        return {}
    stacks = pool_stacks(runs[max(runs)])
    at_largest = count_by_function(stacks)
    min_count = max(MIN_SAMPLES, MIN_SHARE * at_largest.total())
    hot = [name for name, count in at_largest.most_common(MAX_FUNCTIONS) if count >= min_count]
    in_kernel = count_by_function({stack: stacks[stack] for stack in stacks if stack[-1] == KERNEL})
    kernel_shares = {name: in_kernel[name] / at_largest[name] for name in hot}
    kernel_shares[OTHER_FUNCTIONS] = in_kernel.total() / at_largest.total()
    if not is_kernel_sampled(runs):
        kernel_shares[UNSAMPLED_KERNEL] = 1.0
    seconds = {n: [_seconds_by_function(run, hot) for run in runs[n]] for n in runs}
    quantum = runs[max(runs)][0].interval_s
    return {
        name: Series({n: [parts[name] for parts in seconds[n]] for n in runs}, quantum, share)
        for name, share in kernel_shares.items()
    }


def _seconds_by_function(run: RankRun, hot: list[str]) -> dict[str, float]:
    counts, sample_s = count_by_function(run.stacks), sample_seconds(run)
    other_count = counts.total() - sum(counts[name] for name in hot)
    return {
        **{name: counts[name] * sample_s for name in hot},
        OTHER_FUNCTIONS: other_count * sample_s,
        UNSAMPLED_KERNEL: max(0.0, run.library.cpu_s - counts.total() * sample_s),
    }


def predict(runs: Runs, n: int) -> Prediction:
    """Return the CPU time of a rank among `n`, from the finest parts that the runs have."""
    sum_of: Literal["functions", "timers", "whole"] = "functions"
    if not (parts := list(function_series(runs).values())):
        timers = timer_series(runs)
        sum_of = "timers" if timers else "whole"
        rest = series_of(runs, lambda run: _outside_timers(run, timers), _KERNEL_SHARE_OF_TIMERS)
        parts = [*timers.values(), rest]
    total = add_up(part.growth.estimate(n) for part in parts)
    low_s, cpu_s, high_s, _ = total.times(SPEED_OF_LARGE_RUN)
    return Prediction(n=n, cpu_s=cpu_s, low_s=low_s, high_s=high_s, sum_of=sum_of)


def _outside_timers(run: RankRun, timers: Iterable[str]) -> float:
    """Return the CPU time that is in none of these timers, such as that of the proxy thread."""
    return max(0.0, run.library.cpu_s - sum(run.library.timers[name] for name in timers))


def predict_held_out(runs: Runs) -> Prediction:
    """Return the prediction for the largest size from the other sizes, with what was measured."""
    *smaller, largest = runs
    measured_s = median(run.library.cpu_s for run in runs[largest])
    return replace(predict({n: runs[n] for n in smaller}, largest), measured_s=measured_s)
