"""Builds the page of `emucoll ett`: effective training time over the GPUs, then the text output."""

from emucoll.errors import UsageError
from emucoll.harness.report import charts
from emucoll.harness.report.common import chart_sections, environment_section
from emucoll.harness.report.model import Block, Chart, Json, Page, Text
from emucoll.harness.resilience.ett.report import render_ett
from emucoll.harness.resilience.ett.schema import Curve, EttResult


def ett_page(result: EttResult) -> Page:
    """Return the page that `emucoll ett` saves beside its result."""
    blocks: list[Block] = []
    if result.points:
        profile = None if result.profile is None else Text(result.profile, "quiet")
        blocks = [profile, Chart("ett", _ett_figure(result), 440)]
    sections = chart_sections(blocks, render_ett(result))
    environment = environment_section(result, inputs=result.inputs)
    return Page("Effective training time (projected)", [*sections, environment])


def _ett_figure(result: EttResult) -> Json:
    """Return curves of effective training time over the GPUs, with the requested sizes marked."""
    # Curves come in pairs, with and without isolation of failures, and a pair shares a colour.
    lines = [
        charts.scatter(
            "lines",
            name=charts.escape_label(curve.name),
            x=curve.n,
            y=curve.ett,
            line={
                "color": charts.cycle_colour(index // 2),
                "dash": "dash" if curve.dashed else "solid",
            },
            hovertemplate="%{x:,} GPUs: %{y:.1%}<extra>%{fullData.name}</extra>",
        )
        for index, curve in enumerate(_calculate_curves(result))
    ]
    requested = charts.scatter(
        "markers",
        name="as asked for, with 90 % of jobs",
        x=[point.n for point in result.points],
        y=[point.ett for point in result.points],
        error_y=charts.error_bars((point.ett, point.low, point.high) for point in result.points),
        marker={"color": charts.TEXT},
        hovertemplate="%{x:,} GPUs: %{y:.1%}<extra></extra>",
    )
    axes: Json = {"xaxis": {"type": "log"}, "yaxis": {"range": [0, 1], "tickformat": ".0%"}}
    return charts.NO_TOOLBAR | charts.figure([*lines, requested], "GPUs", "share of time", **axes)


def _calculate_curves(result: EttResult) -> list[Curve]:
    """Calculate the curves, which the result does not store. There are none if they need a profile
    or plan that is not on this machine.
    """
    from emucoll.harness.resilience.ett.training_time import calculate_curves  # slow to import

    try:
        return [] if result.spec is None else calculate_curves(result.spec)
    except UsageError:
        return []
