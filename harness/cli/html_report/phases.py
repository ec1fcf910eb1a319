"""The report's section about time: a run's time by phase. (A profile's is in `growth`.)"""

import msgspec

from emucoll.harness.cli.html_report.growth import growth_section
from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_seconds
from emucoll.harness.report.model import (
    TEXT,
    Block,
    Chart,
    Section,
    Table,
    Text,
    escape_label,
    layout,
)
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES
from emucoll.harness.results.schema import Phase, RunResult
from emucoll.harness.scaling.profile.schema import ProfileResult

_MAX_NAME_LENGTH = 32
"""The most characters of a phase's name that the chart shows; the table shows the whole name."""
_STATISTICS = ("mean", "p50", "p99", "max")


def section(material: Material) -> Section | Missing:
    """Return the section about time, or why it is missing: a run may fail before anything is
    timed.
    """
    result = material.result
    if isinstance(result, ProfileResult):
        return growth_section(material)
    if not result.phases:
        return Missing(
            what="time",
            why="the run ended before its phases could be told",
            next=f"{material.command}, once what failed is mended",
        )
    timed = [phase for phase in result.phases if phase.mean_s is not None]
    blocks: list[Block] = [_chart(timed, result), _table(result)]
    own = [phase.name for phase in timed if phase.name in EMUCOLL_ONLY_PHASES]
    if own:
        blocks.append(
            Text(
                f"{own[0]} is emucoll's own: there a rank waits until all have formed. In a real "
                "job it would wait in the first AllGather instead.",
                "quiet",
            )
        )
    return Section("time", "Time by phase", blocks)


def _chart(phases: list[Phase], result: RunResult) -> Chart:
    """Return a chart with a bar for each phase's mean, and marks for the median, p99 and
    maximum.
    """
    names = [_row_name(phase, result) for phase in phases]
    bars = {
        "type": "bar",
        "orientation": "h",
        "name": "mean",
        "x": [phase.mean_s for phase in phases],
        "y": names,
        "marker": {"color": "var(--accent)"},
        "hovertemplate": "%{y}: mean %{x:.4g} s<extra></extra>",
    }
    marks = [
        {
            "type": "scatter",
            "mode": "markers",
            "name": name,
            "x": [getattr(phase, f"{name}_s") for phase in phases],
            "y": names,
            "marker": {
                "symbol": symbol,
                "size": 11,
                "color": colour,
                "line": {"color": colour, "width": 2},
            },
            "hovertemplate": f"%{{y}}: {name} %{{x:.4g}} s<extra></extra>",
        }
        for name, symbol, colour in (
            ("p50", "line-ns-open", TEXT),
            ("p99", "diamond", "var(--c1)"),
            ("max", "x-thin-open", "var(--c6)"),
        )
    ]
    figure = {
        "data": [bars, *marks],
        "layout": layout(
            "seconds of one rank",
            yaxis={
                "autorange": "reversed",
                "type": "category",
                "ticks": "",
                "tickvals": names,
                "ticktext": [_short_name(phase, result) for phase in phases],
            },
            legend={"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0},
            margin={"t": 40},
            bargap=0.35,
        ),
    }
    return Chart("phases", figure, 110 + 28 * len(phases))


def _short_name(phase: Phase, result: RunResult) -> str:
    """Return the text beside a phase's bar. A long name is cut in the middle, to leave room for
    bars.
    """
    name = phase.name
    if len(name) > _MAX_NAME_LENGTH:
        name = f"{name[: _MAX_NAME_LENGTH // 2]}…{name[-_MAX_NAME_LENGTH // 2 :]}"
    return _row_name(msgspec.structs.replace(phase, name=name), result)


def _row_name(phase: Phase, result: RunResult) -> str:
    """Return a phase's name as a unique row of the chart.

    A phase within another one is indented; one that is no part of a rank's total is marked
    "(outside)". The texts must differ, because plotly gives equal names the same row.
    """
    names = {each.name for each in result.phases}
    if phase.within is None:
        return escape_label(phase.name)
    inside = phase.within in names
    return f"{escape_label(phase.name)}  " if inside else f"(outside) {escape_label(phase.name)}"


def _table(result: RunResult) -> Table:
    """Return a table of the phases with all their statistics."""
    rows = []
    for phase in result.phases:
        times = (getattr(phase, f"{name}_s") for name in _STATISTICS)
        rows.append(
            (
                phase.name,
                phase.within or "-",
                phase.kind,
                *map(format_seconds, (*times, phase.cpu_s)),
            )
        )
    head = ("phase", "within", "kind", *_STATISTICS, "CPU, all ranks")
    total = (
        ""
        if result.mean_total_s is None
        else f", {format_seconds(result.mean_total_s)} in the mean"
    )
    caption = f"The means of phases within nothing add up to a rank's own total{total}"
    return Table(head, rows, words=3, caption=caption)
