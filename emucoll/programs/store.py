"""The `torch.distributed.Store` that a program gets: the operations, timeouts and exceptions of
TCPStore and PrefixStore in PyTorch 2.13. It needs no PyTorch.

These classes do not inherit from PyTorch's. C++ would accept such a subclass and call back into
Python, and a greenlet that is suspended there aborts the process. They only claim PyTorch's class
in `__class__`, which satisfies `isinstance`.

A program's subclasses keep attributes of their own on these objects, so the private ones here have
names that no program would choose.
"""

import sys
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

from emucoll.errors import LocalProtocolError, NetworkError, RemoteProtocolError
from emucoll.hosts import host_name
from emucoll.programs.environment import MASTER_PORT
from emucoll.programs.green import handle_signal, require_thread, suspend
from emucoll.programs.process import EmulatedProcess, NotEmulated
from emucoll.programs.store_arguments import (
    MILLISECOND,
    Text,
    as_bytes,
    as_integer,
    as_list,
    as_timeout,
)
from emucoll.programs.store_connection import StoreConnection
from emucoll.wire import tcpstore
from emucoll.wire.tcpstore import Op, Request

DEFAULT_TIMEOUT = timedelta(seconds=300)
_MASTER = host_name(0), MASTER_PORT
# The most frequent operations. A global is faster to look up than the member of an enum.
_SET, _GET, _ADD, _WAIT = Op.SET, Op.GET, Op.ADD, Op.WAIT


class DistStoreError(RuntimeError):
    """A store operation has failed. A program that imports PyTorch gets its class instead."""


class QueueEmptyError(DistStoreError):
    """A queue had no value to pop. A program that imports PyTorch gets its class instead."""


class DistNetworkError(RuntimeError):
    """The store's connection has failed. A program that imports PyTorch gets its class instead."""


class ReplyLost(Exception):
    """The observer of a call raises this if a fault has cut the connection before the reply."""


def pytorch_class[T](own: type[T]) -> type[T]:
    """Return the class of the same name in `torch.distributed` if that is imported, else `own`."""
    found: type[T] = getattr(sys.modules.get("torch.distributed"), own.__name__, own)
    return found


def _lacking(operation: str, error: type[Exception] = RuntimeError) -> Callable[..., Any]:
    def method(self: object, *_arguments: object, **_keywords: object) -> NoReturn:
        raise error(f"{type(self).__name__} does not implement {operation}")

    return method


class Store:
    """The base class, with the operations that PyTorch builds from the others."""

    __slots__ = ("__weakref__", "_emucoll_timeout")

    def __init__(self) -> None:
        self._emucoll_timeout = DEFAULT_TIMEOUT

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return pytorch_class(type(self))

    def _pybind11_conduit_v1_(self, *_arguments: object) -> NoReturn:
        """pybind11 calls this on an argument whose type it does not know."""
        raise NotEmulated(
            "handing a store to a C++ function",
            "C++ would block all ranks of the worker while it waits; call the store from Python",
        )

    def __reduce_ex__(self, _protocol: object) -> NoReturn:
        raise TypeError(f"cannot pickle {type(self).__name__!r} object")

    set, get, add = _lacking("set"), _lacking("get"), _lacking("add")
    compare_set, delete_key = _lacking("compare_set"), _lacking("delete_key")
    check, wait = _lacking("check"), _lacking("wait")
    num_keys, clone = _lacking("num_keys"), _lacking("clone")
    list_keys = _lacking("list_keys", NotImplementedError)
    queue_push = _lacking("queue_push", NotImplementedError)
    queue_pop = _lacking("queue_pop", NotImplementedError)
    queue_len = _lacking("queue_len", NotImplementedError)

    def append(self, key: Text, value: Text, /) -> None:
        """Extend a value."""
        compare_set, more = _virtual(self, "compare_set"), as_bytes(value)
        present, desired = b"", more
        while (present := compare_set(key, present, desired)) != desired:
            desired = present + more

    def multi_get(self, keys: Iterable[Text], /) -> list[bytes]:
        """Wait for several keys and return their values."""
        return list(map(_virtual(self, "get"), as_list(keys)))

    def multi_set(self, keys: Iterable[Text], values: Iterable[Text], /) -> None:
        """Store several values."""
        for key, value in zip(as_list(keys), as_list(values), strict=False):
            _virtual(self, "set")(key, as_bytes(value))

    def barrier(self, key: Text, world_size: int, timeout: timedelta | None = None) -> None:
        """Wait until `world_size` clients have called this with the key."""
        timeout = self.timeout if timeout is None else as_timeout(timeout)
        world_size, last_member = as_integer(world_size), _join(key, "last_member")
        if _virtual(self, "add")(_join(key, "num_members"), 1) == world_size:
            _virtual(self, "set")(last_member, b"1")
        _virtual(self, "wait")([last_member], timeout)

    def has_extended_api(self) -> bool:
        """Return whether `append`, `multi_get` and `multi_set` are requests of their own."""
        return False

    @property
    def timeout(self) -> timedelta:
        """How long `get` and `wait` wait for a key. A negative time is no limit."""
        return self._emucoll_timeout

    def set_timeout(self, timeout: timedelta, /) -> None:
        """Set `timeout`."""
        self._emucoll_timeout = as_timeout(timeout)


