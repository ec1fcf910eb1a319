"""Runs a sweep: makes every run that is not stored yet, saves each before the next begins, and then
fits how the runs' metrics grow with the number of ranks, and ranks the combinations.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import msgspec

from emucoll.errors import ErrorCode, HarnessError, PreflightRefused, UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import pluralize
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.changed_plans import is_of_earlier_model
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.failures import (
    failure_from_exception,
    failure_result,
    interrupted_result,
    is_over_limit,
)
from emucoll.harness.results.metrics import Metric, extract_metrics, is_common_metric
from emucoll.harness.results.program_lines import depends_on_timing
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunFailed, RunResult, RunWarning
from emucoll.harness.results.storage import remove_result, save
from emucoll.harness.runtime.layer.workspace import private_files
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.run import keep_result, run
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.inputs import SweptInputs
from emucoll.harness.scaling.sweep.libraries import SweptLibraries
from emucoll.harness.scaling.sweep.lines import fit_lines
from emucoll.harness.scaling.sweep.ranking import rank_runs
from emucoll.harness.scaling.sweep.schema import Law, LineLaw, SweepResult
from emucoll.harness.scaling.sweep.spec import (
    Point,
    SweepSpec,
    check_sweep,
    list_points,
    shuffle_points,
)
from emucoll.harness.scaling.sweep.store import HOW_TO_RESUME, RunLibrary
from emucoll.harness.scaling.sweep.verdict import explain_failures
from emucoll.harness.scaling.sweep.workloads import sweep_of
from emucoll.harness.spec.series import explain_real_switch, series_key, series_names
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.workloads import workload_of

_CODE_WARNINGS = (
    "uncounted-sockets",
    "cpu-not-charged",
    "guessed-answers",
    "no-process-group",
    "until-not-reached",
)
"""The warnings of a run that change how the growth of a program or a script is read."""

OnProgress = Callable[[str, float, float | None], None]
"""A function that receives the name of the current run, the share of the sweep that is done (0 to
1), and the seconds left (None: not known yet).
"""


def sweep(spec: SweepSpec, resume: bool, progress: OnProgress = lambda *_: None) -> SweepResult:
    """Make all runs of a sweep, and return them with the growth of their metrics and a ranking.

    With `resume` the runs that are stored already are kept and only the missing ones are made.
    Raises UsageError if a run is impossible or cannot be saved, and RunFailed if the sweep was
    interrupted. A run that fails does not end the sweep: it is one of the result's points.
    """
    # Imported only now, since those who only fit a growth do without the simulator.
    from emucoll.harness.scaling.sweep.target import choose_target, decide

    check_sweep(spec)
    for run_spec in spec.runs:
        sweep_of(run_spec).check(run_spec)
    target_nranks = choose_target(spec)
    real_libraries = SweptLibraries(spec.runs)
    library = RunLibrary(spec.out)
    inputs = SweptInputs(spec.runs, library)
    with lock_directory(spec.out):
        if not resume and (stored_ids := library.ids()):
            raise UsageError(
                f"{spec.out} already contains {pluralize(len(stored_ids), 'run')}. Add --resume to "
                "continue that sweep, or choose another --out."
            )
        if resume:
            library.check_sweep_result()
        to_repeat = real_libraries.review_stored(list_points(spec), library)
        notices = inputs.check_stored(list_points(spec))
        # A point is one run of the sweep. It is in the library once its result is saved.
        stored = [point for point in list_points(spec) if point.id in library]
        _index_missing_runs(library, stored)
        missing = [
            point for point in shuffle_points(spec) if point.id not in library or point in to_repeat
        ]
        if missing and any(is_of_earlier_model(library.load(point.id)) for point in stored):
            raise UsageError(
                f"emucoll's model has been corrected since the runs in {spec.out} were made, so "
                "new runs would not fit them\nChoose another --out. With its original sizes and "
                "options, the stored sweep is still ranked."
            )
        try:
            with private_files() as files:
                _run_all(missing, library, real_libraries, inputs, progress)
            results = {point: library.load(point.id) for point in list_points(spec)}
            # The projection waits for the last run, so that it takes no core from a measurement.
            ranking, target = decide(
                spec,
                target_nranks,
                rank_runs(spec, results),
                lambda share: progress(f"projecting to {target_nranks:,} ranks", share, None),
            )
        except KeyboardInterrupt:  # Ctrl-C came between two runs, or after them
            raise _interruption(library) from None
        unrelated_ids = set(library.ids()) - {point.id for point in results}
    error = explain_failures(spec, results)
    return SweepResult(
        # A sweep with simulated runs, which use no loopback sockets, has no kind of its own.
        kind="measured" if all(run_spec.world == "loopback" for run_spec in spec.runs) else None,
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=error is None,
        error=error,
        warnings=[
            *files.warnings,
            *notices,
            *_warnings(results, unrelated_runs=len(unrelated_ids)),
        ],
        points=list(results.values()),
        laws=_fit_all_metrics(spec, results),
        lines=_fit_all_lines(spec, results),
        ranking=ranking,
        target=target,
    )


def _index_missing_runs(library: RunLibrary, stored: Sequence[Point]) -> None:
    """Add stored runs to the index if they are not in it: a sweep may have been killed after it
    saved a run and before it added it.
    """
    indexed = library.indexed_ids()
    missing = [point for point in stored if point.id not in indexed]
    library.add_to_index({point.id: (point.repeat, library.load(point.id)) for point in missing})


def _run_all(
    points: Sequence[Point],
    library: RunLibrary,
    real_libraries: SweptLibraries,
    inputs: SweptInputs,
    progress: OnProgress,
) -> None:
    """Make and save these runs one after another. Raises RunFailed if the sweep was interrupted,
    and UsageError if a run could not be saved, or if a library or a file changed meanwhile.
    """
    # Progress is counted in ranks, since a larger run takes longer.
    total_ranks = sum(point.spec.nranks for point in points)
    began, done_ranks = time.monotonic(), 0
    stopped: list[RunResult] = []
    for point in points:
        elapsed_s = time.monotonic() - began
        left_s = elapsed_s * (total_ranks - done_ranks) / done_ranks if done_ranks else None
        label, ranks = workload_of(point.spec).short_label, pluralize(point.spec.nranks, "rank")
        detail = f"{label} with {ranks}, repeat {point.repeat}"
        progress(detail, done_ranks / total_ranks, left_s)
        with inputs.recording(point):
            result = _run_point(point, library, stopped)
            inputs.add_script_files(point.spec, result)
        if (change := inputs.describe_change(point.spec)) is not None:
            remove_result(library.folder(point.id))
            raise UsageError(
                f"the sweep stopped because {change} since it started\nUndo the change and "
                "continue with --resume, or start again with another --out.",
                error_code=ErrorCode.INPUT_CHANGED,
            )
        if result.exit_code == INTERRUPTED:
            remove_result(library.folder(point.id))
            raise _interruption(library)
        if (change := real_libraries.describe_change(result)) is not None:
            remove_result(library.folder(point.id))
            raise UsageError(
                f"the sweep stopped because a run used {change}\nWait for the build to finish, and "
                "start again with another --out."
            )
        if point.id not in library:  # it could not be saved
            assert result.error is not None
            raise UsageError(f"{result.error.what.rstrip('.')}. {HOW_TO_RESUME}")
        library.add_to_index({point.id: (point.repeat, result)})
        done_ranks += point.spec.nranks


def _run_point(point: Point, library: RunLibrary, stopped: list[RunResult]) -> RunResult:
    """Make one run of a sweep and return its result, even if it failed. The result is saved unless
    the run was interrupted. An error in launching on other hosts is raised instead, and ends the
    sweep. `stopped` collects the runs that were over a limit.
    """
    folder = library.folder(point.id)
    spec = msgspec.structs.replace(point.spec, out=folder)
    for earlier in stopped:
        assert earlier.spec is not None and earlier.error is not None
        if series_key(earlier.spec) == series_key(spec) and earlier.spec.nranks <= spec.nranks:
            # It would fill the memory once more, only to be stopped as well.
            what = f"{earlier.error.what} with {pluralize(earlier.spec.nranks, 'rank')} already"
            skipped = failure_result(what, exit_code=earlier.exit_code, spec=spec)
            skipped.error = msgspec.structs.replace(earlier.error, what=what)
            return keep_result(skipped, folder)
    try:
        result = run(spec, Silent())  # saves the result in `spec.out`
        if is_over_limit(result):
            stopped.append(result)
        return result
    except (UsageError, HarnessError) as error:
        # A run that is too large for the machines (PreflightRefused) fails only by itself.
        if spec.launch is not None and not isinstance(error, PreflightRefused):
            raise  # a host that cannot take part would fail every run
        # The run left no result, so save one that records the error.
        failure = failure_from_exception(error, spec)
        remove_result(folder)
        save(failure, ranks={}, directory=folder)
        return failure


def _interruption(library: RunLibrary) -> RunFailed:
    """Return the exception with which an interrupted sweep ends."""
    saved = pluralize(len(library.ids()), "run")
    text = f"the sweep was interrupted after it had saved {saved} in {library.directory}"
    advice = (
        "To continue, run the same command with --resume. If the projection took too long, add a "
        "smaller --target, or --no-project."
    )
    return RunFailed(interrupted_result(text, next=advice))


def _warnings(results: Mapping[Point, RunResult], unrelated_runs: int) -> list[RunWarning]:
    """Return the warnings of a sweep. `unrelated_runs` is the number of runs in its folder that do
    not belong to it.
    """
    warnings = []
    if saturated := sum(bool(result.saturated) for result in results.values()):
        text = (
            f"This machine's CPUs limited {saturated} of {len(results)} runs. Their times are the "
            "sum of all ranks' work, and not what a cluster would take. Compare their CPU times "
            "and their counts instead."
        )
        warnings.append(RunWarning(code="saturated", text=text))
    if unsteady := sum(map(depends_on_timing, results.values())):
        text = (
            f"In {unsteady} of {len(results)} runs, the program polled or lost races, so its "
            "counts depend on this machine's timing. For repeatable counts, use --world virtual "
            "without --charge-cpu."
        )
        warnings.append(RunWarning(code="timing-dependent", text=text))
    # What the code does wrong, it does in every run, so the last run's warning stands for all.
    warnings += {
        warning.code: warning
        for result in results.values()
        for warning in result.warnings
        if warning.code in _CODE_WARNINGS
    }.values()
    if any(map(is_of_earlier_model, results.values())):
        text = (
            "The stored runs were made before emucoll's plans or its model of clusters were "
            "corrected. To repeat them, choose another --out."
        )
        warnings.append(RunWarning(code="earlier-model", text=text))
    if switch := explain_real_switch(point.spec for point in results):
        warnings.append(RunWarning(code="real-switch", text=switch))
    if unrelated_runs:
        text = (
            f"The directory also has {pluralize(unrelated_runs, 'other run')}, which this result "
            "leaves out. To include all runs, add their sizes and their --repeat to the command."
        )
        warnings.append(RunWarning(code="others-kept", text=text))
    return warnings


def _fit_all_metrics(spec: SweepSpec, results: Mapping[Point, RunResult]) -> list[Law]:
    """Fit the growth of each metric in each series, that is, in runs that differ only in their
    number of ranks. Failed runs, and series with one size, are left out.
    """
    names = series_names(spec.runs)
    values_by_series_and_metric: dict[tuple[str, str], dict[int, list[float]]] = {}
    latest: dict[str, Metric] = {}
    for point, result in results.items():
        if not result.ok:
            continue
        metrics = extract_metrics(result)
        series = names[series_key(point.spec)]
        for name in _select_metrics(workload_of(point.spec).metrics.fitted, metrics):
            by_size = values_by_series_and_metric.setdefault((series, name), {})
            by_size.setdefault(point.spec.nranks, []).append(metrics[name].value)
            latest[name] = metrics[name]
    return [
        fit_metric(series, metric, latest[metric].unit, by_size, latest[metric].kind)
        for (series, metric), by_size in values_by_series_and_metric.items()
        if len(by_size) > 1
    ]


def _select_metrics(wanted: Sequence[str], available: Collection[str]) -> Iterator[str]:
    """Yield the wanted metrics that are available. A name that ends in a dot is a prefix."""
    for name in wanted:
        if name.endswith("."):
            yield from (metric for metric in available if metric.startswith(name))
        elif name in available:
            yield name


def _fit_all_lines(spec: SweepSpec, results: Mapping[Point, RunResult]) -> list[LineLaw]:
    """Fit the growth of the lines of each series. Only programs and scripts have lines."""
    names = series_names(spec.runs)
    runs_by_series: dict[str, list[RunResult]] = {}
    for point, result in results.items():
        runs_by_series.setdefault(names[series_key(point.spec)], []).append(result)
    return [line for series, runs in runs_by_series.items() for line in fit_lines(series, runs)]


def fit_growth_of_runs(metric: str, results: Sequence[RunResult]) -> Law:
    """Return how a metric grows over runs that differ in their number of ranks, one or several of
    each size. Raises UsageError if a run failed, if there is no such metric, or if the runs are
    not all of the same real library in the same mode.
    """
    builds = {(run.library.digest, run.spec.real) for run in results if run.library and run.spec}
    if len(builds) > 1:
        raise UsageError(
            "cannot fit the growth, because these runs use different libraries or different values "
            'of `real`. Fit each library separately, with real="one".'
        )
    by_size: dict[int, list[float]] = {}
    latest = Metric(value=0.0, unit="", kind="exact")
    for result in results:
        if result.error is not None:
            raise UsageError(f"cannot fit the growth, because a run failed: {result.error.what}")
        metrics = extract_metrics(result)
        # A run may lack a known metric, such as the store's requests if it has no store. That
        # counts as 0.
        if metric not in metrics and not is_common_metric(metric):
            raise UsageError(
                f"no metric is called {metric!r}: {suggest_name(metric, metrics)}",
                error_code=ErrorCode.UNKNOWN_NAME,
            )
        assert result.spec is not None, "a successful run has a spec"
        if not (workload := workload_of(result.spec)).has_metric(metric):
            main = workload.metrics.main
            raise UsageError(f"{workload.noun} has no {metric}. Its time is {main}.")
        latest = metrics.get(metric, latest._replace(value=0.0))
        by_size.setdefault(result.spec.nranks, []).append(latest.value)
    return fit_metric("", metric, latest.unit, by_size, latest.kind)
