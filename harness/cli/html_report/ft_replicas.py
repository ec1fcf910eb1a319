"""The report's charts and tables of a fault-tolerant job: what its replicas did when, and what each
failure cost.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_seconds
from emucoll.harness.report.model import (
    MUTED,
    OTHER,
    PALETTE,
    PANEL,
    TEXT,
    Block,
    Chart,
    Json,
    Legend,
    Table,
    Text,
    layout,
)
from emucoll.harness.resilience.ft.report import member_names
from emucoll.harness.resilience.ft.schema import (
    Activity,
    Divergence,
    FtResult,
    ReplicaFailure,
    Timeline,
    ViewMembers,
)

_BAD = "var(--bad)"
_TRAINED, _DEGRADED = PALETTE[0], PALETTE[5]
_ACTIVITY_STYLES: dict[Activity, tuple[str, str]] = {
    "train": ("trains", _TRAINED),
    "repeat": ("works in vain: on a step that is done again, or before it has healed", PALETTE[1]),
    "detect": ("waits for a replica that is lost", PALETTE[4]),
    "view": ("waits for a view", PALETTE[3]),
    "reconfigure": ("forms new rings", PALETTE[7]),
    "wait": ("waits for one that heals or is not ready", PALETTE[10]),
    "heal": ("takes the state from another", PALETTE[2]),
    "start": ("starts", PALETTE[9]),
    "lost": ("is lost", OTHER),
}
"""The words and colour for each thing that a replica does."""
_STALL_STYLES = {
    "detect": ("waited until a loss was noticed", PALETTE[4]),
    "view": ("waited for a view", PALETTE[3]),
    "reconfigure": ("waited for new rings", PALETTE[7]),
    "heal": ("waited for one that healed", PALETTE[2]),
    "repeat": ("did steps again", PALETTE[1]),
    "restart": ("no replica was there", OTHER),
}
"""The words and colour for each reason why a job makes no progress. The colours are those of what
its replicas do meanwhile.
"""
_MAX_FAILURES = 16
"""The most failures in the chart."""
_MAX_MARKED_VIEWS = 150
"""The most views that are marked in the chart."""
_MAX_VIEW_LINES = 40
"""The most views with a line through all replicas; more lines would hide the bars."""
_VIEWS_ROW = "views"
"""The name of the row above the replicas, which marks the views."""


def timeline_blocks(result: FtResult, timeline: Timeline) -> list[Block]:
    """Return a chart with a row for each replica, in which failures and views are marked."""
    rows = [_row_name(each.replica) for each in timeline.replicas]
    done = [
        what for what in _ACTIVITY_STYLES if any(what in each.seconds for each in timeline.replicas)
    ]
    views = result.views[:: -(-len(result.views) // _MAX_MARKED_VIEWS) or 1]
    figure = {
        "data": [
            *(_bars(timeline, what) for what in done),
            _marks_of_views(views, result.divergence),
            *_marks_of_failures(result.failures, {each.replica for each in timeline.replicas}),
        ],
        "layout": layout(
            "seconds since the first step began",
            barmode="overlay",
            showlegend=False,
            hovermode="closest",
            margin={"t": 30},
            xaxis={"range": [0, timeline.until_s]},
            yaxis={
                "type": "category",
                "categoryorder": "array",
                "categoryarray": [*reversed(rows), _VIEWS_ROW],
                "range": [-0.5, len(rows) + 0.5],
                "ticks": "",
                "showgrid": False,
            },
            shapes=[_view_line(each.at_s) for each in views]
            if len(views) <= _MAX_VIEW_LINES
            else [],
        ),
    }
    return [
        Legend([_ACTIVITY_STYLES[what] for what in done]),
        Chart("replicas", figure, 110 + 26 * (len(rows) + 1)),
        Text(_explain_marks(result) + _explain_omissions(result, timeline, len(views)), "quiet"),
        _totals_table(timeline),
    ]


def _explain_marks(result: FtResult) -> str:
    """Return an explanation of the signs in the chart."""
    red = ""
    if result.divergence is not None:
        red = ", red where replicas trained together from different states, or began to"
    return f"✕ a replica is lost, ▲ it is back, ◆ a view of other members{red}. "


def _explain_omissions(result: FtResult, timeline: Timeline, marked: int) -> str:
    """Return a text that says what the chart leaves out."""
    texts = [
        f"Stretches shorter than {format_seconds(timeline.merged_below_s)} are merged with "
        "what follows "
        "them."
    ]
    if timeline.left_out:
        texts.append(
            f"{timeline.left_out:,} more replicas are left out: here are those that were lost, "
            "then those that trained the least, and the one that trained the most."
        )
    if marked < len(result.views):
        texts.append(f"{marked:,} of {len(result.views):,} views are marked.")
    return " ".join(texts)


def _row_name(replica: int) -> str:
    """Return the name of a replica's row."""
    return f"replica {replica}"


