"""Turns the failure that ended a run into an error that says what happened, the evidence, the
cause, and what to do next.

This module works on what processes reported, and is pure.
"""

import signal
from pkgutil import resolve_name
from typing import NamedTuple, assert_never

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import as_sentence, pluralize
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.failure.deadlock import explain_hang
from emucoll.harness.runtime.failure.error_context import (
    PEER_NAMES,
    describe_activity,
    describe_progress,
    worker_index,
)
from emucoll.harness.runtime.failure.files import error_of_layer
from emucoll.harness.runtime.failure.injected_faults import (
    REMOVE_FAULTS,
    affected_ranks,
    cluster_faults_cause,
    describe_faults,
    find_blamed_faults,
    injected_cause,
)
from emucoll.harness.runtime.failure.recovery import blame_faults
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.processes.children import FORK_SERVER_NAME, describe_exit
from emucoll.harness.runtime.rpc.client import EXIT_CONTROLLER_LOST
from emucoll.harness.runtime.rpc.join_token import LEASE_S
from emucoll.harness.runtime.state_machine import (
    DeadlineMissed,
    HarnessFailure,
    HostLoss,
    Interruption,
    LimitReached,
    ProcessLoss,
    RankFailure,
    Rejection,
    Standstill,
    UsageMistake,
    WorkerOverLimit,
)
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.faults import Fault, RankCorrupt, RankRaise, ServerKill, WorkerKill
from emucoll.harness.spec.program import STOPPING_FAULTS
from emucoll.harness.spec.run import Spec


class _FailureKind(NamedTuple):
    """What an error says about one way in which a rank can fail."""

    code: ErrorCode
    cause: str
    remedy: str


_FAILURE_KINDS = {
    "silent": _FailureKind(
        ErrorCode.TIMEOUT,
        "The rank's peer did not answer in time.",
        "Look at the peer. If the run is only slow, raise --deadline.",
    ),
    "closed": _FailureKind(
        ErrorCode.CONNECTION_CLOSED,
        "The rank's peer closed the connection, although no worker or server was lost.",
        "Run it again with --workers 1 to see whether the same rank fails.",
    ),
    "network": _FailureKind(
        ErrorCode.NETWORK_ERROR,
        "The operating system refused to open a connection or a listener.",
        "Run `emucoll doctor` with the same options to see which limit is too low.",
    ),
    "protocol": _FailureKind(
        ErrorCode.PROTOCOL_VIOLATION,
        "The rank's peer sent something that the protocol does not allow. The peer may be another "
        "program, or may still hold data from another run.",
        "Look at the peer. If other jobs use the same store or root, it may be the wrong one.",
    ),
    "raised": _FailureKind(
        ErrorCode.RANK_RAISED,
        "The algorithm has a bug. It raised an exception, or broke a rule that every algorithm of "
        "its kind must follow.",
        "Fix the problem that the evidence describes.",
    ),
    "blocked": _FailureKind(
        ErrorCode.WORKER_BLOCKED,
        "The rank is in a loop that never waits, or in a call that blocks in C code. All ranks of "
        "a worker share one thread, and take turns only when a rank waits for the store, a lock, a "
        "stream or a sleep.",
        "Look at that line. If it is only slow, raise --deadline, since a rank may compute without "
        "waiting for a tenth of the deadline.",
    ),
}
"""By `RankFailed.kind`."""


def explain_failure(spec: Spec, outcome: Outcome) -> tuple[RunError, int]:
    """Return the error of a failed run, and its exit code."""
    error, exit_code = _explain_failure(spec, outcome)
    if (limit := error_of_layer(error, outcome.files)) is not None:
        return limit, UNDECIDED
    if outcome.recovery is not None:
        error, exit_code = blame_faults(error, exit_code, outcome.recovery)
    return error, exit_code


