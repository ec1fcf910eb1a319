"""Read the limits of this machine into a `Machine`, as plain numbers.

Nothing is changed and nothing raises: what is absent, unreadable or unlimited is None. Of nested
cgroups, v1 and v2, the level with the least room left is reported.

This module must not know what a run needs: `arithmetic` judges that.
"""

import os
import resource
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TypedDict

Triple = tuple[int, int, int]

_UNLIMITED_BYTES = 1 << 60
"""Limits of at least this size mean "no limit": cgroup v1 writes that as the largest multiple of a
page below 2**63.
"""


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
    """The memory in use without inactive page cache, which the kernel gives back before it kills a
    process.
    """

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
    here = root == Path("/")
    ipv4 = root / "proc/sys/net/ipv4"
    netfilter = root / "proc/sys/net/netfilter"
    kernel = root / "proc/sys/kernel"
    nofile_soft, nofile_hard = _rlimit(root, "Max open files", resource.RLIMIT_NOFILE, here)
    files = _read_numbers(root / "proc/sys/fs/file-nr")
    low, high = _pair(_read_numbers(ipv4 / "ip_local_port_range"))
    return Machine(
        nofile_soft=nofile_soft,
        nofile_hard=nofile_hard,
        files_max=_read_number(root / "proc/sys/fs/file-max"),
        files_open=files[0] - files[1] if len(files) >= 2 else None,
        cores_online=_cores_online(root, here),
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
        nproc_soft=_rlimit(root, "Max processes", resource.RLIMIT_NPROC, here)[0],
        pid_max=_read_number(kernel / "pid_max"),
        threads_max=_read_number(kernel / "threads-max"),
        threads_used=_threads_used(root),
        **_read_meminfo(root),
        **_cgroup_memory(root),
        **_cgroup_pids(root),
    )


def listen_overflows(root: Path = Path("/")) -> int | None:
    """Return how many connections have found an accept queue of this network namespace full since
    the namespace was created, or None if the kernel does not reveal it. `root` is the folder that
    contains `proc`.
    """
    try:
        lines = (root / "proc/net/netstat").read_text().splitlines()
    except OSError:
        return None
    names, values = ([line.split() for line in lines if line.startswith("TcpExt:")] + [[], []])[:2]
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
    numbers = [_to_int(word) for word in (_read_text(path) or "").split()]
    return [] if None in numbers else [number for number in numbers if number is not None]


def _read_number(path: Path) -> int | None:
    """Return the number in a file that holds a single one; None otherwise."""
    numbers = _read_numbers(path)
    return numbers[0] if len(numbers) == 1 else None


def _pair(numbers: list[int]) -> tuple[int | None, int | None]:
    return (numbers[0], numbers[1]) if len(numbers) == 2 else (None, None)


def _read_triple(path: Path) -> Triple | None:
    numbers = _read_numbers(path)
    return (numbers[0], numbers[1], numbers[2]) if len(numbers) == 3 else None


def _rlimit(root: Path, title: str, which: int, here: bool) -> tuple[int | None, int | None]:
    """Return the soft and the hard limit that /proc/self/limits shows under `title`. Where it has
    none, the C library is asked for the limit `which`, but only if `here`: if `root` is this
    machine's.
    """
    for line in _read_lines(root / "proc/self/limits"):
        if line.startswith(title):
            words = line.removeprefix(title).split()
            return (_to_int(words[0]), _to_int(words[1])) if len(words) >= 2 else (None, None)
    if not here:
        return None, None
    soft, hard = resource.getrlimit(which)
    unlimited = resource.RLIM_INFINITY
    return (None if soft == unlimited else soft, None if hard == unlimited else hard)


def _list_size(text: str) -> int | None:
    """Return how many numbers a list such as "0-3,8" names; None if it is no such list."""
    total = 0
    for part in text.strip().split(","):
        first, _, last = part.partition("-")
        low, high = _to_int(first), _to_int(last or first)
        if low is None or high is None or high < low:
            return None
        total += high - low + 1
    return total


def _cores_online(root: Path, here: bool) -> int | None:
    """Return the number of cores that are online. If the files below `root` do not say, and they
    are this machine's (`here`), Python is asked.
    """
    size = _list_size(_read_text(root / "sys/devices/system/cpu/online") or "")
    return os.cpu_count() if size is None and here else size


def _cores_allowed(root: Path) -> int | None:
    """Return the number of cores on which this process may run."""
    for line in _read_lines(root / "proc/self/status"):
        if line.startswith("Cpus_allowed_list:"):
            return _list_size(line.partition(":")[2])
    return None


class _Memory(TypedDict):
    memory_total_bytes: int | None
    memory_available_bytes: int | None
    swap_bytes: int | None


def _read_meminfo(root: Path) -> _Memory:
    """Return the sizes of memory and swap that /proc/meminfo shows."""
    found: dict[str, int] = {}
    for line in _read_lines(root / "proc/meminfo"):
        name, _, rest = line.partition(":")
        words = rest.split()
        kib = _to_int(words[0]) if words else None
        if kib is not None:
            found[name] = kib * 1024
    return _Memory(
        memory_total_bytes=found.get("MemTotal"),
        memory_available_bytes=found.get("MemAvailable"),
        swap_bytes=found.get("SwapTotal"),
    )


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
    return any(line.split()[1:2] == ["lo"] for line in lines) if lines else None


def _has_ipv6_loopback(root: Path) -> bool | None:
    """Return whether the address ::1 exists; None if unknown. A kernel without IPv6 has no if_inet6
    at all, so a missing file means no.
    """
    if not (root / "proc/net").is_dir():
        return None
    return any(line.startswith("0" * 31 + "1 ") for line in _read_lines(root / "proc/net/if_inet6"))


