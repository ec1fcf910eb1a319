"""Turns the trouble that ended a run into an error that says what happened, the evidence, the
cause, and what to do next.

This module works on what processes reported, and is pure.
"""

import signal
from typing import assert_never

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, USAGE, WRONG
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.failure.deadlock import explain_hang
from emucoll.harness.runtime.failure.error_context import (
    PEER_NAMES,
    describe_activity,
    describe_progress,
    worker_index,
)
from emucoll.harness.runtime.failure.injected_faults import (
    REMOVE_FAULTS,
    affected_ranks,
    cluster_faults_cause,
    describe_faults,
    find_blamed_faults,
    injected_cause,
)
from emucoll.harness.runtime.failure.program import explain_program_error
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
    Standstill,
    UsageMistake,
)
from emucoll.harness.spec.faults import Fault, RankRaise, ServerKill, WorkerKill
from emucoll.harness.spec.run import Spec

_CAUSE_AND_REMEDY_BY_KIND = {
    "silent": (
        "the peer that it asked did not answer in time",
        "look at its peer; if it only needs more time, give it with --deadline",
    ),
    "closed": (
        "its peer went away, without a worker or server having been lost",
        "run it again with --workers 1 to see whether it stays with the same rank",
    ),
    "network": (
        "the machine refused a connection or a listener",
        "`emucoll doctor` with the same flags shows which limit is near",
    ),
    "protocol": (
        "its peer sent something that the protocol does not allow: it is another program, or it "
        "holds what another run has left",
        "look at the peer; a store or root that serves others too may be the wrong one",
    ),
    "raised": (
        "the algorithm that the rank runs is wrong: it raised an exception, or did not do what "
        "every algorithm of its kind must do",
        "correct the algorithm; the evidence says what is wrong with it",
    ),
    "blocked": (
        "a loop that never waits, or a call that blocks in C: a worker's ranks share one thread, "
        "and take turns only when one waits for the store, a lock, a stream or a sleep",
        "look at that line; if it only needs more time, the limit is a tenth of --deadline",
    ),
}
"""The likely cause and the remedy, by `RankFailed.kind`."""
_CODE_BY_KIND = {
    "silent": ErrorCode.TIMEOUT,
    "closed": ErrorCode.CONNECTION_CLOSED,
    "network": ErrorCode.NETWORK_ERROR,
    "protocol": ErrorCode.PROTOCOL_VIOLATION,
    "raised": ErrorCode.RANK_RAISED,
    "blocked": ErrorCode.WORKER_BLOCKED,
}


def explain_failure(spec: Spec, outcome: Outcome) -> tuple[RunError, int]:
    """Return the error of a run that had trouble, and its exit code."""
    assert outcome.trouble is not None
    match outcome.trouble:
        case Interruption():
            what = f"interrupted while {describe_activity(outcome)}"
            evidence = describe_progress(spec, outcome)
            return RunError(
                code=ErrorCode.INTERRUPTED, what=what, evidence=evidence, next="run it again"
            ), INTERRUPTED
        case DeadlineMissed() | Standstill():
            return explain_hang(spec, outcome), HARNESS
        case LimitReached(error):
            return error, HARNESS
        case ProcessLoss() as lost:
            return _explain_lost_process(spec, outcome, lost), HARNESS
        case HostLoss() as loss:
            return _explain_lost_host(outcome, loss), HARNESS
        case RankFailure() as failure:
            # A refused connection or a hang is no wrong result; other failures are.
            is_hang = failure.report.kind in ("network", "silent", "blocked")
            exit_code = HARNESS if is_hang else WRONG
            error = _explain_failed_rank(spec, failure)
            is_injected = error.next == REMOVE_FAULTS or cluster_faults_cause(spec)
            if spec.program is not None and failure.report.kind == "raised" and not is_injected:
                error = explain_program_error(spec, outcome, failure.report, error)
            return error, exit_code
        case UsageMistake(what):
            code, remedy = ErrorCode.INVALID_INPUT, "correct the command"
            return _explain_reported_problem(outcome, code, what, cause=None, remedy=remedy), USAGE
        case HarnessFailure(what):
            cause, remedy = _harness_cause_and_remedy(spec)
            code = ErrorCode.HARNESS_FAILED
            return _explain_reported_problem(outcome, code, what, cause, remedy), HARNESS
        case _:
            assert_never(outcome.trouble)


def _explain_reported_problem(
    outcome: Outcome, code: ErrorCode, what: str, cause: str | None, remedy: str
) -> RunError:
    """Return the error for a problem that a worker or server has reported as the message `what`."""
    evidence = f"reported while {describe_activity(outcome)}"
    return RunError(code=code, what=what, evidence=evidence, cause=cause, next=remedy)


def _harness_cause_and_remedy(spec: Spec) -> tuple[str | None, str]:
    """Return the likely cause of a failure of the harness (None if not known), and what to do
    next.
    """
    if injected := cluster_faults_cause(spec):
        return injected, REMOVE_FAULTS
    if spec.external_ranks:
        ranks = ", ".join(map(str, spec.external_ranks[:8]))
        return (
            f"a program that is no rank of this run, or not the one it says: external are {ranks}",
            "give each external program a rank of its own, as rendezvous.json has them",
        )
    return None, "see what happened; `emucoll doctor` shows this machine's limits"


