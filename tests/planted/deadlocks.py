"""Formations that do not end by themselves."""

import asyncio
import os
import time

from emucoll.formation.store_client import StoreClient
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.net.base import within
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import pack_address, unpack_address


class KeyOfTheParent(TcpStoreRing):
    """A tree in the store, in which 1 is the child of 7."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        store = await StoreClient.open(rank, job)
        if rank.rank:
            await store.get(
                f"{7 if rank.rank == 1 else (rank.rank - 1) // 2}/{job.comm}".encode(), 1
            )
        await store.set(f"{rank.rank}/{job.comm}".encode(), b"!")
        return await super().form(rank, job)


class InTasks(TcpStoreRing):
    """Each rank waits for a caller that never comes, by another of asyncio's means."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        async def accept() -> None:
            await rank.network.listen().accept()

        async def in_group() -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(accept())

        await [
            lambda: asyncio.gather(asyncio.sleep(0), accept()),
            lambda: asyncio.wait_for(accept(), 1000),
            lambda: asyncio.wait([asyncio.create_task(accept())]),
            lambda: asyncio.create_task(accept()),
            lambda: within(1000, accept()),
            in_group,
        ][rank.rank]()
        raise AssertionError


class Sleeper(TcpStoreRing):
    """Rank 3 stops its whole worker."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        if rank.rank == 3:
            time.sleep(1000)
        return await super().form(rank, job)


class Gated(TcpStoreRing):
    """Rank 7 waits until there is the file that the variable GATE names."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.<b>gate"):
            while rank.rank == 7 and not os.path.exists(os.environ["GATE"]):
                await rank.clock.sleep(0.02)
        return await super().form(rank, job)


class LateChild(TcpStoreRing):
    """Rank 0 names its children in turn as it accepts them, but 2 comes long before 1."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        store, listener, children = await StoreClient.open(rank, job), rank.network.listen(), []
        if rank.rank == 0:
            await store.set(b"top", pack_address(listener.address))
            for child in (1, 2):
                with rank.span("bootstrap.accept", peer=child):
                    children.append(await listener.accept())
        if rank.rank == 1:
            await rank.clock.sleep(10_000)
        up = await rank.network.connect(unpack_address(await store.get(b"top", 28)), 10)
        with rank.span("bootstrap.recv", peer=0):
            await up.recv(1)
        raise AssertionError
