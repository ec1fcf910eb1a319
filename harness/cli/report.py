"""`emucoll report`: writes an HTML page about the results that a command left in a directory."""

import click

from emucoll.harness.cli.html_report.schema import ReportResult
from emucoll.harness.cli.output import exit_on_error, finish
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.report import wrap_comment
from emucoll.harness.scaling.profile.report import critical_path_lines
from emucoll.loading import look_in_working_folder

_MAX_STRETCHES = 40
"""The most stretches of the critical path that are printed."""


@click.command("report")
@click.argument("directory", metavar="DIR")
@click.argument("other", metavar="[DIR]", required=False)
@click.option(
    "--out",
    metavar="FILE",
    help="File to write the page to [DIR/report.html; of two runs, beside.html in the second].",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.report/1).",
)
def report(directory: str, other: str | None, out: str | None, as_json: bool) -> None:
    """Write a page for the browser about the results in DIR: the verdict, where the time went, what
    each rank did when, and work. DIR is what emucoll run, profile, ft run, project, sweep or ett
    has kept with --out, the id of a run in the history, or `last`. Two runs are laid beside each
    other.

    Exit codes: 0 ok, 2 DIR has no results.
    """
    from emucoll.harness.cli.html_report.build import write_report
    from emucoll.harness.cli.html_report.two_runs import write_pair_report
    from emucoll.harness.scaling.history.store import History

    look_in_working_folder()  # for plans of the user's own
    with exit_on_error(as_json, lambda failed: ReportResult(ok=False, error=failed.error)):
        folders = [History().folder_of(name) for name in (directory, other) if name is not None]
        result = write_report(folders[0], out) if other is None else write_pair_report(folders, out)
    finish(result, _render(result), as_json, 0)


def _render(result: ReportResult) -> str:
    """Return the critical path, the warnings, and what the page shows and lacks, as text."""
    where = "of the run" if result.of == RunResult.schema else "at the target"
    lines = [*critical_path_lines(result.critical_path[:_MAX_STRETCHES], where)]
    if (more := len(result.critical_path) - _MAX_STRETCHES) > 0:
        lines.append(f"# and {more} stretches more, in the page")
    for warning in result.warnings:
        lines += wrap_comment(f"WARNING {warning.code}: {warning.text}")
    lines.append(f"# shows {', '.join(result.sections)}")
    for each in result.missing:
        lines.append(printable(f"# MISSING {each.what}: {each.why}; {each.next}"))
    lines += [printable(f"# beside it: {file}") for file in result.beside]
    lines.append(printable(f"# Report: {result.file}, {(result.bytes or 0) / 1e6:.1f} MB"))
    return "".join(f"{line}\n" for line in lines)
