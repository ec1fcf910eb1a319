"""Combines the command line's options and a profile into the numbers that the model needs, and
records where each number comes from.

An option takes precedence over the profile, and the profile over the default. The defaults are 0
for everything that costs time, 8 GPUs per node and, with isolation, all failures confined to one
replica. Raises UsageError for inputs that exclude each other.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.resilience.ett.job_profile import FOLDER
from emucoll.harness.resilience.ett.recovery import MeasuredJob, read_recovery
from emucoll.harness.resilience.ett.spec import MAX_RATE, MAX_TIME_S, EttSpec
from emucoll.harness.resilience.ett.start_up import count_replicas
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.spec.layouts import Layout, make_group_kinds, scalable_layout
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.profiles.inputs import Input, Origin
from emucoll.harness.spec.profiles.loader import Profile, Value, bundled_names
from emucoll.training.rates import DAY_S, nodes_of, per_1000_node_days, per_1000_node_days_of
from emucoll.training.storage import shortest_period_s, write_s

DEFAULT_GPUS_PER_NODE = 8
"""The number of GPUs per node where neither an option nor the profile gives it."""
DEFAULT_JOB_LENGTH_S = 30 * DAY_S
"""The length of a job in seconds where neither an option nor the profile gives it."""
DEFAULT_REPLICAS = 12
"""The number of replicas for which the gain of isolation is calculated where neither an option nor
the profile gives one. It is the published number for 98,304 GPUs.
"""

ValuePicker: TypeAlias = Callable[[Value], float]
"""A function that chooses one number from a profile's value and its range."""


@dataclass(kw_only=True)
class Inputs:
    """All numbers that the model needs, and their sources. Times are in seconds."""

    spec: EttSpec
    profile_values: Mapping[str, Value]
    """The values of the profile by key; empty without a profile."""
    sizes: tuple[int, ...]
    """The numbers of GPUs to calculate for."""
    gpus_per_node: int
    per_1000_node_days: float
    """The failure rate: failures per 1,000 node-days."""
    observed_failures: int | None
    """The number of observed failures that the rate was calculated from; None if the rate itself
    was given.
    """
    write_s: float
    shortest_period_s: float
    """The shortest period between checkpoints that the storage keeps up with."""
    interval_s: float | None
    """Work between two checkpoint writes; None to choose the best interval."""
    detection_s: float
    restart_s: float
    init_s: float
    stall_s: float
    confined_share: float
    """The share of failures that stop only one replica."""
    replicas: int
    """The number of replicas with isolation, whether isolation was asked for or is only an
    alternative to report.
    """
    layout: Layout | None = None
    """The job's layout if the replicas follow from it; `replicas` is then for the largest size."""
    job_length_s: float
    isolation: int | None = None
    """The number of replicas if isolation was asked for; None if every failure stops the whole job.
    """
    out_s: float | None = None
    """The seconds for which a failure takes a replica's capacity away, if a job measured them."""
    spares: int = 0
    warnings: list[RunWarning] = field(default_factory=list)
    """The warnings about a measured job, and about what it has replaced."""
    recorded: list[Input] = field(default_factory=list)
    """The numbers that the report shows, with their origins."""

    @property
    def plans(self) -> tuple[str | None, ...]:
        """The plans to calculate for. None stands for the job that initializes in `init_s`."""
        return self.spec.plan or (None,)

    def replicas_at(self, n: int) -> int:
        """Return the number of replicas of a job of `n` GPUs."""
        return self.replicas if self.layout is None else count_replicas(self.layout, n)

    def can_isolate(self, n: int) -> bool:
        """Return whether `n` GPUs can be divided into that many replicas, and at least two."""
        layout = scalable_layout(self.spec.groups)
        return 2 <= self.replicas_at(n) <= (n if layout is None else count_replicas(layout, n))


def nominal_value(value: Value) -> float:
    """Return the value itself, ignoring its range."""
    return value.value


