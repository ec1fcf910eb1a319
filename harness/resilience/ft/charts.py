"""Adds charts to the report of a fault-tolerant job: where the time went, what each failure cost,
and what each replica did when.
"""

import math
from collections.abc import Sequence

from emucoll.harness.formatting import format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.charts import PALETTE
from emucoll.harness.report.model import (
    Block,
    Chart,
    Json,
    Legend,
    Missing,
    Report,
    Section,
    Table,
    Text,
)
from emucoll.harness.resilience.ft.report import TIME_LABELS, build_report, member_names
from emucoll.harness.resilience.ft.schema import (
    Activity,
    Divergence,
    FtResult,
    ReplicaFailure,
    Timeline,
    ViewMembers,
)
from emucoll.harness.resilience.ft.verdict import STALL_CAUSES

_TRAINED_COLOUR, _DEGRADED_COLOUR = PALETTE[0], PALETTE[5]
_ACTIVITY_STYLES: dict[Activity, tuple[str, str]] = {
    "train": ("trains", _TRAINED_COLOUR),
    "repeat": ("does work that is discarded", PALETTE[1]),
    "detect": ("waits for a lost replica", PALETTE[4]),
    "view": ("waits for a view", PALETTE[3]),
    "reconfigure": ("forms new rings", PALETTE[7]),
    "wait": ("waits for a replica that is not ready", PALETTE[10]),
    "heal": ("copies the state of another replica", PALETTE[2]),
    "start": ("starts", PALETTE[9]),
    "lost": ("is lost", charts.OTHER),
}
"""The label and colour of each thing that a replica does."""
_STALL_COLOURS = {
    "detect": PALETTE[4],
    "view": PALETTE[3],
    "reconfigure": PALETTE[7],
    "heal": PALETTE[2],
    "repeat": PALETTE[1],
    "restart": charts.OTHER,
}
"""Each cause of a stall has the colour of what the replicas do meanwhile."""
_MAX_FAILURES_IN_CHART, _MAX_MARKED_VIEWS = 16, 150
"""The most failures and views in a chart."""
_MAX_VIEW_LINES = 40
"""The most views with a line through all replicas; more lines would hide the bars."""
_VIEWS_ROW_NAME = "views"
"""The name of the row above the replicas, which marks the views."""


def job_page(result: FtResult, command: str) -> Report:
    """Return the report of a job with its charts. `command` is how to run the job again."""
    replicas = _replicas_section(result) or Missing.after_failure(
        "replicas", "The job ended before its replicas did anything.", command
    )
    report = build_report(result, command).with_charts("time", _time_charts(result))
    return report.with_sections(replicas, before="views")


def _time_charts(result: FtResult) -> Block:
    """Return where the job's time went, as a whole and for each failure; None without steps."""
    if not result.wall_s:
        return None
    assert result.parts is not None and result.stall is not None
    # A style is a label and a colour. Each becomes one segment of a single stacked bar.
    seconds_by_style = {
        (TIME_LABELS["productive"], _TRAINED_COLOUR): result.parts.productive,
        (TIME_LABELS["degraded"], _DEGRADED_COLOUR): result.parts.degraded,
    }
    for cause, colour in _STALL_COLOURS.items():
        seconds_by_style[STALL_CAUSES[cause], colour] = getattr(result.stall, cause)
    shown = {style: seconds for style, seconds in seconds_by_style.items() if seconds > 0}
    bars = [
        _bar_segments(label, colour, ["job"], [seconds], notes=[f"{seconds / result.wall_s:.1%}"])
        for (label, colour), seconds in shown.items()
    ]
    chart = _stacked_chart("whole", bars, row_count=1, caption="The whole job")
    failures = _failures_chart(result.failures) if result.failures else None
    return [Legend(list(shown)), chart, failures]


def _failures_chart(failures: Sequence[ReplicaFailure]) -> Chart:
    """Return a bar for each of the costliest failures: the job's stall, divided by cause."""
    costliest = sorted(failures, key=lambda failure: -failure.stall_s)[:_MAX_FAILURES_IN_CHART]
    shown = sorted(costliest, key=lambda failure: failure.at_s)
    rows = [f"{_row_name(failure.replica)}, lost at {failure.at_s:.4g} s" for failure in shown]
    totals = [f"of {format_seconds(failure.stall_s)}" for failure in shown]
    bars = []
    for cause, colour in _STALL_COLOURS.items():
        seconds = [getattr(failure.parts, cause) for failure in shown]
        bars.append(_bar_segments(STALL_CAUSES[cause], colour, rows, seconds, notes=totals))
    caption = "How long each failure stalled the job"
    if len(shown) < len(failures):
        caption += f" (the costliest {len(shown)} of {len(failures):,})"
    return _stacked_chart("failures", bars, row_count=len(shown), caption=caption)


