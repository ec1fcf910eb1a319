"""Charts of how a profile's costs grow: their shares of the total time at each size, and the few
that matter on log-log axes, with their range at the target. The tables have all other figures.
"""

import math
import os
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from emucoll.harness.formatting import format_duration
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Table, Text
from emucoll.harness.report.phase_colours import Colours, phase_of
from emucoll.harness.results.analysis.curves import NONE_FITS
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.profile.phases import ALL_PHASES, SERVER_PHASE
from emucoll.harness.scaling.profile.schema import UNITS, Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.tables import largest_first
from emucoll.harness.scaling.profile.wording import format_amount

_TIME_COLOURS, _OTHER_COLOURS = charts.PALETTE[:6], charts.PALETTE[6:10]
"""A chart has as many series as colours. A reader could not tell more of them apart."""
_FIRST_FINDINGS = 4
"""The number of findings that get their colours before any other cost."""
_MIN_SHARE = 0.02
"""The share of the time that a cost must have at some size to be drawn, unless it is a finding."""
_REST = "everything else"
_RESOURCE_NAMES = {
    "cpu": "CPU time",
    "wait": "waiting",
    "storage": "storage",
    "gpu-memory": "GPU memory",
}
_EXPLANATION = (
    "Filled points were measured on this machine, and open points were simulated. A dashed line "
    "leads to the value that is projected for the target, and its shade shows that value's range."
)


def figure_label(figure: GrowthFigure) -> str:
    """Return a short name, such as `bootstrap.delay (waiting)` or `root: serve (CPU time)`."""
    place = "" if figure.phase == ALL_PHASES else figure.phase
    if figure.function is not None:
        place = f"{place} in {figure.function}" if place else figure.function
    elif figure.location is not None:
        line = os.path.basename(figure.location)
        place = f"{place} at {line}" if place else line
    if figure.entity != "rank" or not place:
        place = f"{figure.entity}: {place}" if place else figure.entity
    return f"{place} ({_RESOURCE_NAMES.get(figure.resource, figure.resource)})"


def has_socket_runs(result: ProfileResult) -> bool:
    """Return whether the profile has measured workers or servers in runs over sockets."""
    measured = {figure.phase for figure in result.figures if figure.kind == "measured"}
    return ALL_PHASES in measured or SERVER_PHASE in measured


def growth_colours(result: ProfileResult) -> Colours:
    """Return the colours that the charts of time use, by phase, for the page's other charts."""
    times, colours = _main_times(result), {}
    for label, colour in _colours_by_label(times, _TIME_COLOURS).items():
        figure = next(figure for figure in times if figure_label(figure) == label)
        phase = phase_of(figure.entity, figure.phase)
        # A phase has the colour of its worst cost. Its other costs only reserve theirs.
        colours[label if phase in colours else phase] = colour
    return colours


def growth_blocks(result: ProfileResult, target: int) -> list[Block]:
    """Return the charts of time, those of the other findings, and each finding's remedy."""
    blocks: list[Block] = []
    if times := _main_times(result):
        colours = _colours_by_label(times, _TIME_COLOURS)
        legend, shares = _legend_entries(times, colours), None
        if parts := _parts_of_total(result):
            shares = _shares_chart(parts, colours, target, result.whole_at_target_s)
            if any(shares.figure["data"][-1]["x"]):
                legend.append((_REST, charts.OTHER))
        caption = "The time of the costs that matter most"
        growth = _growth_chart("growth-seconds", caption, times, colours, target)
        blocks += [Legend(legend), shares, growth, Text(_EXPLANATION, "quiet")]
    for unit, name, caption in (
        ("B", "growth-bytes", "The memory and the data that matter most"),
        ("", "growth-counts", "The counts that matter most"),
    ):
        if figures := _figures_of_findings(result, unit):
            colours = _colours_by_label(figures, _OTHER_COLOURS)
            blocks.append(_growth_chart(name, caption, figures, colours, target))
            blocks.append(Legend(_legend_entries(figures, colours)))
    return [*blocks, _remedies_table(result)]


def _figures_in(result: ProfileResult, unit: str) -> list[GrowthFigure]:
    """Return the figures with this unit that a logarithmic axis can show."""
    figures = [figure for figure in result.figures if figure.unit == unit]
    return [figure for figure in figures if max(figure.values, default=0.0) > 0]


def _parts_of_total(result: ProfileResult) -> list[GrowthFigure]:
    """Return the times that add up to the total. A result without a total has none, since its times
    may overlap.
    """
    if result.total_at_target_s is None and not result.prediction and not result.simulated_sizes:
        return []
    times = _figures_in(result, "s")
    if has_socket_runs(result):  # those runs have measured the same work once more
        return [figure for figure in times if figure.kind == "simulated" or figure.location]
    # Functions divide the same time as phases do, and more finely.
    return [figure for figure in times if figure.function is not None] or times


