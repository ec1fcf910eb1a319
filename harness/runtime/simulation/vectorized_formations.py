"""Computes the phase times of the built-in ring formations (bootstraps) without running the ranks.

The times equal those of the formation's own code in virtual time to the last digit, which is why
costs are added one at a time and in the order of `emucoll.sim.network`. Where that cannot be
promised, there is no result. The caller sees to it that each rank has a CPU of its own, and that
there is no jitter and no fault.
"""

from functools import lru_cache, partial
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.collectives.schedule import PREV
from emucoll.formation.nccl import NcclMultiRoot, NcclRoot, NcclRoot222
from emucoll.formation.tcpstore import TcpStoreRing, address_key
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.runtime.simulation.vectorized_path import path_through_store
from emucoll.net.kernel_limits import LISTEN_BACKLOG, STORE_BACKLOG
from emucoll.rank import Job
from emucoll.sim.check_in_path import path_to_answer
from emucoll.sim.check_ins import CheckIns, Newcomers, check_in_all
from emucoll.sim.clients import Answers, Ask, ask_all
from emucoll.sim.cost import Costs
from emucoll.sim.path import Ends, PathOfRank, Piece, extended
from emucoll.sim.rounds import Times
from emucoll.wire import tcpstore
from emucoll.wire.address import ADDRESS_BYTES
from emucoll.wire.nccl import HELLO_BYTES, root_ranks

PhaseEnds: TypeAlias = dict[str, Times]
"""The time at which each rank ends each phase. A phase begins when the one before it ends."""

_MIN_WINDOW_BYTES = 4096
"""A window in which no message of a formation waits for room or is read in parts."""


class ComputedFormation(NamedTuple):
    """The times of a formation, or of its first phases."""

    phase_ends: PhaseEnds
    check_ins: CheckIns | None = None
    """The check-ins with the roots, if there are any."""
    store_answers: Answers | None = None
    """The store's answers otherwise."""
    path: PathOfRank | None = None
    """The path to a rank's end of the formation, if the critical path is recorded."""
    ends_s: Times | None = None
    """When each rank has formed, if that is known without the phases."""


def compute_formation(
    cluster: SimulatedCluster, job: Job, starts: Times, path_to_start: PathOfRank | None
) -> ComputedFormation | None:
    """Return when each rank ends each phase of the formation, which it begins at `starts`. Return
    None if the formation must be simulated event by event.
    """
    if cluster.setting.formed is not None:
        return ComputedFormation({}, ends_s=np.array(cluster.setting.formed.ends_s))
    costs = cluster.world.costs
    # The computation would not be exact if an operation cost nothing (it is then no event, and
    # happens in another order), or if a message could fill the TCP window.
    is_any_free = 0 in (costs.send_s, costs.recv_s, costs.accept_s, costs.store_read_s)
    if is_any_free or costs.window_bytes < _MIN_WINDOW_BYTES or job.nranks < 2:
        return None
    found = _find_successors(cluster, job, starts)
    if found is None:
        return None
    ends = found.phase_ends
    *_, successor_known = ends.values()  # the end of the last phase so far
    connected, accepted = _connect_ring(successor_known, cluster.wiring(PREV), costs)
    if accepted.max() >= min(job.handshake_s, job.deadline_s):  # a wait may have timed out
        return None
    ends = {**ends, "bootstrap.connect": connected, "bootstrap.accept": accepted}
    if cluster.world.path is None:
        return ComputedFormation(ends)
    path_to_address = _path_to_address(cluster, found, path_to_start)
    if path_to_address is None:
        return None
    return ComputedFormation(ends, path=partial(_path_to_ring, cluster, path_to_address))


