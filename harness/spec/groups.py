"""Process groups beside the communicator of all ranks: tensor parallel, pipeline parallel, data
parallel and so on.

This is the value of `--groups` as data: a grid, whose first dimension varies fastest, the meshes of
a framework, or lists of ranks from a file. The members of a group are calculated; nothing here
runs.
"""

import math
import os
import re
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import first_repeated, parse_count, strip_thousands_commas
from emucoll.harness.spec.text_files import parse_json, read_text
from emucoll.harness.spec.user_text import quoted

Callers: TypeAlias = Literal["all", "members"]
StoreBarrier: TypeAlias = Literal["off", "on", "polling"]
"""See `emucoll.plans.new_group`, which the servers that decode specs must not import."""
Backend: TypeAlias = Literal["nccl", "gloo", "fake"]
"""PyTorch's back end of a kind of groups. A fake group costs its call, and connects nothing."""
GroupInit: TypeAlias = Literal["new", "split", "ncclx", "new_group", "first_use", "split_group"]
NEW_GROUP_INITS: tuple[GroupInit, ...] = ("new_group", "first_use")
"""The ways in which ranks call `new_group`."""
PYTORCH_INITS: tuple[GroupInit, ...] = (*NEW_GROUP_INITS, "split_group")
GROUP_INITS: tuple[GroupInit, ...] = (*PYTORCH_INITS, "new", "split", "ncclx")


class Membership(NamedTuple):
    """The group that a rank belongs to, among those of one kind such as `tp`."""

    group: int
    """The index of the rank's group among the groups of this kind."""
    position: int
    """The rank's number within the group."""
    members: Sequence[int]
    """The ranks of the group, in the order of their numbers within it."""


class Grid(msgspec.Struct, frozen=True, kw_only=True, tag_field="form", tag="grid"):
    """Process groups along one dimension of a grid of ranks.

    The ranks of a group have the same coordinates in all other dimensions.
    """

    name: str
    size: int
    """The number of ranks in each group."""
    stride: int
    """The difference between consecutive ranks of a group."""
    count: int
    """The number of groups."""
    backend: ClassVar[Backend] = "nccl"

    @property
    def sizes(self) -> list[int]:
        """The number of ranks of each group."""
        return [self.size] * self.count

    @property
    def largest(self) -> Sequence[int]:
        """The ranks of the largest group: the first, since all are equally large."""
        return self.members(0)

    def members(self, index: int) -> Sequence[int]:
        """Return the ranks of one group."""
        # Each block of stride × size consecutive ranks holds `stride` interleaved groups.
        block, offset = divmod(index, self.stride)
        first = block * self.stride * self.size + offset
        return range(first, first + self.stride * self.size, self.stride)

    def membership(self, rank: int) -> Membership:
        """Return the group that a rank belongs to, and its position there."""
        # Each block of stride × size consecutive ranks holds `stride` interleaved groups.
        block, rank_in_block = divmod(rank, self.stride * self.size)
        position, offset = divmod(rank_in_block, self.stride)
        index = block * self.stride + offset
        return Membership(index, position, self.members(index))

    def places(self, ranks: range) -> dict[int, Membership]:
        """Return the membership of each of these ranks."""
        return {rank: self.membership(rank) for rank in ranks}


class Listed(msgspec.Struct, frozen=True, kw_only=True, tag_field="form", tag="listed"):
    """Process groups that a file lists rank by rank.

    A rank that is in no group takes no part.
    """

    name: str
    groups: tuple[tuple[int, ...], ...]
    """The ranks of each group."""
    backend: ClassVar[Backend] = "nccl"

    @property
    def size(self) -> int:
        """Return the number of ranks in the largest group."""
        return max(map(len, self.groups))

    @property
    def count(self) -> int:
        """Return the number of groups."""
        return len(self.groups)

    @property
    def sizes(self) -> list[int]:
        """The number of ranks of each group."""
        return list(map(len, self.groups))

    @property
    def largest(self) -> Sequence[int]:
        """The ranks of the largest group."""
        return max(self.groups, key=len)

    def members(self, index: int) -> Sequence[int]:
        """Return the ranks of one group."""
        return self.groups[index]

    def places(self, ranks: range) -> dict[int, Membership]:
        """Return the membership of each of these ranks that is in a group."""
        return _memberships(self.groups, ranks)


class Axis(NamedTuple):
    """One dimension of a grid of ranks."""

    size: int
    stride: int


