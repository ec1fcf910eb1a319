"""The parts of gRPC that are layered on HTTP/2: a call's headers, the framing of messages in a
body, and the status of an answer.

It covers unary calls, which have one request and one answer, both uncompressed. This module must
not know HTTP/2's frames, sockets or clocks: a deadline is a number of seconds.

Source: PROTOCOL-HTTP2.md and statuscodes.md in doc/ of grpc/grpc.
"""

import math
from collections.abc import Mapping
from enum import IntEnum
from struct import Struct
from typing import NamedTuple, Protocol
from urllib.parse import unquote

from emucoll.errors import CallFailed, DeadlineExceeded, EmucollError, RemoteProtocolError
from emucoll.wire.address import Buffer

_PREFIX = Struct(">BI")
"""The header of each message: whether it is compressed, and its length."""
_LONGEST_TIMEOUT = 99_999_999
"""The largest number that a timeout can have: gRPC allows eight digits."""
_STATUS_DIGITS = 9
"""The most digits that a status may have. More are an error; Python itself refuses to read a number
of 4,301 digits.
"""
_TIMEOUT_EXPIRED = "Timeout expired"
"""The message with which servers made with Rust's tonic, such as torchft's, report an expired
deadline, under the status CANCELLED.
"""


class Status(IntEnum):
    """The outcome of a call, as gRPC's status code."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_STATUS_OF_HTTP = {
    "400": Status.INTERNAL,
    "401": Status.UNAUTHENTICATED,
    "403": Status.PERMISSION_DENIED,
    "404": Status.UNIMPLEMENTED,
    "429": Status.UNAVAILABLE,
    "502": Status.UNAVAILABLE,
    "503": Status.UNAVAILABLE,
    "504": Status.UNAVAILABLE,
}
"""The gRPC status that corresponds to an HTTP status, for an answer without a gRPC status
(http-grpc-status-mapping.md).
"""


class Codec[T](Protocol):
    """Converts one kind of message to bytes and back."""

    def pack(self, value: T, /) -> bytes:
        """Return the message's bytes."""

    def unpack(self, data: bytes, /) -> T:
        """Return the message that these bytes encode. Raises RemoteProtocolError."""


class Method[Asked, Answered](NamedTuple):
    """A kind of call: its path, and the codecs of its request and its answer."""

    path: str
    """The path in the form `/package.Service/Method`."""
    request: Codec[Asked]
    reply: Codec[Answered]


def request_headers(path: str, authority: str, deadline_s: float) -> list[tuple[str, str]]:
    """Return the headers of a call. `authority` is the server's `HOST:PORT`, and `deadline_s` the
    seconds that the server has to answer.
    """
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
        ("grpc-timeout", _format_timeout(deadline_s)),
    ]


def _format_timeout(deadline_s: float) -> str:
    """Return a timeout in gRPC's notation: in milliseconds if eight digits suffice, else in
    seconds, and rounded up.
    """
    milliseconds = math.ceil(deadline_s * 1000)
    if milliseconds <= _LONGEST_TIMEOUT:
        return f"{max(milliseconds, 1)}m"
    return f"{min(math.ceil(deadline_s), _LONGEST_TIMEOUT)}S"


def frame(message: bytes) -> bytes:
    """Return the body of a call with one message."""
    return _PREFIX.pack(0, len(message)) + message


def unframe(body: Buffer) -> bytes:
    """Return the single message in a body. Raises RemoteProtocolError if there is not exactly one,
    uncompressed.
    """
    if len(body) < _PREFIX.size:
        raise RemoteProtocolError(f"a gRPC answer of {len(body)} bytes has no message")
    compressed, size = _PREFIX.unpack_from(body)
    if compressed:
        raise RemoteProtocolError(
            "a gRPC message arrived compressed, although compression was not requested"
        )
    if size != len(body) - _PREFIX.size:
        raise RemoteProtocolError(
            f"a gRPC message of {size} bytes was announced, but {len(body) - _PREFIX.size} arrived"
        )
    return bytes(body[_PREFIX.size :])


def failure(call: str, headers: Mapping[str, str]) -> EmucollError | None:
    """Return the error that an answer's last headers report; None for success.

    These headers are the answer's trailers, or its only headers. `call` names the call in the
    error's message.
    """
    code = headers.get("grpc-status")
    if code is None or not code.isdecimal() or len(code) > _STATUS_DIGITS:
        http = headers.get(":status", "200")
        if http == "200":
            return RemoteProtocolError(f"{call}: the answer has no gRPC status")
        meant = _STATUS_OF_HTTP.get(http, Status.UNKNOWN)
        return call_failed(call, meant, f"HTTP status {http}: is it a gRPC server with this call?")
    status = int(code)
    if status == Status.OK:
        return None
    reason = unquote(headers.get("grpc-message", ""))
    if status == Status.DEADLINE_EXCEEDED or reason == _TIMEOUT_EXPIRED:
        return DeadlineExceeded(f"{call}: the server gave up at the deadline")
    return call_failed(call, status, reason)


def call_failed(call: str, status: int, reason: str) -> CallFailed:
    """Return the error for a call that was answered with this status and reason."""
    name = Status(status).name if status in set(Status) else "an unknown status"
    return CallFailed(f"{call} failed: {reason or 'no reason given'} ({name})", status, reason)
