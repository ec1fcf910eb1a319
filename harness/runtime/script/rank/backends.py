"""Stands in for the backends NCCL and gloo.

PyTorch's own code still creates each `ProcessGroup`. It gets a fake backend, which is never called
because `collectives.py` intercepts the operators before they reach it.
"""

import itertools
from collections.abc import Callable, Sequence
from copy import copy
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import FakeProcessGroup
from torch.distributed import distributed_c10d as c10d

from emucoll.harness.runtime.script.rank.frames import NotEmulated, transparent

NCCL_TIMEOUT = timedelta(minutes=10)
_DIRECT_CALLS = (
    *("allreduce", "allgather", "_allgather", "all_gather", "alltoall", "all_to_all", "broadcast"),
    *("reduce", "_reduce", "gather", "scatter", "send", "recv", "barrier", "monitored_barrier"),
)
"""How the names begin of a backend's methods that communicate without an operator."""


class _Config:
    """Stands in for `NCCLConfig`, in which a setting is undefined until it is set."""

    blocking = cga_cluster_size = min_ctas = max_ctas = split_share = cta_policy = -(2**31)
    net_name = None


class _Options:
    """Accepts whatever a script sets in `ProcessGroupNCCL.Options` or its `config`."""

    def __init__(self, is_high_priority_stream: bool = False) -> None:
        self.is_high_priority_stream, self._timeout = is_high_priority_stream, NCCL_TIMEOUT
        self.config = _Config()


_BACKENDS: dict[Any, SimpleNamespace] = {}
"""The attributes of each fake backend, which cannot have any of its own."""


class _BackendType(type):
    def __call__(
        cls,
        _store: Any,
        rank: int,
        size: int,
        options: Any = None,
        _device: Any = None,
        **keywords: Any,
    ) -> Any:
        backend = FakeProcessGroup._create_internal(rank, size)
        options = options or _Options()
        options._timeout = keywords.get("timeout") or options._timeout
        _BACKENDS[backend] = SimpleNamespace(type=cls, options=options, splits=itertools.count())
        return backend

    def __instancecheck__(cls, instance: object) -> bool:
        is_fake = isinstance(instance, FakeProcessGroup)
        return is_fake and instance in _BACKENDS and _BACKENDS[instance].type is cls


class _Nccl(metaclass=_BackendType):
    Options, NCCLConfig = _Options, _Config
    NCCL_CTA_POLICY_DEFAULT, NCCL_CTA_POLICY_EFFICIENCY, NCCL_CTA_POLICY_ZERO = range(3)


class _Nccl2(_Nccl):
    """The default implementation of `nccl` since PyTorch 2.15."""


class _NcclLazy(_Nccl):
    pass


class _Gloo(metaclass=_BackendType):
    Options = _Options = _Options


def _is_nccl(backend: Any) -> bool:
    return isinstance(backend, (_Nccl, _Nccl2, _NcclLazy))


def library_of(backend: Any) -> str | None:
    """Return `nccl` or `gloo` for a stand-in, and None for any other backend."""
    if backend not in _BACKENDS:
        return None
    return "nccl" if _is_nccl(backend) else "gloo"


def _split_backend(parent: Any, store: Any, ranks: list[int], options: Any) -> Any:
    """`new_group` calls this method of the default group's backend."""
    ranks = ranks or list(range(parent.size()))
    return _BACKENDS[parent].type(store, ranks.index(parent.rank()), len(ranks), options)


