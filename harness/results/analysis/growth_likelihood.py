"""Weigh ways to grow, laws and others, by how well they explain measured values, and predict other
sizes from all of them.

Each way to grow is a mixture of two shapes that are 1 at the largest size: a constant and a law, a
constant and a power, a constant and a step, or two laws. Its level and the share of the lesser
shape are unknown. The likelihood of a way is the mean over all shares, so that a way with more
freedom has no advantage from it. No single way is chosen: several may be possible. Laws are known
here by their shape alone, not by name. Pure.
"""

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Floats: TypeAlias = npt.NDArray[np.float64]

POWERS = np.round(np.arange(0.25, 3.01, 0.025), 3)
"""The exponents of the powers that are considered."""
_LOG_ODDS = np.arange(-12.0, 7.01, 0.05)
"""The logarithms of share / (1 - share) for each of `_SHARES`."""
_SHARES = 1 / (1 + np.exp(-_LOG_ODDS))
"""The considered shares of the lesser shape at the largest size. Two neighbours differ by at most 5
%.
"""
_UNIFORM_PRIOR = _SHARES * (1 - _SHARES)
"""Weights that make all shares between 0 and 1 equally likely."""
_LOG_UNIFORM_PRIOR = 1 - _SHARES
"""Weights that make shares equally likely on a logarithmic scale, and so prefer small ones."""
_WEIGHTS = (
    _UNIFORM_PRIOR / _UNIFORM_PRIOR.sum() / 2 + _LOG_UNIFORM_PRIOR / _LOG_UNIFORM_PRIOR.sum() / 2
)
"""The prior odds of each share: half of them spread evenly from 0 to 1, half on small shares,
however small.
"""
_NORMAL_QUANTILES = np.array([-1.64, -0.67, 0.0, 0.67, 1.64])
"""Five values that stand for a standard normal distribution."""
_MAX_LOG_WEIGHT_GAP = 20.0
"""How far below the best a logarithmic weight may be before it is ignored. Even all ignored ways
together would not count.
"""
MIN_DEGREES_OF_FREEDOM, MAX_DEGREES_OF_FREEDOM = 2, 20
"""The bounds on the noise's degrees of freedom.

The lower one treats assumed noise as if it were estimated from three values. The upper one applies
even to noise that is known exactly, since the systematic error is only assumed.
"""


class GrowthModels(NamedTuple):
    """Candidate growth models ("ways"), each a mixture of two shapes. The arrays have a row for
    each model and a column for each size.
    """

    lesser: Floats
    """The shape that grows more slowly."""
    greater: Floats
    """The shape that grows faster."""


class Measurements(NamedTuple):
    """The measured values, one for each size."""

    values: Floats
    off: Floats
    """The relative standard error of each value."""
    freedom: float
    """The degrees of freedom with which the errors are known: the number of measured values beyond
    one for each size, or infinity if the caller knows the errors.
    """


class _Likelihoods(NamedTuple):
    """The likelihood of each way (a row) with each share (a column), given the measured values."""

    logs: Floats
    """The logarithm of the likelihood, with the weight of the share included."""
    levels: Floats
    """The logarithm of the likeliest value at the largest size."""


def mix_with_constant(shapes: Sequence[Floats]) -> GrowthModels:
    """Return the mixtures of a constant with each of `shapes`."""
    greater = np.stack(shapes)
    return GrowthModels(np.ones_like(greater), greater)


def mix_pairs(shapes: Sequence[Floats]) -> GrowthModels:
    """Return the mixtures of each two of `shapes`, which are ordered from slow to fast growth."""
    lesser, greater = np.triu_indices(len(shapes), 1)
    rows = np.stack(shapes)
    return GrowthModels(rows[lesser], rows[greater])


def power_models(n: Floats, largest: float) -> GrowthModels:
    """Return the mixtures of a constant with each power of `n`. `largest` is the largest measured
    size.
    """
    return mix_with_constant([(n / largest) ** power for power in POWERS])


def step_models(n: Floats, sizes: Floats) -> GrowthModels:
    """Return the ways to grow that jump up at one of `sizes`. Apart from the jump, a value is
    constant or grows as `n`.
    """
    after = np.stack([np.where(n >= size, 1.0, 0.0) for size in sizes[1:]])
    flat, rising = np.ones_like(after), np.tile(n / sizes[-1], (len(after), 1))
    return GrowthModels(np.concatenate([flat, rising]), np.concatenate([after, rising * after]))


def log_evidence(ways: GrowthModels, measured: Measurements) -> Floats:
    """Return the logarithm of each way's likelihood, as the mean over its shares."""
    return np.asarray(np.logaddexp.reduce(_compute_likelihoods(ways, measured).logs, axis=-1))


def predict_range(
    families: Sequence[tuple[GrowthModels, GrowthModels]], measured: Measurements, odds: float
) -> tuple[float, float, float]:
    """Return the low end, the median and the high end of what all families predict for one size.
    The truth lies between the ends with probability `odds`.

    A family is a pair of the same ways to grow: once at the measured sizes, and once at the size to
    predict, as one column. All families have the same weight, however many ways they contain.
    """
    logs, said = [], []
    for known, asked in families:
        likely = _compute_likelihoods(known, measured)
        there = _log_mixtures(asked)[..., 0]
        logs.append((likely.logs - np.log(len(likely.logs))).ravel())
        said.append((likely.levels + there).ravel())
    off = _NORMAL_QUANTILES / np.sqrt(np.sum(1 / measured.off**2))  # errors of the level
    weights, values = np.concatenate(logs), np.concatenate(said)
    counts = weights > weights.max() - _MAX_LOG_WEIGHT_GAP
    weights = np.repeat(weights[counts], len(off))
    values = (values[counts, None] + off).ravel()
    order = np.argsort(values)
    sums = np.cumsum(np.exp(weights[order] - weights.max()))
    wanted = np.array([(1 - odds) / 2, 0.5, (1 + odds) / 2]) * sums[-1]
    low, middle, high = np.exp(values[order][np.searchsorted(sums, wanted)])
    return float(low), float(middle), float(high)


def _log_mixtures(ways: GrowthModels) -> Floats:
    """Return the logarithm of the mixtures, by way, share and size."""
    share = _SHARES[:, None]
    mixed = share * ways.lesser[:, None, :] + (1 - share) * ways.greater[:, None, :]
    return np.asarray(np.log(mixed))


def _compute_likelihoods(ways: GrowthModels, measured: Measurements) -> _Likelihoods:
    """Compare each way and share with the measured values. Student's t distribution accounts for
    errors that are themselves only known from a few values.
    """
    precision = 1 / measured.off**2
    apart = np.log(measured.values) - _log_mixtures(ways)
    levels = apart @ precision / precision.sum()
    chis = (apart - levels[..., None]) ** 2 @ precision
    freedom = min(max(measured.freedom, MIN_DEGREES_OF_FREEDOM), MAX_DEGREES_OF_FREEDOM)
    logs = -(freedom + len(measured.values) - 1) / 2 * np.log1p(chis / freedom)
    return _Likelihoods(logs + np.log(_WEIGHTS), levels)
