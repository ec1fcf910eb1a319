"""torchft's messages: between the manager of a replica and the coordinator ("lighthouse"), and
between the manager and the ranks of its replica.

They fit torchft 0.2.0 and the nightly of 2026.10.26. The nightly's messages have one more field at
the end, with handles through which ranks find each other; a peer that does not know the field
ignores it, in both directions. Each call is a `Method`, with its gRPC path and the messages of its
request and its answer. This module only converts messages to bytes and back: it must not know
connections, gRPC's framing, or who calls when.

Source: proto/torchft.proto of torchft, and the bytes that its programs send.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from emucoll.errors import RemoteProtocolError
from emucoll.wire import protobuf
from emucoll.wire.grpc import Method


class QuorumMember(NamedTuple):
    """A replica as its manager describes it to the lighthouse, and as the lighthouse describes it
    to all others.
    """

    replica_id: str = ""
    address: str = ""
    """The manager's address, `http://HOST:PORT`."""
    store_address: str = ""
    """The address of the replica's store, `HOST:PORT`."""
    step: int = 0
    """The number of steps that the replica has committed."""
    world_size: int = 0
    """The number of ranks in the replica."""
    shrink_only: bool = False
    data: str = ""
    """The user's own data, passed on unchanged. torchft's own clients write JSON."""
    commit_failures: int = 0
    """The number of consecutive steps that the replica failed to commit."""
    reconfigure_handles: tuple[str, ...] = ()
    """The handles through which the replica's ranks can be reached, by group rank. The lighthouse
    of 0.2.0 does not pass them on.
    """


class Timestamp(NamedTuple):
    """A time, counted from the beginning of 1970."""

    seconds: int = 0
    nanos: int = 0


class Quorum(NamedTuple):
    """A view: the replicas that train together from now on."""

    quorum_id: int = 0
    """The view's epoch. Two views of a lighthouse with the same number have the same members."""
    participants: tuple[QuorumMember, ...] = ()
    """The members, sorted by replica_id."""
    created: Timestamp = Timestamp()


class Heartbeat(NamedTuple):
    """A message that a replica is alive."""

    replica_id: str = ""


class Nothing(NamedTuple):
    """The empty answer to a heartbeat."""


class RankQuorum(NamedTuple):
    """A rank's request to its replica's manager for the next view. Once all ranks of the replica
    have sent one, the manager asks the lighthouse, with the values of the last.
    """

    group_rank: int = 0
    """The rank's number within the replica."""
    step: int = 0
    checkpoint_metadata: str = ""
    """Where other ranks may fetch this rank's state. The call `CheckpointMetadata` passes it on."""
    shrink_only: bool = False
    init_sync: bool = False
    """Whether all replicas start from the state of one of them at step 0. torchft's clients send
    True by default.
    """
    commit_failures: int = 0
    reconfigure_handle: str = ""


class RankQuorumResult(NamedTuple):
    """The meaning of the new view for one rank."""

    quorum_id: int = 0
    recover_src_manager_address: str = ""
    """The manager of the replica from which this rank has to fetch its state; empty if it need not.
    """
    recover_src_replica_rank: int | None = None
    """The index of that replica among the members; None if the rank need not fetch its state."""
    recover_dst_replica_ranks: tuple[int, ...] = ()
    """The replicas that will fetch their state from this one."""
    store_address: str = ""
    """The address of the store through which the ranks with this group rank find each other."""
    max_step: int = 0
    """The highest number of steps that a member has committed."""
    max_replica_rank: int | None = None
    """This replica's index among those at `max_step`; None if it is not one of them."""
    max_world_size: int = 0
    """The number of replicas at `max_step`."""
    replica_rank: int = 0
    """This replica's index among the members."""
    replica_world_size: int = 0
    """The number of members."""
    heal: bool = False
    """Whether this rank has to fetch its state from a peer."""
    commit_failures: int = 0
    """The highest number that any member reports."""
    replica_ids: tuple[str, ...] = ()
    reconfigure_handles: tuple[str, ...] = ()
    """The handles of the ranks with this group rank, by replica."""


