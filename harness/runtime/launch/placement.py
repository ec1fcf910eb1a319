"""Distributes the ranks of a run among hosts, in proportion to what each can hold, and plans each
host's workers, addresses and start window. This module is pure.

A host has few addresses, where loopback has one for each worker. So its ports are usually what
gives out first: each rank takes one for each listener, and its connection to a server keeps another
for a minute after it is closed.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.preflight.choose_layout import Layout, choose_layout
from emucoll.harness.runtime.preflight.limits import WIDEN_PORT_RANGE, Limit, check_limits
from emucoll.harness.runtime.preflight.resource_usage import Costs, Demand, ResourceUsage, ceil_div
from emucoll.harness.runtime.rpc.host_messages import HostFacts
from emucoll.harness.runtime.tcp.layout import contiguous_ranges
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW
from emucoll.machine import Machine

SPARE_PORTS = 100
"""The ports of an address that are left to other programs, and for uneven workers."""
MAX_HOSTS_NAMED = 8
"""The most hosts whose limits an error message lists."""
_SERVER_LIMITS = (
    "store_descriptors",
    "root_descriptors",
    "root_ports",
    "backlog_root",
    "backlog_store",
)
"""The limits that depend on all ranks, and count only on the servers' host."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """How many ranks a host can hold, and what stands in the way of more."""

    ranks: int
    limit: str
    advice: str
    ranks_per_address: int


@dataclass(frozen=True, slots=True)
class HostShare:
    """One host's part of a run. Without ranks it has no layout."""

    name: str
    facts: HostFacts
    capacity: Capacity
    ranks: int
    addresses: list[str]
    """The addresses that its workers take in turn."""
    layout: Layout | None
    window: int | None = None

    @property
    def workers(self) -> int:
        """The number of its workers."""
        return 0 if self.layout is None else self.layout.workers


@dataclass(frozen=True, slots=True)
class Distribution:
    """A run's layout over all hosts."""

    hosts: list[HostShare]
    servers_on: HostShare
    limits: list[tuple[str, Limit]]
    """All limits that were checked, each with its host."""

    @property
    def placement(self) -> Placement:
        """The ranks and the start window of each worker, host after host."""
        layouts = [host.layout for host in self.hosts if host.layout is not None]
        shares = contiguous_ranges(count for layout in layouts for count in layout.ranks_per_worker)
        windows = tuple(host.window for host in self.hosts for _ in range(host.workers))
        largest_window = max(filter(None, windows), default=None)  # None stands for no limit
        return Placement(shares, largest_window, windows)

    @property
    def places(self) -> dict[str, tuple[str, str]]:
        """The host and the address of each process, by its name."""
        # A host's workers take its addresses in turn.
        workers = (
            (host.name, host.addresses[index % len(host.addresses)])
            for host in self.hosts
            for index in range(host.workers)
        )
        servers = dict.fromkeys(
            ("root", "store"), (self.servers_on.name, self.servers_on.addresses[0])
        )
        return servers | {f"worker {index}": place for index, place in enumerate(workers)}

    @property
    def facts(self) -> dict[str, HostFacts]:
        """What each host has reported about itself."""
        return {host.name: host.facts for host in self.hosts}

    @property
    def cores(self) -> int:
        """The cores of all hosts, those of one machine counted once."""
        # Hosts with the same kernel are containers, which cannot have more than their machine has.
        by_kernel: dict[str, int] = {}
        for host in self.hosts:
            machine, kernel = host.facts.machine, host.facts.kernel_id
            allowed = by_kernel.get(kernel, 0) + (machine.cores_allowed or 1)
            by_kernel[kernel] = min(allowed, machine.cores_online or allowed)
        return sum(by_kernel.values())