class TCPStore(Store):
    """A client of the run's store."""

    __slots__ = ("_emucoll_address", "_emucoll_connection", "_emucoll_server")
    _emucoll_server: object
    host = property(lambda self: self._emucoll_address[0])
    port = property(lambda self: self._emucoll_address[1])
    libuvBackend = property(lambda _: True)  # noqa: N815

    def __init__(
        self,
        connection: StoreConnection,
        timeout: timedelta = DEFAULT_TIMEOUT,
        address: tuple[str, int] = _MASTER,
    ) -> None:
        self._emucoll_connection, self._emucoll_timeout = connection, timeout
        self._emucoll_address = address

    def set(self, key: Text, value: Text, /) -> None:
        """Store a value. The store sends no reply."""
        call(self, "set", Request(_SET, (_name(key),), (as_bytes(value),)))

    def append(self, key: Text, value: Text, /) -> None:
        """Extend a value."""
        call(self, "append", Request(Op.APPEND, (_name(key),), (as_bytes(value),)))

    def multi_set(self, keys: Iterable[Text], values: Iterable[Text], /) -> None:
        """Store several values in one request."""
        names, contents = _names(keys), tuple(map(as_bytes, as_list(values)))
        if len(names) != len(contents):
            text = "multiSet keys and values vectors must be of same size"
            raise pytorch_class(DistStoreError)(text)
        call(self, "multi_set", Request(Op.MULTI_SET, names, contents))

    def get(self, key: Text, /) -> bytes:
        """Wait for a key and return its value."""
        names = (_name(key),)
        value: bytes = call(self, "get", Request(_GET, names), Request(_WAIT, names))
        return value

    def multi_get(self, keys: Iterable[Text], /) -> list[bytes]:
        """Wait for several keys and return their values."""
        names = _names(keys)
        request, wait = Request(Op.MULTI_GET, names), Request(_WAIT, names)
        values: list[bytes] = call(self, "multi_get", request, wait)
        return values

    def add(self, key: Text, amount: int, /) -> int:
        """Add to a counter and return its new value."""
        request = Request(_ADD, (_name(key),), (), as_integer(amount))
        total: int = call(self, "add", request)
        if not request.number:  # adding 0 is a way to poll
            self._emucoll_connection.site.retries += 1
        return total

    def compare_set(self, key: Text, expected: Text, desired: Text, /) -> bytes:
        """Write a value if the present one is as expected, and return the one that is there."""
        desired = as_bytes(desired)
        request = Request(Op.COMPARE_SET, (_name(key),), (as_bytes(expected), desired))
        value: bytes = call(self, "compare_set", request)
        self._emucoll_connection.site.retries += value != desired
        return value

    def check(self, keys: Iterable[Text], /) -> bool:
        """Return whether all keys exist, without waiting for them."""
        are_there: bool = call(self, "check", Request(Op.CHECK, _names(keys)))
        self._emucoll_connection.site.retries += not are_there
        return are_there

    def wait(self, keys: Iterable[Text], timeout: object = ..., /) -> None:
        """Wait until all keys exist."""
        names, limit = _names(keys), None if timeout is ... else as_timeout(timeout)
        call(self, "wait", wait=Request(_WAIT, names), timeout=limit)

    def barrier(self, key: Text, world_size: int, timeout: timedelta | None = None) -> None:
        """Wait until `world_size` clients have called this with the key."""
        name, limit = _name(key), None if timeout is None else as_timeout(timeout)
        arrival = Request(Op.BARRIER, (name,), number=as_integer(world_size))
        call(self, "barrier", wait=arrival, timeout=limit)

    def delete_key(self, key: Text, /) -> bool:
        """Remove a key, and return whether it was there."""
        return bool(call(self, "delete_key", Request(Op.DELETE_KEY, (_name(key),))))

    def num_keys(self) -> int:
        """Return the number of keys in the store."""
        return int(call(self, "num_keys", Request(Op.GETNUMKEYS)))

    def list_keys(self) -> list[str]:
        """Return all keys."""
        names = call(self, "list_keys", Request(Op.LIST_KEYS))
        # PyTorch's client also hides the keys without a leading slash, such as `init/`.
        return [name[1:].decode() for name in names if name.startswith(b"/")]

    def queue_push(self, key: Text, value: Text, /) -> None:
        """Add a value at the end of a queue."""
        call(self, "queue_push", Request(Op.QUEUE_PUSH, (_name(key),), (as_bytes(value),)))

    def queue_pop(self, key: Text, block: bool = True) -> bytes:
        """Remove and return the first value of a queue."""
        names = (_name(key),)
        wait = Request(_WAIT, names) if block else None
        value: bytes | None = call(self, "queue_pop", Request(Op.QUEUE_POP, names), wait)
        if value is None:
            self._emucoll_connection.site.retries += 1
            raise pytorch_class(QueueEmptyError)("queue is empty")
        return value

    def queue_len(self, key: Text, /) -> int:
        """Return the length of a queue."""
        return int(call(self, "queue_len", Request(Op.QUEUE_LEN, (_name(key),))))

    def has_extended_api(self) -> bool:
        """Return True."""
        return True

    def clone(self) -> TCPStore:
        """Return a client with a connection of its own."""
        clone, process = TCPStore.__new__(TCPStore), self._emucoll_connection.process
        connection = connect(clone, process, self._emucoll_timeout)
        TCPStore.__init__(clone, connection, self._emucoll_timeout, self._emucoll_address)
        return clone


