"""Carries out a sweep: makes every run that is not stored yet, saves each before the next begins,
and then finds the laws by which the runs' metrics grow.
"""

import time
from collections.abc import Callable, Mapping, Sequence

import msgspec

from emucoll.errors import HarnessError, PreflightRefused, UsageError
from emucoll.harness.exit_codes import INTERRUPTED, exit_code_of
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.metrics import Metric, is_common_metric, metrics_of
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import (
    RunError,
    RunFailed,
    RunResult,
    RunWarning,
    error_from_exception,
    failure_result,
)
from emucoll.harness.results.storage import prepare_directory, save
from emucoll.harness.runtime import run as worlds
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.sweep.growth import law_of
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.scaling.sweep.spec import (
    Point,
    SweepSpec,
    check_sweep,
    in_random_order,
    points_of,
)
from emucoll.harness.scaling.sweep.store import RunLibrary
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.suggestions import suggest_name

METRICS_WITH_LAWS = (
    *("total_s", "formation_s", "ranks.cpu_s", "root.cpu_s", "store.cpu_s"),
    *("ranks.messages", "ranks.bytes", "ranks.connections", "store.requests", "store.bytes"),
    *("rss_bytes_per_rank", "peak_rss_bytes"),
)
"""The metrics for which a sweep's result has a law of growth."""

OnProgress = Callable[[str, float, float | None], None]
"""A function that receives the name of the current run, the share of the sweep that is done (0 to
1), and the seconds left (None: not known yet).
"""


def sweep(spec: SweepSpec, resume: bool, progress: OnProgress = lambda *_: None) -> SweepResult:
    """Carry out a sweep and return its result.

    With `resume` the runs that are stored already are kept and only the missing ones are made.
    Raises UsageError if a run is impossible or cannot be saved, and RunFailed if the sweep was
    interrupted. A run that fails does not end the sweep: it is one of the result's points.
    """
    check_sweep(spec)
    with lock_directory(spec.out):
        return _sweep(spec, resume, progress)


def _sweep(spec: SweepSpec, resume: bool, progress: OnProgress) -> SweepResult:
    """Carry out a sweep whose folder is locked."""
    library = RunLibrary(spec.out)
    there = [point for point in points_of(spec) if point.id in library]
    if not resume and (kept := library.ids()):
        raise UsageError(
            f"{spec.out} holds {len(kept)} runs already: go on with --resume, which keeps them, or "
            "choose another --out"
        )
    prepare_directory(spec.out)
    _index_missing_runs(library, there)
    done = {point.id for point in there}
    try:
        _run_all(
            [point for point in in_random_order(spec) if point.id not in done], library, progress
        )
    except KeyboardInterrupt:  # Ctrl-C came between two runs
        raise RunFailed(_interrupted_result(library)) from None
    results = {point: library.load(point.id) for point in points_of(spec)}
    failed = [point for point, result in results.items() if not result.ok]
    return SweepResult(
        kind="measured" if all(each.world == "loopback" for each in spec.runs) else None,
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=not failed,
        error=None if not failed else _error(failed, results),
        warnings=_warnings(results, len(set(library.ids()) - {point.id for point in results})),
        points=list(results.values()),
        laws=laws_of(spec, results),
    )


def _index_missing_runs(library: RunLibrary, there: Sequence[Point]) -> None:
    """Add stored runs to the index if they are not in it: a sweep may have been killed after it
    saved a run and before it added it.
    """
    noted = library.indexed_ids()
    missing = [point for point in there if point.id not in noted]
    library.add_to_index({point.id: (point.repeat, library.load(point.id)) for point in missing})


def _run_all(points: Sequence[Point], library: RunLibrary, progress: OnProgress) -> None:
    """Make and save these runs one after another. Raises RunFailed if the sweep was interrupted,
    and UsageError if a run could not be saved.
    """
    whole = sum(point.spec.nranks for point in points)
    began, done = time.monotonic(), 0
    for point in points:
        passed_s = time.monotonic() - began
        left_s = passed_s * (whole - done) / done if done else None
        detail = f"{point.id.rsplit('-', 1)[0]}, repeat {point.repeat}"
        progress(detail, done / whole, left_s)
        result = _run(point, library)
        if result.exit_code == INTERRUPTED:
            prepare_directory(
                library.folder(point.id)
            )  # the files of an interrupted run are incomplete
            raise RunFailed(_interrupted_result(library))
        if point.id not in library:
            assert result.error is not None
            raise UsageError(f"{result.error.what}; what is there stays, go on with --resume")
        library.add_to_index({point.id: (point.repeat, result)})
        done += point.spec.nranks


