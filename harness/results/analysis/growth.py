"""Finds how a noisy quantity grows with the number of ranks: its complexity class and its exponent.

A complexity class, called `law` in results and gates, is a constant plus one term of TERMS, both
with factors of 0 or more. The class with the lowest leave-one-out error is chosen, if it passes a
χ² test and is likelier than other growth: any power, a step, or two terms. Classes that fit about
as well are reported beside it: sizes that cannot distinguish two classes must not choose between
them.

The exponent is the p of `constant + factor nᵖ`. Its interval holds every p that fits nearly as well
as the best, so it does not depend on a class. A prediction for a larger size has a range that
covers all classes and the other growth, each weighted by its likelihood.

`exact_growth` is for quantities without noise.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.growth_likelihood import (
    GrowthModels,
    Measurements,
    log_evidence,
    mix_pairs,
    mix_with_constant,
    power_models,
    predict_range,
    step_models,
)

Floats: TypeAlias = npt.NDArray[np.float64]
CONSTANT = "constant"
"""The name of the complexity class that does not grow."""
TERMS: dict[str, Callable[[Floats], Floats]] = {
    CONSTANT: np.zeros_like,
    "log n": np.log2,
    "n": lambda n: n,
    "n log n": lambda n: n * np.log2(n),
    "n²": lambda n: n**2,
    "n² log n": lambda n: n**2 * np.log2(n),
}
"""The growing term of each complexity class, by its name, from slow to fast."""
MIN_SIZES = 5
"""The number of sizes that a fit needs."""
SYSTEMATIC_ERROR = 0.02
"""The relative error that no repetition shows, for example since one size fits into a cache and the
next does not.
"""
ERROR_IF_UNREPEATED = 0.05
"""The relative error that is assumed where nothing was repeated."""
_FIT_CONFIDENCE = 0.99
"""The share of correct models that pass the χ² test. The other 1 % are rejected by chance."""
_EXPONENT_CONFIDENCE = 0.95
"""The confidence level of the exponent's interval."""
_RANGE_PROBABILITY = 0.9
"""The probability that the truth lies within the predicted range for a larger size."""
_PRIOR_ODDS_OF_OTHER_GROWTH = (1.0, 0.3, 0.3)
"""Prior odds of a power, a step and a sum of two terms, relative to a complexity class."""
_MAX_CHI_EXCESS = 4.0
"""A fit is worse than the best one if its χ² is larger by more than this."""
_POWERS = np.round(np.arange(-1.0, 4.005, 0.01), 2)
"""The exponents that are tried."""
_REWEIGHTING_ROUNDS = 3
"""The number of times that a fit is repeated with weights from the previous one."""
_MIN_DIFFERENCE = 1e-12
"""The smallest relative difference at which a term counts as different from a constant."""

Answer = Literal["law", "not enough evidence", "none fits", "nothing"]
"""The possible conclusions about growth. `nothing` means that all values are 0."""


@dataclass(frozen=True)
class Fit:
    """One fitted complexity class: `constant + factor × term`."""

    law: str
    """The name of the class in TERMS."""
    constant: float
    factor: float
    error: float
    """The relative error of its predictions for sizes to which it was not fitted, as the root of
    the mean square.
    """

    def at(self, n: float) -> float:
        """Return the value that this fit predicts for `n` ranks."""
        term = TERMS[self.law](np.array([n], dtype=float))
        return self.constant + self.factor * float(term[0])


class Exponent(NamedTuple):
    """The exponent of the growing part, with its interval."""

    value: float
    low: float
    high: float


class Extrapolation(NamedTuple):
    """A prediction for one size. With a probability of 0.9, the truth lies between `low` and
    `high`.
    """

    low: float
    value: float
    high: float


@dataclass(frozen=True)
class Growth:
    """How a quantity grows."""

    answer: Answer
    """The conclusion. Only with `law` there are `fits`."""
    fits: tuple[Fit, ...] = ()
    """The best fit, followed by those that are statistically indistinguishable from it."""
    exponent: Exponent | None = None
    """None: it is unknown, or nothing of the form `constant + factor nᵖ` fits."""
    _measured: Measurements | None = field(default=None, repr=False, compare=False)
    """The measured values, for predictions. None: nothing can be predicted from them."""

    def at(self, n: float) -> Extrapolation | None:
        """Return the prediction for `n` ranks: that of the best fit or, if there is none, the
        median of the range. Return None if nothing can be predicted from the measured values.

        The range covers all growth models, each weighted by how well it explains the measured
        values. Growth that does not show at all at the measured sizes is not covered.
        """
        if self._measured is None:
            return None
        sizes, target = self._measured.n, np.array([n], dtype=float)
        # Each model is evaluated at the measured sizes to weigh it, and at the target to predict.
        families = zip(_model_families(sizes, sizes), _model_families(target, sizes), strict=True)
        low, median, high = predict_range(families, self._measured, _RANGE_PROBABILITY)
        value = self.fits[0].at(n) if self.fits else median
        # The range is widened if the best fit lies outside it.
        return Extrapolation(low=min(low, value), value=value, high=max(high, value))


