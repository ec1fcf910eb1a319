"""Computes a plan's AllGathers that are written as coroutines from their scripts, and books their
traffic and connections on the simulated ranks (see `emucoll.sim.messages`).
"""

import numpy as np

from emucoll.collectives.script import Script
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.p2p import opening_frames
from emucoll.sim.messages import MessageSimulation
from emucoll.sim.rounds import Times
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
