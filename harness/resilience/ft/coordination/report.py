"""Render the results of `emucoll ft torchft` as text.

Lines that begin with `#` are for people. Each other line is one size. The text shows what the
result holds, and nothing is computed here.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_bytes, format_number, pluralize, printable
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.resilience.ft.coordination.schema import (
    CoordinationResult,
    MetricGrowth,
    Point,
)
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment

_LIMITATIONS = (
    "What this cannot tell: all processes share this machine's cores. CPU and bytes carry over to "
    "a cluster; rounds and heartbeats, which wait for cores here, do not."
)
"""The limits of the result, as printed at the end."""
_METRIC_LABELS = {
    "lighthouse_cpu_s": "CPU of the lighthouse",
    "manager_cpu_s": "CPU of a manager",
    "round_s": "a round",
}
"""The metrics in words."""


def render_coordination(result: CoordinationResult) -> str:
    """Return the text of the result for stdout. It ends with a newline."""
    spec = result.spec
    if spec is None:
        return ""
    return join_blocks(
        [
            _head(result, spec),
            _points_table(result.points),
            _law_lines(result.laws),
            _breaking_point_lines(result),
            [line for w in result.warnings for line in wrap_comment(f"WARNING {w.code}: {w.text}")],
            failure_lines(result),
            wrap_comment(_LIMITATIONS),
        ]
    )


def _head(result: CoordinationResult, spec: CoordinationSpec) -> list[str]:
    """Return the lines that say what was measured."""
    return wrap_comment(
        f"the lighthouse and managers of {printable(result.release or 'torchft')}, asked by "
        f"emulated ranks; medians of up to {spec.rounds} rounds, a view and a vote each"
    )


def _points_table(points: Sequence[Point]) -> list[str]:
    """Return the table of sizes."""
    rows: list[tuple[str, ...]] = [
        ("replicas", "ranks", "real", "a round", "heartbeat", "lighthouse", "a manager", "a view"),
        ("", "(each)", "managers", "(s)", "(slowest, s)", "(CPU s)", "(CPU s)", ""),
    ]
    for each in points:
        times = each.round_s, each.heartbeat_s, each.lighthouse_cpu_s, each.manager_cpu_s
        counts = each.replicas, each.ranks, each.managers
        seconds = ("-" if value is None else f"{value:.4f}" for value in times)
        rows.append((*map(str, counts), *seconds, format_bytes(each.view_bytes)))
    lines = align(rows, left=0)
    return lines[:2] + [f" {line[1:]}" for line in lines[2:]]  # rows of data do not begin with #


def _law_lines(laws: Sequence[MetricGrowth]) -> list[str]:
    """Return the lines that describe all laws."""
    return [line for law in laws for line in wrap_comment(_describe_law(law))]


def _describe_law(law: MetricGrowth) -> str:
    """Describe a law of growth or, where there is none, the growth between the two largest
    sizes.
    """
    each = " in each replica" if law.by == "replicas" else ""
    what = f"{law.of}{each}: {_METRIC_LABELS[law.metric]}"
    if law.laws:
        interval = ""
        if law.exponent is not None:
            interval = (
                f", exponent {law.exponent:.2f} [{format_number(law.low)}, "
                f"{format_number(law.high)}]"
            )
        return f"{what} grows with n {law.by} as {' or '.join(law.laws)}{interval}"
    few = len(law.sizes) < MIN_SIZES
    why = f"a law needs {MIN_SIZES} sizes" if few else "no single law fits all sizes"
    if law.last_exponent is None:
        return f"{what}: {why}"
    (size, value), (larger, more) = list(zip(law.sizes, law.values, strict=True))[-2:]
    return (
        f"{what} was {more / value:.3g} times as much with {larger} {law.by} as with {size}: n to "
        f"the power of {law.last_exponent:.2g} ({why})"
    )


def _breaking_point_lines(result: CoordinationResult) -> list[str]:
    """Return the lines that name the first limit."""
    found = result.breaks
    if found is None:
        return ["# nothing breaks at these sizes"]
    how = "breaks first" if found.seen else "will break first, as calculated"
    where = f"{pluralize(found.replicas, 'replica')} of {pluralize(found.ranks, 'rank')}"
    return wrap_comment(f"{how}: {where}: {printable(found.text)}")
