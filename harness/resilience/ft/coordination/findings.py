"""Find out how torchft's costs grow with the size of a job, and which limit is reached
first. Pure.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import log
from typing import Literal, TypeAlias

from msgspec.structs import asdict

from emucoll.harness.formatting import format_size
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.coordination.schema import BreakingPoint, MetricGrowth, Point
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.schema import Law

DEAD_AFTER_S = 5.0
"""Seconds without a heartbeat after which torchft counts a manager as dead, by default. A manager
sends the next heartbeat when the last one was answered.
"""
Axis: TypeAlias = Literal["replicas", "ranks"]
_FIXED_AXIS_BY_VARYING: dict[Axis, Axis] = {"replicas": "ranks", "ranks": "replicas"}
"""For each number that varies in a series of sizes, the one that stays the same."""
_METRICS = "lighthouse_cpu_s", "manager_cpu_s", "round_s"
"""The fields of a `Round` whose growth is fitted."""


def fit_all_series(points: Iterable[Point]) -> list[MetricGrowth]:
    """Fit the growth of each metric in each series of sizes that differ only in their replicas, or
    only in the ranks of each replica.
    """
    measured = [point for point in points if point.ok]
    growths: list[MetricGrowth] = []
    for varying, fixed in _FIXED_AXIS_BY_VARYING.items():
        for count in sorted({getattr(point, fixed) for point in measured}):
            series = [point for point in measured if getattr(point, fixed) == count]
            # A series is named for what stays fixed, such as `8 ranks` or `1 replica`.
            name = f"{count} {fixed if count > 1 else fixed.removesuffix('s')}"
            growths += _fit_series(name, series, varying)
    return growths


def _fit_series(name: str, series: Sequence[Point], varying: Axis) -> Iterator[MetricGrowth]:
    """Fit how each metric grows with `varying`, the field of `Point` that differs in the series."""
    for metric in _METRICS:
        samples_by_size = {}
        for point in series:
            # A metric is None where nothing measured it: the managers' CPU without a real manager.
            values = (getattr(measurement, metric) for measurement in point.rounds)
            if samples := [value for value in values if value is not None]:
                samples_by_size[getattr(point, varying)] = samples
        if len(samples_by_size) > 1:  # growth needs two sizes
            growth = fit_metric(name, metric, unit="s", by_size=samples_by_size)
            yield MetricGrowth(**asdict(growth), by=varying, last_exponent=_last_exponent(growth))


def _last_exponent(growth: Law) -> float | None:
    """Return the exponent of growth between the two largest sizes; None if one of the two values is
    0.
    """
    size, next_size = growth.sizes[-2:]
    value, next_value = growth.values[-2:]
    return log(next_value / value) / log(next_size / size) if value and next_value else None


def find_breaking_point(points: Sequence[Point], has_handles: bool) -> BreakingPoint | None:
    """Return the smallest size at which torchft was seen to hit a limit, or else a calculated one.

    A limit can be calculated only for releases that send a handle of every rank with each view
    (`has_handles`), since their views outgrow gRPC's message size. Otherwise return None.
    """
    if limited := [point for point in points if point.limit is not None]:
        return _observed_limit(min(limited, key=lambda point: point.replicas * point.ranks))
    return _calculated_limit(points[-1]) if has_handles and points else None


def _observed_limit(point: Point) -> BreakingPoint:
    """Describe the limit that this size reached: by its error or, if it has none, by its slowest
    heartbeat. Late heartbeats are the only limit that does not make a measurement fail.
    """
    assert point.limit is not None
    text = point.error or (
        f"The lighthouse answered a heartbeat only after {point.heartbeat_s:.1f} s. A manager that "
        f"sends no heartbeat for {DEAD_AFTER_S:g} s counts as dead."
    )
    replicas, ranks = point.replicas, point.ranks
    return BreakingPoint(what=point.limit, replicas=replicas, ranks=ranks, seen=True, text=text)


def _calculated_limit(point: Point) -> BreakingPoint | None:
    """Calculate with how many ranks per replica a view, which holds a handle of every rank, becomes
    larger than managers accept. Return None if so many replicas are too many even without ranks.
    """
    replicas = point.replicas
    bytes_without_handles = view_bytes(replicas, ranks=0, has_handles=True)
    bytes_per_rank = (point.view_bytes - bytes_without_handles) / (replicas * point.ranks)
    # This is one more than the most ranks per replica that fit.
    ranks = int((LARGEST_REPLY_BYTES - bytes_without_handles) / (replicas * bytes_per_rank)) + 1
    if ranks < 1:
        return None
    text = (
        f"A quorum has {bytes_per_rank:.0f} bytes per rank, and managers accept at most "
        f"{format_size(LARGEST_REPLY_BYTES)}. About {ranks * replicas:,} ranks exceed that."
    )
    return BreakingPoint(what="view", replicas=replicas, ranks=ranks, seen=False, text=text)
