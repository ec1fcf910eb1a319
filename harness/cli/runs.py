"""`emucoll runs`, `show` and `history`: show the runs that sweeps and the history have kept."""

import os
import sys
from typing import Any

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.report.failure import render_stacks
from emucoll.harness.results.storage import check_file_writable, save_file
from emucoll.harness.scaling.history.query import metric_over_commits, select
from emucoll.harness.scaling.history.store import History
from emucoll.harness.scaling.sweep.store import DEFAULT_FOLDER, INDEX_FILE, RunLibrary
from emucoll.harness.spec.options.run import COUNTS, NAMES, Command

_IN_OPTION = click.option(
    "--in",
    "directory",
    metavar="DIR",
    help=f"Directory that the sweeps wrote [{DEFAULT_FOLDER}, and the history].",
)


_FILTERS = [
    click.option(
        "-np",
        "--nranks",
        "nranks",
        type=COUNTS,
        metavar="N,…",
        help="Only runs with these numbers of ranks.",
    ),
    click.option("--plan", type=NAMES, metavar="P,…", help="Only runs of these plans."),
    click.option("--formation", type=NAMES, metavar="F,…", help="Only runs of these formations."),
    click.option("--allgather", type=NAMES, metavar="A,…", help="Only runs of these AllGathers."),
]


def _filter_options(command: Command) -> Command:
    """Give a command the options that choose among kept runs."""
    for option in reversed(_FILTERS):
        command = option(command)
    return command


@click.command("runs")
@_IN_OPTION
@_filter_options
@click.option("--failed", is_flag=True, help="List only runs that failed.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.runs/1).",
)
def runs(directory: str | None, failed: bool, as_json: bool, **wanted: Any) -> None:
    """List the runs that sweeps have kept, then those in the history of emucoll run.

    Exit codes: 0 ok, 2 there are none.
    """
    from emucoll.harness.scaling.sweep.report import render_runs
    from emucoll.harness.scaling.sweep.schema import RunsResult

    with exit_on_error(as_json, lambda run: RunsResult(ok=False, error=run.error)):
        columns = {name: values for name, values in wanted.items() if values}
        if failed:
            columns["ok"] = (False,)
        kept = History().entries() if directory is None else []
        directory = DEFAULT_FOLDER if directory is None else directory
        result = RunsResult(ok=True, directory=directory, history=select(kept, columns))
        if not kept or os.path.exists(os.path.join(directory, INDEX_FILE)):
            result.runs, result.of = RunLibrary(directory).find(columns)
    finish(result, render_runs(result), as_json, 0)


@click.command("show")
@click.argument("run", metavar="ID")
@_IN_OPTION
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print the run's JSON document to stdout (schema emucoll.run/1).",
)
def show(run: str, directory: str | None, as_json: bool) -> None:
    """Show a run of a sweep or of the history. The beginning of its id is enough, or `last`.

    Exit codes: 0 ok, also for a run that failed; 2 there is no such run.
    """
    from emucoll.harness.runtime.report import render

    with exit_on_error(as_json, lambda failed: failed):
        library, run = _find_run(run, directory)
        result = library.load(run)
    stacks = None if result.error is None or not sys.stdout.isatty() else result.error.stacks
    kept_in = library.folder(run) if result.spec and result.spec.out is None else None
    finish(result, render(result, kept_in) + render_stacks(stacks, "# "), as_json, 0)


def _find_run(start: str, directory: str | None) -> tuple[RunLibrary, str]:
    """Return where the run is whose id begins with `start`, and its id. Raises UsageError."""
    library = RunLibrary(DEFAULT_FOLDER if directory is None else directory)
    if directory is None and not any(run.startswith(start) for run in library.ids()):
        kept = History()
        if (run := kept.find(start)) is not None:
            return kept.library, run
        if kept.entries():
            raise UsageError(f"no kept run is called {start!r}; emucoll runs lists them")
    return library, library.resolve_id(start)


@click.command("history")
@click.argument("metric", default="total_s")
@_filter_options
@click.option("--out", metavar="FILE", help="Also write a page with charts to this file.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.history/1).",
)
def history(metric: str, out: str | None, as_json: bool, **wanted: Any) -> None:
    """Draw a metric of the kept runs over commits: total_s [the default], formation_s,
    ranks.messages, store.cpu_s, or any other that emucoll check knows.

    Exit codes: 0 ok, 2 no kept run has it.
    """
    from emucoll.harness.scaling.history.report import render_history
    from emucoll.harness.scaling.history.schema import HistoryResult

    with exit_on_error(as_json, lambda failed: HistoryResult(ok=False, error=failed.error)):
        result = metric_over_commits(metric, {name: of for name, of in wanted.items() if of})
        if out is not None:
            from emucoll.harness.cli.html_report.history import render_history_page

            check_file_writable(out)
            save_file(render_history_page(result).encode(errors="backslashreplace"), out)
            result.file = out
    finish(result, render_history(result), as_json, 0)
