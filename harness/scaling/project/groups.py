"""Projects the process groups of a job, which each rank begins when its first communicator is up.

Groups share nothing but the store. So every rank's calls and requests are simulated on a queue,
while a communicator takes the time of one that was simulated alone. Barriers of all ranks put the
groups one after another: then only some are simulated, and stand for the others. The members
of a large gloo group read all but one of their addresses in a single event.
"""

from collections.abc import Sequence
from functools import lru_cache, partial
from typing import NamedTuple

from emucoll.formation.tcpstore import TcpStoreRing, address_key
from emucoll.harness.runtime.simulation.cluster import local_work_seconds
from emucoll.harness.scaling.project.communicators import Communicator, Communicators
from emucoll.harness.spec.group_plan import group_phase_name
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans import gloo
from emucoll.plans.new_group import Calls, OwnGroup
from emucoll.sim.store_queue import Client, Meeting, StoreQueue
from emucoll.wire.address import ADDRESS_BYTES
from emucoll.wire.nccl import UNIQUE_ID_BYTES, root_of, root_ranks
from emucoll.wire.tcpstore import LENGTH_BYTES

GROUP_PHASES = ("calls", "colors", "store", "formation", "steps", "store_barrier")
"""The phases of each kind. `store` has the requests for unique ids or addresses."""
MAX_SIMULATED_CALLS = 4096
"""About how many calls with a barrier of all ranks are simulated for a kind, of all ranks together.
"""
MAX_EXACT_GLOO_SIZE = 8
"""The size of the largest gloo groups whose requests are all simulated one by one."""


class KindFigures(NamedTuple):
    """What one kind of groups costs. Counts are those of all ranks together."""

    kind: str
    groups: int
    size: int
    parts_s: dict[str, float]
    """The mean time of a rank in each of GROUP_PHASES."""
    connections: int
    requests: int
    descriptors: int

    @property
    def seconds(self) -> float:
        """The mean time of a rank."""
        return sum(self.parts_s.values())


class _Group(NamedTuple):
    """A group while it is simulated."""

    number: int
    size: int
    communicator: Communicator | None
    keys: tuple[bytes, ...]
    """The keys of its unique ids, or of its members' addresses if it is a gloo group."""
    meeting: Meeting
    arrivals_s: list[float]
    """When each member was ready to form the ring."""


class _SimulatedKind(NamedTuple):
    """Some or all groups of a kind while they are simulated."""

    name: str
    is_gloo: bool
    calls: Calls
    memberships: dict[int, tuple[_Group, int]]
    """The group of each member, and its number there."""
    all_ranks: Meeting
    split_s: float | None
    """The time of a split's AllGather and sort; None without one."""


@lru_cache(maxsize=4)
def _shared_zeros(count: int) -> bytes:
    """Return a value of which only the size counts, and that all ranks hold at the same time."""
    return bytes(count)


