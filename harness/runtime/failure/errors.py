"""Turns the trouble that ended a run into an error that says what happened, the evidence, the
cause, and what to do next.

This module works on what processes reported, and is pure.
"""

import signal
from typing import assert_never

from emucoll.harness.exit_codes import HARNESS, INTERRUPTED, USAGE, WRONG
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.failure.deadlock import explain_hang
from emucoll.harness.runtime.failure.error_context import (
    PEERS,
    describe_activity,
    describe_injected_faults,
    describe_progress,
)
from emucoll.harness.runtime.failure.network_faults import (
    affects_rank,
    describe_faults,
    find_blamed_faults,
)
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.processes.children import FORKING, describe_exit
from emucoll.harness.runtime.rpc.client import EXIT_CONTROLLER_LOST
from emucoll.harness.runtime.rpc.join_token import LEASE_S
from emucoll.harness.runtime.state_machine import (
    DeadlineMissed,
    HarnessFailure,
    HostLoss,
    Interruption,
    ProcessLoss,
    RankFailure,
    Standstill,
    UsageMistake,
)
from emucoll.harness.spec.run import (
    Injection,
    RankFault,
    ServerKill,
    Spec,
    WorkerKill,
    format_injection,
)


def diagnose(spec: Spec, outcome: Outcome) -> tuple[RunError, int]:
    """Return the error of a run that had trouble, and its exit code."""
    assert outcome.trouble is not None
    match outcome.trouble:
        case Interruption():
            return _explain_interruption(spec, outcome), INTERRUPTED
        case DeadlineMissed() | Standstill():
            return explain_hang(spec, outcome), HARNESS
        case ProcessLoss() as lost:
            return _explain_lost_process(spec, outcome, lost), HARNESS
        case HostLoss() as loss:
            return _explain_lost_host(outcome, loss), HARNESS
        case RankFailure() as failure:
            return _explain_failed_rank(spec, failure)
        case UsageMistake(what):
            return _explain_report(outcome, what, None, "correct the command"), USAGE
        case HarnessFailure(what):
            return _explain_report(outcome, what, *_cause_and_remedy(spec)), HARNESS
        case _:
            assert_never(outcome.trouble)


def _explain_interruption(spec: Spec, outcome: Outcome) -> RunError:
    """Return the error of a run that was ended by Ctrl-C or SIGTERM."""
    what = f"interrupted while {describe_activity(outcome)}"
    return RunError(what=what, evidence=describe_progress(spec, outcome), next="run it again")


def _explain_report(outcome: Outcome, what: str, cause: str | None, remedy: str) -> RunError:
    """Return the error for a mistake that a process reported in words."""
    evidence = f"reported while {describe_activity(outcome)}"
    return RunError(what=what, evidence=evidence, cause=cause, next=remedy)


