"""Builds the processes of a simulated run: its ranks, roots and store, each with a CPU of its own
on a modelled network. `emucoll.harness.runtime.simulation.simulator` takes them through the run.
"""

import asyncio
import random
from array import array
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import ClassVar

import numpy as np

from emucoll.errors import EmucollError
from emucoll.formation.host_leaders import HostLeaders
from emucoll.harness.exit_codes import WRONG
from emucoll.harness.results.schema import FullQueue
from emucoll.harness.runtime.failure.accept_queues import fullest_queues
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.fault_injection import RankFaults
from emucoll.harness.runtime.ranks.state import (
    rank_failure_report,
    waiting_ranks,
)
from emucoll.harness.runtime.simulation.ring_check import VirtualRingCheck
from emucoll.harness.runtime.state_machine import (
    Failure,
    HarnessFailure,
    RankFailure,
    Rejection,
    Stage,
)
from emucoll.harness.spec.faults import STORE_HOST, HostDead, HostSlow, Outage
from emucoll.harness.spec.group_plan import group_phase_name
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.harness.spec.resolved import Resolved
from emucoll.loading import is_path
from emucoll.net.base import Address, Channel
from emucoll.net.counters import Counters
from emucoll.net.kernel_limits import STORE_BACKLOG
from emucoll.net.waits import DirectTask
from emucoll.plans.steps import Lookup
from emucoll.rank import Job, Rank, Ring
from emucoll.servers.root import RootServer
from emucoll.servers.root_state import state_of_root
from emucoll.servers.store import StoreServer
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.faults import Links
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import Serial, VirtualNetwork, VirtualWorld
from emucoll.sim.path import Path
from emucoll.sim.rounds import Noise, Times, latencies_between, wires
from emucoll.sim.script_path import ScriptTimes
from emucoll.spans import PER_CLIENT, SpanLog
from emucoll.trace import Timed, Unmetered
from emucoll.wire.nccl import UniqueId, root_ranks
from emucoll.wire.tcpstore import Op, Request

WORKER = "worker 0"
"""The name under which all ranks are reported, as if one worker had run them."""
NOISE_POOL_SIZE = 1 << 20
"""The number of random delays that are sampled beforehand for the vectorized AllGathers."""


