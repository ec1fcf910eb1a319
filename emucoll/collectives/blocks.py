"""Sets of blocks, kept as ranges: two numbers are enough to describe half of 98,304 blocks. This
module is pure.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain
from numbers import Integral
from typing import TypeAlias

BlocksLike: TypeAlias = "int | range | Blocks | Iterable[int | range | Blocks]"
"""One block's number, a range of them, a `Blocks`, or a collection of these."""
_MAX_RANGES_SHOWN = 6


class Blocks:
    """An immutable set of blocks. Block `r` is what rank `r` contributes to the AllGather.

    It supports the operators `|`, `-`, `&`, `<=` and `in`. Example:

        from emucoll.collectives import Blocks

        blocks = Blocks([range(0, 4), 7]) - range(2, 3)
        assert list(blocks) == [0, 1, 3, 7]
        assert blocks.ranges == (range(0, 2), range(3, 4), range(7, 8))

    """

    __slots__ = ("bounds",)

    def __init__(self, blocks: BlocksLike = ()) -> None:
        """Raise TypeError for anything but whole numbers, ranges and collections of them."""
        self.bounds: tuple[int, ...] = _bounds_of(blocks)
        """The start and the stop of each range, ascending. No two ranges touch."""

    @classmethod
    def from_bounds(cls, bounds: Iterable[int]) -> "Blocks":
        """Return the set with these `bounds`, which are not checked."""
        blocks = cls.__new__(cls)
        blocks.bounds = tuple(bounds)
        return blocks

    @property
    def ranges(self) -> tuple[range, ...]:
        """The fewest ranges that make up the set, ascending."""
        return tuple(map(range, self.bounds[::2], self.bounds[1::2]))

    def __len__(self) -> int:
        """Return the number of blocks."""
        return sum(self.bounds[1::2]) - sum(self.bounds[::2])

    def __iter__(self) -> Iterator[int]:
        """Iterate over the blocks' numbers, ascending."""
        return chain.from_iterable(self.ranges)

    def __contains__(self, block: int) -> bool:
        """Return whether the set has this block."""
        # Starts and stops alternate, so an odd position lies within a range.
        return bisect_right(self.bounds, block) % 2 == 1

    def __or__(self, other: BlocksLike) -> "Blocks":
        """Return the union."""
        if type(other) is Blocks and len(self.bounds) == 2 == len(other.bounds):
            # Most AllGathers join two ranges that touch, in each of a million messages.
            (start, stop), (other_start, other_stop) = self.bounds, other.bounds
            if stop == other_start or other_stop == start:
                union = object.__new__(Blocks)
                union.bounds = (start, other_stop) if stop == other_start else (other_start, stop)
                return union
        return Blocks.from_bounds(_overwrite(list(self.bounds), _bounds_of(other), present=True))

    def __sub__(self, other: BlocksLike) -> "Blocks":
        """Return the blocks that are not in `other`."""
        return Blocks.from_bounds(_overwrite(list(self.bounds), _bounds_of(other), present=False))

    def __and__(self, other: BlocksLike) -> "Blocks":
        """Return the intersection."""
        return self - (self - other)

    __ror__, __rand__ = __or__, __and__

    def __rsub__(self, other: BlocksLike) -> "Blocks":
        """Return the blocks of `other` that are not in this set."""
        return Blocks(other) - self

    def __le__(self, other: BlocksLike) -> bool:
        """Return whether all blocks are in `other`."""
        inner, outer = self.bounds, _bounds_of(other)
        for index in range(0, len(inner), 2):
            # Starts and stops alternate, so an odd position lies within a range.
            position = bisect_right(outer, inner[index])
            if position % 2 == 0 or outer[position] < inner[index + 1]:
                return False
        return True

    def __eq__(self, other: object) -> bool:
        """Return whether another set, or a range, has the same blocks."""
        if not isinstance(other, Blocks | range):
            return NotImplemented
        return self.bounds == _bounds_of(other)

    def __hash__(self) -> int:
        """Return a hash of the ranges."""
        return hash(self.bounds)

    def __repr__(self) -> str:
        """Return the expression that makes this set."""
        return f"Blocks({list(self.ranges)})"

    def __str__(self) -> str:
        """Return words such as `block 3` or `blocks 0-3, 7`."""
        ranges = self.ranges
        if not ranges:
            return "no block"
        shown = [
            f"{part[0]}-{part[-1]}" if part[1:] else str(part[0])
            for part in ranges[:_MAX_RANGES_SHOWN]
        ]
        rest = f" and {len(ranges) - len(shown)} more ranges" if ranges[len(shown) :] else ""
        return f"{'block' if len(self) == 1 else 'blocks'} {', '.join(shown)}{rest}"


def _bounds_of(blocks: BlocksLike) -> tuple[int, ...]:
    if isinstance(blocks, Blocks):
        return blocks.bounds
    if isinstance(blocks, range) and blocks.step == 1:
        return (blocks.start, blocks.stop) if blocks else ()
    if isinstance(blocks, int | Integral):  # numpy's integers too
        return int(blocks), int(blocks) + 1
    # Both are iterable: a str would recurse without end, and bytes would pass for numbers.
    if isinstance(blocks, str | bytes) or not isinstance(blocks, Iterable):
        raise TypeError(
            f"blocks are {blocks!r}: expected a block's number, a range, Blocks, or a list of these"
        )
    bounds: list[int] = []
    for part in blocks:
        if type(part) is int and (not bounds or part > bounds[-1]):
            bounds += part, part + 1  # long lists of numbers are mostly ascending
            continue
        _overwrite(bounds, _bounds_of(part), present=True)
    return tuple(bounds)


def _overwrite(bounds: list[int], ranges: tuple[int, ...], present: bool) -> list[int]:
    """Add the blocks of `ranges` to `bounds`, or remove them, and return `bounds`."""
    for index in range(0, len(ranges), 2):
        start, stop = ranges[index], ranges[index + 1]
        low, high = bisect_left(bounds, start), bisect_right(bounds, stop)
        # An odd position lies within a range. A bound is needed only where the state changes.
        edges = [start] if low % 2 != present else []
        if high % 2 != present:
            edges.append(stop)
        bounds[low:high] = edges
    return bounds
