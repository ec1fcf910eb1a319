"""What an estimate is asked for, and the runs of other sizes that stand in for it."""

import math
from dataclasses import replace
from typing import Any

import msgspec

from emucoll.guard import memory_limit_bytes
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.spec.profiles.clusters import Setting, find_cluster
from emucoll.harness.spec.profiles.placement import assign_hosts
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks, StartSkew
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import users_modules

TARGET_BUDGET_S = 300.0
"""The default of --budget."""
START_S = 1.0
"""About how long the process of a trial takes to import emucoll."""


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A design, a size, a cluster and a budget. `ask` adds what depends on this machine."""

    run: Spec
    """The simulated run of the target, without process groups."""
    max_bytes: int
    """The memory that one trial may use."""
    start_s: float = START_S
    """The least CPU time that a trial's process takes before its first rank starts."""
    budget_s: float = TARGET_BUDGET_S
    """The CPU time that the run of the target may take. Smaller runs get a share of it on top."""
    rank_order: str = "host"
    sizes: tuple[int, ...] = ()
    """Small sizes that the user has named, and at which the code is therefore meant to work."""
    demands_sizes: bool = False
    """Whether all of these are run, however long that takes, and the target is not."""
    max_np: int | None = None
    """The most ranks that may be run."""
    has_limits: bool = True
    """Whether the cluster's timeouts and limits end a run. A projection judges them later."""
    needs_phases: bool = False
    """Whether each trial also reports its `times`, which takes a moment in a large job."""
    measures_computation: bool = True
    """If it is False, the user's code computes in no time, and so no time has any noise."""

    @property
    def target(self) -> int:
        """The number of ranks that the question is about."""
        return self.run.nranks

    @property
    def largest_size(self) -> int:
        """The most ranks that a trial may have."""
        return min(self.max_np or self.target, self.target)

    @property
    def runs_target(self) -> bool:
        """True if the target is run in case it fits."""
        return self.largest_size == self.target and not self.demands_sizes

    def run_of(self, n: int) -> Spec:
        """Return the same job with `n` ranks."""
        run = self.run
        if n == self.target or n in self.sizes:
            return msgspec.structs.replace(run, nranks=n)
        roots, skew = roots_at_size(run.roots, self.target, n), skew_at_size(run.start_skew, n)
        return msgspec.structs.replace(run, nranks=n, roots=roots, start_skew=skew)

    def setting_of(self, n: int) -> Setting:
        """Return the hosts, the costs and the limits of the job with `n` ranks."""
        run = self.run
        assert run.cluster is not None
        cluster = find_cluster(run.cluster, self.target)
        hosts = assign_hosts(self.rank_order, n, cluster, run.seed, run.ranks_per_host)
        setting = make_setting(cluster, hosts)
        limits = cluster.limits if self.has_limits else replace(setting.limits, never_gives_up=True)
        return replace(setting, limits=limits)


def ask(run: Spec, **options: Any) -> Question:
    """Return the question about a run whose code has been loaded. `options` are further fields."""
    workload = workload_of(run)
    shared = users_modules(workload.user_modules, are_copied=False)
    return Question(
        run=msgspec.structs.replace(run, charge_cpu=workload.supports("charge_cpu")),
        max_bytes=int(memory_limit_bytes()),
        start_s=START_S + sum(modules.import_s for modules in shared),
        **options,
    )


def roots_at_size(roots: int | None, target: int, n: int) -> int | None:
    """Return `--roots` for `n` ranks, with as many ranks per root as at the target."""
    return None if roots is None else math.ceil(roots * n / target)


def skew_at_size(skew: StartSkew | None, n: int) -> StartSkew | None:
    """Return `--start-skew` for `n` ranks, which may be too few to include the late ones."""
    if not isinstance(skew, LateRanks):
        return skew
    # As with the skew of a cluster, ranks wrap around. If two collide, the longer delay is kept.
    by_delay = sorted(skew.late_s.items(), key=lambda entry: entry[1])
    return LateRanks(late_s={rank % n: late_s for rank, late_s in by_delay})


def usual_ranks(n: int) -> tuple[int, ...]:
    """Return the first rank, the last, and two in the middle. Only one of these leads a host, which
    tells the work of all leaders from that of rank 0.
    """
    return 0, n - 1, n // 2, n // 2 + 1
