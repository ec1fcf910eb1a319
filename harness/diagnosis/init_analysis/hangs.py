"""Describes an initialization that began and did not end: what holds it up, and what to do about
it.

The first of these explanations that applies is used: a process failed and said why; a process never
joined; ranks are not in the logs; or all ranks are there and stuck at the same step. This module
looks at one communicator only.
"""

from collections.abc import Collection, Iterable

from emucoll.harness.diagnosis.init_analysis.absent_ranks import processes_of
from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    Process,
)
from emucoll.harness.diagnosis.init_analysis.naming import (
    format_processes,
    format_ranks,
    rank_ranges,
)
from emucoll.harness.diagnosis.init_analysis.nccl_warnings import (
    Relevance,
    meaning_of,
    most_relevant_warning,
)
from emucoll.harness.diagnosis.init_analysis.schema import Trouble, TroubleKind
from emucoll.harness.diagnosis.init_analysis.unfinished import STUCK_AT_TEXTS, StuckRanks
from emucoll.harness.spec.releases import release_of

UNKNOWN_WARNING_ADVICE = "look at the lines before it in this process's log"
"""The advice for a warning whose meaning is not known."""
MAX_LISTED = 1000
"""The highest number of ranges of ranks, and of processes, that a trouble lists."""
_PRINTS_BOOTSTRAP_SINCE = (2, 23)
"""The first NCCL release that prints Bootstrap timings."""
TRUNCATED_LOG_HINT = "; or its log is cut"


def explain_hang(communicator: Communicator, stuck: StuckRanks) -> Trouble:
    """Return the trouble that describes what holds up `communicator`, whose stuck ranks are
    `stuck`.
    """
    return (
        _explain_by_failure(communicator, stuck)
        or _explain_by_absent_process(stuck)
        or _explain_by_unseen_ranks(stuck)
        or _explain_by_step(communicator, stuck)
    )


def hosts_and_pids(processes: Iterable[Process]) -> list[tuple[str, int]]:
    """Return the host and process id of each process."""
    return [(process.host, process.pid) for process in processes]


def make_trouble(
    kind: TroubleKind, ranks: Collection[int], processes: Iterable[Process], what: str, advice: str
) -> Trouble:
    """Return a trouble whose communicator is added later."""
    return Trouble(
        kind=kind,
        ranks=rank_ranges(sorted(ranks))[:MAX_LISTED],
        processes=[f"{host}:{pid}" for host, pid in hosts_and_pids(processes)][:MAX_LISTED],
        what=what,
        next=advice,
    )


def _explain_by_failure(communicator: Communicator, stuck: StuckRanks) -> Trouble | None:
    """Return the trouble if a process wrote why it failed, else None."""
    here = processes_of(communicator)
    ranks: dict[int, Process] = {
        **stuck.absent.rank_of,
        **{rank: here[rank] for rank in (*stuck.ranks, *stuck.ahead) if rank in here},
    }
    for process in dict.fromkeys((*stuck.absent.processes, *ranks.values())):
        warn = most_relevant_warning(process.complaints)
        if warn is None or (meaning := meaning_of(warn)).weight is not Relevance.CAUSE:
            continue
        own = [rank for rank, each in ranks.items() if each is process]
        name = format_processes(hosts_and_pids([process]))
        subject = f"{format_ranks(own)} ({name})" if own else name
        what = f"{subject} failed: {warn.text}"
        if meaning.what is not None:
            what += f" [{meaning.what}]"
        others = ranks.keys() - set(own)
        if others:
            what += f"; {_wait_text(others)} for it"
        return make_trouble("failed", own, [process], what, meaning.next or UNKNOWN_WARNING_ADVICE)
    return None


def _explain_by_absent_process(stuck: StuckRanks) -> Trouble | None:
    """Return the trouble if processes that are in the logs never joined, else None."""
    processes = stuck.absent.processes
    if not processes:
        return None
    ranks = sorted(stuck.absent.rank_of) or stuck.missing
    them = "it" if len(processes) == 1 else "them"
    are = "is" if len(ranks) == 1 else "are"
    absence, advice = "never began this initialization", _stack_advice(processes[0])
    if all(process.is_stuck for process in processes):
        absence += f", being stuck in {'another one' if len(processes) == 1 else 'others'}"
        advice = "look there first: all processes must make their communicators in the same order"
    names = format_processes(hosts_and_pids(processes))
    what = (
        f"{format_ranks(ranks)} {are} missing: {names} {absence}; "
        f"{_wait_text([*stuck.ranks, *stuck.ahead])} for {them}"
    )
    return make_trouble("hang", ranks, processes, what, advice)


