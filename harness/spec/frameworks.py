"""The process groups that each release of Megatron Core and torchtitan makes.

Sources: `initialize_model_parallel` of Megatron Core and `build_mesh` of torchtitan, with their
default settings. Experts have a grid of their own over the same ranks, so their groups overlap
those of the dense layers.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.groups import Axis, Mesh, make_grid


class Framework(NamedTuple):
    """One release of a training framework."""

    release: str
    dimensions: tuple[str, ...]
    """The degrees of parallelism that a user may give."""
    make_kinds: Callable[[dict[str, int]], tuple[Mesh, ...]]
    """Returns its kinds of groups, gloo groups included, in the order in which it begins to make
    them. It takes the size of each dimension, and of `edp`, the experts' data parallelism.
    """
    gloo: bool | None = None
    """Whether the layout has gloo groups unless the user says so; None if it never has any."""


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


def _with_gloo_copy(kind: Mesh) -> tuple[Mesh, Mesh]:
    return kind, msgspec.structs.replace(kind, name=f"{kind.name}-gloo", backend="gloo")


def _megatron_kinds(sizes: dict[str, int], has_gtp: bool) -> tuple[Mesh, ...]:
    """Return the groups of Megatron Core. It makes all, even those of one rank. Since 0.19 it has
    the axis `gtp_remat` (`has_gtp`), which adds three kinds even at its default size of 1.
    """
    dense, experts = _make_axes(sizes, "tp cp dp pp"), _make_axes(sizes, "etp ep edp pp")
    # Each pipeline has an embedding group, of its first and its last stage, and a position
    # embedding group, of its first stage alone.
    stages = dense["pp"]
    across_pipelines = _groups_along(dense, "pp").across
    last_stage_offset = (stages.size - 1) * stages.stride
    first_and_last = (Axis(size=2, stride=last_stage_offset),) if stages.size > 1 else ()
    kinds = (
        _groups_along(dense, "gtp"),
        *_with_gloo_copy(_groups_along(dense, "dp-cp")),
        *_with_gloo_copy(_groups_along(dense, "dp")),
        *(_groups_along(dense, dims) for dims in ("cp", "tp-pp", "tp", "pp")),
        Mesh(name="embedding", within=first_and_last, across=across_pipelines),
        Mesh(name="position-embedding", within=(), across=across_pipelines),
        *(_groups_along(dense, dims) for dims in ("tp-dp-cp", "tp-dp", "tp-cp")),
        *(_groups_along(experts, dims) for dims in ("egtp", "ep", "etp", "etp-ep", "etp-ep-pp")),
        _groups_along(experts, "etp-ep-egtp-pp"),
        *_with_gloo_copy(_groups_along(experts, "edp")),
        _groups_along(dense, "tp-cp-dp-pp", name="optimizer"),
    )
    return tuple(kind for kind in kinds if has_gtp or "gtp" not in kind.name)


# The axes of torchtitan's meshes, as the name of each kind and the dimensions along which it lies.
# Where several meshes have an axis, the one from which torchtitan takes it has the plain name.
_DATA_MESH = {"pp": "pp", "batch": "dp-dp_replicate", "cp": "cp", "tp": "tp"}
_LOSS_MESH = {"loss": "cp-dp-dp_replicate"}
_DENSE_MESH = {
    "dense-pp": "pp",
    "dp_replicate": "dp_replicate",
    "dp_shard": "dp",
    "dense-cp": "cp",
    "dense-tp": "tp",
}
_SPARSE_MESH = {"sparse-pp": "pp", "sparse-dp_replicate": "dp_replicate"}
_TORCHTITAN_0_2_2 = (
    _DATA_MESH
    | _LOSS_MESH
    | {"dense-pp": "pp", "dp_replicate": "dp_replicate", "fsdp": "cp-dp", "dense-tp": "tp"},
    _SPARSE_MESH | {"efsdp": "edp", "ep": "ep", "etp": "etp"},
)
_TORCHTITAN_0_3 = (
    _DATA_MESH
    | _LOSS_MESH
    | _DENSE_MESH
    | {"spmd-pp": "pp", "dp": "dp-dp_replicate", "spmd-cp": "cp", "spmd-tp": "tp"},
    _SPARSE_MESH | {"efsdp": "edp", "ep": "ep"},
)
_TORCHTITAN_0_4 = (
    _DENSE_MESH | {"pp": "pp", "dp": "dp-dp_replicate", "cp": "cp", "tp": "tp"} | _LOSS_MESH,
    _SPARSE_MESH | {"edp_shard": "edp", "ep": "ep"},
)


def _torchtitan_kinds(
    meshes: tuple[dict[str, str], dict[str, str]], sizes: dict[str, int]
) -> tuple[Mesh, ...]:
    """Return the groups along the axes of torchtitan's meshes: those over the grid of the dense
    layers, then those over the grid of the experts.

    It gives PyTorch's fake back end to the axes that it does not need. Any other axis of all ranks
    uses their communicator, and is left out.
    """
    dense = _make_axes(sizes, "tp cp dp dp_replicate pp")
    experts = _make_axes({"etp": 1} | sizes, "etp ep edp dp_replicate pp")
    kinds = []
    for axes, dimensions_by_name in zip((dense, experts), meshes, strict=True):
        for name, dimensions in dimensions_by_name.items():
            kind = _groups_along(axes, dimensions, name)
            if dimensions == "edp":
                is_needed = sizes["ep"] > 1
            else:
                is_needed = kind.size > 1 or name in ("dp_shard", "loss")
            if not is_needed:
                kinds.append(msgspec.structs.replace(kind, backend="fake"))
            elif kind.count > 1:
                kinds.append(kind)
    return tuple(kinds)


def _torchtitan_communicators(sizes: dict[str, int]) -> tuple[Mesh, ...]:
    """Return only those groups of torchtitan 0.2.2 that get a communicator. Raises UsageError if
    there are none.
    """
    kinds = _torchtitan_kinds(_TORCHTITAN_0_2_2, sizes)
    if needed := tuple(kind for kind in kinds if kind.backend == "nccl" and kind.size > 1):
        return needed
    raise UsageError(
        "--groups: with a single dimension, torchtitan uses the communicator of all ranks and "
        "creates no group. Leave --groups out."
    )


_MEGATRON_DIMENSIONS = ("tp", "cp", "ep", "dp", "pp", "etp")
_TORCHTITAN_DIMENSIONS = ("tp", "cp", "ep", "dp", "pp", "dp_replicate")
_WITH_ETP = (*_MEGATRON_DIMENSIONS, "dp_replicate")


def _megatron(release: str, has_gtp: bool, gloo: bool = True) -> Framework:
    make_kinds = partial(_megatron_kinds, has_gtp=has_gtp)
    return Framework(f"Megatron Core {release}", _MEGATRON_DIMENSIONS, make_kinds, gloo)


FRAMEWORKS = {
    "megatron": _megatron("0.18", has_gtp=False, gloo=False),
    **{
        f"megatron-0.{minor}": _megatron(f"0.{minor}", has_gtp=minor >= 19)
        for minor in range(14, 22)
    },
    "torchtitan": Framework(
        "torchtitan 0.2.2, without the groups that get no communicator",
        _WITH_ETP,
        _torchtitan_communicators,
    ),
    "torchtitan-0.2.2": Framework(
        "torchtitan 0.2.2", _WITH_ETP, partial(_torchtitan_kinds, _TORCHTITAN_0_2_2)
    ),
    "torchtitan-0.3": Framework(
        "torchtitan 0.3", _TORCHTITAN_DIMENSIONS, partial(_torchtitan_kinds, _TORCHTITAN_0_3)
    ),
    "torchtitan-0.4": Framework(
        "torchtitan 0.4", _TORCHTITAN_DIMENSIONS, partial(_torchtitan_kinds, _TORCHTITAN_0_4)
    ),
}
"""The layouts by name. The two without a release in their name keep their groups for good."""
