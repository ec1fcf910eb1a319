"""Builds the page that shows two runs, A and B, side by side."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from emucoll.harness.formatting import format_metric, format_or_dash
from emucoll.harness.report import charts
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.html.sections import verdict_section
from emucoll.harness.report.model import Block, Chart, Missing, Page, Section, Table, Text
from emucoll.harness.report.phase_colours import Colours, phase_colours
from emucoll.harness.results.environment import environment_differences
from emucoll.harness.results.metrics import (
    LIBRARY_METRICS,
    SCRIPT_METRICS,
    Metric,
    extract_metrics,
    is_common_metric,
)
from emucoll.harness.results.program_lines import depends_on_timing
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.runtime.report.phase_chart import longest_phases
from emucoll.harness.runtime.report.ranks_chart import ranks_section
from emucoll.harness.runtime.report.tables import is_partial
from emucoll.harness.scaling.compare.report import lines_table
from emucoll.harness.scaling.compare.runs import changed_traffic
from emucoll.harness.spec.workloads import workload_of

_HATCHED = {"shape": "/", "fillmode": "overlay", "fgcolor": "var(--page)", "size": 6}
"""The pattern of A's bars. Their colours are those of the phases, as B's are."""


class Side(NamedTuple):
    """One of the two runs."""

    result: RunResult
    source: str
    """Its directory, or its id and commit in the history."""
    recording: Recording | None
    command: str
    """How to repeat the run, as advice if it has no recording."""


def two_runs_page(a: Side, b: Side) -> Page:
    """Return a page with both verdicts, the options that differ, the numbers side by side, and each
    run's own section about its ranks.
    """
    colours = phase_colours(longest_phases(a.result, b.result))
    sections = [
        _verdicts_section(a, b),
        _differences_section(a.result, b.result),
        _phases_section(a.result, b.result, colours),
        _metrics_section(a.result, b.result),
    ]
    for letter, side in (("A", a), ("B", b)):
        if side.result.spec is None or not workload_of(side.result.spec).why_not_traced:
            ranks = ranks_section(side.result, side.recording, colours, side.command)
            sections.append(_label_section(letter, ranks))
    return Page("Two runs", sections)


def _verdicts_section(a: Side, b: Side) -> Section:
    """Return the ratio of the total times, then each run's source, verdict and warnings."""
    blocks: list[Block] = []
    # A measured time cannot be compared with a simulated one.
    if a.result.total_s and b.result.total_s and a.result.kind == b.result.kind:
        ratio = b.result.total_s / a.result.total_s
        text = f"B took {ratio:.3g} times as long as A ({a.result.kind}, one run each)."
        for letter, side in (("A", a), ("B", b)):
            if any(map(is_partial, side.result.allgathers)):
                text += f" {letter} ran only some of its AllGather steps."
        blocks.append(Text(text, look="lead"))
    for letter, (result, source, *_) in (("A", a), ("B", b)):
        label = "" if result.spec is None else f"{result.spec.label}, "
        blocks.append(Text(f"{letter}: {label}{source}", look="heading"))
        blocks += verdict_section(build_report(result)).blocks
        blocks += [Text(f"{code}: {text}", "quiet") for code, text in warning_notes(result).entries]
    return Section("verdict", "Verdicts", blocks)


def _differences_section(a: RunResult, b: RunResult) -> Section:
    """Return the options in which the runs differ, and how their machines differ."""
    spec_a, spec_b = (msgspec.to_builtins(run.spec) or {} for run in (a, b))
    rows = [
        (option, format_or_dash(spec_a.get(option)), format_or_dash(spec_b.get(option)))
        for option in spec_a | spec_b
        # Two runs always differ in their output folder.
        if option != "out" and spec_a.get(option) != spec_b.get(option)
    ]
    table = Table(("option", "A", "B"), rows, text_columns=3)
    blocks = [table.unless_empty() or Text("Both runs had the same options.")]
    if a.kind != b.kind:  # one is measured, and the other simulated
        note = f"A is {a.kind} and B is {b.kind}, so only their counts can be compared."
        blocks.append(Text(note, look="bad"))
    elif differences := environment_differences(a.environment, b.environment):
        blocks.append(Text(f"The machines differ: {', '.join(differences)}.", look="bad"))
    return Section("differences", "Differences in setup", blocks)


