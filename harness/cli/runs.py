"""`emucoll runs` and `emucoll show`: show the runs that sweeps have kept."""

from typing import Any

import click

from emucoll.harness.cli.ending import exit_on_error, finish
from emucoll.harness.options.options import COUNTS, NAMES
from emucoll.harness.sweep.library import DEFAULT_FOLDER

_IN_OPTION = click.option(
    "--in",
    "directory",
    default=DEFAULT_FOLDER,
    metavar="DIR",
    help=f"Directory that the sweeps wrote [{DEFAULT_FOLDER}].",
)


@click.command("runs")
@_IN_OPTION
@click.option(
    "-np",
    "--nranks",
    "nranks",
    type=COUNTS,
    metavar="N,…",
    help="List only runs with these numbers of ranks.",
)
@click.option("--plan", type=NAMES, metavar="P,…", help="List only runs of these plans.")
@click.option("--formation", type=NAMES, metavar="F,…", help="List only runs of these formations.")
@click.option("--allgather", type=NAMES, metavar="A,…", help="List only runs of these AllGathers.")
@click.option("--failed", is_flag=True, help="List only runs that failed.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.runs/1).",
)
def runs(directory: str, failed: bool, as_json: bool, **wanted: Any) -> None:
    """List the runs that sweeps have kept.

    Exit codes: 0 ok, 2 there are none.
    """
    from emucoll.harness.sweep.document import RunsResult
    from emucoll.harness.sweep.library import RunLibrary
    from emucoll.harness.sweep.text import render_runs

    with exit_on_error(as_json, lambda run: RunsResult(ok=False, error=run.error)):
        columns = {name: values for name, values in wanted.items() if values}
        if failed:
            columns["ok"] = (False,)
        found, count = RunLibrary(directory).find(columns)
    result = RunsResult(ok=True, directory=directory, runs=found, of=count)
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
def show(run: str, directory: str, as_json: bool) -> None:
    """Show one of the runs that sweeps have kept. The beginning of its id is enough.

    Exit codes: 0 ok, also for a run that failed; 2 there is no such run.
    """
    from emucoll.harness.sweep.library import RunLibrary
    from emucoll.harness.text.table import render

    with exit_on_error(as_json, lambda failed: failed):
        library = RunLibrary(directory)
        result = library.load(library.resolve_id(run))
    finish(result, render(result), as_json, 0)
