"""Finds what holds up a run that passed its deadline or stands still: from the peer that each rank
waits for to an error that names the rank or server to look at.

This module works on what workers reported, and is pure.
"""

from array import array
from collections import Counter
from collections.abc import Set
from dataclasses import dataclass, replace

from emucoll.harness.report.rank_ranges import name_ranks
from emucoll.harness.results.schema import RunError, Waiting
from emucoll.harness.runtime.failure.blocked_root import (
    cause_of,
    evidence_of,
    is_root_held_up,
    remedy_of,
)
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
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.state import DONE
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.state_machine import Stage, Standstill
from emucoll.harness.spec.network_faults import HostFault, LinkFault, severs
from emucoll.harness.spec.run import Injection, RankFault, Spec, format_injection, is_endpoint
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE

_MAX_WAITING_LISTED = 1000
"""The largest number of waiting ranks that a result lists; the error's text counts them all."""
_CHECKED_IN_PHASES = (
    "bootstrap.recv",
    "bootstrap.connect",
    "bootstrap.accept",
    "bootstrap.barrier",
)
"""The phases of a rank that has checked in with the root."""


@dataclass(frozen=True, slots=True)
class Wait:
    """One rank, the phase it is in, and the peer that it waits for there."""

    rank: int
    phase: str
    peer: int
    """A rank, or a constant of `emucoll.spans`."""
    worker: int
    """The index of the rank's worker."""


_UNKNOWN = "unknown"
"""The phase of a rank whose worker does not answer."""
NOT_STARTED = {
    "never-started": "the rank never started",
    "external": "the rank is external, and its program has not connected, or is stopped",
    "start-skew": "the rank had not started yet: --start-skew makes it late",
}
"""The phases of ranks that have not started, each with the cause in words."""


_ABSENCE_TEXTS = {"never-started": "never came", "start-skew": "had not started yet"}
"""The phases of ranks that are certainly absent, each with what is said of several such ranks. An
external rank may be present: its phase does not tell.
"""


def explain_delay(spec: Spec, outcome: Outcome) -> RunError:
    """Return the error that follows from the phase of each rank, and the peer that it names."""
    waits = [wait for name, dump in outcome.waiting.items() for wait in _decode_waits(name, dump)]
    waits.sort(key=lambda wait: wait.rank)
    done = {wait.rank for wait in waits if wait.phase == DONE}
    waits = [wait for wait in waits if wait.phase != DONE]
    absent = [wait for wait in waits if wait.phase in NOT_STARTED]
    missing = [wait for wait in absent if wait.phase in _ABSENCE_TEXTS]
    if len(missing) > 1:
        return _explain_missing_ranks(spec, outcome, waits, missing)
    if not absent and is_root_held_up(outcome.held_up, spec):
        return _explain_held_up_root(spec, outcome, waits)
    waits = _redirect_waits_to_root(waits, spec.nranks)
    silent = _silent_workers(outcome)
    culprit = _find_cut_off_rank(spec, outcome, waits) or _prefer_silent_peer(
        _find_slowest_rank(waits) or next((wait for wait in waits if wait.peer in done), None),
        done | {wait.rank for wait in waits},
        silent,
    )
    is_standstill = isinstance(outcome.trouble, Standstill)
    faults = [] if absent else _blocking_faults(spec, outcome, waits, only_stops=is_standstill)
    server = _silent_server(waits, culprit)
    if culprit is not None and _is_cut_off(spec, outcome, culprit.rank):
        server = None  # the rank is cut off: the server that it waits for is not to blame
    if server is not None:
        return _explain_silent_server(spec, outcome, waits, server, describe_faults(faults))
    if silent and outcome.waiting and (culprit is None or culprit.phase == _UNKNOWN):
        return _explain_silent_workers(spec, outcome, waits, done, silent)
    if culprit is None:
        return RunError(
            what=f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}",
            evidence=describe_progress(spec, outcome) + _silent_workers_text(silent),
            cause="too little time, or processes that do not answer",
            next="give more time with --deadline, or start fewer ranks",
            phase=outcome.stage.value,
        )
    if not (faults or absent or silent) and (done_share := _share_gathered(spec, outcome)):
        return _explain_too_little_time(spec, outcome, waits, done_share)
    culprit = _prefer_faulty_rank(spec, faults, waits, culprit)
    stuck = [wait for wait in waits if wait.peer != NO_PEER]
    waiting_for_it = [wait.rank for wait in stuck if wait.peer == culprit.rank]
    injected, injected_elsewhere = _injection_at(spec, culprit.rank), describe_injected_faults(spec)
    remedy = f"look at rank {culprit.rank}" + deadline_hint(outcome)
    if injected_elsewhere and not injected:
        remedy = "leave --inject out"
    return RunError(
        what=(
            f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}: "
            f"{describe_faults(faults) or f'rank {culprit.rank} holds it up'}"
        ),
        evidence=_evidence(culprit, done, waiting_for_it, stuck)
        + _wait_cycle_text(waits, culprit)
        + stuck_keys_text(outcome)
        + _silent_workers_text(silent),
        cause=injected
        or injected_elsewhere
        or _cause(culprit) + _other_cause(spec, outcome, culprit),
        next=remedy,
        rank=culprit.rank,
        phase=culprit.phase,
        peer=PEERS.get(culprit.peer, culprit.peer),
        worker=None if culprit.phase == "external" else culprit.worker,
        waiting=[
            _wait_for_result(wait)
            for wait in _sorted_waits(stuck, culprit.rank)[:_MAX_WAITING_LISTED]
        ],
    )


