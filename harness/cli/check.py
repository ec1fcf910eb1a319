"""`emucoll check`: tests before a change is merged whether it scales."""

import contextlib
import os
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.exit_codes import INTERRUPTED, OK, UNDECIDED, WRONG
from emucoll.harness.report.markdown import render_markdown
from emucoll.harness.report.model import Report
from emucoll.harness.results.failures import interrupted_result
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import check_file_writable, save_file
from emucoll.harness.scaling.check.defaults import (
    OPTIONS,
    TARGET_OPTIONS,
    WORKLOAD_OPTIONS,
    check_subject,
    default_check,
    with_target,
)
from emucoll.harness.scaling.check.explain.ci_formats import render_annotations, render_junit
from emucoll.harness.scaling.check.explain.report import build_report
from emucoll.harness.scaling.check.explain.verdict import explain_verdict, was_interrupted
from emucoll.harness.scaling.check.schema import CheckResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.spec.launch import pop_launch
from emucoll.harness.spec.options.option import Option
from emucoll.harness.spec.options.run import OUTPUT, RUN_OPTIONS, SEVERAL_HOSTS

_EXIT_CODE_BY_VERDICT = {"pass": OK, "fail": WRONG, "inconclusive": UNDECIDED}
_OPTIONS = {
    "What to check, in place of a file": WORKLOAD_OPTIONS,
    "How large a job to check": TARGET_OPTIONS,
    "What to compare with": [
        Option(
            "--base REF",
            "Git revision to compare with, such as `origin/main`. A branch that is behind it is "
            "compared with the commit at which it left. Default: the stored baseline.",
        ),
        Option("--exact-base", "Compare with REF itself, even if the branch is behind.", rare=True),
        Option(
            "--update",
            "Run the working tree and store its results as the new baseline. The baseline of "
            "`checks/NAME.toml` is `baselines/NAME.json`.",
        ),
        Option(
            "--force",
            "Also compare measured times and memory with the stored baseline. They are normally "
            "skipped, because the speed of a machine changes from day to day.",
            rare=True,
        ),
    ],
    OUTPUT: [
        Option(
            "--inconclusive",
            "Let an inconclusive check pass or fail, instead of exiting with code 4.",
            click.Choice(["pass", "fail"]),
        ),
        Option("--all", "Also list the gates that pass.", dest="list_passing"),
        Option("-v, --verbose", "The same as --all.", dest="is_verbose"),
        Option("--junit FILE", "Write the result to this file as JUnit XML, for a CI server."),
        Option(
            "--flame-graph FILE",
            "If your code is profiled, draw its time at the target in this SVG file, with "
            "colours for what has changed.",
        ),
        Option("--markdown FILE", "Write the result to this file as a table for a pull request."),
    ],
    SEVERAL_HOSTS: RUN_OPTIONS[SEVERAL_HOSTS],
}


@command(CheckResult, _OPTIONS, with_quiet=True)
@click.argument("file", required=False)
def check(
    invocation: Invocation,
    file: str | None,
    base: str | None,
    exact_base: bool,
    update: bool,
    inconclusive: Literal["pass", "fail"] | None,
    force: bool,
    list_passing: bool,
    is_verbose: bool,
    junit: str | None,
    markdown: str | None,
    flame_graph: str | None,
    **options: Any,
) -> Output:
    """Test whether a change scales worse than the code before it.

    The command runs your working tree, and compares the results with those of a git revision or
    with a stored baseline. Gates limit counts, growth, simulated time, computation and memory. Name
    what to run, and default gates apply. Or give a check FILE, which lists your own runs and gates.
    The default gates also run your code with 98,304 ranks, and a pass says what was verified.

        # Compare a program with the branch main, using the default gates.
        emucoll check --program mine:main --base main
        # Do the same for a training script, until its first step.
        emucoll check --script train.py --until train_step --base main -- --tp 8
        # Use the runs and gates of a file.
        emucoll check checks/premerge.toml --base main
        # Store a baseline for later checks without --base.
        emucoll check checks/premerge.toml --update

    The exit code is 1 if a gate fails, a run fails, or the working tree does not build. It is 2 if
    the base does not build, or if either version cannot load its own code. It is 4 if the check is
    inconclusive, because the measurements were too noisy, there was nothing to compare, emucoll
    could not finish a run, changed code needs a size that did not run, or a run has read a Git LFS
    pointer.

    For a guide, see docs/guides/gate-pull-requests.md.
    """
    from emucoll.harness.scaling.check.checkouts.worktrees import working_tree
    from emucoll.harness.scaling.check.loader import baseline_path, load_baseline
    from emucoll.harness.scaling.check.run import check as run_check
    from emucoll.harness.scaling.profile.target_flame_graph import NO_DIFFERENCE

    def show_progress(detail: str, share: float) -> None:
        progress.step("baseline" if update else "check", share, detail, time_left_s=None)

    invocation.on_failure = partial(_report_failure, invocation, junit, markdown)
    progress = invocation.progress
    progress.spaces_out_lines = True  # they end up in the log of CI
    spec = _make_spec(file, options, has_revision=base is not None and not update)
    invocation.known_fields = {"spec": spec}  # for the JSON of a failure
    outputs = {"--junit": junit, "--markdown": markdown, "--flame-graph": flame_graph}
    for flag, path in outputs.items():
        if path is not None:
            check_file_writable(path, flag)

    if exact_base and base is None:
        raise UsageError("--exact-base needs --base")
    baseline_file = baseline_path(spec.file)
    if update:
        if base is not None or force:
            flag = "--force" if base is None else "--base"
            raise UsageError(f"--update saves a baseline and compares nothing. Leave out {flag}.")
        return _update_baseline(spec, show_progress)

    baseline = None if base is not None else load_baseline(spec, baseline_file)
    try:
        result = run_check(spec, base, baseline, force, show_progress, exact_base)
    except KeyboardInterrupt:
        invocation.on_failure(interrupted_result("the check was interrupted"))
        raise
    exit_code = conclude(result, inconclusive)
    if flame_graph is not None and result.difference_svg is None:
        result.warnings.append(NO_DIFFERENCE)
    report = build_report(result, show_passed=list_passing or is_verbose)
    _save_reports(result, report, junit, markdown)
    if flame_graph is not None and result.difference_svg is not None:
        save_file(result.difference_svg.encode(errors="backslashreplace"), flame_graph)
    is_in_github_actions = os.environ.get("GITHUB_ACTIONS") == "true"
    annotations = render_annotations(result, working_tree().top) if is_in_github_actions else ""
    return Output(result, report, exit_code, stderr=annotations)


