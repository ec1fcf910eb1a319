"""The server's half of the TCPStore protocol: a parser that turns a stream of bytes into requests.

Source: TCPStoreBackend.hpp (opcodes) and TCPStoreLibUvBackend.cpp (layouts, limits) of PyTorch
2.13. `emucoll.wire.tcpstore` describes the format, and exports the names of this module.

Each string is parsed only once, however the stream is cut into pieces. The parser keeps no
reference to the caller's buffer, and what it stores is bounded by `Limits`. This module must not
know sockets or clocks, nor what the requests do.
"""

import enum
import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, NoReturn

from emucoll.errors import RemoteProtocolError
from emucoll.wire.address import Buffer

VALIDATE_MAGIC: Final = 0x3C85F7CE
"""The number in a VALIDATE request. It shows that the peer is a client, so that a port scan is not
taken for requests.
"""


class Op(enum.IntEnum):
    """The opcodes of PyTorch 2.13. Before PyTorch 2.2 there was no VALIDATE, and all others were
    lower by one.
    """

    VALIDATE = 0
    SET = 1
    COMPARE_SET = 2
    GET = 3
    ADD = 4
    CHECK = 5
    WAIT = 6
    GETNUMKEYS = 7
    DELETE_KEY = 8
    APPEND = 9
    MULTI_GET = 10
    MULTI_SET = 11
    CANCEL_WAIT = 12
    PING = 13
    QUEUE_PUSH = 14
    QUEUE_POP = 15
    QUEUE_LEN = 16
    LIST_KEYS = 17
    BARRIER = 18


@dataclass(frozen=True)
class Limits:
    """The greatest lengths and numbers that a server accepts.

    The first three are those of PyTorch's libuv server; the others are emucoll's own. PyTorch's
    older server has no limits.
    """

    key_bytes: int = 8192
    """The length of one key, prefixes included."""
    value_bytes: int = 8 << 20
    """The length of one value in a request."""
    keys: int = 131_072
    """The number of keys in one list."""
    list_bytes: int = 1 << 30
    """The length of all keys and values in a list: just enough for the longest list of the longest
    keys.
    """
    stored_bytes: int = 1 << 30
    """The length of a stored value, which APPEND can make longer than `value_bytes`."""
    reply_bytes: int = 64 << 20
    """The length of all values in the reply to one MULTI_GET, which may name a long value a
    thousand times.
    """


LIBUV_LIMITS: Final = Limits()
"""The default limits, with those of PyTorch's libuv server."""


class Request(NamedTuple):
    """One request. Fields that its operation does not use are empty or 0."""

    op: Op
    keys: tuple[bytes, ...] = ()
    values: tuple[bytes, ...] = ()
    """One value for SET, APPEND and QUEUE_PUSH; the expected and the desired value for COMPARE_SET;
    one value per key for MULTI_SET.
    """
    number: int = 0
    """The magic for VALIDATE, the nonce for PING, the summand for ADD, and for BARRIER the number
    of clients that must arrive.
    """


_U32: Final = struct.Struct("<I")
_I64: Final = struct.Struct("<q")
_U64: Final = struct.Struct("<Q")


class _Layout(NamedTuple):
    """The arguments of an operation: strings, then perhaps an integer.

    The strings come in groups of `period`: a key, then its values. There is one group, unless
    `counted` is set: then the number of groups precedes them.
    """

    counted: bool
    period: int
    trailer: struct.Struct | None = None


_NOTHING: Final = _Layout(False, 0)
_U32_ONLY: Final = _Layout(False, 0, _U32)
_KEY: Final = _Layout(False, 1)
_KEY_I64: Final = _Layout(False, 1, _I64)
_KEY_VALUE: Final = _Layout(False, 2)
_KEY_TWO_VALUES: Final = _Layout(False, 3)
_KEYS: Final = _Layout(True, 1)
_KEYS_VALUES: Final = _Layout(True, 2)

