"""An AllGather whose structure shows only in large jobs: pods of 512 ranks with a leader."""

from collections.abc import Sequence

from emucoll.collectives import Comm

HOSTS_PER_POD = 64


async def gather(comm: Comm, members: Sequence[int]) -> None:
    if comm.rank != members[0]:
        await comm.send(members[0], comm.have)
        return
    for member in members[1:]:
        await comm.recv(member)


async def broadcast(comm: Comm, members: Sequence[int]) -> None:
    seat = members.index(comm.rank)
    if seat:
        await comm.recv(members[(seat - 1) // 2])
    for child in members[2 * seat + 1 : 2 * seat + 3]:
        await comm.send(child, comm.have)


async def ring(comm: Comm, members: Sequence[int]) -> None:
    seat, fresh = members.index(comm.rank), comm.have
    after, before = members[(seat + 1) % len(members)], members[seat - 1]
    for _ in members[1:]:
        fresh = await comm.sendrecv(after, fresh, source=before)


async def bruck(comm: Comm, members: Sequence[int]) -> None:
    seat, count, distance = members.index(comm.rank), len(members), 1
    while distance < count:
        laps, last = divmod(seat + min(distance, count - distance), count)
        blocks = comm.wrap(range(comm.rank, members[last] + laps * comm.nranks))
        source = members[(seat + distance) % count]
        await comm.sendrecv(members[seat - distance], blocks, source=source)
        distance *= 2


async def allgather(comm: Comm) -> None:
    await gather(comm, comm.host_ranks)
    if comm.rank == comm.host_ranks[0]:
        first = comm.host // HOSTS_PER_POD * HOSTS_PER_POD
        mates = comm.leaders[first : first + HOSTS_PER_POD]
        await gather(comm, mates)
        if comm.rank == mates[0]:
            await ring(comm, comm.leaders[::HOSTS_PER_POD])
        await broadcast(comm, mates)
    await broadcast(comm, comm.host_ranks)