class Mesh(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="form", tag="mesh"
):
    """Process groups along several dimensions of a grid of ranks. In a list of dimensions, the
    first one varies fastest.
    """

    name: str
    within: tuple[Axis, ...]
    """The dimensions within one group. For example, `[4, 2]` means 4 ranks that are 2 apart."""
    across: tuple[Axis, ...]
    """The remaining dimensions of the grid, which determine the first rank of each group. For
    example, `[3, 8]` means 3 groups that begin at ranks 0, 8 and 16.
    """
    backend: Backend = "nccl"
    """PyTorch's backend for these groups. The key is absent for `nccl`.

    A gloo kind directly follows the NCCL kind with the same groups.
    """

    @property
    def size(self) -> int:
        """The number of ranks in each group."""
        return math.prod(axis.size for axis in self.within)

    @property
    def count(self) -> int:
        """The number of groups."""
        return math.prod(axis.size for axis in self.across)

    @property
    def sizes(self) -> list[int]:
        """The number of ranks of each group."""
        return [self.size] * self.count

    @property
    def largest(self) -> Sequence[int]:
        """The ranks of the largest group: the first, since all are equally large."""
        return self.members(0)

    def members(self, index: int) -> Sequence[int]:
        """Return the ranks of one group."""
        # `index` has one digit for each axis across the groups, and these locate the first rank.
        first_rank = 0
        for size, stride in self.across:
            index, coordinate = divmod(index, size)
            first_rank += coordinate * stride
        # From there the group spreads along each axis within it; the first axis varies fastest.
        ranks = [first_rank]
        for size, stride in self.within:
            ranks = [rank + step * stride for step in range(size) for rank in ranks]
        return ranks

    def places(self, ranks: range) -> dict[int, Membership]:
        """Return the membership of each of these ranks that is in a group."""
        return _memberships(map(self.members, range(self.count)), ranks)


def _memberships(groups: Iterable[Sequence[int]], ranks: range) -> dict[int, Membership]:
    """Return the group, and the position in it, of each of `ranks` that is in one of `groups`."""
    return {
        rank: Membership(index, position, members)
        for index, members in enumerate(groups)
        for position, rank in enumerate(members)
        if rank in ranks
    }


GroupKind: TypeAlias = Grid | Listed | Mesh

_MAX_RANKS = 2**31 - 1
_MAX_PATH_LENGTH = 4096
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,31}", re.ASCII)
_DIMENSION = re.compile(rf"(?P<name>{_NAME.pattern})\s*=\s*(?P<size>\d[^=]*)", re.ASCII)


def parse_groups(text: str, user_text: str | None = None) -> tuple[GroupKind, ...]:
    """Parse the value of `--groups`: a grid such as `tp=8,pp=16,dp=32`, or the name of a JSON file
    with {"tp": [[0, 1], [2, 3]], …}.

    Raises UsageError. A caller that has rewritten what the user typed passes the original as
    `user_text`, for errors to quote.
    """
    if not text.strip():
        raise UsageError(
            "--groups is empty: expected NAME=SIZE,…, as in tp=8,pp=16,dp=32, or a file"
        )
    parts = [part.strip() for part in strip_thousands_commas(text).split(",")]
    matches = [match for match in map(_DIMENSION.fullmatch, parts) if match is not None]
    user_text = user_text or text
    if len(matches) == len(parts):  # every part is NAME=SIZE
        return _parse_grid(
            [(match["name"], parse_count(match["size"])) for match in matches], user_text
        )
    is_unlike_a_path = "=" in text or len(text) > _MAX_PATH_LENGTH
    if is_unlike_a_path and not os.path.exists(text):
        raise UsageError(
            f"--groups {quoted(user_text)}: expected NAME=SIZE,…, as in tp=8,pp=16,dp=32"
        )
    return _parse_listed(text)


def _parse_grid(dimensions: list[tuple[str, int]], text: str) -> tuple[GroupKind, ...]:
    """Return the groups along each dimension of a grid. Raises UsageError, which quotes `text`."""
    if (duplicate := first_repeated(name for name, _ in dimensions)) is not None:
        raise UsageError(
            f"--groups {quoted(text)}: {duplicate} is named twice. Name each dimension once."
        )
    if any(size < 1 for _, size in dimensions):
        raise UsageError(f"--groups {quoted(text)}: every size must be at least 1")
    total = math.prod(size for _, size in dimensions)
    if total > _MAX_RANKS:
        raise UsageError(f"--groups {quoted(text)}: sizes multiply to more than {_MAX_RANKS}")
    return make_grid(dict(dimensions))


