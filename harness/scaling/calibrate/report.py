"""Builds the report of a calibration of this machine. Each row of data is one cost."""

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.common import describe_environment
from emucoll.harness.report.model import Report, Section, Statement, Table
from emucoll.harness.scaling.calibrate.host_profile import COSTS
from emucoll.harness.scaling.calibrate.schema import CalibratedValue, CalibrateResult

_TIME_UNITS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
"""Units of time with their length in seconds, the longest first."""


def build_report(result: CalibrateResult) -> Report:
    """Return the report of a calibration that has written its file."""
    assert result.spec is not None and result.environment is not None
    method = "Each cost was measured once."
    if result.spec.repeat > 1:
        method = (
            f"Each cost was measured {result.spec.repeat} times. The value is the median, and low "
            "and high are the extremes."
        )
    costs = pluralize(len(result.values), "cost")
    saved = f"emucoll measured {costs} of this machine, and saved them in {result.file}."
    return Report(
        result=result,
        title="Calibration of this machine",
        verdict=[Statement("OK", saved, has_path=True)],
        setup=[describe_environment(result.environment), method],
        sections=[Section("costs", "Measured costs", [_costs_table(result.values)])],
        limits="These are the costs of emucoll's Python ranks on this machine's loopback "
        "interface. NCCL's own costs are different.",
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
    return Table(head, rows, extra_text_columns=("unit", "how"), is_data=True)


def _choose_unit(cost: CalibratedValue) -> tuple[str, float]:
    """Return a readable unit for the cost, such as `us/…` in place of `s/…`, and the number to
    divide its value by. A unit that is no time per something stays as it is.
    """
    if not cost.unit.startswith("s/"):
        return cost.unit, 1.0
    time_unit = next((unit for unit, seconds in _TIME_UNITS.items() if cost.value >= seconds), "ns")
    return time_unit + cost.unit.removeprefix("s"), _TIME_UNITS[time_unit]
