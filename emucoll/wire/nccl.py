"""NCCL's bootstrap messages: hellos, the framing, unique ids, check-ins and connect infos.

They fit the ranks and roots of NCCL 2.18 to 2.32. Integers are little-endian, and structs are sent
as they lie in memory. What is packed here unpacks to an equal value. A message whose length is not
that of its struct is an error, so that a peer with another layout is noticed at once. This module
must not know sockets, time or order: `emucoll.formation` and `emucoll.servers` define who sends
which message when.
"""

from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from emucoll.errors import LocalProtocolError, RemoteProtocolError, UsageError
from emucoll.wire.address import ADDRESS_BYTES, Address, Buffer, pack_address, unpack_address

HELLO_BYTES = 12
"""The length of the hello that opens a connection."""
LENGTH_BYTES = 4
"""The length of the number that precedes each framed message."""
UNIQUE_ID_BYTES = 128
"""The length of a root's unique id."""
CONNECT_INFO_BYTES = 128
"""The length of a root's answer since 2.23: a listener's address, padded with zeros."""
DEFAULT_COMM_MAGIC = 0x0280_0280_0280_0280
"""The magic of a communicator whose root is given by `NCCL_COMM_ID`. In all other cases the magic
is random.
"""

_HELLO = Struct("<Qi")
_LENGTH = Struct("<i")
_UNIQUE_ID = Struct("<Q28si88x")
_MAX_LENGTH = 2**31 - 1


# Hello ------------------------------------------------------------------------------------------


class SocketType(IntEnum):
    """The purpose of a connection (`enum ncclSocketType`)."""

    BOOTSTRAP = 1
    PROXY = 2
    NETSOCKET = 3
    NETIB = 4
    RAS = 5


class WrongMagic(RemoteProtocolError):
    """A peer's hello has another magic than this communicator's.

    The peer belongs to another communicator, or does not speak NCCL at all. NCCL drops such a
    connection and goes on accepting.
    """


class WrongSocketType(RemoteProtocolError):
    """A peer's hello has the right magic, but the connection is for another purpose.

    NCCL 2.30.7 and later drop such a connection and go on accepting. Up to 2.30.4 the acceptor
    fails, and a root quits.
    """


def pack_hello(magic: int, kind: SocketType) -> bytes:
    """Return the 12 bytes that the connecting side sends first, and that are not answered.

    `magic` is an unsigned 64-bit integer.
    """
    return _HELLO.pack(magic, kind)


def check_hello(data: Buffer, magic: int, kind: SocketType) -> None:
    """Check the 12 bytes that a newly accepted peer has sent.

    Raises WrongMagic or WrongSocketType, with a message that describes the received bytes, and
    RemoteProtocolError unless `data` has exactly 12 bytes.
    """
    if len(data) != HELLO_BYTES:
        raise RemoteProtocolError(f"a hello has {HELLO_BYTES} bytes, but {len(data)} arrived")
    received_magic, received_kind = _HELLO.unpack(data)
    if received_magic != magic:
        raise WrongMagic(_describe_magic(bytes(data), received_magic, magic))
    if received_kind != kind:
        raise WrongSocketType(
            f"a peer with the right magic connected for {_describe_kind(received_kind)}, but this "
            f"listener serves {_describe_kind(kind)}"
        )


_OTHER_PROTOCOLS = (
    (("GET ", "HEAD", "POST", "PUT ", "OPTIONS"), "an HTTP request, perhaps a metrics scrape"),
    (("SSH-",), "an SSH client"),
)
"""The first characters of other protocols, and the kind of peer that sends them."""


def _describe_magic(hello: bytes, received: int, expected: int) -> str:
    """Return an error message for a hello with a wrong magic, which names the kind of peer that
    probably sent it.
    """
    start = hello[:8]
    # A TLS connection begins with a handshake record (0x16) of major version 3.
    if start[:2] == b"\x16\x03":
        return f"not an NCCL peer: received {start!r}, probably from a TLS client"
    text = start.decode("ascii", "replace")
    if not all(c.isprintable() or c in "\r\n\t" for c in text) or "\ufffd" in text:
        return (
            f"received magic {received:#018x} instead of {expected:#018x}, from a peer of another "
            "communicator or from a stray connection"
        )
    for prefixes, what in _OTHER_PROTOCOLS:
        if text.startswith(prefixes):
            return f"not an NCCL peer: received {start!r}, probably {what}"
    return f"not an NCCL peer: received the text {start!r} instead of magic {expected:#018x}"


