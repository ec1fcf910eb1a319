"""`emucoll compare`: compares runs with other runs, or with logs of real jobs."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.exit_codes import OK, UNDECIDED
from emucoll.harness.scaling.compare.schema import CompareResult
from emucoll.harness.spec.options.option import COUNT, Option

if TYPE_CHECKING:
    from emucoll.harness.scaling.compare.operands import Pair

MAX_REPEATS = 1000
"""The highest value of --repeat."""
_OPTIONS = [
    Option("--runs FILE", "Check file or sweep file that lists the runs for two revisions."),
    Option(
        "--repeat K",
        f"Do each run K times with each revision. K can be at most {MAX_REPEATS}. Default: 8.",
        COUNT,
        default=8,
    ),
    Option(
        "--markdown FILE",
        "Write the differences between two results or revisions to this file, as a table for a "
        "pull request.",
    ),
    Option(
        "--flame-graph FILE",
        "Profile your code in two revisions, and draw its time at 98,304 ranks in this SVG file, "
        "with colours for what has changed.",
    ),
    Option("--force", "Compare times even if the results come from different machines.", rare=True),
]


@command(CompareResult, _OPTIONS)
@click.argument(
    "operands", nargs=-1, required=True, metavar="RESULT RESULT | REVISION REVISION | [RESULT] LOG…"
)
def compare(
    invocation: Invocation,
    operands: tuple[str, ...],
    runs: str | None,
    repeat: int,
    force: bool,
    markdown: str | None,
    flame_graph: str | None,
) -> Output:
    """Compare two results, two git revisions, or logs of real jobs.

    A RESULT is a directory that `emucoll run` or `emucoll sweep` wrote with --out, or the JSON
    document of such a command. A LOG is a file, directory or archive with the output of
    `NCCL_DEBUG=INFO`, or `-` for stdin. emucoll recognizes each argument by its content.

        # Which metrics got worse or better?
        emucoll compare out/before out/after
        emucoll compare main HEAD --runs checks/premerge.toml
        # Where did a real job spend its initialization time?
        emucoll compare logs/
        # How does it differ from another job, or from a run of the same size?
        emucoll compare logs/ other-logs/
        emucoll compare out/before logs/

    The exit code is 2 if the logs contain nothing that emucoll recognizes. It is 4 if there is
    nothing to compare. This happens if two results have no run in common, or if the logs have no
    timings for the run's number of ranks.

    For details, see docs/topics/results.md and docs/topics/job-logs.md.
    """
    # These take long to import, and --help does not need them.
    from emucoll.harness.report.markdown import render_markdown
    from emucoll.harness.results.storage import check_file_writable, save_file
    from emucoll.harness.scaling.check.compare_revisions import are_revisions
    from emucoll.harness.scaling.compare.logs import compare_logs
    from emucoll.harness.scaling.compare.operands import LogOperands, Pair, classify_operands
    from emucoll.harness.scaling.compare.report import build_report
    from emucoll.harness.scaling.compare.runs import compare_runs

    if not 1 <= repeat <= MAX_REPEATS:
        raise UsageError(f"--repeat is {repeat}: expected 1 to {MAX_REPEATS}")
    operands = tuple("/dev/stdin" if name == "-" else name for name in operands)
    if flame_graph is not None:
        if runs is None and not are_revisions(operands):
            raise UsageError("--flame-graph applies only to two git revisions, with --runs")
        check_file_writable(flame_graph, "--flame-graph")

    # Obtain what is compared: run two git revisions, or load results and logs from files.
    inputs: LogOperands | Pair
    if are_revisions(operands):
        if runs is None:
            raise UsageError(
                "to compare two revisions, add --runs FILE with a check file or sweep file that "
                "lists the runs"
            )
        inputs = _run_revisions(invocation, operands, runs, repeat, flame_graph)
    elif runs is not None:
        raise _explain_missing_revisions(operands)
    else:
        inputs = classify_operands(list(operands))

    if isinstance(inputs, Pair):  # two runs or two sweeps, and no logs
        result = compare_runs(inputs, force)
    elif force or markdown is not None:
        raise UsageError(
            "--force and --markdown apply only to two results or revisions, not to logs"
        )
    else:
        result = compare_logs(inputs)

    report = build_report(result)
    if markdown is not None:
        save_file(render_markdown(report).encode(), markdown)
    exit_code = OK if result.error is None else UNDECIDED
    return Output(result, report, exit_code, invocation.failure_for_stderr(result))


def _run_revisions(
    invocation: Invocation,
    revisions: tuple[str, ...],
    runs: str,
    repeat: int,
    flame_graph: str | None,
) -> Pair:
    """Make the runs of the file `runs` with both revisions, and save their flame graph."""
    from emucoll.harness.results.storage import save_file
    from emucoll.harness.scaling.check.checkouts.worktrees import importing_from_working_tree
    from emucoll.harness.scaling.check.compare_revisions import run_revisions
    from emucoll.harness.scaling.check.loader import read_runs

    progress = invocation.progress
    base, candidate = revisions
    with importing_from_working_tree():
        planned_runs = read_runs(runs)
    pair = run_revisions(
        base,
        candidate,
        planned_runs,
        repeat,
        lambda detail, share: progress.step("compare", share, detail, time_left_s=None),
        draws_difference=flame_graph is not None,
    )
    if flame_graph is not None and pair.difference_svg is not None:
        save_file(pair.difference_svg.encode(errors="backslashreplace"), flame_graph)
    return pair


def _explain_missing_revisions(operands: tuple[str, ...]) -> UsageError:
    """Return the error for `--runs` with operands that are not two revisions. Raises UsageError if
    git refuses the repository.
    """
    from emucoll.harness.scaling.check.checkouts.git import raise_if_refused
    from emucoll.harness.scaling.check.checkouts.worktrees import (
        advise_on_missing_revision,
        is_revision,
    )

    raise_if_refused(Path.cwd())
    for name in operands:
        if not is_revision(name):
            advice = advise_on_missing_revision(Path.cwd(), name)
            return UsageError(f"this repository has no revision {name!r}\n{advice}")
    return UsageError(
        "--runs needs exactly two revisions, and no file or directory may have the same name as "
        "one of them"
    )