def _explain_failure(spec: Spec, outcome: Outcome) -> tuple[RunError, int]:
    assert outcome.failure is not None
    if outcome.recovery is not None:
        # A program is meant to survive these faults, so they are no excuse for its failure.
        others = tuple(fault for fault in spec.inject if not isinstance(fault, STOPPING_FAULTS))
        spec = replace(spec, inject=others)
    match outcome.failure:
        case Interruption():
            what = f"interrupted while {describe_activity(outcome)}"
            evidence, remedy = describe_progress(spec, outcome), "Run the command again."
            error = RunError(code=ErrorCode.INTERRUPTED, what=what, evidence=evidence, next=remedy)
            return error, INTERRUPTED
        case DeadlineMissed() | Standstill():
            return explain_hang(spec, outcome), HARNESS
        case LimitReached(error):
            return error, HARNESS
        case WorkerOverLimit(error):
            return error, UNDECIDED
        case Rejection(error, exit_code):
            return error, exit_code
        case ProcessLoss() as lost:
            return _explain_lost_process(spec, outcome, lost), HARNESS
        case HostLoss() as loss:
            return _explain_lost_host(outcome, loss), HARNESS
        case RankFailure() as failure:
            # A refused connection or a hang is not a wrong result; other failures are.
            is_hang = failure.report.kind in ("network", "silent", "blocked")
            exit_code = HARNESS if is_hang else WRONG
            error = _explain_failed_rank(spec, failure)
            is_injected = error.next == REMOVE_FAULTS or cluster_faults_cause(spec)
            explain = runner_of(spec).explain_exception
            if explain is not None and failure.report.kind == "raised" and not is_injected:
                error = resolve_name(explain)(spec, outcome, failure.report, error)
            return error, exit_code
        case UsageMistake(what):
            code, remedy = ErrorCode.INVALID_INPUT, "Correct the command."
            return _explain_reported_problem(outcome, code, what, cause=None, remedy=remedy), USAGE
        case HarnessFailure(what):
            cause, remedy = _harness_cause_and_remedy(spec)
            code = ErrorCode.HARNESS_FAILED
            return _explain_reported_problem(outcome, code, what, cause, remedy), HARNESS
        case _:
            assert_never(outcome.failure)


def _explain_reported_problem(
    outcome: Outcome, code: ErrorCode, what: str, cause: str | None, remedy: str
) -> RunError:
    """Return the error for a problem that a worker or server has reported as the message `what`."""
    evidence = f"This happened while {describe_activity(outcome)}."
    return RunError(code=code, what=what, evidence=evidence, cause=cause, next=remedy)


def _harness_cause_and_remedy(spec: Spec) -> tuple[str | None, str]:
    """Return the likely cause of a failure of the harness (None if not known), and what to do
    next.
    """
    if injected := cluster_faults_cause(spec):
        return injected, REMOVE_FAULTS
    if spec.external_ranks:
        return (
            "A program joined that is not a rank of this run, or that claims the wrong rank. This "
            f"run expects {name_numbers('external rank', spec.external_ranks)}.",
            "Give each external program a rank of its own, as listed in rendezvous.json.",
        )
    return None, "Run `emucoll doctor` to check this machine's limits."


def explain_wrong_data(run: RunResult, placement: Placement) -> RunError:
    """Return the error of a run that was completed but delivered wrong blocks."""
    first = run.wrong_blocks[0]
    [worker] = [index for index, share in enumerate(placement.shares) if first.rank in share]
    cause = f"Rank {first.peer} sent wrong bytes, or they were corrupted on their way from it."
    remedy = f"Look at rank {first.peer}."
    corruptions = [] if run.spec is None else run.spec.faults(RankCorrupt)
    if injected := injected_cause(fault for fault in corruptions if fault.rank == first.peer):
        cause, remedy = f"Rank {first.peer} sent wrong bytes. {injected}", REMOVE_FAULTS
    blocks = pluralize(run.wrong or 0, "block")
    return RunError(
        code=ErrorCode.WRONG_DATA,
        what=f"{blocks} arrived with wrong data, starting with block {first.block} at rank "
        f"{first.rank}",
        evidence=as_sentence(f"block {first.block} at rank {first.rank}: {first.what}"),
        cause=cause,
        next=remedy,
        rank=first.rank,
        phase=first.phase,
        peer=first.peer,
        worker=worker,
    )


def _explain_lost_host(outcome: Outcome, loss: HostLoss) -> RunError:
    """Return the error for a host that has fallen silent, or whose processes were ended."""
    return RunError(
        code=ErrorCode.HOST_LOST,
        what=f"host {loss.host} was lost while {describe_activity(outcome)}",
        evidence=loss.why,
        cause="The host is down or unreachable, or the scheduler or a user has ended its job.",
        next=f"Look at {loss.host}, or run without it. Any processes that are left on it will end "
        f"by themselves within {LEASE_S:g} s.",
        phase=outcome.stage.value,
        host=loss.host,
    )


def _explain_lost_process(spec: Spec, outcome: Outcome, lost: ProcessLoss) -> RunError:
    """Return the error for a worker, server or forking process that ended too early."""
    kind, _, index = lost.process.partition(" ")  # such as "worker 3", "root" or "store"
    name = "the fork server" if kind == FORK_SERVER_NAME else lost.process
    evidence = (
        f"Its process {outcome.pids.get(lost.process)} {describe_exit(lost.exit_code)} "
        f"while {describe_activity(outcome)}."
    )
    if kind == FORK_SERVER_NAME:
        evidence += " The run's other processes are forked from it, and end with it."
    if lost.last_output:
        evidence += f" Its last output was: {lost.last_output}"
    cause, remedy = _cause_and_remedy_of_loss(spec, lost)
    return RunError(
        code=ErrorCode.PROCESS_LOST,
        what=f"the {name} was lost" if name in ("root", "store") else f"{name} was lost",
        evidence=evidence,
        cause=cause,
        next=remedy,
        phase=outcome.stage.value,
        peer=None if kind in ("worker", FORK_SERVER_NAME) else kind,
        worker=int(index) if index else None,
    )


