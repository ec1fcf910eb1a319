"""The verdict of a sweep: whether its runs worked, what to choose, and how the runs grow."""

import shlex
from collections.abc import Iterable, Mapping, Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.report.model import Statement
from emucoll.harness.results.analysis.curves import CONSTANT
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.failure.injected_faults import REMOVE_FAULTS
from emucoll.harness.scaling.sweep.choice import describe_choice, describe_target, explain_ranking
from emucoll.harness.scaling.sweep.growth import format_growth
from emucoll.harness.scaling.sweep.ranking import rank_runs
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.scaling.sweep.spec import Point, SweepSpec
from emucoll.harness.scaling.sweep.store import RUNS_FOLDER
from emucoll.harness.spec.workloads import workload_of

SHARED_CORES = (
    "Measured times include the ranks' waits for the cores that they share, so they do not grow "
    "as they would on a cluster."
)
_MAX_SERIES_NAMED = 4
_MIN_LEAD = 0.5
"""By how much another metric's exponent must exceed that of the time for it to be named."""


def build_verdict(
    result: SweepResult, spec: SweepSpec, runs: Mapping[Point, RunResult]
) -> list[Statement]:
    """Return the verdict. `runs` are the result's points."""
    findings = []
    if any(run.ok for run in runs.values()):
        by_runs = rank_runs(spec, runs)
        findings = [
            *describe_choice(result, spec, by_runs),
            *explain_ranking(result, spec),
            *describe_target(result, spec, by_runs),
        ]
        # A projected sweep of one size asks only for the ranking.
        is_projected = result.target is not None and result.target.why_not_projected is None
        if result.laws or not is_projected:
            findings.append(Statement("growth", _describe_growth(result, spec)))
    # Not `result.error`, which an earlier release may have worded.
    if (error := explain_failures(spec, runs)) is not None:
        causes = (as_sentence(text) for text in (error.evidence, error.cause) if text)
        label = "UNCLEAR" if error.code == ErrorCode.UNDECIDED else "FAILED"
        return [
            Statement(label, error.what, is_failure=True),
            Statement("cause", " ".join(causes)),
            *findings,
            Statement("next", error.next or "", has_path=True),
        ]
    sizes = sorted({run_spec.nranks for run_spec in spec.runs})
    span = f"{sizes[0]:,} to " if len(sizes) > 1 else ""
    count = "The run" if len(runs) == 1 else f"All {len(runs):,} runs"
    success = f"{count} of {span}{pluralize(sizes[-1], 'rank')} succeeded."
    return [Statement("OK", success), *findings]


def is_undecided(runs: Iterable[RunResult]) -> bool:
    """Return whether runs have failed, but only because of emucoll's limits."""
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
        evidence=None if error is None else _what_has_happened(error),
        cause=None if error is None else error.cause,
        next=f"For the details, run `emucoll show {smallest.id} --in {shlex.quote(spec.out)}`. "
        + remedy,
    )


def _what_has_happened(error: RunError) -> str:
    """Return a run's failure, with the exception if the user's code has raised one."""
    if error.traceback and error.evidence:
        return f"{as_sentence(error.what)} {error.evidence.splitlines()[0]}"
    return error.what


def _describe_growth(result: SweepResult, spec: SweepSpec) -> str:
    """Say how each series' time grows, and what grows clearly faster than that."""
    all_metrics = {workload_of(run_spec).metrics for run_spec in spec.runs}
    subjects = {metrics.main: metrics.main_subject for metrics in all_metrics}
    on_sockets = any(run_spec.world == "loopback" for run_spec in spec.runs)
    caveats = [SHARED_CORES] if on_sockets and "total_s" in subjects else []
    fitted = [fit for fit in result.laws if len(fit.sizes) >= MIN_SIZES]
    main = sorted((fit for fit in fitted if fit.metric in subjects), key=_exponent, reverse=True)
    if not main:
        most = max((len(fit.sizes) for fit in result.laws), default=1)
        too_few = f"Fitting the growth needs {MIN_SIZES} sizes, and this sweep has {most}."
        return " ".join([too_few, *caveats])
    series_by_growth: dict[str, list[str]] = {}
    for fit in main:
        growth = f"{subjects[fit.metric]} {_growth_clause(fit)}"
        series_by_growth.setdefault(growth, []).append(fit.of)
    sentences = [f"{growth} for {_first_few(names)}." for growth, names in series_by_growth.items()]
    if caveats and result.target is not None and result.target.why_not_projected is None:
        sentences = []  # next to the projected times, they would only mislead
    sentences += caveats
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


def _first_few(clauses: Sequence[str]) -> str:
    omitted = len(clauses) - _MAX_SERIES_NAMED
    more = f" (the tables have {omitted} more)" if omitted > 0 else ""
    return join_words(clauses[:_MAX_SERIES_NAMED]) + more
