"""The message list of an AllGather that is written as a coroutine: every message that its ranks
sent in the dry run.

A receive names its sender, and messages between two ranks keep their order, so the message list is
the same however fast ranks and network are. The harness uses it to find each rank's peers. A
receiver uses it to know which blocks arrive next, so messages need no header. This module is pure.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.collectives.blocks import Blocks
from emucoll.collectives.comm import CallSite, SourceLine


class Operation(NamedTuple):
    """One send or one receive of a rank."""

    is_send: bool
    peer: int
    blocks: Blocks
    step: int = 0
    """For a receive, the number of messages in the longest chain that leads to this one."""

    def __str__(self) -> str:
        """Return a description that is written to follow "the rank"."""
        if self.is_send:
            return f"sends {self.blocks} to rank {self.peer}"
        return f"receives from rank {self.peer}"


class LongList(NamedTuple):
    """A send whose blocks were listed one by one."""

    line: SourceLine
    rank: int
    length: int
    as_ranges: str | None
    """An expression for the same blocks, if a few ranges make them up."""


class Script:
    """The messages of all ranks. They are numbered in the order in which they were sent. The
    properties may be read only when all are recorded.
    """

    def __init__(self, nranks: int) -> None:
        """Begin without a message."""
        self.nranks = nranks
        self.senders, self.receivers = array("i"), array("i")
        self.steps = array("i")
        """The `Operation.step` of each message."""
        self.order = array("i")
        """All operations, each after all that it waits for: m sends message m, ~m receives it."""
        self.labels: list[str] = []
        """The call that has made each operation, if `DryRun.locate` has named them."""
        self.sites: dict[CallSite, int] = {}
        self.site_numbers = array("i")
        """For each message, the number that `sites` gives the call which has sent it."""
        self.long_lists: dict[SourceLine, LongList] = {}
        """The longest of each line."""
        self.rounds = 0
        """The length of the longest chain of messages in which each waits for the one before."""
        self.bounds = array("i")
        """The `Blocks.bounds` of all messages, one after another."""
        self._bounds_starts = array("i", [0])
        self._strides = array("i")
        """The `Blocks.step` of each message."""

    def extend(self, messages: list[int], bounds: list[int], order: list[int]) -> None:
        """Record further operations. `messages` has five numbers for each: its sender, its
        receiver, its step, the step of its blocks, and how many of `bounds` are its own.
        """
        senders, receivers, steps, strides, counts = _as_int32(messages).reshape(-1, 5).T
        self.senders.frombytes(senders.tobytes())
        self.receivers.frombytes(receivers.tobytes())
        self.steps.frombytes(steps.tobytes())
        self._strides.frombytes(strides.tobytes())
        self._bounds_starts.frombytes((counts.cumsum(dtype=np.int32) + len(self.bounds)).tobytes())
        self.bounds.frombytes(_as_int32(bounds).tobytes())
        self.order.frombytes(_as_int32(order).tobytes())

    @cached_property
    def sizes(self) -> npt.NDArray[np.int64]:
        """The number of blocks of each message."""
        bounds = np.asarray(self.bounds, dtype=np.int64)
        spans_before_range = np.concatenate(([0], np.cumsum(bounds[1::2] - bounds[::2])))
        first_ranges = np.asarray(self._bounds_starts) // 2
        return np.asarray(
            np.diff(spans_before_range[first_ranges]) // self._strides, dtype=np.int64
        )

    @cached_property
    def totals(self) -> tuple[int, int]:
        """The number of all messages that are not empty, and of the blocks in them."""
        return int(np.count_nonzero(self.sizes)), int(self.sizes.sum())

    @cached_property
    def pairs(self) -> npt.NDArray[np.int64]:
        """The pairs of ranks that exchange messages, as higher rank * nranks + lower rank,
        ascending. Each has one connection, which the higher rank opens.
        """
        ends = np.array([self.senders, self.receivers], dtype=np.int64)
        return _distinct(ends.max(axis=0) * self.nranks + ends.min(axis=0))

    def lower_peers(self, rank: int) -> list[int]:
        """Return the ranks to which `rank` opens a connection, ascending."""
        peers, starts = self._lower_peers
        return peers[starts[rank] : starts[rank + 1]].tolist()

    @cached_property
    def _lower_peers(self) -> tuple[array[int], list[int]]:
        """The lower peers of all ranks, one after another, and where those of each rank begin."""
        ranks, peers = np.divmod(self.pairs, self.nranks)
        return array("q", peers.tobytes()), ranks.searchsorted(np.arange(self.nranks + 1)).tolist()

    def pack(self, ranks: range) -> list[bytes]:
        """Return the operations of each of `ranks`, for `unpack_operations`."""
        order = np.asarray(self.order)
        # Exactly one of m and ~m is not negative, and that one is the message's number.
        messages = np.maximum(order, ~order)
        owners = np.where(
            order >= 0, np.asarray(self.senders)[messages], np.asarray(self.receivers)[messages]
        )
        packed = [array("i") for _ in ranks]
        for entry in order[(owners >= ranks.start) & (owners < ranks.stop)].tolist():
            message = max(entry, ~entry)
            sender, receiver = self.senders[message], self.receivers[message]
            owner, peer = (sender, receiver) if entry >= 0 else (receiver, ~sender)
            bounds = self.bounds[self._bounds_starts[message] : self._bounds_starts[message + 1]]
            step = 0 if entry >= 0 else self.steps[message]
            stride = self._strides[message]
            packed[owner - ranks.start].extend((peer, step, stride, len(bounds), *bounds))
        return [numbers.tobytes() for numbers in packed]


def _as_int32(numbers: list[int]) -> npt.NDArray[np.int32]:
    """Convert a list by `struct`, which is several times as fast as `array` or NumPy."""
    return np.frombuffer(struct.pack(f"{len(numbers)}i", *numbers), np.int32)


def all_pairs(scripts: Iterable[Script]) -> npt.NDArray[np.int64]:
    """Return the `pairs` of several AllGathers together, which share their connections."""
    none = np.zeros(0, dtype=np.int64)
    return _distinct(np.concatenate([none, *(script.pairs for script in scripts)]))


def _distinct(pairs: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return what `np.unique` does, which in recent releases takes several times as long."""
    pairs = np.sort(pairs)
    return np.extract(np.diff(pairs, prepend=-1), pairs)


def unpack_operations(packed: bytes) -> Iterator[Operation]:
    """Yield one rank's operations in their order. Each is packed as its peer (inverted for a
    receive), its step, the step of its blocks, the number of their bounds, and these bounds.
    """
    numbers, at = memoryview(packed).cast("i"), 0
    while at < len(numbers):
        peer, step, stride, start = numbers[at], numbers[at + 1], numbers[at + 2], at + 4
        at = start + numbers[at + 3]
        blocks = Blocks.from_bounds(numbers[start:at], stride)
        yield Operation(peer >= 0, max(peer, ~peer), blocks, step)


def peers_in(packed: bytes) -> list[int]:
    """Return the peers that occur in one rank's operations, ascending."""
    numbers, at, peers = memoryview(packed).cast("i"), 0, set()
    while at < len(numbers):  # `unpack_operations` would take several times as long
        peers.add(max(numbers[at], ~numbers[at]))
        at += 4 + numbers[at + 3]
    return sorted(peers)
