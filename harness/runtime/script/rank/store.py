"""Stands in for PyTorch's stores. The coordinator has the keys, and adds those of absent ranks."""

import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Self
from urllib.parse import parse_qs, urlparse

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from emucoll.harness.runtime.script.messages import StoreRequest, Trust
from emucoll.harness.runtime.script.rank.frames import Replacements, current_stack, refusal
from emucoll.harness.runtime.script.rank.link import LINK

_STORES: list["EmulatedStore"] = []
"""C++ holds a store without keeping its Python object alive."""


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


class EmulatedStore(dist.Store):  # type: ignore[misc]
    """A client of the store that has a given name. A wait ends only if it can never succeed."""

    queue_push = queue_pop = queue_len = refusal("The queues of a store are not emulated.")

    def __init__(self, name: str, is_scripts: bool = True) -> None:
        super().__init__()
        self._name, self._is_scripts = name, is_scripts
        _STORES.append(self)

    def _ask(self, op: str, keys: Sequence[str], *values: str | bytes, amount: int = 0) -> Any:
        request = StoreRequest(
            stack=current_stack(),
            trust=Trust.EXACT,
            awaits_reply=op not in ("set", "append"),
            store=self._name,
            op=op,
            keys=tuple(keys),
            values=tuple(map(_as_bytes, values)),
            amount=amount,
            is_scripts=self._is_scripts,
        )
        reply = LINK.ask(request)
        if op != "wait" or reply.has_timed_out:
            LINK.has_read(reply.trust)
        if reply.has_timed_out:
            raise dist.DistStoreError(f"wait timeout, since no rank sets the key {reply.value}")
        return reply.value

    # These methods are PyTorch's, and are documented there.
    def set(self, key: str, value: str | bytes) -> None:
        self._ask("set", [key], value)

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        self._ask("set", keys, *values)

    def append(self, key: str, value: str | bytes) -> None:
        self._ask("append", [key], value)

    def get(self, key: str) -> Any:
        return self._ask("get", [key])[0]

    def multi_get(self, keys: Sequence[str]) -> Any:
        return self._ask("get", keys)

    def add(self, key: str, amount: int) -> Any:
        return self._ask("add", [key], amount=amount)

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> Any:
        return self._ask("compare_set", [key], expected, desired)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._ask("wait", keys)

    def check(self, keys: Sequence[str]) -> Any:
        return self._ask("check", keys)

    def delete_key(self, key: str) -> Any:
        return self._ask("delete_key", [key])

    def list_keys(self) -> Any:
        return self._ask("list_keys", [])

    def num_keys(self) -> int:
        return len(self.list_keys())

    def has_extended_api(self) -> bool:
        return True

    def clone(self) -> Self:
        return self

    # C++ looks for these methods by its own names.
    getNumKeys, deleteKey, listKeys = num_keys, delete_key, list_keys  # noqa: N815


class TCPStore(EmulatedStore):
    """Clients that name the same host and port share their keys."""

    libuvBackend = True  # noqa: N815

    def __init__(self, host_name: str, port: int, *_arguments: Any, **_keywords: Any) -> None:
        # A server that asks for any free port gets one that no other rank has.
        self.host, self.port = host_name, port or 30_000 + (LINK.rank + len(_STORES)) % 30_000
        super().__init__(f"port {self.port}")


class FileStore(EmulatedStore):
    """Clients that name the same file share their keys. The file is not written."""

    def __init__(self, file_name: str, world_size: int = -1) -> None:
        self.path = file_name
        super().__init__(f"file {file_name}")


def _rendezvous(url: str, rank: int = -1, world_size: int = -1, **_keywords: Any) -> Iterator[Any]:
    parts = urlparse(url)
    query = {name: values[0] for name, values in parse_qs(parts.query).items()}
    rank = int(query.get("rank", os.environ["RANK"])) if rank == -1 else rank
    if world_size == -1:
        world_size = int(query.get("world_size", os.environ["WORLD_SIZE"]))
    store: EmulatedStore
    if parts.scheme == "file":
        store = FileStore(parts.path)
    else:
        port = parts.port or int(os.environ["MASTER_PORT"])
        store = TCPStore(parts.hostname or os.environ["MASTER_ADDR"], port)
    yield store, rank, world_size


def install(replacements: Replacements) -> None:
    """Replace the stores that reach other processes."""
    replacements.set(c10d, "rendezvous", _rendezvous)
    replacements.set(dist, "TCPStore", TCPStore)
    replacements.set(dist, "FileStore", FileStore)