@dataclass
class _InputSources:
    """Looks up the model's inputs in the options, a measured job, the profile and the defaults, in
    this order, and records where each value was found.
    """

    profile_values: Mapping[str, Value]
    pick: ValuePicker
    measured: Mapping[str, float]
    measured_source: str
    """Where the measured values come from, in words."""
    recorded: list[Input] = field(default_factory=list)

    def __contains__(self, key: str) -> bool:
        """Return whether the profile has this key."""
        return key in self.profile_values

    def value(
        self, key: str, flag: str, given: float | None, default: float = 0.0, unit: str | None = "s"
    ) -> float:
        """Return the value of `key` from the first source that has it: the command line, a measured
        job, the profile, the default. Record it with its origin for the report.

        `given` is the value of the command-line option `flag`, or None if it was not given.
        """
        if given is not None:
            return self.record(key, given, unit, origin="flag", because=flag)
        if key in self.measured:
            return self.record_measured(key, self.measured[key], unit)
        if key in self.profile_values:
            return self.from_profile(key, unit)
        return self.record(key, default, unit, "default", "no option or profile gives a value")

    def record_measured(self, key: str, value: float, unit: str | None) -> float:
        """Record for the report that a fault-tolerant job measured this value, and return it."""
        return self.record(key, value, unit, origin="measured", because=self.measured_source)

    def from_profile(self, key: str, unit: str | None = "s") -> float:
        """Return the number that `pick` chooses from the profile's range for `key`, and record it
        for the report.
        """
        value = self.profile_values[key]
        # A profile gives each value a published source, or else the reason for assuming it.
        because = f"(assumed) {value.why}" if value.source is None else value.why
        bounds = (value.low, value.high) if value.low < value.high else (None, None)
        number = self.pick(value)
        return self.record(key, number, unit, origin="profile", because=because, bounds=bounds)

    def record(
        self,
        key: str,
        value: float,
        unit: str | None,
        origin: Origin,
        because: str,
        bounds: tuple[float | None, float | None] = (None, None),
    ) -> float:
        """Add a value to the inputs that the report lists, unless it is there already, and return
        it.

        `origin` is the kind of source, `because` explains the source in words, and `bounds` is the
        range of an uncertain value.
        """
        low, high = bounds
        entry = Input(
            name=key, value=value, low=low, high=high, unit=unit, origin=origin, because=because
        )
        if entry not in self.recorded:
            self.recorded.append(entry)
        return value


