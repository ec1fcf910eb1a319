"""Computes a plan's AllGathers in which ranks connect to peers, coroutines as well as schedules,
and books their traffic and connections on the simulated ranks (see `emucoll.sim.messages`). If only
times are wanted, the lookup of a coroutine's peers is computed as well.
"""

import sys
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.collectives.schedule import keeps_connections
from emucoll.collectives.script import Script, all_pairs
from emucoll.formation.lookup import leaves_addresses_in_store
from emucoll.formation.tcpstore import address_key
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.spec.faults import HostSlow, RankSlow
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.run import Spec
from emucoll.net.base import LISTEN_BACKLOG
from emucoll.net.kernel_limits import STORE_BACKLOG
from emucoll.p2p import opening_frames
from emucoll.plans.steps import Gather, Lookup
from emucoll.rank import Job
from emucoll.sim.clients import Ask, ask_all
from emucoll.sim.messages import MessageSimulation, count_connections, messages_of
from emucoll.sim.rounds import Times
from emucoll.wire import tcpstore
from emucoll.wire.address import ADDRESS_BYTES
from emucoll.wire.nccl import HELLO_BYTES

_MAX_SCHEDULE_BYTES = 1 << 48
"""The most bytes that all ranks may send in a computed schedule, which would take an hour."""