def _make_spec(file: str | None, options: dict[str, Any], has_revision: bool) -> CheckSpec:
    """Return the check of a file, or else the default one of the workload that `options` name."""
    from emucoll.harness.scaling.check.checkouts.worktrees import importing_from_working_tree
    from emucoll.harness.scaling.check.loader import read_check

    workload = {option.key: options.pop(option.key) for option in OPTIONS}
    check_subject(file is not None, workload, has_revision=has_revision)
    # Reading the runs imports the user's modules, of which an installed copy may be old or absent.
    with importing_from_working_tree():
        spec = default_check(workload) if file is None else with_target(read_check(file), workload)
        return spec.on_hosts(pop_launch(options))


def conclude(result: CheckResult, inconclusive: Literal["pass", "fail"] | None) -> int:
    """Give the result its error unless it counts as a pass, and return the exit code."""
    from emucoll.harness.scaling.check.loader import baseline_path

    verdict = result.verdict
    assert verdict is not None, "a check that was made has a verdict"
    if verdict == "inconclusive" and inconclusive is not None and not was_interrupted(result):
        verdict = inconclusive  # the user has chosen what this counts as
    if verdict != "pass":
        has_baseline = result.spec is not None and baseline_path(result.spec.file).exists()
        result.ok, result.error = False, explain_verdict(result, has_baseline)
    return INTERRUPTED if was_interrupted(result) else _EXIT_CODE_BY_VERDICT[verdict]


def _report_failure(
    invocation: Invocation, junit: str | None, markdown: str | None, failed: RunResult
) -> Output:
    """Write the reports also if the check could not be made, so that CI can show why."""
    result = CheckResult(ok=False, error=failed.error, **invocation.known_fields)
    with contextlib.suppress(UsageError):  # writing the files may be what failed
        _save_reports(result, build_report(result), junit, markdown)
    return Output(result, text="", exit_code=failed.exit_code)


def _update_baseline(spec: CheckSpec, progress: Callable[[str, float], None]) -> Output:
    from emucoll.harness.results.codec import to_diffable_json
    from emucoll.harness.scaling.check.loader import baseline_path
    from emucoll.harness.scaling.check.run import make_baseline

    baseline_file = baseline_path(spec.file)
    # The baseline's path follows from FILE, so that is what an error advises to change.
    check_file_writable(str(baseline_file), "another FILE")
    save_file(to_diffable_json(make_baseline(spec, progress)), str(baseline_file))
    result = CheckResult(ok=True, spec=spec, candidate=f"a new baseline in {baseline_file}")
    return Output(result, build_report(result))


def _save_reports(
    result: CheckResult, report: Report, junit: str | None, markdown: str | None
) -> None:
    """Write the files of `--junit` and `--markdown`, if any. Raises UsageError."""
    if junit is not None:
        save_file(render_junit(result), junit)
    if markdown is not None:
        save_file(render_markdown(report).encode(), markdown)
