"""Finds what is wrong with a job from its logs, the worst first.

Each trouble has a sentence that begins with the ranks or processes concerned, and one that says
what to do. This module does not depend on log lines or on how the troubles are shown.
"""

from collections.abc import Iterable, Sequence
from typing import get_args

import msgspec

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex, processes_of
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, LoggedWarning
from emucoll.harness.diagnosis.init_analysis.hangs import (
    MAX_LISTED,
    UNKNOWN_WARNING_ADVICE,
    explain_hang,
    hosts_and_pids,
    make_trouble,
)
from emucoll.harness.diagnosis.init_analysis.naming import (
    format_processes,
    format_ranks,
    join_words,
)
from emucoll.harness.diagnosis.init_analysis.nccl_warnings import Relevance, meaning_of
from emucoll.harness.diagnosis.init_analysis.schema import (
    LateGroup,
    LogCommunicator,
    Trouble,
    TroubleKind,
)
from emucoll.harness.diagnosis.init_analysis.unfinished import find_stuck_ranks

MIN_LATE_SHARE = 0.1
"""Late ranks are reported as a trouble if their delay is at least this share of the slowest rank's
Init.
"""
_SEVERITY_ORDER: tuple[TroubleKind, ...] = get_args(TroubleKind)
"""The kinds of troubles, the worst first."""


def troubles_of(
    communicators: Sequence[Communicator],
    described: Sequence[LogCommunicator],
    complaints: Iterable[LoggedWarning],
    process_index: ProcessIndex,
    folded: bool = False,
) -> list[Trouble]:
    """Return the troubles of a job. `described` has the result's description of each of the
    `communicators`, in the same order. `folded` says that lines were left out of the logs; missing
    lines are then no sign of a hang.
    """
    found: list[Trouble] = []
    explained: set[int] = set()
    for places in _find_size_mismatches(communicators):
        explained.update(places)
        differing = _size_mismatch_trouble([communicators[each] for each in places])
        found.append(msgspec.structs.replace(differing, communicator=places[0]))
    following = set()
    for index, communicator in enumerate(communicators):
        if index in explained:
            continue
        if folded:
            pass
        elif communicator.rivals:
            found.append(
                _with_communicator(_duplicate_rank_trouble(communicator), communicators, index)
            )
        elif (stuck := find_stuck_ranks(communicator, process_index)) is not None:
            found.append(
                _with_communicator(explain_hang(communicator, stuck), communicators, index)
            )
            if any(process.is_stuck for process in stuck.absent.processes):
                following.add(index)  # what these processes are stuck in is the actual problem
        late = _late_rank_troubles(described[index])
        found += [_with_communicator(each, communicators, index) for each in late]
    reported = " ".join(each.what for each in found)
    found += _warning_troubles(each for each in complaints if each.warn.text not in reported)
    return sorted(
        found, key=lambda each: (_SEVERITY_ORDER.index(each.kind), each.communicator in following)
    )


def summary_of(
    troubles: Sequence[Trouble], communicators: Sequence[LogCommunicator], folded: bool = False
) -> str | None:
    """Return the worst trouble as a sentence. Without troubles, return a sentence that says that
    all went well, or None if the logs cannot tell.
    """
    if troubles:
        return troubles[0].what
    if folded:
        return (
            "these logs cannot tell whether all ranks completed: Ray left out lines that resemble "
            "others; RAY_DEDUP_LOGS=0 keeps them"
        )
    whole = [each for each in communicators if each.nranks is not None]
    if not whole or any(each.incomplete for each in whole):
        return None
    if len(whole) > 1:
        return f"nothing is wrong: all ranks of {len(whole)} communicators completed"
    (only,) = whole
    if only.nranks == 1:
        return "nothing is wrong: the only rank completed its initialization"
    if not only.unseen:
        return f"nothing is wrong: all {only.nranks} ranks completed their initialization"
    return (
        f"nothing is wrong in these logs: the {only.seen} of {only.nranks} ranks that they show "
        "completed"
    )


def _with_communicator(
    found: Trouble, communicators: Sequence[Communicator], index: int
) -> Trouble:
    """Return the trouble with its communicator. The sentence names it if there are several."""
    what = found.what
    if len(communicators) > 1:
        comm_id = communicators[index].comm_id
        name = f"communicator {index}" + ("" if comm_id is None else f" ({comm_id})")
        what = f"{name}: {what}"
    return msgspec.structs.replace(found, communicator=index, what=what)


