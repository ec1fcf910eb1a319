"""Builds the report of a sweep: a row for each size of each series, then how the metrics grow."""

import shlex
from collections.abc import Mapping, Sequence
from operator import itemgetter
from statistics import median

from emucoll.harness.formatting import format_number, format_quantity, pluralize
from emucoll.harness.report.common import describe_build, describe_saving
from emucoll.harness.report.model import Block, Line, Report, Section, Table
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.file_names import SWEEP_CHART_FILE
from emucoll.harness.results.metrics import extract_metrics
from emucoll.harness.results.program_lines import name_line
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.sweep.growth import format_growth
from emucoll.harness.scaling.sweep.ranking import group_repeats
from emucoll.harness.scaling.sweep.schema import Law, LineLaw, SweepResult
from emucoll.harness.scaling.sweep.spec import Point, SweepSpec, list_points
from emucoll.harness.scaling.sweep.verdict import build_verdict, is_undecided
from emucoll.harness.scaling.sweep.workloads import SWEEPS, WorkloadSweep, sweep_of
from emucoll.harness.spec.library import library_names

_HEADINGS = {
    "total_s": "total\n(s)",
    "formation_s": "formation\n(s)",
    "ranks.cpu_s": "ranks CPU\n(s)",
    "store.cpu_s": "store CPU\n(s)",
    "root.cpu_s": "root CPU\n(s)",
    "rss_bytes_per_rank": "memory\n(KiB/rank)",
    "ranks.requests": "requests",
    "ranks.connections": "connections",
    "ranks.bytes": "ranks sent\n(B)",
    "store.bytes": "store sent\n(B)",
    "store.requests": "store\nrequests",
    "script.cpu_s": "CPU\n(s/rank)",
    "script.peak_rss_bytes": "memory\n(MiB/rank)",
    "script.groups": "groups",
    "script.collectives": "collectives",
    "script.collective_bytes": "their size\n(B)",
    "library.chain": "longest\nchain",
    "library.root_descriptors": "root's\ndescriptors",
    "library.cpu_s": "CPU\n(s/rank)",
    "library.timers.bootstrap": "bootstrap\n(s)",
    "library.timers.allgathers": "allgathers\n(s)",
    "library.timers.connections": "connections\n(s)",
    "library.timers.rest": "rest\n(s)",
    "library.peak_rss_bytes": "memory\n(MiB/rank)",
}
_DIVISORS = {
    "rss_bytes_per_rank": 1024,
    "library.peak_rss_bytes": 1024**2,
    "script.peak_rss_bytes": 1024**2,
}
"""What a metric is divided by to be in the unit of its heading, where that is not 1."""
_END_HEADINGS = ("smallest\nrun", "largest\nrun")
_MAX_LINES_SHOWN = 6
"""The most rows about the lines of one program or script."""


def build_report(result: SweepResult) -> Report:
    """Return the report of a sweep, without charts."""
    spec = result.spec
    assert spec is not None, "a sweep that has run has a spec"
    runs = dict(zip(list_points(spec), result.points, strict=True))
    runs_by_layout: dict[WorkloadSweep, dict[Point, RunResult]] = {
        key: {} for key in SWEEPS.values()
    }
    for point, run in runs.items():
        runs_by_layout[sweep_of(point.spec)][point] = run
    used = {layout: own for layout, own in runs_by_layout.items() if own}
    programs = dict.fromkeys(line.of for line in result.lines)
    tables: list[Block] = [
        _library_lines(result.points),
        *(_runs_table(group_repeats(spec, own), layout) for layout, own in used.items()),
        _growth_table(result.laws, any(layout.compares_builds for layout in used)),
        *(_lines_table(result.lines, program) for program in programs),
    ]
    failures = _failures_section(runs)
    listing = f"To list the runs, run `emucoll runs --in {shlex.quote(spec.out)}`."
    return Report(
        result=result,
        title=f"A sweep of {pluralize(len(runs), 'run')}",
        verdict=build_verdict(result, spec, runs),
        sections=[failures, Section("numbers", "Results", tables)],
        setup=_describe_setup(spec),
        saved=f"{describe_saving(result, spec.out, SWEEP_CHART_FILE)} {listing}",
        explains_error=failures is not None,
    )


def _describe_setup(spec: SweepSpec) -> str:
    if spec.repeat == 1:
        return "Each combination of options ran once, in random order."
    return (
        f"Each combination of options ran {spec.repeat:,} times, in random order. The tables show "
        "the median of the repeats, and ± is the largest deviation from it."
    )


