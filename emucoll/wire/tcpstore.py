"""The client's half of PyTorch's TCPStore protocol: requests to bytes, and bytes to replies. The
server's half, `emucoll.wire.tcpstore_parser`, can be imported from here too.

Source: TCPStore.cpp, TCPStoreBackend.hpp and TCPStoreLibUvBackend.cpp of PyTorch 2.13; the bytes
were compared with those that its clients and servers send.

A request is an opcode byte and its arguments. It has no frame and no number: a reply belongs to a
request by its place in the stream. Integers are little-endian and unpadded (PyTorch sends them in
host order, and its hosts are little-endian). A string, which may be a key or a value, is sent as a
u64 length and its bytes; a list as a u64 count and its strings. Replies carry no status: a server
refuses a request by closing the connection.

A request is encoded in one piece, and only if it is within `LIBUV_LIMITS`. This module must not
know sockets or clocks, nor what is requested when.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from emucoll.errors import LocalProtocolError, RemoteProtocolError
from emucoll.wire.address import Buffer
from emucoll.wire.tcpstore_parser import (
    LIBUV_LIMITS,
    VALIDATE_MAGIC,
    Limits,
    Op,
    Request,
    RequestParser,
)

__all__ = [
    "BATCH_KEYS",
    "LENGTH_BYTES",
    "LIBUV_LIMITS",
    "NONCE_BYTES",
    "NOT_READY",
    "NUMBER_BYTES",
    "READY",
    "STOP_WAITING",
    "VALIDATE_MAGIC",
    "WAIT_CANCELED",
    "Limits",
    "Op",
    "Request",
    "RequestParser",
    "add_request",
    "append_request",
    "arguments_of",
    "barrier_request",
    "cancel_wait_request",
    "check_request",
    "compare_set_request",
    "decode_nonce",
    "decode_number",
    "delete_request",
    "encode",
    "get_request",
    "is_ready",
    "list_keys_request",
    "multi_get_request",
    "multi_set_request",
    "num_keys_request",
    "pack_length",
    "pack_nonce",
    "pack_number",
    "ping",
    "queue_len_request",
    "queue_pop_request",
    "queue_push_request",
    "set_request",
    "stopped_waiting",
    "user_key",
    "validate",
    "value_length",
    "wait_request",
]

BATCH_KEYS: Final = 128
"""The recommended number of keys in a list. libuv's server reads 4 KiB at a time, and begins to
parse a longer list anew with each read.
"""

_U32: Final = struct.Struct("<I")
_I64: Final = struct.Struct("<q")
_U64: Final = struct.Struct("<Q")

# Integers as they stand in a reply.
pack_nonce: Final = _U32.pack
pack_number: Final = _I64.pack
pack_length: Final = _U64.pack

_pack_op_u32: Final = struct.Struct("<BI").pack
_pack_op_u64: Final = struct.Struct("<BQ").pack
_pack_op_two_u64: Final = struct.Struct("<BQQ").pack

_KEY_BYTES: Final = LIBUV_LIMITS.key_bytes
_VALUE_BYTES: Final = LIBUV_LIMITS.value_bytes

# Plain integers, since reading an enum's member takes longer than packing it.
_SET: Final = int(Op.SET)
_GET: Final = int(Op.GET)
_WAIT: Final = int(Op.WAIT)
_PING: Final = int(Op.PING)

_VALIDATE_REQUEST: Final = _pack_op_u32(Op.VALIDATE, VALIDATE_MAGIC)
_NUM_KEYS_REQUEST: Final = bytes((Op.GETNUMKEYS,))
_CANCEL_WAIT_REQUEST: Final = bytes((Op.CANCEL_WAIT,))
_LIST_KEYS_REQUEST: Final = bytes((Op.LIST_KEYS,))


# Requests ---------------------------------------------------------------------------------------
#
# Keys are given as they are sent. `user_key` makes a user's key; others, such as "init/", have no
# slash in front. The functions raise LocalProtocolError above the limits, where libuv's server
# would reset the connection, and for integers that do not fit.


def user_key(key: str) -> bytes:
    """Return a user's key as it is sent: PyTorch's client puts a slash in front."""
    return b"/" + key.encode()


def validate() -> bytes:
    """Return the VALIDATE request, which must be the first on a connection. It has no reply.

    It must be sent in one piece: libuv's server ignores a connection if the five bytes arrive in
    two. The next request may follow in the same send.
    """
    return _VALIDATE_REQUEST


def ping(nonce: int) -> bytes:
    """Return a PING request. The reply is the nonce, a u32."""
    try:
        return _pack_op_u32(_PING, nonce)
    except struct.error as error:
        raise LocalProtocolError(f"PING: {nonce} does not fit 32 unsigned bits") from error


def set_request(key: bytes, value: bytes) -> bytes:
    """Return a SET request, which stores a value under a key. It has no reply."""
    key_bytes, value_bytes = len(key), len(value)
    if key_bytes > _KEY_BYTES or value_bytes > _VALUE_BYTES:
        _raise_too_long(key, value)
    return _pack_op_u64(_SET, key_bytes) + key + pack_length(value_bytes) + value


def get_request(key: bytes) -> bytes:
    """Return a GET request. The reply is the key's value. If the key is absent, libuv's server
    replies with an empty value, and the older server closes the connection.
    """
    key_bytes = len(key)
    if key_bytes > _KEY_BYTES:
        _raise_too_long(key)
    return _pack_op_u64(_GET, key_bytes) + key


def wait_request(keys: Sequence[bytes]) -> bytes:
    """Return a WAIT request. The reply is STOP_WAITING, once each key has existed.

    Until then, no other WAIT or BARRIER may be sent on the connection: servers count the missing
    keys per connection, so that one of the two requests would never get a reply.
    """
    if len(keys) != 1:
        return _pack_key_list(Op.WAIT, keys)
    key = keys[0]
    key_bytes = len(key)
    if key_bytes > _KEY_BYTES:
        _raise_too_long(key)
    return _pack_op_two_u64(_WAIT, 1, key_bytes) + key


def check_request(keys: Sequence[bytes]) -> bytes:
    """Return a CHECK request. The reply is READY if all keys exist, else NOT_READY, and is sent at
    once.
    """
    return _pack_key_list(Op.CHECK, keys)


def multi_get_request(keys: Sequence[bytes]) -> bytes:
    """Return a MULTI_GET request. The reply has the keys' values, one after another, without a
    count.
    """
    return _pack_key_list(Op.MULTI_GET, keys)


def multi_set_request(items: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Return a MULTI_SET request, which sets each key to its value. It has no reply."""
    parts = [_pack_op_u64(Op.MULTI_SET, _checked_count(items))]
    for key, value in items:
        if len(key) > _KEY_BYTES or len(value) > _VALUE_BYTES:
            _raise_too_long(key, value)
        parts += (pack_length(len(key)), key, pack_length(len(value)), value)
    return b"".join(parts)


