"""What a spec may ask of a real NCCL library (`--library`), and the defaults that it then has."""

from collections import defaultdict
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.spec.faults import RankNeverStart
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.run import Spec
from emucoll.hosts import host_sizes

FORMATION = "library"
"""The `formation` of a spec with a library, which forms its ring itself."""
MAX_ALL_REAL_BY_DEFAULT = 64
"""Without `--real`, the most ranks that are all real."""
MAX_RANKS = 1 << 22
"""The most ranks around one real rank. Each impersonated host needs a loopback address."""
SUPPORTED_FIELDS = frozenset(
    {
        *("nranks", "library", "real", "ranks_per_host", "nvls", "inject", "bind"),
        *("groups", "group_init", "deadline_s", "seed", "out", "record"),
    }
)
"""The options that have an effect on a real library, besides those of `--launcher`."""
INSTEAD = {
    "channels": "NCCL chooses them; set NCCL_MIN_NCHANNELS and NCCL_MAX_NCHANNELS",
    "uid_stagger_rate": "set NCCL_UID_STAGGER_RATE",
    "uid_stagger_threshold": "set NCCL_UID_STAGGER_THRESHOLD",
    "leave": "--out DIR keeps NCCL's own logs",
    "world": "`emucoll profile --library … --save-plan FILE` makes a plan for virtual time",
}
"""What to use in place of an option that a real library does not take."""
ONLY_WITHIN_HOSTS = (
    "impersonated ranks only take part in splits whose groups lie within a host, the same on every "
    "host. Use --real all for others"
)
_GROUP_INITS = {"split": "split", "split_group": "split", "new": "new", "new_group": "new"}
"""How the library makes a group, for the values of `--group-init` that it has."""


def fill_in_library(fields: dict[str, Any]) -> None:
    """Give the fields of a spec with a library the values that the user has left open. Raises
    UsageError.
    """
    # Imported late, so that the workers of other runs do not inherit the XML parser.
    from emucoll.harness.spec.topology import users_topology

    fields["formation"] = FORMATION
    if fields["real"] is None:
        is_small = fields["nranks"] <= MAX_ALL_REAL_BY_DEFAULT
        fields["real"] = "all" if is_small or fields["launch"] is not None else "one"
    if fields["ranks_per_host"] is None and (topology := users_topology()) is not None:
        fields["ranks_per_host"] = len(topology.gpu_bus_ids)
    if fields["groups"]:
        asked = fields["group_init"] or "split"
        if asked not in _GROUP_INITS:
            raise UsageError(f"--library and --group-init {asked}: expected split or new")
        fields["group_init"] = _GROUP_INITS[asked]


def check_library(spec: Spec) -> None:
    """Raise UsageError for sizes, groups and faults that a real library cannot be run with."""
    _check_hosts(spec)
    for fault in spec.inject:
        if not isinstance(fault, RankNeverStart) or spec.real == "one":
            raise UsageError(
                f"--library and --inject {fault}: the only fault is rank=R:never-start, with "
                "--real all. For others, send a signal to a process of pids.json"
            )
    if spec.real == "one":
        _check_impersonation(spec)


def _check_hosts(spec: Spec) -> None:
    from emucoll.harness.spec.topology import MAX_GPUS, VARIABLE, users_topology

    sizes = host_sizes(spec.ranks_per_host)
    topology = users_topology()
    gpus = MAX_GPUS if topology is None else len(topology.gpu_bus_ids)
    if max(sizes) > gpus:
        source = "NCCL allows" if topology is None else f"the host in {VARIABLE} has"
        raise UsageError(f"--ranks-per-host is {max(sizes)}, and {source} {pluralize(gpus, 'GPU')}")
    # One host that is partly used is an ordinary job. Otherwise this is more likely a mistake.
    if len(sizes) == 1 and spec.nranks > sizes[0] and (rest := spec.nranks % sizes[0]):
        below = spec.nranks - rest
        unequal = " such as 8,4 for unequal hosts" if spec.real == "all" else ""
        raise UsageError(
            f"-np {spec.nranks} is no multiple of the {sizes[0]} GPUs of a host: use -np {below} "
            f"or {below + sizes[0]}, or another --ranks-per-host{unequal}"
        )


def _check_impersonation(spec: Spec) -> None:
    """Raise UsageError unless all hosts are like the first, so that they can be impersonated."""
    if spec.launch is not None:
        raise UsageError("--real one runs on this machine: leave out --launcher, or use --real all")
    if not isinstance(gpus := spec.ranks_per_host, int):
        raise UsageError(
            "--real one needs hosts that are alike: give one number in --ranks-per-host, or use "
            "--real all"
        )
    if spec.nranks < 2 * gpus:
        raise UsageError(
            f"--real one impersonates other hosts, so it needs -np {2 * gpus} or more: use "
            "--real all"
        )
    if spec.nranks > MAX_RANKS:
        raise UsageError(f"-np is {spec.nranks}: with --library, expected at most {MAX_RANKS}")
    if spec.groups and not kinds_to_make(spec):
        raise UsageError(f"--real one can make none of these groups: {ONLY_WITHIN_HOSTS}")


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
