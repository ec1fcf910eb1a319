"""AllGathers that are written as coroutines: unusual ones, and wrong ones.

The line of a mistake ends with the comment `# here`.
"""

import asyncio
import os
import sys
import time
from dataclasses import replace

from emucoll.collectives import ALLGATHERS, BRUCK, Comm
from emucoll.collectives.bruck import Bruck
from emucoll.collectives.doubling import hierarchical, recursive_doubling
from emucoll.collectives.schedule import Exchange, Traffic
from emucoll.formation import FORMATIONS
from emucoll.plans import PYTORCH
from emucoll.plans.steps import RING, Barrier, Gather, Lookup, Plan, Published


async def prints(comm):
    print("hello")


async def ring(comm: Comm) -> None:
    after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
    newest = comm.have
    for _ in range(comm.nranks - 1):
        newest = await comm.sendrecv(after, newest, source=before)


async def farthest_first(comm: Comm) -> None:
    """Doubling from the highest bit, so that messages have many ranges."""
    distance = comm.nranks // 2
    while distance:
        await comm.sendrecv(comm.rank ^ distance, comm.have)
        distance //= 2


async def all_send_first(comm: Comm) -> None:
    """It would deadlock with large records if a send waited for its receiver."""
    others = [rank for rank in range(comm.nranks) if rank != comm.rank]
    for rank in others:
        await comm.send(rank, comm.rank)
        await comm.send(rank, [])
    for rank in reversed(others):
        assert list(await comm.recv(rank)) == [rank]
        assert not await comm.recv(rank)


async def omits_a_block(comm: Comm) -> None:
    for distance in (1, 2, 4):
        blocks = comm.have - 4 if (comm.rank, distance) == (5, 4) else comm.have
        await comm.sendrecv(comm.rank ^ distance, blocks)  # here


async def forgets_its_own_block(comm: Comm) -> None:
    if comm.rank:
        await comm.send(0, comm.rank)
        await comm.recv(0)
        return
    for peer in range(1, comm.nranks):
        await comm.recv(peer)
    for peer in range(1, comm.nranks):
        await comm.send(peer, comm.have - 0 - peer)  # here


async def sends_too_early(comm: Comm) -> None:
    await comm.sendrecv(comm.rank ^ 1, range(2, 4) if comm.rank == 2 else comm.rank)  # here


async def receives_first(comm: Comm) -> None:
    await recursive_doubling(comm)
    if comm.rank >= 5:
        await comm.recv(5 + (comm.rank + 2) % 3)  # here


async def waits_for_a_finished_rank(comm: Comm) -> None:
    if comm.rank < 4:
        await comm.recv(comm.rank + 1)  # here


async def sends_one_too_many(comm: Comm) -> None:
    await recursive_doubling(comm)
    if comm.rank == 6:
        await comm.send(0, 6)  # here


async def raises(comm: Comm) -> None:
    await comm.sendrecv(comm.rank ^ 1, 1 // (comm.rank - 3) * 0 + comm.rank)  # here


async def exits(comm: Comm) -> None:
    sys.exit(0)  # here


async def names_no_rank(comm: Comm) -> None:
    await comm.send(comm.rank + 1, comm.rank)  # here


async def names_a_fraction(comm: Comm) -> None:
    await comm.recv(comm.nranks / 2)  # here


async def names_itself(comm: Comm) -> None:
    await comm.recv(comm.rank)  # here


async def sends_beyond_the_last(comm: Comm) -> None:
    await comm.send(comm.rank ^ 1, range(comm.nranks + 1))  # here


async def sends_bytes(comm: Comm) -> None:
    await comm.send(comm.rank ^ 1, b"data")  # here


async def forgets_await(comm: Comm) -> None:
    comm.send(comm.rank ^ 1, comm.rank)  # here
    await comm.recv(comm.rank ^ 1)


async def forgets_the_last_await(comm: Comm) -> None:
    comm.recv(comm.rank ^ 1)  # here


async def forgets_to_await_a_helper(comm: Comm) -> None:
    recursive_doubling(comm)  # here


async def awaits_asyncio(comm: Comm) -> None:
    await asyncio.sleep(0)  # here


async def sends_for_ever(comm: Comm) -> None:
    while True:
        await comm.send(comm.rank ^ 1, comm.rank)  # here


async def spins(comm: Comm) -> None:
    while comm.rank == 2: ...  # here  # fmt: skip


async def sleeps(comm: Comm) -> None:
    time.sleep(60)  # here


async def differs_in_a_worker(comm: Comm) -> None:
    """The dry run is made by a child of the process that the test names in TEST_PID."""
    is_dry_run = os.environ["TEST_PID"] == str(os.getppid())
    await comm.sendrecv(comm.rank ^ 1, comm.rank if is_dry_run or comm.rank == 0 else [])


async def takes_two(rank: int, world_size: int) -> None:
    pass


def is_not_async(comm: Comm) -> None:
    pass


class TwiceToEachPeer(Bruck):
    """A schedule that repeats each of Bruck's messages."""

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        [(transfer,)] = BRUCK.exchanges(n, step)
        return ((transfer,), (transfer,))

    def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
        return Traffic(*(2 * amount for amount in BRUCK.traffic(n, rounds, block_bytes)))


class TwiceOverKeptConnections(TwiceToEachPeer):
    keeps_connections = True


_COROUTINES = (
    Gather("allgathers.first", recursive_doubling, 28, (Published(RING, 0),)),
    Gather("allgathers.second", hierarchical, 300),
    Gather("allgathers.third", recursive_doubling, 100),
)
WITH_LOOKUP = Plan("mine", "", FORMATIONS["tcpstore"], (Lookup("bootstrap.peers"), *_COROUTINES))
WITH_RING = Plan(
    "mine",
    "",
    FORMATIONS["nccl-root"],
    (
        Gather("bootstrap.ring", ALLGATHERS["ring"], 28, (Published(RING, 0),)),
        *_COROUTINES,
        Barrier("rest.barrier", tagged_apart=True),
    ),
)
AFTER_PYTORCH = replace(WITH_LOOKUP, formation=FORMATIONS["nccl-root"], front=PYTORCH.front)
WITHOUT_ADDRESSES = Plan("mine", "", FORMATIONS["tcpstore"], _COROUTINES)
WITHOUT_STORE = Plan("mine", "", FORMATIONS["nccl-root"], WITH_LOOKUP.steps)


async def largest_far(comm: Comm) -> None:
    """Bruck's algorithm, whose largest messages go to the farthest ranks."""
    n, distance = comm.nranks, 1
    while distance < n:
        mine = comm.wrap(range(comm.rank, comm.rank + min(distance, n - distance)))
        await comm.sendrecv((comm.rank - distance) % n, mine, (comm.rank + distance) % n)
        distance *= 2


async def largest_near(comm: Comm) -> None:
    """Messages of the same sizes as in `largest_far`, but the largest go to the next rank."""
    n = comm.nranks
    distance = (1 << (n - 1).bit_length()) // 2
    while distance:
        mine = [(comm.rank - back) % n for back in range(0, n - distance, 2 * distance)]
        await comm.sendrecv((comm.rank + distance) % n, mine, (comm.rank - distance) % n)
        distance //= 2