class LateStore(TCPStore):
    """The store that a rank is given if it restarts while there is no server. It connects at its
    first use, since the program may not need it, or may first have to open the server itself.
    """

    __slots__ = ("_emucoll_process",)

    def __init__(self, process: EmulatedProcess) -> None:
        self._emucoll_process = process
        self._emucoll_timeout, self._emucoll_address = DEFAULT_TIMEOUT, _MASTER

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return pytorch_class(TCPStore)

    def __getattr__(self, name: str) -> Any:
        if name != "_emucoll_connection":
            raise AttributeError(name)
        process = self._emucoll_process
        if process.shared.store_owner == process.rank.rank:
            host_store(process)
        self._emucoll_connection = connect(self, process, self._emucoll_timeout)
        return self._emucoll_connection


def host_store(process: EmulatedProcess) -> None:
    """Let the store live in this process from now on, as after `is_master=True`."""
    process.shared.store_owner = process.rank.rank
    if process.shared.reopen_store is not None:
        suspend(process.shared.reopen_store())


def connect(store: TCPStore, process: EmulatedProcess, timeout: timedelta) -> StoreConnection:
    """Open the connection of a new client."""
    try:
        return StoreConnection.open_for(store, process, timeout.total_seconds())
    except TimeoutError:
        text = f"The client socket has timed out after {timeout // MILLISECOND}ms while connecting"
        raise pytorch_class(DistNetworkError)(text) from None


def _name(key: Text) -> bytes:
    # PyTorch's client prefixes every user key with a slash, unlike its own key `init/`.
    return b"/" + as_bytes(key)


