"""Skips the operators of a model that is too large to compute on a CPU.

PyTorch's meta kernels give the shapes of an operator's results. Each result is an ordinary tensor
whose pages are never written, so it takes no memory here, and views, autograd and FSDP treat it
like any other. Its values are placeholders: zeros, or ones in a small tensor such as a loss.
"""

import ctypes
import math
import mmap
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_map_only

from emucoll.harness.formatting import format_bytes
from emucoll.harness.runtime.script.messages import Trust
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import (
    GPU_MEMORY,
    gpu_of,
    storage_of,
    tensors_in,
    trust_of,
)
from emucoll.harness.runtime.script.rank.meter import UnreadBytes

_COMPUTED_BYTES, _COMPUTED_PRODUCTS = 512 << 20, 1e11
"""A rank computes everything while its GPU holds less, and until it has multiplied this often."""
_LARGE_FLOAT_BYTES, _LARGE_BYTES = 1 << 20, 256 << 20
"""Smaller operators are always computed. Indices and masks often steer the script, so operators
that yield those have the higher limit.
"""
_FEW_ELEMENTS = 1 << 16
"""Asking the meta kernel takes longer than an operator whose arguments are as small as this."""
_SKIPPED_NAMESPACES = ("aten", "fsdp")
"""Other operators may communicate, or have other effects."""
_PRODUCT = re.compile(r"mm$|convolution|attention")
_ONE_TYPE = ("mm", "addmm", "bmm", "baddbmm", "convolution")
_ZEROS = re.compile(r"(new_)?(empty|zeros)(_like|_strided|_permuted)?|zero_")
_OVERWRITING = ("copy_", "fill_", "zero_", "normal_", "uniform_", "_foreach_copy_")
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_UNRESERVED = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE
_OWN_MAPPING_BYTES = 4 << 20
"""A process may have only 65,530 mappings, so smaller tensors get none of their own."""
_CPU, _META = torch.device("cpu"), torch.device("meta")
_FAKE_MODE = torch._C._TorchDispatchModeKey.FAKE
_empty_strided = torch.ops.aten.empty_strided.default
_libc = ctypes.CDLL(None)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)


class Skipped(NamedTuple):
    """What an operator returns in place of its result."""

    result: Any
    trust: Trust


class _Kind(NamedTuple):
    name: str
    may_be_skipped: bool
    is_product: bool
    written: tuple[tuple[int, str, bool], ...]
    """Each argument that it changes: its position, its name, and whether it is also read."""


@cache
def _kind_of(operator: Any) -> _Kind:
    name = operator._schema.name.partition("::")[2]
    needs_real_kernel = {
        *(torch.Tag.inplace_view, torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape)
    }
    # Indexing has a dynamic shape only with a mask, and the loss reads just one value of each row.
    is_excluded = name == "nll_loss_forward" or (
        name != "index" and bool(needs_real_kernel & set(operator.tags))
    )
    return _Kind(
        name=name,
        may_be_skipped=operator.namespace in _SKIPPED_NAMESPACES
        and not (operator.is_view or is_excluded),
        is_product=_PRODUCT.search(name) is not None,
        written=tuple(
            (position, argument.name, not (argument.kwarg_only or name in _OVERWRITING))
            for position, argument in enumerate(operator._schema.arguments)
            if argument.alias_info and argument.alias_info.is_write
        ),
    )


def is_too_large(nbytes: int, has_only_floats: bool, trust: Trust, new_bytes: int = 0) -> bool:
    """Return whether work on so many bytes of the GPU is skipped. `trust` is that of its inputs."""
    if LINK.job.uses_gloo:  # that run exists to be exact
        return False
    is_large = nbytes >= (_LARGE_FLOAT_BYTES if has_only_floats else _LARGE_BYTES)
    is_over_budget = GPU_MEMORY.allocated + new_bytes > _COMPUTED_BYTES
    return is_large and (trust == Trust.PLACEHOLDER or is_over_budget)


