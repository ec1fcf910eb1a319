"""`emucoll runs`, `show` and `history`: show the runs that sweeps and the history have saved."""

import os
from typing import Any

import click

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import check_file_writable, save_file
from emucoll.harness.scaling.history.query import filter_runs, metric_over_commits
from emucoll.harness.scaling.history.schema import HistoryResult
from emucoll.harness.scaling.history.store import History
from emucoll.harness.scaling.sweep.schema import RunsResult
from emucoll.harness.scaling.sweep.store import DEFAULT_FOLDER, INDEX_FILE, RunLibrary
from emucoll.harness.spec.options.option import COUNTS, NAMES, Option

_DIRECTORY = Option(
    "--in DIR",
    "Look only in this directory, which `emucoll sweep --out DIR` wrote. By default, emucoll looks "
    f"in `{DEFAULT_FOLDER}` and in the history.",
    dest="directory",
)
_FILTERS = [
    Option("-np, --nranks N,…", "Include only runs with these numbers of ranks.", COUNTS),
    Option("--plan P,…", "Include only runs of these plans.", NAMES),
    Option("--formation F,…", "Include only runs with these formations.", NAMES),
    Option("--allgather A,…", "Include only runs with these AllGathers.", NAMES),
    Option("--program P,…", "Include only runs of these programs.", NAMES),
    Option("--script S,…", "Include only runs of these scripts.", NAMES),
]
_RUNS_OPTIONS = [_DIRECTORY, *_FILTERS, Option("--failed", "Include only runs that failed.")]
_HISTORY_OPTIONS = [
    *_FILTERS,
    Option("--out FILE", "Also write an HTML page with charts to this file."),
]


@command(RunsResult, _RUNS_OPTIONS)
def runs(_: Invocation, directory: str | None, failed: bool, **filters: Any) -> Output:
    """List the saved runs.

    The command first lists the runs of sweeps. It then lists the history, in which emucoll
    automatically saves the result of every `emucoll run`. Each run has an id, which you can give to
    `emucoll show`.

        emucoll runs
        emucoll runs --in out/sweep --failed

    The exit code is 2 if there are no saved runs.
    """
    from emucoll.harness.scaling.sweep.listing import render_runs

    # The values that a run may have, by the name of the filter.
    wanted = {column: values for column, values in filters.items() if values}
    if failed:
        wanted["ok"] = (False,)
    # With --in, only that directory is listed.
    past_runs, warnings = [], []
    if directory is None:
        past_runs = History().entries()
        warnings = History().warn_of_unlisted(entry.id for entry in past_runs)
    directory = DEFAULT_FOLDER if directory is None else directory
    result = RunsResult(
        ok=True, warnings=warnings, directory=directory, history=filter_runs(past_runs, wanted)
    )
    # A folder without a sweep is an error only if the history is empty as well.
    if not past_runs or os.path.exists(os.path.join(directory, INDEX_FILE)):
        # `of` is the number of all stored runs, of which `runs` passed the filters.
        result.runs, result.of = RunLibrary(directory).find(wanted)
    return Output(result, render_runs(result))


@command(RunResult, [_DIRECTORY])
@click.argument("run", metavar="ID")
def show(_: Invocation, run: str, directory: str | None) -> Output:
    """Print the result of a saved run.

    ID is an id from `emucoll runs`, or just its first characters. Use `last` for your latest run.

        emucoll show last

    The exit code is 0 even if the saved run failed. It is 2 if there is no such run.
    """
    from emucoll.harness.runtime.report.build import build_report

    library, run_id = _find_run(run, directory)
    result = library.load(run_id)
    return Output(result, build_report(result, kept_as=library.folder(run_id)))


def _find_run(prefix: str, directory: str | None) -> tuple[RunLibrary, str]:
    """Return the library that has the run whose id begins with `prefix`, and the whole id. Without
    a `directory`, the default folder of sweeps is searched, then the history. Raises UsageError.
    """
    library = RunLibrary(DEFAULT_FOLDER if directory is None else directory)
    if directory is None and not any(run_id.startswith(prefix) for run_id in library.ids()):
        run_history = History()
        if (run_id := run_history.find(prefix)) is not None:
            return run_history.library, run_id
        if run_history.entries():
            raise UsageError(
                f"no saved run is called {prefix!r}. To list the runs, run `emucoll runs`.",
                error_code=ErrorCode.UNKNOWN_NAME,
            )
    # This raises if the sweeps have no such run either.
    return library, library.resolve_id(prefix)


@command(HistoryResult, _HISTORY_OPTIONS)
@click.argument("metric", default="total_s")
def history(_: Invocation, metric: str, out: str | None, **filters: Any) -> Output:
    """Show how a metric has changed from commit to commit.

    emucoll saves the result of every `emucoll run` in a history, together with the current git
    commit. This command shows a bar for each commit, with the median of that commit's runs. METRIC
    is any metric that a check file can use, such as `formation_s`, `ranks.messages` or
    `store.cpu_s`. The default is `total_s`.

        emucoll history
        emucoll history ranks.messages -np 1024

    The exit code is 2 if no saved run has the metric.

    For details, see docs/topics/results.md.
    """
    from emucoll.harness.scaling.history.report import build_report

    # The values that a run may have, by the name of the filter.
    wanted = {column: values for column, values in filters.items() if values}
    result = metric_over_commits(metric, wanted)
    if out is not None:
        from emucoll.harness.report.html.page import render_html
        from emucoll.harness.scaling.history.charts import history_page

        check_file_writable(out)
        save_file(render_html(history_page(result)).encode(errors="backslashreplace"), out)
        result.file = out
    return Output(result, build_report(result))
