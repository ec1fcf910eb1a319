"""Projects the process groups of a job, from when its first communicator is up.

Groups share nothing but the store. So every rank's calls and requests are played on a queue, while
a communicator takes the time of one that was simulated alone. Barriers of all ranks put the groups
one after another: then only some are played, and stand for the others.
"""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from emucoll.formation.tcpstore import TcpStoreRing, address_key
from emucoll.harness.runtime.simulation.simulator import charges_of
from emucoll.harness.scaling.project.communicators import Communicator, Communicators
from emucoll.harness.spec.group_plan import phase_of
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans.new_group import Calls, OwnGroup
from emucoll.sim.store_queue import Client, Meeting, StoreQueue
from emucoll.wire.address import ADDRESS_BYTES
from emucoll.wire.nccl import UNIQUE_ID_BYTES, root_of, root_ranks

PARTS = ("calls", "colors", "store", "formation", "steps", "store_barrier")
"""The phases of each kind. `store` has the requests for unique ids or addresses."""
PLAYED_CALLS = 4096
"""About how many calls with a barrier of all ranks are played for a kind, of all ranks together."""


class KindFigures(NamedTuple):
    """What one kind of groups costs. Counts are those of all ranks together."""

    kind: str
    groups: int
    size: int
    parts_s: dict[str, float]
    """The mean time of a rank in each of PARTS."""
    connections: int
    requests: int
    descriptors: int

    @property
    def seconds(self) -> float:
        """The mean time of a rank."""
        return sum(self.parts_s.values())


class _Group(NamedTuple):
    """A group while it is played."""

    number: int
    size: int
    communicator: Communicator | None
    id_keys: tuple[bytes, ...]
    meeting: Meeting


class _Kind(NamedTuple):
    """Some or all groups of a kind while they are played."""

    name: str
    calls: Calls
    places: dict[int, tuple[_Group, int]]
    """The group of each member, and its number there."""
    everybody: Meeting
    split_s: float | None
    """The time of a split's AllGather and sort; None without one."""


class GroupProjection:
    """The projection of one spec's groups."""

    def __init__(self, resolved: Resolved, setting: Setting) -> None:
        """Simulate the communicators. Raises HarnessError if that fails."""
        self._spec, self._groups, self._costs = resolved.spec, resolved.groups, setting.costs
        self._charges = charges_of(resolved, setting)
        known = Communicators(resolved, setting)
        self._communicators = {
            kind.name: [
                known.of(kind.members(index)) if self._groups.has_communicator(kind, size) else None
                for index, size in enumerate(kind.sizes)
            ]
            for kind in self._spec.groups
        }
        self._colors_s = known.colors_s() if self._groups.formation is None else 0.0
        self._in_call = self._spec.group_init == "new_group"
        self._played: list[tuple[StoreQueue, float]] = []
        """Each queue that has run, and how many times it counts."""

    def run(self) -> tuple[float, list[KindFigures]]:
        """Return the seconds until the last rank has all its groups, and each kind's figures."""
        spec, total_s = self._spec, 0.0
        if self._groups.is_called and self._groups.plan.front is None:
            queue = StoreQueue(self._costs)
            clients = [Client(queue) for _ in range(spec.nranks)]
            total_s += queue.run((client, client.open()) for client in clients)
        one_by_one = spec.group_callers == "all" and spec.group_barrier != "off"
        for kind in spec.groups if one_by_one else ():
            count = min(kind.count, max(1, PLAYED_CALLS // spec.nranks))
            by_size = sorted(range(kind.count), key=kind.sizes.__getitem__)
            some = [by_size[(2 * each + 1) * kind.count // (2 * count)] for each in range(count)]
            total_s += self._play([self._kind(kind, some)], [], kind.count / count)
        if not (one_by_one and self._in_call):
            kinds = [self._kind(kind, range(kind.count)) for kind in spec.groups]
            called = kinds if self._groups.is_called and not one_by_one else []
            total_s += self._play(called, [] if self._in_call else kinds, 1.0)
        return total_s, [self._figures(kind) for kind in spec.groups]

    def _kind(self, kind: GroupKind, indices: Sequence[int]) -> _Kind:
        """Prepare the groups of a kind that have these indices."""
        calls = self._groups.calls(kind, self._charges.get(phase_of(kind, "calls"), 0.0))
        places = {}
        for number, index in enumerate(indices):
            size = len(members := kind.members(index))
            nroots = self._groups.nroots(kind, size) if self._groups.is_called else 0
            keys = self._groups.pytorch.id_keys(0, calls.names[index], nroots)
            group = _Group(number, size, self._communicators[kind.name][index], keys, Meeting(size))
            for position, rank in enumerate(members):
                places[rank] = group, position
        sort_s = self._charges.get(phase_of(kind, "sort"))
        split_s = None if sort_s is None else self._colors_s + sort_s
        calls = calls._replace(names=calls.names[: len(indices)])
        return _Kind(kind.name, calls, places, Meeting(self._spec.nranks), split_s)

    def _play(self, called: list[_Kind], used: list[_Kind], weight: float) -> float:
        """Let all ranks call `new_group` for some kinds and then initialize some. Return the time
        of doing that `weight` times.
        """

        async def run_rank(client: Client, rank: int) -> None:
            for kind in called:
                client.account, own = kind.name, None
                if rank in kind.places:
                    group, _ = kind.places[rank]
                    initialize = partial(self._initialize, client, rank, kind)
                    own = OwnGroup(group.number, group.size, initialize if self._in_call else None)
                await kind.calls.make(client, client, own)
            for kind in used:
                client.account = kind.name
                await self._initialize(client, rank, kind)

        queue = StoreQueue(self._costs)
        self._played.append((queue, weight))
        clients = [Client(queue) for _ in range(self._spec.nranks)]
        return weight * queue.run((each, run_rank(each, rank)) for rank, each in enumerate(clients))

    async def _initialize(self, client: Client, rank: int, kind: _Kind) -> None:
        """Play one rank's part in making its group's communicator."""
        if kind.split_s is not None:
            with client.span("colors"):
                await kind.everybody.join(client, kind.split_s)
        group, position = kind.places.get(rank, (None, 0))
        if group is None or group.communicator is None:
            return
        with client.span("store"):
            if keys := group.id_keys:
                iroot = root_of(position, group.size, len(keys))
                if is_owner := position == root_ranks(group.size, len(keys), iroot).start:
                    await client.set(keys[iroot], bytes(UNIQUE_ID_BYTES))
                await self._groups.pytorch.fetch_ids(client, keys, is_owner)
            elif type(self._groups.formation) is TcpStoreRing:
                name = f"{kind.name}-{group.number}"
                await client.open()
                await client.set(address_key(name, position), bytes(ADDRESS_BYTES))
                await client.get(address_key(name, (position + 1) % group.size), ADDRESS_BYTES)
        with client.span("formation"):
            await group.meeting.join(client, group.communicator.formation_s)
        with client.span("steps"):
            await client.sleep(group.communicator.steps_s)

    def _figures(self, kind: GroupKind) -> KindFigures:
        """Return the sums of one kind over all that was played."""
        name, n, played = kind.name, self._spec.nranks, self._played
        communicators = [each for each in self._communicators[name] if each is not None]
        return KindFigures(
            kind=name,
            groups=kind.count,
            size=kind.size,
            parts_s={
                part: sum(weight * queue.seconds[name, part] for queue, weight in played) / n
                for part in PARTS
            },
            connections=sum(each.connections for each in communicators),
            requests=round(sum(weight * queue.requests[name] for queue, weight in played)),
            descriptors=sum(each.descriptors for each in communicators),
        )
