"""Inject faults on the ranks' side: a rank never starts, raises, is slow, or sends a flipped byte.

A byte is flipped in the channel on its way out, at a position that follows from the schedule.
Neither the ranks nor the collectives' driver know of it.
"""

import os
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.rings import HEADER_BYTES
from emucoll.collectives.schedule import NEXT, Part, Schedule
from emucoll.collectives.script import unpack_operations
from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.spec.faults import RankCorrupt, RankNeverStart, RankRaise, RankSlow, WorkerKill
from emucoll.harness.spec.run import Spec
from emucoll.net.base import Buffer, Channel
from emucoll.plans.steps import Gather, Plan


class InjectedFault(Exception):
    """The exception that an injected fault raises. Like a bug in a user's algorithm, it is no
    EmucollError.
    """


class RankFaults:
    """The ranks' faults of one spec."""

    def __init__(self, spec: Spec, plan: Plan) -> None:
        """Read the faults of the spec. Bytes are flipped in the plan's last AllGather.

        Raises UsageError for a fault that could never happen.
        """
        self._never_starting = {fault.rank for fault in spec.faults(RankNeverStart)}
        self._raising = {fault.rank for fault in spec.faults(RankRaise)}
        self._slowdown_factors = {fault.rank: fault.factor for fault in spec.faults(RankSlow)}
        self._flip_positions: dict[tuple[int, int | None], set[int]] = {}
        """By rank, and for a coroutine also by the peer among whose bytes they are counted."""
        for fault in spec.faults(RankCorrupt):
            if not plan.gathers:
                raise UsageError(f"--inject corrupt={fault.where}: the run has no AllGather")
            gather, peer = plan.gathers[-1], None
            if isinstance(gather.schedule, CoroutineAllGather):
                peer, position = _flip_in_script(spec, gather.schedule, gather.record_bytes, fault)
            else:
                position = flip_position(spec, gather, fault.where)
            self._flip_positions.setdefault((fault.rank, peer), set()).add(position)
        for kill in spec.faults(WorkerKill):
            _check_kill_can_happen(kill, spec, plan)

    def never_starts(self, rank: int) -> bool:
        """Return whether this rank never starts."""
        return rank in self._never_starting

    def raises(self, rank: int) -> bool:
        """Return whether this rank raises when it starts."""
        return rank in self._raising

    def slowdown_factor(self, rank: int) -> float:
        """Return the factor by which this rank's own work takes longer than usual."""
        return self._slowdown_factors.get(rank, 1.0)

    def corrupting_wrapper(
        self, rank: int, peer: int | None = None
    ) -> Callable[[Channel], Channel] | None:
        """Return a function that wraps a channel so that the rank's bytes are flipped on it; None
        if the rank has none to flip.

        It is applied to all channels on which the rank sends its blocks, one after the other. In an
        AllGather that is written as a coroutine, each `peer` has a function of its own.
        """
        positions = self._flip_positions.get((rank, peer))
        if not positions:
            return None
        return partial(_CorruptingChannel, positions=positions, sent=_SentCount())


def flip_position(spec: Spec, gather: Gather, where: str) -> int:
    """Return the position of the byte to flip among those that a rank sends in the AllGather.

    `where` is the value of `--inject corrupt=`. With "header" it is the first byte of the first
    header. Otherwise it is the last byte of a block: of the "last" one, of the first "forwarded"
    one, or else of the very first.

    Raises UsageError if there is no such byte.
    """
    schedule = gather.formulas
    rounds = gather.rounds(spec.nranks, spec.steps)
    if rounds == 0:
        raise UsageError(f"--inject corrupt={where}: a single rank sends no block")
    if where == "header":
        if schedule.frames != "sized":
            raise UsageError(
                f"--inject corrupt=header: {schedule.name} sends its blocks without a header"
            )
        return 0
    if gather.record_bytes == 0:
        raise UsageError(f"--inject corrupt={where}: records of 0 bytes have no byte to flip")
    blocks = _block_ends(schedule, spec.nranks, rounds, gather.record_bytes)
    if where == "forwarded":  # leave out the sender's own block
        ends = [end for owner_offset, end in blocks if owner_offset != 0]
    else:
        ends = [end for _, end in blocks]
    if not ends:
        steps = pluralize(rounds, "step")
        raise UsageError(f"--inject corrupt={where}: no block is forwarded in {steps}")
    block_end = ends[-1] if where == "last" else ends[0]
    return block_end - 1


