"""Predicts what a larger run will need of this machine, from the runs that have finished. This
module is pure.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from emucoll.harness.results.analysis.curves import exponent_between
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import (
    CLEAR_S,
    NOTABLE_S,
    SAMPLE_INTERVAL_S,
    BusiestRank,
    Trial,
)

_MAX_POWER = 3.0
"""The growth of a simulation in which every rank goes through all pairs of ranks."""
_CLEAR_PROCESS_S, _CLEAR_BYTES = 0.5, 30e6
"""What a new process must need for its growth to show. It loads some code whatever its size."""
_FITTED_RUNS = 4


class Need(NamedTuple):
    """What a run will need."""

    cpu_s: float = 0.0
    """The CPU time, of the simulator and of the user's code together."""
    simulating_s: float = 0.0
    size_bytes: float = 0.0
    messages: float = 0.0
    line: Line | None = None
    """The line that takes most of the CPU time, if one does."""


def predict(runs: Sequence[Trial], n: int) -> Need:
    """Return what `n` ranks will need. `runs` have finished, and are in ascending order."""
    # An import that the ranks share is a part of the start of a run's process.
    own = (each for each in runs[-1].busiest_ranks if not (each.is_shared_import or each.is_shared))
    lines = [each.stack[-1] for each in own]
    executed_s = {line: _all_ranks_s(runs, line, n) for line in lines}
    if shared := [each for each in runs[-1].busiest_ranks if each.is_shared]:
        executed_s[max(shared, key=lambda each: each.reused_s).stack[-1]] = _shared_s(runs, n)
    simulating_s = _simulating_s(runs, n)
    cpu_s = simulating_s + sum(executed_s.values())
    grown_bytes = [(run.n, float(run.grown_bytes)) for run in runs]
    return Need(
        cpu_s,
        simulating_s,
        size_bytes=predict_cost(grown_bytes, n, _CLEAR_BYTES),
        messages=predict_cost([(run.n, float(run.messages)) for run in runs], n),
        line=next((line for line in executed_s if 2 * executed_s[line] > cpu_s), None),
    )


def _simulating_s(runs: Sequence[Trial], n: int) -> float:
    """Return the time of the simulator itself. Its events show a growth long before its time does,
    and the time shows whatever the events miss.
    """
    times_s = [(run.n, max(0.0, run.running_s - run.executed_s)) for run in runs[-_FITTED_RUNS:]]
    last, (_, last_s) = runs[-1], times_s[-1]
    work = fit_growth({run.n: run.work for run in runs[-_FITTED_RUNS:]}, None, n).at(n)
    factor = min(max(n / last.n, work / last.work), (n / last.n) ** _MAX_POWER)
    clear_s = _CLEAR_PROCESS_S if last.kind == "sampled" else NOTABLE_S
    return max(factor * last_s, predict_cost(times_s, n, clear_s))


def _shared_s(runs: Sequence[Trial], n: int) -> float:
    """Return the time for the results that ranks share. A slow one is computed once or twice."""
    rank_s = [
        (run.n, sum(each.all_ranks_s / each.ranks for each in run.busiest_ranks if each.reused_s))
        for run in runs[-2:]
    ]
    if len(rank_s) < 2 or not rank_s[0][1]:
        return 2 * rank_s[-1][1] * n / runs[-1].n
    return 2 * predict_cost(rank_s, n)


def _all_ranks_s(runs: Sequence[Trial], line: Line, n: int) -> float:
    return _sum_s(runs[-1], line) * float((n / runs[-1].n) ** _power(runs, line))


def _sum_s(run: Trial, line: Line) -> float:
    computed = run.computation_at(line)
    return 0.0 if computed is None else computed.executed_s


def _power(runs: Sequence[Trial], line: Line) -> float:
    """Return the exponent with which all ranks together have come to compute more at a line."""
    last, last_s = runs[-1], _sum_s(runs[-1], line)
    if len(runs) < 2 or last_s < CLEAR_S:
        return 1.0
    before = runs[-2]
    before_s = _sum_s(before, line)
    if before.kind == "small":  # it has no samples, so take what the simulation does not explain
        before_s = before.cpu_s - (last.running_s - last.executed_s) * before.work / last.work
    power = exponent_between(before.n, max(before_s, SAMPLE_INTERVAL_S), last.n, last_s)
    return min(max(0.0, power), _MAX_POWER)


def rank_seconds(runs: Sequence[Trial], line: Line) -> dict[int, float]:
    """Return by size how long the busiest rank computes at a line, in the runs that show it."""
    computed = {run.n: each for run in runs if (each := run.computation_at(line)) is not None}
    timed_sizes = {run.n for run in runs if run.kind == "timing"}
    sampled = {n: each for n, each in computed.items() if n not in timed_sizes}
    timed = {n: each.seconds for n, each in computed.items() if n in timed_sizes}
    return _sampled_rank_seconds(sampled) | {n: s for n, s in timed.items() if s > NOTABLE_S}


def _sampled_rank_seconds(computed: Mapping[int, BusiestRank]) -> dict[int, float]:
    """Return one rank's time by size. If it has too few samples, use those of all ranks."""
    if not computed:
        return {}
    largest, last = max(computed), computed[max(computed)]
    if last.is_alone and last.seconds > NOTABLE_S:
        return {n: each.seconds for n, each in computed.items()}
    # Fewer ranks may do the work, but that shows only if each of them gets several samples.
    share_of_ranks = 1.0
    if last.all_ranks_s > 2 * SAMPLE_INTERVAL_S * last.ranks:
        rank_s = last.seconds if last.seconds > CLEAR_S else last.all_ranks_s / last.ranks
        share_of_ranks = last.all_ranks_s / rank_s / largest
    return {
        n: each.seconds if each.seconds > CLEAR_S else each.all_ranks_s / max(1, share_of_ranks * n)
        for n, each in computed.items()
    }


def predict_rank_s(runs: Sequence[Trial], line: Line, n: int) -> float:
    """Return how long the busiest of `n` ranks will compute at a line."""
    if not (by_size := rank_seconds(runs, line)):
        return 0.0  # only a timing has seen the line, and too briefly in each rank
    *earlier, (largest, last_s) = by_size.items()
    power = exponent_between(*earlier[-1], largest, last_s) if earlier else 1.0
    return last_s * float((n / largest) ** min(max(0.0, power), _MAX_POWER))


def predict_cost(costs: Sequence[tuple[int, float]], n: int, min_cost: float = 0.0) -> float:
    """Return the time or the memory of simulating `n` ranks, from the last two pairs of a size and
    its cost. Return 0 until a cost exceeds `min_cost`, below which it is mostly noise.
    """
    if len(costs) < 2 or costs[-1][1] <= min_cost:
        return 0.0
    (smaller, smaller_cost), (last, last_cost) = costs[-2:]
    # A cost that rises out of the noise would seem to grow without bounds.
    exponent = exponent_between(smaller, max(smaller_cost, min_cost / 4), last, last_cost)
    return float(last_cost * (n / last) ** min(max(1.0, exponent), _MAX_POWER))
