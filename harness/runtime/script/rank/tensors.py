"""Makes Python code see the marked tensors on the GPU, although C++ sees them on the CPU."""

import ctypes
import functools
import gc
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.utils._device

from emucoll.harness.runtime.script.rank.cuda import GPU, gpu_device
from emucoll.harness.runtime.script.rank.frames import (
    NotEmulated,
    Replacements,
    as_script,
    transparent,
)
from emucoll.harness.runtime.script.rank.kernels import CPU, META, THREAD, enter_mode
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import (
    PinnedBytes,
    gpu_of,
    is_on_gpu,
    mark,
    storage_of,
    trust_of,
)

_Base = torch._C.TensorBase
_parse_to = torch._C._nn._parse_to
_device_in_cpp = _Base.device.__get__
_parse_device = functools.cache(torch.device)
"""Constructing a device is slow, because of `_accept_index_as_device`."""
_FACTORIES = (
    *("empty", "zeros", "ones", "full", "rand", "randn", "randint"),
    *("empty_like", "zeros_like", "ones_like", "full_like", "rand_like", "randn_like"),
    *("randint_like", "empty_strided", "scalar_tensor", "arange", "linspace", "logspace", "eye"),
    *("randperm", "normal", "tril_indices", "triu_indices", "tensor"),
    *("hann_window", "hamming_window", "blackman_window", "bartlett_window", "kaiser_window"),
)
_FACTORY_METHODS = ("new_empty", "new_zeros", "new_ones", "new_full")
_READERS = ("tolist", "__float__", "__int__", "__index__")
"""The methods that hand a tensor's values to Python without calling an operator."""
_LEGACY_TYPES = "Float Double Half BFloat16 Long Int Short Char Byte Bool".split()  # noqa: SIM905
_TP_NEW = 65
"""The number of a type's constructor in CPython's stable interface."""


def install(_replacements: Replacements) -> None:
    """Replace what creates a tensor on a device, moves it, or asks where it is."""
    torch.utils._device._device_constructors()  # caches the originals, which C++ passes to modes
    for name in _FACTORIES:
        setattr(torch, name, _with_device(getattr(torch, name)))
    for name in ("as_tensor", "asarray"):
        setattr(torch, name, _converting(getattr(torch, name)))
    for name in _FACTORY_METHODS:
        setattr(torch.Tensor, name, _with_device(getattr(_Base, name)))
    torch.Tensor.new_empty = _quick_if_empty(torch.Tensor.new_empty)
    for name in _READERS:
        setattr(torch.Tensor, name, _reading(getattr(_Base, name)))
    for name, member in vars(_TensorMembers).items():
        if not name.startswith("__"):
            setattr(torch.Tensor, name, member)
    for name in _LEGACY_TYPES:
        setattr(torch.cuda, f"{name}Tensor", _legacy_type(name))
    _refuse_gpu_default_type()
    torch._C._nn._parse_to = _parse_to_with_index
    torch.serialization.register_package(0, _location_of, _load_to_gpu)
    torch.UntypedStorage.cuda = _copy_to_gpu
    _place_gradient_buckets()
    _index_default_device()
    _count_resized_storages()
    _accept_index_as_device()
    _enter_mode_in_new_threads()


def _named_device(device: Any) -> Any:
    """C++ cannot look up the current GPU, so a GPU gets its index here."""
    if type(device) is str:
        device = _parse_device(device)
    elif not isinstance(device, torch.device):
        device = torch.device(device)
    if device.type != "cuda":
        return device
    if device.index is None:
        device = gpu_device()
    GPU.check(device.index)
    return device


def _place_gradient_buckets() -> None:
    """DDP's C++ code makes its buckets on the CPU, and hands them to communication hooks."""
    buffer = torch.distributed.GradBucket.buffer

    def buffer_on_gpu(bucket: Any) -> Any:
        tensor = buffer(bucket)
        mark(storage_of(tensor), gpu=gpu_of(bucket.parameters()[0]))
        return tensor

    torch.distributed.GradBucket.buffer = buffer_on_gpu