class VectorizedPeers:
    """Computes AllGathers with peers, and knows the connections that coroutines have kept."""

    def __init__(self, cluster: SimulatedCluster, tagged_apart: bool) -> None:
        """`tagged_apart` says how a connection is opened (see `emucoll.p2p.PointToPoint`)."""
        self._cluster = cluster
        self._frames = opening_frames(tagged_apart)
        self._pairs = np.zeros(0, dtype=np.int64)

    @property
    def descriptors(self) -> int:
        """The number of descriptors that all ranks hold for the kept connections."""
        return 2 * len(self._pairs)

    def compute(self, gather: Gather, starts: Times) -> Times:
        """Return when each rank has finished the AllGather that it begins at `starts`."""
        cluster = self._cluster
        simulation = MessageSimulation(
            starts,
            cluster.setting.hosts,
            cluster.world.costs,
            [network.cpu.slow for network in cluster.networks] or [1.0] * len(starts),
            self._frames,
            cluster.world.jitter,
        )
        if isinstance(gather.schedule, CoroutineAllGather):
            script = gather.schedule.script(len(starts))
            self._follow_script(simulation, script, gather.record_bytes)
            return np.maximum(simulation.now_s, float(starts.max()))
        self._run_schedule(simulation, gather)
        # With few rounds a rank may be finished before the last one comes. If it is parked at this
        # AllGather, it cannot be resumed in the past.
        return np.maximum(simulation.now_s, cluster.loop.time())

    def _follow_script(
        self, simulation: MessageSimulation, script: Script, record_bytes: int
    ) -> None:
        cluster, n = self._cluster, script.nranks
        new_pairs = np.setdiff1d(script.pairs, self._pairs, assume_unique=True)
        self._pairs = np.concatenate((self._pairs, new_pairs))
        simulation.connect(new_pairs)
        cluster.on_script(simulation.exchange(script, record_bytes))
        cluster.on_rounds(script.rounds)
        if not cluster.networks:  # no rank runs, and only times are wanted
            return
        for network, busy_s in zip(cluster.networks, simulation.busy_s.tolist(), strict=True):
            network.cpu.busy_s += busy_s
        senders, sizes = np.asarray(script.senders), script.sizes
        blocks = np.bincount(senders, weights=sizes, minlength=n).astype(np.int64)
        self._book(
            connects=np.bincount(new_pairs // n, minlength=n).tolist(),
            messages=np.bincount(senders[sizes * record_bytes > 0], minlength=n).tolist(),
            sent_bytes=(blocks * record_bytes).tolist(),
            descriptors=self._kept_descriptors().tolist(),
        )

    def _run_schedule(self, simulation: MessageSimulation, gather: Gather) -> None:
        cluster, n = self._cluster, self._cluster.spec.nranks
        rounds, reported_rounds = gather.rounds(n, cluster.spec.steps), 0

        def report_progress(share: float) -> None:
            nonlocal reported_rounds
            done_rounds = int(share * rounds) * gather.schedule.lanes
            cluster.on_rounds(done_rounds - reported_rounds)
            reported_rounds = done_rounds

        messages = messages_of(gather.formulas, n, rounds, gather.record_bytes)
        # The sums go on from the CPU time so far, so that they are rounded as those of events.
        simulation.busy_s[:] = [network.cpu.busy_s for network in cluster.networks] or 0.0
        held = simulation.run_schedule(
            messages, gather.record_bytes, keeps_connections(gather.formulas), report_progress
        )
        if not cluster.networks:
            return
        for network, busy_s in zip(cluster.networks, simulation.busy_s.tolist(), strict=True):
            network.cpu.busy_s = busy_s
        self._book(
            connects=[count_connections(messages)] * n,
            messages=[sum(message.size > 0 for message in messages)] * n,
            sent_bytes=[sum(message.size for message in messages)] * n,
            descriptors=(self._kept_descriptors() + held).tolist(),
        )

    def _kept_descriptors(self) -> npt.NDArray[np.int64]:
        n = self._cluster.spec.nranks
        return np.bincount(np.concatenate(np.divmod(self._pairs, n)), minlength=n)

    def _book(
        self,
        connects: list[int],
        messages: list[int],
        sent_bytes: list[int],
        descriptors: list[int],
    ) -> None:
        """Add each rank's traffic to its counters, with that which opens its connections.
        `descriptors` are the most that it has held beside those of its network.
        """
        opening_messages, opening_bytes = 1 + len(self._frames), HELLO_BYTES + sum(self._frames)
        for rank, network in enumerate(self._cluster.networks):
            counters = network.counters
            counters.connects += connects[rank]
            counters.messages += messages[rank] + connects[rank] * opening_messages
            counters.bytes_sent += sent_bytes[rank] + connects[rank] * opening_bytes
            held = network.held_descriptors + descriptors[rank]
            network.peak_descriptors = max(network.peak_descriptors, held)


def is_worth_computing(spec: Spec, setting: Setting, gather: Gather) -> bool:
    """Return whether an AllGather with peers is large enough to be computed, and can be."""
    n = spec.nranks
    # Faults other than slow CPUs act on connections and bytes, which only events have.
    if not all(isinstance(fault, RankSlow | HostSlow) for fault in spec.inject):
        return False
    if gather.is_coroutine:
        return n * (n - 1) > setting.vectorize_above
    rounds = gather.rounds(n, spec.steps)
    traffic = gather.schedule.traffic(n, rounds, gather.record_bytes)
    if n * traffic.blocks <= setting.vectorize_above:
        return False
    # A computed AllGather ends for no rank before the last rank has begun it. That is wrong if a
    # slow rank begins late, and others need nothing from it.
    if spec.inject and (rounds < gather.schedule.rounds(n) or not traffic.sent_bytes):
        return False
    if n * traffic.messages > MAX_MESSAGES or n * traffic.sent_bytes > _MAX_SCHEDULE_BYTES:
        return False
    # No accept queue can overflow if it has room for all connections that ever come to a rank.
    messages = messages_of(gather.formulas, n, rounds, gather.record_bytes)
    return count_connections(messages) <= min(LISTEN_BACKLOG, setting.costs.somaxconn)


def compute_lookup(cluster: SimulatedCluster, job: Job) -> Times | None:
    """Return how many seconds each rank spends in `look_up_addresses`, if all begin at once, in
    ascending order. Return None if it must be simulated event by event.

    Where ranks first publish their addresses, no WAIT is held back. A rank asks only for lower
    ranks, which are ahead of it unless they had to connect again. So those times are not exact.
    """
    plan, n = cluster.plan, job.nranks
    costs = replace(cluster.world.costs, listen_s=0.0)  # the store is running already
    lookups = [index for index, step in enumerate(plan.steps) if isinstance(step, Lookup)]
    connections = _kept_store_connections(cluster)
    if plan.has_own_lookup or lookups != [0] or plan.front is not None or connections not in (0, n):
        return None
    ranks, peers = np.divmod(all_pairs(plan.scripts(n).values()), n)
    if not len(ranks):
        return None
    publishes = not leaves_addresses_in_store(plan.formation)
    comm = f"{job.comm}-peer" if publishes else job.comm
    key_bytes = np.array([len(address_key(comm, rank)) for rank in range(n)])
    key_counts = np.bincount(ranks, minlength=n)
    clients = np.arange(n) if publishes else np.flatnonzero(key_counts)
    # WAIT and MULTI_GET have the same form: a header, and then each key with its length.
    all_keys_bytes = np.bincount(ranks, key_bytes[peers] + tcpstore.LENGTH_BYTES, minlength=n)
    header_bytes = np.where(key_counts > 0, len(tcpstore.wait_request(())), 0)
    request_bytes = (header_bytes + all_keys_bytes.astype(np.int64))[clients]
    answer_bytes = (key_counts[clients] * (tcpstore.LENGTH_BYTES + ADDRESS_BYTES)).tolist()
    asks = [Ask(request_bytes, answer_bytes=1), Ask(request_bytes, answer_bytes)]
    if connections:  # connecting is free, but a cost of zero is not accepted
        costs = replace(
            costs, connect_s=0.0, handshake_latency_s=0.0, accept_s=sys.float_info.min, somaxconn=n
        )
    else:
        asks.insert(0, Ask(len(tcpstore.validate() + tcpstore.ping(0)), tcpstore.NONCE_BYTES))
    set_bytes = len(tcpstore.set_request(b"", bytes(ADDRESS_BYTES))) + key_bytes
    answered = ask_all(
        asks,
        published=dict(enumerate(set_bytes.tolist())) if publishes else {},
        awaiting=len(asks) - 2,
        order=range(len(clients)),
        latency_s=cluster.store_latencies_s()[clients],
        costs=costs,
        backlog=n if connections else STORE_BACKLOG,
        awaits_nobody=True,
    )
    if answered is None:
        return None
    seconds = np.zeros(n)
    seconds[clients] = answered.times_s.max(axis=0)
    return seconds


def _kept_store_connections(cluster: SimulatedCluster) -> int | None:
    """Return how many ranks are connected to the store once they have formed, if that is known."""
    if cluster.setting.formed is not None:
        return cluster.setting.formed.store_connections
    if leaves_addresses_in_store(cluster.plan.formation):
        return cluster.spec.nranks
    may_use_store = cluster.plan.formation.server == "store" or cluster.resolved.has_users_formation
    return None if may_use_store else 0