def _figures_of_findings(result: ProfileResult, unit: str) -> list[GrowthFigure]:
    """Return the figures with this unit that the findings are about, the worst first."""
    figures = _figures_in(result, unit)
    return [
        figure for finding in result.findings for figure in figures if _is_about(finding, figure)
    ]


def _is_about(finding: Finding, figure: GrowthFigure) -> bool:
    if figure.location is None:
        fields = ("entity", "phase", "function", "resource", "kind")
        return all(getattr(finding, field) == getattr(figure, field) for field in fields)
    if (figure.location, figure.phase) != (finding.location, finding.phase):
        return False
    # A finding about a line's count or memory also stands for the time that this takes.
    is_its_time = figure.unit == "s" and UNITS.get(finding.resource) != "s"
    return figure.resource == finding.resource or (is_its_time and bool(finding.share_at_target))


def _main_times(result: ProfileResult) -> list[GrowthFigure]:
    """Return the times of the findings, and then the others that are large at some size."""
    times = _parts_of_total(result) or _figures_in(result, "s")
    found = _figures_of_findings(result, "s")
    if all(figure.function is not None for figure in times):  # phases would count them twice
        found = [figure for figure in found if figure.function is not None]
    totals_s = _sum_by_size(times)
    at_target_s = sum(figure.at_target or 0.0 for figure in times)

    def is_large(figure: GrowthFigure) -> bool:
        if (figure.at_target or 0.0) > _MIN_SHARE * at_target_s:
            return True
        return any(seconds > _MIN_SHARE * totals_s[n] for n, seconds in _by_size(figure).items())

    # Many small findings must not take all colours from the largest costs.
    ranked = [*found[:_FIRST_FINDINGS], *filter(is_large, largest_first(times)), *found]
    return [figure for index, figure in enumerate(ranked) if figure not in ranked[:index]]


def _colours_by_label(figures: Sequence[GrowthFigure], palette: Sequence[str]) -> dict[str, str]:
    """Give the first labels a colour each. A line can have several figures with the same label."""
    return dict(zip(dict.fromkeys(map(figure_label, figures)), palette, strict=False))


def _by_size(figure: GrowthFigure) -> dict[int, float]:
    return dict(zip(figure.sizes, figure.values, strict=True))


def _sum_by_size(figures: Sequence[GrowthFigure]) -> dict[int, float]:
    sums = defaultdict[int, float](float)
    for figure in figures:
        for n, value in _by_size(figure).items():
            sums[n] += value
    return sums


def _legend_entries(figures: Sequence[GrowthFigure], colours: Colours) -> list[tuple[str, str]]:
    """Return each label with its growth, such as `ncclBuildRings (CPU time): n²`."""
    laws: dict[str, str] = {}
    for figure in figures:
        law = " or ".join(figure.laws) or figure.law
        if law == NONE_FITS and figure.exponent is not None:
            law = f"roughly n^{figure.exponent:z.1f}"
        laws.setdefault(figure_label(figure), law)
    return [(f"{label}: {laws[label]}", colour) for label, colour in colours.items()]


def _shares_chart(
    parts: Sequence[GrowthFigure], colours: Colours, target: int, whole_s: float | None
) -> Chart:
    """Return a bar for each size, which is divided among the parts and ends with their total."""
    groups = defaultdict[str, list[GrowthFigure]](list)
    for part in parts:
        groups[figure_label(part) if figure_label(part) in colours else _REST].append(part)
    seconds = {label: _sum_by_size(groups[label]) for label in (*colours, _REST)}
    totals_s = _sum_by_size(parts)
    # Some lines are also timed in larger jobs, which says nothing about the total of those.
    simulated = [part.sizes for part in parts if part.kind == "simulated"]
    partial_sizes = {n for n in totals_s for sizes in simulated if n > sizes[0] and n not in sizes}
    row_names = {n: f"{n:,}" for n in sorted(totals_s.keys() - partial_sizes) if totals_s[n] > 0}
    # Without a total, a bar for the target would lack the largest cost and contradict the verdict.
    if whole_s:
        for label in colours:
            seconds[label][target] = sum(part.at_target or 0.0 for part in groups[label])
        named_s = sum(seconds[label][target] for label in colours)
        totals_s[target] = max(whole_s, named_s)
        seconds[_REST][target] = totals_s[target] - named_s
        row_names.setdefault(target, f"{target:,}<br>(projected)")
    bars = [
        charts.horizontal_bars(
            name=charts.escape_label(label),
            x=[by_size[n] / totals_s[n] for n in row_names],
            y=list(row_names.values()),
            customdata=[format_duration(by_size[n]) for n in row_names],
            marker=charts.flat_fill(colours.get(label, charts.OTHER)),
            hovertemplate="%{fullData.name}<br>%{customdata}, %{x:.1%}<extra></extra>",
        )
        for label, by_size in seconds.items()
    ]
    after_bar = {"x": 1, "xanchor": "left", "xshift": 4, "showarrow": False}
    totals = [
        {"y": row, "text": format_duration(totals_s[n]), **after_bar}
        for row, n in enumerate(row_names)
    ]
    figure = charts.figure(
        bars,
        "share of the total time",
        "ranks",
        barmode="stack",
        xaxis={"range": [0, 1], "tickformat": ".0%"},
        yaxis=charts.ROWS_FROM_TOP,
        annotations=totals,
        showlegend=False,
        margin={"t": 10, "r": 70},
    )
    caption = "The total time at each size, and each cost's share of it"
    height_px = max(380, charts.bar_chart_height_px(len(row_names)))
    return Chart("stacked", figure | charts.NO_TOOLBAR, height_px, caption, is_half=True)


