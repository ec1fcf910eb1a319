"""Lays a run out on this machine: what the run needs, into how many workers its ranks are divided,
and whether it must be rejected before anything starts.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import accumulate, pairwise

import numpy as np

from emucoll.collectives.driver import PEER_CHUNK_BYTES
from emucoll.collectives.schedule import keeps_connections
from emucoll.collectives.script import all_pairs
from emucoll.errors import PreflightRefused
from emucoll.formation.lookup import leaves_addresses_in_store
from emucoll.formation.split import SPLIT_INFO_BYTES
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.external.endpoints import external_servers
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.preflight.choose_layout import (
    Layout,
    choose_layout,
    explain_blocking_limits,
)
from emucoll.harness.runtime.preflight.resource_usage import (
    Costs,
    Demand,
    GatherDemand,
    Server,
    ceil_div,
)
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.tcp.local_work import estimate_s
from emucoll.harness.runtime.validation import check_killed_workers, validate_run
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import last_start_s
from emucoll.machine import Machine, read_machine
from emucoll.plans.steps import Gather


def resource_demand(resolved: Resolved, machine: Machine) -> Demand:
    """Return what a run needs of the machine: descriptors, ports, servers and time. The counts are
    for one rank.
    """
    spec, plan = resolved.spec, resolved.plan
    nranks, formation, groups = spec.nranks, plan.formation, resolved.groups

    # The world communicator and each kind of process group have a ring and listeners of their own.
    group_kinds = len(groups.initialized)
    communicators = 1 + group_kinds
    ring_descriptors = (formation.formed_descriptors + len(plan.listeners)) * communicators
    # A member of a gloo group has a listener, and a connection with each other member. The member
    # with the greatest address opens all of its connections itself.
    gloo_listeners = len(groups.gloo_kinds)
    gloo_connections = sum(kind.size - 1 for kind in groups.gloo_kinds)
    store_descriptors = int(can_keep_store_open(resolved, machine))

    # Point-to-point messages take a connection each. An AllGather with peers outside the ring
    # (bruck) sends one at a time, while each peer may have connected early. A barrier has one
    # connection out and one in.
    schedules = [gather.formulas for gather in plan.gathers if not gather.is_coroutine]
    # A schedule that keeps its connections has one to each peer, and one from each.
    peers = max(
        (
            len(schedule.peers(nranks)) * (2 if keeps_connections(schedule) else 1)
            for schedule in schedules
        ),
        default=0,
    )
    kept_descriptors, kept_connections = _kept_connections(resolved)
    # Ranks that publish their addresses only for the lookup are all at the store at once.
    # For a lookup of its own, the formation may keep all that it has opened.
    waits_at_store = plan.has_own_lookup or (
        plan.has_lookup and not leaves_addresses_in_store(formation)
    )
    has_groups_at_store = "store" in groups.servers
    barrier_rounds = _barrier_rounds(resolved)
    p2p_descriptors = max(1 + peers if peers else 0, 2 if barrier_rounds else 0)
    barriers = communicators if groups.runs_full_init else 1

    # NCCL staggers the check-ins at a root, so the root's last rank waits the longest.
    root_ranks = ceil_div(nranks, max(1, resolved.nroots))
    stagger_s = formation.stagger_s(
        root_ranks - 1, root_ranks, spec.uid_stagger_threshold, spec.uid_stagger_rate
    )
    least_skew_s, expected_skew_s = last_start_s(spec.start_skew)

    # PyTorch's start-up and its new_group keep a connection to the store. A group whose ring forms
    # through the store opens a second one.
    has_framework_start_up = plan.front is not None
    has_second_connection = groups.calls_new_group and isinstance(groups.formation, TcpStoreRing)
    world_gathers = (_gather_demand(gather, nranks, spec.steps) for gather in plan.gathers)
    return Demand(
        nranks=nranks,
        gathers=(*world_gathers, *_group_gather_demands(resolved)),
        formed_descriptors=ring_descriptors
        + store_descriptors
        + p2p_descriptors
        + kept_descriptors
        + gloo_listeners
        + gloo_connections,
        unformed_descriptors=formation.unformed_descriptors + int(has_framework_start_up),
        listeners_per_rank=(formation.listeners + len(plan.listeners)) * communicators
        + gloo_listeners,
        p2p_connections_per_rank=barrier_rounds * barriers
        + 2 * group_kinds
        + kept_connections
        + gloo_connections
        + int(plan.has_lookup),
        has_groups=bool(spec.groups),
        group_roots=len(resolved.groups.roots),
        uses_store=_server_use(resolved, "store"),
        uses_root=_server_use(resolved, "root"),
        # Where the formation can have several roots, None stands for as many as the ranks need.
        nroots=spec.roots if formation.ranks_per_root else resolved.nroots,
        ranks_per_root=formation.ranks_per_root,
        threads_per_root=int(spec.root.startswith("libnccl")),
        store_descriptors_per_unformed_rank=int("store" in resolved.servers),
        store_descriptors_per_rank=int(bool(groups.called_kinds))
        + int(has_second_connection)
        + int(waits_at_store),
        ranks_per_store_client=(
            1 if has_groups_at_store else plan.ranks_per_store_client(spec.ranks_per_host)
        ),
        has_coordinating_rank=resolved.program is not None and resolved.program.is_async,
        windowable=formation.windowable,
        local_s=estimate_s(resolved, machine.cores_allowed or machine.cores_online or 1),
        bring_ups=spec.restarts + 1,
        stagger_s=stagger_s,
        least_skew_s=least_skew_s,
        skew_s=expected_skew_s,
        latency_s=_min_delay_wait_s(resolved),
        ipv6=spec.ip == "6",
        workers=spec.workers,
        window=spec.start_window,
    )


_MIN_RANKS_AVERAGED = 512
"""The number of successive ranks over which the peers of coroutines are averaged. A worker that has
fewer ranks is far from its limit of descriptors.
"""


def _kept_connections(resolved: Resolved) -> tuple[int, int]:
    """Return the descriptors that a rank holds for the AllGathers that are written as coroutines,
    and the connections that it opens for them. Ranks differ, as a host's leader does from its other
    ranks, so the first is the mean of the successive ranks that hold most.
    """
    n = resolved.spec.nranks
    pairs = all_pairs(resolved.plan.scripts(n).values())
    if not len(pairs):
        return 0, 0
    peers = np.bincount(np.concatenate(np.divmod(pairs, n)), minlength=n)
    ranks = min(n, _MIN_RANKS_AVERAGED)
    most = int(np.convolve(peers, np.ones(ranks, dtype=np.int64), mode="valid").max())
    return ceil_div(most, ranks), ceil_div(len(pairs), n)


def _server_use(resolved: Resolved, name: str) -> Server:
    """Return whether the run needs the "root" or "store", and if so, whether it is external."""
    if name not in resolved.servers:
        return "none"
    return "external" if name in external_servers(resolved.spec) else "builtin"


def _gather_demand(gather: Gather, nranks: int, steps: int | None) -> GatherDemand:
    """Return what one AllGather needs of the machine. With `steps`, only its first rounds run."""
    schedule, rounds = gather.schedule, gather.rounds(nranks, steps)
    any_block_bytes = 1  # only the numbers of blocks and messages are used
    traffic = schedule.traffic(nranks, rounds, any_block_bytes)
    is_cut_short = rounds < schedule.rounds(nranks)
    piece_bytes = None
    if gather.is_coroutine:  # the ranks of a worker share a window
        piece_bytes = 0
    elif gather.has_peers(nranks):  # they get many records in one message
        piece_bytes = PEER_CHUNK_BYTES
    return GatherDemand(
        record_bytes=gather.record_bytes,
        blocks=traffic.blocks if is_cut_short else None,  # None: one from every other rank
        piece_bytes=piece_bytes,
        cut_through=schedule.flow == "cut-through",
        messages_per_block=traffic.messages / traffic.blocks if traffic.blocks else 1.0,
        tables=schedule.lanes if schedule.flow == "cut-through" else 1,
    )


def _group_gather_demands(resolved: Resolved) -> Iterator[GatherDemand]:
    """Return what the AllGathers of process groups need. All groups of a kind run at once."""
    spec, plan = resolved.spec, resolved.plan
    for kind in resolved.groups.initialized:
        # Groups without a formation come from ncclCommSplit, which first gathers all ranks' colors.
        if resolved.groups.formation is None:
            schedule = plan.gathers[0].schedule
            colors = Gather(phase="", schedule=schedule, record_bytes=SPLIT_INFO_BYTES)
            yield _gather_demand(colors, spec.nranks, steps=None)
        for gather in plan.gathers:
            demand = _gather_demand(gather, kind.size, spec.steps)
            # None would be read as a block from each rank of the run, instead of the group.
            blocks = kind.size - 1 if demand.blocks is None else demand.blocks
            yield replace(demand, blocks=blocks)


def _barrier_rounds(resolved: Resolved) -> int:
    """Return the number of messages that a rank sends in its host's barrier. Each is sent on a
    connection of its own.
    """
    if not resolved.has_host_barrier:
        return 0
    return (resolved.spec.host_map.most - 1).bit_length()  # ceil(log2(ranks of the fullest host))


MIN_FORMATION_HOPS = 3
"""The least number of messages that wait for each other while a ring forms: check-in, answer,
hello.
"""


def _min_delay_wait_s(resolved: Resolved) -> float:
    """Return the least number of seconds that ranks wait for messages that `--hop-delay`
    holds back, however fast the machine is.
    """
    spec = resolved.spec
    if not spec.hop_delay_s:
        return 0.0
    nranks, inter_host_s = spec.nranks, spec.hop_delay_s
    intra_host_s = inter_host_s if spec.intra_host_delay_s is None else spec.intra_host_delay_s
    # For a lower bound, the ring's formation and the barrier count with the delay within a host.
    seconds = MIN_FORMATION_HOPS * intra_host_s + _barrier_rounds(resolved) * intra_host_s
    for gather in resolved.plan.gathers:
        hops = gather.hops(nranks, spec.steps)
        # From neighbour to neighbour a record leaves its host once in ranks_per_host hops. How
        # often it does in other AllGathers is unknown: this lower bound takes all as intra-host.
        along_the_ring = spec.host_map.count > 1 and not gather.has_peers(nranks)
        inter_host_hops = hops // spec.host_map.most if along_the_ring else 0
        seconds += inter_host_hops * inter_host_s + (hops - inter_host_hops) * intra_host_s
    return seconds


def deadline_warning(spec: Spec, layout: Layout) -> RunWarning | None:
    """Return a warning if the run is expected to take longer than its deadline. The run is not
    rejected, because the estimate can be wrong.
    """
    estimates = layout.estimates
    if estimates.low_s > spec.deadline_s:
        time = f"at least {estimates.low_s:.0f} s"
    elif estimates.seconds > spec.deadline_s:
        time = (
            f"about {estimates.seconds:.0f} s ({estimates.low_s:.0f} to {estimates.high_s:.0f} s)"
        )
    else:
        return None
    text = f"The run is expected to take {time}, but --deadline is {spec.deadline_s:g} s."
    return RunWarning(code="deadline", text=text)


def lay_out(resolved: Resolved, machine: Machine | None = None) -> Layout:
    """Return the layout of the run on this machine, whether it fits or not."""
    raise_descriptor_limit()  # as the run's processes will do
    machine = machine or read_machine()
    return choose_layout(resource_demand(resolved, machine), machine)


def lay_out_and_validate(resolved: Resolved, machine: Machine | None = None) -> Layout:
    """Return the layout of a run that fits this machine. Raises UsageError if the run is
    impossible, PreflightRefused among them if the machine is too small.
    """
    validate_run(resolved)
    layout = lay_out(resolved, machine)
    if not layout.fits:
        raise PreflightRefused(explain_blocking_limits(layout))
    check_killed_workers(resolved.spec, layout.workers)
    return layout


def can_keep_store_open(resolved: Resolved, machine: Machine) -> bool:
    """Return whether all ranks can keep the connection to the store that PyTorch opens, or
    that they need again to look up their peers. The store needs a descriptor for each of them.
    """
    has_framework_start_up = resolved.plan.front is not None
    needs_store_again = resolved.groups.called_kinds or resolved.plan.has_store_lookup
    if not (has_framework_start_up or needs_store_again):
        return False
    needed = resolved.spec.nranks + Costs().reserve_descriptors
    return machine.nofile_hard is None or needed <= machine.nofile_hard


def place_ranks(layout: Layout) -> Placement:
    """Return which ranks each worker runs, as contiguous ranges, and how many ranks of a worker may
    be in formation at once.
    """
    shares = contiguous_ranges(layout.ranks_per_worker)
    # A window that has room for all ranks of the largest worker limits nothing.
    is_windowed = layout.window is not None and layout.window < max(map(len, shares))
    return Placement(shares, layout.window if is_windowed else None)


def contiguous_ranges(counts: Iterable[int]) -> tuple[range, ...]:
    """Return consecutive ranges of these lengths, from 0 on."""
    return tuple(range(start, stop) for start, stop in pairwise(accumulate(counts, initial=0)))
