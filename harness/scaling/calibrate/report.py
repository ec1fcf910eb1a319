"""Formats the result of `emucoll calibrate` as text. Each line without a `#` is one cost."""

from emucoll.harness.formatting import printable
from emucoll.harness.report.common import describe_environment, warning_notes
from emucoll.harness.report.model import Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.calibrate.host_profile import COSTS
from emucoll.harness.scaling.calibrate.schema import CalibratedValue, CalibrateResult

_TIME_UNITS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
"""Units of time with their length in seconds, the longest first."""


def render_calibrate(result: CalibrateResult) -> str:
    """Return the whole result as text for stdout."""
    header = ["what the emulation costs on this machine: measured"]
    if result.environment is not None:
        header.append(describe_environment(result.environment))
    if result.spec is not None:
        times = "once" if result.spec.repeat == 1 else f"{result.spec.repeat} times, in turns"
        legend = "value: the median, low and high: the smallest and the largest"
        header.append(f"measured {times}; {legend}")
    return render_text(
        header,
        _costs_table(result.values),
        warning_notes(result),
        "What this cannot tell: these are costs of emucoll's ranks, in Python, on this "
        "machine's loopback; NCCL's own are others.",
        f"Result: {printable(result.file or '')}",
    )


def _costs_table(costs: list[CalibratedValue]) -> Table:
    """Return a row for each cost, with its range and how it was measured."""
    rows = []
    for cost in costs:
        unit, divisor = _choose_unit(cost)
        numbers = (f"{number / divisor:.4g}" for number in (cost.value, cost.low, cost.high))
        method = COSTS[cost.name].how if cost.name in COSTS else ""
        rows.append((cost.name, *numbers, unit, method))
    head = ("name", "value", "low", "high", "unit", "how")
    # Unit and method are aligned to the left. The rows have no leading `#`, so scripts can read
    # them.
    return Table(head, rows, extra_text_columns=("unit", "how"), is_data=True)


def _choose_unit(cost: CalibratedValue) -> tuple[str, float]:
    """Return a readable unit for the cost, such as `us/…` in place of `s/…`, and the number to
    divide its value by. A unit that is no time per something stays as it is.
    """
    if not cost.unit.startswith("s/"):
        return cost.unit, 1.0
    time_unit = next((unit for unit, seconds in _TIME_UNITS.items() if cost.value >= seconds), "ns")
    return time_unit + cost.unit.removeprefix("s"), _TIME_UNITS[time_unit]
