"""A bootstrap in which ranks learn their ring successor from a tree of leaders.

The first of every FANOUT consecutive ranks is their leader. Leaders are grouped in the same way, up
to rank 0. Each rank sends its address to its leader, and gets the address of its successor back.
Only the leaders publish their addresses in the store.

emucoll run -np 4096 --formation treeboot:Tree
"""

from typing import NamedTuple

from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
from emucoll.formation.store_client import StoreClient
from emucoll.net.base import Address, Channel, Listener
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address

FANOUT = 16
RANK_BYTES = 8


class Place(NamedTuple):
    """The state of a rank while it looks for its successor."""

    rank: Rank
    job: Job
    store: StoreClient
    tree: Listener
    """The listener to which the members of this leader connect."""
    ring: Address
    came: dict[int, tuple[Channel, Address]]
    """The connection and the ring address of each member that has connected."""


class Tree(Formation):
    """A tree in which each leader serves FANOUT members."""

    server = "store"
    listeners = 2
    unformed_descriptors = 5  # includes a leader's connections, averaged over all ranks

    async def form(self, rank: Rank, job: Job) -> Ring:
        """Bring one rank into the ring."""
        with rank.span("bootstrap.create"):
            ring, tree = rank.network.listen(), rank.network.listen()
        with rank.span("bootstrap.create_store", peer="store"):
            store = await StoreClient.open(rank, job)
        if rank.rank % FANOUT == 0:
            await store.set(_key(job, rank.rank), pack_address(tree.address))
        with rank.span("bootstrap.recv", peer="all"):
            successor = await _next(Place(rank, job, store, tree, ring.address, {}), apart=1)
        store.close()
        tree.close()
        with rank.span("bootstrap.connect", peer=(rank.rank + 1) % job.nranks):
            following = await connect_bootstrap(rank, successor, job)
        with rank.span("bootstrap.accept", peer=(rank.rank - 1) % job.nranks):
            before = await accept_bootstrap(rank, ring, job)
        return Ring(following, before, ring)


async def _next(place: Place, apart: int) -> Address:
    """Return the ring address of the rank `apart` places further on, or of rank 0 at the end."""
    rank, job = place.rank, place.job
    leader = rank.rank - rank.rank % (apart * FANOUT)
    if leader != rank.rank:
        address = unpack_address(await place.store.get(_key(job, leader), ADDRESS_BYTES))
        channel = await connect_bootstrap(rank, address, job)
        await channel.send(rank.rank.to_bytes(RANK_BYTES, "little") + pack_address(place.ring))
        successor = unpack_address(await channel.recv(ADDRESS_BYTES))
        channel.close()
        return successor
    last = min(job.nranks, leader + apart * FANOUT)
    members = range(leader + apart, last, apart)
    while not place.came.keys() >= {*members}:  # members of higher levels may connect first
        channel = await accept_bootstrap(rank, place.tree, job)
        number = int.from_bytes(await channel.recv(RANK_BYTES), "little")
        place.came[number] = channel, unpack_address(await channel.recv(ADDRESS_BYTES))
    beyond = place.ring
    if leader or last < job.nranks:
        beyond = await _next(place, apart * FANOUT)
    for number in reversed(members):
        channel, address = place.came.pop(number)
        await channel.send(pack_address(beyond))
        channel.close()
        beyond = address
    return beyond


def _key(job: Job, leader: int) -> bytes:
    return b"%s-leader-%d" % (job.comm.encode(), leader)
