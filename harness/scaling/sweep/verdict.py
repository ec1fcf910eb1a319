"""The verdict of a sweep: whether its runs worked, how they grow, and what the largest took."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, format_duration, join_words, pluralize
from emucoll.harness.report.model import Statement
from emucoll.harness.results.analysis.curves import CONSTANT
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.metrics import extract_metrics
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.failure.injected_faults import REMOVE_FAULTS
from emucoll.harness.scaling.sweep.growth import format_growth
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.scaling.sweep.spec import Point, SweepSpec
from emucoll.harness.scaling.sweep.store import RUNS_FOLDER
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.workloads import workload_of

_MAX_SERIES_NAMED = 4
_MIN_LEAD = 0.5
"""By how much another metric's exponent must exceed that of the time for it to be named."""


def build_verdict(
    result: SweepResult, spec: SweepSpec, runs: Mapping[Point, RunResult]
) -> list[Statement]:
    """Return the verdict. `runs` are the result's points."""
    succeeded = {point: run for point, run in runs.items() if run.ok}
    growth = []
    if succeeded:
        growth = [
            Statement("growth", _describe_growth(result, spec)),
            Statement("largest", _describe_largest(group_repeats(spec, succeeded))),
        ]
    # Not `result.error`, which an earlier release may have worded.
    if (error := explain_failures(spec, runs)) is not None:
        causes = (as_sentence(text) for text in (error.evidence, error.cause) if text)
        label = "UNCLEAR" if error.code == ErrorCode.UNDECIDED else "FAILED"
        return [
            Statement(label, error.what, is_failure=True),
            Statement("cause", " ".join(causes)),
            *growth,
            Statement("next", error.next or "", has_path=True),
        ]
    sizes = sorted({run_spec.nranks for run_spec in spec.runs})
    span = f"{sizes[0]:,} to " if len(sizes) > 1 else ""
    count = "The run" if len(runs) == 1 else f"All {len(runs):,} runs"
    return [Statement("OK", f"{count} of {span}{pluralize(sizes[-1], 'rank')} succeeded."), *growth]


def is_undecided(runs: Iterable[RunResult]) -> bool:
    """Return whether runs have failed, but only because of emucoll's limits with scripts."""
    failed = [run for run in runs if not run.ok]
    return bool(failed) and all(map(has_met_limit, failed))


def explain_failures(spec: SweepSpec, runs: Mapping[Point, RunResult]) -> RunError | None:
    """Return the error of a sweep some of whose runs failed; None if none did."""
    failed = [point for point, run in runs.items() if not run.ok]
    if not failed:
        return None
    smallest = min(failed, key=lambda point: point.spec.nranks)  # the easiest to debug
    error = runs[smallest].error
    remedy = (
        f"To repeat a run, delete its folder in {spec.out.rstrip('/')}/{RUNS_FOLDER}, and run the "
        "same sweep again with --resume."
    )
    if error is not None and error.next == REMOVE_FAULTS:
        remedy = "To avoid the failure, run the sweep without --inject."
    count = f"{len(failed):,} of {pluralize(len(runs), 'run')}"
    code, what = ErrorCode.RUNS_FAILED, f"{count} failed. The smallest failed run is"
    if is_undecided(runs.values()):
        code, what = ErrorCode.UNDECIDED, f"emucoll could not finish {count}. The smallest is"
    return RunError(
        code=code,
        what=f"{what} {smallest.spec.label} with {pluralize(smallest.spec.nranks, 'rank')}.",
        evidence=None if error is None else error.what,
        cause=None if error is None else error.cause,
        next=f"For the details, run `emucoll show {smallest.id} --in {shlex.quote(spec.out)}`. "
        + remedy,
    )