class CheckpointAsked(NamedTuple):
    """A request for the checkpoint_metadata of the rank with this group rank."""

    rank: int = 0


class CheckpointMetadata(NamedTuple):
    """The answer: the metadata that this rank reported to its manager."""

    checkpoint_metadata: str = ""


class Vote(NamedTuple):
    """A rank's message that it has finished a step, and whether it wants to commit the step."""

    should_commit: bool = False
    group_rank: int = 0
    step: int = 0


class Verdict(NamedTuple):
    """The answer to a vote: whether all ranks of the replica were in favour."""

    should_commit: bool = False


# Encoding ---------------------------------------------------------------------------------------


class _FieldType(NamedTuple):
    """The functions that write and read a field of some type."""

    write: Callable[[int, Any], bytes]
    read: Callable[[Any], Any]
    """Returns a field's value, given its content. For a repeated field it returns a sequence,
    because one field can contain several values.
    """
    repeated: bool = False


class Layout[M: tuple[Any, ...]]:
    """The encoding of a message. Its fields are those of a NamedTuple, in order and numbered from
    1. As in proto3, a field with its default value is not sent, and unknown fields are ignored.
    """

    def __init__(self, made: type[M], *kinds: _FieldType) -> None:
        """`made` is the NamedTuple, and `kinds` has the type of each of its fields."""
        defaults: dict[str, Any] = made._field_defaults  # type: ignore[attr-defined]
        self._made = made
        self._kinds = kinds
        self._defaults = tuple(defaults.values())
        assert len(self._defaults) == len(kinds), made
        self._last = (b"", made(*self._defaults))

    def pack(self, value: M) -> bytes:
        """Return the message as bytes."""
        return b"".join(
            kind.write(number, each)
            for number, (kind, each, default) in enumerate(
                zip(self._kinds, value, self._defaults, strict=True), 1
            )
            if each != default
        )

    def unpack(self, data: bytes) -> M:
        """Return the message that these bytes encode. Raises RemoteProtocolError.

        The last result is kept, since a lighthouse sends the same megabytes to every member of a
        view.
        """
        if data != self._last[0]:
            self._last = (data, self._read(data))
        return self._last[1]

    def _read(self, data: bytes) -> M:
        """Decode a message. Raises RemoteProtocolError if a field has a wrong type."""
        values = list(self._defaults)
        several: dict[int, list[Any]] = {}
        for number, content in protobuf.read_fields(data):
            if not 1 <= number <= len(values):
                continue
            kind = self._kinds[number - 1]
            try:
                value = kind.read(content)
            # The readers do not check wire types. They fail in these ways if they get an integer
            # instead of bytes or the reverse, or text that is not UTF-8.
            except TypeError, AttributeError, UnicodeDecodeError:
                name = self._made._fields[number - 1]  # type: ignore[attr-defined]
                raise RemoteProtocolError(
                    f"{name} of a torchft {self._made.__name__} has the wrong type"
                ) from None
            if kind.repeated:
                several.setdefault(number, []).extend(value)
            else:
                values[number - 1] = value
        for number, found in several.items():
            values[number - 1] = tuple(found)
        return self._made(*values)


class _SingleField[M: tuple[Any, ...]]:
    """The encoding of a message that has a single field, number 1, which is another message and
    required.
    """

    def __init__(self, layout: Layout[M]) -> None:
        self._layout = layout

    def pack(self, value: M) -> bytes:
        return protobuf.message(1, self._layout.pack(value))

    def unpack(self, data: bytes) -> M:
        for number, content in protobuf.read_fields(data):
            if number == 1 and isinstance(content, bytes):
                return self._layout.unpack(content)
        raise RemoteProtocolError("a torchft message lacks its only field, another message")