class _Plan:
    """One call of an operator, as its meta kernel describes it. Raises what that kernel raises."""

    def __init__(self, operator: Any, arguments: Any, keywords: dict[str, Any]) -> None:
        self._kind, self._originals = _kind_of(operator), dict[int, Any]()
        meta_arguments, meta_keywords = tree_map_only(
            torch.Tensor, self._to_meta, (arguments, keywords)
        )
        if any(argument.name == "device" for argument in operator._schema.arguments):
            meta_keywords["device"] = _META
        if "generator" in meta_keywords:
            meta_keywords["generator"] = None
        self._result = operator(*meta_arguments, **meta_keywords)
        self._written: list[tuple[Any, bool]] = []
        for position, name, is_read in self._kind.written:
            is_positional = position < len(meta_arguments)
            value = meta_arguments[position] if is_positional else meta_keywords.get(name)
            self._written += ((tensor, is_read) for tensor in tensors_in((value,)))
        self.inputs = list(tensors_in((*meta_arguments, *meta_keywords.values())))
        self.new = [t for t in tensors_in((self._result,)) if id(t) not in self._originals]
        self.outputs = [*self.new, *(tensor for tensor, _ in self._written)]

    def _to_meta(self, tensor: Any) -> Any:
        meta = _empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=_META)
        self._originals[id(meta)] = tensor
        return meta

    @property
    def returns_view(self) -> bool:
        """True if a result is a view of an input. Some schemas do not declare their views."""
        inputs = {storage_of(tensor)._cdata for tensor in self.inputs}
        return any(storage_of(tensor)._cdata in inputs for tensor in self.new)

    def carry_out(self, gpu: int) -> Skipped:
        """Allocate the results, and leave the written tensors as good as they are."""
        are_zeros = _ZEROS.fullmatch(self._kind.name) is not None
        for meta, is_read in self._written:
            if (tensor := self._originals[id(meta)]).shape != meta.shape:
                tensor.resize_(meta.shape)
            if not is_read:
                are_zeros &= discard(tensor)

        tensors = dict(self._originals)
        for meta in self.new:
            tensor = tensors[id(meta)] = _allocate(meta, gpu)
            # Scripts divide by a norm, and take the logarithm of a loss.
            if tensor.is_floating_point() and tensor.nbytes < _LARGE_FLOAT_BYTES and not are_zeros:
                tensor.fill_(1)
        result = tree_map_only(torch.Tensor, lambda meta: tensors[id(meta)], self._result)
        return Skipped(result, Trust.EXACT if are_zeros else Trust.PLACEHOLDER)


class _Budget:
    products = 0.0


def skip_if_large(
    operator: Any, arguments: Any, keywords: dict[str, Any], gpu: int, trust: Trust
) -> Skipped | None:
    """Return None if the operator is to be computed. `trust` is that of its inputs."""
    kind = _kind_of(operator)
    count = count_elements((*arguments, *keywords.values()))
    if kind.name == "embedding_dense_backward":
        count += arguments[2] * arguments[0].shape[-1]
    # DTensor works out its shapes with fake tensors, which need no help.
    if not kind.may_be_skipped or count < _FEW_ELEMENTS or torch._C._get_dispatch_mode(_FAKE_MODE):
        return None
    inputs = list(tensors_in((*arguments, *keywords.values())))
    if any(tensor.layout != torch.strided or tensor.is_nested for tensor in inputs):
        return None
    # Most operators yield little more than they take, so the meta kernel need not be asked.
    most_bytes = 8 * count
    if not (kind.is_product or is_too_large(most_bytes, True, trust, most_bytes)):
        return None
    try:
        plan = _Plan(operator, arguments, keywords)
    except Exception:  # if the call is wrong, the real kernel says why
        return None
    if plan.returns_view or not plan.outputs or _is_refused(kind, operator, inputs):
        return None
    new_bytes = sum(tensor.nbytes for tensor in plan.new)
    nbytes = new_bytes + sum(tensor.nbytes for tensor in plan.inputs)
    has_only_floats = kind.is_product or all(t.is_floating_point() for t in plan.outputs)
    if is_too_large(nbytes, has_only_floats, trust, new_bytes):
        if _holds_everywhere(operator, arguments, keywords, plan):
            # A single element stands for all, so that they need no memory.
            true = torch.ones((), dtype=torch.bool, device=_CPU)
            return Skipped(true.expand(plan.new[0].shape), Trust.PLACEHOLDER)
        return plan.carry_out(gpu)
    if kind.is_product and not LINK.job.uses_gloo:
        # This is exact for a product of matrices, and close for attention and convolutions.
        sizes = sorted(tensor.numel() for tensor in (*plan.inputs, *plan.new))
        _Budget.products += math.sqrt(math.prod(sizes[-3:]))
        if _Budget.products > _COMPUTED_PRODUCTS:
            return plan.carry_out(gpu)
    return None


def _holds_everywhere(operator: Any, arguments: Any, keywords: dict[str, Any], plan: _Plan) -> bool:
    """Return whether a test is true of the first elements, which stand for all. Zeros as its result
    would make a script believe that its gradients are not finite, for example.
    """
    is_test = torch.Tag.pointwise in operator.tags or _kind_of(operator).name in ("all", "any")
    if not is_test or [tensor.dtype for tensor in plan.new] != [torch.bool]:
        return False
    if not all(tensor.numel() for tensor in plan.inputs):
        return False
    firsts = tree_map_only(torch.Tensor, lambda t: t[(slice(1),) * t.dim()], arguments)
    return bool(operator(*firsts, **keywords))


def skip(operator: Any, arguments: Any, keywords: dict[str, Any], gpu: int) -> Skipped | None:
    """Skip an operator that the CPU cannot run. Return None if it has no meta kernel either."""
    try:
        plan = _Plan(operator, arguments, keywords)
    except NotImplementedError:
        return None
    return plan.carry_out(gpu)


