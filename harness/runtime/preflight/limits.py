"""Check each limit of a machine that a layout could exceed, and explain the calculation and the
remedy.

Each check is a pure function of a layout's resource usage. A limit that could not be read is
reported as unknown and never blocks a run. Every number in a text is the one that was compared, or
a term of it.

This module must not choose a layout.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from emucoll.harness.formatting import format_size, pluralize
from emucoll.harness.runtime.preflight.resource_usage import ResourceUsage, ceil_div
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW

Severity = Literal["refuse", "warn", "info"]
"""What follows when a limit is exceeded."""

Unit = Literal["", "bytes", "pages"]
"""The unit of an amount; empty for a plain count."""

MAX_PORT_RANGE = 65535 - 1024 + 1
"""The number of ports that a user may bind without privileges."""

_WHY_NO_WINDOW = "this formation answers nobody before everybody has come"
"""Why ranks can't be admitted one window at a time."""

_WIDEN_PORT_RANGE = "sysctl -w net.ipv4.ip_local_port_range='1024 65535'"
_LISTENER_HALF = "the half of the ports that the kernel gives to listeners first"

LOOPBACK_ADDRESSES = 2**24 - 2
"""The number of addresses from 127.0.0.1 to 127.255.255.254."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limit:
    """One limit of the machine, compared with what the run needs. `remedy` is None if none is
    needed.
    """

    name: str
    have: float | None
    need: float
    because: str
    remedy: str | None
    ok: bool
    severity: Severity
    """What it means that the limit is exceeded (`ok` is False). With "info" there is nothing to do.
    """
    unit: Unit
    """The unit of `have` and `need`."""

    @property
    def blocks_run(self) -> bool:
        """True if the run must not be started."""
        return not self.ok and self.severity == "refuse"


def check_limits(usage: ResourceUsage) -> tuple[Limit, ...]:
    """Compare `usage` with all limits of its machine, always in the same order."""
    return tuple(limit for check in _CHECKS for limit in check(usage))


def _format_amount(number: float, unit: Unit) -> str:
    """Return an amount as text, with its unit."""
    if unit == "bytes":
        return format_size(number)
    return f"{number:,.1f}".removesuffix(".0") + f" {unit}".rstrip()


def _make_limit(
    name: str,
    maximum: float | None,
    need: float,
    calculation: str,
    remedy: str,
    *,
    source: str,
    used: int | None = None,
    severity: Severity = "refuse",
    unit: Unit = "",
    note: str = "",
) -> Limit:
    """Compare `need` with what is left of a limit: `maximum` (None if unknown) less `used`.

    `calculation` shows how `need` was calculated, `source` names the limit, and `note` describes
    what happens when it is exceeded.
    """
    have = None if maximum is None else maximum - (used or 0)
    ok = have is None or need <= have
    if have is None:
        available = f"{source}: none known here, so not checked"
    else:
        in_use = "" if used is None else f", {_format_amount(used, unit)} of it in use"
        available = f"have {_format_amount(have, unit)} ({source}{in_use})"
    because = f"{calculation} = {_format_amount(need, unit)}; {available}"
    return Limit(
        name=name,
        have=have,
        need=need,
        because=f"{because}; {note}" if note and not ok else because,
        remedy=None if ok else remedy,
        ok=ok,
        severity=severity,
        unit=unit,
    )


# --- Ranks and descriptors -----------------------------------------------------------------------


def _check_ranks(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the number of ranks against the largest that a message can hold."""
    source = "a rank travels as an i32"
    need, remedy = usage.nranks, f"-np {INT_MAX}"
    yield _make_limit("ranks", INT_MAX, need, calculation="ranks", remedy=remedy, source=source)


