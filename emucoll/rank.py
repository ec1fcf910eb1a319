"""Rank and Job: everything that an algorithm is given and may use.

A rank knows its number, its network and its clock, and records the time that it spends in each
phase. The job defines how the ranks find each other. This module must not know of workers,
processes, results or other ranks' memory.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from types import ModuleType
from typing import NamedTuple, Protocol

from emucoll.hosts import HostMap, RanksPerHost
from emucoll.net.base import Address, Channel, Clock, Listener, Network
from emucoll.net.names import HostNames
from emucoll.net.retries import Backoff
from emucoll.trace import Span, Trace
from emucoll.wire.nccl import CheckInLayout, UniqueId


@dataclass(frozen=True)
class Job:
    """The parameters that all ranks of one communicator share before they start.

    emucoll creates the job, and passes it to `Formation.form`.

    Example, in which all ranks meet in a barrier on the job's store before they form the ring:

        from emucoll.formation.store_client import StoreClient
        from emucoll.formation.tcpstore import TcpStoreRing
        from emucoll.rank import Job, Rank, Ring

        class Barrier(TcpStoreRing):
            windowable = False  # all ranks must be running at once

            async def form(self, rank: Rank, job: Job) -> Ring:
                # A store keeps the keys of earlier communicators, so keys include `job.comm`.
                count_key, done_key = f"{job.comm}-count".encode(), f"{job.comm}-done".encode()
                store = await StoreClient.open(rank, job)
                if await store.add(count_key, 1) == job.nranks:
                    await store.set(done_key, b"1")
                await store.wait((done_key,))
                store.close()
                return await super().form(rank, job)

    Saved as `mine.py`, it runs with
    `emucoll run -np 8 --world virtual --cluster ethernet-64 --formation mine:Barrier`.
    """

    nranks: int
    """The number of ranks in the communicator."""
    magic: int
    """A u64 that opens every connection between ranks: NCCL's bootstrap magic, which is that of the
    first root.
    """
    comm: str
    """The communicator's name, which is part of its keys in a store."""
    store: Address | None = None
    """The address of the store; None without one."""
    roots: tuple[UniqueId, ...] = ()
    """For each root, its address and the magic number that a rank must send when it connects."""
    check_in: CheckInLayout | None = None
    """The format in which ranks check in with the roots; None without a root."""
    uid_stagger_rate: float = 7000.0
    """The number of check-ins per second to which the ranks of one root are spread out
    (NCCL_UID_STAGGER_RATE); 0 turns the stagger off.
    """
    uid_stagger_threshold: int = 256
    """The largest number of ranks of one root that check in without a stagger
    (NCCL_UID_STAGGER_THRESHOLD).
    """
    handshake_s: float = 10.0
    """The seconds after which an accepted connection is dropped if its peer has not sent its whole
    hello.
    """
    deadline_s: float = 600.0
    """The seconds after which a wait on the network is an error."""
    attempt: int = 0
    """The number of times that these ranks have been brought up before."""
    keeps_store: bool = False
    """Whether ranks look up their peers after the formation, which may then leave the connections
    for that open in `Rank.kept`.
    """
    backoff: Callable[[], Backoff] | None = None
    """Returns the pauses between a rank's attempts to reach its root, if a simulated cluster
    overrides the release's defaults.
    """
    ranks_per_host: RanksPerHost = 1
    """The number of ranks of each host, or a pattern of such numbers that repeats."""
    host_names: HostNames = field(default_factory=HostNames, compare=False, repr=False)
    """The names of `listen_on_host`, which only that function and `connect_on_host` use."""

    @cached_property
    def hosts(self) -> tuple[range, ...]:
        """The ranks of each host. Hosts may differ in size."""
        return tuple(map(self._host_map.ranks_of, range(self._host_map.count)))

    @cached_property
    def leaders(self) -> tuple[int, ...]:
        """The first rank of each host."""
        return tuple(host.start for host in self.hosts)

    @cached_property
    def max_host_ranks(self) -> int:
        """The number of ranks of the fullest host."""
        return self._host_map.most

    def host(self, rank: int) -> int:
        """Return the index of a rank's host in `hosts` and `leaders`."""
        return self._host_map.host_of(rank)

    def host_ranks(self, rank: int) -> range:
        """Return the ranks of a rank's host, including that rank."""
        return self._host_map.beside(rank)

    @cached_property
    def _host_map(self) -> HostMap:
        return HostMap(self.nranks, self.ranks_per_host)

    @property
    def root(self) -> UniqueId | None:
        """The first root; None without one."""
        return self.roots[0] if self.roots else None

    @cached_property
    def packed_ids(self) -> bytes:
        """The unique ids of all roots, 128 bytes each, in order."""
        return b"".join(root.pack() for root in self.roots)