def _names(keys: Iterable[Text]) -> tuple[bytes, ...]:
    return tuple([b"/" + as_bytes(key) for key in as_list(keys)])


def get_by_name(store: TCPStore, name: bytes) -> bytes:
    """Wait for a key, which is given as it is sent, and return its value."""
    value: bytes = call(store, "get", Request(_GET, (name,)), Request(_WAIT, (name,)))
    return value


def add_by_name(store: TCPStore, name: bytes, amount: int) -> int:
    """Add to a counter, whose key is given as it is sent, and return its new value."""
    total: int = call(store, "add", Request(_ADD, (name,), (), amount))
    return total


def call(
    store: TCPStore,
    operation: str,
    request: Request | None = None,
    wait: Request | None = None,
    timeout: timedelta | None = None,
) -> Any:
    """Send `wait`, which is a WAIT or a BARRIER, and wait for its answer. Then send `request`, and
    return its reply.
    """
    connection = store._emucoll_connection
    shared = connection.process.shared
    if timeout is None:
        timeout = store._emucoll_timeout
    if not connection.lock.acquire(False):
        # A finalizer that runs between the turns of the ranks would wait for ever.
        require_thread(operation)
        connection.lock.acquire()
    try:
        # Two frames up is the caller of the store's method.
        site = connection.site = shared.calls.count_method(operation, sys._getframe(2))
        on_end = None
        if shared.on_call is not None:
            if wait is not None and timeout != DEFAULT_TIMEOUT:
                shared.usage.note_wait(timeout.total_seconds())
            on_end = connection.process.observe_call(site, *_shown_arguments(request, wait))
            _handle_signal_before_call(connection)
        rank = connection.process.rank
        if rank.trace.on_store_batch is not None:
            for sent in (wait, request):
                if sent is not None and len(sent.keys) > 1:
                    rank.trace.on_store_batch(rank.rank, sent)
        try:
            result = connection.exchange(wait, timeout, request)
            if on_end is not None:
                on_end(result)
        except ReplyLost as error:
            connection.close()
            failure: Exception = pytorch_class(DistNetworkError)(str(error))
        except TimeoutError:
            assert wait is not None
            site.retries += 1
            failure = pytorch_class(DistStoreError)(_describe_timeout(wait, timeout))
        # PyTorch sends a key or value that is too long, and its server then closes the connection.
        except (NetworkError, RemoteProtocolError, LocalProtocolError) as error:
            failure = pytorch_class(DistNetworkError)(str(error))
        else:
            if request is not None and rank.trace.on_store_request is not None:
                rank.trace.on_store_request(rank.rank, request, result)
            return result
        if on_end is not None:
            on_end(failure)
        raise failure
    finally:
        connection.lock.release()
        if shared.sends_signals:
            handle_signal(connection.process)


def _handle_signal_before_call(connection: StoreConnection) -> None:
    """The handler may use the same store, so it runs without the connection's lock."""
    if connection.process.pending_signal is None:
        return
    site = connection.site
    connection.lock.release()
    try:
        handle_signal(connection.process)
    finally:
        connection.lock.acquire()
        connection.site = site


def _shown_arguments(request: Request | None, wait: Request | None) -> tuple[object, ...]:
    """Return the arguments with which a call is shown in the history of a run with faults."""
    if request is not None:
        return tcpstore.arguments_of(request)
    assert wait is not None
    return wait.keys


def _describe_timeout(wait: Request, timeout: timedelta) -> str:
    """Return PyTorch's message for a wait that has timed out."""
    keys = b", ".join(wait.keys).decode(errors="replace")
    after = f"timeout after {timeout // MILLISECOND}ms"
    if wait.op is Op.BARRIER:
        return f"barrier {after}, key: {keys[1:]}"
    return f"wait {after}, keys: {keys}"


def _join(prefix: Text, key: Text) -> Text:
    """Return `prefix/key`, as str if both are: a program's own kind of store expects that."""
    if isinstance(prefix, str) and isinstance(key, str):
        return f"{prefix}/{key}"
    return as_bytes(prefix) + b"/" + as_bytes(key)


