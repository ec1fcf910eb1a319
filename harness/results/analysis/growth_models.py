"""The candidates for the growth of an amount, and how likely each is given the data.

A model is a sum of up to three terms, such as 1 + n + n². It may leave out the smallest sizes, and
a term may begin at one of the sizes. All models are fitted at once, by least squares on the
logarithms of the values. Each is then weighed by its marginal likelihood (Laplace's approximation),
so that a further term has to earn its place. The size of the noise is not known exactly either, so
each model is weighed at several multiples of it. Such a pair is a hypothesis.
"""

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.curves import CUBIC, LINEAR, ONE, QUADRATIC, Order

Floats: TypeAlias = npt.NDArray[np.float64]
Indices: TypeAlias = npt.NDArray[np.intp]

MIN_POINTS = 3
"""The fewest sizes to which a model is fitted."""
_MAX_TERMS = 3
_LOG, _N_LOG = Order(0, 1), Order(1, 1)
_PRIORS = {
    ONE: 2.5,
    _LOG: 1.1,
    Order(0.5): 0.12,
    LINEAR: 1.3,
    _N_LOG: 0.85,
    Order(1.5): 0.2,
    QUADRATIC: 1.15,
    Order(2, 1): 0.95,
    Order(2.5): 0.08,
    CUBIC: 0.2,
    Order(4): 0.005,
}
"""How common each term is as the fastest one of a cost. These and the other priors were tuned on
series like those of the study `growth`.
"""
POWER_STEP = 0.02
_POWERS = [round(step * POWER_STEP, 2) for step in range(-50, 201)]
_PRIOR_OF_POWER = 0.004
"""The prior of each of `_POWERS` that is not close to a whole number."""
_NEARLY_WHOLE = 0.21
_PRIOR_OF_LATE_START, _PRIOR_OF_THRESHOLD = 0.02, 0.06
_DENSITY_OF_LEFT_OUT = 0.25
"""The likelihood of a value that a model leaves out. Its logarithm is anywhere in a range of 4."""
_MIN_SHARE_OF_NEW_TERM = 0.1
"""A smaller jump is taken for a jump, and not for the beginning of a faster term."""
_MIN_JUMP_ERRORS = 2.0
"""A jump, and the amount before it, have at least so many standard errors."""
_PRIOR_OF_NEGATIVE = 0.15
"""The odds of a slower term that is subtracted, as in n² - n."""
_ROUNDS = 3
_MAX_LOG_GAP = 12.0
"""How much less likely than the best a hypothesis may be, as a logarithm, before it is dropped."""


class Model(NamedTuple):
    """One candidate for the growth."""

    orders: tuple[Order, ...]
    """Its terms, the fastest last."""
    prior: float
    starts: tuple[int, ...] = ()
    """The size at which each term begins. It is empty if all are present at every size."""
    first: int = 0
    """The index of the first size that the model describes."""
    is_free_power: bool = False
    """Whether it is one of the series a + b·nᵖ, which gives the exponent."""


class Points(NamedTuple):
    """The data, divided by the value at the largest size."""

    sizes: tuple[int, ...]
    values: Floats
    quanta: Floats
    """The smallest amount that can be seen at each size. It lets a value of 0 have a logarithm."""
    covariance: Floats
    """The covariance of the errors of log(value + quantum)."""


def _sums() -> Iterator[Model]:
    for order, prior in _PRIORS.items():
        if order == ONE:
            yield Model((ONE,), prior)
            continue
        yield Model((order,), 0.06 * prior)
        yield Model((ONE, order), 0.5 * prior)
        for slower in _PRIORS:
            if ONE < slower < order:
                # Work for each rank beside work for each pair is usual, and other pairs are not.
                is_usual = (
                    not slower.logs and order == Order(slower.power + 1) and slower.power >= 1
                )
                odds = 0.42 if is_usual else 0.04 * _PRIORS[slower]
                yield Model((slower, order), odds * prior)
                yield Model((ONE, slower, order), odds * prior)


def _free_powers() -> Iterator[Model]:
    for power in _POWERS:
        # A power close to a whole one only counts for the exponent's interval.
        is_distinct = abs(power - round(power)) > _NEARLY_WHOLE
        prior = _PRIOR_OF_POWER if is_distinct or power == -1 else 1e-300
        yield Model((Order(power),), 0.06 * prior, is_free_power=True)
        if power > 0:
            yield Model((ONE, Order(power)), 0.5 * prior, is_free_power=True)


