"""The report's section about ranks over time: all of them as a heat map, and a few span by span."""

import numpy as np

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.report.model import (
    NOTHING,
    OTHER,
    Block,
    Chart,
    Json,
    Legend,
    Section,
    Text,
    assign_colours,
    escape_label,
    layout,
    pack_array,
)
from emucoll.harness.results.analysis.heatmap import (
    NO_PHASE,
    Heatmap,
    Lane,
    build_heatmap,
    lane,
    rank_totals_s,
)
from emucoll.harness.results.analysis.notable_ranks import extremes
from emucoll.harness.results.recording import Recording
from emucoll.harness.results.saved_run import explain_no_recording
from emucoll.harness.runtime.ranks.state import START_SKEW

_NO_PHASE = "in no phase (not started, between phases, or done)"
"""The legend's text for a rank that is in no phase."""
_MIN_SHARE_COLOURED = 0.001
"""The least share of the time for which a phase gets a colour of its own."""
_LEFT_MARGIN_PX = 140
"""The width left of both charts in pixels: it is equal, so that their time axes are aligned."""


def section(material: Material) -> Section | Missing:
    """Return the section about ranks over time, or why it is missing: nothing was recorded."""
    recording = material.recording
    seen = None if recording is None else build_heatmap(recording)
    if recording is None or seen is None:
        return _missing(material)
    lanes = {name: lane(recording, rank) for name, rank in _notable_ranks(recording).items()}
    colours = _phase_colours(recording, seen, lanes)
    left_out = sum(each.left_out for each in lanes.values())
    shown = {recording.names[at] for each in lanes.values() for at in each.phase}
    shown |= {recording.names[value - 1] for value in np.unique(seen.cells) if value != NO_PHASE}
    blocks: list[Block] = [
        Text(
            "Above, each cell has the phase in which most of its ranks were at that time; below, "
            "the spans of single ranks, an inner one over the outer one.",
            "quiet",
        ),
        _legend(colours, has_others=bool(shown - set(colours))),
        Chart("heat", _heat_map(recording, seen, colours), 520),
        Chart("lanes", _gantt(recording, seen, lanes, colours), 90 + 50 * len(lanes)),
    ]
    if left_out:
        blocks.append(
            Text(f"The shortest {left_out:,} spans of these ranks are not shown.", "quiet")
        )
    return Section("ranks", "All ranks over time", blocks)


def _notable_ranks(recording: Recording) -> dict[str, int]:
    """Return the ranks shown span by span, by name: the extremes, and rank 0. Each rank is there
    once.
    """
    ranks, totals = rank_totals_s(recording, (START_SKEW,))
    found: dict[str, int] = {}
    for name, rank in (extremes(ranks, totals) | ({"first": 0} if 0 in ranks else {})).items():
        if rank not in found.values():
            found[name] = rank
    return found


def _phase_colours(recording: Recording, seen: Heatmap, lanes: dict[str, Lane]) -> dict[str, str]:
    """Give a colour to each phase that takes a large share of all ranks' time, or of one shown
    rank's.
    """
    shares = seen.shares[1:].copy()
    whole_s = seen.time_edges_s[-1] - seen.time_edges_s[0]
    for each in lanes.values():
        own_s = np.bincount(each.phase, weights=each.own_s, minlength=len(shares))
        shares = np.maximum(shares, own_s / whole_s)
    largest = [at for at in np.argsort(-shares, kind="stable") if shares[at] > _MIN_SHARE_COLOURED]
    return assign_colours([recording.names[at] for at in largest])


def _missing(material: Material) -> Missing:
    """Return the reason why there is no recording, and what to do about it."""
    why = "there is no run of the profile's largest size"
    if material.run is not None:
        why = f"no span was kept (recording.npz): {explain_no_recording(material.run)}"
    return Missing(
        what="ranks",
        why=why,
        next=f"{material.command} keeps them, if it comes to its end",
    )


def _legend(colours: dict[str, str], has_others: bool) -> Legend:
    """Return the legend that both charts share."""
    others = [("other phases", OTHER)] if has_others else []
    return Legend([*colours.items(), *others, (_NO_PHASE, NOTHING)])


