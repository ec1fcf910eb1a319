"""The state of a TCPStore server, which turns requests into replies and wakes waiting clients.

It behaves as TCPStoreLibUvBackend.cpp of PyTorch 2.13, except where that does something no client
can want:

- COMPARE_SET wakes waiters if it writes. libuv's server also wakes them when it does not,
  though the key may still be absent; the older server never wakes them, and they hang.
- WAIT counts a queue that has a value as present, even if other keys are missing. libuv's
  server then waits for one more push.
- QUEUE_PUSH forgets the waiters that it passes over. libuv's server keeps them, and counts the
  next push for them again, whatever they wait for by then.
- There are limits for how many keys a client waits for, how long APPEND may make a value, and
  how much one MULTI_GET returns.

When a client leaves, that costs as many steps as there are keys for which it waited, however many
other clients wait. This module must not know of connections, nor how or when a reply is sent.
"""

import re
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from heapq import nsmallest
from typing import Any, Final
from zlib import crc32

from emucoll.errors import RemoteProtocolError
from emucoll.wire.tcpstore import (
    LENGTH_BYTES,
    LIBUV_LIMITS,
    NOT_READY,
    READY,
    STOP_WAITING,
    WAIT_CANCELED,
    Limits,
    Op,
    Request,
    pack_length,
    pack_nonce,
    pack_number,
)

_STOP_WAITING: Final = bytes((STOP_WAITING,))
_WAIT_CANCELED: Final = bytes((WAIT_CANCELED,))
_READY: Final = bytes((READY,))
_NOT_READY: Final = bytes((NOT_READY,))
_EMPTY_VALUE: Final = pack_length(0)
_ZERO: Final = pack_number(0)
_CACHED_FROM_KEYS: Final = 64
"""The minimum number of keys for which a MULTI_GET's answer is kept for the next client."""

LONG_VALUE_BYTES: Final = 1024
"""The length from which on a copy for each of 100,000 ranks takes more than 100 MB."""
REPORTED_KEYS = 3
"""The number of most requested keys that a store reports."""


class _Wait:
    """The keys for which one client waits.

    The client is woken when `missing` falls to 0. If it sends a second WAIT before that, `missing`
    starts anew, but the keys of the first remain registered, as in real servers; `excess` counts
    those. So `missing + excess` keys are registered, and `missing` can become negative.
    """

    __slots__ = ("excess", "keys", "missing")

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.missing = len(keys)
        self.excess = 0
        # All registered keys, and perhaps some that no longer are.
        self.keys: Sequence[bytes] | set[bytes] = keys


