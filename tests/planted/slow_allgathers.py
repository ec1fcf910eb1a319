"""AllGathers with a line that makes the whole job wait. It ends with its function's name."""

from emucoll.collectives import Comm


async def one_root(comm: Comm) -> None:
    if comm.rank:
        await comm.sendrecv(0, comm.rank)
        return
    for peer in range(1, comm.nranks):
        await comm.recv(peer)
    for peer in range(1, comm.nranks):
        await comm.send(peer, comm.have - peer)  # one_root


async def _double(comm: Comm) -> None:
    distance = 1
    while distance < comm.nranks:
        count = min(distance, comm.nranks - distance)
        blocks = comm.wrap(range(comm.rank, comm.rank + count))
        source = (comm.rank + distance) % comm.nranks
        await comm.sendrecv((comm.rank - distance) % comm.nranks, blocks, source)
        distance *= 2


async def plans_all_pairs(comm: Comm) -> None:
    if comm.rank == 0:
        for pair in range(comm.nranks**2):  # plans_all_pairs
            assert pair >= 0  # plans_all_pairs
    await _double(comm)