def _check_descriptors(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the descriptors that the fullest worker needs for its ranks."""
    demand, machine, reserve = usage.demand, usage.machine, usage.costs.reserve_descriptors
    extra = usage.extra_fds_while_forming
    held = usage.max_ranks_per_worker * demand.formed_descriptors
    need = held + usage.max_forming_per_worker * extra + reserve
    calculation = f"{pluralize(usage.max_ranks_per_worker, 'rank')} × {demand.formed_descriptors}"
    if extra:
        calculation += f" + {usage.max_forming_per_worker:,} in formation × {extra} more"
    calculation += f" + {reserve} of the worker's own"
    # If the user has chosen too few workers, advise the fewest that could do, with the user's start
    # window or else the smallest one.
    smallest_window = MIN_START_WINDOW if demand.windowable else None
    fewest_workers = usage.min_workers_for_fds(demand.window or smallest_window)
    remedy = _nofile_advice(need)
    if demand.workers is not None and usage.workers < fewest_workers:
        remedy = f"--workers {fewest_workers}, or {remedy}"
    yield _make_limit(
        "descriptors",
        maximum=machine.nofile_hard,
        need=need,
        calculation=calculation,
        remedy=remedy,
        source="hard limit of open files of a worker",
        note=_explain_no_window(usage),
    )
    yield _make_limit(
        "descriptors_soft",
        maximum=machine.nofile_soft,
        need=need,
        calculation=calculation,
        remedy="none needed",
        severity="info",
        source="soft limit of open files of a worker",
        note="every process raises its own to the hard limit",
    )


def _explain_no_window(usage: ResourceUsage) -> str:
    """Return why no start window can spread the ranks' bootstrap over time; empty if one can."""
    return "" if usage.demand.windowable else f"{_WHY_NO_WINDOW}, so all ranks must fit at once"


def _nofile_advice(need: int) -> str:
    """Return how to raise the limit of open files to `need`."""
    return (
        f"ulimit -Hn {need} as root (systemd: LimitNOFILE={need}, docker: --ulimit nofile={need})"
    )


def _check_store_descriptors(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the descriptors that the store needs: for the ranks in ring formation, or for all ranks
    at once if process groups use it. The limit of a store on another machine is not known.
    """
    demand, reserve = usage.demand, usage.costs.reserve_descriptors
    per_rank = demand.store_descriptors_per_unformed_rank
    if demand.uses_store == "none" or per_rank < 1:
        return
    need = usage.max_forming_ranks * per_rank + reserve
    clients = f"{pluralize(usage.max_forming_ranks, 'rank')} in formation"
    if usage.window is not None:
        clients += f" (at most {usage.window:,} in each of {pluralize(usage.workers, 'worker')})"
    remedy = _nofile_advice(need)
    is_layout_users_choice = demand.window is not None or demand.workers is not None
    if demand.windowable and is_layout_users_choice:
        remedy = f"fewer --workers or a smaller --start-window, or {remedy}"
    # Process groups connect all ranks to the store later. The larger of the two peaks counts.
    if (with_groups := usage.nranks * demand.store_descriptors_per_rank + reserve) >= need:
        need, per_rank = with_groups, demand.store_descriptors_per_rank
        purpose = "for new_group" if demand.has_groups else "to look up their peers"
        clients = f"{pluralize(usage.nranks, 'rank')} that stay connected {purpose}"
        remedy = _nofile_advice(need)
    external = demand.uses_store == "external"
    yield _make_limit(
        "store_descriptors",
        maximum=None if external else usage.machine.nofile_hard,
        need=need,
        calculation=f"{clients} × {per_rank} + {reserve} of the store's own",
        remedy=remedy,
        source="limit of open files of the store" + (", wherever it runs" if external else ""),
    )


def _check_roots(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the limits of several roots, which share one process and one address."""
    roots, reserve = usage.roots, usage.costs.reserve_descriptors
    if roots < 2:
        return
    need = usage.root_descriptors + reserve
    fewer_roots = (
        "fewer groups, as each has a root" if usage.demand.group_roots else "fewer --roots"
    )
    yield _make_limit(
        "root_descriptors",
        maximum=usage.machine.nofile_hard,
        need=need,
        calculation=f"{roots:,} roots × (a listener + a connection) + {reserve} of their "
        "process's own",
        remedy=f"{fewer_roots}, or {_nofile_advice(need)}",
        source="hard limit of open files of the roots' process",
    )
    would_widening_do = roots <= MAX_PORT_RANGE // 2  # listeners get half of the widest port range
    yield _make_limit(
        "root_ports",
        maximum=usage.half_port_range,
        need=roots,
        calculation=f"{roots:,} roots × a listener, all on one address",
        remedy=f"{fewer_roots}, or {_WIDEN_PORT_RANGE}" if would_widening_do else fewer_roots,
        source=_LISTENER_HALF,
    )


def _check_start_window(usage: ResourceUsage) -> Iterator[Limit]:
    """Check that --start-window, the number of ranks of a worker that may bootstrap at once, is
    large enough to avoid a deadlock.
    """
    if usage.demand.window is None:
        return
    if usage.demand.windowable:
        yield _make_limit(
            "start_window",
            maximum=usage.demand.window,
            need=MIN_START_WINDOW,
            calculation="ranks in formation at once in a worker, at least",
            remedy=f"--start-window {MIN_START_WINDOW}, or none: it is then chosen",
            source="--start-window",
            note="rank r waits for rank r + 1 while it forms, so with 1 or 2 they wait forever",
        )
    else:  # no rank is answered before all have come, so a window must hold all ranks
        yield _make_limit(
            "start_window",
            maximum=usage.demand.window,
            need=usage.nranks,
            calculation="all ranks in formation at once",
            remedy="no --start-window",
            source="--start-window",
            note=_WHY_NO_WINDOW,
        )


def _check_open_files(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the open files of all processes together."""
    reserve, machine = usage.costs.reserve_descriptors, usage.machine
    need, sockets = usage.sockets + usage.processes * reserve, pluralize(usage.sockets, "socket")
    yield _make_limit(
        "open_files",
        maximum=machine.files_max,
        need=need,
        calculation=f"{sockets} + {usage.processes:,} processes × {reserve}",
        remedy=f"sysctl -w fs.file-max={need + (machine.files_open or 0)}",
        source="fs.file-max",
        used=machine.files_open,
    )


# --- Addresses, ports and connections ------------------------------------------------------------


def _check_addresses(usage: ResourceUsage) -> Iterator[Limit]:
    """Check that the loopback interface has the addresses that the run needs."""
    if usage.machine.loopback_is_up is False:  # None means unknown
        yield _make_limit(
            "loopback",
            maximum=0,
            need=1,
            calculation="the interface lo, over which all ranks connect",
            remedy="ip link set lo up",
            source="loopback interfaces that are up",
        )
    if usage.demand.ipv6:
        has_ipv6 = usage.machine.ipv6_loopback
        yield _make_limit(
            "ipv6_loopback",
            maximum=None if has_ipv6 is None else int(has_ipv6),
            need=1,
            calculation="the address ::1",
            remedy="sysctl -w net.ipv6.conf.lo.disable_ipv6=0, or IPv4",
            source="IPv6 on the loopback interface",
        )
        return
    # With IPv4 every process has a source address of its own.
    yield _make_limit(
        "source_addresses",
        maximum=LOOPBACK_ADDRESSES,
        need=usage.workers + usage.servers,
        calculation=f"{pluralize(usage.workers, 'worker')} + {pluralize(usage.servers, 'server')}",
        remedy=f"--workers {LOOPBACK_ADDRESSES - usage.servers}",
        source="addresses in 127.0.0.0/8",
    )


def _check_ports(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the ephemeral ports of one source address: all of them, the half that the kernel
    prefers for listeners, and those left for outgoing connections.
    """
    machine, connections = usage.machine, usage.server_connections
    per_rank = usage.demand.listeners_per_rank
    listeners = f"{pluralize(usage.ranks_per_address, 'rank')} × {pluralize(per_rank, 'listener')}"
    port_range = f"ports of one address, ip_local_port_range {machine.port_low}-{machine.port_high}"
    if machine.ports_reserved:
        port_range += f" less {machine.ports_reserved:,} in ip_local_reserved_ports"
    to_server = f"{pluralize(connections, 'connection')} to one server at once"
    yield _make_limit(
        "ports",
        maximum=usage.ports,
        need=usage.listeners + connections,
        calculation=f"{listeners} + {to_server}",
        remedy=_ports_advice(usage, usage.listeners + connections, max_possible=MAX_PORT_RANGE),
        source=port_range,
        note=_explain_no_window(usage),
    )
    yield _make_limit(
        "listener_ports",
        maximum=usage.half_port_range,
        need=usage.listeners,
        calculation=listeners,
        remedy=_ports_advice(usage, usage.listeners, max_possible=MAX_PORT_RANGE // 2),
        severity="warn",
        source=_LISTENER_HALF,
        note="the others take ports that connections from any address then lack",
    )
    yield _make_limit(
        "connection_ports",
        maximum=_ports_for_connections(usage),
        need=connections,
        calculation=f"{to_server}, from one address",
        remedy=_ports_advice(
            usage, max(usage.listeners, connections), max_possible=MAX_PORT_RANGE // 2
        ),
        source="ports that no listener on any address holds",
    )


def _ports_advice(usage: ResourceUsage, need: int, max_possible: int) -> str:
    """Return how to get `need` ports. A wider port range is proposed only if the widest one, which
    gives `max_possible` ports, is enough.
    """
    remedies = [_WIDEN_PORT_RANGE] if need <= max_possible else []
    if usage.demand.ipv6:
        remedies.append("IPv4, where every worker has an address of its own")
    elif usage.demand.workers is not None:  # the user has fixed the number of workers
        remedies.append("more --workers: every one has an address of its own")
    return ", or ".join(remedies) or "fewer ranks"


def _ports_for_connections(usage: ResourceUsage) -> int | None:
    """Return the expected number of ports that outgoing connections may use; None if unknown.

    The kernel gives one half of the port range to listeners and the other to connections. Listeners
    that do not fit into their half take ports of the other one at random, and a port that is taken
    on any address is lost for connections from all addresses.
    """
    half = usage.half_port_range
    if not half:
        return half
    overflowing_listeners = min(half, max(0, usage.listeners - half))
    addresses = 1 if usage.demand.ipv6 else usage.workers
    chance_free_on_one_address = 1 - overflowing_listeners / half
    return int(half * chance_free_on_one_address**addresses)


def _check_backlogs(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the accept queues of the root and the store."""
    machine = usage.machine
    overflow_note = (
        "the others send their SYN again after 1, 2, 3, 4, 5, 7, 11 s (before kernel 6.5: 1, "
        "3, 7 s), as they would in a cluster, and times to connect show it"
    )
    if machine.tcp_abort_on_overflow:
        overflow_note += (
            "; as tcp_abort_on_overflow is on, connections whose handshake was under way when the "
            "queue filled up are reset"
        )
    if machine.tcp_max_syn_backlog is not None:
        overflow_note += f"; tcp_max_syn_backlog is {machine.tcp_max_syn_backlog:,}"
    for name, placement in (("root", usage.demand.uses_root), ("store", usage.demand.uses_store)):
        if placement == "none":
            continue
        external = placement == "external"  # its machine's somaxconn cannot be read from here
        need, server = usage.max_forming_ranks, f"the {name}"
        if name == "root":
            need = min(need, usage.max_ranks_per_root)
            if usage.roots > 1:
                server = f"one of {usage.roots:,} roots"
        yield _make_limit(
            f"backlog_{name}",
            maximum=None if external else machine.somaxconn,
            need=need,
            calculation=f"ranks that may connect to {server} at once",
            remedy=f"sysctl -w net.core.somaxconn={need} net.ipv4.tcp_max_syn_backlog={need}",
            severity="warn",
            source=f"net.core.somaxconn of the {name}" + (", wherever it runs" if external else ""),
            note=overflow_note,
        )


def _check_connection_tables(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the kernel's tables of tracked connections and of those in TIME_WAIT."""
    machine, per_rank = usage.machine, usage.connections_per_rank
    tracked_now, need = machine.conntrack_count, usage.connections
    closed = usage.connections - usage.nranks  # only each rank's ring connection stays open
    ranks = pluralize(usage.nranks, "rank")
    second_check_ins = f" + {usage.roots:,} ranks' second check-in" if usage.roots > 1 else ""
    if_full = "a full table drops packets"
    if not tracked_now:
        if_full += ", if loopback is tracked: nothing is now"
    yield _make_limit(
        "conntrack",
        maximum=machine.conntrack_max,
        need=need,
        calculation=f"{ranks} × {pluralize(per_rank, 'connection')}{second_check_ins}",
        remedy=f"sysctl -w net.netfilter.nf_conntrack_max={need + (tracked_now or 0)}",
        # An empty table suggests that loopback connections are not tracked at all.
        severity="refuse" if tracked_now else "warn",
        source="nf_conntrack_max",
        used=tracked_now,
        note=if_full,
    )
    yield _make_limit(
        "time_wait",
        maximum=machine.tcp_max_tw_buckets,
        need=closed,
        calculation=f"{ranks} × {per_rank - 1} closed while forming{second_check_ins}",
        remedy=f"sysctl -w net.ipv4.tcp_max_tw_buckets={closed}",
        severity="warn",
        source="net.ipv4.tcp_max_tw_buckets",
        note="the others skip TIME_WAIT and the kernel logs it; on loopback that does no harm",
    )


# --- Memory --------------------------------------------------------------------------------------


def _check_memory(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the memory of the machine and of the cgroup."""
    machine, need = usage.machine, usage.memory_bytes
    calculation, used = _describe_memory_need(usage), machine.cgroup_memory_used_bytes
    note = "swapping would spoil every time measured" if machine.swap_bytes else ""
    yield _make_limit(
        "memory",
        maximum=machine.memory_available_bytes,
        need=need,
        calculation=calculation,
        remedy="fewer ranks or smaller records, or more memory",
        source="MemAvailable",
        unit="bytes",
        note=note,
    )
    advised_limit = need + (used or 0)
    yield _make_limit(
        "cgroup_memory",
        maximum=machine.cgroup_memory_limit_bytes,
        need=need,
        calculation=calculation,
        remedy=f"the cgroup's memory.max at {advised_limit} (docker: --memory, systemd: "
        "MemoryMax), or fewer ranks",
        source="memory limit of the cgroup",
        used=used,
        unit="bytes",
    )


def _describe_memory_need(usage: ResourceUsage) -> str:
    """Return how the needed memory was calculated."""
    costs = usage.costs
    return (
        f"{pluralize(usage.workers, 'worker')} × ({format_size(costs.worker_base_bytes)} + "
        f"table of {format_size(usage.table_bytes)}) + {pluralize(usage.nranks, 'rank')} × "
        f"{format_size(usage.bytes_per_rank)} + "
        f"{format_size(usage.server_memory_bytes)} of servers and controller + kernel: "
        f"{pluralize(usage.sockets, 'socket')} × {format_size(costs.kernel_bytes_per_socket)} and "
        f"{pluralize(usage.ring_pages, 'page')} of buffers × {format_size(usage.page_bytes)}"
    )


def _check_tcp_memory(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the kernel's memory for TCP buffers."""
    _, pressure, hard_limit = usage.machine.tcp_mem_pages or (None, None, None)
    used = usage.machine.tcp_mem_used_pages
    ring, expected = pluralize(usage.nranks, "ring connection"), usage.ring_pages
    low = (used or 0) + expected
    # The three thresholds of tcp_mem (low, pressure, high) in the kernel's default ratio, 3:4:6.
    remedy = f"sysctl -w net.ipv4.tcp_mem='{low} {ceil_div(low * 4, 3)} {2 * low}'"
    yield _make_limit(
        "tcp_mem",
        maximum=hard_limit,
        need=2 * usage.nranks,
        calculation=f"{ring} × 2 ends × 1 page, the least that holds data",
        remedy=remedy,
        source="hard limit of tcp_mem",
        used=used,
        unit="pages",
        note="tcp_mem is too small: above it the kernel drops what is sent",
    )
    yield _make_limit(
        "tcp_mem_pressure",
        maximum=pressure,
        need=expected,
        calculation=f"{ring} × {pluralize(expected // usage.nranks, 'page')} for a record "
        "under way",
        remedy=remedy,
        severity="warn",
        source="pressure threshold of tcp_mem",
        used=used,
        unit="pages",
        note="above it windows shrink, and an AllGather takes several times as long",
    )


# --- CPU and processes ---------------------------------------------------------------------------


def _check_cpu(usage: ResourceUsage) -> Iterator[Limit]:
    """Check whether this process may use all cores. Fewer only make a run slower."""
    machine = usage.machine
    online, allowed = machine.cores_online, machine.cores_allowed or machine.cores_online
    if online is not None:
        yield _make_limit(
            "cpu_affinity",
            maximum=machine.cores_allowed,
            need=online,
            calculation="cores online",
            remedy=f"taskset -c 0-{online - 1}, or a wider cpuset",
            severity="warn",
            source="cores that this process may run on",
            note="expect the speed of these",
        )
    if allowed is not None:
        yield _make_limit(
            "cpu_quota",
            maximum=machine.cgroup_cores,
            need=allowed,
            calculation="cores to run on",
            remedy="no quota in the cgroup's cpu.max (docker: --cpus, systemd: CPUQuota)",
            severity="warn",
            source="CPU quota of the cgroup, in cores",
            note="a process above it stands still until its period ends, and times show it",
        )


def _check_threads(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the limits of processes and threads."""
    machine, per_process = usage.machine, usage.costs.threads_per_process
    root_threads = usage.roots * usage.demand.threads_per_root
    need = usage.processes * per_process + root_threads
    calculation = f"{usage.processes:,} processes × {pluralize(per_process, 'thread')}"
    if root_threads:
        calculation += f" + {root_threads:,} of roots"
    # Every thread takes a process id, so both limits apply to threads.
    ceilings = [
        ceiling for ceiling in (machine.pid_max, machine.threads_max) if ceiling is not None
    ]
    # The advised limits leave room for the threads that exist already.
    pids_max = need + (machine.cgroup_pids_used or 0)
    advised = need + (machine.threads_used or 0)
    yield _make_limit(
        "cgroup_pids",
        maximum=machine.cgroup_pids_limit,
        need=need,
        calculation=calculation,
        remedy=f"the cgroup's pids.max at {pids_max} (docker: --pids-limit, systemd: TasksMax)",
        source="pids.max of the cgroup",
        used=machine.cgroup_pids_used,
    )
    yield _make_limit(
        "threads",
        maximum=min(ceilings, default=None),
        need=need,
        calculation=calculation,
        remedy=f"sysctl -w kernel.pid_max={advised} kernel.threads-max={advised}",
        source="the smaller of kernel.pid_max and kernel.threads-max",
        used=machine.threads_used,
    )
    yield _make_limit(
        "user_threads",
        maximum=machine.nproc_soft,
        need=need,
        calculation=calculation,
        remedy=f"ulimit -u {advised}",
        severity="warn",
        source="ulimit -u, for all threads of a user other than root",
    )


_CHECKS: tuple[Callable[[ResourceUsage], Iterator[Limit]], ...] = (
    _check_ranks,
    _check_descriptors,
    _check_store_descriptors,
    _check_roots,
    _check_start_window,
    _check_open_files,
    _check_addresses,
    _check_ports,
    _check_backlogs,
    _check_connection_tables,
    _check_memory,
    _check_tcp_memory,
    _check_cpu,
    _check_threads,
)
