"""Builds the page that shows two runs, A and B, side by side."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from emucoll.harness.formatting import format_metric, format_or_dash
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Legend, Missing, Page, Section, Table, Text
from emucoll.harness.results.environment import environment_differences
from emucoll.harness.results.metrics import (
    LIBRARY_METRICS,
    Metric,
    extract_metrics,
    is_common_metric,
)
from emucoll.harness.results.program_lines import TRAFFIC, changed_lines, depends_on_timing
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.html_report import verdict_section
from emucoll.harness.scaling.compare.report import lines_table

_COLOURS = charts.assign_colours(("A", "B"))


class Side(NamedTuple):
    """One of the two runs."""

    result: RunResult
    source: str
    """Its directory, or its id and commit in the history."""
    ranks: Section | Missing
    """The section about ranks over time, as on the run's own page."""


def two_runs_page(a: Side, b: Side) -> Page:
    """Return a page with both verdicts, the options that differ, the numbers side by side, and each
    run's own section about its ranks.
    """
    comparisons = (_differences_section, _phases_section, _metrics_section)
    sections = [_verdicts_section(a, b), *(build(a.result, b.result) for build in comparisons)]
    return Page("Two runs", [*sections, _label_section("A", a.ranks), _label_section("B", b.ranks)])


def _verdicts_section(a: Side, b: Side) -> Section:
    """Return the ratio of the total times, then each run's source, verdict and warnings."""
    blocks: list[Block] = []
    # A measured time cannot be compared with a simulated one.
    if a.result.total_s and b.result.total_s and a.result.kind == b.result.kind:
        ratio = b.result.total_s / a.result.total_s
        text = f"B took {ratio:.3g} times as long as A ({a.result.kind}, one run each)."
        blocks.append(Text(text, look="lead"))
    for letter, (result, source, _) in (("A", a), ("B", b)):
        label = "" if result.spec is None else f"{result.spec.label}, "
        blocks.append(Legend([(f"{letter}: {label}{source}", _COLOURS[letter])]))
        blocks += verdict_section(result).blocks
        warnings = (f"{warning.code}: {warning.text}" for warning in result.warnings)
        blocks += [Text(warning, look="quiet") for warning in warnings]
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
    table = Table(
        ("option", "A", "B"), rows, text_columns=3
    )  # all three columns are aligned as words
    blocks = [table.unless_empty() or Text("No option.")]
    if a.kind != b.kind:  # one is measured, and the other simulated
        blocks.append(Text(f"A is {a.kind} and B {b.kind}: only counts compare.", look="bad"))
    elif differences := environment_differences(a.environment, b.environment):
        blocks.append(Text(f"The machines differ: {', '.join(differences)}.", look="bad"))
    return Section("differences", "What differs", blocks)


def _phases_section(a: RunResult, b: RunResult) -> Section | Missing:
    """Return each phase's mean time in both runs, as bars and as a table."""
    means_a, means_b = _phase_means(a), _phase_means(b)
    names = sorted(means_a | means_b)
    if not names:
        return Missing(what="time", why="both runs failed", next="mend what the verdicts name")
    bars = [
        charts.horizontal_bars(
            name=f"{letter} ({run.kind})",
            y=[charts.escape_label(name) for name in names],
            x=[means[name].value if name in means else None for name in names],
            marker={"color": _COLOURS[letter]},
        )
        for letter, run, means in (("A", a, means_a), ("B", b, means_b))
    ]
    figure = charts.figure(bars, "mean seconds", yaxis={"autorange": "reversed"})
    chart = Chart("phases", figure, height_px=110 + 32 * len(names))
    return Section("time", "Time by phase", [chart, _ratio_table("phase", names, means_a, means_b)])


def _phase_means(run: RunResult) -> dict[str, Metric]:
    """Return the mean seconds of each of the run's phases that has a time, by name."""
    means = [(phase.name, phase.mean_s) for phase in run.phases]
    return {name: Metric(mean, unit="s", kind="time") for name, mean in means if mean is not None}


def _metrics_section(a: RunResult, b: RunResult) -> Section:
    """Return the totals, counts and memory of both runs."""
    metrics_a, metrics_b = extract_metrics(a), extract_metrics(b)
    names = [
        name for name in metrics_a | metrics_b if is_common_metric(name) or name in LIBRARY_METRICS
    ]
    table = _ratio_table("metric", names, metrics_a, metrics_b)
    note = "Counts are exact. Measured seconds vary: emucoll compare judges sweeps with repeats."
    blocks: list[Block] = [table, Text(note, look="quiet")]
    if a.program is not None and b.program is not None:
        if depends_on_timing(a) or depends_on_timing(b):
            blocks[1] = Text(
                "A program has polled or lost races, so its counts vary.", look="quiet"
            )
        changes = [
            change
            for quantity in TRAFFIC
            for change in changed_lines(quantity, a.program.calls, b.program.calls)
        ]
        blocks.append(lines_table(changes, "Lines that differ; A is the base").unless_empty())
    return Section("counts", "Totals and work", blocks)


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
