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
    """All numbers that the model needs. Times are in seconds."""

    sizes: tuple[int, ...]
    """The numbers of GPUs to calculate for."""
    gpus_per_node: int
    per_1000_node_days: float
    """The failure rate: failures per 1,000 node-days."""
    counted: int | None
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


class _InputSources:
    """Looks up the model's inputs in the options, a measured job, the profile and the defaults, in
    this order, and records where each value was found.
    """

    def __init__(
        self, profile: Profile | None, pick: ValuePicker, measured: Mapping[str, float], where: str
    ) -> None:
        self._measured = measured
        self._where = where
        self._values: Mapping[str, Value] = {} if profile is None else profile.values
        self._pick = pick
        self.listed: list[Input] = []

    def __contains__(self, key: str) -> bool:
        return key in self._values

    def value(
        self, key: str, flag: str, given: float | None, default: float, unit: str | None = "s"
    ) -> float:
        """Return the value of `key` from the first source that has it, and record it. `given` is
        the value of the option `flag`, or None.
        """
        if given is not None:
            return self.record(key, given, unit, "flag", flag)
        if key in self._measured:
            return self.record(key, self._measured[key], unit, "measured", self._where)
        if key in self._values:
            return self.from_profile(key, unit)
        return self.record(key, default, unit, "default", "neither flag nor profile gives it")

    def from_profile(self, key: str, unit: str | None = "s") -> float:
        """Return the profile's value of `key`, and record it."""
        value = self._values[key]
        because = f"assumption: {value.why}" if value.source is None else value.why
        bounds = (value.low, value.high) if value.low < value.high else (None, None)
        return self.record(key, self._pick(value), unit, "profile", because, bounds)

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
    job = None if spec.recovery is None else read_recovery(spec.recovery)
    measured, where = {}, ""
    if job is not None:
        measured = _measured_inputs(job, profile)
        where = f"mean of {pluralize(job.failures, 'failure')} in {spec.recovery}"
    sources = _InputSources(profile, pick, measured, where)
    sizes = spec.n
    if not sizes:
        if "n" not in sources:
            raise UsageError(
                f"-n is missing, and profile {spec.profile} has no n: expected numbers of GPUs, as "
                "in -n 16384,98304"
            )
        sizes = (int(sources.from_profile("n", "GPUs")),)
    gpus = int(
        sources.value(
            "gpus_per_node", "--gpus-per-node", spec.gpus_per_node, DEFAULT_GPUS_PER_NODE, None
        )
    )
    rate, counted = _choose_rate(spec, sources, gpus)
    write, period = _choose_write_time(spec, sources)
    inputs = Inputs(
        sizes=sizes,
        gpus_per_node=gpus,
        per_1000_node_days=rate,
        counted=counted,
        write_s=write,
        shortest_period_s=period,
        interval_s=_choose_interval(spec, sources, write),
        detection_s=sources.value("recovery.detection", "--detection", spec.detection_s, 0.0),
        restart_s=sources.value("recovery.restart", "--restart", spec.restart_s, 0.0),
        init_s=0.0 if spec.plan else sources.value("recovery.init", "--init", spec.init_s, 0.0),
        stall_s=sources.value("isolation.stall", "--stall", spec.stall_s, 0.0),
        confined_share=sources.value(
            "isolation.confined_share", "--confined-share", spec.confined_share, 1.0, None
        ),
        replicas=int(
            sources.value("replicas", "--isolation", spec.isolation, DEFAULT_REPLICAS, None)
        ),
        job_length_s=sources.value(
            "job_length", "--job-length", spec.job_length_s, DEFAULT_JOB_LENGTH_S
        ),
        listed=sources.listed,
    )
    if spec.isolation is not None or spec.recovery is not None:
        inputs.isolation = inputs.replicas
    if job is not None and spec.recovery is not None:
        inputs.out_s = sources.record(
            "isolation.out", measured["isolation.out"], "s", "measured", where
        )
        if spares := job.recovery.isolation.spares:
            inputs.spares = int(sources.record("spares", spares, None, "measured", where))
        inputs.warnings = [*job.warnings, _describe_replacements(inputs, profile, spec.recovery)]
    for each in inputs.listed:
        if each.unit == "s" and each.value > MAX_TIME_S:
            raise UsageError(f"{each.name} is {each.value:g} s: expected at most {MAX_TIME_S:g} s")
    _check_replicas(inputs.isolation, sizes)
    return inputs


def _measured_inputs(job: MeasuredJob, profile: Profile | None) -> dict[str, float]:
    """Return the inputs that a fault-tolerant job has measured, by name.

    It has measured isolation only. How long the whole job takes to restart is another matter, for
    which a replica's return stands in if the profile does not know better.
    """
    isolation = job.recovery.isolation
    assert isolation.measured_out_s is not None
    values = {
        "isolation.stall": isolation.stall_s,
        "isolation.out": isolation.measured_out_s,
        "replicas": float(isolation.replicas),
    }
    if profile is None or "recovery.restart" not in profile.values:
        values["recovery.restart"] = job.recovery.restart_s
    return values


