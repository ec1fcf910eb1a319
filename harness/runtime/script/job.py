"""Extends what the real ranks of a script have done to a job of all ranks."""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.messages import CreatedGroups, GroupKey, KindKey, Stack
from emucoll.harness.runtime.script.recording import Event, Recording
from emucoll.harness.runtime.script.storage import JobStorage
from emucoll.harness.runtime.script.turns import find_lock_turns, find_turns
from emucoll.harness.runtime.simulation.script_job import (
    Connecting,
    Connection,
    ScriptJob,
    StoreLoad,
    Transfer,
)
from emucoll.harness.spec.group_members import axes_of, kind_of_members
from emucoll.harness.spec.groups import Listed, Mesh
from emucoll.hosts import HostMap

_BETWEEN_TWO = ("send", "recv", "send_object_list", "recv_object_list")


class RecordedJob:
    """The job of a recording, and the stacks from which its parts come."""

    def __init__(self, recording: Recording, hosts: Integers) -> None:
        """`hosts` has the host of each rank."""
        self._recording = recording
        self._hosts_of: dict[GroupKey, int] = {
            group: len(np.unique(hosts[members])) for group, members in recording.members.items()
        }
        self.store_loads = self._sum_store_uses()
        calls = (
            tuple(Counter(map(self.transfer_of, rank.events.values())).items())
            for rank in recording.ranks.values()
        )
        self.turns = find_turns(recording)
        ranks_per_host = int(np.bincount(hosts).max())
        self.locks = find_lock_turns(recording, HostMap(recording.nranks, ranks_per_host))
        self.storage = JobStorage(recording, ranks_per_host)
        self.storage_loads = self.storage.loads()
        path = max(rank.path for rank in recording.ranks.values())
        self.job = ScriptJob(
            cpu_s=path.cpu_s,
            pauses_s=path.sleep_s + path.child_s,
            turns_s=sum(turn.seconds for turn in self.turns)
            + sum(lock.seconds for lock in self.locks),
            connections=tuple(self._connections()),
            transfers=tuple(dict.fromkeys(calls)),
            store_loads=tuple(self.store_loads.values()),
            storage_loads=tuple(self.storage_loads.values()),
        )

    def transfer_of(self, event: Event) -> Transfer:
        """Return what decides the time of a call."""
        size, hosts = len(self._recording.members[event.group]), self._hosts_of[event.group]
        return Transfer(event.op, event.backend, size, hosts, event.nbytes, event.connects_peers)

    def _sum_store_uses(self) -> dict[tuple[str, Stack], StoreLoad]:
        loads: dict[tuple[str, Stack], StoreLoad] = {}
        for rank, record in self._recording.ranks.items():
            ranks = self._recording.ranks_like(rank)
            for (op, stack), use in record.store_uses.items():
                load = loads.get((op, stack), StoreLoad(op, 0, 0, 0, 0, 0))
                loads[op, stack] = load._replace(
                    most_calls=max(load.most_calls, use.calls),
                    calls=load.calls + ranks * use.calls,
                    keys=load.keys + ranks * use.keys,
                    key_bytes=load.key_bytes + ranks * use.key_bytes,
                    nbytes=load.nbytes + ranks * use.nbytes,
                )
        return loads

    def _connections(self) -> Iterator[Connection]:
        recording, names = self._recording, self._recording.name_kinds()
        used: dict[str, set[KindKey]] = {"gloo": set(), "nccl": set(), "pairs": set()}
        for rank in recording.ranks.values():
            for event in rank.events.values():
                way = "pairs" if _has_own_communicator(event) else event.backend
                used[way].add(recording.kind_of[event.group])
        is_bound, with_real_members = False, set(recording.kind_of.values())
        for kind, created in recording.kinds.items():
            if not created.sizes:
                continue
            name, members = names[kind], _all_members(created, recording.nranks)
            groups, splits = kind_of_members(name, members), 0
            if is_default := _is_default(kind, recording):
                is_bound = "nccl" in kind.backend and created.init != "first_use"
            elif is_bound and created.is_called_by_all and created.may_split:
                splits = _count_splits(kind, groups)
            how: Connecting = "none"
            if "nccl" in kind.backend and groups.size > 1:
                if created.init != "first_use" or kind in used["nccl"]:
                    how = "split" if splits else "nccl"
                    if is_default:
                        how = "default"
                elif kind in used["pairs"]:
                    how, groups = "nccl", kind_of_members(name, _pairs(members))
            is_used = kind in used["nccl"] or kind in used["pairs"]
            yield Connection(kind=name, groups=groups, how=how, splits=splits, is_used=is_used)
            if "gloo" in kind.backend and groups.size > 1:
                groups = kind_of_members(name, members)
                is_used = kind in used["gloo"] or kind not in with_real_members
                yield Connection(kind=name, groups=groups, how="gloo", is_used=is_used)


def _is_called_from(stack: Stack, function: str) -> bool:
    return any(
        frame.function == function and frame.file.endswith("distributed_c10d.py") for frame in stack
    )


def _is_default(kind: KindKey, recording: Recording) -> bool:
    """A script may destroy the default group, and create another one."""
    return kind.description == "default_pg" or kind == next(iter(recording.kinds))


def _has_own_communicator(event: Event) -> bool:
    """Outside a batch, PyTorch connects just the two ranks if their group is not connected yet."""
    is_message = event.backend == "nccl" and event.op in _BETWEEN_TWO
    return is_message and not _is_called_from(event.stack, "batch_isend_irecv")


def _count_splits(kind: KindKey, groups: Mesh | Listed) -> int:
    """Return the splits in which a rank takes part, if the default group is bound to a device.
    A rank that is no member of a new group then calls `ncclCommSplit` whatever the backend is.
    """
    if not _is_called_from(kind.stack, "_new_group_with_tag"):  # so it was `split_group`
        return int("nccl" in kind.backend)
    return groups.count if "nccl" in kind.backend else groups.count - 1


def _all_members(created: CreatedGroups, nranks: int) -> list[Integers]:
    """Return the ranks of each group. If a rank sees only its own group, all other ranks are taken
    to be in groups of the same form, as far as these fit.
    """
    ranks = np.array(created.members, np.int64)
    if len(set(created.sizes)) > 1:
        return np.split(ranks, np.cumsum(created.sizes)[:-1])
    seen = ranks.reshape(len(created.sizes), -1)
    if created.is_called_by_all or (axes := axes_of(seen[0] - seen[0, 0])) is None:
        return list(seen)
    firsts = np.arange(nranks - (seen[0, -1] - seen[0, 0]))
    for size, stride in axes:
        firsts = firsts[firsts // stride % size == 0]
    tiled = firsts[:, None] + (seen[0] - seen[0, 0])
    return list(tiled if len(np.unique(tiled)) == tiled.size else seen)


def _pairs(members: list[Integers]) -> list[Integers]:
    """Each rank is taken to have one neighbour in its group."""
    return [ranks[first : first + 2] for ranks in members for first in range(0, len(ranks) - 1, 2)]