class PrefixStore(Store):
    """A view of another store in which every key has a prefix."""

    __slots__ = ("_emucoll_prefix", "_emucoll_store")

    def __init__(self, prefix: Text, store: Store) -> None:
        if store is None:
            raise ValueError("store argument cannot be None")
        if not issubclass(type(store), Store):
            raise TypeError(f"PrefixStore needs a store, not {type(store).__name__}")
        # This only checks the type. The prefix is kept as it was given (see `_join`).
        as_bytes(prefix)
        self._emucoll_prefix, self._emucoll_store = prefix, store
        self._emucoll_timeout = DEFAULT_TIMEOUT

    @staticmethod
    def _with_key(operation: str, convert: Callable[[Any], object] = as_bytes) -> Any:
        def method(self: PrefixStore, key: Text, /, *arguments: object) -> Any:
            joined = _join(self._emucoll_prefix, key)
            return _virtual(self._emucoll_store, operation)(joined, *map(convert, arguments))

        return method

    @staticmethod
    def _with_keys(operation: str) -> Any:
        def method(self: PrefixStore, keys: Iterable[Text], /, *arguments: object) -> Any:
            joined = [_join(self._emucoll_prefix, key) for key in as_list(keys)]
            return _virtual(self._emucoll_store, operation)(joined, *arguments)

        return method

    set, get, add = _with_key("set"), _with_key("get"), _with_key("add", as_integer)
    append, compare_set = _with_key("append"), _with_key("compare_set")
    delete_key = _with_key("delete_key")
    queue_push, queue_len = _with_key("queue_push"), _with_key("queue_len")
    multi_set, multi_get = _with_keys("multi_set"), _with_keys("multi_get")
    check, wait = _with_keys("check"), _with_keys("wait")
    del _with_key, _with_keys

    def queue_pop(self, key: Text, block: bool = True) -> bytes:
        """Remove and return the first value of a queue."""
        pop = _virtual(self._emucoll_store, "queue_pop")
        value: bytes = pop(_join(self._emucoll_prefix, key), block)
        return value

    def num_keys(self) -> int:
        """Return the number of all keys, also of those without the prefix, as PyTorch does."""
        return int(_virtual(self._emucoll_store, "num_keys")())

    def list_keys(self) -> list[str]:
        """Return the keys that begin with the prefix, without it and the next character. PyTorch
        does not check that this is the slash.
        """
        prefix = as_bytes(self._emucoll_prefix).decode()
        keys = _virtual(self._emucoll_store, "list_keys")()
        return [key[len(prefix) + 1 :] for key in keys if key.startswith(prefix)]

    @property
    def timeout(self) -> timedelta:
        """The timeout of the underlying store."""
        return _innermost(self)._emucoll_timeout

    def set_timeout(self, timeout: timedelta, /) -> None:
        """Set the timeout of the underlying store."""
        Store.set_timeout(_innermost(self), timeout)

    def has_extended_api(self) -> bool:
        """Return what the underlying store returns."""
        return bool(_virtual(self._emucoll_store, "has_extended_api")())

    def clone(self) -> PrefixStore:
        """Return the same view of a clone of the underlying store."""
        return PrefixStore(self._emucoll_prefix, _virtual(self._emucoll_store, "clone")())

    @property
    def underlying_store(self) -> Store:
        """The store that this is a view of."""
        return self._emucoll_store

    @property
    def _underlying_non_prefix_store(self) -> Store:
        return _innermost(self)


def _innermost(store: Store) -> Store:
    while isinstance(store, PrefixStore):
        store = store._emucoll_store
    return store


def builtin_class(store: Store) -> type[Store]:
    """Return the class of this module that a store has, or that a program's subclass extends."""
    if isinstance(store, TCPStore):
        return TCPStore
    return PrefixStore if isinstance(store, PrefixStore) else Store


def _virtual(store: Store, operation: str) -> Callable[..., Any]:
    """Return the method that C++ would call. It sees what a program's subclass of Store overrides,
    but not what one of TCPStore or PrefixStore does.
    """
    owner = builtin_class(store)
    method: Callable[..., Any] = getattr(type(store) if owner is Store else owner, operation)
    return partial(method, store)
