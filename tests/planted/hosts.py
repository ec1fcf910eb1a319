"""Formations whose ranks meet on their host or provide addresses, most of them with a mistake."""

from collections.abc import Sequence
from typing import Any

from emucoll.formation.base import accept_bootstrap, connect_on_host, listen_on_host
from emucoll.formation.host_leaders import HostLeaders
from emucoll.formation.nccl import NcclRoot
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.net.base import Address
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address


class TwoListeners(HostLeaders):
    async def form(self, rank: Rank, job: Job) -> Ring:
        if rank.rank == 15:
            listen_on_host(rank, "leader", job)
        return await super().form(rank, job)


class SlowListener(TcpStoreRing):
    """The last rank of each host is late, and the others wait for it without sending anything."""

    windowable = False

    async def form(self, rank: Rank, job: Job) -> Ring:
        mates = job.host_ranks(rank.rank)
        if rank.rank == mates[-1]:
            await rank.clock.sleep(3.0)
            desk = listen_on_host(rank, "desk", job)
            for _ in mates[1:]:
                await accept_bootstrap(rank, desk, job)
        else:
            await connect_on_host(rank, "desk", job)
            await rank.clock.sleep(0.5)
        return await super().form(rank, job)


class MisspeltName(HostLeaders):
    async def form(self, rank: Rank, job: Job) -> Ring:
        if rank.rank == 17:
            await connect_on_host(rank, "laeder", job)
        return await super().form(rank, job)


class SlowLookup(HostLeaders):
    async def provide_addresses(
        self, rank: Rank, job: Job, ring: Ring, peers: Sequence[int]
    ) -> Sequence[Address]:
        await rank.clock.sleep(job.nranks / 10)
        return await super().provide_addresses(rank, job, ring, peers)


class _Spoiled(HostLeaders):
    def spoil(self, addresses: list[Address], own: Address) -> Any:
        raise NotImplementedError

    async def provide_addresses(
        self, rank: Rank, job: Job, ring: Ring, peers: Sequence[int]
    ) -> Sequence[Address]:
        addresses = list(await super().provide_addresses(rank, job, ring, peers))
        return self.spoil(addresses, ring.listener.address) if rank.rank == 9 else addresses


class WrongAddress(_Spoiled):
    def spoil(self, addresses: list[Address], own: Address) -> Any:
        return [own]


class TooFew(_Spoiled):
    def spoil(self, addresses: list[Address], own: Address) -> Any:
        return addresses[1:]


class Packed(_Spoiled):
    def spoil(self, addresses: list[Address], own: Address) -> Any:
        return list(map(pack_address, addresses))


class Forgetful(_Spoiled):
    def spoil(self, addresses: list[Address], own: Address) -> Any:
        return None


class RoundTheRing(NcclRoot):
    """It has no store, and passes the addresses of all lower ranks along the ring."""

    async def provide_addresses(
        self, rank: Rank, job: Job, ring: Ring, peers: Sequence[int]
    ) -> Sequence[Address]:
        lower = await ring.prev.recv(rank.rank * ADDRESS_BYTES)
        if rank.rank + 1 < job.nranks:
            await ring.next.send(lower + pack_address(ring.listener.address))
        return [unpack_address(lower[peer * ADDRESS_BYTES :]) for peer in peers]
