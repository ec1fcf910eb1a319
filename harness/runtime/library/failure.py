"""Explains why a run with a real library has ended early."""

import signal

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, USAGE, WRONG
from emucoll.harness.formatting import pluralize, printable
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.runtime.library.events import rank_name, rank_of
from emucoll.harness.runtime.library.idleness import IDLE_S
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.runtime.library.placeholders import describe_missing
from emucoll.harness.spec.faults import RankNeverStart
from emucoll.harness.spec.run import Spec

_RESULTS = (
    *("ncclSuccess", "ncclUnhandledCudaError", "ncclSystemError", "ncclInternalError"),
    *("ncclInvalidArgument", "ncclInvalidUsage", "ncclRemoteError", "ncclInProgress"),
)
"""The values of ncclResult_t."""
SENT_FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
_ADVICE = "Add --out DIR to save every rank's log, and set NCCL_DEBUG_SUBSYS=ALL for more detail."


def explain(spec: Spec, seen: Observation, failure: Failure) -> tuple[RunError, int]:
    """Return the error of a run and its exit code."""
    name = failure.process
    cause: str | None = failure.detail
    advice = _ADVICE
    other_modes = "--real all with fewer ranks"
    if not seen.has_gathered:
        other_modes = f"--real bootstrap, which runs any protocol at this size, or {other_modes}"
    match failure.kind:
        case "impersonator":
            what = "the impersonator has failed"
            return RunError(code=ErrorCode.HARNESS_FAILED, what=what, cause=failure.detail), HARNESS
        case "deadline" | "idle" | "interrupted":  # after an interruption only the logs are used
            return _explain_hang(spec, seen, failure), HARNESS
        case "host-lost":
            what = f"host {name} was lost"
            lost = RunError(code=ErrorCode.HOST_LOST, what=what, evidence=failure.detail, host=name)
            return lost, HARNESS
        case "not-loaded":
            code, exit_code = ErrorCode.LIBRARY_NOT_LOADED, USAGE
            what = f"--library {printable(spec.label)} cannot be loaded"
            advice = (
                "An archive needs the objects of all host files. Name further libraries that it "
                "needs in EMUCOLL_LINK. For a shared library, add their folders to LD_LIBRARY_PATH."
            )
        case "missing-function":
            code, exit_code = ErrorCode.CANNOT_EMULATE, USAGE
            what, advice = describe_missing(failure.detail)
            cause = None
        case "not-impersonated":
            code, exit_code = ErrorCode.CANNOT_IMPERSONATE, USAGE
            what = "the other ranks cannot be impersonated for this library"
            advice = (
                f"Use {other_modes}. --real one needs NCCL's root and ring, and records whose "
                "fields are constant or grow linearly from host to host. It also needs an "
                "initialization without connections between hosts, so do not set "
                "NCCL_RUNTIME_CONNECT=0 or NCCL_CUMEM_ENABLE=0."
            )
        case "wrong-data":
            code, exit_code = ErrorCode.WRONG_DATA, WRONG
            what = f"{name} forwarded data that differs from what it had received, in {seen.doing}"
            advice = f"If this AllGather is not meant to be a ring, use {other_modes}."
        case "wrong-result":
            code, exit_code = ErrorCode.WRONG_DATA, WRONG
            what = f"the communicator of {name} is wrong: {failure.detail}"
            cause = next(iter(logs.read_warnings(seen.logs.get(name or "", ""))), None)
        case "cut-off-rank":
            code, exit_code = ErrorCode.WRONG_DATA, WRONG
            what = f"{name} sent a wrong record: {failure.detail}"
            cause = "the number of a rank has passed through a variable of 16 bits"
        case "error":
            code, exit_code = ErrorCode.LIBRARY_ERROR, WRONG
            warnings = logs.read_warnings(seen.logs.get(name or "", ""))
            what = f"{seen.doing} returned {result_name(failure.code)} on {name}"
            cause = warnings[0] if warnings else None
            if variables := users_variables():
                settings = " ".join(f"{key}={value}" for key, value in variables.items())
                advice = f"First try it without {settings}. {advice}"
        case "exit" if was_killed(failure):
            code, exit_code = ErrorCode.PROCESS_LOST, HARNESS
            what = f"{name} was killed by {signal.Signals(-failure.code).name} in {seen.doing}"
            cause = "someone killed it, or the kernel did because memory ran out"
            advice = "Check `dmesg`, and run it again."
        case "exit":
            code, exit_code = ErrorCode.LIBRARY_CRASHED, WRONG
            ending = f"exited with code {failure.code}"
            if failure.code < 0:
                ending = f"crashed ({signal.strsignal(-failure.code)})"
            what = f"{name} {ending} in {seen.doing}"
            cause = "a bug in the library, or in emucoll's stand-in for CUDA"
    return _error(code, seen, name, what, cause, advice), exit_code