def _phases_section(a: RunResult, b: RunResult, colours: Colours) -> Section | Missing:
    """Return each phase's mean time in both runs, as bars and as a table."""
    means_a, means_b = _phase_means(a), _phase_means(b)
    names = sorted(means_a | means_b)
    if not names:
        return Missing("time", "Both runs failed.", "Fix the failures that the verdicts describe.")
    fill = charts.flat_fill([colours.get(name, charts.OTHER) for name in names])
    bars = [
        charts.horizontal_bars(
            name=f"{letter} ({run.kind})",
            y=[charts.escape_label(name) for name in names],
            x=[means[name].value if name in means else None for name in names],
            marker=fill | {"pattern": _HATCHED} if letter == "A" else fill,
            text=[letter if name in means else "" for name in names],
            textposition="outside",
            cliponaxis=False,
            hovertemplate="%{y}: %{x:.4g} s<extra>%{fullData.name}</extra>",
        )
        for letter, run, means in (("A", a, means_a), ("B", b, means_b))
    ]
    x_title = "mean seconds per rank"
    figure = charts.figure(bars, x_title, yaxis=charts.ROWS_FROM_TOP, showlegend=False)
    caption = f"A ({a.kind}) has hatched bars, and B ({b.kind}) has solid bars."
    chart = Chart("phases", figure, 110 + 36 * len(names), caption)
    return Section("time", "Time by phase", [chart, _ratio_table("phase", names, means_a, means_b)])


def _phase_means(run: RunResult) -> dict[str, Metric]:
    """Return the mean seconds of each of the run's phases that has a time, by name."""
    means = [(phase.name, phase.mean_s) for phase in run.phases]
    return {name: Metric(mean, unit="s", kind="time") for name, mean in means if mean is not None}


def _metrics_section(a: RunResult, b: RunResult) -> Section:
    """Return the totals, counts and memory of both runs."""
    metrics_a, metrics_b = extract_metrics(a), extract_metrics(b)
    own = (*LIBRARY_METRICS, *SCRIPT_METRICS)
    names = [name for name in metrics_a | metrics_b if is_common_metric(name) or name in own]
    table = _ratio_table("metric", names, metrics_a, metrics_b)
    note = (
        "Counts are exact, but measured times vary from run to run. To tell a change from noise, "
        "run two sweeps with repeats and pass them to `emucoll compare`."
    )
    if depends_on_timing(a) or depends_on_timing(b):
        note = "The program polled or lost races, so its counts vary from run to run."
    lines = lines_table(changed_traffic(a, b), "Source lines that differ from A to B")
    return Section("counts", "Totals and work", [table, Text(note, "quiet"), lines.unless_empty()])


def _ratio_table(
    heading: str, names: Sequence[str], a: dict[str, Metric], b: dict[str, Metric]
) -> Table:
    """Return a row for each name, with its value in A and in B, and their ratio."""
    rows = []
    for name in names:
        in_a, in_b = metrics = a.get(name), b.get(name)  # None if a run lacks the metric
        values = (metric and format_metric(metric.value, metric.unit) for metric in metrics)
        ratio = f"{in_b.value / in_a.value:.3g}" if in_a and in_b and in_a.value else None
        rows.append((name, *values, ratio))
    return Table((heading, "A", "B", "B ÷ A"), rows)


def _label_section(letter: str, ranks: Section | Missing) -> Section | Missing:
    """Put a run's letter (A or B) into the names of its section about ranks and of that section's
    charts, since names must be unique on a page that shows two runs.
    """
    name = f"ranks-{letter.lower()}"
    if isinstance(ranks, Missing):
        return replace(ranks, what=name)  # `what` is the name of the section that is missing
    blocks = [
        replace(block, name=f"{name}-{block.name}") if isinstance(block, Chart) else block
        for block in ranks.blocks
    ]
    return Section(name, f"{ranks.title}: {letter}", blocks)