def _share_gathered(spec: Spec, outcome: Outcome) -> float:
    """Return how much of the AllGathers was done when the deadline passed, 0 to 1; 0 if a rank may
    be stuck there.

    Without faults none is: in a ring each rank waits for the next all the time.
    """
    if outcome.stage is not Stage.GATHERING or isinstance(outcome.trouble, Standstill):
        return 0.0
    if spec.inject or spec.external_ranks or not outcome.progress:
        return 0.0
    return sum(each.share for each in outcome.progress.values()) / len(outcome.progress)


def _explain_too_little_time(
    spec: Spec, outcome: Outcome, waits: list[Wait], done_share: float
) -> RunError:
    """Return the error if no rank is to blame, and the run only needed more time."""
    stuck = [wait for wait in waits if wait.peer != NO_PEER]
    what = f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}"
    return RunError(
        what=f"{what}: {done_share:.0%} was done",
        evidence=f"{describe_progress(spec, outcome)}; ranks that wait: {_count_by_phase(stuck)}",
        cause="too little time"
        + (f"; every message is {spec.hop_delay_s:g} s late" if spec.hop_delay_s else ""),
        next="give more time with --deadline, or run fewer ranks or --steps",
        phase=outcome.stage.value,
        waiting=[_wait_for_result(wait) for wait in stuck[:_MAX_WAITING_LISTED]],
    )


def _explain_missing_ranks(
    spec: Spec, outcome: Outcome, waits: list[Wait], missing: list[Wait]
) -> RunError:
    """Return the error if several ranks are absent: all of them hold the run up, whichever of them
    most other ranks wait for.
    """
    by_phase: dict[str, list[int]] = {}
    for wait in missing:
        by_phase.setdefault(wait.phase, []).append(wait.rank)
    named = {
        phase: name_ranks(ranks, spec.nranks, spec.ranks_per_host)
        for phase, ranks in by_phase.items()
    }
    ranks, first = [wait.rank for wait in missing], missing[0]
    are_missing = set(ranks)
    texts = [f"{whom} {_ABSENCE_TEXTS[phase]}" for phase, whom in named.items()]
    if beside := _blocking_faults(spec, outcome, waits, only_stops=True):
        texts.append(describe_faults(beside))
    stuck = [wait for wait in waits if wait.peer != NO_PEER]
    stuck.sort(key=lambda wait: (wait.peer not in are_missing, wait.rank))
    waiting_for_them = [wait.rank for wait in stuck if wait.peer in are_missing]
    injected = [text for rank in ranks if (text := _injection_at(spec, rank)) is not None]
    causes = injected[:1]
    if len(injected) > 1:
        causes = [f"{injected[0]} and {len(injected) - 1} more"]
    if "start-skew" in by_phase:
        causes.append("--start-skew makes ranks late")
    everybody = name_ranks(ranks, spec.nranks, spec.ranks_per_host)
    return RunError(
        what=f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}: "
        + ", and ".join(texts),
        evidence=(
            f"{len(ranks)} of {spec.nranks} ranks are not there; "
            f"{_waiters_text(waiting_for_them, stuck, 'them')}; "
            f"ranks that wait: {_count_by_phase(stuck)}"
            f"{stuck_keys_text(outcome)}"
        ),
        cause="; ".join(causes),
        next=f"look at {everybody}{deadline_hint(outcome)}",
        rank=first.rank,
        phase=first.phase,
        worker=first.worker,
        waiting=[_wait_for_result(wait) for wait in stuck[:_MAX_WAITING_LISTED]],
        ranks=ranks,
    )


