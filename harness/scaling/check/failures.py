"""Decides what a failed run means for a check, and makes the gates that are not in its file."""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.builds import BuildFailed
from emucoll.harness.scaling.check.records import RunRecord, is_refused
from emucoll.harness.scaling.check.schema import (
    ALL_RUNS_GATE,
    GateResult,
)
from emucoll.harness.scaling.check.worktrees import Tree
from emucoll.harness.spec.named_files import named_files
from emucoll.harness.spec.workloads import workload_of

BUILD_GATE = "build of the candidate"
"""The name of the only gate of a check whose `build` command fails in the working tree."""
_MISSING_FEATURE_CODES = {
    ErrorCode.UNKNOWN_OPTION,
    ErrorCode.UNSUPPORTED_OPTION,
    ErrorCode.UNKNOWN_PLAN,
    ErrorCode.UNKNOWN_FORMATION,
    ErrorCode.UNKNOWN_ALLGATHER,
    ErrorCode.UNKNOWN_CLUSTER,
    ErrorCode.UNKNOWN_MODULE,
    ErrorCode.UNKNOWN_ATTRIBUTE,
}
"""The errors of a revision that is not broken, but lacks something that a run names."""
_MISSING_FEATURE_TEXT = re.compile(
    r"no (formation|AllGather|plan|cluster) is called|there is no module |has no (?!attribute)"
    r"|No such option"
)
"""Matches the same errors in emucoll 0.3.0 and earlier, which have no codes."""


def reject_impossible_runs(records: Sequence[RunRecord], base_tree: Tree) -> None:
    """Raise UsageError if a run failed in a way that shows a mistake in the check file, in the
    hosts or in the choice of the base. Other failures of the candidate fail a gate instead.
    """
    for record in records:
        failure, base_failure = record.failure, record.base_failure
        for result in (failure, base_failure):
            if result and result.error and result.error.code == ErrorCode.HOST_UNREACHABLE:
                raise UsageError(record.explain(result), error_code=ErrorCode.HOST_UNREACHABLE)
        # If a baseline has the run, it was valid once, so rejecting it is a regression.
        if failure is not None and is_refused(failure) and not record.base:
            raise UsageError(f"one of the check's runs cannot start\n{record.explain(failure)}")
        if base_failure and not _is_new_run(record, base_failure, base_tree):
            raise UsageError(
                f"a run fails in the base, {base_tree.name}, although it works in the "
                f"candidate: {record.explain(base_failure)}\nChoose another --base."
            )


def _is_new_run(record: RunRecord, base_failure: RunResult, base_tree: Tree) -> bool:
    """Return whether the base cannot make a run only because it lacks an algorithm, an option
    or a file that the candidate adds.
    """
    # A library that the base cannot run is an error, whatever the message's words.
    if not record.run.rules.is_built and lacks_feature(base_failure):
        return True
    return base_failure.exit_code == USAGE and bool(files_missing_in_base(record, base_tree))


def files_missing_in_base(record: RunRecord, base_tree: Tree) -> list[str]:
    """Return those of a run's cluster, plan, groups and script files that the base lacks."""
    folder = base_tree.folder
    files = named_files(record.run.spec)
    # The base's own spec is missing if it has rejected the run, so the candidate names the file.
    spec = None if record.latest is None else record.latest.spec
    if spec is not None and (source := workload_of(spec).source_file) is not None:
        files.append(str(source))
    return [file for file in files if not (folder / file).exists()]


def judge_no_run_failed(records: Sequence[RunRecord]) -> GateResult:
    """Return the result of the implicit gate that no run of the candidate may fail."""
    failed = [record for record in records if record.failure is not None]
    gate = GateResult(
        name=ALL_RUNS_GATE,
        kind="exact",
        verdict="fail" if failed else "pass",
        metric="failed",
        of="all runs",
        candidate=len(failed),  # the candidate's value of the metric "failed"
        bound=0,
    )
    if not failed:
        return gate
    first, result = failed[0], failed[0].failure
    assert result is not None
    note = f"The run of {pluralize(first.run.spec.nranks, 'rank')} failed. {first.explain(result)}"
    if len(failed) > 1:
        note = f"{len(failed):,} of {pluralize(len(records), 'run')} failed. {note}"
    locations = (record.run.rules.locate(record.failure) for record in failed if record.failure)
    location = next(filter(None, locations), None)
    return replace(gate, note=note, location=location, command=first.run.command())


def failed_build(failure: BuildFailed) -> GateResult:
    """Return the result of a candidate that does not build."""
    return GateResult(
        name=BUILD_GATE,
        kind="exact",
        verdict="fail",
        metric="failed",
        of="build",
        candidate=1,
        bound=0,
        note=failure.reason,
        output=failure.output,
    )


def lacks_feature(failed_run: RunResult) -> bool:
    """Return whether a run failed because its revision has no such formation, AllGather, plan,
    cluster, module or option.
    """
    error = failed_run.error
    assert error is not None
    if error.code is None:
        return _MISSING_FEATURE_TEXT.search(error.what) is not None
    return error.code in _MISSING_FEATURE_CODES
