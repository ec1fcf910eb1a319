"""Runs the script's operators on the CPU, and passes the marks of their inputs to their results."""

import re
import threading
from functools import cache
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode

from emucoll.harness.runtime.script.messages import Trust
from emucoll.harness.runtime.script.rank import placeholders
from emucoll.harness.runtime.script.rank.cuda import GPU
from emucoll.harness.runtime.script.rank.frames import NotEmulated, as_script, dispatch_again
from emucoll.harness.runtime.script.rank.generators import draw_on_gpu
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import (
    gpu_of,
    mark,
    marks_of,
    storage_of,
    tensors_in,
    trust_of,
)

CPU, META = torch.device("cpu"), torch.device("meta")
_COPY, _MOVE = torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default
_TINY_ELEMENTS = 1024
_REFUSED_BYTES = re.compile(r"you tried to allocate (\d+) bytes")


class ThreadState(threading.local):
    """What the Python side of a call knows, and the operator does not."""

    wants_host = False
    """True if the script has asked for the CPU by name. C++ names the CPU for any tensor."""
    is_in_factory = False
    """True during the script's own call of a function such as `torch.zeros`."""
    inputs: Origin | None = None
    """The marks of a functional collective's input, which it copies without them."""
    sees_collective = False
    """True if a collective's tensors were made where their marks are followed."""


class Origin(NamedTuple):
    """The marks that an operator passes on from its inputs to its results."""

    gpu: int | None
    trust: Trust
    is_random: bool
    is_unplaced: bool


THREAD = ThreadState()


class _Traits(NamedTuple):
    is_collective: bool
    is_random: bool
    reads_values: bool
    """False for an operator such as `zeros_like`, which uses only its input's shape."""
    reveals_values: bool
    """True if the result is a Python number, or has a shape that depends on the values."""
    overwrites: bool
    """True if it sets every element of its first argument, whatever that was."""
    written: tuple[tuple[int, str], ...]
    """The position and the name of each argument that it changes."""


