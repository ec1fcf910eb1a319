"""The messages between the ranks, the managers and the coordinator of a fault-tolerant job.

A message is sent as its length, 4 bytes as in NCCL's bootstrap, and its fields in MessagePack.
Values that differ between two runs of a job (addresses, magics, digests) have a fixed length, so
that both runs send the same number of bytes. This module only converts messages to bytes and back;
`emucoll.faulttolerance` defines who sends them when.
"""

from typing import Annotated, TypeAlias

import msgspec

from emucoll.errors import RemoteProtocolError
from emucoll.wire.address import ADDRESS_BYTES, Buffer
from emucoll.wire.nccl import LENGTH_BYTES, frame, unpack_length

MOST_BYTES = 1 << 26
"""The greatest length of any message: a table of 2^20 ranks has nearly as many bytes."""
FEW_BYTES = 1024
"""The greatest length of a message to a coordinator or manager. It is small because unexpected
clients can connect to these too.
"""

Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Eight: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
"""A magic or a digest, of 8 bytes."""
PackedAddress: TypeAlias = Annotated[
    bytes, msgspec.Meta(min_length=ADDRESS_BYTES, max_length=ADDRESS_BYTES)
]
"""An address, as `pack_address` returns it."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """A manager's first message to the coordinator."""

    magic: Eight
    """The job's magic; a peer that does not send it is an unexpected client."""
    replica: Count
    incarnation: Count
    """The number of times that the replica has been started before."""


class Beat(msgspec.Struct, frozen=True, array_like=True, tag="beat"):
    """A sign of life: from a manager for its replica, or from the coordinator to a manager that
    waits for a view.
    """


class Asking(msgspec.Struct, frozen=True, array_like=True, tag="ask"):
    """A manager's request for the next view."""

    step: Count
    """The number of steps that the replica has committed."""
    ranks: Count
    """The number of ranks in the replica."""
    failures: Count
    """The number of consecutive steps that the replica failed to commit."""
    epoch: Count
    """The epoch of the last view that the replica was in; 0 for none."""
    address: PackedAddress
    """The address on which the manager listens."""


class Placed(msgspec.Struct, frozen=True, array_like=True):
    """One replica in a view."""

    replica: Count
    incarnation: Count
    step: Count
    address: PackedAddress


class Issued(msgspec.Struct, frozen=True, array_like=True, tag="view"):
    """The coordinator's answer: the next view, with the number `epoch`."""

    epoch: Count
    members: tuple[Placed, ...]


class Joining(msgspec.Struct, frozen=True, array_like=True, tag="join"):
    """A rank's first message to its manager."""

    magic: Eight
    position: Count
    """The rank's number within the replica."""
    ring: PackedAddress
    """The address on which the rank accepts its neighbour in a ring."""
    state: PackedAddress
    """The address on which the rank gives its state to ranks of replicas that have returned."""


class Ready(msgspec.Struct, frozen=True, array_like=True, tag="ready"):
    """A rank's message that it begins a step."""

    step: Count
    digest: Eight
    """The digest of the rank's state."""


class Plan(msgspec.Struct, frozen=True, array_like=True, tag="plan"):
    """A manager's instructions to a rank for one step."""

    epoch: Count
    step: Count
    """The step's number. It is above the rank's own if the rank has to fetch the state of another
    one first.
    """
    index: Count
    """The index of the rank's replica in `replicas`."""
    replicas: tuple[int, ...]
    """The replicas in the view, in the order of the ring."""
    contribute: tuple[bool, ...]
    """For each replica of `replicas`, whether its gradients count."""
    next: PackedAddress
    """The address of the rank with the same position in the next replica."""
    source: PackedAddress | None
    """The address from which the rank has to fetch the state; None if its own is up to date."""
    receivers: Count
    """The number of ranks that fetch their state from this rank."""


class Skip(msgspec.Struct, frozen=True, array_like=True, tag="skip"):
    """A manager's message that it could not make plans for this view. Its ranks then turn away the
    peers that wait for them.
    """

    epoch: Count


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    """A rank's report on its step: whether it succeeded, and the seconds that its parts took."""

    step: Count
    epoch: Count
    ok: bool
    reconfigure_s: float
    heal_s: float
    reduce_s: float


class Verdict(msgspec.Struct, frozen=True, array_like=True, tag="verdict"):
    """The manager's answer to the votes: all ranks of the replica commit the step, or none does."""

    commit: bool


class Where(msgspec.Struct, frozen=True, array_like=True, tag="where"):
    """Another replica's manager asks for the addresses on which this replica's ranks listen."""

    magic: Eight


class Table(msgspec.Struct, frozen=True, array_like=True, tag="table"):
    """The addresses on which a replica's ranks listen for the ring and for their state, with 28
    bytes per rank, in the order of their positions.
    """

    ring: bytes
    state: bytes


Message: TypeAlias = (
    Hello | Beat | Asking | Issued | Joining | Ready | Plan | Skip | Vote | Verdict | Where | Table
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def pack(message: Message) -> bytes:
    """Return the message as bytes, with its length in front."""
    return frame(_encoder.encode(message))


class Incoming:
    """Splits a stream of bytes, which arrives in pieces of any size, into messages."""

    __slots__ = ("_most_bytes", "_rest", "_taken")

    def __init__(self, most_bytes: int = MOST_BYTES) -> None:
        """A message of more than `most_bytes` bytes is an error, which is raised as soon as its
        length is known.
        """
        self._most_bytes = most_bytes
        self._rest: bytes | bytearray = b""
        """The received bytes, of which the first `_taken` belong to messages that `take` has
        returned. They are removed only when more bytes arrive: doing so after each message would
        copy all that follow.
        """
        self._taken = 0

    def feed(self, data: Buffer) -> None:
        """Add received bytes."""
        # Only an unfinished message needs a bytearray, which can grow without being copied each
        # time.
        if self._taken == len(self._rest):
            self._rest = bytes(data)
        elif isinstance(self._rest, bytes):
            self._rest = bytearray(memoryview(self._rest)[self._taken :]) + data
        else:
            del self._rest[: self._taken]
            self._rest += data
        self._taken = 0

    def take(self) -> Message | None:
        """Return the next message, or None if it is not complete yet. Raises RemoteProtocolError
        for a malformed one.
        """
        rest, start = self._rest, self._taken + LENGTH_BYTES
        if len(rest) < start:
            return None
        end = start + unpack_length(rest[self._taken : start], self._most_bytes)
        if len(rest) < end:
            return None
        if end == len(rest):
            self._rest, self._taken = b"", 0
        else:
            self._taken = end
        try:
            # The views are released even after an error, because `feed` cannot resize a bytearray
            # while a view of it exists.
            with memoryview(rest) as whole, whole[start:end] as message:
                return _decoder.decode(message)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise RemoteProtocolError(f"not a message of a fault-tolerant job: {error}") from None
