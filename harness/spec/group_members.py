"""The members of all groups of a kind as arrays, since a large job has millions of them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.spec.groups import Axis, Grid, GroupKind, Listed, Mesh

Integers: TypeAlias = npt.NDArray[np.int64]


def members_by_size(kind: GroupKind) -> Iterator[tuple[Integers, Integers]]:
    """Yield for each size the indices of its groups, and their ranks by group and position."""
    if isinstance(kind, Listed):
        by_size = defaultdict(list)
        for index, size in enumerate(kind.sizes):
            by_size[size].append(index)
        for indices in by_size.values():
            yield np.array(indices), np.array([kind.members(index) for index in indices])
        return
    across: tuple[Axis, ...]
    if isinstance(kind, Grid):
        across = Axis(kind.stride, 1), Axis(kind.count // kind.stride, kind.stride * kind.size)
    else:
        across = kind.across
    # Every group is the first one, shifted along the axes, of which the first varies fastest.
    members = np.array([kind.members(0)])
    for size, stride in across:
        members = (stride * np.arange(size)[:, None, None] + members).reshape(-1, kind.size)
    yield np.arange(kind.count), members


def axes_of(offsets: Integers) -> tuple[Axis, ...] | None:
    """Return the axes of the grid that has these points in this order, beginning with 0. Return
    None if they are no grid. For example, 0, 1, 8, 9 have the axes (2, 1) and (2, 8).
    """
    axes = []
    while len(offsets) > 1:
        stride = int(offsets[1] - offsets[0])
        breaks = np.flatnonzero(np.diff(offsets) != stride)
        size = int(breaks[0]) + 1 if len(breaks) else len(offsets)
        if stride <= 0 or len(offsets) % size:
            return None
        if (np.diff(offsets.reshape(-1, size)) != stride).any():
            return None
        axes.append(Axis(size, stride))
        offsets = offsets[::size]
    return None if offsets[0] else tuple(axes)


def kind_of_members(name: str, groups: Sequence[Integers]) -> Mesh | Listed:
    """Return the kind that has these groups in any order, as a mesh if they form one."""
    if len(set(map(len, groups))) == 1:
        members = np.array(groups)
        members = members[np.argsort(members[:, 0])]
        within, across = axes_of(members[0]), axes_of(members[:, 0])
        are_shifted = (members - members[:, :1] == members[0]).all()
        if are_shifted and within is not None and across is not None:
            return Mesh(name=name, within=within, across=across)
    return Listed(name=name, groups=tuple(tuple(ranks.tolist()) for ranks in groups))


def first_of_equal_rows(table: Integers) -> Integers:
    """Return for each row the index of the first row that equals it."""
    rows = np.ascontiguousarray(table).view(f"V{table.shape[1] * table.itemsize}").ravel().tolist()
    firsts: dict[bytes, int] = {}
    return np.array([firsts.setdefault(row, index) for index, row in enumerate(rows)])


def first_uneven_kind(kinds: Sequence[GroupKind], nranks: int) -> GroupKind | None:
    """Return the first kind with a group whose members have joined different numbers of groups.

    With `use_local_synchronization=True` and in `split_group`, PyTorch names a group after its
    ranks and the number of groups that the caller has joined (`_hash_ranks_to_str`). Such members
    therefore give their group different names, and look for each other under different keys.
    """
    joined = np.zeros(nranks, np.int64)
    for kind in kinds:
        for _, members in members_by_size(kind):
            counts = joined[members]
            if (counts != counts[:, :1]).any():
                return kind
            joined[members] += 1
    return None
