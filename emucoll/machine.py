"""Read the limits of this machine into a `Machine`, as plain numbers.

Nothing is changed and nothing raises: what is absent, unreadable or unlimited is None. Of nested
cgroups, v1 and v2, the level with the least room left is reported.

This module must not know what a run needs: the preflight compares the two.
"""

import os
import resource
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

Triple = tuple[int, int, int]

_UNLIMITED_BYTES = 1 << 60
"""Limits of at least this size mean "no limit": cgroup v1 writes that as the largest multiple of a
page below 2**63.
"""
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")
"""The caches in memory.stat, which the kernel gives back before it kills a process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """What this machine has. An attribute is None where it is unknown or unlimited."""

    nofile_soft: int | None = None
    nofile_hard: int | None = None
    files_max: int | None = None
    files_open: int | None = None

    cores_online: int | None = None
    cores_allowed: int | None = None
    """The number of cores that CPU affinity (taskset, cpuset) allows this process."""
    cgroup_cores: float | None = None
    """The CPU quota of the cgroup divided by its period."""

    memory_total_bytes: int | None = None
    memory_available_bytes: int | None = None
    swap_bytes: int | None = None
    page_bytes: int | None = None
    cgroup_memory_limit_bytes: int | None = None
    cgroup_memory_used_bytes: int | None = None
    """The memory in use without the caches that the kernel gives back before it kills a process."""

    port_low: int | None = None
    port_high: int | None = None
    """`port_low` and `port_high` are the ends of ip_local_port_range, both included."""
    ports_reserved: int | None = None
    """How many ports ip_local_reserved_ports takes out of that range."""
    loopback_is_up: bool | None = None
    ipv6_loopback: bool | None = None

    somaxconn: int | None = None
    tcp_max_syn_backlog: int | None = None
    tcp_abort_on_overflow: int | None = None
    tcp_max_tw_buckets: int | None = None
    tcp_mem_pages: Triple | None = None
    """The thresholds of tcp_mem: low, pressure, high."""
    tcp_mem_used_pages: int | None = None
    tcp_rmem_bytes: Triple | None = None
    tcp_wmem_bytes: Triple | None = None
    """`tcp_rmem_bytes` and `tcp_wmem_bytes` are the least, default and largest size of one socket's
    buffer for receiving and sending.
    """
    conntrack_max: int | None = None
    conntrack_count: int | None = None

    nproc_soft: int | None = None
    pid_max: int | None = None
    threads_max: int | None = None
    threads_used: int | None = None
    cgroup_pids_limit: int | None = None
    cgroup_pids_used: int | None = None


def read_machine(root: Path = Path("/")) -> Machine:
    """Return the limits found in `root`/proc and `root`/sys; tests pass a tree of their own.

    Where there is no /proc (not Linux), descriptors and cores come from the C library. The page
    size always does.
    """
    is_real_root = root == Path("/")
    ipv4 = root / "proc/sys/net/ipv4"
    netfilter = root / "proc/sys/net/netfilter"
    kernel = root / "proc/sys/kernel"
    nofile_soft, nofile_hard = _read_rlimit(
        root, "Max open files", resource.RLIMIT_NOFILE, is_real_root
    )
    files = _read_numbers(root / "proc/sys/fs/file-nr")  # allocated, unused, maximum
    port_range = _read_numbers(ipv4 / "ip_local_port_range")
    low, high = port_range if len(port_range) == 2 else (None, None)
    meminfo = _read_meminfo(root)
    memory_limit, memory_used = _tightest_limit(_cgroup_memory_limits(root))
    pids_limit, pids_used = _tightest_limit(_cgroup_pids_limits(root))
    return Machine(
        nofile_soft=nofile_soft,
        nofile_hard=nofile_hard,
        files_max=_read_number(root / "proc/sys/fs/file-max"),
        files_open=files[0] - files[1] if len(files) >= 2 else None,
        cores_online=_cores_online(root, is_real_root),
        cores_allowed=_cores_allowed(root),
        cgroup_cores=_cgroup_cores(root),
        page_bytes=os.sysconf("SC_PAGE_SIZE"),
        port_low=low,
        port_high=high,
        ports_reserved=_ports_reserved(ipv4 / "ip_local_reserved_ports", low, high),
        loopback_is_up=_loopback_is_up(root),
        ipv6_loopback=_has_ipv6_loopback(root),
        somaxconn=_read_number(root / "proc/sys/net/core/somaxconn"),
        tcp_max_syn_backlog=_read_number(ipv4 / "tcp_max_syn_backlog"),
        tcp_abort_on_overflow=_read_number(ipv4 / "tcp_abort_on_overflow"),
        tcp_max_tw_buckets=_read_number(ipv4 / "tcp_max_tw_buckets"),
        tcp_mem_pages=_read_triple(ipv4 / "tcp_mem"),
        tcp_mem_used_pages=_tcp_mem_used_pages(root),
        tcp_rmem_bytes=_read_triple(ipv4 / "tcp_rmem"),
        tcp_wmem_bytes=_read_triple(ipv4 / "tcp_wmem"),
        conntrack_max=_read_number(netfilter / "nf_conntrack_max"),
        conntrack_count=_read_number(netfilter / "nf_conntrack_count"),
        nproc_soft=_read_rlimit(root, "Max processes", resource.RLIMIT_NPROC, is_real_root)[0],
        pid_max=_read_number(kernel / "pid_max"),
        threads_max=_read_number(kernel / "threads-max"),
        threads_used=_threads_used(root),
        memory_total_bytes=meminfo.get("MemTotal"),
        memory_available_bytes=meminfo.get("MemAvailable"),
        swap_bytes=meminfo.get("SwapTotal"),
        cgroup_memory_limit_bytes=memory_limit,
        cgroup_memory_used_bytes=memory_used,
        cgroup_pids_limit=pids_limit,
        cgroup_pids_used=pids_used,
    )


def least_room(*limits_and_use: tuple[int | None, int | None]) -> int | None:
    """Return the least room that any of the known limits leaves."""
    rooms = [max(0, limit - (used or 0)) for limit, used in limits_and_use if limit is not None]
    return min(rooms, default=None)


def free_memory(machine: Machine) -> int | None:
    """Return the bytes that new processes can use, if that is known."""
    return least_room(
        (machine.memory_available_bytes, 0),
        (machine.cgroup_memory_limit_bytes, machine.cgroup_memory_used_bytes),
    )


def listen_overflows(root: Path = Path("/")) -> int | None:
    """Return how many connections have found an accept queue of this network namespace full since
    the namespace was created, or None if the kernel does not reveal it. `root` is the folder that
    contains `proc`.
    """
    lines = _read_lines(root / "proc/net/netstat")
    # A line with the counters' names is followed by one with their values.
    rows = (line.split() for line in lines if line.startswith("TcpExt:"))
    names, values = next(rows, []), next(rows, [])
    count = dict(zip(names, values, strict=False)).get("ListenOverflows", "")
    return int(count) if count.isdecimal() else None


# --- Files of /proc and /sys ---------------------------------------------------------------------


def _read_text(path: Path) -> str | None:
    """Return the text of a file; None if it can't be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None


