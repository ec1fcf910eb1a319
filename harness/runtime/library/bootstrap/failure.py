"""Explains why the bootstrap of all ranks has not finished."""

import re
import signal

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import (
    as_sentence,
    format_duration,
    format_size,
    pluralize,
    printable,
)
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.bootstrap import late_ranks, resources
from emucoll.harness.runtime.library.bootstrap.execute import SPIN_S, Execution, Runner
from emucoll.harness.runtime.library.bootstrap.protocol import NANOS_PER_S
from emucoll.harness.runtime.library.bootstrap.sharing import SURVEY_RANKS, Array
from emucoll.harness.runtime.library.bootstrap.waits import Waits
from emucoll.harness.runtime.library.events import ROOT
from emucoll.harness.runtime.library.failure import SENT_FROM_OUTSIDE, result_name
from emucoll.harness.runtime.library.placeholders import describe_missing

_PHASE = "bootstrap"
_MAX_FRAMES = 8
_SMALL_RUN = (
    "If --real all with -np 16 fails too, you can debug the ranks there as processes. Note that "
    "here they share the library's global variables."
)
_UNCAUGHT_EXCEPTION = re.compile(r"^terminate called after throwing .*\n +what\(\): +(.+)", re.M)
"""What libstdc++ writes before it aborts."""
_OTHER_MODES = "Use --real all or --real one for this library."


def explain(
    runner: Runner, execution: Execution, arrays: tuple[Array, ...]
) -> tuple[RunError, int]:
    """Return the error of a run and its exit code."""
    if (limit := _explain_limit(runner, execution, arrays)) is not None:
        return limit
    process = execution.ended.process
    if execution.ended.outcome in ("hang", "rank-crashed") and late_ranks.has_lost_ranks(execution):
        error = late_ranks.explain_lost_ranks(execution)
        process = error.rank or 0
        exit_code = HARNESS if error.code == ErrorCode.HANG else WRONG
    elif execution.ended.outcome == "hang":
        waits = Waits(execution)
        origin, cause = waits.find_origin()
        process = -1 if origin is None else origin
        error, exit_code = _explain_hang(execution, waits, cause), HARNESS
    elif execution.ended.outcome == "wrong-ring":
        error, exit_code = _explain_ring(execution), WRONG
    else:
        error = _explain_record(execution) or _explain_stop(execution)
        exit_code = HARNESS if error.code == ErrorCode.HANG else WRONG
        error = _mention_missing_ranks(execution, error)
    if execution.ended.outcome == "hang" and execution.ended.has_unfollowed_loop and error.waiting:
        error = replace(
            error, code=ErrorCode.UNDECIDED, cause=late_ranks.UNFOLLOWED_LOOP, next=None
        )
        exit_code = UNDECIDED
    what = error.what
    if execution.job.is_preliminary:
        what = f"{what}, already in a preliminary run of {execution.job.nranks} ranks"
    elif error.code in (ErrorCode.LIBRARY_ERROR, ErrorCode.HANG):
        error = _blame_cluster(runner, execution, process, error)
    lines = [*filter(None, [error.evidence]), *_evidence(runner, execution, process)]
    rank = process if 0 <= process < execution.job.nranks else None
    evidence = "\n".join(lines) or None
    error = replace(error, function=_failed_function(runner, execution, process))
    return replace(error, what=what, evidence=evidence, rank=rank, phase=_PHASE), exit_code


def _failed_function(runner: Runner, execution: Execution, process: int) -> str | None:
    """Return the function that has warned, beginning with the roots, or else that on the stack."""
    roots = [name for name in execution.logs if name.startswith(ROOT)]
    for name in (*roots, execution.name_of(process)):
        if function := logs.find_failed_function(execution.logs.get(name, "")):
            return function
    for stack in sorted(execution.ended.stacks, key=lambda stack: stack.process != process):
        names = runner.program.library_functions(stack.frames)
        if "end_run" not in names and (function := logs.telling_function(names)):
            return function
    return None


def _mention_missing_ranks(execution: Execution, error: RunError) -> RunError:
    """Return the error with the crashed or late ranks that have preceded it."""
    if crashes := late_ranks.describe_crashes(execution):
        error = replace(error, what=f"{crashes}, and then {error.what}")
        if error.code == ErrorCode.WRONG_DATA:
            cause = "the library went on although a peer was gone, so it may have ignored an error"
            return replace(
                error,
                cause=cause,
                next="Check that the bootstrap returns the error of each AllGather.",
            )
    elif late := late_ranks.describe_late_ranks(execution):
        advice = f"If the library has a deadline, that delay may have exceeded it. {error.next}"
        return replace(error, evidence=as_sentence(late), next=advice)
    return error