def _describe_kind(kind: int) -> str:
    try:
        return f"{SocketType(kind).name.lower()} ({kind})"
    except ValueError:
        return f"an unknown purpose ({kind})"


# Framing ----------------------------------------------------------------------------------------


def frame(payload: Buffer) -> bytes:
    """Return the payload with its length in front, as a signed 32-bit integer of 4 bytes.

    An empty payload becomes its length alone. Raises LocalProtocolError if the payload is longer
    than 2**31 - 1 bytes.
    """
    size = len(payload)
    if size > _MAX_LENGTH:
        raise LocalProtocolError(f"a frame holds at most {_MAX_LENGTH} bytes, not {size}")
    return _LENGTH.pack(size) + payload


def unpack_length(data: Buffer, limit: int) -> int:
    """Return the length of the payload that follows, given its 4 bytes.

    Raises RemoteProtocolError if the length is negative or above `limit`, as NCCL does ("Message
    truncated"), and unless `data` has exactly 4 bytes.
    """
    if len(data) != LENGTH_BYTES:
        raise RemoteProtocolError(f"a length has {LENGTH_BYTES} bytes, but {len(data)} arrived")
    (size,) = _LENGTH.unpack(data)
    if not 0 <= size <= limit:
        raise RemoteProtocolError(
            f"a frame of {size} bytes was announced where 0..{limit} are allowed"
        )
    return int(size)


def _require_size(what: str, data: Buffer, size: int) -> None:
    """Raise RemoteProtocolError unless `data`, which should be `what`, has `size` bytes."""
    if len(data) != size:
        raise RemoteProtocolError(f"{what} has {size} bytes, but {len(data)} arrived")


# Unique id --------------------------------------------------------------------------------------


class UniqueId(NamedTuple):
    """The result of `ncclGetUniqueId` (`struct ncclBootstrapHandle`, zero-padded to 128 bytes).

    `magic` is sent in every hello of the communicator, and `root` is the address on which the root
    listens. `nranks` (since 2.29) is the present size of a communicator that is to grow; it is 0 in
    an ordinary initialization.
    """

    magic: int
    root: Address
    nranks: int = 0

    def pack(self) -> bytes:
        """Return the 128 bytes of the id. Leave `nranks` at 0 for NCCL before 2.29, which ignores
        that field.
        """
        return _UNIQUE_ID.pack(self.magic, pack_address(self.root), self.nranks)

    @staticmethod
    def unpack(data: Buffer) -> UniqueId:
        """Return the id that exactly 128 bytes encode; the padding is ignored.

        Raises RemoteProtocolError for another number of bytes or an unusable address.
        """
        _require_size("a unique id", data, UNIQUE_ID_BYTES)
        magic, root, nranks = _UNIQUE_ID.unpack(data)
        return UniqueId(magic, unpack_address(root), nranks)


def unpack_unique_ids(data: Buffer) -> tuple[UniqueId, ...]:
    """Return the ids of several roots, which have 128 bytes each, one after another.

    Raises RemoteProtocolError if the length is not a multiple of 128 or an address is unusable.
    """
    view = memoryview(data)
    starts = range(0, len(data), UNIQUE_ID_BYTES)
    return tuple(UniqueId.unpack(view[start : start + UNIQUE_ID_BYTES]) for start in starts)


# Check-in and connect info ----------------------------------------------------------------------


class CheckIn(NamedTuple):
    """The message with which a rank announces itself to a root (`struct extInfo`).

    `offset` is 0 unless a communicator grows. `reply` is the listener to which the root sends its
    answer, and `ring` the one to which the rank's predecessor connects.
    """

    rank: int
    nranks: int
    iroot: int
    nroots: int
    offset: int
    reply: Address
    ring: Address


