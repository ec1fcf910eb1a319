"""Chooses the rank that holds up a hung run, from the peer that each rank waits for.

This module is pure. `choose_culprit` is its entry point.
"""

from array import array
from collections import Counter
from collections.abc import Mapping, Set
from typing import NamedTuple

from emucoll.harness.runtime.ranks.state import EXTERNAL, NEVER_STARTED, START_SKEW
from emucoll.harness.runtime.rpc.messages import WaitingRanks
from emucoll.harness.spec.faults import HostDead
from emucoll.harness.spec.run import Spec
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT

UNKNOWN = "unknown"
"""The phase of a rank whose worker does not answer."""
NOT_STARTED = {
    NEVER_STARTED: "The rank never started.",
    EXTERNAL: "The rank is external, and its program has not connected or is stopped.",
    START_SKEW: "The rank had not started yet, because --start-skew delays it.",
}
"""The phases of ranks that have not started, each with the cause in words."""
_FORMED_PHASE = "bootstrap.barrier"
"""The phase in which a rank that has formed waits for all others."""
_CHECKED_IN_PHASES = ("bootstrap.recv", "bootstrap.connect", "bootstrap.accept", _FORMED_PHASE)
"""The phases of a rank that has checked in with the root."""


class Wait(NamedTuple):
    """One rank, the phase it is in, and the peer that it waits for there."""

    rank: int
    phase: str
    peer: int
    """A rank, or a constant of `emucoll.spans`."""
    worker: int
    """The index of the rank's worker."""


def decode_waits(dump: WaitingRanks, worker: int) -> list[Wait]:
    """Unpack one worker's report of what each of its ranks waits for."""
    phases_and_peers = zip(array("H", dump.phases), array("q", dump.peers), strict=True)
    return [
        Wait(rank, dump.names[phase], peer, worker)
        for rank, (phase, peer) in enumerate(phases_and_peers, start=dump.first)
    ]


def redirect_waits_to_root(waits: list[Wait], nranks: int) -> list[Wait]:
    """Replace "waits for all ranks" with "waits for the root" once all ranks have checked in. A
    root that collects check-ins owes every rank its answer from then on.
    """
    if sum(wait.phase in _CHECKED_IN_PHASES for wait in waits) < nranks:
        return waits
    return [
        wait._replace(peer=PEER_ROOT)
        if (wait.phase, wait.peer) == ("bootstrap.recv", PEER_ALL)
        else wait
        for wait in waits
    ]


def choose_culprit(
    spec: Spec, waits: Mapping[int, Wait], done: Set[int], silent_worker: int | None, now_s: float
) -> Wait | None:
    """Return the rank that holds the run up, or None. `waits` has the unfinished ranks by number,
    `done` the finished ones, and `silent_worker` is a worker that has not reported its ranks.

    In this order, it is: a rank that an injected fault has cut off; the end of a chain of waiting
    ranks; a rank that waits for one that has finished.
    """
    if cut_off := _find_cut_off_rank(spec, waits, now_s):
        return cut_off
    # A rank that has formed has sent everything, so whoever still waits for it is the slow one: a
    # chain of waits ends there.
    formed = {rank for rank, wait in waits.items() if wait.phase == _FORMED_PHASE}
    chain_end = find_culprit(
        [wait._replace(peer=NO_PEER) if wait.peer in formed else wait for wait in waits.values()]
    )
    waiting_for_done = (wait for wait in waits.values() if wait.peer in done)
    culprit = waits[chain_end.rank] if chain_end else next(waiting_for_done, None)
    if culprit is None or silent_worker is None:
        return culprit
    waits_for_rank = culprit.peer >= 0  # negative peers stand for a server, all ranks or nobody
    if waits_for_rank and culprit.peer not in waits and culprit.peer not in done:
        # Nobody has reported its peer, which is therefore the likelier cause.
        return Wait(rank=culprit.peer, phase=UNKNOWN, peer=NO_PEER, worker=silent_worker)
    return culprit


def _find_cut_off_rank(spec: Spec, waits: Mapping[int, Wait], now_s: float) -> Wait | None:
    """Return the first rank that waits for a peer which an injected fault has cut off from it, or
    that peer if its host is dead. Return None if there is no such rank.
    """
    host_of = spec.host_map.host_of
    dead_hosts = {fault.host for fault in spec.faults(HostDead) if fault.at_s <= now_s}
    for wait in waits.values():
        waits_for_rank = wait.peer >= 0  # negative peers stand for a server, all ranks or nobody
        if waits_for_rank and any(
            fault.disconnects(host_of(wait.rank), host_of(wait.peer), now_s)
            for fault in spec.inject
        ):
            return waits.get(wait.peer, wait) if host_of(wait.peer) in dead_hosts else wait
    return None


def find_culprit(waits: list[Wait]) -> Wait | None:
    """Return the rank at the end of the chains of ranks that wait for ranks.

    The best answer is a rank that others wait for and that itself waits for no rank. If all wait in
    a cycle, it is the rank of the cycle that most others wait for. If no rank waits for another
    rank, it is one that has not started or, if ranks wait for all others, the last of those that
    wait for nobody. Return None if there is no such rank either.
    """
    by_rank = {wait.rank: wait for wait in waits}
    peers = {
        wait.rank: wait.peer for wait in waits if wait.peer in by_rank and wait.peer != wait.rank
    }
    waiter_counts = Counter(peers.values())
    if not waiter_counts:  # no rank waits for another rank
        idle = [wait for wait in waits if wait.phase in NOT_STARTED]
        if not idle and any(wait.peer == PEER_ALL for wait in waits):
            # Several ranks may keep all others waiting. Take the highest, which NCCL's stagger
            # delays the longest.
            idle = [wait for wait in waits if wait.peer == NO_PEER][-1:]
        return idle[0] if idle else None
    if ends := [by_rank[rank] for rank in waiter_counts if rank not in peers]:
        # Among the ends of chains, prefer ranks that have not started, then those that are at work
        # and not idle in a barrier or in the event loop.
        not_started = [end for end in ends if end.phase in NOT_STARTED]
        working = [end for end in ends if not end.phase.endswith((".barrier", "loop"))]
        candidates = [end.rank for end in not_started or working or ends]
    else:
        chain = follow_waits(by_rank, next(iter(waiter_counts)))
        candidates = chain[chain.index(peers[chain[-1]]) :]  # the cycle in which the chain ends
    # The candidate with the most waiters wins; in a tie, the lowest rank.
    return by_rank[max(candidates, key=lambda rank: (waiter_counts[rank], -rank))]


def follow_waits(waits: Mapping[int, Wait], rank: int) -> list[int]:
    """Return `rank`, the rank that it waits for, and so on, until a rank would repeat or is not
    among `waits`.
    """
    chain: dict[int, None] = {}  # an ordered set: a chain can have 100,000 ranks
    while rank in waits and rank not in chain:
        chain[rank] = None
        rank = waits[rank].peer
    return list(chain)