def make_inputs(
    spec: EttSpec, profile: Profile | None, pick: ValuePicker = nominal_value
) -> Inputs:
    """Return all numbers that the model needs, each from the first source that has it: an option,
    the fault-tolerant job that `--recovery` names, the profile, a default.

    `pick` chooses a number from the range of each profile value. Raises UsageError if the inputs
    exclude each other or are out of bounds.
    """
    profile_values = {} if profile is None else profile.values
    ft_job = None if spec.recovery is None else read_recovery(spec.recovery)
    measured, measured_source = {}, ""
    if ft_job is not None:
        measured = _measured_inputs(ft_job, profile_values)
        measured_source = f"the mean of {pluralize(ft_job.failures, 'failure')} in {spec.recovery}"
    sources = _InputSources(profile_values, pick, measured, measured_source)
    # Both take a profile's key, an option's name and value, and a default. The report lists the
    # inputs in the order in which they are looked up.
    seconds, unitless = partial(sources.value, unit="s"), partial(sources.value, unit=None)
    if not spec.n and "n" not in sources:
        raise UsageError(
            f"-n is missing, and profile {spec.profile} has no n: expected numbers of GPUs, as in "
            "-n 16384,98304"
        )
    sizes = spec.n or (int(sources.from_profile("n", unit="GPUs")),)
    gpus_per_node = _choose_gpus_per_node(spec, sources)
    rate, observed_failures = _choose_rate(spec, sources, gpus_per_node)
    write_time_s, period_s = _choose_write_time(spec, sources)
    for n in sizes:
        make_group_kinds(spec.groups, n)  # raises if the layout does not fit
    layout = _layout_for_replicas(spec, sources)
    inputs = Inputs(
        spec=spec,
        profile_values=profile_values,
        sizes=sizes,
        gpus_per_node=gpus_per_node,
        per_1000_node_days=rate,
        observed_failures=observed_failures,
        write_s=write_time_s,
        shortest_period_s=period_s,
        interval_s=_choose_interval(spec, sources, write_time_s),
        detection_s=seconds("recovery.detection", "--detection", spec.detection_s),
        restart_s=seconds("recovery.restart", "--restart", spec.restart_s),
        # With a plan, the initialization time is projected later, for each size.
        init_s=0.0 if spec.plan else seconds("recovery.init", "--init", spec.init_s),
        stall_s=seconds("isolation.stall", "--stall", spec.stall_s),
        confined_share=unitless(
            "isolation.confined_share", "--confined-share", spec.confined_share, default=1.0
        ),
        replicas=_choose_replicas(spec, sources, layout, max(sizes)),
        layout=layout,
        job_length_s=seconds("job_length", "--job-length", spec.job_length_s, DEFAULT_JOB_LENGTH_S),
        recorded=sources.recorded,
    )
    # Failures are isolated to one replica only on request. A measured job implies the request.
    if spec.isolation is not None or ft_job is not None:
        inputs.isolation = inputs.replicas
    if ft_job is not None:
        out_s = measured["isolation.out"]  # for how long a failure takes a replica's capacity away
        inputs.out_s = sources.record_measured("isolation.out", out_s, unit="s")
        if spares := ft_job.recovery.isolation.spares:
            inputs.spares = int(sources.record_measured("spares", spares, unit=None))
        inputs.warnings = [*ft_job.warnings, _describe_replacements(inputs)]
    _check_inputs(inputs)
    return inputs


def _choose_gpus_per_node(spec: EttSpec, sources: _InputSources) -> int:
    """Return the GPUs of a node. The job's cluster comes before a profile that describes another
    job, as those that come with emucoll do.
    """
    key = "gpus_per_node"
    is_in_own_profile = key in sources and spec.profile not in bundled_names(FOLDER)
    if spec.gpus_per_node is None and spec.cluster is not None and not is_in_own_profile:
        gpus = DEFAULT_GPUS_PER_NODE
        with suppress(UsageError):  # the projection reports a cluster that cannot be read
            gpus = find_cluster(spec.cluster, nranks=1).gpus_per_host
        if gpus != DEFAULT_GPUS_PER_NODE:
            because = f"the GPUs of a host of {spec.cluster}"
            return int(sources.record(key, gpus, None, origin="calculated", because=because))
    return int(
        sources.value(key, "--gpus-per-node", spec.gpus_per_node, DEFAULT_GPUS_PER_NODE, None)
    )


def _layout_for_replicas(spec: EttSpec, sources: _InputSources) -> Layout | None:
    """Return the job's layout, unless the user has given a number of replicas. The number in a
    profile that comes with emucoll is that of another job, and does not count.
    """
    is_in_own_profile = "replicas" in sources and spec.profile not in bundled_names(FOLDER)
    if spec.isolation is not None or spec.recovery is not None or is_in_own_profile:
        return None
    return scalable_layout(spec.groups)


def _choose_replicas(spec: EttSpec, sources: _InputSources, layout: Layout | None, n: int) -> int:
    """Return the number of replicas of a job of `n` GPUs: as `layout` has them, or as stated."""
    if layout is None:
        return int(sources.value("replicas", "--isolation", spec.isolation, DEFAULT_REPLICAS, None))
    replicas = count_replicas(layout, n)
    because = f"with these --groups, one copy of the model takes {n // replicas:,} of {n:,} GPUs"
    return int(sources.record("replicas", replicas, None, origin="calculated", because=because))


