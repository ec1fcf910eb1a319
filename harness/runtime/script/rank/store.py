"""Stands in for PyTorch's stores. The coordinator has the keys, and adds those of absent ranks."""

import math
import os
import socket
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Self
from urllib.parse import parse_qs, urlparse

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from emucoll.harness.runtime.script.messages import StoreRequest, Trust
from emucoll.harness.runtime.script.rank.frames import Replacements, current_stack, refusal
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.pauses import PAUSES
from emucoll.harness.runtime.script.rank.rules import refused
from emucoll.hosts import HostMap, host_address, host_name, host_number

MASTER_PORT = 29500
"""The port of the store that torchrun serves on the first host."""
_OWN_HOST = ("localhost", "127.0.0.1", "0.0.0.0", "::1", "::", "[::1]", "")
_SERVER_KEY = "server"
_MAX_VALUE_BYTES = 8 << 20
"""`MAX_PAYLOAD_LEN` in `TCPStoreLibUvBackend.cpp`."""
_STORES: list[EmulatedStore] = []
"""C++ holds a store without keeping its Python object alive."""


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


class EmulatedStore(dist.Store):  # type: ignore[misc]
    """A client of the store that has a given name. Its timeouts count in the cluster's time."""

    queue_push = queue_pop = queue_len = refusal("The queues of a store are not emulated.")

    def __init__(self, name: str, is_scripts: bool = True) -> None:
        super().__init__()
        self._name, self._is_scripts = name, is_scripts
        _STORES.append(self)

    def _ask(
        self,
        op: str,
        keys: Sequence[str],
        *values: str | bytes,
        amount: int = 0,
        timeout: timedelta | None = None,
        server_host: int | None = None,
    ) -> Any:
        timeout_s = (timeout or self.timeout).total_seconds()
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
            timeout_s=timeout_s or math.inf,
            server_host=server_host,
        )
        for value in request.values:
            self._check_value(value)
        reply = LINK.ask(request)
        if op != "wait" or reply.has_timed_out:
            LINK.has_read(reply.trust)
        if reply.has_timed_out:
            PAUSES.skipped_s += timeout_s  # a loop around this wait may have a timeout of its own
            raise dist.DistStoreError(f"wait timeout after {timeout_s:g} s, {reply.value}")
        return reply.value

    def _check_value(self, value: bytes) -> None:
        """Raise the error of a store that does not take this value."""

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
        self._ask("wait", keys, timeout=timeout)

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


def _host_called(name: str) -> int:
    """Return the emulated host that a name or an address means on this rank. One that emucoll does
    not know is taken for the first host, since a script mostly names its master.
    """
    own, count = (
        LINK.rank // LINK.job.ranks_per_host,
        HostMap(LINK.job.nranks, LINK.job.ranks_per_host).count,
    )
    if name.lower() in _OWN_HOST:
        return own
    if (number := host_number(name, count)) is not None:
        return number
    try:
        address, first = (int.from_bytes(socket.inet_aton(a)) for a in (name, host_address(0)))
    except OSError:
        return 0
    return address - first if 0 <= address - first < count else 0


def _cannot_connect(host: str, port: int, why: str) -> Any:
    return dist.DistNetworkError(
        f"The client socket has timed out while trying to connect to ({host}, {port}). {why}"
    )


class TCPStore(EmulatedStore):
    """Clients that name the same host and port share their keys."""

    libuvBackend = True  # noqa: N815

    def __init__(
        self,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        timeout: timedelta = timedelta(minutes=5),
        *_arguments: Any,
        is_rendezvous: bool = False,
        **_keywords: Any,
    ) -> None:
        # A server that asks for any free port gets one that no other rank has.
        self.host, self.port = host_name, port or 30_000 + (LINK.rank + len(_STORES)) % 30_000
        self._server_host = _host_called(host_name)
        super().__init__(f"host {self._server_host} port {self.port}")
        self.set_timeout(timeout)
        # PyTorch takes a server on the port of torchrun's own store for a client of it.
        if is_rendezvous or (self._server_host, self.port) == (0, MASTER_PORT):
            return
        if is_master:
            self._servers().set(_SERVER_KEY, "")
        else:
            self._find_server()

    def _check_value(self, value: bytes) -> None:
        if len(value) > _MAX_VALUE_BYTES:
            text = f"Invalid payload size. size: {len(value)}, max: {_MAX_VALUE_BYTES}"
            raise refused(dist.DistNetworkError(f"The store has closed the connection: {text}"))

    def _servers(self) -> EmulatedStore:
        """Return a hidden store that has a key if the server exists."""
        servers = EmulatedStore(f"server on {self._name}", is_scripts=False)
        servers.set_timeout(self.timeout)
        return servers

    def _find_server(self) -> None:
        try:
            self._servers()._ask("wait", [_SERVER_KEY], server_host=self._server_host)
        except dist.DistStoreError:
            why = f"No rank of {host_name(self._server_host)} serves a store there in time."
            raise _cannot_connect(self.host, self.port, why) from None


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
        is_given = parts.scheme != "env"  # PyTorch ignores the host and the port of such a URL
        port = (is_given and parts.port) or int(os.environ["MASTER_PORT"])
        host = (is_given and parts.hostname) or os.environ["MASTER_ADDR"]
        _require_master(host, port)
        store = TCPStore(host, port, is_rendezvous=True)
    yield store, rank, world_size


def _require_master(host: str, port: int) -> None:
    """Raise PyTorch's error if no store would answer the rendezvous."""
    if (number := _host_called(host)) != 0:
        why = f"That is {host_name(number)} for this rank, but the store is on {host_name(0)}."
        raise refused(_cannot_connect(host, port, why))
    if port != MASTER_PORT and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        why = (
            f"Under torchrun, no rank serves the store, and torchrun's has the port {MASTER_PORT}."
        )
        raise refused(_cannot_connect(host, port, why))


def install(replacements: Replacements) -> None:
    """Replace the stores that reach other processes."""
    replacements.set(c10d, "rendezvous", _rendezvous)
    replacements.set(dist, "TCPStore", TCPStore)
    replacements.set(dist, "FileStore", FileStore)