def _bar_segments(
    label: str, colour: str, rows: Sequence[str], seconds: Sequence[float], notes: Sequence[str]
) -> Json:
    """Return one colour of a stacked bar chart. Each row has its `seconds` and a note to hover."""
    texts = [f"{format_seconds(time)}, {note}" for time, note in zip(seconds, notes, strict=True)]
    return charts.horizontal_bars(
        name=label,
        x=seconds,
        y=rows,
        text=texts,
        textposition="none",  # the texts appear only on hovering
        marker=charts.flat_fill(colour),
        hovertemplate="%{fullData.name}: %{text}<extra></extra>",
    )


def _stacked_chart(name: str, bars: list[Json], row_count: int, caption: str) -> Chart:
    """Return a half-width chart of stacked horizontal bars, the first row on top."""
    x_axis, y_axis = {"rangemode": "tozero"}, charts.ROWS_FROM_TOP | {"showgrid": False}
    figure = charts.figure(
        bars, "seconds", barmode="stack", showlegend=False, xaxis=x_axis, yaxis=y_axis, bargap=0.3
    )
    return Chart(name, figure, charts.bar_chart_height_px(row_count), caption, is_half=True)


def _replicas_section(result: FtResult) -> Section | None:
    """Return a timeline with a row for each replica, in which failures and views are marked."""
    if (timeline := result.timeline) is None:
        return None
    rows = [_VIEWS_ROW_NAME, *(_row_name(replica.replica) for replica in timeline.replicas)]
    occurring = {activity for replica in timeline.replicas for activity in replica.seconds}
    activities = [activity for activity in _ACTIVITY_STYLES if activity in occurring]
    # Of very many views, only every n-th is marked.
    stride = max(1, math.ceil(len(result.views) / _MAX_MARKED_VIEWS))
    views = result.views[::stride]
    traces = [_activity_bars(timeline, activity) for activity in activities]
    traces.append(_view_markers(views, result.divergence))
    traces += _failure_markers(result.failures, {replica.replica for replica in timeline.replicas})
    # Row i is centred at y = i.
    y_axis = {"range": [-0.5, len(rows) - 0.5], "ticks": "", "showgrid": False}
    has_lines = len(views) <= _MAX_VIEW_LINES  # more vertical lines would hide the bars
    figure = charts.figure(
        traces,
        "seconds since the first step began",
        barmode="overlay",
        showlegend=False,
        hovermode="closest",
        margin={"t": 30},
        xaxis={"range": [0, timeline.until_s]},
        yaxis=charts.rows_in_order(rows) | y_axis,
        shapes=[charts.vertical_line(view.at_s) for view in views] if has_lines else [],
    )
    blocks: list[Block] = [
        Legend([_ACTIVITY_STYLES[activity] for activity in activities]),
        Chart("replicas", figure, height_px=110 + 26 * len(rows)),
        Text(_explain_timeline(result, timeline, marked_views=len(views)), look="quiet"),
        _activity_table(timeline),
    ]
    return Section("replicas", "Replicas over time", blocks)


def _explain_timeline(result: FtResult, timeline: Timeline, marked_views: int) -> str:
    """Return what the timeline's symbols mean, and what it leaves out."""
    text = "✕ marks the loss of a replica, and ▲ its return. ◆ marks a new view, which is the set "
    text += "of replicas that train together. Work is discarded if its step is repeated, or if"
    text += " the replica is behind the others."
    if result.divergence is not None:
        text += " A red ◆ marks a view in which states diverged, or in which different states met."
    shortest = format_seconds(timeline.merged_below_s)
    text += f" A period shorter than {shortest} is merged with the next one."
    if timeline.left_out:
        text += f" {timeline.left_out:,} more replicas are left out. The chart shows the lost"
        text += " replicas, those that trained the least, and the one that trained the most."
    if marked_views < len(result.views):
        text += f" {marked_views:,} of {len(result.views):,} views are marked."
    return text


def _row_name(replica: int) -> str:
    return f"replica {replica}"


