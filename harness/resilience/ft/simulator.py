"""Run a fault-tolerant job in virtual time: the same coordinator, managers and ranks as over real
sockets, on a modelled cluster and in this process.

Every rank, every manager and the sender of a replica's heartbeats is a simulated process of its
own. When a replica is killed, its connections are reset. A paused replica reads and writes nothing
until it resumes. A deaf or mute one loses all packets in one direction, which TCP sends again at
growing intervals. No process is notified of these three.
"""

import asyncio
import dataclasses
import math
import random
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from emucoll.errors import EmucollError
from emucoll.faulttolerance.checkpoint import Checkpoint, is_due
from emucoll.faulttolerance.coordinator import Coordinator
from emucoll.faulttolerance.leader import run_heartbeats
from emucoll.faulttolerance.manager import Manager, QuorumTimeout
from emucoll.faulttolerance.replica import Replica
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.trainer import Trainer, Training
from emucoll.faulttolerance.views import BEGINNING, Limits, Policy
from emucoll.harness.resilience.ft.errors import describe_deadline
from emucoll.harness.resilience.ft.invariants import communication_limit_s
from emucoll.harness.resilience.ft.policy_guard import PolicyHung, guarded_policy
from emucoll.harness.resilience.ft.spec import (
    MAX_TIME_S,
    FtSpec,
    ReplicaFault,
    all_replicas,
    heal_s,
    heartbeat_s,
    kill_delay_s,
    kill_step,
    min_view_size,
    quorum_timeout_s,
)
from emucoll.harness.resilience.ft.state_machine import (
    EndJob,
    Instruction,
    Launch,
    Signal,
    Started,
    Wait,
)
from emucoll.harness.resilience.ft.tracker import History, IssuedView, JobTracker, WrongSum
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.processes.signals import interrupt_between_events
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.net.base import Address
from emucoll.net.waits import DirectTask
from emucoll.rank import Rank
from emucoll.sim.faults import Link, Links
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import VirtualClock, VirtualNetwork, VirtualWorld
from emucoll.trace import Unmetered
from emucoll.wire.replicas import Issued

COORDINATOR_HOST = -1
"""The number of the coordinator's host. Replicas' hosts are numbered from 0."""


class _PausableClock(VirtualClock):
    """A clock on which a sleep does not end while its process is paused."""

    paused_until_s = 0.0
    """When the process resumes; infinite if it never does."""

    async def sleep(self, s: float) -> None:
        """Suspend for `s` virtual seconds, and then for as long as the process is paused."""
        await super().sleep(s)
        while (left_s := self.paused_until_s - self.now()) > 0:
            await super().sleep(min(left_s, MAX_TIME_S))  # `left_s` is infinite in an endless pause


@dataclass(slots=True)
class _ReplicaProcesses:
    """The simulated processes of one incarnation of a replica."""

    heartbeat_clock: _PausableClock
    """A paused replica makes no heartbeats. If they were only held back like its other messages,
    they would still arrive when it is killed.
    """
    networks: list[VirtualNetwork] = field(default_factory=list)
    """The network access of each process. The first one sends the heartbeats."""
    tasks: list[DirectTask] = field(default_factory=list)

    def end(self) -> None:
        """End the processes. Their connections are reset, as the kernel does for a killed
        process.
        """
        for task in self.tasks:
            task.cancel()
        for network in self.networks:
            network.close()