_LAYOUTS: Final[dict[Op, _Layout]] = {
    Op.VALIDATE: _U32_ONLY,
    Op.SET: _KEY_VALUE,
    Op.COMPARE_SET: _KEY_TWO_VALUES,
    Op.GET: _KEY,
    Op.ADD: _KEY_I64,
    Op.CHECK: _KEYS,
    Op.WAIT: _KEYS,
    Op.GETNUMKEYS: _NOTHING,
    Op.DELETE_KEY: _KEY,
    Op.APPEND: _KEY_VALUE,
    Op.MULTI_GET: _KEYS,
    Op.MULTI_SET: _KEYS_VALUES,
    Op.CANCEL_WAIT: _NOTHING,
    Op.PING: _U32_ONLY,
    Op.QUEUE_PUSH: _KEY_VALUE,
    Op.QUEUE_POP: _KEY,
    Op.QUEUE_LEN: _KEY,
    Op.LIST_KEYS: _NOTHING,
    Op.BARRIER: _KEY_I64,
}
_OPS: Final = tuple(Op)

_SLOW_PATH, _WHOLE_KEY_VALUE, _WHOLE_KEYS, _WHOLE_KEY, _WHOLE_U32, _WHOLE_KEY_I64, _BARE = range(7)
"""The kinds of requests that `_parse_fast_path` distinguishes. It leaves those of kind _SLOW_PATH
to `_resume`.
"""
_FAST_PATH_SHAPES: Final = {
    _NOTHING: _BARE,
    _KEY_VALUE: _WHOLE_KEY_VALUE,
    _KEYS: _WHOLE_KEYS,
    _KEY: _WHOLE_KEY,
    _KEY_I64: _WHOLE_KEY_I64,
    _U32_ONLY: _WHOLE_U32,
}
# VALIDATE and unknown opcodes take the slow path, where `_begin` rejects them if necessary.
_SHAPES: Final = bytes(
    _FAST_PATH_SHAPES.get(_LAYOUTS[_OPS[byte]], _SLOW_PATH)
    if Op.VALIDATE < byte < len(_OPS)
    else _SLOW_PATH
    for byte in range(256)
)
"""The kind of request for each of the 256 possible opcodes."""

_BARE_REQUESTS: Final = tuple(Request(op) for op in _OPS)
"""The requests without arguments, by opcode. One object serves all clients, since a client can send
262,144 such requests in one read.
"""

_read_u32: Final = _U32.unpack_from
_read_i64: Final = _I64.unpack_from
_read_u64: Final = _U64.unpack_from
_read_two_u64: Final = struct.Struct("<QQ").unpack_from
_new_tuple: Final = tuple.__new__  # much faster than a NamedTuple's own constructor

_VALIDATE_BYTES: Final = bytes((Op.VALIDATE,)) + _U32.pack(VALIDATE_MAGIC)
_VALIDATE_REQUEST: Final = Request(Op.VALIDATE, number=VALIDATE_MAGIC)

_AWAITING_VALIDATE: Final = -1
"""The value of a parser's `_op` before the first request."""
_IDLE: Final = -2
"""The value of `_op` between requests."""
_FAILED: Final = -3
"""The value of `_op` after an error."""


_CACHED_FROM_BYTES: Final = 1024
"""The minimum length in bytes of a request that is looked up in the cache of `_parse_single`."""


@lru_cache(maxsize=8)
def _parse_single(data: bytes, limits: Limits) -> Request | None:
    """Return the request if `data` is exactly one request, else None.

    The last results are kept: ranks ask for the same thousand keys with the same bytes, which then
    need to be parsed only once.
    """
    parser = RequestParser(limits)
    parser._op = _IDLE
    try:
        end = parser._resume(data, 0)
    except RemoteProtocolError:  # the caller's parser will raise it
        return None
    return parser.completed[0] if parser.idle and end == len(data) else None


