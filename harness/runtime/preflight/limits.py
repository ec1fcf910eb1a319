"""Check each limit of a machine that a layout could exceed, and say how it was calculated and what
to do.

Each check is a pure function of a `Case`. What the machine doesn't tell is reported as unknown and
refuses nothing. Every number in a text is the one that was compared, or a term of it.

This module must not choose a layout.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from emucoll.harness.formatting import format_size, pluralize
from emucoll.harness.runtime.preflight.resource_usage import Case, ceil_div
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW

Severity = Literal["refuse", "warn", "info"]
"""What follows when a limit is exceeded."""

Unit = Literal["", "bytes", "pages"]
"""The unit of an amount; empty for a plain count."""

MAX_PORT_RANGE = 65535 - 1024 + 1
"""The number of ports that a user may bind without privileges."""

_WHY_NO_WINDOW = "this formation answers nobody before everybody has come"
"""Why ranks can't be admitted one window at a time."""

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
    def refuses(self) -> bool:
        """True if the run must not be started."""
        return not self.ok and self.severity == "refuse"


def limits_of(case: Case) -> tuple[Limit, ...]:
    """Return all limits that concern this case, always in the same order."""
    return tuple(limit for check in _CHECKS for limit in check(case))


def _with_unit(number: float, unit: Unit) -> str:
    """Return an amount as text, with its unit."""
    if unit == "bytes":
        return format_size(number)
    return f"{number:,.1f}".removesuffix(".0") + f" {unit}".rstrip()


def _make_limit(
    name: str,
    most: float | None,
    need: float,
    arithmetic: str,
    remedy: str,
    *,
    source: str,
    used: int | None = None,
    severity: Severity = "refuse",
    unit: Unit = "",
    note: str = "",
) -> Limit:
    """Return the comparison of `need` with what is left of a limit: `most` less `used`.

    `arithmetic` says how `need` was calculated, `source` names the limit, and `note` says what
    happens when it is exceeded.
    """
    have = None if most is None else most - (used or 0)
    ok = have is None or need <= have
    if have is None:
        there = f"{source}: none known here, so not checked"
    elif used is None:
        there = f"have {_with_unit(have, unit)} ({source})"
    else:
        there = f"have {_with_unit(have, unit)} ({source}, {_with_unit(used, unit)} of it in use)"
    because = f"{arithmetic} = {_with_unit(need, unit)}; {there}"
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


def _check_ranks(case: Case) -> Iterator[Limit]:
    """Check the number of ranks against the largest that a message can hold."""
    yield _make_limit(
        "ranks",
        INT_MAX,
        case.nranks,
        "ranks",
        f"-np {INT_MAX}",
        source="a rank travels as an i32",
    )


def _check_descriptors(case: Case) -> Iterator[Limit]:
    """Check the descriptors that the fullest worker needs for its ranks."""
    demand, machine, reserve = case.demand, case.machine, case.costs.reserve_descriptors
    extra, window = case.extra_descriptors, MIN_START_WINDOW if demand.windowable else None
    need = (
        case.max_ranks_per_worker * demand.formed_descriptors
        + case.max_forming_per_worker * extra
        + reserve
    )
    arithmetic = f"{pluralize(case.max_ranks_per_worker, 'rank')} × {demand.formed_descriptors}"
    if extra:
        arithmetic += f" + {case.max_forming_per_worker:,} in formation × {extra} more"
    arithmetic += f" + {reserve} of the worker's own"
    fewest = case.min_workers_for_fds(demand.window or window)
    remedy = _nofile_advice(need)
    if demand.workers is not None and case.workers < fewest:
        remedy = f"--workers {fewest}, or {remedy}"
    yield _make_limit(
        "descriptors",
        machine.nofile_hard,
        need,
        arithmetic,
        remedy,
        source="hard limit of open files of a worker",
        note=_explain_no_window(case),
    )
    yield _make_limit(
        "descriptors_soft",
        machine.nofile_soft,
        need,
        arithmetic,
        "none needed",
        severity="info",
        source="soft limit of open files of a worker",
        note="every process raises its own to the hard limit",
    )


