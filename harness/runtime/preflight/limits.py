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

from emucoll.harness.formatting import as_sentence, format_size, pluralize
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.preflight.resource_usage import ResourceUsage, ceil_div
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW
from emucoll.net.kernel_limits import DEFAULT_NR_OPEN, LISTEN_BACKLOG

Severity = Literal["refuse", "warn", "info"]
"""What follows when a limit is exceeded."""

Unit = Literal["", "bytes", "pages"]
"""The unit of an amount; empty for a plain count."""

MAX_PORT_RANGE = 65535 - 1024 + 1
"""The number of ports that a user may bind without privileges."""

_WHY_NO_WINDOW = "This formation is not windowable, so all ranks must fit at once."
WIDEN_PORT_RANGE = "`sysctl -w net.ipv4.ip_local_port_range='1024 65535'`"
_LISTENER_HALF = "the half of the port range that the kernel prefers for listeners has {}"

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
    summary: str
    """Sentences that compare `need` with `have`, and say what follows if it is more."""
    details: str
    """Sentences that a short warning leaves out, such as how `need` was calculated."""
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

    @property
    def because(self) -> str:
        """The summary with its details."""
        return f"{self.summary} {self.details}".rstrip()

    @property
    def explanation(self) -> str:
        """All that there is to say about an exceeded limit."""
        return f"{self.because} {self.remedy}"

    def as_warning(self) -> RunWarning:
        """Return the warning of a run that exceeds this limit."""
        return RunWarning(code=self.name, text=f"{self.summary} {self.remedy}")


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
    *,
    need: float,
    maximum: float | None,
    needs: str,
    allows: str,
    remedy: str,
    used: int | None = None,
    severity: Severity = "refuse",
    unit: Unit = "",
    calculation: str = "",
    breakdown: str = "",
    consequence: str = "",
    background: str = "",
) -> Limit:
    """Compare `need` with what is left of a limit: `maximum` (None if unknown) less `used`.

    `needs` and `allows` are the two halves of a sentence, each with `{}` for its amount.
    `calculation` is the arithmetic that gives `need`. If that is too long for one sentence,
    `breakdown` has sentences instead. `consequence` and `background` are sentences that are only
    shown if the limit is exceeded, and only the first is part of a warning.
    """
    have = None if maximum is None else maximum - (used or 0)
    ok, needed = have is None or need <= have, _format_amount(need, unit)
    if have is None:
        summary = [f"{needs.format(needed)}.", "The limit is unknown, so it was not checked."]
    else:
        allowed = allows.format(_format_amount(have, unit))
        in_use = f" ({_format_amount(used, unit)} already in use)" if used else ""
        summary = [f"{needs.format(needed)}, {'and' if ok else 'but'} {allowed}{in_use}."]
    details = [f"The calculation is {calculation} = {needed}." if calculation else breakdown]
    if not ok:
        summary.append(consequence)
        details.append(background)
    return Limit(
        name=name,
        have=have,
        need=need,
        summary=" ".join(filter(None, summary)),
        details=" ".join(filter(None, details)),
        remedy=None if ok else remedy,
        ok=ok,
        severity=severity,
        unit=unit,
    )


# --- Ranks and descriptors -----------------------------------------------------------------------


