"""AllGathers of one's own, each an `async def` that every rank runs.

emucoll run -np 1024 --allgather examples.allgathers:recursive_doubling
emucoll run -np 1024 --allgather examples.allgathers:hierarchical
emucoll run -np 1024 --allgather examples.allgathers:rack_tree
"""

from emucoll.collectives import Comm


async def recursive_doubling(comm: Comm) -> None:
    """Exchange everything with the rank at distance 1, 2, 4 and so on."""
    if comm.nranks & (comm.nranks - 1):
        raise ValueError("the number of ranks must be a power of two")
    distance = 1
    while distance < comm.nranks:
        await comm.sendrecv(comm.rank ^ distance, comm.have)
        distance *= 2


async def hierarchical(comm: Comm) -> None:
    """Gather on each host's first rank, spread among these leaders, and hand the result out.

    It works for any number of ranks, and for hosts of different sizes.
    """
    leader, others = comm.host_ranks[0], comm.host_ranks[1:]
    if comm.rank != leader:
        await comm.send(leader, comm.rank)
        await comm.recv(leader)
        return
    for rank in others:
        await comm.recv(rank)
    # Bruck's algorithm: a leader has the blocks of `distance` hosts, starting with its own host.
    nhosts, distance = len(comm.hosts), 1
    while distance < nhosts:
        count = min(distance, nhosts - distance)
        last_host = comm.hosts[(comm.host + count - 1) % nhosts]
        stop = last_host.stop + (comm.nranks if last_host.start < leader else 0)
        await comm.sendrecv(
            comm.leaders[(comm.host - distance) % nhosts],
            comm.wrap(range(leader, stop)),
            source=comm.leaders[(comm.host + distance) % nhosts],
        )
        distance *= 2
    for rank in others:
        await comm.send(rank, comm.have - rank)


RACK = 72


async def rack_tree(comm: Comm) -> None:
    """Gather on each rack's first rank, then go up a binary tree of the racks, and back down."""
    rack, seat = divmod(comm.rank, RACK)
    head, racks = rack * RACK, -(-comm.nranks // RACK)
    if seat:
        await comm.sendrecv(head, comm.rank)
        return
    members = range(head + 1, min(head + RACK, comm.nranks))
    children = [child * RACK for child in (2 * rack + 1, 2 * rack + 2) if child < racks]
    theirs = {peer: await comm.recv(peer) for peer in (*members, *children)}
    if rack:
        await comm.sendrecv((rack - 1) // 2 * RACK, comm.have)
    for peer in (*children, *members):
        await comm.send(peer, comm.have - theirs[peer])