def _run(point: Point, library: RunLibrary) -> RunResult:
    """Make one run and return its result, even if it failed. The result is saved unless the run was
    interrupted.
    """
    folder = library.folder(point.id)
    spec = msgspec.structs.replace(point.spec, out=folder)
    try:
        return worlds.run(spec, Silent())
    except (UsageError, HarnessError) as error:
        if spec.launch is not None and not isinstance(error, PreflightRefused):
            raise  # a host that cannot take part would fail every run
        why = error_from_exception(error)
        code = exit_code_of(error)
        refused = failure_result(why.what, exit_code=code, evidence=why.evidence, spec=spec)
        prepare_directory(folder)
        save(refused, {}, folder)
        return refused


def _interrupted_result(library: RunLibrary) -> RunResult:
    """Return the result of a sweep that was interrupted."""
    return failure_result(
        f"the sweep was interrupted; {len(library.ids())} runs are kept in {library.directory}",
        exit_code=INTERRUPTED,
        next="the same command with --resume goes on",
    )


def _error(failed: Sequence[Point], results: Mapping[Point, RunResult]) -> RunError:
    """Return the error of a sweep some of whose runs failed."""
    first = results[failed[0]].error
    return RunError(
        what=f"{len(failed)} of {len(results)} runs failed; the first: {failed[0].id}",
        evidence=None if first is None else first.what,
        next="emucoll show ID tells why; remove a run's folder and --resume to run it again",
    )


def _warnings(results: Mapping[Point, RunResult], others: int) -> list[RunWarning]:
    """Return the warnings of a sweep; `others` is the number of stored runs that do not belong to
    it.
    """
    warnings = []
    if saturated := sum(bool(result.saturated) for result in results.values()):
        text = (
            f"in {saturated} of {len(results)} runs this machine's own CPU was the limit: their "
            "seconds are the sum of all ranks' work; compare CPU seconds and counts"
        )
        warnings.append(RunWarning(code="saturated", text=text))
    if others:
        text = (
            f"{others} more runs are kept there, and this result is without them: for one of all, "
            "name their sizes and their --repeat as well"
        )
        warnings.append(RunWarning(code="others-kept", text=text))
    return warnings


def laws_of(spec: SweepSpec, results: Mapping[Point, RunResult]) -> list[Law]:
    """Return the laws of growth of each series, that is, of runs that differ only in their number
    of ranks.
    """
    names = series_names(spec.runs)
    values: dict[tuple[str, str], dict[int, list[float]]] = {}
    units: dict[str, str] = {}
    for point, result in results.items():
        if not result.ok:
            continue
        metrics = metrics_of(result)
        for name in METRICS_WITH_LAWS:
            if name in metrics:
                by_size = values.setdefault((names[series_key(point.spec)], name), {})
                by_size.setdefault(point.spec.nranks, []).append(metrics[name].value)
                units[name] = metrics[name].unit
    return [
        law_of(of, metric, units[metric], by_size)
        for (of, metric), by_size in values.items()
        if len(by_size) > 1
    ]


def law_of_runs(metric: str, results: Sequence[RunResult]) -> Law:
    """Return how a metric grows over runs that differ in their number of ranks, one or several of
    each size. Raises UsageError if a run failed, or if there is no such metric.
    """
    by_size: dict[int, list[float]] = {}
    unit = ""
    for result in results:
        if result.error is not None:
            raise UsageError(f"a run failed, so there is no law of growth: {result.error.what}")
        metrics = metrics_of(result)
        if metric not in metrics and not is_common_metric(metric):
            raise UsageError(f"no metric is called {metric!r}: {suggest_name(metric, metrics)}")
        # A count that is missing is 0.
        value, unit, _ = metrics.get(metric, Metric(0.0, unit, "exact"))
        assert result.nranks is not None
        by_size.setdefault(result.nranks, []).append(value)
    return law_of("", metric, unit, by_size)