def _blame_cluster(runner: Runner, execution: Execution, process: int, error: RunError) -> RunError:
    """Return the error with a limit of the cluster as its cause, if one has been reached."""
    peaks, dropped = execution.rows["peak_descriptors"], execution.rows["dropped_syns"]
    if peaks.max() >= runner.nofile:
        name = execution.name_of(
            process if peaks[process] >= runner.nofile else int(peaks.argmax())
        )
        cause = f"{name} has reached the cluster's limit of {runner.nofile:,} open files"
        advice = "Close what is left open, or raise limits.nofile in the cluster file."
        return replace(error, cause=cause, next=advice)
    if dropped.any() and error.code == ErrorCode.LIBRARY_ERROR:
        advice = (
            f"The full accept queue of {execution.name_of(int(dropped.argmax()))} has dropped "
            f"{pluralize(int(dropped.max()), 'SYN')}. If that is the cause, raise kernel.somaxconn "
            "in the cluster file, or stagger the ranks."
        )
        return replace(error, next=advice)
    return error


def _explain_hang(execution: Execution, waits: Waits, cause: str) -> RunError:
    last_s = format_duration(float(execution.rows["now"].max() / NANOS_PER_S))
    nranks = pluralize(execution.job.nranks, "rank")
    return RunError(
        code=ErrorCode.HANG,
        what=f"{len(waits.ranks):,} of {nranks} hang after {last_s} of simulated time",
        evidence="\n".join(waits.describe_groups()),
        cause=_roots_warning(execution) or cause,
        next="Start every rank." if waits.absent else "Look at the stacks of those that wait.",
        waiting=waits.listed(),
    )


def _explain_ring(execution: Execution) -> RunError:
    ended = execution.ended
    return RunError(
        code=ErrorCode.WRONG_DATA,
        what=f"the ring of {pluralize(execution.job.nranks, 'rank')} is wrong: {ended.what}",
        cause=f"the library forms a right ring with up to {SURVEY_RANKS[-1]} ranks, but not here",
        next="Check which address this rank is given as that of its neighbour.",
        peer=ended.sender if ended.sender >= 0 else None,
    )


def _explain_record(execution: Execution) -> RunError | None:
    """Return the error for wrong data, if that has ended the run."""
    ended, name = execution.ended, execution.name_of(execution.ended.process)
    table = execution.job.tables[ended.table]
    records = f"records of {pluralize(table.record_bytes, 'byte')}"
    record = f"the record of rank {ended.slot}, in the AllGather of {records}"
    cause, advice = None, "Check the slots and the number of steps in the library's AllGather."
    match ended.outcome:
        case "wrong-record":
            what = f"{name} has other bytes in place of {record}"
            if ended.sender >= 0:
                cause = (
                    f"either {name} received into the wrong slot, or "
                    f"{execution.name_of(ended.sender)} sent the wrong record"
                )
        case "missing-record":
            what = f"{name} finished without {record}"
        case "sent-too-early":
            what = f"{name} sent {record}, before it had received it"
        case "outside-table":
            what = (
                f"{name} sent or received at offset {ended.offset:,}, outside its array of "
                f"{table.size:,} bytes with {records}"
            )
            if table.size >= 2**31 and ended.offset < 0:
                cause = "an offset overflows a 32-bit int, because the array has more than 2 GiB"
                advice = "Compute the offsets in the library's AllGather as size_t."
        case _:
            return None
    peer = ended.sender if 0 <= ended.sender < execution.job.nranks else None
    return RunError(code=ErrorCode.WRONG_DATA, what=what, cause=cause, next=advice, peer=peer)


def _explain_stop(execution: Execution) -> RunError:
    """Return the error of a rank or root that has returned an error, crashed or spun."""
    ended, name = execution.ended, execution.name_of(execution.ended.process) or "the library"
    code, advice = ErrorCode.LIBRARY_CRASHED, _SMALL_RUN
    cause: str | None = "a bug in the library, or in emucoll's emulation"
    match ended.outcome:
        case "error":
            code = ErrorCode.LIBRARY_ERROR
            after = format_duration(execution.rows["now"][ended.process] / NANOS_PER_S)
            what = (
                f"{ended.what} returned {result_name(ended.code)} on {name}, after {after} of "
                "simulated time"
            )
            warnings = logs.read_warnings(execution.logs.get(name, ""))
            cause = _roots_warning(execution) or next(iter(warnings), None)
        case "exit":
            what = f"{name} exited with code {ended.code}"
        case "stack-overflow":
            what, cause = f"{name} overflowed its stack of 8 MiB", None
            advice = "Look for a deep recursion, or for a local array that grows with the ranks."
        case "spin":
            code, cause = ErrorCode.HANG, "it loops, or waits for another thread without sleeping"
            what = f"{name} computed for {SPIN_S} s without any call of a socket"
            advice = "Look at its stack."
        case _:
            what = f"{name} crashed ({signal.strsignal(ended.code)})"
            if exception := _UNCAUGHT_EXCEPTION.search(execution.logs.get(name, "")):
                cause = f"nothing caught the exception: {printable(exception[1])}"
                advice = "Look at its stack."
    return RunError(code=code, what=what, cause=cause, next=advice)


