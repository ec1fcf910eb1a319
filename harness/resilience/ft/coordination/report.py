"""Builds the report of `emucoll ft torchft`. Its data rows are the sizes."""

from collections.abc import Sequence

from emucoll.harness.formatting import (
    as_sentence,
    format_bytes,
    format_duration,
    format_number,
    format_or_dash,
    pluralize,
)
from emucoll.harness.report.model import Report, Row, Section, Statement, Table
from emucoll.harness.resilience.ft.coordination.schema import (
    CoordinationResult,
    MetricGrowth,
    Point,
)
from emucoll.harness.resilience.ft.spec import describe_size
from emucoll.harness.results.analysis.growth import MIN_SIZES

_LIMITS = (
    "All processes share this machine's cores. The CPU times and the bytes would be the same on a "
    "cluster. The times of rounds and heartbeats would not, because here they wait for a core."
)
_METRIC_LABELS = {
    "lighthouse_cpu_s": "the lighthouse's CPU time",
    "manager_cpu_s": "a manager's CPU time",
    "round_s": "the time of a round",
}


def build_report(result: CoordinationResult) -> Report:
    """Return what a round costs at each size, how that grows, and which limit comes first."""
    assert result.spec is not None
    growths = [_describe_growth(growth) for growth in result.laws]
    return Report(
        result=result,
        title=f"The lighthouse and managers of {result.release or 'torchft'}",
        verdict=_verdict(result),
        setup="In each round, emulated ranks ask for a quorum and then vote. The times are "
        f"medians of up to {pluralize(result.spec.rounds, 'round')}.",
        sections=[
            Section("sizes", "Cost of a round at each size", [_points_table(result.points)]),
            Section("growth", "Growth", [growths]),
        ],
        limits=_LIMITS,
    )


def _verdict(result: CoordinationResult) -> list[Statement]:
    statements = [Statement("OK", "A quorum arrived at every size.")] if result.ok else []
    if completed := [point for point in result.points if point.round_s is not None]:
        largest = max(completed, key=lambda point: point.replicas * point.ranks)
        size = describe_size(largest.replicas, largest.ranks)
        text = f"With {size}, a round took {format_duration(largest.round_s or 0.0)} (measured)."
        statements.append(Statement("time", text))
    return [*statements, Statement("limit", _describe_breaking_point(result))]


def _points_table(points: Sequence[Point]) -> Table:
    """Return what a quorum round costs at each size."""
    head = ["replicas", "ranks per\nreplica", "real\nmanagers", "round\n(s)"]
    head += ["slowest\nheartbeat (s)", "lighthouse\nCPU (s)", "manager\nCPU (s)", "quorum\nsize"]
    rows: list[Row] = []
    for point in points:
        size = point.replicas, point.ranks, point.managers
        times = point.round_s, point.heartbeat_s, point.lighthouse_cpu_s, point.manager_cpu_s
        seconds = (format_or_dash(time, ".4f") for time in times)
        rows.append((*size, *seconds, format_bytes(point.view_bytes)))
    return Table(head, rows, text_columns=0, is_data=True)


def _describe_growth(growth: MetricGrowth) -> str:
    """Describe how a metric grows with the replicas or ranks: by the complexity that was fitted
    or, if there is none, by the ratio between the two largest sizes.
    """
    # `by` is what varies, and `of` names what stays fixed, such as `256 ranks`.
    per_replica = " per replica" if growth.by == "replicas" else ""
    subject = f"With {growth.of}{per_replica}, {_METRIC_LABELS[growth.metric]}"
    if growth.laws:  # the complexity classes that fit, such as `n log n`
        text = f"{subject} grows as {' or '.join(growth.laws)} for n {growth.by}."
        if growth.exponent is not None:
            interval = f"{format_number(growth.low)} to {format_number(growth.high)}"
            text += f" The exponent is {growth.exponent:.2f} (interval {interval})."
        return text
    reason = "No single growth curve fits all sizes."
    if len(growth.sizes) < MIN_SIZES:
        reason = f"Fitting the growth needs {MIN_SIZES} sizes."
    if growth.last_exponent is None:  # one of the last two values is 0, so there is no ratio
        return f"{subject} has an unknown growth. {reason}"
    smaller, larger = growth.sizes[-2:]
    return (
        f"{subject} was {growth.values[-1] / growth.values[-2]:.3g} times as long at {larger:,} "
        f"{growth.by} as at {smaller:,}, which is an exponent of {growth.last_exponent:.2g}. "
        f"{reason}"
    )


def _describe_breaking_point(result: CoordinationResult) -> str:
    """Name the first limit that was hit, or that is calculated to be hit at a larger size."""
    if (limit := result.breaks) is None:
        return "torchft reached no limit at these sizes."
    reaches = "reached" if limit.seen else "is calculated to reach"
    size = describe_size(limit.replicas, limit.ranks)
    return f"torchft {reaches} its first limit at {size}. {as_sentence(limit.text)}"