def _cause_and_remedy(spec: Spec) -> tuple[str | None, str]:
    """Return the likely cause of a failure of the harness (None if not known), and what to do
    next.
    """
    if injected := describe_injected_faults(spec):
        return injected, "leave --inject out"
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
    came = sum(gather.transfers or 0 for gather in run.allgathers) * max(1, len(run.restarts))
    if 2 * (run.wrong or 0) > came:
        cause = (
            f"most of all {came} blocks are wrong: the formation has connected ranks to others "
            "than rank - 1 and rank + 1 (mod n), or has swapped these two"
        )
        remedy = "look at the Ring that the formation returns"
    return RunError(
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
    words = f"; its last words: {lost.last_words}" if lost.last_words else ""
    if lost.process == FORKING:
        words += "; the run's other processes are forked from it, and end with it"
    kind, _, index = lost.process.partition(" ")
    cause, remedy = _cause_and_remedy_of_loss(spec, lost)
    return RunError(
        what=f"{'the forking process' if kind == FORKING else lost.process} was lost",
        evidence=(
            f"its process {outcome.pids.get(lost.process)} {describe_exit(lost.exit_code)} "
            f"while {describe_activity(outcome)}{words}"
        ),
        cause=cause,
        next=remedy,
        phase=outcome.stage.value,
        peer=None if kind in ("worker", FORKING) else kind,
        worker=int(index) if index else None,
    )


def _cause_and_remedy_of_loss(spec: Spec, lost: ProcessLoss) -> tuple[str, str]:
    """Return the likely cause of a process's end, and what to do next."""
    for fault in spec.inject:
        kills_worker = isinstance(fault, WorkerKill) and lost.process == f"worker {fault.worker}"
        kills_server = isinstance(fault, ServerKill) and lost.process == fault.server
        if kills_worker or kills_server:
            return f"injected: --inject {format_injection(fault)}", "leave --inject out"
    if lost.exit_code == -signal.SIGKILL:
        cause = "it was killed by somebody, or by the kernel because memory ran out"
        return cause, "look for `Killed process` in the kernel log; run it again"
    if lost.exit_code == EXIT_CONTROLLER_LOST:
        return "it could not reach the controller", "look at --bind and at firewalls"
    return "it crashed", "report it with its last words"


def _explain_failed_rank(spec: Spec, failure: RankFailure) -> tuple[RunError, int]:
    """Return the error for a rank whose code failed, and the exit code."""
    failed = failure.report
    peer = PEERS.get(failed.peer, failed.peer)
    if failed.kind in ("closed", "network", "silent"):
        pair = failed.rank, failed.peer
        faults = find_blamed_faults(spec, [pair], failure.at_s, only_stops=failed.kind != "silent")
        if faults:
            exit_code = WRONG if failed.kind == "closed" else HARNESS
            return _explain_injected_fault(spec, failure, faults), exit_code
    causes = {
        "silent": "the peer that it asked did not answer in time",
        "closed": "its peer went away, without a worker or server having been lost",
        "network": "the machine refused a connection or a listener",
        "protocol": "its peer sent something that the protocol does not allow: it is another "
        "program, or it holds what another run has left",
        "raised": "the algorithm that the rank runs is wrong: it raised an exception, or did not "
        "do what every algorithm of its kind must do",
    }
    nexts = {
        "silent": "look at its peer; if it only needs more time, give it with --deadline",
        "closed": "look at its peer"
        if spec.world == "virtual"
        else "run it again with --workers 1 to see whether it stays with the same rank",
        "network": "`emucoll doctor` with the same flags shows which limit is near",
        "protocol": "look at the peer; a store or root that serves others too may be the wrong one",
        "raised": "correct the algorithm; the evidence says what is wrong with it",
    }
    beside = {(failed.rank + 1) % spec.nranks, (failed.rank - 1) % spec.nranks}
    external = sorted(beside.intersection(spec.external_ranks))
    if failed.kind == "closed" and external:
        peer = external[0]
        causes["closed"] = f"rank {peer} beside it is external: the program that is it has gone"
        nexts["closed"] = f"look at what the program of rank {peer} said last"
    injected = any(
        isinstance(fault, RankFault) and fault.what == "raise" and fault.rank == failed.rank
        for fault in spec.inject
    )
    error = RunError(
        what=f"rank {failed.rank} failed in phase {failed.phase}",
        evidence=failed.what,
        cause=f"injected: --inject rank={failed.rank}:raise"
        if injected
        else describe_injected_faults(spec) or causes[failed.kind],
        next="leave --inject out" if injected else nexts[failed.kind],
        rank=failed.rank,
        phase=failed.phase,
        peer=peer,
        worker=int(failure.worker.split()[1]),
    )
    return error, HARNESS if failed.kind in ("network", "silent") else WRONG


def _explain_injected_fault(spec: Spec, failure: RankFailure, faults: list[Injection]) -> RunError:
    """Return the error for a rank that failed because of a fault in the modelled cluster. It blames
    the fault, not the rank that noticed it first.
    """
    failed = failure.report
    at_fault = [
        rank for rank in range(spec.nranks) if any(affects_rank(f, rank, spec) for f in faults)
    ]
    rank = failed.rank if failed.rank in at_fault or not at_fault else at_fault[0]
    who = ", and" if at_fault == [failed.rank] else f": rank {failed.rank}"
    return RunError(
        what=f"{describe_faults(faults)}{who} failed in phase {failed.phase}",
        evidence=failed.what,
        cause=f"injected: {' '.join(f'--inject {format_injection(each)}' for each in faults)}",
        next="leave --inject out",
        rank=rank,
        phase=failed.phase,
        peer=PEERS.get(failed.peer, failed.peer) if rank == failed.rank else None,
        worker=0,
        ranks=at_fault if len(at_fault) > 1 else [],
    )