class VirtualJob:
    """The simulation of one job."""

    def __init__(self, spec: FtSpec, cluster: Cluster) -> None:
        """Prepare the simulation of `spec` on `cluster`."""
        self.spec = spec
        self.loop = VirtualLoop()
        self._hosts_per_replica = math.ceil(spec.ranks_per_replica / cluster.gpus_per_host)
        self._ranks_per_host = cluster.gpus_per_host
        rng = random.Random(f"job {spec.seed}")
        # `jitter` samples a random extra delay of a message, if the cluster's model has any.
        jitter = partial(cluster.jitter.draw, rng) if cluster.jitter else None
        # A deaf replica receives nothing, and what a mute one sends is lost: both cut links.
        network_faults = [fault for fault in spec.inject if fault.what in ("deaf", "mute")]
        cut_links = [link for fault in network_faults for link in self._links_cut_by(fault)]
        # A pause adds its link rules later, when it begins. Only kills need none.
        needs_links = any(fault.what != "kill" for fault in spec.inject)
        links = Links(cut_links, rng.random) if needs_links else None
        # The invariants' limit on the time of a step assumes one bandwidth for every rank.
        costs = dataclasses.replace(cluster.costs(), intra_host_byte_s=None, link_byte_s=0.0)
        self.world = VirtualWorld(self.loop, costs, jitter, links)
        self._tracker = JobTracker(spec, self.loop.time, self._carry_out)
        self._tracker.history.communication_limit_s = communication_limit_s(
            spec, self.world.costs, cluster.jitter.mean_s
        )
        self._magic = rng.randbytes(8)
        """The bytes by which the job's processes recognize each other."""
        self._running: dict[int, _ReplicaProcesses] = {}
        """The running incarnation of each replica."""
        self._done: asyncio.Future[None] | None = None
        """The future that ends the simulation when it is resolved. None: the simulation has not
        begun.
        """
        self._coordinator_address: Address | None = None
        self._checkpoint: Checkpoint | None = None
        """The job's latest checkpoint. None: there is none yet."""

    def _replica_hosts(self, replica: int) -> range:
        return range(replica * self._hosts_per_replica, (replica + 1) * self._hosts_per_replica)

    def _all_hosts(self) -> range:
        """Return the numbers of all hosts: -1 for the coordinator's, then the replicas'."""
        return range(COORDINATOR_HOST, len(all_replicas(self.spec)) * self._hosts_per_replica)

    def _links_cut_by(self, fault: ReplicaFault) -> list[Link]:
        """Return the links that deafness or muteness cuts between a replica's hosts and all
        others.
        """
        assert fault.at_s is not None, "only a kill can be given in steps"
        affected, all_hosts = self._replica_hosts(fault.replica), self._all_hosts()
        # A link connects two ranges of hosts, so the other hosts take two: those on either side.
        below, above = range(all_hosts.start, affected.start), range(affected.stop, all_hosts.stop)
        until_s = None if fault.back_s is None else fault.at_s + fault.back_s  # None: for ever
        cut = partial(Link, cut_from_s=fault.at_s, cut_to_s=until_s, one_way=True)
        # A one-way link drops what `hosts` send to `others`.
        if fault.what == "deaf":
            return [cut(hosts=senders, others=affected) for senders in (below, above)]
        return [cut(hosts=affected, others=receivers) for receivers in (below, above)]

    def run(self) -> History:
        """Simulate the job until it completes, fails, times out or is interrupted by Ctrl-C or
        SIGTERM, and return its history.
        """
        with (
            pause_gc(),
            guarded_policy(self.spec.policy) as policy,
            interrupt_between_events(self.loop, self._interrupt),
            asyncio.Runner(loop_factory=lambda: self.loop) as runner,
        ):
            try:
                runner.run(self._run(policy))
            except KeyboardInterrupt:
                # A signal is normally handled between two events. It is raised like this only if
                # the event that was running took too long.
                self._interrupt()
        return self._tracker.history

    async def _run(self, policy: Policy) -> None:
        """Start the coordinator and the replicas, wait until the job ends, and count its work."""
        spec = self.spec
        self._done = self.loop.create_future()
        coordinator_network = self.world.network(COORDINATOR_HOST)
        limits = Limits(min_view_size(spec), spec.join_timeout_s, spec.heartbeat_timeout_s)
        coordinator = Coordinator(
            self.world.clock,
            QuorumState(policy, limits, last=BEGINNING),  # a new job has had no view yet
            self._magic,
            self._record_view,
            # In torchft a restarted replica has a new id, and so looks like another replica.
            fresh_ids=spec.policy == "torchft",
            # A job with checkpoints survives the loss of all replicas with its state.
            on_state_lost=None if spec.checkpoint_every else self._tracker.record_state_loss,
        )
        listener = coordinator_network.listen()
        self._coordinator_address = listener.address
        serving = DirectTask(self._fail_on_error("the coordinator", coordinator.serve(listener)))
        self.loop.end_at(spec.deadline_s, self._on_deadline)
        self._tracker.launch()
        self._tracker.handle_event(Started())
        try:
            await self._done
        finally:
            history = self._tracker.history
            history.ended_s = self.loop.time()
            replicas = self._running.values()
            # A replica's first network sends only heartbeats, which do not count as work.
            networks = [network for processes in replicas for network in processes.networks[1:]]
            connects = sum(network.counters.connects for network in networks)
            history.ranks = _count_work(networks, connects)
            history.coordinator = _count_work([coordinator_network], coordinator.connections)
            # End all simulated processes, and wait until they are gone.
            tasks = [serving]
            for processes in replicas:
                tasks += processes.tasks
                processes.end()
            serving.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _record_view(self, at_s: float, issued: Issued) -> None:
        members = tuple((member.replica, member.incarnation) for member in issued.members)
        self._tracker.history.views.append(IssuedView(at_s, issued.epoch, members))

    def _interrupt(self) -> None:
        """End the job because the user interrupted it."""
        self._tracker.history.interrupted = True
        self._end_simulation()

    def _on_deadline(self) -> None:
        """Fail the job because it has reached its deadline."""
        history = self._tracker.history
        history.failure = describe_deadline(self.spec)
        self._end_simulation()

    def _end_simulation(self) -> None:
        """End the simulation, unless it has ended already."""
        if self._done is not None and not self._done.done():
            self._done.set_result(None)

    # -- instructions

    def _carry_out(self, instruction: Instruction) -> None:
        """Carry out an instruction of the state machine."""
        match instruction:
            case Launch(replica, incarnation):
                is_restart = incarnation > 0
                if is_restart:
                    self._tracker.record_return(replica)
                skew = None if is_restart else self.spec.start_skew  # delays only the first start
                late_s = start_delay_s(skew, replica, self.spec.seed)
                self.loop.call_later(late_s, self._launch, replica, incarnation)
            case Wait(seconds, event):  # a timer for an injected fault, or for its end
                self.loop.call_later(seconds, self._tracker.handle_event, event)
            case Signal(replica, "kill"):
                self._kill(replica)
            case Signal(_, "pause"):
                # The state machine has just added this pause to its active faults. Other signals
                # (resume, deaf, mute) need no action, since the network knows their times already.
                self._pause(self._tracker.state_machine.active_faults[-1])
            case EndJob():
                self._end_simulation()

    def _kill(self, replica: int) -> None:
        """End a replica's processes, and report the loss in the next turn of the event loop."""
        if replica in self._running:  # else it was killed this moment, or has yet to start
            self._running.pop(replica).end()
        incarnation = self._tracker.state_machine.incarnations[replica]
        self.loop.call_soon(self._tracker.record_loss, replica, incarnation)

    def _pause(self, pause: ReplicaFault) -> None:
        """Stop a replica's processes until they resume or are killed."""
        now = self.loop.time()
        # The pause ends after its duration (`back_s`) or at the replica's next kill, if either
        # exists.
        ends_s = [] if pause.back_s is None else [now + pause.back_s]
        ends_s += [
            fault.at_s
            for fault in self.spec.inject
            if (fault.replica, fault.what) == (pause.replica, "kill")
            and fault.at_s is not None
            and fault.at_s >= now
        ]
        end_s = min(ends_s, default=None)
        assert self.world.links is not None, "a job with a pause has links"
        hosts = self._replica_hosts(pause.replica)
        # Hold back all messages from and to the replica, and stop it from making heartbeats.
        self.world.links.add_pause(hosts, self._all_hosts(), now, end_s)
        if (processes := self._running.get(pause.replica)) is not None:
            clock = processes.heartbeat_clock
            clock.paused_until_s = max(clock.paused_until_s, math.inf if end_s is None else end_s)

    def _kill_at_step(self, replica: int, processes: _ReplicaProcesses) -> None:
        """Carry out a `kill@stepN` fault, unless these processes of the replica were lost in the
        meantime: a later incarnation must not be killed in their place.
        """
        if self._running.get(replica) is processes:
            self._kill(replica)

    def _launch(self, number: int, incarnation: int) -> None:
        """Start the simulated processes of replica `number`: the sender of its heartbeats, its
        manager and its ranks. `incarnation` is how often the replica was started before.
        """
        spec = self.spec
        assert self._coordinator_address is not None
        if not self._tracker.state_machine.is_running(number, incarnation):
            return  # it was to start late, and was killed before
        replica = Replica(
            number=number,
            incarnation=incarnation,
            ranks=spec.ranks_per_replica,
            magic=self._magic,
            coordinator=self._coordinator_address,
            deadline_s=spec.collective_timeout_s,
            epoch=0 if self._checkpoint is None else self._checkpoint.epoch,
            contributors=spec.replicas if spec.spares else None,  # None: all members contribute
            quorum_timeout_s=quorum_timeout_s(spec),
        )
        processes = self._running[number] = _ReplicaProcesses(_PausableClock(self.loop))
        first_host = number * self._hosts_per_replica

        def add_network(host: int) -> VirtualNetwork:
            """Return the network access of a new process on the replica's host number `host`."""
            network = self.world.network(first_host + host)
            processes.networks.append(network)
            return network

        def start(coroutine: Coroutine[Any, Any, Any]) -> None:
            """Run a coroutine as a process of this replica."""
            processes.tasks.append(DirectTask(self._fail_on_error(f"replica {number}", coroutine)))

        clock = self.world.clock
        # The sender of heartbeats and the manager run on the replica's first host.
        start(run_heartbeats(add_network(0), processes.heartbeat_clock, replica, heartbeat_s(spec)))
        kill_at_step = kill_step(spec, number, incarnation)  # of an injected `kill@stepN`

        trainers: list[Trainer] = []

        def on_step_boundary(step: int) -> None:
            """Kill the replica if a fault is due at this step, or else save a checkpoint if one is
            due.
            """
            if step == kill_at_step:
                self.loop.call_later(
                    kill_delay_s(spec, step), self._kill_at_step, number, processes
                )
            elif is_due(spec.checkpoint_every, step) and manager.is_first:
                # All replicas have the same state, so only the first member of the view saves it.
                states = np.stack([trainer.state for trainer in trainers])
                self._checkpoint = Checkpoint(step, manager.epoch, states)

        on_attempt = partial(self._tracker.record_attempt, number, incarnation)
        manager = Manager(add_network(host=0), clock, replica, on_attempt, on_step_boundary)
        start(manager.serve())
        training = Training(
            magic=self._magic,
            seed=spec.seed,
            steps=spec.steps,
            step_s=spec.step_time_s,
            elements=spec.gradient_elements,
            collective_s=spec.collective_timeout_s,
            heal_s=heal_s(spec),
        )
        on_wrong_sum = partial(self._record_wrong_sum, number)
        trace = Unmetered(spec.ranks_per_replica, self.loop.time)
        rng = random.Random(spec.seed)
        for position in range(spec.ranks_per_replica):
            network = add_network(host=position // self._ranks_per_host)
            # The position is both the rank's number and its index in the replica's trace.
            rank = Rank(position, position, network, clock, trace, rng)
            trainer = Trainer(rank, training, on_wrong_sum, self._checkpoint)
            trainers.append(trainer)
            start(trainer.run(manager.address))
        start(self._run_manager(replica, manager))

    async def _run_manager(self, replica: Replica, manager: Manager) -> None:
        """Run a replica's manager for all steps. Report the digest of the final state, or that the
        manager gave up waiting for a view.
        """
        try:
            digest = await manager.run(self.spec.steps)
        except QuorumTimeout:
            # Recording it kills the replica and with it this task, so let the task end first.
            record = self._tracker.record_quorum_timeout
            self.loop.call_soon(record, replica.number, replica.incarnation)
        else:
            self._tracker.record_completion(replica.number, digest)

    async def _fail_on_error(self, process_name: str, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Await the coroutine, and fail the job if it raises an exception."""
        try:
            await coroutine
        except Exception as error:  # bugs included: the job must not wait for this process
            history = self._tracker.history
            history.policy_hung |= isinstance(error, PolicyHung)
            reason = str(error) if isinstance(error, EmucollError) else repr(error)
            # Only the first failure is kept.
            history.failure = history.failure or f"{process_name} failed: {reason}"
            self._end_simulation()

    def _record_wrong_sum(self, replica: int, position: int, step: int) -> None:
        self._tracker.history.wrong_sums.append(WrongSum(replica, position, step))


def simulate_to_end(spec: FtSpec, cluster: Cluster) -> History:
    """Simulate one of a command's many jobs, and return its history. Raises KeyboardInterrupt if
    the user interrupts it, since a part of a job must not be judged as if it were all.
    """
    history = VirtualJob(spec, cluster).run()
    if history.interrupted:
        raise KeyboardInterrupt
    return history


def _count_work(networks: list[VirtualNetwork], connections: int) -> Work:
    """Return the work of the processes that used these networks."""
    return Work(
        messages=sum(network.counters.messages for network in networks),
        bytes=sum(network.counters.bytes_sent for network in networks),
        connections=connections,
    )
