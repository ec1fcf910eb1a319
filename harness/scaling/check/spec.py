"""The content of a check file: runs, and gates that their results must pass."""

import shlex
from typing import Literal, TypeAlias

import msgspec

from emucoll.harness.results.metrics import is_count
from emucoll.harness.scaling.check.workloads import WorkloadCheck, rules_of
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.spec import DEFAULT_CLUSTER
from emucoll.harness.spec.launch import Launch, reject_attach
from emucoll.harness.spec.options.run import RUN_OPTIONS_BY_KEY
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import Spec, on_hosts
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes

GateKind: TypeAlias = Literal["exact", "law", "projection", "time"]
"""The kinds of gates; `Gate` describes each."""
KINDS: tuple[GateKind, ...] = ("exact", "law", "projection", "time")
DEFAULT_REPEAT = 15
BASE_GROWTH = "base"
"""The limit of a `law` gate that allows the growth of the base, or linear growth."""
ProfileGates: TypeAlias = Literal["computation", "all"]
"""Which gates apply to the profiles of a check's programs."""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a check file, which both the base and the candidate make."""

    words: tuple[str, ...]
    """The arguments of `emucoll run`.

    The command line is the only interface that two versions of the code are sure to share.
    """
    spec: Spec
    """The same arguments, parsed."""
    name: str | None = None
    """The name by which gates refer to this run."""
    build: str | None = None
    """Your shell command that builds the library. Each side runs it in its own working tree."""

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments of `emucoll run`: the run's own (`words`), followed by the launcher's
        options, if any. A baseline identifies its runs by `words` alone, since counts are the same
        on any hosts.
        """
        return self.words if self.spec.launch is None else (*self.words, *self.spec.launch.words())

    @property
    def workload(self) -> Workload:
        """What the ranks run."""
        return workload_of(self.spec)

    @property
    def rules(self) -> WorkloadCheck:
        """How that workload is checked."""
        return rules_of(self.spec)

    @property
    def is_uneven(self) -> bool:
        """True if the size is no power of two, or if a host is partly filled."""
        nranks, hosts = self.spec.nranks, host_sizes(self.spec.ranks_per_host)
        return nranks.bit_count() > 1 or len(set(hosts)) > 1

    @property
    def can_be_profiled(self) -> bool:
        """True if a profile can blame the lines of the run's program or algorithms."""
        return bool(self.rules.profile_options(self.spec))

    @property
    def is_simulated(self) -> bool:
        """True if all of the run's time is simulated, so that its values have no noise."""
        return self.workload.replays_exactly

    def profile_options(self, target: int) -> tuple[str, ...]:
        """Return the options of `profile` for the user's code and cluster, if it has code."""
        spec, options = self.spec, self.rules.profile_options(self.spec)
        # Runs with and without the default cluster then share one profile.
        if options and spec.cluster not in (None, DEFAULT_CLUSTER):
            cluster = find_cluster(spec.cluster, spec.nranks)
            capacity = int(cluster.profile.values["hosts"].value) * cluster.gpus_per_host
            if capacity >= target:  # a smaller cluster cannot show the target
                options += ["--cluster", spec.cluster]
        return tuple(options)

    def with_size(self, nranks: int) -> Run:
        """Return the same run with another number of ranks."""
        flag = RUN_OPTIONS_BY_KEY["nranks"].flag
        position = self.words.index(flag)
        words = (flag, str(nranks), *self.words[:position], *self.words[position + 2 :])
        spec = msgspec.structs.replace(self.spec, nranks=nranks)
        return msgspec.structs.replace(self, words=words, spec=spec)

    def with_options(self, *words: str) -> Run:
        """Return the same run with further arguments, which `spec` does not reflect."""
        return msgspec.structs.replace(self, words=(*self.words, *words))

    def without_options(self, *flags: str) -> Run:
        """Return the same run without these options, each of which takes a value."""
        words = list(self.words)
        for flag in set(flags).intersection(words):
            del words[words.index(flag) : words.index(flag) + 2]
        return msgspec.structs.replace(self, words=tuple(words))

    def command(self, nranks: int | None = None, like_profile: bool = False) -> str:
        """Return the command that repeats the run, perhaps with another number of ranks. In a
        profile, the computation of a program takes time.
        """
        words = list(self.with_size(nranks or self.spec.nranks).words)
        if like_profile and self.rules.hides_computation and self.is_simulated:
            words.append("--charge-cpu")
        return shlex.join(["emucoll", "run", *words])


