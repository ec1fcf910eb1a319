"""Formations and plans that scale badly, each in one way. Runs name them `bottlenecks:NAME`."""

from contextlib import suppress
from dataclasses import replace
from weakref import WeakKeyDictionary

from emucoll.errors import ConnectionClosed
from emucoll.formation.base import accept_bootstrap, connect_bootstrap
from emucoll.formation.store_client import StoreClient
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.net.base import Channel
from emucoll.plans import PLANS
from emucoll.plans.local import RING_CHECK_NESTED
from emucoll.plans.steps import Local
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, Address, pack_address, unpack_address

STAGGER_S = 1e-3
SLOW_RANK, SLOW_S = 7, 12.0
HOT_BYTES = 256 * 1024
KEPT_BYTES = 16 * 1024
BACKLOG, AT_ONCE_S = 128, 2.0


def nested(plan: str) -> object:
    """A plan whose ring check is that of before nccl #1789."""
    steps = tuple(
        replace(step, work=RING_CHECK_NESTED)
        if isinstance(step, Local) and step.phase == "allgathers.ring_check"
        else step
        for step in PLANS[plan].steps
    )
    return replace(PLANS[plan], name="nested", steps=steps)


NestedRingCheck = nested("ncclx")


class FixedStagger(TcpStoreRing):
    """Each rank starts 1 ms after the one before."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.delay"):
            await rank.clock.sleep(STAGGER_S * rank.rank)
        return await super().form(rank, job)


class SlowRank(TcpStoreRing):
    """One rank takes twelve seconds over what takes others none."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.create"):
            await rank.clock.sleep(SLOW_S if rank.rank == SLOW_RANK else 0.0)
        return await super().form(rank, job)


class WaitsForAllHosts(TcpStoreRing):
    """The first rank of each host waits for the keys of all hosts, in a single request."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        if rank.rank == job.host_ranks(rank.rank)[0]:
            store = await StoreClient.open(rank, job)
            await store.set(f"host/{rank.rank}/is-up".encode(), b"1")
            await store.wait([f"host/{leader}/is-up".encode() for leader in job.leaders])
            store.close()
        return await super().form(rank, job)


class HotKey(TcpStoreRing):
    """Every rank reads one large value."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.topology", peer="store"):
            store = await StoreClient.open(rank, job)
            key = b"topology-%s" % job.comm.encode()
            if rank.rank == 0:
                await store.set(key, bytes(HOT_BYTES))
            await store.get(key, HOT_BYTES)
            store.close()
        return await super().form(rank, job)


class StoreBarrier(TcpStoreRing):
    """A barrier that asks a counter in the store, again and again, until all have come; one comes a
    second after the others.
    """

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.store_barrier", peer="store"):
            store = await StoreClient.open(rank, job)
            if rank.rank == 0:
                await rank.clock.sleep(1.0)
            key = b"barrier-%s" % job.comm.encode()
            come = await store.add(key, 1)
            while come < job.nranks:
                await rank.clock.sleep(0.01)
                come = await store.add(key, 0)
            store.close()
        return await super().form(rank, job)


class BusyPolling(TcpStoreRing):
    """Each rank polls all ranks' flags, one round a rank, as a progress loop over all connections
    does.
    """

    async def form(self, rank: Rank, job: Job) -> Ring:
        ring = await super().form(rank, job)
        with rank.span("bootstrap.poll"):
            flags = [False] * job.nranks
            for _ in range(job.nranks):
                for flag in flags:
                    assert not flag
        return ring


async def close_second(channel: Channel) -> None:
    """Close when the other end has. Who closes first leaves a port in TIME-WAIT, and where those
    are too many the kernel gives it away at once: a hello nobody has read yet is lost with it.
    """
    with suppress(ConnectionClosed):
        await channel.recv(1)
    channel.close()


class ConnectionPerMessage(TcpStoreRing):
    """Each of n - 1 messages to the successor takes a connection of its own."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        r, n = rank.rank, job.nranks
        with rank.span("bootstrap.messages", peer=(r + 1) % n):
            store = await StoreClient.open(rank, job)
            listener = rank.network.listen()
            await store.set(b"%s-p2p-%d" % (job.comm.encode(), r), pack_address(listener.address))
            key = b"%s-p2p-%d" % (job.comm.encode(), (r + 1) % n)
            successor = unpack_address(await store.get(key, ADDRESS_BYTES))
            for _ in range(n - 1):
                outgoing = await connect_bootstrap(rank, successor, job)
                incoming = await accept_bootstrap(rank, listener, job)
                await outgoing.send(b"12345678")
                await incoming.recv(8)
                incoming.close()
                await close_second(outgoing)
            listener.close()
            store.close()
        return await super().form(rank, job)


class FullMesh(TcpStoreRing):
    """Every rank connects to all before it."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        with rank.span("bootstrap.mesh"):
            store = await StoreClient.open(rank, job)
            comm, listener = job.comm.encode(), rank.network.listen()
            await store.set(b"%s-mesh-%d" % (comm, rank.rank), pack_address(listener.address))
            keys = tuple(b"%s-mesh-%d" % (comm, other) for other in range(job.nranks))
            addresses = await store.multi_get(keys, ADDRESS_BYTES)
            for other in range(rank.rank):
                at = other * ADDRESS_BYTES
                address = unpack_address(addresses[at : at + ADDRESS_BYTES])
                await close_second(await connect_bootstrap(rank, address, job))
            for _ in range(rank.rank + 1, job.nranks):
                (await accept_bootstrap(rank, listener, job)).close()
            listener.close()
            store.close()
        return await super().form(rank, job)


_KEPT: WeakKeyDictionary[Job, list[bytearray]] = WeakKeyDictionary()


class ResultPerRank(TcpStoreRing):
    """Each rank keeps 16 KiB of every rank, as long as its job is there."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        ring = await super().form(rank, job)
        _KEPT.setdefault(job, []).append(bytearray(b"\1") * (KEPT_BYTES * job.nranks))
        return ring


class SmallBacklog(TcpStoreRing):
    """Two seconds after their start all ranks say at once to rank 0 that they are there, whose
    listener has a backlog of 128.
    """

    async def form(self, rank: Rank, job: Job) -> Ring:
        began = rank.clock.now()
        with rank.span("bootstrap.hello", peer=0):
            store = await StoreClient.open(rank, job)
            key = b"leader-%s" % job.comm.encode()
            if rank.rank == 0:
                listener = rank.network.listen(BACKLOG)
                await store.set(key, pack_address(listener.address))
                for _ in range(job.nranks - 1):
                    channel = await accept_bootstrap(rank, listener, job)
                    await channel.recv(8)
                    channel.close()
                listener.close()
            else:
                leader = unpack_address(await store.get(key, ADDRESS_BYTES))
                await rank.clock.sleep(AT_ONCE_S - (rank.clock.now() - began))
                while not await self._said(rank, leader, job):
                    await rank.clock.sleep(0.1)
            store.close()
        return await super().form(rank, job)

    async def _said(self, rank: Rank, leader: Address, job: Job) -> bool:
        """Has the leader's machine taken it? What an overflowing queue has not is lost."""
        channel = await connect_bootstrap(rank, leader, job)
        try:
            await channel.send(b"12345678")
            await channel.acknowledged()
        except ConnectionClosed:
            return False
        finally:
            channel.close()
        return True
