"""Formats a sweep as text: a line for each size of each series, then the laws of growth. Also
formats the list of stored runs. Repeats are shown as their median and the largest deviation from
it.
"""

from collections.abc import Sequence
from datetime import datetime
from statistics import median

from emucoll.harness.formatting import (
    format_number,
    format_quantity,
    pluralize,
    printable,
)
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.results.analysis.growth import CONSTANT, MIN_SIZES, TERMS
from emucoll.harness.results.metrics import metrics_of
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import RESULT_FILE, SWEEP_PICTURE_FILE
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment
from emucoll.harness.scaling.sweep.schema import KeptRun, Law, RunsResult, StoredRun, SweepResult
from emucoll.harness.scaling.sweep.spec import SweepSpec, points_of
from emucoll.harness.spec.series import series_key, series_names

_COLUMNS: dict[str, tuple[str, str, float]] = {
    "total_s": ("total", "(s)", 1.0),
    "formation_s": ("formation", "(s)", 1.0),
    "ranks.cpu_s": ("cpu ranks", "(s)", 1.0),
    "store.cpu_s": ("cpu store", "(s)", 1.0),
    "root.cpu_s": ("cpu root", "(s)", 1.0),
    "rss_bytes_per_rank": ("memory", "(KiB/rank)", 1024.0),
}
"""The metrics that the table shows if a run has them: the column's title, its unit, and the value
by which the metric is divided to be in that unit.
"""


def render_sweep(result: SweepResult) -> str:
    """Return the text of a whole sweep, for stdout; it ends with a newline."""
    spec = result.spec
    assert spec is not None, "a sweep that has run has a spec"
    out = printable(spec.out).rstrip("/")
    blocks = [
        wrap_comment(
            f"{len(result.points)} runs: {len(spec.runs)} specs, {spec.repeat} times each, in "
            "random order; the median of the repeats, and how far off the furthest is"
        ),
        _points_table(spec, result.points),
        _laws_table(result.laws),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        failure_lines(result),
        [
            f"# Result: {out}/{RESULT_FILE}, picture: {out}/{SWEEP_PICTURE_FILE}"
            if is_saved(result)
            else f"# Result: not kept whole in {out}",
            f"# emucoll runs --in {out} lists the runs, emucoll show ID --in {out} shows one",
        ],
    ]
    return join_blocks(blocks)


def _points_table(spec: SweepSpec, results: Sequence[RunResult]) -> list[str]:
    """Return the table of all runs, with a line for each size of each series."""
    names = series_names(spec.runs)
    groups: dict[tuple[str, int], list[RunResult]] = {}
    for point, result in zip(points_of(spec), results, strict=True):
        groups.setdefault((names[series_key(point.spec)], point.spec.nranks), []).append(result)
    values = {key: [metrics_of(each) for each in of if each.ok] for key, of in groups.items()}
    shown = [name for name in _COLUMNS if any(name in one for of in values.values() for one in of)]
    rows: list[tuple[str, ...]] = [
        ("what", "ranks", "ok", *(_COLUMNS[name][0] for name in shown)),
        ("", "", "", *(_COLUMNS[name][1] for name in shown)),
    ]
    for (what, n), of in sorted(groups.items()):
        metrics = values[what, n]
        cells = (
            _median_and_spread(
                [one[name].value / _COLUMNS[name][2] for one in metrics if name in one]
            )
            for name in shown
        )
        rows.append((what, str(n), f"{len(metrics)}/{len(of)}", *cells))
    head, units, *body = align(rows, indent="  ")
    return [f"#{head[1:]}", f"#{units[1:]}", *body]


def _median_and_spread(values: Sequence[float]) -> str:
    """Return the median, and how far the value furthest from it is away, in percent."""
    if not values:
        return "-"
    middle = median(values)
    off = max(abs(each - middle) for each in values)
    return f"{middle:.4g} ±{off / middle:.0%}" if off else f"{middle:.4g}"


def _laws_table(laws: Sequence[Law]) -> list[str]:
    """Return the table of the laws of growth, or a line that says how many sizes they need."""
    most = max((len(each.sizes) for each in laws), default=1)
    if most < MIN_SIZES:
        return [f"# {most} size{'s' if most > 1 else ''}: a law of growth needs {MIN_SIZES}"]
    rows: list[tuple[str, ...]] = [("of", "metric", "law", "exponent", "smallest", "largest")]
    for each in laws:
        exponent = "-"
        if each.exponent is not None:
            exponent = (
                f"{each.exponent:.2f} [{format_number(each.low)}, {format_number(each.high)}]"
            )
        ends = (format_quantity(each.values[at], each.unit) for at in (0, -1))
        rows.append((each.of, each.metric, _growth_text(each), exponent, *ends))
    return align(rows, left=3)


def _growth_text(law: Law) -> str:
    """Return a law as text. If the values fit more than two laws, only the slowest and the fastest
    are named: the others lie between them. A metric that shows no growth is called constant even
    though slow growth may hide in it.
    """
    if law.law == CONSTANT:
        return law.law
    if len(law.laws) < 3:
        return " or ".join(law.laws) or law.law
    slowest, *_, fastest = sorted(law.laws, key=list(TERMS).index)
    return f"{slowest} to {fastest}"


def render_runs(result: RunsResult) -> str:
    """Return the list of stored runs, for stdout; it ends with a newline."""
    lines = []
    columns = ("id", "ranks", "ok", "total", "formation", "cpu", "finished")
    if result.of is not None:
        head, *body = align([columns, *map(_run_row, result.runs)], indent="  ")
        count = f"# {len(result.runs)} of {result.of} runs in {printable(result.directory or '')}"
        lines += [f"#{head[1:]}", *body, count]
    if result.history or result.of is None:
        rows = [(*columns, "commit", "kind", "what"), *map(_kept_run_row, result.history)]
        head, *body = align(rows, indent="  ")
        lines += [f"#{head[1:]}", *body, f"# {pluralize(len(body), 'run')} from the history"]
    return "".join(f"{line}\n" for line in lines)


def _kept_run_row(run: KeptRun) -> tuple[str, ...]:
    """Return the row of a run of the history in the list."""
    commit = "-" if run.commit is None else run.commit.label
    return (*_run_row(run), commit, run.kind or "-", run.plan or f"{run.formation} {run.allgather}")


def _run_row(run: StoredRun) -> tuple[str, ...]:
    """Return the row of a stored run in the list."""
    finished = datetime.fromtimestamp(run.finished_at).astimezone()
    times = (run.total_s, run.formation_s, run.cpu_s)
    seconds = ("-" if each is None else f"{each:.3f} s" for each in times)
    ok = "yes" if run.ok else "no"
    return (printable(run.id), str(run.nranks), ok, *seconds, f"{finished:%Y-%m-%d %H:%M:%S}")
