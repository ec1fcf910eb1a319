"""PyTorch's stores within a rank, and the calls of `torch.distributed` that are refused there.

PyTorch is never imported from here. It is patched if the program has imported it, or once it does.
"""

import gc
import sys
import time
import weakref
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from time import thread_time
from types import GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, NoReturn, cast

from emucoll.hosts import host_address, host_name
from emucoll.programs.environment import MASTER_PORT
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.store import (
    DEFAULT_TIMEOUT,
    DistNetworkError,
    DistStoreError,
    PrefixStore,
    Store,
    TCPStore,
    add_by_name,
    builtin_class,
    connect,
    get_by_name,
    host_store,
    pytorch_class,
)
from emucoll.programs.store_arguments import as_bytes, as_integer, as_timeout
from emucoll.programs.store_connection import StoreConnection
from emucoll.programs.watchdog import paused

_USE_THE_STORE = "it blocks in C++; use the `store` that the program is given"
_NO_GROUPS = (
    "process groups are written in C++ and are global to a process. Run code that creates one as "
    "a torchrun script, with `emucoll run --script FILE`"
)
_WORKERS_KEY, _WORKERS_POLL_S = b"init/", 0.01
"""Where a TCPStore's clients count themselves, and how often its master looks."""
_UNUSED_PORT = 29501
_STORE_ADDRESSES = (host_name(0), host_address(0))
_STORAGE_DESCRIPTORS = (GetSetDescriptorType, MemberDescriptorType)
"""A class's `__dict__`, `__weakref__` and slots, which work only on its own instances."""


def patch_pytorch(patches: Patches) -> None:
    """Patch `torch.distributed` now, or as soon as it has been imported."""
    if "torch.distributed" in sys.modules:
        _patch(patches)
    elif "torch" not in sys.modules:
        patches.wrap_imports(lambda spec: spec.name == "torch", partial(_import_and_patch, patches))


def _patch(patches: Patches) -> None:
    distributed = sys.modules["torch.distributed"]
    if not distributed.is_available():
        return
    _patch_stores(patches, distributed)
    for name in ("ProcessGroup", "ProcessGroupGloo", "ProcessGroupNCCL"):
        if hasattr(distributed, name):
            refusal = refuse(f"torch.distributed.{name}", _NO_GROUPS)
            patches.method(getattr(distributed, name), "__init__", refusal)
    if hasattr(distributed, "DeviceMesh"):
        patches.method(distributed.DeviceMesh, "__init__", _init_device_mesh)
    patches.rebind(
        Redirect(getattr(distributed, name), refuse(f"torch.distributed.{name}", _NO_GROUPS))
        for name in ("init_process_group", "new_group", "split_group", "init_device_mesh")
        if hasattr(distributed, name)
    )


def _init_device_mesh(_process: object, original: Any, /, *arguments: Any, **keywords: Any) -> None:
    """Refuse a mesh that creates groups here, so that the error has the user's line."""
    if keywords.get("_init_backend", True):
        raise NotEmulated("torch.distributed.DeviceMesh", _NO_GROUPS)
    original(*arguments, **keywords)


def _patch_stores(patches: Patches, distributed: ModuleType) -> None:
    """Let ranks get emucoll's stores from PyTorch's classes and from their subclasses.

    The classes stay in their places. So it does not matter when a module that names or extends one
    was imported, and that module works with real stores after the run.
    """
    stand_ins: dict[type, type] = {
        distributed.Store: Store,
        distributed.TCPStore: TCPStore,
        distributed.PrefixStore: PrefixStore,
    }
    # `super()` and calls such as `Store.get(self, key)` lead to the methods of PyTorch's classes.
    for real, own in stand_ins.items():
        for name, member in list(vars(real).items()):
            if isinstance(member, property) and hasattr(own, name):
                patches.set(real, name, property(partial(_read_property, name, member)))
            elif not name.startswith("_") and hasattr(own, name):
                patches.method(real, name, partial(_call_method, name))
    patches.method(distributed.Store, "__init__", lambda _, __, store: Store.__init__(store))
    patches.method(distributed.TCPStore, "__init__", _init_tcp_store)
    patches.method(distributed.PrefixStore, "__init__", _init_prefix_store)
    real_new = distributed.Store.__new__

    def new(cls: type, /, *arguments: Any, **keywords: Any) -> object:
        if CURRENT.get() is None:
            return real_new(cls)
        store: Any = object.__new__(_stand_in(cls, stand_ins))
        # Python calls `__init__` only if `__new__` returns a real instance of `cls`.
        cls.__init__(store, *arguments, **keywords)  # type: ignore[misc]
        return store

    patches.set(distributed.Store, "__new__", staticmethod(new))


def _stand_in(cls: type, stand_ins: dict[type, type]) -> type:
    """Return a copy of a store's class that extends emucoll's classes instead of PyTorch's. Its
    instances claim to be of `cls`, which `super()` and `isinstance` accept.
    """
    if cls in stand_ins or not issubclass(cls, tuple(stand_ins)):
        return stand_ins.get(cls, cls)
    if type(vars(cls).get("__init__")).__name__ == "instancemethod":  # a constructor in C++
        raise NotEmulated(f"torch.distributed.{cls.__name__}, a C++ store,", _USE_THE_STORE)
    bases = tuple(_stand_in(base, stand_ins) for base in cls.__bases__)
    members = {
        name: member
        for name, member in vars(cls).items()
        if name != "__slots__" and not isinstance(member, _STORAGE_DESCRIPTORS)
    }
    stand_ins[cls] = type(cls.__name__, bases, members | {"__class__": property(lambda _: cls)})
    return stand_ins[cls]