def _failures_section(runs: Mapping[Point, RunResult]) -> Section | None:
    rows = [
        (point.spec.nranks, point.id, None if run.error is None else run.error.what)
        for point, run in runs.items()
        if not run.ok
    ]
    rows.sort(key=lambda row: row[0])
    table = Table(("ranks", "run", "failure"), rows, 0, extra_text_columns=("run", "failure"))
    title = "Unfinished runs" if is_undecided(runs.values()) else "Failed runs"
    return Section("fails", title, [table]) if rows else None


def _library_lines(results: Sequence[RunResult]) -> list[Line]:
    """Return a line for each real library, which says what its name in the tables stands for."""
    paths = [run.spec.library if run.spec else None for run in results]
    builds = {path: run.library for path, run in zip(paths, results, strict=True) if run.library}
    lines = []
    for path, name in library_names(dict.fromkeys(filter(None, paths))).items():
        build = describe_build(builds[path]) if path in builds else "no run succeeded"
        lines.append(Line(f"{name}: {build}, {path}"))
    return lines


def _runs_table(
    repeats: Mapping[tuple[str, int], Sequence[RunResult]], layout: WorkloadSweep
) -> Table:
    """Return a row for each size of each series, with the medians of its successful repeats."""
    succeeded = (run for runs in repeats.values() for run in runs if run.ok)
    available = {metric for run in succeeded for metric in extract_metrics(run)}
    shown = [metric for metric in layout.columns if metric in available]
    order = sorted(repeats, key=itemgetter(1)) if layout.compares_builds else sorted(repeats)
    rows = []
    for series, nranks in order:
        runs = repeats[series, nranks]
        found = [extract_metrics(run) for run in runs if run.ok]
        cells = []
        for metric in shown:
            values = [metrics[metric].value for metrics in found if metric in metrics]
            cells.append(_median_and_spread([value / _DIVISORS.get(metric, 1) for value in values]))
        rows.append((series, nranks, f"{len(found)}/{len(runs)}", *cells))
    head = ("workload", "ranks", "runs\nok", *(_HEADINGS.get(name, name) for name in shown))
    return Table(head, rows, is_data=True)


def _median_and_spread(values: Sequence[float]) -> str | None:
    """Return the median, and the largest deviation from it in percent."""
    if not values:
        return None
    middle = median(values)
    deviation = max(abs(value - middle) for value in values)
    return f"{middle:.4g} ±{deviation / middle:.0%}" if deviation and middle else f"{middle:.4g}"


def _growth_table(fits: Sequence[Law], by_metric: bool) -> Table | None:
    """Return how each metric grows with the ranks; None if there are too few sizes. With
    `by_metric`, the rows of one metric stand together, and not those of one series.
    """
    if all(len(fit.sizes) < MIN_SIZES for fit in fits):
        return None
    if by_metric:
        metrics = [fit.metric for fit in fits]
        fits = sorted(fits, key=lambda fit: metrics.index(fit.metric))
    rows = []
    for fit in fits:
        exponent = None
        if fit.exponent is not None:
            exponent = f"{fit.exponent:.2f} [{format_number(fit.low)}, {format_number(fit.high)}]"
        ends = (format_quantity(value, fit.unit) for value in (fit.values[0], fit.values[-1]))
        rows.append((fit.of, fit.metric, format_growth(fit), exponent, *ends))
    head = ("workload", "metric", "growth", "exponent", *_END_HEADINGS)
    caption = (
        "How each metric grows with the number of ranks, n. The exponent of n is followed by its "
        "95% confidence interval. `none fits` means that the values follow none of the usual "
        "classes, such as n, n log n or n², so go by the exponent."
    )
    return Table(head, rows, text_columns=3, caption=caption)


def _lines_table(lines: Sequence[LineLaw], series: str) -> Block:
    """Return the lines of one series whose traffic grows fastest, and the code of the first."""
    shown = [line for line in lines if line.of == series][:_MAX_LINES_SHOWN]
    fastest = shown[0]
    if len(fastest.sizes) < MIN_SIZES:
        return None
    rows = [
        (
            *(line.operation, line.metric, format_growth(line)),
            *(f"{value:,.0f}" for value in (line.values[0], line.values[-1])),
            name_line(line.location, line.function),
        )
        for line in shown
    ]
    head = ("operation", "metric", "growth", *_END_HEADINGS, "line")
    code = f": {fastest.code}" if fastest.code else "."
    return [
        Line(f"The traffic of {series} grows fastest at {fastest.location}{code}"),
        Table(head, rows, text_columns=3, extra_text_columns=("line",)),
    ]
