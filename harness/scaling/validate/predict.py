"""Predict how long a run on this machine takes, from the costs of a calibration and without data
from the run itself.

Where messages are late, the run is simulated in virtual time: the ranks of a worker share a CPU,
and each rank, connection and message costs what the calibration measured. Where cores are busy all
the time, virtual time only counts what ranks and servers do. The costs turn these counts into CPU
time, and the number of cores turns CPU time into seconds.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.schedule import Traffic, both_ways
from emucoll.errors import HarnessError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.state_machine import Interruption
from emucoll.harness.runtime.tcp.layout import lay_out, place_ranks
from emucoll.harness.spec.profiles.clusters import Setting, sequential_hosts
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.sim.cost import Costs

FORMATION, CPU, WALL, STEP = "formation", "cpu", "wall", "step"
"""The quantities that are predicted beside the phases of a formation: seconds until the ring has
formed, CPU seconds of all processes, seconds of the run, and seconds of one step.
"""
MIN_PREDICTED_PHASE_S = 0.02
"""The shortest mean length, in seconds, of a formation's phase that is predicted: half of a
message's delay.
"""


def predict_latency_bound(
    spec: Spec, costs: Mapping[str, float], checks_allgather: bool
) -> dict[str, float]:
    """Predict a run whose messages are delayed, by simulating it with this machine's calibrated
    `costs`.

    With `checks_allgather`, return the seconds of one step of its AllGather. Otherwise return the
    seconds until the ring has formed, and those of each phase of the formation. Raises HarnessError
    if the simulation fails.
    """
    resolved = resolve(spec)
    message_s = costs["cpu.message"] / 2  # half for the sender, half for the receiver
    gather = resolved.plan.gathers[-1]
    connect_s = costs["cpu.connect"]
    if checks_allgather and gather.has_peers(spec.nranks) and not gather.is_coroutine:
        # Such an AllGather opens and closes a connection for each message, which "cpu.peer"
        # measures as a whole. Subtract what the simulation charges separately.
        connect_s = costs["cpu.peer"] - costs["cpu.accept"] - 2 * costs["cpu.message"]
    setting = Setting(
        hosts=sequential_hosts(spec.nranks, spec.ranks_per_host),
        costs=Costs(
            latency_s=spec.hop_delay_s,
            handshake_latency_s=0.0,  # a real run delays messages, but not TCP's handshake
            send_s=message_s,
            recv_s=message_s,
            byte_s=costs["cpu.byte"],
            connect_s=max(0.0, connect_s),
            contention_s=costs["cpu.contention"] / 2,  # again half for each side
            accept_s=costs["cpu.accept"],
            listen_s=costs["cpu.rank"],  # a rank's fixed cost, charged when it opens its listener
        ),
        iteration_s=0.0,
        sharing=place_ranks(lay_out(resolved)).shares,  # the ranks of a worker share one CPU
    )
    # In the simulation, the delay of messages is the network's latency, which is set above.
    virtual = msgspec.structs.replace(spec, world="virtual", hop_delay_s=0.0)
    result = run_on_cluster(resolve(virtual), setting)
    if not result.ok:
        raise HarnessError(f"the simulation of {spec.formation} and {spec.allgather} failed")
    return latency_bound_times(result, checks_allgather)


def latency_bound_times(result: RunResult, checks_allgather: bool) -> dict[str, float]:
    """Return from a real or simulated run the seconds of one AllGather step if `checks_allgather`,
    and otherwise those of ring formation (bootstrap) and of its longer phases.
    """
    if checks_allgather:
        gather = result.allgathers[-1]
        return {STEP: (gather.seconds or 0.0) / (gather.steps or 1)}
    assert result.formation is not None
    times = {FORMATION: result.formation.seconds or 0.0}
    for phase in result.phases:
        is_formation = phase.within == "bootstrap" and phase.name not in NON_FORMATION_PHASES
        if is_formation and (phase.mean_s or 0.0) >= MIN_PREDICTED_PHASE_S:
            times[phase.name] = phase.mean_s or 0.0
    return times


NON_FORMATION_PHASES = (
    "bootstrap.ring",
    "bootstrap.barrier",
    "bootstrap.allgather",
    "bootstrap.addresses",
)
"""Phases of the bootstrap that are not part of the formation."""


class Counts(NamedTuple):
    """The number of operations of each kind in a formation, from virtual time."""

    connects: int
    """Connections that ranks open."""
    accepts: int
    """Connections that ranks accept."""
    messages: int
    """Messages that ranks send, without those of AllGathers."""
    requests: int
    """Requests to the store."""
    check_ins: int
    """Ranks' check-ins at the roots."""
    timers_s: float
    """Seconds that the formation takes if nothing costs CPU time: its timers alone."""


