"""Records the process groups that are created, and waits where their members connect."""

import functools
import hashlib
import inspect
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ProcessGroupGloo
from torch.distributed import distributed_c10d as c10d

from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.messages import (
    CONNECT_OP,
    CollectiveCall,
    CreatedGroups,
    GroupInit,
    GroupKey,
    Joined,
    KindKey,
    Trust,
)
from emucoll.harness.runtime.script.rank import backends
from emucoll.harness.runtime.script.rank.cuda import GPU
from emucoll.harness.runtime.script.rank.frames import (
    STACKS,
    NotEmulated,
    Replacements,
    transparent,
)
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.rules import nccl_error, refused
from emucoll.harness.runtime.script.rank.store import EmulatedStore

_SPLITS_FOR_ANY_BACKEND = len(inspect.signature(c10d._get_split_source).parameters) == 1
"""Later releases split the default group only for a group of the same backend."""


@dataclass
class Group:
    """A process group of which this rank is a member."""

    key: GroupKey
    backend: str
    members: Integers
    position: int
    gloo: Any
    """With `--real all`, the process group that really carries the collectives."""
    libraries: dict[str, str]
    """Whether `nccl` or `gloo` carries the tensors, by the type of their device."""
    options: dict[str, Any]
    """Those of each library, which hold its timeout."""
    store_prefix: str
    bound_gpu: int | None
    used_gpus: set[int] = field(default_factory=set)
    has_communicator: bool = False
    """True once NCCL has connected the members."""
    peer_connections: set[tuple[str, int | None]] = field(default_factory=set)
    """The operations for which NCCL has connected all members to a root, or to each other."""
    counters: Counter[object] = field(default_factory=Counter)

    def next_index(self, channel: object = None) -> int:
        """Return the number of earlier collectives, or of earlier messages on a channel."""
        self.counters[channel] += 1
        return self.counters[channel] - 1

    def timeout_s(self, library: str) -> float:
        """Return how long a call waits for the other members."""
        return float(self.options[library]._timeout.total_seconds())

    def gpu_of_barrier(self) -> int:
        """Return the GPU that `ProcessGroupNCCL::guessDeviceId` chooses."""
        if self.bound_gpu is not None:
            return self.bound_gpu
        return min(self.used_gpus, default=LINK.rank % len(GPU.visible))


class _OpenKind(NamedTuple):
    """The latest kind of a line. A group that overlaps one of its groups begins the next kind."""

    kind: KindKey
    created: CreatedGroups
    is_taken: bytearray


