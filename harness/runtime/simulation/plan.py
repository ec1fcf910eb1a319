"""Runs a plan in virtual time. AllGathers of many transfers are *played*: simulated in rounds for
all ranks at once, instead of event by event.

Ranks that reach a played AllGather park. When the last one has come, the arrival times of all of
them are passed to the rounds as one vector, and each rank resumes when it would have finished. The
ranks of a host pass their barrier in the same way, if chance does not make its runs differ (see
`emucoll.harness.runtime.simulation.vectorized_barriers`).

If everything after the formation can be played, ranks park only once, and whole steps are played
for all of them, one after another. If the user wants nothing but times, the requests that all ranks
send to a server in front are calculated as well, and so is the formation (see
`emucoll.harness.runtime.simulation.vectorized_formations`). Everything else is run as a worker runs
it. This module does not know how a run begins or what is done with its result.
"""

from collections.abc import Awaitable, Coroutine, Sequence
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.collectives.driver import Collective
from emucoll.collectives.table import RecordTable
from emucoll.harness.runtime.ranks.initialization import BOOTSTRAP, GatherCall, Initialization
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.simulation.vectorized_barriers import PlayedBarriers
from emucoll.harness.runtime.simulation.vectorized_formations import play_formation
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.run import Spec
from emucoll.net.base import LISTEN_BACKLOG, Address
from emucoll.net.waits import wait_readable
from emucoll.plans.steps import REST, Barrier, Gather, Local, Step, host_of
from emucoll.rank import Job, Rank, Ring
from emucoll.sim.clients import Ask, ask_all
from emucoll.sim.naps import Nap, until
from emucoll.sim.rounds import Stretch, Times, play, stretches_of, wires
from emucoll.spans import NO_PEER
from emucoll.trace import Trace
from emucoll.wire.address import pack_address

if TYPE_CHECKING:
    from emucoll.harness.runtime.simulation.simulator import VirtualRun

Peers: TypeAlias = npt.NDArray[np.int32]
"""An array of peers: ranks, or constants of `emucoll.spans`."""
NO_PEERS: Peers = np.array([NO_PEER], dtype=np.int32)
"""The peers of spans in which no rank waits for another one."""