def _explain_silent_workers(
    spec: Spec, outcome: Outcome, waits: list[Wait], done: set[int], silent: list[str]
) -> RunError:
    """Return the error if some workers reported what their ranks wait for and others did not
    answer: the silent workers hold the run up.
    """
    known = done | {wait.rank for wait in waits}
    ranks = [rank for rank in range(spec.nranks) if rank not in known]
    stuck = [wait for wait in waits if wait.peer != NO_PEER]
    whose = name_ranks(ranks, spec.nranks, spec.ranks_per_host)
    answer = "does not answer" if len(silent) == 1 else "do not answer"
    return RunError(
        what=f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}: "
        f"{', '.join(silent[:8])} {answer}: {whose}",
        evidence=f"{describe_progress(spec, outcome)}; ranks that wait: {_count_by_phase(stuck)}",
        cause="it is stopped, or gets no CPU",
        next="look at its process (`ps -o pid,stat,comm`)" + deadline_hint(outcome),
        rank=ranks[0] if ranks else None,
        phase=_UNKNOWN,
        worker=int(silent[0].split()[1]),
        waiting=[_wait_for_result(wait) for wait in stuck[:_MAX_WAITING_LISTED]],
        ranks=ranks,
    )


def _blocking_faults(
    spec: Spec, outcome: Outcome, waits: list[Wait], only_stops: bool
) -> list[Injection]:
    """Return the injected faults that keep ranks waiting; see `find_blamed_faults`."""
    pairs = ((wait.rank, wait.peer) for wait in waits)
    return find_blamed_faults(spec, pairs, _ended_s(spec, outcome), only_stops)


def _prefer_faulty_rank(
    spec: Spec, faults: list[Injection], waits: list[Wait], culprit: Wait
) -> Wait:
    """Return a rank that has one of the faults itself, or is on a host that has one: `culprit` if
    that is so, else the first such rank, else `culprit`.
    """
    if any(affects_rank(fault, culprit.rank, spec) for fault in faults):
        return culprit
    faulty = (
        wait for wait in waits if any(affects_rank(fault, wait.rank, spec) for fault in faults)
    )
    return next(faulty, culprit)


def what_ended_run(spec: Spec, outcome: Outcome) -> str:
    """Return as text that the deadline passed or, in virtual time, that nothing more can happen."""
    if isinstance(outcome.trouble, Standstill):
        return f"nothing is under way at {outcome.trouble.at_s:g} s of virtual time"
    return f"the deadline of {spec.deadline_s:g} s passed"


def deadline_hint(outcome: Outcome) -> str:
    """Return the advice to raise the deadline; in virtual time, where a standstill never ends, an
    empty text.
    """
    if isinstance(outcome.trouble, Standstill):
        return ""
    return "; if it only needs more time, give it with --deadline"


def _wait_cycle_text(waits: list[Wait], culprit: Wait) -> str:
    """Return a text that lists the ranks that wait for each other in a circle; an empty text if the
    culprit is in none.
    """
    by_rank = {wait.rank: wait for wait in waits}
    chain, rank = [culprit.rank], culprit.peer
    while rank in by_rank and rank not in chain:
        chain.append(rank)
        rank = by_rank[rank].peer
    if rank != culprit.rank or len(chain) < 2:
        return ""
    shown = chain if len(chain) <= 16 else [*chain[:15], -1]
    words = " → ".join("…" if each < 0 else str(each) for each in shown)
    return f"; {len(chain)} ranks wait in a circle: {words} → {culprit.rank}"


def _prefer_silent_peer(culprit: Wait | None, known: Set[int], silent: list[str]) -> Wait | None:
    """Return the peer that the culprit waits for if its worker does not answer, since that peer is
    more likely to be the cause; otherwise return the culprit.
    """
    if culprit is None or culprit.peer < 0 or not silent or culprit.peer in known:
        return culprit
    return Wait(culprit.peer, _UNKNOWN, NO_PEER, int(silent[0].split()[1]))


