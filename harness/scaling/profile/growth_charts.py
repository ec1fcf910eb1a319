"""Charts of how a profile's figures grow: the total time by phase over the sizes, and every series
with its extrapolation to the target.
"""

import os
from collections import Counter
from collections.abc import Mapping, Sequence

from emucoll.harness.formatting import format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Table, Text
from emucoll.harness.report.phase_colours import Colours, phase_of
from emucoll.harness.results.analysis.growth_curve import extrapolation_curve
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.tables import format_exponent, largest_first

_OTHERS = "other phases"
_MARKERS_NOTE = (
    "In the next charts, filled points were measured on this machine, and open points were "
    "simulated. A dashed line extrapolates the fitted growth to the target size."
)
_SYMBOLS = ("circle", "diamond", "square", "triangle-up", "triangle-down", "star", "cross", "x")
"""These tell apart the series of one phase, which have the same colour."""
_MAX_SERIES, _MAX_VISIBLE_SERIES = 20, 12
"""The most series of a chart, and how many of them are visible until the reader clicks on more."""
_MIN_SHARE_COLOURED = 0.005
"""The least share of the time at the largest size for which a phase gets a colour of its own."""
_WIDE_RATIO = 1e4
"""The ratio of a chart's largest to its least value above which only powers of ten get ticks."""
_CHART_TEXTS_BY_UNIT = {
    "s": ("growth-seconds", "seconds", "Time per rank or server"),
    "B": ("growth-bytes", "bytes", "Bytes, for all ranks together or for a server"),
    "": (
        "growth-counts",
        "number",
        "Messages, connections and requests, for all ranks together or for a server",
    ),
}
"""For each unit, its chart's name, y axis title and caption."""


def growth_phases(result: ProfileResult) -> list[str]:
    """Return the phases that the charts of `growth_blocks` show, the most important first."""
    by_unit = _series_by_unit(result).values()
    series = [figure for figures in by_unit for figure in figures[:_MAX_VISIBLE_SERIES]]
    return [series_phase(figure) for figure in (*_stacked_phases(result), *series)]


def series_phase(figure: GrowthFigure) -> str:
    """Return the name that a figure's colour has: its line, its function, or else its phase."""
    if figure.location is not None:
        return _phase_and_line(figure)
    return figure.function or phase_of(figure.entity, figure.phase)


def growth_blocks(result: ProfileResult, target: int, colours: Colours) -> list[Block]:
    """Return the charts of how each figure grows, and the code and the remedy of each finding."""
    blocks = [_stacked_phases_chart(result, target, colours), Text(_MARKERS_NOTE, "quiet")]
    for unit, series in _series_by_unit(result).items():
        blocks.append(growth_chart(unit, series, target, colours))
    return [*blocks, _remedies_table(result.findings)]


def _series_by_unit(result: ProfileResult) -> dict[str, list[GrowthFigure]]:
    """Return the series of each log-log chart, the largest first."""
    phases = [figure for figure in result.figures if figure.function is None and any(figure.values)]
    return {
        unit: largest_first(series)[:_MAX_SERIES]
        for unit in _CHART_TEXTS_BY_UNIT
        if (series := [figure for figure in phases if figure.unit == unit])
    }


def _simulated_times(result: ProfileResult) -> list[GrowthFigure]:
    """Return the seconds of each phase on the critical path, or of each line of a program."""
    return [
        figure
        for figure in result.figures
        if figure.function is None and figure.unit == "s"
        if figure.kind == "simulated" or figure.location is not None
    ]


def _stacked_phases(result: ProfileResult) -> list[GrowthFigure]:
    """Return the simulated times that are a large share at the largest size, the longest first."""
    phases = _simulated_times(result)
    if result.spec is None or not phases:
        return []
    target = result.spec.target
    sizes = _sizes_with_target(phases, target)
    largest = sizes[-2] if result.total_at_target_s is None else sizes[-1]
    timed = [(_values_by_size(phase, target).get(largest, 0.0), phase) for phase in phases]
    min_s = _MIN_SHARE_COLOURED * sum(seconds for seconds, _ in timed)
    timed.sort(key=lambda pair: -pair[0])
    return [phase for seconds, phase in timed[: len(charts.PALETTE)] if seconds >= min_s]


