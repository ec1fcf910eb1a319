"""Plans: a plan describes a whole initialization as data, for workers to run, for preflight to
estimate and for results to list.

A plan has a formation, then steps in order. The name of a step's phase begins with the timer in
NCCL's init line that covers the step (such as `bootstrap` or `allgathers`; `rest` for what no timer
covers), so that a real log and an emulated one can be compared. This module must not know what runs
a plan.
"""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol, TypeAlias

from emucoll.collectives import RING_PIPELINED, AnyAllGather, CoroutineAllGather
from emucoll.collectives.schedule import Schedule, rounds_run
from emucoll.collectives.script import Script
from emucoll.formation.base import Formation, provides_addresses
from emucoll.hosts import HostMap, RanksPerHost, host_sizes
from emucoll.plans.local import Extent, LocalWork
from emucoll.rank import Job, Rank
from emucoll.sim.cost import Costs
from emucoll.wire.address import ADDRESS_BYTES

RING = "ring"
"""The name of the ring's listener, which every formation leaves open."""
ADDRESSES = "bootstrap.addresses"
"""The phase in which ranks get the addresses of their peers."""
REST = "rest"
"""The timer's name for the parts of an initialization that none of NCCL's timers covers."""
MOST_COUNTED = 1 << 17
"""The number of rounds whose messages are counted one by one."""


class Published(NamedTuple):
    """The position of one listener's address in a record."""

    listener: str
    """The listener's name."""
    at: int
    """The offset in the record at which the address begins, in bytes."""


@dataclass(frozen=True)
class Gather:
    """One AllGather among all ranks. A record may contain addresses, and emucoll fills the rest of
    it with bytes that are derived from the seed.
    """

    phase: str
    schedule: AnyAllGather
    """A schedule, or the `async def` function of an AllGather."""
    record_bytes: int
    """The number of bytes that one rank contributes."""
    addresses: tuple[Published, ...] = ()
    """Where in its record a rank puts the addresses of its listeners."""
    limited: bool = True
    """Whether the option `--steps` applies to this AllGather. It never does to a coroutine."""
    needs_nvls: bool = False
    """Whether it runs only where ranks of a host use NVLink multicast."""

    def __post_init__(self) -> None:
        """Take a bare function as an AllGather. Raises UsageError if it has a wrong signature."""
        given: object = self.schedule
        if inspect.isfunction(given) or inspect.iscoroutinefunction(given):
            object.__setattr__(self, "schedule", CoroutineAllGather.of(given))
        if self.is_coroutine:
            object.__setattr__(self, "limited", False)

    @property
    def is_coroutine(self) -> bool:
        """Whether the AllGather is written as a coroutine."""
        return isinstance(self.schedule, CoroutineAllGather)

    @property
    def formulas(self) -> Schedule:
        """The schedule of an AllGather that is known not to be a coroutine."""
        assert not isinstance(self.schedule, CoroutineAllGather)
        return self.schedule

    def has_peers(self, n: int) -> bool:
        """Return whether ranks need other connections than the two of the ring."""
        return self.is_coroutine or bool(self.formulas.peers(n))

    def hops(self, n: int, steps: int | None) -> int:
        """Return the least number of messages that have to arrive one after another. Each round
        after the first MOST_COUNTED counts as one message.
        """
        rounds = self.rounds(n, steps)
        if self.is_coroutine:
            return rounds
        counted = min(rounds, MOST_COUNTED)
        hops = sum(len(self.formulas.exchanges(n, step)) for step in range(counted))
        return hops + rounds - counted

    def rounds(self, n: int, steps: int | None) -> int:
        """Return how many rounds are run: at most `steps` if `limited` is set, else all."""
        return rounds_run(self.formulas, n, steps) if self.limited else self.schedule.rounds(n)

    def knows(self, n: int, steps: int | None) -> tuple[int, int]:
        """Return how many records a rank has after the AllGather: from the ranks below it, and from
        those above it.
        """
        return (0, n - 1) if self.is_coroutine else self.formulas.reach(n, self.rounds(n, steps))