def fit_growth(
    sizes: Sequence[int],
    samples: Sequence[Sequence[float]],
    relative_errors: Sequence[float] | None = None,
) -> Growth:
    """Return how a measured quantity grows with the number of ranks: the complexity classes
    ("laws", such as `n log n`) that fit it, and its exponent. `samples` has one or several values
    for each of `sizes`, none below 0.

    `relative_errors` has for each size the relative standard error of its mean, where that is
    known: for counted samples it is 1/√count. Without it, the error is estimated from the
    repetitions.
    """
    if len(sizes) == 0:
        return Growth("not enough evidence")
    if not any(value for repeats in samples for value in repeats):
        return Growth("nothing")  # all values are 0
    if relative_errors is None:
        measured = _with_estimated_errors(sizes, samples)
    else:
        measured = _with_known_errors(sizes, samples, relative_errors)
    if len(measured.n) < MIN_SIZES:
        return Growth("not enough evidence")
    if np.any(measured.values <= 0):  # the fits use relative errors, which need positive values
        return Growth("none fits")
    exponent = _fit_exponent(measured)
    fits = _best_fits(measured)
    if not fits:
        return Growth("none fits", exponent=exponent, _measured=measured)
    # If the best class is the constant, `constant + factor nᵖ` fits with a factor of 0 and any p.
    if fits[0].law == CONSTANT:
        exponent = _fit_pure_power(measured)
    return Growth("law", fits, exponent, measured)


def _best_fits(measured: Measurements) -> tuple[Fit, ...]:
    """Return the complexity class that fits best, followed by those that are about as good. The
    result is empty if none fits, or if a power, a step or a sum of two terms is likelier.
    """
    # A class that fails the χ² test gives None. The others give their fit and its χ².
    candidates = (_fit_complexity(name, measured) for name in TERMS)
    chi_squared = dict(candidate for candidate in candidates if candidate is not None)
    if not chi_squared:
        return ()
    # The best class has the lowest leave-one-out error. Others are kept if their χ² is nearly the
    # lowest.
    best, *others = sorted(chi_squared, key=lambda fit: fit.error)
    limit = min(chi_squared.values()) + _MAX_CHI_EXCESS
    fits = [best, *(fit for fit in others if chi_squared[fit] <= limit)]
    # If a constant is among them, chance can explain the growth, so the constant comes first.
    fits.sort(key=lambda fit: fit.law != CONSTANT)

    # Compare the best class's marginal likelihood (evidence) with that of other kinds of growth.
    *classes, powers, steps, pairs = _model_families(measured.n, measured.n)
    models_by_class = dict(zip(TERMS, classes, strict=True))
    (best_evidence,) = log_evidence(models_by_class[fits[0].law], measured)
    for family, odds in zip((powers, steps, pairs), _PRIOR_ODDS_OF_OTHER_GROWTH, strict=True):
        evidence = log_evidence(family, measured)
        log_mean_evidence = np.logaddexp.reduce(evidence) - np.log(len(evidence))
        if log_mean_evidence + np.log(odds) > best_evidence:
            return ()
    return tuple(fits)


def _with_known_errors(
    sizes: Sequence[int], samples: Sequence[Sequence[float]], relative_errors: Sequence[float]
) -> Measurements:
    """Return the mean at each size, with errors that the caller knows. Entries of the same size are
    pooled.

    A size whose values are all 0 may just have had too little to be sampled, so it is left out if a
    larger size has a value.
    """
    # For each entry of a size: the sum of its values, that sum's absolute error, and their number.
    by_size: dict[int, list[tuple[float, float, int]]] = {}
    for size, repeats, relative_error in zip(sizes, samples, relative_errors, strict=True):
        total = float(np.sum(repeats))
        error = total * relative_error if total else 0.0  # the relative error of 0 is infinite
        by_size.setdefault(size, []).append((total, error, len(repeats)))
    largest_nonzero = max(
        size for size, repeats in zip(sizes, samples, strict=True) if any(repeats)
    )
    rows = []  # the size, the mean, and its relative error
    for size, entries in sorted(by_size.items()):
        totals, errors, counts = np.array(entries, dtype=float).T
        if total := np.sum(totals):
            rows.append((size, total / np.sum(counts), np.sqrt(np.sum(errors**2)) / total))
        elif size > largest_nonzero:
            rows.append((size, 0.0, 0.0))
    n, means, pooled_errors = np.array(rows, dtype=float).T
    # Errors that are known, and not estimated, have infinitely many degrees of freedom.
    return Measurements(n, means, np.hypot(pooled_errors, SYSTEMATIC_ERROR), noise_dof=np.inf)


