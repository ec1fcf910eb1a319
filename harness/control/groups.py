"""Bring up process groups for the ranks of one worker: all groups of one kind, then those of the
next.

A rank joins a group as the same object, under its number in the group. Until the group is up, its
spans, counters and connections are counted for the group.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace

import numpy as np

from emucoll.collectives.driver import Collective, Engine, run
from emucoll.collectives.schedule import NEXT, PREV
from emucoll.collectives.table import RecordTable, derived_records
from emucoll.formation.split import SPLIT_INFO_BYTES, form_split, split_magic
from emucoll.harness.control.messages import GroupsUp
from emucoll.harness.spec.groups import GroupKind, Membership
from emucoll.harness.spec.resolved import Resolved, split_colors
from emucoll.net.base import Address, Listener
from emucoll.net.counters import Counters, Counting
from emucoll.p2p import PointToPoint
from emucoll.plans.steps import Gather, Local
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


@dataclass(frozen=True, slots=True)
class Parent:
    """What a rank has of the communicator of all ranks, from which groups are made."""

    job: Job
    ring: Ring
    p2p: PointToPoint
    addresses: Callable[[int], Address]
    """Returns the address at which a given rank takes point-to-point connections."""


@dataclass(slots=True)
class _KindState:
    """One kind of group, with what this worker's ranks have done in it."""

    kind: GroupKind
    number: int
    trace: Trace
    counters: Counters
    """What the ranks' networks did for these groups, counted together."""
    places: dict[int, Membership]
    first_id: int
    """The index of this kind's first unique id among those of all kinds."""
    sort: Local | None
    colors: Collective | None
    """The AllGather over all ranks with which a split begins; None without a split."""
    jobs: dict[int, Job] = field(default_factory=dict)
    collectives: dict[tuple[int, int], Collective] = field(default_factory=dict)
    """The AllGathers by the group's number and the AllGather's index in the plan."""
    began_s: float | None = None
    ended_s: float = 0.0

    @property
    def name(self) -> str:
        """The name that the user has given to this kind."""
        return self.kind.name

    def report(self) -> GroupsUp:
        """Return the results of this kind for the worker's ranks."""
        named = [] if self.colors is None else self.colors.wrong.named[:]
        wrong = 0 if self.colors is None else self.colors.wrong.count
        for (index, _), collective in self.collectives.items():
            wrong += collective.wrong.count
            members = self.kind.members(index)
            named += [
                Wrong(members[each.rank], members[each.block], each.what, members[each.peer],
                      each.step)
                for each in collective.wrong.named
            ]  # fmt: skip
        return GroupsUp(
            began_s=self.began_s,
            ended_s=self.ended_s,
            connections=self.counters.connects,
            requests=self.trace.requests,
            retries=self.trace.retries,
            wrong=wrong,
            wrong_blocks=named[:_MAX_NAMED_BLOCKS],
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
    ) -> None:
        """`work` runs a rank's local work."""
        self._spec = spec = resolved.spec
        self._plan = resolved.plan
        self._formation = resolved.group_formation
        self._since_start_s = since_start_s
        self._work, self._engine = work, engine
        self._ids: tuple[UniqueId, ...] = ()
        self._kept: list[Ring | Listener] = []
        sorts = resolved.split_sorts
        here, first_id = range(ranks[0].rank, ranks[-1].rank + 1), 0
        self._kinds: list[_KindState] = []
        for number, kind in enumerate(spec.groups):
            splits = spec.group_init == "split"
            self._kinds.append(
                _KindState(
                    kind=kind,
                    number=number,
                    trace=ranks[0].trace.within(f"groups.{kind.name}."),
                    counters=Counters(),
                    places=kind.places(here),
                    first_id=first_id,
                    sort=sorts[number] if splits else None,
                    colors=self._color_allgather(kind) if splits else None,
                )
            )
            first_id += kind.count

    def _color_allgather(self, kind: GroupKind) -> Collective:
        """Return the AllGather in which all ranks tell each other the group of this kind that they
        join.
        """
        n, schedule = self._spec.nranks, self._plan.gathers[0].schedule
        table = RecordTable.derived(n, SPLIT_INFO_BYTES, 0, 0, range(n), (n, n))
        table.lay_over(split_colors(kind, n).view(np.uint8), 0)
        return Collective(schedule, n, schedule.rounds(n), table)

    def start(self, ids: tuple[UniqueId, ...]) -> None:
        """Take the unique ids of all groups' roots, kind by kind. `ids` is empty if groups have no
        root.
        """
        self._ids = ids

    async def bring_up(self, rank: Rank, parent: Parent) -> None:
        """Bring up all groups of one rank."""
        for kind in self._kinds:
            if kind.began_s is None:
                kind.began_s = self._since_start_s()
            with rank.span(f"groups.{kind.name}"):
                await self._bring_up(rank, parent, kind)
            kind.ended_s = self._since_start_s()

    async def _bring_up(self, rank: Rank, parent: Parent, kind: _KindState) -> None:
        """Bring up the groups of one kind on one rank. With a split, ranks that join no group take
        part in its first AllGather too.
        """
        place = kind.places.get(rank.rank)
        if kind.colors is not None:
            assert kind.sort is not None
            with rank.span(f"groups.{kind.name}.colors", peer=(rank.rank - 1) % parent.job.nranks):
                lines = {NEXT: parent.ring.next, PREV: parent.ring.prev}
                await run(rank, lines, kind.colors, engine=self._engine)
            await self._work(rank, kind.sort)
        if place is None:
            return
        job = self._job(kind, place, parent.job)
        network = Counting(rank.network, kind.counters)
        with rank.member(place.position, place.members, kind.trace, network):
            if self._formation is not None:
                ring = await self._formation.form(rank, job)
            else:
                ring = await form_split(rank, job, place.members, parent.p2p, parent.addresses)
            with rank.span("listen"):
                self._kept += (rank.network.listen() for _ in self._plan.listeners)
            self._kept.append(ring)
            for index, gather in enumerate(self._plan.gathers):
                await self._gather(rank, ring, gather, self._collective(kind, place, index))

    async def _gather(self, rank: Rank, ring: Ring, gather: Gather, collective: Collective) -> None:
        """Run one AllGather of a group on one rank."""
        for channel in (ring.next, ring.prev):
            channel.bound = max(channel.bound, gather.record_bytes)
        with rank.span(gather.phase, peer=(rank.rank - 1) % collective.n):
            await run(rank, {NEXT: ring.next, PREV: ring.prev}, collective, engine=self._engine)

    def _job(self, kind: _KindState, place: Membership, parent: Job) -> Job:
        """Return the group's communicator. All of its ranks in this worker share it."""
        job = kind.jobs.get(place.group)
        if job is None:
            at = kind.first_id + place.group
            roots = self._ids[at : at + 1]
            magic = roots[0].magic if roots else split_magic(parent.magic, kind.number)
            job = kind.jobs[place.group] = replace(
                parent,
                nranks=len(place.members),
                magic=magic,
                comm=f"{parent.comm}-{kind.name}-{place.group}",
                roots=roots,
            )
        return job

    def _collective(self, kind: _KindState, place: Membership, index: int) -> Collective:
        """Return an AllGather of a group. Its blocks are compared with records that are derived
        from the ranks' numbers in the whole job.
        """
        collective = kind.collectives.get((place.group, index))
        if collective is None:
            gather, n = self._plan.gathers[index], len(place.members)
            call = _FIRST_CALL_NUMBER + _CALLS_PER_KIND * kind.number + index
            ranks = np.array(place.members, dtype=np.int64)[::-1]
            rows = derived_records(ranks, self._spec.seed, call, gather.record_bytes)
            table = RecordTable(n, gather.record_bytes, bytearray(rows.tobytes()))
            rounds = gather.rounds(n, self._spec.steps)
            collective = Collective(gather.schedule, n, rounds, table)
            kind.collectives[place.group, index] = collective
        return collective

    def report(self) -> list[GroupsUp]:
        """Return the results of each kind, in the spec's order."""
        return [kind.report() for kind in self._kinds]