def group_repeats(
    spec: SweepSpec, runs: Mapping[Point, RunResult]
) -> dict[tuple[str, int], list[RunResult]]:
    """Return some of a sweep's runs by the name of their series and their number of ranks."""
    names = series_names(spec.runs)
    repeats: dict[tuple[str, int], list[RunResult]] = {}
    for point, run in runs.items():
        repeats.setdefault((names[series_key(point.spec)], point.spec.nranks), []).append(run)
    return repeats


def _describe_growth(result: SweepResult, spec: SweepSpec) -> str:
    """Say how each series' time grows, and what grows clearly faster than that."""
    all_metrics = {workload_of(run_spec).metrics for run_spec in spec.runs}
    subjects = {metrics.main: metrics.main_subject for metrics in all_metrics}
    fitted = [fit for fit in result.laws if len(fit.sizes) >= MIN_SIZES]
    main = sorted((fit for fit in fitted if fit.metric in subjects), key=_exponent, reverse=True)
    if not main:
        most = max((len(fit.sizes) for fit in result.laws), default=1)
        return f"Fitting the growth needs {MIN_SIZES} sizes, and this sweep has {most}."
    series_by_growth: dict[str, list[str]] = {}
    for fit in main:
        growth = f"{subjects[fit.metric]} {_growth_clause(fit)}"
        series_by_growth.setdefault(growth, []).append(fit.of)
    sentences = [f"{growth} for {_first_few(names)}." for growth, names in series_by_growth.items()]
    lines = [line for line in result.lines if len(line.sizes) >= MIN_SIZES and line.laws]
    fastest = max((fit for fit in fitted if fit.laws), key=_exponent, default=main[0])
    if lines:
        line = max(lines, key=lambda line: round(4 * _exponent(line)))
        sentences.append(
            f"Traffic grows fastest at {line.location}, where the number of {line.metric} "
            f"{_growth_clause(line)}."
        )
    elif _exponent(fastest) >= _exponent(main[0]) + _MIN_LEAD:
        sentences.append(
            f"The fastest-growing metric is {fastest.metric} of {fastest.of}, which "
            f"{_growth_clause(fastest)}."
        )
    return " ".join(sentences)


def _exponent(fit: Law) -> float:
    return fit.exponent or 0.0


def _growth_clause(fit: Law) -> str:
    if fit.law == CONSTANT:
        return "is constant"
    return f"grows as {format_growth(fit)}" if fit.laws else "fits no complexity class"


def _describe_largest(succeeded: Mapping[tuple[str, int], Sequence[RunResult]]) -> str:
    """Say what each series took at the largest size at which it succeeded, the slowest first."""
    largest_sizes = dict(sorted(succeeded))  # the last size of each series remains
    largest = []
    for series, nranks in largest_sizes.items():
        runs = succeeded[series, nranks]
        assert runs[0].spec is not None, "a successful run has a spec"
        metric = workload_of(runs[0].spec).metrics.main
        values = [found[metric].value for found in map(extract_metrics, runs) if metric in found]
        if values:
            largest.append((nranks, median(values), series, metric, runs[0].kind))
    if not largest:
        return "No run reported a time."
    largest.sort(reverse=True)
    top_n = largest[0][0]
    kinds = {kind for *_, kind in largest}
    clauses = [
        f"{series} took {format_duration(seconds)}"
        + (" of CPU time per rank" if metric.endswith(".cpu_s") else "")
        + (f" at {pluralize(n, 'rank')}" if n != top_n else "")
        + (f" ({kind})" if len(kinds) > 1 else "")
        for n, seconds, series, metric, kind in largest
    ]
    kind = f" ({kinds.pop()})" if len(kinds) == 1 else ""
    return f"At {pluralize(top_n, 'rank')}{kind}, {_first_few(clauses)}."


def _first_few(clauses: Sequence[str]) -> str:
    omitted = len(clauses) - _MAX_SERIES_NAMED
    more = f" (the tables have {omitted} more)" if omitted > 0 else ""
    return join_words(clauses[:_MAX_SERIES_NAMED]) + more
