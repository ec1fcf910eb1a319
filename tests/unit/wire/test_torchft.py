"""torchft's messages: bytes as its own clients, managers and lighthouse sent them, in both
releases.
"""

from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.errors import RemoteProtocolError
from emucoll.wire import protobuf
from emucoll.wire.grpc import Codec
from emucoll.wire.torchft import (
    LIGHTHOUSE_HEARTBEAT,
    LIGHTHOUSE_QUORUM,
    MANAGER_CHECKPOINT_METADATA,
    MANAGER_QUORUM,
    MANAGER_SHOULD_COMMIT,
    QUORUM,
    CheckpointAsked,
    CheckpointMetadata,
    Heartbeat,
    Nothing,
    Quorum,
    QuorumMember,
    RankQuorum,
    RankQuorumResult,
    Timestamp,
    Verdict,
    Vote,
)


class Golden(NamedTuple):
    """Bytes that a real program sent, and what they say."""

    codec: Codec[Any]
    sent: str
    value: object


USER = QuorumMember("a", "http://h:1", "h:2", step=3, world_size=4, data='{"k": 1}')
R0 = QuorumMember("r0", "http://localhost:37973", "s0:1", world_size=2)
R1 = QuorumMember("r1", "http://localhost:34293", "s1:1", step=5, world_size=2, commit_failures=2)
HANDLES = {"r0": ("h00", "h10"), "r1": ("h05", "h15")}
NIGHTLY = [each._replace(reconfigure_handles=HANDLES[each.replica_id]) for each in (R0, R1)]
HEALS = RankQuorumResult(
    quorum_id=1,
    recover_src_manager_address="http://localhost:34293",
    recover_src_replica_rank=1,
    store_address="s1:1",
    max_step=5,
    max_world_size=1,
    replica_world_size=2,
    heal=True,
    commit_failures=2,
    replica_ids=("r0", "r1"),
)
GIVES = RankQuorumResult(
    quorum_id=1,
    recover_dst_replica_ranks=(0,),
    store_address="s1:1",
    max_step=5,
    max_replica_rank=0,
    max_world_size=1,
    replica_rank=1,
    replica_world_size=2,
    commit_failures=2,
    replica_ids=("r0", "r1"),
)
GOLDEN = {
    "heartbeat": Golden(LIGHTHOUSE_HEARTBEAT.request, "0a0161", Heartbeat("a")),
    "heartbeat answered": Golden(LIGHTHOUSE_HEARTBEAT.reply, "", Nothing()),
    "ask with all that a client says": Golden(
        LIGHTHOUSE_QUORUM.request,
        "0a220a0161120a687474703a2f2f683a311a03683a32200328043a087b226b223a20317d",
        USER,
    ),
    "ask to shrink": Golden(
        LIGHTHOUSE_QUORUM.request, "0a050a01613001", QuorumMember("a", shrink_only=True)
    ),
    "view of one": Golden(
        LIGHTHOUSE_QUORUM.reply,
        "0a34080112220a0161120a687474703a2f2f683a311a03683a32200328043a087b226b223a20317d"
        "1a0c088ff0b5d90610c1fc84bf02",
        Quorum(1, (USER,), Timestamp(1_798_141_967, 669_072_961)),
    ),
    "a nightly manager asks": Golden(
        LIGHTHOUSE_QUORUM.request,
        "0a320a0272311216687474703a2f2f6c6f63616c686f73743a33343239331a0473313a312005280240024a"
        "036830354a03683135",
        NIGHTLY[1],
    ),
    "view of two nightly managers": Golden(
        LIGHTHOUSE_QUORUM.reply,
        "0a740801122e0a0272301216687474703a2f2f6c6f63616c686f73743a33373937331a0473303a3128024a"
        "036830304a0368313012320a0272311216687474703a2f2f6c6f63616c686f73743a33343239331a047331"
        "3a312005280240024a036830354a036831351a0c0890f0b5d90610c0decb8401",
        Quorum(1, tuple(NIGHTLY), Timestamp(1_798_141_968, 278_064_960)),
    ),
    "rank of 0.2.0 asks": Golden(
        MANAGER_QUORUM.request,
        "080110051a026d3128013002",
        RankQuorum(1, 5, "m1", init_sync=True, commit_failures=2),
    ),
    "nightly rank asks": Golden(
        MANAGER_QUORUM.request,
        "1a026d3028013a03683030",
        RankQuorum(0, 0, "m0", init_sync=True, reconfigure_handle="h00"),
    ),
    "rank that heals": Golden(
        MANAGER_QUORUM.reply,
        "08011216687474703a2f2f6c6f63616c686f73743a333432393318012a0473313a31300540015002580160"
        "026a0272306a027231",
        HEALS,
    ),
    "rank that gives": Golden(
        MANAGER_QUORUM.reply,
        "08012201002a0473313a313005380040014801500260026a0272306a027231",
        GIVES,
    ),
    "nightly rank that gives": Golden(
        MANAGER_QUORUM.reply,
        "08012201002a0473313a313005380040014801500260026a0272306a02723172036831307203683135",
        GIVES._replace(reconfigure_handles=("h10", "h15")),
    ),
    "checkpoint": Golden(MANAGER_CHECKPOINT_METADATA.request, "0801", CheckpointAsked(1)),
    "checkpoint answered": Golden(
        MANAGER_CHECKPOINT_METADATA.reply, "0a026d31", CheckpointMetadata("m1")
    ),
    "vote": Golden(MANAGER_SHOULD_COMMIT.request, "080110011807", Vote(True, 1, 7)),
    "verdict": Golden(MANAGER_SHOULD_COMMIT.reply, "0801", Verdict(True)),
}


