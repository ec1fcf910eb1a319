"""The random number generators of the emulated GPU."""

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self
from weakref import WeakValueDictionary

import torch

_CpuGenerator = torch.Generator
_STATE = struct.Struct("<Qq")
_OFFSET_PER_DRAW = 4
_DEFAULT_SEED = 67280421310721


@dataclass
class _Philox:
    seed: int = _DEFAULT_SEED
    offset: int = 0


class GpuGenerator(_CpuGenerator):  # type: ignore[misc,valid-type]
    """Has the state of CUDA's generator, a seed and an offset, which DTensor manipulates. To C++ it
    is a generator of the CPU, which is seeded from that state before each draw.
    """

    by_address: ClassVar[WeakValueDictionary[int, GpuGenerator]] = WeakValueDictionary()
    """An operator gets another Python object for the same generator."""
    device = torch.device("cuda")

    def __init__(self) -> None:
        self._state = _Philox()
        self.by_address[self._cdata] = self

    def manual_seed(self, seed: int) -> Self:
        """Start the sequence of this seed."""
        self._state.seed, self._state.offset = int(seed) % 2**64, 0
        return self

    def seed(self) -> int:
        """Start a random sequence."""
        return self.manual_seed(_CpuGenerator().seed()).initial_seed()

    def initial_seed(self) -> int:
        """Return the seed."""
        return self._state.seed

    def get_offset(self) -> int:
        """Return the place in the sequence."""
        return self._state.offset

    def set_offset(self, offset: int) -> Self:
        """Go to a place in the sequence."""
        self._state.offset = offset
        return self

    def get_state(self) -> Any:
        """Return the seed and the offset as 16 bytes."""
        packed = _STATE.pack(self._state.seed, self._state.offset)
        return torch.frombuffer(bytearray(packed), dtype=torch.uint8)

    def set_state(self, state: Any) -> Self:
        """Restore what `get_state` has returned."""
        self._state.seed, self._state.offset = _STATE.unpack(bytes(state.tolist()))
        return self

    def __setstate__(self, pickled: tuple[int, int, Any]) -> None:
        self.set_state(pickled[2])

    def __reduce__(self) -> tuple[Any, ...]:
        return Generator, (self.device,), (self.initial_seed(), self.get_offset(), self.get_state())

    def graphsafe_get_state(self) -> GpuGenerator:
        """Return a generator that shares this one's state."""
        return GpuGenerator().graphsafe_set_state(self)

    def graphsafe_set_state(self, other: GpuGenerator) -> Self:
        """Share another generator's state from now on."""
        self._state = other._state
        return self

    def clone_state(self) -> GpuGenerator:
        """Return a generator with a copy of the state."""
        clone = GpuGenerator()
        clone._state = replace(self._state)
        return clone

    def advance(self) -> int:
        """Move past one draw, and return the seed with which the CPU makes it."""
        self._state.offset += _OFFSET_PER_DRAW
        return hash((self._state.seed, self._state.offset)) % 2**63


GPU_GENERATOR = GpuGenerator()


@contextmanager
def draw_on_gpu(arguments: Iterable[Any]) -> Iterator[None]:
    """Let an operator with these arguments draw numbers that depend only on its GPU generator."""
    named = next((each for each in arguments if isinstance(each, _CpuGenerator)), None)
    if named is not None:
        if (generator := GpuGenerator.by_address.get(named._cdata)) is not None:
            _CpuGenerator.manual_seed(generator, generator.advance())
        yield
        return
    cpu_state = torch.default_generator.get_state()
    torch.default_generator.manual_seed(GPU_GENERATOR.advance())
    try:
        yield
    finally:
        torch.default_generator.set_state(cpu_state)


class _AnyGenerator(type(_CpuGenerator)):  # type: ignore[misc]
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _CpuGenerator)


class Generator(_CpuGenerator, metaclass=_AnyGenerator):  # type: ignore[misc,valid-type]
    """Replaces `torch.Generator`."""

    __module__ = "torch"  # a checkpoint with a generator must load without emucoll

    def __new__(cls, device: Any = "cpu") -> Any:
        """Return a generator for this device."""
        if torch.device(device).type != "cuda":
            return _CpuGenerator(device)
        generator = GpuGenerator()
        generator.device = torch.device(device)
        return generator
