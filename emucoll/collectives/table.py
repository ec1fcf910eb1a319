"""Records, the blocks that ranks contribute, and the table against which every received byte is
verified.

A record is derived from (seed, call, rank), so that any process can compute any rank's. One table
per process has the expected record of every rank, or only the records that can arrive in the rounds
that are run. All ranks of the process compare what they receive with this table, so that memory
grows with n, not with n squared. This module is pure: it uses no clock and no socket.

The table is sorted by descending rank. That is the order in which a ring delivers blocks, so that
consecutive blocks are one slice. Blocks that travel backward have the same order in the table's
mirror image.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
import numpy.typing as npt

from emucoll.block_mismatch import BlockMismatch
from emucoll.wire.address import Buffer

_CHUNK_BYTES = 64 * 1024
"""The number of bytes of records that are computed at once, so that the table itself is the only
large buffer.
"""
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
"""SplitMix64's increment: 2^64 divided by the golden ratio."""


def derived_records(
    ranks: npt.NDArray[np.int64], seed: int, call: int, record_bytes: int
) -> npt.NDArray[np.uint8]:
    """Return the records of `ranks` as rows of `record_bytes` bytes. Each 8-byte word is
    SplitMix64's hash of (seed, call, rank, index of the word).
    """
    words = -(-record_bytes // 8)
    key = _mix(np.uint64((seed + int(_GOLDEN) * (call + 1)) % 2**64))
    stream = _mix(ranks.astype(np.uint64) + key)[:, None]
    counter = np.arange(1, words + 1, dtype=np.uint64) * _GOLDEN
    return _mix(stream + counter).view(np.uint8).reshape(len(ranks), -1)[:, :record_bytes]


def _mix(x: npt.NDArray[np.uint64] | np.uint64) -> npt.NDArray[np.uint64]:
    """Return SplitMix64's hash of each number."""
    with np.errstate(over="ignore"):
        z = np.asarray(x, dtype=np.uint64)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        result: npt.NDArray[np.uint64] = z ^ (z >> np.uint64(31))
        return result


@dataclass(slots=True)
class WrongBlocks:
    """The blocks that the ranks of a process received with wrong content: their count, and the
    details of the first few.
    """

    count: int = 0
    named: list[BlockMismatch] = field(default_factory=list)
    """The details of the first NAMED wrong blocks."""

    NAMED = 16

    def add(self, wrong: BlockMismatch) -> None:
        """Count a wrong block, and keep its details if there is room."""
        self.count += 1
        if len(self.named) < self.NAMED:
            self.named.append(wrong)


class Rows(Protocol):
    """The memory of a table: a bytearray, or another buffer with the same `startswith`."""

    def __buffer__(self, flags: int, /) -> memoryview: ...

    def startswith(self, prefix: Buffer, start: int, /) -> bool:
        """See bytearray.startswith."""


class RecordTable:
    """The expected record of every rank, by descending rank."""

    def __init__(
        self,
        n: int,
        record_bytes: int,
        rows: Rows,
        first: int | None = None,
        allocate: Callable[[int], Rows] = bytearray,
    ) -> None:
        """`rows` has the records of the ranks `first`, `first` - 1, ... (mod n), one after another;
        `first` is n - 1 unless given. `allocate` returns the memory for the mirror image.
        """
        self.n = n
        self.record_bytes = record_bytes
        self.first = n - 1 if first is None else first
        self.memory = rows
        self._rows = memoryview(rows)
        self.rows = self._rows.toreadonly()
        """The records. This view keeps them at their address."""
        self.unknown: set[int] = set()
        """Ranks whose record is not known in advance: the first content that is received counts as
        right.
        """
        self.learned: dict[int, bytes] = {}
        """Records of initially unknown content, by rank, as they were first received."""
        self._allocate = allocate
        self._mirror: RecordTable | None = None

    @classmethod
    def derived(
        cls,
        n: int,
        record_bytes: int,
        seed: int,
        call: int,
        ranks: range,
        reach: tuple[int, int],
        allocate: Callable[[int], Rows] = bytearray,
    ) -> RecordTable:
        """Return a table of all records that `ranks` can receive in a schedule with this `reach`
        (see `Schedule.reach`). `allocate` returns its memory, given the number of bytes.
        """
        below, above = reach
        count = min(n, len(ranks) + below + above)
        first = (ranks.stop - 1 + above) % n if count < n else n - 1
        step = max(1, _CHUNK_BYTES // max(1, record_bytes))
        rows = allocate(count * record_bytes)
        table = np.frombuffer(memoryview(rows), dtype=np.uint8).reshape(count, record_bytes)
        for start in range(0, count, step):
            stop = min(count, start + step)
            ranks_here = (first - np.arange(start, stop, dtype=np.int64)) % n
            table[start:stop] = derived_records(ranks_here, seed, call, record_bytes)
        return cls(n, record_bytes, rows, first, allocate)

    def mirrored(self) -> RecordTable:
        """Return the table of the ring's mirror image, in which rank r has the number n - 1 - r.
        What travels backward in the ring travels forward there.

        It is copied at the first call, and follows `put` and `learn` from then on.
        """
        if self._mirror is None:
            count = len(self._rows) // max(1, self.record_bytes)
            shape, rows = (count, self.record_bytes), self._allocate(len(self._rows))
            records = np.frombuffer(self._rows, np.uint8).reshape(shape)
            np.frombuffer(memoryview(rows), np.uint8).reshape(shape)[:] = records[::-1]
            last = (self.first - count + 1) % self.n
            self._mirror = RecordTable(self.n, self.record_bytes, rows, self.n - 1 - last)
        return self._mirror

    def lay_over(self, columns: npt.NDArray[np.uint8], at: int, first_rank: int = 0) -> None:
        """Overwrite bytes of every record, from byte `at` on. The rows of `columns` are those of
        `first_rank`, `first_rank` + 1, ... (mod n), at least of all ranks that are in the table.
        """
        table = np.frombuffer(self._rows, dtype=np.uint8).reshape(-1, self.record_bytes)
        rows = (self.first - first_rank - np.arange(len(table), dtype=np.int64)) % self.n
        table[:, at : at + columns.shape[1]] = columns[rows]

    def put(self, rank: int, at: int, data: bytes) -> None:
        """Overwrite some bytes of one rank's record, from its byte `at` on."""
        start = ((self.first - rank) % self.n) * self.record_bytes + at
        self._rows[start : start + len(data)] = data
        if self._mirror is not None:
            self._mirror.put(self.n - 1 - rank, at, data)

    def record(self, block: int) -> bytes:
        """Return the record of rank `block`."""
        start = ((self.first - block) % self.n) * self.record_bytes
        return bytes(self.rows[start : start + self.record_bytes])

    def holds(self, block: int, data: Buffer) -> bool:
        """Return whether `data` is the record of rank `block`."""
        start = ((self.first - block) % self.n) * self.record_bytes
        # `startswith` compares in place, whereas a slice of the table would be a copy.
        return len(data) == self.record_bytes and self.memory.startswith(data, start)

    def learn(self, block: int, data: Buffer) -> bool:
        """Store `data` as the record of rank `block` if that is still unknown. Returns whether it
        was.
        """
        if block not in self.unknown or len(data) != self.record_bytes:
            return False
        self.unknown.remove(block)
        self.learned[block] = bytes(data)
        self.put(block, 0, self.learned[block])
        return True

    def stream(self, block: int) -> int:
        """Return the position in the table at which the blocks `block`, `block` - 1, ... (mod n)
        begin, for `matches`, `piece` and `differences`.
        """
        return ((self.first - block) % self.n) * self.record_bytes

    def piece(self, at: int, limit: int) -> bytes:
        """Return 1 to `limit` bytes of the table from position `at` on; fewer than `limit` at its
        end.
        """
        at %= len(self._rows)
        return bytes(self.rows[at : at + limit])

    def matches(self, at: int, data: Buffer) -> bool:
        """Return whether `data` equals the table's content from position `at` on, which continues
        at the table's beginning.
        """
        size = len(self._rows)
        if at >= size:
            at %= size
        end = at + len(data)
        if end <= size:
            return self.memory.startswith(data, at)
        view = memoryview(data)
        while at + len(view) > size:
            if not self.memory.startswith(view[: size - at], at):
                return False
            view = view[size - at :]
            at = 0
        return self.memory.startswith(view, at)

    def differences(self, at: int, data: Buffer) -> Iterator[int]:
        """Yield the blocks, in the table's order, in which `data` differs from the table's content
        at position `at`.
        """
        start, size = 0, self.record_bytes
        while start < len(data):
            take = min(size - (at + start) % size, len(data) - start)
            if not self.matches(at + start, memoryview(data)[start : start + take]):
                yield (self.first - (at + start) // size) % self.n
            start += take