class PlayedInitialization(Initialization):
    """The plan of a run in virtual time, with the state that all its ranks share."""

    def __init__(self, run: "VirtualRun", job: Job) -> None:
        """Prepare the plan, so that ranks can start."""
        self._run = run
        self.played_messages = self.played_bytes = 0
        self._parked: dict[str, _ParkedRanks] = {}
        """The ranks that wait at the start of each phase."""
        self._stretches: dict[tuple[int, int, int], list[Stretch]] = {}
        """What schedules have answered, by the schedule's `id` and the numbers of ranks and rounds.
        A user's schedule need not be hashable.
        """
        setup = m.Setup(
            spec=run.spec,
            first=0,
            count=run.spec.nranks,
            source="",
            window=None,
            magic=job.magic,
            comm=job.comm,
            report_check_ins=False,
            kill_at_first_block=False,
            folder="",
            keep_store=True,
            attempt=0,
            charges=run.charges,
        )
        super().__init__(
            setup, run.resolved, run.ranks, run.faults, run.loop.time, self._publish_addresses
        )
        self._plays = {
            gather.phase: is_played(run.spec, run.setting, gather) for gather in self.plan.gathers
        }
        """True for each phase whose AllGather is played."""
        self.start(job, run.group_ids)
        self._make_tables()
        if run.resolved.groups.is_whole and not (run.setting.sharing or run.spec.inject):
            self._groups.play = self._park_in_group
        self._barriers: PlayedBarriers | None = None
        world = run.world
        if any(self._plays.values()) and not (world.jitter or world.links or run.spec.inject):
            self._barriers = PlayedBarriers(run.loop, world.costs, job, self._tagged_apart)
        self._at_once = (
            self._barriers is not None and all(self._plays.values()) and world.path is None
        )
        """True if the steps after the formation are played for all ranks at once."""
        self._first_phase = next(iter(self._plays), "")
        """The phase that ranks are in while they wait for the last one to form."""
        in_numbers = (
            self._at_once
            and run.setting.times_alone  # the calculations count no messages
            and run.spec.start_skew is None
            and run.trace.spans is None
        )
        self._front_ends_s = self._play_front(job) if in_numbers else None
        """The time at which each rank has finished the front, in seconds; None if that is not
        calculated beforehand.
        """
        self.formed_s = self._play_formation(job) if in_numbers else None
        """The time at which each rank has formed, in seconds; None if that is not calculated
        beforehand.
        """

    def _make_tables(self) -> None:
        """Make the tables of records like those of a worker that has all ranks. Addresses are added
        as ranks form.
        """
        spec, n = self._spec, self._spec.nranks
        for index, gather in enumerate(self.plan.gathers):
            rounds, size = gather.rounds(n, spec.steps), gather.record_bytes
            if self._plays[gather.phase]:
                table = RecordTable(n, size, bytearray())
            else:
                table = RecordTable.derived(n, size, spec.seed, index, range(n), (n, n))
            collective = Collective(gather.schedule, n, rounds, table)
            self._calls[gather.phase] = GatherCall(gather, collective, n)

    def run(self, rank: Rank) -> Coroutine[Any, Any, None]:
        """Return the coroutine of one rank; see Initialization.run."""
        return self._run_parking_once(rank) if self._at_once else super().run(rank)

    def play_after(self, formed_s: Times) -> Times:
        """Play the steps of ranks whose formation was calculated, and return when each has
        finished. No rank runs.
        """
        parked = _ParkedRanks(len(formed_s))
        parked.starts = formed_s
        if self._front_ends_s is not None:
            parked.began = self._front_ends_s
        return self._play_all(parked)

    async def _run_parking_once(self, rank: Rank) -> None:
        """Run a rank that parks only once, for all steps after its formation."""
        await self._start_front(rank)
        phase, now = rank.phase, self._run.loop.time
        rank.phase, began = rank.trace.phase(BOOTSTRAP), now()
        ring = await self.plan.formation.form(rank, self.job)
        await self._finish_formation(rank, ring)
        await self._park_after_formation(rank, began)
        rank.phase, rank.peer = phase, None
        await self._bring_up_groups(rank, ring)

    async def _start_front(self, rank: Rank) -> None:
        """Let the rank go through the front, which is what a framework does before the library's
        own initialization. If the end of the front was calculated beforehand, the rank only waits
        until then.
        """
        if self._front_ends_s is None:
            await super()._start_front(rank)
            return
        through = float(self._front_ends_s[rank.slot])
        self._run.networks[rank.slot].cpu.free_at = through
        await until(self._run.loop, through)

    def _play_front(self, job: Job) -> Times | None:
        """Calculate when each rank has finished its requests to the server in front, and return
        these times. Return None if the requests must be simulated one by one.
        """
        run, front = self._run, self.plan.front
        if front is None or front.server == self.plan.formation.server:
            return None
        requests = front.requests(job)
        if requests is None:
            return None
        costs, server = run.world.costs, run.store_network
        assert server is not None
        ends = ask_all(
            [
                Ask(request.request_bytes, request.answer_bytes, request.reads)
                for request in requests.requests
            ],
            requests.told_bytes,
            requests.awaiting,
            [rank.slot for rank in run.ranks_in_start_order()],
            np.array([costs.latency_between(each.host, server.host) for each in run.networks]),
            costs,
            LISTEN_BACKLOG,
        )
        if ends is None:
            return None
        since = np.zeros(len(run.networks))
        run.trace.phase(front.name)
        phases = [request.phase for request in requests.requests]
        for phase, requests_of_phase in groupby(zip(phases, ends, strict=True), key=itemgetter(0)):
            *_, (_, until_then) = requests_of_phase
            _add_spans(run.trace, phase, NO_PEERS, since, until_then)
            since = until_then
        _add_spans(run.trace, front.name, NO_PEERS, np.zeros(len(since)), since)
        return since

    def _play_formation(self, job: Job) -> Times | None:
        """Calculate when each rank has formed, and return these times. Return None if the formation
        must be simulated event by event.
        """
        since = np.zeros(job.nranks) if self.plan.front is None else self._front_ends_s
        if since is None or self._spec.groups:  # groups need the ring's connections and listeners
            return None
        ends = play_formation(self._run, job, since)
        if ends is None:
            return None
        trace = self._run.trace
        trace.phase(BOOTSTRAP)
        for phase, until_then in ends.items():
            _add_spans(trace, phase, NO_PEERS, since, until_then)
            since = until_then
        if self.plan.listeners:
            trace.phase("bootstrap.listen")  # no rank waits for a listener to open
        return since

    async def _publish_addresses(self, rank: Rank) -> None:
        """Publish the addresses of a rank that has formed."""
        listeners = self._listeners[rank.slot]
        for gather in self.plan.gathers:
            if not self._plays[gather.phase]:
                table = self._calls[gather.phase].collective.table
                for name, at in gather.addresses:
                    listener = listeners[self.plan.published.index(name)]
                    table.put(rank.rank, at, pack_address(listener.address))
        await self._run.note_formed(rank)

    def _gather(self, rank: Rank, ring: Ring, call: GatherCall) -> Awaitable[object]:
        """Return an awaitable of one AllGather of one rank."""
        if self._plays[call.gather.phase]:
            return self._park(rank, call)
        return super()._gather(rank, ring, call)

    async def _barrier(self, rank: Rank) -> None:
        """Let a rank pass the barrier of its host."""
        if self._barriers is None or not self._has_barrier:
            await super()._barrier(rank)
            return
        members = host_of(rank.rank, self._extent)
        await self._barriers.reach(rank, self._run.networks[rank.slot], members)

    def _slowdown_factor(self, rank: Rank) -> float:
        """Return the factor by which the rank's CPU is slower than others."""
        return self._run.networks[rank.slot].cpu.slow

    def _park(self, rank: Rank, call: GatherCall) -> Awaitable[None]:
        """Park a rank that has reached an AllGather, and play it when the last rank has come."""
        phase, loop = call.gather.phase, self._run.loop
        parked = self._parked_at(phase)
        if call.began_s is None:
            call.began_s = loop.time()
        nap = parked.reach(rank.slot, loop.time())
        if parked.is_complete():
            del self._parked[phase]
            self._play(call.gather, parked)
        return wait_readable(nap)

    def _park_in_group(
        self, rank: Rank, gather: Gather, members: Sequence[int]
    ) -> Awaitable[None] | None:
        """Park a member at an AllGather of its process group, if that is played (implements
        `PlayGather`).
        """
        rounds = gather.rounds(len(members), self._spec.steps)
        if self._spec.nranks * rounds <= self._run.setting.played_above:
            return None
        key = f"{rank.phase} {members[0]}"
        parked = self._parked_at(key, members)
        nap = parked.reach(rank.rank, self._run.loop.time())
        if parked.is_complete():
            del self._parked[key]
            self._play(gather, parked, members)
        return wait_readable(nap)

    def _parked_at(self, phase: str, members: Sequence[int] = ()) -> "_ParkedRanks":
        """Return the ranks that are parked at the start of this phase, of `members` or of all."""
        parked = self._parked.get(phase)
        if parked is None:
            parked = self._parked[phase] = _ParkedRanks(len(members) or self._spec.nranks)
        return parked

    def _play(self, gather: Gather, parked: "_ParkedRanks", members: Sequence[int] = ()) -> None:
        """Play an AllGather for all parked ranks, and let each go on when it has finished."""
        run = self._run
        networks = [run.networks[member] for member in members] or run.networks
        finish, cpu_s = self._play_rounds(gather, parked.starts, members)
        now = run.loop.time()
        path = run.world.path
        last, last_piece = int(parked.starts.argmax()), None
        if path is not None:
            network = networks[last]
            last_piece = path.close(network.number, now, network.cpu.done_s(now))
        for slot, nap in parked.waiting.items():
            cpu, ends = networks[slot].cpu, float(finish[slot])
            cpu.free_at, cpu.busy_s = ends, cpu.busy_s + cpu_s
            if path is not None:
                did = path.goes_on(last_piece, networks[last].number, ((ends, "steps"),))
                path.woken(networks[slot].number, did, cpu.busy_s)
            run.loop.at(ends, Nap.end, nap)

    def _play_rounds(
        self, gather: Gather, starts: Times, members: Sequence[int] = ()
    ) -> tuple[Times, float]:
        """Return when each rank has finished the AllGather, and how many seconds it keeps each CPU
        busy. Without `members` it is one of all ranks.
        """
        run, n, costs = self._run, len(starts), self._run.world.costs
        networks = [run.networks[member] for member in members] or run.networks
        rounds = gather.rounds(n, self._spec.steps)
        key = id(gather.schedule), n, rounds
        if key not in self._stretches:
            self._stretches[key] = stretches_of(gather.schedule, n, rounds)
        played = play(
            gather.schedule,
            rounds,
            gather.record_bytes,
            starts,
            costs,
            wires(run.setting.hosts[list(members)], costs) if members else run.wiring,
            run.noise,
            {slot: each.cpu.slow for slot, each in enumerate(networks) if each.cpu.slow != 1},
            run.on_rounds,
            self._stretches[key],
        )
        self.played_messages += played.messages
        self.played_bytes += played.bytes
        # With few steps a rank may finish before the last one comes: it goes on at that time.
        finish = np.maximum(played.finish, starts.max())
        return finish, played.messages / n * (costs.send_s + costs.recv_s)

    # -- all steps at once

    def _park_after_formation(self, rank: Rank, began: float) -> Awaitable[None]:
        """Park a rank that has formed; it began to do so at `began`. The steps are played when the
        last rank has come.
        """
        rank.phase = rank.trace.phase(self._first_phase)
        rank.peer = (rank.rank - 1) % self._spec.nranks
        parked, now = self._parked_at(BOOTSTRAP), self._run.loop.time()
        parked.began[rank.slot] = began
        nap = parked.reach(rank.slot, now)
        if parked.is_complete():
            del self._parked[BOOTSTRAP]
            # Not now, while the event loop resumes a rank: a barrier's own world does so, too.
            self._run.loop.at(now, PlayedInitialization._play_steps, self, parked)
        return wait_readable(nap)

    def _play_steps(self, parked: "_ParkedRanks") -> None:
        """Play all steps for the parked ranks. An exception ends the run as a failure of the rank
        that came last.
        """
        try:
            times = self._play_all(parked)
        except Exception as error:  # the schedule may be the user's own code
            self._run.rank_failed(self._run.ranks[int(parked.starts.argmax())], error)
            return
        for slot, finish in enumerate(times.tolist()):
            self._run.loop.at(finish, Nap.end, parked.waiting[slot])

    def _play_all(self, parked: "_ParkedRanks") -> Times:
        """Play everything after the formation, and return when each rank has finished."""
        trace, times = self._run.trace, self._play_steps_in_order(self._bootstrap, parked.starts)
        _add_spans(trace, BOOTSTRAP, NO_PEERS, parked.began, times)
        for timer, steps in self._timers:
            if timer != REST:
                trace.phase(timer)  # an outer phase is always numbered before those within it
            since, times = times, self._play_steps_in_order(steps, times)
            if timer != REST:
                _add_spans(trace, timer, NO_PEERS, since, times)
        return times

    def _play_steps_in_order(self, steps: list[Step], times: Times) -> Times:
        """Play these steps one after another, and return when each rank has finished the last.
        `times` has when each rank begins.
        """
        for step in steps:
            since, peers = times, NO_PEERS
            match step:
                case Gather():
                    times = self._gather_at_once(self._calls[step.phase], since)
                    peers = np.roll(np.arange(len(since), dtype=np.int32), 1)
                case Local():
                    times = since + self._setup.charges[step.phase]
                case Barrier():
                    if not self._has_barrier:
                        continue
                    times = self._barrier_at_once(since)
            _add_spans(self._run.trace, step.phase, peers, since, times)
        return times

    def _gather_at_once(self, call: GatherCall, since: Times) -> Times:
        """Play an AllGather, and return when each rank has finished it. `since` has when each rank
        begins.
        """
        finish, cpu_s = self._play_rounds(call.gather, since)
        call.began_s, call.ended_s, call.left = float(since.min()), float(finish.max()), 0
        for network, free_at in zip(self._run.networks, finish.tolist(), strict=True):
            network.cpu.free_at = free_at
            network.cpu.busy_s += cpu_s
        return finish

    def _barrier_at_once(self, since: Times) -> Times:
        """Simulate the barriers of all hosts, and return when each rank has passed its own. `since`
        has when each rank begins.
        """
        assert self._barriers is not None
        networks, starts = self._run.networks, since.tolist()
        finish: list[float] = []
        while len(finish) < len(starts):
            members = host_of(len(finish), self._extent)
            of_host = slice(members.start, members.stop)
            finish += self._barriers.play(networks[of_host], starts[of_host], starts[of_host])
        return np.array(finish)

    def _address(self, listener: str, rank: int) -> Address:
        """Return the address of a rank's listener. All ranks are in this process."""
        return self._listeners[rank][self.plan.published.index(listener)].address