def _explain_no_window(case: Case) -> str:
    """Return the reason why the ranks' formation can't be spread over time; empty if it can."""
    return "" if case.demand.windowable else f"{_WHY_NO_WINDOW}, so all ranks must fit at once"


def _nofile_advice(need: int) -> str:
    """Return how to raise the limit of open files to `need`."""
    return (
        f"ulimit -Hn {need} as root (systemd: LimitNOFILE={need}, docker: --ulimit nofile={need})"
    )


def _check_store_descriptors(case: Case) -> Iterator[Limit]:
    """Check the descriptors that the store needs for ranks in formation."""
    demand, reserve = case.demand, case.costs.reserve_descriptors
    each = demand.store_descriptors_per_unformed_rank
    if demand.uses_store == "none" or each < 1:
        return
    need = case.max_forming_ranks * each + reserve
    who = f"{pluralize(case.max_forming_ranks, 'rank')} in formation"
    if case.window is not None:
        who += f" (at most {case.window:,} in each of {pluralize(case.workers, 'worker')})"
    remedy = _nofile_advice(need)
    if demand.windowable and (demand.window is not None or demand.workers is not None):
        remedy = f"fewer --workers or a smaller --start-window, or {remedy}"
    if (with_groups := case.nranks * demand.store_descriptors_per_rank + reserve) >= need:
        need, each = with_groups, demand.store_descriptors_per_rank
        who = f"{pluralize(case.nranks, 'rank')} that stay connected for new_group"
        remedy = _nofile_advice(need)
    external = demand.uses_store == "external"
    yield _make_limit(
        "store_descriptors",
        None if external else case.machine.nofile_hard,
        need,
        f"{who} × {each} + {reserve} of the store's own",
        remedy,
        source="limit of open files of the store" + (", wherever it runs" if external else ""),
    )


def _check_roots(case: Case) -> Iterator[Limit]:
    """Check the limits of several roots, which share one process and one address."""
    roots, reserve = case.roots, case.costs.reserve_descriptors
    if roots < 2:
        return
    need = case.root_descriptors + reserve
    fewer = "fewer groups, as each has a root" if case.demand.group_roots else "fewer --roots"
    yield _make_limit(
        "root_descriptors",
        case.machine.nofile_hard,
        need,
        f"{roots:,} roots × (a listener + a connection) + {reserve} of their process's own",
        f"{fewer}, or {_nofile_advice(need)}",
        source="hard limit of open files of the roots' process",
    )
    yield _make_limit(
        "root_ports",
        case.half_port_range,
        roots,
        f"{roots:,} roots × a listener, all on one address",
        fewer + _port_range_advice(roots),
        source="the half of the ports that the kernel gives to listeners first",
    )


def _port_range_advice(need: int) -> str:
    """Return, as the end of a remedy, how to widen the port range; empty if even the widest range
    is too small.
    """
    if need > MAX_PORT_RANGE // 2:
        return ""
    return ", or sysctl -w net.ipv4.ip_local_port_range='1024 65535'"


def _check_start_window(case: Case) -> Iterator[Limit]:
    """Check that the user's start window is large enough for the formation."""
    if case.demand.window is None:
        return
    if case.demand.windowable:
        yield _make_limit(
            "start_window",
            case.demand.window,
            MIN_START_WINDOW,
            "ranks in formation at once in a worker, at least",
            f"--start-window {MIN_START_WINDOW}, or none: it is then chosen",
            source="--start-window",
            note="rank r waits for rank r + 1 while it forms, so with 1 or 2 they wait forever",
        )
    else:
        yield _make_limit(
            "start_window",
            case.demand.window,
            case.nranks,
            "all ranks in formation at once",
            "no --start-window",
            source="--start-window",
            note=_WHY_NO_WINDOW,
        )


def _check_open_files(case: Case) -> Iterator[Limit]:
    """Check the open files of all processes together."""
    reserve, machine = case.costs.reserve_descriptors, case.machine
    need = case.sockets + case.processes * reserve
    yield _make_limit(
        "open_files",
        machine.files_max,
        need,
        f"{pluralize(case.sockets, 'socket')} + {case.processes:,} processes × {reserve}",
        f"sysctl -w fs.file-max={need + (machine.files_open or 0)}",
        source="fs.file-max",
        used=machine.files_open,
    )


