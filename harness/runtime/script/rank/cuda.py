"""What start-up code uses of `torch.cuda` and `torch.accelerator`, for hosts with H100 GPUs.

Where possible, only the functions of PyTorch's C++ extension are supplied, so that the Python code
above them runs unchanged.
"""

import functools
import os
import time
from collections.abc import Callable
from inspect import isbuiltin
from itertools import takewhile
from types import SimpleNamespace
from typing import Any, Self

import torch
import torch.cuda.nccl

from emucoll.harness.runtime.script.rank import cuda_memory
from emucoll.harness.runtime.script.rank.frames import Replacements, refusal, transparent
from emucoll.harness.runtime.script.rank.generators import GPU_GENERATOR, Generator
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import GPU_MEMORY
from emucoll.harness.runtime.script.rank.rules import refused

_CUDA_VERSION, _NCCL_VERSION, _CUDNN_VERSION = "13.0", (2, 29, 7), 92000
_DO_NOTHING = ("_cuda_sleep", "_cuda_isCurrentStreamCapturing", *cuda_memory.WITHOUT_EFFECT)
_IDLE_READINGS = {
    "utilization": 0,
    "memory_usage": 0,
    "temperature": 35,
    "power_draw": 70_000,
    "clock_rate": 1980,
}
"""What NVML reports for an idle GPU, in its own units."""
_GPU_PREFIXES = ("_cuda_", "_nccl_", "_accelerator_getDevice")
_NEED_NO_DRIVER = (
    *("_cuda_getArchFlags", "_cuda_getCompiledVersion", "_cuda_isInBadFork"),
    *("_cuda_get_cudnn_benchmark_limit", "_cuda_set_cudnn_benchmark_limit"),
    *("_nccl_version", "_nccl_version_suffix"),
)
"""The functions of a CUDA build that stay as they are."""
BAD_FORK = (
    "Cannot re-initialize CUDA in forked subprocess. To use CUDA with multiprocessing, you must "
    "use the 'spawn' start method"
)


def _uuid_of(gpu: int) -> str:
    host = getattr(LINK, "rank", 0) // LINK.job.ranks_per_host  # the fork server has no rank
    return f"{host:08}-0000-0000-0000-{gpu:012}"


def _read_visible_gpus() -> list[int]:
    """Return the host's GPUs that CUDA_VISIBLE_DEVICES names, up to the first that it lacks."""
    gpus = list(range(LINK.job.ranks_per_host))
    if "CUDA_VISIBLE_DEVICES" not in os.environ:
        return gpus
    names = torch.cuda._parse_visible_devices()
    if names and isinstance(names[0], str):
        uuids = [f"GPU-{_uuid_of(gpu)}" for gpu in gpus]
        # The UUIDs of a real cluster say nothing about the emulated GPUs.
        return torch.cuda._transform_uuid_to_ordinals(names, uuids) or gpus
    return list(takewhile(lambda gpu: gpu in gpus, names))


class _Gpu:
    """The GPUs as this rank sees them. `index` is that of the current one."""

    def __init__(self) -> None:
        self.index = 0
        self.stream: Any = None
        self.sync_debug_mode = 0
        self.on_synchronize: Callable[[], None] = _nothing
        self.is_in_bad_fork = False
        """True in a process that was forked after its parent had used CUDA's driver."""
        self._visible: list[int] | None = None
        self._found_by_driver: list[int] = []
        self._is_started = False

    def start(self) -> None:
        """Follow the use of CUDA from now on. That of the fork server is not the script's."""
        self._is_started = True
        os.register_at_fork(after_in_child=self._note_fork)

    def _note_fork(self) -> None:
        self.is_in_bad_fork = bool(self._visible or self._found_by_driver)

    def is_available(self) -> bool:
        """Stand in for `torch.cuda.is_available`, which asks either NVML or CUDA's driver."""
        if self._is_started and not torch.cuda._nvml_based_avail():
            self._found_by_driver = self.visible
        return bool(self.visible)

    @property
    def is_initialized(self) -> bool:
        """True once the script has used CUDA. Until then, a `DeviceMesh` chooses the GPU itself."""
        return self._visible is not None and not self.is_in_bad_fork

    @property
    def visible(self) -> list[int]:
        """The host's GPU for each index. CUDA reads the variable when it is initialized."""
        if self._visible is not None:
            return self._visible
        # Once the driver has found GPUs, it is too late to hide them.
        return _read_visible_gpus() or self._found_by_driver

    def initialize(self) -> None:
        """Stand in for `torch.cuda._lazy_init`."""
        if self.is_in_bad_fork:
            raise RuntimeError(BAD_FORK)
        if not self.visible:
            raise refused(RuntimeError("No CUDA GPUs are available"))
        if self._is_started:
            self._visible = self.visible

    def call_now(self, function: Callable[[], object], **_keywords: object) -> None:
        """Stand in for `torch.cuda._lazy_call`, which does not initialize CUDA."""
        if self.is_in_bad_fork or not self.visible:
            return
        before = self._visible
        function()
        self._visible = before

    def check(self, index: int) -> None:
        """Raise CUDA's error if the rank does not see this GPU."""
        self.initialize()
        if index >= len(self.visible):
            raise RuntimeError(f"invalid device ordinal {index}")

    def exchange(self, index: int) -> int:
        """Choose a GPU, and return the previous one. A negative index changes nothing."""
        previous = self.index
        if index >= 0:
            self.check(index)
            self.index = index
        return previous


