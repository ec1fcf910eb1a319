"""Run a plan on the ranks of one worker: the framework's start-up, ring formation (bootstrap),
AllGathers, local work, barrier and groups. Each is timed under its own phase, and every record is
verified.

The coroutine `run` is what one rank does. What the worker's ranks share (tables, loops, addresses)
exists once. This module must not know the controller, nor when ranks are admitted.
"""

import contextlib
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial

import numpy as np

from emucoll.collectives.driver import Collective, Engine, run
from emucoll.collectives.schedule import NEXT, PREV, Traffic
from emucoll.collectives.table import RecordTable, Rows, WrongBlocks
from emucoll.errors import UsageError
from emucoll.harness.runtime.ranks.allgather_progress import gathered_share
from emucoll.harness.runtime.ranks.coroutine_gathers import CoroutineGathers
from emucoll.harness.runtime.ranks.fault_injection import InjectedFault, KillingChannel, RankFaults
from emucoll.harness.runtime.ranks.groups import Groups, Parent
from emucoll.harness.runtime.ranks.ring_ends import is_checkable, unmatched_ends
from emucoll.harness.runtime.rpc.messages import AllGatherResults, GroupResults, RingReport, Setup
from emucoll.harness.spec.resolved import Resolved
from emucoll.net.base import Address, Listener
from emucoll.net.delay import LateChannel
from emucoll.own_algorithms import as_ranks_run_it
from emucoll.p2p import PointToPoint, RingPeers, barrier
from emucoll.plans.steps import (
    REST,
    RING,
    Barrier,
    Gather,
    HostGather,
    Local,
    Lookup,
    MeasuredWork,
    Step,
    under_timers,
)
from emucoll.rank import Job, Rank, Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address
from emucoll.wire.nccl import UniqueId

BOOTSTRAP = "bootstrap"
"""The name of NCCL's timer for the formation and for the AllGathers that belong to it."""


@dataclass(slots=True)
class GatherCall:
    """One AllGather of the plan, with its progress on all ranks of the worker."""

    gather: Gather
    table: RecordTable
    wrong: WrongBlocks
    collective: Collective | None
    """What the driver of schedules needs; None for a coroutine."""
    ranks_left: int
    """The number of ranks that have not finished it."""
    began_s: float | None = None
    ended_s: float = 0.0

    @classmethod
    def of(cls, gather: Gather, table: RecordTable, steps: int | None, ranks: int) -> GatherCall:
        """Return the call of `gather` by `ranks` ranks, whose records are those of `table`."""
        if gather.is_coroutine:
            return cls(gather, table, WrongBlocks(), None, ranks)
        collective = Collective(gather.formulas, table.n, gather.rounds(table.n, steps), table)
        return cls(gather, table, collective.wrong, collective, ranks)

    def traffic(self) -> Traffic:
        """Return what each rank sends in this AllGather. For a coroutine, that is the least that
        ranks can send on average: a worker does not know the whole script.
        """
        if (collective := self.collective) is None:
            blocks = self.table.n - 1
            return Traffic(0, blocks * self.gather.record_bytes, blocks)
        return self.gather.schedule.traffic(
            collective.n, collective.rounds, self.gather.record_bytes
        )

    def report(self, ranks: int) -> AllGatherResults:
        """Return the results of this AllGather, in which `ranks` ranks of the worker took part."""
        wrong = self.wrong
        return AllGatherResults(
            began_s=self.began_s,
            ended_s=self.ended_s,
            wrong=wrong.count,
            wrong_blocks=wrong.named,
            blocks=ranks * self.traffic().blocks,
            learned=self.table.learned,
            compiled_ranks=0 if self.collective is None else self.collective.compiled_ranks,
        )


