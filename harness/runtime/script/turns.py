"""Finds the places where ranks work one after another, and adds the turns of the absent ones."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import numpy as np

from emucoll.harness.runtime.script.messages import MESSAGE_OPS, FileLock, GroupKey, Stack
from emucoll.harness.runtime.script.recording import Event, Recording
from emucoll.hosts import HostMap

_MIN_TURN_S = 0.01
"""A shorter time is hardly more than two samples of the CPU."""
_MIN_CONTRAST = 5.0
"""The factor by which a turn takes longer than the rounds in which a rank only waits."""
_MIN_ROUNDS = 3


class Turns(NamedTuple):
    """The time that absent ranks add at one line."""

    event: Event
    seconds: float


class LockTurns(NamedTuple):
    """The ranks that hold one lock, one after another."""

    lock: FileLock
    ranks: int
    held_s: float

    @property
    def seconds(self) -> float:
        """How long the last of these ranks waits, or 0 if a turn is too short to be measured."""
        return (self.ranks - 1) * self.held_s if self.held_s > _MIN_TURN_S else 0.0


def find_lock_turns(recording: Recording, hosts: HostMap) -> list[LockTurns]:
    """Return the locks for which the ranks of the job, or those of each host, queue up."""
    held_s: dict[FileLock, dict[int, float]] = defaultdict(dict)
    for rank, record in recording.ranks.items():
        for lock, seconds in record.finished.locks_s.items() if record.finished else ():
            held_s[lock][rank] = seconds
    turns = []
    for lock, by_rank in held_s.items():
        ranks = _count_holders(lock, set(by_rank), recording, hosts)
        if ranks > 1:
            # The first rank often fills a cache under the lock, which the others only look at.
            turns.append(LockTurns(lock, ranks, min(by_rank.values())))
    return turns


def _count_holders(lock: FileLock, holders: set[int], recording: Recording, hosts: HostMap) -> int:
    """Return how many ranks take a lock that these real ones take, or 1 if that is not clear."""
    if len(holders) < 2:
        return 1
    is_across_hosts = not lock.is_local and len(set(map(hosts.host_of, holders))) > 1
    if holders >= recording.ranks.keys() - {0}:
        return recording.nranks if is_across_hosts else hosts.most
    first_of_hosts = {rank for rank in recording.ranks if hosts.beside(rank)[0] == rank}
    return hosts.count if is_across_hosts and holders == first_of_hosts else 1


def find_turns(recording: Recording) -> list[Turns]:
    """Return the loops around a collective and the chains of messages in which ranks take turns."""
    if not recording.has_absent_ranks:
        return []
    rounds: dict[Stack, dict[int, list[Event]]] = defaultdict(lambda: defaultdict(list))
    for rank, record in recording.ranks.items():
        for event in record.events.values():
            if not event.op.startswith(MESSAGE_OPS):
                rounds[event.stack][rank].append(event)
    loops = (_turns_in_loop(recording, by_rank) for by_rank in rounds.values())
    return [*filter(None, loops), *_turns_in_chains(recording)]


def _turns_in_loop(recording: Recording, by_rank: dict[int, list[Event]]) -> Turns | None:
    """Recognize `for turn in range(size): …; barrier()`, in which the first member works in the
    first round, the last member in the last, and any other member in between.
    """
    first_rank, last_rank = min(by_rank), max(by_rank)
    events = by_rank[last_rank]
    count, group = len(events), events[0].group
    if count < _MIN_ROUNDS or any(len(own) != count for own in by_rank.values()):
        return None
    busy = {rank: _busy_rounds(own) for rank, own in by_rank.items()}
    if first_rank == last_rank or count - 1 not in busy[last_rank]:
        return None
    # The first rank's turn is the first round. Its longest later rounds may be stray delays, so
    # only the other ranks show how long a turn is.
    others = busy.keys() - {first_rank}
    turn_s = median(by_rank[rank][index].busy_s for rank in others for index in busy[rank])
    first = by_rank[first_rank]
    busy[first_rank] = {i for i in busy[first_rank] if first[i].busy_s > turn_s / _MIN_CONTRAST}
    # A first round also has all that came before the loop, so it shows only that a turn fits in.
    if first[0].busy_s < turn_s / 2 or count - 1 in busy[first_rank]:
        return None
    has_middle = any(indices and count - 1 not in indices for indices in busy.values())
    if len(by_rank) > 2 and not has_middle:
        return None
    real_members = [rank for rank in by_rank if by_rank[rank][0].group == group]
    taken = {index for rank in real_members for index in busy[rank]}
    if int(recording.members[group][0]) in real_members:
        taken.add(0)
    return Turns(events[-1], (count - len(taken)) * turn_s)


def _busy_rounds(events: list[Event]) -> set[int]:
    usual_s = sorted(event.busy_s for event in events)[len(events) // 3]
    least_s = max(_MIN_TURN_S, _MIN_CONTRAST * usual_s)
    longest_s = max(event.busy_s for event in events[1:])
    return {
        index
        for index, event in enumerate(events)
        if index and event.busy_s > max(least_s, longest_s / 2)
    }


def _turns_in_chains(recording: Recording) -> Iterator[Turns]:
    """Recognize a rank that receives from one neighbour, works, and sends to the other."""
    chains: dict[Stack, list[tuple[Event, int, float]]] = defaultdict(list)
    for rank, record in recording.ranks.items():
        events, seen = list(record.events.values()), set[GroupKey]()
        for received, sent in pairwise(events):
            is_relay = received.op.startswith("recv") and sent.op.startswith("send")
            # Later messages overlap with the first, as in a pipeline.
            if not is_relay or received.group != sent.group or sent.group in seen:
                continue
            seen.add(sent.group)
            members = recording.members[sent.group]
            source, own, target = (
                int(np.argmax(members == member)) for member in (received.peer, rank, sent.peer)
            )
            has_sent_before = any(
                event.group == sent.group and event.op.startswith("send")
                for event in events[: events.index(received)]
            )
            if own - source == target - own != 0 and not has_sent_before:
                length = len(members) // abs(own - source)
                chains[sent.stack].append((received, length, sent.busy_s))
    for links in chains.values():
        event, length, _ = links[0]
        if (turn_s := median(seconds for *_, seconds in links)) > _MIN_TURN_S:
            # The longest path through the real ranks has one turn already.
            yield Turns(event, (length - 1) * turn_s)
