"""Process groups as Megatron and torchtitan lay them out, for any number of ranks.

Sources: `initialize_model_parallel` of Megatron Core, without its gloo groups, and
`ParallelDims.build_mesh` of torchtitan. Experts have a grid of their own over the same ranks, so
their groups overlap those of the dense layers.
"""

import math
import os
import re
from typing import TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.groups import Axis, Grid, GroupKind, Mesh, make_grid, parse_groups
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted

GRID = "grid"
_FRAMEWORK_DIMS = {
    "megatron": ("tp", "cp", "ep", "dp", "pp", "etp"),
    "torchtitan": ("tp", "cp", "ep", "dp", "pp", "etp", "dp_replicate"),
}
_FRAMEWORK_AND_SIZES = re.compile(r"\s*([A-Za-z-]{1,32})\s*:(.*=.*)", re.DOTALL)
_WILDCARD_SIZE = re.compile(r"([\w-]{1,32})\s*=\s*(?:\*|-1\b)")


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """Process groups, given by the degrees of parallelism and not by their ranks."""

    framework: str
    """`megatron`, `torchtitan` or GRID."""
    sizes: dict[str, int]
    growing: str = "dp"
    """The dimension that grows with the number of ranks."""
    is_open: bool = True
    """Whether that dimension takes the ranks that the others leave, whatever `sizes` says."""

    def __str__(self) -> str:
        # The dimension that grows with the number of ranks is written as in `tp=8,dp=*`.
        sizes = {**self.sizes, self.growing: "*"}
        prefix = "" if self.framework == GRID else f"{self.framework}:"
        return prefix + ",".join(f"{name}={size}" for name, size in sizes.items())

    @property
    def ranks_per_replica(self) -> int:
        """The ranks of one replica of the dense layers: the product of their fixed dimensions."""
        # In a framework, the experts' dimensions divide the same ranks again, and add none.
        excluded = (self.growing,) if self.framework == GRID else (self.growing, "ep", "etp")
        return math.prod(size for name, size in self.sizes.items() if name not in excluded)

    @property
    def ranks_per_expert_replica(self) -> int:
        """The ranks of one replica of the expert layers: the product of their fixed dimensions."""
        # A plain grid has no experts, so its product is 1.
        names = () if self.framework == GRID else ("etp", "ep", "pp", "dp_replicate")
        return math.prod(self.sizes.get(name, 1) for name in names)

    @property
    def min_nranks(self) -> int:
        """The fewest ranks that have this layout. All other numbers are its multiples."""
        return math.lcm(self.ranks_per_replica, self.ranks_per_expert_replica)


Grouping: TypeAlias = Layout | tuple[GroupKind, ...]
"""The value of `--groups`."""