def make_grid(sizes: dict[str, int]) -> tuple[Grid, ...]:
    """Return one kind of groups for each dimension of a grid of ranks, such as {"tp": 8, "dp": 4}.
    The first dimension varies fastest, so its groups have consecutive ranks.
    """
    kinds, stride, total = [], 1, math.prod(sizes.values())
    for name, size in sizes.items():
        kinds.append(Grid(name=name, size=size, stride=stride, count=total // size))
        stride *= size
    return tuple(kinds)


def _with_unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object, as `object_pairs_hook`. Raises UsageError for a duplicate key, which
    `json` would silently overwrite.
    """
    if (duplicate := first_repeated(name for name, _ in pairs)) is not None:
        raise UsageError(f"the kind {quoted(duplicate)} is named twice. Name each kind once.")
    return dict(pairs)


_files_by_groups: dict[tuple[GroupKind, ...], str] = {}
"""A spec has only the groups and not their file, whose name must not affect the id of a run."""


def _parse_listed(path: str) -> tuple[GroupKind, ...]:
    """Return the groups that a JSON file lists. Raises UsageError."""
    prefix = f"--groups {path}"
    try:
        text = read_text(path, prefix)
    except UsageError as error:  # perhaps no file was meant, so the other form is shown, too
        raise UsageError(
            f"{error}; expected NAME=SIZE,…, as in tp=8,pp=16,dp=32, or a file"
        ) from None
    content = parse_json(text, prefix, object_pairs_hook=_with_unique_keys)
    try:
        # Not strict: other programs write ranks as 1.0 or "1".
        kinds = msgspec.convert(content, dict[str, list[list[int]]], strict=False)
    except msgspec.ValidationError as error:
        raise UsageError(
            f'{prefix}: expected JSON such as {{"tp": [[0, 1], [2, 3]]}}: {error}'
        ) from None
    for name, groups in kinds.items():
        if not _NAME.fullmatch(name):
            raise UsageError(
                f"{prefix}: {quoted(name)} is not a valid name for a kind of group. Use a name "
                "such as tp."
            )
        if not groups or not all(groups):
            raise UsageError(
                f"{prefix}: {quoted(name)} has no groups, or has a group without ranks"
            )
    if not kinds:
        raise UsageError(f"{prefix}: no groups")
    listed = tuple(
        Listed(name=name, groups=tuple(map(tuple, groups))) for name, groups in kinds.items()
    )
    _files_by_groups[listed] = path
    return listed


def groups_file(kinds: tuple[GroupKind, ...]) -> str | None:
    """Return the file from which this process has read these groups, if it has."""
    return _files_by_groups.get(kinds)


def check_groups(kinds: tuple[GroupKind, ...], nranks: int) -> None:
    """Raise UsageError for sizes whose product is not `nranks`, for ranks that do not exist, and
    for groups of one kind that overlap.
    """
    grid = [kind for kind in kinds if isinstance(kind, Grid)]
    if grid:  # only the dimensions of a plain grid have to multiply to the number of ranks
        product = math.prod(kind.size for kind in grid)
        if product != nranks:
            sizes = " × ".join(f"{kind.name} {kind.size}" for kind in grid)
            raise UsageError(
                f"--groups: {sizes} = {product}, but there are {nranks} ranks. The product of the "
                "sizes must be the number of ranks. You can write * for one size, which then takes "
                "the rest."
            )
    for kind in kinds:
        if isinstance(kind, Listed):
            _check_listed(kind, nranks)


def _check_listed(kind: Listed, nranks: int) -> None:
    """Raise UsageError for ranks that do not exist, and for groups that overlap."""
    group_of_rank: dict[int, int] = {}
    for index, members in enumerate(kind.groups):
        for rank in members:
            if not 0 <= rank < nranks:
                raise UsageError(
                    f"--groups: {kind.name} group {index} has rank {rank}: expected ranks from 0 "
                    f"to {nranks - 1}"
                )
            if rank in group_of_rank:
                is_same_group = group_of_rank[rank] == index
                where = (
                    f"group {index} twice"
                    if is_same_group
                    else f"groups {group_of_rank[rank]} and {index}"
                )
                raise UsageError(
                    f"--groups: rank {rank} is in {kind.name} {where}. Groups of the same kind "
                    "must not overlap."
                )
            group_of_rank[rank] = index


def format_groups(kinds: tuple[GroupKind, ...]) -> str:
    """Return the groups as results show them: `tp=8,dp=4`, or `tp:4 groups` for those of a file."""
    return ",".join(
        f"{kind.name}:{kind.count} groups"
        if isinstance(kind, Listed)
        else f"{kind.name}={kind.size}"
        for kind in kinds
    )
