"""Puts the combinations of a sweep in order, and decides which of them are the best.

A combination is a series of runs that differ only in their number of ranks. Nothing is simulated
here: `projected.py` replaces the times of the runs with projected ones where it can.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from statistics import median

from msgspec.structs import replace

from emucoll.harness.formatting import pluralize
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.metrics import extract_metrics
from emucoll.harness.results.schema import MIN_RATIO, RunResult
from emucoll.harness.scaling.sweep.schema import Standing
from emucoll.harness.scaling.sweep.spec import Point, SweepSpec, list_combinations
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.workloads import workload_of

IsClose = Callable[[Standing, Standing], bool]
"""A function that receives a combination and a slower one, and returns whether the
difference is too small to rely on.
"""
CONDITIONS = ("real", "world", "cluster", "record_bytes", "steps")
"""The options that alternatives must share. That smaller records are faster, for example, is no
reason to choose them.
"""


def rank(
    standings: Iterable[Standing],
    is_close: IsClose,
    seconds_of: Callable[[Standing], float] = lambda standing: standing.seconds or 0.0,
) -> list[Standing]:
    """Return the combinations of each comparison, the fastest first and the failing ones last,
    with `is_best` and `faster_than` set.
    """

    def order(standing: Standing) -> tuple[int, bool, bool, int, float]:
        fails, lacks_time = standing.failure is not None, standing.seconds is None
        seconds = 0.0 if lacks_time else seconds_of(standing)
        return standing.comparison, fails, lacks_time, -standing.nranks, seconds

    ordered = sorted(standings, key=order)
    ranking = {standing.of: standing for standing in ordered}
    working = (each for each in ordered if each.failure is None and each.seconds is not None)
    for _, group in groupby(working, lambda standing: standing.comparison):
        comparison = list(group)
        for index, standing in enumerate(comparison):
            # The times of different sizes cannot show that one combination is slower.
            slower = [
                other.of
                for other in comparison[index + 1 :]
                if other.nranks == standing.nranks and not is_close(standing, other)
            ]
            # One that follows a clear loser is no winner, however uncertain its own time is.
            earlier = [ranking[other.of] for other in comparison[:index]]
            is_best = all(row.is_best and standing.of not in row.faster_than for row in earlier)
            ranking[standing.of] = replace(standing, is_best=is_best, faster_than=slower)
    return list(ranking.values())


def rank_runs(spec: SweepSpec, runs: Mapping[Point, RunResult]) -> list[Standing]:
    """Return the ranking by the times of the runs themselves. Each comparison is made at the
    largest size that all its working combinations have.
    """
    combinations = list_combinations(spec)
    by_size: dict[str, dict[int, list[RunResult]]] = {name: {} for name in combinations}
    for (name, nranks), repeats in group_repeats(spec, runs).items():
        by_size[name][nranks] = repeats
    names_by_conditions: dict[object, list[str]] = {}
    for name, run_spec in combinations.items():
        names_by_conditions.setdefault(_conditions(run_spec), []).append(name)
    standings = []
    for comparison, names in enumerate(names_by_conditions.values()):
        working = [set(by_size[name]) for name in names if not _describe_failure(by_size[name])]
        common_size = max(set.intersection(*working), default=None) if working else None
        for name in names:
            metric = workload_of(combinations[name]).metrics.main
            standings.append(_standing(name, comparison, metric, by_size[name], common_size))
    return rank(standings, _is_within_noise)


def group_repeats(
    spec: SweepSpec, runs: Mapping[Point, RunResult]
) -> dict[tuple[str, int], list[RunResult]]:
    """Return some of a sweep's runs by the name of their series and their number of ranks."""
    names = series_names(spec.runs)
    repeats: dict[tuple[str, int], list[RunResult]] = {}
    for point, run in runs.items():
        repeats.setdefault((names[series_key(point.spec)], point.spec.nranks), []).append(run)
    return repeats


def _conditions(spec: Spec) -> tuple[object, ...]:
    """Return what combinations must share to be alternatives."""
    workload = type(workload_of(spec))
    return workload, *(getattr(spec, field) for field in CONDITIONS)


def _describe_failure(by_size: Mapping[int, Sequence[RunResult]]) -> str | None:
    """Return a clause about the smallest run of a combination that has failed; None if none has."""
    for nranks in sorted(by_size):
        for run in by_size[nranks]:
            if has_met_limit(run):
                return f"emucoll could not finish its run of {pluralize(nranks, 'rank')}"
            if not run.ok:
                return f"its run of {pluralize(nranks, 'rank')} failed"
    return None


def _standing(
    name: str,
    comparison: int,
    metric: str,
    by_size: Mapping[int, Sequence[RunResult]],
    common_size: int | None,
) -> Standing:
    """Return a combination's time at `common_size`, or else at the largest size that has one."""
    standing = Standing(
        of=name,
        comparison=comparison,
        metric=metric,
        nranks=max(by_size),
        failure=_describe_failure(by_size),
    )
    for nranks in sorted(by_size, key=lambda n: (n == common_size, n), reverse=True):
        succeeded = [run for run in by_size[nranks] if run.ok]
        times = [
            found[metric].value for found in map(extract_metrics, succeeded) if metric in found
        ]
        if times:
            return replace(
                standing,
                kind=succeeded[0].kind,
                nranks=nranks,
                seconds=median(times),
                low_s=min(times),
                high_s=max(times),
            )
    return standing


def _is_within_noise(fastest: Standing, other: Standing) -> bool:
    """Apply the threshold of `emucoll compare` to the closest repeats of two combinations.
    Simulated times get it too: they have no noise, but the model has an error.
    """
    assert fastest.high_s is not None and other.low_s is not None, "both have a time"
    return other.low_s <= MIN_RATIO["time"] * fastest.high_s