def _tcp_mem_used_pages(root: Path) -> int | None:
    """Return the pages of memory that TCP sockets use, those of IPv6 included."""
    for line in _read_lines(root / "proc/net/sockstat"):
        words = line.split()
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
    """Return the cgroup hierarchies that mountinfo lists. Its lines have the form: id parent device
    top point options… - type source super-options.
    """
    found = []
    for line in _read_lines(root / "proc/self/mountinfo"):
        left, _, right = line.partition(" - ")
        words, kind = left.split(), right.split()
        if len(words) < 5 or len(kind) < 3 or kind[0] not in ("cgroup", "cgroup2"):
            continue
        controllers = frozenset(kind[2].split(",")) if kind[0] == "cgroup" else frozenset[str]()
        found.append(_Mount(controllers, PurePosixPath(words[3]), root / words[4].lstrip("/")))
    return found or _usual_mounts(root)


def _usual_mounts(root: Path) -> list[_Mount]:
    """Return the cgroup hierarchies at their usual places, for a machine without mountinfo."""
    base, top = root / "sys/fs/cgroup", PurePosixPath("/")
    names = {"memory": "memory", "cpu": "cpu", "cpu,cpuacct": "cpu", "pids": "pids"}
    v1 = [
        _Mount(frozenset({controller}), top, base / name)
        for name, controller in names.items()
        if (base / name).is_dir()
    ]
    return [*v1, _Mount(frozenset(), top, base / "unified"), _Mount(frozenset(), top, base)]


def _own_cgroups(root: Path) -> Iterator[tuple[frozenset[str], PurePosixPath]]:
    """Yield the controllers and the path of each group of this process, from the lines
    `id:controllers:path` of /proc/self/cgroup. For v2 the controllers are empty.
    """
    for line in _read_lines(root / "proc/self/cgroup"):
        words = line.split(":", 2)
        if len(words) == 3:
            controllers = frozenset(words[1].split(",")) if words[1] else frozenset[str]()
            yield controllers, PurePosixPath(words[2])


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield every directory whose limits of this controller apply to this process, its own group
    first.
    """
    for mount in _cgroup_mounts(root):
        for controllers, group in _own_cgroups(root):
            if mount.controllers:
                applies = controller in mount.controllers and controller in controllers
            else:
                applies = not controllers
            if not applies:
                continue
            # Seen from inside a container the group may lie outside of what is mounted: then the
            # mount's top is all that can be read.
            inside = ".." not in group.parts and group.is_relative_to(mount.top)
            own = mount.point / group.relative_to(mount.top) if inside else mount.point
            yield own
            if own != mount.point:
                yield from own.parents[: len(own.relative_to(mount.point).parts)]


def _tightest_limit(levels: Iterator[tuple[int, int]]) -> tuple[int | None, int | None]:
    """Return the pair (limit, used) with the least room left; (None, None) if there is none."""
    return min(levels, key=lambda level: level[0] - level[1], default=(None, None))


class _CgroupMemory(TypedDict):
    cgroup_memory_limit_bytes: int | None
    cgroup_memory_used_bytes: int | None


def _cgroup_memory(root: Path) -> _CgroupMemory:
    """Return the memory limit of the cgroup level with the least room left, and what is in use
    there.
    """

    def levels() -> Iterator[tuple[int, int]]:
        for group in _cgroup_directories(root, "memory"):
            used = _read_number(group / "memory.current") or _read_number(
                group / "memory.usage_in_bytes"
            )
            working_set = max(0, (used or 0) - _inactive_file_bytes(group))
            for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
                limit = _read_number(group / name)
                if limit is not None and limit < _UNLIMITED_BYTES:
                    yield limit, working_set

    limit, used = _tightest_limit(levels())
    return _CgroupMemory(cgroup_memory_limit_bytes=limit, cgroup_memory_used_bytes=used)


def _inactive_file_bytes(group: Path) -> int:
    """Return the inactive page cache of a group and its children. In v1 that is
    "total_inactive_file", as "inactive_file" leaves out the children; in v2 "inactive_file"
    includes them.
    """
    found = {}
    for line in _read_lines(group / "memory.stat"):
        name, _, value = line.partition(" ")
        found[name] = _to_int(value) or 0
    return found.get("total_inactive_file", found.get("inactive_file", 0))


class _CgroupPids(TypedDict):
    cgroup_pids_limit: int | None
    cgroup_pids_used: int | None


def _cgroup_pids(root: Path) -> _CgroupPids:
    """Return the limit of processes and threads of the cgroup level with the least room left, and
    how many there are.
    """

    def levels() -> Iterator[tuple[int, int]]:
        for group in _cgroup_directories(root, "pids"):
            limit = _read_number(group / "pids.max")
            if limit is not None:
                yield limit, _read_number(group / "pids.current") or 0

    limit, used = _tightest_limit(levels())
    return _CgroupPids(cgroup_pids_limit=limit, cgroup_pids_used=used)


def _cgroup_cores(root: Path) -> float | None:
    """Return the smallest CPU quota of all cgroup levels, in cores; None without a quota."""
    quotas = []
    for group in _cgroup_directories(root, "cpu"):
        words = (_read_text(group / "cpu.max") or "").split()
        quota, period = (_to_int(words[0]), _to_int(words[1])) if len(words) == 2 else (None, None)
        if quota is None:
            quota = _read_number(group / "cpu.cfs_quota_us")
            period = _read_number(group / "cpu.cfs_period_us")
        if quota is not None and period is not None and quota > 0 and period > 0:
            quotas.append(quota / period)
    return min(quotas, default=None)
