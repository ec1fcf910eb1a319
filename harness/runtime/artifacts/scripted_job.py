"""Plays a training job as a script of initializations and collectives, with one fault in it.

A step ends in a group when all members have come to it alike; else those who came stay in it, and
are missed in their next groups. So a hang spreads as in a real job. No byte moves, and durations
are made up.
"""

import random
from collections import Counter
from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.runtime.artifacts.snapshot import Call, Group, Init, Reach, Scene

INIT, STORE_BARRIER = "init", "store-barrier"
_COMPUTE_S, _JITTER_S, _RING_S, _CONNECT_S, _COLLECTIVE_S = 0.05, 0.01, 0.02, 1.5, 0.01
FaultKind: TypeAlias = Literal[
    "never-started", "never-came", "died", "late", "rank-twice", "stuck-connecting",
    "other-collective", "other-size", "other-dtype", "never-returned",
]  # fmt: skip


class Step(NamedTuple):
    """What all groups of one kind do next."""

    groups: Sequence[Group]
    operation: str
    """INIT, STORE_BARRIER, or a collective by its name in a dump."""
    elements: int = 0


class Fault(NamedTuple):
    """What some ranks do at one step. With `rank-twice` each claims the rank before its own."""

    kind: FaultKind
    step: int
    ranks: frozenset[int]
    late_s: float = 0.0


class Player:
    """Fills a scene's processes with what they do."""

    def __init__(
        self, scene: Scene, draws: random.Random, ahead: int = 0, first_number: int = 1
    ) -> None:
        """A rank enqueues `ahead` more collectives behind one that is stuck."""
        self._processes, self._draws, self._ahead = scene.processes, draws, ahead
        self._now_s = [0.0] * len(scene.processes)
        self._stuck: dict[int, int] = {}
        """How many more collectives each stuck rank enqueues."""
        self._numbers = Counter(dict.fromkeys(scene.groups, first_number))

    def play(self, steps: Sequence[Step], fault: Fault | None) -> None:
        """Play all steps."""
        for index, step in enumerate(steps):
            faults: dict[int, FaultKind] = {}
            if fault is not None and fault.step == index:
                faults = self._strike(fault)
            for group in step.groups:
                for rank in group.members:
                    self._now_s[rank] += _COMPUTE_S + _JITTER_S * self._draws.random()
                if step.operation == INIT:
                    self._initialize(group, faults)
                elif step.operation == STORE_BARRIER:
                    self._meet_at_store(group)
                else:
                    self._call(group, step, faults)

    def _strike(self, fault: Fault) -> dict[int, FaultKind]:
        """Delay or stop the fault's ranks. Return the kind by rank."""
        for rank in fault.ranks:
            self._now_s[rank] += fault.late_s
            if fault.kind in ("never-started", "died"):
                self._processes[rank].state = "dead" if fault.kind == "died" else "never-started"
            if fault.kind in ("never-started", "died", "never-came"):
                self._stuck[rank] = 0
        return dict.fromkeys(fault.ranks, fault.kind)

    def _meet_at_store(self, group: Group) -> None:
        came = [rank for rank in group.members if rank not in self._stuck]
        for rank in came if len(came) < len(group.members) else ():
            self._stuck[rank] = 0
            self._processes[rank].error = (
                "torch.distributed.DistStoreError: Timed out initializing process group in store "
                f"based barrier on rank {rank}, for key: store_based_barrier_key:{group.name} "
                f"(world_size={len(group.members)}, num_workers_joined={len(came)}, "
                "timeout=0:10:00)"
            )

    def _initialize(self, group: Group, faults: dict[int, FaultKind]) -> None:
        members, kinds = group.members, set(map(faults.get, group.members))
        began_s = [self._now_s[rank] for rank in members]
        met_s = max(began_s) + _RING_S
        reach = Reach.CONNECTED if "stuck-connecting" in kinds else Reach.DONE
        if "rank-twice" in kinds or any(rank in self._stuck for rank in members):
            reach = Reach.BEGUN
        for position, rank in enumerate(members):
            if rank in self._stuck:
                continue
            bootstrap_s = met_s - began_s[position]
            recv_s = max(0.0, began_s[(position + 1) % len(members)] - began_s[position])
            seconds = {
                "total": bootstrap_s + _CONNECT_S,
                "bootstrap": bootstrap_s,
                "recv": recv_s,
                "ring": bootstrap_s - recv_s,
                "connections": _CONNECT_S,
            }
            claimed = position - (faults.get(rank) == "rank-twice")
            own = Reach.CONNECTING if faults.get(rank) == "stuck-connecting" else reach
            self._processes[rank].inits.append(
                Init(group, claimed, began_s[position], own, seconds)
            )
            self._now_s[rank] = met_s + _CONNECT_S
            if reach is not Reach.DONE:
                self._stuck[rank] = 0

    def _call(self, group: Group, step: Step, faults: dict[int, FaultKind]) -> None:
        ends_s = max(self._now_s[rank] for rank in group.members) + _COLLECTIVE_S
        is_blocked = any(
            rank in self._stuck or faults.get(rank, "").startswith("other")
            for rank in group.members
        )
        for rank in group.members:
            if self._stuck.get(rank) == 0:
                continue
            kind, process = faults.get(rank), self._processes[rank]
            returns = not is_blocked and kind != "never-returned"
            call = Call(
                group,
                self._numbers[group],
                "broadcast" if kind == "other-collective" else step.operation,
                step.elements * (2 if kind == "other-size" else 1),
                "Float" if kind == "other-dtype" else "BFloat16",
                self._now_s[rank],
                ends_s if returns else None,
            )
            process.calls.append(call)
            if returns:
                self._now_s[rank] = ends_s
            else:
                self._stuck[rank] = self._stuck.get(rank, self._ahead + 1) - 1
                process.error = process.error or _watchdog_message(call)
        self._numbers[group] += 1


def _watchdog_message(call: Call) -> str:
    return (
        f"Watchdog caught collective operation timeout: WorkNCCL(SeqNum={call.number}, OpType="
        f"{call.operation.upper().replace('ALL_', 'ALL')}, NumelIn={call.elements}, "
        "Timeout(ms)=600000) ran for 600000 milliseconds before timing out."
    )
