"""Code with a line that is slow only with the data of a large job. A comment with the code's name
marks that line.
"""

import hashlib
from typing import Any

from emucoll.collectives import Comm
from emucoll.formation.tcpstore import TcpStoreRing

LARGE = 128
"""Above this size, `rounds` stands in for the end of a cache, which differs between machines."""


def rounds(n: int) -> int:
    """Return the rounds of a hash that take about a microsecond each, as a copy of n items."""
    return n if n > LARGE else 1


def barrier(store: Any, name: str, world_size: int) -> None:
    if store.add(name, 1) == world_size:
        store.set(f"{name}/done", "1")
    store.wait([f"{name}/done"])


def between_barriers(store: Any, rank: int, world_size: int) -> None:
    """No rank returns before all have computed, and the last rank computes most."""
    barrier(store, "before", world_size)
    work = rounds(world_size)
    for _ in range(rank):
        hashlib.pbkdf2_hmac("sha256", b"", b"", work)  # between_barriers
    barrier(store, "after", world_size)


def healthy(store: Any, rank: int, world_size: int) -> None:
    barrier(store, "before", world_size)
    table = bytearray()
    for peer in range(world_size):
        table += peer.to_bytes(28, "little")


def within_group(store: Any, rank: int, world_size: int) -> None:
    for _ in range(min(72, world_size)):
        hashlib.pbkdf2_hmac("sha256", b"", b"", 10)


class InLeaders(TcpStoreRing):
    async def form(self, rank: Any, job: Any) -> Any:
        ring = await super().form(rank, job)
        work = rounds(job.nranks)
        for _ in range(job.nranks if rank.rank % 8 == 0 else 0):
            hashlib.pbkdf2_hmac("sha256", b"", b"", work)  # InLeaders
        return ring


async def in_ring(comm: Comm) -> None:
    after, before = (comm.rank + 1) % comm.nranks, (comm.rank - 1) % comm.nranks
    newest, work = comm.have, rounds(comm.nranks)
    for _ in range(comm.nranks - 1):
        newest = await comm.sendrecv(after, newest, source=before)
        hashlib.pbkdf2_hmac("sha256", b"", b"", work)  # in_ring


async def in_root(comm: Comm) -> None:
    if comm.rank:
        await comm.sendrecv(0, comm.rank)
        return
    work = rounds(comm.nranks)
    for peer in range(1, comm.nranks):
        await comm.recv(peer)
        hashlib.pbkdf2_hmac("sha256", b"", b"", work)  # in_root
    for peer in range(1, comm.nranks):
        await comm.send(peer, comm.have)


def append_records(table: bytes, blocks: Any) -> bytes:
    for block in blocks:
        table = table + block.to_bytes(2000, "little")  # bruck
    return table


async def bruck(comm: Comm) -> None:
    n, distance, table = comm.nranks, 1, b""
    while distance < n:
        mine = comm.wrap(range(comm.rank, comm.rank + min(distance, n - distance)))
        got = await comm.sendrecv((comm.rank - distance) % n, mine, (comm.rank + distance) % n)
        table = append_records(table, got)
        distance *= 2


def keeps_a_table(store: Any, rank: int, world_size: int) -> None:
    """A rank's table is too small for its memory to be fitted, and takes a millisecond to fill."""
    size = world_size if world_size > 8 * LARGE else world_size // 8
    table = [str(peer) for peer in range(rank, rank + size)]  # no two ranks can share it
    barrier(store, "done", world_size)
    store.set(f"size/{rank}", str(len(table)))


class BeforeForming(TcpStoreRing):
    """The ranks compute at the same time, and each a little longer than the one before it.

    Even on a fast processor, the difference must exceed the store's time for a rank. Otherwise
    the critical path goes through the store's queue, and not through the slowest rank.
    """

    async def form(self, rank: Any, job: Any) -> Any:
        for _ in range(rank.rank):
            hashlib.pbkdf2_hmac("sha256", b"", b"", 3000)  # BeforeForming
        return await super().form(rank, job)


async def in_all_leaders(comm: Comm) -> None:
    """Any other rank has to wait for all leaders, and so cannot be timed to its end."""
    leaders = range(0, comm.nranks, 10)
    if comm.rank not in leaders:
        await comm.sendrecv(comm.rank - comm.rank % 10, comm.rank)
        return
    hashlib.pbkdf2_hmac("sha256", b"", b"", comm.nranks * rounds(comm.nranks))  # in_all_leaders
    below = [*range(comm.rank + 1, min(comm.rank + 10, comm.nranks))]
    below += leaders[1:] if comm.rank == 0 else ()
    for rank in below:
        await comm.recv(rank)
    if comm.rank:
        await comm.sendrecv(0, comm.have)
    for rank in below:
        await comm.send(rank, comm.have)