# -- contradictions between ranks


def _find_size_mismatches(communicators: Sequence[Communicator]) -> list[list[int]]:
    """Return groups of communicators that have the same commId, while their ranks disagree about
    the number of ranks.
    """
    by_id: dict[str, list[int]] = {}
    for index, each in enumerate(communicators):
        if each.comm_id is not None and not any(m.done for m in each.members.values()):
            by_id.setdefault(each.comm_id, []).append(index)
    return [
        places
        for places in by_id.values()
        if len({communicators[each].nranks for each in places}) > 1
    ]


def _size_mismatch_trouble(sides: Sequence[Communicator]) -> Trouble:
    """Return the trouble for ranks that disagree about the number of ranks."""
    sizes = [
        f"{format_processes(hosts_and_pids(processes_of(side).values()))} "
        f"say{'s' if len(side.members) == 1 else ''} {side.nranks}"
        for side in sides
    ]
    return make_trouble(
        "sizes-differ",
        [],
        [process for side in sides for process in processes_of(side).values()],
        f"processes of one communicator ({sides[0].comm_id}) disagree on how many ranks it has: "
        f"{join_words(sizes)}",
        "start all of them with one WORLD_SIZE (nodes × processes per node), and each job with a "
        "port of its own",
    )


def _duplicate_rank_trouble(communicator: Communicator) -> Trouble:
    """Return the trouble for ranks that are claimed by several processes."""
    members = communicator.members
    claims = {
        rank: [members[rank], *others] for rank, others in sorted(communicator.rivals.items())
    }
    processes = [each.process for claim in claims.values() for each in claim if each.process]
    nobody = set(range(communicator.nranks or 0)) - members.keys()
    if len(claims) == 1:
        names = format_processes(hosts_and_pids(processes))
        what = f"{names} say that they are {format_ranks(claims)}"
    else:
        what = f"{format_ranks(claims)} are each claimed by several processes"
    if nobody:
        what += f", and none is {format_ranks(nobody)}"
        advice = "give each process a rank of its own: RANK, or what the launcher sets for it"
    else:
        advice = (
            "stop one of the jobs: it was launched twice, or again with the same NCCL_COMM_ID "
            "before the first one had ended"
        )
    return make_trouble("rank-twice", list(claims), processes, what, advice)


# -- late ranks


def _late_rank_troubles(communicator: LogCommunicator) -> list[Trouble]:
    """Return a trouble for each group of late ranks that costs much time."""
    totals = {phase.name: phase.max_s for phase in communicator.phases}
    whole_s = totals.get("total") or totals.get("bootstrap.total") or 0.0
    return [
        Trouble(
            kind="late",
            ranks=group.ranks[:MAX_LISTED],
            what=group.text,
            next=_advice(group),
        )
        for group in communicator.late_groups
        if group.late_s >= MIN_LATE_SHARE * whole_s
    ]


def _advice(group: LateGroup) -> str:
    """Return what to do about a group of late ranks."""
    if group.cause is not None:
        return (
            "see what slows the GPU's set-up there: a cold file system under the CUDA libraries, "
            "or a busy GPU or CPU"
        )
    return (
        "see when the late processes started, and what was done there before NCCL was called: "
        "loading data, compiling, waiting for a file"
    )


# -- what NCCL complains of


def _warning_troubles(complaints: Iterable[LoggedWarning]) -> list[Trouble]:
    """Return a trouble for each warning of NCCL that names a cause or a stranger's connection.
    Those that only report the failure of another rank are left out.
    """
    found = []
    for complaint in complaints:
        warn = complaint.warn
        meaning = meaning_of(warn)
        if meaning.weight not in (Relevance.CAUSE, Relevance.STRANGER):
            continue
        process = f"{warn.origin.host or 'pid'}:{warn.origin.pid}"
        if meaning.weight is Relevance.STRANGER:
            what = f"process {process}: {meaning.what}"
        else:
            what = f"process {process}: {warn.text}"
            what += "" if meaning.what is None else f" [{meaning.what}]"
            what += "; its initializations were complete" if complaint.after_init else ""
        found.append(
            Trouble(
                kind="stranger" if meaning.weight is Relevance.STRANGER else "warning",
                processes=[process],
                what=what,
                next=meaning.next or UNKNOWN_WARNING_ADVICE,
            )
        )
    return found
