"""Adds a log-log chart for each metric to the report of a sweep, for its HTML page."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_bytes, format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Report, Section
from emucoll.harness.scaling.sweep.report import build_report
from emucoll.harness.scaling.sweep.schema import Law, SweepResult

_SYMBOLS = ("circle", "square", "diamond", "cross", "triangle-up", "star")
_TITLES = {
    "total_s": "Total time",
    "formation_s": "Ring formation (bootstrap)",
    "rss_bytes_per_rank": "Memory per rank",
    "library.cpu_s": "CPU time per rank",
    "library.peak_rss_bytes": "Peak memory per rank",
}
_ROLES = {"ranks": "all ranks", "store": "the store", "root": "the root"}
_QUANTITIES = {"cpu_s": "CPU time", "bytes": "Traffic", "syscalls": "System calls"}
"""With `_ROLES`, the words for the other metrics, such as `store.cpu_s`."""


def sweep_page(result: SweepResult) -> Report:
    """Return the report for the page that `emucoll sweep` saves beside its result."""
    report = build_report(result)
    # A metric that is 0 at every size cannot be shown on logarithmic axes.
    fits = [fit for fit in result.laws if any(value > 0 for value in fit.values)]
    if not fits:
        return report
    section = Section("picture", "Growth with the number of ranks", _metric_charts(fits))
    return report.with_sections(section, before="numbers")


def _metric_title(metric: str) -> str:
    """Return a metric in words, followed by the name that tables and JSON have for it."""
    role, _, quantity = metric.partition(".")
    words = _TITLES.get(metric)
    if role in _ROLES:
        words = f"{_QUANTITIES.get(quantity, quantity.capitalize())} of {_ROLES[role]}"
    return metric if words is None else f"{words} · {metric}"


def _value_axis(fits: Sequence[Law]) -> tuple[str, Json]:
    """Return the title and the ticks of the y axis of one metric."""
    values = [value for fit in fits for value in fit.values]
    if fits[0].unit == "s":
        return "time", charts.log_axis(values, format_seconds)
    if fits[0].unit == "B" or fits[0].metric.endswith(".bytes"):  # traffic is stored as a count
        return "size", charts.log_axis(values, format_bytes, base=2)
    return fits[0].unit or "count", charts.log_axis(values, lambda tick: f"{tick:,.12g}")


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
        y_title, y_axis = _value_axis(metric_fits)
        x_axis = charts.sizes_axis(n for fit in metric_fits for n in fit.sizes)
        layout = {"showlegend": False, "xaxis": x_axis, "yaxis": y_axis, "margin": {"t": 10}}
        figure = charts.NO_TOOLBAR | charts.figure(lines, "ranks", y_title, **layout)
        chart = Chart(f"metric-{number}", figure, 280, _metric_title(metric), is_half=True)
        blocks.append(chart)
    return blocks


def _series_line(fit: Law, index: int) -> Json:
    """Return the line of series number `index`. Its hover text names the fitted growth."""
    colour = charts.cycle_colour(index)
    # Open symbols of different shapes show both of two lines that coincide. When the colours
    # repeat, they get other symbols.
    symbol = f"{_SYMBOLS[(index + index // len(charts.PALETTE)) % len(_SYMBOLS)]}-open"
    # `laws` are the complexity classes that fit. If there are none, `law` says why.
    growth = f"grows as {' or '.join(fit.laws)}" if fit.laws else fit.law
    return charts.scatter(
        "lines+markers",
        name=charts.escape_label(fit.of),
        x=fit.sizes,
        y=fit.values,
        marker={"color": colour, "symbol": symbol, "size": 9},
        line={"color": colour},
        hovertemplate=f"%{{x:,}} ranks: %{{y:.4g}} {fit.unit}<br>{charts.escape_label(growth)}"
        "<extra>%{fullData.name}</extra>",
    )