def _check_inputs(inputs: Inputs) -> None:
    """Raise UsageError if a time is too long, or a job has fewer GPUs than replicas.
    `inputs.isolation` is the number of replicas, or None without isolation of failures.
    """
    for entry in inputs.recorded:
        if entry.unit == "s" and entry.value > MAX_TIME_S:
            raise UsageError(
                f"{entry.name} is {entry.value:g} s: expected at most {MAX_TIME_S:g} s"
            )
    layout = scalable_layout(inputs.spec.groups)
    for n in inputs.sizes:
        if inputs.isolation is not None and n < inputs.isolation:
            raise UsageError(
                f"--isolation is {inputs.isolation}: expected at most {n}, because each replica "
                "needs at least one GPU"
            )
        if inputs.isolation is not None and layout is not None:
            copies = count_replicas(layout, n)
            if copies < inputs.isolation:
                raise UsageError(
                    f"--isolation is {inputs.isolation}: with these --groups, {n} GPUs hold "
                    f"{pluralize(copies, 'replica')} of the model at most"
                )


def _measured_inputs(ft_job: MeasuredJob, profile_values: Mapping[str, Value]) -> dict[str, float]:
    """Return the inputs that a fault-tolerant job has measured, by their keys in a profile: how
    long all replicas stall after a failure, how long the failed one is out, and their number.

    Such a job loses single replicas, so it does not show how long the whole job takes to restart.
    The time that a replica took to return stands in for that, unless the profile has a restart
    time.
    """
    isolation = ft_job.recovery.isolation
    assert isolation.measured_out_s is not None, "a measured job always has this time"
    values = {
        "isolation.stall": isolation.stall_s,
        "isolation.out": isolation.measured_out_s,
        "replicas": float(isolation.replicas),
    }
    if "recovery.restart" not in profile_values:
        values["recovery.restart"] = ft_job.recovery.restart_s
    return values


def _describe_replacements(inputs: Inputs) -> RunWarning:
    """Return the warning that lists which inputs a measured job has replaced, and which not."""
    assumed, directory = inputs.profile_values, inputs.spec.recovery
    measured = {entry.name: entry.value for entry in inputs.recorded if entry.origin == "measured"}
    clauses = {
        "isolation.stall": "a failure stalls the other replicas for {:.4g} s instead of {:.4g} s",
        "replicas": "there are {:,.0f} replicas instead of {:,.0f}",
    }
    changes = [
        clause.format(measured[name], assumed[name].value)
        for name, clause in clauses.items()
        if name in measured and name in assumed and measured[name] != assumed[name].value
    ]
    # The restart time comes from the measured job only if no option and no profile gives one.
    if "recovery.restart" in measured:
        caveat = (
            "Neither --restart nor a profile says how long the whole job takes to restart. The "
            f"results without isolation therefore assume {inputs.restart_s:.4g} s, which is how "
            f"long one replica took to return in {directory}."
        )
    else:
        # Without the measurement, a failed replica would be out for as long as a restart takes.
        downtime_s = inputs.detection_s + inputs.restart_s + inputs.init_s
        changes.append(
            f"a failed replica is out for {inputs.out_s:.4g} s instead of {downtime_s:.4g} s"
        )
        caveat = (
            "The times for detection, restart and initialization still apply to failures that stop "
            "the whole job, and to the job without isolation. If your job has another size or step "
            "time, its recovery time will differ."
        )
    replaced = f"According to the job in {directory}, {join_words(changes)}. " if changes else ""
    return RunWarning(code="recovery-replaces", text=replaced + caveat)


