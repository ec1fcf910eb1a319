"""PyTorch's stores within a rank, and the calls of `torch.distributed` that are refused there.

PyTorch is never imported from here. It is patched if the program has imported it, or once it does.
"""

import importlib.util
import sys
import time
from collections.abc import Callable
from contextvars import Context
from datetime import timedelta
from importlib.machinery import ModuleSpec
from typing import Any, NoReturn

from emucoll.programs.environment import MASTER_PORT, host_address, host_name
from emucoll.programs.green import block
from emucoll.programs.patching import Patches, Redirect, refuse
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.store import DEFAULT_TIMEOUT, PrefixStore, TCPStore
from emucoll.programs.store_connection import StoreConnection
from emucoll.programs.watchdog import paused

_USE_THE_STORE = "it blocks in C++; use the `store` that the program is given"
_NO_GROUPS = (
    "process groups are C++ and global to a process; end the program before that. "
    "`emucoll run --plan pytorch` models their start-up"
)
_WORKERS_KEY, _WORKERS_POLL_S = "init/", 0.01
"""Where a TCPStore's clients count themselves, and how often its master looks."""
_UNUSED_PORT = 29501
_STORE_ADDRESSES = (host_name(0), host_address(0))


def patch_pytorch(patches: Patches) -> None:
    """Patch `torch.distributed` now, or as soon as it has been imported."""
    if "torch.distributed" in sys.modules:
        _patch(patches)
    elif "torch" not in sys.modules:
        finder = _AfterImport(lambda: _patch(patches))
        sys.meta_path.insert(0, finder)
        patches.callback(sys.meta_path.remove, finder)


def _patch(patches: Patches) -> None:
    distributed = sys.modules["torch.distributed"]
    if not distributed.is_available():
        return
    prefix_store, tcp_store = distributed.PrefixStore, distributed.TCPStore
    # The constructors in C++ are reached through the other classes, and through subclasses.
    for name in ("TCPStore", "PrefixStore", "HashStore", "FileStore"):
        refusal = refuse(f"torch.distributed.{name}, a C++ store,", _USE_THE_STORE)
        patches.method(getattr(distributed, name), "__init__", refusal)
    for name in ("ProcessGroup", "ProcessGroupGloo", "ProcessGroupNCCL"):
        if hasattr(distributed, name):
            refusal = refuse(f"torch.distributed.{name}", _NO_GROUPS)
            patches.method(getattr(distributed, name), "__init__", refusal)
    redirects = [
        Redirect(prefix_store, lambda _, prefix, store: PrefixStore(prefix, store), PrefixStore),
        Redirect(tcp_store, _open_tcp_store),
    ]
    for name in ("init_process_group", "new_group"):
        refusal = refuse(f"torch.distributed.{name}", _NO_GROUPS)
        redirects.append(Redirect(getattr(distributed, name), refusal))
    patches.rebind(redirects)


def _open_tcp_store(
    process: EmulatedProcess,
    host_name: str,
    port: int,
    world_size: int | None = None,
    is_master: bool = False,
    timeout: timedelta = DEFAULT_TIMEOUT,
    wait_for_workers: bool = True,
    multi_tenant: bool = False,
    master_listen_fd: int | None = None,
    use_libuv: bool = True,
) -> object:
    """Emulate `TCPStore(...)`: at MASTER_ADDR and MASTER_PORT it is a client of the run's store."""
    if is_master and multi_tenant and port == 0:
        return _UnusedServer(host_name)
    if host_name not in _STORE_ADDRESSES or port != MASTER_PORT or not process.shared.job.store:
        raise NotEmulated(
            f"torch.distributed.TCPStore({host_name!r}, {port}), a C++ store,",
            f"{_USE_THE_STORE}, or connect to it at the rank's MASTER_ADDR and MASTER_PORT",
        )
    site = process.shared.calls.count("connect")
    site.connections += 1
    store = TCPStore(block(StoreConnection.open(process), site, peer="store"), timeout)
    if wait_for_workers and world_size is not None and world_size > 0:
        store.add(_WORKERS_KEY, 1)
        end_s = time.monotonic() + store.timeout.total_seconds()
        while is_master and (count := int(store.get(_WORKERS_KEY))) < world_size:
            if time.monotonic() > end_s:
                text = f"Timed out waiting for clients. {count}/{world_size} clients joined."
                raise sys.modules["torch.distributed"].DistStoreError(text)
            time.sleep(_WORKERS_POLL_S)
    return store


class _UnusedServer:
    """The store that torchrun's rendezvous opens for the trainers, and only asks for its port."""

    def __init__(self, host: str) -> None:
        self.host, self.port = host, _UNUSED_PORT

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise NotEmulated("a second torch.distributed.TCPStore, a C++ store,", _USE_THE_STORE)


class _AfterImport:
    """An entry of `sys.meta_path` that calls a function when `torch` has been imported."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback, self._is_searching = callback, False

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if name != "torch" or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            loader.exec_module = self._followed_by_callback(loader, loader.exec_module)
        return spec

    def _followed_by_callback(self, loader: Any, execute: Any) -> Callable[[object], None]:
        def execute_and_patch(module: object) -> None:
            del loader.exec_module
            process, began_s = CURRENT.get(), time.thread_time()
            # A rank imports PyTorch for all others. That is done as if by none of them, so that it
            # gets real locks, and the seconds that it takes are not held against that rank.
            with paused():
                Context().run(execute, module)
                if "torch.distributed" in sys.modules:
                    Context().run(self._callback)
            if process is not None:
                process.shared.turn_began_cpu_s += time.thread_time() - began_s

        return execute_and_patch