def move_to_host(operator: Any, arguments: Any, keywords: dict[str, Any]) -> Skipped | None:
    """Skip the copy of a large placeholder from a GPU. Return None for any other tensor."""
    source, gpu = arguments[0], gpu_of(arguments[0])
    if gpu is None or trust_of(source) != Trust.PLACEHOLDER or source.nbytes < _LARGE_BYTES:
        return None
    moved = _Plan(operator, arguments, keywords).carry_out(gpu)
    storage_of(moved.result).emucoll_is_unread = UnreadBytes(moved.result.nbytes)
    return moved


def fails_with_any_values(operator: Any, arguments: Any, keywords: dict[str, Any]) -> bool:
    """Return whether the shapes and the types alone explain why an operator has failed."""
    kind = _kind_of(operator)
    if not kind.may_be_skipped or kind.name.startswith(("index", "_index", "repeat_interleave")):
        return False
    try:
        _Plan(operator, arguments, keywords)
    except RuntimeError as error:
        return not isinstance(error, NotImplementedError) and "meta" not in str(error).lower()
    except Exception:
        return False
    return _is_refused(kind, operator, list(tensors_in(arguments)))


def count_elements(values: Iterable[Any]) -> int:
    """Count the elements of an operator's tensors, and of the shapes among its arguments."""
    count = 0
    for value in values:
        if isinstance(value, torch.Tensor):
            count += value.numel()
        elif isinstance(value, (list, tuple)) and value:
            count += abs(math.prod(value)) if type(value[0]) is int else count_elements(value)
    return count


def _is_refused(kind: _Kind, operator: Any, inputs: list[Any]) -> bool:
    """Find the common mistakes that the meta kernels overlook."""
    if kind.name == "embedding":
        weight, indices = inputs
        if indices.numel() and trust_of(indices) == Trust.EXACT:
            return bool(indices.min() < 0 or indices.max() >= len(weight))
    is_plain = kind.name in _ONE_TYPE and operator._overloadname == "default"
    return is_plain and len({tensor.dtype for tensor in inputs}) > 1


def _allocate(meta: Any, gpu: int) -> Any:
    """Return a tensor of zeros that takes no memory."""
    shape, stride, nbytes = meta.shape, meta.stride(), storage_of(meta).nbytes()
    with suppress(RuntimeError):
        tensor = _empty_strided(shape, stride, dtype=meta.dtype, device=_CPU)
        release_pages(tensor.data_ptr(), nbytes, _unreserve)
        return tensor
    # Linux refuses to reserve more than this machine has. A mapping can do without reserving, but
    # its storage cannot be resized.
    require_room(nbytes, gpu)
    pages = mmap.mmap(-1, nbytes, flags=_UNRESERVED)
    return torch.frombuffer(pages, dtype=meta.dtype).as_strided(shape, stride).data


def require_room(nbytes: int, gpu: int) -> None:
    """Raise CUDA's error if a tensor does not fit on a GPU."""
    if nbytes > LINK.job.gpu_memory_bytes - GPU_MEMORY.allocated_on[gpu]:
        raise torch.OutOfMemoryError(
            f"CUDA out of memory. Tried to allocate {format_bytes(nbytes)}. GPU {gpu} has a total "
            f"capacity of {format_bytes(LINK.job.gpu_memory_bytes)}."
        )


def discard(tensor: Any) -> bool:
    """Make zeros of a tensor's elements, and free their memory. Return False if they have gaps."""
    # FSDP frees a storage while its views remain.
    if is_contiguous := bool(tensor.is_contiguous() and storage_of(tensor).nbytes()):
        release_pages(tensor.data_ptr(), tensor.nbytes, _unreserve)
    return is_contiguous


def _drop(address: int, nbytes: int) -> None:
    _libc.madvise(address, nbytes, mmap.MADV_DONTNEED)


def _unreserve(address: int, nbytes: int) -> None:
    """The process could not fork its data loaders if it had reserved a whole GPU's memory."""
    if nbytes < _OWN_MAPPING_BYTES:
        _drop(address, nbytes)
    else:
        access = mmap.PROT_READ | mmap.PROT_WRITE
        _libc.mmap(address, nbytes, access, _UNRESERVED | _MAP_FIXED, -1, 0)


def release_pages(address: int, nbytes: int, release: Callable[[int, int], None] = _drop) -> None:
    """Make zeros of some memory, and return its whole pages to the system."""
    head = min(nbytes, -address % mmap.PAGESIZE)
    tail = (nbytes - head) % mmap.PAGESIZE
    ctypes.memset(address, 0, head)
    ctypes.memset(address + nbytes - tail, 0, tail)
    if whole := nbytes - head - tail:
        release(address + head, whole)
