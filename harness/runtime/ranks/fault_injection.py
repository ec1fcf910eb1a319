"""Inject faults on the ranks' side: a rank never starts, raises, is slow, or sends a flipped byte.

A byte is flipped in the channel on its way out, at a position that follows from the schedule.
Neither the ranks nor the collectives' driver know of it.
"""

import os
import signal
from collections.abc import Awaitable, Callable, Iterator

from emucoll.collectives.rings import HEADER_BYTES
from emucoll.collectives.schedule import NEXT, Part, Schedule
from emucoll.errors import UsageError
from emucoll.harness.spec.run import RankFault, Spec, WorkerKill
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
        self._faults = [fault for fault in spec.inject if isinstance(fault, RankFault)]
        self._kinds = {(fault.rank, fault.what) for fault in self._faults}
        self._flips: dict[int, set[int]] = {}
        for fault in self._faults:
            if fault.what == "corrupt" and fault.where is not None:
                if not plan.gathers:
                    raise UsageError(f"--inject corrupt={fault.where}: the run has no AllGather")
                position = flip_position(spec, plan.gathers[-1], fault.where)
                self._flips.setdefault(fault.rank, set()).add(position)
        for kill in spec.inject:
            if isinstance(kill, WorkerKill):
                _check_kill(kill, spec, plan)

    def never_starts(self, rank: int) -> bool:
        """Return whether this rank never starts."""
        return (rank, "never-start") in self._kinds

    def raises(self, rank: int) -> bool:
        """Return whether this rank raises when it starts."""
        return (rank, "raise") in self._kinds

    def slowdown_factor(self, rank: int) -> float:
        """Return the factor by which this rank's own work takes longer than usual; 1.0 for most
        ranks.
        """
        return next(
            (
                fault.factor or 1.0
                for fault in self._faults
                if fault.rank == rank and fault.what == "slow"
            ),
            1.0,
        )

    def corrupting_wrapper(self, rank: int) -> Callable[[Channel], Channel] | None:
        """Return a function that wraps a channel so that the rank's bytes are flipped on it; None
        if the rank has none to flip.

        It is applied to all channels on which the rank sends its blocks, one after the other.
        """
        positions = self._flips.get(rank)
        if not positions:
            return None
        sent = _SentCount()

        def around(channel: Channel) -> Channel:
            return _CorruptingChannel(channel, positions, sent)

        return around

    def kill_on_receive(self, channel: Channel) -> Channel:
        """Return a channel that ends this process with SIGKILL when the first bytes arrive."""
        return _KillingChannel(channel)


def flip_position(spec: Spec, gather: Gather, where: str) -> int:
    """Return the position of the byte to flip among those that a rank sends in the AllGather.

    Raises UsageError if there is no such byte.
    """
    schedule = gather.schedule
    sized = schedule.frames == "sized"
    rounds = gather.rounds(spec.nranks, spec.steps)
    if rounds == 0:
        raise UsageError(f"--inject corrupt={where}: {spec.nranks} rank sends no block")
    if where == "header":
        if not sized:
            raise UsageError(
                f"--inject corrupt=header: {schedule.name} sends its blocks bare, without a header"
            )
        return 0
    if gather.record_bytes == 0:
        raise UsageError(f"--inject corrupt={where}: records of 0 bytes have no byte to flip")
    ends = list(_ends_of_blocks(schedule, spec.nranks, rounds, gather.record_bytes))
    if where == "forwarded":
        ends = [(block, end) for block, end in ends if block]
        if not ends:
            raise UsageError(
                f"--inject corrupt=forwarded: no block is forwarded in {rounds} step(s)"
            )
    return ends[-1 if where == "last" else 0][1] - 1


def _ends_of_blocks(
    schedule: Schedule, n: int, rounds: int, record_bytes: int
) -> Iterator[tuple[int, int]]:
    """Yield every block that a rank sends: the owner of the block, as an offset from the sender (0:
    its own), and the position of the block's end among the bytes sent.

    Only what goes to rank + 1 counts, or what goes to the schedule's peers if it has any.
    """
    at = 0
    peers = schedule.peers(n)
    for step in range(rounds):
        for exchange in schedule.exchanges(n, step):
            for transfer in exchange:
                if transfer.to != NEXT and not peers:
                    continue
                if transfer.part is Part.HEADER:
                    at += HEADER_BYTES
                    continue
                for block in reversed(range(transfer.blocks)):  # the highest goes first
                    at += record_bytes
                    yield (transfer.sends + block) % n, at


def _check_kill(kill: WorkerKill, spec: Spec, plan: Plan) -> None:
    """Raise UsageError if no block arrives in the plan, so that the worker would never be killed.
    Otherwise a successful run would seem to have survived its fault.
    """
    if any(
        gather.schedule.rounds(spec.nranks)
        and (gather.schedule.frames == "sized" or gather.record_bytes)
        for gather in plan.gathers
    ):
        return
    what = plan.name or f"{spec.allgather} with records of {spec.record_bytes} bytes"
    raise UsageError(
        f"--inject worker={kill.worker}:kill: no block arrives in {what} of {spec.nranks} ranks"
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
        start = self._sent.bytes
        self._sent.bytes += len(data)
        here = [each - start for each in self._positions if start <= each < self._sent.bytes]
        if here:
            flipped = bytearray(data)
            for at in here:
                flipped[at] ^= 0xFF
            data = flipped
        return self._channel.send(data, messages)


class _KillingChannel(_ForwardingChannel):
    """A channel that ends the process when something has arrived."""

    async def recv(self, n: int) -> bytes:
        await self._channel.recv(n)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")

    async def recv_some(self, limit: int) -> Buffer:
        await self._channel.recv_some(limit)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("unreachable")
