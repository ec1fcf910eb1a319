"""The `torch.distributed.Store` that a program gets: TCPStore's and PrefixStore's operations,
timeouts and exceptions. It needs no PyTorch.

These classes do not inherit from PyTorch's. C++ would accept such a subclass and call back into
Python, and a greenlet that is suspended there aborts the process. They only claim PyTorch's class
in `__class__`, which satisfies `isinstance`, while C++ refuses them with a TypeError.
"""

import operator
import sys
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, TypeVar

from emucoll.errors import LocalProtocolError, NetworkError, RemoteProtocolError
from emucoll.programs.environment import MASTER_PORT, host_name
from emucoll.programs.green import block
from emucoll.programs.store_connection import StoreConnection
from emucoll.programs.threads import Lock
from emucoll.wire import tcpstore

T = TypeVar("T")
DEFAULT_TIMEOUT = timedelta(seconds=300)


class DistStoreError(RuntimeError):
    """In place of PyTorch's exception, for a program that does not import PyTorch."""


class QueueEmptyError(DistStoreError):
    """In place of PyTorch's exception, likewise."""


class DistNetworkError(RuntimeError):
    """In place of PyTorch's exception, likewise."""


def _pytorch_class(name: str, fallback: type[T]) -> type[T]:
    """Return the class of this name in `torch.distributed`, if that is imported."""
    found = getattr(sys.modules.get("torch.distributed"), name, fallback)
    return getattr(found, "__wrapped__", found)


def _error(own: type[Exception], text: str) -> Exception:
    return _pytorch_class(own.__name__, own)(text)


def _as_bytes(text: object) -> bytes:
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, bytes | bytearray):
        return bytes(text)
    raise TypeError(f"a store takes keys and values as str or bytes, not {type(text).__name__}")


def _as_list(texts: Sequence[str | bytes]) -> Sequence[str | bytes]:
    if isinstance(texts, str | bytes):
        raise TypeError(f"expected a list, not the {type(texts).__name__} {texts[:40]!r}")
    return texts


def _as_timeout(timeout: timedelta | float) -> timedelta:
    if isinstance(timeout, float):
        return timedelta(seconds=timeout)
    if not isinstance(timeout, timedelta):
        raise TypeError(f"a timeout is a timedelta or a float, not {type(timeout).__name__}")
    return timeout


