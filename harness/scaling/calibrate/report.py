"""Formats a machine's costs as text, in the style of a run's table: `#` begins a comment line, and
each other line is one value.

Everything shown is in the result; nothing is calculated here.
"""

from emucoll.harness.formatting import printable
from emucoll.harness.runtime.report import align, describe_environment, join_blocks, wrap_comment
from emucoll.harness.scaling.calibrate.costs import COSTS
from emucoll.harness.scaling.calibrate.schema import CalibratedValue, CalibrateResult

_TIME_UNITS = (("s", 1.0), ("ms", 1e-3), ("us", 1e-6), ("ns", 1e-9))
"""Units of time with their length in seconds, the longest first."""


def render_calibrate(result: CalibrateResult) -> str:
    """Return the text of the whole result, for stdout; it ends with a newline."""
    blocks = [
        _head(result),
        _costs_table(result.values),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        wrap_comment(
            "What this cannot tell: these are costs of emucoll's ranks, in Python, on this "
            "machine's loopback; NCCL's own are others."
        ),
        wrap_comment(f"Result: {printable(result.file or '')}"),
    ]
    return join_blocks(blocks)


def _head(result: CalibrateResult) -> list[str]:
    """Return the lines about the machine and the number of repeats."""
    lines = ["# what the emulation costs on this machine: measured"]
    if result.environment is not None:
        lines += wrap_comment(describe_environment(result.environment))
    if result.spec is not None:
        times = "once" if result.spec.repeat == 1 else f"{result.spec.repeat} times, in turns"
        lines += wrap_comment(
            f"measured {times}; value: the median, low and high: the smallest and the largest"
        )
    return lines


def _costs_table(values: list[CalibratedValue]) -> list[str]:
    """Return a table with a row for each cost."""
    head = ("# name", "value", "low", "high", "unit", "how")
    rows: list[tuple[str, ...]] = [head]
    for each in values:
        unit, scale = _choose_unit(each)
        numbers = (f"{number / scale:.4g}" for number in (each.value, each.low, each.high))
        how = COSTS[each.name].how if each.name in COSTS else ""
        rows.append((f"  {each.name}", *numbers, unit, how))
    # The last columns are text: flush left, as their headings.
    unit_width, how_width = (max(len(row[column]) for row in rows) for column in (4, 5))
    return align(
        [(*row[:4], row[4].ljust(unit_width), row[5].ljust(how_width)) for row in rows], indent=""
    )


def _choose_unit(each: CalibratedValue) -> tuple[str, float]:
    """Return a unit that suits the size of the value, and the number to divide the value by."""
    per = each.unit.removeprefix("s")
    if not per.startswith("/"):
        return each.unit, 1.0
    name, scale = next((pair for pair in _TIME_UNITS if each.value >= pair[1]), _TIME_UNITS[-1])
    return f"{name}{per}", scale