def stagger_s(local_id: int, owned: int, threshold: int, rate: float) -> float:
    """Return the seconds that a rank waits before it checks in, as in NCCL 2.23 and later.

    The rank is the `local_id`-th of the `owned` ranks of its root. It waits only if `owned` is
    above `threshold`, so that the root gets `rate` check-ins per second.
    """
    return local_id / rate if owned > threshold and rate > 0 else 0.0


class Closable(Protocol):
    """Anything that a rank holds open and closes at its end."""

    def close(self) -> None:
        """Release the resource."""


class Ring(NamedTuple):
    """The result of a formation: one rank's connections in the ring."""

    next: Channel
    """The connection to rank + 1 (mod n), on which this rank sends."""
    prev: Channel
    """The connection from rank - 1 (mod n), on which this rank receives."""
    listener: Listener
    """The rank's ring listener, which stays open as long as the communicator exists."""


@dataclass(slots=True, eq=False)
class Rank:
    """One emulated rank. emucoll creates it, and passes it to `Formation.form`.

    Code that takes its connections from `network`, its time from `clock` and its random numbers
    from `random` runs unchanged over TCP and in virtual time. `span` times a phase for the result.

    Example, in which each rank waits for up to 10 ms before it forms the ring:

        from emucoll.formation.tcpstore import TcpStoreRing
        from emucoll.rank import Job, Rank, Ring

        class Jittered(TcpStoreRing):
            async def form(self, rank: Rank, job: Job) -> Ring:
                with rank.span("bootstrap.jitter"):
                    await rank.clock.sleep(rank.random.uniform(0.0, 0.01))
                return await super().form(rank, job)

    Saved as `mine.py`, it runs with
    `emucoll run -np 8 --world virtual --cluster ethernet-64 --formation mine:Jittered`.
    """

    rank: int
    """The rank's number in its communicator, 0 ... nranks - 1."""
    slot: int
    """The rank's index within its worker."""
    network: Network
    clock: Clock
    trace: Trace
    random: random.Random
    """The random numbers for jitter, seeded per run and shared by the ranks of one worker."""
    slow: float = 1.0
    """The factor by which the rank's work takes longer than on other ranks, for injected slow
    ranks.
    """
    phase: int = 0
    """The index of the phase that the rank is in, in `trace.names`."""
    peer: int | str | None = None
    """The rank or server that this rank may be waiting for; None if there is none."""
    youngest: Span | None = None
    """The innermost open span: the one opened last of those that are still open."""
    kept: tuple[Closable, ...] = ()
    """Connections besides the ring's that the rank holds open as long as the communicator exists.
    """

    overslept_s: float = 0.0
    """Seconds to subtract from the rank's total time: the delay with which its busy process woke it
    from sleeps that stand for work.
    """

    members: Sequence[int] | None = None
    """The ranks of the group that the rank is bringing up, by their numbers in the whole
    communicator; None while it is in no group.
    """

    formation: object = None
    """The rank's own instance of the user's formation."""
    modules: dict[str, ModuleType] | None = None
    """The rank's own copies of that formation's modules, if it needs any."""

    def span(self, name: str, peer: int | str | None = None) -> Span:
        """Return a context manager that times the phase `name`. `peer` is the rank or the server
        that this rank may wait for in that phase, such as `3` or `"store"`.
        """
        # Inside a group, `peer` is a number in that group. Spans record numbers in the whole
        # communicator.
        if self.members is not None and isinstance(peer, int):
            peer = self.members[peer]
        span = Span()
        span.rank = self
        span.peer = peer
        try:
            span.phase = self.trace.indexes[name]
        except KeyError:
            span.phase = self.trace.phase(name)
        return span

    @contextmanager
    def member(
        self, number: int, members: Sequence[int], trace: Trace, network: Network
    ) -> Iterator[None]:
        """Return a context manager in which this rank is rank `number` of a group of `members` and
        uses the group's trace and network.
        """
        before = self.rank, self.members, self.trace, self.network
        self.rank, self.members, self.trace, self.network = number, members, trace, network
        try:
            yield
        finally:
            self.rank, self.members, self.trace, self.network = before
