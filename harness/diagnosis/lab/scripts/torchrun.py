"""Runs torchrun with its stores on loopback. By itself, a store listens on all interfaces, and
anybody who can reach this machine could write to it.
"""

import socket
from typing import Any

from torch.distributed import TCPStore, run

_initialize = TCPStore.__init__


def _initialize_on_loopback(
    store: TCPStore,
    host_name: str,
    port: int,
    world_size: int | None = None,
    is_master: bool = False,
    *arguments: Any,
    **options: Any,
) -> None:
    if is_master:
        listener = socket.create_server(("127.0.0.1", port))
        host_name, port = listener.getsockname()
        options["master_listen_fd"] = listener.detach()
    _initialize(store, host_name, port, world_size, is_master, *arguments, **options)


TCPStore.__init__ = _initialize_on_loopback
run.main()
