"""Simulates a training job as a script of initializations and collectives, with one fault in it.

A step ends in a group when all members have entered it with the same arguments. Otherwise those
that entered stay in it, and are missing in their next groups, so a hang spreads as in a real job.
No data moves, and durations are made up.
"""

import random
from collections import Counter
from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.runtime.artifacts.snapshot import (
    Group,
    Init,
    InitStage,
    JobSnapshot,
    SnapshotCall,
)

INIT, STORE_BARRIER = "init", "store-barrier"
_COMPUTE_S, _JITTER_S, _RING_S, _CONNECT_S, _COLLECTIVE_S = 0.05, 0.01, 0.02, 1.5, 0.01
FaultKind: TypeAlias = Literal[
    "never-started", "never-came", "died", "late", "rank-twice", "stuck-connecting",
    "other-collective", "other-size", "other-dtype", "never-returned",
]  # fmt: skip
_MISMATCH_FAULTS = ("other-collective", "other-size", "other-dtype")
"""The faults with which a rank calls a collective differently from the rest of its group."""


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


class ScriptedJob:
    """Runs a script, and records in a snapshot what each process has done."""

    def __init__(
        self, snapshot: JobSnapshot, rng: random.Random, ahead: int = 0, first_number: int = 1
    ) -> None:
        """Prepare to record a made-up job in `snapshot`, with a clock for each rank.

        A rank enqueues `ahead` more collectives behind one that is stuck, as its CPU runs ahead of
        the GPU. `first_number` is the sequence number of each group's first collective.
        """
        self._processes, self._rng, self._run_ahead_calls = snapshot.processes, rng, ahead
        self._now_s = [0.0] * len(snapshot.processes)
        self._stuck_calls_left: dict[int, int] = {}
        """The stuck ranks, and how many more collectives each of them will enqueue."""
        self._next_sequence_number = Counter(dict.fromkeys(snapshot.groups, first_number))

    def run(self, steps: Sequence[Step], fault: Fault | None) -> None:
        """Run each step of the script in all its process groups, and inject `fault` at its step.
        Before a step, each rank computes for a slightly random time.
        """
        for index, step in enumerate(steps):
            faults: dict[int, FaultKind] = {}
            if fault is not None and fault.step == index:
                faults = self._inject(fault)
            for group in step.groups:
                for rank in group.members:
                    self._now_s[rank] += _COMPUTE_S + _JITTER_S * self._rng.random()
                if step.operation == INIT:
                    self._initialize(group, faults)
                elif step.operation == STORE_BARRIER:
                    self._store_barrier(group)
                else:
                    self._run_collective(group, step, faults)

    def _inject(self, fault: Fault) -> dict[int, FaultKind]:
        """Delay or stop the fault's ranks, and return the kind of fault by rank."""
        for rank in fault.ranks:
            self._now_s[rank] += fault.late_s  # 0 unless the fault is a delay
            if fault.kind in ("never-started", "died"):
                self._processes[rank].state = "dead" if fault.kind == "died" else "never-started"
            if fault.kind in ("never-started", "died", "never-came"):
                self._stuck_calls_left[rank] = 0  # it takes part in nothing from now on
        return dict.fromkeys(fault.ranks, fault.kind)

    def _store_barrier(self, group: Group) -> None:
        """Run PyTorch's store barrier: if a rank is missing, all others time out."""
        # `_stuck_calls_left` has the ranks that hang, and how many calls each will still enqueue.
        arrived = [rank for rank in group.members if rank not in self._stuck_calls_left]
        if len(arrived) == len(group.members):
            return
        for rank in arrived:
            self._stuck_calls_left[rank] = 0
            self._processes[rank].error = (
                "torch.distributed.DistStoreError: Timed out initializing process group in store "
                f"based barrier on rank {rank}, for key: store_based_barrier_key:{group.name} "
                f"(world_size={len(group.members)}, num_workers_joined={len(arrived)}, "
                "timeout=0:10:00)"
            )

    def _initialize(self, group: Group, faults: dict[int, FaultKind]) -> None:
        """Initialize the group's communicator, and record how far each rank gets. `faults` has the
        faults of this step by rank.
        """
        members, fault_kinds = group.members, set(map(faults.get, group.members))
        began_s = [self._now_s[rank] for rank in members]
        bootstrap_end_s = max(began_s) + _RING_S
        # If one rank hangs while it connects, the others connect but never finish. If a rank is
        # missing, or two claim the same number, nobody gets through the bootstrap.
        progress = InitStage.CONNECTED if "stuck-connecting" in fault_kinds else InitStage.DONE
        if "rank-twice" in fault_kinds or any(rank in self._stuck_calls_left for rank in members):
            progress = InitStage.BEGUN
        for position, rank in enumerate(members):
            if rank in self._stuck_calls_left:  # it hangs in an earlier step, and never gets here
                continue
            bootstrap_s = bootstrap_end_s - began_s[position]
            # In `recv` a rank waits until the next one in the ring has checked in.
            recv_s = max(0.0, began_s[(position + 1) % len(members)] - began_s[position])
            seconds = {  # by the names of the timers in NCCL's log
                "total": bootstrap_s + _CONNECT_S,
                "bootstrap": bootstrap_s,
                "recv": recv_s,
                "ring": bootstrap_s - recv_s,
                "connections": _CONNECT_S,
            }
            claimed_rank = position - 1 if faults.get(rank) == "rank-twice" else position
            own_progress = (
                InitStage.CONNECTING if faults.get(rank) == "stuck-connecting" else progress
            )
            init = Init(group, claimed_rank, began_s[position], own_progress, seconds)
            self._processes[rank].inits.append(init)
            self._now_s[rank] = bootstrap_end_s + _CONNECT_S
            if progress is not InitStage.DONE:
                self._stuck_calls_left[rank] = 0

    def _run_collective(self, group: Group, step: Step, faults: dict[int, FaultKind]) -> None:
        """Record one collective on each rank that still enqueues calls. It completes nowhere if a
        member is stuck or calls it with other arguments. `faults` has the faults of this step by
        rank.
        """
        # `_stuck_calls_left` has the ranks that hang, and how many calls each will still enqueue.
        ends_s = max(self._now_s[rank] for rank in group.members) + _COLLECTIVE_S
        is_blocked = any(
            rank in self._stuck_calls_left or faults.get(rank) in _MISMATCH_FAULTS
            for rank in group.members
        )
        for rank in group.members:
            if self._stuck_calls_left.get(rank) == 0:
                continue
            fault, process = faults.get(rank), self._processes[rank]
            completes = not is_blocked and fault != "never-returned"
            call = SnapshotCall(
                group=group,
                number=self._next_sequence_number[group],
                operation="broadcast" if fault == "other-collective" else step.operation,
                elements=step.elements * (2 if fault == "other-size" else 1),
                dtype="Float" if fault == "other-dtype" else "BFloat16",
                created_s=self._now_s[rank],
                completed_s=ends_s if completes else None,
            )
            process.calls.append(call)
            if completes:
                self._now_s[rank] = ends_s
            else:
                # The CPU runs ahead of the GPU, so a rank enqueues a few more calls behind the
                # first that hangs. `calls_left` includes the call that was just recorded.
                calls_left = self._stuck_calls_left.get(rank, self._run_ahead_calls + 1)
                self._stuck_calls_left[rank] = calls_left - 1
                process.error = process.error or _watchdog_message(call)
        self._next_sequence_number[group] += 1


def _watchdog_message(call: SnapshotCall) -> str:
    """Return the error that PyTorch's NCCL watchdog prints when `call` times out. It spells
    `all_reduce` as `ALLREDUCE`.
    """
    return (
        f"Watchdog caught collective operation timeout: WorkNCCL(SeqNum={call.number}, OpType="
        f"{call.operation.upper().replace('ALL_', 'ALL')}, NumelIn={call.elements}, "
        "Timeout(ms)=600000) ran for 600000 milliseconds before timing out."
    )