@dataclass(frozen=True, slots=True)
class CheckInLayout:
    """The format of a check-in and of the root's answer in a range of NCCL's releases:
    `CHECK_IN_2_18`, `CHECK_IN_2_23` or `CHECK_IN_2_29`.
    """

    since: str
    """The first NCCL version with this format, as far back as emucoll supports."""
    head: Struct
    """The integers before the two addresses: the first few fields of a CheckIn."""
    connect_info_bytes: int
    """The length of the ring listener's address, padded with zeros, both in a check-in and in the
    root's answer.
    """
    collects: bool
    """Whether the root of these releases answers no rank before all ranks have checked in."""

    @property
    def size(self) -> int:
        """The length of a check-in in bytes, without the framing."""
        return self.head.size + ADDRESS_BYTES + self.connect_info_bytes

    @property
    def has_roots(self) -> bool:
        """True if a check-in names the root, out of several, to which the rank belongs."""
        return self._integer_count >= 4

    @property
    def has_offset(self) -> bool:
        """True if a check-in has an offset, which a growing communicator needs."""
        return self._integer_count >= 5

    @property
    def _integer_count(self) -> int:
        """The number of integers before the addresses."""
        return self.head.size // 4

    def pack(self, c: CheckIn) -> bytes:
        """Return the bytes of a check-in, `size` of them.

        Raises LocalProtocolError if `c` has an offset or several roots and this format has no field
        for that.
        """
        # An older format can omit a field only if it has the value that `unpack` will fill in.
        if c[self._integer_count : 5] != _MISSING_VALUES[self._integer_count :]:
            what = "no offset" if self.has_roots else "neither roots nor offset"
            raise LocalProtocolError(
                f"the check-in of NCCL {self.since} has {what}: this is for root {c.iroot} of "
                f"{c.nroots}, offset {c.offset}"
            )
        head = self.head.pack(*c[: self._integer_count])
        return head + pack_address(c.reply) + self.pack_connect_info(c.ring)

    def unpack(self, data: Buffer) -> CheckIn:
        """Return the check-in that exactly `size` bytes encode.

        Raises RemoteProtocolError for another number of bytes or an unusable address.
        """
        if len(data) != self.size:
            raise RemoteProtocolError(self._describe_size(len(data)))
        integers = self.head.unpack_from(data)
        rank, nranks, iroot, nroots, offset = integers + _MISSING_VALUES[self._integer_count :]
        view = memoryview(data)
        start = self.head.size
        reply = unpack_address(view[start : start + ADDRESS_BYTES])
        ring = self.unpack_connect_info(view[start + ADDRESS_BYTES :])
        return CheckIn(rank, nranks, iroot, nroots, offset, reply, ring)

    def pack_connect_info(self, a: Address) -> bytes:
        """Return the root's answer: the address of a ring listener, padded with zeros (`union
        ringConnectInfo`; the bare address before 2.23).
        """
        return pack_address(a).ljust(self.connect_info_bytes, b"\0")

    def unpack_connect_info(self, data: Buffer) -> Address:
        """Return the address that exactly `connect_info_bytes` bytes encode; the padding is
        ignored.

        Raises RemoteProtocolError for another number of bytes or an unusable address.
        """
        _require_size("a connect info", data, self.connect_info_bytes)
        return unpack_address(data)

    def _describe_size(self, size: int) -> str:
        """Return an error message for a check-in of a wrong length, which names the release that it
        fits.
        """
        text = f"a check-in of NCCL {self.since} has {self.size} bytes, but {size} arrived"
        for other in _LAYOUTS:
            if size == other.size:
                peer = "older than 2.23" if other.collects else f"{other.since} or later"
                return f"{text}. The peer's NCCL is {peer}, which has another layout"
        return text


_MISSING_VALUES = (0, 0, 0, 1, 0)
"""The values that a check-in has for the integers that its format lacks: root 0 of 1, and no
offset. No format lacks the rank and the number of ranks.
"""

