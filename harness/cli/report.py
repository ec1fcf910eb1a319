"""`emucoll report`: writes an HTML page about the results that a command left in a directory."""

import click

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.html_report.schema import ReportResult
from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.report.model import Block, Line, Report, Section, Statement, labelled
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.profile.report import critical_path_table
from emucoll.harness.spec.options.option import Option
from emucoll.loading import look_in_working_folder

_MAX_SEGMENTS = 40
"""The most segments of the critical path that are printed."""
_OPTIONS = [
    Option(
        "--out FILE",
        "Write the page to this file. Default: `report.html` in DIR. For two runs, the default is "
        "`beside.html` in the second directory.",
    )
]


@command(ReportResult, _OPTIONS)
@click.argument("directory", metavar="DIR")
@click.argument("other", metavar="[DIR]", required=False)
def report(_: Invocation, directory: str, other: str | None, out: str | None) -> Output:
    """Write an HTML page about a saved result.

    The page shows the verdict, the time of each phase, a timeline of the ranks, and the counts. You
    can open it without a network. The command also prints the critical path.

    DIR is a directory that `run`, `profile`, `project`, `sweep`, `ett` or `ft run` wrote with
    --out. It can also be an id from `emucoll runs`, or `last` for your latest run. If you give two
    runs, the page compares them.

        emucoll report last
        emucoll report out/before out/after

    The exit code is 2 if DIR contains no result.
    """
    from emucoll.harness.cli.html_report.build import write_pair_report, write_report
    from emucoll.harness.scaling.history.store import History

    look_in_working_folder()  # lets the user's own plans be imported from there
    # An argument may be the id of a run in the history, or `last`, instead of a folder.
    folders = [History().resolve(name) for name in (directory, other) if name is not None]
    result = write_report(folders[0], out) if other is None else write_pair_report(folders, out)
    return Output(result, build_report(result, folders))


def build_report(result: ReportResult, folders: list[str]) -> Report:
    """Say where the page about `folders` is, what it has, and how to get what it lacks."""
    megabytes = (result.bytes or 0) / 1e6
    decimals = 1 if megabytes >= 0.1 else 2  # a page without charts has about 0.01 MB
    where = f"The HTML report is {result.file} ({megabytes:.{decimals}f} MB)."
    missing = (
        f"The section '{note.what}' is missing. {as_sentence(note.why)} {as_sentence(note.next)}"
        for note in result.missing
    )
    verdict = [
        Statement("OK", where, has_path=True),
        Statement("contents", f"Its sections are {join_words(result.sections)}."),
        *labelled("note", missing),
    ]
    if result.beside:
        verdict.append(Statement("files", "The samples are also in these flame graph files:"))
        verdict += [Statement("", file, has_path=True) for file in result.beside]
    return Report(
        result=result,
        title="HTML report",
        setup=Line(f"The results are from {join_words(folders)}."),
        verdict=verdict,
        sections=[_path_section(result)],
    )


def _path_section(result: ReportResult) -> Section:
    # A profile's critical path is simulated at its target size; a run's is the run's own.
    where = "of the run" if result.of == RunResult.schema else "at the target size"
    blocks: list[Block] = [critical_path_table(result.critical_path[:_MAX_SEGMENTS], where)]
    if (omitted := len(result.critical_path) - _MAX_SEGMENTS) > 0:
        blocks.append(f"The HTML report has {pluralize(omitted, 'more segment')}.")
    return Section("path", "Critical path", [blocks])