def add_request(key: bytes, delta: int) -> bytes:
    """Return an ADD request, which adds `delta` to a key's number. The reply is the new total, an
    i64.
    """
    return _pack_key_number(Op.ADD, key, delta)


def barrier_request(key: bytes, nranks: int) -> bytes:
    """Return a BARRIER request. The reply is STOP_WAITING, once `nranks` such requests have arrived
    for the key. See `wait_request` for what must not be sent before that.
    """
    return _pack_key_number(Op.BARRIER, key, nranks)


def compare_set_request(key: bytes, expected: bytes, desired: bytes) -> bytes:
    """Return a COMPARE_SET request, which writes `desired` if the key's value is `expected`, or if
    the key is absent and `expected` is empty.

    The reply is the key's value afterwards, or `expected` if the key is still absent.
    """
    if len(desired) > _VALUE_BYTES:
        _raise_too_long(key, desired)
    head = _pack_key_value(Op.COMPARE_SET, key, expected)
    return head + pack_length(len(desired)) + desired


def append_request(key: bytes, value: bytes) -> bytes:
    """Return an APPEND request, which extends a key's value. It has no reply."""
    return _pack_key_value(Op.APPEND, key, value)


def delete_request(key: bytes) -> bytes:
    """Return a DELETE_KEY request. The reply is the number of deleted keys, an i64 of 0 or 1."""
    return _pack_key(Op.DELETE_KEY, key)