def _refusing_stand_ins(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """The fake backend would return at once, and leave a wrong result."""

    @transparent
    def call(backend: Any, *arguments: Any, **keywords: Any) -> Any:
        if backend in _BACKENDS:
            raise NotEmulated(
                f"The script calls {name} of a backend, which is not emulated. "
                "Call it on the process group."
            )
        return method(backend, *arguments, **keywords)

    return call


def _set_timeout(backend: Any, timeout: timedelta) -> None:
    if backend in _BACKENDS:
        backend.options._timeout = timeout


def _set_timeouts(group: Any, timeout: timedelta) -> None:
    for device in group._device_types:
        _set_timeout(group._get_backend(device), timeout)


def _extend_fake_backend() -> None:
    """Give the fake backend the members of NCCL's that PyTorch's Python code uses."""
    own_options = FakeProcessGroup.options
    FakeProcessGroup.options = property(
        lambda self: _BACKENDS[self].options if self in _BACKENDS else own_options.__get__(self)
    )
    FakeProcessGroup.supports_splitting = property(_is_nccl)
    FakeProcessGroup.split = _split_backend
    FakeProcessGroup.supports_coalescing = property(_is_nccl)
    FakeProcessGroup.set_timeout = FakeProcessGroup._set_default_timeout = _set_timeout
    FakeProcessGroup._add_ephemeral_timeout = lambda self, more: _set_timeout(
        self, self.options._timeout + more
    )
    FakeProcessGroup.comm_split_count = lambda self: next(_BACKENDS[self].splits)
    FakeProcessGroup._is_initialized = lambda self: True
    for name in (
        "_set_sequence_number_for_group",
        "eager_connect_single_device",
        "perform_nocolor_split",
    ):
        setattr(FakeProcessGroup, name, lambda *_arguments: None)
    for name in dir(FakeProcessGroup):
        if name.startswith(_DIRECT_CALLS):
            method = getattr(FakeProcessGroup, name)
            setattr(FakeProcessGroup, name, _refusing_stand_ins(name, method))
    dist.ProcessGroup.set_timeout = _set_timeouts
    dist.ProcessGroup.split_group = _split


def _split(parent: Any, ranks: Sequence[int], *, group_name: str, **keywords: Any) -> Any:
    """Replace `ProcessGroup.split_group`. `ranks` are positions in the parent."""
    if parent.rank() not in ranks:
        return None
    position, store = list(ranks).index(parent.rank()), parent.get_group_store()
    group = dist.ProcessGroup(dist.PrefixStore(f"{group_name}/", store), position, len(ranks))
    timeout = {"timeout": keywords.get("timeout")}
    for device in keywords.get("device_types") or parent._device_types:
        is_nccl = _is_nccl(original := parent._get_backend(device))
        backend_type = dist.ProcessGroup.NCCL if is_nccl else dist.ProcessGroup.GLOO
        create: Any = _BACKENDS[original].type if is_nccl else _Gloo
        backend = create(store, position, len(ranks), copy(keywords.get("opts")), **timeout)
        group._register_backend(device, backend_type, backend)
        if is_nccl or len(group._device_types) == 1:
            group._set_default_backend(backend_type)
    group._set_group_name(group_name)
    group._set_group_desc(keywords.get("group_desc") or "undefined")
    return group


def _register_as(group: Any, backend_type: Any) -> None:
    """Give the backend of a group's CPU tensors another type, and make that the default."""
    cpu = torch.device("cpu")
    group._register_backend(cpu, backend_type, group._get_backend(cpu))
    group._set_default_backend(backend_type)


def _hide_gloo_from_ddp_logger() -> None:
    """DDP's logger casts the backend of a gloo group to the real class, and would crash."""
    log = dist.Logger.set_construction_data_and_log

    def log_as_custom(*arguments: Any, **keywords: Any) -> None:
        groups = [group for group in c10d._world.pg_names if group.name() == "gloo"]
        for group in groups:
            _register_as(group, dist.ProcessGroup.CUSTOM)
        try:
            log(*arguments, **keywords)
        finally:
            for group in groups:
                _register_as(group, dist.ProcessGroup.GLOO)

    dist.Logger.set_construction_data_and_log = log_as_custom


def install() -> None:
    """Replace the backends."""
    _extend_fake_backend()
    _hide_gloo_from_ddp_logger()
    c10d._NCCL_AVAILABLE = True
    c10d.default_pg_nccl_timeout = dist.constants.default_pg_nccl_timeout = NCCL_TIMEOUT
    c10d.ProcessGroupGloo = dist.ProcessGroupGloo = _Gloo
    for module in (c10d, dist, torch._C._distributed_c10d):
        module.ProcessGroupNCCL = _Nccl
        if hasattr(c10d, "_create_nccl2_process_group"):
            module.ProcessGroupNCCL2, module.ProcessGroupNCCLLazy = _Nccl2, _NcclLazy
    # With TORCH_DISTRIBUTED_DEBUG=DETAIL, this would connect a real gloo group.
    c10d._create_process_group_wrapper = lambda wrapped_pg, **_keywords: wrapped_pg
