"""The workload in which the ranks run a real NCCL (`--library`)."""

import os
from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, ClassVar

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.spec.faults import RankNeverStart
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.launch import OPTIONS as LAUNCH_OPTIONS
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workload import Metrics, Workload, World
from emucoll.hosts import host_sizes

FORMATION = "library"
"""The `formation` of a spec with a library, which forms its ring itself."""
MAX_ALL_REAL_BY_DEFAULT = 64
"""Without `--real`, the most ranks that are all real."""
MAX_RANKS = 1 << 22
"""The most ranks around one real rank. Each impersonated host needs a loopback address."""
_MAX_ROOTS = 256
"""The ids of so many roots fit into the buffer of the socket to a rank's process."""
_SUPPORTED_FIELDS = (
    *("nranks", "library", "real", "real_ranks", "ranks_per_host", "nvls", "inject", "bind"),
    *("roots", "groups", "group_init", "deadline_s", "seed", "out", "record", "launch"),
    "exercise",
    *LAUNCH_OPTIONS,
)
"""The options that have an effect on a real library. Any that is added later is refused."""
_INSTEAD = {
    "channels": "NCCL chooses the channels. Set NCCL_MIN_NCHANNELS and NCCL_MAX_NCHANNELS instead.",
    "uid_stagger_rate": "Set NCCL_UID_STAGGER_RATE instead.",
    "uid_stagger_threshold": "Set NCCL_UID_STAGGER_THRESHOLD instead.",
    "leave": "Use --out DIR, which keeps NCCL's own logs.",
    "steps": "The library always runs all steps of its AllGathers.",
    "world": (
        "Only --real bootstrap runs in virtual time. To simulate the whole initialization, make a "
        "plan with `emucoll profile --library … --save-plan FILE`."
    ),
    **dict.fromkeys(
        ("allgather", "record_bytes", "cluster", "start_skew"), "It needs --real bootstrap."
    ),
}
ONLY_WITHIN_HOSTS = (
    "Impersonated ranks take part only in splits whose groups lie within a host, and are the same "
    "on every host. Use --real all for other groups."
)
_GROUP_INITS = {"split": "split", "split_group": "split", "new": "new", "new_group": "new"}
"""How the library makes a group, for the values of `--group-init` that it has."""


