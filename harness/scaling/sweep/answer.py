"""Answers in a few sentences whether a sweep's runs worked, how they grow, and what the largest
took.
"""

import shlex
from collections.abc import Sequence
from statistics import median

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.answer import (
    Statement,
    as_sentence,
    closing_statements,
    join_words,
    render_statements,
)
from emucoll.harness.results.analysis.growth import CONSTANT, MIN_SIZES
from emucoll.harness.results.metrics import extract_metrics
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import SWEEP_CHART_FILE
from emucoll.harness.scaling.sweep.report import format_growth
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_points
from emucoll.harness.spec.series import series_key, series_names

_MAX_SERIES_NAMED = 4
_TIME, _LIBRARY_CPU = "total_s", "library.cpu_s"
"""The metric that the answer is about: of emulated runs, and of a real library's."""
_PLAIN_WARNINGS = {
    "saturated": "This machine's CPUs limited some runs, so their times are not those of a "
    "cluster. Compare their CPU times and their counts instead.",
    "others-kept": "The directory also has other runs, which this result leaves out. To include "
    "them, add their sizes and their --repeat to the command.",
}
_MIN_LEAD = 0.5
"""By how much another metric's exponent must exceed that of the time for it to be named."""


def render_short_sweep(result: SweepResult) -> str:
    """Return the answer for a terminal."""
    assert result.spec is not None, "a sweep that has run has a spec"
    out = result.spec.out
    statements = answer(result)
    if is_saved(result):
        text = f"The runs are in {out}. To list them, run `emucoll runs --in {shlex.quote(out)}`."
        statements.append(Statement("kept", text))
    closing = closing_statements(result, out, SWEEP_CHART_FILE, plain_texts=_PLAIN_WARNINGS)
    return render_statements([*statements, *closing])


def answer(result: SweepResult) -> list[Statement]:
    """Return whether the runs have worked, how they grow, and what the largest took."""
    assert result.spec is not None, "a sweep that has run has a spec"
    names = series_names(result.spec.runs)
    succeeded: dict[str, dict[int, list[RunResult]]] = {}
    for point, run in zip(list_points(result.spec), result.points, strict=True):
        if run.ok:
            by_size = succeeded.setdefault(names[series_key(point.spec)], {})
            by_size.setdefault(point.spec.nranks, []).append(run)
    statements = [_describe_outcome(result, result.spec)]
    if succeeded:
        statements.append(Statement("growth", _describe_growth(result)))
        statements.append(Statement("largest", _describe_largest(succeeded)))
    return statements


def _describe_outcome(result: SweepResult, spec: SweepSpec) -> Statement:
    runs = list(zip(list_points(spec), result.points, strict=True))
    failed = [(point, run) for point, run in runs if not run.ok]
    if not failed:
        sizes = sorted({run_spec.nranks for run_spec in spec.runs})
        span = f"{sizes[0]:,} to " if len(sizes) > 1 else ""
        count = "The run" if len(runs) == 1 else f"All {len(runs):,} runs"
        return Statement("OK", f"{count} of {span}{pluralize(sizes[-1], 'rank')} succeeded.")
    point, run = min(failed, key=lambda pair: pair[0].spec.nranks)
    cause = "" if run.error is None else f": {run.error.what.rstrip('.')}"
    text = (
        f"{len(failed):,} of {pluralize(len(runs), 'run')} failed. The smallest is "
        f"{point.spec.label} with {pluralize(point.spec.nranks, 'rank')}{cause}. For the details: "
        f"emucoll show {point.id} --in {shlex.quote(spec.out)}"
    )
    return Statement("FAILED", text, is_failure=True)


def _describe_growth(result: SweepResult) -> str:
    """Say how each series' time grows, and what grows clearly faster than that."""
    fitted = [fit for fit in result.laws if len(fit.sizes) >= MIN_SIZES]
    main = [fit for fit in fitted if fit.metric in (_TIME, _LIBRARY_CPU)]
    if not main:
        most = max((len(fit.sizes) for fit in result.laws), default=1)
        return f"Fitting the growth needs {MIN_SIZES} sizes, and this sweep has {most}."
    main.sort(key=lambda fit: -(fit.exponent or 0.0))
    subject = "A rank's CPU time" if main[0].metric == _LIBRARY_CPU else "The time"
    series_by_growth: dict[str, list[str]] = {}
    for fit in main:
        series_by_growth.setdefault(_growth_clause(fit), []).append(fit.of)
    clauses = [f"{growth} for {_first_few(names)}" for growth, names in series_by_growth.items()]
    text = f"{subject} {'; it '.join(clauses)}."
    lines = [line for line in result.lines if len(line.sizes) >= MIN_SIZES and line.laws]
    fastest = max(
        (fit for fit in fitted if fit.laws), key=lambda fit: fit.exponent or 0.0, default=main[0]
    )
    if lines:
        line = max(lines, key=lambda line: round(4 * (line.exponent or 0.0)))
        text += (
            f" Traffic grows fastest at {line.location}: {line.metric} as {format_growth(line)}."
        )
    elif (fastest.exponent or 0.0) >= (main[0].exponent or 0.0) + _MIN_LEAD:
        growth = format_growth(fastest)
        text += f" The fastest to grow is {fastest.metric} of {fastest.of}, as {growth}."
    return text


def _growth_clause(fit: Law) -> str:
    if fit.law == CONSTANT:
        return "is constant"
    return f"grows as {format_growth(fit)}" if fit.laws else "fits no complexity class"


def _describe_largest(succeeded: dict[str, dict[int, list[RunResult]]]) -> str:
    """Say what each series took at the largest size at which it succeeded, the slowest first."""
    largest = []
    for series, by_size in succeeded.items():
        runs = by_size[max(by_size)]
        metric = _TIME if runs[0].library is None else _LIBRARY_CPU
        values = [found[metric].value for found in map(extract_metrics, runs) if metric in found]
        if values:
            largest.append((max(by_size), median(values), series, metric, runs[0].kind))
    if not largest:
        return "No run has reported a time."
    largest.sort(reverse=True)
    top_n = largest[0][0]
    kinds = {kind for *_, kind in largest}
    clauses = [
        f"{series} took {format_duration(seconds)}"
        + (" of a rank's CPU" if metric == _LIBRARY_CPU else "")
        + (f" at {n:,}" if n != top_n else "")
        + (f" ({kind})" if len(kinds) > 1 else "")
        for n, seconds, series, metric, kind in largest
    ]
    kind = f" ({kinds.pop()})" if len(kinds) == 1 else ""
    return as_sentence(f"at {pluralize(top_n, 'rank')}{kind}, {_first_few(clauses)}")


def _first_few(clauses: Sequence[str]) -> str:
    omitted = len(clauses) - _MAX_SERIES_NAMED
    more = f" (the tables have {omitted} more)" if omitted > 0 else ""
    return join_words(clauses[:_MAX_SERIES_NAMED]) + more
