"""Builds a page's section about the critical path, of a run or at a profile's target: the chain of
ranks and servers that all others waited for, from the start until the last rank is done.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from emucoll.errors import UsageError
from emucoll.harness.formatting import as_sentence, format_duration
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Missing, Section, Table, Text
from emucoll.harness.report.phase_colours import Colours, phase_of
from emucoll.harness.results.forward_compatibility import unknown_names, writer_release
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile.critical_path import critical_path_of_run
from emucoll.harness.scaling.profile.report import PATH_TITLE, critical_path_table
from emucoll.harness.scaling.profile.schema import ProfileResult


def critical_path_to_show(
    result: RunResult | ProfileResult, recording: Recording | None, command: str
) -> list[PathSegment] | Missing:
    """Return a profile's stored critical path, or compute a run's from its recording. If there is
    none, return why. `command` is how to repeat the run.
    """
    if isinstance(result, ProfileResult):
        advice = "See the profile's warnings and its error."
        return result.critical_path or Missing("path", "The target was not simulated.", advice)
    if recording is None or result.spec is None:
        return Missing("path", "The run saved no spans.", f"Run `{command}`, which saves them.")
    if unknown := unknown_names(result.spec):  # such as a plan that a newer release has added
        why = f"This release of emucoll does not know {' and '.join(unknown)}."
        return Missing("path", why, f"Use {writer_release(result)}, which wrote the result.")
    # `who` reads "store", "root 0", "rank 7" or "root or store". Only the servers matter here.
    with_full_queue = {word for queue in result.full_queues for word in queue.who.split()}
    try:
        path = critical_path_of_run(result.spec, recording, with_full_queue & {"root", "store"})
    except UsageError as error:  # the user's own plan cannot be imported from this directory
        advice = "Run `emucoll report` in the directory from which the run's plan can be imported."
        return Missing("path", as_sentence(str(error)), advice)
    return path or Missing.after_failure("path", "No rank entered a phase.", command)


def critical_path_section(
    result: RunResult | ProfileResult, path: list[PathSegment], colours: Colours
) -> Section:
    """Return the path as one row of bars, coloured by phase, and as tables."""
    where, origin = "at the target", "The times are simulated for the target size."
    if isinstance(result, RunResult):
        where, origin = "of the run", f"The times are {result.kind or 'those of the run'}."
    explanation = (
        "The critical path is the chain of ranks and servers that the last rank waited for."
    )
    if path[0].phase == "admission":
        explanation += " Its admission includes the time until the worker first ran the rank."
    phases = _seconds_by(path, _phase)
    legend = [(phase, colours[phase]) for phase in phases if phase in colours]
    if len(legend) < len(phases):
        legend.append(("other phases", charts.OTHER))
    total_s = path[-1].until_s - path[0].from_s
    by_role_and_phase = _seconds_by(path, lambda segment: (_role(segment), segment.phase))
    by_activity = _seconds_by(path, lambda segment: (segment.what,))
    caption = f"Time on the path by phase, {format_duration(total_s)} in total"
    blocks: list[Block] = [
        Text(f"{explanation} {origin}", "quiet"),
        Legend(legend),
        Chart("path", _path_figure(path, colours), height_px=150),
        _shares_table(("role", "phase"), by_role_and_phase, total_s, caption),
        _shares_table(("activity",), by_activity, total_s, "Time on the path by activity"),
        critical_path_table(path, where),
    ]
    return Section("path", PATH_TITLE, blocks)


def path_phases(path: Sequence[PathSegment] | Missing) -> list[str]:
    """Return the phases on the path, the longest first, by the names that their colours have."""
    phases = {} if isinstance(path, Missing) else _seconds_by(path, _phase)
    return [phase for phase in phases if phase != "several"]  # that of merged short segments


def awaited_ranks(path: Sequence[PathSegment] | Missing) -> list[int]:
    """Return the ranks on the path, beginning with the one that has the most time on it."""
    by_name = {} if isinstance(path, Missing) else _seconds_by(path, lambda segment: segment.who)
    return [int(match[1]) for name in by_name if (match := re.fullmatch(r"rank (\d+)", name))]


def _role(segment: PathSegment) -> str:
    return segment.who.partition(" ")[0]  # `rank` of `rank 7`


def _phase(segment: PathSegment) -> str:
    return phase_of(_role(segment), segment.phase)


def _duration_s(segment: PathSegment) -> float:
    return segment.until_s - segment.from_s


def _seconds_by[Key](
    path: Sequence[PathSegment], key: Callable[[PathSegment], Key]
) -> dict[Key, float]:
    """Return the path's seconds for each value of `key`, the largest first."""
    totals = defaultdict[Key, float](float)
    for segment in path:
        totals[key(segment)] += _duration_s(segment)
    return dict(sorted(totals.items(), key=lambda item: -item[1]))


def _shares_table[Cells: tuple[str, ...]](
    head: Sequence[str], totals_s: Mapping[Cells, float], total_s: float, caption: str
) -> Table:
    """Return a row for each of `totals_s`, whose keys are the cells under `head`."""
    rows = [
        (*cells, format_duration(seconds), f"{seconds / total_s:.1%}" if total_s else None)
        for cells, seconds in totals_s.items()
    ]
    return Table((*head, "time", "share"), rows, text_columns=len(head), caption=caption)


def _path_figure(path: Sequence[PathSegment], colours: Colours) -> Json:
    """Return the path as one row of bars."""
    escape = charts.escape_label
    fills = [colours.get(_phase(segment), charts.OTHER) for segment in path]
    bars = charts.horizontal_bars(
        base=[segment.from_s for segment in path],
        x=[_duration_s(segment) for segment in path],
        y=[""] * len(path),  # the same category puts all bars in one row
        text=[f"{escape(segment.phase)}<br>{escape(segment.who)}" for segment in path],
        textposition="inside",
        insidetextanchor="middle",
        textangle=0,
        constraintext="inside",
        customdata=[f"{escape(bar.what)}, {format_duration(_duration_s(bar))}" for bar in path],
        marker={"color": fills, "line": {"color": "var(--page)", "width": 1}},
        hovertemplate="%{text}<br>%{customdata}, from %{base:.6g} s<extra></extra>",
    )
    return charts.figure(
        [bars],
        "seconds",
        barmode="overlay",
        margin={"l": 10},
        yaxis={"visible": False},
        uniformtext={"mode": "hide", "minsize": 11},
    )
