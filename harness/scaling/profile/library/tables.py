"""The tables of a library's profile. Each row is a function, a timer or another quantity."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_metric, short_seconds
from emucoll.harness.report.model import Table
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.schema import GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.tables import format_exponent, format_growth, largest_first

_LABELS = {"memory": "host memory", "gpu-memory": "GPU memory", "gpu-calls": "GPU calls"}


def library_tables(result: ProfileResult, spec: ProfileSpec) -> list[Table]:
    """Return the tables of functions, of timers and of the other quantities that have any rows."""
    cpu = [figure for figure in result.figures if figure.resource == "cpu"]
    functions = [figure for figure in cpu if figure.function is not None]
    timers = [figure for figure in cpu if figure.function is None]
    others = [figure for figure in result.figures if figure.resource != "cpu"]
    sizes = f"at {max(spec.n):,}", f"at {spec.target:,}"
    head = ("growth", "exponent", *sizes, "range")
    tables = [
        Table(
            ("function", *head, "share"),
            _cpu_rows(functions),
            caption="CPU time of each function, including its calls into the kernel and libc",
            text_columns=3,
            is_data=True,
        ),
        Table(("NCCL's timer", *head, "share"), _cpu_rows(timers), text_columns=3, is_data=True),
        Table(("per rank", *head), list(map(figure_row, others)), text_columns=3, is_data=True),
    ]
    return [table for table in tables if table.rows]


def _cpu_rows(parts: Sequence[GrowthFigure]) -> list[tuple[str, ...]]:
    """Return a row for each part of a rank's CPU that matters at the target, the largest first."""
    whole_s = sum(part.at_target or 0.0 for part in parts)
    return [
        (*figure_row(part), f"{part.at_target / whole_s:.0%}")
        for part in largest_first(parts)
        if part.at_target and part.at_target >= MIN_FINDING_SHARE * whole_s
    ]


def figure_row(figure: GrowthFigure) -> tuple[str, ...]:
    """Return a figure's name, growth and exponent, and its values at the largest size and at the
    target, with their range.
    """

    def amount(value: float | None) -> str:
        is_time = figure.unit == "s" and value is not None
        return short_seconds(value or 0.0) if is_time else format_metric(value, figure.unit)

    ends = figure.at_target_low, figure.at_target_high  # there are none if the target has run
    return (
        figure.function or figure.phase or _LABELS.get(figure.resource, figure.resource),
        format_growth(figure),
        format_exponent(figure),
        amount(figure.values[-1]),
        amount(figure.at_target),
        " to ".join(amount(figure.at_target if end is None else end) for end in ends),
    )