@cache
def _traits(operator: Any) -> _Traits:
    name, tags = operator._schema.name.partition("::")[2], set(operator.tags)
    arguments = enumerate(operator._schema.arguments)
    return _Traits(
        is_collective=operator.namespace == "c10d",
        is_random=torch.Tag.nondeterministic_seeded in tags,
        reads_values=not (name.endswith("_like") or name.startswith("new_")),
        reveals_values=bool(
            tags & {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
        ),
        overwrites=name in ("copy_", "fill_", "zero_"),
        written=tuple((i, a.name) for i, a in arguments if a.alias_info and a.alias_info.is_write),
    )


@cache
def _has_own_dispatch(kind: Any) -> bool:
    plain = torch._C._disabled_torch_dispatch_impl
    return kind is not FakeTensor and kind.__torch_dispatch__ is not plain


@cache
def _is_higher_order(kind: Any) -> bool:
    return issubclass(kind, torch._ops.HigherOrderOperator)  # an abstract class is slow to test


class GpuMode(TorchDispatchMode):  # type: ignore[misc]
    """Sees every operator of a thread, including those that C++ calls."""

    supports_higher_order_operators = True

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled, and skipping would import the compiler

    def __torch_dispatch__(
        self, operator: Any, types: Any, arguments: Any = (), keywords: Any = None
    ) -> Any:
        keywords = keywords or {}
        if any(map(_has_own_dispatch, types)):
            return NotImplemented  # a wrapper such as DTensor comes back with its inner tensors
        if _is_higher_order(operator.__class__):
            return self._run_higher_order(operator, arguments, keywords)
        if (traits := _traits(operator)).is_collective:
            THREAD.sees_collective = True
            try:
                return operator(*arguments, **keywords)
            finally:
                THREAD.sees_collective = False

        inputs = list(map(storage_of, tensors_in((*arguments, *keywords.values()))))
        if traits.overwrites:
            _forget_placeholders(arguments[0], inputs[1:])
        origin = THREAD.inputs = _origin(traits, inputs, keywords.get("device"))
        if origin.gpu is not None and keywords.get("device") is not None:
            is_gpu = keywords["device"].type == "cuda"
            keywords = {**keywords, "device": CPU} if is_gpu else keywords
        if keywords.get("pin_memory"):
            keywords = {**keywords, "pin_memory": False}
        try:
            if origin.gpu is None:
                result = _run_on_host(operator, arguments, keywords)
            elif traits.is_random:
                with draw_on_gpu((*arguments, *keywords.values())):
                    result, origin = _run_on_gpu(operator, arguments, keywords, origin)
            else:
                result, origin = _run_on_gpu(operator, arguments, keywords, origin)
        except Exception:
            # A wrong value may be the cause, such as an index.
            if origin.trust and not placeholders.fails_with_any_values(
                operator, arguments, keywords
            ):
                LINK.has_read(origin.trust)
            raise
        finally:
            THREAD.inputs = None
        if origin.gpu is not None or origin.trust or origin.is_unplaced:
            _mark_results(traits, inputs, result, origin)
            for position, name in traits.written:
                changed = arguments[position] if position < len(arguments) else keywords.get(name)
                for tensor in tensors_in((changed,)):
                    # `set_` gives a tensor a new storage, which stays on the tensor's side.
                    storage = storage_of(tensor)
                    # Only `copy_` can write from a GPU into a tensor that is not on it.
                    may_stay = operator is _COPY or not _is_unplaced(storage)
                    gpu = None if may_stay and storage in inputs else origin.gpu
                    mark(storage, gpu=gpu, trust=origin.trust, random=origin.is_random)
        return result

    def _run_higher_order(self, operator: Any, arguments: Any, keywords: Any) -> Any:
        """Such an operator calls others, but PyTorch has switched the mode off for the call."""
        inputs = list(tensors_in((*arguments, *keywords.values())))
        gpu = next((index for index in map(gpu_of, inputs) if index is not None), None)
        if gpu is not None and (kernel := operator.py_kernels.get(torch._C.DispatchKey.CUDA)):
            with self:  # DTensor draws its random numbers in this way
                return kernel(*arguments, **keywords)
        result = operator(*arguments, **keywords)
        trust = max(map(trust_of, inputs), default=Trust.EXACT)
        for tensor in tensors_in((result,)):
            mark(storage_of(tensor), gpu=gpu, trust=trust)
        return result


def _origin(traits: _Traits, inputs: list[Any], device: Any) -> Origin:
    """`inputs` are the storages of an operator's tensors, and `device` is the one that it names."""
    gpu, trust, is_random = None, Trust.EXACT, traits.is_random
    is_unplaced = not inputs and not THREAD.is_in_factory  # C++ code makes a new tensor
    for storage in inputs:
        marks = getattr(storage, "emucoll_marks", None)
        if marks is None:
            continue
        if gpu is None:
            gpu = marks.gpu
        is_unplaced |= marks.is_unplaced
        if traits.reads_values:
            trust = max(trust, marks.trust)
            is_random |= marks.is_random
    if device is not None and device.type == "cuda":
        gpu = GPU.index if device.index is None else device.index
        is_unplaced = False
    elif THREAD.wants_host:
        gpu, is_unplaced = None, False
    return Origin(gpu, trust, is_random, is_unplaced)


def _mark_results(traits: _Traits, inputs: list[Any], result: Any, origin: Origin) -> None:
    gpu, trust, is_random, is_unplaced = origin
    if traits.reveals_values:
        LINK.has_read(trust)
    for tensor in tensors_in((result,)):
        storage = storage_of(tensor)
        if storage not in inputs:
            mark(storage, gpu=gpu, trust=trust, random=is_random, unplaced=is_unplaced)


def _forget_placeholders(tensor: Any, sources: list[Any]) -> None:
    """A script resets its sum of losses, for example, and then counts something else in it."""
    marks, storage = marks_of(tensor), storage_of(tensor)
    is_placeholder = marks is not None and marks.trust == Trust.PLACEHOLDER
    if marks and is_placeholder and tensor.nbytes == storage.nbytes():
        marks.trust = marks.trust if storage in sources else Trust.EXACT


def _is_unplaced(storage: Any) -> bool:
    marks = getattr(storage, "emucoll_marks", None)
    return marks is not None and marks.is_unplaced


def _run_on_host(operator: Any, arguments: Any, keywords: Any) -> Any:
    if operator is _MOVE and (moved := placeholders.move_to_host(operator, arguments, keywords)):
        return moved.result
    is_meta = keywords.get("device") == META or any(t.is_meta for t in tensors_in(arguments[:1]))
    numbers = (abs(value) for value in arguments if type(value) is int)  # as in `arange(n)`
    if is_meta or placeholders.count_elements(arguments) + sum(numbers) <= _TINY_ELEMENTS:
        return dispatch_again(operator, arguments, keywords)
    return as_script(operator, *arguments, **keywords)


def _run_on_gpu(operator: Any, arguments: Any, keywords: Any, origin: Origin) -> tuple[Any, Origin]:
    """Return the result and its marks. The time of this work is not the script's."""
    assert origin.gpu is not None
    call = operator, arguments, keywords, origin.gpu
    skipped = placeholders.skip_if_large(*call, origin.trust)
    if skipped is None:
        try:
            return operator(*arguments, **keywords), origin
        except NotImplementedError as error:
            if (skipped := placeholders.skip(*call)) is None:
                raise NotEmulated(
                    f"The script needs a GPU kernel for {operator}, which the CPU does not have."
                ) from error
        except RuntimeError as error:
            if (refused := _REFUSED_BYTES.search(str(error))) is None:
                raise
    if skipped is None:
        assert refused is not None
        # Outside the handler, or this machine's error would seem to be the cause.
        placeholders.require_room(int(refused[1]), origin.gpu)
        raise MemoryError(f"{operator} needs {int(refused[1]):,} bytes")
    return skipped.result, origin._replace(trust=max(origin.trust, skipped.trust))


def enter_mode() -> None:
    """Emulate the GPU in the current thread from now on."""
    # Without this, `torch.tensor(…, device="cuda")` moves its data where no mode can see it.
    torch._C._set_only_lift_cpu_tensors(True)
    GpuMode().__enter__()