def _read_lines(path: Path) -> list[str]:
    """Return the lines of a file; none if it can't be read."""
    return (_read_text(path) or "").splitlines()


def _to_int(word: str) -> int | None:
    """Return the number that the word stands for, or None for "max", "unlimited" and anything else
    that isn't a number.
    """
    try:
        return int(word)
    except ValueError:
        return None


def _read_numbers(path: Path) -> list[int]:
    """Return the numbers of a one-line file, or an empty list if any of its words isn't
    a number.
    """
    try:
        return [int(word) for word in (_read_text(path) or "").split()]
    except ValueError:
        return []


def _read_number(path: Path) -> int | None:
    """Return the number in a file that holds a single one; None otherwise."""
    numbers = _read_numbers(path)
    return numbers[0] if len(numbers) == 1 else None


def _read_triple(path: Path) -> Triple | None:
    """Return the numbers in a file that holds exactly three; None otherwise."""
    numbers = _read_numbers(path)
    return (numbers[0], numbers[1], numbers[2]) if len(numbers) == 3 else None


def _read_rlimit(
    root: Path, title: str, rlimit: int, is_real_root: bool
) -> tuple[int | None, int | None]:
    """Return the soft and the hard limit in the line `title` of /proc/self/limits; None for
    unlimited. Without that line, getrlimit is called for `rlimit`, unless `root` is a test's tree
    (`is_real_root` is False).
    """
    for line in _read_lines(root / "proc/self/limits"):
        if line.startswith(title):
            words = line.removeprefix(title).split()
            return (_to_int(words[0]), _to_int(words[1])) if len(words) >= 2 else (None, None)
    if not is_real_root:
        return None, None
    soft, hard = resource.getrlimit(rlimit)
    unlimited = resource.RLIM_INFINITY
    return (None if soft == unlimited else soft, None if hard == unlimited else hard)


