"""Programs that work in small jobs, and break or change above `LARGE` ranks. A comment with the
program's name marks the line to blame.
"""

import asyncio
import os
import struct
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

from emucoll.formation.tcpstore import TcpStoreRing

LARGE = 256


def neighbour(store: Any, rank: int, world_size: int) -> None:
    store.set(f"card/{rank}", "1")
    store.get(f"card/{(rank + 1) % world_size}")


def overflow(store: Any, rank: int, world_size: int) -> None:
    struct.pack("B", rank)  # overflow
    neighbour(store, rank, world_size)


def late_overflow(store: Any, rank: int, world_size: int) -> None:
    struct.pack("B", rank // 80)


def timeout(store: Any, rank: int, world_size: int) -> None:
    """Rank 0 needs 10 ms for each rank, so the others give up above 500 ranks."""
    if rank == 0:
        time.sleep(0.01 * world_size)  # slow
        store.set("plan", "1")
    store.wait(["plan"], timedelta(seconds=5))  # timeout


def late_timeout(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        time.sleep(0.001 * world_size)
        store.set("plan", "1")
    store.wait(["plan"], timedelta(seconds=20))


def caught_timeout(store: Any, rank: int, world_size: int) -> None:
    with suppress(RuntimeError):
        timeout(store, rank, world_size)


def growing_timeout(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        time.sleep(0.01 * world_size)
        store.set("plan", "1")
    store.wait(["plan"], timedelta(seconds=5 + 0.05 * world_size))


def short_waits(store: Any, rank: int, world_size: int) -> None:
    """This takes days, but no single call waits for longer than one round of all ranks' calls."""
    store.set(f"card/{rank}", "1")
    for peer in range(world_size):
        store.wait([f"card/{peer}"])
    store.get(f"card/{(rank + 1) % world_size}")


def stagger(store: Any, rank: int, world_size: int) -> None:
    time.sleep(0.001 * rank)  # stagger


def capped_stagger(store: Any, rank: int, world_size: int) -> None:
    time.sleep(0.001 * min(rank, LARGE))  # capped_stagger


def slow_above(store: Any, rank: int, world_size: int) -> None:
    if world_size > LARGE:
        time.sleep(30)  # slow_above
    neighbour(store, rank, world_size)


def all_pairs_above(store: Any, rank: int, world_size: int) -> None:
    store.set(f"card/{rank}", "1")
    if world_size > 128 and rank % 8 == 0:
        for peer in range(0, world_size, 8):
            store.get(f"card/{peer}")  # all_pairs_above


def search_above(store: Any, rank: int, world_size: int) -> None:
    if rank == 0 and world_size > LARGE:
        seen: list[int] = []
        for item in range(20 * world_size):
            if item in seen:  # search_above
                raise ValueError(item)
            seen.append(item)
    neighbour(store, rank, world_size)


def never_ends(store: Any, rank: int, world_size: int) -> None:
    neighbour(store, rank, world_size)
    while world_size > LARGE: pass  # fmt: skip  # noqa: E701  # never_ends


def stuck_in_c(store: Any, rank: int, world_size: int) -> None:
    sum(range(10**15 if world_size > LARGE else 0))  # stuck_in_c


def hoards_above(store: Any, rank: int, world_size: int) -> None:
    table = b"x" * (2**24 if world_size > LARGE else 1)  # hoards_above
    store.barrier("all", world_size)
    assert table


def hoards_for_each_peer(store: Any, rank: int, world_size: int) -> None:
    """A message needs the table. Otherwise ranks would skip it where page faults are slow."""
    table = b"x" * 2048 * world_size
    store.barrier("all", world_size)
    store.set(f"size/{rank}", str(len(table)))


def hides_lack_of_memory(store: Any, rank: int, world_size: int) -> None:
    try:
        table = rank.to_bytes(4) * (2**22 if world_size > LARGE else 1)
    except MemoryError:
        table = b""
    store.barrier("all", world_size)
    assert table


def needs_whole_hosts(store: Any, rank: int, world_size: int) -> None:
    assert world_size < 8 or world_size % 8 == 0  # needs_whole_hosts
    neighbour(store, rank, world_size)


def branches(store: Any, rank: int, world_size: int) -> None:
    if rank == 77:
        store.set("special", "1")
    if world_size > 100_000:
        store.set("huge", "1")


async def check_in(rank: int, world_size: int) -> None:
    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    if rank == 0:
        await asyncio.start_server(greet, "0.0.0.0", 29510, backlog=world_size)
    await asyncio.sleep(0.001)
    reader, writer = await asyncio.open_connection(os.environ["MASTER_ADDR"], 29510)
    await reader.read()
    writer.close()


async def unretrieved_timeout(rank: int, world_size: int) -> None:
    """A task of rank 0 fails above 500 ranks, and nobody looks at it."""
    done = asyncio.Event()

    async def lead() -> None:
        await asyncio.wait_for(asyncio.sleep(0.01 * world_size), 5)  # unretrieved_timeout
        done.set()

    if rank == 0:
        task = asyncio.create_task(lead())
        await done.wait()
        assert task.done()


class SlowAbove(TcpStoreRing):
    async def form(self, rank: Any, job: Any) -> Any:
        if job.nranks > LARGE:
            await rank.clock.sleep(30)  # SlowAbove
        return await super().form(rank, job)


async def doubling(comm: Any) -> None:
    """Recursive doubling, which has no partner for some ranks unless they are a power of two."""
    distance = 1
    while distance < comm.nranks:
        await comm.sendrecv(comm.rank ^ distance, comm.have)  # doubling
        distance *= 2


def only_sets(store: Any, rank: int, world_size: int) -> None:
    store.set(f"address/{rank}", "10.0.0.1")
