"""Projects the process groups of a job, which each rank begins when its first communicator is up.

Groups share nothing but the store. So every rank's calls and requests are simulated on a queue,
while a communicator takes the time of one that was simulated alone. Barriers of all ranks put the
groups one after another: then only some are simulated, and stand for the others. The members
of a large gloo group read all but one of their addresses in a single event.

Groups that differ only in their names and ranks run the same programs, which are recorded from the
first of them.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from emucoll.formation.tcpstore import TcpStoreRing, address_key
from emucoll.harness.runtime.simulation.cluster import local_work_seconds
from emucoll.harness.runtime.simulation.communicators import (
    Communicator,
    Communicators,
    SimilarGroups,
)
from emucoll.harness.spec.group_members import first_of_equal_rows
from emucoll.harness.spec.group_plan import group_phase_name
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans import gloo
from emucoll.plans.new_group import Calls, OwnGroup
from emucoll.sim.store_programs import Client
from emucoll.sim.store_queue import Integers, Served, Stage, Teams, serve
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
    """A group from which programs are recorded."""

    number: int
    size: int
    communicator: Communicator | None
    keys: tuple[bytes, ...]
    """The keys of its unique ids, or of its members' addresses if it is a gloo group."""


class _SimulatedKind(NamedTuple):
    """How the groups of a kind are made in one stage of a simulation."""

    name: str
    is_gloo: bool
    calls: Calls | None
    """The calls of `new_group`; None in the stage that initializes lazy communicators."""
    initializes: bool
    split_s: float | None
    """The time of a split's AllGather and sort; None without one."""