def _count_cpus(text: str) -> int | None:
    """Return the number of CPUs in a list such as "0-3,8"; None if it is malformed."""
    total = 0
    for part in text.strip().split(","):
        first, _, last = part.partition("-")
        low, high = _to_int(first), _to_int(last or first)
        if low is None or high is None or high < low:
            return None
        total += high - low + 1
    return total


def _cores_online(root: Path, is_real_root: bool) -> int | None:
    """Return the number of online cores from `root`/sys. If that is unreadable and `root` is the
    real root folder (`is_real_root`), fall back to `os.cpu_count`.
    """
    cores = _count_cpus(_read_text(root / "sys/devices/system/cpu/online") or "")
    return os.cpu_count() if cores is None and is_real_root else cores


def _cores_allowed(root: Path) -> int | None:
    """Return the number of cores on which this process may run."""
    for line in _read_lines(root / "proc/self/status"):
        if line.startswith("Cpus_allowed_list:"):
            return _count_cpus(line.partition(":")[2])
    return None


def _read_meminfo(root: Path) -> dict[str, int]:
    """Return the sizes in /proc/meminfo by name, in bytes."""
    sizes = {}
    for line in _read_lines(root / "proc/meminfo"):
        name, _, rest = line.partition(":")
        words = rest.split()
        if words and (kib := _to_int(words[0])) is not None:
            sizes[name] = kib * 1024
    return sizes


def _ports_reserved(path: Path, low: int | None, high: int | None) -> int | None:
    """Return how many ports of a list such as "8080,9148-9150" lie inside the ephemeral range. The
    others take nothing away.
    """
    text = _read_text(path)
    if text is None or low is None or high is None:
        return None
    total = 0
    for part in text.strip().split(","):
        first, _, last = part.partition("-")
        start, end = _to_int(first), _to_int(last or first)
        if start is not None and end is not None:
            total += max(0, min(end, high) - max(start, low) + 1)
    return total


def _loopback_is_up(root: Path) -> bool | None:
    """Return whether the interface lo is up; None if unknown. An interface that is up belongs to a
    multicast group and is therefore listed in /proc/net/igmp. (/sys may show another network
    namespace than the process's.)
    """
    lines = _read_lines(root / "proc/net/igmp")
    # The second word of an interface's line is its name. An empty file tells nothing.
    return any(line.split()[1:2] == ["lo"] for line in lines) if lines else None


def _has_ipv6_loopback(root: Path) -> bool | None:
    """Return whether the address ::1 exists; None if unknown. A kernel without IPv6 has no if_inet6
    at all, so a missing file means no.
    """
    if not (root / "proc/net").is_dir():
        return None
    loopback = f"{1:032x} "  # each line begins with an address of 32 hexadecimal digits
    return any(line.startswith(loopback) for line in _read_lines(root / "proc/net/if_inet6"))


def _tcp_mem_used_pages(root: Path) -> int | None:
    """Return the pages of memory that TCP sockets use, those of IPv6 included."""
    for line in _read_lines(root / "proc/net/sockstat"):
        words = line.split()
        # The line reads "TCP: inuse 5 orphan 0 tw 2 alloc 7 mem 1".
        if words[:1] == ["TCP:"] and "mem" in words[:-1]:
            return _to_int(words[words.index("mem") + 1])
    return None


def _threads_used(root: Path) -> int | None:
    """Return the number of threads in the whole system: the fourth word of /proc/loadavg is
    runnable/existing.
    """
    words = (_read_text(root / "proc/loadavg") or "").split()
    return _to_int(words[3].partition("/")[2]) if len(words) > 3 else None


# --- Control groups ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Mount:
    """One mounted cgroup hierarchy. `controllers` is empty for v2, which has them all."""

    controllers: frozenset[str]
    top: PurePosixPath
    """The group that is mounted: "/" outside of containers."""
    point: Path


def _cgroup_mounts(root: Path) -> list[_Mount]:
    """Return the cgroup hierarchies that mountinfo lists, or else those at the usual places.

    A line of mountinfo has the form `id parent device top point options… - type source
    super-options`, where `top` is the mounted group and `point` the mount point. The super-options
    of v1 name its controllers; v2 has all controllers, which an empty set stands for.
    """
    mounts = []
    for line in _read_lines(root / "proc/self/mountinfo"):
        mount, _, filesystem = line.partition(" - ")
        match mount.split(), filesystem.split():
            case [_, _, _, top, point, *_], [("cgroup" | "cgroup2") as version, _, options, *_]:
                controllers = frozenset(options.split(",") if version == "cgroup" else ())
                mounts.append(_Mount(controllers, PurePosixPath(top), root / point.lstrip("/")))
    return mounts or _default_mounts(root)