def _find_cut_off_rank(spec: Spec, outcome: Outcome, waits: list[Wait]) -> Wait | None:
    """Return the first rank that waits for a peer which an injected fault has cut off for good. If
    that peer is on a dead host, return the peer instead. Return None if there is no such rank.
    """
    now_s = _ended_s(spec, outcome)
    dead = {
        fault.host
        for fault in spec.inject
        if isinstance(fault, HostFault) and severs(fault, fault.host, None, now_s)
    }
    for wait in waits:
        if wait.peer >= 0 and _is_cut_off(spec, outcome, wait.rank, wait.peer):
            of_peer = next((each for each in waits if each.rank == wait.peer), wait)
            return of_peer if spec.host_map.host_of(of_peer.rank) in dead else wait
    return None


def _ended_s(spec: Spec, outcome: Outcome) -> float:
    """Return when the run was given up, in seconds of virtual time."""
    trouble = outcome.trouble
    return trouble.at_s if isinstance(trouble, Standstill) else spec.deadline_s


def _is_cut_off(spec: Spec, outcome: Outcome, rank: int, peer: int | None = None) -> bool:
    """Return whether an injected fault cuts the rank's host off from the host of `peer`, or from
    any host if `peer` is None.
    """
    now_s, host_of = _ended_s(spec, outcome), spec.host_map.host_of
    other = None if peer is None else host_of(peer)
    return any(
        isinstance(fault, HostFault | LinkFault) and severs(fault, host_of(rank), other, now_s)
        for fault in spec.inject
    )


def _silent_server(waits: list[Wait], culprit: Wait | None) -> int | None:
    """Return the server for which all ranks wait in the end, directly or through others; None if
    there is none.
    """
    if culprit is not None:
        return culprit.peer if culprit.peer in (PEER_ROOT, PEER_STORE) else None
    servers = Counter(wait.peer for wait in waits if wait.peer in (PEER_ROOT, PEER_STORE))
    return servers.most_common(1)[0][0] if servers else None


def _explain_silent_server(
    spec: Spec, outcome: Outcome, waits: list[Wait], server: int, fault: str
) -> RunError:
    """Return the error if all ranks wait for a server. `fault` describes the injected fault that
    causes it; it is empty if there is none.
    """
    name = "root" if server == PEER_ROOT else "store"
    stuck = sorted(
        (wait for wait in waits if wait.peer != NO_PEER),
        key=lambda wait: (wait.peer != server, wait.rank),
    )
    first = stuck[0]
    waiting = sum(wait.peer == server for wait in stuck)
    injected = describe_injected_faults(spec)
    return RunError(
        what=(
            f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}: "
            f"{fault or f'the {name} does not answer'}"
        ),
        evidence=(
            f"{waiting} of {spec.nranks} ranks wait for the {name} "
            f"({_server_place(spec, outcome, name)}), the first of them rank {first.rank} in phase "
            f"{first.phase}; ranks that wait: {_count_by_phase(stuck)}{stuck_keys_text(outcome)}"
        ),
        cause=injected
        or f"the {name} is stopped, overloaded, or lost what it was sent"
        + (_foreign_root_text(spec) if name == "root" else ""),
        next="leave --inject out" if injected else f"look at the {name}" + deadline_hint(outcome),
        rank=first.rank,
        phase=first.phase,
        peer=name,
        worker=first.worker,
        waiting=[_wait_for_result(wait) for wait in stuck[:_MAX_WAITING_LISTED]],
    )


def _explain_held_up_root(spec: Spec, outcome: Outcome, waits: list[Wait]) -> RunError:
    """Return the error if no rank is to blame: the root waits for a silent peer and does not get to
    the ranks behind it.
    """
    held_up = outcome.held_up
    assert held_up is not None
    stuck = [wait for wait in waits if wait.peer != NO_PEER]
    return RunError(
        what=(
            f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}: the root is "
            "held up by a peer that says nothing"
        ),
        evidence=f"{evidence_of(held_up, spec)}; ranks that wait: {_count_by_phase(stuck)}",
        cause=cause_of(held_up, spec),
        next=remedy_of(spec),
        phase=outcome.stage.value,
        peer="root",
        waiting=[_wait_for_result(wait) for wait in stuck[:_MAX_WAITING_LISTED]],
    )


