"""Generates the ids, addresses and handles that emulated replicas send to torchft's lighthouse, in
the sizes of real ones, and calculates the size of its replies. All functions are pure.
"""

import json
from uuid import UUID

from emucoll.wire.torchft import LIGHTHOUSE_QUORUM, Quorum, QuorumMember, Timestamp

LARGEST_REPLY_BYTES = 4 << 20
"""The largest answer that a real manager accepts from its lighthouse: the default of gRPC, which
torchft doesn't change.
"""
_EPHEMERAL_PORTS = range(32768, 61000)
"""Linux's default range of ephemeral ports."""


def fake_replica_id(replica: int) -> str:
    """Return a replica's id. It ends with a UUID, as in a real job, where each start has another
    one.
    """
    return f"replica_{replica:05}:{UUID(int=replica)}"


def fake_store_address(replica: int) -> str:
    """Return the address that a replica gives for its store."""
    return f"node{replica:05}:29500"


def fake_handle(replica: int, group_rank: int, ranks: int) -> str:
    """Return the text by which other ranks find this rank, in the form of the process groups of
    PyTorch's nightly. `group_rank` is its number within a replica of `ranks` ranks.
    """
    rank = replica * ranks + group_rank
    host = f"node{replica:05}:{_EPHEMERAL_PORTS[group_rank % len(_EPHEMERAL_PORTS)]}"
    return json.dumps({"id": UUID(int=rank).hex, "store": host, "global_rank": rank})


def fake_member(replica: int, ranks: int, step: int, has_handles: bool) -> QuorumMember:
    """Return the description of a replica that its manager sends to the lighthouse. With
    `has_handles` it holds a handle for each rank, as in newer releases of torchft.
    """
    handles = (fake_handle(replica, rank, ranks) for rank in range(ranks if has_handles else 0))
    return QuorumMember(
        replica_id=fake_replica_id(replica),
        address=f"http://node{replica:05}:29511",
        store_address=fake_store_address(replica),
        step=step,
        world_size=ranks,
        reconfigure_handles=tuple(handles),
    )


def view_bytes(replicas: int, ranks: int, has_handles: bool) -> int:
    """Return the size of the lighthouse's answer, which every manager receives."""
    members = tuple(
        fake_member(replica, ranks, step=1, has_handles=has_handles) for replica in range(replicas)
    )
    # Numbers are varints, so the timestamp needs as many digits as a real one.
    created = Timestamp(seconds=2**31, nanos=10**9 - 1)
    view = Quorum(quorum_id=1, participants=members, created=created)
    return len(LIGHTHOUSE_QUORUM.reply.pack(view))
