"""Refuses the calls that NCCL or gloo would refuse, with the exceptions that PyTorch raises.

The rules of NCCL are those of `ProcessGroupNCCL.cpp`, `NCCLUtils.hpp` and `Utils.hpp` in PyTorch's
`torch/csrc/distributed/c10d`, and each names its function there. Those of gloo are compared with
the real one in `tests/interop/test_script_torchrun.py`. What takes several ranks to see is checked
by the coordinator, in `agreement.py`.
"""

from typing import Any

import torch
import torch.distributed as dist

from emucoll.harness.runtime.script.messages import MESSAGE_OPS
from emucoll.harness.runtime.script.rank import buffers
from emucoll.harness.runtime.script.rank.marks import is_on_gpu
from emucoll.harness.runtime.script.rank.operators import Collective, Tensors

_GLOO_TYPES = {
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
    *(torch.int8, torch.uint8, torch.int32, torch.int64, torch.bool),
}
_FLOAT8_FOR_COPIES = {torch.float8_e4m3fnuz, torch.float8_e5m2fnuz}
_NCCL_TYPES = {*_GLOO_TYPES, torch.float8_e4m3fn, torch.float8_e5m2, *_FLOAT8_FOR_COPIES}
_BITWISE = ("band", "bor", "bxor")
_CONTIGUOUS_INPUT = (
    *("allreduce_", "broadcast_", "reduce_", "allgather_", "_allgather_base_", "gather_"),
    *("alltoall_", "alltoall_base_"),
)
_CONTIGUOUS_OUTPUT = ("_allgather_base_", "reduce_scatter_", "alltoall_", "alltoall_base_")
"""The operators for which NCCL's backend calls `check_gpu_single_tensor`."""
_MEMORY_FORMATS = (torch.contiguous_format, torch.channels_last, torch.channels_last_3d)


def refused[Error: BaseException](error: Error) -> Error:
    """Mark an exception as one that a real job raises too, whatever its other ranks do."""
    error.emucoll_is_refusal = True  # type: ignore[attr-defined]
    return error


def is_refusal(error: BaseException) -> bool:
    """Return whether `refused` has marked an exception."""
    return hasattr(error, "emucoll_is_refusal")


def nccl_error(text: str) -> BaseException:
    """Return the exception for an error of NCCL itself."""
    error: BaseException = dist.DistBackendError(f"NCCL error: {text}")
    return refused(error)


def check(library: str, operator: str, collective: Collective, size: int) -> None:
    """Raise what PyTorch raises for a call of an operator in a group of `size` ranks."""
    if collective.peer is not None and not 0 <= collective.peer < size:
        role = "peer" if collective.op in MESSAGE_OPS else "root"
        text = f"invalid {role} rank: {collective.peer}, in a group of {size} ranks"
        raise nccl_error(text) if library == "nccl" else RuntimeError(text)
    for inputs, outputs in collective.parts:
        if not (inputs or outputs):
            continue
        if (inputs or outputs)[0].is_complex():
            _check_complex_reduction(collective)
        if library == "nccl":
            _check_nccl_types(operator, collective, inputs, outputs)
            _check_nccl_layout(operator, collective, inputs, outputs)
        else:
            _check_gloo_types(collective, (inputs or outputs)[0].dtype)
            _check_gloo_layout(collective, inputs, outputs, size)
        _check_sizes(library, collective, inputs, outputs, size)


def can_gloo_carry(operator: str, collective: Collective, size: int) -> bool:
    """Return whether `--real all` can leave a call to the real gloo. Messages follow other rules in
    NCCL, and NCCL's `all_gather` and `reduce_scatter` take more shapes.
    """
    if collective.op not in ("all_gather", "reduce_scatter"):
        return collective.op not in MESSAGE_OPS
    try:
        check("gloo", operator, collective, size)
    except RuntimeError:
        return False
    return True


def _check_complex_reduction(collective: Collective) -> None:
    """The backends reduce the real and the imaginary parts apart (`isComplexViewAsRealAllowed`)."""
    if collective.reduction not in (None, "sum", "avg", "premul_sum"):
        text = f"{collective.op} does not support {collective.reduction} on complex tensors"
        raise refused(RuntimeError(text))