def _explain_by_unseen_ranks(stuck: StuckRanks) -> Trouble | None:
    """Return the trouble if ranks have no lines in the logs while no rank has left the bootstrap,
    else None.
    """
    if stuck.at is not InitProgress.BEGUN or not stuck.unseen:
        return None
    missing = format_ranks(stuck.unseen)
    are = "is" if len(stuck.unseen) == 1 else "are"
    what = f"{missing} {are} not in these logs, and {_wait_text(stuck.ranks)} until all have begun"
    advice = (
        f"give the log of {missing} too; where there is none, the process never started or died "
        "before it called NCCL: its launcher's log says why"
    )
    return make_trouble("hang", stuck.unseen, [], what, advice)


def _explain_by_step(communicator: Communicator, stuck: StuckRanks) -> Trouble:
    """Return the trouble for ranks that are all there, as far as the logs show, and stuck at one
    step.
    """
    ranks, members = stuck.ranks, communicator.members
    here = processes_of(communicator)
    processes = list(dict.fromkeys(here[rank] for rank in ranks if rank in here))
    subject = f"{format_ranks(ranks)} {'is' if len(ranks) == 1 else 'are'}"
    if stuck.at is not InitProgress.BEGUN:
        what = f"{subject} {STUCK_AT_TEXTS[stuck.at]}"
    elif _prints_bootstrap(communicator):
        what = f"all {len(ranks)} ranks began, and none is past the bootstrap"
    else:
        what = f"{format_ranks(ranks)} began this initialization and did not complete it"
    if stuck.ahead:
        what += f"; {_wait_text(stuck.ahead)} for {'it' if len(ranks) == 1 else 'them'}"
    lost = any(member.bootstrap for member in members.values()) and any(
        members[rank].bootstrap is None for rank in ranks
    )
    advice = _advice(communicator, stuck.at, processes)
    if lost and stuck.at is not InitProgress.BEGUN:
        advice = f"the log lacks lines that came before: give the whole one; else {advice}"
    elif not advice.endswith(TRUNCATED_LOG_HINT):
        advice += TRUNCATED_LOG_HINT
    return make_trouble("hang", ranks, processes, what, advice)


def _advice(communicator: Communicator, at: InitProgress, processes: list[Process]) -> str:
    """Return what to do about ranks that are stuck at this step."""
    hosts = {member.host for member in communicator.members.values()}
    if at is InitProgress.BEGUN and len(hosts) > 1:
        return (
            "see whether these hosts reach each other over the interface that the lines "
            "`Bootstrap: Using` name; NCCL_SOCKET_IFNAME chooses another"
        )
    if at is InitProgress.MAPPED and (len(hosts) > 1 or max(communicator.nodes, default=1) > 1):
        return (
            "see whether their hosts reach each other over the network that the lines `NET/` name; "
            "NCCL_IB_HCA and NCCL_SOCKET_IFNAME choose another"
        )
    if at is InitProgress.MAPPED:
        return (
            "on one host GPUs connect directly or by shared memory: try NCCL_P2P_DISABLE=1, and "
            "see whether /dev/shm has room"
        )
    return _stack_advice(*processes[:1])


def _stack_advice(process: Process | None = None) -> str:
    """Return the advice to look at a process's stack."""
    if process is None:
        return "see where these processes are: py-spy dump --pid PID"
    place = f" on {process.host}" if process.host else ""
    return f"see where it is: `py-spy dump --pid {process.pid}`{place}{TRUNCATED_LOG_HINT}"


def _wait_text(ranks: Collection[int]) -> str:
    """Return `rank 3 waits` or `ranks 3 and 4 wait`."""
    return f"{format_ranks(ranks)} wait{'s' if len(ranks) == 1 else ''}"


def _prints_bootstrap(communicator: Communicator) -> bool:
    """Return whether the ranks' NCCL releases print a line when a rank has left the bootstrap."""
    if communicator.is_child:
        return False
    versions = {process.version or "" for process in processes_of(communicator).values()}
    return any(release_of(version)[:2] >= _PRINTS_BOOTSTRAP_SINCE for version in versions)
