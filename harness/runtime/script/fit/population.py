"""The ranks whose contributions are wanted, and the coordinates on which these may depend."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from emucoll.harness.runtime.script.fit.terms import Coordinate, Digit, Integers, Position

_MAX_STRIDES = 8
_MAX_PROBES = 2048
_COMMON_NUMBERS = (*range(2, 17), 32, 64, 100, 128, 256, 512, 1000, 1024)
"""The numbers by which scripts are likely to divide a rank."""
_ODD_MULTIPLE = 5 * 7 * 9 * 11 * 13
"""A rank that is a multiple of this reveals code that runs on every fifth or seventh rank."""


@dataclass
class JobShape:
    """What is known about a job's layout. It grows as the script creates groups."""

    nranks: int
    ranks_per_host: int
    numbers: tuple[int, ...] = ()
    """The integers in the script and its arguments. They may be sizes, divisors or thresholds."""
    strides: list[int] = field(default_factory=list)
    """The distances between the members of groups, and the spans of these groups."""

    def add_group(self, members: Integers) -> None:
        """Learn the axis along which a group lies, if it has one."""
        if stride := common_stride(members):
            for step in (stride, stride * len(members)):
                if self.nranks % step == 0 and step not in self.strides:
                    self.strides.append(step)

    @property
    def steps(self) -> list[int]:
        """The strides of the job's axes, including those of ranks and hosts."""
        known = dict.fromkeys((1, self.ranks_per_host, *self.strides))
        return sorted([step for step in known if step < max(self.nranks, 2)][:_MAX_STRIDES])

    def quotient(self, stride: int) -> Digit:
        """Return the coordinate `rank // stride`."""
        return Digit(stride, -(-self.nranks // stride))

    def coordinates(self) -> list[Coordinate]:
        """Return the coordinates along the job's axes, the rank itself first."""
        steps, host = self.steps, self.ranks_per_host
        digits = [Digit(a, b // a) for a in steps for b in steps if a < b and b % a == 0]
        neighbours = [Digit(1, self.nranks, shift) for shift in (1, self.nranks - 1)]
        address_bytes = [Digit(host << bits, 256, host) for bits in (0, 8, 16)]
        return [*map(self.quotient, steps), *digits, *neighbours, *address_bytes]

    def other_coordinates(self) -> list[Coordinate]:
        """Return the coordinates that a script may use although no group suggests them."""
        n, host = self.nranks, self.ranks_per_host
        numbers = [m for m in dict.fromkeys((*_COMMON_NUMBERS, *self.numbers)) if 1 < m < n]
        parts = [n // m for m in numbers if m <= 16]
        return [
            *(Digit(1, m) for m in (*numbers, *parts)),
            *map(self.quotient, (*numbers, *parts)),
            *(Digit(host, m) for m in numbers if m * host < n),
            *(self.quotient(m * host) for m in numbers if m * host < n),
        ]


def is_axis(coordinate: Coordinate) -> bool:
    """Return whether a coordinate divides the ranks as an axis of a mesh does."""
    return not (isinstance(coordinate, Digit) and coordinate.shift) and coordinate.count > 1


def common_stride(members: Integers) -> int | None:
    """Return the distance between consecutive members, if it is always the same."""
    distances = np.diff(members)
    is_regular = len(distances) and distances[0] > 0 and (distances == distances[0]).all()
    return int(distances[0]) if is_regular else None


class Population:
    """The ranks that make the same call, in one group or in several groups of the same kind."""

    def __init__(self, shape: JobShape, ranks: Integers, position: Position | None = None) -> None:
        """`ranks` are in ascending order."""
        self.shape, self.ranks, self._position = shape, ranks, position
        self.stays_within_samples = False
        """True if a formula may not give these ranks a value outside the range of the samples."""

    @classmethod
    def of_groups(cls, shape: JobShape, groups: Collection[Integers]) -> Population:
        """Return the members of these groups."""
        position = None
        if any(len(members) > 1 and common_stride(members) is None for members in groups):
            by_rank = np.zeros(shape.nranks, dtype=np.int64)
            for members in groups:
                by_rank[members] = np.arange(len(members))
            position = Position(by_rank, max(map(len, groups)))
        return cls(shape, np.unique(np.concatenate(list(groups))), position)

    def where(self, is_included: np.ndarray[tuple[int, ...], np.dtype[np.bool_]]) -> Population:
        """Return a part of this population."""
        part = Population(self.shape, self.ranks[is_included], self._position)
        part.stays_within_samples = self.stays_within_samples
        return part

    @property
    def positions(self) -> list[Coordinate]:
        """The position in the group, if no digit of the rank gives it."""
        return [self._position] if self._position else []

    @cached_property
    def coordinates(self) -> list[Coordinate]:
        """The coordinates on which contributions most likely depend."""
        return [*self.shape.coordinates(), *self.positions]

    @cached_property
    def other_coordinates(self) -> list[Coordinate]:
        """The less likely coordinates."""
        others = dict.fromkeys(self.shape.other_coordinates())
        return [coordinate for coordinate in others if coordinate not in self.coordinates]

    @cached_property
    def probes(self) -> Integers:
        """The ranks on which formulas are compared, in random order. Comparing them on all ranks
        would be slow, so these are the ranks at both ends, at round numbers and at random.
        """
        ranks, n = self.ranks, self.shape.nranks
        random = np.random.default_rng(len(ranks))
        if len(ranks) > _MAX_PROBES:
            steps = (*self.shape.steps, *_COMMON_NUMBERS, *self.shape.numbers, _ODD_MULTIPLE)
            round_numbers = np.outer([*steps, n // 2, n // 3, n // 4], range(1, 4)).ravel()
            chosen = [ranks[:256], ranks[-64:], random.choice(ranks, _MAX_PROBES // 2)]
            chosen += [round_numbers, round_numbers - 1]
            ranks = np.intersect1d(ranks, np.concatenate(chosen))
        return random.permutation(ranks)

    def unlike(self, sampled: Iterable[int], count: int) -> list[int]:
        """Return up to `count` ranks that differ as much as possible from the sampled ones.

        Scripts single out the first and the last rank along some axis. Each pick is therefore the
        rank that is first or last in the most coordinates in which no sample is. Rank 0 does not
        count as a sample here, since it is first in all of them.
        """
        taken = np.array([rank for rank in sampled if rank], dtype=np.int64)
        candidates = self.probes[~np.isin(self.probes, taken) & (self.probes != 0)]
        ranks = np.concatenate([taken, candidates])
        own_axes = list(filter(is_axis, self.coordinates))
        coordinates = (*own_axes, *self.other_coordinates)
        is_extreme = np.array([c(ranks) == end for c in coordinates for end in (0, c.count - 1)])
        # The job's own axes count most. Of the others, a short one singles out more ranks.
        weight_of = [100 if c in own_axes else max(1, 32 // c.count) for c in coordinates]
        weights = np.repeat(weight_of, 2) * ~is_extreme[:, : len(taken)].any(axis=1)
        is_extreme = is_extreme[:, len(taken) :]
        picks: list[int] = []
        for _ in range(min(count, len(candidates))):
            scores = weights @ is_extreme
            scores[picks] = -1
            picks.append(int(scores.argmax()))
            weights = weights * ~is_extreme[:, picks[-1]]
        return candidates[picks].tolist()  # type: ignore[no-any-return]