def stuck_keys_text(outcome: Outcome) -> str:
    """Return the keys in the store that no client has set, with the number of clients that wait for
    each.
    """
    if not outcome.stuck_keys:
        return ""
    shown = ", ".join(f"{key[:80]!r} ({count})" for key, count in outcome.stuck_keys[:4])
    return f"; keys that clients of the store wait for: {shown}"


def _server_place(spec: Spec, outcome: Outcome, server: str) -> str:
    """Return where the server is: at an address, or in a process of this run."""
    pid = outcome.pids.get(server)
    return f"at {getattr(spec, server)}" if pid is None else f"process {pid}"


def _count_by_phase(stuck: list[Wait]) -> str:
    """Return how many of the waiting ranks are in each phase, as text."""
    kinds = Counter(wait.phase for wait in stuck)
    return ", ".join(f"{count} in {phase}" for phase, count in kinds.most_common(5))


def _injection_at(spec: Spec, rank: int) -> str | None:
    """Return a note about the fault injected into this rank, or None if there is none."""
    faults = [
        format_injection(fault)
        for fault in spec.inject
        if isinstance(fault, RankFault) and fault.rank == rank and fault.what != "corrupt"
    ]
    return f"injected: --inject {faults[0]}" if faults else None


def _decode_waits(name: str, dump: m.WaitingRanks) -> list[Wait]:
    """Return what each rank of the worker `name` waits for."""
    phases = array("H", dump.phases)
    peers = array("q", dump.peers)
    worker = int(name.split()[1])
    return [
        Wait(dump.first + slot, dump.names[phase], peer, worker)
        for slot, (phase, peer) in enumerate(zip(phases, peers, strict=True))
    ]


def _redirect_waits_to_root(waits: list[Wait], nranks: int) -> list[Wait]:
    """Replace "waits for all ranks" with "waits for the root" once all ranks have checked in. A
    root that collects check-ins owes every rank its answer from then on.
    """
    checked_in = sum(wait.phase in _CHECKED_IN_PHASES for wait in waits)
    if checked_in < nranks:
        return waits
    return [
        replace(wait, peer=PEER_ROOT)
        if (wait.phase, wait.peer) == ("bootstrap.recv", PEER_ALL)
        else wait
        for wait in waits
    ]


def _find_slowest_rank(waits: list[Wait]) -> Wait | None:
    """Like `find_culprit`, but never blame a rank that has formed and waits in the barrier. It has
    sent everything, so the delay is with the ranks that have not read it yet.
    """
    by_rank = {wait.rank: wait for wait in waits}
    formed = {wait.rank for wait in waits if wait.phase == "bootstrap.barrier"}
    owed = [replace(wait, peer=NO_PEER) if wait.peer in formed else wait for wait in waits]
    culprit = find_culprit(owed)
    return None if culprit is None else by_rank[culprit.rank]


def find_culprit(waits: list[Wait]) -> Wait | None:
    """Return the rank that holds the run up: the end of the longest chain of ranks that wait for
    ranks.

    The best answer is a rank that others wait for and that itself waits for no rank. If all wait in
    a circle, it is the rank of the circle that most others wait for. If no rank waits for another
    rank, it is one that has not started or, if ranks wait for all others, the last of those that
    wait for nobody. Return None if there is no such rank either.
    """
    by_rank = {wait.rank: wait for wait in waits}
    waited_for = Counter(
        wait.peer for wait in waits if wait.peer in by_rank and wait.peer != wait.rank
    )
    if not waited_for:
        idle = [wait for wait in waits if wait.phase in NOT_STARTED]
        if not idle and any(wait.peer == PEER_ALL for wait in waits):
            # Several ranks may keep all others waiting: a stagger lets the last of them go last.
            idle = [wait for wait in waits if wait.peer == NO_PEER][-1:]
        return idle[0] if idle else None
    ends = [
        by_rank[rank]
        for rank in waited_for
        if by_rank[rank].peer not in by_rank or by_rank[rank].peer == rank
    ]
    candidates = [end for end in ends if not end.phase.endswith((".barrier", "loop"))] or ends
    if candidates:
        never = [end for end in candidates if end.phase in NOT_STARTED]
        return max(never or candidates, key=lambda end: (waited_for[end.rank], -end.rank))
    circle = _find_wait_cycle(by_rank, next(iter(waited_for)))
    return by_rank[max(circle, key=lambda rank: (waited_for[rank], -rank))]


