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
from emucoll.harness.spec.groups import NEW_GROUP_INITS, PYTORCH_INITS, GroupInit, GroupKind
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.run import Spec
from emucoll.hosts import HostMap, shortest_form
from emucoll.plans.local import Extent
from emucoll.plans.new_group import Calls
from emucoll.plans.pytorch import PyTorchStart
from emucoll.plans.steps import Charged, Gather, Local, Plan, Step, without_nvls
from emucoll.sim.cost import Costs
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
        """Whether ranks call `new_group` for all kinds of groups, and not only for gloo's."""
        return self.spec.group_init in NEW_GROUP_INITS

    @cached_property
    def gloo_kinds(self) -> tuple[GroupKind, ...]:
        """The kinds whose groups connect a full mesh within the call of `new_group`."""
        return tuple(kind for kind in self.spec.groups if kind.backend == "gloo")

    @property
    def called_kinds(self) -> tuple[GroupKind, ...]:
        """The kinds for which ranks call `new_group`. If there are any, each rank keeps a
        connection to the store.
        """
        return self.spec.groups if self.calls_new_group else self.gloo_kinds

    @cached_property
    def formation(self) -> Formation | None:
        """How the groups' rings form (bootstrap); None for a split, which forms them over its
        parent, the communicator of all ranks.
        """
        parent, init = self.plan.formation, self.spec.group_init
        if init in ("split", "split_group"):
            return None
        # Groups of `new_group` form through the store if their parent did.
        if init == "ncclx" or (self.calls_new_group and isinstance(parent, TcpStoreRing)):
            return FORMATIONS["tcpstore"]
        # `--group-init new` gives a group one root, even if its parent has several.
        if isinstance(parent, NcclMultiRoot) and not self.calls_new_group:
            return NcclRoot(parent.check_in, parent.tries)
        # All other groups need NCCL's roots: in the parent's release if it has them, too.
        return parent if isinstance(parent, NcclRoot) else NcclRoot()

    @cached_property
    def pytorch(self) -> PyTorchStart:
        """The release of PyTorch that names the store's keys for the groups' unique ids: the one of
        the plan's framework start-up (`front`), or else the default.
        """
        return self.plan.front if isinstance(self.plan.front, PyTorchStart) else PyTorchStart()

    @property
    def servers(self) -> tuple[str, ...]:
        """The kinds of servers, "root" and "store", that the groups need. The store serves the
        calls of `new_group`, and NCCLX's ring formation.
        """
        has_roots = any(self.nroots(kind, kind.size) for kind in self.initialized)
        servers = ["root"] if has_roots else []
        if self.called_kinds or self.spec.group_init == "ncclx":
            servers.append("store")
        return tuple(servers)

    def has_communicator(self, kind: GroupKind, size: int) -> bool:
        """Return whether a group of this kind (`tp`, `dp` …) with `size` ranks gets a communicator.

        Every NCCL group does if only rings and AllGathers are run. With whole initializations, as
        PyTorch makes them, groups of one rank and groups that are never used do not.
        """
        if kind.backend != "nccl":
            return False
        if not self.runs_full_init:
            return True
        used_kinds = self.spec.used_groups  # None: all kinds are used
        return size > 1 and (used_kinds is None or kind.name in used_kinds)

    @cached_property
    def initialized(self) -> tuple[GroupKind, ...]:
        """The kinds of groups (`tp`, `dp` …) of which at least the largest gets a communicator."""
        return tuple(kind for kind in self.spec.groups if self.has_communicator(kind, kind.size))

    def nroots(self, kind: GroupKind, size: int) -> int:
        """Return the number of bootstrap roots of one group of this kind with `size` ranks."""
        # A split has no formation and no root: it uses its parent's connections.
        if self.formation is None or not self.has_communicator(kind, size):
            return 0
        return count_roots(self.formation, size, asked=None)

    @cached_property
    def roots(self) -> tuple[GroupRoot, ...]:
        """The bootstrap roots of all groups, in the order of kinds (`tp`, `dp` …) and groups."""
        roots = []
        for kind in self.initialized:
            for members in map(kind.members, range(kind.count)):
                size, nroots = len(members), self.nroots(kind, len(members))
                for iroot in range(nroots):
                    # A root serves consecutive members, and the first of them makes its unique id.
                    owner = members[root_ranks(size, nroots, iroot).start]
                    roots.append(GroupRoot(size, iroot, nroots, owner))
        return tuple(roots)

    def calls(self, kind: GroupKind, call_s: float, attempt: int = 0) -> Calls:
        """Return the `new_group` calls that create the groups of one kind; each takes `call_s`
        seconds. `attempt` counts the job's restarts.
        """
        spec = self.spec
        # PyTorch names groups by counting them, and the default group is number 0.
        index = spec.groups.index(kind)
        first_name = 1 + sum(earlier.count for earlier in spec.groups[:index])
        # Megatron makes each gloo group right after that of NCCL, so their names alternate.
        step = 2 if any(other.backend == "gloo" for other in spec.groups[index : index + 2]) else 1
        if kind.backend == "gloo":
            first_name -= kind.count - 1
        names = range(first_name, first_name + step * kind.count, step)
        return Calls(names, spec.nranks, spec.group_callers, spec.group_barrier, call_s, attempt)

    def group_extent(self, members: Sequence[int]) -> Extent:
        """Return the sizes on which a group's local work depends: its ranks, hosts and channels."""
        ranks_by_host = Counter(map(self.extent.host_map.host_of, members))
        # This is one number if all hosts have equally many members, else a number for each host.
        ranks_per_host = shortest_form(tuple(ranks_by_host.values()))
        channels = self.spec.channels or self.plan.channels(HostMap(len(members), ranks_per_host))
        return Extent(len(members), ranks_per_host, channels)

    def group_steps(self, extent: Extent) -> tuple[Step, ...]:
        """Return the steps that follow a group's ring formation: all of the plan's, or without a
        whole initialization only its AllGathers. `extent` has the group's numbers of ranks and
        hosts.
        """
        most_ranks_on_a_host = extent.host_map.most
        # NVLink multicast (NVLS) needs several ranks on a host.
        plan = self.plan if most_ranks_on_a_host > 1 else without_nvls(self.plan)
        return tuple(step for step in plan.steps if self.runs_full_init or isinstance(step, Gather))

    @cached_property
    def loops(self) -> dict[str, Local]:
        """The CPU loops that ranks run by themselves for their groups, by the name of the phase.
        All groups of a kind are taken to cost as much as the largest one.
        """
        if not self.runs_full_init:
            return {}
        loops = {}
        for kind in self.initialized:
            group_sizes = self.group_extent(members=kind.largest)
            for local in self.plan.locals:
                phase = group_phase_name(kind, local.phase)
                loops[phase] = Local(phase, local.work, group_sizes)
        return loops

    def charged_seconds(self, costs: Costs) -> dict[str, float]:
        """Return by phase the time of the steps that ranks are charged for their groups. As in
        `loops`, the largest group stands for its kind.
        """
        if not (self.runs_full_init and self.plan.charged):
            return {}
        extents = {kind: self.group_extent(kind.largest) for kind in self.initialized}
        return {
            charged_phase_name(kind, step): step.seconds(extent, costs)
            for kind, extent in extents.items()
            for step in self.plan.charged
        }


def charged_phase_name(kind: GroupKind, step: Charged) -> str:
    """Return the phase of a charged step when groups of this kind run it. It keeps the timer, since
    several have a step of the same name: `topo.local` becomes `groups.tp.topo_local`.
    """
    return group_phase_name(kind, step.phase.replace(".", "_"))


def group_phase_name(kind: GroupKind, phase: str) -> str:
    """Return the name of a plan's phase when groups of this kind run it: `bootstrap.ring` becomes
    `groups.tp.ring`.
    """
    return f"groups.{kind.name}.{phase.rpartition('.')[2]}"


def default_group_init(plan: str | None) -> GroupInit | None:
    """Return the default of `--group-init`: what the plan's release of PyTorch does. It is None
    without a plan, and for a plan without PyTorch.
    """
    # A plan's `front` is the framework's start-up, which precedes the library's initialization.
    framework = None if plan is None else load_plan(plan).front
    if not isinstance(framework, PyTorchStart):
        return None
    return "new_group" if framework.initializes_groups_at_once else "first_use"