def _cause_and_remedy_of_loss(spec: Spec, lost: ProcessLoss) -> tuple[str | None, str]:
    """Return the likely cause of a process's end, and what to do next."""
    injected_kills: dict[str, Fault] = {kill.server: kill for kill in spec.faults(ServerKill)}
    injected_kills |= {f"worker {kill.worker}": kill for kill in spec.faults(WorkerKill)}
    if lost.process in injected_kills:
        return injected_cause([injected_kills[lost.process]]), REMOVE_FAULTS
    if lost.exit_code == -signal.SIGKILL:
        cause = "Somebody killed the process, or the kernel did because memory ran out."
        return cause, "Search the kernel log for `Killed process`, and run the command again."
    if lost.exit_code == EXIT_CONTROLLER_LOST:
        return "The process could not reach the controller.", "Check --bind and your firewalls."
    return "The process crashed.", "Report this as a bug in emucoll, with the evidence above."


def _explain_failed_rank(spec: Spec, failure: RankFailure) -> RunError:
    """Return the error for a rank whose code raised an exception."""
    failed = failure.report
    # A failed connection may come from an injected fault. A slow host or link can explain
    # only a timeout.
    if failed.kind in ("closed", "network", "silent"):
        waits, timed_out = [(failed.rank, failed.peer)], failed.kind == "silent"
        if failed.kind == "closed" and failed.peer == (failed.rank - 1) % spec.nranks:
            # A ring's phase names only the previous rank, but uses the next one's connection too.
            waits.append((failed.rank, (failed.rank + 1) % spec.nranks))
        if faults := find_blamed_faults(spec, waits, failure.at_s, include_slowdowns=timed_out):
            return _explain_injected_fault(spec, failure, faults)
    peer = PEER_NAMES.get(failed.peer, failed.peer)  # a name such as "root", or a rank
    code, cause, remedy = _FAILURE_KINDS[failed.kind]
    if failed.kind == "closed":  # the peer has closed the connection
        neighbours = {(failed.rank + 1) % spec.nranks, (failed.rank - 1) % spec.nranks}
        if external := neighbours.intersection(spec.external_ranks):
            peer = min(external)
            cause = f"The neighbouring rank {peer} is external, and its program has disconnected."
            remedy = f"Look at the last output of the program that runs rank {peer}."
        elif spec.world == "virtual":  # the usual remedy needs --workers, which it lacks
            remedy = "Look at the peer."
    injected_raise = injected_cause(
        fault for fault in spec.faults(RankRaise) if fault.rank == failed.rank
    )
    return RunError(
        code=code,
        what=f"rank {failed.rank} failed in phase {failed.phase}",
        evidence=failed.what,
        cause=injected_raise or cluster_faults_cause(spec) or cause,
        next=REMOVE_FAULTS if injected_raise else remedy,
        rank=failed.rank,
        phase=failed.phase,
        peer=peer,
        worker=worker_index(failure.worker),
        traceback=failed.traceback,
    )


def _explain_injected_fault(spec: Spec, failure: RankFailure, faults: list[Fault]) -> RunError:
    """Return the error for a rank that failed because of a fault in the modelled cluster. It blames
    the fault, not the rank that noticed it first.
    """
    failed, faulty_ranks = failure.report, affected_ranks(spec, faults)
    is_bystander = bool(faulty_ranks) and failed.rank not in faulty_ranks
    blamed = faulty_ranks[0] if is_bystander else failed.rank
    # "rank 3 crashed, and failed in …", or "host 1 is dead, so rank 3 failed in …"
    subject = ", and" if faulty_ranks == [failed.rank] else f", so rank {failed.rank}"
    return RunError(
        code=_FAILURE_KINDS[failed.kind].code,
        what=f"{describe_faults(faults)}{subject} failed in phase {failed.phase}",
        evidence=failed.what,
        cause=injected_cause(faults),
        next=REMOVE_FAULTS,
        rank=blamed,
        phase=failed.phase,
        peer=None if is_bystander else PEER_NAMES.get(failed.peer, failed.peer),
        worker=0,  # virtual time has one worker
        ranks=faulty_ranks if len(faulty_ranks) > 1 else [],
    )