class TCPStore:
    """A client of the run's store."""

    host, port, libuvBackend = host_name(0), MASTER_PORT, True  # noqa: N815

    def __init__(self, connection: StoreConnection, timeout: timedelta = DEFAULT_TIMEOUT) -> None:
        self._connection, self._timeout = connection, _as_timeout(timeout)
        self._lock = Lock()  # as in PyTorch, a call that waits keeps other threads' calls waiting

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return _pytorch_class("TCPStore", TCPStore)

    def _call(
        self,
        operation: str,
        request: bytes | None = None,
        read_reply: Callable[[StoreConnection], Awaitable[Any]] | None = None,
        wait_for: Sequence[bytes] | None = None,
        timeout: timedelta | float | None = None,
        wait: bytes | None = None,
    ) -> Any:
        """Wait for the keys `wait_for`, by the request `wait` if it is not a plain WAIT. Then send
        `request` and return its reply.
        """
        connection = self._connection
        timeout = self._timeout if timeout is None else _as_timeout(timeout)
        if wait is None and wait_for is not None:
            wait = tcpstore.wait_request(wait_for)
        with self._lock:
            site = connection.site = connection.process.shared.calls.count(operation)
            exchange = connection.exchange(wait, timeout.total_seconds(), request, read_reply)
            try:
                return block(exchange, site, peer="store")
            except TimeoutError:
                site.retries += 1
                keys = ", ".join(key.decode(errors="replace") for key in wait_for or ())
                milliseconds = timeout // timedelta(milliseconds=1)
                text = f"wait timeout after {milliseconds}ms, keys: {keys}"
                raise _error(DistStoreError, text) from None
            except (NetworkError, RemoteProtocolError, LocalProtocolError) as error:
                raise _error(DistNetworkError, str(error)) from None

    @staticmethod
    def _key(key: str | bytes) -> bytes:
        return b"/" + _as_bytes(key)

    def _keys(self, keys: Sequence[str | bytes]) -> list[bytes]:
        return [b"/" + _as_bytes(key) for key in _as_list(keys)]

    def set(self, key: str, value: str | bytes) -> None:
        """Store a value. The store does not answer."""
        self._call("set", tcpstore.set_request(self._key(key), _as_bytes(value)))

    def append(self, key: str, value: str | bytes) -> None:
        """Extend a value."""
        self._call("append", tcpstore.append_request(self._key(key), _as_bytes(value)))

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        """Store several values in one request."""
        if len(keys) != len(values):
            raise RuntimeError("multiSet keys and values vectors must be of same size")
        items = list(zip(self._keys(keys), map(_as_bytes, _as_list(values)), strict=True))
        self._call("multi_set", tcpstore.multi_set_request(items))

    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""
        name = self._key(key)
        value: bytes = self._call(
            "get", tcpstore.get_request(name), StoreConnection.read_value, (name,)
        )
        return value

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Wait for several keys and return their values."""
        names = self._keys(keys)
        request = tcpstore.multi_get_request(names)
        values: list[bytes] = self._call(
            "multi_get", request, lambda connection: connection.read_values(names), names
        )
        return values

    def add(self, key: str, amount: int) -> int:
        """Add to a counter and return its new value."""
        request = tcpstore.add_request(self._key(key), operator.index(amount))
        total: int = self._call("add", request, StoreConnection.read_number)
        self._connection.site.retries += not amount  # adding 0 is a way to poll
        return total

    def compare_set(
        self, key: str, expected_value: str | bytes, desired_value: str | bytes
    ) -> bytes:
        """Write a value if the present one is as expected, and return the one that is there."""
        desired = _as_bytes(desired_value)
        request = tcpstore.compare_set_request(self._key(key), _as_bytes(expected_value), desired)
        value: bytes = self._call("compare_set", request, StoreConnection.read_value)
        self._connection.site.retries += value != desired
        return value

    def check(self, keys: Sequence[str]) -> bool:
        """Return whether all keys exist, without waiting for them."""
        request = tcpstore.check_request(self._keys(keys))
        are_there: bool = self._call("check", request, StoreConnection.read_readiness)
        self._connection.site.retries += not are_there
        return are_there

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist."""
        self._call("wait", wait_for=self._keys(keys), timeout=timeout)

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        """Wait until `world_size` clients have called this with the key."""
        name = self._key(key)
        request = tcpstore.barrier_request(name, world_size)
        self._call("barrier", wait_for=(name,), timeout=timeout, wait=request)

    def delete_key(self, key: str) -> bool:
        """Remove a key, and return whether it was there."""
        request = tcpstore.delete_request(self._key(key))
        return bool(self._call("delete_key", request, StoreConnection.read_number))

    def num_keys(self) -> int:
        """Return the number of keys in the store."""
        return int(self._call("num_keys", tcpstore.num_keys_request(), StoreConnection.read_number))

    def list_keys(self) -> list[str]:
        """Return all keys."""
        names = self._call("list_keys", tcpstore.list_keys_request(), StoreConnection.read_keys)
        return [name[1:].decode() for name in names if name.startswith(b"/")]

    def queue_push(self, key: str, value: str | bytes) -> None:
        """Add a value at the end of a queue."""
        self._call("queue_push", tcpstore.queue_push_request(self._key(key), _as_bytes(value)))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove and return the first value of a queue."""
        name = self._key(key)
        request, wait_for = tcpstore.queue_pop_request(name), (name,) if block else None
        value: bytes | None = self._call(
            "queue_pop", request, StoreConnection.read_popped, wait_for
        )
        if value is None:
            self._connection.site.retries += 1
            raise _error(QueueEmptyError, "queue is empty")
        return value

    def queue_len(self, key: str) -> int:
        """Return the length of a queue."""
        request = tcpstore.queue_len_request(self._key(key))
        return int(self._call("queue_len", request, StoreConnection.read_number))

    @property
    def timeout(self) -> timedelta:
        """How long `get` and `wait` wait for a key."""
        return self._timeout

    def set_timeout(self, timeout: timedelta) -> None:
        """Set `timeout`."""
        self._timeout = _as_timeout(timeout)

    def has_extended_api(self) -> bool:
        """Return True: `append`, `multi_get` and `multi_set` are there."""
        return True

    def clone(self) -> "TCPStore":
        """Return a client with a connection of its own."""
        process = self._connection.process
        site = process.shared.calls.count("connect")
        site.connections += 1
        return TCPStore(block(StoreConnection.open(process), site, peer="store"), self._timeout)


def _with_prefixed_key(operation: str) -> Callable[..., Any]:
    def method(self: "PrefixStore", key: str, *arguments: Any, **keywords: Any) -> Any:
        return getattr(self.underlying_store, operation)(self._join(key), *arguments, **keywords)

    return method


def _with_prefixed_keys(operation: str) -> Callable[..., Any]:
    def method(self: "PrefixStore", keys: Sequence[str], *arguments: Any, **keywords: Any) -> Any:
        joined = [self._join(key) for key in _as_list(keys)]
        return getattr(self.underlying_store, operation)(joined, *arguments, **keywords)

    return method


class PrefixStore:
    """A view of another store in which every key has a prefix."""

    def __init__(self, prefix: str, store: Any) -> None:
        if not hasattr(store, "compare_set"):
            raise TypeError(f"PrefixStore needs a store, not {type(store).__name__}")
        self._key_prefix, self.underlying_store = _as_bytes(prefix).decode(), store

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # A subclass of the program's keeps its own, which `super()` relies on.
        is_plain = type(self) is PrefixStore
        return _pytorch_class("PrefixStore", PrefixStore) if is_plain else type(self)

    def _join(self, key: str | bytes) -> str:
        return f"{self._key_prefix}/{key if isinstance(key, str) else _as_bytes(key).decode()}"

    set = _with_prefixed_key("set")
    append = _with_prefixed_key("append")
    get = _with_prefixed_key("get")
    add = _with_prefixed_key("add")
    compare_set = _with_prefixed_key("compare_set")
    barrier = _with_prefixed_key("barrier")
    delete_key = _with_prefixed_key("delete_key")
    queue_push = _with_prefixed_key("queue_push")
    queue_pop = _with_prefixed_key("queue_pop")
    queue_len = _with_prefixed_key("queue_len")
    multi_set = _with_prefixed_keys("multi_set")
    multi_get = _with_prefixed_keys("multi_get")
    check = _with_prefixed_keys("check")
    wait = _with_prefixed_keys("wait")

    def num_keys(self) -> int:
        """Return the number of all keys, also of those without the prefix, as PyTorch does."""
        return int(self.underlying_store.num_keys())

    def list_keys(self) -> list[str]:
        """Return the keys that have the prefix, without it."""
        start = self._join("")
        keys = self.underlying_store.list_keys()
        return [key.removeprefix(start) for key in keys if key.startswith(start)]

    @property
    def timeout(self) -> timedelta:
        """That of the underlying store."""
        timeout: timedelta = self.underlying_store.timeout
        return timeout

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the timeout of the underlying store."""
        self.underlying_store.set_timeout(timeout)

    def has_extended_api(self) -> bool:
        """Return whether the underlying store has `append`, `multi_get` and `multi_set`."""
        return bool(self.underlying_store.has_extended_api())

    def clone(self) -> "PrefixStore":
        """Return the same view with a connection of its own."""
        return PrefixStore(self._key_prefix, self.underlying_store.clone())

    @property
    def _underlying_non_prefix_store(self) -> Any:
        inner = self.underlying_store
        return getattr(inner, "_underlying_non_prefix_store", inner)