class _Registry:
    def __init__(self) -> None:
        self.created: dict[KindKey, CreatedGroups] = {}
        self.by_name: dict[str, Group] = {}
        self.is_called_by_all = True
        self.splits = 0
        """The calls of `new_group` in which all ranks have to take part."""
        self.default_groups = 0
        """Each default group begins the names of groups again."""
        self.store_timeout_s = backends.NCCL_TIMEOUT.total_seconds()
        self._open_kinds: dict[tuple[int, str, str | None], _OpenKind] = {}
        self._joined: Counter[bytes] = Counter()

    def note(
        self,
        ranks: Sequence[int],
        backend: str,
        description: str | None,
        begin_kind: Callable[[], CreatedGroups],
    ) -> KindKey:
        """Record that a group is created, and return its kind. A trainer may call this a million
        times, mostly for groups of one rank.
        """
        stack = STACKS.current()
        latest = self._open_kinds.get(key := (id(stack), backend, description))
        if latest is None or any(map(latest.is_taken.__getitem__, ranks)):
            kind = KindKey(stack, backend, description, latest.kind.occurrence + 1 if latest else 0)
            created = self.created[kind] = begin_kind()
            latest = self._open_kinds[key] = _OpenKind(kind, created, bytearray(LINK.job.nranks))
        for rank in ranks:
            latest.is_taken[rank] = True
        latest.created.count += 1
        if LINK.rank == 0 or LINK.rank in ranks:
            latest.created.sizes.append(len(ranks))
            latest.created.members.extend(ranks)
        return latest.kind

    def join(self, process_group: Any, ranks: Sequence[int], kind: KindKey) -> None:
        """Tell the coordinator about a group of this rank."""
        if "nccl" not in kind.backend and "gloo" not in kind.backend:
            return
        members = np.array(ranks, dtype=np.int64)
        digest = hashlib.blake2b(members.tobytes() + kind.backend.encode(), digest_size=12).digest()
        key = GroupKey(digest, self._joined[digest])
        self._joined[digest] += 1
        LINK.send(Joined(key, kind, members))
        libraries, options = {}, {}
        for device in process_group._device_types:
            backend = process_group._get_backend(device)
            if (library := backends.library_of(backend)) is not None:
                libraries[device.type], options[library] = library, backend.options
        if "nccl" in options and not GPU.visible:
            text = "ProcessGroupNCCL is only supported with GPUs, no GPUs found!"
            raise refused(ValueError(text))
        bound = process_group.bound_device_id
        group = self.by_name[process_group.group_name] = Group(
            key=key,
            backend=kind.backend,
            members=members,
            position=process_group.rank(),
            gloo=None,
            libraries=libraries,
            options=options,
            store_prefix=f"{self.default_groups}/{process_group.group_name}",
            bound_gpu=None if bound is None else bound.index,
        )
        init = self.created[kind].init
        if "gloo" in options:
            self._connect(group, kind, "gloo")
        if "nccl" in options and init != "first_use":
            self._connect(group, kind, "nccl", is_split=init == "split_group")
            group.has_communicator = True
        if LINK.job.uses_gloo:
            group.gloo = _connect_gloo(key, group.position, len(members))

    def _connect(self, group: Group, kind: KindKey, library: str, is_split: bool = False) -> None:
        """Wait for the other members, as a library does that connects a group at its creation."""
        if len(group.members) == 1:
            return
        is_nccl = library == "nccl"
        call = CollectiveCall(
            stack=kind.stack,
            trust=Trust.EXACT,
            group=group.key,
            index=-1 - is_nccl,  # before the group's collectives
            op=CONNECT_OP,
            label="init_process_group" if kind.description == "default_pg" else "new_group",
            event=-1,
            backend=library,
            nbytes=0,
            timeout_s=self.store_timeout_s if is_nccl else group.timeout_s(library),
            store_prefix=None if is_split else group.store_prefix,
            creates_communicator=is_nccl,
        )
        if is_nccl and group.bound_gpu is not None:
            call.gpu = GPU.visible[group.bound_gpu]
        if (error := LINK.ask(call).nccl_error) is not None:
            raise nccl_error(error)


GROUPS = _Registry()


def _connect_gloo(key: GroupKey, position: int, size: int) -> Any:
    store = EmulatedStore(f"gloo {key}", is_scripts=False)
    group, backend_type = dist.ProcessGroup(store, position, size), dist.ProcessGroup.GLOO
    group._register_backend(
        torch.device("cpu"), backend_type, ProcessGroupGloo(store, position, size)
    )
    group._set_default_backend(backend_type)
    return group


@functools.cache
def _backend_name(backend: str) -> str:
    """Return `nccl`, `gloo` or `cpu:gloo,cuda:nccl`, also where the script has named none."""
    by_device = c10d.BackendConfig(c10d.Backend(backend)).get_device_backend_map()
    if len(set(by_device.values())) == 1:
        return str(next(iter(by_device.values())))
    return ",".join(f"{device}:{name}" for device, name in sorted(by_device.items()))


