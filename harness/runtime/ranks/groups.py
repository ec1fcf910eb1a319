"""Bring up process groups for the ranks of one worker: all groups of one kind, then those of the
next.

A rank joins a group as the same object, under its number in the group. Until the group is up, its
spans, counters and connections are counted for the group's kind.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate

import numpy as np

from emucoll.collectives.driver import Collective, Engine, run
from emucoll.collectives.schedule import NEXT, PREV
from emucoll.collectives.table import RecordTable, derived_records
from emucoll.formation.split import SPLIT_INFO_BYTES, form_split, split_magic
from emucoll.formation.store_client import StoreClient, pytorch_pauses
from emucoll.harness.runtime.rpc.messages import GroupResults
from emucoll.harness.spec.group_plan import group_phase_name
from emucoll.harness.spec.groups import GroupKind, Membership
from emucoll.harness.spec.resolved import Resolved, split_colors
from emucoll.net.base import Address, Channel, Listener
from emucoll.net.counters import Counters, Counting
from emucoll.p2p import PointToPoint, barrier
from emucoll.plans.new_group import Calls, OwnGroup
from emucoll.plans.steps import Barrier, Gather, Local, Step
from emucoll.rank import Job, Rank, Ring
from emucoll.trace import Trace
from emucoll.wire.nccl import UniqueId
from emucoll.wrong import Wrong

_FIRST_CALL_NUMBER = 1000
"""The first call number of the groups' AllGathers. Records are derived from such a number, and
other AllGathers have lower ones.
"""
_CALLS_PER_KIND = 100
"""The number of call numbers that are set aside for each kind of group."""
_MAX_NAMED_BLOCKS = 16
"""The most wrong blocks that the report of one kind names."""
_FIRST_BARRIER_TAG = 1 << 28
"""The tag of the first kind's barriers: above those of all ranks, below that of a split."""
_COLORS = "colors"

VectorizeGather = Callable[[Rank, Gather, Sequence[int]], Awaitable[None] | None]
"""Lets a rank take part in a vectorized AllGather of these members, which sends no block. It
returns None if the AllGather is to be run message by message.
"""


@dataclass(frozen=True, slots=True)
class Parent:
    """What a rank has of the communicator of all ranks, from which groups are made."""

    job: Job
    ring: Ring
    p2p: PointToPoint
    addresses: Callable[[int], Address]
    """Returns the address at which a given rank takes point-to-point connections."""


@dataclass(frozen=True, slots=True)
class _Communicator:
    """What the members of one group in this worker share."""

    job: Job
    id_keys: tuple[bytes, ...]
    steps: tuple[Step, ...]
    members_by_host: dict[int, list[int]]


@dataclass(slots=True)
class _KindState:
    """One kind of group, with what this worker's ranks have done in it."""

    kind: GroupKind
    number: int
    trace: Trace
    memberships: dict[int, Membership]
    calls: Calls
    first_ids: list[int]
    """The index of each group's first unique id among those of all kinds, and of the next."""
    counters: Counters = field(default_factory=Counters)
    """What the ranks' networks did for these groups, counted together."""
    communicators: dict[int, _Communicator] = field(default_factory=dict)
    collectives: dict[tuple[int, str], tuple[Collective, Sequence[int]]] = field(
        default_factory=dict
    )
    """The AllGathers and their members, by the group's number and the phase."""
    kept: list[Channel | Listener] = field(default_factory=list)
    is_vectorized: bool = False
    stages_s: dict[str, tuple[float, float]] = field(default_factory=dict)
    """When the first rank began and the last one ended the calls, and the first use."""

    def report(self) -> GroupResults:
        """Return the results of this kind for the worker's ranks."""
        named = [  # with the ranks' numbers in the whole job, not in their group
            Wrong(members[rank], members[block], difference, members[peer], step)
            for collective, members in self.collectives.values()
            for rank, block, difference, peer, step in collective.wrong.named
        ]
        return GroupResults(
            stages_s=list(self.stages_s.values()),
            connections=self.counters.connects,
            requests=self.trace.requests,
            retries=self.trace.retries,
            descriptors=len(self.kept),
            wrong=sum(collective.wrong.count for collective, _ in self.collectives.values()),
            wrong_blocks=named[:_MAX_NAMED_BLOCKS],
            is_vectorized=self.is_vectorized,
        )