def num_keys_request() -> bytes:
    """Return a GETNUMKEYS request. The reply is the number of keys, an i64."""
    return _NUM_KEYS_REQUEST


def list_keys_request() -> bytes:
    """Return a LIST_KEYS request. The reply is an i64 count and the keys as they were sent, in no
    particular order.
    """
    return _LIST_KEYS_REQUEST


def cancel_wait_request() -> bytes:
    """Return a CANCEL_WAIT request. The reply is WAIT_CANCELED. A STOP_WAITING that was already
    under way may arrive before it.
    """
    return _CANCEL_WAIT_REQUEST


def queue_push_request(key: bytes, value: bytes) -> bytes:
    """Return a QUEUE_PUSH request, which adds a value at a queue's end. It has no reply. PyTorch's
    older server has no queues.
    """
    return _pack_key_value(Op.QUEUE_PUSH, key, value)


def queue_pop_request(key: bytes) -> bytes:
    """Return a QUEUE_POP request. The reply is the queue's length before it, an i64, and unless
    that is 0 the queue's first value.
    """
    return _pack_key(Op.QUEUE_POP, key)


def queue_len_request(key: bytes) -> bytes:
    """Return a QUEUE_LEN request. The reply is the queue's length, an i64."""
    return _pack_key(Op.QUEUE_LEN, key)


_ENCODERS: Final[dict[Op, Callable[..., bytes]]] = {
    Op.SET: set_request,
    Op.COMPARE_SET: compare_set_request,
    Op.GET: get_request,
    Op.ADD: add_request,
    Op.CHECK: check_request,
    Op.WAIT: wait_request,
    Op.GETNUMKEYS: num_keys_request,
    Op.DELETE_KEY: delete_request,
    Op.APPEND: append_request,
    Op.MULTI_GET: multi_get_request,
    Op.MULTI_SET: multi_set_request,
    Op.QUEUE_PUSH: queue_push_request,
    Op.QUEUE_POP: queue_pop_request,
    Op.QUEUE_LEN: queue_len_request,
    Op.LIST_KEYS: list_keys_request,
    Op.BARRIER: barrier_request,
}
"""The requests that a method of PyTorch's `Store` can cause."""
_WITH_KEY_LIST: Final = frozenset({Op.CHECK, Op.WAIT, Op.MULTI_GET})
_WITH_NUMBER: Final = frozenset({Op.ADD, Op.BARRIER})


def arguments_of(request: Request) -> tuple[object, ...]:
    """Return the arguments with which one of the functions above encodes a request."""
    op, keys, values, number = request
    if op in _WITH_KEY_LIST:
        return (keys,)
    if op in _WITH_NUMBER:
        return (*keys, number)
    if op is Op.MULTI_SET:
        return (list(zip(keys, values, strict=True)),)
    return keys + values


def encode(request: Request) -> bytes:
    """Return the bytes that a server parses as `request`, which is about keys or queues."""
    return _ENCODERS[request.op](*arguments_of(request))


def _pack_key(op: Op, key: bytes) -> bytes:
    """Return a request that has one key."""
    if len(key) > _KEY_BYTES:
        _raise_too_long(key)
    return _pack_op_u64(op, len(key)) + key


def _pack_key_value(op: Op, key: bytes, value: bytes) -> bytes:
    """Return a request that has a key and a value."""
    if len(value) > _VALUE_BYTES:
        _raise_too_long(key, value)
    return _pack_key(op, key) + pack_length(len(value)) + value