def _stacked_phases_chart(result: ProfileResult, target: int, page_colours: Colours) -> Block:
    """Return a bar for each size, stacked from the simulated seconds of the phases on the critical
    path. Small phases are merged.
    """
    phases = _simulated_times(result)
    if not phases:
        return Text("Nothing was simulated, so there is no chart of the total time.", "quiet")
    sizes = _sizes_with_target(phases, target)
    is_target_unknown = result.total_at_target_s is None
    if is_target_unknown:  # a bar without the largest cost would contradict the verdict
        sizes.remove(target)
    seconds: dict[str, dict[int, float]] = {}
    for phase in phases:  # a line may take time in several ways
        by_size = seconds.setdefault(_series_name(phase), {})
        for n, value in _values_by_size(phase, target).items():
            by_size[n] = by_size.get(n, 0.0) + value
    colours = {
        _series_name(phase): page_colours[series_phase(phase)] for phase in _stacked_phases(result)
    }
    if rest := [name for name in seconds if name not in colours]:
        seconds[_OTHERS] = {n: sum(seconds[name].get(n, 0.0) for name in rest) for n in sizes}
        colours[_OTHERS] = charts.OTHER
    labels = [f"{n:,}" for n in sizes]
    if not is_target_unknown and not any(phase.simulated_at_target for phase in phases):
        labels[-1] += ", extrapolated"
    bars = [
        {
            "type": "bar",
            "name": name,
            "x": labels,
            "y": [seconds[name].get(n) for n in sizes],
            # The hover text cannot use y, which the button "shares" turns into a percentage.
            "customdata": [format_seconds(seconds[name].get(n)) for n in sizes],
            "marker": {"color": colour},
            "hovertemplate": "%{x} ranks: %{customdata}<extra>%{fullData.name}</extra>",
        }
        for name, colour in colours.items()
    ]
    buttons = {
        "seconds": {"barnorm": "", "yaxis.title.text": "seconds"},
        "shares": {"barnorm": "percent", "yaxis.title.text": "% of the total"},
    }
    figure = charts.figure(
        bars,
        "ranks",
        "seconds",
        barmode="stack",
        xaxis={"type": "category"},
        legend={"traceorder": "reversed"},
        updatemenus=[_button_row(buttons)],
        margin={"t": 50},
    )
    caption = "The initialization time, by what is on the critical path"
    return Chart("stacked", figure, height_px=430, caption=caption)


def _sizes_with_target(figures: Sequence[GrowthFigure], target: int) -> list[int]:
    return sorted({n for figure in figures for n in figure.sizes} | {target})


def _values_by_size(figure: GrowthFigure, target: int) -> dict[int, float]:
    """Return a figure's values by number of ranks, including the one at the target."""
    by_size = dict(zip(figure.sizes, figure.values, strict=True))
    if figure.at_target is not None:
        by_size.setdefault(target, figure.at_target)
    return by_size


def _button_row(changes_by_label: Mapping[str, Json]) -> Json:
    """Return a plotly menu: a row of buttons, each of which makes its changes to the layout."""
    buttons = [
        {"label": label, "method": "relayout", "args": [changes]}
        for label, changes in changes_by_label.items()
    ]
    position = {"direction": "right", "x": 0, "xanchor": "left", "y": 1.02, "yanchor": "bottom"}
    colours = {"bgcolor": charts.PANEL, "bordercolor": charts.GRID}
    style = {"showactive": False, **colours, "font": {"color": charts.TEXT, "size": 11}}
    return {"type": "buttons", **position, **style, "buttons": buttons}


