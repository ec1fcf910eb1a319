"""Integer functions of a rank, and the formulas that are made of them."""

from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

Integers: TypeAlias = npt.NDArray[np.int64]


class Term(Protocol):
    """An integer function of the rank. Terms are hashable."""

    def __call__(self, ranks: Integers) -> Integers:
        """Return the value for each of these ranks."""


@dataclass(frozen=True)
class Digit:
    """A coordinate of the rank, such as its local rank, its host or its pipeline stage."""

    stride: int
    count: int
    """The number of different values."""
    shift: int = 0
    """What is added to the rank first. It is 1 for the rank's successor in a ring."""

    def __call__(self, ranks: Integers) -> Integers:
        return (ranks + self.shift) // self.stride % self.count


@dataclass(frozen=True, eq=False)
class Position:
    """The rank's number in its process group, for groups whose members have no common stride."""

    by_rank: Integers = field(repr=False)
    count: int

    def __call__(self, ranks: Integers) -> Integers:
        return self.by_rank[ranks]


Coordinate: TypeAlias = Digit | Position


@dataclass(frozen=True)
class Within:
    """1 where a coordinate is at least `low` and below `high`, and else 0."""

    coordinate: Coordinate
    low: int
    high: int

    def __call__(self, ranks: Integers) -> Integers:
        values = self.coordinate(ranks)
        return ((self.low <= values) & (values < self.high)).astype(np.int64)


@dataclass(frozen=True)
class Triangle:
    """The sum of all numbers below a coordinate. With the coordinate, it spans all quadratics."""

    coordinate: Coordinate

    def __call__(self, ranks: Integers) -> Integers:
        values = self.coordinate(ranks)
        return values * (values - 1) // 2


ShardPart: TypeAlias = Literal["start", "end", "size", "start_or_total"]


@dataclass(frozen=True)
class Shard:
    """The rank's share of `total` elements, which its coordinate does not divide evenly."""

    coordinate: Coordinate
    total: int
    part: ShardPart
    """`start_or_total` is DTensor's offset, which is `total` for an empty shard."""
    is_balanced: bool = False
    """True if sizes differ by at most one, as with `tensor_split`. With `chunk`, which FSDP uses,
    all shards are rounded up, and the last ones are short or empty.
    """
    outer: Coordinate | None = None
    """A coordinate that has divided the elements evenly before, as tensor parallelism does."""

    @property
    def _length(self) -> int:
        return self.total // (self.outer.count if self.outer else 1)

    @property
    def first_short(self) -> int:
        """The first value of the coordinate whose shard is smaller than those before."""
        count = self.coordinate.count
        return (
            self._length % count if self.is_balanced else self._length // -(-self._length // count)
        )

    def _start(self, index: Integers) -> Integers:
        quotient, remainder = divmod(self._length, self.coordinate.count)
        if self.is_balanced:
            return index * quotient + np.minimum(index, remainder)
        return np.minimum(index * (quotient + bool(remainder)), self._length)

    def __call__(self, ranks: Integers) -> Integers:
        index = self.coordinate(ranks)
        start, end = self._start(index), self._start(index + 1)
        if self.part == "size":
            return end - start
        base = self.outer(ranks) * self._length if self.outer else 0
        if self.part == "start_or_total":
            return np.where(start == end, self.total, base + start)
        return base + (start if self.part == "start" else end)


@dataclass(frozen=True)
class Lookup:
    """An arbitrary value for each value of a coordinate."""

    coordinate: Coordinate
    values: tuple[int, ...]

    def __call__(self, ranks: Integers) -> Integers:
        return np.array(self.values, dtype=np.int64)[self.coordinate(ranks)]


@dataclass(frozen=True)
class Formula:
    """A constant plus multiples of terms."""

    constant: int
    terms: tuple[tuple[int, Term], ...] = ()

    def __call__(self, ranks: Integers) -> Integers:
        # All arithmetic wraps around at 64 bits.
        values = np.full(len(ranks), (self.constant + 2**63) % 2**64 - 2**63, dtype=np.int64)
        for factor, term in self.terms:
            values += factor * term(ranks)
        return values


def repeating(values: list[int]) -> Formula:
    """Return the guess that the ranks take these values in turn."""
    return Formula(0, ((1, Lookup(Digit(1, len(values)), tuple(values))),))