def distribute(demand: Demand, hosts: Mapping[str, HostFacts], servers_on: str) -> Distribution:
    """Divide a run's ranks among the hosts in proportion to what each can hold, and plan each
    host's workers. `servers_on` is the host of the root and the store.

    Raises PreflightRefused if the ranks don't fit, and UsageError if --workers is too small.
    """
    whole_run = ResourceUsage(demand=demand, machine=hosts[servers_on].machine, costs=Costs())
    # A host's ranks are planned as if the servers were external. The servers' limits come last.
    host_demand = replace(
        demand,
        all_ranks=demand.nranks,
        uses_root="none" if demand.uses_root == "none" else "external",
        uses_store="none" if demand.uses_store == "none" else "external",
        ipv6=False,
        workers=None,
    )

    # Find how many ranks each host can hold.
    machines = _machines_for_ranks(hosts, servers_on, whole_run.server_memory_bytes)
    capacities = {
        name: _host_capacity(
            host_demand, facts, machines[name], roots=whole_run.roots if name == servers_on else 0
        )
        for name, facts in hosts.items()
    }
    _validate_capacity(demand.nranks, capacities)

    # Give each host its ranks, workers and start window.
    ranks = apportion(demand.nranks, [capacity.ranks for capacity in capacities.values()])
    shares = []
    for name, count, workers in zip(hosts, ranks, _worker_counts(demand, ranks), strict=True):
        own_demand = replace(host_demand, nranks=count, workers=workers)
        share = _lay_out_host(name, hosts[name], machines[name], capacities[name], own_demand)
        shares.append(replace(share, window=_start_window(share, whole_run)))

    limits = _all_limits(shares, whole_run, servers_on)
    refusals = [
        f"\nhost {name}, {limit.name}: {limit.explanation}"
        for name, limit in limits
        if limit.blocks_run
    ]
    if refusals:
        raise PreflightRefused(
            f"{demand.nranks:,} ranks don't fit these hosts.{''.join(refusals[:MAX_HOSTS_NAMED])}"
        )
    return Distribution(shares, next(share for share in shares if share.name == servers_on), limits)


def apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Return integers in proportion to `weights` that add up to `total` (largest remainders)."""
    weight_sum = sum(weights) or 1
    counts = [total * weight // weight_sum for weight in weights]
    remainders = [total * weight % weight_sum for weight in weights]
    # What is left after rounding down goes to those that have lost most by it.
    by_remainder = sorted(range(len(weights)), key=lambda index: -remainders[index])
    for index in by_remainder[: total - sum(counts)]:
        counts[index] += 1
    return counts


def _machines_for_ranks(
    hosts: Mapping[str, HostFacts], servers_on: str, server_bytes: int
) -> dict[str, Machine]:
    """Return the resources of each host that are left for its ranks.

    Containers on one machine divide its memory equally, and the host `servers_on` loses
    `server_bytes` to the servers. The range of ports is removed, since ports are counted apart.
    """
    hosts_per_kernel = Counter(facts.kernel_id for facts in hosts.values())
    machines = {}
    for name, facts in hosts.items():
        taken = server_bytes if name == servers_on else 0
        free = facts.machine.memory_available_bytes
        if free is not None:
            free = max(0, free // hosts_per_kernel[facts.kernel_id] - taken)
        machines[name] = replace(
            facts.machine,
            memory_available_bytes=free,
            cgroup_memory_used_bytes=(facts.machine.cgroup_memory_used_bytes or 0) + taken,
            port_low=None,
            port_high=None,
        )
    return machines


def _host_capacity(host_demand: Demand, facts: HostFacts, machine: Machine, roots: int) -> Capacity:
    """Return how many ranks a host can hold beside `roots` roots, and which limit decides that.
    `machine` is the part of the host that its ranks may use.
    """
    # First find how many ranks the ports allow. The kernel gives half of the ephemeral ports of
    # each address to listeners. If their range is unknown, they set no limit.
    usage = ResourceUsage(demand=host_demand, machine=facts.machine, costs=Costs())
    listener_ports = usage.half_port_range or INT_MAX
    taken = facts.ports_in_use + SPARE_PORTS + roots
    listeners = max(1, host_demand.listeners_per_rank)
    if host_demand.uses_store != "none":
        listeners *= host_demand.bring_ups  # the ports of earlier bring-ups are still in TIME_WAIT
    ranks_per_address = max(0, listener_ports - taken) // listeners
    ranks_by_ports = ranks_per_address * len(facts.addresses)

    layout = choose_layout(replace(host_demand, nranks=max(1, ranks_by_ports)), machine)
    if not layout.fits:  # another resource runs out before the ports do
        max_ranks = layout.largest_that_fits
        one_too_many = choose_layout(replace(host_demand, nranks=max_ranks + 1), machine)
        limit = one_too_many.blocking_limits[0]
        advice = f"One more rank would exceed that limit. {limit.explanation}"
        return Capacity(max_ranks, limit.name, advice, ranks_per_address)
    advice = (
        f"It has {pluralize(len(facts.addresses), 'address')}, with {listener_ports:,} ports per "
        f"address for listeners. Of these, {taken:,} are in use, in TIME_WAIT or kept spare, and "
        f"each rank needs {listeners}. Run {WIDEN_PORT_RANGE}, or add addresses within --network. "
        "Ports leave TIME_WAIT a minute after the last run."
    )
    return Capacity(ranks_by_ports, "ports", advice, ranks_per_address)


def _validate_capacity(nranks: int, capacities: Mapping[str, Capacity]) -> None:
    """Raise PreflightRefused if the hosts together cannot hold the ranks."""
    if (total := sum(capacity.ranks for capacity in capacities.values())) < nranks:
        lines = [
            f"\nHost {name} has room for {capacity.ranks:,}, limited by {capacity.limit}. "
            f"{capacity.advice}"
            for name, capacity in list(capacities.items())[:MAX_HOSTS_NAMED]
        ]
        raise PreflightRefused(
            f"{nranks:,} ranks don't fit these hosts, which have room for {total:,}. Use more "
            f"hosts.{''.join(lines)}"
        )


def _worker_counts(demand: Demand, ranks: list[int]) -> Sequence[int | None]:
    """Divide --workers among hosts that have these numbers of ranks. Without that option return
    None for each host, whose workers are then chosen automatically.
    """
    if demand.workers is None:
        return [None] * len(ranks)
    used_hosts = sum(count > 0 for count in ranks)
    if demand.workers < used_hosts:
        raise UsageError(
            f"--workers is {demand.workers}: expected at least {used_hosts}, one for each host"
        )
    # Each host has one worker for its first rank. The rest go by the ranks beyond the first.
    extra_workers = apportion(demand.workers - used_hosts, [max(0, count - 1) for count in ranks])
    return [1 + extra for extra in extra_workers]


def _lay_out_host(
    name: str, facts: HostFacts, machine: Machine, capacity: Capacity, host_demand: Demand
) -> HostShare:
    """Return a host's share, with equally many workers on each address that its ranks need."""
    if not host_demand.nranks:
        # It keeps one address, since the servers may run on it.
        return HostShare(name, facts, capacity, ranks=0, addresses=facts.addresses[:1], layout=None)
    addresses_needed = ceil_div(host_demand.nranks, capacity.ranks_per_address)
    addresses = facts.addresses[:addresses_needed]
    layout = choose_layout(host_demand, machine)
    # Round the workers up to a multiple of the addresses.
    if missing_workers := -layout.workers % len(addresses):
        layout = choose_layout(
            replace(host_demand, workers=layout.workers + missing_workers), machine
        )
    return HostShare(name, facts, capacity, host_demand.nranks, addresses, layout)


