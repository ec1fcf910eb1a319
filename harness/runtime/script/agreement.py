"""Checks what NCCL and gloo require of several ranks together: calls that fit, one GPU for each
rank, and one name for each group. The rules for a single call are in `rank/rules.py`.
"""

from collections.abc import Mapping

import numpy as np

from emucoll.harness.formatting import pluralize
from emucoll.harness.runtime.script.failure import Disagreement, MissedSplit
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.lines import describe_caller
from emucoll.harness.runtime.script.messages import MESSAGE_OPS, CollectiveCall, Finished, GroupKey
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.roster import Roster
from emucoll.hosts import host_name

_SAME_CALLS = (
    "PyTorch numbers the groups by counting each rank's calls of new_group, so all ranks must make "
    "the same calls in the same order, including those that are not members."
)
_SAME_ORDER = (
    "All members of a group must call the same collectives in the same order. If this call is in a "
    "loop over a set, sort it, because each process orders a set of strings differently."
)


def require_agreement(
    calls: Mapping[int, CollectiveCall], members: Integers, rank: int, call: CollectiveCall
) -> None:
    """Raise Disagreement if a call does not fit those that other ranks have made before it."""
    first_rank, first = next(iter(calls.items()), (rank, call))
    if call.op in MESSAGE_OPS:
        sent, buffer = (call, first) if call.op == "send" else (first, call)
        # gloo fills a part of a larger buffer, whereas ncclRecv needs the same count as ncclSend.
        fits = call.backend == "gloo" and sent.nbytes < buffer.nbytes
        if sent.nbytes != buffer.nbytes and not fits:
            size = pluralize(sent.nbytes, "byte")
            cause = f"The message has {size}, and its buffer {buffer.nbytes:,}."
            raise Disagreement(first_rank, first, rank, call, cause)
        return
    if first.backend != call.backend:
        cause = "One has a tensor on the CPU, which gloo carries, and the other one on its GPU."
        raise Disagreement(first_rank, first, rank, call, cause)
    if (first.op, first.peer, first.signature) != (call.op, call.peer, call.signature):
        if first.stack == call.stack and 0 in (first_rank, rank):  # it has its own hash seed
            raise Disagreement(first_rank, first, rank, call, _SAME_ORDER)
        raise Disagreement(first_rank, first, rank, call)
    if call.sent_bytes is not None:
        for other_rank, other in (*calls.items(), (rank, call)):
            _require_same_bytes(members, (rank, call), (other_rank, other))
            _require_same_bytes(members, (other_rank, other), (rank, call))


def _require_same_bytes(
    members: Integers, source: tuple[int, CollectiveCall], target: tuple[int, CollectiveCall]
) -> None:
    def share(nbytes: list[int] | None, rank: int) -> int:
        assert nbytes is not None
        return nbytes[int(np.flatnonzero(members == rank)[0]) % len(nbytes)]

    (sender, sending), (receiver, receiving) = source, target
    sent, expected = share(sending.sent_bytes, receiver), share(receiving.expected_bytes, sender)
    if sent != expected:
        cause = (
            f"Rank {sender} sends {pluralize(sent, 'byte')} to rank {receiver}, which expects "
            f"{expected:,}."
        )
        raise Disagreement(*source, *target, cause)


class Communicators:
    """Knows the keys with which each group connects, and the GPUs that real ranks use for NCCL."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._by_group: dict[tuple[GroupKey, str], tuple[int, CollectiveCall]] = {}
        self._by_prefix: dict[tuple[str, str], tuple[int, CollectiveCall]] = {}
        self._local_ranks_on: dict[int, set[int]] = {}

    def admit(
        self,
        calls: Mapping[int, CollectiveCall],
        members: Integers,
        rank: int,
        call: CollectiveCall,
    ) -> str | None:
        """Return NCCL's error for a call, if any. Raises Disagreement."""
        if call.store_prefix is not None:
            self._require_own_name(call.store_prefix, rank, call)
        if call.gpu is None:
            return None
        if (other := self._rank_on_same_gpu(calls, members, rank, call.gpu, call)) is None:
            return None
        host = host_name(self._roster.hosts.host_of(rank))
        # NCCL's `initTransportsRank` in `init.cc` compares the GPUs of all ranks.
        return (
            f"Duplicate GPU detected: rank {min(rank, other)} and rank {max(rank, other)} both use "
            f"GPU {call.gpu} of {host}. Call torch.cuda.set_device with the local rank first."
        )

    def _require_own_name(self, prefix: str, rank: int, call: CollectiveCall) -> None:
        first_rank, first = self._by_group.setdefault((call.group, call.backend), (rank, call))
        if first.store_prefix != prefix:
            names = (str(name).partition("/")[2] for name in (first.store_prefix, prefix))
            cause = (
                f"They know the group by different names, {' and '.join(names)}, so they never "
                f"find each other in the store. {_SAME_CALLS}"
            )
            raise Disagreement(first_rank, first, rank, call, cause)
        first_rank, first = self._by_prefix.setdefault((prefix, call.backend), (rank, call))
        if first.group != call.group:
            cause = (
                f"Their groups have different members but the same name, "
                f"{prefix.partition('/')[2]}, so their keys in the store collide. {_SAME_CALLS}"
            )
            raise Disagreement(first_rank, first, rank, call, cause)

    def _rank_on_same_gpu(
        self,
        calls: Mapping[int, CollectiveCall],
        members: Integers,
        rank: int,
        gpu: int,
        call: CollectiveCall,
    ) -> int | None:
        beside = self._roster.hosts.beside(rank)
        for other, other_call in calls.items():
            if other in beside and other_call.gpu == gpu:
                return other
        local_ranks = self._local_ranks_on.setdefault(gpu, set())
        local_ranks.add(rank - beside.start)
        if local_ranks == {gpu}:
            return None
        # This may be any other numbering of the GPUs, which a second rank of the host will show.
        real = self._roster.recording.ranks
        mates = [mate for mate in beside if mate != rank and mate in members]
        owners = [mate for mate in mates if mate - beside.start in {gpu, *local_ranks}]
        suspects = owners or mates[:1]
        if not suspects or any(mate in real for mate in suspects):
            return None
        why = f"may share a GPU at {describe_caller(call.stack)['location']}"
        if self._roster.add(suspects[:1], why):
            return None
        # None can start, so the choice of a GPU is taken to be the same on all hosts.
        return next((mate for mate in mates if mate - beside.start in local_ranks), None)


def require_same_splits(recording: Recording) -> None:
    """Raise MissedSplit if ranks that have ended at the same place differ in their splits."""
    firsts: dict[object, tuple[int, Finished]] = {}
    for rank, record in recording.ranks.items():
        assert record.finished is not None
        own = rank, record.finished
        first = firsts.setdefault(record.finished.stopped_at, own)
        (fewer_rank, fewer), (more_rank, more) = sorted((first, own), key=lambda end: end[1].splits)
        if fewer.splits == more.splits:
            continue
        for kind, created in more.groups.items():
            if created.count > (fewer.groups[kind].count if kind in fewer.groups else 0):
                raise MissedSplit(more_rank, kind.stack, fewer_rank)