def _bars(timeline: Timeline, what: Activity) -> Json:
    """Return bars for all stretches in which a replica did `what`."""
    rows = [(_row_name(of.replica), each) for of in timeline.replicas for each in of.stretches]
    own = [(row, each) for row, each in rows if each.what == what]
    name, colour = _ACTIVITY_STYLES[what]
    return {
        "type": "bar",
        "orientation": "h",
        "name": name,
        "x": [each.until_s - each.from_s for _, each in own],
        "base": [each.from_s for _, each in own],
        "y": [row for row, _ in own],
        "text": [
            f"from {each.from_s:.4g} s, {format_seconds(each.until_s - each.from_s)} long"
            + _format_steps(each.first_step, each.last_step)
            for _, each in own
        ],
        "textposition": "none",
        "width": 0.72,
        "marker": {"color": colour, "line": {"width": 0}},
        "hovertemplate": "%{y} %{fullData.name}<br>%{text}<extra></extra>",
    }


def _format_steps(first: int | None, last: int | None) -> str:
    """Return the range of steps as text; "" where there is none."""
    if first is None:
        return ""
    return f", step {first:,}" if first == last else f", steps {first:,} to {last:,}"


def _marks_of_views(views: Sequence[ViewMembers], divergence: Divergence | None) -> Json:
    """Return a mark where each view begins. The views in which states diverged are red."""
    bad = set() if divergence is None else {divergence.epoch, divergence.disjoint_epoch}
    return {
        "type": "scatter",
        "mode": "markers",
        "x": [each.at_s for each in views],
        "y": [_VIEWS_ROW] * len(views),
        "text": [f"view {each.epoch}: {format_members(member_names(each))}" for each in views],
        "marker": {
            "symbol": "diamond",
            "size": 9,
            "color": [_BAD if each.epoch in bad else MUTED for each in views],
        },
        "hovertemplate": "%{text}<br>from %{x:.4g} s<extra></extra>",
    }


def _marks_of_failures(failures: Sequence[ReplicaFailure], shown: set[int]) -> list[Json]:
    """Return marks where replicas were lost, and where they were back."""
    own = [each for each in failures if each.replica in shown]
    back = [(each, each.back_s) for each in own if each.back_s is not None]
    marks: list[tuple[str, list[tuple[ReplicaFailure, float]], str]] = [
        ("x", [(each, each.at_s) for each in own], "lost"),
        ("triangle-up", back, "back"),
    ]
    return [
        {
            "type": "scatter",
            "mode": "markers",
            "x": [at_s for _, at_s in marked],
            "y": [_row_name(each.replica) for each, _ in marked],
            "text": [
                f"it stopped the job for {format_seconds(each.stall_s)}" for each, _ in marked
            ],
            "marker": {
                "symbol": symbol,
                "size": 11,
                "color": TEXT,
                "line": {"color": PANEL, "width": 1.5},
            },
            "cliponaxis": False,
            "hovertemplate": f"%{{y}} {what} at %{{x:.4g}} s<br>%{{text}}<extra></extra>",
        }
        for symbol, marked, what in marks
        if marked
    ]


def _view_line(at_s: float) -> Json:
    """Return a vertical line where a view begins."""
    return {
        "type": "line",
        "x0": at_s,
        "x1": at_s,
        "yref": "paper",
        "y0": 0,
        "y1": 1,
        "line": {"color": MUTED, "dash": "dot", "width": 1},
    }


def _totals_table(timeline: Timeline) -> Table:
    """Return a table of each replica's times, without the merging of short stretches in the
    chart.
    """
    done = list(timeline.seconds)
    rows = [("all replicas", *(format_seconds(timeline.seconds[what]) for what in done))]
    for each in timeline.replicas:
        rows.append(
            (_row_name(each.replica), *(format_seconds(each.seconds.get(what)) for what in done))
        )
    caption = "How long each replica did what, however short each time"
    return Table(
        ("", *(_short_label(what) for what in done)), rows, caption=caption, is_folded=True
    )


def _short_label(what: Activity) -> str:
    """Return the words for `what` without their explanation."""
    words, _ = _ACTIVITY_STYLES.get(what, (what, ""))
    return words.partition(":")[0]