def _explain_limit(
    runner: Runner, execution: Execution, arrays: tuple[Array, ...]
) -> tuple[RunError, int] | None:
    """Return the error and the exit code if emucoll or this machine has ended the run."""
    ended, job, advance = execution.ended, execution.job, execution.advance
    code, exit_code, advice = ErrorCode.CANNOT_EMULATE, USAGE, _OTHER_MODES
    cause = "a limit of emucoll, which says nothing about the library"
    rank = None
    match ended.outcome:
        case "unsupported":
            what = f"the library uses {ended.what}, which --real bootstrap cannot emulate"
        case "missing-function":
            what, advice = describe_missing(ended.what)
            rank = ended.process if 0 <= ended.process < job.nranks else None
        case "not-stopped":
            what = "the ranks cannot be stopped, because they finish without calling bootstrapInit"
            advice = f"Keep bootstrapInit in another source file than its caller. {advice}"
        case "not-shareable":
            private = tuple(array._replace(mode="private") for array in arrays)
            fitting = resources.fitting_ranks(private, job.nranks, job.roots, runner.max_rss_bytes)
            what = f"the ranks cannot share an array at {job.nranks:,} ranks, as in small runs"
            cause = "its size or its content differs between ranks, by design or by a bug"
            advice = f"Use fewer ranks. Without any sharing, the memory suffices for {fitting:,}."
        case "memory":
            done = max(advance.formed, advance.started)
            what = f"the ranks need more memory than the free {format_size(runner.max_rss_bytes)}"
            cause = f"the memory ran out when {done:,} of {job.nranks:,} ranks had started"
            advice = "Use fewer ranks, or --allgather none."
        case "address-space":
            what = f"{format_size(ended.size)} of address space cannot be reserved"
            advice = "Use fewer ranks, raise `ulimit -v`, and do not set vm.overcommit_memory to 2."
        case "open-files":
            what = "the ranks and roots together have opened more files than this machine allows"
            cause = "they share one process, so the library may leave a file open for each rank"
            advice = "Use fewer ranks, and look at the root's peak of open descriptors."
        case "deadline":
            code, exit_code = ErrorCode.DEADLINE, HARNESS
            what = f"the run had not finished after {format_duration(execution.seconds)}"
            cause = (
                f"{advance.formed:,} of {job.nranks:,} ranks had formed the ring, and about "
                f"{advance.messages:,} messages had been sent"
            )
            advice = "Give a longer --deadline, or use fewer ranks or --allgather none."
        case "lost" if -ended.code in SENT_FROM_OUTSIDE:
            code, exit_code = ErrorCode.PROCESS_LOST, HARNESS
            what = "the process of the ranks was killed"
            cause = "someone killed it, or the kernel did because memory ran out"
            advice = "Check `dmesg`, and run it again."
        case "lost":
            code, exit_code = ErrorCode.PROCESS_LOST, HARNESS
            what = f"the process of the ranks ended with code {ended.code}, and without a report"
            cause = printable("\n".join(logs.last_lines(execution.logs.get("", "")))) or cause
        case _:
            return None
    return RunError(code=code, what=what, cause=cause, next=advice, rank=rank), exit_code


def _roots_warning(execution: Execution) -> str | None:
    """Return the first warning of a root. A root that gives up is why its ranks fail."""
    for name, log in execution.logs.items():
        if name.startswith(ROOT) and (warnings := logs.read_warnings(log)):
            return f"the {name} warned: {printable(warnings[0])}"
    return None


def _evidence(runner: Runner, execution: Execution, process: int) -> list[str]:
    """Return the end of the log of `process`, and the library's part of the reported stacks."""
    name, lines = execution.name_of(process), []
    if tail := logs.last_lines(execution.logs.get(name, "")):
        lines += [f"the last lines of the log of {name or 'the library'}:", *map(printable, tail)]
    for stack in execution.ended.stacks:
        if (names := runner.program.library_functions(stack.frames)) and "end_run" not in names:
            owner = execution.name_of(stack.process)
            lines.append(f"the stack of {owner}, innermost call first:")
            lines += [f"  {printable(name)}" for name in names[:_MAX_FRAMES]]
    return lines
