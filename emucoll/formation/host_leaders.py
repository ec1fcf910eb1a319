"""Ring formation in which only the first rank of each host, its leader, uses the TCPStore. This is
emucoll's own design, and no cluster has run it. MPICH can spare its process manager in a similar
way (`MPIR_CVAR_CH4_ROOTS_ONLY_PMI`).

The other ranks of a host, its members, send their addresses to the leader, which stores all of them
under one key. A member that needs addresses asks its leader, which reads the keys of their hosts in
one request. That serves for the next rank of the ring, and again for the peers of an AllGather.
"""

from array import array
from collections.abc import Sequence

from emucoll.formation.base import (
    Formation,
    accept_bootstrap,
    connect_bootstrap,
    connect_on_host,
    listen_on_host,
)
from emucoll.formation.store_client import StoreClient
from emucoll.net.base import Address, Channel
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address

_LEADER = "leader"
"""The name at which each leader listens on its host."""
_NUMBER_BYTES = 4


class HostLeaders(Formation):
    """Formation through a TCPStore that has one key, and one client, per host."""

    name = "host-leaders"
    text = (
        "emucoll's own design, which no cluster has run: only the first rank of each host uses the "
        "TCPStore, for the ring and for the addresses of an AllGather's peers."
    )
    server = "store"
    store_clients_per_host = 1
    unformed_descriptors = 6  # the ring's three, and both ends of a link to the leader, on average
    listeners = 2

    async def form(self, rank: Rank, job: Job) -> Ring:
        """See Formation.form."""
        r, n = rank.rank, job.nranks
        following = (r + 1) % n
        with rank.span("bootstrap.create"):
            listener = rank.network.listen()
        role = Leader(rank, job) if r == job.host_ranks(r)[0] else Member(rank, job)
        await role.publish(listener.address)
        with rank.span(role.asking_phase):
            [successor] = await role.resolve([following])
        if job.keeps_store:  # `provide_addresses` follows
            rank.kept = (*rank.kept, role)
        else:
            role.close()
        with rank.span("bootstrap.connect", peer=following):
            next_channel = await connect_bootstrap(rank, successor, job)
        with rank.span("bootstrap.accept", peer=(r - 1) % n):
            prev_channel = await accept_bootstrap(rank, listener, job)
        return Ring(next_channel, prev_channel, listener)

    async def provide_addresses(
        self, rank: Rank, job: Job, ring: Ring, peers: Sequence[int]
    ) -> Sequence[Address]:
        """See Formation.provide_addresses."""
        [role] = (kept for kept in rank.kept if isinstance(kept, Leader | Member))
        addresses = await role.resolve(peers)
        role.close()
        return addresses


class Member:
    """A rank that leaves the store to its leader."""

    asking_phase = "bootstrap.ask_leader"
    _link: Channel

    def __init__(self, rank: Rank, job: Job) -> None:
        """Take the part of a rank that is not the first of its host."""
        self._rank, self._job = rank, job
        self._leader = job.host_ranks(rank.rank)[0]

    async def publish(self, address: Address) -> None:
        """Connect to the leader, and tell it this rank's number and address."""
        rank = self._rank
        with rank.span("bootstrap.meet_host", peer=self._leader):
            self._link = await connect_on_host(rank, _LEADER, self._job)
            await self._link.send(_pack_numbers([rank.rank]) + pack_address(address))

    async def resolve(self, peers: Sequence[int]) -> list[Address]:
        """Ask the leader for the addresses of some ranks. The leader expects this of all members at
        once, even of those that need none.
        """
        self._rank.peer = self._leader
        await self._link.send(_pack_numbers([len(peers), *peers]))
        answer = await self._link.recv(len(peers) * ADDRESS_BYTES)
        return [unpack_address(_address_at(answer, index)) for index in range(len(peers))]

    def close(self) -> None:
        """Close the connection to the leader."""
        self._link.close()


