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
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.observation import Observation, Trouble
from emucoll.harness.runtime.library.report import describe_variables
from emucoll.harness.spec.faults import RankNeverStart
from emucoll.harness.spec.run import Spec

_RESULTS = (
    *("ncclSuccess", "ncclUnhandledCudaError", "ncclSystemError", "ncclInternalError"),
    *("ncclInvalidArgument", "ncclInvalidUsage", "ncclRemoteError", "ncclInProgress"),
)
"""The values of ncclResult_t."""
_SENT_FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
_READ_LOGS = "--out DIR keeps every rank's log, and NCCL_DEBUG_SUBSYS=ALL makes them say more"
_COMPARE_WITH_REAL = (
    "try --real all with -np 32. If that works, the library fails only at scale, or it rejects "
    "the impersonated records, as a checksum in them would"
)


def explain(spec: Spec, seen: Observation, trouble: Trouble) -> tuple[RunError, int]:
    """Return the error of a run and its exit code."""
    name = trouble.process
    cause: str | None = trouble.detail
    advice = _COMPARE_WITH_REAL if spec.real == "one" else _READ_LOGS
    match trouble.kind:
        case "impersonator":
            what = "the impersonator has failed"
            return RunError(code=ErrorCode.HARNESS_FAILED, what=what, cause=trouble.detail), HARNESS
        case "deadline" | "interrupted":  # after an interruption only the logs are used
            return _explain_deadline(spec, seen), HARNESS
        case "host-lost":
            what = f"host {name} was lost"
            lost = RunError(code=ErrorCode.HOST_LOST, what=what, evidence=trouble.detail, host=name)
            return lost, HARNESS
        case "not-loaded":
            code, exit_code = ErrorCode.LIBRARY_NOT_LOADED, USAGE
            what = f"--library {printable(spec.library or '')}: it cannot be loaded"
            advice = "LD_LIBRARY_PATH names the folders of other libraries that it needs"
        case "not-impersonated":
            code, exit_code = ErrorCode.CANNOT_IMPERSONATE, USAGE
            what = "the other ranks cannot be impersonated for this library"
            advice = (
                "use --real all. --real one needs NCCL's ring AllGathers, records whose fields "
                "are constant or grow evenly from host to host, and no connections between hosts "
                "during initialization, which NCCL_RUNTIME_CONNECT=0 and NCCL_CUMEM_ENABLE=0 cause"
            )
        case "wrong-data":
            code, exit_code = ErrorCode.WRONG_DATA, WRONG
            what = f"{name} passed on other data than it had received, in {seen.doing}"
            advice = "if its AllGather is no ring on purpose, use --real all"
        case "error":
            code, exit_code = ErrorCode.LIBRARY_ERROR, WRONG
            is_known = 0 <= trouble.code < len(_RESULTS)
            result = _RESULTS[trouble.code] if is_known else f"error {trouble.code}"
            warnings = logs.read_warnings(seen.logs.get(name or "", ""))
            what = f"{seen.doing} returned {result} on {name}"
            cause = warnings[0] if warnings else None
            if variables := users_variables():
                advice = f"try it without {describe_variables(variables)}. Else {advice}"
        case "exit" if -trouble.code in _SENT_FROM_OUTSIDE:
            code, exit_code = ErrorCode.PROCESS_LOST, HARNESS
            what = f"{name} was killed by {signal.Signals(-trouble.code).name} in {seen.doing}"
            cause = "somebody has ended it, or the kernel has because memory ran out"
            advice = "see `dmesg`, and run it again"
        case "exit":
            code, exit_code = ErrorCode.LIBRARY_CRASHED, WRONG
            ending = f"exited with code {trouble.code}"
            if trouble.code < 0:
                ending = f"crashed ({signal.strsignal(-trouble.code)})"
            what = f"{name} {ending} in {seen.doing}"
            cause = "a fault in the library, or in an answer of the stand-in that it relies on"
    return _error(code, seen, name, what, cause, advice), exit_code


def _explain_deadline(spec: Spec, seen: Observation) -> RunError:
    """Blame the ranks that do not wait for a peer, since all others wait for them."""
    unfinished = pluralize(len(seen.unfinished), "process")
    what = f"{unfinished} had not finished {seen.doing} at the deadline of {spec.deadline_s:g} s"
    more_time = "if the library is only slow, give a longer --deadline"
    any_process = next(iter(seen.unfinished), None)
    if absent := [fault.rank for fault in spec.faults(RankNeverStart)]:
        cause = f"--inject has kept {name_numbers('rank', absent)} from starting"
        witness = _error(ErrorCode.HANG, seen, any_process, what, cause, "start every rank")
        return replace(witness, rank=absent[0])
    silent = [name for name in seen.unfinished if name not in seen.states]
    busy = [name for name, state in seen.states.items() if not state.waits_for_socket]
    if suspects := silent or [name for name in seen.unfinished if name in busy]:
        state = "does not answer, as if it were stopped" if silent else "is not waiting for a peer"
        others = f", like {len(suspects) - 1} more" if len(suspects) > 1 else ""
        cause = f"{suspects[0]} {state}{others}"
        advice = "see in `ps` whether it is" if silent else "look at its stack"
        return _error(ErrorCode.HANG, seen, suspects[0], what, cause, f"{advice}; {more_time}")
    cause = "all of them wait for a peer"
    if spec.real == "one":
        measured = rank_name(lay_out(spec).measured[0])
        advice = f"{more_time}. Else {_COMPARE_WITH_REAL}"
        return _error(ErrorCode.DEADLINE, seen, measured, what, cause, advice)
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
    lines = logs.last_lines(seen.logs.get(process or "", ""))
    evidence = [f"the last lines of the log of {process}:", *map(printable, lines)]
    return RunError(
        code=code,
        what=what,
        evidence="\n".join(evidence) if lines else None,
        cause=cause,
        next=advice,
        rank=None if process is None else rank_of(process),
        phase=seen.doing,
    )
