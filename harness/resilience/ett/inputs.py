"""Combines the command line's options and a profile into the numbers that the model needs, and
records where each number comes from.

An option takes precedence over the profile, and the profile over the default. The defaults are 0
for everything that costs time, 8 GPUs per node and, with isolation, all failures confined to one
replica. Raises UsageError for inputs that exclude each other.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.resilience.ett.recovery import MeasuredJob, read_recovery
from emucoll.harness.resilience.ett.spec import MAX_RATE, MAX_TIME_S, EttSpec
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.spec.profiles.inputs import Input, Origin
from emucoll.harness.spec.profiles.loader import Profile, Value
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
    job_length_s: float
    isolation: int | None = None
    """The number of replicas if isolation was asked for; None if every failure stops the whole job.
    """
    out_s: float | None = None
    """The seconds for which a failure takes a replica's capacity away, if a job measured them."""
    spares: int = 0
    warnings: list[RunWarning] = field(default_factory=list)
    """The warnings about a measured job, and about what it has replaced."""
    listed: list[Input] = field(default_factory=list)
    """The numbers that the report shows, with their origins."""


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
    listed: list[Input] = field(default_factory=list)

    def __contains__(self, key: str) -> bool:
        """Return whether the profile has this key."""
        return key in self.profile_values

    def value(
        self, key: str, flag: str, given: float | None, default: float = 0.0, unit: str | None = "s"
    ) -> float:
        """Return the value of `key` from the first source that has it, and record it. `given` is
        the value of the option `flag`, or None.
        """
        if given is not None:
            return self.record(key, given, unit, "flag", flag)
        if key in self.measured:
            return self.record(key, self.measured[key], unit, "measured", self.measured_source)
        if key in self.profile_values:
            return self.from_profile(key, unit)
        return self.record(key, default, unit, "default", "neither flag nor profile gives it")

    def from_profile(self, key: str, unit: str | None = "s") -> float:
        """Return the profile's value of `key`, and record it."""
        value = self.profile_values[key]
        because = f"assumption: {value.why}" if value.source is None else value.why
        bounds = (value.low, value.high) if value.low < value.high else (None, None)
        return self.record(key, self.pick(value), unit, "profile", because, bounds)

    def record(
        self,
        key: str,
        value: float,
        unit: str | None,
        origin: Origin,
        because: str,
        bounds: tuple[float | None, float | None] = (None, None),
    ) -> float:
        """Record a value and its origin unless it is recorded already, and return the value."""
        low, high = bounds
        entry = Input(
            name=key, value=value, low=low, high=high, unit=unit, origin=origin, because=because
        )
        if entry not in self.listed:
            self.listed.append(entry)
        return value


def make_inputs(
    spec: EttSpec, profile: Profile | None, pick: ValuePicker = nominal_value
) -> Inputs:
    """Return all numbers that the model needs. `pick` chooses a number from each profile value.
    Raises UsageError if the inputs exclude each other or are out of bounds.
    """
    profile_values = {} if profile is None else profile.values
    job = None if spec.recovery is None else read_recovery(spec.recovery)
    measured, measured_source = {}, ""
    if job is not None:
        measured = _measured_inputs(job, profile_values)
        measured_source = f"mean of {pluralize(job.failures, 'failure')} in {spec.recovery}"
    sources = _InputSources(profile_values, pick, measured, measured_source)
    # The report lists the inputs in the order in which they are looked up.
    lookup = sources.value
    if not spec.n and "n" not in sources:
        raise UsageError(
            f"-n is missing, and profile {spec.profile} has no n: expected numbers of GPUs, as in "
            "-n 16384,98304"
        )
    sizes = spec.n or (int(sources.from_profile("n", "GPUs")),)
    gpus_per_node = int(
        lookup("gpus_per_node", "--gpus-per-node", spec.gpus_per_node, DEFAULT_GPUS_PER_NODE, None)
    )
    rate, observed_failures = _choose_rate(spec, sources, gpus_per_node)
    write_time_s, period_s = _choose_write_time(spec, sources)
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
        detection_s=lookup("recovery.detection", "--detection", spec.detection_s),
        restart_s=lookup("recovery.restart", "--restart", spec.restart_s),
        init_s=0.0 if spec.plan else lookup("recovery.init", "--init", spec.init_s),
        stall_s=lookup("isolation.stall", "--stall", spec.stall_s),
        confined_share=lookup(
            "isolation.confined_share", "--confined-share", spec.confined_share, 1.0, None
        ),
        replicas=int(lookup("replicas", "--isolation", spec.isolation, DEFAULT_REPLICAS, None)),
        job_length_s=lookup("job_length", "--job-length", spec.job_length_s, DEFAULT_JOB_LENGTH_S),
        listed=sources.listed,
    )
    if spec.isolation is not None or job is not None:
        inputs.isolation = inputs.replicas
    if job is not None:
        out_s = measured["isolation.out"]
        inputs.out_s = sources.record("isolation.out", out_s, "s", "measured", measured_source)
        if spares := job.recovery.isolation.spares:
            inputs.spares = int(sources.record("spares", spares, None, "measured", measured_source))
        inputs.warnings = [*job.warnings, _describe_replacements(inputs)]
    _check_inputs(inputs)
    return inputs


