"""The interface of a formation, and what all formations share: connecting with retries, and
accepting only peers that belong to the job.

A formation is the way in which ranks find each other and form the ring. It is a coroutine that each
rank runs, and it uses only `emucoll.net.base`. This module must not know which network it runs on.
"""

from collections.abc import Sequence
from typing import Protocol

from emucoll.errors import ConnectFailed, RemoteProtocolError
from emucoll.hosts import Binding, HostName
from emucoll.net.base import Address, Channel, Listener, within
from emucoll.net.retries import Backoff, nccl_backoff, pause_s
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.nccl import (
    CHECK_IN_2_29,
    HELLO_BYTES,
    CheckInLayout,
    SocketType,
    check_hello,
    pack_hello,
)


class Formation(Protocol):
    """A way in which ranks find each other. Each rank has an instance of its own. A subclass
    must set `server` and implement `form`.

    Example, in which each rank publishes its address in the store and connects to its successor:

        from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
        from emucoll.formation.store_client import StoreClient
        from emucoll.rank import Job, Rank, Ring
        from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address

        class StoreRing(Formation):
            server = "store"

            async def form(self, rank: Rank, job: Job) -> Ring:
                successor = (rank.rank + 1) % job.nranks
                listener = rank.network.listen()
                store = await StoreClient.open(rank, job)
                await store.set(f"{job.comm}-{rank.rank}".encode(), pack_address(listener.address))
                address = await store.get(f"{job.comm}-{successor}".encode(), ADDRESS_BYTES)
                store.close()
                to_next = await connect_bootstrap(rank, unpack_address(address), job)
                from_prev = await accept_bootstrap(rank, listener, job)
                return Ring(next=to_next, prev=from_prev, listener=listener)

    Saved as `mine.py`, it runs with
    `emucoll run -np 8 --world virtual --cluster ethernet-64 --formation mine:StoreRing`.
    """

    name: str = ""
    """The formation's name on the command line."""
    text: str = ""
    """A description in one line, for `emucoll formations`."""
    server: str
    """The server that the formation needs: "root" or "store"."""
    unformed_descriptors: int = 4
    """The most descriptors that a rank holds at once while the ring forms, on average over the
    ranks of a host.
    """
    formed_descriptors: int = 3
    """The descriptors that a rank holds once the ring is formed."""
    listeners: int = 1
    """The number of ports that a rank binds on its own address."""
    windowable: bool = False
    """Whether emucoll may start the ranks a few at a time, in ascending order, to save descriptors.
    Leave it False if a rank cannot finish until all ranks have started.
    """
    store_clients_per_host: int = 0
    """The most ranks of a host that connect to the store; 0 if all do."""
    ranks_per_root: int = 0
    """The number of ranks per root, unless `--roots` overrides it; 0 if one server serves all
    ranks.
    """
    check_in: CheckInLayout = CHECK_IN_2_29
    """The format in which ranks check in with emucoll's own root; it means nothing without a root.
    """

    def stagger_s(self, local_id: int, owned: int, threshold: int, rate: float) -> float:
        """Return the seconds that a rank waits on purpose before it checks in with its root. The
        rank is the `local_id`-th of the root's `owned` ranks. `threshold` and `rate` are the values
        of `--uid-stagger-threshold` and `--uid-stagger-rate`.
        """
        return 0.0

    async def form(self, rank: Rank, job: Job) -> Ring:
        """Connect one rank to its neighbours in the ring and return its connections."""

    async def provide_addresses(
        self, rank: Rank, job: Job, ring: Ring, peers: Sequence[int]
    ) -> Sequence[Address]:
        """Return the address of `ring.listener` of each of `peers`, in their order.

        This method is optional. Before an AllGather that is an `async def` function, every rank
        calls it once, even if it has no peers. All ranks have formed the ring by then. Without it,
        each rank asks the store.
        """
        raise TypeError(f"{type(self).__name__} inherits no provide_addresses")


def provides_addresses(formation: Formation) -> bool:
    """Return whether a formation has its own `provide_addresses`."""
    method = getattr(type(formation), "provide_addresses", None)
    return method not in (None, Formation.provide_addresses)


def count_roots(formation: Formation, nranks: int, asked: int | None) -> int:
    """Return how many roots a run has. `asked` is the number that the user asked for; None leaves
    it to the formation.
    """
    if formation.server != "root":
        return 0
    if not formation.ranks_per_root:
        return 1
    return asked or -(-nranks // formation.ranks_per_root)


async def connect(rank: Rank, address: Address, job: Job, backoff: Backoff | None) -> Channel:
    """Connect to `address`, and try again after the pauses that `backoff` has for the error; with
    None, after those of NCCL 2.24 and later. Raises ConnectFailed when there are none left.
    """
    while True:
        try:
            return await rank.network.connect(address, job.deadline_s)
        except ConnectFailed as error:
            if backoff is None:  # made only now, since nearly every first try succeeds
                backoff = nccl_backoff()
            wait_s = pause_s(backoff, error.code)
            if wait_s is None:
                raise
        rank.trace.retries += 1
        await rank.clock.sleep(wait_s)


async def connect_bootstrap(
    rank: Rank,
    address: Address,
    job: Job,
    backoff: Backoff | None = None,
    magic: int | None = None,
) -> Channel:
    """Connect to another rank and send NCCL's 12-byte greeting, which contains a magic number.

    `magic` defaults to the job's magic number. A failed connection is retried as in NCCL 2.24.
    """
    channel = await connect(rank, address, job, backoff)
    await channel.send(pack_hello(job.magic if magic is None else magic, SocketType.BOOTSTRAP))
    return channel


def listen_on_host(rank: Rank, name: str, job: Job) -> Listener:
    """Open a listener at a name that only the ranks of this rank's host can see, like a fixed port
    or a Unix socket. Accept their connections with `accept_bootstrap`.

    A name can be used once on each host. Raises LocalProtocolError if it has been used before.
    """
    if not isinstance(name, str):
        raise TypeError(f"the name is {name!r}: expected a string")
    listener = rank.network.listen()
    host_name = HostName(job.comm, job.host(rank.rank), name)
    binding = Binding(rank.rank, listener.address)
    job.host_names.bind(host_name, binding)
    job.host_names.on_listen(rank.slot, host_name, binding)
    return listener


async def connect_on_host(rank: Rank, name: str, job: Job) -> Channel:
    """Wait until a rank of this rank's host has called `listen_on_host` with this name, and connect
    to it as `connect_bootstrap` does. Unlike the retries of real code, the wait costs no work.
    """
    if not isinstance(name, str):
        raise TypeError(f"the name is {name!r}: expected a string")
    host_name = HostName(job.comm, job.host(rank.rank), name)
    return await connect_bootstrap(rank, await job.host_names.find(host_name, rank.rank), job)


async def accept_bootstrap(
    rank: Rank, listener: Listener, job: Job, magic: int | None = None
) -> Channel:
    """Accept the next connection that was opened by `connect_bootstrap`.

    As in NCCL, a peer is dropped if it sends the wrong magic number or closes early. A silent peer
    would block NCCL forever, but emucoll drops it after `--handshake-timeout`.
    """
    expected = job.magic if magic is None else magic
    while True:
        channel = await listener.accept()
        try:
            hello = await within(job.handshake_s, channel.recv(HELLO_BYTES))
            check_hello(hello, expected, SocketType.BOOTSTRAP)
        except TimeoutError:
            reason = f"silent for {job.handshake_s:g} s in the middle of its hello"
        except RemoteProtocolError as error:
            reason = str(error)
        else:
            return channel
        rank.trace.dropped.append(reason)
        channel.close()
