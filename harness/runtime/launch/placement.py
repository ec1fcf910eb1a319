"""Shares the ranks of a run out among hosts, in proportion to what each can hold, and plans each
host's workers, addresses and start window. This module is pure.

A host has few addresses, where loopback has one for each worker. So its ports are usually what
gives out first: each rank takes one for each listener, and its connection to a server keeps another
for a minute after it is closed.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.preflight.choose_layout import Layout, choose_layout
from emucoll.harness.runtime.preflight.limits import Limit, limits_of
from emucoll.harness.runtime.preflight.machine import Machine
from emucoll.harness.runtime.preflight.resource_usage import Case, Costs, Demand, ceil_div
from emucoll.harness.runtime.rpc.host_messages import Facts
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW

SPARE_PORTS = 100
"""The ports of an address that are left to other programs, and for uneven workers."""
MAX_HOSTS_NAMED = 8
"""The most hosts of which a refusal tells the arithmetic."""
_OF_SERVERS = (
    "store_descriptors",
    "root_descriptors",
    "root_ports",
    "backlog_root",
    "backlog_store",
)
"""The limits that depend on all ranks, and count only on the servers' host."""


@dataclass(frozen=True, slots=True)
class Room:
    """How many ranks a host can hold, and what stands in the way of more."""

    ranks: int
    limit: str
    advice: str
    ranks_per_address: int


@dataclass(frozen=True, slots=True)
class HostShare:
    """One host's part of a run. Without ranks it has no layout."""

    name: str
    facts: Facts
    room: Room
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
        shares: list[range] = []
        for host in self.hosts:
            for count in () if host.layout is None else host.layout.ranks_per_worker:
                first = shares[-1].stop if shares else 0
                shares.append(range(first, first + count))
        windows = tuple(host.window for host in self.hosts for _ in range(host.workers))
        return Placement(tuple(shares), max(filter(None, windows), default=None), windows)

    @property
    def places(self) -> dict[str, tuple[str, str]]:
        """The host and the address of each process, by its name."""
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
    def cores(self) -> int:
        """The cores of all hosts, those of one machine counted once."""
        by_kernel: dict[str, int] = {}
        for host in self.hosts:
            machine, kernel = host.facts.machine, host.facts.kernel_id
            allowed = by_kernel.get(kernel, 0) + (machine.cores_allowed or 1)
            by_kernel[kernel] = min(allowed, machine.cores_online or allowed)
        return sum(by_kernel.values())


def distribute(demand: Demand, hosts: Mapping[str, Facts], servers_on: str) -> Distribution:
    """Return the layout of a run over the hosts. Raises UsageError, PreflightRefused among them."""
    whole = Case(demand=demand, machine=hosts[servers_on].machine, costs=Costs())
    part = replace(
        demand,
        all_ranks=demand.nranks,
        uses_root="none" if demand.uses_root == "none" else "external",
        uses_store="none" if demand.uses_store == "none" else "external",
        ipv6=False,
        workers=None,
    )
    machines = _machines_for_ranks(hosts, servers_on, whole.server_memory_bytes)
    rooms = {
        name: _room_of(part, facts, machines[name], whole.roots if name == servers_on else 0)
        for name, facts in hosts.items()
    }
    _refuse_too_many(demand.nranks, rooms)
    ranks = apportion(demand.nranks, [room.ranks for room in rooms.values()])
    shares = [
        _lay_out(
            name,
            hosts[name],
            machines[name],
            rooms[name],
            replace(part, nranks=count, workers=workers),
        )
        for name, count, workers in zip(hosts, ranks, _worker_counts(demand, ranks), strict=True)
    ]
    shares = [replace(share, window=_window_of(share, whole)) for share in shares]
    limits = _all_limits(shares, whole, servers_on)
    refusals = [
        f"\nhost {name}, {limit.name}: {limit.because}; remedy: {limit.remedy}"
        for name, limit in limits
        if limit.refuses
    ]
    if refusals:
        raise PreflightRefused(
            f"{demand.nranks:,} ranks don't fit these hosts.{''.join(refusals[:MAX_HOSTS_NAMED])}"
        )
    return Distribution(shares, shares[list(hosts).index(servers_on)], limits)