class _ParkedRanks:
    """The ranks that have reached a step which is played for all ranks at once."""

    def __init__(self, n: int) -> None:
        """Begin without a rank; `n` is the number of ranks to expect."""
        self.began, self.starts = np.zeros(n), np.zeros(n)
        self.waiting: dict[int, Nap] = {}

    def reach(self, slot: int, now: float) -> Nap:
        """Park a rank, and return the awaitable on which it sleeps."""
        self.starts[slot] = now
        nap = self.waiting[slot] = Nap()
        return nap

    def is_complete(self) -> bool:
        """Return whether all ranks have come."""
        return len(self.waiting) == len(self.starts)


def _add_spans(trace: Trace, name: str, peers: Peers, begins: Times, ends: Times) -> None:
    """Add a span of the phase `name` for each rank."""
    phase = trace.phase(name)
    np.frombuffer(trace.wall[phase])[:] += ends - begins
    if trace.spans is not None:
        peers = np.ascontiguousarray(np.broadcast_to(peers, begins.shape))
        trace.spans.add_each(phase, peers.data, begins.data, ends.data)


def is_played(spec: Spec, setting: Setting, gather: Gather) -> bool:
    """Return whether this AllGather is played in rounds and not simulated event by event. Rounds
    assume that every rank has a CPU of its own.
    """
    n = spec.nranks
    if setting.sharing or gather.schedule.peers(n):
        return False
    return n * gather.rounds(n, spec.steps) > setting.played_above