def _describe_replacements(inputs: Inputs, profile: Profile | None, directory: str) -> RunWarning:
    """Return the warning that says which inputs a measured job has replaced, and which not."""
    assumed = {} if profile is None else profile.values
    measured = {entry.name: entry.value for entry in inputs.listed if entry.origin == "measured"}
    whole_s = inputs.detection_s + inputs.restart_s + inputs.init_s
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
    changes.append(f"the time that a replica is out {whole_s:.4g} -> {inputs.out_s:.4g} s")
    text = (
        f"the job in {directory} replaces {', '.join(changes)}. Detection, restart and "
        "initialization still hold for failures that stop the whole job, and without isolation. A "
        "job of another size or step time than yours recovers in another time"
    )
    return RunWarning(code="recovery-replaces", text=text)


def _check_replicas(replicas: int | None, sizes: tuple[int, ...]) -> None:
    """Raise UsageError if a size has fewer GPUs than there are replicas."""
    for n in sizes:
        if replicas is not None and n < replicas:
            raise UsageError(
                f"--isolation is {replicas}: {n} GPUs cannot be so many replicas, expected "
                f"at most {n}"
            )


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
    counted = None
    if count_key in sources:
        counted = int(sources.from_profile(count_key, None))
        rate = per_1000_node_days(counted, nodes, sources.from_profile("failures.observed"))
        because = f"failures.count / (failures.observed x {nodes} nodes)"
    else:
        rate = per_1000_node_days_of(sources.from_profile(mtbf_key), nodes)
        because = f"1 / (failures.mean_time_between x {nodes} nodes)"
    if rate > MAX_RATE:
        raise UsageError(f"the profile's rate is {rate:g} {unit}: expected at most {MAX_RATE:g}")
    return sources.record(key, rate, unit, "calculated", because), counted


def _choose_write_time(spec: EttSpec, sources: _InputSources) -> tuple[float, float]:
    """Return the seconds that a checkpoint takes to write, and the shortest period in seconds that
    the storage keeps up with.

    An option for the size or the bandwidth takes precedence over the write time in the profile.
    """
    size_flag, bandwidth_flag = spec.checkpoint_size_bytes, spec.storage_bandwidth
    by_flags = size_flag is not None or bandwidth_flag is not None
    given = spec.checkpoint_write_s
    if given is not None or not (by_flags or "checkpoint.size" in sources):
        return sources.value("checkpoint.write", "--checkpoint-write", given, 0.0), 0.0
    if size_flag is None and "checkpoint.size" not in sources:
        raise UsageError("--storage-bandwidth needs --checkpoint-size, or a profile that has it")
    if bandwidth_flag is None and "storage.sustained" not in sources:
        raise UsageError("--checkpoint-size needs --storage-bandwidth, or a profile that has it")
    size = sources.value("checkpoint.size", "--checkpoint-size", size_flag, 0.0, "bytes")
    sustained = sources.value(
        "storage.sustained", "--storage-bandwidth", bandwidth_flag, 0.0, "bytes/s"
    )
    peak, burst = sustained, 0.0
    if "storage.peak" in sources and bandwidth_flag is None:
        peak = max(sustained, sources.from_profile("storage.peak", "bytes/s"))
        burst = (
            sources.from_profile("storage.burst", "bytes") if "storage.burst" in sources else 0.0
        )
    write = write_s(size, sustained, peak, burst)
    why = "checkpoint.size / storage.sustained"
    if burst:
        why = "storage.burst at storage.peak, the rest at storage.sustained"
    sources.record("checkpoint.write", write, "s", "calculated", why)
    if peak > sustained:
        fastest = "all at storage.peak: no write of this size is faster"
        sources.record("checkpoint.write at peak", size / peak, "s", "calculated", fastest)
    return write, shortest_period_s(size, sustained)


def _choose_interval(spec: EttSpec, sources: _InputSources, write: float) -> float | None:
    """Return the seconds of work between two checkpoint writes, or None to choose the best
    interval.
    """
    key, flag = "checkpoint.interval", "--checkpoint-interval"
    if spec.best_interval or (spec.checkpoint_interval_s is None and key not in sources):
        return None
    interval = sources.value(key, flag, spec.checkpoint_interval_s, 0.0)
    if interval == 0 and write > 0:
        raise UsageError(
            f"{flag} is 0 and a write takes {write:g} s: nothing but writing would be done; "
            "expected more than 0, or auto"
        )
    return interval
