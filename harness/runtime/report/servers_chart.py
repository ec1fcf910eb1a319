"""Builds a page's section about servers and workers: their counters over time, and a table of what
the servers spent their time on.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Missing, Section, Table
from emucoll.harness.results.analysis.notable_ranks import natural_sort_key
from emucoll.harness.results.analysis.time_series import Counter, to_counters
from emucoll.harness.results.spans import Recording, ServerSpans
from emucoll.spans import PEER_STORE, REQUESTS, SERVED

_CHARTS = (
    ("server-cpu", "CPU use of servers", "CPU"),
    ("server-requests", "Requests to servers", "requests"),
    ("server-connections", "New connections to servers", "connections"),
    ("accept-queue", "Accept queue of servers", "accept queue"),
    ("server-memory", "Memory of servers", "memory"),
    ("worker-cpu", "CPU use of workers", "CPU"),
    ("worker-memory", "Memory of workers", "memory"),
    ("worker-descriptors", "Open file descriptors of workers", "descriptors"),
)
"""Each chart's name, caption and counter. The charts of workers are named `worker-…`."""
_AFTER_FORMATION = "bootstrap.barrier"
"""A rank enters this phase when it has joined the ring."""
_MAX_STEPS = 500
_MAX_SERVERS = 8
"""The most servers in the table; those with the most work are chosen."""
_ACTIVITY_NAMES = {SERVED[REQUESTS]: "reads of requests"}
"""What the table calls an activity, where the table of work counts something else by its usual
name: a server reads all requests that have arrived together at once.
"""


def servers_section(recording: Recording | None) -> Section | Missing:
    """Return an HTML report's section about servers and workers: charts of their sampled counters
    (`recording.series`), and a table of the servers' work (`recording.served`). If neither was
    recorded, return a note that says so.
    """
    if recording is None or (not recording.series and recording.served is None):
        why = "The load of the servers and workers was not recorded over time."
        advice = "To record it, use `emucoll run … --out DIR` over real sockets."
        if recording is None:
            advice += " The option --no-record turns the recording off."
        return Missing("servers", why, advice)
    counters: dict[str, dict[str, Counter]] = {}  # by their name, then by process
    until_s = 0.0
    for process in sorted(recording.series, key=natural_sort_key):
        columns = recording.series[process]
        if len(columns.get("t", ())):  # the times of the samples
            until_s = max(until_s, float(columns["t"][-1]))
            for counter in to_counters(columns):
                counters.setdefault(counter.name, {})[process] = counter
    blocks: list[Block] = []
    for name, caption, counter_name in _CHARTS:
        # A chart shows either all workers or all servers.
        is_worker_chart = name.startswith("worker")
        lines = {
            process: counter
            for process, counter in counters.get(counter_name, {}).items()
            if process.startswith("worker") == is_worker_chart
        }
        if any(len(counter.at_s) for counter in lines.values()):  # a short run has too few samples
            blocks.append(_step_chart(name, caption, lines, until_s))
    if recording.series and len(recording.rank):
        progress = _count_ranks(recording)
        caption = "Ranks that have joined the ring, and that have finished"
        if "ranks formed" not in progress:
            caption = "Ranks that have finished"
        until_s = max(until_s, float(recording.end.max()))
        blocks.append(_step_chart("progress", caption, progress, until_s))
    if recording.served is not None:
        blocks.append(_activity_table(recording.served, recording.names))
    return Section("servers", "Servers and workers over time", blocks)


def _activity_table(spans: ServerSpans, phase_names: Sequence[str]) -> Table:
    """Return how often and how long the busiest servers did each thing, and for which rank they
    took longest.
    """
    duration_s = spans.end - spans.begin
    servers, server_of_span = np.unique(spans.server, return_inverse=True)
    busy_s = np.bincount(server_of_span, weights=duration_s)
    busiest = np.argsort(-busy_s, kind="stable")[:_MAX_SERVERS]
    rows = []
    for server in servers[np.sort(busiest)].tolist():
        name = "store" if server == PEER_STORE else f"root {server}"
        for phase in np.unique(spans.phase[spans.server == server]).tolist():
            selected = (spans.server == server) & (spans.phase == phase)
            seconds = duration_s[selected]
            # The rank that the longest span served is negative if it is not known, as for a store.
            peer = int(spans.peer[selected][seconds.argmax()])
            slowest_for = f"rank {peer:,}" if peer >= 0 else None
            activity = _ACTIVITY_NAMES.get(phase_names[phase], phase_names[phase])
            times = map(format_seconds, (seconds.sum(), seconds.mean(), seconds.max()))
            rows.append((name, activity, slowest_for, format_count(len(seconds)), *times))
    caption = "How the servers spent their time"
    if len(servers) > _MAX_SERVERS:
        caption += f" (the {_MAX_SERVERS} busiest of {len(servers)})"
    head = ("server", "activity", "slowest client", "count", "total time", "mean", "longest")
    return Table(head, rows, text_columns=3, caption=caption)


def _count_ranks(recording: Recording) -> dict[str, Counter]:
    """Return how many ranks had joined the ring and had finished over time, from their spans."""
    ended_s = np.zeros(recording.rank.max() + 1)
    np.maximum.at(ended_s, recording.rank, recording.end)
    times_s = {"ranks done": ended_s[np.unique(recording.rank)]}
    if _AFTER_FORMATION in recording.names:
        has_formed = recording.phase == recording.names.index(_AFTER_FORMATION)
        times_s = {"ranks formed": recording.begin[has_formed], **times_s}
    counters = {}
    for name, seconds in times_s.items():
        counts = np.unique(np.linspace(0, len(seconds), _MAX_STEPS, dtype=int))
        at_s = np.concatenate(([0.0], np.sort(seconds)))[counts]
        counters[name] = Counter(name, "ranks", at_s, counts.astype(np.float64))
    return counters


def _step_chart(name: str, caption: str, lines: Mapping[str, Counter], until_s: float) -> Chart:
    """Return a chart with a step line for each counter in `lines`, which has them by label. All
    counters have the same unit, and their lines end at the time `until_s`.
    """
    unit = next(iter(lines.values())).unit
    traces = []
    for index, (label, counter) in enumerate(lines.items()):
        values = counter.values.tolist()
        # The last value is repeated at `until_s`, or its step would have no width.
        trace = charts.scatter(
            "lines",
            name=charts.escape_label(label),
            x=[*counter.at_s.tolist(), until_s],
            y=values + values[-1:],
            line={"color": charts.cycle_colour(index), "width": 1.5, "shape": "hv"},
            hovertemplate=f"%{{x:.4g}} s: {charts.hover_template(counter.unit)}"
            "<extra>%{fullData.name}</extra>",
        )
        traces.append(trace)
    figure = charts.figure(
        traces,
        "seconds since the start",
        unit,
        yaxis={"rangemode": "tozero", "exponentformat": "SI"},
        showlegend=len(lines) <= len(charts.PALETTE),  # with more lines the colours repeat
        legend=charts.LEGEND_ABOVE,
        margin={"t": 40},
    )
    return Chart(name, figure, height_px=300, caption=caption, is_half=True)
