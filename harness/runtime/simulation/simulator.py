"""Simulates a run in virtual time: the same ranks, roots and stores as in a real run, on a modelled
cluster and in this one process.

Each rank, root and store is simulated as a process with a CPU of its own. What they did is reported
in the same form as in a measured run.
"""

import asyncio
import hashlib
import inspect
import random
from array import array
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import numpy as np

from emucoll.errors import Deadlock, EmucollError, UsageError
from emucoll.harness.results.schema import FullQueue
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.failure.accept_queues import fullest_queues
from emucoll.harness.runtime.failure.deadlock import join_stacks
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.signals import interrupt_between_events
from emucoll.harness.runtime.processes.skip_cleanup import abandon, may_abandon, pause_gc
from emucoll.harness.runtime.ranks.fault_injection import RankFaults
from emucoll.harness.runtime.ranks.rank_report import report_ranks
from emucoll.harness.runtime.ranks.server_report import report_servers
from emucoll.harness.runtime.ranks.stack_dump import offer_stacks
from emucoll.harness.runtime.ranks.stacks import report_stacks
from emucoll.harness.runtime.ranks.state import (
    CRASHED,
    NEVER_STARTED,
    START_SKEW,
    rank_failure_report,
    waiting_ranks,
)
from emucoll.harness.runtime.ranks.unawaited import report_missing_awaits
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.simulation.plan import PlayedInitialization
from emucoll.harness.runtime.state_machine import (
    DeadlineMissed,
    HarnessFailure,
    Interruption,
    RankFailure,
    Stage,
    Standstill,
    Trouble,
)
from emucoll.harness.spec.group_plan import phase_of
from emucoll.harness.spec.network_faults import HostFault, LinkFault, rule_of
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import RankFault
from emucoll.harness.spec.start_times import skew_s
from emucoll.net.base import Address
from emucoll.net.waits import DirectTask
from emucoll.rank import Job, Rank
from emucoll.servers.root import RootServer
from emucoll.servers.root_state import state_of_root
from emucoll.servers.store import StoreServer
from emucoll.sim.faults import Links
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.naps import until
from emucoll.sim.network import Serial, VirtualNetwork, VirtualWorld
from emucoll.sim.path import Path
from emucoll.sim.rounds import Noise, Times, wires
from emucoll.spans import PER_CLIENT, SpanLog
from emucoll.trace import IDLE, Timed, Unmetered
from emucoll.wire.nccl import UniqueId, root_ranks

MAX_STUCK_KEYS = 8
"""The largest number of the store's unset keys that a failed run reports."""
NOISE_DRAWS = 1 << 20
"""The number of random delays drawn beforehand, from which the rounds of a played AllGather take
theirs.
"""


