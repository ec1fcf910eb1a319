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
_DIMENSIONS = {
    "megatron": ("tp", "cp", "ep", "dp", "pp", "etp"),
    "torchtitan": ("tp", "cp", "ep", "dp", "pp", "etp", "dp_replicate"),
}
_FRAMEWORK = re.compile(r"\s*([A-Za-z-]{1,32})\s*:(.*=.*)", re.DOTALL)
_OPEN_SIZE = re.compile(r"([\w-]{1,32})\s*=\s*(?:\*|-1\b)")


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
        sizes = {**self.sizes, self.growing: "*"}
        prefix = "" if self.framework == GRID else f"{self.framework}:"
        return prefix + ",".join(f"{name}={size}" for name, size in sizes.items())

    @property
    def replica(self) -> int:
        """The ranks of one replica of the dense layers: the product of their fixed dimensions."""
        excluded = (self.growing,) if self.framework == GRID else (self.growing, "ep", "etp")
        return math.prod(size for name, size in self.sizes.items() if name not in excluded)

    @property
    def expert_replica(self) -> int:
        """The ranks of one replica of the expert layers: the product of their fixed dimensions."""
        names = () if self.framework == GRID else ("etp", "ep", "pp", "dp_replicate")
        return math.prod(self.sizes.get(name, 1) for name in names)

    @property
    def unit(self) -> int:
        """The fewest ranks that have this layout. All other numbers are its multiples."""
        return math.lcm(self.replica, self.expert_replica)


Grouping: TypeAlias = Layout | tuple[GroupKind, ...]
"""The value of `--groups`."""


def parse_grouping(text: str) -> Grouping:
    """Parse `megatron:tp=8,pp=16`, `tp=8,dp=*`, or what `parse_groups` does. Raises UsageError."""
    framework_match, open_dimensions = _FRAMEWORK.fullmatch(text), _OPEN_SIZE.findall(text)
    if (bare_name := text.strip(" :").lower()) in _DIMENSIONS and not os.path.exists(text):
        raise UsageError(
            f"--groups {bare_name} needs the degrees of parallelism: {bare_name}:tp=8,pp=16"
        )
    if os.path.exists(text) or not (framework_match or open_dimensions):
        return parse_groups(text)
    where = f"--groups {quoted(text)}"
    if len(open_dimensions) > 1:
        raise UsageError(f"{where}: only one size can follow from the number of ranks")
    framework, dimensions = GRID, text
    if framework_match:
        framework, dimensions = map(str.lower, framework_match.groups())
        dimensions = dimensions.replace("dp_shard", "dp")  # torchtitan's name for it
    # An open size is 1 for now; `make_group_kinds` replaces it, given the number of ranks.
    kinds = parse_groups(_OPEN_SIZE.sub(r"\1=1", dimensions), user_text=text)
    sizes = {kind.name: kind.size for kind in kinds}
    if not framework_match:
        return Layout(framework=GRID, sizes=sizes, growing=open_dimensions[0])
    if framework not in _DIMENSIONS:
        raise UsageError(f"{where}: unknown layout: {suggest_name(framework, _DIMENSIONS)}")
    known = _DIMENSIONS[framework]
    for name in sizes:
        if name not in known:
            raise UsageError(
                f"{where}: {framework} has no {name} that makes groups: expected {', '.join(known)}"
            )
    if _OPEN_SIZE.findall(dimensions) not in ([], ["dp"]):
        raise UsageError(f"{where}: only dp can follow from the number of ranks")
    if framework == "megatron":
        sizes.setdefault("etp", sizes.get("tp", 1))
    is_open = bool(open_dimensions) or "dp" not in sizes
    return Layout(framework=framework, sizes=dict.fromkeys(known, 1) | sizes, is_open=is_open)


def scalable_layout(grouping: Grouping) -> Layout | None:
    """Return a layout that fits other numbers of ranks too, because `dp` grows, or else the last
    dimension. Returns None for groups that a file lists rank by rank.
    """
    if isinstance(grouping, Layout):
        return msgspec.structs.replace(grouping, is_open=True)
    sizes = {kind.name: kind.size for kind in grouping if isinstance(kind, Grid)}
    if not sizes:
        return None
    return Layout(framework=GRID, sizes=sizes, growing="dp" if "dp" in sizes else [*sizes][-1])