@dataclass(frozen=True)
class Lookup:
    """A step in which each rank gets the addresses of its peers, from the formation if that
    provides them, and else from the store. An AllGather that is an `async def` function uses these
    addresses to connect.
    """

    phase: str


@dataclass(frozen=True)
class Local:
    """A loop that every rank runs by itself."""

    phase: str
    work: LocalWork
    extent: Extent | None = None
    """The extent of the process group that runs the loop, or None if all ranks run it."""


@dataclass(frozen=True)
class Barrier:
    """A dissemination barrier among the ranks of each host. Each message opens a new connection,
    as in NCCL.
    """

    phase: str
    tagged_apart: bool = False
    """Whether the sender's rank and the tag are sent in a frame each, as in NCCL 2.22 and before.
    """


@dataclass(frozen=True)
class HostGather:
    """A ring AllGather among the ranks of each host, over a new connection for each rank.

    The records are several megabytes each, which is too much for thousands of ranks on one machine.
    emucoll therefore does not send or count them. Instead, every rank is charged the time that this
    AllGather would take on the host with the most ranks.
    """

    phase: str
    record_bytes: int

    def seconds(self, extent: Extent, costs: Costs) -> float:
        """Return the time that it takes at these costs, once all ranks of a host have arrived."""
        rounds = extent.host_map.most - 1
        if not rounds:
            return 0.0
        latency_s = costs.latency_between(0, 0)
        connection_s = costs.connect_s + 3 * latency_s + costs.accept_s  # SYN, SYN-ACK and hello
        bytes_s = self.record_bytes * costs.byte_within_host_s
        round_s = costs.send_s + bytes_s + latency_s + costs.recv_s
        return connection_s + rounds * round_s


@dataclass(frozen=True)
class MeasuredWork:
    """Local work whose CPU time was measured in a real library. Every rank is charged that time,
    on any machine and any cluster.
    """

    phase: str
    text: str
    """A description in one line."""
    cpu_s: Callable[[Extent], float]

    def seconds(self, extent: Extent, _costs: Costs) -> float:
        """Return the time that it takes."""
        return self.cpu_s(extent)


Charged: TypeAlias = HostGather | MeasuredWork
"""A step that ranks never run: they wait for its `seconds`."""
Step: TypeAlias = Gather | Lookup | Local | Barrier | HostGather | MeasuredWork


class Request(NamedTuple):
    """A request that every rank sends to a server, and its answer."""

    phase: str
    request_bytes: int
    answer_bytes: int
    reads: int = 1
    """The number of reads in which a rank receives the answer."""


class Requests(NamedTuple):
    """The requests that every rank sends to a server, one after another on one connection."""

    requests: tuple[Request, ...]
    told_bytes: dict[int, int]
    """For some ranks, the number of bytes that they store on the server just before their request
    `requests[awaiting]`.
    """
    awaiting: int
    """The index of the first request that the server answers only once all bytes of `told_bytes`
    have arrived.
    """


class Front(Protocol):
    """What a framework does before the library's own initialization."""

    @property
    def name(self) -> str:
        """The framework's name, which is also the timer of its phases."""

    @property
    def text(self) -> str:
        """A description in one line."""

    @property
    def server(self) -> str:
        """The server that it needs besides the formation's: "store"."""

    def leaders(self, nranks: int, nroots: int) -> list[int]:
        """Return the ranks for which all others wait. They are admitted first."""

    async def start(self, rank: Rank, job: Job) -> None:
        """Run one rank's part. Connections that stay open are added to `rank.kept`."""

    def requests(self, job: Job) -> Requests | None:
        """Return the requests of `start` as numbers of bytes; None if they cannot be described in
        this way.
        """


def two_channels(_hosts: HostMap) -> int:
    """Return the fewest channels that NCCL takes, whatever the hosts."""
    return 2


