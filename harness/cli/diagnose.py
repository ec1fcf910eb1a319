"""`emucoll diagnose`: finds the first cause of a real job's crash or hang, from the job's files."""

import click

from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE
from emucoll.harness.report.failure import render_failure
from emucoll.harness.spec.options.option import Option

_OPTIONS = [
    Option("--markdown FILE", "Write the diagnosis to this file as Markdown."),
    Option("--html FILE", "Write the diagnosis to this file as an HTML page with a timeline."),
    Option(
        "--signatures FILE",
        "TOML file that describes your own error messages, so that emucoll recognizes them.",
        multiple=True,
    ),
]


@command(DiagnoseResult, _OPTIONS, with_quiet=True)
@click.argument("paths", nargs=-1, required=True, metavar="PATH…")
def diagnose(
    invocation: Invocation,
    paths: tuple[str, ...],
    signatures: tuple[str, ...],
    markdown: str | None,
    html: str | None,
) -> Output:
    """Find the rank that made a real job crash or hang.

    The command names the first cause, its rank and host, and what to do next. Each PATH is a file,
    a directory, an archive, or `-` for stdin. Pass all files from one attempt of the job, though
    stderr alone is often enough. The command also reads the output of `dmesg` and `ncclras`, the
    logs of NCCL and RCCL, and PyTorch's flight-recorder dumps. It never executes code from a
    pickled dump.

        emucoll diagnose slurm-1234.out nccl-logs/

    The exit code is 0 if there is a diagnosis, even if the job crashed or hung. It is 2 if the
    files contain no output of a job. It is 4 if the files do not show what happened.

    For a guide, see docs/guides/diagnose-a-failed-job.md.
    """
    from emucoll.harness.diagnosis.diagnose.loader import refuse_to_overwrite
    from emucoll.harness.diagnosis.diagnose.report import build_report
    from emucoll.harness.diagnosis.diagnose.verdict import diagnose as diagnose_files
    from emucoll.harness.report.markdown import render_markdown
    from emucoll.harness.results.storage import save_file

    progress = invocation.progress
    files = ["/dev/stdin" if path == "-" else path for path in paths]
    result = diagnose_files(
        files,
        lambda share: progress.step("reading", share, detail="", time_left_s=None),
        signatures or (),
    )
    if not result.ok:  # the files have nothing of a job; a job that hangs is an ok result
        stderr = "" if invocation.as_json else render_failure(result)
        return Output(result, text="", exit_code=USAGE, stderr=stderr)
    for output in filter(None, (markdown, html)):
        refuse_to_overwrite(output, result.read)
    report = build_report(result)
    if markdown is not None:
        save_file(render_markdown(report).encode(), markdown)
    if html is not None:
        from emucoll.harness.diagnosis.diagnose.charts import page_report
        from emucoll.harness.report.html.page import render_html

        save_file(render_html(page_report(result)).encode(), html)
    exit_code = UNDECIDED if result.verdict == "unknown" else OK
    return Output(result, report, exit_code)