def _growth_chart(
    name: str, caption: str, figures: Sequence[GrowthFigure], colours: Colours, target: int
) -> Chart:
    """Return a log-log chart of those figures that have a colour. They must have the same unit."""
    traces, sizes, unit = [], {target}, figures[0].unit
    for figure in figures:
        if colour := colours.get(figure_label(figure)):
            traces += _traces(figure, colour, target)
            sizes.update(figure.sizes)
    values = [value for trace in traces for value in trace["y"]]
    # The axes reach a little further, so that no point and no label is cut off at their ends.
    x_range = [math.log10(min(sizes) / 1.5), math.log10(max(sizes) * 1.5)]
    y_ends = [min(values), max(values) * 1.3]
    format_value = partial(format_amount, unit=unit)
    chart = charts.figure(
        traces,
        "ranks",
        xaxis=charts.sizes_axis(sizes) | {"range": x_range},
        yaxis=charts.log_axis(y_ends, format_value, base=2 if unit == "B" else 10),
        shapes=[charts.vertical_line(target)],
        showlegend=False,
        margin={"t": 10},
    )
    return Chart(name, chart | charts.NO_TOOLBAR, 380, caption, is_half=unit == "s")


def _traces(figure: GrowthFigure, colour: str, target: int) -> list[Json]:
    """Return a figure's points. If the target is projected, add a line to it and its range."""
    label = charts.escape_label(figure_label(figure))
    format_value = partial(format_amount, unit=figure.unit)
    trace = partial(charts.scatter, name=label, hoverinfo="text")
    points = {n: value for n, value in _by_size(figure).items() if value > 0}  # a log axis has no 0
    traces = [
        trace(
            "lines+markers",
            x=list(points),
            y=list(points.values()),
            text=[f"{label}<br>{n:,} ranks: {format_value(value)}" for n, value in points.items()],
            marker={
                "color": colour,
                "symbol": "circle-open" if figure.kind == "simulated" else "circle",
                "size": 7,
            },
            line={"color": colour, "width": 2},
        )
    ]
    last_n = max((n for n in points if n < target), default=None)
    if last_n is None or target in figure.sizes or not figure.at_target:
        return traces
    projected = f"{label}<br>{target:,} ranks: {format_value(figure.at_target)} (projected)"
    if figure.at_target_low is not None and figure.at_target_high is not None:
        low, high = figure.at_target_low, figure.at_target_high
        projected += f"<br>between {format_value(low)} and {format_value(high)}"
        # A range that begins at 0 is drawn down to the figure's least value.
        corners = [points[last_n], low if low > 0 else min(points.values()), high]
        shade = {"fill": "toself", "fillcolor": colour, "opacity": 0.2, "hoverinfo": "skip"}
        traces.append(trace("none", x=[last_n, target, target], y=corners, **shade))
    dashed = trace(
        "lines",
        x=[last_n, target],
        y=[points[last_n], figure.at_target],
        text=[traces[0]["text"][list(points).index(last_n)], projected],
        line={"color": colour, "dash": "dash", "width": 2},
    )
    return [*traces, dashed]


def _remedies_table(result: ProfileResult) -> Table:
    """Return each finding's code and remedy, which would make a table too wide for a pipe.
    Phases that differ in nothing else share a row.
    """
    has_advice = result.advice is not None  # the verdict then has the remedies that were simulated
    phases = defaultdict[tuple[str | None, ...], list[str]](list)
    for finding in result.findings:
        if finding.known_fix or (finding.location and finding.phase and not finding.function):
            code = finding.real_code or (finding.location and short_path(finding.location))
            text = finding.cause if has_advice else finding.known_fix
            phases[finding.entity, finding.resource, code, text].append(finding.phase)
    rows = [(entity, "\n".join(names), *rest) for (entity, *rest), names in phases.items()]
    head = ("who", "phase", "resource", "code", "cause" if has_advice else "remedy")
    return Table(head, rows, len(head), caption="Where to look")