def parse_grouping(text: str) -> Grouping:
    """Parse the value of `--groups`. A framework's layout (`megatron:tp=8,pp=16`) and a grid with a
    wildcard (`tp=8,dp=*`) give a Layout, whose groups depend on the number of ranks. A file and a
    grid with all sizes give the groups themselves. Raises UsageError.
    """
    framework_match = _FRAMEWORK_AND_SIZES.fullmatch(text)
    wildcard_dimensions = _WILDCARD_SIZE.findall(text)  # those whose size is * or -1
    if (bare_name := text.strip(" :").lower()) in _FRAMEWORK_DIMS and not os.path.exists(text):
        raise UsageError(
            f"--groups {bare_name} needs the degrees of parallelism: {bare_name}:tp=8,pp=16"
        )
    if os.path.exists(text) or not (framework_match or wildcard_dimensions):
        return parse_groups(text)  # a file, or a grid with all its sizes

    where = f"--groups {quoted(text)}"
    if len(wildcard_dimensions) > 1:
        raise UsageError(f"{where}: only one size can follow from the number of ranks")
    framework, dimensions = GRID, text
    if framework_match:
        framework, dimensions = map(str.lower, framework_match.groups())
        dimensions = dimensions.replace("dp_shard", "dp")  # torchtitan's name for it
    # A wildcard size is 1 for now; `make_group_kinds` replaces it, given the number of ranks.
    kinds = parse_groups(_WILDCARD_SIZE.sub(r"\1=1", dimensions), user_text=text)
    sizes = {kind.name: kind.size for kind in kinds}
    if not framework_match:
        return Layout(framework=GRID, sizes=sizes, growing=wildcard_dimensions[0])

    # A framework has a fixed set of dimensions, and those that are not given have the size 1.
    if framework not in _FRAMEWORK_DIMS:
        raise UsageError(f"{where}: unknown layout: {suggest_name(framework, _FRAMEWORK_DIMS)}")
    known = _FRAMEWORK_DIMS[framework]
    for name in sizes:
        if name not in known:
            raise UsageError(
                f"{where}: {framework} has no {name} that makes groups: expected {', '.join(known)}"
            )
    if _WILDCARD_SIZE.findall(dimensions) not in ([], ["dp"]):
        raise UsageError(f"{where}: only dp can follow from the number of ranks")
    if framework == "megatron":  # there the experts' tensor parallelism defaults to tp
        sizes.setdefault("etp", sizes.get("tp", 1))
    is_open = bool(wildcard_dimensions) or "dp" not in sizes  # dp takes the ranks that are left
    return Layout(framework=framework, sizes=dict.fromkeys(known, 1) | sizes, is_open=is_open)


def scalable_layout(grouping: Grouping) -> Layout | None:
    """Return the groups as a layout that fits other numbers of ranks too: one dimension grows with
    that number, `dp` if there is one and else the last. Returns None for groups that a file lists
    rank by rank.
    """
    if isinstance(grouping, Layout):
        return msgspec.structs.replace(grouping, is_open=True)
    sizes = {kind.name: kind.size for kind in grouping if isinstance(kind, Grid)}
    if not sizes:
        return None
    growing = "dp" if "dp" in sizes else list(sizes)[-1]
    return Layout(framework=GRID, sizes=sizes, growing=growing)