class Groups:
    """All kinds of process groups of one spec, for the ranks of one worker."""

    def __init__(
        self,
        resolved: Resolved,
        ranks: list[Rank],
        since_start_s: Callable[[], float],
        work: Callable[[Rank, Local], Awaitable[None]],
        engine: Engine | None,
        charges: Mapping[str, float],
        attempt: int,
    ) -> None:
        """`work` runs a rank's local work. In virtual time `charges` has the time of a call."""
        self.vectorize: VectorizeGather | None = None
        self._spec, self._plan, self._groups = resolved.spec, resolved.plan, resolved.groups
        self._hosts = resolved.extent.host_map
        self._has_barrier = self._plan.has_addresses(resolved.extent, self._spec.steps)
        self._loops = {local.phase: local for local in resolved.local_work}
        self._since_start_s = since_start_s
        self._work, self._engine = work, engine
        self._ids: tuple[UniqueId, ...] = ()
        self._kinds: list[_KindState] = []
        local_ranks, first_ids = range(ranks[0].rank, ranks[-1].rank + 1), [0]
        for number, kind in enumerate(self._spec.groups):
            nroots = (self._groups.nroots(kind, size) for size in kind.sizes)
            first_ids = list(accumulate(nroots, initial=first_ids[-1]))
            calls = self._groups.calls(
                kind, charges.get(group_phase_name(kind, "calls"), 0.0), attempt
            )
            trace = ranks[0].trace.within(group_phase_name(kind, ""))
            self._kinds.append(
                _KindState(kind, number, trace, kind.places(local_ranks), calls, first_ids)
            )

    def start(self, ids: tuple[UniqueId, ...]) -> None:
        """Take the unique ids of all groups' roots, kind by kind."""
        self._ids = ids

    async def bring_up(self, rank: Rank, parent: Parent) -> None:
        """Bring up all groups of one rank."""
        store = (
            await self._connect_store(rank, parent.job) if self._groups.calls_new_group else None
        )
        # A communicator is made either within the call of new_group(), or after all calls.
        is_eager = self._spec.group_init == "new_group"
        if store is not None:  # the rank makes the calls of new_group()
            for state in self._kinds:
                own_group = None
                if (membership := state.memberships.get(rank.rank)) is not None:
                    initialize = partial(self._initialize, rank, parent, state, store)
                    own_group = OwnGroup(
                        membership.group, len(membership.members), initialize if is_eager else None
                    )
                with self._counted_for(rank, state, "calls"):
                    await state.calls.make(rank, store, own_group)
        if not is_eager:
            for state in self._kinds:
                with self._counted_for(rank, state, "use"):
                    await self._initialize(rank, parent, state, store)

    async def _connect_store(self, rank: Rank, job: Job) -> StoreClient:
        """Return the rank's connection to the store; open one unless PyTorch's start-up has."""
        for connection in rank.kept:
            if isinstance(connection, StoreClient):
                return connection
        with rank.span("groups._store", peer="store"):  # no kind can have this name
            store = await StoreClient.open(rank, job, pytorch_pauses)
        rank.kept = (*rank.kept, store)
        return store

    @contextmanager
    def _counted_for(self, rank: Rank, state: _KindState, stage: str) -> Iterator[None]:
        """Attribute the rank's spans and traffic within the block to this kind of group, and extend
        the time of its `stage`, "calls" or "use".
        """
        began_s, _ = state.stages_s.setdefault(stage, (self._since_start_s(), 0.0))
        network = Counting(rank.network, state.counters)
        with (
            rank.span(f"groups.{state.kind.name}"),
            rank.member(rank.rank, range(self._spec.nranks), state.trace, network),
        ):
            yield
        state.stages_s[stage] = began_s, self._since_start_s()

    async def _initialize(
        self, rank: Rank, parent: Parent, state: _KindState, store: StoreClient | None
    ) -> None:
        """Make the communicator of the rank's group. In the first AllGather of a split, ranks that
        join no group take part too.
        """
        kind, formation = state.kind, self._groups.formation
        if (sort := self._loops.get(group_phase_name(kind, "sort"))) is not None:
            # ncclCommSplit: all ranks of the parent gather their colors and keys, and sort them.
            colors = Gather(
                _COLORS, self._plan.gathers[0].schedule, SPLIT_INFO_BYTES, limited=False
            )
            in_parent = Membership(0, rank.rank, range(self._spec.nranks))
            await self._gather(rank, parent.ring, state, in_parent, colors)
            await self._work(rank, sort)
        membership = state.memberships.get(rank.rank)
        if membership is None or not self._groups.has_communicator(kind, len(membership.members)):
            return
        communicator = self._communicator(state, membership, parent.job)
        job = communicator.job
        with rank.member(membership.position, membership.members, rank.trace, rank.network):
            if store is not None and job.roots:
                await self._groups.pytorch.learn_ids(rank, store, job, communicator.id_keys)
            if formation is not None:
                ring = await formation.form(rank, job)
            else:
                ring = await form_split(rank, job, membership.members, parent.p2p, parent.addresses)
            with rank.span("listen"):
                state.kept += (*ring, *(rank.network.listen() for _ in self._plan.listeners))
            for step in communicator.steps:
                match step:
                    case Gather():
                        await self._gather(rank, ring, state, membership, step)
                    case Local():
                        await self._work(rank, self._loops[group_phase_name(kind, step.phase)])
                    case Barrier() if self._has_barrier:
                        await self._host_barrier(rank, parent, state, membership, step)

    async def _gather(
        self, rank: Rank, ring: Ring, state: _KindState, membership: Membership, gather: Gather
    ) -> None:
        """Run one AllGather on one rank."""
        for channel in (ring.next, ring.prev):
            channel.bound = max(channel.bound, gather.record_bytes)
        with rank.span(gather.phase, peer=(rank.rank - 1) % len(membership.members)):
            if self.vectorize and (finished := self.vectorize(rank, gather, membership.members)):
                state.is_vectorized = True
                await finished
                return
            key = membership.group, gather.phase
            if key not in state.collectives:
                state.collectives[key] = (
                    self._make_collective(state, membership, gather),
                    membership.members,
                )
            collective, _ = state.collectives[key]
            await run(rank, {NEXT: ring.next, PREV: ring.prev}, collective, engine=self._engine)

    async def _host_barrier(
        self, rank: Rank, parent: Parent, state: _KindState, membership: Membership, step: Barrier
    ) -> None:
        """Pass the barrier of the group's ranks on this host. Its connections go to the parent's
        listeners, since the groups' records have no addresses.
        """
        global_rank = membership.members[membership.position]
        host = self._hosts.host_of(global_rank)
        on_host = state.communicators[membership.group].members_by_host[host]
        with (
            rank.member(global_rank, range(self._spec.nranks), rank.trace, rank.network),
            rank.span(step.phase),
        ):
            await barrier(
                rank, parent.p2p, on_host, parent.addresses, _FIRST_BARRIER_TAG + state.number
            )

    def _communicator(
        self, state: _KindState, membership: Membership, parent: Job
    ) -> _Communicator:
        """Return what the members of a group share; the first member to ask creates it."""
        group, members = membership.group, membership.members
        if group not in state.communicators:
            roots = self._ids[state.first_ids[group] : state.first_ids[group + 1]]
            job = replace(
                parent,
                nranks=len(members),
                magic=roots[0].magic if roots else split_magic(parent.magic, state.number),
                comm=f"{parent.comm}-{state.kind.name}-{group}",
                roots=roots,
            )
            by_host: dict[int, list[int]] = {}
            for member in members:
                by_host.setdefault(self._hosts.host_of(member), []).append(member)
            keys = self._groups.pytorch.id_keys(job.attempt, state.calls.names[group], len(roots))
            steps = self._groups.group_steps(self._groups.group_extent(members))
            state.communicators[group] = _Communicator(job, keys, steps, by_host)
        return state.communicators[group]

    def _make_collective(
        self, state: _KindState, membership: Membership, gather: Gather
    ) -> Collective:
        """Return an AllGather of a split's colors, or of records that are derived from the ranks'
        numbers in the whole job.
        """
        n = len(membership.members)
        if gather.phase == _COLORS:  # [::-1]: a table has the highest rank's record first
            rows = split_colors(state.kind, n)[::-1].tobytes()
        else:
            call = _FIRST_CALL_NUMBER + _CALLS_PER_KIND * state.number
            call += self._plan.gathers.index(gather)
            ranks = np.array(membership.members, dtype=np.int64)[::-1]
            rows = derived_records(ranks, self._spec.seed, call, gather.record_bytes).tobytes()
        table = RecordTable(n, gather.record_bytes, bytearray(rows))
        return Collective(gather.schedule, n, gather.rounds(n, self._spec.steps), table)

    def report(self) -> list[GroupResults]:
        """Return the results of each kind, in the spec's order."""
        return [state.report() for state in self._kinds]
