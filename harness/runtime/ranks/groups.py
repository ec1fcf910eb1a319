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

from emucoll.block_mismatch import BlockMismatch
from emucoll.collectives.driver import Collective, Engine, run
from emucoll.collectives.schedule import NEXT, PREV
from emucoll.collectives.table import RecordTable, derived_records
from emucoll.formation.split import SPLIT_INFO_BYTES, form_split, split_magic
from emucoll.formation.store_client import StoreClient, pytorch_pauses
from emucoll.harness.runtime.rpc.messages import GroupResults
from emucoll.harness.spec.group_plan import charged_phase_name, group_phase_name
from emucoll.harness.spec.groups import GroupKind, Membership
from emucoll.harness.spec.resolved import Resolved, split_colors
from emucoll.net.base import Address, Channel, Listener
from emucoll.net.counters import Counters, Counting
from emucoll.own_algorithms import as_ranks_run_it
from emucoll.p2p import PointToPoint, barrier
from emucoll.plans import gloo
from emucoll.plans.new_group import Calls, OwnGroup
from emucoll.plans.steps import Barrier, Gather, HostGather, Local, MeasuredWork, Step
from emucoll.rank import Job, Rank, Ring
from emucoll.trace import Trace
from emucoll.wire.nccl import UniqueId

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
_COLORS_PHASE = "colors"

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
    gloo_keys: dict[int, tuple[bytes, ...]] = field(default_factory=dict)
    """The keys of a gloo group's members, by the group's number."""
    open_sockets: list[Channel | Listener] = field(default_factory=list)
    is_vectorized: bool = False
    stages_s: dict[str, tuple[float, float]] = field(default_factory=dict)
    """When the first rank began and the last one ended the calls, and the first use."""

    def report(self) -> GroupResults:
        """Return the results of this kind for the worker's ranks."""
        # `members` turns a rank's number in its group into its number in the whole job.
        wrong_blocks = [
            BlockMismatch(members[rank], members[block], difference, members[peer], step)
            for collective, members in self.collectives.values()
            for rank, block, difference, peer, step in collective.wrong.named
        ]
        return GroupResults(
            stages_s=list(self.stages_s.values()),
            connections=self.counters.connects,
            requests=self.trace.requests,
            retries=self.trace.retries,
            descriptors=len(self.open_sockets),
            wrong=sum(collective.wrong.count for collective, _ in self.collectives.values()),
            wrong_blocks=wrong_blocks[:_MAX_NAMED_BLOCKS],
            is_vectorized=self.is_vectorized,
        )


