"""Reads how long a fault-tolerant job (`emucoll ft run --out DIR`) took to recover from failures,
for use in place of assumed times.
"""

from pathlib import Path
from typing import Annotated, NamedTuple, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.formatting import as_sentence
from emucoll.harness.results.codec import read_schema_name
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.training.recovery import FailureCost, Recovery

SCHEMA = "emucoll.ft/1"
"""The schema of the results that are read here."""
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]
_INHERITED_WARNING_CODES = ("replicas-dropped", "not-recovered", "quorum-timeout", "slow-healing")
"""The warnings of a job that also hold for what is calculated from it."""


class MeasuredJob(NamedTuple):
    """What a fault-tolerant job has measured."""

    recovery: Recovery
    failures: int
    """The number of failures that the means are taken over."""
    warnings: list[RunWarning]
    """The reasons to doubt the means."""


class _Failure(msgspec.Struct):
    """The parts of a failure's record that are needed here."""

    stall_s: _Seconds
    out_s: _Seconds | None = None
    degraded_s: _Seconds | None = None


class _Spec(msgspec.Struct):
    """The parts of the job's specification that are needed here."""

    replicas: Annotated[int, msgspec.Meta(ge=1)]
    spares: Annotated[int, msgspec.Meta(ge=0)] = 0


class _Parts(msgspec.Struct):
    degraded: float


class _StoredResult(msgspec.Struct):
    """The parts of the job's result that are needed here."""

    spec: _Spec
    failures: list[_Failure]
    parts: _Parts
    warnings: list[RunWarning] = []
    error: RunError | None = None
    restores: list[object] = []


def read_recovery(directory: str) -> MeasuredJob:
    """Return the mean recovery times of the job whose result is in `directory`. Raises UsageError
    if there is no such result, or if no replica failed and came back in it.
    """
    path = Path(directory) / RESULT_FILE
    try:
        data = path.read_bytes()
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(
            f"--recovery {directory}: {reason}. Give a directory that `emucoll ft run --out` wrote"
        ) from None
    schema = read_schema_name(data)
    if schema != SCHEMA:
        raise UsageError(f"--recovery {directory}: this is a result of {schema}, not of {SCHEMA}")
    try:
        job = msgspec.json.decode(data, type=_StoredResult)
    except msgspec.DecodeError as error:
        raise UsageError(
            f"--recovery {directory}: that job never started, or its result is damaged ({error})"
        ) from None
    # `out_s` is the time until a lost replica worked again, and None if it never did.
    if all(failure.out_s is None for failure in job.failures):
        if job.error is not None:
            cause = "" if job.error.cause is None else f" {as_sentence(job.error.cause)}"
            raise UsageError(
                f"--recovery {directory}: that job failed before a lost replica was training "
                f"again. {as_sentence(job.error.what)}{cause}"
            )
        raise UsageError(
            f"--recovery {directory}: no replica in that job failed and then returned. Run the "
            "job with a fault such as --inject replica=1:kill@5s,back=3s"
        )
    # Degraded time is capacity that was missing while the others trained on. Results of emucoll
    # 0.2.0 have it for the whole job only, so each failure gets an equal share of it.
    mean_degraded_s = max(0.0, job.parts.degraded) / len(job.failures)
    costs = [
        FailureCost(
            failure.stall_s,
            mean_degraded_s if failure.degraded_s is None else failure.degraded_s,
            failure.out_s,
        )
        for failure in job.failures
    ]
    recovery = Recovery.of(costs, job.spec.replicas, job.spec.spares)
    return MeasuredJob(recovery, failures=len(costs), warnings=_collect_warnings(job, directory))


def _collect_warnings(job: _StoredResult, directory: str) -> list[RunWarning]:
    """Return the reasons to doubt what the job in `directory` has measured."""
    texts = {
        warning.code: f"has a warning. {as_sentence(warning.text)}"
        for warning in job.warnings
        if warning.code in _INHERITED_WARNING_CODES
    }
    if job.error is not None:
        texts["job-failed"] = f"failed. {as_sentence(job.error.what)}"
    if job.restores:
        texts["whole-job-lost"] = (
            "lost all replicas at once and went back to a checkpoint. This is counted here as "
            "several cheap failures of one replica. Use a job that loses one replica at a time."
        )
    # Only results of emucoll 0.2.0 lack `degraded_s`.
    if any(failure.degraded_s is None for failure in job.failures):
        texts["old-accounting"] = (
            "was saved by emucoll 0.2.0, which counted some stalls as training. Run the job again."
        )
    return [
        RunWarning(code=code, text=f"The job in {directory} (--recovery) {text}")
        for code, text in texts.items()
    ]