def _pack_key_number(op: Op, key: bytes, number: int) -> bytes:
    """Return a request that has a key and an i64."""
    try:
        return _pack_key(op, key) + pack_number(number)
    except struct.error as error:
        raise LocalProtocolError(f"{op.name}: {number} does not fit 64 signed bits") from error


def _pack_key_list(op: Op, keys: Sequence[bytes]) -> bytes:
    """Return a request that has a list of keys."""
    parts = [_pack_op_u64(op, _checked_count(keys))]
    for key in keys:
        if len(key) > _KEY_BYTES:
            _raise_too_long(key)
        parts += (pack_length(len(key)), key)
    return b"".join(parts)


def _checked_count(items: Sequence[object]) -> int:
    """Return the number of items. Raises LocalProtocolError if a store does not accept as many."""
    if len(items) > LIBUV_LIMITS.keys:
        raise LocalProtocolError(
            f"{len(items)} keys in one request; a store takes {LIBUV_LIMITS.keys}"
        )
    return len(items)


def _raise_too_long(key: bytes, value: bytes = b"") -> NoReturn:
    """Raise LocalProtocolError for a key or value that is too long."""
    raise LocalProtocolError(
        f"key {key[:80]!r} of {len(key)} B with a value of {len(value)} B; "
        f"a store takes keys of {_KEY_BYTES} B and values of {_VALUE_BYTES} B"
    )


# Replies ----------------------------------------------------------------------------------------

NUMBER_BYTES: Final = _I64.size
"""The length of an i64: of the whole reply to ADD, DELETE_KEY, GETNUMKEYS and QUEUE_LEN, and of the
number with which the replies to LIST_KEYS and QUEUE_POP begin.
"""
LENGTH_BYTES: Final = _U64.size
"""The length of the number that precedes each value or key."""
NONCE_BYTES: Final = _U32.size
"""The length of the reply to PING."""

STOP_WAITING: Final = 0
"""The reply to WAIT and BARRIER, one byte."""
WAIT_CANCELED: Final = 1
"""The reply to CANCEL_WAIT, one byte."""
READY: Final = 0
"""The reply to CHECK if all keys exist, one byte."""
NOT_READY: Final = 1
"""The reply to CHECK if a key is missing, one byte."""


def decode_number(data: Buffer) -> int:
    """Return the i64 that NUMBER_BYTES bytes encode."""
    number: int = _I64.unpack(data)[0]
    return number


def decode_nonce(data: Buffer) -> int:
    """Return the u32 that NONCE_BYTES bytes encode."""
    nonce: int = _U32.unpack(data)[0]
    return nonce


def value_length(data: Buffer, limit: int = LIBUV_LIMITS.stored_bytes) -> int:
    """Return the length of the value or key that follows, given its LENGTH_BYTES bytes.

    Raises RemoteProtocolError above `limit`. The default is higher than the limit for values in
    requests, since APPEND may have made this value longer.
    """
    length: int = _U64.unpack(data)[0]
    if length > limit:
        raise RemoteProtocolError(f"the store announces a value of {length} B, above {limit} B")
    return length


def stopped_waiting(reply: Buffer) -> bool:
    """Return whether a reply byte is STOP_WAITING (True) or WAIT_CANCELED (False). Raises
    RemoteProtocolError if it is neither.
    """
    return _decode_bool_reply(reply[0], STOP_WAITING, WAIT_CANCELED, "a wait")


def is_ready(reply: Buffer) -> bool:
    """Return whether a reply byte is READY (True) or NOT_READY (False). Raises RemoteProtocolError
    if it is neither.
    """
    return _decode_bool_reply(reply[0], READY, NOT_READY, "CHECK")


def _decode_bool_reply(reply: int, first: int, second: int, name: str) -> bool:
    """Return whether a reply byte is `first` (True) or `second` (False). Raises RemoteProtocolError
    if it is neither; `name` is the request in its message.
    """
    if reply != first and reply != second:
        raise RemoteProtocolError(f"the store replied to {name} with a byte of {reply}")
    return reply == first