def _nothing(*_arguments: object, **_keywords: object) -> None:
    pass


GPU = _Gpu()


def gpu_device() -> Any:
    """Return the current GPU as a `torch.device`."""
    return torch.device("cuda", GPU.index)


class Event:
    """All work is done at once, so an event has happened as soon as it is recorded."""

    wait = synchronize = _nothing

    def __init__(self, *arguments: object, enable_timing: bool = False, **_others: object) -> None:
        # The first argument of `torch.cuda.Event` is this flag, and that of `torch.Event` a device.
        self._has_timing = enable_timing or arguments[:1] == (True,)
        self._recorded_at: float | None = None

    def record(self, stream: object = None) -> None:
        """Note the time."""
        self._recorded_at = time.perf_counter()

    def query(self) -> bool:
        """Return True."""
        return True

    def elapsed_time(self, end_event: Self) -> float:
        """Return the milliseconds between two events. The errors are those of `CUDAEvent.h`."""
        if not (self._has_timing and end_event._has_timing):
            text = "Both events must be created with argument 'enable_timing=True'."
            raise refused(ValueError(text))
        if self._recorded_at is None or end_event._recorded_at is None:
            text = "Both events must be recorded before calculating elapsed time."
            raise refused(ValueError(text))
        return (end_event._recorded_at - self._recorded_at) * 1000


class Stream:
    """A stream on which nothing is ever pending."""

    wait_event = wait_stream = synchronize = _nothing
    cuda_stream = stream_id = priority = 0
    device_type = 1

    def __init__(self, *_arguments: object, **_keywords: object) -> None:
        self._previous: list[Stream] = []

    @property
    def device(self) -> Any:
        """The current GPU."""
        return gpu_device()

    @property
    def device_index(self) -> int:
        """The index of the current GPU."""
        return GPU.index

    @staticmethod
    def priority_range() -> tuple[int, int]:
        """Return the lowest and the highest priority."""
        return 0, -3

    def record_event(self, event: Event | None = None) -> Event:
        """Record an event, by default a new one, and return it."""
        event = event or Event()
        event.record()
        return event

    def query(self) -> bool:
        """Return True."""
        return True

    def is_capturing(self) -> bool:
        """Return False."""
        return False

    def __enter__(self) -> Self:
        self._previous.append(GPU.stream)
        GPU.stream = self
        return self

    def __exit__(self, *_exception: object) -> None:
        GPU.stream = self._previous.pop()


class _Runtime:
    """The functions of `torch.cuda.cudart()` that have nothing to do without a GPU."""

    cudaError = SimpleNamespace(success=0)  # noqa: N815

    def _succeed(self, *_arguments: object) -> int:
        return 0

    cudaProfilerStart = cudaProfilerStop = _succeed  # noqa: N815
    cudaHostRegister = cudaHostUnregister = _succeed  # noqa: N815


def _device_properties(index: int) -> SimpleNamespace:
    gpu = GPU.visible[index]
    return SimpleNamespace(
        name="NVIDIA H100 80GB HBM3",
        major=9,
        minor=0,
        total_memory=LINK.job.gpu_memory_bytes,
        multi_processor_count=132,
        max_threads_per_multi_processor=2048,
        regs_per_multiprocessor=65536,
        shared_memory_per_block=49152,
        shared_memory_per_block_optin=232448,
        shared_memory_per_multiprocessor=233472,
        L2_cache_size=52428800,
        warp_size=32,
        is_integrated=0,
        is_multi_gpu_board=0,
        gcnArchName="NVIDIA H100 80GB HBM3",
        uuid=_uuid_of(gpu),
        pci_bus_id=gpu,
        pci_device_id=0,
        pci_domain_id=0,
    )


def _capability(_index: int) -> dict[str, Any]:
    return {"supported_dtypes": {v for v in vars(torch).values() if isinstance(v, torch.dtype)}}


def _reading(value: int) -> Callable[..., int]:
    return lambda device=None: value


def _set_stream(stream: Stream | None) -> None:
    GPU.stream = stream or GPU.stream


def _profile_only_the_cpu() -> None:
    """A CUDA build would try to record an event for each operator, and warn about each."""
    profile = torch.autograd.profiler.profile
    initialize = profile.__init__

    @functools.wraps(initialize)
    @transparent
    def initialize_for_cpu(self: Any, *arguments: Any, **keywords: Any) -> None:
        keywords.pop("use_cuda", None)
        initialize(self, *arguments, **keywords | {"use_device": None, "use_cpu": True})

    profile.__init__ = initialize_for_cpu


