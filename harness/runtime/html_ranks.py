"""Builds a page's section about ranks over time: all of them as a heat map, and a few of them span
by span, as a Gantt chart.
"""

import base64
from typing import Any

import numpy as np
import numpy.typing as npt

from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Missing, Section, Text
from emucoll.harness.results.analysis.heatmap import (
    NO_PHASE,
    Heatmap,
    Lane,
    build_heatmap,
    build_lane,
    rank_totals_s,
)
from emucoll.harness.results.analysis.notable_ranks import extreme_ranks
from emucoll.harness.results.saved_run import explain_no_recording
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.runtime.html_report import NO_LARGEST_RUN
from emucoll.harness.runtime.ranks.state import START_SKEW

_NO_PHASE_LABEL = "in no phase (not started, between phases, or done)"
_EXPLANATION = (
    "Above, each cell has the phase in which most of its ranks were at that time; below, "
    "the spans of single ranks, an inner one over the outer one."
)
_MIN_SHARE_COLOURED = 0.001
"""The least share of the time for which a phase gets a colour of its own."""


def ranks_section(
    result: RunResult | None, recording: Recording | None, command: str
) -> Section | Missing:
    """Return the section about ranks over time, or a note that nothing was recorded.

    `result` is None for a profile that has kept no run. `command` is how to repeat it.
    """
    heatmap = None if recording is None else build_heatmap(recording)
    if recording is None or heatmap is None:
        why = NO_LARGEST_RUN
        if result is not None:
            why = f"no span was kept (recording.npz): {explain_no_recording(result)}"
        return Missing("ranks", why, f"{command} keeps them, if it comes to its end")
    names, gantt_rows = recording.names, _notable_ranks(recording)
    colours = _phase_colours(names, heatmap, list(gantt_rows.values()))
    shown = {names[phase] for spans in gantt_rows.values() for phase in spans.phase}
    # A cell holds its phase's index + 1.
    shown |= {names[cell - 1] for cell in np.unique(heatmap.cells) if cell != NO_PHASE}
    others = [("other phases", charts.OTHER)] if shown - set(colours) else []
    blocks: list[Block] = [
        Text(_EXPLANATION, "quiet"),
        Legend([*colours.items(), *others, (_NO_PHASE_LABEL, charts.NOTHING)]),
        Chart("heat", _heatmap_figure(names, heatmap, colours), 520),
        Chart(
            "lanes", _gantt_figure(names, heatmap, gantt_rows, colours), 90 + 50 * len(gantt_rows)
        ),
    ]
    if omitted := sum(spans.left_out for spans in gantt_rows.values()):
        note = f"The shortest {omitted:,} spans of these ranks are not shown."
        blocks.append(Text(note, "quiet"))
    return Section("ranks", "All ranks over time", blocks)


def _notable_ranks(recording: Recording) -> dict[str, Lane]:
    """Return the spans of the ranks with extreme total times and of rank 0, by the label of their
    row. A rank that qualifies twice gets one row.
    """
    ranks, totals_s = rank_totals_s(recording, (START_SKEW,))
    labels: dict[int, str] = {}
    for name, rank in extreme_ranks(ranks, totals_s).items():
        labels.setdefault(rank, f"{name}: rank {rank:,}")
    if 0 in ranks:
        labels.setdefault(0, "rank 0")
    return {label: build_lane(recording, rank) for rank, label in labels.items()}


def _phase_colours(names: list[str], heatmap: Heatmap, lanes: list[Lane]) -> dict[str, str]:
    """Give a colour to each phase that takes a large share of all ranks' time, or of the time of
    one rank in `lanes`.
    """
    shares = heatmap.shares[1:]  # the first is that of NO_PHASE
    total_s = heatmap.time_edges_s[-1] - heatmap.time_edges_s[0]
    for spans in lanes:
        seconds_by_phase = np.bincount(spans.phase, weights=spans.own_s, minlength=len(shares))
        shares = np.maximum(shares, seconds_by_phase / total_s)
    largest_first = np.argsort(-shares, kind="stable")
    coloured = [names[phase] for phase in largest_first if shares[phase] > _MIN_SHARE_COLOURED]
    return charts.assign_colours(coloured)


