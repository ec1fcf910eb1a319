"""The marks of a tensor's storage: whether it is on the GPU, and how far to trust it."""

import ctypes
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch

from emucoll.harness.runtime.script.messages import Trust

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_LARGE_BYTES, _RECOUNT_BYTES = 1 << 20, 16 << 20
_untyped_storage = torch._C.TensorBase.untyped_storage
_device_of_storage, _CPU = torch._C.StorageBase.device.__get__, torch.device("cpu")
_mincore = ctypes.CDLL(None).mincore
_mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)


class GpuMemory:
    """Counts the bytes of the storages that are on the emulated GPU."""

    def __init__(self) -> None:
        self.allocated = self.peak = self.peak_since_reset = 0
        self.allocated_on: Counter[int] = Counter()
        self.peak_on: Counter[int] = Counter()
        self.connections_on: Counter[int] = Counter()
        """NCCL's buffers, which PyTorch's statistics do not include."""
        self.allowed_shares: dict[int, float] = {}
        """What the script has passed to `set_per_process_memory_fraction`."""
        self.large: dict[int, tuple[int, int]] = {}
        """The address and the size of each large storage, by the id of its marks."""
        self.on_new_peak: Callable[[int], None] = lambda grown_bytes: None
        self._untouched = 0
        self._counted_at = (0, 0)

    def add(self, nbytes: int, gpu: int) -> None:
        """Count an allocation, or a release if `nbytes` is negative."""
        self.allocated_on[gpu] += nbytes
        self.peak_on[gpu] = max(self.peak_on[gpu], self.allocated_on[gpu])
        self.allocated += nbytes
        self.peak_since_reset = max(self.peak_since_reset, self.allocated)
        if self.allocated > self.peak:
            self.on_new_peak(self.allocated - self.peak)
            self.peak = self.allocated

    def resident_bytes(self, rss_bytes: int) -> int:
        """Return how much of the process's resident memory would be on the GPU. A tensor takes no
        host memory until it is written, so the kernel is asked about the large ones.
        """
        rss_before, allocated_before = self._counted_at
        if abs(rss_bytes - rss_before) + abs(self.allocated - allocated_before) > _RECOUNT_BYTES:
            self._counted_at = rss_bytes, self.allocated
            self._untouched = sum(_untouched_bytes(*each) for each in list(self.large.values()))
        return max(0, self.allocated - self._untouched)


def _untouched_bytes(address: int, nbytes: int) -> int:
    pages = np.zeros(nbytes // _PAGE_BYTES, dtype=np.uint8)
    _mincore(address - address % _PAGE_BYTES, len(pages) * _PAGE_BYTES, pages.ctypes.data)
    return (len(pages) - int(np.count_nonzero(pages))) * _PAGE_BYTES


GPU_MEMORY = GpuMemory()


class PinnedBytes:
    """An attribute of a pinned storage. CUDA makes all its pages resident, even unwritten ones."""

    total = peak = 0

    def __init__(self, nbytes: int) -> None:
        self._nbytes = nbytes
        PinnedBytes.total += nbytes
        PinnedBytes.peak = max(PinnedBytes.peak, PinnedBytes.total)

    def __del__(self) -> None:
        PinnedBytes.total -= self._nbytes


class Marks:
    """An attribute of a storage. PyTorch keeps that for as long as the storage lives."""

    __slots__ = ("gpu", "is_unplaced", "trust", "is_random", "_counted_bytes")

    def __init__(self) -> None:
        self.gpu: int | None = None
        self.is_unplaced = False
        """True if PyTorch's C++ code has chosen the device. It sees the CPU for every tensor, so it
        may have meant the GPU.
        """
        self.trust, self._counted_bytes = Trust.EXACT, 0
        self.is_random = False
        """True if the values come from the GPU's random numbers, as initial weights do."""

    def count(self, address: int, nbytes: int) -> None:
        """Bring the GPU's memory up to date with the storage's size."""
        assert self.gpu is not None
        if nbytes != self._counted_bytes:
            GPU_MEMORY.add(nbytes - self._counted_bytes, self.gpu)
        self._counted_bytes = nbytes
        if nbytes >= _LARGE_BYTES:
            GPU_MEMORY.large[id(self)] = address, nbytes
        else:
            GPU_MEMORY.large.pop(id(self), None)

    def __del__(self) -> None:
        if self._counted_bytes:
            self.count(0, 0)


def tensors_in(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the tensors among an operator's arguments or results."""
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, (list, tuple)):
            yield from tensors_in(value)


def storage_of(tensor: Any) -> Any:
    """Return the storage that holds a tensor's elements; None if it has none, or is not real."""
    # A wrapper, such as DTensor, holds other tensors. Looking for a missing attribute is slow.
    while type(tensor) is not torch.Tensor and hasattr(type(tensor), "__tensor_flatten__"):
        tensor = getattr(tensor, tensor.__tensor_flatten__()[0][0])
    try:
        storage = _untyped_storage(tensor)
    except NotImplementedError, RuntimeError:  # a sparse tensor
        return None
    return storage


def marks_of(tensor: Any) -> Marks | None:
    """Return the marks of a tensor's storage, if it has any."""
    return getattr(storage_of(tensor), "emucoll_marks", None)


def gpu_of(tensor: Any) -> int | None:
    """Return the index of the GPU on which the script believes a tensor to be, if any."""
    marks: Marks | None = getattr(storage_of(tensor), "emucoll_marks", None)
    return None if marks is None else marks.gpu


def is_on_gpu(tensor: Any) -> bool:
    """Return whether the script believes a tensor to be on a GPU."""
    return gpu_of(tensor) is not None


def is_on_host(tensor: Any) -> bool:
    """Return whether a tensor would certainly not be on a GPU."""
    if (storage := storage_of(tensor)) is None:
        return False
    marks = getattr(storage, "emucoll_marks", None)
    return marks is None or (marks.gpu is None and not marks.is_unplaced)


def trust_of(tensor: Any) -> Trust:
    """Return the trust of the least reliable answer from which a tensor was computed."""
    marks = marks_of(tensor)
    return Trust.EXACT if marks is None else marks.trust


def is_random(tensor: Any) -> bool:
    """Return whether a tensor was computed from the GPU's random numbers."""
    marks = marks_of(tensor)
    return marks is not None and marks.is_random


def mark(
    storage: Any,
    *,
    gpu: int | None = None,
    trust: Trust = Trust.EXACT,
    random: bool = False,
    unplaced: bool = False,
) -> None:
    """Add marks to a storage. Those that it has already stay."""
    if storage is None or _device_of_storage(storage) != _CPU:
        return
    if (marks := getattr(storage, "emucoll_marks", None)) is None:
        marks = storage.emucoll_marks = Marks()
    marks.trust = max(marks.trust, trust)
    if marks.gpu is None:
        marks.gpu = gpu
    marks.is_unplaced |= unplaced
    marks.is_random |= random
    if marks.gpu is not None:
        marks.count(storage.data_ptr(), storage.nbytes())
