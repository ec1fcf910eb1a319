"""Runs a plan in virtual time. AllGathers of many transfers are *vectorized*: computed in rounds
for all ranks at once, instead of event by event. Those in which ranks connect to peers are computed
message by message, with sizes in place of bytes.

Ranks that reach a vectorized AllGather park. When the last one has come, the arrival times of all
of them are passed to the rounds as one vector, and each rank resumes when it would have finished.
The ranks of a host pass their barrier in the same way, unless there is jitter or a fault (see
`emucoll.harness.runtime.simulation.vectorized_barriers`).

If everything after the formation can be vectorized, ranks park only once, and whole steps are
computed for all of them, one after another. If only times are wanted, the store requests of the
framework's start-up are computed as well, and so is the formation (see
`emucoll.harness.runtime.simulation.vectorized_formations`). Everything else is run as a worker runs
it. `choose_strategy` decides which of these shortcuts a run takes.
"""

from collections.abc import Awaitable, Coroutine, Sequence
from itertools import groupby
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.collectives.table import RecordTable
from emucoll.harness.results.phases import AFTER_LAST, WAIT_FOR_LAST
from emucoll.harness.runtime.ranks.coroutine_gathers import pack_scripts
from emucoll.harness.runtime.ranks.initialization import BOOTSTRAP, GatherCall, Initialization
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.rpc.messages import Setup
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.runtime.simulation.strategy import Strategy, choose_strategy
from emucoll.harness.runtime.simulation.vectorized_barriers import VectorizedBarriers
from emucoll.harness.runtime.simulation.vectorized_formations import compute_formation
from emucoll.harness.runtime.simulation.vectorized_path import (
    ComputedStep,
    last_rank,
    path_through_steps,
    path_through_store,
)
from emucoll.harness.runtime.simulation.vectorized_peers import VectorizedPeers, compute_lookup
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.net.base import Address
from emucoll.net.kernel_limits import STORE_BACKLOG
from emucoll.net.waits import wait_readable
from emucoll.plans.steps import REST, Barrier, Gather, HostGather, Local, Lookup, MeasuredWork, Step
from emucoll.rank import Job, Rank, Ring
from emucoll.sim.clients import Ask, ask_all
from emucoll.sim.path import Path, PathOfRank
from emucoll.sim.rounds import Stretch, Times, simulate_rounds, stretches_of, wires
from emucoll.sim.sleep import Sleeper, sleep_until
from emucoll.spans import NO_PEER
from emucoll.trace import Trace
from emucoll.wire.address import pack_address

Peers: TypeAlias = npt.NDArray[np.int32]
"""An array of peers: ranks, or constants of `emucoll.spans`."""
NO_PEERS: Peers = np.array([NO_PEER], dtype=np.int32)
"""The peers of spans in which no rank waits for another one."""
ALL_FORMED = "bootstrap.barrier"
"""The phase in which ranks that look up their peers first wait until all have formed."""
MAX_VERIFIED_NCCL_GROUP_BLOCKS = 1 << 19
"""The number of blocks above which AllGathers of `--group-init split` and `new` are vectorized.
Users check their `wrong`, so they are verified for as long as that takes only minutes.
"""