def make_group_kinds(grouping: Grouping, nranks: int) -> tuple[GroupKind, ...]:
    """Return the kinds of groups (`tp`, `dp` …) of a job of `nranks` ranks, in the order in which
    it creates them. Raises UsageError if a layout does not fit that number.
    """
    if not isinstance(grouping, Layout):  # the groups are spelled out already
        return grouping
    _check_fit(grouping, nranks)
    sizes = grouping.sizes | {grouping.growing: nranks // grouping.ranks_per_replica}
    if grouping.framework == GRID:
        return make_grid(sizes)
    sizes["edp"] = nranks // grouping.ranks_per_expert_replica  # the experts' data parallelism
    if grouping.framework == "megatron":
        return _megatron_groups(sizes)
    return _torchtitan_groups(sizes)


def _check_fit(layout: Layout, nranks: int) -> None:
    """Raise UsageError unless the layout has exactly so many ranks."""
    unit = layout.min_nranks  # the fewest ranks that hold whole replicas of dense and expert layers
    per_replica, per_expert_replica = layout.ranks_per_replica, layout.ranks_per_expert_replica
    given_dp = layout.sizes[layout.growing]
    if nranks % unit or nranks < unit:
        experts = f", of its experts {per_expert_replica}" if unit > per_replica else ""
        raise UsageError(
            f"--groups: a replica of the model has {per_replica} ranks{experts}, and {nranks} "
            f"ranks are no whole number of them: expected a multiple of {unit}, as in -np "
            f"{max(1, nranks // unit) * unit}"
        )
    # An open layout chooses dp itself. Otherwise the user's dp has to be right.
    if not layout.is_open and given_dp * per_replica != nranks:
        raise UsageError(
            f"--groups: dp {given_dp} × {per_replica} ranks of a replica = "
            f"{given_dp * per_replica}, but there are {nranks} ranks (ep is no factor: experts "
            f"share these ranks): give dp={nranks // per_replica}, or leave dp out"
        )


def _make_axes(sizes: dict[str, int], order: str) -> dict[str, Axis]:
    """Return the size and stride of each axis of a grid of ranks. `order` names the axes, as in `tp
    cp dp pp`, and its first one varies fastest.
    """
    grid = make_grid({name: sizes[name] for name in order.split()})
    return {kind.name: Axis(kind.size, kind.stride) for kind in grid}


def _groups_along(axes: dict[str, Axis], dimensions: str, name: str = "") -> Mesh:
    """Return the groups whose members differ only in these dimensions, such as `dp-cp`."""
    varying = dimensions.split("-")
    return Mesh(
        name=name or dimensions,
        within=tuple(axis for dimension, axis in axes.items() if dimension in varying),
        across=tuple(axis for dimension, axis in axes.items() if dimension not in varying),
    )


def _megatron_groups(sizes: dict[str, int]) -> tuple[Mesh, ...]:
    """Return the groups of Megatron Core, in the order in which it makes them. It makes all, even
    those of one rank. Dense layers and experts each arrange the same ranks in a grid of their own.
    """
    dense, experts = _make_axes(sizes, "tp cp dp pp"), _make_axes(sizes, "etp ep edp pp")
    # Each pipeline has an embedding group, of its first and its last stage, and a position
    # embedding group, of its first stage alone.
    stages = dense["pp"]
    across_pipelines = _groups_along(dense, "pp").across
    last_stage_offset = (stages.size - 1) * stages.stride
    first_and_last = (Axis(size=2, stride=last_stage_offset),) if stages.size > 1 else ()
    return (
        *(_groups_along(dense, dims) for dims in ("dp-cp", "dp", "cp", "tp-pp", "tp", "pp")),
        Mesh(name="embedding", within=first_and_last, across=across_pipelines),
        Mesh(name="position-embedding", within=(), across=across_pipelines),
        *(_groups_along(dense, dims) for dims in ("tp-dp-cp", "tp-dp", "tp-cp")),
        *(_groups_along(experts, dims) for dims in ("ep", "etp", "etp-ep", "etp-ep-pp", "edp")),
        _groups_along(dense, "tp-cp-dp-pp", name="optimizer"),
    )


def _torchtitan_groups(sizes: dict[str, int]) -> tuple[Mesh, ...]:
    """Return the groups of torchtitan's meshes for data, loss, dense layers and experts.

    An axis of one rank needs no group, and an axis of all ranks uses their communicator, so both
    are left out. Raises UsageError if no group remains.
    """
    dense = _make_axes(sizes, "tp cp dp dp_replicate pp")
    experts = _make_axes(sizes, "etp ep edp dp_replicate pp")
    kinds = (
        _groups_along(dense, "pp"),
        _groups_along(dense, "dp-dp_replicate", name="batch"),
        _groups_along(dense, "cp"),
        _groups_along(dense, "tp"),
        _groups_along(dense, "cp-dp-dp_replicate", name="loss"),
        _groups_along(dense, "pp", name="dense-pp"),
        _groups_along(dense, "dp_replicate"),
        _groups_along(dense, "cp-dp", name="fsdp"),
        _groups_along(dense, "tp", name="dense-tp"),
        _groups_along(experts, "pp", name="sparse-pp"),
        _groups_along(experts, "dp_replicate", name="sparse-dp_replicate"),
        *([_groups_along(experts, "edp", name="efsdp")] if sizes["ep"] > 1 else []),
        _groups_along(experts, "ep"),
        _groups_along(experts, "etp"),
    )
    if needed := tuple(kind for kind in kinds if kind.size > 1 and kind.count > 1):
        return needed
    raise UsageError(
        "--groups: with a single dimension torchtitan uses the communicator of all ranks, and "
        "makes no group: leave --groups out"
    )