def growth_chart(unit: str, series: Sequence[GrowthFigure], target: int, colours: Colours) -> Chart:
    """Return a log-log chart of figures that have the same unit, over the number of ranks."""
    name, y_title, caption = _CHART_TEXTS_BY_UNIT[unit]
    traces, uses = [], Counter[str]()
    for index, figure in enumerate(series):
        colour = colours.get(series_phase(figure), charts.OTHER)
        traces += _traces(figure, index, target, colour, _SYMBOLS[uses[colour] % len(_SYMBOLS)])
        uses[colour] += 1
    values = [value for figure in series for value in (*figure.values, figure.at_target or 0)]
    spans_many_decades = max(values) > _WIDE_RATIO * min(value for value in values if value > 0)
    # On a log axis, plotly's dtick 1 labels powers of ten, and "D2" also their 2- and 5-fold.
    dtick = 1 if unit == "s" or spans_many_decades else "D2"
    # Seconds are labelled as powers of ten, and the rest with SI prefixes ("~s").
    tick_format = {"exponentformat": "power"} if unit == "s" else {"tickformat": "~s"}
    # Two buttons switch the axes. Each sets these keys of the layout to its values.
    keys = ("xaxis.type", "xaxis.tickmode", "yaxis.type", "yaxis.tickmode", "yaxis.dtick")
    buttons: Json = {
        "log–log": dict(zip(keys, ("log", "array", "log", "linear", dtick), strict=True)),
        "linear": dict(zip(keys, ("linear", "auto", "linear", "auto", None), strict=True)),
    }
    sizes = _sizes_with_target(series, target)
    chart = charts.figure(
        traces,
        "ranks",
        y_title,
        xaxis={"type": "log", "tickmode": "array", "tickvals": sizes, "tickformat": ",d"},
        yaxis={"type": "log", "dtick": dtick, **tick_format},
        updatemenus=[_button_row(buttons)],
        margin={"t": 50},
        shapes=[charts.vertical_line(target)],
        legend={"tracegroupgap": 0},  # each series is a group; with gaps the legend would scroll
    )
    # The chart grows with its legend, which has a line for each series.
    return Chart(name, chart, height_px=max(380, 130 + 19 * len(series)), caption=caption)


def _traces(figure: GrowthFigure, index: int, target: int, colour: str, symbol: str) -> list[Json]:
    """Return the traces of a chart's series number `index`: its points, and if possible a dashed
    line along its fitted growth, from the largest size below the target to the target.
    """
    hover_value = charts.hover_template("bytes" if figure.unit == "B" else figure.unit)
    # The points and the line have one legend entry, and are shown or hidden together.
    shared = {
        "hovertemplate": f"%{{x:,.0f}} ranks: {hover_value}<extra>%{{fullData.name}}</extra>",
        "legendgroup": str(index),
        "visible": True if index < _MAX_VISIBLE_SERIES else "legendonly",
    }
    points = list(zip(figure.sizes, figure.values, strict=True))
    if figure.kind == "simulated":
        symbol += "-open"
    markers = charts.scatter(
        "lines+markers" if figure.simulated_at_target else "markers",
        name=f"{_series_name(figure)}, {figure.resource} ({figure.kind})",
        x=[n for n, value in points if value > 0],  # a log axis cannot show 0
        y=[value for _, value in points if value > 0],
        marker={"color": colour, "symbol": symbol, "size": 8},
        line={"color": colour, "width": 1},
    )
    below_target = [(n, value) for n, value in points if n < target]
    line = None
    if below_target and figure.at_target is not None:
        line = extrapolation_curve(figure.law, below_target[-1], (target, figure.at_target))
    if line is None:
        return [markers | shared]
    x, y = line
    exponent = "" if figure.exponent is None else f", exponent {format_exponent(figure)}"
    name = f"{_series_name(figure)}: {charts.escape_label(figure.law)}{exponent}"
    style = {"color": colour, "dash": "dash", "width": 1.5}
    dashed = charts.scatter("lines", name=name, showlegend=False, x=x, y=y, line=style)
    return [markers | shared, dashed | shared]


def _series_name(figure: GrowthFigure) -> str:
    if figure.function is None and _phase_and_line(figure) == "all":  # in all phases together
        return charts.escape_label(figure.entity)
    return charts.escape_label(figure.function or f"{figure.entity} {_phase_and_line(figure)}")


def _phase_and_line(figure: GrowthFigure) -> str:
    """Return a figure's phase, and the line of a program's count without its folders."""
    if figure.location is None:
        return figure.phase
    return f"{figure.phase} at {os.path.basename(figure.location)}"


def _remedies_table(findings: Sequence[Finding]) -> Table:
    """Return each finding's code and remedy, which would make a table too wide for a pipe."""
    rows = [
        (finding.entity, finding.phase, finding.resource, finding.location, finding.known_fix)
        for finding in findings
        if finding.location or finding.known_fix
    ]
    head = ("who", "phase", "resource", "code", "remedy")
    return Table(head, rows, len(head), caption="Where to look, and what helps")