def _representative_groups(kind: GroupKind, max_count: int) -> list[int]:
    """Return the indices of at most `max_count` groups of a kind: the groups are sorted by size and
    cut into equal sections, and the middle one of each section is taken.
    """
    count = min(kind.count, max_count)
    by_size = sorted(range(kind.count), key=lambda index: kind.sizes[index])
    # The middle of a section is at (section + 1/2) * kind.count / count, here in whole numbers.
    return [by_size[(2 * section + 1) * kind.count // (2 * count)] for section in range(count)]


class GroupProjection:
    """The projection of one spec's groups."""

    def __init__(self, resolved: Resolved, setting: Setting) -> None:
        self._spec, self._groups, self._costs = resolved.spec, resolved.groups, setting.costs
        self._local_work_s = local_work_seconds(resolved, setting)
        cache = Communicators(resolved, setting)
        self._communicators = {kind.name: cache.for_kind(kind) for kind in self._spec.groups}
        is_split = self._groups.formation is None  # by ncclCommSplit, which first gathers colors
        self._colors_s = cache.colors_s() if is_split else 0.0
        self._inits_in_new_group = self._spec.group_init == "new_group"
        """Whether the call of `new_group` initializes the communicator, and not its first use."""
        self._weighted_queues: list[tuple[StoreQueue, float]] = []
        """Each queue that has run, and how many times it counts."""

    def run(self, leads_s: Sequence[float] = ()) -> tuple[float, list[KindFigures]]:
        """Return the seconds that the groups add to the last rank's time, and each kind's figures.
        Raises HarnessError if the simulation of a communicator fails.

        `leads_s` has how long before the last rank each one has its first communicator. The early
        ranks use the store and the roots while the late ones do not need them yet.
        """
        spec, total_s = self._spec, 0.0
        # A queue's time begins at 0, so that is when the first rank starts.
        spread_s = max(leads_s, default=0.0)
        starts_s = [spread_s - lead_s for lead_s in leads_s] or [0.0] * spec.nranks
        if self._groups.called_kinds and self._groups.plan.front is None:
            # Without a framework start-up, ranks have yet to connect to the store.
            queue = StoreQueue(self._costs)
            clients = [Client(queue, start_s) for start_s in starts_s]
            total_s += queue.run((client, client.open()) for client in clients) - spread_s
            starts_s = [client.now_s for client in clients]
        # A barrier of all ranks after each new_group call serializes the groups, so a few
        # simulated groups can stand for all of their kind.
        one_by_one = spec.group_callers == "all" and spec.group_barrier != "off"
        if one_by_one:
            starts_s = [0.0] * spec.nranks  # the first barrier ends every lead
            for kind in spec.groups:
                chosen = _representative_groups(kind, max(1, MAX_SIMULATED_CALLS // spec.nranks))
                called = [self._prepare_kind(kind, chosen)]
                total_s += self._simulate(called, [], starts_s, weight=kind.count / len(chosen))
        # Simulate all groups together for what the above has not covered: the calls of new_group,
        # the communicators that are initialized after these calls, or both.
        if not (one_by_one and self._inits_in_new_group):
            kinds = [self._prepare_kind(kind, range(kind.count)) for kind in spec.groups]
            called = [kind for kind in kinds if kind.is_gloo or self._groups.calls_new_group]
            called = [] if one_by_one else called
            lazy = [] if self._inits_in_new_group else [kind for kind in kinds if not kind.is_gloo]
            total_s += self._simulate(called, lazy, starts_s, weight=1.0)
        return total_s, [self._sum_figures(kind) for kind in spec.groups]

    def _prepare_kind(self, kind: GroupKind, indices: Sequence[int]) -> _SimulatedKind:
        """Return the state in which the groups of `kind` with these `indices` are simulated."""
        call_s = self._local_work_s.get(group_phase_name(kind, "calls"), 0.0)
        calls = self._groups.calls(kind, call_s)
        memberships, is_gloo = {}, kind.backend == "gloo"
        for number, index in enumerate(indices):
            members = kind.members(index)
            size = len(members)
            # Only `new_group` passes unique ids through the store, under one key for each root.
            nroots = self._groups.nroots(kind, size) if self._groups.calls_new_group else 0
            keys = self._groups.pytorch.id_keys(attempt=0, group=calls.names[index], nroots=nroots)
            if is_gloo:
                keys = gloo.address_keys(attempt=0, group=calls.names[index], size=size)
            communicator = self._communicators[kind.name][index]
            group = _Group(number, size, communicator, keys, Meeting(size), [0.0] * size)
            for position, rank in enumerate(members):
                memberships[rank] = group, position
        # Only a split sorts the ranks, after an AllGather of their colors.
        sort_s = self._local_work_s.get(group_phase_name(kind, "sort"))
        split_s = None if sort_s is None else self._colors_s + sort_s
        calls = calls._replace(names=calls.names[: len(indices)])  # one call per simulated group
        all_ranks = Meeting(self._spec.nranks)
        return _SimulatedKind(kind.name, is_gloo, calls, memberships, all_ranks, split_s)

    def _simulate(
        self,
        called: list[_SimulatedKind],
        lazy: list[_SimulatedKind],
        starts_s: Sequence[float],
        weight: float,
    ) -> float:
        """Simulate all ranks on one store: they call `new_group` for the kinds `called`, then
        initialize the communicators of the kinds `lazy`. The result counts `weight` times; return
        its weighted time from the last of `starts_s`.
        """

        async def run_rank(client: Client, rank: int) -> None:
            """Make one rank's calls of `new_group`, then initialize its lazy communicators."""
            for kind in called:
                client.account = kind.name  # time and requests are booked on this name
                own_group = None
                if rank in kind.memberships:
                    group, _ = kind.memberships[rank]
                    make = self._connect_gloo if kind.is_gloo else self._initialize
                    is_eager = self._inits_in_new_group or kind.is_gloo
                    eager = partial(make, client, rank, kind) if is_eager else None
                    own_group = OwnGroup(group.number, group.size, eager)
                # The simulated client is both the caller, whose time passes, and its store.
                await kind.calls.make(client, client, own_group)
            for kind in lazy:
                client.account = kind.name
                await self._initialize(client, rank, kind)

        queue = StoreQueue(self._costs)
        self._weighted_queues.append((queue, weight))
        clients = [Client(queue, start_s) for start_s in starts_s]
        programs = ((client, run_rank(client, rank)) for rank, client in enumerate(clients))
        return weight * (queue.run(programs) - max(starts_s))

    async def _initialize(self, client: Client, rank: int, kind: _SimulatedKind) -> None:
        """Simulate one rank's part in initializing the communicator of its group of this `kind`."""
        if kind.split_s is not None:  # all ranks take part in a split, members or not
            with client.span("colors"):
                await kind.all_ranks.join(client, kind.split_s)
        group, position = kind.memberships.get(rank, (None, 0))
        # The rank may be in no group, and PyTorch initializes neither unused nor one-rank groups.
        if group is None or group.communicator is None:
            return
        with client.span("store"):
            if keys := group.keys:  # the first rank of each root publishes its unique id
                iroot = root_of(position, group.size, len(keys))  # there is one key per root
                is_owner = position == root_ranks(group.size, len(keys), iroot).start
                if is_owner:
                    await client.set(keys[iroot], bytes(UNIQUE_ID_BYTES))
                await self._groups.pytorch.fetch_ids(client, keys, is_owner)
            elif type(self._groups.formation) is TcpStoreRing:  # neighbours exchange addresses
                name = f"{kind.name}-{group.number}"
                await client.open()
                await client.set(address_key(name, position), bytes(ADDRESS_BYTES))
                await client.get(address_key(name, (position + 1) % group.size), ADDRESS_BYTES)
        # The rest is simulated by itself. Its time passes once all members have arrived.
        with client.span("formation"):
            group.arrivals_s[position] = client.now_s
            await group.meeting.join(client, 0.0)
            durations = group.communicator.durations(group.arrivals_s)
            await client.sleep(durations.formation_s)
        with client.span("steps"):
            await client.sleep(durations.steps_s[position])

    async def _connect_gloo(self, client: Client, rank: int, kind: _SimulatedKind) -> None:
        """Simulate one rank's part in connecting the full mesh of its gloo group of this `kind`."""
        group, position = kind.memberships[rank]
        assert group.communicator is not None
        keys, value_bytes = group.keys, gloo.value_bytes(group.size)
        with client.span("store"):
            await client.set(keys[position], _shared_zeros(value_bytes))
            if group.size > MAX_EXACT_GLOO_SIZE:
                await group.meeting.join(client, 0.0)  # then no request has to wait for a key
                count = gloo.REQUESTS_PER_MEMBER * (group.size - 1)
                await client.round_trips(
                    count,
                    sent_bytes=count * (LENGTH_BYTES + len(keys[0])),
                    received_bytes=(group.size - 1) * (LENGTH_BYTES + value_bytes),
                )
                keys = keys[-1:]
            for key in keys:
                await gloo.fetch_value(client, key, group.size)
        with client.span("formation"):
            await group.meeting.join(client, group.communicator.durations(()).formation_s)

    def _sum_figures(self, kind: GroupKind) -> KindFigures:
        """Return the time, connections, requests and descriptors of one kind of groups, from the
        weighted simulations.
        """
        name, n, queues = kind.name, self._spec.nranks, self._weighted_queues
        communicators = [comm for comm in self._communicators[name] if comm is not None]
        return KindFigures(
            kind=name,
            groups=kind.count,
            size=kind.size,
            parts_s={
                # A queue sums the seconds of all ranks, and this is the mean of one.
                part: sum(weight * queue.seconds[name, part] for queue, weight in queues) / n
                for part in GROUP_PHASES
            },
            connections=sum(comm.connections for comm in communicators),
            requests=round(sum(weight * queue.requests[name] for queue, weight in queues)),
            descriptors=sum(comm.descriptors for comm in communicators),
        )