class VectorizedInitialization(Initialization):
    """The plan of a run in virtual time, with the state that all its ranks share."""

    def __init__(self, cluster: SimulatedCluster, job: Job) -> None:
        """Prepare the shortcuts, and compute what can be known before any rank starts."""
        spec, world = cluster.spec, cluster.world
        self._cluster = cluster
        self.vectorized_messages = self.vectorized_bytes = 0
        self._parked: dict[str, _ParkedRanks] = {}
        """The ranks that wait at the start of each phase."""
        self._stretches_cache: dict[tuple[int, int, int], list[Stretch]] = {}
        """A cache of `stretches_of`, by the schedule's `id` and the numbers of ranks and rounds. A
        user's schedule need not be hashable.
        """
        cluster.plan.scripts(spec.nranks)  # a mistake in one is raised now, not inside some rank
        gathers = cluster.plan.gathers
        strategy = choose_strategy(cluster)
        self._vectorized_phases = strategy.vectorized_phases
        by_events = [gather for gather in gathers if gather.phase not in self._vectorized_phases]
        # The base class is set up like a single worker that has all ranks, and no start window.
        setup = Setup(
            spec=spec,
            first=0,
            count=spec.nranks,
            source="",
            window=None,
            magic=job.magic,
            comm=job.comm,
            report_check_ins=False,
            kill_at_first_block=False,
            folder="",
            keep_store=True,
            attempt=0,
            charges=cluster.charges,
            scripts=pack_scripts(by_events, spec.nranks, range(spec.nranks)),
        )
        super().__init__(
            setup,
            cluster.resolved,
            cluster.ranks,
            cluster.faults,
            cluster.loop.time,
            self._publish_addresses,
        )
        self._coroutine_starts = {
            gather.phase: np.zeros(spec.nranks) for gather in gathers if gather.is_coroutine
        }
        """When each rank has begun each AllGather that is written as a coroutine."""
        self.vectorized_peers = VectorizedPeers(cluster, self._tagged_apart)
        self.start(job, cluster.group_ids)
        self._make_tables()
        self._groups.check_ring = cluster.check_ring
        if strategy.vectorizes_groups:
            self._groups.vectorize = self._park_in_group
        self._barriers: VectorizedBarriers | None = None
        if strategy.vectorizes_barriers:
            self._barriers = VectorizedBarriers(cluster.loop, world.costs, job, self._tagged_apart)
        self._computes_all_steps = strategy.computes_all_steps
        self._computed_steps: list[ComputedStep] = []
        """The steps that were computed together, if the critical path is recorded."""
        self._startup_path: PathOfRank | None = None
        self._formation_path: PathOfRank | None = None
        """The critical paths through these two parts, where they are computed beforehand."""
        self._bootstrap_begins_s: Times = np.zeros(spec.nranks)
        self._startup_ends_s: Times | None = None
        """When each rank has finished the framework's start-up, if that is computed beforehand."""
        self.formed_s: Times | None = None
        """When each rank has formed the ring, if that is computed beforehand."""
        self.starts_s: Times = np.zeros(spec.nranks)
        """When each rank starts, if anything is computed beforehand."""
        self._lookup_s: Times | None = None
        """How long each rank looks up its peers, if that is computed beforehand."""
        if strategy.computes_all_steps:
            self._compute_ahead(strategy, job)

    def _compute_ahead(self, strategy: Strategy, job: Job) -> None:
        """Compute those parts that the strategy allows before any rank starts."""
        spec = self._spec
        if self.plan.has_lookup:
            self._lookup_s = compute_lookup(self._cluster, job)
            if self._lookup_s is None:  # the ranks have to run this step, and so all others
                self._computes_all_steps = False
                return
        if not (strategy.computes_startup or strategy.computes_formation):
            return
        if (skew := spec.start_skew) is not None:
            self.starts_s[:] = [start_delay_s(skew, r, spec.seed) for r in range(spec.nranks)]
        if strategy.computes_startup:
            self._startup_ends_s = self._compute_startup(job)
        if strategy.computes_formation:
            self.formed_s = self._compute_formation(job)

    def _make_tables(self) -> None:
        """Prepare each AllGather with the table of expected records against which it is verified.
        The ranks' addresses are written into the records later, as ranks form.
        """
        spec, n = self._spec, self._spec.nranks
        for index, gather in enumerate(self.plan.gathers):
            size = gather.record_bytes
            if gather.phase in self._vectorized_phases:
                table = RecordTable(n, size, bytearray())  # no block is sent, or verified
            else:
                table = RecordTable.derived(n, size, spec.seed, index, range(n), reach=(n, n))
            self._gather_calls[gather.phase] = GatherCall.of(gather, table, spec.steps, ranks=n)

    def run(self, rank: Rank) -> Coroutine[Any, Any, None]:
        """Return the coroutine that runs the whole plan on one rank."""
        return self._run_parking_once(rank) if self._computes_all_steps else super().run(rank)

    async def _run_parking_once(self, rank: Rank) -> None:
        """Run a rank's start-up and ring formation, then let it sleep (park) while all further
        steps are computed for all ranks at once. Afterwards it brings up its process groups.
        """
        await self._start_framework(rank)
        # The phase is set without a span, because `compute_steps` adds the spans of all ranks.
        outer_phase, rank.phase = rank.phase, rank.trace.phase(BOOTSTRAP)
        if rank.trace.moved is not None:
            rank.trace.moved(rank)
        self._bootstrap_begins_s[rank.slot] = self._cluster.loop.time()
        ring = await self._formation.form(rank, self.job)
        await self._finish_formation(rank, ring)
        await self._park_after_formation(rank)
        rank.phase, rank.peer = outer_phase, None
        await self._bring_up_groups(rank, ring)

    async def _start_framework(self, rank: Rank) -> None:
        """Take the rank through the framework's start-up, which precedes NCCL's initialization. If
        its end was computed beforehand, the rank only waits until then.
        """
        if self._startup_ends_s is None:
            await super()._start_framework(rank)
            return
        end_s = float(self._startup_ends_s[rank.slot])
        network, path = self._cluster.networks[rank.slot], self._cluster.world.path
        network.cpu.free_at = end_s  # its CPU takes no work before then
        await sleep_until(self._cluster.loop, end_s)
        if path is not None and self._startup_path is not None:
            network.woken(path, self._startup_path(rank.slot))

    def _compute_startup(self, job: Job) -> Times | None:
        """Return when each rank has finished the store requests of the framework's start-up, and
        add their spans to the trace. Return None if they must be simulated event by event.
        """
        cluster, startup = self._cluster, self.plan.front
        assert startup is not None
        script = startup.requests(job)
        if script is None:  # the start-up is not a fixed sequence of requests
            return None
        requests = script.requests
        answers = ask_all(
            [
                Ask(request.request_bytes, request.answer_bytes, request.reads)
                for request in requests
            ],
            # Some ranks store bytes first, for which request number `awaiting` has to wait.
            published=script.told_bytes,
            awaiting=script.awaiting,
            order=cluster.start_order(),
            latency_s=cluster.store_latencies_s(),
            costs=cluster.world.costs,
            backlog=STORE_BACKLOG,
            starts_s=self.starts_s,
        )
        if answers is None:
            return None
        if cluster.world.path is not None:
            self._startup_path = path_through_store(cluster, answers, requests[-1].phase)
            if self._startup_path is None:
                return None
        begins_s = ends_s = self.starts_s
        cluster.trace.phase(startup.name)  # an outer phase is numbered before those within it
        for phase, indexes in groupby(range(len(requests)), lambda index: requests[index].phase):
            ends_s = answers.times_s[max(indexes)]  # a phase ends with its last answer
            _add_spans(cluster.trace, phase, NO_PEERS, begins_s, ends_s)
            begins_s = ends_s
        _add_spans(cluster.trace, startup.name, NO_PEERS, self.starts_s, ends_s)
        return ends_s

    def _compute_formation(self, job: Job) -> Times | None:
        """Return when each rank has formed the ring, and add the formation's spans to the trace.
        Return None if it must be simulated event by event.
        """
        # Ranks begin when the framework's start-up (`front`) has ended, if there is one.
        times = self.starts_s if self.plan.front is None else self._startup_ends_s
        if times is None:  # the framework's start-up is simulated event by event
            return None
        computed = compute_formation(self._cluster, job, times, self._startup_path)
        if computed is None:
            return None
        self._formation_path = computed.path
        self._bootstrap_begins_s = times
        trace = self._cluster.trace
        if self._spec.start_skew is not None:  # no rank will run, and record its own
            _add_spans(trace, START_SKEW, NO_PEERS, np.zeros(job.nranks), self.starts_s)
        trace.phase(BOOTSTRAP)  # an outer phase is numbered before those within it
        for phase, ends_s in computed.phase_ends.items():
            _add_spans(trace, phase, NO_PEERS, times, ends_s)
            times = ends_s
        if self.plan.listeners:
            trace.phase("bootstrap.listen")  # only registered: opening a listener is no wait
        return times if computed.ends_s is None else computed.ends_s

    async def _publish_addresses(self, rank: Rank) -> None:
        """Check the ring of a rank that has formed, write its listeners' addresses into the
        expected records, and count it as formed. Vectorized AllGathers have no records.
        """
        ring, listeners = self.rings[rank.slot], self._listeners_of(rank.slot)
        assert ring is not None
        self._cluster.check_ring(rank, self.job, ring)
        for gather in self.plan.gathers:
            if gather.phase not in self._vectorized_phases:
                table = self._gather_calls[gather.phase].table
                for listener_name, offset in gather.addresses:
                    listener = listeners[self.plan.published.index(listener_name)]
                    table.put(rank.rank, offset, pack_address(listener.address))
        if (
            until_s := self._cluster.computing_until_s.get(rank.slot, 0.0)
        ) > self._cluster.loop.now:
            await sleep_until(self._cluster.loop, until_s)
        if self._cluster.resolved.has_users_formation:
            self._cluster.formation_counters.add(self._cluster.networks[rank.slot].counters)
        self._cluster.formed_at_s[rank.slot] = self._cluster.loop.time()
        self._cluster.note_formed()  # the rank goes on at once, as in NCCL
        if self.plan.has_lookup:
            # Only a ring AllGather shows that all have formed. Without one, a rank that still
            # accepts its ring's connection could take a peer's for it. So wait, as over sockets.
            with rank.span(ALL_FORMED, peer="all"):
                await self._park_until_all_formed(rank)

    def _ring_address(self, rank: int) -> Address:
        ring = self.rings[rank]
        assert ring is not None, "all ranks have formed"
        return ring.listener.address

    def _park_until_all_formed(self, rank: Rank) -> Awaitable[None]:
        """Park a rank that has formed. When the last has, all resume in ascending order."""
        parked, now = self._parked_at(ALL_FORMED, self._spec.nranks), self._cluster.loop.time()
        sleeper = parked.add(rank.slot, now)
        if parked.is_complete():
            # If the critical path is recorded, that of every rank continues from the last one's.
            if (path := self._cluster.world.path) is not None:
                last = self._cluster.networks[rank.slot]
                cause = path.close(last.number, now, last.cpu.done_s(now))
                for network in self._cluster.networks:
                    path.woken(network.number, cause, network.cpu.done_s(now))
            for slot in sorted(self._parked.pop(ALL_FORMED).waiting):
                self._cluster.loop.at(now, Sleeper.end, parked.waiting[slot])
        return wait_readable(sleeper)

    def _gather(self, rank: Rank, ring: Ring, call: GatherCall) -> Awaitable[object]:
        """Return an awaitable of one AllGather of one rank."""
        if call.gather.phase in self._coroutine_starts:
            self._coroutine_starts[call.gather.phase][rank.slot] = self._since_start_s()
        if call.gather.phase in self._vectorized_phases:
            if call.began_s is None:  # this is the first rank to come
                call.began_s = self._since_start_s()
            return self._park_at_gather(call.gather.phase, rank.slot, call.gather)
        return super()._gather(rank, ring, call)

    def _note_step_done(self, step: Step) -> None:
        """Record that a rank has finished a step. After the last, divide a coroutine's time."""
        super()._note_step_done(step)
        if step.phase in self._coroutine_starts and not self._gather_calls[step.phase].ranks_left:
            _divide_at_last_start(
                self._cluster.trace, step.phase, self._coroutine_starts[step.phase]
            )

    async def _barrier(self, rank: Rank) -> None:
        """Let a rank pass the barrier of its host: a vectorized one if possible, else message by
        message as in a worker.
        """
        if self._barriers is None or not self._runs_host_barrier:
            await super()._barrier(rank)
            return
        ranks_on_host = self._extent.host_map.beside(rank.rank)
        await self._barriers.reach(rank, self._cluster.networks[rank.slot], ranks_on_host)

    def _slowdown_factor(self, rank: Rank) -> float:
        """Return the factor by which the rank's CPU is slower than others."""
        return self._cluster.networks[rank.slot].cpu.slow

    def _park_in_group(
        self, rank: Rank, gather: Gather, members: Sequence[int]
    ) -> Awaitable[None] | None:
        """Park a member at an AllGather of its process group. Return None if that AllGather is
        small enough to be simulated event by event.
        """
        rounds = gather.rounds(len(members), self._spec.steps)
        # All groups of a kind run this AllGather, so the blocks of all ranks of the job count.
        most_blocks = self._cluster.setting.vectorize_above
        if not self._cluster.resolved.groups.runs_full_init:
            most_blocks = max(most_blocks, MAX_VERIFIED_NCCL_GROUP_BLOCKS)
        if self._spec.nranks * rounds <= most_blocks:
            return None
        key = f"{rank.phase} {members[0]}"  # a group is known by its first member
        # While a rank acts for a group, `rank.rank` is its position among the members.
        return self._park_at_gather(key, rank.rank, gather, members)

    def _park_at_gather(
        self, key: str, position: int, gather: Gather, members: Sequence[int] = ()
    ) -> Awaitable[None]:
        """Return an awaitable on which a rank sleeps until it has finished a vectorized AllGather.
        When the last rank has come, the AllGather is computed.

        `key` identifies the AllGather, and `position` is the rank's index among `members` (default:
        all ranks).
        """
        parked = self._parked_at(key, expected=len(members) or self._spec.nranks)
        sleeper = parked.add(position, self._cluster.loop.time())
        if parked.is_complete():
            del self._parked[key]
            self._resume_after_gather(gather, parked, members)
        return wait_readable(sleeper)

    def _parked_at(self, key: str, expected: int) -> _ParkedRanks:
        """Return the ranks that are parked under `key`, where `expected` ranks will come."""
        if key not in self._parked:
            self._parked[key] = _ParkedRanks(expected)
        return self._parked[key]

    def _resume_after_gather(
        self, gather: Gather, parked: _ParkedRanks, members: Sequence[int]
    ) -> None:
        """Compute an AllGather of the parked ranks, and schedule each to resume when it has
        finished. Empty `members` stand for all ranks.
        """
        cluster, path = self._cluster, self._cluster.world.path
        networks = [cluster.networks[member] for member in members] or cluster.networks
        ends_s, cpu_s = self._compute_rounds(gather, parked.starts, members)
        if not members:
            cluster.outcome.calculated_until_s = float(ends_s.max())
        # If the critical path is recorded, every rank's path continues from that of the last rank.
        last, last_path = networks[int(parked.starts.argmax())], None
        if path is not None:
            now = cluster.loop.time()
            last_path = path.close(last.number, now, busy_s=last.cpu.done_s(now))
        for position, sleeper in parked.waiting.items():
            network, end_s = networks[position], float(ends_s[position])
            network.cpu.free_at = end_s
            network.cpu.busy_s += cpu_s
            if path is not None:
                extended = path.goes_on(last_path, last.number, ends=((end_s, "steps"),))
                path.woken(network.number, cause=extended, busy_s=network.cpu.busy_s)
            cluster.loop.at(end_s, Sleeper.end, sleeper)  # wakes the rank

    def _compute_rounds(
        self, gather: Gather, starts: Times, members: Sequence[int] = ()
    ) -> tuple[Times, float]:
        """Return when each rank has finished the AllGather, and how many seconds it keeps each CPU
        busy. `starts` has when each rank begins. Empty `members` stand for all ranks.
        """
        cluster, n, costs = self._cluster, len(starts), self._cluster.world.costs
        if gather.has_peers(n):
            return self.vectorized_peers.compute(gather, starts), 0.0  # it books the CPU time
        rounds = gather.rounds(n, self._spec.steps)
        # Stretches are runs of rounds that have the same shape. They are cached by the schedule's
        # `id`, since a user's schedule need not be hashable.
        key = id(gather.schedule), n, rounds
        if key not in self._stretches_cache:
            self._stretches_cache[key] = stretches_of(gather.formulas, n, rounds)
        wiring = wires(cluster.setting.hosts[list(members)], costs) if members else cluster.wiring
        result = simulate_rounds(
            gather.formulas,
            rounds,
            gather.record_bytes,
            starts,
            costs,
            wiring=wiring,  # the latencies between the ranks
            noise=cluster.noise,
            slow=self._slowdowns(members or range(n)),
            heard=cluster.on_rounds,  # reports the progress
            stretches=self._stretches_cache[key],
        )
        self.vectorized_messages += result.messages
        self.vectorized_bytes += result.bytes
        # With few rounds a rank may be finished before the last one comes. It cannot be resumed in
        # the past, so it goes on when the last one has come.
        finish = np.maximum(result.finish, starts.max())
        return finish, result.messages / n * (costs.send_s + costs.recv_s)

    def _slowdowns(self, members: Sequence[int]) -> dict[int, float]:
        """Return the factors of the members whose CPUs are slow, by their position."""
        if not self._spec.inject:
            return {}
        factors = (self._cluster.networks[member].cpu.slow for member in members)
        return {position: factor for position, factor in enumerate(factors) if factor != 1}

    # -- all steps at once

    def _park_after_formation(self, rank: Rank) -> Awaitable[None]:
        """Park a rank that has formed. The steps are computed when the last rank has come."""
        # If the run hangs now, the rank is reported as it would be in its first AllGather.
        rank.phase = rank.trace.phase(self._gathers[0].phase if self._gathers else BOOTSTRAP)
        rank.peer = (rank.rank - 1) % self._spec.nranks
        if rank.trace.moved is not None:
            rank.trace.moved(rank)
        parked, now = self._parked_at(BOOTSTRAP, self._spec.nranks), self._cluster.loop.time()
        sleeper = parked.add(rank.slot, now)
        if parked.is_complete():
            del self._parked[BOOTSTRAP]
            # Compute them in an event of its own. Right now a rank is being resumed, and the small
            # world in which a barrier is simulated resumes ranks, too.
            self._cluster.loop.at(now, VectorizedInitialization._resume_after_steps, self, parked)
        return wait_readable(sleeper)

    def _resume_after_steps(self, parked: _ParkedRanks) -> None:
        """Compute all steps of the parked ranks, and schedule each to resume when it is done."""
        if (ends_s := self.compute_steps(parked.starts)) is not None:
            for slot, end_s in enumerate(ends_s.tolist()):
                self._cluster.loop.at(end_s, Sleeper.end, parked.waiting[slot])

    def compute_steps(self, formed_s: Times) -> Times | None:
        """Compute everything after the formation, for ranks that have formed at `formed_s`, and
        return when each has finished. An exception ends the run as a failure of the rank that came
        last, and None is returned.
        """
        cluster, trace = self._cluster, self._cluster.trace
        try:
            times = self._compute_in_order(self._bootstrap_steps, formed_s)
            _add_spans(trace, BOOTSTRAP, NO_PEERS, self._bootstrap_begins_s, times)
            # The other steps are grouped by NCCL's timers. REST stands for no timer, and gets no
            # span.
            for timer, steps in self._steps_by_timer:
                if timer != REST:
                    trace.phase(timer)  # an outer phase is numbered before those within it
                begins_s, times = times, self._compute_in_order(steps, times)
                if timer != REST:
                    _add_spans(trace, timer, NO_PEERS, begins_s, times)
        except Exception as error:  # the schedule may be the user's own code
            cluster.create_ranks()
            cluster.rank_failed(cluster.ranks[int(formed_s.argmax())], error)
            return None
        if cluster.world.path is not None:
            self._record_critical_path(cluster.world.path, last_rank(times))
        cluster.outcome.calculated_until_s = float(times.max())
        return times

    def _record_critical_path(self, path: Path, rank: int) -> None:
        """Record the chain of causes of `rank` through the steps that were computed together."""
        formed = self._formation_path or path.last_piece
        store = self._cluster.store_network
        last = path_through_steps(
            self._computed_steps,
            rank,
            self._extent.host_map,
            formed,
            store.number if store else rank,
        )
        path.woken(rank, last, self._cluster.networks[rank].cpu.busy_s)

    def _compute_in_order(self, steps: list[Step], times: Times) -> Times:
        """Compute these steps one after another, and return when each rank has finished the last.
        `times` has when each rank begins.
        """
        for step in steps:
            reached_s = begins_s = times
            peers = NO_PEERS
            match step:
                case Gather():
                    times = self._compute_gather(self._gather_calls[step.phase], begins_s)
                    peers = np.roll(np.arange(len(begins_s), dtype=np.int32), 1)  # rank - 1
                case Lookup():
                    assert self._lookup_s is not None
                    begins_s = np.full_like(times, times.max())
                    _add_spans(self._cluster.trace, ALL_FORMED, NO_PEERS, times, begins_s)
                    times = begins_s + self._lookup_s
                case Local() | HostGather() | MeasuredWork():
                    times = begins_s + self._setup.charges[step.phase]
                case Barrier():
                    if not self._runs_host_barrier:  # ranks lack each other's addresses
                        continue
                    times = self._compute_barriers(begins_s)
            _add_spans(self._cluster.trace, step.phase, peers, begins_s, times)
            if self._cluster.world.path is not None:
                self._computed_steps.append(ComputedStep(step, reached_s, times))
            if step.phase in self._coroutine_starts:
                _divide_at_last_start(self._cluster.trace, step.phase, begins_s)
        return times

    def _compute_gather(self, call: GatherCall, begins_s: Times) -> Times:
        """Compute an AllGather of all ranks, and return when each rank has finished it. `begins_s`
        has when each rank begins.
        """
        finish, cpu_s = self._compute_rounds(call.gather, begins_s)
        call.began_s, call.ended_s = float(begins_s.min()), float(finish.max())
        call.ranks_left = 0
        if self.formed_s is None:  # otherwise no rank runs, and only times are wanted
            for network, free_at in zip(self._cluster.networks, finish.tolist(), strict=True):
                network.cpu.free_at = free_at
                network.cpu.busy_s += cpu_s
        return finish

    def _compute_barriers(self, begins_s: Times) -> Times:
        """Simulate the barriers of all hosts, and return when each rank has passed its own.
        `begins_s` has when each rank begins.
        """
        assert self._barriers is not None
        if self.formed_s is not None:  # no rank runs, and only times are wanted
            sizes, hosts = self._extent.host_map.sizes, self._cluster.setting.hosts
            return self._barriers.compute_times(sizes, hosts, begins_s)
        networks, starts = self._cluster.networks, begins_s.tolist()
        finish: list[float] = []
        while len(finish) < len(starts):
            # The ranks of the next host, which begins with rank `len(finish)`.
            members = self._extent.host_map.beside(len(finish))
            on_host = slice(members.start, members.stop)
            # Each rank's CPU is free when it reaches the barrier, so both times are its start.
            finish += self._barriers.compute(networks[on_host], starts[on_host], starts[on_host])
        return np.array(finish)

    def _address(self, listener: str, rank: int) -> Address:
        """Return the address of a rank's listener. All ranks are in this process."""
        return self._listeners_of(rank)[self.plan.published.index(listener)].address


