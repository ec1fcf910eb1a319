"""Ends a run, real or simulated: makes its result or diagnosis, and saves it if the user asked for
that.
"""

from collections.abc import Callable
from pkgutil import resolve_name

from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, USAGE
from emucoll.harness.results.recording import pack_recording
from emucoll.harness.results.saving import try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import save
from emucoll.harness.runtime.artifacts.folder import write_artifacts
from emucoll.harness.runtime.failure.errors import explain_failure, explain_wrong_data
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.result.assemble import (
    EngineMeasurements,
    Times,
    add_measurements,
    build_recording,
    describe_servers,
)
from emucoll.harness.runtime.result.snapshot import build_snapshot, ground_truth
from emucoll.harness.runtime.result.warnings import collect_warnings
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans.revisions import CURRENT_REVISION


def finish_run(
    resolved: Resolved,
    placement: Placement,
    outcome: Outcome,
    measured: EngineMeasurements,
    adapt: Callable[[RunResult], None] = lambda _: None,
) -> RunResult:
    """Return the result of a run that has ended, and write the files that `--leave` and `--out` ask
    for. A simulation passes `adapt`, which changes the fields that differ from those of a measured
    run.
    """
    spec = resolved.spec
    result = RunResult(
        kind="measured",
        spec=spec,
        environment=measured.environment,
        seed=spec.seed,
        ok=False,
        exit_code=HARNESS,  # `ok` and `exit_code` are decided below
        warnings=[
            *outcome.files.warnings,
            *measured.warnings,
            *collect_warnings(resolved, placement, outcome),
        ],
        file_changes=outcome.files.changes,
        nranks=spec.nranks,
        workers=len(placement.shares),
        servers=describe_servers(resolved, outcome),
        start_window=placement.window,
        recovery=outcome.recovery,
        plan_revision=CURRENT_REVISION if resolved.workload.has_revised_plan else None,
    )
    times: Times = {}
    if outcome.failure is None:
        result, times = add_measurements(result, resolved, placement, outcome, measured)
        if (complete := runner_of(spec).complete_result) is not None:
            resolve_name(complete)(result, resolved, outcome)
    else:
        result.error, result.exit_code = explain_failure(spec, outcome)
    adapt(result)
    if outcome.failure is None and not result.ok:  # it was completed, but blocks arrived wrong
        result.error = explain_wrong_data(result, placement)
    # If a file cannot be written, a successful run exits with USAGE; a failed one keeps its code.
    if (folder := spec.leave) is not None and result.exit_code not in (USAGE, INTERRUPTED):
        # --leave: the logs and dumps that a real job would have left, with what they should show.
        job_snapshot = build_snapshot(resolved, outcome, times)
        answer = ground_truth(spec, outcome, result)
        if not try_save(result, lambda: write_artifacts(folder, job_snapshot, answer)):
            result.exit_code = result.exit_code or USAGE
    if (out := spec.out) is not None:
        recording = build_recording(placement, outcome)
        packed = None if recording is None else pack_recording(recording)
        if not try_save(result, lambda: save(result, times, out, packed)):
            result.exit_code = result.exit_code or USAGE
    return result
