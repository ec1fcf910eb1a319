"""Find out how torchft's costs grow with the size of a job, and which limit is reached
first. Pure.
"""

from collections.abc import Callable, Iterable, Sequence
from math import log
from typing import Literal, TypeAlias

from emucoll.harness.formatting import format_size
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.coordination.schema import (
    BreakingPoint,
    MetricGrowth,
    Point,
    Round,
)
from emucoll.harness.scaling.sweep.growth import law_of
from emucoll.harness.scaling.sweep.schema import Law

DEAD_AFTER_S = 5.0
"""Seconds without a heartbeat after which torchft counts a manager as dead, by default. A manager
sends the next heartbeat when the last one was answered.
"""
ScalingAxis: TypeAlias = Literal["replicas", "ranks"]
"""The number that varies in a series of sizes: the replicas, or the ranks of each replica."""
_METRICS: dict[str, Callable[[Round], float | None]] = {
    "lighthouse_cpu_s": lambda each: each.lighthouse_cpu_s,
    "manager_cpu_s": lambda each: each.manager_cpu_s,
    "round_s": lambda each: each.round_s,
}
"""How to read each metric from a round."""


def laws_of(points: Iterable[Point]) -> list[MetricGrowth]:
    """Find the laws of growth in each series of sizes that differ only in their replicas, or only
    in the ranks of each replica.
    """
    measured = [point for point in points if point.ok]
    laws = []
    for by in ("replicas", "ranks"):
        other: ScalingAxis = "ranks" if by == "replicas" else "replicas"
        for fixed in sorted({getattr(point, other) for point in measured}):
            series = [point for point in measured if getattr(point, other) == fixed]
            of = f"{fixed} {other if fixed > 1 else other[:-1]}"
            laws += _laws(by, of, series)
    return laws


def _laws(by: ScalingAxis, of: str, series: Sequence[Point]) -> list[MetricGrowth]:
    """Return the law of each metric in one series. `of` says in words what is the same for all its
    sizes.
    """
    laws = []
    for metric, read in _METRICS.items():
        by_size = {}
        for point in series:
            values = [value for each in point.rounds if (value := read(each)) is not None]
            if values:
                by_size[getattr(point, by)] = values
        if len(by_size) > 1:
            law = law_of(of, metric, "s", by_size)
            fields = {name: getattr(law, name) for name in law.__struct_fields__}
            laws.append(MetricGrowth(**fields, by=by, last_exponent=_last_exponent(law)))
    return laws


def _last_exponent(law: Law) -> float | None:
    """Return the exponent of growth between the two largest sizes; None if one of the two values is
    0.
    """
    (size, value), (larger, more) = list(zip(law.sizes, law.values, strict=True))[-2:]
    return log(more / value) / log(larger / size) if value and more else None


def find_breaking_point(points: Sequence[Point], has_handles: bool) -> BreakingPoint | None:
    """Return the smallest size at which a limit was observed. If there is none, calculate one from
    the last point where torchft's release allows that; otherwise return None.
    """
    seen = [found for point in points if (found := _observed_limit(point)) is not None]
    if seen:
        return min(seen, key=lambda each: each.replicas * each.ranks)
    return _calculated_limit(points[-1]) if has_handles and points else None


def _observed_limit(point: Point) -> BreakingPoint | None:
    """Return the limit that this size reached, or None."""
    if point.limit is None:
        return None
    text = point.error or (
        f"a heartbeat was answered after {point.heartbeat_s:.1f} s, and a manager that sends none "
        f"for {DEAD_AFTER_S:g} s counts as dead"
    )
    replicas, ranks = point.replicas, point.ranks
    return BreakingPoint(what=point.limit, replicas=replicas, ranks=ranks, seen=True, text=text)


def _calculated_limit(point: Point) -> BreakingPoint | None:
    """Calculate with how many ranks per replica a view, which holds a handle of every rank, becomes
    larger than managers accept.
    """
    replicas = point.replicas
    bare = view_bytes(replicas, 0, has_handles=True)
    handle = (point.view_bytes - bare) / (replicas * point.ranks)
    ranks = int((LARGEST_REPLY_BYTES - bare) / (replicas * handle)) + 1
    if ranks < 1:
        return None
    text = (
        f"a view has {handle:.0f} bytes for each rank, and managers take "
        f"{format_size(LARGEST_REPLY_BYTES)}: about {ranks * replicas} ranks are too many"
    )
    return BreakingPoint(what="view", replicas=replicas, ranks=ranks, seen=False, text=text)