class Groups:
    """All kinds of process groups of one spec, for the ranks of one worker."""

    def __init__(
        self,
        resolved: Resolved,
        ranks: list[Rank],
        since_start_s: Callable[[], float],
        work: Callable[[Rank, str], Awaitable[None]],
        engine: Engine | None,
        charges: Mapping[str, float],
        attempt: int,
    ) -> None:
        """Work out, for each kind of group (such as `tp`), which groups the worker's `ranks` are
        in.

        `work` runs a rank's local work in a phase. In virtual time `charges` has the seconds of one
        call of `new_group`, by phase. `attempt` counts the earlier bring-ups of these ranks.
        """
        self.vectorize: VectorizeGather | None = None
        self.check_ring: Callable[[Rank, Job, Ring], None] = lambda rank, job, ring: None
        """Gets each member that has formed. Over sockets, the group's AllGathers check its ring."""
        self._spec, self._plan, self._group_plan = resolved.spec, resolved.plan, resolved.groups
        self._host_map = resolved.extent.host_map
        self._runs_host_barrier = self._plan.has_addresses(resolved.extent, self._spec.steps)
        self._local_work = {local.phase: local for local in resolved.local_work}
        self._since_start_s = since_start_s
        self._run_local_work, self._engine = work, engine
        self._unique_ids: tuple[UniqueId, ...] = ()
        self._kind_states: list[_KindState] = []
        first_ids = [0]
        for number, kind in enumerate(self._spec.groups):
            nroots = (self._group_plan.nroots(kind, size) for size in kind.sizes)
            # Each root has a unique id, and those of all kinds are in one list. This is where each
            # group's ids begin in it; a kind begins where the one before it has ended.
            first_ids = list(accumulate(nroots, initial=first_ids[-1]))
            call_s = charges.get(group_phase_name(kind, "calls"), 0.0)
            calls = self._group_plan.calls(kind, call_s, attempt)
            phase_prefix = group_phase_name(kind, "")  # such as "groups.tp."
            trace = ranks[0].trace.within(phase_prefix)  # all ranks share one trace
            memberships = kind.places(range(ranks[0].rank, ranks[-1].rank + 1))
            self._kind_states.append(_KindState(kind, number, trace, memberships, calls, first_ids))

    def start(self, ids: tuple[UniqueId, ...]) -> None:
        """Take the unique ids of all groups' roots, kind by kind."""
        self._unique_ids = ids

    async def bring_up(self, rank: Rank, parent: Parent) -> None:
        """Bring up all groups of one rank."""
        group_plan, store = self._group_plan, None
        if group_plan.called_kinds:  # PyTorch's new_group() needs the store
            store = await self._connect_store(rank, parent.job)
        # A communicator is made either within the call of new_group(), or at its first use, after
        # all calls. A gloo group is always made within the call.
        is_eager = self._spec.group_init == "new_group"
        if store is not None:  # the rank makes the calls of new_group()
            for state in self._kind_states:
                is_gloo = state.kind.backend == "gloo"
                if not (is_gloo or group_plan.calls_new_group):
                    continue
                own_group = None
                if (membership := state.memberships.get(rank.rank)) is not None:
                    make = self._connect_gloo if is_gloo else self._initialize
                    in_call = partial(make, rank, parent, state, store)
                    size, is_in_call = len(membership.members), is_eager or is_gloo
                    own_group = OwnGroup(membership.group, size, in_call if is_in_call else None)
                with self._attributed_to_kind(rank, state, stage="calls"):
                    await state.calls.make(rank, store, own_group)
        if not is_eager:
            id_store = store if group_plan.calls_new_group else None
            for state in self._kind_states:
                if state.kind.backend != "gloo":
                    with self._attributed_to_kind(rank, state, stage="use"):
                        await self._initialize(rank, parent, state, id_store)

    async def _connect_gloo(
        self, rank: Rank, parent: Parent, state: _KindState, store: StoreClient
    ) -> None:
        """Connect the rank to all other members of its gloo group."""
        group, position, members = state.memberships[rank.rank]
        if group not in state.gloo_keys:
            name = state.calls.names[group]
            state.gloo_keys[group] = gloo.address_keys(parent.job.attempt, name, len(members))
        with rank.member(position, members, rank.trace, rank.network):
            sockets = await gloo.connect_full_mesh(rank, store, parent.job, state.gloo_keys[group])
        state.open_sockets += sockets

    async def _connect_store(self, rank: Rank, job: Job) -> StoreClient:
        """Return the rank's connection to the store; open one unless PyTorch's start-up has."""
        # `rank.kept` has the connections that a rank holds open besides the ring's.
        for connection in rank.kept:
            if isinstance(connection, StoreClient):
                return connection
        # Phases are named "groups.<kind>", and no kind of group can be called "_store".
        with rank.span("groups._store", peer="store"):
            store = await StoreClient.open(rank, job, pytorch_pauses)
        rank.kept = (*rank.kept, store)
        return store

    @contextmanager
    def _attributed_to_kind(self, rank: Rank, state: _KindState, stage: str) -> Iterator[None]:
        """Attribute the rank's spans and traffic within the block to this kind of group, and extend
        the time of its `stage`, "calls" or "use".
        """
        # A stage lasts from when the first rank enters it until the last one leaves.
        began_s, _ = state.stages_s.setdefault(stage, (self._since_start_s(), 0.0))
        network = Counting(rank.network, state.counters)
        with (
            rank.span(f"groups.{state.kind.name}"),
            # The rank keeps its number in the job, and only gets this kind's trace and network.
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
        kind, group_plan = state.kind, self._group_plan
        # Only a split has the work of sorting. In ncclCommSplit all ranks of the parent gather
        # their colors and keys, and sort them.
        if (sort := self._local_work.get(group_phase_name(kind, "sort"))) is not None:
            schedule = self._plan.gathers[0].schedule
            # Every rank needs all colors, so --steps does not limit this AllGather.
            colors = Gather(_COLORS_PHASE, schedule, SPLIT_INFO_BYTES, limited=False)
            in_parent = Membership(group=0, position=rank.rank, members=range(self._spec.nranks))
            await self._gather(rank, parent.ring, state, in_parent, colors)
            await self._run_local_work(rank, sort.phase)
        membership = state.memberships.get(rank.rank)
        if membership is None or not group_plan.has_communicator(kind, len(membership.members)):
            return
        communicator = self._communicator(state, membership, parent.job)
        job = communicator.job
        # Within this block `rank.rank` is the rank's number in the group.
        with rank.member(membership.position, membership.members, rank.trace, rank.network):
            if store is not None and job.roots:  # PyTorch hands out unique ids through the store
                await group_plan.pytorch.learn_ids(rank, store, job, communicator.id_keys)
            if group_plan.formation is not None:
                ring = await as_ranks_run_it(group_plan.formation).form(rank, job)
            else:  # a split finds its neighbours through the parent's connections
                ring = await form_split(rank, job, membership.members, parent.p2p, parent.addresses)
            self.check_ring(rank, job, ring)
            with rank.span("listen"):
                # Like the parent, a group holds its ring and the plan's further listeners open.
                listeners = (rank.network.listen() for _ in self._plan.listeners)
                state.open_sockets += (*ring, *listeners)
            for step in communicator.steps:
                match step:
                    case Gather():
                        await self._gather(rank, ring, state, membership, step)
                    case Local():
                        await self._run_local_work(rank, group_phase_name(kind, step.phase))
                    case HostGather() | MeasuredWork():
                        await self._run_local_work(rank, charged_phase_name(kind, step))
                    case Barrier() if self._runs_host_barrier:
                        await self._host_barrier(rank, parent, state, membership, step)

    async def _gather(
        self, rank: Rank, ring: Ring, state: _KindState, membership: Membership, gather: Gather
    ) -> None:
        """Run one AllGather of a group on one of its members, vectorized if the simulation offers
        that.
        """
        # `send` suspends above `bound` queued bytes. A whole record is to be queued without that.
        for channel in (ring.next, ring.prev):
            channel.bound = max(channel.bound, gather.record_bytes)
        with rank.span(gather.phase, peer=(rank.rank - 1) % len(membership.members)):
            if self.vectorize and (finished := self.vectorize(rank, gather, membership.members)):
                state.is_vectorized = True
                await finished
                return
            # The group's members in this worker share one Collective, which the first one makes.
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
        host = self._host_map.host_of(global_rank)
        on_host = state.communicators[membership.group].members_by_host[host]
        tag = _FIRST_BARRIER_TAG + state.number  # keeps the barriers of different kinds apart
        with (
            # On the parent's connections the rank is known by its number in the whole job.
            rank.member(global_rank, range(self._spec.nranks), rank.trace, rank.network),
            rank.span(step.phase),
        ):
            await barrier(rank, parent.p2p, on_host, parent.addresses, tag)

    def _communicator(
        self, state: _KindState, membership: Membership, parent: Job
    ) -> _Communicator:
        """Return what the members of a group share; the first member to ask creates it."""
        group, members = membership.group, membership.members
        if group not in state.communicators:
            # The unique ids of this group's roots. A group that forms without a root has none, and
            # derives its magic number from the parent's.
            roots = self._unique_ids[state.first_ids[group] : state.first_ids[group + 1]]
            extent = self._group_plan.group_extent(members)
            job = replace(
                parent,
                nranks=len(members),
                magic=roots[0].magic if roots else split_magic(parent.magic, state.number),
                comm=f"{parent.comm}-{state.kind.name}-{group}",
                roots=roots,
                ranks_per_host=extent.ranks_per_host,
            )
            by_host: dict[int, list[int]] = {}
            for member in members:
                by_host.setdefault(self._host_map.host_of(member), []).append(member)
            # The keys under which PyTorch puts the unique ids into the store.
            group_name = state.calls.names[group]
            id_keys = self._group_plan.pytorch.id_keys(job.attempt, group_name, len(roots))
            steps = self._group_plan.group_steps(extent)
            state.communicators[group] = _Communicator(job, id_keys, steps, by_host)
        return state.communicators[group]

    def _make_collective(
        self, state: _KindState, membership: Membership, gather: Gather
    ) -> Collective:
        """Return the shared state of one AllGather of a group, with the records that it is expected
        to deliver: a split's colors, or bytes that are derived from the ranks' numbers in the whole
        job.
        """
        n = len(membership.members)
        # A table has the highest rank's record first, hence the [::-1] in both branches.
        if gather.phase == _COLORS_PHASE:
            rows = split_colors(state.kind, n)[::-1].tobytes()
        else:
            # Records are derived from a call number, so that no two AllGathers have the same ones.
            call = _FIRST_CALL_NUMBER + _CALLS_PER_KIND * state.number
            call += self._plan.gathers.index(gather)
            ranks = np.array(membership.members, dtype=np.int64)[::-1]
            rows = derived_records(ranks, self._spec.seed, call, gather.record_bytes).tobytes()
        table = RecordTable(n, gather.record_bytes, bytearray(rows))
        return Collective(gather.formulas, n, gather.rounds(n, self._spec.steps), table)

    def report(self) -> list[GroupResults]:
        """Return the results of each kind, in the spec's order."""
        return [state.report() for state in self._kind_states]
