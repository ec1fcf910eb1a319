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
    """One root of a group."""

    nranks: int
    iroot: int
    nroots: int
    owner: int
    """The rank of the job that makes its unique id."""


@dataclass(frozen=True)
class GroupPlan:
    """The groups of a spec. `plan` and `extent` are those of all ranks."""

    spec: Spec
    plan: Plan
    extent: Extent

    @property
    def is_whole(self) -> bool:
        """Whether a group runs a whole initialization, and not only the ring and its AllGathers."""
        return self.spec.group_init in PYTORCH_INITS

    @property
    def is_called(self) -> bool:
        """Whether ranks call `new_group`, for which each keeps a connection to the store."""
        return self.spec.group_init in CALLED_INITS

    @cached_property
    def formation(self) -> Formation | None:
        """The formation of the groups' rings; None for a split, which uses its parent."""
        of_all, init = self.plan.formation, self.spec.group_init
        if init in ("split", "split_group"):
            return None
        if init == "ncclx" or (self.is_called and isinstance(of_all, TcpStoreRing)):
            return FORMATIONS["tcpstore"]
        if isinstance(of_all, NcclMultiRoot) and not self.is_called:
            return NcclRoot(of_all.check_in, of_all.tries)
        return of_all if isinstance(of_all, NcclRoot) else NcclRoot()

    @cached_property
    def pytorch(self) -> PyTorchStart:
        """The release of PyTorch whose keys carry the unique ids."""
        return self.plan.front if isinstance(self.plan.front, PyTorchStart) else PyTorchStart()

    @property
    def servers(self) -> tuple[str, ...]:
        """The kinds of servers that the groups need."""
        needs_store = self.is_called or self.spec.group_init == "ncclx"
        return ("root",) * bool(self.roots) + ("store",) * needs_store

    def has_communicator(self, kind: GroupKind, size: int) -> bool:
        """Return whether a group of this kind with `size` ranks is initialized."""
        used = self.spec.used_groups
        return not self.is_whole or (size > 1 and (used is None or kind.name in used))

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
        """Return the calls of `new_group` for one kind."""
        spec = self.spec
        first = 1 + sum(each.count for each in spec.groups[: spec.groups.index(kind)])
        names = range(first, first + kind.count)
        return Calls(names, spec.nranks, spec.group_callers, spec.group_barrier, call_s, attempt)

    def extent_of(self, members: Sequence[int]) -> Extent:
        """Return the extent of a group."""
        by_host = Counter(map(self.extent.host_map.host_of, members))
        return Extent(len(members), shortest_form((*by_host.values(),)), self.extent.channels)

    def steps_of(self, extent: Extent) -> tuple[Step, ...]:
        """Return the steps that follow a group's formation."""
        steps = (self.plan if extent.host_map.most > 1 else without_nvls(self.plan)).steps
        return tuple(step for step in steps if self.is_whole or isinstance(step, Gather))

    @cached_property
    def loops(self) -> dict[str, Local]:
        """The groups' local work by phase. Each group of a kind has that of the largest."""
        loops = {}
        for kind in self.initialized if self.is_whole else ():
            extent = self.extent_of(kind.largest)
            for local in self.plan.locals:
                phase = phase_of(kind, local.phase)
                loops[phase] = Local(phase, local.work, extent)
        return loops


def phase_of(kind: GroupKind, phase: str) -> str:
    """Return the name of a phase when a group of this kind runs it."""
    return f"groups.{kind.name}.{phase.rpartition('.')[2]}"


def default_init(plan: str | None) -> GroupInit | None:
    """Return how a plan's release of PyTorch initializes groups; None if the plan has none."""
    front = None if plan is None else find_plan(plan).front
    if not isinstance(front, PyTorchStart):
        return None
    return "new_group" if front.initializes_groups_at_once else "first_use"