class _ParkedRanks:
    """The ranks that have reached a step which is computed for all ranks at once."""

    def __init__(self, n: int) -> None:
        """Begin without a rank; `n` is the number of ranks to expect."""
        self.starts = np.zeros(n)
        self.waiting: dict[int, Sleeper] = {}

    def add(self, position: int, now: float) -> Sleeper:
        """Park a rank, and return the awaitable on which it sleeps."""
        self.starts[position] = now
        sleeper = self.waiting[position] = Sleeper()
        return sleeper

    def is_complete(self) -> bool:
        """Return whether all ranks have come."""
        return len(self.waiting) == len(self.starts)


def _add_spans(trace: Trace, name: str, peers: Peers, begins: Times, ends: Times) -> None:
    """Record that each rank was in the phase `name` from `begins` to `ends`, waiting for `peers`:
    one entry for each rank, or a single one for all.
    """
    phase = trace.phase(name)
    np.frombuffer(trace.wall[phase])[:] += ends - begins  # each rank's total seconds in the phase
    if trace.spans is not None:
        peers = np.ascontiguousarray(np.broadcast_to(peers, begins.shape))
        trace.spans.add_each(phase, peers.data, begins.data, ends.data)


def _divide_at_last_start(trace: Trace, phase: str, starts: Times) -> None:
    """Divide each rank's time in a finished AllGather into two phases: until the last rank had
    begun, and from then on. A slow lookup makes the first far longer than the second, and only the
    second tells two fast AllGathers apart.
    """
    whole_s = np.frombuffer(trace.wall[trace.phase(phase)])
    waited_s = np.minimum(starts.max() - starts, whole_s)
    np.frombuffer(trace.wall[trace.phase(phase + WAIT_FOR_LAST)])[:] = waited_s
    np.frombuffer(trace.wall[trace.phase(phase + AFTER_LAST)])[:] = whole_s - waited_s