def _check_nccl_types(
    operator: str, collective: Collective, inputs: Tensors, outputs: Tensors
) -> None:
    dtype, reduction = (inputs or outputs)[0].dtype, collective.reduction
    if operator in ("recv_any_source_", "allgather_coalesced_"):
        name = "recvAnysource" if collective.op == "recv" else "allgather_coalesced"
        raise refused(NotImplementedError(f"ProcessGroupNCCL does not support {name}"))
    if dtype.to_real() not in _NCCL_TYPES:  # getNcclDataType
        text = f"Input tensor data type is not supported for NCCL process group: {dtype}"
        raise refused(TypeError(text))
    # getNcclReduceOp and isUnsupportedFloat8
    if reduction in _BITWISE:
        raise refused(ValueError(f"Cannot use ReduceOp.{reduction.upper()} with NCCL"))
    if reduction == "avg" and dtype == torch.bool:
        raise refused(TypeError("Cannot use ReduceOp.AVG with boolean inputs"))
    if reduction == "premul_sum" and not dtype.is_floating_point:
        raise refused(TypeError("PreMulSum Data type must be half, float, bfloat16 or double"))
    if reduction and dtype in _FLOAT8_FOR_COPIES:
        raise refused(RuntimeError("Unsupported Float8 type for NCCL reduction"))
    if operator in ("_allgather_base_", "_reduce_scatter_base_") and outputs[0].dtype != dtype:
        raise refused(TypeError("output tensor must have the same type as input tensor"))


def _check_nccl_layout(
    operator: str, collective: Collective, inputs: Tensors, outputs: Tensors
) -> None:
    if (inputs or outputs)[0].layout != torch.strided:  # allreduce_sparse
        text = f"NCCL does not support {collective.op} with sparse tensors."
        raise refused(RuntimeError(f"{text} Please use dense tensors instead."))
    if collective.op in MESSAGE_OPS and not _is_dense((inputs or outputs)[0]):
        raise refused(ValueError("Tensors for P2P must be non-overlapping and dense"))
    if operator == "allreduce_coalesced_" and not _is_dense(inputs[0]):
        raise refused(ValueError("Tensors must be non-overlapping and dense"))
    checked = (inputs if operator in _CONTIGUOUS_INPUT else []) + (
        outputs if operator in _CONTIGUOUS_OUTPUT else []
    )
    for tensor in checked:
        if not any(tensor.is_contiguous(memory_format=order) for order in _MEMORY_FORMATS):
            raise refused(ValueError("Tensors must be contiguous"))


def _is_dense(tensor: Any) -> bool:
    """Return whether a tensor is contiguous after its dimensions have been reordered."""
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return bool(tensor.data.permute(order).is_contiguous())


def _check_gloo_types(collective: Collective, dtype: Any) -> None:
    reduction = collective.reduction
    if dtype.to_real() not in _GLOO_TYPES and collective.op not in MESSAGE_OPS:
        raise refused(RuntimeError("Invalid scalar type"))
    if reduction in _BITWISE and dtype.is_floating_point:
        text = f"Cannot use ReduceOp.{reduction.upper()} with non-integral dtype"
        raise refused(RuntimeError(text))
    if reduction == "premul_sum":
        raise refused(RuntimeError("Cannot use ReduceOp.PREMUL_SUM with Gloo"))
    if reduction == "avg" and not dtype.is_floating_point:
        text = f"result type Float can't be cast to the desired output type {dtype}"
        raise refused(RuntimeError(text))