class RequestParser:
    """Parses the requests of one connection from its bytes, which may arrive in pieces of any size.

    The first request must be a VALIDATE with the right magic, and no later one may be a VALIDATE.
    This parser raises an error otherwise, whereas libuv's server stays silent and may even execute
    the requests that follow. This parser also accepts a VALIDATE whose five bytes arrive in two
    pieces, to which libuv's server does not react.
    """

    __slots__ = (
        "completed", "_limits", "_key_bytes", "_value_bytes", "_partial", "_need",
        "_op", "_layout", "_count_due", "_left", "_strings", "_list_bytes",
    )  # fmt: skip

    def __init__(self, limits: Limits = LIBUV_LIMITS) -> None:
        assert limits.list_bytes >= limits.key_bytes + limits.value_bytes, "a list may have one key"
        self.completed: list[Request] = []
        """The requests that the last call of `feed` completed. If it raised an error, the server
        still has to execute these.
        """
        self._limits = limits
        self._key_bytes = limits.key_bytes
        self._value_bytes = limits.value_bytes
        self._partial = bytearray()  # the beginning of an incomplete argument
        self._need = 0  # the length that `_partial` must reach
        self._op = _AWAITING_VALIDATE
        self._layout = _NOTHING
        self._count_due = False
        self._left = 0  # the number of strings that are missing
        self._strings: list[bytes] = []  # the strings received so far
        self._list_bytes = 0  # their total length

    @property
    def idle(self) -> bool:
        """True if the stream may end here, because no request is incomplete."""
        return self._op < 0

    def feed(self, data: Buffer) -> list[Request]:
        """Parse the next bytes of the stream and return the requests that they complete, in order.

        Raises RemoteProtocolError for an unknown opcode, a first request other than a correct
        VALIDATE, and anything that exceeds the limits, as soon as that can be seen. All later calls
        raise it too.
        """
        # Slices of `data` become keys and values, which must outlive the caller's buffer.
        if type(data) is not bytes:
            data = bytes(data)
        requests: list[Request] = []
        self.completed = requests
        if self._partial:
            self._partial += data
            # Wait for the whole argument, so that a long value is not copied again for each piece.
            if len(self._partial) < self._need:
                return requests
            data = bytes(self._partial)
            self._partial.clear()
        at, end = 0, len(data)
        may_be_single = True
        if self._op == _AWAITING_VALIDATE and data.startswith(_VALIDATE_BYTES):
            requests.append(_VALIDATE_REQUEST)
            self._op = _IDLE
            at = len(_VALIDATE_BYTES)
        while at < end:
            if self._op == _IDLE:
                at = self._parse_fast_path(data, at, requests)
                if at == end:
                    break
                if may_be_single and end - at >= _CACHED_FROM_BYTES:
                    request = _parse_single(data[at:], self._limits)
                    if request is not None:
                        requests.append(request)
                        break
                    may_be_single = False  # trying it for each request would copy all that follows
            at = self._resume(data, at)
        return requests

    def _parse_fast_path(self, data: bytes, at: int, requests: list[Request]) -> int:
        """Parse the complete requests of the usual kinds at the beginning of `data` and return the
        index after them.

        This is the fast path, and a single function to remain fast. It raises no error: it stops at
        anything unusual, such as a string above its limit, and `_resume` handles that.
        """
        end = len(data)
        key_limit, value_limit = self._key_bytes, self._value_bytes
        keys: tuple[bytes, ...]
        values: tuple[bytes, ...]
        try:
            while at < end:
                opcode = data[at]
                shape = _SHAPES[opcode]
                keys, values, number = (), (), 0
                # The offsets below skip 1 byte for the opcode, and 8 for each length or count.
                if shape == _WHOLE_KEY_VALUE:
                    (key_bytes,) = _read_u64(data, at + 1)
                    if key_bytes > key_limit:
                        break
                    middle = at + 9 + key_bytes
                    (value_bytes,) = _read_u64(data, middle)
                    stop = middle + 8 + value_bytes
                    if stop > end or value_bytes > value_limit:
                        break
                    keys = (data[at + 9 : middle],)
                    values = (data[middle + 8 : stop],)
                elif shape == _WHOLE_KEYS:
                    count, key_bytes = _read_two_u64(data, at + 1)
                    stop = at + 17 + key_bytes
                    if count != 1 or stop > end or key_bytes > key_limit:
                        break
                    keys = (data[at + 17 : stop],)
                elif shape == _WHOLE_KEY:
                    (key_bytes,) = _read_u64(data, at + 1)
                    stop = at + 9 + key_bytes
                    if stop > end or key_bytes > key_limit:
                        break
                    keys = (data[at + 9 : stop],)
                elif shape == _WHOLE_U32:
                    (number,) = _read_u32(data, at + 1)
                    stop = at + 5
                elif shape == _WHOLE_KEY_I64:
                    (key_bytes,) = _read_u64(data, at + 1)
                    if key_bytes > key_limit:
                        break
                    stop = at + 17 + key_bytes
                    (number,) = _read_i64(data, stop - 8)
                    keys = (data[at + 9 : stop - 8],)
                elif shape == _BARE:
                    requests.append(_BARE_REQUESTS[opcode])
                    at += 1
                    continue
                else:
                    break
                requests.append(_new_tuple(Request, (_OPS[opcode], keys, values, number)))
                at = stop
        except struct.error:  # an integer is incomplete
            pass
        return at

    def _resume(self, data: bytes, at: int) -> int:
        """Begin a request or continue an incomplete one. Returns the index at which the request or
        `data` ends.
        """
        if self._op < 0:
            self._begin(data[at])
            at += 1
        end = len(data)
        if self._count_due:
            if end - at < 8:
                return self._buffer_rest(data, at, 8)
            self._set_count(_read_u64(data, at)[0])
            at += 8
        if self._left:
            at = self._read_strings(data, at)
            if self._left:
                return at
        number, trailer = 0, self._layout.trailer
        if trailer is not None:
            if end - at < trailer.size:
                return self._buffer_rest(data, at, trailer.size)
            (number,) = trailer.unpack_from(data, at)
            at += trailer.size
        self._finish(number)
        return at

    def _buffer_rest(self, data: bytes, at: int, need: int) -> int:
        """Keep the rest of `data` until it has grown to `need` bytes."""
        self._need = need
        self._partial += data[at:]
        return len(data)

    def _begin(self, opcode: int) -> None:
        """Begin a request. Raises RemoteProtocolError if its opcode is not allowed here."""
        if self._op == _FAILED:
            self._fail("more after it had broken the protocol")
        if opcode >= len(_OPS):
            self._fail(f"unknown opcode {opcode}")
        op = _OPS[opcode]
        if self._op == _AWAITING_VALIDATE and op is not Op.VALIDATE:
            self._fail(f"{op.name} before VALIDATE")
        if self._op != _AWAITING_VALIDATE and op is Op.VALIDATE:
            self._fail("VALIDATE a second time")
        self._op = opcode
        self._layout = layout = _LAYOUTS[op]
        self._count_due = layout.counted
        self._left = 0 if layout.counted else layout.period
        self._list_bytes = 0

    def _set_count(self, count: int) -> None:
        """Set how many groups of strings a list has. Raises RemoteProtocolError above the limit."""
        if count > self._limits.keys:
            self._fail(f"{_OPS[self._op].name} of {count} keys, above {self._limits.keys}")
        self._count_due = False
        self._left = count * self._layout.period

    def _read_strings(self, data: bytes, at: int) -> int:
        """Parse the missing strings as far as they have arrived and return the index after them."""
        start, end = at, len(data)
        strings, left, period = self._strings, self._left, self._layout.period
        before = len(strings)
        need = 8
        while left and end - at >= 8:
            (length,) = _read_u64(data, at)
            # `left` counts down from a multiple of `period`, and each group begins with its key.
            is_key = left % period == 0
            if length > (self._key_bytes if is_key else self._value_bytes):
                self._fail_length(length, is_key)
            stop = at + 8 + length
            if stop > end:
                need = 8 + length
                break
            strings.append(data[at + 8 : stop])
            left -= 1
            at = stop
        self._left = left
        self._list_bytes += at - start - 8 * (len(strings) - before)
        if self._layout.counted and self._list_bytes > self._limits.list_bytes:
            self._fail(f"{_OPS[self._op].name} above {self._limits.list_bytes} B")
        return self._buffer_rest(data, at, need) if left else at

    def _finish(self, number: int) -> None:
        """Add the request to `completed`, since its last byte has arrived."""
        op, period, strings = _OPS[self._op], self._layout.period, self._strings
        if op is Op.VALIDATE and number != VALIDATE_MAGIC:
            self._fail(f"VALIDATE with {number:#010x} instead of {VALIDATE_MAGIC:#010x}")
        step = period or 1
        keys = tuple(strings[::step])
        del strings[::step]
        self.completed.append(Request(op, keys, tuple(strings), number))
        self._op = _IDLE
        self._strings = []

    def _fail_length(self, length: int, is_key: bool) -> NoReturn:
        what, limit = ("key", self._key_bytes) if is_key else ("value", self._value_bytes)
        self._fail(f"{_OPS[self._op].name} with a {what} of {length} B, above {limit} B")

    def _fail(self, what: str) -> NoReturn:
        """Raise RemoteProtocolError, now and at every later request."""
        self._op = _FAILED
        self._partial.clear()
        self._strings = []
        raise RemoteProtocolError(f"a TCPStore client sent {what}")
