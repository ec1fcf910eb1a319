"""Copies between a collective's tensors and flat NumPy arrays, without reading them as the script
would.
"""

from typing import Any

import numpy as np
import torch

from emucoll.harness.runtime.script.fit.tensors import Array
from emucoll.harness.runtime.script.messages import Trust
from emucoll.harness.runtime.script.rank.frames import NotEmulated
from emucoll.harness.runtime.script.rank.marks import mark, marks_of, storage_of
from emucoll.harness.runtime.script.rank.operators import Tensors

as_numpy = torch._C.TensorBase.numpy


def count_elements(tensors: Tensors) -> int:
    """Return the number of elements in all these tensors."""
    return sum(map(torch.Tensor.numel, tensors))


def as_one(tensors: Tensors) -> Tensors:
    """Return a single view of tensors that follow each other in memory, and else the tensors."""
    first = tensors[0]
    if len(tensors) == 1 or not first.numel():
        return tensors
    addresses = range(
        first.data_ptr(), first.data_ptr() + len(tensors) * first.nbytes, first.nbytes
    )
    are_adjacent = (
        list(map(torch.Tensor.data_ptr, tensors)) == list(addresses)
        and count_elements(tensors) == len(tensors) * first.numel()
        and storage_of(first) is storage_of(tensors[-1])
        and first.is_contiguous()
    )
    return (
        [first.data.as_strided((len(tensors) * first.numel(),), (1,))] if are_adjacent else tensors
    )


def read(tensors: Tensors) -> Array:
    """Return the elements of all these tensors. Types that NumPy lacks become float32."""
    if tensors[0].layout != torch.strided:
        raise NotEmulated("Collectives of sparse tensors are not emulated.")
    tensors = as_one(tensors)
    if len(tensors) == 1:
        flat = torch.cat([tensors[0].data.reshape(-1)])
    else:  # a scatter has a tensor for each rank, so this loop is left to C++
        flat = torch._C._nn.flatten_dense_tensors(tensors).data
    is_short_float = flat.is_floating_point() and flat.element_size() < 4
    array: Array = as_numpy(flat.float() if is_short_float else flat)
    return array


def overflows(values: Array, dtype: Any) -> bool:
    """Return whether a type is too small for the finite ones among these values."""
    if dtype == torch.bool or dtype.is_complex:
        return False
    limits = torch.finfo(dtype) if dtype.is_floating_point else torch.iinfo(dtype)
    finite = values[np.isfinite(values)]
    return bool(finite.size and (finite.max() > limits.max or finite.min() < limits.min))


def write(tensors: Tensors, values: Array, trust: Trust) -> None:
    """Fill these tensors with the values, which are repeated if a guess has too few."""
    tensors, start = as_one(tensors), 0
    if len(values) != (count := count_elements(tensors)):
        values = np.resize(values, count)
    source = torch.from_numpy(np.array(values) if not values.flags.writeable else values)
    for tensor in tensors:
        tensor.data.copy_(source[start : start + tensor.numel()].view(tensor.shape))
        start += tensor.numel()
        storage, marks = storage_of(tensor), marks_of(tensor)
        if marks is not None and tensor.nbytes == storage.nbytes():
            marks.trust = trust  # nothing of its former content is left
        elif trust:
            mark(storage, trust=trust)
