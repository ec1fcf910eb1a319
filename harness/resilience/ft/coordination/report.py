"""Formats the result of `emucoll ft torchft` as text. Each line without a `#` is one size."""

from collections.abc import Sequence

from emucoll.harness.formatting import (
    format_bytes,
    format_number,
    format_or_dash,
    pluralize,
    printable,
)
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.model import Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.resilience.ft.coordination.schema import (
    CoordinationResult,
    MetricGrowth,
    Point,
)
from emucoll.harness.results.analysis.growth import MIN_SIZES

_LIMITATIONS = (
    "What this cannot tell: all processes share this machine's cores. CPU and bytes carry over to "
    "a cluster; rounds and heartbeats, which wait for cores here, do not."
)
_METRIC_LABELS = {
    "lighthouse_cpu_s": "CPU of the lighthouse",
    "manager_cpu_s": "CPU of a manager",
    "round_s": "a round",
}


def render_coordination(result: CoordinationResult) -> str:
    """Return the whole result as text for stdout."""
    if result.spec is None:
        return ""
    return render_text(
        f"the lighthouse and managers of {printable(result.release or 'torchft')}, asked by "
        f"emulated ranks; medians of up to {result.spec.rounds} rounds, a view and a vote each",
        _points_table(result.points),
        [_describe_growth(growth) for growth in result.laws],
        _describe_breaking_point(result),
        warning_notes(result),
        failure_lines(result),
        _LIMITATIONS,
    )


def _points_table(points: Sequence[Point]) -> Table:
    """Return what a quorum round costs at each size."""
    head = ["replicas", "ranks\n(each)", "real\nmanagers", "a round\n(s)"]
    head += ["heartbeat\n(slowest, s)", "lighthouse\n(CPU s)", "a manager\n(CPU s)", "a view"]
    rows: list[Row] = []
    for point in points:
        size = point.replicas, point.ranks, point.managers
        times = point.round_s, point.heartbeat_s, point.lighthouse_cpu_s, point.manager_cpu_s
        seconds = (format_or_dash(time, ".4f") for time in times)
        rows.append((*size, *seconds, format_bytes(point.view_bytes)))
    # No column is aligned as text, and the rows are data for scripts, without a leading `#`.
    return Table(head, rows, text_columns=0, is_data=True)


def _describe_growth(growth: MetricGrowth) -> str:
    """Describe how a metric grows with the replicas or ranks: by the complexity that was fitted
    or, if there is none, by the ratio between the two largest sizes.
    """
    # `by` is what varies, and `of` names what stays fixed, such as `256 ranks`.
    per_replica = " in each replica" if growth.by == "replicas" else ""
    subject = f"{growth.of}{per_replica}: {_METRIC_LABELS[growth.metric]}"
    if growth.laws:  # the complexity classes that fit, such as `n log n`
        text = f"{subject} grows with n {growth.by} as {' or '.join(growth.laws)}"
        if growth.exponent is not None:
            interval = f"[{format_number(growth.low)}, {format_number(growth.high)}]"
            text += f", exponent {growth.exponent:.2f} {interval}"
        return text
    has_few_sizes = len(growth.sizes) < MIN_SIZES
    reason = f"a law needs {MIN_SIZES} sizes" if has_few_sizes else "no single law fits all sizes"
    if growth.last_exponent is None:  # one of the last two values is 0, so there is no ratio
        return f"{subject}: {reason}"
    smaller, larger = growth.sizes[-2:]
    return (
        f"{subject} was {growth.values[-1] / growth.values[-2]:.3g} times as much with {larger} "
        f"{growth.by} as with {smaller}: n to the power of {growth.last_exponent:.2g} ({reason})"
    )


def _describe_breaking_point(result: CoordinationResult) -> str:
    """Name the first limit that was hit, or that is calculated to be hit at a larger size."""
    if (limit := result.breaks) is None:
        return "nothing breaks at these sizes"
    verdict = "breaks first" if limit.seen else "will break first, as calculated"
    size = f"{pluralize(limit.replicas, 'replica')} of {pluralize(limit.ranks, 'rank')}"
    return f"{verdict}: {size}: {printable(limit.text)}"
