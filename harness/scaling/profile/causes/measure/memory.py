"""Finds the lines at which a rank's memory grows with the job."""

import gc
import tracemalloc
from collections import Counter, defaultdict
from dataclasses import dataclass

from emucoll.errors import OverLimit
from emucoll.guard import guarded
from emucoll.harness.results.analysis.curves import LINEAR, Curve, as_guess, term
from emucoll.harness.results.analysis.growth import ALLOCATED, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.estimate.question import usual_ranks
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.causes.measure.meters import LineUse, MemoryMeter
from emucoll.harness.scaling.profile.causes.measure.small_jobs import SmallJobs
from emucoll.harness.scaling.profile.simulate import SimulationFailed
from emucoll.harness.spec.resolved import resolve
from emucoll.imports.copies import UsersModules
from emucoll.loading import users_modules

MIN_BYTES = 16 * 2**20
"""The memory of one rank at the target below which a line is not reported."""
_MIN_CLEAR_BYTES = 4096
"""What a line must hold at the largest size, so that Python's small objects cannot explain it."""
_MAX_JOB_S = 1.0
"""The CPU time up to which a job is measured. Under tracemalloc, it takes several times as long."""
_MEASURED_SIZES = 4
_MAX_TRACED_IMPORT_S = 10.0
"""After that, the whole memory of an import counts for its first line."""
_IMPORT_FRAMES = 8
"""Enough to get from an allocation within NumPy or `json` to the user's line."""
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


def find_allocations(small: SmallJobs, max_size: int) -> list[Allocation] | None:
    """Return the lines that need memory, the largest at the target first. Return None if memory
    could not be measured.
    """
    if tracemalloc.is_tracing():  # it cannot be shared
        return None
    runs = {run.n: run for run in small.runs if run.n <= max_size and run.cpu_s < _MAX_JOB_S}
    first, target = small.runs[0], small.spec.target
    if len(runs) < MIN_POINTS:  # the code may not work at these sizes, which is then no error
        runs |= {n: first for n in (first.n // 4, first.n // 2, first.n) if n > 1}
    by_size: dict[int, dict[int, list[LineUse]]] = {}
    for n in sorted(runs)[-_MEASURED_SIZES:]:
        small.report(f"measuring memory at {n:,} ranks")
        meter = MemoryMeter(usual_ranks(n))
        gc.freeze()  # the meter collects garbage, which then skips everything older than the run
        try:
            small.meter(n, meter, like=runs[n])
        except OverLimit, SimulationFailed:
            continue
        finally:
            gc.unfreeze()
        if meter.was_displaced or meter.unfinished:
            break
        by_size[n] = meter.uses()
    if len(by_size) < 2 and target not in by_size:
        return None
    workload = resolve(small.spec.virtual_run_spec(first.n)).workload
    for modules in users_modules(workload.user_modules, are_copied=False):
        of_import = _measure_import(modules)
        for by_rank in by_size.values():
            for rank in usual_ranks(first.n):
                by_rank.setdefault(rank, []).extend(of_import)
    allocations = _fit_allocations(by_size, target)
    return sorted(allocations, key=lambda allocation: -allocation.size_bytes.at(target))


def _measure_import(modules: UsersModules) -> list[LineUse]:
    """Return the memory of an import by line. Tracing each line, as for ranks, would take minutes
    for a large table. So only what is kept has its line, and the largest gets the rest of the peak.
    """
    tracemalloc.start(_IMPORT_FRAMES)
    try:
        with guarded(_MAX_TRACED_IMPORT_S), modules.spare_copy():
            (held_bytes, peak_bytes) = tracemalloc.get_traced_memory()
            if peak_bytes < MIN_BYTES:
                return []
            statistics = tracemalloc.take_snapshot().statistics("traceback")
    except OverLimit:
        tracemalloc.stop()
        modules.try_copy()
        first_line = Line(str(modules.specs[modules.root].origin), 1, "<module>")
        return [LineUse(first_line, (), size_bytes=modules.copy_bytes)]
    finally:
        tracemalloc.stop()
    files = {spec.origin for spec in modules.specs.values()}
    by_line: Counter[Line] = Counter()
    for statistic in statistics:
        if frames := [frame for frame in statistic.traceback if frame.filename in files]:
            by_line[Line(frames[-1].filename, frames[-1].lineno, "<module>")] += statistic.size
    for line, _ in by_line.most_common(1):
        by_line[line] += peak_bytes - held_bytes
    return [LineUse(line, (), size_bytes=size_bytes) for line, size_bytes in by_line.items()]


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
            n: max((use.size_bytes for use in uses_by_size[n].values()), default=0.0)
            for n in by_size
        }
        if max_bytes[largest] < _MIN_CLEAR_BYTES:
            continue
        # At the two largest sizes, find the ranks that need over a tenth of the most.
        heavy_ranks = {}
        for n in list(by_size)[-2:]:
            heavy_ranks[n] = [
                rank for rank, use in uses_by_size[n].items() if 10 * use.size_bytes > max_bytes[n]
            ]
        callers = uses_by_size[largest][heavy_ranks[largest][0]].callers
        is_one_rank = all(len(heavy_ranks[n]) == 1 for n in heavy_ranks)
        only_ranks = {n: heavy_ranks[n][0] for n in heavy_ranks} if is_one_rank else {}
        curve = fit_growth(max_bytes, ALLOCATED, target)
        if curve.estimate(target).is_supported or max_bytes[largest] > _MIN_UNFITTED_BYTES:
            allocations.append(Allocation(line, callers, max_bytes, curve, only_ranks))
    return allocations


def with_observed_memory(
    allocations: list[Allocation], run: Trial | None, target: int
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