@pytest.mark.parametrize("golden", GOLDEN.values(), ids=GOLDEN)
def test_bytes_of_real_programs(golden: Golden) -> None:
    sent = bytes.fromhex(golden.sent)
    assert golden.codec.unpack(sent) == golden.value
    assert golden.codec.pack(golden.value) == sent


INTEGERS = st.integers(-(2**63), 2**63 - 1)
MEMBERS = st.builds(
    QuorumMember,
    *(st.text(), st.text(), st.text(), INTEGERS, INTEGERS, st.booleans(), st.text(), INTEGERS),
    st.lists(st.text()).map(tuple),
)


@given(INTEGERS, st.lists(MEMBERS, max_size=4), INTEGERS)
def test_a_view_comes_back_as_it_was(epoch: int, members: list[QuorumMember], at_s: int) -> None:
    view = Quorum(epoch, tuple(members), Timestamp(at_s, 1))
    assert QUORUM.unpack(QUORUM.pack(view)) == view


def test_fields_of_later_releases_are_passed_over() -> None:
    sent = LIGHTHOUSE_HEARTBEAT.request.pack(Heartbeat("a"))
    later = protobuf.number(40, 1) + sent + protobuf.text(41, "new") + protobuf.double(42, 1.0)
    assert LIGHTHOUSE_HEARTBEAT.request.unpack(later) == Heartbeat("a")


def test_numbers_that_come_one_by_one() -> None:
    sent = protobuf.number(4, 3) + protobuf.message(4, b"\x01\x02") + protobuf.number(4, -1)
    read = MANAGER_QUORUM.reply.unpack(sent)
    assert read == RankQuorumResult(recover_dst_replica_ranks=(3, 1, 2, -1))


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        ("", "lacks its only field"),
        ("0a05 0a0161", "field 1 of a protobuf message has 5 bytes, but 3 arrived"),
        ("0a02 0880", "ends in the middle of a number"),
        ("0a0b 08 ffffffffffffffffffff", "more than 64 bits"),
        ("0a02 0b00", "unknown wire type 3"),
        ("0a02 1001", "participants of a torchft Quorum has the wrong type"),
        ("0a03 0a0161", "quorum_id of a torchft Quorum has the wrong type"),
        ("0a05 1203 0a01ff", "replica_id of a torchft QuorumMember has the wrong type"),
    ],
)
def test_what_is_no_view(sent: str, why: str) -> None:
    with pytest.raises(RemoteProtocolError, match=why):
        LIGHTHOUSE_QUORUM.reply.unpack(bytes.fromhex(sent))
