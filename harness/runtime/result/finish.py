"""Ends a run, real or simulated: makes its result or diagnosis, and saves it if the user asked for
that.
"""

from collections.abc import Callable

from emucoll.harness.exit_codes import INTERRUPTED, USAGE
from emucoll.harness.results.recording import Recording, pack_recording
from emucoll.harness.results.saving import try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import save
from emucoll.harness.runtime.artifacts.folder import leave
from emucoll.harness.runtime.failure.errors import diagnose, explain_wrong_data
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.result import assemble
from emucoll.harness.runtime.result.snapshot import answer_of, scene_of
from emucoll.harness.runtime.result.warnings import warnings_of
from emucoll.harness.spec.resolved import Resolved


def finish_run(
    resolved: Resolved,
    placement: Placement,
    outcome: Outcome,
    measured: assemble.EngineMeasurements,
    adapt: Callable[[RunResult], None] = lambda _: None,
) -> RunResult:
    """Return the result of a run that has ended, and save it if its spec names a folder. `adapt`
    changes the fields that differ from those of a measured run.
    """
    if outcome.trouble is None:
        result, times = assemble.build_result(resolved, placement, outcome, measured)
        adapt(result)
        if not result.ok:
            result.error = explain_wrong_data(result, placement)
    else:
        result, times = _failed_result(resolved, placement, outcome, measured), {}
        adapt(result)
    if (folder := resolved.spec.leave) is not None and result.exit_code not in (USAGE, INTERRUPTED):
        scene, answer = (
            scene_of(resolved, outcome, times),
            answer_of(resolved.spec, outcome, result),
        )
        if not try_save(result, lambda: leave(folder, scene, answer)):
            result.exit_code = result.exit_code or USAGE
    if resolved.spec.out is not None:
        recording = assemble.build_recording(placement, outcome)
        _save_result(result, times, recording, resolved.spec.out)
    return result


def _failed_result(
    resolved: Resolved,
    placement: Placement,
    outcome: Outcome,
    measured: assemble.EngineMeasurements,
) -> RunResult:
    """Return the result of a run that was not completed, with the reason and the rank or server
    that caused it.
    """
    spec = resolved.spec
    error, exit_code = diagnose(spec, outcome)
    return RunResult(
        kind="measured",
        spec=spec,
        environment=measured.environment,
        seed=spec.seed,
        ok=False,
        warnings=[*measured.warnings, *warnings_of(resolved, placement, outcome)],
        error=error,
        exit_code=exit_code,
        nranks=spec.nranks,
        workers=len(placement.shares),
        servers=assemble.servers_of(resolved, outcome),
        start_window=placement.window,
    )


def _save_result(
    result: RunResult, times: assemble.Times, recording: Recording | None, directory: str
) -> None:
    """Save the result. If that fails and the run was ok, its exit code becomes USAGE."""
    packed = None if recording is None else pack_recording(recording)
    was_ok = result.ok
    if not try_save(result, lambda: save(result, times, directory, packed)) and was_ok:
        result.exit_code = USAGE