def legend(result: FtResult) -> Legend:
    """Return the legend that both bar charts share."""
    return Legend([(name, colour) for name, colour, _ in _time_breakdown(result)])


def _time_breakdown(result: FtResult) -> list[tuple[str, str, float]]:
    """Return the parts of the job's time: each with its words, its colour and its seconds."""
    assert result.parts is not None and result.stall is not None
    parts = [
        ("kept steps", _TRAINED, result.parts.productive),
        (
            "capacity that was missing in kept steps",
            _DEGRADED,
            result.parts.degraded,
        ),
        *(
            (text, colour, getattr(result.stall, name))
            for name, (text, colour) in _STALL_STYLES.items()
        ),
    ]
    return [each for each in parts if each[-1] > 0]


def whole_job_chart(result: FtResult) -> Chart:
    """Return one bar that shows where the job's time went."""
    assert result.wall_s is not None
    bars = [
        _bar(name, colour, ["job"], [value], [f"{value / result.wall_s:.1%}"])
        for name, colour, value in _time_breakdown(result)
    ]
    return Chart("whole", _stacked_figure(bars), _height(1), "The whole job", is_half=True)


def failures_chart(losses: Sequence[ReplicaFailure]) -> Chart:
    """Return a bar for each failure that shows what the job waited for after it."""
    costliest = sorted(losses, key=lambda each: -each.stall_s)[:_MAX_FAILURES]
    shown = sorted(costliest, key=lambda each: each.at_s)
    rows = [f"{_row_name(each.replica)}, lost at {each.at_s:.4g} s" for each in shown]
    shares = [f"of {format_seconds(each.stall_s)}" for each in shown]
    bars = [
        _bar(text, colour, rows, [getattr(each.parts, name) for each in shown], shares)
        for name, (text, colour) in _STALL_STYLES.items()
    ]
    caption = "How long each failure stopped the job"
    if len(shown) < len(losses):
        caption += f": the costliest {len(shown)} of {len(losses):,}"
    return Chart("failures", _stacked_figure(bars), _height(len(shown)), caption, is_half=True)


def failures_table(losses: Sequence[ReplicaFailure]) -> Table:
    """Return a table of the failures: how long each replica was away, and what the job waited
    for.
    """
    rows = [
        (
            str(each.replica),
            *map(format_seconds, (each.at_s, each.back_s, each.out_s, each.stall_s)),
            *(format_seconds(getattr(each.parts, name)) for name in _STALL_STYLES),
        )
        for each in losses
    ]
    head = (
        *("replica", "lost at", "back at", "its work was missing for", "the job stopped for"),
        *(text for text, _ in _STALL_STYLES.values()),
    )
    return Table(head, rows, caption="Failures in numbers", is_folded=True)


def _bar(
    name: str, colour: str, rows: Sequence[str], values: Sequence[float], shares: Sequence[str]
) -> Json:
    """Return the part `name` of a stacked bar chart, with one value for each row."""
    return {
        "type": "bar",
        "orientation": "h",
        "name": name,
        "x": values,
        "y": rows,
        "text": [
            f"{format_seconds(value)}, {share}" for value, share in zip(values, shares, strict=True)
        ],
        "textposition": "none",
        "marker": {"color": colour, "line": {"width": 0}},
        "hovertemplate": "%{fullData.name}: %{text}<extra></extra>",
    }


def _stacked_figure(bars: list[Json]) -> Json:
    """Return a figure of stacked bars, the first row on top."""
    rows = {"autorange": "reversed", "type": "category", "ticks": "", "showgrid": False}
    return {
        "data": bars,
        "layout": layout(
            "seconds",
            barmode="stack",
            showlegend=False,
            xaxis={"rangemode": "tozero"},
            yaxis=rows,
            bargap=0.3,
        ),
    }


def _height(rows: int) -> int:
    """Return the height of a chart with so many rows in pixels, including its axis and buttons."""
    return 110 + 28 * rows


def format_members(names: Sequence[str]) -> str:
    """Format the names of a view's members with ranges, as in `0–3, 4.1, 5`."""
    runs: list[list[str]] = []
    for name in names:
        last = runs[-1][-1] if runs else ""
        if last.isdecimal() and name == str(int(last) + 1):
            runs[-1].append(name)
        else:
            runs.append([name])
    return ", ".join(f"{run[0]}–{run[-1]}" if len(run) > 2 else ", ".join(run) for run in runs)