def _read_integers(content: int | bytes) -> list[int]:
    """Return the values in a field of repeated integers. They are usually packed into one field,
    but a reader must also accept one field per number.
    """
    if isinstance(content, int):
        return [protobuf.signed(content)]
    numbers, at = [], 0
    while at < len(content):
        value, at = protobuf.read_varint(content, at)
        numbers.append(protobuf.signed(value))
    return numbers


def _message(layout: Layout[Any]) -> _FieldType:
    """Return the functions for a field that is another message."""
    return _FieldType(
        lambda number, value: protobuf.message(number, layout.pack(value)),
        layout._read,
    )


def _repeated(kind: _FieldType) -> _FieldType:
    """Return the functions for a repeated field, in which each value is a field of its own with the
    same number.
    """
    return _FieldType(
        lambda number, values: b"".join(kind.write(number, value) for value in values),
        lambda content: (kind.read(content),),
        repeated=True,
    )


_INTEGER = _FieldType(protobuf.number, protobuf.signed)
_INTEGERS = _FieldType(
    lambda number, values: protobuf.message(number, *map(protobuf.varint, values)),
    _read_integers,
    repeated=True,
)
# Unlike `bool`, the comparison raises TypeError for bytes, so a wrong wire type is noticed.
_BOOL = _FieldType(protobuf.number, lambda content: content > 0)
_TEXT = _FieldType(protobuf.text, lambda content: content.decode())
_TEXTS = _repeated(_TEXT)

QUORUM_MEMBER: Final = Layout(
    QuorumMember, _TEXT, _TEXT, _TEXT, _INTEGER, _INTEGER, _BOOL, _TEXT, _INTEGER, _TEXTS
)
QUORUM: Final = Layout(
    Quorum,
    _INTEGER,
    _repeated(_message(QUORUM_MEMBER)),
    _message(Layout(Timestamp, _INTEGER, _INTEGER)),
)
_RANK_QUORUM = Layout(RankQuorum, _INTEGER, _INTEGER, _TEXT, _BOOL, _BOOL, _INTEGER, _TEXT)
_RANK_QUORUM_RESULT = Layout(
    RankQuorumResult,
    _INTEGER,  # quorum_id
    _TEXT,
    _INTEGER,
    _INTEGERS,  # recover_dst_replica_ranks
    _TEXT,
    _INTEGER,
    _INTEGER,
    _INTEGER,
    _INTEGER,  # replica_rank
    _INTEGER,
    _BOOL,
    _INTEGER,
    _TEXTS,  # replica_ids
    _TEXTS,
)


# Calls ------------------------------------------------------------------------------------------


LIGHTHOUSE_QUORUM: Final = Method(
    "/torchft.LighthouseService/Quorum", _SingleField(QUORUM_MEMBER), _SingleField(QUORUM)
)
"""The call for the next view. The lighthouse answers it once there is a view with this replica."""
LIGHTHOUSE_HEARTBEAT: Final = Method(
    "/torchft.LighthouseService/Heartbeat", Layout(Heartbeat, _TEXT), Layout(Nothing)
)
MANAGER_QUORUM: Final = Method("/torchft.ManagerService/Quorum", _RANK_QUORUM, _RANK_QUORUM_RESULT)
"""A rank's call for the next view. The manager answers it once all ranks of the replica have called
and there is a view with the replica.
"""
MANAGER_CHECKPOINT_METADATA: Final = Method(
    "/torchft.ManagerService/CheckpointMetadata",
    Layout(CheckpointAsked, _INTEGER),
    Layout(CheckpointMetadata, _TEXT),
)
MANAGER_SHOULD_COMMIT: Final = Method(
    "/torchft.ManagerService/ShouldCommit",
    Layout(Vote, _BOOL, _INTEGER, _INTEGER),
    Layout(Verdict, _BOOL),
)
"""A rank's vote on a step. The manager answers it once all ranks of the replica have voted."""
