"""Socket addresses in the format in which NCCL sends them.

An address has 28 bytes, a C union of `sockaddr_in` and `sockaddr_in6`. What is packed here unpacks
to an equal `Address`, with IPv6 hosts in the canonical spelling of `ipaddress`. Packing and
unpacking an IPv4 address takes well under a microsecond each, because every rank of a 100,000-rank
ring does it several times. This module must not know sockets: it resolves no names and does not ask
the kernel.
"""

import ipaddress
from functools import lru_cache
from struct import Struct
from struct import error as StructError
from typing import NamedTuple, TypeAlias

from emucoll.errors import LocalProtocolError, RemoteProtocolError

Buffer: TypeAlias = bytes | bytearray | memoryview

ADDRESS_BYTES = 28
"""The length of a packed address."""

# The family is little-endian (host order) while the port is big-endian. Both are read as
# big-endian, so that one Struct is enough, and the family's constants are byte-swapped instead.
_AF_INET = 2 << 8
_AF_INET6 = 10 << 8
_IPV4 = Struct(">HH4s20x")
# `sin6_flowinfo` is in network order on Linux and `sin6_scope_id` in host order.
_IPV6 = Struct(">HHI16s4s")
_SCOPE = Struct("<I")

# Only the canonical spelling of an octet is a key: no sign, no blank, no leading zero.
_OCTETS = {str(octet): octet for octet in range(256)}


class Address(NamedTuple):
    """An IP address and a TCP port; `host` is always numeric, and without a `%scope` suffix.

    `flowinfo` and `scope_id` matter for IPv6 only, and are the numbers that Python's `socket`
    module uses in its four-element address tuples.
    """

    host: str
    port: int
    flowinfo: int = 0
    scope_id: int = 0

    @property
    def is_ipv6(self) -> bool:
        """True if `host` is an IPv6 address."""
        return ":" in self.host

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def pack_address(a: Address) -> bytes:
    """Return an address as 28 bytes, in the format of NCCL's `union ncclSocketAddress`.

    Raises LocalProtocolError if the host is not numeric, or if a number is out of range.
    """
    host = a[0]
    if ":" in host:
        return _pack_ipv6(a)
    try:
        return _IPV4.pack(_AF_INET, a[1], _pack_ipv4_host(host))
    except ValueError, KeyError:
        raise LocalProtocolError(f"host {host!r} is not a numeric IP address") from None
    except StructError as error:
        raise LocalProtocolError(f"port {a.port} of {host} is not in 0..65535") from error


@lru_cache  # neighbouring ranks have the same host
def _pack_ipv4_host(host: str) -> bytes:
    first, second, third, fourth = host.split(".")
    return bytes((_OCTETS[first], _OCTETS[second], _OCTETS[third], _OCTETS[fourth]))


@lru_cache
def _unpack_ipv4_host(packed: bytes) -> str:
    first, second, third, fourth = packed
    return f"{first}.{second}.{third}.{fourth}"


def _pack_ipv6(a: Address) -> bytes:
    if "%" in a.host:
        raise LocalProtocolError(f"host {a.host!r}: give the scope as scope_id, not after a %")
    try:
        packed = ipaddress.IPv6Address(a.host).packed
    except ValueError:
        raise LocalProtocolError(f"host {a.host!r} is not a numeric IP address") from None
    try:
        return _IPV6.pack(_AF_INET6, a.port, a.flowinfo, packed, _SCOPE.pack(a.scope_id))
    except StructError as error:
        raise LocalProtocolError(
            f"port {a.port}, flowinfo {a.flowinfo} or scope_id {a.scope_id} of {a.host} "
            "is out of range"
        ) from error


def unpack_address(data: Buffer) -> Address:
    """Return the address in the first 28 bytes of `data`, which may be longer.

    Unused bytes are ignored, because NCCL does not initialize them. Raises RemoteProtocolError if
    there are fewer than 28 bytes, or if the address is neither IPv4 nor IPv6.
    """
    if len(data) < ADDRESS_BYTES:
        raise RemoteProtocolError(f"an address has {ADDRESS_BYTES} bytes, but {len(data)} arrived")
    family, port, packed_host = _IPV4.unpack_from(data)
    if family == _AF_INET:
        return Address(_unpack_ipv4_host(packed_host), port)
    if family == _AF_INET6:
        return _unpack_ipv6(data)
    number = int.from_bytes(data[:2], "little")
    raise RemoteProtocolError(
        f"received an address of family {number}: expected IPv4 (2) or IPv6 (10)"
    )


def _unpack_ipv6(data: Buffer) -> Address:
    _, port, flowinfo, packed, scope = _IPV6.unpack_from(data)
    (scope_id,) = _SCOPE.unpack(scope)
    return Address(str(ipaddress.IPv6Address(packed)), port, flowinfo, scope_id)