def apportion(total: int, weights: Sequence[int]) -> list[int]:
    """Return whole numbers in proportion to `weights` that add up to `total`."""
    whole = sum(weights) or 1
    counts = [total * weight // whole for weight in weights]
    by_remainder = sorted(range(len(weights)), key=lambda at: -(total * weights[at] % whole))
    for at in by_remainder[: total - sum(counts)]:
        counts[at] += 1
    return counts


def _machines_for_ranks(
    hosts: Mapping[str, Facts], servers_on: str, server_bytes: int
) -> dict[str, Machine]:
    """Return each host as its ranks may use it: with its part of a machine's memory, less that of
    the servers, and without ports, which `_room_of` counts.
    """
    sharing = Counter(facts.kernel_id for facts in hosts.values())
    machines = {}
    for name, facts in hosts.items():
        taken, free = server_bytes * (name == servers_on), facts.machine.memory_available_bytes
        machines[name] = replace(
            facts.machine,
            memory_available_bytes=free and max(0, free // sharing[facts.kernel_id] - taken),
            cgroup_memory_used_bytes=(facts.machine.cgroup_memory_used_bytes or 0) + taken,
            port_low=None,
            port_high=None,
        )
    return machines


def _room_of(part: Demand, facts: Facts, machine: Machine, roots: int) -> Room:
    """Return how many ranks a host can hold beside `roots` roots."""
    half = Case(demand=part, machine=facts.machine, costs=Costs()).half_port_range or INT_MAX
    taken, listeners = facts.ports_in_use + SPARE_PORTS + roots, max(1, part.listeners_per_rank)
    if part.uses_store != "none":
        listeners *= part.bring_ups  # the ports of earlier bring-ups are still in TIME_WAIT
    per_address = max(0, half - taken) // listeners
    by_ports = per_address * len(facts.addresses)
    fullest = choose_layout(replace(part, nranks=max(1, by_ports)), machine)
    if not fullest.fits:
        most = fullest.largest_that_fits
        limit = choose_layout(replace(part, nranks=most + 1), machine).refusals[0]
        return Room(most, limit.name, f"{limit.because}; remedy: {limit.remedy}", per_address)
    advice = (
        f"{len(facts.addresses)} × ({half:,} ports of an address for listeners - {taken:,} in "
        f"use, in TIME_WAIT or spare) ÷ {listeners} for each rank; remedy: sysctl -w "
        "net.ipv4.ip_local_port_range='1024 65535', or more addresses within --network; "
        "TIME_WAIT ends a minute after the last run"
    )
    return Room(by_ports, "ports", advice, per_address)


def _refuse_too_many(nranks: int, rooms: Mapping[str, Room]) -> None:
    """Raise PreflightRefused if the hosts together cannot hold the ranks."""
    if (most := sum(room.ranks for room in rooms.values())) < nranks:
        lines = [
            f"\nhost {name} holds {room.ranks:,}, by its {room.limit}: {room.advice}"
            for name, room in list(rooms.items())[:MAX_HOSTS_NAMED]
        ]
        raise PreflightRefused(
            f"{nranks:,} ranks don't fit these hosts, which hold {most:,}: take more "
            f"hosts.{''.join(lines)}"
        )


def _worker_counts(demand: Demand, ranks: list[int]) -> Sequence[int | None]:
    """Return each host's part of the workers that the user has asked for, if any."""
    if demand.workers is None:
        return [None] * len(ranks)
    used = sum(map(bool, ranks))
    if demand.workers < used:
        raise UsageError(
            f"--workers is {demand.workers}: expected at least {used}, one for each host"
        )
    more = apportion(demand.workers - used, [max(0, count - 1) for count in ranks])
    return [1 + each for each in more]


def _lay_out(name: str, facts: Facts, machine: Machine, room: Room, part: Demand) -> HostShare:
    """Return a host's share, with equally many workers on each address that its ranks need."""
    if not part.nranks:
        return HostShare(name, facts, room, 0, facts.addresses[:1], None)
    addresses = facts.addresses[: ceil_div(part.nranks, room.ranks_per_address)]
    layout = choose_layout(part, machine)
    if lacking := -layout.workers % len(addresses):
        layout = choose_layout(replace(part, workers=layout.workers + lacking), machine)
    return HostShare(name, facts, room, part.nranks, addresses, layout)


def _window_of(share: HostShare, whole: Case) -> int | None:
    """Return how many ranks of each of a host's workers may form at once; None for all. Hosts get
    the store's descriptors in proportion to their ranks, so that they finish together.
    """
    if share.layout is None:
        return None
    most = share.layout.ranks_per_worker[0]
    window, demand = share.layout.window or most, whole.demand
    if demand.windowable and demand.window is None and whole.store_capacity < whole.nranks:
        usable = int(whole.store_capacity * whole.costs.store_share)
        window = min(window, max(MIN_START_WINDOW, usable * most // whole.nranks))
    return window if window < most else None


def _all_limits(shares: list[HostShare], whole: Case, servers_on: str) -> list[tuple[str, Limit]]:
    """Return the limits of the servers, and those of each host's ranks."""
    forming = sum(each.window * each.workers if each.window else each.ranks for each in shares)
    if forming < whole.nranks:
        workers = sum(each.workers for each in shares)
        whole = replace(whole, workers=workers, window=ceil_div(forming, workers))
    return [(servers_on, limit) for limit in limits_of(whole) if limit.name in _OF_SERVERS] + [
        (share.name, limit)
        for share in shares
        if share.layout is not None
        for limit in share.layout.limits
        if limit.name not in (*_OF_SERVERS, "source_addresses") and limit.have is not None
    ]
