"""Runs one rank of a large AllGather that is written as a coroutine, so that it can be timed.

Other ranks run only as far as this one needs their messages. In a tree or in Bruck's algorithm,
that is little more than its own work. In a ring it would be half of the whole job. But there every
rank does the same as its neighbour, with all numbers shifted by one. A rank can therefore receive
its own messages, shifted, in place of its neighbour's. The same holds for a ring of hosts or of
larger groups, if all ranks of one group run. If the ranks do not behave so, they wait in vain or
lack blocks at the end, and the run starts again without that shortcut.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Coroutine, Generator
from contextlib import suppress
from types import coroutine
from typing import Any, Protocol

from emucoll.collectives.blocks import Blocks
from emucoll.collectives.comm import NO_BLOCKS, Comm
from emucoll.collectives.coroutine import CoroutineAllGather
from emucoll.errors import LocalProtocolError
from emucoll.hosts import HostMap

_RING_STEPS = 3
"""A tree has two messages from one peer at most, which are on its way up and down."""


class TurnObserver(Protocol):
    """Receives a call whenever the code of a rank starts or stops running."""

    def begin_turn(self, rank: int) -> None:
        """Note that a rank is about to run."""

    def end_turn(self) -> None:
        """Note that it has paused or returned."""

    def note_other_rank(self) -> None:
        """Note that another rank is about to run, because the observed one waits for it."""

    def forget_rank(self, rank: int) -> None:
        """Drop what the rank has done so far, because it starts again."""


def run_single_rank(
    allgather: CoroutineAllGather, rank: int, nranks: int, observer: TurnObserver
) -> None:
    """Run `rank` to its end. Raises LocalProtocolError, and whatever the AllGather raises."""
    host_size = len(HostMap(nranks, allgather.ranks_per_host).beside(rank))

    def works_with(period: int) -> bool:
        # The shortcut may feed the function blocks that it rightly does not expect.
        with suppress(Exception):
            _Run(allgather, rank, nranks, period, observer).run()
            return True
        observer.forget_rank(rank)
        return False

    if any(nranks % period == 0 and works_with(period) for period in sorted({1, host_size})):
        return
    try:
        _Run(allgather, rank, nranks, nranks, observer, ring_beyond=host_size).run()
    except _RingFound as ring:
        observer.forget_rank(rank)
        if not works_with(ring.period):
            _Run(allgather, rank, nranks, nranks, observer).run()


class _RingFound(BaseException):
    """The rank has received repeatedly from one that is `period` away."""

    def __init__(self, period: int) -> None:
        self.period = period


@coroutine
def _pause() -> Generator[None]:
    yield


class _Comm(Comm):
    def __init__(self, rank: int, run: _Run) -> None:
        super().__init__(rank, run.nranks, run.allgather.ranks_per_host)
        self._run = run
        self.inbox: dict[int, deque[Blocks]] = defaultdict(deque)
        """The messages that were not received yet, by sender."""
        self.waits_for: int | None = None
        self.steps: Coroutine[Any, Any, object] | None = None
        """The running function; None before its start and after its end."""
        self.has_returned = False

    @property
    def is_blocked(self) -> bool:
        return self.waits_for is not None and not self.inbox[self.waits_for]

    async def _exchange(self, peer: int | None, blocks: Blocks, source: int | None) -> Blocks:
        self._unawaited = None
        if peer is not None:
            self._run.deliver(self.rank, peer, blocks)
        self.waits_for = source
        if source is not None and self.rank == self._run.rank:
            self._run.note_source(source)
        # Another rank pauses after each call, since its message may be all that is needed of it.
        if self.is_blocked or self.rank != self._run.rank:
            await _pause()
        if source is None:
            return NO_BLOCKS
        self.waits_for, received = None, self.inbox[source].popleft()
        self._have |= received
        return received


class _Run:
    """One attempt, in which each rank stands for all that are a multiple of `period` away."""

    def __init__(
        self,
        allgather: CoroutineAllGather,
        rank: int,
        nranks: int,
        period: int,
        observer: TurnObserver,
        ring_beyond: float = math.inf,
    ) -> None:
        """The attempt ends at a ring of groups that are larger than `ring_beyond`."""
        self._ring_beyond, self._receives = ring_beyond, Counter[int]()
        self.allgather, self.rank, self.nranks = allgather, rank, nranks
        self._period, self._observer = period, observer
        self._comms: dict[int, _Comm] = {}

    def _standing_for(self, rank: int) -> _Comm:
        first = self.rank - self.rank % self._period
        number = first + rank % self._period
        if number not in self._comms:
            self._comms[number] = _Comm(number, self)
        return self._comms[number]

    def note_source(self, source: int) -> None:
        """Note whom the rank waits for. Raises _RingFound."""
        self._receives[source] += 1
        distance = min((source - self.rank) % self.nranks, (self.rank - source) % self.nranks)
        is_ring = self._receives[source] == _RING_STEPS and distance > self._ring_beyond
        if is_ring and self.nranks % distance == 0:
            raise _RingFound(distance)

    def deliver(self, sender: int, peer: int, blocks: Blocks) -> None:
        """Give a message to the rank that stands for `peer`, as that rank would have got it."""
        receiver = self._standing_for(peer)
        if shift := receiver.rank - peer:
            parts = blocks.stored_ranges
            shifted = (range(part.start + shift, part.stop + shift, part.step) for part in parts)
            blocks = Blocks(map(receiver.wrap, shifted))
        receiver.inbox[(sender + shift) % self.nranks].append(blocks)

    def run(self) -> None:
        """Resume the rank, or else the one that it waits for, and so on, until it has returned."""
        own = self._standing_for(self.rank)
        waiting, needed = list[_Comm](), own
        try:
            while not own.has_returned:
                if waiting and not waiting[-1].is_blocked:
                    needed = waiting.pop()
                elif needed.has_returned or len(waiting) > len(self._comms):
                    raise LocalProtocolError(f"rank {self.rank} waits in vain")
                elif needed.is_blocked:
                    assert needed.waits_for is not None
                    waiting.append(needed)
                    needed = self._standing_for(needed.waits_for)
                else:
                    self._resume(needed)
        finally:
            for comm in self._comms.values():
                if comm.steps is not None:
                    with suppress(Exception):  # the user's `finally` may await
                        comm.steps.close()
        if len(own.have) < self.nranks:
            raise LocalProtocolError(f"rank {self.rank} returns without all blocks")

    def _resume(self, comm: _Comm) -> None:
        if comm.steps is None:
            comm.steps = self.allgather.start(comm)
        # The other ranks stop half-way, so the observer does not hear of them.
        is_observed = comm.rank == self.rank
        if is_observed:
            self._observer.begin_turn(comm.rank)
        else:
            self._observer.note_other_rank()
        try:
            comm.steps.send(None)
        except StopIteration:
            comm.steps, comm.has_returned = None, True
        finally:
            if is_observed:
                self._observer.end_turn()
