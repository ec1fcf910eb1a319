"""Finds the lines at which a rank's memory grows with the job."""

import gc
import tracemalloc
from collections import defaultdict
from dataclasses import dataclass

from emucoll.harness.results.analysis.curves import LINEAR, Curve, as_guess, term
from emucoll.harness.results.analysis.growth import ALLOCATED, fit_growth
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline, usual_ranks
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.meters import LineUse, MemoryMeter
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Observation
from emucoll.sim.causes.trail import Line, Scaling

MIN_BYTES = 16 * 2**20
"""The memory of one rank at the target below which a line is not reported."""
_MIN_CLEAR_BYTES = 4096
"""What a line must hold at the largest size, so that Python's small objects cannot explain it."""
_BUDGET_SHARE = 0.12
_SLOWDOWN = 3.0
"""Roughly how much longer a simulation takes under tracemalloc."""
_MEASURED_SIZES = 4
_MAX_SIZE = 256
"""CPython shares the integers up to here, so the memory of a table of ranks jumps above it."""
_MIN_UNFITTED_BYTES = 2**20
"""What a line must hold at the largest size to be reported although its growth fits no curve."""


@dataclass(frozen=True)
class Allocation:
    """The memory that one line needs in the rank that needs most."""

    line: Line
    callers: tuple[Line, ...]
    measured_bytes: dict[int, float]
    size_bytes: Curve
    only_ranks: dict[int, int]
    """That rank by size, if the others need far less."""
    is_in_all_ranks: bool = False
    """Whether all ranks that were watched need about as much."""


def find_allocations(
    experiments: Experiments, baseline: Baseline, max_size: int = _MAX_SIZE
) -> list[Allocation] | None:
    """Return the lines that need memory, the largest at the target first. Return None if memory
    could not be measured.
    """
    if tracemalloc.is_tracing() or experiments.has_own_tracer:  # neither can be shared
        return None
    allowed_s = _BUDGET_SHARE * experiments.budget.total_s
    sizes = [n for n, meter in baseline.meters.items() if not meter.unfinished]
    # Drop the sizes that are too large. They double, so all together take twice the last one.
    while len(sizes) > _MEASURED_SIZES and (
        sizes[-1] > max_size or _SLOWDOWN * 2 * baseline.traces[sizes[-1]].cost_s > allowed_s
    ):
        sizes.pop()
    # That prediction may be too low, so the runs may take half as long again.
    end_s = experiments.budget.used_s + 1.5 * allowed_s
    by_size: dict[int, dict[int, list[LineUse]]] = {}
    for n in sizes[-_MEASURED_SIZES:]:
        experiments.report(f"measuring memory at {n:,} ranks")
        watched = baseline.meters[n].uses().keys()
        meter = MemoryMeter(watched if len(watched) < n else usual_ranks(n))
        gc.freeze()  # the meter collects garbage, which then skips everything older than the run
        try:
            left_s = min(end_s - experiments.budget.used_s, experiments.budget.left_s())
            trace = experiments.attempt(n, Scaling(), meter, left_s)
        finally:
            meter.end_job()
            gc.unfreeze()
        if trace is None:
            break
        by_size[n] = meter.uses()
    if len(by_size) < 2 and experiments.spec.target not in by_size:
        return None
    target = experiments.spec.target
    allocations = _fit_allocations(by_size, target)
    return sorted(allocations, key=lambda allocation: -allocation.size_bytes.at(target))


def _fit_allocations(by_size: dict[int, dict[int, list[LineUse]]], target: int) -> list[Allocation]:
    """Fit the memory of each line. `by_size` has the measured lines by size and by rank."""
    uses: dict[Line, dict[int, dict[int, LineUse]]] = defaultdict(lambda: defaultdict(dict))
    for n, by_rank in by_size.items():
        for rank, lines in by_rank.items():
            for use in lines:
                uses[use.line][n][rank] = use
    allocations = []
    largest = max(by_size)
    for line, uses_by_size in uses.items():
        max_bytes = {
            n: max((use.amount for use in uses_by_size[n].values()), default=0.0) for n in by_size
        }
        if max_bytes[largest] < _MIN_CLEAR_BYTES:
            continue
        # At the two largest sizes, find the ranks that need over a tenth of the most.
        heavy_ranks = {}
        for n in list(by_size)[-2:]:
            heavy_ranks[n] = [
                rank for rank, use in uses_by_size[n].items() if 10 * use.amount > max_bytes[n]
            ]
        callers = uses_by_size[largest][heavy_ranks[largest][0]].callers
        is_one_rank = all(len(heavy_ranks[n]) == 1 for n in heavy_ranks)
        only_ranks = {n: heavy_ranks[n][0] for n in heavy_ranks} if is_one_rank else {}
        curve = fit_growth(max_bytes, ALLOCATED, target)
        if curve.estimate(target).is_supported or max_bytes[largest] > _MIN_UNFITTED_BYTES:
            is_in_all_ranks = len(heavy_ranks[largest]) == len(by_size[largest])
            allocations.append(
                Allocation(line, callers, max_bytes, curve, only_ranks, is_in_all_ranks)
            )
    return allocations


def with_observed_memory(
    allocations: list[Allocation], run: Observation | None, target: int
) -> list[Allocation]:
    """Add the memory of a rank that has needed far more at the target than was projected."""
    if run is None or not run.is_finished or run.memory is None:
        return allocations
    rank, (*callers, line), size_bytes = run.memory
    if size_bytes < 2 * sum(allocation.size_bytes.at(target) for allocation in allocations):
        return allocations
    growth = as_guess(term(size_bytes / target, LINEAR))
    seen = Allocation(line, tuple(callers), {target: float(size_bytes)}, growth, {target: rank})
    return [seen, *(allocation for allocation in allocations if allocation.line != line)]
