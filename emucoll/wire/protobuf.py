"""The wire format of Protocol Buffers: functions that write single fields, for the caller to
concatenate, and that read the fields of a message.

This module knows no particular message: its callers have the numbers of the fields. emucoll has its
own implementation for two reasons: the library with Perfetto's messages needs a newer protobuf than
many environments with PyTorch have, and torchft does not ship its messages in a form that Python
can read. The tests read the output of this module with the protobuf library.

Source: protobuf.dev/programming-guides/encoding.
"""

import struct
from collections.abc import Iterator

from emucoll.errors import RemoteProtocolError
from emucoll.wire.address import Buffer

_VARINT, _FIXED64, _LENGTH, _FIXED32 = 0, 1, 2, 5
"""The wire types of fields."""
_FIXED_BYTES = {_FIXED64: 8, _FIXED32: 4}
_VARINT_BITS = 64


# Writing ----------------------------------------------------------------------------------------


def varint(value: int) -> bytes:
    """Return a number in groups of seven bits, the lowest first. A negative number is written as
    its 64 bits.
    """
    rest = value & 0xFFFF_FFFF_FFFF_FFFF
    out = bytearray()
    while rest > 0x7F:
        out.append(rest & 0x7F | 0x80)
        rest >>= 7
    out.append(rest)
    return bytes(out)


def number(field: int, value: int) -> bytes:
    """Return a field of type int32, int64, uint32, uint64, bool or enum."""
    return varint(field << 3 | _VARINT) + varint(value)


def double(field: int, value: float) -> bytes:
    """Return a field of type double."""
    return varint(field << 3 | _FIXED64) + struct.pack("<d", value)


def text(field: int, value: str) -> bytes:
    """Return a field of type string. Characters that UTF-8 cannot encode are written as escapes."""
    return message(field, value.encode(errors="backslashreplace"))


def message(field: int, *parts: bytes) -> bytes:
    """Return a field of type bytes, or a message that consists of these fields."""
    content = b"".join(parts)
    return varint(field << 3 | _LENGTH) + varint(len(content)) + content


# Reading ----------------------------------------------------------------------------------------


def read_varint(data: Buffer, at: int) -> tuple[int, int]:
    """Return the unsigned number that begins at index `at`, and the index after its end. Raises
    RemoteProtocolError if it is incomplete or too long.
    """
    value = shift = 0
    while shift < _VARINT_BITS:
        if at >= len(data):
            raise RemoteProtocolError("a protobuf message ends in the middle of a number")
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, at
        shift += 7
    raise RemoteProtocolError("a protobuf message has a number of more than 64 bits")


def signed(value: int) -> int:
    """Return the value of an int32 or int64 field, given the unsigned number that was read."""
    return value - (1 << _VARINT_BITS) if value >> (_VARINT_BITS - 1) else value


def read_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield each field of a message, in order, as its number and its content: an unsigned integer
    for a varint, bytes for everything else. Raises RemoteProtocolError for a malformed message.
    """
    at, end = 0, len(data)
    while at < end:
        tag, at = read_varint(data, at)
        field, kind = tag >> 3, tag & 7
        if kind == _VARINT:
            value, at = read_varint(data, at)
            yield field, value
            continue
        if kind == _LENGTH:
            size, at = read_varint(data, at)
        elif kind in _FIXED_BYTES:
            size = _FIXED_BYTES[kind]
        else:
            raise RemoteProtocolError(f"a protobuf message has a field of unknown wire type {kind}")
        if size > end - at:
            raise RemoteProtocolError(
                f"field {field} of a protobuf message has {size} bytes, but {end - at} arrived"
            )
        yield field, data[at : at + size]
        at += size
