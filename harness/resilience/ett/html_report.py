"""Builds the page of `emucoll ett`: effective training time over the GPUs, then the text output."""

from emucoll.errors import UsageError
from emucoll.harness.report import charts
from emucoll.harness.report.common import chart_sections, environment_section
from emucoll.harness.report.model import Block, Chart, Json, Page, Text
from emucoll.harness.resilience.ett.report import render_ett
from emucoll.harness.resilience.ett.schema import Curve, EttResult


def ett_page(result: EttResult) -> Page:
    """Return the HTML page that `emucoll ett` saves beside its result: the description of the
    training profile, a chart of effective training time, and the command's text output.
    """
    blocks: list[Block] = []
    if result.points:
        description = None if result.profile is None else Text(result.profile, look="quiet")
        blocks = [description, Chart("ett", _ett_figure(result), height_px=440)]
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
    # The error bars span the 5 % and 95 % quantiles of simulated jobs.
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
    """Calculate the chart's curves anew from the spec, since the result does not store them. There
    are none if the spec names a profile or plan that is not on this machine (UsageError).
    """
    from emucoll.harness.resilience.ett.training_time import calculate_curves  # slow to import

    try:
        return [] if result.spec is None else calculate_curves(result.spec)
    except UsageError:
        return []