def _call_method(
    name: str, _process: object, _original: object, store: Any, /, *arguments: Any, **keywords: Any
) -> Any:
    return getattr(builtin_class(_emulated(store)), name)(store, *arguments, **keywords)


def _read_property(name: str, original: property, store: Any) -> Any:
    if not issubclass(type(store), Store):
        return original.__get__(store)
    return getattr(builtin_class(store), name).__get__(store)


def _emulated(store: Any) -> Any:
    """Return `store`, unless it is one of C++ that was made at import or before the run."""
    if isinstance(store, pytorch_class(Store)) and not issubclass(type(store), Store):
        name = f"the {type(store).__name__} that was made outside of the ranks, a C++ store,"
        raise NotEmulated(name, _USE_THE_STORE)
    return store


def _init_prefix_store(
    _process: object, _original: object, self: PrefixStore, /, prefix: str, store: Store
) -> None:
    PrefixStore.__init__(self, prefix, _emulated(store))


def _init_tcp_store(
    process: EmulatedProcess,
    _original: object,
    self: TCPStore,
    /,
    host_name: str,
    port: int,
    world_size: int | None = None,
    is_master: bool = False,
    timeout: timedelta = DEFAULT_TIMEOUT,
    wait_for_workers: bool = True,
    multi_tenant: bool = False,
    master_listen_fd: int | None = None,
    use_libuv: bool = True,
) -> None:
    """Emulate `TCPStore(...)`: at MASTER_ADDR and MASTER_PORT it is a client of the run's store."""
    host_name, port = as_bytes(host_name).decode(), as_integer(port, 0, 65_535)
    world_size, timeout = -1 if world_size is None else as_integer(world_size), as_timeout(timeout)
    if world_size == 0:
        raise ValueError("TCPStore world size cannot be 0")
    # These are the arguments of torchrun's second store (see `_NoConnection`).
    if is_master and multi_tenant and port == 0:
        no_connection = cast("StoreConnection", _NoConnection())
        TCPStore.__init__(self, no_connection, timeout, (host_name, _UNUSED_PORT))
        return
    if host_name not in _STORE_ADDRESSES or port != MASTER_PORT or not process.shared.job.store:
        raise NotEmulated(
            f"torch.distributed.TCPStore({host_name!r}, {port}), a C++ store,",
            f"{_USE_THE_STORE}, or connect to it at the rank's MASTER_ADDR and MASTER_PORT",
        )
    if is_master:
        self._emucoll_server = _open_server(process, multi_tenant)
    TCPStore.__init__(self, connect(self, process, timeout), timeout, (host_name, port))
    # As in PyTorch, every client counts itself, but only the master waits for the others.
    if wait_for_workers and world_size > 0:
        add_by_name(self, _WORKERS_KEY, 1)
        if is_master:
            _wait_for_workers(self, world_size, timeout.total_seconds())


@dataclass(eq=False)
class _Server:
    """The server of a `TCPStore`. As in PyTorch, it ends when its last master is freed."""

    process: EmulatedProcess
    is_multi_tenant: bool


def _open_server(process: EmulatedProcess, is_multi_tenant: bool) -> _Server:
    """Return the server of a new master. Raises PyTorch's error if the port is in use."""
    shared = process.shared
    if (other := _server_on_host(process)) is not None:
        if other.process is process and other.is_multi_tenant and is_multi_tenant:
            return other
        del other
        gc.collect()  # a real process might have freed an abandoned store by now
        if _server_on_host(process) is not None:
            raise pytorch_class(DistNetworkError)(
                "The server socket has failed to listen on any local network address. port: "
                f"{MASTER_PORT}, useIpv6: false, code: -98, name: EADDRINUSE, message: address "
                "already in use"
            )

    def on_freed(_: object) -> None:
        if shared.on_server_freed is not None:
            shared.on_server_freed(process)

    server = _Server(process, is_multi_tenant)
    shared.store_server = weakref.ref(server, on_freed)
    host_store(process)
    return server


def _server_on_host(process: EmulatedProcess) -> _Server | None:
    shared = process.shared
    if shared.store_server is None or shared.reopen_store is not None:
        return None
    server: _Server | None = shared.store_server()
    return server if server is not None and server.process.host == process.host else None


def _wait_for_workers(store: TCPStore, world_size: int, timeout_s: float) -> None:
    began_s = time.monotonic()
    while (count := int(get_by_name(store, _WORKERS_KEY))) < world_size:
        store._emucoll_connection.site.retries += 1
        elapsed_s = int(time.monotonic() - began_s)  # PyTorch compares whole seconds
        if timeout_s and elapsed_s > timeout_s:
            raise pytorch_class(DistStoreError)(
                f"Timed out after {elapsed_s} seconds waiting for clients. "
                f"{count}/{world_size} clients joined."
            )
        time.sleep(_WORKERS_POLL_S)


class _NoConnection:
    """A connection that refuses every use. torchrun opens a second store for the trainers, but
    its rendezvous only reads that store's port.
    """

    def __getattr__(self, name: str) -> NoReturn:
        raise NotEmulated("a second torch.distributed.TCPStore, a C++ store,", _USE_THE_STORE)


def _import_and_patch(patches: Patches, _name: str, execute: Callable[[], None]) -> None:
    process, began_s = CURRENT.get(), thread_time()
    # One rank imports PyTorch for all others. The import runs outside of any rank, so that
    # PyTorch gets real locks, and its time is not charged to that rank.
    with paused():
        Context().run(execute)
        if "torch.distributed" in sys.modules:
            Context().run(_patch, patches)
    if process is not None:
        process.shared.exclude_from_turn(thread_time() - began_s)
