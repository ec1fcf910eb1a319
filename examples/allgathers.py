"""AllGathers of one's own, each an `async def` that every rank runs.

emucoll run -np 1024 --allgather examples.allgathers:recursive_doubling
emucoll run -np 1024 --allgather examples.allgathers:hierarchical
emucoll run -np 1024 --allgather examples.allgathers:rack_tree
emucoll run -np 1024 --allgather examples.allgathers:pat
emucoll run -np 1024 --allgather examples.allgathers:rail_aligned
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


async def pat(comm: Comm) -> None:
    """Bruck's algorithm with the largest distance first, as in NCCL's PAT.

    The farthest peer gets a single block, and the neighbour gets every other one. NCCL also splits
    large messages to fit its buffers, which this leaves out.
    """
    rank, n = comm.rank, comm.nranks
    for power in reversed(range((n - 1).bit_length())):
        distance = 1 << power
        blocks = comm.wrap(range(rank, rank + n - distance, 2 * distance))
        await comm.sendrecv((rank - distance) % n, blocks, source=(rank + distance) % n)


async def rail_aligned(comm: Comm) -> None:
    """Gather along each rail, which is the same GPU of every host, and then within each host.

    No message between hosts leaves its rail.
    """
    rank, n, gpus = comm.rank, comm.nranks, len(comm.host_ranks)
    if gpus * len(comm.hosts) != n:
        raise ValueError("all hosts must have the same number of ranks")
    distance = gpus
    while distance < n:
        blocks = comm.wrap(range(rank, rank + min(distance, n - distance), gpus))
        await comm.sendrecv((rank - distance) % n, blocks, source=(rank + distance) % n)
        distance *= 2
    rail = rank % gpus
    for shift in range(1, gpus):
        after, before = (comm.host_ranks[(rail + way) % gpus] for way in (shift, -shift))
        await comm.sendrecv(after, range(rail, n, gpus), source=before)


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