class Initialization:
    """The run of one plan on the ranks of one worker."""

    def __init__(
        self,
        setup: Setup,
        resolved: Resolved,
        ranks: list[Rank],
        faults: RankFaults,
        since_start_s: Callable[[], float],
        formed: Callable[[Rank], Awaitable[None]],
        engine: Engine | None = None,
    ) -> None:
        """Prepare to run the plan on `ranks`, the ranks of this worker.

        `since_start_s` returns the run's time. `formed` is awaited by each rank that has formed,
        and returns when all ranks of the run have. `engine` runs AllGathers in compiled code.

        Raises UsageError for local work that cannot be compiled.
        """
        self._setup = setup
        self._resolved = resolved
        self._spec = resolved.spec
        self.plan = resolved.plan
        self._formation = as_ranks_run_it(self.plan.formation)
        self._extent = resolved.extent
        self._gathers, self._has_own_lookup = self.plan.gathers, self.plan.has_own_lookup
        self._largest_record = max((gather.record_bytes for gather in self._gathers), default=0)
        self._steps_by_timer = list(under_timers(self.plan.steps))
        """The steps in order, as pairs of one of NCCL's timers and the steps that it covers."""
        self._bootstrap_steps: list[Step] = []
        """The steps after the formation that NCCL counts under its bootstrap timer."""
        if self._steps_by_timer and self._steps_by_timer[0][0] == BOOTSTRAP:
            _, self._bootstrap_steps = self._steps_by_timer.pop(0)
        self._runs_host_barrier = self.plan.has_addresses(self._extent, setup.spec.steps)
        """False if the AllGathers do not bring a rank the addresses of the others on its host."""
        self._tagged_apart = any(
            step.tagged_apart for step in self.plan.steps if isinstance(step, Barrier)
        )
        """True if a message's sender and tag are sent in a frame each, as up to NCCL 2.22."""
        self._faults, self._engine = faults, engine
        self._since_start_s = since_start_s
        self._await_all_formed = formed
        self._compiled_work = self._compile_local_work()
        self._gather_calls: dict[str, GatherCall] = {}
        self._coroutines = CoroutineGathers(setup, self.plan, faults)
        self._p2p: dict[tuple[int, str], PointToPoint] = {}
        """The point-to-point connections by the rank's slot and the listener's name. There is one
        object for each, since it keeps the connections that come before they are expected.
        """
        self._extra_listeners: list[tuple[Listener, ...]] = [()] * setup.count
        """The listeners that each rank has besides that of its ring, by its slot."""
        self._groups = Groups(
            resolved,
            ranks,
            since_start_s,
            self._run_local_work,
            engine,
            setup.charges,
            setup.attempt,
        )
        self.rings: list[Ring | None] = [None] * setup.count
        self.is_ring_checked = True
        self._job: Job | None = None
        self._published_addresses = b""
        """Those of all ranks, if the addresses that the formation provides are to be checked."""

    def start(self, job: Job, group_ids: tuple[UniqueId, ...]) -> None:
        """Take the communicator of all ranks and the unique ids of groups' roots. Ranks may run
        from then on.
        """
        self._job = job
        self._groups.start(group_ids)

    @property
    def job(self) -> Job:
        """The communicator of all ranks. It exists once `start` was called."""
        assert self._job is not None
        return self._job

    # -- what all ranks share

    def _compile_local_work(self) -> dict[str, Callable[[int], None]]:
        """Compile the local work that ranks really run, instead of waiting for a charged time.
        Return it by phase, as functions of the rank's number.
        """
        compiled = {}
        for local in self._resolved.local_work:
            if local.phase not in self._setup.charges:
                # An extent has the numbers of ranks, hosts and channels. Only the loops of a
                # process group have their own.
                extent = local.extent or self._extent
                compiled[local.phase] = local.work.on(
                    local.work.data(extent), extent
                )  # compiles it
        return compiled

    def _listeners_of(self, slot: int) -> tuple[Listener, ...]:
        """Return a rank's listeners in the order of `Plan.published`; none until it has formed."""
        ring = self.rings[slot]
        return () if ring is None else (ring.listener, *self._extra_listeners[slot])

    def report_ring(self) -> RingReport:
        """Return the listeners and the connections of the ranks that have formed over sockets."""
        packed, zeros = bytearray(), bytes(ADDRESS_BYTES * len(self.plan.published))
        for listeners in map(self._listeners_of, range(len(self.rings))):
            for listener in listeners:
                packed += pack_address(listener.address)
            if not listeners:
                packed += zeros
        ends = unmatched_ends(self.rings, self._setup.first) if self._spec.nranks > 1 else []
        return RingReport(addresses=bytes(packed), unmatched_ends=ends)

    def make_tables(self, addresses: bytes | None, first_rank: int, ranks: int) -> None:
        """Prepare the records against which the AllGathers are verified.

        `addresses` are those that the ranks from `first_rank` on have published, or None if no
        record holds any. `ranks` is the number of this worker's ranks that take part.
        """
        spec, plan, n = self._spec, self.plan, self._spec.nranks
        local_ranks = range(self._setup.first, self._setup.first + self._setup.count)
        if self._has_own_lookup:
            assert addresses is not None and not first_rank, "the controller has sent all"
            self._published_addresses = addresses
        for index, gather in enumerate(plan.gathers):
            # The table holds only the records that can reach this worker's ranks in these rounds.
            reach = gather.knows(n, spec.steps)
            allocate: Callable[[int], Rows] = bytearray
            is_stream = gather.schedule.flow == "cut-through"
            if self._engine is not None and is_stream and sum(reach) >= n - 1:
                allocate = self._engine.allocate_stream_table
            table = RecordTable.derived(
                n, gather.record_bytes, spec.seed, index, local_ranks, reach, allocate
            )
            for listener, offset in gather.addresses:  # real addresses replace the derived bytes
                assert addresses is not None, "the controller has everybody's address"
                shape = (-1, len(plan.published), ADDRESS_BYTES)
                columns = np.frombuffer(addresses, dtype=np.uint8).reshape(shape)
                table.lay_over(columns[:, plan.published.index(listener)], offset, first_rank)
            # Other programs make their own records: the first copy that arrives counts as right.
            table.unknown.update(spec.external_ranks)
            self._gather_calls[gather.phase] = GatherCall.of(gather, table, spec.steps, ranks)

    def _ring_address(self, rank: int) -> Address:
        """Return where the ring listener of any rank really is."""
        start = rank * len(self.plan.published) * ADDRESS_BYTES
        return unpack_address(self._published_addresses[start : start + ADDRESS_BYTES])

    def gathered_share(self, sent_bytes: float) -> float:
        """Return the share of its AllGathers that a rank has done once it has sent `sent_bytes` in
        them.
        """
        gathers = ((call.gather.schedule, call.traffic()) for call in self._gather_calls.values())
        return gathered_share(sent_bytes, gathers)

    def gather_results(self, ranks: int) -> list[AllGatherResults]:
        """Return the results of the AllGathers, in the plan's order."""
        return [call.report(ranks) for call in self._gather_calls.values()]

    def first_wrong(self) -> str | None:
        """Return a description of the first wrong block, or None if there was none."""
        for call in self._gather_calls.values():
            for wrong in call.wrong.named:
                return (
                    f"rank {wrong.rank} received a wrong block {wrong.block} from rank "
                    f"{wrong.peer}: {wrong.what}"
                )
        return None

    def group_results(self) -> list[GroupResults]:
        """Return the results of each kind of process group."""
        return self._groups.report()

    # -- what one rank does

    async def run(self, rank: Rank) -> None:
        """Run the whole plan on one rank.

        Each step is timed under the timer to which NCCL counts it. NCCL's bootstrap timer begins
        with the formation.
        """
        if self.plan.front is not None:
            await self._start_framework(rank)
        with rank.span(BOOTSTRAP):
            if self._faults.raises(rank.rank):
                raise InjectedFault(f"--inject made rank {rank.rank} raise this exception")
            ring = await self._formation.form(rank, self.job)
            await self._finish_formation(rank, ring)
            # This loop is repeated below: a shared coroutine would cost every rank another frame.
            for step in self._bootstrap_steps:
                with self._span_of_step(rank, step):
                    await self._start_step(rank, ring, step)
                self._note_step_done(step)
        for timer, steps in self._steps_by_timer:
            # REST stands for the steps that none of NCCL's timers covers.
            with contextlib.nullcontext() if timer == REST else rank.span(timer):
                for step in steps:
                    with self._span_of_step(rank, step):
                        await self._start_step(rank, ring, step)
                    self._note_step_done(step)
        await self._bring_up_groups(rank, ring)

    async def _start_framework(self, rank: Rank) -> None:
        """Run what the framework, such as PyTorch, does before NCCL's initialization, if any."""
        if self.plan.front is not None:
            with rank.span(self.plan.front.name):
                await self.plan.front.start(rank, self.job)

    async def _bring_up_groups(self, rank: Rank, ring: Ring) -> None:
        """Bring up the rank's process groups, if the spec has any."""
        if self._spec.groups:
            with rank.span("groups"):
                listener_name = self.plan.p2p  # the listener for point-to-point messages
                connections = self._point_to_point(rank, listener_name)
                parent = Parent(self.job, ring, connections, partial(self._address, listener_name))
                await self._groups.bring_up(rank, parent)

    def _finish_formation(self, rank: Rank, ring: Ring) -> Awaitable[None]:
        """Complete a rank's formation: open its remaining listeners. Return what waits until all
        ranks have formed.
        """
        if not isinstance(ring, Ring):  # the formation may be the user's own code
            name = self._resolved.formation_name
            raise UsageError(f"formation {name} returned {ring!r}: expected a Ring")
        self.rings[rank.slot] = ring
        self.is_ring_checked &= is_checkable(ring)
        if self.plan.listeners:
            with rank.span("bootstrap.listen"):
                extra_listeners = tuple(rank.network.listen() for _ in self.plan.listeners)
            self._extra_listeners[rank.slot] = extra_listeners
        self._set_intra_host_delay(rank.rank, ring)
        if not (self._setup.keep_store or self._has_own_lookup):
            # Close what the framework's start-up has left open.
            for connection in rank.kept:
                connection.close()
            rank.kept = ()
        # `send` suspends above `bound` queued bytes. A whole record is to be queued without that.
        for channel in (ring.next, ring.prev):
            if channel.bound < self._largest_record:
                channel.bound = self._largest_record
        return self._await_all_formed(rank)

    def _set_intra_host_delay(self, rank: int, ring: Ring) -> None:
        """Give the ring's connections to neighbours on the same emulated host their own injected
        delay, if the spec has one. Only a LateChannel delays its messages.
        """
        spec = self._spec
        if spec.intra_host_delay_s is None:
            return
        for channel, peer in ((ring.next, rank + 1), (ring.prev, rank - 1)):
            is_same_host = peer % spec.nranks in self._extent.host_map.beside(rank)
            if is_same_host and isinstance(channel, LateChannel):
                channel.delay_s = spec.intra_host_delay_s

    def _span_of_step(self, rank: Rank, step: Step) -> AbstractContextManager[None]:
        """Return the context that times a step. In an AllGather the span names the previous rank as
        the peer that is waited for.
        """
        if isinstance(step, Lookup):
            return rank.span(step.phase, peer=None if self._has_own_lookup else "store")
        is_skipped_barrier = isinstance(step, Barrier) and not self._runs_host_barrier
        if not isinstance(step, Gather | Barrier) or is_skipped_barrier:
            return contextlib.nullcontext()  # local and charged work open their own span
        peer = (rank.rank - 1) % self._spec.nranks if isinstance(step, Gather) else None
        return rank.span(step.phase, peer)

    def _start_step(self, rank: Rank, ring: Ring, step: Step) -> Awaitable[object]:
        """Start a step, and return what is to be awaited at once.

        This is no coroutine itself: all ranks wait here while an AllGather runs, and each would
        hold one more coroutine.
        """
        match step:
            case Gather():
                return self._gather(rank, ring, self._gather_calls[step.phase])
            case Lookup() if self._has_own_lookup:
                return self._coroutines.ask_formation(rank, self.job, ring, self._ring_address)
            case Lookup():
                return self._coroutines.look_up(rank, self.job, ring.listener.address)
            case Local() | HostGather() | MeasuredWork():
                return self._run_local_work(rank, step.phase)
            case Barrier():
                return self._barrier(rank)

    def _note_step_done(self, step: Step) -> None:
        """Record that one rank has finished a step. An AllGather ends with its last rank."""
        if isinstance(step, Gather):
            call = self._gather_calls[step.phase]
            call.ranks_left -= 1
            if not call.ranks_left:
                call.ended_s = self._since_start_s()

    async def _barrier(self, rank: Rank) -> None:
        """Wait for the other ranks of the same host, if the rank has learned their addresses."""
        if not self._runs_host_barrier:
            return
        listener_name = self.plan.p2p  # the listener for point-to-point messages
        ranks_on_host = self._extent.host_map.beside(rank.rank)
        connections = self._point_to_point(rank, listener_name)
        await barrier(rank, connections, ranks_on_host, partial(self._address, listener_name))

    def _gather(self, rank: Rank, ring: Ring, call: GatherCall) -> Awaitable[object]:
        """Start an AllGather on one rank, with the faults that are injected into it. Return what is
        to be awaited.
        """
        if call.began_s is None:  # this is the first rank to come
            call.began_s = self._since_start_s()
        if call.collective is None:
            p2p, address = self._point_to_point(rank, RING), partial(self._address, RING)
            return self._coroutines.run(rank, call.gather, call.table, call.wrong, p2p, address)
        channels = {NEXT: ring.next, PREV: ring.prev}
        peers: RingPeers | None = None
        # `--inject corrupt` flips bytes only in the plan's last AllGather.
        is_last = call.gather is self._gathers[-1]
        corrupt = self._faults.corrupting_wrapper(rank.rank) if is_last else None
        if call.gather.has_peers(self._spec.nranks):  # it sends beyond the ring's neighbours
            peers = RingPeers(
                rank.rank,
                self._spec.nranks,
                self._point_to_point(rank, RING),
                lambda peer: self._address(RING, peer),
                call=self._gathers.index(call.gather),
                outgoing=corrupt,
            )
        elif corrupt is not None:
            channels[NEXT] = corrupt(ring.next)
        if self._setup.kill_at_first_block:
            channels[PREV] = KillingChannel(ring.prev)
        return run(rank, channels, call.collective, peers, self._engine)

    async def _run_local_work(self, rank: Rank, phase: str) -> None:
        """Run a rank's own loops in this phase, or wait for the time that is charged for it."""
        charged_s = self._setup.charges.get(phase)
        if charged_s is None:
            with rank.span(phase):
                self._compiled_work[phase](rank.rank)
            return
        charged_s *= self._slowdown_factor(rank)
        wall = rank.trace.wall[rank.trace.phase(phase)]  # each rank's seconds in this phase
        before = wall[rank.slot]
        with rank.span(phase):
            await rank.clock.sleep(charged_s)
        # A busy process wakes the rank late. That delay is no part of the work, so it is taken out
        # of this phase and of all spans around it.
        late_s = wall[rank.slot] - before - charged_s
        wall[rank.slot] = before + charged_s
        rank.overslept_s += late_s  # is subtracted from the rank's total time
        span = rank.youngest  # the innermost span that is still open
        while span is not None:
            span.leave_out(late_s)
            span = span.outer

    def _slowdown_factor(self, rank: Rank) -> float:
        """Return the factor by which this rank's own work takes longer than usual."""
        return rank.slow

    def _point_to_point(self, rank: Rank, name: str) -> PointToPoint:
        """Return the rank's point-to-point connections on its listener `name`, in the communicator
        of all ranks.
        """
        connections = self._p2p.get((rank.slot, name))
        if connections is None:
            listener = self._listeners_of(rank.slot)[self.plan.published.index(name)]
            connections = PointToPoint(rank, self.job, listener, self._tagged_apart)
            self._p2p[rank.slot, name] = connections
        return connections

    def _address(self, listener: str, rank: int) -> Address:
        """Return the address of a rank's listener, read from the record that an AllGather has
        delivered.
        """
        location = self.plan.address_book(listener)  # which AllGather has it, and where in a record
        assert location is not None, "an AllGather before has brought the addresses"
        gather_index, offset = location
        call = self._gather_calls[self.plan.gathers[gather_index].phase]
        record = call.table.record(rank)
        return unpack_address(record[offset : offset + ADDRESS_BYTES])