def _check_ranks(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the number of ranks against the largest that a message can hold."""
    yield _make_limit(
        "ranks",
        need=usage.nranks,
        maximum=INT_MAX,
        needs="The number of ranks is {}",
        allows="the 32-bit field for a rank in a message allows {}",
        remedy=f"Use at most -np {INT_MAX}.",
    )


def _check_descriptors(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the descriptors that the fullest worker needs for its ranks."""
    demand, machine, reserve = usage.demand, usage.machine, usage.costs.reserve_descriptors
    extra = usage.extra_fds_while_forming
    held = usage.max_ranks_per_worker * demand.formed_descriptors
    need = held + usage.max_forming_per_worker * extra + reserve
    calculation = f"{pluralize(usage.max_ranks_per_worker, 'rank')} × {demand.formed_descriptors}"
    if extra:
        calculation += f" + {usage.max_forming_per_worker:,} joining the ring × {extra} more"
    calculation += f" + {reserve} for the worker itself"
    # If the user has chosen too few workers, advise the fewest that could do, with the user's start
    # window or else the smallest one.
    smallest_window = MIN_START_WINDOW if demand.windowable else None
    fewest_workers = usage.min_workers_for_fds(demand.window or smallest_window)
    has_too_few_workers = demand.workers is not None and usage.workers < fewest_workers
    needs = "A worker needs {} open files"
    yield _make_limit(
        "descriptors",
        need=need,
        maximum=machine.nofile_hard,
        needs=needs,
        allows="its hard limit is {}",
        remedy=_nofile_advice(need, f"--workers {fewest_workers}" if has_too_few_workers else ""),
        calculation=calculation,
        consequence="" if demand.windowable else _WHY_NO_WINDOW,
    )
    yield _make_limit(
        "descriptors_soft",
        need=need,
        maximum=machine.nofile_soft,
        needs=needs,
        allows="its soft limit is {}",
        remedy="No action is needed, because each process raises its soft limit to the hard one.",
        severity="info",
        calculation=calculation,
    )


def _nofile_advice(need: int, alternative: str = "") -> str:
    """Return how to raise the limit of open files to `need`, or what to use instead."""
    start = f"Use {alternative}, or run" if alternative else "Run"
    if need > DEFAULT_NR_OPEN:
        start += f" `sysctl -w fs.nr_open={need}`, and then"
    return (
        f"{start} `ulimit -Hn {need}` as root (systemd: LimitNOFILE={need}, Docker: --ulimit "
        f"nofile={need})."
    )


def _check_store_descriptors(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the descriptors that the store needs: for the ranks in ring formation, or for all ranks
    at once if process groups use it. The limit of a store on another machine is not known.
    """
    demand, reserve = usage.demand, usage.costs.reserve_descriptors
    per_rank = demand.store_descriptors_per_unformed_rank
    if demand.uses_store == "none" or per_rank < 1:
        return
    joining, staying = map(usage.store_clients, (usage.max_forming_ranks, usage.nranks))
    need = joining * per_rank + reserve
    clients = f"{pluralize(joining, 'rank')} joining the ring"
    if usage.window is not None:
        clients += f" (at most {usage.window:,} in each of {pluralize(usage.workers, 'worker')})"
    remedy = _nofile_advice(need)
    is_layout_users_choice = demand.window is not None or demand.workers is not None
    if demand.windowable and is_layout_users_choice:
        remedy = _nofile_advice(need, "fewer --workers or a smaller --start-window")
    # Process groups connect all ranks to the store later. The larger of the two peaks counts.
    if (with_groups := staying * demand.store_descriptors_per_rank + reserve) >= need:
        need, per_rank = with_groups, demand.store_descriptors_per_rank
        purpose = "for new_group" if demand.has_groups else "to look up their peers"
        clients = f"{pluralize(staying, 'rank')} that stay connected {purpose}"
        remedy = _nofile_advice(need)
    yield _make_limit(
        "store_descriptors",
        need=need,
        maximum=None if demand.uses_store == "external" else usage.machine.nofile_hard,
        needs="The store needs {} open files",
        allows="its limit is {}",
        remedy=remedy,
        calculation=f"{reserve} for the store itself + {per_rank} for each of {clients}",
    )


def _check_roots(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the limits of several roots, which share one process and one address."""
    roots, reserve = usage.roots, usage.costs.reserve_descriptors
    if roots < 2:
        return
    need = usage.root_descriptors + reserve
    fewer_roots = "fewer groups (each has a root)" if usage.demand.group_roots else "fewer --roots"
    yield _make_limit(
        "root_descriptors",
        need=need,
        maximum=usage.machine.nofile_hard,
        needs="The process of the roots needs {} open files",
        allows="its hard limit is {}",
        remedy=_nofile_advice(need, fewer_roots),
        calculation=f"{roots:,} roots × (1 listener + 1 connection) + {reserve} for the process "
        "itself",
    )
    # Listeners get half of the widest port range.
    or_widen = f", or run {WIDEN_PORT_RANGE}" if roots <= MAX_PORT_RANGE // 2 else ""
    yield _make_limit(
        "root_ports",
        need=roots,
        maximum=usage.half_port_range,
        needs="The roots need {} listening ports on one address",
        allows=_LISTENER_HALF,
        remedy=f"Use {fewer_roots}{or_widen}.",
    )


def _check_start_window(usage: ResourceUsage) -> Iterator[Limit]:
    """Check that --start-window, the number of ranks of a worker that may bootstrap at once, is
    large enough to avoid a deadlock.
    """
    if usage.demand.window is None:
        return
    if usage.demand.windowable:
        need = MIN_START_WINDOW
        reason = "Rank r waits for rank r + 1 to join the ring, so a window of 1 or 2 deadlocks."
        remedy = f"Use --start-window {MIN_START_WINDOW}, or leave it out to let emucoll choose."
    else:
        need, reason, remedy = usage.nranks, _WHY_NO_WINDOW, "Leave out --start-window."
    yield _make_limit(
        "start_window",
        need=need,
        maximum=usage.demand.window,
        needs="The start window must hold at least {} ranks",
        allows="--start-window is {}",
        remedy=remedy,
        consequence=reason,
    )


def _check_open_files(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the open files of all processes together."""
    reserve, machine = usage.costs.reserve_descriptors, usage.machine
    need, sockets = usage.sockets + usage.processes * reserve, pluralize(usage.sockets, "socket")
    yield _make_limit(
        "open_files",
        need=need,
        maximum=machine.files_max,
        used=machine.files_open,
        needs="All processes together need {} open files",
        allows="fs.file-max leaves room for {}",
        remedy=f"Run `sysctl -w fs.file-max={need + (machine.files_open or 0)}`.",
        calculation=f"{sockets} + {usage.processes:,} processes × {reserve}",
    )


# --- Addresses, ports and connections ------------------------------------------------------------


def _check_addresses(usage: ResourceUsage) -> Iterator[Limit]:
    """Check that the loopback interface has the addresses that the run needs."""
    if usage.machine.loopback_is_up is False:  # None means unknown
        yield _make_limit(
            "loopback",
            need=1,
            maximum=0,
            needs="The ranks need {} loopback interface to connect over",
            allows="{} are up",
            remedy="Run `ip link set lo up`.",
        )
    if usage.demand.ipv6:
        has_ipv6 = usage.machine.ipv6_loopback
        yield _make_limit(
            "ipv6_loopback",
            need=1,
            maximum=None if has_ipv6 is None else int(has_ipv6),
            needs="The ranks need {} IPv6 loopback address (::1)",
            allows="this machine has {}",
            remedy="Run `sysctl -w net.ipv6.conf.lo.disable_ipv6=0`, or use IPv4.",
        )
        return
    # With IPv4 every process has a source address of its own.
    yield _make_limit(
        "source_addresses",
        need=usage.workers + usage.servers,
        maximum=LOOPBACK_ADDRESSES,
        needs="The processes need {} loopback addresses",
        allows="127.0.0.0/8 has {}",
        remedy=f"Use at most --workers {LOOPBACK_ADDRESSES - usage.servers}.",
        calculation=f"{pluralize(usage.workers, 'worker')} + {pluralize(usage.servers, 'server')}",
    )


def _check_ports(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the ephemeral ports of one source address: all of them, the half that the kernel
    prefers for listeners, and those left for outgoing connections.
    """
    machine, connections = usage.machine, usage.server_connections
    per_rank = usage.demand.listeners_per_rank
    listeners = f"{pluralize(usage.ranks_per_address, 'rank')} × {pluralize(per_rank, 'listener')}"
    port_range = f"ip_local_port_range ({machine.port_low}-{machine.port_high})"
    if machine.ports_reserved:
        port_range += f" without the {machine.ports_reserved:,} in ip_local_reserved_ports"
    yield _make_limit(
        "ports",
        need=usage.listeners + connections,
        maximum=usage.ports,
        needs="The ranks on one address need {} ports",
        allows=port_range + " has {}",
        remedy=_ports_advice(usage, usage.listeners + connections, max_possible=MAX_PORT_RANGE),
        calculation=f"{listeners} + {pluralize(connections, 'connection')} to one server at once",
        consequence="" if usage.demand.windowable else _WHY_NO_WINDOW,
    )
    yield _make_limit(
        "listener_ports",
        need=usage.listeners,
        maximum=usage.half_port_range,
        needs="The ranks on one address need {} listening ports",
        allows=_LISTENER_HALF,
        remedy=_ports_advice(usage, usage.listeners, max_possible=MAX_PORT_RANGE // 2),
        severity="warn",
        calculation=listeners,
        consequence="The other listeners take ports away from the connections of all addresses.",
    )
    yield _make_limit(
        "connection_ports",
        need=connections,
        maximum=_ports_for_connections(usage),
        needs="Up to {} connections go from one address to one server at once",
        allows="the listeners leave {} ports for them",
        remedy=_ports_advice(
            usage, max(usage.listeners, connections), max_possible=MAX_PORT_RANGE // 2
        ),
    )


def _ports_advice(usage: ResourceUsage, need: int, max_possible: int) -> str:
    """Return how to get `need` ports. A wider port range is proposed only if the widest one, which
    gives `max_possible` ports, is enough.
    """
    remedies = [f"run {WIDEN_PORT_RANGE}"] if need <= max_possible else []
    if usage.demand.ipv6:
        remedies.append("use IPv4, where each worker has its own address")
    elif usage.demand.workers is not None:  # the user has fixed the number of workers
        remedies.append("use more --workers, because each worker has its own address")
    return as_sentence(", or ".join(remedies) or "use fewer ranks")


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
    background = (
        "As on a cluster, each retry adds at least 1 s to a rank's time to connect. Linux resends "
        "the SYN after 1, 2, 3, 4, 5, 7 and 11 s. Kernels older than 6.5 resend it after 1, 3 "
        "and 7 s."
    )
    if machine.tcp_abort_on_overflow:
        background += (
            " Because tcp_abort_on_overflow is on, connections whose handshake was under way when "
            "the queue filled up are reset."
        )
    if machine.tcp_max_syn_backlog is not None:
        background += f" tcp_max_syn_backlog is {machine.tcp_max_syn_backlog:,}."
    for name, placement in (("root", usage.demand.uses_root), ("store", usage.demand.uses_store)):
        if placement == "none":
            continue
        external = placement == "external"  # its machine's somaxconn cannot be read from here
        need, server = usage.store_clients(usage.max_forming_ranks), f"the {name}"
        if name == "root":
            need = min(usage.max_forming_ranks, usage.max_ranks_per_root)
            if usage.roots > 1:
                server = f"one of {usage.roots:,} roots"
        queue, enough, remainder = None if external else machine.somaxconn, need, ""
        if name == "root" and need > LISTEN_BACKLOG:
            queue, enough = queue and min(queue, LISTEN_BACKLOG), LISTEN_BACKLOG
            remainder = " A root asks for no longer queue, so also use a smaller --start-window."
        yield _make_limit(
            f"backlog_{name}",
            need=need,
            maximum=queue,
            needs=f"Up to {{}} ranks can connect to {server} at once",
            allows="its accept queue holds {}",
            remedy=f"Run `sysctl -w net.core.somaxconn={enough} net.ipv4.tcp_max_syn_backlog="
            f"{enough}` to make room.{remainder}",
            severity="warn",
            consequence="The others may have to retry.",
            background=background,
        )


def _check_connection_tables(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the kernel's tables of tracked connections and of those in TIME_WAIT."""
    machine, per_rank = usage.machine, usage.connections_per_rank
    tracked_now, need = machine.conntrack_count, usage.connections
    closed = usage.connections - usage.nranks  # only each rank's ring connection stays open
    ranks = pluralize(usage.nranks, "rank")
    second_check_ins = f" + {usage.roots:,} second check-ins" if usage.roots > 1 else ""
    if_full = "A full table drops packets."
    if not tracked_now:
        if_full += (
            " The table is empty now, which suggests that loopback connections are not tracked. "
            "In that case, this limit does not apply."
        )
    yield _make_limit(
        "conntrack",
        need=need,
        maximum=machine.conntrack_max,
        used=tracked_now,
        needs="The run opens {} connections",
        allows="the kernel's connection tracking table has room for {}",
        remedy=f"Run `sysctl -w net.netfilter.nf_conntrack_max={need + (tracked_now or 0)}`.",
        severity="refuse" if tracked_now else "warn",
        calculation=f"{ranks} × {pluralize(per_rank, 'connection')}{second_check_ins}",
        consequence=if_full,
    )
    yield _make_limit(
        "time_wait",
        need=closed,
        maximum=machine.tcp_max_tw_buckets,
        needs="The ranks close {} connections while the ring forms",
        allows="the kernel keeps at most {} in TIME_WAIT",
        remedy=f"Run `sysctl -w net.ipv4.tcp_max_tw_buckets={closed}`.",
        severity="warn",
        calculation=f"{ranks} × {pluralize(per_rank - 1, 'connection')}{second_check_ins}",
        consequence="The others skip TIME_WAIT, which the kernel logs. That is harmless on "
        "loopback.",
    )


# --- Memory --------------------------------------------------------------------------------------


def _check_memory(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the memory of the machine and of the cgroup."""
    machine, need = usage.machine, usage.memory_bytes
    breakdown, used = _describe_memory_need(usage), machine.cgroup_memory_used_bytes
    needs = "The run needs {} of memory"
    yield _make_limit(
        "memory",
        need=need,
        maximum=machine.memory_available_bytes,
        needs=needs,
        allows="{} is available (MemAvailable)",
        remedy="Use fewer ranks, smaller records, or a machine with more memory.",
        unit="bytes",
        breakdown=breakdown,
        consequence="Swapping would distort all measured times." if machine.swap_bytes else "",
    )
    yield _make_limit(
        "cgroup_memory",
        need=need,
        maximum=machine.cgroup_memory_limit_bytes,
        used=used,
        needs=needs,
        allows="the cgroup's limit leaves room for {}",
        remedy=f"Raise the cgroup's memory.max to {need + (used or 0)} (Docker: --memory, systemd: "
        "MemoryMax), or use fewer ranks.",
        unit="bytes",
        breakdown=breakdown,
    )


def _describe_memory_need(usage: ResourceUsage) -> str:
    """Return a sentence for each part of the needed memory."""

    def product(count: int, noun: str, each_bytes: float) -> str:
        total = format_size(count * each_bytes)
        return f"{total} ({pluralize(count, noun)} × {format_size(each_bytes)})"

    costs = usage.costs
    return (
        f"The workers need {product(usage.workers, 'worker', costs.worker_base_bytes)}. "
        f"Their records need {product(usage.workers, 'worker', usage.table_bytes)}. "
        f"The ranks need {product(usage.nranks, 'rank', usage.bytes_per_rank)}. "
        f"The servers and the controller need {format_size(usage.server_memory_bytes)}. "
        f"The sockets need {product(usage.sockets, 'socket', costs.kernel_bytes_per_socket)}. "
        f"The TCP buffers need {product(usage.ring_pages, 'page', usage.page_bytes)}."
    )


def _check_tcp_memory(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the kernel's memory for TCP buffers."""
    _, pressure, hard_limit = usage.machine.tcp_mem_pages or (None, None, None)
    used = usage.machine.tcp_mem_used_pages
    ring, expected = pluralize(usage.nranks, "ring connection"), usage.ring_pages
    low = (used or 0) + expected
    # The three thresholds of tcp_mem (low, pressure, high) in the kernel's default ratio, 3:4:6.
    remedy = f"Run `sysctl -w net.ipv4.tcp_mem='{low} {ceil_div(low * 4, 3)} {2 * low}'`."
    yield _make_limit(
        "tcp_mem",
        need=2 * usage.nranks,
        maximum=hard_limit,
        used=used,
        needs="The TCP buffers need at least {}",
        allows="the hard limit of tcp_mem leaves room for {}",
        remedy=remedy,
        unit="pages",
        calculation=f"{ring} × 2 ends × 1 page",
        consequence="Above that limit, the kernel drops the data that is sent.",
    )
    yield _make_limit(
        "tcp_mem_pressure",
        need=expected,
        maximum=pressure,
        used=used,
        needs="The records in flight need {} of TCP buffers",
        allows="the pressure threshold of tcp_mem leaves room for {}",
        remedy=remedy,
        severity="warn",
        unit="pages",
        calculation=f"{ring} × {pluralize(expected // usage.nranks, 'page')}",
        consequence="Above that threshold, TCP windows shrink, and an AllGather takes several "
        "times as long.",
    )


# --- CPU and processes ---------------------------------------------------------------------------


def _check_cpu(usage: ResourceUsage) -> Iterator[Limit]:
    """Check whether this process may use all cores. Fewer only make a run slower."""
    machine = usage.machine
    online, allowed = machine.cores_online, machine.cores_allowed or machine.cores_online
    if online is not None:
        yield _make_limit(
            "cpu_affinity",
            need=online,
            maximum=machine.cores_allowed,
            needs="The number of cores is {}",
            allows="this process may run on {} of them",
            remedy=f"Start emucoll with `taskset -c 0-{online - 1}`, or in a wider cpuset.",
            severity="warn",
            consequence="The run will be slower.",
        )
    if allowed is not None:
        yield _make_limit(
            "cpu_quota",
            need=allowed,
            maximum=machine.cgroup_cores,
            needs="This process may run on {} of the cores",
            allows="the cgroup's CPU quota equals {} of them",
            remedy="Remove the quota from the cgroup's cpu.max (Docker: --cpus, systemd: "
            "CPUQuota).",
            severity="warn",
            consequence="The kernel pauses processes that exceed the quota, which distorts the "
            "times.",
        )


def _check_threads(usage: ResourceUsage) -> Iterator[Limit]:
    """Check the limits of processes and threads."""
    machine, per_process = usage.machine, usage.costs.threads_per_process
    root_threads = usage.roots * usage.demand.threads_per_root
    need = usage.processes * per_process + root_threads
    calculation = f"{usage.processes:,} processes × {pluralize(per_process, 'thread')}"
    if root_threads:
        calculation += f" + {root_threads:,} for the roots"
    # Every thread takes a process id, so both limits apply to threads.
    ceilings = [
        ceiling for ceiling in (machine.pid_max, machine.threads_max) if ceiling is not None
    ]
    # The advised limits leave room for the threads that exist already.
    pids_max = need + (machine.cgroup_pids_used or 0)
    advised = need + (machine.threads_used or 0)
    needs = "The run needs {} threads"
    yield _make_limit(
        "cgroup_pids",
        need=need,
        maximum=machine.cgroup_pids_limit,
        used=machine.cgroup_pids_used,
        needs=needs,
        allows="the cgroup's pids.max leaves room for {}",
        remedy=f"Raise the cgroup's pids.max to {pids_max} (Docker: --pids-limit, systemd: "
        "TasksMax).",
        calculation=calculation,
    )
    yield _make_limit(
        "threads",
        need=need,
        maximum=min(ceilings, default=None),
        used=machine.threads_used,
        needs=needs,
        allows="kernel.pid_max and kernel.threads-max leave room for {}",
        remedy=f"Run `sysctl -w kernel.pid_max={advised} kernel.threads-max={advised}`.",
        calculation=calculation,
    )
    yield _make_limit(
        "user_threads",
        need=need,
        maximum=machine.nproc_soft,
        needs=needs,
        allows="`ulimit -u` allows {} in total for a user other than root",
        remedy=f"Run `ulimit -u {advised}`.",
        severity="warn",
        calculation=calculation,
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