def _start_window(share: HostShare, whole_run: ResourceUsage) -> int | None:
    """Return how many ranks of each of a host's workers may form at once; None for all. Hosts get
    the store's descriptors in proportion to their ranks, so that they finish together.
    """
    if share.layout is None:
        return None
    max_worker_ranks = share.layout.ranks_per_worker[0]  # the first worker has the most
    window = share.layout.window or max_worker_ranks
    may_choose_window = whole_run.demand.windowable and whole_run.demand.window is None
    # Each forming rank holds a connection to the store, which may lack descriptors for all at once.
    if may_choose_window and whole_run.store_capacity < whole_run.nranks:
        store_clients = int(whole_run.store_capacity * whole_run.costs.store_share)  # with a margin
        clients_per_worker = store_clients * max_worker_ranks // whole_run.nranks
        window = min(window, max(MIN_START_WINDOW, clients_per_worker))
    return window if window < max_worker_ranks else None


def _all_limits(
    shares: list[HostShare], whole_run: ResourceUsage, servers_on: str
) -> list[tuple[str, Limit]]:
    """Return the resource limits that were checked, each with the name of its host: first those of
    the servers, then those of each host's ranks.
    """
    # Count the ranks that form their ring at the same time.
    forming = sum(host.window * host.workers if host.window else host.ranks for host in shares)
    if forming < whole_run.nranks:  # the servers see only the ranks within the start windows
        workers = sum(host.workers for host in shares)
        whole_run = replace(whole_run, workers=workers, window=ceil_div(forming, workers))
    limits = [
        (servers_on, limit) for limit in check_limits(whole_run) if limit.name in _SERVER_LIMITS
    ]
    for host in shares:
        for limit in host.layout.limits if host.layout is not None else ():
            # "source_addresses" counts those of 127.0.0.0/8, which ranks on hosts don't use.
            applies_to_host = limit.name not in (*_SERVER_LIMITS, "source_addresses")
            if applies_to_host and limit.have is not None:  # None: the host's limit is unknown
                limits.append((host.name, limit))
    return limits