def _check_gloo_layout(
    collective: Collective, inputs: Tensors, outputs: Tensors, size: int
) -> None:
    first = (inputs or outputs)[0]
    if collective.op in MESSAGE_OPS and not first.is_contiguous():
        raise refused(RuntimeError("input tensor has to be contiguous"))
    if collective.op in MESSAGE_OPS and is_on_gpu(first):  # it hands the pointer to a socket
        raise refused(RuntimeError(f"gloo cannot {collective.op} a tensor on a GPU (Bad address)"))
    if collective.op == "all_to_all" and len(inputs) == 1:
        if not (first.is_contiguous() and outputs[0].is_contiguous()):
            raise refused(ValueError("Tensors must be contiguous"))
    elif collective.op in ("all_gather", "all_to_all"):
        _check_gloo_shapes(collective.op, outputs, first, size)
    elif collective.op == "reduce_scatter":
        _check_gloo_shapes(collective.op, inputs, outputs[0], size)
    if inputs and outputs and outputs[0].dtype != first.dtype:
        raise refused(RuntimeError(f"ProcessGroupGloo::{collective.op}: invalid tensor type"))


def _check_gloo_shapes(op: str, whole: Tensors, part: Any, size: int) -> None:
    shapes = {tensor.shape for tensor in whole}
    if len(whole) == 1 and whole[0].dim():  # gloo cuts it along its first dimension
        shapes = {torch.Size((-(-len(whole[0]) // size), *whole[0].shape[1:]))}
    elif op == "reduce_scatter" and part.shape in shapes:
        return  # only the rank's own input needs the shape of its output
    if others := shapes - {part.shape}:
        raise RuntimeError(
            f"ProcessGroupGloo::{op}: invalid tensor size (expected {tuple(part.shape)}, got "
            f"{tuple(others.pop())})"
        )


def as_gloo_divides(collective: Collective, size: int) -> Collective:
    """Without splits, gloo divides the bytes of an all-to-all, even if that cuts numbers apart.
    Since PyTorch 2.16, it refuses such a call as NCCL does.
    """
    if torch.__version__ >= "2.16":
        return collective
    if collective.op != "all_to_all" or collective.splits or collective.output_splits:
        return collective
    inputs, outputs = collective.parts[0]
    if len(inputs) != 1 or inputs[0].numel() % size == 0:
        return collective
    _check_gloo_types(collective, inputs[0].dtype)
    _check_gloo_layout(collective, inputs, outputs, size)
    sent, received = (tensors[0].data.view(-1).view(torch.uint8) for tensors in (inputs, outputs))
    return collective._replace(parts=[([sent], [received])])


def _check_sizes(
    library: str, collective: Collective, inputs: Tensors, outputs: Tensors, size: int
) -> None:
    """Sizes are often computed from answers, so these errors do not count as refusals."""
    op, error = collective.op, ValueError if library == "nccl" else RuntimeError
    if op == "all_to_all":
        _check_splits(collective.splits, inputs, size)
        _check_splits(collective.output_splits, outputs, size)
        return
    if op not in ("all_gather", "gather", "scatter", "reduce_scatter") or not (inputs and outputs):
        return
    is_gather = op in ("all_gather", "gather")
    whole, part, name = (outputs, inputs, "output") if is_gather else (inputs, outputs, "input")
    if len(whole) not in (1, size):
        raise error(f"{op}: the {name} list has {len(whole)} tensors, in a group of {size} ranks")
    sizes = {tensor.numel() for tensor in whole}
    if op in ("gather", "scatter") and len(whole) == size:  # assertTypeAndSizesMatch
        if {tensor.shape for tensor in whole} != {part[0].shape}:
            raise error(f"{op}: invalid tensor size (expected {tuple(part[0].shape)})")
    elif len(sizes) == 1 and buffers.count_elements(whole) != size * part[0].numel():
        raise error(
            f"{op}: the {name} has {buffers.count_elements(whole)} elements instead of "
            f"{size * part[0].numel()}"
        )


def _check_splits(splits: list[int] | None, tensors: Tensors, size: int) -> None:
    """These are the errors of `checkSplitSizes`."""
    if len(splits or tensors) != size and (splits or len(tensors) > 1):
        raise RuntimeError("Number of tensor splits not equal to group size")
    if splits is not None and sum(splits) != tensors[0].numel():
        raise RuntimeError("Split sizes doesn't match total dim 0 size")
    if splits is None and len(tensors) == 1 and tensors[0].numel() % size:
        raise RuntimeError("Tensor's dim 0 does not divide equally across group size")
