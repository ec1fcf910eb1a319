"""A program whose rank 1 makes the call that REFUSED names, which cannot be emulated."""

import os
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch._C import _distributed_c10d as c10d
from torch.distributed import HashStore, init_process_group

from emucoll.programs.process import CURRENT
from tests.among_ranks import shared

# A rank that imports its own copy of this module gets the store of the first import.
MADE_AT_IMPORT: Any = shared("hash store", None if CURRENT.get() else HashStore())


class OwnFileStore(dist.FileStore):
    pass


def _trainers_store() -> dist.TCPStore:
    return dist.TCPStore(os.environ["MASTER_ADDR"], 0, is_master=True, multi_tenant=True)


CALLS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "init": ("init_process_group", lambda s: init_process_group("gloo", store=s)),
    "new_group": ("new_group", lambda s: dist.new_group([0])),
    "mesh": ("emucoll run --script", lambda s: dist.init_device_mesh("cpu", (2,))),
    "own_mesh": ("emucoll run --script", lambda s: dist.DeviceMesh("cpu", [0, 1])),
    "hash": ("HashStore", lambda s: HashStore()),
    "file": ("FileStore", lambda s: dist.FileStore("unused", 2)),
    "file_subclass": ("FileStore", lambda s: OwnFileStore("unused", 2)),
    "tcp": ("TCPStore('127.0.0.1', 0)", lambda s: dist.TCPStore("127.0.0.1", 0, is_master=True)),
    "trainers": ("a second torch.distributed.TCPStore", lambda s: _trainers_store().get("a")),
    "gloo": ("ProcessGroupGloo", lambda s: dist.ProcessGroupGloo(s, 1, 2)),
    "group": ("ProcessGroup", lambda s: dist.ProcessGroup(dist.PrefixStore("p", s), 1, 2)),
    "function": ("a C++ function", lambda s: c10d._test_python_store(s)),
    "constructor": ("a C++ function", lambda s: c10d.NCCLXStub(s, 1, 2)),
    "field": ("a C++ function", lambda s: setattr(c10d._DistributedBackendOptions(), "store", s)),
    "global": ("HashStore that was made outside", lambda s: MADE_AT_IMPORT.get("absent")),
    "wrapped": ("HashStore that was made outside", lambda s: dist.PrefixStore("p", MADE_AT_IMPORT)),
}
"""By name, what the error must say, and the call."""


def main(store: dist.Store, rank: int, world_size: int) -> None:
    try:
        if rank == 1:
            CALLS[os.environ["REFUSED"]][1](store)
    except Exception:  # a refusal must get through this
        pass
    store.barrier("end", world_size)