def explain_wrong_data(run: RunResult, placement: Placement) -> RunError:
    """Return the error of a run that was completed but delivered wrong blocks."""
    first = run.wrong_blocks[0]
    blocks = "1 block" if run.wrong == 1 else f"{run.wrong} blocks"
    [worker] = [index for index, share in enumerate(placement.shares) if first.rank in share]
    cause = f"rank {first.peer} sent it wrong, or it changed on its way from there"
    remedy = f"look at rank {first.peer}"
    bring_ups = max(1, len(run.restarts))  # `run.wrong` counts the blocks of all bring-ups
    transfers = sum(gather.transfers or 0 for gather in run.allgathers) * bring_ups
    if (run.wrong or 0) > transfers / 2:
        cause = (
            f"most of all {transfers} blocks are wrong: the formation has connected ranks to "
            "others than rank - 1 and rank + 1 (mod n), or has swapped these two"
        )
        remedy = "look at the Ring that the formation returns"
    return RunError(
        code=ErrorCode.WRONG_DATA,
        what=f"{blocks} arrived wrong, first block {first.block} at rank {first.rank}",
        evidence=f"rank {first.rank}, block {first.block}: {first.what}",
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
        cause="it is down or cut off, or the scheduler or somebody else has ended its job",
        next=f"look at {loss.host}, or run without it; what it still runs ends by itself "
        f"within {LEASE_S:g} s",
        phase=outcome.stage.value,
        host=loss.host,
    )


def _explain_lost_process(spec: Spec, outcome: Outcome, lost: ProcessLoss) -> RunError:
    """Return the error for a worker, server or forking process that ended too early."""
    details = f"; its last words: {lost.last_output}" if lost.last_output else ""
    if lost.process == FORK_SERVER_NAME:
        details += "; the run's other processes are forked from it, and end with it"
    kind, _, index = lost.process.partition(" ")  # such as "worker 3", "root" or "store"
    cause, remedy = _cause_and_remedy_of_loss(spec, lost)
    return RunError(
        code=ErrorCode.PROCESS_LOST,
        what=f"{'the forking process' if kind == FORK_SERVER_NAME else lost.process} was lost",
        evidence=(
            f"its process {outcome.pids.get(lost.process)} {describe_exit(lost.exit_code)} "
            f"while {describe_activity(outcome)}{details}"
        ),
        cause=cause,
        next=remedy,
        phase=outcome.stage.value,
        peer=None if kind in ("worker", FORK_SERVER_NAME) else kind,
        worker=int(index) if index else None,
    )


def _cause_and_remedy_of_loss(spec: Spec, lost: ProcessLoss) -> tuple[str, str]:
    """Return the likely cause of a process's end, and what to do next."""
    injected_kills: dict[str, Fault] = {kill.server: kill for kill in spec.faults(ServerKill)}
    injected_kills |= {f"worker {kill.worker}": kill for kill in spec.faults(WorkerKill)}
    if lost.process in injected_kills:
        return f"injected: --inject {injected_kills[lost.process]}", REMOVE_FAULTS
    if lost.exit_code == -signal.SIGKILL:
        cause = "it was killed by somebody, or by the kernel because memory ran out"
        return cause, "look for `Killed process` in the kernel log; run it again"
    if lost.exit_code == EXIT_CONTROLLER_LOST:
        return "it could not reach the controller", "look at --bind and at firewalls"
    return "it crashed", "report it with its last words"


def _explain_failed_rank(spec: Spec, failure: RankFailure) -> RunError:
    """Return the error for a rank whose code raised an exception."""
    failed = failure.report
    # Trouble with a connection may come from an injected fault. A slow host or link can explain
    # only a timeout.
    if failed.kind in ("closed", "network", "silent"):
        wait, timed_out = (failed.rank, failed.peer), failed.kind == "silent"
        if faults := find_blamed_faults(spec, [wait], failure.at_s, include_slowdowns=timed_out):
            return _explain_injected_fault(spec, failure, faults)
    peer = PEER_NAMES.get(failed.peer, failed.peer)  # a name such as "root", or a rank
    cause, remedy = _CAUSE_AND_REMEDY_BY_KIND[failed.kind]
    if failed.kind == "closed":  # the peer has closed the connection
        neighbours = {(failed.rank + 1) % spec.nranks, (failed.rank - 1) % spec.nranks}
        if external := neighbours.intersection(spec.external_ranks):
            peer = min(external)
            cause = f"rank {peer} beside it is external: the program that is it has gone"
            remedy = f"look at what the program of rank {peer} said last"
        elif spec.world == "virtual":  # the usual remedy needs --workers, which it lacks
            remedy = "look at its peer"
    injected_raise = injected_cause(
        fault for fault in spec.faults(RankRaise) if fault.rank == failed.rank
    )
    return RunError(
        code=_CODE_BY_KIND[failed.kind],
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
    # "rank 3 crashed, and failed in …", or "host 1 is dead: rank 3 failed in …"
    subject = ", and" if faulty_ranks == [failed.rank] else f": rank {failed.rank}"
    return RunError(
        code=_CODE_BY_KIND[failed.kind],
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