class StoreState[Client]:
    """The state of one store. The caller's tokens, any hashable values, tell its clients apart."""

    __slots__ = (
        "_answered",
        "_answered_keys",
        "_answered_reply",
        "_asked",
        "_have_waited",
        "_limits",
        "_long_reply",
        "_long_value",
        "_queues",
        "_registrations",
        "_values",
        "_waited_keys",
        "_waiting",
        "_waits",
        "requests",
        "waiters_at_closes",
        "wake",
    )

    def __init__(
        self, wake: Callable[[Client, bytes], None], limits: Limits = LIBUV_LIMITS
    ) -> None:
        self.wake = wake
        """A function that is called with a client and the reply to that client's earlier WAIT or
        BARRIER.

        The client may be the one whose request is being handled. The reply then belongs before the
        reply to this request, and after those to the client's earlier requests, whether these have
        been sent or not. The function may call `disconnect`, but not `handle`.
        """
        self.requests = 0
        """The number of requests handled, of any kind."""
        self.waiters_at_closes = 0
        """The registrations, summed over each close of a client that has waited. PyTorch's server
        goes through all of them then (`clearClientWaitState`).
        """
        self._registrations = 0
        """The number of pairs of a client and a key for which it waits."""
        self._have_waited: set[Client] = set()
        self._asked: dict[bytes, int] = {}
        """How many times each key was read or added to. A request for many keys counts for the
        first.
        """
        self._limits = limits
        # A value that was appended to is a bytearray.
        self._values: dict[bytes, bytes | bytearray] = {}
        self._queues: dict[bytes, deque[bytes]] = {}  # without empty queues
        # For each key the waiting clients, in order of arrival, and how many times each named the
        # key in its request. Keys without waiting clients are removed.
        self._waiting: dict[bytes, dict[Client, int]] = {}
        self._waits: dict[Client, _Wait] = {}
        self._answered_keys: Sequence[bytes] | None = None
        self._answered: frozenset[bytes] = frozenset()
        self._answered_reply = b""
        """The reply to the last MULTI_GET of many keys, which `_answered_keys` has in order and
        `_answered` as a set. Ranks ask for the same thousand keys, so it is kept until one of these
        keys changes.
        """
        self._long_value = self._long_reply = _EMPTY_VALUE
        """The last long value that GET has returned, and that reply. While all ranks fetch one
        value, their queued replies are then a single object.
        """
        self._waited_keys: Sequence[bytes] | None = None
        """The keys of the last WAIT, if they equal `_answered_keys`. Equal requests have the same
        object as their keys (see `RequestParser`), so the next WAIT need not compare a thousand
        keys.
        """

    def handle(self, client: Client, request: Request) -> bytes:
        """Handle a client's request and return the reply to send now; b"" for none.

        Raises RemoteProtocolError, without any change, where a real server closes the connection
        (for ADD and BARRIER on a value that is not a number), and above the limits.
        """
        self.requests += 1
        op = request[0]
        if op in _MUTATING_OPS and not self._answered.isdisjoint(request[1]):
            self._answered_keys = self._waited_keys = None
            self._answered, self._answered_reply = frozenset(), b""
        return _HANDLERS[op](self, client, request)

    def stored_equal(self, key: bytes, value: bytes) -> bytes:
        """Return the store's own object if `value` is still the key's value, and else `value`."""
        stored = self._values.get(key)
        return stored if type(stored) is bytes and stored == value else value

    def restore(self, key: bytes, value: bytes, reads: int) -> None:
        """Take over a key from the compiled engine, which has counted `reads` reads of it."""
        self._values[key], self._asked[key] = value, reads

    def disconnect(self, client: Client) -> None:
        """Forget the keys for which a client waits. The values that it has written remain."""
        if client in self._have_waited:
            self._have_waited.remove(client)
            self.waiters_at_closes += self._registrations
        wait = self._waits.pop(client, None)
        if wait is None:
            return
        self._registrations -= wait.missing + wait.excess
        for key in wait.keys:
            waiters = self._waiting.get(key)
            if waiters is not None and waiters.pop(client, 0) and not waiters:
                del self._waiting[key]

    def value_bytes(self, keys: Sequence[bytes]) -> int:
        """Return the length of these keys' values in all."""
        if keys is self._answered_keys:  # all ranks ask for the same thousand keys
            return len(self._answered_reply) - LENGTH_BYTES * len(keys)
        return sum(len(self._values.get(key, b"")) for key in keys)

    def content_hashes(self) -> tuple[int, int, int]:
        """Return the number of keys, and a hash each of the keys and of the values. The hashes do
        not depend on the order, or on which key has which value.
        """
        values = self._values
        return len(values), sum(map(_hash, values)), sum(map(_hash, values.values()))

    def stuck_waits(self) -> list[tuple[bytes, int]]:
        """Return the keys for which clients wait, with the number of clients, the highest number
        first.
        """
        stuck = [(key, len(waiters)) for key, waiters in self._waiting.items()]
        return sorted(stuck, key=lambda item: (-item[1], item[0]))

    def hottest(self, count: int = REPORTED_KEYS) -> list[tuple[bytes, int]]:
        """Return up to `count` keys that were requested more than once, with the number of
        requests, the highest first. GET and ADD count for their key, and MULTI_GET for the first
        key of its list.
        """
        often = ((key, times) for key, times in self._asked.items() if times > 1)
        return nsmallest(count, often, key=lambda item: (-item[1], item[0]))

    # Waiting ------------------------------------------------------------------------------------

    def _exists(self, key: bytes) -> bool:
        return key in self._values or key in self._queues

    def _register(self, client: Client, keys: Sequence[bytes]) -> None:
        """Let a client wait for `keys`, all of which are missing."""
        wait = self._waits.get(client)
        if wait is None:
            self._waits[client] = _Wait(keys)
            self._have_waited.add(client)
        else:
            self._register_again(client, wait, keys)
        self._registrations += len(keys)
        waiting = self._waiting
        for key in keys:
            waiters = waiting.get(key)
            if waiters is None:
                waiting[key] = {client: 1}
            else:
                waiters[client] = waiters.get(client, 0) + 1

    def _register_again(self, client: Client, wait: _Wait, keys: Sequence[bytes]) -> None:
        """Let a client that waits already, against the protocol, wait for other keys instead."""
        registered = wait.missing + wait.excess + len(keys)
        if registered > self._limits.keys:
            raise RemoteProtocolError(f"a TCPStore client waits for {registered} keys at a time")
        all_keys = wait.keys if isinstance(wait.keys, set) else set(wait.keys)
        # Drop keys that are no longer registered, or repeated WAITs would grow the set without
        # limit. Doing so only when they are the majority keeps the average cost low.
        if len(all_keys) > 2 * registered:
            all_keys = {key for key in all_keys if client in self._waiting.get(key, ())}
        all_keys.update(keys)
        wait.keys = all_keys
        wait.excess += wait.missing
        wait.missing = len(keys)

    def _wake_all(self, key: bytes) -> None:
        """Count this key as present for all its waiters, and wake those that miss no other."""
        for client, times in self._waiting.pop(key).items():
            self._count_down(client, times)

    def _wake_one(self, key: bytes) -> None:
        """Wake one client that waits for this queue, since it has one new value, which only one
        client can take.
        """
        waiters = self._waiting[key]
        if not isinstance(waiters, OrderedDict):  # removing a dict's first entry many times is slow
            waiters = self._waiting[key] = OrderedDict(waiters)
        woken = False
        while waiters and not woken:
            client, times = waiters.popitem(last=False)
            if not waiters:
                del self._waiting[key]
            woken = self._count_down(client, times)

    def _count_down(self, client: Client, times: int) -> bool:
        """Subtract `times` from the number of keys that a client misses, and wake the client if
        none is left. Returns whether it was woken.
        """
        wait = self._waits.get(client)
        if wait is None:  # a call of `wake` has just disconnected it
            return False
        self._registrations -= times
        before = wait.missing
        wait.missing = missing = before - times
        if missing > 0:
            return False
        # This sum is the number of keys that are still registered. Keys of an earlier WAIT can
        # outlast the reply, and `disconnect` needs the entry to find them.
        if missing + wait.excess == 0:
            del self._waits[client]
        # The client has had its reply, and this key was left over from overlapping WAITs.
        if before <= 0:
            return False
        self.wake(client, _STOP_WAITING)
        return True

    # Requests -----------------------------------------------------------------------------------
    #
    # Each method handles one operation and returns the reply, b"" for none.

    def _validate(self, client: Client, request: Request) -> bytes:
        return b""

    def _ping(self, client: Client, request: Request) -> bytes:
        return pack_nonce(request.number)

    def _set(self, client: Client, request: Request) -> bytes:
        key = request.keys[0]
        self._values[key] = request.values[0]
        if key in self._waiting:
            self._wake_all(key)
        return b""

    def _multi_set(self, client: Client, request: Request) -> bytes:
        for key, value in zip(request.keys, request.values, strict=True):
            self._values[key] = value
            if key in self._waiting:
                self._wake_all(key)
        return b""

    def _get(self, client: Client, request: Request) -> bytes:
        key = request.keys[0]
        self._asked[key] = self._asked.get(key, 0) + 1
        value = self._values.get(key)
        if value is None:
            return _EMPTY_VALUE
        if value is self._long_value:
            return self._long_reply
        reply = pack_length(len(value)) + value
        if len(value) >= LONG_VALUE_BYTES and type(value) is bytes:
            self._long_value, self._long_reply = value, reply
        return reply

    def _multi_get(self, client: Client, request: Request) -> bytes:
        """Return the values of all keys. Raises RemoteProtocolError if they are too long in all."""
        for key in request.keys[:1]:
            self._asked[key] = self._asked.get(key, 0) + 1
        if request.keys is self._answered_keys or request.keys == self._answered_keys:
            return self._answered_reply
        values = [self._values.get(key, b"") for key in request.keys]
        value_bytes = sum(map(len, values))
        if value_bytes > self._limits.reply_bytes:
            raise RemoteProtocolError(
                f"a TCPStore client asked for {value_bytes} B with one MULTI_GET, above "
                f"{self._limits.reply_bytes} B"
            )
        parts: list[bytes | bytearray] = []
        for value in values:
            parts += (pack_length(len(value)), value)
        reply = b"".join(parts)
        # Only a reply without absent keys is kept, since `_wait` takes it as proof that all exist.
        if len(values) >= _CACHED_FROM_KEYS and all(map(self._values.__contains__, request.keys)):
            self._answered_keys, self._answered_reply = request.keys, reply
            self._answered, self._waited_keys = frozenset(request.keys), None
        return reply

    def _compare_set(self, client: Client, request: Request) -> bytes:
        """Write the desired value if the present one is as expected, and return the new value."""
        key = request.keys[0]
        expected, desired = request.values
        value = self._values.get(key)
        if value is None and expected:
            # PyTorch's servers echo the expected value here, although the key remains absent.
            return pack_length(len(expected)) + expected
        if value is None or value == expected:
            self._values[key] = value = desired
            if key in self._waiting:
                self._wake_all(key)
        return pack_length(len(value)) + value

    def _append(self, client: Client, request: Request) -> bytes:
        """Extend a value. Raises RemoteProtocolError if it would become too long."""
        key, more = request.keys[0], request.values[0]
        value = self._values.get(key)
        if value is None:
            self._values[key] = more
        elif len(value) + len(more) > self._limits.stored_bytes:
            raise RemoteProtocolError(
                f"APPEND would make {key[:80]!r} longer than {self._limits.stored_bytes} B"
            )
        elif isinstance(value, bytearray):
            value += more
        else:
            # A bytearray lets further appends extend the value without copying all of it.
            self._values[key] = bytearray(value + more)
        if key in self._waiting:
            self._wake_all(key)
        return b""

    def _add(self, client: Client, request: Request) -> bytes:
        """Add to a number and return the total. Raises RemoteProtocolError if the value is no
        number.
        """
        key, total = request.keys[0], request.number
        self._asked[key] = self._asked.get(key, 0) + 1
        value = self._values.get(key)
        if value is not None:
            total = _wrap_i64(total + _parse_number(key, value))
        # PyTorch stores counters as decimal text, and clients see that text when they GET the key.
        self._values[key] = b"%d" % total
        if key in self._waiting:
            self._wake_all(key)
        return pack_number(total)

    def _barrier(self, client: Client, request: Request) -> bytes:
        """Count an arrival, and wake all clients at the barrier if it is the last one."""
        # As in PyTorch, the counter is an ordinary key, and is never reset. A new WAIT finds it at
        # once, but clients that are already waiting are woken only by the last arrival.
        key, count = request.keys[0], 1
        value = self._values.get(key)
        if value is not None:
            count = _wrap_i64(1 + _parse_number(key, value))
        if count < request.number:
            # This can raise, so it goes first: a refused request must not change the counter.
            self._register(client, request.keys)
            self._values[key] = b"%d" % count
            return b""
        self._values[key] = b"%d" % count
        if key in self._waiting:
            self._wake_all(key)
        return _STOP_WAITING

    def _delete(self, client: Client, request: Request) -> bytes:
        return pack_number(self._values.pop(request.keys[0], None) is not None)

    def _check(self, client: Client, request: Request) -> bytes:
        return _READY if all(map(self._exists, request.keys)) else _NOT_READY

    def _wait(self, client: Client, request: Request) -> bytes:
        """Reply at once if all keys exist, else register the client for those that are missing."""
        if request.keys is self._waited_keys:
            return _STOP_WAITING
        if request.keys == self._answered_keys:
            self._waited_keys = request.keys
            return _STOP_WAITING
        values, queues = self._values, self._queues
        missing = [key for key in request.keys if key not in values and key not in queues]
        if not missing:
            return _STOP_WAITING
        self._register(client, missing)
        return b""

    def _cancel_wait(self, client: Client, request: Request) -> bytes:
        self.disconnect(client)
        return _WAIT_CANCELED

    def _num_keys(self, client: Client, request: Request) -> bytes:
        return pack_number(len(self._values))

    def _list_keys(self, client: Client, request: Request) -> bytes:
        parts = [pack_number(len(self._values))]
        for key in self._values:
            parts += (pack_length(len(key)), key)
        return b"".join(parts)

    def _queue_push(self, client: Client, request: Request) -> bytes:
        key = request.keys[0]
        self._queues.setdefault(key, deque()).append(request.values[0])
        if key in self._waiting:
            self._wake_one(key)
        return b""

    def _queue_pop(self, client: Client, request: Request) -> bytes:
        """Return the queue's length and remove its first value."""
        key = request.keys[0]
        queue = self._queues.get(key)
        if queue is None:
            return _ZERO
        length, value = len(queue), queue.popleft()
        if not queue:
            del self._queues[key]
        return pack_number(length) + pack_length(len(value)) + value

    def _queue_len(self, client: Client, request: Request) -> bytes:
        return pack_number(len(self._queues.get(request.keys[0], ())))