class Leader:
    """The first rank of a host."""

    asking_phase = "bootstrap.get_key"
    _store: StoreClient

    def __init__(self, rank: Rank, job: Job) -> None:
        """Take the part of the first rank of a host."""
        self._rank, self._job = rank, job
        self._links: dict[int, Channel] = {}
        self._tables: dict[int, bytes] = {}
        """By host, the packed addresses of its ranks, as far as this leader knows them."""

    async def publish(self, address: Address) -> None:
        """Collect the addresses of the host's ranks, and put them into the store."""
        rank, job = self._rank, self._job
        host, members = job.host(rank.rank), job.host_ranks(rank.rank)[1:]
        desk = listen_on_host(rank, _LEADER, job)
        with rank.span("bootstrap.create_store", peer="store"):
            self._store = await StoreClient.open(rank, job)
        addresses = {rank.rank: pack_address(address)}
        with rank.span("bootstrap.meet_host"):
            for member in members:
                while member not in addresses:  # they come in any order
                    rank.peer = member
                    link = await accept_bootstrap(rank, desk, job)
                    hello = await link.recv(_NUMBER_BYTES + ADDRESS_BYTES)
                    [sender] = _unpack_numbers(hello[:_NUMBER_BYTES])
                    addresses[sender], self._links[sender] = hello[_NUMBER_BYTES:], link
        desk.close()
        self._tables[host] = b"".join(addresses[number] for number in sorted(addresses))
        with rank.span("bootstrap.set_key", peer="store"):
            # The values of one `multi_get` must be equally long, but hosts may differ in size.
            value = self._tables[host].ljust(job.max_host_ranks * ADDRESS_BYTES, b"\0")
            await self._store.set(_host_key(job.comm, host), value)

    async def resolve(self, peers: Sequence[int]) -> list[Address]:
        """Answer one request of each member, and return the addresses of this rank's own peers."""
        requests = {}
        for member, link in self._links.items():
            self._rank.peer = member
            [count] = _unpack_numbers(await link.recv(_NUMBER_BYTES))
            requests[member] = _unpack_numbers(await link.recv(count * _NUMBER_BYTES))
        await self._fetch_tables([peer for asked in (peers, *requests.values()) for peer in asked])
        for member, asked in requests.items():
            if asked:
                await self._links[member].send(b"".join(map(self._address_of, asked)))
                await self._links[member].flush()
        return [unpack_address(self._address_of(peer)) for peer in peers]

    async def _fetch_tables(self, peers: Sequence[int]) -> None:
        """Read from the store the addresses of those hosts of `peers` that are not known yet."""
        job = self._job
        hosts = sorted({job.host(peer) for peer in peers} - self._tables.keys())
        if not hosts:
            return
        self._rank.peer = job.leaders[hosts[0]] if len(hosts) == 1 else "store"
        size = job.max_host_ranks * ADDRESS_BYTES
        keys = tuple(_host_key(job.comm, host) for host in hosts)
        values = await self._store.multi_get(keys, size)
        for index, host in enumerate(hosts):
            self._tables[host] = values[index * size : (index + 1) * size]

    def _address_of(self, peer: int) -> bytes:
        host = self._job.host(peer)
        return _address_at(self._tables[host], peer - self._job.leaders[host])

    def close(self) -> None:
        """Close the connections to the members and to the store."""
        for link in self._links.values():
            link.close()
        self._store.close()


def _host_key(comm: str, host: int) -> bytes:
    return b"/hostAddrs-%s-%d" % (comm.encode(), host)


def _address_at(packed: bytes, index: int) -> bytes:
    return packed[index * ADDRESS_BYTES : (index + 1) * ADDRESS_BYTES]


def _pack_numbers(numbers: Sequence[int]) -> bytes:
    return array("I", numbers).tobytes()


def _unpack_numbers(packed: bytes) -> list[int]:
    return array("I", packed).tolist()