def _choose_rate(
    spec: EttSpec, sources: _InputSources, gpus_per_node: int
) -> tuple[float, int | None]:
    """Return the failures per 1,000 node-days, and the number of observed failures that this rate
    was calculated from (None if the rate itself was given).
    """
    key, unit = "failures.per_1000_node_days", "per 1,000 node-days"
    given = spec.failures_per_1000_node_days
    count_key, mtbf_key = "failures.count", "failures.mean_time_between"
    profile_implies_rate = count_key in sources or mtbf_key in sources
    if given is not None or not profile_implies_rate:
        return sources.value(key, "--failures-per-1000-node-days", given, unit=unit), None
    # The profile describes the failures of one job of `n` GPUs, by their count within an observed
    # time or by the mean time between them. Convert that to a rate per node.
    nodes = nodes_of(int(sources.from_profile("n", unit="GPUs")), gpus_per_node)
    observed_failures = None
    if count_key in sources:
        observed_failures = int(sources.from_profile(count_key, unit=None))
        observed_s = sources.from_profile("failures.observed")
        rate = per_1000_node_days(observed_failures, nodes, observed_s)
        because = f"failures.count / (failures.observed x {nodes} nodes)"
    else:
        rate = per_1000_node_days_of(sources.from_profile(mtbf_key), nodes)
        because = f"1 / (failures.mean_time_between x {nodes} nodes)"
    if rate > MAX_RATE:
        raise UsageError(
            f"the profile's failure rate is {rate:g} {unit}: expected at most {MAX_RATE:g}"
        )
    return sources.record(key, rate, unit, origin="calculated", because=because), observed_failures


def _choose_write_time(spec: EttSpec, sources: _InputSources) -> tuple[float, float]:
    """Return the seconds that a checkpoint takes to write, and the shortest period between
    checkpoints that the storage keeps up with (0 if the storage is unknown).

    The write time is either stated, or calculated from the checkpoint's size and the storage's
    bandwidth. An option for one of these two takes precedence over a write time in the profile.
    """
    size_flag, bandwidth_flag = spec.checkpoint_size_bytes, spec.storage_bandwidth
    has_storage_flag = size_flag is not None or bandwidth_flag is not None
    is_calculated = has_storage_flag or "checkpoint.size" in sources
    given = spec.checkpoint_write_s
    if given is not None or not is_calculated:
        return sources.value("checkpoint.write", "--checkpoint-write", given), 0.0
    if size_flag is None and "checkpoint.size" not in sources:
        raise UsageError("--storage-bandwidth needs --checkpoint-size, or a profile that has it")
    if bandwidth_flag is None and "storage.sustained" not in sources:
        raise UsageError("--checkpoint-size needs --storage-bandwidth, or a profile that has it")
    size = sources.value("checkpoint.size", "--checkpoint-size", size_flag, unit="bytes")
    sustained = sources.value(
        "storage.sustained", "--storage-bandwidth", bandwidth_flag, unit="bytes/s"
    )
    peak, burst = sustained, 0.0  # the storage takes the first `burst` bytes at its peak rate
    # The profile's peak rate belongs to its own storage, which --storage-bandwidth replaces.
    if "storage.peak" in sources and bandwidth_flag is None:
        peak = max(sustained, sources.from_profile("storage.peak", unit="bytes/s"))
        if "storage.burst" in sources:
            burst = sources.from_profile("storage.burst", unit="bytes")
    write_time_s = write_s(size, sustained, peak, burst)
    formula = "checkpoint.size / storage.sustained"
    if burst:
        formula = "the first storage.burst bytes go at storage.peak, the rest at storage.sustained"
    sources.record("checkpoint.write", write_time_s, unit="s", origin="calculated", because=formula)
    if peak > sustained:  # the report also shows the best case, which the model does not use
        fastest = "the best case, in which the whole checkpoint is written at storage.peak"
        sources.record("checkpoint.write at peak", size / peak, "s", "calculated", because=fastest)
    return write_time_s, shortest_period_s(size, sustained)


def _choose_interval(spec: EttSpec, sources: _InputSources, write_time_s: float) -> float | None:
    """Return the seconds of work between two checkpoint writes, or None to choose the best
    interval.
    """
    key, flag = "checkpoint.interval", "--checkpoint-interval"
    is_stated = spec.checkpoint_interval_s is not None or key in sources
    if spec.best_interval or not is_stated:  # `best_interval` is --checkpoint-interval auto
        return None
    interval = sources.value(key, flag, spec.checkpoint_interval_s)
    if interval == 0 and write_time_s > 0:
        raise UsageError(
            f"{flag} is 0 and a write takes {write_time_s:g} s, so the job would only write "
            "checkpoints. Give an interval above 0, or `auto`"
        )
    return interval
