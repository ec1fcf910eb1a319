"""Sets of blocks, kept as ranges: two numbers are enough to describe half of 98,304 blocks, and a
third, the step, to describe every other one.

All ranges of a set have the same step. Ranges whose blocks have different remainders modulo that
step cannot overlap, so the set is a sorted list of ranges for each remainder. Any set can have any
step, and an operation on two sets first chooses one that suits both. This module is pure.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from itertools import chain, repeat
from math import lcm
from numbers import Integral
from operator import or_, sub
from typing import TypeAlias

BlocksLike: TypeAlias = "int | range | Blocks | Iterable[int | range | Blocks]"
"""One block's number, a range of them, a `Blocks`, or a collection of these."""
_Bounds: TypeAlias = tuple[int, ...]
_MAX_RANGES_SHOWN = 6
_MAX_STEP = 1 << 30
"""The message list keeps steps and bounds in 32 bits."""
_FEW_BOUNDS = 8
"""So many bounds cost less than the search for a better step."""
_MAX_RANGES_PER_STEP = 4
"""The longest pattern that `compacted` finds. A rail has one range for each size of host."""


class Blocks:
    """An immutable set of blocks. Block `r` is what rank `r` contributes to the AllGather.

    It supports the operators `|`, `-`, `&`, `<=` and `in`. Example:

        from emucoll.collectives import Blocks

        blocks = Blocks([range(0, 4), 7]) - range(2, 3)
        assert list(blocks) == [0, 1, 3, 7]
        assert blocks.ranges == (range(0, 2), range(3, 4), range(7, 8))

    """

    __slots__ = ("bounds", "step")
    bounds: tuple[int, ...]
    """The start and the stop of each range, by their remainder modulo `step` and then ascending. A
    stop is one step after its range's last block. No two ranges touch.
    """
    step: int

    def __init__(self, blocks: BlocksLike = ()) -> None:
        """Raise TypeError for anything but whole numbers, ranges and collections of them."""
        self.bounds, self.step = _parse(blocks)

    @classmethod
    def from_bounds(cls, bounds: Iterable[int], step: int = 1) -> Blocks:
        """Return the set with these `bounds`, which are not checked."""
        blocks = cls.__new__(cls)
        blocks.bounds, blocks.step = tuple(bounds), step
        return blocks

    @property
    def ranges(self) -> tuple[range, ...]:
        """The fewest ranges without a step that make up the set, ascending."""
        return self.with_step(1).stored_ranges

    @property
    def stored_ranges(self) -> tuple[range, ...]:
        """The ranges as they are kept, with their step."""
        return tuple(map(range, self.bounds[::2], self.bounds[1::2], repeat(self.step)))

    def with_step(self, step: int) -> Blocks:
        """Return the same set, kept as ranges with this step."""
        if step == self.step:
            return self
        return Blocks.from_bounds(_ordered(chain(*_bounds_for(self, step)), step), step)

    def compacted(self) -> Blocks:
        """Return the same set with fewer ranges, if most of them repeat at one distance."""
        starts = sorted(self.bounds[::2])
        for apart in range(1, min(_MAX_RANGES_PER_STEP + 1, len(starts))):
            distances = list(map(sub, starts[apart:], starts, strict=False))
            step = sorted(distances)[len(distances) // 2]
            is_regular = 2 * distances.count(step) > len(distances)
            if is_regular and 2 * sum(map(len, _bounds_for(self, step))) <= len(self.bounds):
                return self.with_step(step)
        return self

    def __len__(self) -> int:
        """Return the number of blocks."""
        return (sum(self.bounds[1::2]) - sum(self.bounds[::2])) // self.step

    def __iter__(self) -> Iterator[int]:
        """Iterate over the blocks' numbers, ascending."""
        return chain.from_iterable(self.ranges)

    def __contains__(self, block: int) -> bool:
        """Return whether the set has this block."""
        return _find(self.bounds, self.step, block) % 2 == 1

    def __or__(self, other: BlocksLike) -> Blocks:
        """Return the union."""
        if type(other) is Blocks and len(self.bounds) == 2 == len(other.bounds):
            # Most AllGathers join two ranges that touch, in each of a million messages.
            (start, stop), (other_start, other_stop) = self.bounds, other.bounds
            if (stop == other_start or other_stop == start) and self.step == other.step:
                union = object.__new__(Blocks)
                union.bounds = (start, other_stop) if stop == other_start else (other_start, stop)
                union.step = self.step
                return union
        own, added, step = _aligned(self, other if type(other) is Blocks else Blocks(other))
        bounds = _overwrite(list(own), added, step, present=True)
        if len(bounds) == 4 and step > 1:
            # Two ranges interleave in each message of an AllGather that begins far away.
            start, stop, other_start, other_stop = bounds
            if 2 * abs(start - other_start) == step == 2 * abs(stop - other_stop):
                step //= 2
                bounds = [min(start, other_start), max(stop, other_stop) - step]
        union = Blocks.from_bounds(bounds, step)
        # A rank that passes on all that it has never names the step of its blocks.
        return union.compacted() if len(added) > _FEW_BOUNDS else union

    def __sub__(self, other: BlocksLike) -> Blocks:
        """Return the blocks that are not in `other`."""
        own, removed, step = _aligned(self, Blocks(other))
        return Blocks.from_bounds(_overwrite(list(own), removed, step, present=False), step)

    def __and__(self, other: BlocksLike) -> Blocks:
        """Return the intersection."""
        return self - (self - other)

    __ror__, __rand__ = __or__, __and__

    def __rsub__(self, other: BlocksLike) -> Blocks:
        """Return the blocks of `other` that are not in this set."""
        return Blocks(other) - self

    def __le__(self, other: BlocksLike) -> bool:
        """Return whether all blocks are in `other`."""
        outer, inner, step = _aligned(other if type(other) is Blocks else Blocks(other), self)
        if inner == outer:  # most ranks send all that they have
            return True
        for index in range(0, len(inner), 2):
            start = inner[index]
            position = bisect_right(outer, start) if step == 1 else _find(outer, step, start)
            if position % 2 == 0 or outer[position] < inner[index + 1]:
                return False
        return True

    def __eq__(self, other: object) -> bool:
        """Return whether another set, or a range, has the same blocks."""
        if not isinstance(other, Blocks | range):
            return NotImplemented
        own, others, _ = _aligned(self, Blocks(other))
        return own == others

    def __hash__(self) -> int:
        """Return a hash that is the same with any step."""
        starts, stops = self.bounds[::2], self.bounds[1::2]
        return hash((min(starts), max(stops) - self.step, len(self)) if starts else ())

    def __repr__(self) -> str:
        """Return the expression that makes this set."""
        return f"Blocks({list(self.stored_ranges)})"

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


def _parse(blocks: BlocksLike) -> tuple[_Bounds, int]:
    """Return the `bounds` and the `step` of a set."""
    if type(blocks) is range:
        if not blocks:
            return (), 1
        if blocks.step == 1:
            return (blocks.start, blocks.stop), 1
        if blocks.step < 0:
            blocks = blocks[::-1]
        if blocks.step < _MAX_STEP:
            return (blocks.start, blocks[-1] + blocks.step), blocks.step
    if isinstance(blocks, Blocks):
        return blocks.bounds, blocks.step
    if type(blocks) is not list:  # the tests for abstract classes are slow
        if isinstance(blocks, int | Integral):  # numpy's integers too
            return (int(blocks), int(blocks) + 1), 1
        # Both are iterable: a str would recurse without end, and bytes would pass for numbers.
        if isinstance(blocks, str | bytes) or not isinstance(blocks, Iterable):
            expected = "expected a block's number, a range, Blocks, or a list of these"
            raise TypeError(f"blocks are {blocks!r}: {expected}")
    plain: list[int] = []
    by_step: dict[int, list[int]] = {}
    for part in blocks:
        if type(part) is int and (not plain or part > plain[-1]):
            plain += part, part + 1  # long lists of numbers are mostly ascending
            continue
        bounds, step = _parse(part)
        _overwrite(plain if step == 1 else by_step.setdefault(step, []), bounds, step, present=True)
    if not by_step:
        return tuple(plain), 1
    if plain:
        by_step[1] = plain
    union = reduce(or_, map(Blocks.from_bounds, by_step.values(), by_step, strict=True))
    return union.bounds, union.step


def _find(bounds: Sequence[int], step: int, block: int) -> int:
    """Return how many of `bounds` come before `block` in their order, or equal it. Starts and stops
    alternate, so the number is odd if the set has the block.
    """
    remainder, remainder_of = block % step, step.__rmod__
    low = bisect_left(bounds, remainder, key=remainder_of)
    return bisect_right(bounds, block, low, bisect_right(bounds, remainder, low, key=remainder_of))


def _overwrite(bounds: list[int], ranges: _Bounds, step: int, present: bool) -> list[int]:
    """Add the blocks of `ranges` to `bounds`, or remove them, and return `bounds`."""
    if present and not bounds:
        bounds += ranges
        return bounds
    for index in range(0, len(ranges), 2):
        start, stop = ranges[index], ranges[index + 1]
        if step == 1:
            low, high = bisect_left(bounds, start), bisect_right(bounds, stop)
        else:
            low, high = _find(bounds, step, start - step), _find(bounds, step, stop)
        # An odd position lies within a range. A bound is needed only where the state changes.
        edges = [start] if low % 2 != present else []
        if high % 2 != present:
            edges.append(stop)
        bounds[low:high] = edges
    return bounds


def _ordered(bounds: Iterable[int], step: int) -> _Bounds:
    ordered = sorted(bounds)
    ordered.sort(key=step.__rmod__)
    return tuple(ordered)


def _bounds_for(blocks: Blocks, step: int) -> list[range]:
    """Return the bounds that a set has with another step. They come as ranges, so that they can be
    counted before they take any memory.

    They are the blocks in which the set differs from itself, shifted by `step`. The bounds of such
    a difference are those that only one of the two sets has.
    """
    edges = _ordered(set(blocks.bounds) ^ set(map(step.__add__, blocks.bounds)), blocks.step)
    return list(map(range, edges[::2], edges[1::2], repeat(blocks.step)))


def _aligned(first: Blocks, second: Blocks) -> tuple[_Bounds, _Bounds, int]:
    """Return the bounds of two sets for a common step with which both have few, and that step."""
    if first.step == second.step:
        return first.bounds, second.bounds, first.step
    if first.step < second.step:
        of_second, of_first, step = _aligned(second, first)
        return of_first, of_second, step
    if len(second.bounds) == 2 and second.bounds[1] - second.bounds[0] == second.step:
        block = second.bounds[0]  # a single block is a range with any step
        return first.bounds, (block, block + first.step), first.step
    # Usually, ranges with the larger step have interleaved, and fewer with the smaller one will do.
    bounds = _bounds_for(first, second.step)
    if sum(map(len, bounds)) <= len(first.bounds) + _FEW_BOUNDS:
        return _ordered(chain(*bounds), second.step), second.bounds, second.step

    def count_bounds(step: int) -> int:
        return sum(map(len, _bounds_for(first, step) + _bounds_for(second, step)))

    step = min(1, second.step, first.step, lcm(first.step, second.step), key=count_bounds)
    return first.with_step(step).bounds, second.with_step(step).bounds, step