def _activity_bars(timeline: Timeline, activity: Activity) -> Json:
    """Return a bar for each period that any replica spent on `activity`."""
    rows, begins_s, lengths_s, texts = [], [], [], []
    for replica in timeline.replicas:
        for period in replica.stretches:
            if period.what == activity:
                length_s = period.until_s - period.from_s
                steps = _format_steps(period.first_step, period.last_step)
                rows.append(_row_name(replica.replica))
                begins_s.append(period.from_s)
                lengths_s.append(length_s)
                texts.append(f"from {period.from_s:.4g} s, {format_seconds(length_s)} long{steps}")
    label, colour = _ACTIVITY_STYLES[activity]
    return charts.horizontal_bars(
        name=label,
        x=lengths_s,
        base=begins_s,
        y=rows,
        text=texts,
        textposition="none",
        width=0.72,
        marker=charts.flat_fill(colour),
        hovertemplate="%{y} %{fullData.name}<br>%{text}<extra></extra>",
    )


def _format_steps(first: int | None, last: int | None) -> str:
    """Return a range of training steps as the end of a hover text; "" if there is none."""
    if first is None:
        return ""
    return f", step {first:,}" if first == last else f", steps {first:,} to {last:,}"


def _view_markers(views: Sequence[ViewMembers], divergence: Divergence | None) -> Json:
    """Return a mark where each view begins. The views in which states diverged are red."""
    # Both the view in which different states met and the one that split the job are marked.
    diverged = set() if divergence is None else {divergence.epoch, divergence.disjoint_epoch}
    colours = [charts.BAD if view.epoch in diverged else charts.MUTED for view in views]
    return charts.scatter(
        "markers",
        x=[view.at_s for view in views],
        y=[_VIEWS_ROW_NAME] * len(views),
        text=[f"view {view.epoch}: {format_members(member_names(view))}" for view in views],
        marker={"symbol": "diamond", "size": 9, "color": colours},
        hovertemplate="%{text}<br>from %{x:.4g} s<extra></extra>",
    )


def _failure_markers(failures: Sequence[ReplicaFailure], replicas: set[int]) -> list[Json]:
    """Return a trace that marks when these replicas were lost, and one for when they were back."""
    lost = [failure for failure in failures if failure.replica in replicas]
    back = [failure for failure in lost if failure.back_s is not None]
    outline = {"color": charts.PANEL, "width": 1.5}
    return [
        charts.scatter(
            "markers",
            x=[failure.at_s if event == "lost" else failure.back_s for failure in marked],
            y=[_row_name(failure.replica) for failure in marked],
            text=list(map(_describe_cost, marked)),
            marker={"symbol": symbol, "size": 11, "color": charts.TEXT, "line": outline},
            cliponaxis=False,
            hovertemplate=f"%{{y}} {event} at %{{x:.4g}} s<br>%{{text}}<extra></extra>",
        )
        for event, symbol, marked in (("lost", "x", lost), ("back", "triangle-up", back))
        if marked
    ]


def _describe_cost(failure: ReplicaFailure) -> str:
    text = f"It stalled the job for {format_seconds(failure.stall_s)}."
    if failure.out_s is not None:
        text += f" It contributed gradients again after {format_seconds(failure.out_s)}."
    return text


def _activity_table(timeline: Timeline) -> Table:
    """Return each replica's time by activity, including the short periods that the chart merges.
    `timeline.seconds` has the totals of all replicas, by activity.
    """
    head = [""]
    for activity in timeline.seconds:
        label, _colour = _ACTIVITY_STYLES.get(activity, (activity, ""))
        head.append(label)
    rows = [("all replicas", *map(format_seconds, timeline.seconds.values()))]
    for replica in timeline.replicas:
        seconds = (replica.seconds.get(activity) for activity in timeline.seconds)
        rows.append((_row_name(replica.replica), *map(format_seconds, seconds)))
    caption = "Table of each replica's time by activity"
    return Table(head, rows, caption=caption, is_folded=True)


def format_members(names: Sequence[str]) -> str:
    """Format the names of a view's members with ranges, as in `0–3, 4.1, 5`."""
    runs: list[list[str]] = []  # of consecutive numbers; a name such as `4.1` stands alone
    for name in names:
        last = runs[-1][-1] if runs else ""
        if last.isdecimal() and name == str(int(last) + 1):
            runs[-1].append(name)
        else:
            runs.append([name])
    return ", ".join(f"{run[0]}–{run[-1]}" if len(run) > 2 else ", ".join(run) for run in runs)
