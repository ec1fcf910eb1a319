"""`emucoll diagnose`: says which rank holds a real job up."""

import click

from emucoll.harness.cli.output import exit_on_error, finish, write_stderr
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.exit_codes import UNDECIDED, USAGE
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.progress import Progress


@click.command("diagnose")
@click.argument("paths", nargs=-1, required=True, metavar="PATH…")
@click.option("--markdown", metavar="FILE", help="Write the diagnosis to this file as Markdown.")
@click.option("--html", metavar="FILE", help="Write the diagnosis to this file as a page.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.diagnose/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def diagnose(
    paths: tuple[str, ...], markdown: str | None, html: str | None, as_json: bool, quiet: bool
) -> None:
    """Say who holds a job up, since when, in which phase, on what evidence, and what to do.

    A PATH is a file, folder or archive with NCCL's or RCCL's logs, PyTorch's flight-recorder dumps
    or timeout messages, or the output of ncclras; - is stdin. Nothing in a pickle is run.

    Exit codes: 0 a verdict, also of a hang; 2 usage, or nothing of a job; 4 it can't be told.
    """
    from emucoll.harness.diagnosis.diagnose.report import render_diagnosis, render_markdown, rows_of
    from emucoll.harness.diagnosis.diagnose.verdict import diagnose as examine
    from emucoll.harness.results.storage import save_file

    progress = Progress(enabled=not quiet)
    with exit_on_error(as_json, lambda run: DiagnoseResult(ok=False, error=run.error), progress):
        names = ["/dev/stdin" if name == "-" else name for name in paths]
        result = examine(names, lambda share: progress.step("reading", share, "", None))
        if result.ok and markdown is not None:
            save_file(render_markdown(result).encode(), markdown)
        if result.ok and html is not None:
            from emucoll.harness.cli.html_report.build import render_page  # slow to import
            from emucoll.harness.report.model import Section, Text

            (verdict, summary), *rows = rows_of(result)
            blocks = [Text(summary, "lead"), *(Text(f"{label}: {text}") for label, text in rows)]
            page = render_page("Who holds the job up", [Section("verdict", verdict, blocks)], [])
            save_file(page.encode(), html)
    if not result.ok:
        write_stderr("" if as_json else render_failure(result))
        finish(result, "", as_json, USAGE)
    finish(
        result, render_diagnosis(result), as_json, UNDECIDED if result.verdict == "unknown" else 0
    )