def _thresholds(start: int) -> Iterator[Model]:
    """Yield the models in which something begins at the size `start`."""
    prior = _PRIOR_OF_THRESHOLD
    for order in (ONE, LINEAR, QUADRATIC):
        yield Model((order, order), 3.5 * prior, (0, start))  # a jump
        yield Model((order, order.times(LINEAR)), prior, (0, start))
        yield Model((order,), prior / 10, (start,))
    yield Model((ONE, QUADRATIC), prior / 2, (0, start))
    # A cost of each rank beyond some number, such as the padding of uneven shards.
    yield Model((ONE, LINEAR), 6 * prior, (start, start))


class _Catalogue(NamedTuple):
    """All models for some sizes. Arrays have a row for each model and a column for each term."""

    models: list[Model]
    powers: Floats
    logs: Floats
    starts: Floats
    """Infinite where a model has no such term."""
    priors: Floats
    firsts: Indices
    is_free_power: npt.NDArray[np.bool_]


@lru_cache(maxsize=64)
def _catalogue(sizes: tuple[int, ...]) -> _Catalogue:
    smooth = [*_sums(), *_free_powers()]
    models = [model for model in smooth if len(model.orders) < len(sizes)]
    for count in range(MIN_POINTS, min(len(sizes), 6)):
        models += [
            model._replace(first=len(sizes) - count, prior=_PRIOR_OF_LATE_START * model.prior)
            for model in smooth
            if len(model.orders) < count
        ]
    models += [model for start in sizes[1:][-5:] for model in _thresholds(start)]
    powers, logs = np.zeros((2, len(models), _MAX_TERMS))
    starts = np.full_like(powers, np.inf)
    for row, model in enumerate(models):
        # The fastest term is always in the last column.
        columns = slice(_MAX_TERMS - len(model.orders), None)
        powers[row, columns], logs[row, columns] = zip(*model.orders, strict=True)
        starts[row, columns] = model.starts or 0
    priors = np.array([model.prior for model in models])
    firsts = np.array([model.first for model in models])
    is_free_power = np.array([model.is_free_power for model in models])
    return _Catalogue(models, powers, logs, starts, priors, firsts, is_free_power)


def _terms_at(catalogue: _Catalogue, rows: Indices | slice, n: float, largest: int) -> Floats:
    """Return the terms of some models at `n` ranks. Each term is 1 at the largest size."""
    terms = (n / largest) ** catalogue.powers[rows]
    terms *= np.where(catalogue.logs[rows], math.log(n) / math.log(largest), 1.0)
    return np.where(n >= catalogue.starts[rows], terms, 0.0)


@lru_cache(maxsize=64)
def _design(sizes: tuple[int, ...]) -> Floats:
    """Return the terms by model, size and term."""
    catalogue = _catalogue(sizes)
    return np.stack([_terms_at(catalogue, slice(None), n, sizes[-1]) for n in sizes], axis=1)


