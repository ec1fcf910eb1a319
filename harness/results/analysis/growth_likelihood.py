"""Weighs growth models by how well they explain measured values, and predicts other sizes from all
of them (Bayesian model averaging).

Each model is a mixture of two shapes that are 1 at the largest size: a constant and a term such as
n log n, a constant and a power, a constant and a step, or two terms. Its level and the share of the
slower shape are unknown. The likelihood of a model is the mean over all shares, so that a model
with more freedom has no advantage from it. No single model is chosen: several may be possible.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Floats: TypeAlias = npt.NDArray[np.float64]

POWERS = np.round(np.arange(0.25, 3.01, 0.025), 3)
"""The exponents of the powers that are considered."""
_LOG_ODDS = np.arange(-12.0, 7.01, 0.05)
"""The logarithms of share / (1 - share) for each of `_SHARES`."""
_SHARES = 1 / (1 + np.exp(-_LOG_ODDS))
"""The shares of the slower shape, at the largest size, that are considered. Two neighbours differ
by at most 5 %.
"""
_UNIFORM_PRIOR = _SHARES * (1 - _SHARES)
"""Weights that make all shares between 0 and 1 equally likely."""
_LOG_UNIFORM_PRIOR = 1 - _SHARES
"""Weights that make shares equally likely on a logarithmic scale, and so prefer small ones."""
_SHARE_PRIORS = (
    _UNIFORM_PRIOR / _UNIFORM_PRIOR.sum() / 2 + _LOG_UNIFORM_PRIOR / _LOG_UNIFORM_PRIOR.sum() / 2
)
"""The prior of each share: half of it is uniform from 0 to 1, half is log-uniform."""
_NORMAL_QUANTILES = np.array([-1.64, -0.67, 0.0, 0.67, 1.64])
"""Five values that stand for a standard normal distribution."""
_MAX_LOG_WEIGHT_GAP = 20.0
"""How far below the best a logarithmic weight may be before it is ignored. Even all ignored models
together would not count.
"""
MIN_DEGREES_OF_FREEDOM, MAX_DEGREES_OF_FREEDOM = 2, 20
"""The bounds on the noise's degrees of freedom.

The lower one treats assumed noise as if it were estimated from three values. The upper one applies
even to noise that is known exactly, since the systematic error is only assumed.
"""


class GrowthModels(NamedTuple):
    """Candidate growth models, each a mixture of two shapes. The arrays have a row for each model
    and a column for each size.
    """

    slower: Floats
    """The shape that grows more slowly."""
    faster: Floats
    """The shape that grows faster."""


class Measurements(NamedTuple):
    """The measured values, one for each size."""

    n: Floats
    """The sizes, in ranks."""
    values: Floats
    relative_errors: Floats
    """The relative standard error of each value."""
    noise_dof: float
    """The degrees of freedom with which the errors are known: the number of measured values beyond
    one for each size, or infinity if the caller knows the errors.
    """

    def without(self, index: int) -> "Measurements":
        """Return these measurements without the size at `index`."""
        keep = np.arange(len(self.n)) != index
        return Measurements(
            self.n[keep], self.values[keep], self.relative_errors[keep], self.noise_dof
        )


class _Likelihoods(NamedTuple):
    """The likelihood of the measured values under each model (a row) with each share (a column)."""

    log_likelihoods: Floats
    """The logarithm of the likelihood, with the weight of the share included."""
    levels: Floats
    """The logarithm of the likeliest value at the largest size."""


def mix_with_constant(shapes: Sequence[Floats]) -> GrowthModels:
    """Return a model for each of `shapes`: the mixture of a constant with that shape."""
    faster = np.stack(shapes)
    return GrowthModels(slower=np.ones_like(faster), faster=faster)


def mix_pairs(shapes: Sequence[Floats]) -> GrowthModels:
    """Return a model for each pair of `shapes`, which are ordered from slow to fast growth."""
    slower, faster = np.triu_indices(len(shapes), k=1)  # all pairs of indices i < j
    rows = np.stack(shapes)
    return GrowthModels(rows[slower], rows[faster])


def power_models(n: Floats, largest: float) -> GrowthModels:
    """Return the mixtures of a constant with each power of `n`. `largest` is the largest measured
    size.
    """
    return mix_with_constant([(n / largest) ** power for power in POWERS])


def step_models(n: Floats, sizes: Floats) -> GrowthModels:
    """Return the models, evaluated at `n`, that jump up at one of the measured `sizes`. Apart from
    the jump, a model is constant or linear.
    """
    # A jump at the smallest size would not show in the measurements, so that size is left out.
    steps = np.stack([np.where(n >= size, 1.0, 0.0) for size in sizes[1:]])
    flat, linear = np.ones_like(steps), np.tile(n / sizes[-1], (len(steps), 1))
    # Each model mixes a shape with a copy of it that is 0 before the jump.
    return GrowthModels(np.concatenate([flat, linear]), np.concatenate([steps, linear * steps]))


def log_evidence(models: GrowthModels, measured: Measurements) -> Floats:
    """Return the logarithm of each model's likelihood, averaged over the mixing shares."""
    by_model_and_share = _compute_likelihoods(models, measured).log_likelihoods
    return np.asarray(np.logaddexp.reduce(by_model_and_share, axis=-1))


