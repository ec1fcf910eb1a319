"""The specification of `emucoll project`."""

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.simulation.tasks import DEADLINE_S
from emucoll.harness.spec.groups import Callers, GroupInit, StoreBarrier
from emucoll.harness.spec.layouts import Grouping
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.plan_file import load_plan
from emucoll.harness.spec.profiles.placement import NAMED_ORDERS
from emucoll.harness.spec.profiles.rank_order import describe_surplus
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import INT_MAX, MAX_CHANNELS, Spec
from emucoll.harness.spec.run import check as check_run
from emucoll.harness.spec.skew import StartSkew
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_type
from emucoll.hosts import RanksPerHost
from emucoll.plans.steps import Plan

MAX_SIZES, MAX_DRAWS = 32, 10_000
"""The largest accepted numbers of sizes and of samples (--draws)."""
MIN_BUDGET_S = 1.0
SCRIPT_FIELDS = ("script", "script_args", "until", "real_ranks", "deadline_s")
_RUN_DEFAULTS = Spec(nranks=1)


class ProjectSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll project`."""

    plan: tuple[str, ...] = ()
    formation: tuple[str, ...] = ()
    """Besides the plans, each of these formations is projected with each of `allgather`. If only
    one of the two is given, the other is that of a run.
    """
    allgather: tuple[str, ...] = ()
    record_bytes: int | None = None
    """The bytes that a rank contributes to these AllGathers. None: as in a run."""
    n: tuple[int, ...]
    """The numbers of ranks, from `-np`."""
    cluster: str = DEFAULT_CLUSTER
    """The name of a modelled cluster, or the path to its file."""
    rank_order: str = "host"
    """How ranks are placed on hosts: `host`, `rack`, `random`, or the path to a file."""
    channels: int | None = None
    """The number of channels. None: the plan's own."""
    draws: int = 100
    """The number of samples of the cluster's uncertain values, from which the interval follows.
    With 0 there is no interval.
    """
    validation: tuple[str, ...] = ()
    """Files with results of `emucoll validate`, which are used in addition to the included ones."""
    seed: int = 1
    out: str | None = None
    """The folder in which the result is saved. None: it is not saved."""
    ranks_per_host: RanksPerHost | None = None
    """This and the next are as in a run's spec. None: as the cluster has it."""
    nvls: bool | None = None
    groups: Grouping = ()
    group_init: GroupInit | None = None
    """None: as each plan's PyTorch does."""
    group_callers: Callers = "all"
    group_barrier: StoreBarrier = "off"
    used_groups: tuple[str, ...] | None = None
    groups_text: str | None = None
    """The value of `--groups` as you typed it."""
    roots: int | None = None
    """This and the next two are as in a run's spec."""
    uid_stagger_rate: float = _RUN_DEFAULTS.uid_stagger_rate
    uid_stagger_threshold: int = _RUN_DEFAULTS.uid_stagger_threshold
    advice: bool = True
    """Whether changes to the job are tried."""
    start_skew: StartSkew | None = None
    """The distribution of the ranks' start times. None: as the cluster has it."""
    script: str | None = None
    """This and the next three are as in a run's spec. With a script, `plan` is that of the
    installed PyTorch.
    """
    script_args: tuple[str, ...] = ()
    until: str | None = None
    real_ranks: tuple[int, ...] = ()
    deadline_s: float | None = None
    """The time limit for each run of the script. None: as in a run."""
    budget_s: float | None = None
    """The CPU time for the run of each size of your own algorithm. None: the default."""

    @property
    def workload(self) -> type[Workload]:
        """What the first of `names` runs."""
        return workload_type({"script": self.script, "plan": self.plan or None})

    @property
    def pairs(self) -> dict[str, Spec]:
        """Each formation with each AllGather, as the spec of a run of the largest size, by the name
        that it has in the result: `FORMATION ALLGATHER`.
        """
        if not (self.formation or self.allgather):
            return {}
        default = Spec(nranks=max(self.n))
        record_bytes = default.record_bytes if self.record_bytes is None else self.record_bytes
        runs = (
            msgspec.structs.replace(
                default, formation=formation, allgather=allgather, record_bytes=record_bytes
            )
            for formation in self.formation or (default.formation,)
            for allgather in self.allgather or (default.allgather,)
        )
        return {run.label: run for run in runs}

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all that is projected: the plans, then the pairs."""
        return (*self.plan, *self.pairs)

    def plan_of(self, name: str) -> Plan:
        """Return the plan that one of `names` stands for."""
        return resolve(self.pairs[name]).plan if name in self.pairs else load_plan(name)


def check(spec: ProjectSpec) -> None:
    """Raise UsageError if the specification is invalid."""
    if not spec.n:
        raise UsageError("-np is missing: expected numbers of ranks, as in -np 8192,98304")
    if not spec.names:
        raise UsageError(
            "--plan is missing: expected plans, as in --plan ncclx,nccl-2.30.7, or AllGathers, as "
            "in --allgather ring-bidir,recursive-doubling, or your training script, as in "
            "--script train.py"
        )
    check_sampling(spec.n, spec.draws, spec.seed)
    check_range("--channels", spec.channels, 1, MAX_CHANNELS)
    check_budget(spec.budget_s)
    for plan in spec.plan:
        check_known_name("plan", plan)
        load_plan(plan)  # raises if a user's own plan cannot be loaded
    for formation in spec.formation:
        check_known_name("formation", formation)
    for allgather in spec.allgather:
        check_known_name("AllGather", allgather)
    if spec.record_bytes is not None and not spec.pairs:
        raise UsageError(
            "--record-bytes needs --allgather or --formation, because a plan sets its own sizes"
        )
    for run in spec.pairs.values():
        check_run(run)
        resolve(run)  # raises if a user's own formation or AllGather cannot be loaded
    lists = {"--plan": spec.plan, "--formation": spec.formation, "--allgather": spec.allgather}
    for name, given in (*lists.items(), ("-np", spec.n)):
        if len(set(given)) < len(given):
            raise UsageError(f"{name} lists the same value twice")
    if spec.out == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")


def check_sampling(sizes: tuple[int, ...], draws: int, seed: int, min_ranks: int = 1) -> None:
    """Raise UsageError for sizes, a number of samples (--draws) or a seed that are out of range."""
    if len(sizes) > MAX_SIZES:
        raise UsageError(f"-np names {len(sizes)} sizes: expected at most {MAX_SIZES}")
    for n in sizes:
        check_range("-np", n, min_ranks, INT_MAX)
    check_range("--draws", draws, 0, MAX_DRAWS)
    check_range("--seed", seed, 0, 2**63 - 1)


def check_budget(budget_s: float | None) -> None:
    """Raise UsageError for a --budget in which no run could even start."""
    if budget_s is not None and not MIN_BUDGET_S <= budget_s <= DEADLINE_S:
        raise UsageError(f"--budget is {budget_s:g}s: expected at least {MIN_BUDGET_S:g}s")


def check_range(name: str, value: int | None, low: int, high: int) -> None:
    """Raise UsageError if the option `name` has a value outside of `low` to `high`."""
    if value is not None and not low <= value <= high:
        raise UsageError(f"{name} is {value}: expected {low} to {high}")


def rank_order_warnings(spec: ProjectSpec) -> list[RunWarning]:
    """Warn if the rank order is a file that lists more ranks than the largest size has. Raises
    UsageError.
    """
    text = (
        None if spec.rank_order in NAMED_ORDERS else describe_surplus(spec.rank_order, max(spec.n))
    )
    return [] if text is None else [RunWarning(code="rank-order", text=text)]