class LibraryWorkload(Workload):
    """Some or all ranks are processes that call the library."""

    kind, noun = "library", "a real library"
    worlds: ClassVar[tuple[World, ...]] = ("loopback",)
    metrics = Metrics(
        main="library.cpu_s",
        main_subject="A real rank's CPU time",
        fitted=(
            *("library.cpu_s", "library.timers.", "library.peak_rss_bytes", "library.device_bytes"),
            *("library.gpu_calls", "ranks.messages", "ranks.bytes", "ranks.connections"),
        ),
    )
    uses_workers = False
    has_measured_cpu = True
    profile_sizes = (1024, 2048, 4096, 8192, 16384)

    @classmethod
    def refusal(cls, field: str) -> str | None:
        if field in _SUPPORTED_FIELDS:
            return None
        return _INSTEAD.get(field, "It only affects emulated ranks.")

    @classmethod
    def has_metric(cls, name: str) -> bool:
        return True

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        # Imported late, so that the workers of other runs do not inherit the XML parser.
        from emucoll.harness.spec.topology import users_topology

        fields["formation"] = FORMATION
        if fields["real"] is None:
            is_small = fields["nranks"] <= MAX_ALL_REAL_BY_DEFAULT and not fields["real_ranks"]
            fields["real"] = "all" if is_small or fields["launch"] is not None else "one"
        if fields["ranks_per_host"] is None and (topology := users_topology()) is not None:
            fields["ranks_per_host"] = len(topology.gpu_bus_ids)
        if fields["groups"]:
            asked = fields["group_init"] or "split"
            if asked not in _GROUP_INITS:
                raise UsageError(
                    f"--group-init {asked} does not apply to a real library. Use split or new.",
                    error_code=ErrorCode.UNSUPPORTED_OPTION,
                )
            fields["group_init"] = _GROUP_INITS[asked]

    def check(self) -> None:
        check_hosts(self.spec)
        is_impersonating = self.spec.real == "one"
        for fault in self.spec.inject:
            if is_impersonating or not isinstance(fault, RankNeverStart):
                raise UsageError(
                    f"--inject {fault} does not apply to a real library. Its only fault is "
                    "rank=R:never-start, with --real all. For other faults, use --real bootstrap, "
                    "or send a signal to one of the processes in pids.json.",
                    error_code=ErrorCode.UNSUPPORTED_OPTION,
                )
        if (self.spec.roots or 1) > (1 if is_impersonating else _MAX_ROOTS):
            raise UsageError(
                f"--roots {self.spec.roots} needs --real bootstrap. --real all takes up to "
                f"{_MAX_ROOTS} roots, and --real one has no real root.",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
        if is_impersonating:
            _check_impersonation(self.spec)
        elif self.spec.real_ranks:
            raise UsageError("--real-ranks chooses the rank of --real one. Leave out --real all.")

    def describe(self) -> str:
        return f"the library {self.spec.library}"

    def identity(self, others: Collection[Spec]) -> str:
        names = library_names(set(filter(None, (other.library for other in others))))
        rank = "".join(f" rank {rank}" for rank in self.spec.real_ranks)
        return f"{names[self.spec.label]} real {self.spec.real}{rank}"

    @property
    def short_label(self) -> str:
        return os.path.basename(self.spec.label)

    @property
    def source_folder(self) -> Path:
        return Path(self.spec.label).parent


def library_names(paths: Collection[str]) -> dict[str, str]:
    """Return a short name for each of these different paths: the part in which they differ, such as
    `old` and `new` for `old/lib/libnccl.so` and `new/lib/libnccl.so`. A single path gets its file's
    name.
    """
    parts = {path: path.split("/") for path in paths}
    shortest = min(map(len, parts.values()), default=0)
    # The limits leave each name at least one part.
    start = min(_count_shared_parts(parts.values()), shortest - 1)
    end = min(_count_shared_parts(own[::-1] for own in parts.values()), shortest - 1 - start)
    return {path: "/".join(own[start : len(own) - end]) for path, own in parts.items()}


def _count_shared_parts(paths: Iterable[list[str]]) -> int:
    """Return how many parts all paths have in common at their beginning."""
    is_shared = [len(set(parts)) == 1 for parts in zip(*paths, strict=False)]
    return [*is_shared, False].index(False)


def check_hosts(spec: Spec) -> None:
    """Raise UsageError unless the ranks fit on the emulated hosts."""
    from emucoll.harness.spec.topology import MAX_GPUS, VARIABLE, users_topology

    sizes = host_sizes(spec.ranks_per_host)
    topology = users_topology()
    gpus = MAX_GPUS if topology is None else len(topology.gpu_bus_ids)
    if max(sizes) > gpus:
        source = "NCCL allows" if topology is None else f"the host in {VARIABLE} has"
        raise UsageError(f"--ranks-per-host is {max(sizes)}, but {source} {pluralize(gpus, 'GPU')}")
    # One host that is partly used is an ordinary job. Otherwise this is more likely a mistake.
    if len(sizes) == 1 and spec.nranks > sizes[0] and (rest := spec.nranks % sizes[0]):
        below = spec.nranks - rest
        unequal = " such as 8,4 for unequal hosts" if spec.real != "one" else ""
        raise UsageError(
            f"-np {spec.nranks} is not a multiple of the {sizes[0]} GPUs of a host: use -np "
            f"{below} or {below + sizes[0]}, or another --ranks-per-host{unequal}"
        )


def _check_impersonation(spec: Spec) -> None:
    """Raise UsageError unless all hosts are like the first, so that they can be impersonated."""
    if spec.launch is not None:
        raise UsageError(
            "--real one runs only on this machine. Leave out --launcher, or use --real all."
        )
    if spec.exercise:
        raise UsageError(
            "--exercise needs --real all, because impersonated ranks take part in no collective"
        )
    if not isinstance(gpus := spec.ranks_per_host, int):
        raise UsageError(
            "--real one needs hosts of equal size. Give one number in --ranks-per-host, or use "
            "--real all."
        )
    if spec.nranks < 2 * gpus:
        raise UsageError(
            f"--real one impersonates other hosts, so it needs -np {2 * gpus} or more. For fewer "
            "ranks, use --real all."
        )
    if spec.nranks > MAX_RANKS:
        raise UsageError(f"-np is {spec.nranks}: with --library, expected at most {MAX_RANKS}")
    if len(spec.real_ranks) > 1:
        raise UsageError("--real-ranks takes a single rank with --library. Make a run for each.")
    if spec.real_ranks and spec.real_ranks[0] >= spec.nranks:
        raise UsageError(
            f"--real-ranks: there is no rank {spec.real_ranks[0]}, expected 0 to {spec.nranks - 1}"
        )
    if spec.groups and not kinds_to_make(spec):
        raise UsageError(f"--real one cannot create any of these groups. {ONLY_WITHIN_HOSTS}")


def kinds_to_make(spec: Spec) -> list[GroupKind]:
    """Return the kinds of groups that the real ranks can make."""
    kinds = [kind for kind in spec.groups if kind.backend == "nccl"]
    if spec.real == "all":
        return kinds
    gpus = spec.host_map.most
    splits = kinds if spec.group_init == "split" else []
    return [kind for kind in splits if _is_alike_within_hosts(kind, gpus, spec.nranks)]


def _is_alike_within_hosts(kind: GroupKind, gpus: int, nranks: int) -> bool:
    """Return whether no group reaches beyond one host, and all hosts have the same groups."""
    groups_by_host: dict[int, set[tuple[int, ...]]] = defaultdict(set)
    for index in range(kind.count):
        members = kind.members(index)
        host = members[0] // gpus
        if any(rank // gpus != host for rank in members):
            return False
        groups_by_host[host].add(tuple(rank % gpus for rank in members))
    return all(groups_by_host[host] == groups_by_host[0] for host in range(nranks // gpus))
