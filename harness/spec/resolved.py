"""The parts that a spec makes the ranks run, looked up in one place: workers run them, the
controller starts their servers, preflight counts them, and the result lists them.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt

from emucoll.formation.base import count_roots
from emucoll.formation.nccl import NcclMultiRoot, NcclRoot, NcclRoot222
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.spec.group_plan import GroupPlan
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of
from emucoll.net.base import Address
from emucoll.plans.local import Extent, split_sort
from emucoll.plans.steps import Barrier, Local, Plan, on_hosts
from emucoll.programs.program import NO_SERVER, Program
from emucoll.rank import Job
from emucoll.sim.cost import Costs
from emucoll.wire.nccl import CheckInLayout, UniqueId


@dataclass(frozen=True)
class Resolved:
    """A spec, with the objects that its names stand for."""

    spec: Spec
    plan: Plan
    """The plan of that name, or one that is made of a formation and one AllGather."""
    formation_name: str
    """The name of the formation on the command line."""
    extent: Extent
    """The numbers that determine the length of local loops."""
    nroots: int
    """The number of roots of the communicator of all ranks."""
    calibrated_group_plan: Plan | None = None
    """The plan of the process groups, if a cluster adds phases to it; else they run `plan`."""

    @cached_property
    def workload(self) -> Workload:
        """Return what the ranks run."""
        return workload_of(self.spec)

    @property
    def program(self) -> Program | None:
        """Return the user's program, if the ranks run one in place of the plan."""
        return self.workload.load_program()

    @cached_property
    def groups(self) -> GroupPlan:
        """Return what the process groups run."""
        return GroupPlan(self.spec, self.calibrated_group_plan or self.plan, self.extent)

    @cached_property
    def servers(self) -> tuple[str, ...]:
        """Return the kinds of servers, "root" and "store", that the plan and the process groups
        need.
        """
        servers = dict.fromkeys((*self.plan.servers, *self.groups.servers))
        return tuple(server for server in servers if server != NO_SERVER)

    @cached_property
    def split_sorts(self) -> tuple[Local, ...]:
        """Return the local work of the splits, one for each kind of group: each rank sorts the
        colors and keys of all ranks to find its group.
        """
        if self.groups.formation is not None:  # only groups that are split off have no formation
            return ()
        return tuple(
            Local(
                f"groups.{kind.name}.sort",
                split_sort(split_colors(kind, self.spec.nranks), kind.size),
            )
            for kind in self.groups.initialized
        )

    @property
    def local_work(self) -> tuple[Local, ...]:
        """Return all CPU loops that every rank runs by itself: the plan's own, the sorts of splits,
        and those of the process groups' initializations.
        """
        return (*self.plan.locals, *self.split_sorts, *self.groups.loops.values())

    @cached_property
    def iterations(self) -> int:
        """Return how many innermost iterations one rank runs in all its local CPU loops."""
        # A process group's loop has the sizes (`extent`) of its group, any other those of the job.
        return sum(
            local.work.total_iterations(local.extent or self.extent) for local in self.local_work
        )

    def charged_seconds(self, costs: Costs) -> dict[str, float]:
        """Return by phase the time of the steps that ranks never run: the plan's own, and those of
        the process groups' initializations.
        """
        own = {step.phase: step.seconds(self.extent, costs) for step in self.plan.charged}
        return own | self.groups.charged_seconds(costs)

    @property
    def has_host_barrier(self) -> bool:
        """Return whether the plan has a barrier for the ranks of each host."""
        return any(isinstance(step, Barrier) for step in self.plan.steps)

    @property
    def has_users_formation(self) -> bool:
        """Whether the formation's class is the user's, also if a plan has brought it."""
        return not type(self.plan.formation).__module__.startswith("emucoll.")

    @property
    def has_computed_formation(self) -> bool:
        """Whether a simulation can compute the formation for all ranks at once. A subclass may do
        anything, so it needs an event for every message.
        """
        return type(self.plan.formation) in (NcclRoot, NcclMultiRoot, NcclRoot222, TcpStoreRing)

    def job(
        self,
        *,
        magic: int,
        comm: str,
        store: Address | None,
        roots: tuple[UniqueId, ...],
        check_in: CheckInLayout | None,
        attempt: int = 0,
    ) -> Job:
        """Return what every rank must know to join the communicator of all ranks.

        The arguments are known only once the servers run; the rest comes from the spec. `magic` and
        `comm` identify the communicator, `check_in` is the format of a rank's message to its root,
        and `attempt` counts the restarts.
        """
        spec, plan = self.spec, self.plan
        return Job(
            nranks=spec.nranks,
            magic=magic,
            comm=comm,
            store=store,
            roots=roots,
            check_in=check_in,
            uid_stagger_rate=spec.uid_stagger_rate,
            uid_stagger_threshold=spec.uid_stagger_threshold,
            handshake_s=spec.handshake_s,
            deadline_s=spec.deadline_s,
            attempt=attempt,
            ranks_per_host=spec.ranks_per_host,
            # A framework's start-up keeps its own connection to the store.
            keeps_store=plan.has_own_lookup or (plan.has_lookup and plan.front is None),
        )


def resolve(spec: Spec) -> Resolved:
    """Look up the plan, or the formation and AllGather, that `spec` names. Raises the errors of
    `emucoll.loading`.
    """
    workload = workload_of(spec)
    plan = on_hosts(workload.load_plan(), spec.ranks_per_host)
    return Resolved(
        spec=spec,
        plan=plan,
        formation_name=spec.formation if workload.supports("formation") else plan.formation.name,
        extent=Extent(
            spec.nranks, spec.ranks_per_host, spec.channels or plan.channels(spec.host_map)
        ),
        nroots=count_roots(plan.formation, spec.nranks, spec.roots),
    )


def has_nvls(plan: str | None, hosts_have_it: bool) -> bool:
    """Return the value for `Spec.nvls`: False only if the hosts lack NVLink multicast and the plan
    has a step that needs it.

    Otherwise the field keeps its default, so that specs which run the same steps are equal, and a
    resumed sweep finds its stored runs.
    """
    if hosts_have_it or plan is None:
        return True
    return not any(gather.needs_nvls for gather in load_plan(plan).gathers)


def split_colors(kind: GroupKind, nranks: int) -> npt.NDArray[np.int32]:
    """Return the color and the key that every rank passes to a split (`ncclCommSplit`), shape
    (nranks, 2): the index of its group, and its position there. Both are -1 for a rank that is in
    no group.
    """
    colors = np.full((nranks, 2), -1, dtype=np.int32)
    for index in range(kind.count):
        for position, rank in enumerate(kind.members(index)):
            colors[rank] = index, position
    return colors
