"""Builds the results of commands that failed before anything ran, and classifies failures."""

import msgspec

from emucoll.errors import AlgorithmError, EmucollError, ErrorCode, OverLimit, shorten_long_values
from emucoll.harness.exit_codes import INTERRUPTED, UNDECIDED, USAGE, exit_code_for_error
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.schema import RunError, RunResult, RunWarning
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of


def error_from_exception(error: EmucollError) -> RunError:
    """Convert an exception to a RunError: the first line of its message is what happened, and the
    following lines are the evidence. A list of items that begin with "- " continues the first line.
    """
    if isinstance(error, AlgorithmError):
        is_dry_run = error.error_code == ErrorCode.WRONG_ALGORITHM
        finder = "a dry run without a network" if is_dry_run else "a simulation"
        return RunError(
            code=error.error_code,
            what=error.what,
            evidence=error.evidence,
            cause=f"{finder} found a mistake in the algorithm",
            next=f"Look at {error.line}.",
            rank=error.rank,
            peer=error.peer,
        )
    if isinstance(error, OverLimit):
        cause = (
            "This is a limit of emucoll, which runs many ranks in one process. Unless the code "
            "goes on without end, it may well work on a cluster."
        )
        return RunError(code=error.error_code, what=str(error), cause=cause, next=error.advice)
    first_line, _, evidence = str(error).partition("\n")
    if first_line.endswith(":") and evidence.startswith("- "):
        return RunError(code=error.error_code, what=str(error))
    return RunError(code=error.error_code, what=first_line, evidence=evidence or None)


def failure_result(
    what: str,
    *,
    code: ErrorCode = ErrorCode.INVALID_INPUT,
    exit_code: int = USAGE,
    evidence: str | None = None,
    cause: str | None = None,
    next: str | None = None,
    spec: Spec | None = None,
    environment: Environment | None = None,
    warnings: list[RunWarning] | None = None,
) -> RunResult:
    """Return the result of a run that failed before anything ran, as `--json` prints it for a usage
    error. `what` says what happened, and `next` what the user can do about it. `spec` is None if
    the error came before the options were parsed.
    """
    what = shorten_long_values(what)  # click's messages repeat the user's words whole
    return RunResult(
        spec=spec,
        environment=environment,
        seed=None if spec is None else spec.seed,
        ok=False,
        warnings=warnings or [],
        error=RunError(code=code, what=what, evidence=evidence, cause=cause, next=next),
        exit_code=exit_code,
        nranks=None if spec is None else spec.nranks,
    )


def interrupted_result(what: str, next: str | None = None) -> RunResult:
    """Return the result of a command that a signal has ended."""
    return failure_result(what, code=ErrorCode.INTERRUPTED, exit_code=INTERRUPTED, next=next)


def failure_from_exception(error: EmucollError, spec: Spec | None = None) -> RunResult:
    """Return the result of a run that `error` has ended before anything ran."""
    failed = failure_result(str(error), exit_code=exit_code_for_error(error), spec=spec)
    return msgspec.structs.replace(failed, error=error_from_exception(error))


def is_over_limit(result: RunResult) -> bool:
    """Return whether the guard has stopped the user's code, for its time or its memory."""
    return result.error is not None and result.error.code == ErrorCode.OVER_LIMIT


def has_met_limit(result: RunResult) -> bool:
    """Return whether a limit of emucoll has ended a run of code that may well be correct."""
    if is_over_limit(result) or result.exit_code == UNDECIDED:
        return True
    # A run that was refused before it began has no kind.
    if result.error is None or result.spec is None or result.kind is None:
        return False
    return result.error.code in workload_of(result.spec).limit_codes
