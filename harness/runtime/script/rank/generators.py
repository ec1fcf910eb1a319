"""The random number generators of the emulated GPU."""

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

import torch

_CpuGenerator = torch.Generator
_STATE = struct.Struct("<Qq")
_OFFSET_PER_DRAW = 4


class DefaultGenerator:
    """Has the state of CUDA's Philox generator, a seed and an offset, which DTensor manipulates."""

    def __init__(self) -> None:
        self._seed, self._offset = 0, 0

    def manual_seed(self, seed: int) -> Self:
        """Start the sequence of this seed."""
        self._seed, self._offset = seed % 2**64, 0
        return self

    def seed(self) -> int:
        """Start a random sequence."""
        return self.manual_seed(_CpuGenerator().seed()).initial_seed()

    def initial_seed(self) -> int:
        """Return the seed."""
        return self._seed

    def get_offset(self) -> int:
        """Return the place in the sequence."""
        return self._offset

    def set_offset(self, offset: int) -> Self:
        """Go to a place in the sequence."""
        self._offset = offset
        return self

    def get_state(self) -> Any:
        """Return the seed and the offset as 16 bytes."""
        return torch.frombuffer(bytearray(_STATE.pack(self._seed, self._offset)), dtype=torch.uint8)

    def set_state(self, state: Any) -> Self:
        """Restore what `get_state` has returned."""
        self._seed, self._offset = _STATE.unpack(bytes(state.tolist()))
        return self


GPU_GENERATOR = DefaultGenerator()


@contextmanager
def draw_on_gpu() -> Iterator[None]:
    """Let an operator draw numbers that depend only on the GPU's generator."""
    cpu_state = torch.default_generator.get_state()
    offset = GPU_GENERATOR.get_offset()
    torch.default_generator.manual_seed(hash((GPU_GENERATOR.initial_seed(), offset)) % 2**63)
    GPU_GENERATOR.set_offset(offset + _OFFSET_PER_DRAW)
    try:
        yield
    finally:
        torch.default_generator.set_state(cpu_state)


class _AnyGenerator(type(_CpuGenerator)):  # type: ignore[misc]
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _CpuGenerator)


class Generator(_CpuGenerator, metaclass=_AnyGenerator):  # type: ignore[misc,valid-type]
    """Replaces `torch.Generator`. It is a generator of the CPU, whichever device it names."""

    def __new__(cls, device: Any = "cpu") -> Any:
        """Return a plain generator unless it is for the GPU."""
        if torch.device(device).type != "cuda":
            return _CpuGenerator(device)
        generator = super().__new__(cls)
        generator.named_device = torch.device(device)
        return generator

    def __init__(self, device: Any = "cpu") -> None:
        pass

    @property
    def device(self) -> Any:
        """The GPU."""
        return self.named_device