def _flip_in_script(
    spec: Spec, allgather: CoroutineAllGather, record_bytes: int, fault: RankCorrupt
) -> tuple[int, int]:
    """Return the peer to which a coroutine's rank sends the byte to flip, and its position among
    the bytes for that peer. The byte is chosen as by `flip_position`.
    """
    option, rank = f"--inject corrupt={fault.where}", fault.rank
    if fault.where == "header":
        raise UsageError(f"{option}: {allgather.name} sends its blocks without a header")
    if record_bytes == 0:
        raise UsageError(f"{option}: records of 0 bytes have no byte to flip")
    [packed] = allgather.script(spec.nranks).pack(range(rank, rank + 1))
    sent_blocks: Counter[int] = Counter()
    chosen = None
    for is_send, peer, blocks, _ in unpack_operations(packed):
        for block in reversed(list(blocks)) if is_send else ():  # sent in descending order
            sent_blocks[peer] += 1
            if fault.where != "forwarded" or block != rank:
                chosen = peer, sent_blocks[peer] * record_bytes - 1
                if fault.where != "last":
                    return chosen
    if chosen is None:
        verb = "forwards" if fault.where == "forwarded" else "sends"
        raise UsageError(f"{option}: rank {rank} {verb} no block in {allgather.name}")
    return chosen


def _block_ends(
    schedule: Schedule, n: int, rounds: int, record_bytes: int
) -> Iterator[tuple[int, int]]:
    """Yield a pair for every block that a rank sends: the block's owner, as an offset from the
    sender (0: its own block), and the number of bytes sent up to the block's end.

    Only the channels on which bytes can be flipped count: the one to rank + 1, or all of them if
    the schedule has peers beyond the ring's neighbours.
    """
    sent_bytes = 0
    peers = schedule.peers(n)
    for step in range(rounds):
        for exchange in schedule.exchanges(n, step):
            for transfer in exchange:
                if transfer.to != NEXT and not peers:
                    continue
                if transfer.part is Part.HEADER:
                    sent_bytes += HEADER_BYTES
                    continue
                for block in reversed(range(transfer.blocks)):  # sent in descending order
                    sent_bytes += record_bytes
                    yield (transfer.sends + block) % n, sent_bytes


def _check_kill_can_happen(kill: WorkerKill, spec: Spec, plan: Plan) -> None:
    """Raise UsageError if no block arrives in the plan. The worker is killed when its first block
    arrives, so the run would succeed and seem to have survived its fault.
    """
    # Bytes arrive in an AllGather that has a round, and either headers or records that are not
    # empty.
    if any(
        (spec.nranks > 1 if gather.is_coroutine else gather.schedule.rounds(spec.nranks))
        and (gather.schedule.frames == "sized" or gather.record_bytes)
        for gather in plan.gathers
    ):
        return
    name = plan.name or f"{spec.allgather} with records of {spec.record_bytes} bytes"
    raise UsageError(
        f"--inject {kill} kills the worker when its first block arrives, but no block arrives in "
        f"{name} with {pluralize(spec.nranks, 'rank')}"
    )


class _ForwardingChannel:
    """A channel that passes every call on to another one."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    @property
    def bound(self) -> int:
        return self._channel.bound

    @bound.setter
    def bound(self, bound: int) -> None:
        self._channel.bound = bound

    @property
    def both_ways(self) -> bool:
        return self._channel.both_ways

    @both_ways.setter
    def both_ways(self, both_ways: bool) -> None:
        self._channel.both_ways = both_ways

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        return self._channel.send(data, messages)

    def flush(self) -> Awaitable[None]:
        return self._channel.flush()

    async def acknowledged(self) -> None:
        await self._channel.acknowledged()

    def recv(self, n: int) -> Awaitable[bytes]:
        return self._channel.recv(n)

    def recv_some(self, limit: int) -> Awaitable[Buffer]:
        return self._channel.recv_some(limit)

    def close(self) -> None:
        self._channel.close()


class _SentCount:
    """The number of bytes that a rank has sent over all its corrupted channels."""

    bytes = 0


class _CorruptingChannel(_ForwardingChannel):
    """A channel that flips all bits of some of the bytes sent."""

    def __init__(self, channel: Channel, positions: set[int], sent: _SentCount) -> None:
        super().__init__(channel)
        self._positions = positions
        self._sent = sent

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        """Send `data`, with the bytes inverted whose positions in the rank's output are chosen."""
        start = self._sent.bytes
        self._sent.bytes += len(data)
        for position in self._positions:
            if start <= position < self._sent.bytes:
                data = bytearray(data)
                data[position - start] ^= 0xFF
        return self._channel.send(data, messages)


class KillingChannel(_ForwardingChannel):
    """A channel that ends this process with SIGKILL when the first bytes arrive."""

    async def recv(self, n: int) -> bytes:
        """Wait for `n` bytes, then die."""
        await self._channel.recv(n)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")

    async def recv_some(self, limit: int) -> Buffer:
        """Wait for any bytes, then die."""
        await self._channel.recv_some(limit)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")
