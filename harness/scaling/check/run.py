"""Runs a check from its start to its result, or makes its baseline."""

import os
import time
from contextlib import ExitStack
from pathlib import Path

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.layer.opens import watching_opens
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.baselines import to_baseline_run
from emucoll.harness.scaling.check.checkouts.borrowed_files import BorrowedFiles
from emucoll.harness.scaling.check.checkouts.builds import BuildFailed
from emucoll.harness.scaling.check.checkouts.diff import read_diff
from emucoll.harness.scaling.check.checkouts.job_files import share_job_files
from emucoll.harness.scaling.check.checkouts.merge_base import choose_base
from emucoll.harness.scaling.check.checkouts.worktrees import (
    SideBySide,
    temporary_worktree,
    working_tree,
)
from emucoll.harness.scaling.check.collect.change_watch import ChangeWatch
from emucoll.harness.scaling.check.collect.collector import Collector, Progress
from emucoll.harness.scaling.check.decide.comparisons import TIMING_REPEATS, select_runs
from emucoll.harness.scaling.check.decide.decision import decide, next_runs
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.decide.records import RunRecord, name_runs
from emucoll.harness.scaling.check.decide.stored_base import compared_metrics
from emucoll.harness.scaling.check.evidence import CheckEvidence, Request
from emucoll.harness.scaling.check.explain.check_warnings import collect_warnings
from emucoll.harness.scaling.check.explain.result import build_result, failed_build
from emucoll.harness.scaling.check.schema import Baseline, CheckResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.spec.profiles.clusters import CLUSTER_REVISION
from emucoll.plans.revisions import CURRENT_REVISION

BASELINE_REPEATS = 6
"""How often a baseline repeats a run for its measured values."""
RECORD_VARIABLE = "_EMUCOLL_RECORD_EVIDENCE"
"""Names a folder in which each check leaves its evidence, for the tests of the decisions."""


def check(
    spec: CheckSpec,
    revision: str | None,
    baseline: Baseline | None = None,
    force: bool = False,
    progress: Progress = lambda *_: None,
    is_exact_base: bool = False,
) -> CheckResult:
    """Run the working tree against a base, and judge the gates of `spec`. The base is the commit at
    which the branch has left `revision`, or with `is_exact_base` that revision itself. Otherwise it
    is `baseline`, whose measured values are compared only with `force`. After Ctrl-C during the
    target, the result has the other gates, and `was_interrupted` is true for it.

    Raises UsageError for a base that cannot be checked out or built, for runs that neither tree can
    make, and if a tree cannot run its own code. Raises Undecided if a run reads a Git LFS pointer.
    """
    began, here, evidence = time.monotonic(), working_tree(), _no_evidence(spec)
    trees, borrowed, watch = [here], None, None
    warnings: list[RunWarning] = []
    with ExitStack() as stack:
        if revision is not None:
            if not is_exact_base:
                revision, evidence.base_name, warnings = choose_base(here, revision)
            base = stack.enter_context(temporary_worktree(here, revision, evidence.base_name))
            assert base.revision is not None
            borrowed = BorrowedFiles(spec, here, base, read_diff(base.top, base.revision, here.top))
            if any(run.rules.has_private_files for run in spec.runs):
                share_job_files(here.top, base.top)
            trees, evidence.base_name = [base, here], base.name
        elif baseline is not None:
            evidence.baseline, evidence.force, evidence.base_name = baseline, force, "the baseline"
            if baseline.revision is not None:
                evidence.base_name += f" of {baseline.revision[:10]}"
        side_by_side = stack.enter_context(SideBySide(here, trees, spec.runs, spec.measures))
        if borrowed is not None:
            watch = ChangeWatch(spec, side_by_side, borrowed, stack.enter_context(watching_opens()))
            evidence.change = watch.facts()
        collector = Collector(evidence, side_by_side, progress)
        try:
            # The candidate comes first: its author should not wait for the base to learn of a typo.
            collector.libraries.prepare(here, progress)
        except BuildFailed as failure:
            found = Findings(evidence, gates=[failed_build(failure)])
        else:
            _collect_evidence(collector, watch)
            found = decide(evidence)
        result = build_result(found, collector, watch)  # this needs the base's files
    result.warnings += warnings
    result.seconds = time.monotonic() - began
    return result


def _no_evidence(spec: CheckSpec) -> CheckEvidence:
    options = [run.profile_options(spec.target) if spec.profile else () for run in spec.runs]
    return CheckEvidence(spec=spec, profile_options=options, cores=read_environment(LOOP).cores)


def _collect_evidence(collector: Collector, watch: ChangeWatch | None) -> None:
    """Make runs until the verdict needs no more."""
    evidence = collector.evidence
    try:
        while (request := next_runs(evidence)) is not None:
            collector.collect(request)
            if watch is not None:
                evidence.change = watch.facts()
    except KeyboardInterrupt:
        # The target takes most of the time, so the gates on the small runs are worth showing.
        if next_runs(evidence) is None or not any(gate.nranks for gate in decide(evidence).gates):
            raise
    if folder := os.environ.get(RECORD_VARIABLE):
        Path(folder, f"{time.time_ns()}.json").write_bytes(msgspec.json.encode(evidence))


def make_baseline(spec: CheckSpec, progress: Progress = lambda *_: None) -> Baseline:
    """Make the runs in the working tree, and return the metrics that the gates compare, as the base
    of later checks. Raises UsageError if a build or a run fails.
    """
    here, evidence = working_tree(), _no_evidence(spec)
    patterns = compared_metrics(spec)  # names of metrics, which may have wildcards
    records = list(map(RunRecord, spec.runs, name_runs(spec.runs), strict=True))
    # Only the runs of time gates have noise, and need several samples.
    timed = {
        run for gate in spec.gates if gate.kind == "time" for run in select_runs(gate, records)
    }
    with SideBySide(here, [here], spec.runs, spec.measures) as side_by_side:
        collector = Collector(evidence, side_by_side, progress)
        collector.libraries.prepare(here, progress)
        for index, record in enumerate(records):
            repeats = BASELINE_REPEATS if record in timed else 1
            while len(record.candidate) < repeats:
                done = (index + (len(record.candidate) + 1) / repeats) / len(records)
                collector.collect(Request(record.series, (record.run,), evidence.sides, done))
                record.add(None, evidence.results("candidate", record.run)[-1])
                if (failure := record.failure or record.undecided) is not None:
                    reason = record.explain(failure)
                    raise UsageError(f"cannot save a baseline, because a run failed\n{reason}")
                if record.has_retries:
                    repeats = max(repeats, TIMING_REPEATS)
    return Baseline(
        kind="measured",
        environment=read_environment(LOOP),
        ok=True,
        warnings=collect_warnings(Findings(evidence, records=records), collector),
        revision=here.revision,
        plan_revision=CURRENT_REVISION,
        cluster_revision=CLUSTER_REVISION,
        compared=patterns,
        runs=[to_baseline_run(record, patterns) for record in records],
        libraries=collector.libraries.digests[here],
        variables=users_variables() if collector.libraries.digests[here] else {},
    )