def _rows_with_equal_keys(names: Integers, numbers: Integers) -> Iterator[Integers]:
    """Partition groups by the length of their keys, which contain their names or numbers."""
    digits = np.searchsorted(10 ** np.arange(1, 19), np.stack([names, numbers], 1), side="right")
    firsts = first_of_equal_rows(digits)
    return (np.flatnonzero(firsts == first) for first in np.unique(firsts))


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
        self._similar = {kind.name: cache.for_kind(kind) for kind in self._spec.groups}
        is_split = self._groups.formation is None  # by ncclCommSplit, which first gathers colors
        self._colors_s = cache.colors_s() if is_split else 0.0
        self._inits_in_new_group = self._spec.group_init == "new_group"
        """Whether the call of `new_group` initializes the communicator, and not its first use."""
        self._weighted_results: list[tuple[Served, float]] = []
        """The result of each simulation, and how many times it counts."""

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
            connect = Stage([Teams.of_equals(np.arange(spec.nranks), Client.open)])
            starts_s = serve([connect], starts_s, self._costs).ends_s
            total_s += max(starts_s) - spread_s
        # A barrier of all ranks after each new_group call serializes the groups, so a few
        # simulated groups can stand for all of their kind.
        one_by_one = spec.group_callers == "all" and spec.group_barrier != "off"
        if one_by_one:
            starts_s = [0.0] * spec.nranks  # the first barrier ends every lead
            for kind in spec.groups:
                chosen = _representative_groups(kind, max(1, MAX_SIMULATED_CALLS // spec.nranks))
                stage = self._stage(kind, is_called=True, chosen=chosen)
                total_s += self._simulate([stage], starts_s, weight=kind.count / len(chosen))
        # Simulate all groups together for what the above has not covered: the calls of new_group,
        # the communicators that are initialized after these calls, or both.
        if not (one_by_one and self._inits_in_new_group):
            called = () if one_by_one else self._groups.called_kinds
            stages = [self._stage(kind, is_called=True) for kind in called]
            if not self._inits_in_new_group:
                lazy = (kind for kind in spec.groups if kind.backend != "gloo")
                stages += [self._stage(kind, is_called=False) for kind in lazy]
            total_s += self._simulate(stages, starts_s, weight=1.0)
        return total_s, [self._sum_figures(kind) for kind in spec.groups]

    def _simulate(self, stages: list[Stage], starts_s: Sequence[float], weight: float) -> float:
        """Simulate all ranks on one store. The result counts `weight` times; return its weighted
        time from the last of `starts_s`.
        """
        served = serve(stages, starts_s, self._costs)
        self._weighted_results.append((served, weight))
        return weight * (max(served.ends_s) - max(starts_s))

    def _stage(self, kind: GroupKind, is_called: bool, chosen: Sequence[int] = ()) -> Stage:
        """Return the stage in which ranks call `new_group` for a kind, or else initialize its lazy
        communicators. With a barrier of all ranks after each call, only the `chosen` groups exist.
        """
        call_s = self._local_work_s.get(group_phase_name(kind, "calls"), 0.0)
        calls = self._groups.calls(kind, call_s)
        names = np.arange(calls.names.start, calls.names.stop, calls.names.step)
        numbers = np.arange(kind.count)  # by index; -1 for groups that are left out
        if chosen:
            calls = calls._replace(names=calls.names[: len(chosen)])
            numbers[:] = -1
            numbers[list(chosen)] = range(len(chosen))
        # Only a split sorts the ranks, after an AllGather of their colors.
        sort_s = self._local_work_s.get(group_phase_name(kind, "sort"))
        is_gloo = kind.backend == "gloo"
        simulated = _SimulatedKind(
            name=kind.name,
            is_gloo=is_gloo,
            calls=calls if is_called else None,
            initializes=not is_called or is_gloo or self._inits_in_new_group,
            split_s=None if sort_s is None else self._colors_s + sort_s,
        )
        teams, is_outsider = [], np.ones(self._spec.nranks, bool)
        for similar in self._similar[kind.name]:
            its_names, its_numbers = names[similar.indices], numbers[similar.indices]
            # Among barriers of all ranks, each group has its turn and so a program of its own.
            singles = np.flatnonzero(its_numbers >= 0)[:, None]
            for rows in singles if chosen else _rows_with_equal_keys(its_names, its_numbers):
                first = rows[0]
                group = self._group(kind, similar, int(its_names[first]), int(its_numbers[first]))
                program = partial(self._run_rank, simulated, group)
                roles = self._roles(simulated, group)
                teams.append(Teams(similar.members[rows], program, roles, its_numbers[rows]))
                is_outsider[similar.members[rows]] = False
        if is_outsider.any():
            outsiders = np.flatnonzero(is_outsider)
            teams.append(Teams.of_equals(outsiders, partial(self._run_rank, simulated, None)))
        return Stage(teams, account=kind.name, shares_keys=bool(chosen))

    def _group(self, kind: GroupKind, similar: SimilarGroups, name: int, number: int) -> _Group:
        """Return the one of these groups that has this name and number."""
        size = similar.members.shape[1]
        if kind.backend == "gloo":
            keys = gloo.address_keys(attempt=0, group=name, size=size)
        else:
            # Only `new_group` passes unique ids through the store, under one key for each root.
            nroots = self._groups.nroots(kind, size) if self._groups.calls_new_group else 0
            keys = self._groups.pytorch.id_keys(attempt=0, group=name, nroots=nroots)
        return _Group(number, size, similar.communicator, keys)

    def _roles(self, kind: _SimulatedKind, group: _Group) -> Integers | None:
        """Return for each member the position of one that does the same; None if all differ."""
        roles = np.zeros(group.size, np.int64)
        if not kind.initializes or group.communicator is None:
            return roles
        if kind.is_gloo or type(self._groups.formation) is TcpStoreRing:
            return None
        nroots = len(group.keys)
        owners = [root_ranks(group.size, nroots, iroot).start for iroot in range(nroots)]
        roles[:] = min(set(range(nroots + 1)).difference(owners))  # the first that owns no root
        roles[owners] = owners
        return roles

    async def _run_rank(
        self, kind: _SimulatedKind, group: _Group | None, client: Client, position: int = 0
    ) -> None:
        """Do one rank's part in a stage, as the member at `position` or as one of no group."""
        make = self._connect_gloo if kind.is_gloo else self._initialize
        initialize, calls = partial(make, client, kind, group, position), kind.calls
        if calls is None:
            await initialize()
        elif group is None:
            # The simulated client is both the caller, whose time passes, and its store.
            await calls.make(client, client, None)
        else:
            own = OwnGroup(group.number, group.size, initialize if kind.initializes else None)
            if calls.callers == "members" or calls.barrier != "off":
                await calls.make(client, client, own)
                return
            # The calls for other groups only take time. How many of them come before its own
            # depends on the number of the group that runs this program.
            with client.span("calls"):
                await client.sleep_repeatedly(calls.call_s, times=0, times_number=1)
            await calls._replace(callers="members").make(client, client, own)
            with client.span("calls"):
                await client.sleep_repeatedly(calls.call_s, len(calls.names) - 1, times_number=-1)

    async def _initialize(
        self, client: Client, kind: _SimulatedKind, group: _Group | None, position: int
    ) -> None:
        """Simulate one rank's part in initializing the communicator of its group."""
        if kind.split_s is not None:  # all ranks take part in a split, members or not
            with client.span("colors"):
                await client.meet_all(kind.split_s)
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
            await client.meet(group.number, group.size, 0.0)
            await client.sleep_computed(group.communicator.formation_s, group.size)
        with client.span("steps"):
            await client.sleep_computed(group.communicator.steps_s, group.size)

    async def _connect_gloo(
        self, client: Client, _kind: _SimulatedKind, group: _Group | None, position: int, /
    ) -> None:
        """Simulate one rank's part in connecting the full mesh of its gloo group."""
        assert group is not None
        assert group.communicator is not None
        keys, value_bytes = group.keys, gloo.value_bytes(group.size)
        with client.span("store"):
            await client.set(keys[position], bytes(value_bytes))
            if group.size > MAX_EXACT_GLOO_SIZE:
                await client.meet(group.number, group.size, 0.0)  # then no request has to wait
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
            mesh_s = group.communicator.durations(()).formation_s
            await client.meet(group.number, group.size, mesh_s)

    def _sum_figures(self, kind: GroupKind) -> KindFigures:
        """Return the time, connections, requests and descriptors of one kind of groups, from the
        weighted simulations.
        """
        name, n, results = kind.name, self._spec.nranks, self._weighted_results
        communicators = [
            (len(similar.indices), similar.communicator)
            for similar in self._similar[name]
            if similar.communicator is not None
        ]
        return KindFigures(
            kind=name,
            groups=kind.count,
            size=kind.size,
            parts_s={
                # A result sums the seconds of all ranks, and this is the mean of one.
                part: sum(weight * served.seconds[name, part] for served, weight in results) / n
                for part in GROUP_PHASES
            },
            connections=sum(count * comm.connections for count, comm in communicators),
            requests=round(sum(weight * served.requests[name] for served, weight in results)),
            descriptors=sum(count * comm.descriptors for count, comm in communicators),
        )
