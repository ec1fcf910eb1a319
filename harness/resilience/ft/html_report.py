"""Builds the page of a fault-tolerant job: whether it survived, where the time went, what each
failure cost, what each replica did when, and the membership views.
"""

import math
from collections.abc import Sequence

from msgspec.structs import asdict

from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.charts import PALETTE
from emucoll.harness.report.common import environment_section, work_table
from emucoll.harness.report.failure import failure_blocks
from emucoll.harness.report.model import (
    Block,
    Chart,
    Json,
    Legend,
    Missing,
    Page,
    Row,
    Section,
    Table,
    Text,
)
from emucoll.harness.resilience.ft.report import LIMITATIONS, member_names
from emucoll.harness.resilience.ft.schema import (
    Activity,
    Divergence,
    FtResult,
    ReplicaFailure,
    Timeline,
    ViewMembers,
)

_TRAINED_COLOUR, _DEGRADED_COLOUR = PALETTE[0], PALETTE[5]
_ACTIVITY_STYLES: dict[Activity, tuple[str, str]] = {
    "train": ("trains", _TRAINED_COLOUR),
    "repeat": ("does wasted work: the step is repeated, or the replica is behind", PALETTE[1]),
    "detect": ("waits for a lost replica", PALETTE[4]),
    "view": ("waits for a view", PALETTE[3]),
    "reconfigure": ("forms new rings", PALETTE[7]),
    "wait": ("waits for a replica that is not ready", PALETTE[10]),
    "heal": ("copies the state of another replica", PALETTE[2]),
    "start": ("starts", PALETTE[9]),
    "lost": ("is lost", charts.OTHER),
}
"""The label and colour of each thing that a replica does."""
_STALL_STYLES = {
    "detect": ("detecting a loss", PALETTE[4]),
    "view": ("waiting for a view", PALETTE[3]),
    "reconfigure": ("forming new rings", PALETTE[7]),
    "heal": ("copying state to a replica", PALETTE[2]),
    "repeat": ("repeating steps", PALETTE[1]),
    "restart": ("no replica running", charts.OTHER),
}
"""The label and colour of each cause of a stall. The colours are those of what the replicas do
meanwhile.
"""
_MAX_ROWS, _MAX_UNFOLDED_ROWS = 100, 24
"""The most views or broken invariants that a table lists, and the most views without a click."""
_MAX_FAILURES_IN_CHART, _MAX_MARKED_VIEWS = 16, 150
"""The most failures and views in a chart."""
_MAX_VIEW_LINES = 40
"""The most views with a line through all replicas; more lines would hide the bars."""
_INCARNATION_NOTE = (
    "A name such as 4.1 means replica 4 after its first restart. A view can still list a process "
    "that has died."
)
_VIEWS_ROW_NAME = "views"
"""The name of the row above the replicas, which marks the views."""


def job_page(result: FtResult, command: str) -> Page:
    """Return the page of a job. `command` is how to run it again."""
    title = "Fault-tolerant job"
    if (spec := result.spec) is not None:
        title += f": {spec.replicas:,} × {spec.ranks_per_replica:,} ranks, {spec.steps:,} steps"
    # Each has a name, the section or None, and the reason that is shown in place of None.
    optional_sections = (
        ("time", _time_section(result), "the job ended before a step was kept"),
        ("replicas", _replicas_section(result), "the job ended before its replicas did anything"),
        ("views", _views_section(result.views), "the coordinator issued no view"),
        ("counts", _counts_section(result), "the job ended before its work was counted"),
    )
    sections = [
        section or Missing.after_failure(name, why_missing, command)
        for name, section, why_missing in optional_sections
    ]
    # A measured job ran over real sockets on one machine, which limits what its times mean.
    caveat = LIMITATIONS["loopback"] if result.kind == "measured" else None
    return Page(title, [_verdict_section(result), *sections, environment_section(result, caveat)])