def _check_inputs(inputs: Inputs) -> None:
    """Raise UsageError if a time is too long, or a size has fewer GPUs than there are replicas."""
    for entry in inputs.listed:
        if entry.unit == "s" and entry.value > MAX_TIME_S:
            raise UsageError(
                f"{entry.name} is {entry.value:g} s: expected at most {MAX_TIME_S:g} s"
            )
    for n in inputs.sizes:
        if inputs.isolation is not None and n < inputs.isolation:
            raise UsageError(
                f"--isolation is {inputs.isolation}: {n} GPUs cannot be so many replicas, expected "
                f"at most {n}"
            )


def _measured_inputs(job: MeasuredJob, profile_values: Mapping[str, Value]) -> dict[str, float]:
    """Return the inputs that a fault-tolerant job has measured, by name.

    It has measured isolation only, and not how long the whole job takes to restart. The time that a
    replica took to return stands in for that, unless the profile has a restart time.
    """
    isolation = job.recovery.isolation
    assert isolation.measured_out_s is not None
    values = {
        "isolation.stall": isolation.stall_s,
        "isolation.out": isolation.measured_out_s,
        "replicas": float(isolation.replicas),
    }
    if "recovery.restart" not in profile_values:
        values["recovery.restart"] = job.recovery.restart_s
    return values


def _describe_replacements(inputs: Inputs) -> RunWarning:
    """Return the warning that lists which inputs a measured job has replaced, and which not."""
    assumed, directory = inputs.profile_values, inputs.spec.recovery
    measured = {entry.name: entry.value for entry in inputs.listed if entry.origin == "measured"}
    changes = [
        f"{name} {assumed[name].value:.4g} -> {measured[name]:.4g}{unit}"
        for name, unit in (("isolation.stall", " s"), ("replicas", ""))
        if name in measured and name in assumed
    ]
    if "recovery.restart" in measured:
        text = (
            f"the job in {directory} has measured isolation only. Neither --restart nor a profile "
            "says how long the whole job takes to restart, so the figures without isolation assume "
            f"the {inputs.restart_s:.4g} s that one replica took to return"
        )
        if changes:
            text += f". It replaces the profile's {', '.join(changes)}"
        return RunWarning(code="recovery-replaces", text=text)
    downtime_s = inputs.detection_s + inputs.restart_s + inputs.init_s
    changes.append(f"the time that a replica is out {downtime_s:.4g} -> {inputs.out_s:.4g} s")
    text = (
        f"the job in {directory} replaces {', '.join(changes)}. Detection, restart and "
        "initialization still hold for failures that stop the whole job, and without isolation. A "
        "job of another size or step time than yours recovers in another time"
    )
    return RunWarning(code="recovery-replaces", text=text)