def make_group_kinds(grouping: Grouping, nranks: int) -> tuple[GroupKind, ...]:
    """Return the kinds of groups of so many ranks, in the order in which they are made. Raises
    UsageError if a layout does not fit the number.
    """
    if not isinstance(grouping, Layout):
        return grouping
    _check_fit(grouping, nranks)
    sizes = grouping.sizes | {grouping.growing: nranks // grouping.replica}
    if grouping.framework == GRID:
        return make_grid(sizes)
    sizes["edp"] = nranks // grouping.expert_replica
    if grouping.framework == "megatron":
        return _megatron_groups(sizes)
    return _torchtitan_groups(sizes)


def _check_fit(layout: Layout, nranks: int) -> None:
    """Raise UsageError unless the layout has exactly so many ranks."""
    unit, given = layout.unit, layout.sizes[layout.growing]
    if nranks % unit or nranks < unit:
        experts = f", of its experts {layout.expert_replica}" if unit > layout.replica else ""
        raise UsageError(
            f"--groups: a replica of the model has {layout.replica} ranks{experts}, and {nranks} "
            f"ranks are no whole number of them: expected a multiple of {unit}, as in -np "
            f"{max(1, nranks // unit) * unit}"
        )
    if not layout.is_open and given * layout.replica != nranks:
        raise UsageError(
            f"--groups: dp {given} × {layout.replica} ranks of a replica = "
            f"{given * layout.replica}, but there are {nranks} ranks (ep is no factor: experts "
            f"share these ranks): give dp={nranks // layout.replica}, or leave dp out"
        )


def _make_axes(sizes: dict[str, int], order: str) -> dict[str, Axis]:
    """Return the axes of a grid whose first dimension in `order` varies fastest."""
    grid = make_grid({name: sizes[name] for name in order.split()})
    return {kind.name: Axis(kind.size, kind.stride) for kind in grid}


def _groups_along(axes: dict[str, Axis], dimensions: str, name: str = "") -> Mesh:
    """Return the groups whose members differ only in these dimensions, such as `dp-cp`."""
    inner = dimensions.split("-")
    return Mesh(
        name=name or dimensions,
        within=tuple(axis for dimension, axis in axes.items() if dimension in inner),
        across=tuple(axis for dimension, axis in axes.items() if dimension not in inner),
    )


def _megatron_groups(sizes: dict[str, int]) -> tuple[Mesh, ...]:
    """Return Megatron's groups. It makes all of them, even those of one rank."""
    dense, experts = _make_axes(sizes, "tp cp dp pp"), _make_axes(sizes, "etp ep edp pp")
    stages, pipelines = dense["pp"], _groups_along(dense, "pp").across
    first_and_last = (Axis(2, (stages.size - 1) * stages.stride),) if stages.size > 1 else ()
    return (
        *(_groups_along(dense, dims) for dims in ("dp-cp", "dp", "cp", "tp-pp", "tp", "pp")),
        Mesh(name="embedding", within=first_and_last, across=pipelines),
        Mesh(name="position-embedding", within=(), across=pipelines),
        *(_groups_along(dense, dims) for dims in ("tp-dp-cp", "tp-dp", "tp-cp")),
        *(_groups_along(experts, dims) for dims in ("ep", "etp", "etp-ep", "etp-ep-pp", "edp")),
        _groups_along(dense, "tp-cp-dp-pp", "optimizer"),
    )


def _torchtitan_groups(sizes: dict[str, int]) -> tuple[Mesh, ...]:
    """Return the groups of torchtitan's meshes for data, loss, dense layers and experts. An axis of
    one rank or of all needs none. Raises UsageError if none is left.
    """
    dense = _make_axes(sizes, "tp cp dp dp_replicate pp")
    experts = _make_axes(sizes, "etp ep edp dp_replicate pp")
    kinds = (
        _groups_along(dense, "pp"),
        _groups_along(dense, "dp-dp_replicate", "batch"),
        _groups_along(dense, "cp"),
        _groups_along(dense, "tp"),
        _groups_along(dense, "cp-dp-dp_replicate", "loss"),
        _groups_along(dense, "pp", "dense-pp"),
        _groups_along(dense, "dp_replicate"),
        _groups_along(dense, "cp-dp", "fsdp"),
        _groups_along(dense, "tp", "dense-tp"),
        _groups_along(experts, "pp", "sparse-pp"),
        _groups_along(experts, "dp_replicate", "sparse-dp_replicate"),
        *([_groups_along(experts, "edp", "efsdp")] if sizes["ep"] > 1 else []),
        _groups_along(experts, "ep"),
        _groups_along(experts, "etp"),
    )
    if needed := tuple(kind for kind in kinds if kind.size > 1 and kind.count > 1):
        return needed
    raise UsageError(
        "--groups: with a single dimension torchtitan uses the communicator of all ranks, and "
        "makes no group: leave --groups out"
    )