def _path_to_address(
    cluster: SimulatedCluster, found: ComputedFormation, path_to_start: PathOfRank | None
) -> PathOfRank | None:
    """Charge the servers for their work, and return the path until a rank has its successor's
    address. Return None if the computation does not show it.
    """
    if found.store_answers is not None:
        return path_through_store(cluster, found.store_answers, "bootstrap.get_key")
    assert found.check_ins is not None
    networks = (*cluster.networks, *cluster.root_networks)
    for network, busy_s in zip(networks, found.check_ins.log.busy_s.tolist(), strict=True):
        network.cpu.busy_s = busy_s
    return partial(path_to_answer, found.check_ins, path_to_start=path_to_start)


def _find_successors(
    cluster: SimulatedCluster, job: Job, starts: Times
) -> ComputedFormation | None:
    """Return the ends of the phases in which ranks learn their successors' addresses; None if they
    cannot be computed for this formation.
    """
    formation_type = type(cluster.plan.formation)  # a subclass may do anything
    if formation_type is TcpStoreRing:
        return _compute_store_exchange(cluster, job, starts)
    if formation_type in (NcclRoot, NcclMultiRoot, NcclRoot222):
        return _compute_root_check_ins(cluster, job, starts)
    return None


def _compute_store_exchange(
    cluster: SimulatedCluster, job: Job, starts: Times
) -> ComputedFormation | None:
    """Compute the store requests of `TcpStoreRing.form`, for ranks that begin at `starts`: greet
    the store, set the rank's own address (unanswered), wait for the next rank's key, and get it.
    """
    costs = cluster.world.costs
    key_bytes = [len(address_key(job.comm, rank)) for rank in range(job.nranks)]
    next_key_bytes = np.roll(key_bytes, -1)
    set_bytes = len(tcpstore.set_request(b"", bytes(ADDRESS_BYTES)))  # without the key
    value_bytes = tcpstore.LENGTH_BYTES + ADDRESS_BYTES
    # Only the sizes of requests and answers matter here, not their content.
    greet = Ask(len(tcpstore.validate() + tcpstore.ping(0)), answer_bytes=tcpstore.NONCE_BYTES)
    wait = Ask(len(tcpstore.wait_request((b"",))) + next_key_bytes, answer_bytes=1)
    get_bytes = len(tcpstore.get_request(b"")) + next_key_bytes
    get = Ask(get_bytes, answer_bytes=value_bytes, reads=2)  # the length, then the value
    answered = ask_all(
        [greet, wait, get],
        # Each rank sends its SET before request 1, the WAIT, which the next rank's SET answers.
        published={rank: set_bytes + size for rank, size in enumerate(key_bytes)},
        awaiting=1,
        order=cluster.start_order(),
        latency_s=cluster.store_latencies_s(),
        costs=costs,
        backlog=STORE_BACKLOG,
        awaits_next=True,
        prepare_s=costs.listen_s,  # a rank opens its listener before it sets the address
        starts_s=starts,
    )
    if answered is None:
        return None
    greeted, _, successor_known = answered.times_s
    # Opening the listener and setting the key wait for nothing, so these phases take no time.
    ends = {
        "bootstrap.create_store": greeted,
        "bootstrap.create": greeted,
        "bootstrap.set_key": greeted,
        "bootstrap.get_key": successor_known,
    }
    return ComputedFormation(ends, store_answers=answered)


def _compute_root_check_ins(
    cluster: SimulatedCluster, job: Job, starts: Times
) -> ComputedFormation | None:
    """Compute `NcclRoot.form` until each rank has its root's answer; None if that is impossible."""
    formation, nroots = cluster.plan.formation, len(job.roots)
    assert isinstance(formation, NcclRoot)
    # A root that collects all check-ins before it answers (older NCCL) rejects its ranks if it is
    # one of several roots.
    if formation.check_in.collects and nroots > 1:
        return None
    # NCCL staggers the check-ins: a rank sleeps according to its place among its root's ranks.
    sizes = [len(root_ranks(job.nranks, nroots, iroot)) for iroot in range(nroots)]
    threshold, rate = job.uid_stagger_threshold, job.uid_stagger_rate
    staggers_s = np.concatenate([_staggers_s(formation, size, threshold, rate) for size in sizes])
    check_ins = check_in_all(
        ranks=Newcomers(cluster.setting.hosts, starts, staggers_s),
        order=cluster.start_order(),
        root_hosts=[network.host for network in cluster.root_networks],
        layout=formation.check_in,
        costs=cluster.world.costs,
        backlog=LISTEN_BACKLOG,
        needs_log=cluster.world.path is not None,
    )
    if check_ins is None:
        return None
    ends = {
        "bootstrap.create": starts,
        "bootstrap.delay": starts + staggers_s,
        "bootstrap.send": check_ins.checked_in_s,
        "bootstrap.recv": check_ins.answered_s,
    }
    return ComputedFormation(ends, check_ins)