def predict_range(
    families: Iterable[tuple[GrowthModels, GrowthModels]], measured: Measurements, coverage: float
) -> tuple[float, float, float]:
    """Predict the value at one size from all models, each weighted by its likelihood. Return the
    low end, the median and the high end of the interval that has probability `coverage`.

    A family is a pair of the same models: evaluated at the measured sizes, and at the size to
    predict. All families have the same prior weight, however many models they contain.
    """
    weight_parts, prediction_parts = [], []
    for at_measured, at_target in families:
        likelihoods = _compute_likelihoods(at_measured, measured)
        model_count = len(likelihoods.log_likelihoods)
        weight_parts.append((likelihoods.log_likelihoods - np.log(model_count)).ravel())
        # A prediction is the model's fitted level times its shape at the only target size; in
        # logarithms, their sum.
        prediction_parts.append((likelihoods.levels + _log_mixtures(at_target)[..., 0]).ravel())
    log_weights, log_values = np.concatenate(weight_parts), np.concatenate(prediction_parts)
    # The fitted level is itself uncertain, so each prediction is spread over a few quantiles.
    level_errors = _NORMAL_QUANTILES / np.sqrt(np.sum(1 / measured.relative_errors**2))
    relevant = log_weights > log_weights.max() - _MAX_LOG_WEIGHT_GAP
    log_weights = np.repeat(log_weights[relevant], len(level_errors))
    log_values = (log_values[relevant, None] + level_errors).ravel()
    # Weighted quantiles of the predictions.
    order = np.argsort(log_values)
    cumulative = np.cumsum(np.exp(log_weights[order] - log_weights.max()))
    quantiles = np.array([(1 - coverage) / 2, 0.5, (1 + coverage) / 2]) * cumulative[-1]
    low, median, high = np.exp(log_values[order][np.searchsorted(cumulative, quantiles)])
    return float(low), float(median), float(high)


def _log_mixtures(models: GrowthModels) -> Floats:
    """Return the logarithm of `share × slower + (1 - share) × faster`, as an array indexed by
    model, share and size.
    """
    share = _SHARES[:, None]
    mixed = share * models.slower[:, None, :] + (1 - share) * models.faster[:, None, :]
    return np.asarray(np.log(mixed))


def _compute_likelihoods(models: GrowthModels, measured: Measurements) -> _Likelihoods:
    """Return the log-likelihood of each growth model with each mixing share of its two shapes, and
    the level at which it fits best: the logarithm of the factor that scales it to the values.

    The errors follow Student's t distribution, since their size is known only from a few values.
    """
    precision = 1 / measured.relative_errors**2
    log_ratios = np.log(measured.values) - _log_mixtures(models)
    levels = log_ratios @ precision / precision.sum()  # the weighted mean over the sizes
    chi_squared = (log_ratios - levels[..., None]) ** 2 @ precision
    dof = min(max(measured.noise_dof, MIN_DEGREES_OF_FREEDOM), MAX_DEGREES_OF_FREEDOM)
    # This is the log-density of the multivariate t distribution, without its constant. Fitting the
    # level has used up one of the values.
    log_likelihoods = -(dof + len(measured.values) - 1) / 2 * np.log1p(chi_squared / dof)
    return _Likelihoods(log_likelihoods + np.log(_SHARE_PRIORS), levels)