class SimulatedCluster:
    """The clock, network, ranks and servers of one simulated run, and its outcome so far."""

    loop_type: ClassVar[type[VirtualLoop]] = VirtualLoop
    world_type: ClassVar[type[VirtualWorld]] = VirtualWorld

    def __init__(self, resolved: Resolved, setting: Setting, path: Path | None = None) -> None:
        """Build the event loop, the network and the counters. Ranks and servers are created when
        the run starts. If `path` is given, it records what every process waits for, so that the
        critical path can be found.
        """
        self.spec = spec = resolved.spec
        self.resolved, self.plan, self.setting = resolved, resolved.plan, setting
        # Timeouts of `weak_s` or more count as deadlines: if only those remain, the run has hung.
        # The user's code may expect its own timeouts, so all of those expire.
        weak_s = (
            spec.deadline_s if resolved.workload.makes_own_calls else min(60.0, spec.deadline_s)
        )
        self.loop = self.loop_type(weak_s=weak_s)
        self._id_rng = random.Random(f"virtual {spec.seed}")
        jitter_rng, loss_rng = (
            random.Random(f"jitter {spec.seed}"),
            random.Random(f"loss {spec.seed}"),
        )
        jitter = partial(setting.jitter.draw, jitter_rng) if setting.jitter else None
        nhosts = int(setting.hosts.max()) + 1
        rules = [rule for fault in spec.inject if (rule := fault.network_rule(nhosts)) is not None]
        pauses_s = [fault.back_s or 0.0 for fault in spec.faults(Outage) if fault.what == "pause"]
        kills_hosts = any(fault.what == "dead" for fault in spec.faults(Outage))
        links = Links(rules, loss_rng.random) if rules or pauses_s or kills_hosts else None
        self.store_handshake_s = spec.handshake_s + sum(pauses_s)
        """A store that is paused must not take the silence of its clients for their fault."""
        self.world = self.world_type(self.loop, setting.costs, jitter, links, path)
        self.world.notes_lines = resolved.has_users_formation
        # Timing. The trace has no CPU times, since this thread's say nothing about a rank's.
        self.trace = Unmetered(spec.nranks, self.loop.time)
        self._root_spans: SpanLog | None = None
        if spec.is_recorded:
            self.trace.spans = SpanLog(spec.nranks)
            self._root_spans = SpanLog(spec.nranks, PER_CLIENT)
        if path is not None:
            self.trace.moved = partial(self._note_phase_change, path)
        # What the ranks' steps cost.
        self.faults = RankFaults(spec, self.plan)
        self.wiring = wires(setting.hosts, setting.costs)
        """The latencies between ranks, for the vectorized AllGathers."""
        self.noise = _make_noise(spec.seed, setting.jitter) if setting.jitter else None
        self.charges = local_work_seconds(resolved, setting)
        self.on_rounds: Callable[[int], object] = lambda rounds: None
        """Called with the number of rounds by which a vectorized AllGather has advanced."""
        self.on_script: Callable[[ScriptTimes], object] = lambda times: None
        """Called when the times of an AllGather that is written as a coroutine were computed."""
        # The processes.
        self.ranks: list[Rank] = []
        self.networks: list[VirtualNetwork] = []
        """The network interface and CPU of each rank."""
        self.roots: list[RootServer] = []
        self.root_networks: list[VirtualNetwork] = []
        self.group_ids: tuple[UniqueId, ...] = ()
        self.store: StoreServer | None = None
        self.crashed_stores: list[StoreServer] = []
        self._store_task: DirectTask | None = None
        self._store_address: Address | None = None
        self.store_network: VirtualNetwork | None = None
        self._server_tasks: list[DirectTask] = []
        # The progress so far.
        self.outcome = Outcome(stage=Stage.FORMING, forms_ring=resolved.workload.forms_ring)
        self.totals = array("d", [0.0]) * spec.nranks
        """The total time of each rank in seconds; 0 until it has finished."""
        self.done = 0
        """The number of ranks that have finished, or that a program has lost for good."""
        self.formed = 0
        """The number of ranks that have formed the ring."""
        self.computing_until_s: dict[int, float] = {}
        """When each rank of a formation is done with what it has computed, if that is charged."""
        self.formation_counters = Counters()
        """What the ranks of a user's formation have done, each until it had formed."""
        self.formed_at_s = array("d", [0.0]) * spec.nranks
        """When each rank that runs has formed it."""
        self._ring_check = VirtualRingCheck(spec.nranks)
        self._failed: asyncio.Future[None] = self.loop.create_future()

    def may_do_without_ranks(self) -> bool:
        """Return whether the ranks need to be created only if they turn out to run. Creating them
        takes longer than computing their times.
        """
        needs_ranks = self.spec.groups or self.world.path is not None
        return self.setting.times_only and self.resolved.workload.forms_ring and not needs_ranks

    def create_ranks(self) -> None:
        """Create every rank with its CPU, unless that is done. The ranks do not run yet."""
        if self.ranks:
            return
        self.world.next_number = 0
        rng = random.Random(self.spec.seed * 1_000_003)
        host_factors = {fault.host: fault.factor for fault in self.spec.faults(HostSlow)}
        shared_cpus: dict[int, Serial] = {}
        for ranks_on_one_cpu in self.setting.sharing:
            shared_cpus |= dict.fromkeys(ranks_on_one_cpu, Serial())  # Serial models one CPU
        for number, host in enumerate(self.setting.hosts.tolist()):
            slowdown = self.faults.slowdown_factor(number) * host_factors.get(host, 1.0)
            network = self.world.network(host, cpu=shared_cpus.get(number) or Serial(slow=slowdown))
            self.networks.append(network)
            # There is only one worker, so a rank's slot in it (the second argument) is its number.
            self.ranks.append(Rank(number, number, network, self.world.clock, self.trace, rng))

    def start_order(self) -> list[int]:
        """Return the ranks in the order in which a worker starts them: first the leaders of the
        framework's start-up, for which all others wait.
        """
        ranks = range(self.spec.nranks)
        if (startup := self.plan.front) is None:
            return list(ranks)
        nroots = max(1, self.resolved.nroots)
        leaders = set(startup.leaders(self.spec.nranks, nroots))
        return sorted(ranks, key=lambda rank: rank not in leaders)

    def store_latencies_s(self) -> Times:
        """Return the latency between each rank and the store."""
        return latencies_between(self.setting.hosts, STORE_HOST, self.world.costs)

    def _start_servers(self) -> Job:
        """Start the roots and the store that the run needs, and return what ranks have to know to
        join.
        """
        n, nroots = self.spec.nranks, self.resolved.nroots
        self.world.next_number = n  # servers come after the ranks, which may not exist yet
        first_ranks = [root_ranks(n, nroots, iroot).start for iroot in range(nroots)]
        unique_ids = tuple(
            self._start_root(n, iroot, nroots, owner=first_rank, spans=self._root_spans)
            for iroot, first_rank in enumerate(first_ranks)
        )
        # The roots of process groups record no spans: their ranks are numbered within the group.
        self.group_ids = tuple(
            self._start_root(root.nranks, root.iroot, root.nroots, owner=root.owner)
            for root in self.resolved.groups.roots
        )
        job = self.resolved.job(
            # The magic number marks the job's connections. Without a root's id it is made up.
            magic=unique_ids[0].magic if unique_ids else self._id_rng.getrandbits(64),
            comm=f"{self._id_rng.getrandbits(32):08x}",
            store=self._start_store() if "store" in self.resolved.servers else None,
            roots=unique_ids,
            check_in=self.plan.formation.check_in if self.roots else None,
        )
        if self.setting.times_only and not self.plan.gathers:
            job = replace(job, keeps_store=True)  # a lookup may be continued from this simulation
        if (path := self.world.path) is not None:
            job.host_names.on_wake = partial(self._follow_listener, path)
        if self.resolved.has_computed_formation:  # any other keeps its own retries
            return replace(job, backoff=partial(self.setting.limits.backoff, self.plan.formation))
        return job

    def _follow_listener(self, path: Path, rank: int, listening_rank: int) -> None:
        """Record that a rank has waited for another one to listen at a name."""
        now = self.loop.now
        cause = path.close(listening_rank, now, self.networks[listening_rank].cpu.done_s(now))
        self.networks[rank].woken(path, cause)

    def _start_root(
        self, nranks: int, iroot: int, nroots: int, owner: int, spans: SpanLog | None = None
    ) -> UniqueId:
        """Start root `iroot` of a communicator of `nranks` ranks, and return its unique id. It runs
        on the host of rank `owner`, which creates that id, with a CPU core of its own.
        """
        spec, check_in_layout = self.spec, self.plan.formation.check_in
        network = self.world.network(int(self.setting.hosts[owner]))
        state = state_of_root(check_in_layout, nranks, iroot, nroots)
        magic = self._id_rng.getrandbits(64)
        root = RootServer(
            network,
            self.world.clock,
            state,
            magic,
            check_in_layout,
            spec.handshake_s,
            spans=spans,
            number=iroot,
        )
        listener = network.listen()
        self.roots.append(root)
        self.root_networks.append(network)
        self._server_tasks.append(
            DirectTask(self._serve("root", root.serve(listener, spec.deadline_s)))
        )
        return UniqueId(magic, listener.address)

    def _start_store(self) -> Address:
        """Start the store on a host of its own, and return its address."""
        network = self.store_network = self.world.network(STORE_HOST)
        # A read may cost a store more than a rank, since it includes looking up the keys.
        if network.costs.store_read_s is not None:
            network.costs = replace(network.costs, recv_s=network.costs.store_read_s)
        return self._serve_store(network)

    def _serve_store(self, network: VirtualNetwork) -> Address:
        listener = network.listen(STORE_BACKLOG, self._store_address)
        self.store = self._make_store(network)
        is_users = self.resolved.workload.makes_own_calls or is_path(self.spec.formation)
        if is_users or isinstance(self.plan.formation, HostLeaders):
            self.store.on_batch = self._charge_batch
        self._store_task = DirectTask(self._serve("store", self.store.serve(listener)))
        self._server_tasks.append(self._store_task)
        self._store_address = listener.address
        return listener.address

    def _charge_batch(self, channel: Channel, request: Request) -> None:
        """Keep the store's CPU busy with the keys of a user's request. emucoll's own lookup of
        addresses is left out, so that it costs the same after every formation.
        """
        assert isinstance(channel, VirtualChannel)
        for step in self.plan.steps:
            if isinstance(step, Lookup) and self.plan.has_store_lookup:
                client = self.ranks[channel.peer.network.number]
                if self.trace.names[client.phase] == step.phase:
                    return
        assert self.store is not None
        is_read = request.op is Op.MULTI_GET
        value_bytes = self.store.state.value_bytes(request.keys) if is_read else 0
        seconds = channel.network.costs.batch.store_s(request, value_bytes)
        channel.network.cpu.spend(self.loop.time(), seconds)

    @property
    def is_store_up(self) -> bool:
        """True if the run has a store that has not crashed."""
        return self._store_task is not None

    def crash_store(self) -> None:
        """End the store's process, which loses its keys and closes its connections."""
        assert self._store_task is not None and self.store_network is not None
        self._store_task.cancel()
        self._store_task = None
        self.store_network.close(resets=False)

    def restart_store(self) -> None:
        """Start an empty store at the address of the one that has crashed."""
        assert self.store is not None and self.store_network is not None
        if not self.is_store_up:
            self.crashed_stores.append(self.store)
            self._serve_store(self.store_network)

    def cut_off(self, host: int) -> None:
        """Let nothing reach or leave a host from now on."""
        assert self.world.links is not None
        death = HostDead(host=host, at_s=self.loop.now)
        self.world.links.add(death.network_rule(int(self.setting.hosts.max()) + 1))

    def pause_store(self, seconds: float) -> None:
        """Let the store read nothing for some time. Its kernel still accepts connections."""
        assert self.world.links is not None
        all_hosts = range(STORE_HOST, int(self.setting.hosts.max()) + 1)
        store_host, now_s = range(STORE_HOST, STORE_HOST + 1), self.loop.now
        self.world.links.add_pause(store_host, all_hosts, now_s, now_s + seconds)

    def _make_store(self, network: VirtualNetwork) -> StoreServer:
        return StoreServer(self.world.clock, self.store_handshake_s)

    async def _serve(self, name: str, server: Awaitable[None]) -> None:
        """Run the root or the store; if it fails, the run ends with its error."""
        try:
            await server
        except EmucollError as error:
            if self.outcome.failure is None:
                self.fail(HarnessFailure(f"the {name} failed: {error}"))

    def before_fault(self) -> None:
        """Called just before a fault stops a process of a program."""

    def fail(self, failure: Failure) -> None:
        """End the run with this failure."""
        self.outcome.failure = failure
        if not self._failed.done():
            self._failed.set_result(None)

    def rank_failed(self, rank: Rank, error: BaseException) -> None:
        """End the run with the exception that a rank raised, unless the run has failed already."""
        if self.outcome.failure is None:
            # The logs and dumps that --leave writes show how far every rank had come.
            if self.spec.leave is not None:
                self.outcome.waiting[WORKER] = waiting_ranks(self.ranks, self.trace, self.totals)
            self.fail(RankFailure(WORKER, rank_failure_report(rank, error), self.loop.time()))

    def check_ring(self, rank: Rank, job: Job, ring: Ring) -> None:
        """End the run if a rank that has formed is not connected to its neighbours in `job`."""
        error = self._ring_check.find_mistake(rank, job, ring, self.name_of)
        if error is not None and self.outcome.failure is None:
            self.fail(Rejection(error, WRONG))

    def note_formed(self, count: int = 1) -> None:
        """Count ranks that have formed the ring. With the last one the AllGathers' stage begins."""
        self.formed += count
        if self.formed == self.spec.nranks:
            self.outcome.formation_s, self.outcome.stage = self.loop.time(), Stage.GATHERING

    def _note_phase_change(self, path: Path, rank: Timed) -> None:
        """Record in `path` that the rank has entered another phase."""
        network = self.networks[rank.slot]
        name = self.trace.names[rank.phase]
        now = self.loop.time()
        path.enter(process=network.number, phase=name, now=now, busy_s=network.cpu.done_s(now))

    def name_of(self, process: int) -> str:
        """Return the name of a process, `rank 7`, `root 0`, `group root 0` or `store`, from its
        number in the simulated world.
        """
        if process < self.spec.nranks:
            return f"rank {process}"
        for number, network in enumerate(self.root_networks):
            if network.number == process:
                nroots = self.resolved.nroots  # the roots of process groups come after these
                return f"root {number}" if number < nroots else f"group root {number - nroots}"
        return "store"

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


def _make_noise(seed: int, jitter: Jitter) -> Noise:
    """Return the source of the random delays in the rounds of vectorized AllGathers: a pool of
    delays that is sampled once, and a function that picks `count` random positions in it.
    """
    rng = np.random.default_rng(seed)
    pool = jitter.draw_many(rng, NOISE_POOL_SIZE)
    return Noise(pool, places=lambda below, count: rng.integers(below, size=count))


def local_work_seconds(resolved: Resolved, setting: Setting) -> dict[str, float]:
    """Return the seconds of a rank's local work, of its charged steps, and of one call of
    `new_group`, by phase.
    """
    seconds = resolved.charged_seconds(setting.costs)
    for kind in resolved.groups.called_kinds:
        mean_group_size = sum(kind.sizes) / kind.count
        seconds[group_phase_name(kind, "calls")] = setting.new_group_s(mean_group_size)
    for local in resolved.local_work:
        # A loop's length depends on its extent: the numbers of ranks, hosts and channels. Only the
        # loops of a process group have their own; the others have that of the whole job.
        iterations = local.work.total_iterations(local.extent or resolved.extent)
        iteration_s = setting.loops_s.get(local.work.name, setting.iteration_s)
        seconds[local.phase] = iterations * iteration_s
    return seconds
