"""Adds what only the page of a diagnosis has: ranks by state, a timeline, lines and files."""

from collections.abc import Sequence
from math import ceil

from msgspec.structs import replace

from emucoll.harness.diagnosis.diagnose.report import (
    build_report,
    format_place,
    shorten,
)
from emucoll.harness.diagnosis.diagnose.schema import (
    DiagnoseResult,
    FileRead,
    Moment,
    RankState,
)
from emucoll.harness.diagnosis.init_analysis.naming import format_ranges
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Legend, Report, Section, Table, Text

_MAX_CELLS, _MAX_NUMBERED_CELLS = 1024, 64
"""The most cells of the map, so that one can still be seen on a telephone, and the most with which
each shows its rank.
"""
_MAX_ROWS, _MAX_MOMENTS_DRAWN, _MAX_TEXT_CHARACTERS = 200, 20, 1000
_CULPRIT = "culprit"
_COLOURS: dict[str, str] = {
    _CULPRIT: charts.BAD,
    "failed": charts.PALETTE[4],
    "killed": charts.PALETTE[6],
    "no-evidence": charts.OTHER,
    "idle": charts.PALETTE[2],
    "exited": charts.PALETTE[11],
    "lost-peer": charts.PALETTE[7],
    "stopped": charts.PALETTE[0],
    "waiting": charts.PALETTE[5],
}
"""The colour of each state. A cell with several ranks takes the first that one of them has."""


def page_report(result: DiagnoseResult) -> Report:
    """Return the report for a page. Sections about which the files say nothing are left out."""
    report = build_report(result)
    # A page quotes the log lines in a section of their own.
    verdict = [statement for statement in report.verdict if statement.label != "line"]
    builders = (_states_section, _timeline_section, _lines_section, _files_section)
    return replace(report, verdict=verdict).with_sections(*(build(result) for build in builders))


def _states_section(result: DiagnoseResult) -> Section | None:
    states = sorted(result.states, key=lambda state: not state.is_culprit)
    if not any(state.ranks for state in states):
        return None
    rows = [
        (
            format_ranges(state.ranks),
            _name_state(state.state) + (f" ({_CULPRIT})" if state.is_culprit else ""),
            shorten(state.detail, _MAX_TEXT_CHARACTERS),
            f"{_count_ranks(state.ranks):,}",
        )
        for state in states[:_MAX_ROWS]
    ]
    table = Table(("ranks", "state", "detail", "count"), rows, text_columns=3)
    blocks = [*_rank_map(states, result.nranks or 0), table, _note_on_rest(len(states))]
    return Section("ranks", "Ranks by state", blocks)


