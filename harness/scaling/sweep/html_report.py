"""Builds a sweep's page: the verdict, a log-log chart for each metric, and tables."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_bytes, format_metric, format_seconds, pluralize
from emucoll.harness.report import charts
from emucoll.harness.report.answer import verdict_section
from emucoll.harness.report.common import environment_section, page_blocks
from emucoll.harness.report.model import Block, Chart, Json, Legend, Page, Section, Table, Text
from emucoll.harness.scaling.sweep import report
from emucoll.harness.scaling.sweep.answer import answer
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_points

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


def sweep_page(result: SweepResult) -> Page:
    """Return the page that `emucoll sweep` saves beside its result."""
    spec = result.spec
    assert spec is not None, "a sweep that has run has a spec"
    sections = [verdict_section(answer(result))]
    if failures := page_blocks(_failures_table(result, spec).unless_empty()):
        sections.append(Section("fails", "Failed runs", failures))
    # A metric that is 0 at every size cannot be shown on logarithmic axes.
    if fits := [fit for fit in result.laws if any(value > 0 for value in fit.values)]:
        sections.append(Section("picture", "Growth with the number of ranks", _metric_charts(fits)))
    tables = page_blocks(
        report.library_lines(result.points),
        report.points_tables(spec, result.points),
        report.growth_table(result.laws, any(run.library for run in spec.runs), _format_value),
        [
            report.lines_part(result.lines, of)
            for of in dict.fromkeys(line.of for line in result.lines)
        ],
    )
    note = Text("Each value is the median of the repeats. ± is their largest deviation.", "quiet")
    sections.append(Section("numbers", "Tables", [note if spec.repeat > 1 else None, *tables]))
    title = f"A sweep of {pluralize(len(result.points), 'run')}"
    return Page(title, [*sections, environment_section(result)])


def _failures_table(result: SweepResult, spec: SweepSpec) -> Table:
    rows = [
        (point.spec.nranks, point.id, None if run.error is None else run.error.what)
        for point, run in zip(list_points(spec), result.points, strict=True)
        if not run.ok
    ]
    rows.sort(key=lambda row: row[0])
    return Table(("ranks", "run", "failure"), rows, 0, extra_text_columns=("run", "failure"))


def _metric_title(metric: str) -> str:
    """Return a metric in words, followed by the name that tables and JSON have for it."""
    role, _, quantity = metric.partition(".")
    words = _TITLES.get(metric)
    if role in _ROLES:
        words = f"{_QUANTITIES.get(quantity, quantity.capitalize())} of {_ROLES[role]}"
    return metric if words is None else f"{words} · {metric}"


def _unit(fit: Law) -> str:
    return "B" if fit.metric.endswith(".bytes") else fit.unit  # traffic is stored as a count


def _format_value(fit: Law, value: float) -> str:
    return format_metric(value, _unit(fit))


def _value_axis(fits: Sequence[Law]) -> tuple[str, Json]:
    """Return the title and the ticks of the y axis of one metric."""
    values = [value for fit in fits for value in fit.values]
    if fits[0].unit == "s":
        return "time", charts.log_axis(values, format_seconds)
    if _unit(fits[0]) == "B":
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