def _verdict_section(result: FtResult) -> Section:
    """Return the verdict, any failure, and the broken invariants if there are several."""
    # A job that committed no step has no `wall_s`, and only its failure is shown.
    verdict = None if result.wall_s is None else Text(_verdict_text(result), look="lead")
    blocks = [verdict, *failure_blocks(result)]
    if len(result.broken) > 1:  # a single one is the failure above
        rows = [(invariant,) for invariant in result.broken[:_MAX_ROWS]]
        blocks.append(Table(("violated invariants",), rows))
    return Section("verdict", "Verdict", blocks)


def _verdict_text(result: FtResult) -> str:
    """Return the verdict in words: whether the job survived, how much of the time it trained, and
    how long a failure stalled it.
    """
    assert result.spec is not None
    losses = len(result.failures)
    did_all_steps = result.steps == result.spec.steps
    if result.ok and losses:
        lost = "the loss of a replica" if losses == 1 else f"{losses:,} losses of replicas"
        text = f"The job survived {lost}"
    elif result.ok:
        text = "No replica was lost"
    elif did_all_steps:
        text = "The job ran all its steps, but its result cannot be trusted"
    else:
        text = "The job did not finish"
    steps = f"{format_count(result.steps)} of {format_count(result.spec.steps)} steps"
    text += f". It ran {steps} in {format_seconds(result.wall_s)} ({result.kind})."
    text += f" The effective training time was {result.ett or 0:.1%}."
    if losses and did_all_steps:
        stalls_s = [failure.stall_s for failure in result.failures]
        mean, longest = map(format_seconds, (sum(stalls_s) / losses, max(stalls_s)))
        if losses == 1:
            text += f" The failure stalled the job for {mean}."
        else:
            text += f" A failure stalled the job for {mean} on average, and for {longest} at most."
    return text


def _time_section(result: FtResult) -> Section | None:
    """Return where the job's time went, as a whole and for each failure; None without steps."""
    if not result.wall_s:
        return None
    assert result.parts is not None and result.stall is not None
    # A style is a label and a colour. Each becomes one segment of a single stacked bar.
    seconds_by_style = {
        ("training", _TRAINED_COLOUR): result.parts.productive,
        ("capacity lost while a replica was out", _DEGRADED_COLOUR): result.parts.degraded,
        **{style: getattr(result.stall, cause) for cause, style in _STALL_STYLES.items()},
    }
    shown = {style: seconds for style, seconds in seconds_by_style.items() if seconds > 0}
    bars = [
        _bar_segments(label, colour, ["job"], [seconds], notes=[f"{seconds / result.wall_s:.1%}"])
        for (label, colour), seconds in shown.items()
    ]
    chart = _stacked_chart("whole", bars, row_count=1, caption="The whole job")
    blocks: list[Block] = [Legend(list(shown)), chart]
    if result.failures:
        blocks += [_failures_chart(result.failures), _failures_table(result.failures)]
    return Section("time", "Where the time went", blocks)


def _failures_chart(failures: Sequence[ReplicaFailure]) -> Chart:
    """Return a bar for each of the costliest failures: the job's stall, divided by cause."""
    costliest = sorted(failures, key=lambda failure: -failure.stall_s)[:_MAX_FAILURES_IN_CHART]
    shown = sorted(costliest, key=lambda failure: failure.at_s)
    rows = [f"{_row_name(failure.replica)}, lost at {failure.at_s:.4g} s" for failure in shown]
    totals = [f"of {format_seconds(failure.stall_s)}" for failure in shown]
    bars = []
    for cause, (label, colour) in _STALL_STYLES.items():
        seconds = [getattr(failure.parts, cause) for failure in shown]
        bars.append(_bar_segments(label, colour, rows, seconds, notes=totals))
    caption = "How long each failure stalled the job"
    if len(shown) < len(failures):
        caption += f" (the costliest {len(shown)} of {len(failures):,})"
    return _stacked_chart("failures", bars, row_count=len(shown), caption=caption)