@dataclass(frozen=True)
class Plan:
    """A whole initialization of a communicator: a formation, then steps in order.

    Example, with two AllGathers and a barrier:

        from emucoll.collectives import ALLGATHERS
        from emucoll.formation import FORMATIONS
        from emucoll.plans.steps import RING, Barrier, Gather, Plan, Published

        PLAN = Plan(
            name="mine",
            text="addresses round the ring, records of 300 bytes by Bruck's algorithm, a barrier",
            formation=FORMATIONS["tcpstore"],
            steps=(
                # Bruck's algorithm and the barrier need the addresses that this step gathers.
                Gather("bootstrap.ring", ALLGATHERS["ring-bidir"], 28, (Published(RING, at=0),)),
                Gather("allgathers.all", ALLGATHERS["bruck"], 300),
                Barrier("rest.barrier"),
            ),
        )

    Saved as `mine.py`, it runs with
    `emucoll run -np 16 --world virtual --cluster ethernet-64 --plan mine:PLAN`.
    """

    name: str
    text: str
    """A description in one line of what the plan reproduces."""
    formation: Formation
    steps: tuple[Step, ...]
    listeners: tuple[str, ...] = ()
    """The names of additional listeners, which each rank opens once the ring has formed."""
    p2p: str = RING
    """The name of the listener on which a rank accepts point-to-point connections."""
    front: Front | None = None
    """What a framework does before the formation; None for nothing."""
    channels: Callable[[HostMap], int] = two_channels
    """A function that returns the number of NCCL channels. `--channels` overrides it."""
    has_ncclx_timeout: bool = False
    """Whether a simulated rank gives up on the store after NCCLX's default timeout, even if the
    cluster states no timeout.
    """

    @property
    def servers(self) -> tuple[str, ...]:
        """The servers that the plan needs: "root", "store" or both."""
        before = () if self.front is None else (self.front.server,)
        return tuple(dict.fromkeys((*before, self.formation.server)))

    @property
    def gathers(self) -> tuple[Gather, ...]:
        """The plan's AllGathers, in order."""
        return tuple(step for step in self.steps if isinstance(step, Gather))

    @property
    def has_lookup(self) -> bool:
        """Whether ranks look up their peers' addresses."""
        return any(isinstance(step, Lookup) for step in self.steps)

    @property
    def has_own_lookup(self) -> bool:
        """Whether the formation provides the addresses of the ranks' peers."""
        return self.has_lookup and provides_addresses(self.formation)

    @property
    def has_store_lookup(self) -> bool:
        """Whether each rank asks the store for its peers' addresses."""
        return self.has_lookup and not self.has_own_lookup

    def ranks_per_store_client(self, ranks_per_host: RanksPerHost) -> int:
        """Return how many ranks there are at least for each one that connects to the store."""
        # A formation need not be a subclass of `Formation`.
        per_host = getattr(self.formation, "store_clients_per_host", 0)
        if not per_host or self.front is not None or self.has_store_lookup:
            return 1
        sizes = host_sizes(ranks_per_host)
        return sum(sizes) // sum(min(size, per_host) for size in sizes)

    @property
    def locals(self) -> tuple[Local, ...]:
        """The plan's local work, in order."""
        return tuple(step for step in self.steps if isinstance(step, Local))

    @property
    def charged(self) -> tuple[Charged, ...]:
        """The plan's steps that are always charged, in order."""
        return tuple(step for step in self.steps if isinstance(step, Charged))

    @property
    def published(self) -> tuple[str, ...]:
        """The names of all listeners that a rank has once the ring has formed."""
        return (RING, *self.listeners)

    @property
    def held_descriptors(self) -> int:
        """The number of descriptors that a rank keeps open."""
        return self.formation.formed_descriptors + len(self.listeners)

    def scripts(self, n: int) -> dict[str, Script]:
        """Return by phase the scripts of the AllGathers that are written as coroutines, for `n`
        ranks. Raises the errors of their dry runs.
        """
        return {
            gather.phase: gather.schedule.script(n)
            for gather in self.gathers
            if isinstance(gather.schedule, CoroutineAllGather)
        }

    def address_book(self, listener: str) -> tuple[int, int] | None:
        """Return which AllGather gathers the addresses of this listener, as an index into
        `gathers`, and the addresses' offset in its records, in bytes. Returns None if no AllGather
        does.
        """
        for index, gather in enumerate(self.gathers):
            for published in gather.addresses:
                if published.listener == listener:
                    return index, published.at
        return None

    def has_addresses(self, extent: Extent, steps: int | None) -> bool:
        """Return whether every rank knows the point-to-point addresses of the other ranks on its
        host, if only the first `steps` rounds of the AllGathers are run (None: all).
        """
        book = self.address_book(self.p2p)
        if book is None:
            return False
        n, others = extent.nranks, extent.host_map.most - 1
        gather = self.gathers[book[0]]
        if gather.is_coroutine:  # it always runs whole
            return True
        below, above = gather.knows(n, steps)
        whole = gather.rounds(n, steps) == gather.schedule.rounds(n)
        # A rank may be the first or the last of its host, so it needs that reach on both sides.
        return whole or min(below, above) >= others