_BY_OP: Final[dict[Op, Callable[[Any, Any, Request], bytes]]] = {
    Op.VALIDATE: StoreState._validate,
    Op.SET: StoreState._set,
    Op.COMPARE_SET: StoreState._compare_set,
    Op.GET: StoreState._get,
    Op.ADD: StoreState._add,
    Op.CHECK: StoreState._check,
    Op.WAIT: StoreState._wait,
    Op.GETNUMKEYS: StoreState._num_keys,
    Op.DELETE_KEY: StoreState._delete,
    Op.APPEND: StoreState._append,
    Op.MULTI_GET: StoreState._multi_get,
    Op.MULTI_SET: StoreState._multi_set,
    Op.CANCEL_WAIT: StoreState._cancel_wait,
    Op.PING: StoreState._ping,
    Op.QUEUE_PUSH: StoreState._queue_push,
    Op.QUEUE_POP: StoreState._queue_pop,
    Op.QUEUE_LEN: StoreState._queue_len,
    Op.LIST_KEYS: StoreState._list_keys,
    Op.BARRIER: StoreState._barrier,
}
_MUTATING_OPS: Final = frozenset(int(op) for op in Op) - {
    int(op)
    for op in (
        Op.VALIDATE,
        Op.GET,
        Op.CHECK,
        Op.WAIT,
        Op.GETNUMKEYS,
        Op.MULTI_GET,
        Op.CANCEL_WAIT,
        Op.PING,
        Op.QUEUE_LEN,
        Op.LIST_KEYS,
    )
}
"""The opcodes of requests that may change a value."""
_HANDLERS: Final = tuple(_BY_OP[op] for op in Op)  # a tuple, by opcode, since hashing an Op is slow