class VirtualRun:
    """One simulated bring-up of a spec on a cluster."""

    def __init__(self, resolved: Resolved, setting: Setting, path: Path | None = None) -> None:
        """Prepare the simulation. `path` records what every process waits for, if it is given."""
        self.spec = spec = resolved.spec
        self.setting = setting
        self.loop = VirtualLoop(weak_s=min(60.0, spec.deadline_s))
        draws = random.Random(f"jitter {spec.seed}")
        jitter = partial(setting.jitter.draw, draws) if setting.jitter else None
        nhosts = int(setting.hosts.max()) + 1
        faults = [each for each in spec.inject if isinstance(each, HostFault | LinkFault)]
        rules = [rule for fault in faults if (rule := rule_of(fault, nhosts)) is not None]
        losses = random.Random(f"loss {spec.seed}")
        links = Links(rules, losses.random) if rules else None
        self.world = VirtualWorld(self.loop, setting.costs, jitter, links, path)
        self._slow_hosts = {
            each.host: each.factor or 1.0
            for each in faults
            if isinstance(each, HostFault) and each.what == "slow"
        }
        self.resolved = resolved
        self.plan = self.resolved.plan
        self.trace = Unmetered(spec.nranks, self.loop.time)
        self._served: SpanLog | None = None
        """The spans of what roots did; None if nothing is recorded."""
        if spec.is_recorded:
            self.trace.spans = SpanLog(spec.nranks)
            self._served = SpanLog(spec.nranks, PER_CLIENT)
        if path is not None:
            self.trace.moved = partial(self._note_phase_change, path)
        self.faults = RankFaults(spec, self.plan)
        self.wiring = wires(setting.hosts, setting.costs)
        self.noise = _noise(spec.seed, setting.jitter) if setting.jitter else None
        self.outcome = Outcome(stage=Stage.FORMING)
        self.charges = charges_of(self.resolved, setting)
        self.ranks: list[Rank] = []
        self.networks: list[VirtualNetwork] = []
        self.totals = array("d", bytes(8 * spec.nranks))
        """The total time of each rank that has finished, in seconds."""
        self.formed = self.done = 0
        """The numbers of ranks that have formed and that have finished."""
        self.last_done: int | None = None
        """The rank that finished last."""
        self.on_rounds: Callable[[int], object] = lambda rounds: None
        """A function that receives the number of further rounds of an AllGather that have been
        played.
        """
        self.roots: list[RootServer] = []
        self.root_networks: list[VirtualNetwork] = []
        self.store: StoreServer | None = None
        self.store_network: VirtualNetwork | None = None
        self._tasks: list[tuple[Rank, DirectTask]] = []
        self._job: Job | None = None
        self._serving: list[DirectTask] = []
        self._troubled: asyncio.Future[None] | None = None
        """Completed as soon as the run has met trouble."""

    def run(self) -> Outcome:
        """Simulate the run until it is completed or fails, and return its outcome. Ctrl-C and
        SIGTERM end it with an outcome, too.
        """
        with (
            pause_gc(),
            report_missing_awaits(self._fail_forgotten_await),
            interrupt_between_events(self.loop, self._interrupt),
            offer_stacks(lambda answer: answer(join_stacks(self._stacks()))),
        ):
            runner = asyncio.Runner(loop_factory=lambda: self.loop)
            try:
                runner.run(self._run())
            except Deadlock as error:
                self._note_standstill(error)
            except KeyboardInterrupt:
                self._note_interruption()
                if may_abandon():
                    abandon((self, runner))
                    return self.outcome
                self._cancel_ranks()
            with suppress(Deadlock):  # raised if ranks go on waiting after they were cancelled
                runner.close()
        return self.outcome

    async def _run(self) -> None:
        """Run all processes, then stop those that are left and report what the servers did."""
        try:
            await self._run_all()
        finally:
            tasks = [*(task for _, task in self._tasks), *self._serving]
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._report_servers()

    async def _run_all(self) -> None:
        """Start all servers and ranks, and wait for the last rank, or for trouble."""
        spec = self.spec
        draws = random.Random(f"virtual {spec.seed}")
        jitter = random.Random(spec.seed * 1_000_003)
        shared = {rank: Serial() for ranks in self.setting.sharing for rank in ranks[:1]}
        for ranks in self.setting.sharing:
            shared |= dict.fromkeys(ranks, shared[ranks[0]])
        for r, host in enumerate(self.setting.hosts.tolist()):
            slow = self.faults.slowdown_factor(r) * self._slow_hosts.get(host, 1.0)
            network = self.world.network(host, shared.get(r) or Serial(slow))
            self.networks.append(network)
            self.ranks.append(Rank(r, r, network, self.world.clock, self.trace, jitter))
        job = self._job = self._start_servers(draws)
        initialization = PlayedInitialization(self, job)
        self._troubled = self.loop.create_future()
        if initialization.formed_s is None:
            everybody = self._start_ranks(initialization)
        else:
            everybody = asyncio.create_task(
                self._play_ranks(initialization, initialization.formed_s)
            )
        ends: set[asyncio.Future[Any]] = {everybody, self._troubled}
        self.loop.end_at(spec.deadline_s, self._miss_deadline)
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if self.done < spec.nranks and not self._troubled.done():
            await self._troubled  # a rank is missing: wait for the deadlock or the deadline
        if not self._troubled.done():
            self.outcome.finished["worker 0"] = self._finished_message(initialization)

    def _start_ranks(self, initialization: PlayedInitialization) -> asyncio.Future[Any]:
        """Start a task for each rank, and return a future that is done when all are."""
        for rank in self.ranks_in_start_order():
            if not self._never_starts(rank):
                task = DirectTask(self._run_rank(rank, initialization))
                self._tasks.append((rank, task))
                self._schedule_crash(rank, task)
        return asyncio.gather(*(task for _, task in self._tasks), return_exceptions=True)

    async def _play_ranks(self, initialization: PlayedInitialization, formed_s: Times) -> None:
        """Let the time of ranks pass whose whole initialization is calculated."""
        await until(self.loop, float(formed_s.max()))
        self.formed, self.outcome.stage = self.spec.nranks, Stage.GATHERING
        self.outcome.formation_s = self.loop.time()
        try:
            ends_s = initialization.play_after(formed_s)
        except Exception as error:  # the schedule may be the user's own code
            self.rank_failed(self.ranks[int(formed_s.argmax())], error)
            return
        await until(self.loop, float(ends_s.max()))
        np.frombuffer(self.totals)[:] = ends_s
        self.done, self.last_done = self.spec.nranks, int(ends_s.argmax())

    def ranks_in_start_order(self) -> list[Rank]:
        """Return the ranks in the order in which a worker starts them: those first that all others
        wait for.
        """
        if self.plan.front is None:
            return self.ranks
        nroots = max(1, self.resolved.nroots)
        leaders = set(self.plan.front.leaders(self.spec.nranks, nroots))
        return sorted(self.ranks, key=lambda rank: rank.rank not in leaders)

    def _never_starts(self, rank: Rank) -> bool:
        """Return whether an injected fault keeps the rank from starting; if so, its phase says
        that.
        """
        never = self.faults.never_starts(rank.rank)
        if never:
            rank.phase = self.trace.phase(NEVER_STARTED)
        return never

    # -- servers

    def _start_servers(self, draws: random.Random) -> Job:
        """Start the roots and the store that the run needs, and return what ranks have to know to
        join.
        """
        spec, formation = self.spec, self.plan.formation
        n, layout = spec.nranks, formation.check_in
        nroots = self.resolved.nroots
        ids = [
            self._start_root(
                draws, n, iroot, nroots, root_ranks(n, nroots, iroot).start, self._served
            )
            for iroot in range(nroots)
        ]
        self.group_ids = tuple(
            self._start_root(draws, *root) for root in self.resolved.groups.roots
        )
        store = self._start_store() if "store" in self.resolved.servers else None
        return self.resolved.job(
            magic=ids[0].magic if ids else draws.getrandbits(64),
            comm=f"{draws.getrandbits(32):08x}",
            store=store,
            roots=tuple(ids),
            check_in=layout if ids or self.group_ids else None,
        )

    def _start_root(
        self,
        draws: random.Random,
        nranks: int,
        iroot: int,
        nroots: int,
        owner: int,
        spans: SpanLog | None = None,
    ) -> UniqueId:
        """Start a root on the host of rank `owner`, which creates its unique id, with a CPU core of
        its own. The roots of process groups record no `spans`, because their ranks are numbered
        within the group.
        """
        layout = self.plan.formation.check_in
        network = self.world.network(int(self.setting.hosts[owner]))
        magic = draws.getrandbits(64)
        root = RootServer(
            network,
            self.world.clock,
            state_of_root(layout, nranks, iroot, nroots),
            magic,
            layout,
            self.spec.handshake_s,
            spans=spans,
            number=iroot,
        )
        listener = network.listen()
        self.roots.append(root)
        self.root_networks.append(network)
        self._serve(root.serve(listener, self.spec.deadline_s), "root")
        return UniqueId(magic, listener.address)

    def _start_store(self) -> Address:
        """Start the store on a host of its own, and return its address."""
        network = self.world.network(host=-1)
        if network.costs.store_read_s is not None:
            network.costs = replace(network.costs, recv_s=network.costs.store_read_s)
        listener = network.listen()
        self.store, self.store_network = (
            StoreServer(self.world.clock, self.spec.handshake_s),
            network,
        )
        self._serve(self.store.serve(listener), "store")
        return listener.address

    def _serve(self, serving: Awaitable[None], name: str) -> None:
        """Run a server; if it fails, the run ends with its error."""

        async def guarded() -> None:
            try:
                await serving
            except EmucollError as error:
                if self.outcome.trouble is None:
                    self._fail(HarnessFailure(f"the {name} failed: {error}"))

        self._serving.append(DirectTask(guarded()))

    # -- ranks

    async def _run_rank(self, rank: Rank, initialization: PlayedInitialization) -> None:
        """Run one rank from its start to its end."""
        late_s = skew_s(self.spec.start_skew, rank.rank, self.spec.seed)
        if late_s:
            with rank.span(START_SKEW):
                await self.world.clock.sleep(late_s)
        rank.phase = self.trace.phase(IDLE)
        began = self.loop.time()
        try:
            await initialization.run(rank)
        except Exception as error:
            self.rank_failed(rank, error)
            return
        self.totals[rank.slot] = self.loop.time() - began
        self.done += 1
        self.last_done = rank.rank

    def _note_phase_change(self, path: Path, rank: Timed) -> None:
        """Record in `path` that the rank has entered another phase."""
        network = self.networks[rank.slot]
        name = self.trace.names[rank.phase]
        now = self.loop.time()
        path.enter(network.number, name, now, network.cpu.done_s(now))

    def _fail_forgotten_await(self, error: UsageError) -> None:
        """End the run with `error`, which says that the running rank's code did not await a
        coroutine. If no rank is running, nothing happens.
        """
        running: object = asyncio.current_task(self.loop)
        for rank, task in self._tasks:
            if task is running:
                self.rank_failed(rank, error)

    def rank_failed(self, rank: Rank, error: Exception) -> None:
        """End the run with the exception that a rank's code raised."""
        if self.outcome.trouble is None:
            if self.spec.leave is not None:
                self.outcome.waiting["worker 0"] = waiting_ranks(
                    self.ranks, self.trace, self.totals
                )
            self._fail(RankFailure("worker 0", rank_failure_report(rank, error), self.loop.time()))

    def _schedule_crash(self, rank: Rank, task: DirectTask) -> None:
        """Let the rank crash at the injected time, if such a fault was injected: its process ends,
        and the kernel resets its connections.
        """

        def crash(rank: Rank, _: None) -> None:
            if not task.done():
                task.cancel()
                rank.phase, rank.peer = self.trace.phase(CRASHED), None
                self.networks[rank.slot].close()

        for fault in self.spec.inject:
            if isinstance(fault, RankFault) and fault.what == "crash" and fault.rank == rank.rank:
                self.loop.at(fault.at_s or 0.0, crash, rank)

    async def note_formed(self, rank: Rank) -> None:
        """Count a rank that has formed. It goes on at once, as in NCCL."""
        self.formed += 1
        if self.formed == self.spec.nranks:
            self.outcome.formation_s = self.loop.time()
            self.outcome.stage = Stage.GATHERING

    def _fail(self, trouble: Trouble) -> None:
        """End the run with this trouble."""
        self.outcome.trouble = trouble
        if self._troubled is not None and not self._troubled.done():
            self._troubled.set_result(None)

    def _interrupt(self) -> None:
        """End the run between two events. If this process exits after an interrupted run, an
        exception ends the run at once; otherwise every rank is cancelled.
        """
        if may_abandon():
            raise KeyboardInterrupt
        self._note_interruption()
        self._cancel_ranks()

    def _cancel_ranks(self) -> None:
        """Cancel all ranks. Those that have not begun never do."""
        for _, task in self._tasks:
            task.cancel()

    def _note_interruption(self) -> None:
        """End the run as interrupted, with the progress it had made."""
        outcome = self.outcome
        outcome.progress["worker 0"] = m.Progress(
            phases={}, checked_in=0, formed=self.formed, gathered=self.done, share=0.0
        )
        self._fail(Interruption(outcome.stage))

    def _miss_deadline(self) -> None:
        """End the run because its deadline has passed."""
        if self.outcome.trouble is None:
            self._note_waiting()
            self._fail(DeadlineMissed(self.outcome.stage))

    def _note_standstill(self, error: Deadlock) -> None:
        """End the run because no event is left that could wake a waiting rank."""
        if self.outcome.trouble is None:
            self._note_waiting()
            self.outcome.trouble = Standstill(error.at_s)

    def _note_waiting(self) -> None:
        """Record which peer each rank waits for, and the store's keys that clients wait for."""
        self.outcome.waiting["worker 0"] = waiting_ranks(self.ranks, self.trace, self.totals)
        self.outcome.stacks = self._stacks()
        if self.store is not None:
            self.outcome.stuck_keys = self.store.state.stuck_waits()[:MAX_STUCK_KEYS]

    def _stacks(self) -> dict[str, m.RankStacks]:
        """Return where the ranks wait, as the report of a single worker. Nothing is changed, so a
        signal handler may call this in the middle of an event.
        """
        if self._job is None:
            return {}
        tasks = {rank.slot: task for rank, task in self._tasks}
        running = inspect.currentframe()
        return {"worker 0": report_stacks(self.ranks, 0, tasks, self.totals, self._job, running)}

    def name_of(self, process: int) -> str:
        """Return the name of a process, `rank 7`, `root 0`, `group root 0` or `store`, from its
        number in the simulated world.
        """
        if process < self.spec.nranks:
            return f"rank {process}"
        for number, network in enumerate(self.root_networks):
            if network.number == process:
                of_group = number - self.resolved.nroots
                return f"root {number}" if of_group < 0 else f"group root {of_group}"
        return "store"

    # -- what came of it

    def _finished_message(self, initialization: PlayedInitialization) -> m.Finished:
        """Return the report of all ranks, in the form of a worker's."""
        work = self._work(self.networks)
        return report_ranks(
            self.trace,
            initialization,
            self.totals,
            msgspec.structs.replace(
                work,
                messages=(work.messages or 0) + initialization.played_messages,
                bytes=(work.bytes or 0) + initialization.played_bytes,
            ),
            ranks=self.spec.nranks,
            skewed=self.spec.start_skew is not None,
            began=0.0,
            ended=self.loop.time(),
            cpu_s={},
            peak_descriptors=max(network.peak_descriptors for network in self.networks),
            held_descriptors=sum(network.held_descriptors for network in self.networks),
        )

    def _work(self, networks: list[VirtualNetwork]) -> Work:
        """Return the work of the processes that these networks belong to."""
        counters = [network.counters for network in networks]
        return Work(
            messages=sum(each.messages for each in counters),
            bytes=sum(each.bytes_sent for each in counters),
            connections=sum(each.connects for each in counters),
            retries=0,
            cpu_s=sum(network.cpu.busy_s for network in networks),
        )

    def _report_servers(self) -> None:
        """Add the reports of the roots and the store to the outcome."""
        servers = self.outcome.servers
        if self.roots:
            work = self._work(self.root_networks)
            servers["root"] = report_servers(self.roots, work, self._served)
        if self.store is not None and self.store_network is not None:
            servers["store"] = report_servers([self.store], self._work([self.store_network]))

    def full_queues(self) -> list[FullQueue]:
        """Return the accept queues that were too short."""
        return fullest_queues(
            FullQueue(
                who=self.name_of(listener.network.number),
                backlog=listener.backlog,
                dropped_syns=dropped,
            )
            for listener, dropped in self.world.dropped_syns.items()
        )

    def digest(self) -> str:
        """Return a hash of every rank's time in every phase and of everything that was sent. It is
        the same for equal runs.
        """
        digest = hashlib.blake2b(digest_size=16)
        for name, wall in zip(self.trace.names, self.trace.wall, strict=True):
            digest.update(name.encode() + b"\0" + wall.tobytes())
        digest.update(self.totals.tobytes())
        for network in self.world.networks:
            counters = network.counters
            sent = (counters.messages, counters.bytes_sent, counters.connects, network.cpu.busy_s)
            digest.update(repr(sent).encode())
        digest.update(repr((self.loop.events, self.loop.time())).encode())
        return digest.hexdigest()


def _noise(seed: int, jitter: Jitter) -> Noise:
    """Return the source of the random delays in the rounds of played AllGathers."""
    draws = np.random.default_rng(seed)
    pool = jitter.draw_many(draws, NOISE_DRAWS)
    return Noise(pool, lambda below, count: draws.integers(below, size=count))


def charges_of(resolved: Resolved, setting: Setting) -> dict[str, float]:
    """Return the seconds of a rank's local work, and of one call of `new_group`, by phase."""
    extent = resolved.extent
    calls = {
        phase_of(kind, "calls"): setting.new_group_s(sum(kind.sizes) / kind.count)
        for kind in resolved.spec.groups
        if resolved.groups.is_called
    }
    return calls | {
        local.phase: local.work.iterations(local.extent or extent)
        * local.work.calls(extent)
        * setting.loops_s.get(local.work.name, setting.iteration_s)
        for local in resolved.local_work
    }