def _heat_map(recording: Recording, seen: Heatmap, colours: dict[str, str]) -> Json:
    """Return the heat map. Its cells are numbers: 0 for no phase, then the coloured phases, then
    all others.
    """
    known = list(colours)
    code = np.full(len(recording.names) + 1, len(known) + 1, dtype=np.uint8)
    code[NO_PHASE] = 0
    for number, name in enumerate(recording.names):
        if name in colours:
            code[number + 1] = known.index(name) + 1
    shades = [NOTHING, *colours.values(), OTHER]
    steps = [
        [edge / len(shades), shade]
        for number, shade in enumerate(shades)
        for edge in (number, number + 1)
    ]
    middles_s = (seen.time_edges_s[:-1] + seen.time_edges_s[1:]) / 2
    trace = {
        "type": "heatmap",
        "z": pack_array(code[seen.cells]),
        "x": pack_array(middles_s),
        "y": pack_array(((seen.rank_edges[:-1] + seen.rank_edges[1:] - 1) / 2).astype(np.float64)),
        "zmin": -0.5,
        "zmax": len(shades) - 0.5,
        "colorscale": steps,
        "showscale": False,
        "hovertemplate": "%{text}<br>ranks about %{y:,.0f}, at %{x:.4g} s<extra></extra>",
    }
    return {
        "data": [trace],
        "layout": layout(
            "seconds since the start",
            "rank",
            margin={"l": _LEFT_MARGIN_PX},
            xaxis={"range": _time_range(seen), "automargin": False},
            yaxis={"automargin": False, "tickformat": ",d"},
        ),
        "names": [escape_label(each) for each in (_NO_PHASE, *known, "other phases")],
    }


def _time_range(seen: Heatmap) -> list[float]:
    """Return the time that the charts show, in seconds."""
    return [float(seen.time_edges_s[0]), float(seen.time_edges_s[-1])]


def _gantt(
    recording: Recording, seen: Heatmap, lanes: dict[str, Lane], colours: dict[str, str]
) -> Json:
    """Return bars of the shown ranks' spans. Inner spans are drawn over outer ones, with a trace
    for each depth and phase.
    """
    rows = {
        name: "rank 0" if name == "first" else f"{name}: rank {each.rank:,}"
        for name, each in lanes.items()
    }
    layers = {
        (int(depth), int(at))
        for each in lanes.values()
        for depth, at in zip(each.depth, each.phase, strict=True)
    }
    traces = [
        _span_bars(lanes, rows, depth, at, recording.names[at], colours)
        for depth, at in sorted(layers)
    ]
    return {
        "data": traces,
        "layout": layout(
            "seconds since the start",
            barmode="overlay",
            showlegend=False,
            margin={"l": _LEFT_MARGIN_PX},
            xaxis={"range": _time_range(seen), "automargin": False},
            yaxis={
                "automargin": False,
                "type": "category",
                "categoryorder": "array",
                "categoryarray": list(reversed(rows.values())),
            },
        ),
    }


def _span_bars(
    lanes: dict[str, Lane],
    rows: dict[str, str],
    depth: int,
    at: int,
    phase: str,
    colours: dict[str, str],
) -> Json:
    """Return the bars of the spans that are in one phase, at one depth, of all shown ranks."""
    lengths, begins, y = list[float](), list[float](), list[str]()
    for name, each in lanes.items():
        mine = (each.phase == at) & (each.depth == depth)
        begins += each.begin[mine].tolist()
        lengths += (each.end - each.begin)[mine].tolist()
        y += [rows[name]] * int(mine.sum())
    return {
        "type": "bar",
        "orientation": "h",
        "name": escape_label(phase),
        "x": lengths,
        "base": begins,
        "y": y,
        "customdata": lengths,  # in a hovertemplate, plotly's x is where a bar ends
        "width": 0.72,
        "marker": {"color": colours.get(phase, OTHER), "line": {"width": 0}},
        "hovertemplate": "%{y}: from %{base:.6g} s, %{customdata:.4g} s long"
        "<extra>%{fullData.name}</extra>",
    }
