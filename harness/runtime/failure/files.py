"""Keeps a limit of the private layer of files from counting as a failure, or as a pass."""

import errno
import os

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import UNDECIDED
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.layer.limits import OVERLAY_ADVICE, explain_limit, lines_with_limits
from emucoll.harness.runtime.outcome import FilesOfRun, Outcome
from emucoll.harness.runtime.state_machine import Rejection

_NO_DESCRIPTOR = f"[Errno {errno.EMFILE}] {os.strerror(errno.EMFILE)}: "
"""The name of a file follows. A socket has none, and its limit is the cluster's."""
_COULD_NOT_WRITE = RunError(code=ErrorCode.UNDECIDED, what="Your code could not write a file.")


def reject_if_disk_is_full(outcome: Outcome) -> None:
    """Keep a run from passing, although its code may have gone on after the error."""
    if outcome.failure is None and outcome.files.full_disk is not None:
        outcome.failure = Rejection(_COULD_NOT_WRITE, UNDECIDED)


def error_of_layer(
    failure: RunError | None, files: FilesOfRun, printed: str = ""
) -> RunError | None:
    """Return the error of a run that is undecided, because its layer has refused a write or may
    have caused the `failure`.
    """
    text = printed if failure is None else f"{failure.what}\n{failure.evidence}\n{printed}"
    if failure is not None and files.not_shared and os.strerror(errno.ENOENT) in text:
        return replace(failure, code=ErrorCode.UNDECIDED, cause=files.not_shared, next=None)
    if not files.confinement.bypasses or (failure and failure.code == ErrorCode.INTERRUPTED):
        return None  # the run has had no layer here
    if failure is not None and _NO_DESCRIPTOR in text:
        cause = "Many ranks share one process here, and with it the limit on open files."
        advice = "Close files after use, use fewer ranks, or raise `ulimit -n`."
        return replace(failure, code=ErrorCode.UNDECIDED, cause=cause, next=advice)
    limit = files.full_disk
    limit = limit or explain_limit(lines_with_limits(text), files.confinement, failure is not None)
    if failure is not None:
        limit = limit or files.read_only
    if limit is None:
        return None
    return replace(
        failure or _COULD_NOT_WRITE,
        code=ErrorCode.UNDECIDED,
        evidence=limit,
        cause=None,
        next=OVERLAY_ADVICE,
    )
