"""The report's section about servers and workers over time."""

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report.model import (
    PALETTE,
    Block,
    Chart,
    Json,
    Section,
    Table,
    escape_label,
    hover_template,
    layout,
)
from emucoll.harness.results.analysis.notable_ranks import natural_sort_key
from emucoll.harness.results.analysis.time_series import Counter, counters_of
from emucoll.harness.results.recording import Recording
from emucoll.spans import PEER_STORE, REQUESTS, SERVED

_CHARTS = (
    ("server-cpu", "CPU of servers", "CPU"),
    ("server-requests", "Requests to servers", "requests"),
    ("server-connections", "New connections to servers", "connections"),
    ("accept-queue", "Accept queue of servers", "accept queue"),
    ("server-memory", "Memory of servers", "memory"),
    ("worker-cpu", "CPU of workers", "CPU"),
    ("worker-memory", "Memory of workers", "memory"),
    ("worker-descriptors", "Descriptors of workers", "descriptors"),
)
"""Each chart's name, caption and curve. A name that begins with "worker" is a chart of workers."""
_MAX_SERVERS = 8
"""The most servers in the table; those with the most work are chosen."""
_ACTIVITY_NAMES = {SERVED[REQUESTS]: "reads of requests"}
"""What the table calls an activity, where the table of work counts something else by its usual
name: a server reads all requests that have arrived together at once.
"""
_SUMMED_CURVES = ("ranks formed", "ranks done")
"""The curves that are summed over all processes."""
_Curves = Mapping[str, Mapping[str, Counter]]
"""Curves by process and name."""


def section(material: Material) -> Section | Missing:
    """Return the section, or why it is missing: nothing was recorded."""
    series = {} if material.recording is None else material.recording.series
    done = _activity_tables(material.recording)
    if not series and not done:
        return Missing(
            what="servers",
            why="no process was sampled over time",
            next="emucoll run … --out DIR, in the world loopback and without --no-record, does",
        )
    curves = {
        process: {each.name: each for each in counters_of(columns)}
        for process, columns in sorted(series.items(), key=lambda item: natural_sort_key(item[0]))
        if len(columns.get("t", ()))
    }
    ends = (columns["t"][-1:] for columns in series.values() if "t" in columns)
    until_s = max((float(end) for each in ends for end in each), default=0.0)
    charts: list[Block] = []
    for name, caption, curve in _CHARTS:
        is_worker = name.startswith("worker")
        lines = {
            process: of_process[curve]
            for process, of_process in curves.items()
            if curve in of_process and process.startswith("worker") == is_worker
        }
        if any(len(each.at_s) for each in lines.values()):  # a short run has too few samples
            charts.append(_chart(name, caption, lines, until_s))
    sums = {
        name: total for name in _SUMMED_CURVES if (total := _sum_curves(name, curves)) is not None
    }
    if sums:
        charts.append(_chart("progress", "Ranks formed and done", sums, until_s))
    return Section("servers", "Servers and workers over time", [*charts, *done])


def _activity_tables(recording: Recording | None) -> list[Table]:
    """Return a table of what each server did, how often, and what took longest."""
    served = None if recording is None else recording.served
    if recording is None or served is None:
        return []
    took_s = served.end - served.begin
    names, place = np.unique(served.server, return_inverse=True)
    busiest = np.argsort(-np.bincount(place, weights=took_s), kind="stable")[:_MAX_SERVERS]
    rows = []
    for server in names[np.sort(busiest)].tolist():
        for phase in np.unique(served.phase[served.server == server]).tolist():
            these = np.flatnonzero((served.server == server) & (served.phase == phase))
            longest = int(these[took_s[these].argmax()])
            peer = int(served.peer[longest])
            rows.append(
                (
                    "store" if server == PEER_STORE else f"root {server}",
                    _ACTIVITY_NAMES.get(recording.names[phase], recording.names[phase]),
                    "-" if peer < 0 else f"rank {peer:,}",
                    format_count(len(these)),
                    *map(
                        format_seconds, (took_s[these].sum(), took_s[these].mean(), took_s[longest])
                    ),
                )
            )
    left_out = len(names) - len(busiest)
    caption = "What servers did" + (
        f", the {_MAX_SERVERS} busiest of {len(names)}" * (left_out > 0)
    )
    head = ("server", "what", "longest for", "times", "together", "mean", "longest")
    return [Table(head, rows, words=3, caption=caption)]


def _sum_curves(name: str, curves: _Curves) -> Counter | None:
    """Return the sum of a curve over all processes; None where no process has such a curve."""
    parts = [of_process[name] for of_process in curves.values() if name in of_process]
    if not parts:
        return None
    at_s = np.unique(np.concatenate([each.at_s for each in parts]))
    whole = np.zeros(len(at_s))
    for each in parts:
        place = np.searchsorted(each.at_s, at_s, side="right") - 1
        whole += np.where(place >= 0, each.values[np.maximum(place, 0)], 0.0)
    return Counter(name, parts[0].unit, at_s, whole)


def _chart(name: str, caption: str, lines: Mapping[str, Counter], until_s: float) -> Chart:
    """Return a chart of `lines`. All are drawn until `until_s`, because a step line's last value
    has no end of its own.
    """
    unit = next(iter(lines.values())).unit
    traces = [
        _line(process, each, PALETTE[at % len(PALETTE)], until_s)
        for at, (process, each) in enumerate(lines.items())
    ]
    of_y: Json = {"rangemode": "tozero", "exponentformat": "SI"}
    figure = {
        "data": traces,
        "layout": layout(
            "seconds since the start",
            unit,
            yaxis=of_y,
            showlegend=len(lines) <= len(PALETTE),
            legend={"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0},
            margin={"t": 40},
        ),
    }
    return Chart(name, figure, 300, caption, is_half=True)


def _line(process: str, curve: Counter, colour: str, until_s: float) -> Json:
    """Return a step line of one process's curve."""
    return {
        "type": "scatter",
        "mode": "lines",
        "name": escape_label(process),
        "x": _with_end(curve.at_s, until_s),
        "y": _with_end(curve.values, *curve.values[-1:]),
        "line": {"color": colour, "width": 1.5, "shape": "hv"},
        "hovertemplate": f"%{{x:.4g}} s: {hover_template(curve.unit)}"
        "<extra>%{fullData.name}</extra>",
    }


def _with_end(values: Iterable[float], *more: float) -> Sequence[float]:
    """Return `values` as a list with `more` at its end."""
    return [*map(float, values), *map(float, more)]