def _failures_table(failures: Sequence[ReplicaFailure]) -> Table:
    """Return a row for each failure: how long the replica was away, and the stall by cause."""
    head = ["replica", "lost at", "back at", "replica out for", "job stalled for"]
    head += [label for label, _ in _STALL_STYLES.values()]
    rows: list[Row] = []
    for failure in failures:
        times = [failure.at_s, failure.back_s, failure.out_s, failure.stall_s]
        times += [getattr(failure.parts, cause) for cause in _STALL_STYLES]
        rows.append((failure.replica, *map(format_seconds, times)))
    return Table(head, rows, caption="Table of all failures", is_folded=True)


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
    text += "of replicas that train together."
    if result.divergence is not None:
        text += " A red ◆ marks a view in which the replicas' states split, or in which they met."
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
            text=[
                f"it stalled the job for {format_seconds(failure.stall_s)}" for failure in marked
            ],
            marker={"symbol": symbol, "size": 11, "color": charts.TEXT, "line": outline},
            cliponaxis=False,
            hovertemplate=f"%{{y}} {event} at %{{x:.4g}} s<br>%{{text}}<extra></extra>",
        )
        for event, symbol, marked in (("lost", "x", lost), ("back", "triangle-up", back))
        if marked
    ]


def _activity_table(timeline: Timeline) -> Table:
    """Return each replica's time by activity, including the short periods that the chart merges.
    `timeline.seconds` has the totals of all replicas, by activity.
    """
    head = [""]
    for activity in timeline.seconds:
        label, _colour = _ACTIVITY_STYLES.get(activity, (activity, ""))
        head.append(label.partition(":")[0])  # without the explanation after the colon
    rows = [("all replicas", *map(format_seconds, timeline.seconds.values()))]
    for replica in timeline.replicas:
        seconds = (replica.seconds.get(activity) for activity in timeline.seconds)
        rows.append((_row_name(replica.replica), *map(format_seconds, seconds)))
    caption = "Table of each replica's time by activity"
    return Table(head, rows, caption=caption, is_folded=True)


def _views_section(views: Sequence[ViewMembers]) -> Section | None:
    """Return a row for each of the first views: its members, and who has joined and left."""
    if not views:
        return None
    rows = []
    previous: list[str] = []
    for view in views[:_MAX_ROWS]:
        members = member_names(view)
        joined = [name for name in members if name not in previous]
        left = [name for name in previous if name not in members]
        # None is shown as a dash.
        cells = (format_members(names) or None for names in (members, joined, left))
        rows.append((*cells, format_count(view.epoch), format_seconds(view.at_s)))
        previous = members
    is_folded = len(views) > _MAX_UNFOLDED_ROWS
    caption = f"{len(views):,} views" if is_folded else ""
    if len(rows) < len(views):
        caption += f". The first {len(rows)} are listed here, and result.json has all."
    head = ("members", "joined", "left", "epoch", "from")
    # The first three columns are aligned as text.
    blocks: list[Block] = [Table(head, rows, text_columns=3, caption=caption, is_folded=is_folded)]
    # Explain names such as `4.1` if a restarted replica appears: its incarnation is above 0.
    if any(any(view.incarnations) for view in views[:_MAX_ROWS]):
        blocks.append(Text(_INCARNATION_NOTE, look="quiet"))
    return Section("views", "Views: who trained together", blocks)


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


def _counts_section(result: FtResult) -> Section | None:
    """Return the job's counts of steps and failures, and a table of its work (messages, bytes and
    connections) by role; None if the work was not counted.
    """
    work = work_table(asdict(result.work))
    counts = {
        "committed steps": result.steps,
        "epochs": result.epochs,
        "replicas lost": len(result.failures),
        "wrong sums": result.wrong,
    }
    rows = [(name, format_count(count)) for name, count in counts.items()]
    blocks = [Table(("event", "count"), rows), work]
    return Section("counts", "Counts", blocks) if work.rows else None