def host_of(rank: int, extent: Extent) -> range:
    """Return the ranks of the host on which `rank` is."""
    return extent.host_map.beside(rank)


def without_nvls(plan: Plan) -> Plan:
    """Return the plan as it runs without NVLink multicast: itself, if that changes nothing."""
    steps = tuple(step for step in plan.steps if not (isinstance(step, Gather) and step.needs_nvls))
    return plan if len(steps) == len(plan.steps) else replace(plan, steps=steps)


def on_hosts(plan: Plan, ranks_per_host: RanksPerHost) -> Plan:
    """Return the plan whose coroutines see these hosts: itself, if it has none."""
    steps = tuple(
        replace(step, schedule=replace(step.schedule, ranks_per_host=ranks_per_host))
        if isinstance(step, Gather) and isinstance(step.schedule, CoroutineAllGather)
        else step
        for step in plan.steps
    )
    return replace(plan, steps=steps) if any(step.is_coroutine for step in plan.gathers) else plan


def under_timers(steps: tuple[Step, ...]) -> Iterator[tuple[str, list[Step]]]:
    """Yield the steps in order, grouped by timer: each timer with the consecutive steps that it
    covers.
    """
    row: list[Step] = []
    for step in steps:
        timer = step.phase.partition(".")[0]
        if row and timer != row[0].phase.partition(".")[0]:
            yield row[0].phase.partition(".")[0], row
            row = []
        row.append(step)
    if row:
        yield row[0].phase.partition(".")[0], row


def one_allgather(formation: Formation, schedule: AnyAllGather, record_bytes: int, n: int) -> Plan:
    """Return a plan with a formation and a single AllGather of any kind, as NCCL's bootstrap
    has it first.

    If the schedule has peers besides the ring's neighbours, an AllGather of the ranks' addresses
    comes before it; a coroutine looks its peers up, if the formation has a store or provides
    addresses. Records of 28 bytes have the ranks' ring addresses.
    """
    peers = isinstance(schedule, CoroutineAllGather) or schedule.peers(n)
    own_address = (Published(RING, 0),)
    gather = Gather(
        "bootstrap.allgather" if peers else "bootstrap.ring",
        schedule,
        record_bytes,
        own_address if record_bytes == ADDRESS_BYTES else (),
    )
    # `--steps` must not cut this AllGather short, because a peer can be at any distance.
    before: Step = Gather(ADDRESSES, RING_PIPELINED, ADDRESS_BYTES, own_address, limited=False)
    if gather.is_coroutine and (formation.server == "store" or provides_addresses(formation)):
        before = Lookup(before.phase)
    text = f"{formation.name}, then {schedule.name}"
    return Plan("", text, formation, (before, gather) if peers else (gather,))