def _with_estimated_errors(
    sizes: Sequence[int], samples: Sequence[Sequence[float]]
) -> Measurements:
    """Return the mean at each size, with errors estimated from the repetitions at all sizes
    together.
    """
    by_size: dict[int, list[float]] = {}
    for size, repeats in zip(sizes, samples, strict=True):
        by_size.setdefault(size, []).extend(repeats)
    ascending = sorted(by_size)
    means = np.array([np.mean(by_size[size]) for size in ascending])
    counts = np.array([len(by_size[size]) for size in ascending])
    # The noise is the pooled standard deviation of the values, relative to their size's mean.
    # Without repetitions (no degree of freedom), or with a mean of 0, a default is assumed.
    noise_dof = int(np.sum(counts - 1))
    noise = ERROR_IF_UNREPEATED
    if noise_dof and np.all(means > 0):
        squares = sum(
            float(np.sum((np.array(by_size[size]) / mean - 1) ** 2))
            for size, mean in zip(ascending, means, strict=True)
        )
        noise = float(np.sqrt(squares / noise_dof))
    # Repetitions reduce the noise of a mean, but not its systematic error.
    relative_errors = np.sqrt(noise**2 / counts + SYSTEMATIC_ERROR**2)
    return Measurements(np.array(ascending, dtype=float), means, relative_errors, noise_dof)


def _model_families(n: Floats, sizes: Floats) -> list[GrowthModels]:
    """Return the candidate growth models, evaluated at `n` and scaled to 1 at the largest of the
    measured `sizes`: a family for each of TERMS in order, then powers, steps, and sums of two
    terms.
    """
    largest = sizes[-1:]  # as an array, which the functions of TERMS take
    # The constant's term is 0 and cannot be scaled to 1, so all ones stand for it below.
    shapes = [term(n) / term(largest) for name, term in TERMS.items() if name != CONSTANT]
    return [
        *(mix_with_constant([shape]) for shape in (np.ones_like(n), *shapes)),
        power_models(n, float(largest[0])),
        step_models(n, sizes),
        mix_pairs(shapes),
    ]


def _fit_complexity(name: str, measured: Measurements) -> tuple[Fit, float] | None:
    """Fit `constant + factor × TERMS[name]`. Return the fit, with its leave-one-out error, and its
    χ²; None if it fails the χ² test.
    """
    term = TERMS[name](measured.n)
    constant, factor = map(float, _least_squares(term, measured))
    chi_squared = float(_chi_squared(constant + factor * term, measured))
    dof = len(measured.n) - (1 if name == CONSTANT else 2)  # less one for each fitted parameter
    if chi_squared > _chi_squared_limit(_FIT_CONFIDENCE, dof, measured.noise_dof):
        return None
    errors = []
    for left_out in range(len(measured.n)):
        intercept, slope = _least_squares(np.delete(term, left_out), measured.without(left_out))
        errors.append(np.log(measured.values[left_out] / (intercept + slope * term[left_out])))
    rms_error = float(np.sqrt(np.mean(np.square(errors))))
    return Fit(name, constant, factor, rms_error), chi_squared


@lru_cache(maxsize=256)
def _chi_squared_limit(probability: float, dof: int, noise_dof: float) -> float:
    """Return the limit below which χ² with `dof` degrees of freedom lies with `probability`.

    Noise that was estimated from repetitions, with `noise_dof` degrees of freedom, is itself
    uncertain, so the F distribution applies. Noise that is known (infinity) or assumed (0) counts
    as exact.
    """
    # scipy.stats computes its quantiles with these, and takes most of a second more to import.
    from scipy.special import fdtri, gammaincinv

    if 0 < noise_dof < np.inf:
        return float(dof * fdtri(dof, noise_dof, probability))
    return float(2 * gammaincinv(dof / 2, probability))