def install(replacements: Replacements) -> None:
    """Make PyTorch believe that this host has a GPU for each rank."""
    default_stream = GPU.stream = Stream()
    extension: dict[str, Callable[..., Any]] = dict.fromkeys(_DO_NOTHING, _nothing)
    extension |= cuda_memory.EXTENSION
    for names, function in (
        (("_cuda_synchronize", "_accelerator_synchronizeDevice"), lambda *_: GPU.on_synchronize()),
        (("_cuda_getDevice", "_accelerator_getDeviceIndex"), lambda: GPU.index),
        (("_cuda_setDevice", "_accelerator_setDeviceIndex"), GPU.exchange),
        (("_accelerator_exchangeDevice", "_accelerator_maybeExchangeDevice"), GPU.exchange),
        (("_get_accelerator", "_accelerator_getAccelerator"), lambda *_: torch.device("cuda")),
        (("_accelerator_getDeviceCapability",), _capability),
        (("_cuda_set_sync_debug_mode",), functools.partial(setattr, GPU, "sync_debug_mode")),
        (("_cuda_get_sync_debug_mode",), lambda: GPU.sync_debug_mode),
        (("_cuda_tunableop_is_enabled",), lambda: False),
        (("_accelerator_getDefaultGenerator",), lambda _index: GPU_GENERATOR),
        (("_cuda_canDeviceAccessPeer",), lambda index, peer: index != peer),
        (("_accelerator_getStream",), lambda _index: GPU.stream),
        (("_accelerator_setStream",), _set_stream),
    ):
        extension |= dict.fromkeys(names, function)
    # A CUDA build has many more. They assume that CUDA is initialized, and may crash without it.
    for name, function in vars(torch._C).items():
        if name.startswith(_GPU_PREFIXES) and isbuiltin(function) and name not in _NEED_NO_DRIVER:
            text = f"The script calls torch._C.{name}, which needs a real GPU."
            extension.setdefault(name, refusal(text))
    for name, function in extension.items():
        setattr(torch._C, name, function)

    cuda = torch.cuda
    cuda._initialized, cuda._get_device_properties = True, _device_properties
    cuda.default_generators = (GPU_GENERATOR,) * LINK.job.ranks_per_host
    torch.version.cuda = torch.version.cuda or _CUDA_VERSION
    no_graphs = refusal("The script captures a CUDA graph, which needs a real GPU.")
    # torch._dynamo requires different names to be different functions.
    for name, replacement in {
        "is_available": lambda: GPU.is_available(),
        "_is_in_bad_fork": lambda: GPU.is_in_bad_fork,
        "device_count": lambda: len(GPU.visible),
        "is_initialized": lambda: GPU.is_initialized,
        "_lazy_init": lambda: GPU.initialize(),
        "_lazy_call": GPU.call_now,
        "_exchange_device": GPU.exchange,
        "_maybe_exchange_device": GPU.exchange,
        "is_current_stream_capturing": lambda: False,
        "mem_get_info": cuda_memory.free_and_total_bytes,
        "device_memory_used": lambda device=None: GPU_MEMORY.allocated,
        "list_gpu_processes": lambda device=None: f"GPU:{GPU.index}\nprocess {os.getpid()}",
        **{name: _reading(value) for name, value in _IDLE_READINGS.items()},
        "get_arch_list": lambda: ["sm_90"],
        "graph_pool_handle": lambda: (0, 0),
        "get_stream_from_external": lambda data_ptr, device=None: Stream(),
        "memory_summary": lambda *_, **__: f"{GPU_MEMORY.allocated:,} bytes on an emulated GPU",
        "get_allocator_backend": lambda: "native",
        "Stream": Stream,
        "ExternalStream": Stream,
        "Event": Event,
        "current_stream": lambda device=None: GPU.stream,
        "default_stream": lambda device=None: default_stream,
        "set_stream": _set_stream,
    }.items():
        replacements.set(cuda, name, replacement)
    cuda._cudart = _Runtime()
    cuda.CUDAGraph.__new__ = torch.accelerator.Graph.__new__ = no_graphs
    cuda.MemPool.__new__ = refusal("The script creates a MemPool, which needs a real GPU.")
    # Otherwise a recurrent layer would hand its weights to the cuDNN of a CUDA build.
    torch.backends.cudnn.is_acceptable = lambda _tensor: False
    torch.backends.cudnn.is_available = lambda: True
    torch.backends.cudnn.version = lambda: _CUDNN_VERSION
    torch.backends.cuda.is_built = lambda: True
    torch.Stream, torch.Event, torch.Generator = Stream, Event, Generator
    _profile_only_the_cpu()
    cuda.nccl.version = lambda: _NCCL_VERSION
    calls = ("rangePushA", "rangePop", "rangeStartA", "rangeEnd", "markA")
    cuda.nvtx._nvtx = SimpleNamespace(**dict.fromkeys(calls, _nothing))
