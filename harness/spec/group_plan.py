"""What the process groups of a spec run: which of them get a communicator, how its ring forms, and
which steps follow. Workers, preflight and projections all read it from here.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from emucoll.formation import FORMATIONS
from emucoll.formation.base import Formation, count_roots
from emucoll.formation.nccl import NcclMultiRoot, NcclRoot
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.spec.groups import CALLED_INITS, PYTORCH_INITS, GroupInit, GroupKind
from emucoll.harness.spec.run import Spec
from emucoll.hosts import shortest_form
from emucoll.loading import find_plan
from emucoll.plans.local import Extent
from emucoll.plans.new_group import Calls
from emucoll.plans.pytorch import PyTorchStart
from emucoll.plans.steps import Gather, Local, Plan, Step, without_nvls
from emucoll.wire.nccl import root_ranks


class GroupRoot(NamedTuple):
    """One bootstrap root of a group of `nranks`: number `iroot` of `nroots`, as NCCL counts."""

    nranks: int
    iroot: int
    nroots: int
    owner: int
    """The rank of the job that makes its unique id."""


@dataclass(frozen=True)
class GroupPlan:
    """How the process groups of a spec are initialized. `plan` and `extent` are those of the
    parent communicator, which has all ranks.
    """

    spec: Spec
    plan: Plan
    extent: Extent

    @property
    def runs_full_init(self) -> bool:
        """Whether a group runs a whole initialization, and not only the ring and its AllGathers."""
        return self.spec.group_init in PYTORCH_INITS

    @property
    def calls_new_group(self) -> bool:
        """Whether ranks call `new_group`, for which each keeps a connection to the store."""
        return self.spec.group_init in CALLED_INITS

    @cached_property
    def formation(self) -> Formation | None:
        """The formation of the groups' rings; None for a split, which uses its parent."""
        parent, init = self.plan.formation, self.spec.group_init
        if init in ("split", "split_group"):
            return None
        if init == "ncclx" or (self.calls_new_group and isinstance(parent, TcpStoreRing)):
            return FORMATIONS["tcpstore"]
        if isinstance(parent, NcclMultiRoot) and not self.calls_new_group:
            return NcclRoot(parent.check_in, parent.tries)
        return parent if isinstance(parent, NcclRoot) else NcclRoot()

    @cached_property
    def pytorch(self) -> PyTorchStart:
        """The release of PyTorch whose keys carry the unique ids."""
        return self.plan.front if isinstance(self.plan.front, PyTorchStart) else PyTorchStart()

    @property
    def servers(self) -> tuple[str, ...]:
        """The kinds of servers that the groups need."""
        servers = ["root"] if self.roots else []
        if self.calls_new_group or self.spec.group_init == "ncclx":
            servers.append("store")
        return tuple(servers)

    def has_communicator(self, kind: GroupKind, size: int) -> bool:
        """Return whether a group of this kind with `size` ranks is initialized. With PyTorch's ways
        of initialization, groups of one rank and groups that are never used are not.
        """
        if not self.runs_full_init:
            return True
        used = self.spec.used_groups
        return size > 1 and (used is None or kind.name in used)

    @cached_property
    def initialized(self) -> tuple[GroupKind, ...]:
        """The kinds of which any group is initialized."""
        return tuple(kind for kind in self.spec.groups if self.has_communicator(kind, kind.size))

    def nroots(self, kind: GroupKind, size: int) -> int:
        """Return the number of roots of a group."""
        if self.formation is None or not self.has_communicator(kind, size):
            return 0
        return count_roots(self.formation, size, None)

    @cached_property
    def roots(self) -> tuple[GroupRoot, ...]:
        """The roots of all groups, kind by kind."""
        roots = []
        for kind in self.initialized:
            for members in map(kind.members, range(kind.count)):
                size, nroots = len(members), self.nroots(kind, len(members))
                for iroot in range(nroots):
                    owner = members[root_ranks(size, nroots, iroot).start]
                    roots.append(GroupRoot(size, iroot, nroots, owner))
        return tuple(roots)

    def calls(self, kind: GroupKind, call_s: float, attempt: int = 0) -> Calls:
        """Return the `new_group` calls that create the groups of one kind; each takes `call_s`."""
        spec = self.spec
        # PyTorch names groups by counting them, and the default group is number 0.
        first = 1 + sum(earlier.count for earlier in spec.groups[: spec.groups.index(kind)])
        names = range(first, first + kind.count)
        return Calls(names, spec.nranks, spec.group_callers, spec.group_barrier, call_s, attempt)

    def group_extent(self, members: Sequence[int]) -> Extent:
        """Return the sizes on which a group's local work depends: its ranks, hosts and channels."""
        ranks_by_host = Counter(map(self.extent.host_map.host_of, members))
        ranks_per_host = shortest_form(tuple(ranks_by_host.values()))
        return Extent(len(members), ranks_per_host, self.extent.channels)

    def group_steps(self, extent: Extent) -> tuple[Step, ...]:
        """Return the steps that follow the ring formation of a group of this extent."""
        shares_hosts = extent.host_map.most > 1  # NVLink multicast needs several ranks on a host
        plan = self.plan if shares_hosts else without_nvls(self.plan)
        return tuple(step for step in plan.steps if self.runs_full_init or isinstance(step, Gather))

    @cached_property
    def loops(self) -> dict[str, Local]:
        """The groups' local work by phase. All groups of a kind are charged as the largest one."""
        if not self.runs_full_init:
            return {}
        loops = {}
        for kind in self.initialized:
            extent = self.group_extent(kind.largest)
            for local in self.plan.locals:
                phase = group_phase_name(kind, local.phase)
                loops[phase] = Local(phase, local.work, extent)
        return loops


def group_phase_name(kind: GroupKind, phase: str) -> str:
    """Return the name of a plan's phase when groups of this kind run it: `groups.tp.<phase>`."""
    return f"groups.{kind.name}.{phase.rpartition('.')[2]}"


def default_group_init(plan: str | None) -> GroupInit | None:
    """Return how a plan's release of PyTorch initializes groups; None if the plan has none."""
    framework = None if plan is None else find_plan(plan).front
    if not isinstance(framework, PyTorchStart):
        return None
    return "new_group" if framework.initializes_groups_at_once else "first_use"