class Fits:
    """All models, fitted to the same points."""

    def __init__(self, points: Points) -> None:
        self.points, self.catalogue = points, _catalogue(points.sizes)
        design, values, quanta = _design(points.sizes), points.values, points.quanta
        powers, starts = self.catalogue.powers, self.catalogue.starts
        self._is_used, self._begins_late = np.isfinite(starts), starts[:, -1] > starts[:, -2]
        self.is_jump = self._begins_late & (powers[:, -1] == powers[:, -2])
        """Whether a model changes its level at some size, but not its growth."""
        self.freedom = len(points.sizes) - self.catalogue.firsts - self._is_used.sum(axis=1)
        """By how many the sizes that a model describes outnumber its terms."""
        whitening, self._log_constants = self._whitening()
        # An unused term gets an equation of its own, whose solution is 0.
        ridge = np.eye(_MAX_TERMS) * np.where(self._is_used, 1e-9, 1.0)[:, None, :]
        damping = 1 + 1e-13 * np.eye(_MAX_TERMS)  # for terms that look the same to the last digit
        observed = values + quanta
        expected = np.broadcast_to(observed, design.shape[:2])
        for _ in range(_ROUNDS):  # of Gauss and Newton's method
            slopes = whitening @ (design / expected[..., None])
            goals = np.log(observed / expected) + 1 - quanta / expected
            precision = slopes.transpose(0, 2, 1) @ slopes * damping + ridge
            moments = slopes.transpose(0, 2, 1) @ (whitening @ goals[..., None])
            factors = np.linalg.solve(precision, moments)
            fitted = (design @ factors)[..., 0] + quanta
            expected = np.clip(fitted, observed / 100, observed * 100)
        self.factors = factors[..., 0]
        """Each term's share of the value at the largest size."""
        self.residuals = np.log(observed / expected)
        self.chi_squared = np.sum((whitening @ self.residuals[..., None]) ** 2, axis=(1, 2))
        self.covariance = np.linalg.inv(precision)
        self._log_volumes = -np.linalg.slogdet(precision)[1] / 2

    def _whitening(self) -> tuple[Floats, Floats]:
        """Return for each model the matrix that makes its errors independent and equal, and the
        part of its log-likelihood that depends on neither its factors nor the size of the noise.
        """
        count = len(self.points.sizes)
        matrices, constants = np.zeros((count, count, count)), np.zeros(count)
        for first in np.unique(self.catalogue.firsts):
            root = np.linalg.cholesky(self.points.covariance[first:, first:])
            matrices[first, first:, first:] = np.linalg.inv(root)
            constants[first] = (
                first * math.log(_DENSITY_OF_LEFT_OUT) - np.log(root.diagonal()).sum()
            )
        return matrices[self.catalogue.firsts], constants[self.catalogue.firsts]

    def log_evidence(self, scales: Floats) -> Floats:
        """Return the log-likelihood of each model (a row) at each multiple of the noise (a column),
        averaged over the model's factors.
        """
        evidence = (
            (self._log_constants + self._log_volumes)[:, None]
            - self.freedom[:, None] * np.log(scales * math.sqrt(2 * math.pi))
            - self.chi_squared[:, None] / (2 * scales**2)
            + self._log_prior_of_factors(scales)
        )
        return np.where(self._is_valid(scales), evidence, -np.inf)

    def _log_prior_of_factors(self, scales: Floats) -> Floats:
        """The fastest term's share is uniform. A slower term's share may as well be tiny, because
        the small sizes show it all the same.
        """
        slower = self.factors[:, :-1, None]
        variances = np.abs(self.covariance.diagonal(axis1=1, axis2=2))
        errors = np.sqrt(variances[:, :-1, None]) * scales
        densities = 0.5 + 0.05 / (np.abs(slower) + errors)
        densities = np.where(slower < -errors / 2, _PRIOR_OF_NEGATIVE * densities, densities)
        # No prior is narrower than the likelihood, which matters if two terms look the same.
        densities = np.minimum(densities, 0.4 / errors)
        log_densities = np.sum(np.log(densities) * self._is_used[:, :-1, None], axis=1)
        # Large terms that nearly cancel can follow any curve.
        excess = np.maximum(0.0, np.abs(self.factors).sum(axis=1) - 2)
        return np.asarray(log_densities - 2 * excess[:, None])

    def _is_valid(self, scales: Floats) -> npt.NDArray[np.bool_]:
        """Return for each model and scale whether the fitted factors are what the model means."""
        slower, fastest = self.factors[:, -2], self.factors[:, -1]
        is_valid = fastest > np.where(self._begins_late, _MIN_SHARE_OF_NEW_TERM, 0.0)
        # A free power less a constant would imitate a logarithm.
        is_valid &= ~(self.catalogue.is_free_power & (slower < 0))
        # A jump may also lead down.
        errors = np.sqrt(np.abs(self.covariance.diagonal(axis1=1, axis2=2)))
        clearness = np.minimum(slower / errors[:, -2], np.abs(fastest) / errors[:, -1])
        is_clear_jump = (slower + fastest > 0)[:, None] & (
            clearness[:, None] > _MIN_JUMP_ERRORS * scales
        )
        return np.where(self.is_jump[:, None], is_clear_jump, is_valid[:, None])

    def terms_at(self, rows: Indices, n: float) -> Floats:
        """Return the terms of some models at `n` ranks, without their factors."""
        return _terms_at(self.catalogue, rows, n, self.points.sizes[-1])


class Hypotheses(NamedTuple):
    """The pairs of a model and a multiple of the noise that are likely enough to count."""

    rows: Indices
    scales: Floats
    weights: Floats
    """Their probabilities."""


def weigh(log_weights: Floats, scales: Floats) -> Hypotheses:
    """Return the likely entries of a table whose rows are models and whose columns are scales."""
    rows, columns = np.nonzero(log_weights > log_weights.max() - _MAX_LOG_GAP)
    weights = np.exp(log_weights[rows, columns] - log_weights.max())
    return Hypotheses(rows, scales[columns], weights / weights.sum())


def quantiles(values: Floats, weights: Floats, shares: Sequence[float]) -> list[float]:
    """Return the values below which these shares of the weight lie."""
    order = np.argsort(values)
    cumulative = np.cumsum(weights[order])
    return list(map(float, values[order][np.searchsorted(cumulative / cumulative[-1], shares)]))