CHECK_IN_2_29 = CheckInLayout("2.29", Struct("<5i"), CONNECT_INFO_BYTES, collects=False)
"""The format of NCCL 2.29.2 and later, with 176 bytes."""
CHECK_IN_2_23 = CheckInLayout("2.23", Struct("<4i"), CONNECT_INFO_BYTES, collects=False)
"""The format of NCCL 2.23.4 to 2.28.9, with 172 bytes."""
CHECK_IN_2_18 = CheckInLayout("2.18", Struct("<2i"), ADDRESS_BYTES, collects=True)
"""The format of NCCL 2.22.3 and before, with 64 bytes."""

_LAYOUTS = (CHECK_IN_2_29, CHECK_IN_2_23, CHECK_IN_2_18)


def version_text(version_code: int) -> str:
    """Return a version number from `ncclGetVersion` in its usual notation.

    22809 becomes "2.28.9", and 2708, in the numbering before 2.9, becomes "2.7.8".
    """
    thousand = 10_000 if version_code >= 10_000 else 1_000
    major, rest = divmod(version_code, thousand)
    return f"{major}.{rest // 100}.{rest % 100}"


def layout_for(version_code: int) -> CheckInLayout:
    """Return the format of a check-in for an NCCL release, given its number from `ncclGetVersion`
    (22304 is 2.23.4).

    Raises UsageError before 2.18. Source: `struct extInfo` of 2.18.3, 2.22.3, 2.23.4, 2.28.9,
    2.29.2 and 2.30.7.
    """
    if version_code >= 22_900:
        return CHECK_IN_2_29
    if version_code >= 22_300:
        return CHECK_IN_2_23
    if version_code >= 21_800:
        return CHECK_IN_2_18
    raise UsageError(
        f"this is NCCL {version_text(version_code)}, whose bootstrap emucoll doesn't know. Use "
        "NCCL 2.18 or later"
    )


def layout_of_size(size: int) -> CheckInLayout:
    """Return the format whose check-ins have `size` bytes (64, 172 or 176)."""
    return next(layout for layout in _LAYOUTS if layout.size == size)


# Several roots ----------------------------------------------------------------------------------


def root_ranks(nranks: int, nroots: int, iroot: int) -> range:
    """Return the consecutive ranks that root `iroot` of `nroots` owns.

    The first nranks % nroots roots own one rank more than the others. A rank's local id is its
    index in this range. Raises LocalProtocolError unless 1 <= nroots <= nranks and 0 <= iroot <
    nroots. Source: `firstRankFromRoot` and `nRankFromRoot`, NCCL 2.23 and later.
    """
    _check_roots(nranks, nroots)
    if not 0 <= iroot < nroots:
        raise LocalProtocolError(f"root {iroot} is not one of {nroots}")
    each, longer = divmod(nranks, nroots)
    first = iroot * each + min(iroot, longer)
    return range(first, first + each + (iroot < longer))


def root_of(rank: int, nranks: int, nroots: int) -> int:
    """Return the root that owns a rank.

    Raises LocalProtocolError if the rank or the number of roots is out of range.
    """
    _check_roots(nranks, nroots)
    if not 0 <= rank < nranks:
        raise LocalProtocolError(f"rank {rank} is not one of {nranks}")
    each, longer = divmod(nranks, nroots)
    in_longer = longer * (each + 1)
    if rank < in_longer:
        return rank // (each + 1)
    return longer + (rank - in_longer) // each


def check_in_with_previous_root(c: CheckIn) -> CheckIn | None:
    """Return the second check-in of a root's first rank, which goes to the previous root; None for
    all other ranks, which have none.

    In this check-in the rank's number is the one after the previous root's last rank (`nranks`
    instead of 0 for rank 0). That closes the ring between the ranks of two roots. Source:
    `bootstrapInit`, NCCL 2.23 and later.
    """
    if c.nroots == 1 or c.rank != root_ranks(c.nranks, c.nroots, c.iroot).start:
        return None
    previous = (c.iroot - 1) % c.nroots
    return c._replace(rank=root_ranks(c.nranks, c.nroots, previous).stop, iroot=previous)


def _check_roots(nranks: int, nroots: int) -> None:
    """Raise LocalProtocolError unless there can be `nroots` roots for `nranks` ranks."""
    if not 1 <= nroots <= nranks:
        raise LocalProtocolError(f"{nroots} roots for {nranks} ranks: there must be 1 to {nranks}")
