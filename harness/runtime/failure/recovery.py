"""Judges a program whose surviving ranks have all returned, and explains a failure after faults."""

import reprlib
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.recovery import Recovery, StruckFault
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.ranks.state import users_traceback
from emucoll.harness.runtime.state_machine import Rejection
from emucoll.harness.spec.faults import FILE_OPERATIONS, Fault
from emucoll.loading import describe_failure, find_invariant, find_users_line
from emucoll.programs.termination import comes_from_raise

_MAX_FAULTS_NAMED = 4
PROGRAMS_FAILURES = (
    *(ErrorCode.HANG, ErrorCode.DEADLINE, ErrorCode.TIMEOUT, ErrorCode.WORKER_BLOCKED),
    *(ErrorCode.RANK_RAISED, ErrorCode.INVARIANT_VIOLATED),
)
_brief = reprlib.Repr()
_brief.maxdict = _brief.maxlist = _brief.maxtuple = 8


def judge_returns(
    returned: Mapping[int, object], invariant: str | None, missed: Sequence[Fault]
) -> Rejection | None:
    """Return why a run cannot pass, although no rank has failed or is waiting. `returned` has the
    value of each rank that has returned, and `missed` the faults whose call was never made.
    """
    if not returned:
        what = "all ranks crashed, so none was left to recover"
        error = RunError(code=ErrorCode.UNDECIDED, what=what, next="Let a rank come back.")
        return Rejection(error, UNDECIDED)
    if invariant is not None and (rejection := _check_invariant(invariant, returned)):
        return rejection
    if not missed:
        return None
    error = RunError(
        code=ErrorCode.UNDECIDED,
        what=f"--inject {missed[0]} never struck, because the rank did not make that call",
        cause="The program has finished without this fault. Its lines may have moved, or its "
        "calls may depend on a file that another run has changed.",
        next="Correct the line, or run `emucoll ft fuzz --program`, which tries all calls.",
    )
    return Rejection(error, UNDECIDED)


def _check_invariant(name: str, returned: Mapping[int, object]) -> Rejection | None:
    evidence = f"The ranks returned {_brief.repr(dict(returned))}."
    violation = RunError(
        code=ErrorCode.INVARIANT_VIOLATED,
        what=f"the invariant {name} does not hold",
        evidence=evidence,
    )
    advice = (
        "An invariant gets a dictionary from each rank to what it returned, without the ranks that "
        "crashed for good. It reports a violation with `assert` or `raise`, or by returning False."
    )
    try:
        holds = find_invariant(name)(dict(sorted(returned.items())))
    except (Exception, SystemExit) as error:
        # An invariant that has only stumbled, as over a missing key, shows no violation.
        if not (isinstance(error, AssertionError) or comes_from_raise(error)):
            what = describe_failure(f"the invariant {name}", error)
            mistake = replace(violation, code=ErrorCode.INVALID_INPUT, what=what, next=advice)
            return Rejection(mistake, USAGE)
        message = str(error).partition("\n")[0]
        violation = replace(
            violation,
            what=f"{violation.what}: {message}" if message else violation.what,
            next=f"It is checked at {find_users_line(error)}. Look at the ranks' last calls.",
            traceback=users_traceback(error),
        )
        return Rejection(violation, WRONG)
    if holds is None:
        return None
    if type(holds).__name__ not in ("bool", "bool_"):  # a message about a violation would be true
        what = f"the invariant {name} returned {_brief.repr(holds)}"
        mistake = replace(violation, code=ErrorCode.INVALID_INPUT, what=what, next=advice)
        return Rejection(mistake, USAGE)
    return None if holds else Rejection(violation, WRONG)


def describe_struck(faults: Sequence[StruckFault]) -> str:
    """Return sentences such as `At 5 s, rank 1 crashed before its call at mine.py:7.`"""
    sentences = []
    if len(faults) > _MAX_FAULTS_NAMED:
        sentences.append(f"Of {len(faults):,} faults, these were the last.")
    for fault in faults[-_MAX_FAULTS_NAMED:]:
        call = f", {_moment_of(fault)} at {fault.location}" if fault.location else ""
        sentences.append(f"At {format_duration(fault.at_s)}{call}, {fault.what}.")
    return " ".join(sentences)


def _moment_of(fault: StruckFault) -> str:
    if ":lost-reply@" in fault.fault:
        return "during the call"
    if "@half-write:" in fault.fault:
        return "in the middle of the write"
    operation = next((name for name in FILE_OPERATIONS if f"@{name}:" in fault.fault), "call")
    return f"just before the {operation}"


def blame_faults(error: RunError, exit_code: int, recovery: Recovery) -> tuple[RunError, int]:
    """Add the faults that preceded a program's failure to its error."""
    if recovery.store_ended and error.code in PROGRAMS_FAILURES:
        error = replace(error, cause=f"{recovery.store_ended} {error.cause or ''}".strip())
    if not recovery.faults or error.code not in PROGRAMS_FAILURES:
        return error, exit_code
    named = recovery.faults if len(recovery.faults) <= _MAX_FAULTS_NAMED else recovery.faults[-1:]
    error = replace(
        error,
        what=f"after {', and then '.join(fault.what for fault in named)}, {error.what}",
        cause=" ".join(filter(None, [describe_struck(recovery.faults), error.cause])),
    )
    return error, exit_code