def was_killed(failure: Failure) -> bool:
    """Return whether a process was ended from outside, and not by its own fault."""
    return failure.kind == "exit" and -failure.code in SENT_FROM_OUTSIDE


def result_name(code: int) -> str:
    """Return NCCL's name for a value of ncclResult_t."""
    return _RESULTS[code] if 0 <= code < len(_RESULTS) else f"error {code}"


def _explain_hang(spec: Spec, seen: Observation, failure: Failure) -> RunError:
    """Blame the ranks that do not wait for a peer, since all others wait for them."""
    unfinished = pluralize(len(seen.unfinished), "process")
    what = f"{unfinished} had not finished {seen.doing} at the deadline of {spec.deadline_s:g} s"
    if failure.kind == "idle":
        what = f"{unfinished} did nothing for {IDLE_S} s in {seen.doing}"
        measured = rank_name(lay_out(spec).measured[0])
        return _error(ErrorCode.HANG, seen, measured, what, None, "Look at the stack.")
    more_time = "If the library is only slow, give a longer --deadline."
    any_process = next(iter(seen.unfinished), None)
    if absent := [fault.rank for fault in spec.faults(RankNeverStart)]:
        cause = f"--inject has kept {name_numbers('rank', absent)} from starting"
        witness = _error(ErrorCode.HANG, seen, any_process, what, cause, "Start every rank.")
        return replace(witness, rank=absent[0])
    silent = [name for name in seen.unfinished if name not in seen.states]
    busy = [name for name, state in seen.states.items() if not state.waits_for_socket]
    if suspects := silent or [name for name in seen.unfinished if name in busy]:
        state = "does not answer, as if it were stopped" if silent else "is not waiting for a peer"
        others = f" (and {len(suspects) - 1} more)" if len(suspects) > 1 else ""
        cause = f"{suspects[0]}{others} {state}"
        advice = "Check its state with `ps`." if silent else "Look at its stack."
        return _error(ErrorCode.HANG, seen, suspects[0], what, cause, f"{advice} {more_time}")
    cause = "all of them are waiting for a peer"
    if spec.real == "one":
        measured = rank_name(lay_out(spec).measured[0])
        return _error(ErrorCode.DEADLINE, seen, measured, what, cause, more_time)
    return _error(ErrorCode.DEADLINE, seen, any_process, what, cause, more_time)


def _error(
    code: ErrorCode,
    seen: Observation,
    process: str | None,
    what: str,
    cause: str | None,
    advice: str,
) -> RunError:
    """Return an error whose evidence is the end of the log of `process`."""
    log = seen.logs.get(process or "", "")
    lines = logs.last_lines(log)
    evidence = [f"the last lines of the log of {process}:", *map(printable, lines)]
    return RunError(
        code=code,
        what=what,
        evidence="\n".join(evidence) if lines else None,
        cause=cause,
        next=advice,
        rank=None if process is None else rank_of(process),
        phase=seen.doing,
        function=logs.find_failed_function(log),
    )
