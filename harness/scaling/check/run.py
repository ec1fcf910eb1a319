"""Runs a check from its start to its result, or makes its baseline."""

import time
from contextlib import ExitStack

from emucoll.errors import UsageError
from emucoll.harness.results.environment import read_environment
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.baselines import compared_metrics, to_baseline_run
from emucoll.harness.scaling.check.borrowed_files import BorrowedFiles
from emucoll.harness.scaling.check.change import Change
from emucoll.harness.scaling.check.check_warnings import collect_warnings, loaded_files
from emucoll.harness.scaling.check.checker import Checker
from emucoll.harness.scaling.check.diff import read_diff
from emucoll.harness.scaling.check.evidence import summarize_evidence
from emucoll.harness.scaling.check.judging import TIMING_REPEATS
from emucoll.harness.scaling.check.progress import Progress
from emucoll.harness.scaling.check.schema import (
    Baseline,
    CheckResult,
    CheckVerdict,
)
from emucoll.harness.scaling.check.script_sources import share_job_files
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.check.worktrees import (
    SideBySide,
    temporary_worktree,
    working_tree,
)
from emucoll.plans.revisions import CURRENT_REVISION

BASELINE_REPEATS = 6
"""How often a baseline repeats a run for its measured values."""
_VERDICT_ORDER: dict[CheckVerdict, int] = {"fail": 0, "inconclusive": 1, "pass": 2}
"""The order in which results are listed."""


def check(
    spec: CheckSpec,
    revision: str | None,
    baseline: Baseline | None = None,
    force: bool = False,
    progress: Progress = lambda *_: None,
) -> CheckResult:
    """Run the working tree against a base, and judge the gates of `spec`. The base is `revision` if
    given, else `baseline`; without either, nothing is compared. With `force`, measured values are
    compared with a baseline's, even if it was made on another machine. After Ctrl-C during the
    target, the result has the other gates, and `was_interrupted` is true for it.

    Raises UsageError for a base that cannot be checked out or built, for runs that neither tree can
    make, and if a tree cannot run its own code.
    """
    began = time.monotonic()
    here = working_tree()  # the candidate
    with ExitStack() as stack:
        trees, base_name, change, borrowed = [here], None, None, None
        if revision is not None:
            base = stack.enter_context(temporary_worktree(here, revision))
            assert base.revision is not None
            borrowed = BorrowedFiles(spec, here, base, read_diff(base.top, base.revision, here.top))
            change = Change(borrowed.changes(), here)
            if any(run.rules.has_private_files for run in spec.runs):
                share_job_files(here.top, base.top)
            trees, base_name = [base, here], base.name
            baseline = None  # a revision takes precedence
        elif baseline is not None:
            base_name = "the baseline"
            if baseline.revision is not None:
                base_name += f" of {baseline.revision[:10]}"
        side_by_side = stack.enter_context(SideBySide(here, trees, spec.runs, spec.measures))
        if change is not None:
            change.coverage.base_marks.write(side_by_side.hook_folder(trees[0]))
            change.coverage.marks.write(side_by_side.hook_folder(here))
        checker = Checker(spec, side_by_side, progress, baseline, force, change, borrowed)
        # This makes the runs. Failed gates are sorted first, then inconclusive ones.
        gates = sorted(checker.evaluate_gates(), key=lambda gate: _VERDICT_ORDER[gate.verdict])
        # Some of these need the base's files.
        warnings = collect_warnings(spec, checker.runs, checker.judge, baseline, force)
    evidence = summarize_evidence(checker.observed, change)
    return CheckResult(
        kind="measured",
        spec=spec,
        environment=read_environment(LOOP),
        ok=True,  # the check could be made, whatever its verdict
        warnings=warnings,
        verdict=gates[0].verdict,  # the worst
        gates=gates,
        target_run=checker.observed.target_run,
        base_target_run=checker.observed.base_target_run,
        evidence=evidence,
        left_out=checker.judge.left_out,
        not_checked=list(checker.describe_unchecked(gates, evidence)),
        difference_svg=checker.difference_svg,
        base=base_name,
        candidate=here.name,
        loaded=loaded_files(checker.runs),
        seconds=time.monotonic() - began,
    )


def make_baseline(spec: CheckSpec, progress: Progress = lambda *_: None) -> Baseline:
    """Make the runs in the working tree, and return the metrics that the gates compare, as the base
    of later checks. Raises UsageError if a build or a run fails.
    """
    here = working_tree()
    patterns = compared_metrics(spec)  # names of metrics, which may have wildcards
    runs = []
    with SideBySide(here, [here], spec.runs, spec.measures) as side_by_side:
        checker = Checker(spec, side_by_side, progress)
        checker.runs.libraries.prepare(here, progress)
        repeats = (BASELINE_REPEATS - 1) * len(checker.timed_records)
        checker.runs.expect(len(spec.runs) + repeats, 1.0)
        for record in checker.runs.records:
            # Only the runs of time gates have noise, and need several samples.
            for _ in range(BASELINE_REPEATS if record in checker.timed_records else 1):
                if not record.has_stopped:
                    checker.runs.run_once(record)
            while (
                record.has_retries
                and not record.has_stopped
                and len(record.candidate) < TIMING_REPEATS
            ):
                checker.runs.run_once(record)
            if (failure := record.failure or record.undecided) is not None:
                reason = record.explain(failure)
                raise UsageError(f"cannot save a baseline, because a run failed\n{reason}")
            runs.append(to_baseline_run(record, patterns))
    return Baseline(
        kind="measured",
        environment=read_environment(LOOP),
        ok=True,
        warnings=collect_warnings(spec, checker.runs, checker.judge, None, force=False),
        revision=here.revision,
        plan_revision=CURRENT_REVISION,
        compared=patterns,
        runs=runs,
        libraries=checker.runs.libraries.digests[here],
        variables=users_variables() if checker.runs.libraries.digests[here] else {},
    )