def _find_wait_cycle(by_rank: dict[int, Wait], start: int) -> list[int]:
    """Return the ranks that wait for each other in a circle, at the end of the chain that begins
    with `start`.
    """
    seen: list[int] = []
    rank = start
    while rank not in seen:
        seen.append(rank)
        rank = by_rank[rank].peer
    return seen[seen.index(rank) :]


def _evidence(culprit: Wait, done: set[int], waiting_for_it: list[int], stuck: list[Wait]) -> str:
    """Return what the culprit does, and which ranks wait for it."""
    for_whom = PEERS.get(culprit.peer, f"rank {culprit.peer}")
    if culprit.peer in done:
        for_whom = f"rank {culprit.peer}, which is done: what it sent has not come"
    itself = f"waits for {for_whom}" if for_whom is not None else "waits for nobody"
    return (
        f"rank {culprit.rank} is in phase {culprit.phase} and {itself}; "
        f"{_waiters_text(waiting_for_it, stuck)}; "
        f"ranks that wait: {_count_by_phase(stuck)}"
    )


def _waiters_text(waiting_for_it: list[int], stuck: list[Wait], it: str = "it") -> str:
    """Return which ranks wait for the culprit, which the text calls `it`."""
    some = ", ".join(str(rank) for rank in waiting_for_it[:8])
    if len(waiting_for_it) == 1:
        return f"rank {some} waits for {it}"
    if waiting_for_it:
        more = f" and {len(waiting_for_it) - 8} more" if len(waiting_for_it) > 8 else ""
        return f"ranks {some}{more} wait for {it}"
    for_all = sum(wait.peer == PEER_ALL for wait in stuck)
    if for_all:
        return f"{for_all} ranks wait for all ranks, {'this one' if it == 'it' else it} among them"
    return f"no rank waits for {it}"


def _cause(culprit: Wait) -> str:
    """Return the likely cause, from the phase that the culprit is in."""
    if culprit.phase in NOT_STARTED:
        return NOT_STARTED[culprit.phase]
    return "the rank, or the peer that it waits for, is stuck or slow"


def _foreign_root_text(spec: Spec) -> str:
    """Return what may be wrong with a root that was started by someone else: such a root drops
    mismatched ranks without an answer. The text is empty if the root is our own.
    """
    if not is_endpoint(spec.root):
        return ""
    magic = "" if spec.unique_id is not None else " without --unique-id the magic may be another;"
    return (
        f"; the root at {spec.root} drops whoever has another magic, and a check-in of another "
        f"size:{magic} the plan or formation has to be of its release"
    )


def _other_cause(spec: Spec, outcome: Outcome, culprit: Wait) -> str:
    """Return another possible cause, as the continuation of a sentence; empty if there is none."""
    if culprit.phase == "bootstrap.recv" and (foreign := _foreign_root_text(spec)):
        return foreign
    dropped = any(report.dropped_count for report in outcome.servers.values())
    if culprit.phase == "external" and dropped:
        return "; or it came and was turned away (warning strangers-dropped): see its magic"
    if spec.hop_delay_s:
        return f"; every message is {spec.hop_delay_s:g} s late (--hop-delay)"
    return ""


def _sorted_waits(stuck: list[Wait], rank: int) -> list[Wait]:
    """Return the ranks that wait for `rank` first, then all others in the order of ranks."""
    return sorted(stuck, key=lambda wait: (wait.peer != rank, wait.rank))


def _wait_for_result(wait: Wait) -> Waiting:
    """Return a rank's wait in the form that results have."""
    return Waiting(rank=wait.rank, phase=wait.phase, for_=PEERS.get(wait.peer, wait.peer))


def _silent_workers(outcome: Outcome) -> list[str]:
    """Return the workers that did not report what their ranks wait for."""
    return sorted(
        name for name in outcome.pids if name.startswith("worker") and name not in outcome.waiting
    )


def _silent_workers_text(silent: list[str]) -> str:
    """Return which workers did not answer, as the continuation of a sentence."""
    return f"; no answer from {', '.join(silent[:8])}" if silent else ""
