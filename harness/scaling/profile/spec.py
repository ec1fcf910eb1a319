"""The input of `emucoll profile`, and its checks."""

import math
from collections.abc import Callable
from typing import Any, Literal, Self, TypeAlias

import msgspec
from msgspec.structs import asdict, replace

from emucoll.collectives import COROUTINE_ALLGATHERS, HIERARCHICAL, CoroutineAllGather
from emucoll.errors import ErrorCode, UsageError
from emucoll.formation.base import provides_addresses
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.runtime.simulation.tasks import DEADLINE_S
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.scaling.estimate.question import TARGET_BUDGET_S, Question, ask
from emucoll.harness.scaling.project.spec import check_budget, check_range
from emucoll.harness.spec.faults import Injection, as_kind
from emucoll.harness.spec.groups import Callers, GroupInit, StoreBarrier
from emucoll.harness.spec.launch import Launch, reject_attach
from emucoll.harness.spec.layouts import Layout
from emucoll.harness.spec.options.run import DEFAULTS, complete_spec, refuse_unsupported
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.program import STOPPING_FAULTS
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import INT_MAX, Spec, check, is_endpoint
from emucoll.harness.spec.skew import StartSkew
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of, workload_type
from emucoll.loading import find_allgather, find_formation, is_path
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.releases import registered_name
from emucoll.plans.steps import Gather

Progress: TypeAlias = Callable[[str, float], None]
"""A callback that receives the current stage of a profile, and the share of the work that is done.
"""
MAX_SIZES, MAX_REPEATS = 32, 100
BUDGET_S, LONG_BUDGET_S = 60.0, TARGET_BUDGET_S
"""The defaults of --budget. The long one is for real code, and for the target."""
NO_ALLGATHER, DEFAULT_CLUSTER = "none", "h100-roce-98k"
STEPS = 64
"""The default for the most steps of an AllGather that a measured run does."""
_SIZE_RATIO = 4
"""The ratio between neighbouring sizes that are simulated on the way to the target."""
_MAX_QUICK_BYTES = 1 << 20
"""The bytes per rank up to which a cut-through AllGather is always run whole. A rank takes so few
in a few reads, however many steps they came by, so a part of the steps cannot be scaled to all.
"""
_ONLY_SIMULATED = ("cluster", "start_skew", "inject", "charge_cpu")
"""The options that runs on this machine do not get. They would mostly change their wall time, on
which no finding rests.
"""


class ProfileSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll profile`."""

    n: tuple[int, ...]
    """The numbers of ranks that are run, from `-np`."""
    target: int
    """The size that the profile is about."""
    plan: str | None = None
    formation: str | None = None
    allgather: str | None = None
    record_bytes: int | None = None
    channels: int | None = None
    roots: int | None = None
    root: str = "builtin"
    """`builtin`, `libnccl` or `libnccl:PATH`. In virtual time the roots are always emucoll's
    own.
    """
    store: str = "builtin"
    """`builtin` or `torch`. In virtual time the store is always emucoll's own."""
    cluster: str = DEFAULT_CLUSTER
    """The cluster on which the sizes and the target are simulated."""
    repeat: int = 3
    steps: int = STEPS
    """The most steps of an AllGather that a run on this machine does."""
    seed: int = 1
    deadline_s: float = 600.0
    sample: bool = True
    """Whether each size is run once more to sample which functions use the CPU."""
    out: str | None = None
    launch: Launch | None = None
    """The options for running on several hosts. It is None for a run on this machine alone."""
    driver: Literal["compiled", "python"] = "compiled"
    """What steps the AllGathers and the store in the runs on this machine."""
    library: str | None = None
    """The path of a real NCCL. One real rank runs it at each size, and nothing is simulated."""
    real: Literal["all", "one", "bootstrap"] | None = None
    ranks_per_host: int | None = None
    """The ranks of a host. None: as on the cluster, or 8 with a library."""
    save_plan: str | None = None
    """With a library, the file to which its plan is written."""
    program: str | None = None
    """`module:function` of the user's own code, which the ranks run in place of a plan."""
    charge_cpu: bool = False
    """Only in results up to 0.9.0. A profile always includes a program's computation."""
    sample_controller: bool = False
    """Whether emucoll's controller is sampled, too."""
    groups: Layout | None = None
    """The process groups, as a layout that fits every size."""
    group_init: GroupInit | None = None
    group_callers: Callers = "all"
    group_barrier: StoreBarrier = "off"
    used_groups: tuple[str, ...] | None = None
    nvls: bool | None = None
    """Whether hosts have NVLink multicast. None: as on the cluster."""
    uid_stagger_rate: float = DEFAULTS.uid_stagger_rate
    uid_stagger_threshold: int = DEFAULTS.uid_stagger_threshold
    start_skew: StartSkew | None = None
    """When the ranks start in the simulations."""
    inject: tuple[Injection, ...] = ()
    """The faults in the simulations."""
    chooses_sizes: bool = False
    """True if `-np` was not given. The profile then uses the sizes that fit into its budget."""
    max_np: int | None = None
    """The most ranks that are run or simulated. None: as many as time allows."""
    budget_s: float | None = None
    """The time that the profile may take. None: the default without `-np`, and else no limit."""
    explains: bool = True
    """If false, a profile of your own code ends once the target has finished, and has only that
    run's figures. A check makes such profiles.
    """
    script: str | None = None
    """The file or module of a torchrun script, which a few real ranks run at each size."""
    script_args: tuple[str, ...] = ()
    until: str | None = None
    """The function or line at which the script's ranks stop."""
    real_ranks: tuple[int, ...] = ()
    """The ranks that run the script. In a job that lacks one of them, the last rank runs."""

    def __post_init__(self) -> None:
        # msgspec decodes a fault only into its base class, as in a Spec.
        msgspec.structs.force_setattr(self, "inject", tuple(map(as_kind, self.inject)))

    @property
    def workload(self) -> type[Workload]:
        """The kind of what the ranks run."""
        return workload_type(asdict(self))

    @property
    def follows_causes(self) -> bool:
        """True if the profile names lines of the user's code instead of phases."""
        if self.workload.makes_own_calls:
            return True
        if not self.workload.supports("formation") or self.groups is not None or self.real_servers:
            return False
        if self.allgather == NO_ALLGATHER:
            return is_path(self.formation or "")
        # With -np, an AllGather is divided into phases, by which users' scripts look it up.
        return self.chooses_sizes and is_profiled_by_line(self.formation, self.allgather)

    @property
    def is_of_release(self) -> bool:
        """True if all times are those of a real release in the simulation, and none is measured.
        Its default sizes are too small to time its loops.
        """
        return is_release(self.plan) and self.chooses_sizes and not self.real_servers

    @property
    def is_only_simulated(self) -> bool:
        """True if nothing runs over sockets. With its groups, a release would take minutes."""
        wants_runs = self.sample or self.launch is not None
        return self.is_of_release and self.groups is not None and not wants_runs

    @property
    def excludes_target(self) -> bool:
        """True if `--max-np` is below the target."""
        return self.max_np is not None and self.max_np < self.target

    @property
    def time_limit_s(self) -> float:
        """The budget of this profile; infinite if it has none."""
        default_s = BUDGET_S if self.workload.uses_workers else LONG_BUDGET_S
        return self.budget_s or (default_s if self.chooses_sizes else math.inf)

    @property
    def runs_target(self) -> bool:
        """True if the user's code is simulated at the target, beside the small sizes."""
        return self.follows_causes and self.chooses_sizes and not self.excludes_target

    @property
    def real_servers(self) -> frozenset[str]:
        """The servers that are real libraries and do not run Python."""
        kinds = {"root": self.root, "store": self.store}
        return frozenset(name for name, kind in kinds.items() if kind != "builtin")

    @property
    def label(self) -> str:
        """A short name for what is run: the library, the plan or else the algorithms."""
        named = (self.script, self.library, self.program, self.plan)
        algorithms = {"formation": self.formation, "allgather": self.allgather}
        given: dict[str, Any] = {field: name for field, name in algorithms.items() if name}
        return next(filter(None, named), None) or replace(DEFAULTS, **given).label

    @property
    def simulated_sizes(self) -> list[int]:
        """The sizes that are simulated: those that are run here, some on the way to the target, and
        the target.

        The sizes on the way are a quarter (1 / _SIZE_RATIO) of the next one each, so that together
        they take only a third of the target's time.
        """
        unit = 1 if self.groups is None else self.groups.min_nranks
        to_target = [self.target]
        while (smaller := to_target[0] // _SIZE_RATIO // unit * unit) > max(self.n):
            to_target.insert(0, smaller)
        return [*sorted(self.n), *(n for n in to_target if n > max(self.n))]

    def without_groups(self) -> Self:
        """Return the profile of only the communicator of all ranks, which fits any size."""
        return replace(
            self,
            groups=None,
            group_init=None,
            group_callers=DEFAULTS.group_callers,
            group_barrier=DEFAULTS.group_barrier,
            used_groups=None,
        )

    @property
    def is_of_recovery(self) -> bool:
        """Whether only the time after a crash or a pause is profiled."""
        return any(isinstance(fault, STOPPING_FAULTS) for fault in self.inject)

    def run_options(self) -> dict[str, Any]:
        """Return the options that a profile shares with a run, by the names of a Spec's fields."""
        return {
            name: value
            for name, value in asdict(self).items()
            if name in Spec.__struct_fields__ and name not in ("steps", "out", *_ONLY_SIMULATED)
        } | {"groups": self.groups or ()}

    def real_run_spec(self, n: int) -> Spec:
        """Return the spec of a run of `n` ranks on this machine. Long AllGathers are cut to
        `steps`. Raises UsageError.
        """
        cluster = find_cluster(self.cluster, self.target)
        per_host = cluster.gpus_per_host if self.ranks_per_host is None else self.ranks_per_host
        spec = complete_spec(self.run_options() | {"nranks": n, "ranks_per_host": per_host})
        nvls = has_nvls(self.plan, cluster.has_nvls if self.nvls is None else self.nvls)
        return replace(spec, nvls=nvls, steps=self._step_limit(spec))

    def _step_limit(self, spec: Spec) -> int | None:
        """Return the number of steps after which the AllGathers of `spec` are cut short, the same
        for all sizes; None if they are short enough to run whole.
        """
        resolved = resolve(spec)
        if spec.groups and resolved.groups.formation is None:
            return None  # the ranks of a split find each other by addresses that all steps bring
        plan, extreme_sizes = resolved.plan, (min(self.n), max(self.n))
        # `limited` marks the AllGathers to which --steps applies.
        slow = [gather for gather in plan.gathers if gather.limited and not self._is_quick(gather)]
        steps_at_smallest, steps_at_largest = (
            max((gather.schedule.rounds(n) for gather in slow), default=0) for n in extreme_sizes
        )
        if steps_at_largest <= self.steps:
            return None
        if resolved.has_host_barrier:
            # A barrier needs the peers' addresses, which an AllGather that is cut short may not
            # deliver. For the sizes to be comparable, it must be left out of all or of none.
            smallest_has_barrier, largest_has_barrier = (
                plan.has_addresses(resolved.extent._replace(nranks=n), self.steps)
                for n in extreme_sizes
            )
            if smallest_has_barrier != largest_has_barrier:
                # Cut the smallest size short as well, so that it loses its barrier too.
                return max(1, min(self.steps, steps_at_smallest - 1))
        return self.steps

    def _is_quick(self, gather: Gather) -> bool:
        """Return whether running all steps of the AllGather is about as fast as running only
        some. That holds for a small cut-through one, whose blocks reach a rank in a few reads.
        """
        is_small = max(self.n) * gather.record_bytes <= _MAX_QUICK_BYTES
        return gather.schedule.flow == "cut-through" and is_small

    def virtual_run_spec(self, n: int) -> Spec:
        """Return the spec of a simulated run of `n` ranks on the cluster, with whole AllGathers."""
        # The deadline also limits how long a program's rank may spin, as on a clock that stands
        # still. At the sizes that are run here, it has been met over sockets.
        is_bounded = self.workload.makes_own_calls and n in self.n
        return replace(
            self.real_run_spec(n),
            **{name: getattr(self, name) for name in _ONLY_SIMULATED},
            steps=None,
            deadline_s=self.deadline_s if is_bounded else DEADLINE_S,
            handshake_s=DEADLINE_S,
            world="virtual",
            launch=None,
            root="builtin",
            store="builtin",
            driver="compiled",
        )

    def question(self) -> Question:
        """Return what the profile of the user's code asks."""
        return ask(
            replace(self.virtual_run_spec(self.target), deadline_s=DEADLINE_S),
            budget_s=self.budget_s or (LONG_BUDGET_S if self.runs_target else BUDGET_S),
            sizes=self.n,
            demands_sizes=not self.chooses_sizes,
            max_np=self.max_np,
        )


def is_release(plan: str | None) -> bool:
    """Return whether a plan is a built-in one, which follows a real release. Raises UsageError
    for a release that no plan stands for.
    """
    return plan is not None and registered_name(plan.removesuffix(MULTIROOT)) is not None


def has_own_lines(allgather: str | None) -> bool:
    """Return whether ranks execute the user's lines in an AllGather. A schedule only describes
    their messages. Raises UsageError.
    """
    if allgather is None or not is_path(allgather):
        return False
    return isinstance(find_allgather(allgather), CoroutineAllGather)


def is_profiled_by_line(formation: str | None, allgather: str | None) -> bool:
    """Return whether the user's lines run in an AllGather, or may run in the lookup before it."""
    is_built_in_coroutine = allgather in COROUTINE_ALLGATHERS
    return has_own_lines(allgather) or (is_built_in_coroutine and is_path(formation or ""))


def default_allgather(formation: str | None) -> str:
    """Return the AllGather with which a formation is profiled and checked. A ring would hide what
    the formation does, and only a coroutine lets its `provide_addresses` run.
    """
    if formation and is_path(formation) and provides_addresses(find_formation(formation)):
        return HIERARCHICAL.name
    return NO_ALLGATHER


def check_common_options(spec: ProfileSpec) -> None:
    """Raise UsageError for a bad value of an option that applies with and without a library."""
    for n in spec.n:
        check_range("-np", n, 2, INT_MAX)
    check_range("--target", spec.target, max(spec.n), INT_MAX)
    check_range("--repeat", spec.repeat, 1, MAX_REPEATS)
    check_budget(spec.budget_s)
    if spec.max_np is not None and not (spec.follows_causes or spec.workload.uses_workers):
        raise UsageError(
            "--max-np does not apply to a library. Use -np.",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    check_range("--max-np", spec.max_np, min(spec.n), INT_MAX)
    check_range("--seed", spec.seed, 0, 2**63 - 1)
    if spec.out == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")


def refuse_options_of_other_workloads(spec: ProfileSpec) -> None:
    """Raise UsageError for an option that a run of the same workload would refuse."""
    steps = None if spec.steps == STEPS else spec.steps
    refuse_unsupported(spec.workload, spec.run_options() | {"steps": steps})


def check_profile(spec: ProfileSpec) -> None:
    """Raise UsageError for input that makes no sense, or to which no growth can be fitted."""
    reject_attach(spec.launch, "a profile")
    refuse_options_of_other_workloads(spec)
    if spec.save_plan is not None:
        raise UsageError("--save-plan needs --library", error_code=ErrorCode.UNSUPPORTED_OPTION)
    survivable = STOPPING_FAULTS if spec.workload.survives_faults else ()
    fatal = (
        fault for fault in spec.inject if not (fault.is_slowdown or isinstance(fault, survivable))
    )
    if fault := next(fatal, None):
        raise UsageError(
            f"--inject {fault} does not apply to a profile, which needs runs that finish. Use a "
            "fault that only slows the job down, such as rank=7:slow=10, or use `emucoll run`.",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    if spec.inject and spec.groups is not None:
        raise UsageError(
            "emucoll cannot profile --inject together with --groups, because its model of process "
            "groups has no faults. Use `emucoll run --world virtual` for both at one size.",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    if spec.sample_controller and not spec.sample:
        raise UsageError("--sample-controller cannot be combined with --no-sample")
    if not 2 <= len(spec.n) <= MAX_SIZES:
        raise UsageError(
            f"-np has {pluralize(len(spec.n), 'size')}, but a profile needs 2 to {MAX_SIZES}. To "
            f"tell n from n², give at least {MIN_SIZES}, as in -np 128..2048."
        )
    check_common_options(spec)
    check_range("--steps", spec.steps, 1, INT_MAX)
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if is_endpoint(server):  # the HOST:PORT of somebody else's process
            raise UsageError(
                f"{flag} {server} is already running, so emucoll cannot measure it. Name a server "
                "that emucoll starts."
            )
    # Fail now if the cluster is unknown or too small, or if any of the runs would be rejected.
    cluster = find_cluster(spec.cluster, spec.target, "--target")
    for n in spec.n:
        validate_run(resolve(spec.real_run_spec(n)))
    cluster.check_room(spec.target, spec.real_run_spec(spec.target).ranks_per_host)
    for n in spec.simulated_sizes:
        # Groups are projected, so the limits on the requests of a run do not apply to them.
        simulated = spec.without_groups().virtual_run_spec(n)
        try:
            check(simulated)
        except UsageError as error:
            raise UsageError(f"at {n:,} ranks, {error}", error_code=error.error_code) from None
        workload_of(simulated).check()
        validate_run(resolve(simulated), with_dry_runs=False)