def _choose_rate(
    spec: EttSpec, sources: _InputSources, gpus_per_node: int
) -> tuple[float, int | None]:
    """Return the failures per 1,000 node-days, and the number of observed failures that this rate
    was calculated from (None if the rate itself was given).
    """
    key, unit = "failures.per_1000_node_days", "per 1,000 node-days"
    given = spec.failures_per_1000_node_days
    count_key, mtbf_key = "failures.count", "failures.mean_time_between"
    if given is not None or not (count_key in sources or mtbf_key in sources):
        return sources.value(key, "--failures-per-1000-node-days", given, 0.0, unit), None
    nodes = nodes_of(int(sources.from_profile("n", "GPUs")), gpus_per_node)
    observed_failures = None
    if count_key in sources:
        observed_failures = int(sources.from_profile(count_key, None))
        rate = per_1000_node_days(
            observed_failures, nodes, sources.from_profile("failures.observed")
        )
        because = f"failures.count / (failures.observed x {nodes} nodes)"
    else:
        rate = per_1000_node_days_of(sources.from_profile(mtbf_key), nodes)
        because = f"1 / (failures.mean_time_between x {nodes} nodes)"
    if rate > MAX_RATE:
        raise UsageError(f"the profile's rate is {rate:g} {unit}: expected at most {MAX_RATE:g}")
    return sources.record(key, rate, unit, "calculated", because), observed_failures


def _choose_write_time(spec: EttSpec, sources: _InputSources) -> tuple[float, float]:
    """Return the seconds that a checkpoint takes to write, and the shortest period in seconds that
    the storage keeps up with.

    An option for the size or the bandwidth takes precedence over the write time in the profile.
    """
    size_flag, bandwidth_flag = spec.checkpoint_size_bytes, spec.storage_bandwidth
    by_flags = size_flag is not None or bandwidth_flag is not None
    given = spec.checkpoint_write_s
    if given is not None or not (by_flags or "checkpoint.size" in sources):
        return sources.value("checkpoint.write", "--checkpoint-write", given), 0.0
    if size_flag is None and "checkpoint.size" not in sources:
        raise UsageError("--storage-bandwidth needs --checkpoint-size, or a profile that has it")
    if bandwidth_flag is None and "storage.sustained" not in sources:
        raise UsageError("--checkpoint-size needs --storage-bandwidth, or a profile that has it")
    size = sources.value("checkpoint.size", "--checkpoint-size", size_flag, 0.0, "bytes")
    sustained = sources.value(
        "storage.sustained", "--storage-bandwidth", bandwidth_flag, 0.0, "bytes/s"
    )
    peak, burst = sustained, 0.0  # the storage takes the first `burst` bytes at its peak rate
    if "storage.peak" in sources and bandwidth_flag is None:
        peak = max(sustained, sources.from_profile("storage.peak", "bytes/s"))
        if "storage.burst" in sources:
            burst = sources.from_profile("storage.burst", "bytes")
    write_time_s = write_s(size, sustained, peak, burst)
    formula = "checkpoint.size / storage.sustained"
    if burst:
        formula = "storage.burst at storage.peak, the rest at storage.sustained"
    sources.record("checkpoint.write", write_time_s, "s", "calculated", formula)
    if peak > sustained:
        fastest = "all at storage.peak: no write of this size is faster"
        sources.record("checkpoint.write at peak", size / peak, "s", "calculated", fastest)
    return write_time_s, shortest_period_s(size, sustained)


def _choose_interval(spec: EttSpec, sources: _InputSources, write_time_s: float) -> float | None:
    """Return the seconds of work between two checkpoint writes, or None to choose the best
    interval.
    """
    key, flag = "checkpoint.interval", "--checkpoint-interval"
    if spec.best_interval or (spec.checkpoint_interval_s is None and key not in sources):
        return None
    interval = sources.value(key, flag, spec.checkpoint_interval_s)
    if interval == 0 and write_time_s > 0:
        raise UsageError(
            f"{flag} is 0 and a write takes {write_time_s:g} s: nothing but writing would be done; "
            "expected more than 0, or auto"
        )
    return interval