def _recording_creation(create: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(create)
    @transparent
    def create_and_record(
        size: int, rank: int, ranks: Any, backend: str, *rest: Any, **keywords: Any
    ) -> Any:
        kind = _note_creation(size, rank, ranks, backend, keywords)
        group, store = create(size, rank, ranks, backend, *rest, **keywords)
        if isinstance(group, dist.ProcessGroup):
            GROUPS.join(group, ranks or range(size), kind)
        return group, store

    return create_and_record


def _note_creation(
    size: int, rank: int, ranks: Any, backend: str, keywords: dict[str, Any]
) -> KindKey:
    name = _backend_name(str(backend))
    local_rank = LINK.rank % LINK.job.ranks_per_host
    if not ranks and (rank, size) == (local_rank, LINK.job.nranks) and rank != LINK.rank:
        text = f"Rank {LINK.rank} joins as rank {rank}, its local rank, so the group never forms."
        raise refused(dist.DistStoreError(text))
    if not ranks and (rank, size) != (LINK.rank, LINK.job.nranks):
        raise NotEmulated(
            f"Rank {LINK.rank} of {LINK.job.nranks} calls init_process_group as rank {rank} of "
            f"{size}. The script has to take both numbers from RANK and WORLD_SIZE."
        )
    if name in ("mpi", "ucc", "xccl") or "nccl4py" in name:
        raise NotEmulated(f"The backend {name} is not emulated. Use nccl or gloo.")
    begin_kind = functools.partial(_begin_kind, backend, not ranks, keywords)
    kind = GROUPS.note(ranks or range(size), name, keywords.get("group_desc"), begin_kind)
    created = GROUPS.created[kind]
    GROUPS.splits += created.may_split and created.is_called_by_all
    if not ranks:
        GROUPS.default_groups += 1
        GROUPS.store_timeout_s = created.timeout_s or GROUPS.store_timeout_s
    return kind


def _begin_kind(backend: str, is_default: bool, keywords: dict[str, Any]) -> CreatedGroups:
    """Decide when and how the groups of a call get their communicators."""
    name = _backend_name(str(backend))
    is_nccl2 = _is_nccl2(name)
    is_lazy = is_nccl2 and getattr(keywords.get("backend_options"), "lazy_init", False)
    splits = not is_default and not is_lazy and _splits_default_group(backend)
    init: GroupInit
    if "nccl" not in name:
        init = "new_group"
    elif splits:
        init = "split_group"
    elif is_lazy or not (is_nccl2 or keywords.get("device_id") is not None):
        init = "first_use"
    else:
        init = "new_group"
    timeout_s = timeout.total_seconds() if (timeout := keywords.get("timeout")) else None
    return CreatedGroups(init, GROUPS.is_called_by_all, may_split=splits, timeout_s=timeout_s)


def _is_nccl2(name: str) -> bool:
    """Return whether a backend is the implementation that connects even without `device_id`."""
    if not hasattr(c10d, "_create_nccl2_process_group"):
        return False
    on_gpu = c10d.BackendConfig(c10d.Backend(name)).get_device_backend_map().get("cuda", "")
    c10d.Backend._ensure_backend_registered(on_gpu)
    plugin = c10d.Backend._plugins.get(on_gpu.upper())
    creators = (c10d._create_nccl2_process_group, c10d._create_nccl_lazy_process_group)
    return plugin is not None and plugin.creator_fn in creators


def _splits_default_group(backend: str) -> bool:
    default = c10d._get_default_group()
    if default.bound_device_id is None:
        return False
    return _SPLITS_FOR_ANY_BACKEND or c10d._get_split_source(default, backend) is not None


def _recording_callers(new_group: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(new_group)
    @transparent
    def call(*arguments: Any, **keywords: Any) -> Any:
        GROUPS.is_called_by_all = not keywords.get("use_local_synchronization")
        try:
            return new_group(*arguments, **keywords)
        finally:
            GROUPS.is_called_by_all = True

    return call


def _recording_split(split: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(split)

    @functools.wraps(split)
    @transparent
    def split_and_record(*arguments: Any, **keywords: Any) -> Any:
        group = split(*arguments, **keywords)
        _note_split(group, signature.bind(*arguments, **keywords).arguments)
        return group

    return split_and_record


def _note_split(group: Any, given: dict[str, Any]) -> None:
    parent = GROUPS.by_name[(given.get("parent_pg") or c10d._get_default_group()).group_name]
    backend = _backend_name(str(given.get("backend") or parent.backend))
    is_called_by_all = len(parent.members) == LINK.job.nranks
    begin_kind = functools.partial(CreatedGroups, "split_group", is_called_by_all)
    for positions in given["split_ranks"]:
        ranks = parent.members[sorted(positions)].tolist()
        kind = GROUPS.note(ranks, backend, given.get("group_desc"), begin_kind)
        if parent.position in positions:
            GROUPS.join(group, dist.get_process_group_ranks(group), kind)


def install(replacements: Replacements) -> None:
    """Replace the backends, and wrap the functions that create groups."""
    backends.install()
    dist.ProcessGroup._get_sequence_number_for_group = lambda self: GROUPS.by_name[
        self.group_name
    ].counters[None]
    for name, wrap in (
        ("_new_process_group_helper", _recording_creation),
        ("_new_group_with_tag", _recording_callers),
        ("split_group", _recording_split),
    ):
        replacements.set(c10d, name, wrap(getattr(c10d, name)))
