"""Builds a sweep's page: a log-log chart for each metric, then the text output."""

from collections.abc import Sequence

from emucoll.harness.report import charts
from emucoll.harness.report.common import chart_sections, environment_section
from emucoll.harness.report.model import Block, Chart, Json, Legend, Page
from emucoll.harness.scaling.sweep.report import render_sweep
from emucoll.harness.scaling.sweep.schema import Law, SweepResult

_SYMBOLS = ("circle", "square", "diamond", "cross", "triangle-up", "star")
_LOG_AXIS = {"type": "log", "exponentformat": "SI"}


def sweep_page(result: SweepResult) -> Page:
    """Return the page that `emucoll sweep` saves beside its result."""
    # A metric that is 0 at every size cannot be shown on logarithmic axes.
    fits = [fit for fit in result.laws if any(fit.values)]
    sections = chart_sections(_metric_charts(fits) if fits else [], render_sweep(result))
    return Page(f"A sweep of {len(result.points)} runs", [*sections, environment_section(result)])


def _metric_charts(fits: Sequence[Law]) -> list[Block]:
    """Return a legend, and a log-log chart for each metric with a line for each series of runs.
    Each of `fits` is one metric of the series that `fit.of` names.
    """
    series = list(dict.fromkeys(fit.of for fit in fits))
    legend = [(name, charts.cycle_colour(index)) for index, name in enumerate(series)]
    blocks: list[Block] = [Legend(legend)]
    for number, metric in enumerate(dict.fromkeys(fit.metric for fit in fits)):
        metric_fits = [fit for fit in fits if fit.metric == metric]
        lines = [_series_line(fit, series.index(fit.of)) for fit in metric_fits]
        layout = {"showlegend": False, "xaxis": _LOG_AXIS, "yaxis": _LOG_AXIS}
        figure = charts.NO_TOOLBAR | charts.figure(lines, "ranks", metric_fits[0].unit, **layout)
        chart = Chart(f"metric-{number}", figure, height_px=300, caption=metric, is_half=True)
        blocks.append(chart)
    return blocks


def _series_line(fit: Law, index: int) -> Json:
    """Return the line of series number `index`. Its hover text names the fitted growth."""
    colour = charts.cycle_colour(index)
    symbol = _SYMBOLS[index // len(charts.PALETTE) % len(_SYMBOLS)]  # changes when colours repeat
    # `laws` are the complexity classes that fit. If there are none, `law` says why.
    growth = f"grows as {' or '.join(fit.laws)}" if fit.laws else fit.law
    return charts.scatter(
        "lines+markers",
        name=charts.escape_label(fit.of),
        x=fit.sizes,
        y=fit.values,
        marker={"color": colour, "symbol": symbol, "size": 7},
        line={"color": colour},
        hovertemplate=f"%{{x:,}} ranks: %{{y:.4g}} {fit.unit}<br>{charts.escape_label(growth)}"
        "<extra>%{fullData.name}</extra>",
    )