# --- Addresses, ports and connections ------------------------------------------------------------


def _check_addresses(case: Case) -> Iterator[Limit]:
    """Check that the loopback interface has the addresses that the run needs."""
    if case.machine.loopback_is_up is False:
        yield _make_limit(
            "loopback",
            0,
            1,
            "the interface lo, over which all ranks connect",
            "ip link set lo up",
            source="loopback interfaces that are up",
        )
    if case.demand.ipv6:
        there = case.machine.ipv6_loopback
        yield _make_limit(
            "ipv6_loopback",
            None if there is None else int(there),
            1,
            "the address ::1",
            "sysctl -w net.ipv6.conf.lo.disable_ipv6=0, or IPv4",
            source="IPv6 on the loopback interface",
        )
        return
    yield _make_limit(
        "source_addresses",
        LOOPBACK_ADDRESSES,
        case.workers + case.servers,
        f"{pluralize(case.workers, 'worker')} + {pluralize(case.servers, 'server')}",
        f"--workers {LOOPBACK_ADDRESSES - case.servers}",
        source="addresses in 127.0.0.0/8",
    )


def _check_ports(case: Case) -> Iterator[Limit]:
    """Check the ports of one address. `Case.half_port_range` explains how the kernel divides their
    range.
    """
    machine, half, connections = case.machine, case.half_port_range, case.server_connections
    each = case.demand.listeners_per_rank
    listeners = f"{pluralize(case.ranks_per_address, 'rank')} × {pluralize(each, 'listener')}"
    taken = f"ports of one address, ip_local_port_range {machine.port_low}-{machine.port_high}"
    if machine.ports_reserved:
        taken += f" less {machine.ports_reserved:,} in ip_local_reserved_ports"
    to_server = f"{pluralize(connections, 'connection')} to one server at once"
    yield _make_limit(
        "ports",
        case.ports,
        case.listeners + connections,
        f"{listeners} + {to_server}",
        _ports_advice(case, case.listeners + connections, MAX_PORT_RANGE),
        source=taken,
        note=_explain_no_window(case),
    )
    yield _make_limit(
        "listener_ports",
        half,
        case.listeners,
        listeners,
        _ports_advice(case, case.listeners, MAX_PORT_RANGE // 2),
        severity="warn",
        source="the half of the ports that the kernel gives to listeners first",
        note="the others take ports that connections from any address then lack",
    )
    yield _make_limit(
        "connection_ports",
        _ports_for_connections(case),
        connections,
        f"{to_server}, from one address",
        _ports_advice(case, max(case.listeners, connections), MAX_PORT_RANGE // 2),
        source="ports that no listener on any address holds",
    )


def _ports_advice(case: Case, need: int, at_most: int) -> str:
    """Return what makes more ports available. A wider range is proposed only if the widest one is
    enough (`at_most`).
    """
    remedies = []
    if need <= at_most:
        remedies.append("sysctl -w net.ipv4.ip_local_port_range='1024 65535'")
    if case.demand.ipv6:
        remedies.append("IPv4, where every worker has an address of its own")
    elif case.demand.workers is not None:
        remedies.append("more --workers: every one has an address of its own")
    return ", or ".join(remedies) or "fewer ranks"


def _ports_for_connections(case: Case) -> int | None:
    """Return the expected number of ports that connections may use: one half of the range, less
    what listeners take of it when the other half is full. Each address's listeners take such ports
    at random, and a port that is taken on any address is lost for connections from all of them.
    """
    half = case.half_port_range
    if not half:
        return half
    excess = min(half, max(0, case.listeners - half))
    addresses = 1 if case.demand.ipv6 else case.workers
    return int(half * (1 - excess / half) ** addresses)


def _check_backlogs(case: Case) -> Iterator[Limit]:
    """Check the accept queues of the root and the store."""
    machine = case.machine
    overflow = (
        "the others send their SYN again after 1, 2, 3, 4, 5, 7, 11 s (before kernel 6.5: 1, "
        "3, 7 s), as they would in a cluster, and times to connect show it"
    )
    if machine.tcp_abort_on_overflow:
        overflow += (
            "; as tcp_abort_on_overflow is on, connections whose handshake was under way when the "
            "queue filled up are reset"
        )
    if machine.tcp_max_syn_backlog is not None:
        overflow += f"; tcp_max_syn_backlog is {machine.tcp_max_syn_backlog:,}"
    for name, kind in (("root", case.demand.uses_root), ("store", case.demand.uses_store)):
        if kind == "none":
            continue
        external = kind == "external"
        several = name == "root" and case.roots > 1
        need = (
            min(case.max_forming_ranks, case.max_ranks_per_root)
            if name == "root"
            else case.max_forming_ranks
        )
        whom = f"one of {case.roots:,} roots" if several else f"the {name}"
        yield _make_limit(
            f"backlog_{name}",
            None if external else machine.somaxconn,
            need,
            f"ranks that may connect to {whom} at once",
            f"sysctl -w net.core.somaxconn={need} net.ipv4.tcp_max_syn_backlog={need}",
            severity="warn",
            source=f"net.core.somaxconn of the {name}" + (", wherever it runs" * external),
            note=overflow,
        )


def _check_connection_tables(case: Case) -> Iterator[Limit]:
    """Check the kernel's tables of tracked connections and of those in TIME_WAIT."""
    machine, each = case.machine, case.connections_per_rank
    tracked, need, closed = (
        machine.conntrack_count,
        case.connections,
        case.connections - case.nranks,
    )
    again = f" + {case.roots:,} ranks' second check-in" if case.roots > 1 else ""
    full = "a full table drops packets"
    if not tracked:
        full += ", if loopback is tracked: nothing is now"
    yield _make_limit(
        "conntrack",
        machine.conntrack_max,
        need,
        f"{pluralize(case.nranks, 'rank')} × {pluralize(each, 'connection')}{again}",
        f"sysctl -w net.netfilter.nf_conntrack_max={need + (tracked or 0)}",
        severity="refuse" if tracked else "warn",
        source="nf_conntrack_max",
        used=tracked,
        note=full,
    )
    yield _make_limit(
        "time_wait",
        machine.tcp_max_tw_buckets,
        closed,
        f"{pluralize(case.nranks, 'rank')} × {each - 1} closed while forming{again}",
        f"sysctl -w net.ipv4.tcp_max_tw_buckets={closed}",
        severity="warn",
        source="net.ipv4.tcp_max_tw_buckets",
        note="the others skip TIME_WAIT and the kernel logs it; on loopback that does no harm",
    )


# --- Memory --------------------------------------------------------------------------------------


def _check_memory(case: Case) -> Iterator[Limit]:
    """Check the memory of the machine and of the cgroup."""
    machine, need = case.machine, case.memory_bytes
    arithmetic, used = _memory_arithmetic(case), machine.cgroup_memory_used_bytes
    note = "swapping would spoil every time measured" if machine.swap_bytes else ""
    yield _make_limit(
        "memory",
        machine.memory_available_bytes,
        need,
        arithmetic,
        "fewer ranks or smaller records, or more memory",
        source="MemAvailable",
        unit="bytes",
        note=note,
    )
    raised = need + (used or 0)
    yield _make_limit(
        "cgroup_memory",
        machine.cgroup_memory_limit_bytes,
        need,
        arithmetic,
        f"the cgroup's memory.max at {raised} (docker: --memory, systemd: MemoryMax), or fewer "
        "ranks",
        source="memory limit of the cgroup",
        used=used,
        unit="bytes",
    )


def _memory_arithmetic(case: Case) -> str:
    """Return how the needed memory was calculated."""
    costs, size = case.costs, format_size
    return (
        f"{pluralize(case.workers, 'worker')} × ({size(costs.worker_base_bytes)} + table of "
        f"{size(case.table_bytes)}) + {pluralize(case.nranks, 'rank')} × "
        f"{size(case.bytes_per_rank)} + "
        f"{size(case.server_memory_bytes)} of servers and controller + kernel: "
        f"{pluralize(case.sockets, 'socket')} × {size(costs.kernel_bytes_per_socket)} and "
        f"{pluralize(case.ring_pages, 'page')} of buffers × {size(case.page_bytes)}"
    )


def _check_tcp_memory(case: Case) -> Iterator[Limit]:
    """Check the kernel's memory for TCP buffers."""
    triple, used = case.machine.tcp_mem_pages, case.machine.tcp_mem_used_pages
    _, pressure, most = triple or (None, None, None)
    ring, expected = pluralize(case.nranks, "ring connection"), case.ring_pages
    want = (used or 0) + expected
    remedy = f"sysctl -w net.ipv4.tcp_mem='{want} {ceil_div(want * 4, 3)} {2 * want}'"
    yield _make_limit(
        "tcp_mem",
        most,
        2 * case.nranks,
        f"{ring} × 2 ends × 1 page, the least that holds data",
        remedy,
        source="hard limit of tcp_mem",
        used=used,
        unit="pages",
        note="tcp_mem is too small: above it the kernel drops what is sent",
    )
    yield _make_limit(
        "tcp_mem_pressure",
        pressure,
        expected,
        f"{ring} × {pluralize(expected // case.nranks, 'page')} for a record under way",
        remedy,
        severity="warn",
        source="pressure threshold of tcp_mem",
        used=used,
        unit="pages",
        note="above it windows shrink, and an AllGather takes several times as long",
    )


# --- CPU and processes ---------------------------------------------------------------------------


def _check_cpu(case: Case) -> Iterator[Limit]:
    """Check whether this process may use all cores. Fewer only make a run slower."""
    machine = case.machine
    online, allowed = machine.cores_online, machine.cores_allowed or machine.cores_online
    if online is not None:
        yield _make_limit(
            "cpu_affinity",
            machine.cores_allowed,
            online,
            "cores online",
            f"taskset -c 0-{online - 1}, or a wider cpuset",
            severity="warn",
            source="cores that this process may run on",
            note="expect the speed of these",
        )
    if allowed is not None:
        yield _make_limit(
            "cpu_quota",
            machine.cgroup_cores,
            allowed,
            "cores to run on",
            "no quota in the cgroup's cpu.max (docker: --cpus, systemd: CPUQuota)",
            severity="warn",
            source="CPU quota of the cgroup, in cores",
            note="a process above it stands still until its period ends, and times show it",
        )


def _check_threads(case: Case) -> Iterator[Limit]:
    """Check the limits of processes and threads."""
    machine, each = case.machine, case.costs.threads_per_process
    of_roots = case.roots * case.demand.threads_per_root
    need = case.processes * each + of_roots
    arithmetic = f"{case.processes:,} processes × {pluralize(each, 'thread')}"
    if of_roots:
        arithmetic += f" + {of_roots:,} of roots"
    ceilings = [most for most in (machine.pid_max, machine.threads_max) if most is not None]
    in_cgroup, running = need + (machine.cgroup_pids_used or 0), need + (machine.threads_used or 0)
    yield _make_limit(
        "cgroup_pids",
        machine.cgroup_pids_limit,
        need,
        arithmetic,
        f"the cgroup's pids.max at {in_cgroup} (docker: --pids-limit, systemd: TasksMax)",
        source="pids.max of the cgroup",
        used=machine.cgroup_pids_used,
    )
    yield _make_limit(
        "threads",
        min(ceilings, default=None),
        need,
        arithmetic,
        f"sysctl -w kernel.pid_max={running} kernel.threads-max={running}",
        source="the smaller of kernel.pid_max and kernel.threads-max",
        used=machine.threads_used,
    )
    yield _make_limit(
        "user_threads",
        machine.nproc_soft,
        need,
        arithmetic,
        f"ulimit -u {running}",
        severity="warn",
        source="ulimit -u, for all threads of a user other than root",
    )


_CHECKS: tuple[Callable[[Case], Iterator[Limit]], ...] = (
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