def _heatmap_figure(names: list[str], heatmap: Heatmap, colours: dict[str, str]) -> Json:
    """Return the heat map of ranks by time. `names` are all phases, and some have `colours`."""
    # A cell's value is an index into `shades`: no phase, a coloured phase, or any other phase.
    shades = [charts.NOTHING, *colours.values(), charts.OTHER]
    labels = [_NO_PHASE_LABEL, *colours, "other phases"]
    shade_by_name = {name: index for index, name in enumerate(colours, 1)}
    phase_shades = [shade_by_name.get(name, len(shades) - 1) for name in names]
    shade_by_cell = np.array([0, *phase_shades], dtype=np.uint8)
    # Each shade is listed at both ends of its interval, so that plotly does not blend them.
    colour_scale = [
        [edge / len(shades), shade]
        for index, shade in enumerate(shades)
        for edge in (index, index + 1)
    ]
    times_s, ranks = heatmap.time_edges_s, heatmap.rank_edges
    trace = {
        "type": "heatmap",
        "z": _pack_array(shade_by_cell[heatmap.cells]),
        "x": _pack_array((times_s[:-1] + times_s[1:]) / 2),
        "y": _pack_array((ranks[:-1] + ranks[1:] - 1) / 2),
        "zmin": -0.5,
        "zmax": len(shades) - 0.5,
        "colorscale": colour_scale,
        "showscale": False,
        "hovertemplate": "%{text}<br>ranks about %{y:,.0f}, at %{x:.4g} s<extra></extra>",
    }
    layout = _shared_time_axis(heatmap, tickformat=",d")
    figure = charts.figure([trace], "seconds since the start", "rank", **layout)
    # The page's script makes each cell's hover text from `names`.
    return figure | {"names": [charts.escape_label(label) for label in labels]}


def _pack_array(values: npt.NDArray[Any]) -> Json:
    """Return an array in plotly.js's binary form, which takes only a few bytes per value."""
    dtype = {"float64": "f8", "uint8": "u1"}[values.dtype.name]
    packed = {"dtype": dtype, "bdata": base64.b64encode(values.tobytes()).decode("ascii")}
    if values.ndim > 1:
        packed["shape"] = ", ".join(map(str, values.shape))
    return packed


def _shared_time_axis(heatmap: Heatmap, **y_axis: Any) -> Json:
    """Return the layout that aligns both charts' time axes: the same range and the same margin."""
    time_range = [float(heatmap.time_edges_s[0]), float(heatmap.time_edges_s[-1])]
    x_axis = {"range": time_range, "automargin": False}
    return {"margin": {"l": 140}, "xaxis": x_axis, "yaxis": {"automargin": False, **y_axis}}


def _gantt_figure(
    names: list[str], heatmap: Heatmap, rows: dict[str, Lane], colours: dict[str, str]
) -> Json:
    """Return a row of bars for each rank in `rows`, with a trace for each depth and phase."""
    bars: dict[tuple[int, int], list[tuple[str, float, float]]] = {}
    for row, spans in rows.items():
        columns = (spans.depth, spans.phase, spans.begin, spans.end)
        for depth, phase, begin_s, end_s in zip(*columns, strict=True):
            bars.setdefault((depth, phase), []).append(
                (row, float(begin_s), float(end_s - begin_s))
            )
    traces = []
    for depth, phase in sorted(bars):  # inner spans come last, and are drawn over outer ones
        labels, begins_s, lengths_s = zip(*bars[depth, phase], strict=True)
        trace = charts.horizontal_bars(
            name=charts.escape_label(names[phase]),
            x=lengths_s,
            base=begins_s,
            y=labels,
            customdata=lengths_s,  # in a hovertemplate, plotly's x is where a bar ends
            width=0.72,
            marker=charts.flat_fill(colours.get(names[phase], charts.OTHER)),
            hovertemplate="%{y}: from %{base:.6g} s, %{customdata:.4g} s long"
            "<extra>%{fullData.name}</extra>",
        )
        traces.append(trace)
    layout = _shared_time_axis(heatmap, **charts.rows_in_order(list(rows)))
    x_title = "seconds since the start"
    return charts.figure(traces, x_title, barmode="overlay", showlegend=False, **layout)