def _default_mounts(root: Path) -> list[_Mount]:
    """Return the cgroup hierarchies at their usual places, for a machine without mountinfo."""
    base, top = root / "sys/fs/cgroup", PurePosixPath("/")
    controller_by_folder = {"memory": "memory", "cpu": "cpu", "cpu,cpuacct": "cpu", "pids": "pids"}
    v1 = [
        _Mount(frozenset({controller}), top, base / folder)
        for folder, controller in controller_by_folder.items()
        if (base / folder).is_dir()
    ]
    # v2, which names no controllers, is either in "unified" beside v1, or at the base itself.
    return [*v1, _Mount(frozenset(), top, base / "unified"), _Mount(frozenset(), top, base)]


def _process_cgroups(root: Path) -> Iterator[tuple[frozenset[str], PurePosixPath]]:
    """Yield the controllers and the path of each group of this process, from the lines
    `id:controllers:path` of /proc/self/cgroup. For v2 the controllers are empty.
    """
    for line in _read_lines(root / "proc/self/cgroup"):
        match line.split(":", 2):
            case [_, controllers, path]:
                yield frozenset(controllers.split(",") if controllers else ()), PurePosixPath(path)


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield every directory whose limits of this controller apply to this process, its own group
    first.
    """
    groups = list(_process_cgroups(root))
    for mount in _cgroup_mounts(root):
        for controllers, group in groups:
            if mount.controllers:  # cgroup v1: a hierarchy has certain controllers
                applies = controller in mount.controllers and controller in controllers
            else:  # cgroup v2: neither the mount nor the process's group names any
                applies = not controllers
            if not applies:
                continue
            # Seen from inside a container the group may lie outside of what is mounted: then the
            # mount's top is all that can be read.
            inside = ".." not in group.parts and group.is_relative_to(mount.top)
            relative = group.relative_to(mount.top) if inside else PurePosixPath()
            for level in (relative, *relative.parents):
                yield mount.point / level


def _tightest_limit(levels: Iterator[tuple[int, int]]) -> tuple[int | None, int | None]:
    """Return the pair (limit, used) with the least room left; (None, None) if there is none."""
    return min(levels, key=lambda level: level[0] - level[1], default=(None, None))


def _cgroup_memory_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield (limit, used) in bytes for each memory limit of this process's cgroups, v2 and v1."""
    for group in _cgroup_directories(root, "memory"):
        stats = _read_memory_stats(group)
        used_v2 = _read_number(group / "memory.current")
        used = used_v2 or _read_number(group / "memory.usage_in_bytes") or 0
        # Only the numbers of v1 that begin with "total_" include the group's children.
        cached = sum(stats.get(f"total_{name}", stats.get(name, 0)) for name in _RECLAIMABLE)
        working_set = max(0, used - cached)
        limits = [
            _read_number(group / "memory.max"),
            _read_number(group / "memory.limit_in_bytes"),  # v1
            stats.get("hierarchical_memory_limit"),  # v1, also of parents that are not mounted
        ]
        # The kernel only slows a group down above memory.high. One that is there can still grow.
        high = _read_number(group / "memory.high")
        if high is not None and high > working_set:
            limits.append(high)
        for limit in limits:
            if limit is not None and limit < _UNLIMITED_BYTES:
                yield limit, working_set


def _read_memory_stats(group: Path) -> dict[str, int]:
    """Return the numbers in a group's memory.stat by name."""
    stats = {}
    for line in _read_lines(group / "memory.stat"):
        name, _, value = line.partition(" ")
        if (number := _to_int(value)) is not None:
            stats[name] = number
    return stats


def _cgroup_pids_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield (limit, used) for each cgroup of this process that limits processes and threads."""
    for group in _cgroup_directories(root, "pids"):
        limit = _read_number(group / "pids.max")
        if limit is not None:
            yield limit, _read_number(group / "pids.current") or 0


def _cgroup_cores(root: Path) -> float | None:
    """Return the smallest CPU quota of all cgroup levels, in cores; None without a quota."""
    quotas = []
    for group in _cgroup_directories(root, "cpu"):
        words = (_read_text(group / "cpu.max") or "").split()
        quota, period = (_to_int(words[0]), _to_int(words[1])) if len(words) == 2 else (None, None)
        if quota is None:  # cpu.max is of cgroup v2; these two files are of v1
            quota = _read_number(group / "cpu.cfs_quota_us")
            period = _read_number(group / "cpu.cfs_period_us")
        # v1 writes a quota of -1 where there is none.
        if quota is not None and period is not None and quota > 0 and period > 0:
            quotas.append(quota / period)
    return min(quotas, default=None)