def count_operations(spec: Spec) -> Counts:
    """Count the operations in the formation of `spec`. Raises HarnessError if the simulation fails,
    and KeyboardInterrupt if the user interrupts it.
    """
    # Simulate with all costs at 0, so that only the formation's timers take time. The traffic of
    # the AllGather's single step is subtracted below.
    virtual = msgspec.structs.replace(spec, world="virtual", steps=1)
    setting = Setting(
        hosts=sequential_hosts(spec.nranks, spec.ranks_per_host), costs=Costs(), iteration_s=0.0
    )
    run = VirtualRun(resolve(virtual), setting)
    outcome = run.run()
    if isinstance(outcome.failure, Interruption):
        raise KeyboardInterrupt
    if outcome.failure is not None or outcome.formation_s is None:
        raise HarnessError(f"the simulation of {spec.formation} failed")
    counters = [network.counters for network in run.networks]
    gathered = _allgather_traffic(run.resolved)
    store = outcome.servers.get("store")
    return Counts(
        connects=sum(counter.connects for counter in counters),
        accepts=sum(counter.accepts for counter in counters),
        messages=sum(counter.messages for counter in counters) - gathered.messages,
        requests=0 if store is None else store.work.requests or 0,
        check_ins=sum(network.counters.accepts for network in run.root_networks),
        timers_s=outcome.formation_s,
    )


def _allgather_traffic(resolved: Resolved) -> Traffic:
    """Return what all ranks together send in the last AllGather."""
    spec, gather = resolved.spec, resolved.plan.gathers[-1]
    rounds = gather.rounds(spec.nranks, spec.steps)
    per_rank = gather.schedule.traffic(spec.nranks, rounds, gather.record_bytes)
    return Traffic(*(spec.nranks * amount for amount in per_rank))


def predict_formation(
    spec: Spec, counts: Counts, costs: Mapping[str, float], cores: int
) -> dict[str, float]:
    """Predict the CPU seconds of ranks and servers, and the duration in seconds, of a formation
    whose ranks share `cores`.
    """
    cpu_s = spec.nranks * costs["cpu.rank"]
    cpu_s += counts.connects * costs["cpu.connect"] + counts.accepts * costs["cpu.accept"]
    cpu_s += counts.messages * costs["cpu.message"]
    cpu_s += counts.requests * costs["store.request"]
    cpu_s += counts.check_ins * costs["root.check_in"]
    busy_s = cpu_s / (cores * costs["cores.used_forming"])  # the cores' measured utilization
    # However fast the cores are, a formation lasts as long as its timers, such as the stagger.
    return {CPU: cpu_s, WALL: max(busy_s, counts.timers_s)}


def predict_allgather(spec: Spec, costs: Mapping[str, float], cores: int) -> dict[str, float]:
    """Predict the CPU seconds of the ranks, and the duration in seconds, of the steps of an
    AllGather whose ranks share `cores`.
    """
    resolved = resolve(spec)
    gather, sent = resolved.plan.gathers[-1], _allgather_traffic(resolved)
    rounds = gather.rounds(spec.nranks, spec.steps)
    if isinstance(gather.schedule, CoroutineAllGather):
        # "cpu.peer" is a connection with one message; the other messages use kept connections.
        connections = len(gather.schedule.script(spec.nranks).pairs)
        cpu_s = connections * costs["cpu.peer"]
        cpu_s += max(0, sent.messages - connections) * costs["cpu.message"]
        cpu_s += sent.sent_bytes * costs["cpu.cut_through_byte"]
    elif gather.has_peers(spec.nranks):  # each message opens a connection of its own
        cpu_s = sent.messages * costs["cpu.peer"]
        cpu_s += sent.sent_bytes * costs["cpu.cut_through_byte"]
    elif gather.schedule.flow == "cut-through":
        # Most blocks reach a rank together, in one read. Only those that come from another worker
        # arrive one by one: one per worker, round and direction.
        blocks_into_workers = lay_out(resolved).workers * rounds * gather.schedule.lanes
        cpu_s = spec.nranks * gather.schedule.lanes * costs["cpu.cut_through"]
        cpu_s += blocks_into_workers * costs["cpu.cut_through_block"]
        cpu_s += sent.sent_bytes * costs["cpu.cut_through_byte"]
    else:  # a ring in lockstep
        message_s = costs["cpu.message"]
        if both_ways(gather.schedule, spec.nranks, rounds):
            # The two directions share each socket's lock.
            message_s += costs["cpu.contention"]
        cpu_s = sent.messages * message_s + sent.sent_bytes * costs["cpu.byte"]
    # "cores.used_gathering" is the measured utilization of the cores, from 0 to 1.
    return {CPU: cpu_s, WALL: cpu_s / (cores * costs["cores.used_gathering"])}