@lru_cache(maxsize=8)
def _staggers_s(formation: NcclRoot, ranks: int, threshold: int, rate: float) -> Times:
    """Return how long each of a root's ranks sleeps. It is the same in all samples of a cluster."""
    return np.array([formation.stagger_s(place, ranks, threshold, rate) for place in range(ranks)])


def _connect_ring(successor_known: Times, latency_s: Times, costs: Costs) -> tuple[Times, Times]:
    """Return when each rank has connected to its successor, and when it has read its predecessor's
    hello. It has the successor's address at `successor_known`, and is `latency_s` from it.
    """
    handshake_s = latency_s if costs.handshake_latency_s is None else costs.handshake_latency_s
    connected = successor_known + costs.connect_s + handshake_s + handshake_s  # SYN, then SYN-ACK
    written = connected + costs.send_s
    hello_arrives = written + costs.byte_s * HELLO_BYTES + latency_s
    # np.roll(times, 1) gives each rank the time of its predecessor. A rank accepts once it has
    # written its own hello and the predecessor's ACK, the end of the handshake, has arrived.
    accepted = np.maximum(written, np.roll(connected + handshake_s, 1)) + costs.accept_s
    return connected, np.maximum(accepted, np.roll(hello_arrives, 1)) + costs.recv_s


def _path_to_ring(
    cluster: SimulatedCluster, path_to_address: PathOfRank, rank: int
) -> Piece | None:
    """Return the chain of causes until a rank of a computed formation has read its predecessor's
    hello. This follows `_connect_ring`, for the one rank through which the critical path leads.
    """
    costs, before = cluster.world.costs, (rank - 1) % cluster.spec.nranks
    latencies_s = cluster.wiring(PREV)

    def connect(number: int) -> tuple[Piece | None, float, float]:
        """Return the chain until a rank has connected, that time, and the handshake's latency."""
        known, handshake_s = path_to_address(number), costs.handshake_latency_s
        assert known is not None
        handshake_s = float(latencies_s[number]) if handshake_s is None else handshake_s
        asked_s = known.until + costs.connect_s
        connected_s = asked_s + handshake_s + handshake_s
        ends: Ends = ((asked_s, "cpu"), (connected_s, "latency"))
        return extended(known, number, "bootstrap.connect", ends), connected_s, handshake_s

    cause, connected_s, _ = connect(rank)
    predecessor, predecessor_connected_s, handshake_s = connect(before)
    ready_s, established_s = connected_s + costs.send_s, predecessor_connected_s + handshake_s
    accepted_s = max(ready_s, established_s) + costs.accept_s
    written_s = predecessor_connected_s + costs.send_s
    leaves_s = written_s + costs.byte_s * HELLO_BYTES
    hello_s = leaves_s + float(latencies_s[before])
    if hello_s > accepted_s:
        hello: Ends = ((written_s, "cpu"), (leaves_s, "bytes"), (hello_s, "latency"))
        cause = extended(predecessor, before, "bootstrap.connect", hello)
    elif established_s >= ready_s:
        cause = extended(predecessor, before, "bootstrap.connect", ((established_s, "latency"),))
    formed_s = max(accepted_s, hello_s) + costs.recv_s
    return extended(cause, rank, "bootstrap.accept", ((formed_s, "cpu"),))