_NUMBER: Final = re.compile(rb"\s*([+-]?)0*([0-9]*)")
_SAFE_DIGITS: Final = 18
"""Numbers with up to this many digits always fit an i64."""


def _parse_number(key: bytes, value: bytes | bytearray) -> int:
    """Return a stored counter as C++'s `std::stoll` reads it: white space, a sign, digits, then
    anything.

    Raises RemoteProtocolError if there is no digit, or the number does not fit an i64.
    """
    if len(value) <= _SAFE_DIGITS and value.isdigit():
        return int(value)
    match = _NUMBER.match(value)
    assert match is not None
    sign, digits = match.groups()
    # The pattern skips leading zeros, so `digits` is empty both for 0 and for no number at all.
    ends_in_digit = match.end() > match.end(1)
    if ends_in_digit and len(digits) <= 19:
        number = int(sign + (digits or b"0"))
        if -(1 << 63) <= number < 1 << 63:
            return number
    raise RemoteProtocolError(f"key {key[:80]!r} holds {bytes(value[:80])!r}, not a 64-bit number")


def _wrap_i64(number: int) -> int:
    """Return the sum of two i64 as it overflows in two's complement."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


def _hash(data: bytes | bytearray) -> int:
    # A CRC is linear, so changes that exchange bits between two values could cancel in its sum.
    return crc32(data) ** 2 % 0xFFFF_FFFB
