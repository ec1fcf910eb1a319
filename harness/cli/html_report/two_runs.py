"""The report about two runs, A and B, beside each other."""

from dataclasses import replace
from pathlib import Path

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report import ranks, verdict
from emucoll.harness.cli.html_report.build import render_page
from emucoll.harness.cli.html_report.loader import Material, load_material
from emucoll.harness.cli.html_report.schema import Missing, ReportResult
from emucoll.harness.formatting import format_bytes, format_count, format_seconds
from emucoll.harness.report.model import (
    PALETTE,
    Block,
    Chart,
    Legend,
    Section,
    Table,
    Text,
    escape_label,
    layout,
)
from emucoll.harness.results.environment import environment_differences
from emucoll.harness.results.metrics import Metric, is_common_metric, metrics_of
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import PAIR_FILE, check_file_writable, save_file
from emucoll.harness.scaling.history.store import History

SIDES = ("A", "B")


def write_pair_report(directories: list[str], out: str | None) -> ReportResult:
    """Write the page about the runs in two directories, to `out` or into the second directory.
    Raises UsageError.
    """
    (first, a), (second, b) = map(_load_run, directories)
    file = str(Path(second.directory, PAIR_FILE)) if out is None else out
    check_file_writable(file)
    parts = [
        _verdicts([first, second], a, b),
        _differences(a, b),
        _phases(a, b),
        _metrics(a, b),
        _ranks("A", first),
        _ranks("B", second),
    ]
    shown = [each for each in parts if isinstance(each, Section)]
    missing = [each for each in parts if isinstance(each, Missing)]
    page = render_page("Two runs", shown, missing).encode(errors="backslashreplace")
    save_file(page, file)
    names = [each.name for each in shown]
    return ReportResult(
        ok=True, of=a.schema, file=file, bytes=len(page), sections=names, missing=missing
    )


def _load_run(directory: str) -> tuple[Material, RunResult]:
    """Return what a run has left in a directory. Raises UsageError for anything else."""
    material = load_material(directory)
    if not isinstance(material, Material) or not isinstance(material.result, RunResult):
        raise UsageError(
            f"{directory} holds {material.result.schema}: expected two single runs; emucoll "
            "compare takes sweeps"
        )
    return material, material.result


def _verdicts(materials: list[Material], a: RunResult, b: RunResult) -> Section:
    """Return which run is which, each with its own verdict and warnings."""
    blocks: list[Block] = []
    if a.total_s and b.total_s and a.kind == b.kind:
        ratio = f"B took {b.total_s / a.total_s:.3g} times as long as A ({a.kind}, one run each)."
        blocks.append(Text(ratio, "lead"))
    history = History()
    commits = {
        history.library.folder(run.id): f"run {run.id} at {run.commit.label}, {run.commit.subject}"
        for run in history.entries()
        if run.commit is not None
    }
    for side, colour, material in zip(SIDES, PALETTE, materials, strict=False):
        result = material.result
        label = "" if result.spec is None else f"{result.spec.label}, "
        source = commits.get(material.directory, material.directory)
        blocks.append(Legend([(f"{side}: {label}{source}", colour)]))
        blocks += verdict.section(material).blocks
        blocks += [Text(f"{each.code}: {each.text}", "quiet") for each in result.warnings]
    return Section("verdict", "Verdicts", blocks)


def _differences(a: RunResult, b: RunResult) -> Section:
    """Return the options in which the runs differ, and how their machines do."""
    of_a, of_b = (msgspec.to_builtins(run.spec) or {} for run in (a, b))
    rows = [
        (name, *("-" if each.get(name) is None else str(each[name]) for each in (of_a, of_b)))
        for name in of_a | of_b
        if name != "out" and of_a.get(name) != of_b.get(name)
    ]
    blocks: list[Block] = [Table(("option", *SIDES), rows, words=3) if rows else Text("No option.")]
    if a.kind != b.kind:
        blocks.append(Text(f"A is {a.kind} and B {b.kind}: only counts compare.", "bad"))
    elif machines := environment_differences(a.environment, b.environment):
        blocks.append(Text(f"The machines differ: {', '.join(machines)}.", "bad"))
    return Section("differences", "What differs", blocks)


def _phases(a: RunResult, b: RunResult) -> Section | Missing:
    """Return two bars for each phase, and the same in numbers."""
    means = [
        {p.name: Metric(p.mean_s, "s", "time") for p in run.phases if p.mean_s is not None}
        for run in (a, b)
    ]
    names = sorted(means[0] | means[1])
    if not names:
        return Missing(what="time", why="both runs failed", next="mend what the verdicts name")
    bars = [
        {
            "type": "bar",
            "orientation": "h",
            "name": f"{side} ({run.kind})",
            "y": [escape_label(name) for name in names],
            "x": [own[name].value if name in own else None for name in names],
            "marker": {"color": colour},
        }
        for side, run, own, colour in zip(SIDES, (a, b), means, PALETTE, strict=False)
    ]
    figure = {"data": bars, "layout": layout("mean seconds", yaxis={"autorange": "reversed"})}
    chart = Chart("phases", figure, 110 + 32 * len(names))
    return Section("time", "Time by phase", [chart, _table("phase", names, *means)])


def _metrics(a: RunResult, b: RunResult) -> Section:
    """Return the totals, counts and memory of both runs."""
    of_a, of_b = metrics_of(a), metrics_of(b)
    noise = "Counts are exact. Measured seconds vary: emucoll compare judges sweeps with repeats."
    table = _table("metric", [name for name in of_a | of_b if is_common_metric(name)], of_a, of_b)
    return Section("counts", "Totals and work", [table, Text(noise, "quiet")])


def _table(what: str, names: list[str], a: dict[str, Metric], b: dict[str, Metric]) -> Table:
    """Return the values of these names on both sides, with their ratio."""
    formats = {"s": format_seconds, "B": format_bytes, "": format_count}
    rows = []
    for name in names:
        one, other = a.get(name), b.get(name)
        cells = ("-" if each is None else formats[each.unit](each.value) for each in (one, other))
        ratio = f"{other.value / one.value:.3g}" if one and other and one.value else "-"
        rows.append((name, *cells, ratio))
    return Table((what, *SIDES, "B ÷ A"), rows)


def _ranks(side: str, material: Material) -> Section | Missing:
    """Return one side's picture of all ranks, under names of its own."""
    found, name = ranks.section(material), f"ranks-{side.lower()}"
    if isinstance(found, Missing):
        return msgspec.structs.replace(found, what=name)
    blocks = [
        replace(each, name=f"{name}-{each.name}") if isinstance(each, Chart) else each
        for each in found.blocks
    ]
    return Section(name, f"{found.title}: {side}", blocks)
