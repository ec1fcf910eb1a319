"""`emucoll check`: tests before a change is merged whether it scales."""

import contextlib
import os
from pathlib import Path
from typing import Any, Literal

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.output import exit_on_error, finish, write_stderr
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import RunError, RunResult, failure_result
from emucoll.harness.scaling.check.report import describe_gate, summary
from emucoll.harness.scaling.check.schema import CheckResult
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.run import launch_options

_EXIT_CODES = {"pass": 0, "fail": 1, "inconclusive": 4}
"""The exit code by verdict."""


@click.command("check")
@click.argument("file")
@click.option("--base", metavar="REF", help="Revision to compare with [the stored baseline].")
@click.option(
    "--update", is_flag=True, help="Replace the baseline by a new one of the working tree."
)
@click.option(
    "--inconclusive",
    type=click.Choice(["pass", "fail"]),
    help="Result to report where noise leaves it open [exit code 4].",
)
@click.option("--force", is_flag=True, help="Compare also with what another machine has measured.")
@click.option("--all", "everything", is_flag=True, help="List also the gates that pass.")
@click.option("--junit", metavar="FILE", help="Write the result to this file as JUnit XML.")
@click.option("--markdown", metavar="FILE", help="Write a table for a pull request to this file.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.check/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
@launch_options
def check(
    file: str,
    base: str | None,
    update: bool,
    inconclusive: Literal["pass", "fail"] | None,
    force: bool,
    everything: bool,
    junit: str | None,
    markdown: str | None,
    as_json: bool,
    quiet: bool,
    **hosts: Any,
) -> None:
    """Compare the working tree with a revision, or with a stored baseline: run what FILE asks for
    in both, and check its gates on work, growth, projected and measured time.

    Exit codes: 0 ok, 1 a gate fails, 2 usage, 3 the harness failed, 4 noise leaves it open, 130
    interrupted.
    """
    from emucoll.harness.results.codec import to_diffable_json
    from emucoll.harness.results.storage import check_file_writable, save_file
    from emucoll.harness.scaling.check.loader import baseline_path, load_baseline, read_check
    from emucoll.harness.scaling.check.report import render_annotations, render_check
    from emucoll.harness.scaling.check.run import check as run_check
    from emucoll.harness.scaling.check.run import make_baseline
    from emucoll.harness.scaling.check.worktrees import importing_from_working_tree

    spec = None
    progress = Progress(enabled=not quiet)

    def not_checked(run: RunResult) -> CheckResult:
        """Return the result of a failed check, after writing it to the files that were asked
        for.
        """
        failed = CheckResult(spec=spec, ok=False, error=run.error)
        with contextlib.suppress(UsageError):  # the files may be what failed
            _save(failed, junit, markdown)
        return failed

    with exit_on_error(as_json, not_checked, progress):
        with importing_from_working_tree():
            spec = read_check(file).on_hosts(pop_launch(hosts))
        for flag, place in (("--junit", junit), ("--markdown", markdown)):
            if place is not None:
                check_file_writable(place, flag)
        stored = baseline_path(file)
        if update:
            if base is not None or force:
                raise UsageError("--update makes a baseline of what is here: leave --base out")
            check_file_writable(str(stored), "another FILE")
            made = make_baseline(
                spec, lambda what, share: progress.step("baseline", share, what, None)
            )
            save_file(to_diffable_json(made), str(stored))
            result = CheckResult(ok=True, spec=spec, candidate=f"a new baseline in {stored}")
        else:
            baseline = None if base is not None else load_baseline(spec, stored)
            try:
                result = run_check(
                    spec,
                    base,
                    baseline,
                    force,
                    lambda what, share: progress.step("check", share, what, None),
                )
            except KeyboardInterrupt:
                not_checked(failure_result("the check was interrupted", exit_code=INTERRUPTED))
                raise
            _save(result, junit, markdown)
    if os.environ.get("GITHUB_ACTIONS") == "true":
        write_stderr(render_annotations(result))
    verdict = result.verdict or "pass"
    if verdict == "inconclusive" and inconclusive is not None:
        verdict = inconclusive
    if verdict != "pass":
        result.ok, result.error = False, _error(result, stored)
    finish(result, render_check(result, everything), as_json, _EXIT_CODES[verdict])


def _save(result: CheckResult, junit: str | None, markdown: str | None) -> None:
    """Write the result as JUnit XML and as a Markdown table, where these are asked for. Raises
    UsageError.
    """
    from emucoll.harness.results.storage import save_file
    from emucoll.harness.scaling.check.report import render_check_markdown, render_junit

    if junit is not None:
        save_file(render_junit(result), junit)
    if markdown is not None:
        save_file(render_check_markdown(result).encode(), markdown)


def _error(result: CheckResult, stored: Path) -> RunError:
    """Return the error of a check that did not pass."""
    if result.verdict == "fail":
        then = "mend it; if it is meant so, say why where it is reviewed"
        if stored.exists():
            then += ", and make the baseline anew with --update"
    else:
        then = "run it again on a quieter machine, or --inconclusive pass|fail"
    return RunError(what=summary(result), evidence=describe_gate(result.gates[0]), next=then)
