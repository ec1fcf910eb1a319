"""Computes a plan's AllGathers that are written as coroutines from their scripts, and books their
traffic and connections on the simulated ranks (see `emucoll.sim.messages`). If only times are
wanted, the lookup of the peers' addresses is computed as well.
"""

import sys
from dataclasses import replace

import numpy as np

from emucoll.collectives.script import Script, all_pairs
from emucoll.formation.lookup import leaves_addresses_in_store
from emucoll.formation.tcpstore import address_key
from emucoll.harness.runtime.simulation import vectorized_formations
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.p2p import opening_frames
from emucoll.plans.steps import Lookup
from emucoll.rank import Job
from emucoll.sim.clients import Ask, ask_all
from emucoll.sim.messages import MessageSimulation
from emucoll.sim.rounds import Times
from emucoll.wire import tcpstore
from emucoll.wire.address import ADDRESS_BYTES
from emucoll.wire.nccl import HELLO_BYTES


class VectorizedCoroutines:
    """The connections that such AllGathers have opened so far, and keep."""

    def __init__(self, cluster: SimulatedCluster, tagged_apart: bool) -> None:
        """`tagged_apart` says how a connection is opened (see `emucoll.p2p.PointToPoint`)."""
        self._cluster = cluster
        self._frames = opening_frames(tagged_apart)
        self._pairs = np.zeros(0, dtype=np.int64)

    @property
    def descriptors(self) -> int:
        """The number of descriptors that all ranks hold for these connections."""
        return 2 * len(self._pairs)

    def compute(self, script: Script, record_bytes: int, starts: Times) -> Times:
        """Return when each rank has finished the AllGather that it begins at `starts`."""
        cluster, n = self._cluster, script.nranks
        new_pairs = np.setdiff1d(script.pairs, self._pairs, assume_unique=True)
        self._pairs = np.concatenate((self._pairs, new_pairs))
        simulation = MessageSimulation(
            starts.tolist(),
            [network.host for network in cluster.networks],
            cluster.world.costs,
            [network.cpu.slow for network in cluster.networks],
            cluster.world.jitter,
        )
        simulation.connect(new_pairs, self._frames)
        simulation.exchange(script, record_bytes)

        senders, sizes = np.asarray(script.senders), np.asarray(script.sizes, dtype=np.int64)
        messages = np.bincount(senders[sizes * record_bytes > 0], minlength=n)
        blocks = np.bincount(senders, weights=sizes, minlength=n)
        opened = np.bincount(new_pairs // n, minlength=n)
        held = np.bincount(np.concatenate(np.divmod(self._pairs, n)), minlength=n)
        for rank, network in enumerate(cluster.networks):
            counters, connects = network.counters, int(opened[rank])
            counters.connects += connects
            counters.messages += int(messages[rank]) + connects * (1 + len(self._frames))
            counters.bytes_sent += int(blocks[rank]) * record_bytes
            counters.bytes_sent += connects * (HELLO_BYTES + sum(self._frames))
            network.cpu.busy_s += simulation.busy_s[rank]
            descriptors = network.held_descriptors + int(held[rank])
            network.peak_descriptors = max(network.peak_descriptors, descriptors)
        return np.array(simulation.now_s)


def compute_lookup(cluster: SimulatedCluster, job: Job) -> Times | None:
    """Return how many seconds each rank spends in `look_up_addresses`, if all begin at once, in
    ascending order, over kept connections. Return None if it must be simulated event by event.
    """
    plan, n = cluster.plan, job.nranks
    lookups = [index for index, step in enumerate(plan.steps) if isinstance(step, Lookup)]
    if lookups != [0] or plan.front is not None or not leaves_addresses_in_store(plan.formation):
        return None
    ranks, peers = np.divmod(all_pairs(plan.scripts(n).values()), n)
    if n < vectorized_formations.MIN_STORE_RANKS or not len(ranks):
        return None
    clients, key_counts = np.unique(ranks, return_counts=True)  # the others ask for nothing
    # WAIT and MULTI_GET have the same form: a header, and then each key with its length.
    header_bytes = len(tcpstore.wait_request(()))
    key_bytes = np.array(
        [len(tcpstore.wait_request((address_key(job.comm, rank),))) for rank in range(n)]
    )
    all_keys_bytes = np.bincount(ranks, weights=key_bytes[peers] - header_bytes)[clients]
    request_bytes = (header_bytes + all_keys_bytes.astype(np.int64)).tolist()
    answer_bytes = (key_counts * (tcpstore.LENGTH_BYTES + ADDRESS_BYTES)).tolist()
    # The ranks are connected already, so connecting is free. Only a cost of zero is not accepted.
    costs = replace(
        cluster.world.costs,
        connect_s=0.0,
        listen_s=0.0,
        handshake_latency_s=0.0,
        accept_s=sys.float_info.min,
        somaxconn=n,
    )
    answered = ask_all(
        [
            Ask(request_bytes, answer_bytes=1),
            Ask(request_bytes, answer_bytes),
        ],
        told={},  # all keys are there already
        awaiting=0,
        order=range(len(clients)),
        latency_s=cluster.store_latencies_s()[clients],
        costs=costs,
        backlog=n,
    )
    if answered is None:
        return None
    seconds = np.zeros(n)
    seconds[clients] = answered[-1]
    return seconds