class Gate(msgspec.Struct, frozen=True, kw_only=True):
    """One gate of a check file. It puts a bound on one or more metrics.

    exact: counts of the protocol's own work. Without a bound they must not exceed the base's.

    law: how fast a metric of the candidate may grow with the number of ranks.

    projection: times on a cluster that are simulated in virtual time.

    time: measured values such as CPU, memory and seconds, at the largest size. Base and candidate
    run side by side until the verdict is clear.
    """

    kind: GateKind
    metrics: tuple[str, ...]
    of: str | None = None
    """The name of the runs that the gate applies to. It is None if the gate applies to all runs."""
    at_most: float | None = None
    """The highest value that is allowed, in the metric's own unit."""
    grows: str | None = None
    """The fastest growth that a `law` gate allows."""
    per_rank: bool = False
    """True if the metric is divided by the number of ranks."""
    above_base: float | None = None
    """How far the candidate may exceed the base, as a fraction. For example, 0.01 allows
    1 % more.
    """
    slack: float = 0.0
    """An amount that the candidate may need on top of `above_base`, in the metric's own unit."""

    @property
    def needs_base(self) -> bool:
        """True if the gate compares the candidate with a base."""
        return self.above_base is not None or self.grows == BASE_GROWTH


class CheckSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a check file."""

    file: str
    """The path of the check file. For a check without a file, it has the workload's options."""
    runs: tuple[Run, ...]
    """The runs, with lists of values expanded into one run for each combination."""
    gates: tuple[Gate, ...]
    """The gates."""
    repeat: int = DEFAULT_REPEAT
    """The most times that a run is repeated to decide a `time` gate."""
    profile: ProfileGates | None = None
    """The gates on your own code at 98,304 ranks: those on waiting, computation and memory, only
    that on computation, or none.
    """
    max_np: int | None = None
    """The size that is run in place of the target, if any."""
    last_start_s: float | None = None
    """The time from the end of the builds after which no run is started, if there is a limit."""
    target: int = DEFAULT_TARGET
    """The number of ranks of the job that the check is about."""
    demands_target: bool = False
    """True if the check is inconclusive unless the candidate finishes that size."""
    has_given_target: bool = False
    """True if `--target` was given, so that it runs whatever has changed."""
    target_runs: tuple[Run, ...] = ()
    """The runs of the target, for code that is not profiled."""
    target_gates: tuple[Gate, ...] = ()
    """The gates on those runs."""
    budget_s: float | None = None
    """The value of `--budget`."""
    start_skew: str | None = None
    """The value of `--start-skew`."""
    compares_barriers: bool = False
    """True if the small jobs of both sides are compared in what waits for what."""

    @property
    def runs_target(self) -> bool:
        """True if the check runs the target after its other runs."""
        return bool(self.target_runs) or (self.profile == "all" and self.max_np is None)

    @property
    def measures(self) -> bool:
        """True if a gate may judge a measured value, and not only counts and simulated times."""
        return any(
            gate.kind == "time" or (gate.kind == "law" and not all(map(is_count, gate.metrics)))
            for gate in self.gates
        )

    @property
    def needs_base(self) -> bool:
        """True if one of the gates compares the candidate with a base."""
        return any(gate.needs_base for gate in self.gates)

    @property
    def has_default_gates(self) -> bool:
        """True for a check without a file, whose runs and gates emucoll has chosen."""
        return self.file.startswith("--")

    def on_hosts(self, launch: Launch | None) -> CheckSpec:
        """Return this check with its real runs spread over hosts. Raises UsageError."""
        reject_attach(launch, "a check")
        runs = (msgspec.structs.replace(run, spec=on_hosts(run.spec, launch)) for run in self.runs)
        return msgspec.structs.replace(self, runs=tuple(runs))
