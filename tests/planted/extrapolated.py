"""AllGathers whose times are extrapolated. Every rank is charged the import of their module, so
that must not be a module of tests, whose decorators take a measurable and noisy time.
"""

from emucoll.collectives import Comm


async def alternating(comm: Comm) -> None:
    """Ranks exchange blocks with their two neighbours in turn, in n/2 steps. n has to be even."""
    n, r = comm.nranks, comm.rank
    first, second = ((r + 1) % n, (r - 1) % n)[:: 1 if r % 2 == 0 else -1]
    await comm.sendrecv(first, comm.have)
    latest = comm.have
    for step in range(1, n // 2):
        latest = await comm.sendrecv(second if step % 2 else first, latest)


async def bruck(comm: Comm) -> None:
    n, rank, distance = comm.nranks, comm.rank, 1
    while distance < n:
        blocks = comm.wrap(range(rank, rank + min(distance, n - distance)))
        await comm.sendrecv((rank - distance) % n, blocks, (rank + distance) % n)
        distance *= 2


async def star(comm: Comm) -> None:
    if comm.rank:
        await comm.sendrecv(0, comm.have)
        return
    for other in range(1, comm.nranks):
        await comm.recv(other)
    for other in range(1, comm.nranks):
        await comm.send(other, comm.have)


async def lists_its_blocks(comm: Comm) -> None:
    n, rank = comm.nranks, comm.rank
    for distance in (2**power for power in reversed(range((n - 1).bit_length()))):
        blocks = [(rank + offset) % n for offset in range(0, n - distance, 2 * distance)]
        await comm.sendrecv((rank - distance) % n, blocks, (rank + distance) % n)
