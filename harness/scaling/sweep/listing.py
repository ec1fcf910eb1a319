"""Formats the list of saved runs that `emucoll runs` prints."""

from collections.abc import Sequence
from datetime import datetime

from msgspec.structs import asdict

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.model import Block, Line, Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.sweep.schema import PastRun, RunsResult, StoredRun
from emucoll.harness.scaling.sweep.workloads import SWEEPS
from emucoll.harness.spec.workloads import workload_type


def render_runs(result: RunsResult) -> str:
    """Return the list of a sweep's stored runs, and of the runs in the history, for stdout."""
    head = ("id", "ranks", "ok", "total", "formation", "CPU", "finished")
    parts: list[Block] = []
    # `result.of` is the number of all runs in the sweep's directory; None if none was read.
    has_sweep = result.of is not None
    if has_sweep:
        parts.append(_stored_runs_table(head, result.runs))
        parts.append(Line(f"{len(result.runs)} of {result.of} runs in {result.directory or ''}"))
    if result.history or not has_sweep:  # an empty table is better than no output
        rows = [_history_row(run) for run in result.history]
        parts.append(_runs_table((*head, "commit", "kind", "workload"), rows, result.history))
        parts.append(f"{pluralize(len(rows), 'run')} from the history")
    return render_text([*parts, warning_notes(result)])


def _stored_runs_table(head: tuple[str, ...], runs: Sequence[StoredRun]) -> Table:
    """Return a sweep's runs. Real libraries get a column, since ids do not tell them apart."""
    if not any(SWEEPS[workload_type(asdict(run))].compares_builds for run in runs):
        return _runs_table(head, [_run_row(run) for run in runs], runs)
    rows = [(*_run_row(run), _describe_run(run)) for run in runs]
    return _runs_table((*head, "workload"), rows, runs)


def _runs_table(head: tuple[str, ...], rows: Sequence[Row], runs: Sequence[StoredRun]) -> Table:
    """Return a table of runs, without the time of ring formation if none forms a ring."""
    if runs and not any(workload_type(asdict(run)).forms_ring for run in runs):
        column = head.index("formation")
        head = (*head[:column], *head[column + 1 :])
        rows = [(*row[:column], *row[column + 1 :]) for row in rows]
    return Table(head, rows, is_data=True)


def _describe_run(run: StoredRun) -> str:
    if run.library is not None:
        return f"{run.library} real {run.real}"
    return run.script or run.program or run.plan or f"{run.formation} {run.allgather}"


def _history_row(run: PastRun) -> Row:
    """Return a past run's table row: the usual cells, then its commit, whether it was measured or
    simulated, and what it ran.
    """
    commit = None if run.commit is None else run.commit.label
    return (*_run_row(run), commit, run.kind, _describe_run(run))


def _run_row(run: StoredRun) -> Row:
    finished = datetime.fromtimestamp(run.finished_at).astimezone()
    times = (run.total_s, run.formation_s, run.cpu_s)
    seconds = (None if time is None else f"{time:.3f} s" for time in times)
    return (
        run.id,
        run.nranks,
        "yes" if run.ok else "no",
        *seconds,
        f"{finished:%Y-%m-%d %H:%M:%S}",
    )
