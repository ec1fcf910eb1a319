"""Samples a cluster's uncertain values, and finds how each sample changes a projected time."""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.profiles.job_keys import INIT_KINDS
from emucoll.harness.spec.profiles.loader import Value

LOW_QUANTILE, HIGH_QUANTILE = 0.05, 0.95
"""The quantiles of the samples that limit the interval."""
_MIN_SHARE_TO_SCALE = 1e-6
"""Parts below this share of the total are not scaled: their factor would be meaningless."""
_SIMULATED_SECTIONS = ("latency", "cpu", "network", "loops", "pytorch", "start", *INIT_KINDS)
"""The sections of a cluster profile whose values influence a simulation."""
Array: TypeAlias = npt.NDArray[np.float64]
PhaseFactors: TypeAlias = dict[str, Array]
"""By phase, the factor by which each variant of the cluster changes the phase's exclusive time."""


def is_uncertain(key: str, value: Value, has_batches: bool = False) -> bool:
    """Return whether a value of a cluster profile has a range and influences a simulation.
    `has_batches` is True for a script, whose requests to the store may have many keys, and which
    uses files.
    """
    section = key.partition(".")[0]  # `cpu` of `cpu.connect`
    is_simulated = section in _SIMULATED_SECTIONS or (
        has_batches and section in ("store", "storage")
    )
    return value.low < value.high and is_simulated


def sample_clusters(
    cluster: Cluster, count: int, seed: int, has_batches: bool = False
) -> list[Cluster]:
    """Return `count` copies of the cluster whose uncertain values are sampled from their ranges
    (see `quantile`), independently of each other.

    The samples form a Latin hypercube: the distribution of each value is divided into `count`
    equally likely sections, and one sample lies in each. So even few samples cover both ends.
    """
    rng = random.Random(f"project {seed}")
    samples = [dict(cluster.profile.values) for _ in range(count)]
    for key, value in cluster.profile.values.items():
        if is_uncertain(key, value, has_batches):
            for values, probability in zip(samples, stratified_sample(count, rng), strict=True):
                values[key] = quantile(value, probability)
    return [with_values(cluster, values) for values in samples]


def stratified_sample(count: int, rng: random.Random) -> list[float]:
    """Return `count` random numbers in random order, one from each of `count` equal sections
    between 0 and 1.
    """
    sections = list(range(count))
    rng.shuffle(sections)
    return [(section + rng.random()) / count for section in sections]


def quantile(value: Value, probability: float) -> Value:
    """Return an uncertain value at the quantile `probability`, from 0 to 1, of its distribution.

    Half of the distribution lies on either side of the most likely value, and is uniform there on a
    logarithmic scale, or on a linear one if the range reaches 0. If the range extends to one side
    only, the other half lies at the value itself.
    """
    if probability < 0.5:
        low, high, fraction = value.low, value.value, 2 * probability
    else:
        low, high, fraction = value.value, value.high, 2 * probability - 1
    amount = low * (high / low) ** fraction if low > 0 else low + (high - low) * fraction
    return value._replace(value=amount)


def with_values(cluster: Cluster, values: dict[str, Value]) -> Cluster:
    """Return the cluster with other values."""
    return replace(cluster, profile=cluster.profile._replace(values=values))


def phase_factors(nominal: Times, variants: Sequence[Times]) -> PhaseFactors:
    """Return by phase the ratio of its exclusive time in each of `variants` to that in `nominal`,
    the run with the cluster's nominal values.
    """
    variants_s = [exclusive_times(times) for times in variants]
    min_s = _MIN_SHARE_TO_SCALE * nominal.total_s
    factors = {}
    for phase, nominal_s in exclusive_times(nominal).items():
        varied_s = np.array([phase_s.get(phase, 0.0) for phase_s in variants_s])
        # The ratio of a phase that takes almost no time would be meaningless, so it counts as 1.
        factors[phase] = varied_s / nominal_s if nominal_s > min_s else np.ones(len(variants))
    return factors


def exclusive_times(times: Times) -> dict[str, float]:
    """Return the mean time of each phase without the phases within it. These parts add up to the
    mean of the ranks' total times.
    """
    nested_s: dict[str, float] = {}
    for name, outer in times.within.items():
        if outer is not None:
            nested_s[outer] = nested_s.get(outer, 0.0) + times.phases[name]
    return {name: seconds - nested_s.get(name, 0.0) for name, seconds in times.phases.items()}


def phase_time_per_sample(times: Times, factors: PhaseFactors, phase: str) -> Array:
    """Return the time of `phase`, including the phases within it, in each sample of the cluster."""
    # `factors` come from a smaller size, which may lack some of the phases.
    scaled = (
        seconds * factors[name]
        for name, seconds in exclusive_times(times).items()
        if name in factors and (name == phase or name.startswith(f"{phase}."))
    )
    return sum(scaled, start=np.zeros(1))


def total_time_per_sample(times: Times, factors: PhaseFactors) -> Array:
    """Return the total of `times` in each sample of the cluster, after scaling each phase by that
    sample's factor.
    """
    phase_s = exclusive_times(times)
    # `factors` come from a smaller size, which may lack some of the phases.
    scaled = (seconds * factors[name] for name, seconds in phase_s.items() if name in factors)
    scaled_mean_s: Array = sum(scaled, start=np.zeros(1))
    # The phases add up to the mean over the ranks, but the total is the time of the last rank.
    mean_s = sum(phase_s.values())
    return scaled_mean_s * (times.total_s / mean_s) if mean_s else scaled_mean_s


def quantile_interval(samples: Array | Sequence[float]) -> tuple[float, float]:
    """Return the interval from LOW_QUANTILE to HIGH_QUANTILE of the samples."""
    low, high = np.quantile(samples, (LOW_QUANTILE, HIGH_QUANTILE))
    return float(low), float(high)