def _rank_map(states: Sequence[RankState], nranks: int) -> list[Block]:
    """Return a grid of the ranks in reading order, coloured by state, and its legend."""
    nranks = max(nranks, *(last + 1 for state in states for _, last in state.ranks))
    # A power of two, so that cells do not straddle hosts.
    per_cell = 1 << (ceil(nranks / _MAX_CELLS) - 1).bit_length()
    cells: list[set[str]] = [set() for _ in range(ceil(nranks / per_cell))]
    for state in states:
        names = {state.state, _CULPRIT} if state.is_culprit else {state.state}
        for first, last in state.ranks:
            for cell in cells[first // per_cell : last // per_cell + 1]:
                cell.update(names)
    in_cells = [[name for name in _COLOURS if name in cell] or ["no-evidence"] for cell in cells]
    leading = {names[0] for names in in_cells}
    shown = [name for name in _COLOURS if name in leading]
    hover = []
    for index, names_in_cell in enumerate(in_cells):
        ranks = format_ranges([(index * per_cell, min(nranks, (index + 1) * per_cell) - 1)])
        hover.append(f"{ranks}: {', '.join(map(_name_state, names_in_cell))}")
    is_numbered = len(cells) <= _MAX_NUMBERED_CELLS
    columns = min(len(cells), 8 if is_numbered else 32)
    starts = range(0, len(cells), columns)
    codes = [shown.index(names[0]) for names in in_cells]
    trace = {
        "type": "heatmap",
        "z": [codes[start : start + columns] for start in starts],
        "y": [str(start * per_cell) for start in starts],
        "hovertext": [hover[start : start + columns] for start in starts],
        "hoverinfo": "text",
        "hoverongaps": False,
        # Each code lies in the middle of a band of one colour.
        "colorscale": [
            [(code + edge) / len(shown), _COLOURS[name]]
            for code, name in enumerate(shown)
            for edge in (0, 1)
        ],
        **{"zmin": -0.5, "zmax": len(shown) - 0.5, "showscale": False, "xgap": 1, "ygap": 1},
    }
    if is_numbered:
        numbers = [str(rank) for rank in range(nranks)] + [""] * columns
        trace["text"] = [numbers[start : start + columns] for start in starts]
        trace["texttemplate"] = "%{text}"
    figure = charts.figure(
        [trace],
        xaxis={"visible": False, "fixedrange": True},
        yaxis=charts.ROWS_FROM_TOP
        | {"visible": not is_numbered, "showgrid": False, "fixedrange": True, "nticks": 8},
        margin={"l": 0, "r": 0, "t": 4, "b": 4},
    )
    caption = "" if is_numbered else "Each row is labelled with its first rank."
    if per_cell > 1:
        caption += f" A cell covers {per_cell:,} ranks. If their states differ, it shows the"
        caption += " state that comes first in the legend."
    height_px = 8 + len(starts) * (40 if is_numbered else 14)
    return [
        Legend([(_name_state(name), _COLOURS[name]) for name in shown]),
        Chart("ranks", figure | charts.NO_TOOLBAR, height_px),
        Text(caption, look="quiet") if caption else None,
    ]


def _timeline_section(result: DiagnoseResult) -> Section | None:
    if not (moments := result.timeline):
        return None
    rows = [
        (
            moment.time,
            format_ranges(moment.ranks) or None,
            f"{_name_state(moment.state)}: {shorten(moment.detail, _MAX_TEXT_CHARACTERS)}",
        )
        for moment in moments[:_MAX_ROWS]
    ]
    note = (
        "Each host has its own clock, so events that are close in time may be in the wrong order. "
        "Times from dumps are in UTC, and times from logs are in their host's time zone."
    )
    blocks = [
        _timeline_chart(moments[:_MAX_MOMENTS_DRAWN]) if len(moments) > 1 else None,
        Table(("first at", "ranks", "what happened"), rows, text_columns=3),
        _note_on_rest(len(moments)),
        Text(note, look="quiet"),
    ]
    return Section("timeline", "Timeline", blocks)


def _timeline_chart(moments: Sequence[Moment]) -> Chart:
    """Return a row for each entry, with a line from its first rank's time to its last one's."""
    traces = [
        charts.scatter(
            "lines+markers",
            x=[moment.first_s, moment.last_s],
            y=[row, row],
            line={"color": _COLOURS[moment.state], "width": 4},
            marker={"size": 10},
            hovertext=charts.escape_label(f"{moment.time} {shorten(moment.detail, 60)}"),
            hoverinfo="text",
            cliponaxis=False,
        )
        for row, moment in enumerate(moments)
    ]
    labels = list(map(_label_moment, moments))
    rows = {"tickvals": list(range(len(moments))), "ticktext": labels, "zeroline": False}
    figure = charts.figure(
        traces,
        "seconds since the first entry",
        yaxis=rows | {"range": [len(moments) - 0.5, -0.5]},
        margin={"t": 8},
        showlegend=False,
    )
    return Chart("timeline", figure | charts.NO_TOOLBAR, height_px=70 + 28 * len(moments))


def _label_moment(moment: Moment) -> str:
    """Return a label that is short enough for a telephone, such as `rank 2 failed`."""
    count = _count_ranks(moment.ranks)
    who = f"rank {moment.ranks[0][0]}" if count == 1 else f"{count:,} ranks"
    return f"{who} {_name_state(moment.state)}" if count else _name_state(moment.state)


def _count_ranks(ranges: Sequence[Sequence[int]]) -> int:
    return sum(last - first + 1 for first, last in ranges)


def _lines_section(result: DiagnoseResult) -> Section | None:
    blocks = [
        Text(f"{format_place(line)}: {shorten(line.text, _MAX_TEXT_CHARACTERS)}", look="code")
        for line in result.lines[:_MAX_ROWS]
    ]
    if not blocks:
        return None
    return Section(
        "lines", "Log lines behind the verdict", [*blocks, _note_on_rest(len(result.lines))]
    )


def _files_section(result: DiagnoseResult) -> Section | None:
    if not result.read:
        return None
    incomplete = [file for file in result.read if file.why or file.unread]
    whole = [file for file in result.read if not (file.why or file.unread)]
    reasons = [(file.file, _why_incomplete(file)) for file in incomplete[:_MAX_ROWS]]
    sizes = [(file.file, file.kind, f"{file.lines:,}") for file in whole[:_MAX_ROWS]]
    first = f", the first {_MAX_ROWS} of {len(whole):,}" if len(whole) > _MAX_ROWS else ""
    blocks = [
        Table(("file", "why"), reasons, 2, caption="Not fully read"),
        _note_on_rest(len(incomplete)),
        Table(("file", "kind", "lines"), sizes, 2, f"Files read{first}", is_folded=True),
    ]
    return Section("files", "Files", blocks)


def _why_incomplete(file: FileRead) -> str:
    return file.why or f"{file.unread:,} of {file.lines:,} lines are truncated or ambiguous"


def _name_state(state: str) -> str:
    return state.replace("-", " ")


def _note_on_rest(count: int) -> Text | None:
    more = count - _MAX_ROWS
    return Text(f"--json lists {more:,} more.", "quiet") if more > 0 else None
