"""Lays a run out on this machine: what the run needs, into how many workers its ranks are divided,
and whether it must be refused before anything starts.
"""

from collections.abc import Iterator
from dataclasses import replace

from emucoll.collectives.driver import PEER_CHUNK_BYTES
from emucoll.errors import PreflightRefused
from emucoll.formation.split import SPLIT_INFO_BYTES
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.external.endpoints import external_servers
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.preflight.choose_layout import (
    Demand,
    Layout,
    choose_layout,
    refusal_message,
)
from emucoll.harness.runtime.preflight.machine import Machine, read_machine
from emucoll.harness.runtime.preflight.resource_usage import Costs, GatherDemand, Server
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.tcp.local_work import estimate_s
from emucoll.harness.runtime.validation import refuse_impossible, refuse_missing_worker
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import last_start_s
from emucoll.plans.steps import Gather


def resource_demand(resolved: Resolved, machine: Machine) -> Demand:
    """Return what a run needs of the machine."""
    spec, plan = resolved.spec, resolved.plan
    n, formation = spec.nranks, plan.formation
    store, root = (name in resolved.servers for name in ("store", "root"))
    elsewhere = external_servers(spec)
    # Each kind of group has a ring and listeners of its own.
    kinds, listeners = len(resolved.groups.initialized), len(plan.listeners)
    formed = formation.formed_descriptors + listeners
    keeps_store = can_keep_store_open(resolved, machine)
    peers = max((len(each.schedule.peers(n)) for each in plan.gathers), default=0)
    barrier_rounds = _barrier_rounds(resolved)
    owned = -(-n // max(1, resolved.nroots))
    stagger_s = formation.stagger_s(
        owned - 1, owned, spec.uid_stagger_threshold, spec.uid_stagger_rate
    )
    groups = resolved.groups
    forms_beside_pytorch = groups.is_called and isinstance(groups.formation, TcpStoreRing)
    least_s, expected_s = last_start_s(spec.start_skew)
    return Demand(
        nranks=spec.nranks,
        gathers=(
            *(_gather_demand(each, n, spec.steps) for each in plan.gathers),
            *_group_gather_demands(resolved),
        ),
        # Rounds with peers: one message out at a time, and perhaps one from each peer ahead.
        formed_descriptors=formed * (1 + kinds)
        + keeps_store
        + max(peers and 1 + peers, 2 * (barrier_rounds > 0)),
        unformed_descriptors=formation.unformed_descriptors + (plan.front is not None),
        listeners_per_rank=(formation.listeners + listeners) * (1 + kinds),
        p2p_connections_per_rank=barrier_rounds * (1 + kinds * resolved.groups.is_whole)
        + 2 * kinds,
        has_groups=bool(spec.groups),
        group_roots=len(resolved.groups.roots),
        uses_store=_server_kind(store, "store" in elsewhere),
        uses_root=_server_kind(root, "root" in elsewhere),
        nroots=spec.roots if formation.ranks_per_root else resolved.nroots,
        ranks_per_root=formation.ranks_per_root,
        threads_per_root=int(spec.root.startswith("libnccl")),
        store_descriptors_per_unformed_rank=1 if store else 0,
        store_descriptors_per_rank=groups.is_called + forms_beside_pytorch,
        windowable=formation.windowable,
        local_s=estimate_s(resolved, machine.cores_allowed or machine.cores_online or 1),
        bring_ups=spec.restarts + 1,
        stagger_s=stagger_s,
        least_skew_s=least_s,
        skew_s=expected_s,
        latency_s=_latency_s(resolved),
        ipv6=spec.ip == "6",
        workers=spec.workers,
        window=spec.start_window,
    )


def _server_kind(needed: bool, is_external: bool) -> Server:
    """Return whether a server is needed, and if so, whether it is an external one."""
    if not needed:
        return "none"
    return "external" if is_external else "builtin"


def _gather_demand(gather: Gather, n: int, steps: int | None) -> GatherDemand:
    """Return what one AllGather needs of the machine."""
    schedule, rounds = gather.schedule, gather.rounds(n, steps)
    traffic = schedule.traffic(n, rounds, 1)
    return GatherDemand(
        record_bytes=gather.record_bytes,
        blocks=traffic.blocks if rounds < schedule.rounds(n) else None,
        piece_bytes=PEER_CHUNK_BYTES if schedule.peers(n) else None,
        cut_through=schedule.flow == "cut-through",
        messages_per_block=traffic.messages / traffic.blocks if traffic.blocks else 1.0,
    )


def _group_gather_demands(resolved: Resolved) -> Iterator[GatherDemand]:
    """Return what the AllGathers of process groups need. All groups of a kind run at once."""
    spec, plan = resolved.spec, resolved.plan
    for kind in resolved.groups.initialized:
        if resolved.groups.formation is None:
            colors = Gather("", plan.gathers[0].schedule, SPLIT_INFO_BYTES)
            yield _gather_demand(colors, spec.nranks, None)
        for gather in plan.gathers:
            ours = _gather_demand(gather, kind.size, spec.steps)
            blocks = kind.size - 1 if ours.blocks is None else ours.blocks
            yield replace(ours, blocks=blocks)


def _barrier_rounds(resolved: Resolved) -> int:
    """Return the number of messages that a rank sends in its host's barrier. Each is sent on a
    connection of its own.
    """
    if not resolved.asks_for_barrier:
        return 0
    return (resolved.spec.host_map.most - 1).bit_length()


FORMATION_HOPS = 3
"""The least number of messages that wait for each other while a ring forms: check-in, answer,
hello.
"""


def _latency_s(resolved: Resolved) -> float:
    """Return the least number of seconds that ranks wait for delayed messages, however fast the
    machine is.
    """
    spec = resolved.spec
    if not spec.hop_delay_s:
        return 0.0
    n, far_s = spec.nranks, spec.hop_delay_s
    near_s = far_s if spec.intra_host_delay_s is None else spec.intra_host_delay_s
    seconds = FORMATION_HOPS * near_s + _barrier_rounds(resolved) * near_s
    for gather in resolved.plan.gathers:
        hops = gather.hops(n, spec.steps)
        # From neighbour to neighbour a record leaves its host once in ranks_per_host hops. How
        # often it does in other AllGathers is not known: this lower bound takes all hops as near.
        along_the_ring = spec.host_map.count > 1 and not gather.schedule.peers(n)
        far = hops // spec.host_map.most if along_the_ring else 0
        seconds += far * far_s + (hops - far) * near_s
    return seconds


def deadline_warning(spec: Spec, layout: Layout) -> RunWarning | None:
    """Return a warning if the run is expected to take longer than its deadline. The run is not
    refused, because the estimate can be wrong.
    """
    estimates, deadline = layout.estimates, f"and --deadline is {spec.deadline_s:g} s"
    if estimates.low_s > spec.deadline_s:
        text = f"this takes {estimates.low_s:.0f} s or more, {deadline}"
    elif estimates.seconds > spec.deadline_s:
        text = (
            f"this takes about {estimates.seconds:.0f} s ({estimates.low_s:.0f} to "
            f"{estimates.high_s:.0f} s), {deadline}"
        )
    else:
        return None
    return RunWarning(code="deadline", text=text)


def lay_out(resolved: Resolved, machine: Machine | None = None) -> Layout:
    """Return the layout of the run on this machine, whether it fits or not."""
    raise_descriptor_limit()
    machine = machine or read_machine()
    return choose_layout(resource_demand(resolved, machine), machine)


def lay_out_or_refuse(resolved: Resolved, machine: Machine | None = None) -> Layout:
    """Return the layout of a run that fits this machine. Raises UsageError if the run is
    impossible, PreflightRefused among them if the machine is too small.
    """
    refuse_impossible(resolved)
    layout = lay_out(resolved, machine)
    if not layout.fits:
        raise PreflightRefused(refusal_message(layout))
    refuse_missing_worker(resolved.spec, layout.workers)
    return layout


def can_keep_store_open(resolved: Resolved, machine: Machine) -> bool:
    """Return whether all ranks can keep the connection to the store that PyTorch opens.
    The store needs a descriptor for each of them.
    """
    if resolved.plan.front is None and not resolved.groups.is_called:
        return False
    free = machine.nofile_hard
    return free is None or resolved.spec.nranks + Costs().reserve_descriptors <= free


def place_ranks(layout: Layout) -> Placement:
    """Return which ranks each worker runs, as contiguous ranges, and how many ranks of a worker may
    be in formation at once.
    """
    shares, first = [], 0
    for count in layout.ranks_per_worker:
        shares.append(range(first, first + count))
        first += count
    holds_back = layout.window is not None and layout.window < max(map(len, shares))
    return Placement(tuple(shares), layout.window if holds_back else None)