def _index_default_device() -> None:
    def keep(context: Any, device: Any) -> None:
        context.given_device = device

    torch.utils._device.DeviceContext.device = property(
        lambda context: _named_device(context.given_device), keep
    )


def _call_with_device(function: Callable[..., Any], arguments: Any, keywords: Any) -> Any:
    """Call a function whose keywords name a device, and tell its operators whether that is the CPU.
    A wrapper such as DTensor makes tensors of its own during the call, so calls can nest.
    """
    before, THREAD.wants_host = THREAD.wants_host, keywords["device"].type == "cpu"
    try:
        return as_script(function, *arguments, **keywords)
    finally:
        THREAD.wants_host = before


def _pinned(tensor: Any) -> Any:
    if (storage := storage_of(tensor)) is not None:
        storage.emucoll_is_pinned = PinnedBytes(storage.nbytes())
    return tensor


def _with_device(factory: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(factory)
    def create(*arguments: Any, **keywords: Any) -> Any:
        if keywords.get("pin_memory"):
            return _pinned(create(*arguments, **keywords | {"pin_memory": False}))
        device = keywords.get("device")
        if device == META:  # such a tensor has no marks, and FSDP makes one for each rank
            return as_script(factory, *arguments, **keywords)
        if device is None:
            before, THREAD.is_in_factory = THREAD.is_in_factory, True
            try:
                return as_script(factory, *arguments, **keywords)
            finally:
                THREAD.is_in_factory = before
        keywords["device"] = device = _named_device(device)
        tensor = _call_with_device(factory, arguments, keywords)
        if device.type == "cuda":  # in inference mode, the move may not have made a new tensor
            mark(storage_of(tensor), gpu=device.index)
        return tensor

    return create


def _quick_if_empty(new_empty: Callable[..., Any]) -> Callable[..., Any]:
    """FSDP makes a tensor without elements for each rank that gets no row of a weight. Following
    each as an operator would take ten times as long as making it.
    """

    @functools.wraps(new_empty)
    def create(tensor: Any, *arguments: Any, **keywords: Any) -> Any:
        is_empty = len(arguments) == 1 and type(arguments[0]) is int and not arguments[0]
        is_plain = type(tensor) is torch.Tensor and torch._C._len_torch_dispatch_stack() == 1
        if keywords or not (is_empty and is_plain):
            return new_empty(tensor, *arguments, **keywords)
        with torch._C._DisableTorchDispatch():
            empty = as_script(_Base.new_empty, tensor, 0)
        if (gpu := gpu_of(tensor)) is not None:
            mark(storage_of(empty), gpu=gpu)
        return empty

    return create


def _converting(convert: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(convert)
    @transparent
    def create(*arguments: Any, device: Any = None, **keywords: Any) -> Any:
        tensor = convert(*arguments, **keywords)
        return tensor if device is None else tensor.to(device)

    return create


def _reading(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def read(tensor: Any, *arguments: Any, **keywords: Any) -> Any:
        LINK.has_read(trust_of(tensor))
        return as_script(method, tensor, *arguments, **keywords)

    return read


def _parse_to_with_index(*arguments: Any, **keywords: Any) -> Any:
    if arguments and isinstance(arguments[0], torch.Tensor):
        arguments = (arguments[0].device, arguments[0].dtype, *arguments[1:])
    elif arguments and isinstance(arguments[0], (int, str, torch.device)):
        arguments = (_named_device(arguments[0]), *arguments[1:])
    if keywords.get("device") is not None:
        keywords["device"] = _named_device(keywords["device"])
    return _parse_to(*arguments, **keywords)


def _is_same_place(target: Any, source: Any) -> bool:
    """Only GPUs differ by their index."""
    return bool(target == source or (target.type != "cuda" and target.type == source.type))


class _TensorMembers:
    """The members that are added to `torch.Tensor`, where they hide those of its C++ base."""

    @property
    def device(self) -> Any:
        gpu = gpu_of(self)
        return _device_in_cpp(self) if gpu is None else torch.device("cuda", gpu)

    @property
    def is_cuda(self) -> bool:
        return bool(self.device.type == "cuda")

    @property
    def is_cpu(self) -> bool:
        return bool(self.device.type == "cpu")

    @property
    def grad(self) -> Any:
        """DDP's C++ code makes its buckets on the device that it sees, and hands out views."""
        grad = _Base.grad.__get__(self)
        if grad is not None and is_on_gpu(self) and not is_on_gpu(grad):
            mark(storage_of(grad), gpu=gpu_of(self))
        return grad

    grad = grad.setter(_Base.grad.__set__).deleter(_Base.grad.__delete__)  # type: ignore[attr-defined]

    def get_device(self) -> int:
        gpu = gpu_of(self)
        return -1 if gpu is None else gpu

    @transparent
    def numpy(self, *, force: bool = False) -> Any:
        if is_on_gpu(self) and not force:
            raise TypeError(
                f"can't convert {self.device} device type tensor to numpy. Use Tensor.cpu() to "
                "copy the tensor to host memory first."
            )
        LINK.has_read(trust_of(self))
        return _Base.numpy(self, force=force)

    def to(self, *arguments: Any, copy: bool = False, **keywords: Any) -> Any:
        device, dtype, _, layout = _parse_to_with_index(*arguments, **keywords)
        options = {} if layout is None else {"memory_format": layout}
        if device is None or _is_same_place(device, self.device):
            return as_script(_Base.to, self, dtype=dtype, copy=copy, **options)
        options |= {"device": device, "dtype": dtype, "copy": True}
        moved = _call_with_device(_Base.to, (self,), options)
        if moved.grad_fn is not None:  # autograd sees no move, so it would not move the gradient
            source = self.device
            moved.grad_fn.register_hook(
                lambda grads, _: tuple(each if each is None else each.to(source) for each in grads)
            )
        return moved

    @transparent
    def new(self, *arguments: Any, device: Any = None) -> Any:
        return _Base.new(self, *arguments).to(self.device)

    @transparent
    def new_tensor(self, data: Any, *, device: Any = None, **keywords: Any) -> Any:
        device = self.device if device is None else device
        return _with_device(_Base.new_tensor)(self, data, device=device, **keywords)

    @transparent
    def type_as(self, other: Any) -> Any:
        return self.to(other)

    @transparent
    def cuda(self, device: Any = None, non_blocking: bool = False, **keywords: Any) -> Any:
        return self.to("cuda" if device is None else device, **keywords)

    @transparent
    def cpu(self, **keywords: Any) -> Any:
        return self.to(CPU, **keywords) if is_on_gpu(self) else _Base.cpu(self, **keywords)

    @transparent
    def type(self, dtype: Any = None, *arguments: Any, **keywords: Any) -> Any:
        if dtype is None:
            name = _Base.type(self)
            return name.replace("torch.", "torch.cuda.") if is_on_gpu(self) else name
        if isinstance(dtype, torch.dtype):
            return _Base.type(self, dtype, *arguments, **keywords)
        if (name := getattr(dtype, "legacy_name", dtype)) and str(name).startswith("torch.cuda."):
            return _Base.type(self, name.replace("cuda.", "")).cuda()
        # A type such as `torch.FloatTensor` names the CPU, too.
        return _Base.type(self, dtype, *arguments, **keywords).cpu()

    @transparent
    def pin_memory(self: Any, device: Any = None) -> Any:
        return self if self.is_pinned() else _pinned(self.clone())

    def is_pinned(self, device: Any = None) -> bool:
        return hasattr(storage_of(self), "emucoll_is_pinned")

    def record_stream(self, stream: Any) -> None:
        pass

    @staticmethod
    def _make_wrapper_subclass(*arguments: Any, **keywords: Any) -> Any:
        """A wrapper that C++ saw on a GPU would make autograd look for one."""
        if keywords.get("device") is not None and torch.device(keywords["device"]).type == "cuda":
            keywords["device"] = CPU
        # A jagged tensor passes its device by position.
        arguments = tuple(
            CPU if isinstance(argument, torch.device) and argument.type == "cuda" else argument
            for argument in arguments
        )
        return _Base._make_wrapper_subclass(*arguments, **keywords)


def _legacy_type(name: str) -> type:
    """Return the replacement of a class such as `torch.cuda.FloatTensor`."""
    on_cpu = getattr(torch, f"{name}Tensor")

    class Constructor(type):
        dtype, is_cuda, legacy_name = on_cpu.dtype, True, f"torch.cuda.{name}Tensor"

        def __call__(cls, *arguments: Any, device: Any = None) -> Any:
            return on_cpu(*arguments).cuda()

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, on_cpu) and is_on_gpu(instance)

    return Constructor(f"{name}Tensor", (), {})


def _refuse_gpu_default_type() -> None:
    set_type = torch.set_default_tensor_type

    @transparent
    def set_host_type(kind: Any) -> None:
        if str(getattr(kind, "legacy_name", kind)).startswith("torch.cuda."):
            raise NotEmulated(
                "A default tensor type of CUDA is not emulated. Use set_default_device."
            )
        set_type(kind)

    torch.set_default_tensor_type = set_host_type


def _location_of(storage: Any) -> str | None:
    """Let `torch.save` note that a storage is on the GPU."""
    marks = getattr(storage, "emucoll_marks", None)
    return None if marks is None or marks.gpu is None else f"cuda:{marks.gpu}"


def _load_to_gpu(storage: Any, location: str) -> Any:
    """Serve `torch.load` with `map_location="cuda"`, or of a file that a real GPU has saved."""
    if not location.startswith("cuda"):
        return None
    mark(storage, gpu=_named_device(location).index)
    return storage


def _copy_to_gpu(storage: Any, device: Any = None, non_blocking: bool = False) -> Any:
    return _load_to_gpu(storage.clone(), str(torch.device("cuda" if device is None else device)))


def _count_resized_storages() -> None:
    """FSDP frees and allocates its gathered parameters by resizing their storage."""
    resize = torch.UntypedStorage.resize_

    def resize_and_count(storage: Any, nbytes: int) -> Any:
        resize(storage, nbytes)
        mark(storage)
        return storage

    torch.UntypedStorage.resize_ = resize_and_count
    deep_copy = torch.Tensor.__deepcopy__

    @transparent
    def copy_with_marks(tensor: Any, memo: dict[int, object]) -> Any:
        copied = deep_copy(tensor, memo)
        mark(storage_of(copied), gpu=gpu_of(tensor), trust=trust_of(tensor))
        return copied

    torch.Tensor.__deepcopy__ = copy_with_marks


def _accept_index_as_device() -> None:
    """Let `torch.device(0)` mean the first GPU. A build without CUDA rejects that.

    The type is immutable, and a stand-in would fail wherever PyTorch looks the type up in a table.
    So its constructor slot gets the function that CPython uses for a class with `__new__`.
    """
    get_slot = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_int)(
        ("PyType_GetSlot", ctypes.pythonapi)
    )
    original = get_slot(torch.device, _TP_NEW)
    construct = ctypes.PYFUNCTYPE(*[ctypes.py_object] * 4)(original)

    class WithConstructor:
        def __new__(cls, *arguments: Any, **keywords: Any) -> Any:
            is_index = len(arguments) == 1 and isinstance(arguments[0], int)
            return construct(cls, ("cuda", *arguments) if is_index else arguments, keywords)

    constructor = staticmethod(WithConstructor.__new__)
    words = (ctypes.c_void_p * (type.__basicsize__ // 16)).from_address(id(torch.device))
    gc.get_referents(vars(torch.device))[0]["__new__"] = constructor
    words[list(words).index(original)] = get_slot(WithConstructor, _TP_NEW)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(torch.device))


def _enter_mode_in_new_threads() -> None:
    bootstrap = threading.Thread._bootstrap_inner  # type: ignore[attr-defined]

    @transparent
    def bootstrap_with_gpu(thread: threading.Thread) -> None:
        enter_mode()
        bootstrap(thread)

    threading.Thread._bootstrap_inner = bootstrap_with_gpu  # type: ignore[attr-defined]
