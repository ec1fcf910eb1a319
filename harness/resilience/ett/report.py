"""Renders the result of `emucoll ett` as text, in the same layout as the table of `emucoll run`:
lines that begin with `#` explain, and every other line is one size.

This module shows what the result holds and calculates nothing.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_number, printable
from emucoll.harness.resilience.ett.schema import EttParts, EttPoint, EttResult
from emucoll.harness.results.storage import PICTURE_FILE, RESULT_FILE
from emucoll.harness.runtime.report import align, join_blocks, saved_picture_lines, wrap_comment
from emucoll.harness.spec.profiles.inputs import Input

MAX_SIZES_SHOWN = 12
"""The highest number of sizes for which the text shows where time goes and what changes are worth.
The JSON document has them for all sizes.
"""
_NONE = "-"


def render_ett(result: EttResult) -> str:
    """Return the whole result as text for stdout, ending with a newline."""
    blocks = [
        _head(result),
        _inputs_table(result.inputs),
        _points_table(result.points),
        _breakdown_table(result.points[:MAX_SIZES_SHOWN]),
        *(_gains_table(point) for point in result.points[:MAX_SIZES_SHOWN]),
        _omitted_sizes_note(result.points),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        _limitations(),
        saved_picture_lines(
            result, None if result.spec is None else result.spec.out, RESULT_FILE, PICTURE_FILE
        ),
    ]
    return join_blocks(blocks)


def _head(result: EttResult) -> list[str]:
    lines = ["# effective training time: projected, nothing was run"]
    if result.profile is not None and result.spec is not None:
        lines += wrap_comment(f"profile {result.spec.profile}: {result.profile}")
    return lines


def _inputs_table(inputs: Sequence[Input]) -> list[str]:
    """Return the table of inputs, and where each comes from."""
    rows: list[tuple[str, ...]] = [("input", "value", "low", "high", "unit", "from")]
    for each in inputs:
        numbers = (each.value, each.low, each.high)
        rows.append((each.name, *map(format_number, numbers), each.unit or "", each.origin))
    # The last columns are text: flush left, as their headings.
    unit, origin = (max(len(row[column]) for row in rows) for column in (4, 5))
    lines = align([(*row[:4], row[4].ljust(unit), row[5].ljust(origin)) for row in rows])
    for each in inputs:
        if each.origin in ("profile", "calculated", "measured"):
            lines += wrap_comment(f"{each.name}: {each.because}")
    return lines


def _points_table(points: Sequence[EttPoint]) -> list[str]:
    """Return the table of results, with one row for each size."""
    rows: list[tuple[str, ...]] = [
        (
            *("n", "nodes", "plan", "replicas", "mtbf", "interval", "ett", "low", "high"),
            *("first", "played", "not"),
        ),
        ("", "", "", "", "(h)", "(s)", "", "(5 %)", "(95 %)", "order", "", "isolated"),
    ]
    lines = align([*rows, *map(_point_row, points)], left=0)
    # What is data has no mark before it.
    return lines[:2] + [f" {line[1:]}" for line in lines[2:]]


def _point_row(point: EttPoint) -> tuple[str, ...]:
    """Return the cells of one size's row."""
    without, interval = point.without_isolation, point.checkpoint_interval_s
    return (
        str(point.n),
        str(point.nodes),
        _NONE if point.plan is None else printable(point.plan),
        _NONE if point.isolation is None else str(point.isolation),
        _NONE if point.mtbf_s is None else f"{point.mtbf_s / 3600:.4g}",
        "never" if interval is None else f"{interval:.1f}",
        *map(_format_share, (point.ett, point.low, point.high, point.first_order)),
        _NONE if point.monte_carlo is None else _format_share(point.monte_carlo.ett),
        _NONE if without is None else _format_share(without.ett),
    )


def _breakdown_table(points: Sequence[EttPoint]) -> list[str]:
    """Return the table of what the time is spent on."""
    names = EttParts.__struct_fields__
    rows: list[tuple[str, ...]] = [("where time goes", *names)]
    for point in points:
        shares = (f"{getattr(point.parts, name):.2%}" for name in names)
        rows.append((_format_size(point).replace(" GPUs", ""), *shares))
    return align(rows)


def _gains_table(point: EttPoint) -> list[str]:
    """Return the table of what changes would gain at one size."""
    if not point.worth:
        return []
    days = point.job_length_s / 86400
    lines = wrap_comment(
        f"what a change is worth at {_format_size(point)}, in a job of {days:.3g} days, which sees "
        f"{point.failures:.4g} failures"
    )
    rows: list[tuple[str, ...]] = [("change", "ett", "GPU-hours saved")]
    for each in point.worth:
        rows.append((printable(each.text), _format_share(each.ett), f"{each.gpu_hours_saved:,.0f}"))
    return lines + align(rows)


def _omitted_sizes_note(points: Sequence[EttPoint]) -> list[str]:
    """Return the line that says how many sizes have no details in the text."""
    if len(points) <= MAX_SIZES_SHOWN:
        return []
    return wrap_comment(
        f"parts and worth of {len(points) - MAX_SIZES_SHOWN} more sizes: see --json"
    )


def _format_size(point: EttPoint) -> str:
    """Return the number of GPUs, the plan and the number of replicas as text."""
    plan = "" if point.plan is None else f" with {printable(point.plan)}"
    replicas = "" if point.isolation is None else f", {point.isolation} replicas"
    return f"{point.n} GPUs{plan}{replicas}"


def _limitations() -> list[str]:
    return wrap_comment(
        "What this cannot tell: failures are taken to come at a constant rate per node, one by "
        "one, and restarts to succeed; slow nodes, failures that come together, waits for spare "
        "nodes and planned stops are not in it. Between low and high lie 90 % of jobs, by chance, "
        "by the count behind the rate and by the ranges of the inputs, where they have any."
    )


def _format_share(value: float) -> str:
    """Return a share with four decimals."""
    return f"{value:.4f}"
