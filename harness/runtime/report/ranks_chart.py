"""Builds a page's section about ranks over time: all of them as a heat map, and a few of them span
by span, as a Gantt chart.
"""

import base64
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Missing, Section, Text
from emucoll.harness.report.phase_colours import Colours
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
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.report.phase_chart import NO_LARGEST_RUN

_NO_PHASE_LABEL = "not started, between phases, or done"
_EXPLANATION = "Each row is a group of ranks. The colour shows the phase that most of them were in."
_GANTT_CAPTION = "Single ranks, with each phase drawn over the phase that contains it"
_MAX_AWAITED = 2
_MIN_SHARE_IN_LEGEND = 0.001
"""The least share of a rank's time from which its phase is wide enough to be seen."""


def ranks_section(
    result: RunResult | None,
    recording: Recording | None,
    colours: Colours,
    command: str,
    awaited_ranks: Sequence[int] = (),
) -> Section | Missing:
    """Return an HTML report's section about ranks over time: a heat map of all ranks' phases, and a
    Gantt chart of a few notable ranks. If nothing was recorded, return a note that says why.

    `result` is None if `emucoll profile` has saved no run. `command` is the command line to suggest
    for getting a recording. `awaited_ranks` are those on the critical path, the longest first.
    """
    heatmap = None if recording is None else build_heatmap(recording)
    if recording is None or heatmap is None:
        why = NO_LARGEST_RUN
        if result is not None:
            why = f"The run has no recording.npz, because {explain_no_recording(result)}."
        return Missing("ranks", why, f"`{command}` records the ranks if it runs to its end.")
    names, gantt_rows = recording.names, _notable_ranks(recording, awaited_ranks)
    visible = _visible_phases(names, heatmap, list(gantt_rows.values()))
    coloured = {name: colours[name] for name in visible if name in colours}
    others = [("other phases", charts.OTHER)] if len(coloured) < len(visible) else []
    gantt_figure = _gantt_figure(names, heatmap, gantt_rows, colours)
    blocks: list[Block] = [
        Text(_EXPLANATION, look="quiet"),
        Legend([*coloured.items(), *others, (_NO_PHASE_LABEL, charts.NOTHING)]),
        Chart("heat", _heatmap_figure(names, heatmap, coloured), height_px=520),
        Chart("lanes", gantt_figure, 90 + 50 * len(gantt_rows), _GANTT_CAPTION),
    ]
    if omitted := sum(spans.left_out for spans in gantt_rows.values()):
        note = f"The shortest {omitted:,} spans of these ranks are not shown."
        blocks.append(Text(note, look="quiet"))
    return Section("ranks", "All ranks over time", blocks)


def _notable_ranks(recording: Recording, awaited_ranks: Sequence[int]) -> dict[str, Lane]:
    """Return the spans of some ranks, by the label of their row in the Gantt chart. A rank's own
    total does not tell who was slow, since one that starts early waits longest.
    """
    ranks, totals_s = rank_totals_s(recording, excluded_phases=(START_SKEW,))
    named = [("held up the run:<br>", rank) for rank in awaited_ranks[:_MAX_AWAITED]]
    named += [
        ("last to finish:<br>", int(recording.rank[recording.end.argmax()])),
        ("median: ", extreme_ranks(ranks, totals_s).get("median", 0)),
        ("", 0),
    ]
    labels: dict[int, str] = {}
    for name, rank in named:
        if rank in ranks:
            labels.setdefault(rank, f"{name}rank {rank:,}")
    return {label: build_lane(recording, rank) for rank, label in labels.items()}


def _visible_phases(names: list[str], heatmap: Heatmap, lanes: list[Lane]) -> list[str]:
    """Return the phases that can be seen in the heat map or in `lanes`, which are the rows of the
    Gantt chart, the largest first. `names` are the names of all phases.
    """
    shares = heatmap.shares[1:]  # the first is that of NO_PHASE
    total_s = heatmap.time_edges_s[-1] - heatmap.time_edges_s[0]
    for spans in lanes:
        seconds_by_phase = np.bincount(spans.phase, weights=spans.own_s, minlength=len(shares))
        shares = np.maximum(shares, seconds_by_phase / total_s)
    # A cell holds its phase's index + 1.
    in_cells = {cell - 1 for cell in np.unique(heatmap.cells) if cell != NO_PHASE}
    return [
        names[phase]
        for phase in np.argsort(-shares, kind="stable")
        if shares[phase] > _MIN_SHARE_IN_LEGEND or phase in in_cells
    ]


def _heatmap_figure(names: list[str], heatmap: Heatmap, colours: Colours) -> Json:
    """Return the heat map of ranks by time. `names` are all phases, and some have `colours`."""
    # The plotted values are indices into `shades`: no phase, a coloured phase, or any other phase.
    shades = [charts.NOTHING, *colours.values(), charts.OTHER]
    labels = [_NO_PHASE_LABEL, *colours, "other phases"]
    shade_by_name = {name: index for index, name in enumerate(colours, start=1)}
    no_phase_shade, other_shade = 0, len(shades) - 1
    phase_shades = [shade_by_name.get(name, other_shade) for name in names]
    # The cells of `heatmap` hold 0 for no phase, and otherwise the phase's index + 1.
    shade_by_cell = np.array([no_phase_shade, *phase_shades], dtype=np.uint8)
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
        # The coordinates are the middle of each column's period, and of each row's ranks.
        "x": _pack_array((times_s[:-1] + times_s[1:]) / 2),
        "y": _pack_array((ranks[:-1] + ranks[1:] - 1) / 2),
        "zmin": -0.5,  # this puts each index in the middle of its shade's interval
        "zmax": len(shades) - 0.5,
        "colorscale": colour_scale,
        "showscale": False,
        "hovertemplate": "%{text}<br>around rank %{y:,.0f}, at %{x:.4g} s<extra></extra>",
    }
    layout = _shared_time_axis(heatmap, tickformat=",d")
    figure = charts.figure([trace], "seconds since the start", "rank", **layout)
    # The page's script looks up each cell's hover text under the figure's key "names".
    return figure | {"names": [charts.escape_label(label) for label in labels]}


def _pack_array(values: npt.NDArray[Any]) -> Json:
    """Return an array in plotly.js's binary form, which takes only a few bytes per value."""
    dtype = {"float64": "f8", "uint8": "u1"}[values.dtype.name]
    packed = {"dtype": dtype, "bdata": base64.b64encode(values.tobytes()).decode("ascii")}
    if values.ndim > 1:
        packed["shape"] = ", ".join(map(str, values.shape))
    return packed


def _shared_time_axis(heatmap: Heatmap, **y_axis: Any) -> Json:
    """Return the plotly layout that aligns the time axes of the heat map and the Gantt chart below
    it: the same range and the same left margin. `y_axis` has further attributes of the y axis.
    """
    time_range = [float(heatmap.time_edges_s[0]), float(heatmap.time_edges_s[-1])]
    x_axis = {"range": time_range, "automargin": False}
    return {"margin": {"l": 140}, "xaxis": x_axis, "yaxis": {"automargin": False, **y_axis}}


def _gantt_figure(
    names: list[str], heatmap: Heatmap, rows: dict[str, Lane], colours: Colours
) -> Json:
    """Return a Gantt chart with a row of bars for each rank in `rows`, which has the ranks' spans
    by their label. `names` are the names of all phases, and `heatmap` gives the time axis.
    """
    # Each nesting depth and phase gets a plotly trace. A bar has its row, its start and its length.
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