def _least_squares(terms: Floats, measured: Measurements) -> tuple[Floats, Floats]:
    """Fit y = constant + factor × x to the measured values y, for each row x of `terms`. Return the
    constants and the factors, none below 0.

    Relative errors are minimized by iteratively reweighted least squares: each round takes its
    weights from the previous round's prediction.
    """
    # Each row is scaled to at most 1. The tiny lower bound is for a row of zeros.
    scale = np.maximum(terms.max(axis=-1, keepdims=True), np.finfo(float).tiny)
    x, y = terms / scale, measured.values
    predicted = y
    for _ in range(_REWEIGHTING_ROUNDS):
        weights = 1 / (predicted * measured.relative_errors) ** 2
        # Solve the normal equations by Cramer's rule.
        sum_w, sum_x, sum_xx = (np.sum(weights * x**power, axis=-1) for power in (0, 1, 2))
        sum_y, sum_xy = (np.sum(weights * y * x**power, axis=-1) for power in (0, 1))
        determinant = sum_w * sum_xx - sum_x**2
        with np.errstate(divide="ignore", invalid="ignore"):
            constant = (sum_y * sum_xx - sum_xy * sum_x) / determinant
            factor = (sum_xy * sum_w - sum_y * sum_x) / determinant
            factor_alone = sum_xy / sum_xx
        # Where one parameter is negative or undetermined, fit the other one alone.
        # A determinant near 0 means that x is as good as constant, so its factor is undetermined.
        only_constant = ~(determinant > _MIN_DIFFERENCE * sum_w * sum_xx) | (factor < 0)
        only_factor = ~only_constant & (constant < 0)
        constant = np.where(only_constant, sum_y / sum_w, np.where(only_factor, 0.0, constant))
        factor = np.where(only_constant, 0.0, np.where(only_factor, factor_alone, factor))
        # The next round divides by the prediction, so it must stay above 0.
        predicted = np.maximum(constant[..., None] + factor[..., None] * x, 1e-9 * y)
    return constant, factor / scale[..., 0]


def _chi_squared(predicted: Floats, measured: Measurements) -> Floats:
    """Return the χ² of each row of predicted values, on a logarithmic scale."""
    residuals = np.log(measured.values / predicted) / measured.relative_errors
    return np.asarray(np.sum(residuals**2, axis=-1))


def _fit_exponent(measured: Measurements) -> Exponent | None:
    """Fit `constant + factor nᵖ` for each p > 0 of a grid. Return the best p with its confidence
    interval; None if no p fits.
    """
    powers = _POWERS[_POWERS > 0]
    terms = (measured.n / measured.n[0]) ** powers[:, None]
    constant, factor = _least_squares(terms, measured)
    chi_squared = _chi_squared(constant[:, None] + factor[:, None] * terms, measured)
    return _exponent_interval(powers, chi_squared, measured, parameters=3)


def _fit_pure_power(measured: Measurements) -> Exponent | None:
    """Fit `factor nᵖ`, without a constant, for each p of a grid. Return the best p with its
    confidence interval; None if no p fits. This is used for a quantity that does not grow.
    """
    # There is a row for each p. Its best log(factor) is the weighted mean of log(value / nᵖ).
    log_ratios = np.log(measured.values / (measured.n / measured.n[0]) ** _POWERS[:, None])
    weights = 1 / measured.relative_errors**2
    log_factors = np.sum(weights * log_ratios, axis=-1, keepdims=True) / np.sum(weights)
    chi_squared = np.sum(weights * (log_ratios - log_factors) ** 2, axis=-1)
    return _exponent_interval(_POWERS, chi_squared, measured, parameters=2)


def _exponent_interval(
    powers: Floats, chi_squared: Floats, measured: Measurements, parameters: int
) -> Exponent | None:
    """Return the one of `powers` with the lowest χ², and the interval of those that fit nearly as
    well; None if even that one fails the χ² test. `parameters` counts the fitted parameters.
    """
    best, dof = int(chi_squared.argmin()), len(measured.n) - parameters
    if chi_squared[best] > _chi_squared_limit(_FIT_CONFIDENCE, dof, measured.noise_dof):
        return None
    # The interval is for a single parameter, the exponent, so it has one degree of freedom.
    margin = _chi_squared_limit(_EXPONENT_CONFIDENCE, dof=1, noise_dof=measured.noise_dof)
    near = powers[chi_squared <= chi_squared[best] + margin]
    return Exponent(value=float(powers[best]), low=float(near[0]), high=float(near[-1]))


def effective_exponent(complexity: str, sizes: Sequence[int]) -> float:
    """Return the log-log slope of a term of TERMS between the smallest and the largest of `sizes`.
    For `n log n` it is a little above 1.
    """
    if complexity == CONSTANT:
        return 0.0
    n = np.array([min(sizes), max(sizes)], dtype=float)
    low, high = np.log(TERMS[complexity](n))
    return float((high - low) / np.log(n[1] / n[0]))
