"""Find how a measured quantity grows with the number of ranks: by which law, and with which
exponent.

A law is a constant plus one growing term, both with factors of 0 or more. Each law is fitted to all
sizes but one and predicts that one, for each size in turn. The law with the best predictions is
chosen, if it fits all sizes as well as chance allows, and if it is likelier than growth that is no
law: any power, a step, or two terms. Laws that fit about as well are named beside it: sizes that
cannot tell two laws apart must not choose between them.

The exponent is the p of `constant + factor nᵖ`. Its interval holds every p that fits nearly as well
as the best, so it does not depend on a law. A prediction for a larger size has a range that covers
laws and other growth, each weighted by its likelihood.

`emucoll.harness.results.analysis.exact_growth` has laws for quantities without noise. Pure.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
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
"""The name of the law for what does not grow."""
TERMS: dict[str, Callable[[Floats], Floats]] = {
    CONSTANT: np.zeros_like,
    "log n": np.log2,
    "n": lambda n: n,
    "n log n": lambda n: n * np.log2(n),
    "n²": lambda n: n**2,
    "n² log n": lambda n: n**2 * np.log2(n),
}
"""The growing term of each law, by its name."""
MIN_SIZES = 5
"""The number of sizes that a law needs."""
SYSTEMATIC_ERROR = 0.02
"""The relative error that no repetition shows, for example since one size fits into a cache and the
next does not.
"""
ERROR_IF_UNREPEATED = 0.05
"""The relative error that is assumed where nothing was repeated."""
_FIT_CONFIDENCE = 0.99
"""The share of correct laws that pass the test of fit. The other 1 % are rejected by chance."""
_EXPONENT_CONFIDENCE = 0.95
"""The confidence level of the exponent's interval."""
_RANGE_PROBABILITY = 0.9
"""The probability that the truth lies within the predicted range for a larger size."""
_ODDS_OF_NO_LAW = (1.0, 0.3, 0.3)
"""Prior odds of a power, a step and a sum of two terms, relative to a law."""
_MAX_CHI_EXCESS = 4.0
"""A law is worse than the best one if its χ² is larger by more than this."""
_POWERS = np.round(np.arange(-1.0, 4.005, 0.01), 2)
"""The exponents that are tried."""
_REFITS = 3
"""The number of times that a fit is repeated with weights from the previous one."""
_MIN_DIFFERENCE = 1e-12
"""The smallest relative difference at which a term counts as different from a constant."""

Answer = Literal["law", "not enough evidence", "none fits", "nothing"]
"""The possible conclusions about growth. `nothing` means that all values are 0."""


@dataclass(frozen=True)
class Fit:
    """One fitted law: `constant + factor × term`."""

    law: str
    """The name of the law in TERMS."""
    constant: float
    factor: float
    error: float
    """The relative error of its predictions for sizes to which it was not fitted, as the root of
    the mean square.
    """

    def at(self, n: float) -> float:
        """Return the value that the law predicts for `n` ranks."""
        term = TERMS[self.law](np.array([n], dtype=float))
        return self.constant + self.factor * float(term[0])


class Exponent(NamedTuple):
    """The exponent of the growing part, with its interval."""

    value: float
    low: float
    high: float


class _Points(NamedTuple):
    """The measured values, one for each size."""

    n: Floats
    """The sizes, in ranks."""
    values: Floats
    off: Floats
    """The relative standard error of each value."""
    freedom: float
    """The degrees of freedom with which the errors are known: the number of measured values beyond
    one for each size, or infinity if the caller knows the errors.
    """

    def without(self, index: int) -> "_Points":
        """Return the points without the one at `index`."""
        n, values, off = (np.delete(each, index) for each in self[:3])
        return _Points(n, values, off, self.freedom)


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
    """The best law, followed by those that cannot be told apart from it. Laws that do not fit are
    missing.
    """
    exponent: Exponent | None = None
    """None: it is unknown, or nothing of the form `constant + factor nᵖ` fits."""
    _points: _Points | None = field(default=None, repr=False, compare=False)
    """The measured values, for predictions. None: nothing can be predicted from them."""

    def at(self, n: float) -> Extrapolation | None:
        """Return the prediction for `n` ranks: that of the best law or, if none fits, the middle of
        the range. Return None if nothing can be predicted from the measured values.

        The range covers the predictions of laws, powers, steps and sums of two laws, each weighted
        by how well it explains the measured values. Growth that does not show at all at the
        measured sizes is not covered.
        """
        if self._points is None:
            return None
        measured = _to_measurements(self._points)
        here = _model_families(self._points.n, self._points.n)
        there = _model_families(np.array([n], dtype=float), self._points.n)
        low, middle, high = predict_range(
            list(zip(here, there, strict=True)), measured, _RANGE_PROBABILITY
        )
        value = self.fits[0].at(n) if self.fits else middle
        return Extrapolation(min(low, value), value, max(high, value))


def fit_growth(
    sizes: Sequence[int],
    samples: Sequence[Sequence[float]],
    off: Sequence[float] | None = None,
) -> Growth:
    """Return how the measured quantity grows. `samples` has one or several values for each of
    `sizes`, none below 0.

    `off` has for each size the relative standard error of its mean, where that is known: for
    counted samples it is 1/√count. It replaces the error that is otherwise estimated from
    repetitions. A size at which nothing was counted (with an error of infinity) may just have too
    little to be measured, and is left out if something was counted at a larger size.
    """
    if len(sizes) == 0:
        return Growth("not enough evidence")
    if not any(value for each in samples for value in each):
        return Growth("nothing")
    points = (
        _with_estimated_errors(sizes, samples)
        if off is None
        else _with_known_errors(sizes, samples, off)
    )
    if len(points.n) < MIN_SIZES:
        return Growth("not enough evidence")
    if np.any(points.values <= 0):
        return Growth("none fits")
    exponent = _fit_exponent(points)
    fits = _best_fits(points)
    if not fits:
        return Growth("none fits", exponent=exponent, _points=points)
    if fits[0].law == CONSTANT:
        exponent = _fit_pure_power(points)
    return Growth("law", fits, exponent, points)


def _best_fits(points: _Points) -> tuple[Fit, ...]:
    """Return the best law, followed by those that are about as good. The result is empty if growth
    that is no law is likelier.
    """
    fitting = [fit for law in TERMS if (fit := _try_fit_law(law, points)) is not None]
    if not fitting:
        return ()
    least = min(chi for _, chi in fitting)
    by_error = sorted(fitting, key=lambda each: each[0].error)
    fits = [fit for fit, chi in by_error if fit is by_error[0][0] or chi <= least + _MAX_CHI_EXCESS]
    # If chance can explain the growth, there is none: the constant comes first.
    fits.sort(key=lambda fit: fit.law != CONSTANT)
    *laws, power, step, pair = _model_families(points.n, points.n)
    measured = _to_measurements(points)
    (likely,) = log_evidence(laws[list(TERMS).index(fits[0].law)], measured)
    others = zip((power, step, pair), _ODDS_OF_NO_LAW, strict=True)
    no_law = [_log_mean_exp(log_evidence(ways, measured)) + np.log(odds) for ways, odds in others]
    return tuple(fits) if likely >= max(no_law) else ()


def _with_known_errors(
    sizes: Sequence[int], samples: Sequence[Sequence[float]], off: Sequence[float]
) -> _Points:
    """Return the mean at each size, with errors that the caller knows."""
    by_size: dict[int, list[tuple[float, float, int]]] = {}
    for size, each, relative in zip(sizes, samples, off, strict=True):
        sum_ = float(np.sum(each))
        by_size.setdefault(size, []).append((sum_, sum_ and sum_ * relative, len(each)))
    largest = max(size for size, told in by_size.items() if any(each[0] for each in told))
    rows = []
    for size, told in sorted(by_size.items()):
        sums, errors, counts = np.array(told, dtype=float).T
        if sum_ := np.sum(sums):
            rows.append((size, sum_ / np.sum(counts), np.sqrt(np.sum(errors**2)) / sum_))
        elif size > largest:
            rows.append((size, 0.0, 0.0))
    n, values, known = np.array(rows, dtype=float).T
    return _Points(n, values, np.hypot(known, SYSTEMATIC_ERROR), np.inf)


def _with_estimated_errors(sizes: Sequence[int], samples: Sequence[Sequence[float]]) -> _Points:
    """Return the mean at each size, with errors estimated from the repetitions at all sizes
    together.
    """
    by_size: dict[int, list[float]] = {}
    for size, each in zip(sizes, samples, strict=True):
        by_size.setdefault(size, []).extend(each)
    known = sorted(by_size)
    values = np.array([np.mean(by_size[size]) for size in known])
    counts = np.array([len(by_size[size]) for size in known])
    freedom = int(np.sum(counts - 1))
    noise = ERROR_IF_UNREPEATED
    if freedom and np.all(values > 0):
        squares = sum(
            float(np.sum((np.array(by_size[size]) / mean - 1) ** 2))
            for size, mean in zip(known, values, strict=True)
        )
        noise = float(np.sqrt(squares / freedom))
    off = np.sqrt(noise**2 / counts + SYSTEMATIC_ERROR**2)
    return _Points(np.array(known, dtype=float), values, off, freedom)


def _to_measurements(points: _Points) -> Measurements:
    """Return the points in the form that `likelihood` takes."""
    return Measurements(points.values, points.off, points.freedom)


def _model_families(n: Floats, sizes: Floats) -> list[GrowthModels]:
    """Return the ways to grow at the sizes `n`, scaled to 1 at the largest of the measured `sizes`:
    each law in the order of TERMS, powers, steps, and sums of two laws.
    """
    largest = sizes[-1:]
    shapes = {law: term(n) / term(largest) for law, term in TERMS.items() if law != CONSTANT}
    laws = {CONSTANT: np.ones_like(n)} | shapes
    return [
        *(mix_with_constant([laws[law]]) for law in TERMS),
        power_models(n, float(largest[0])),
        step_models(n, sizes),
        mix_pairs(list(shapes.values())),
    ]


def _log_mean_exp(logs: Floats) -> float:
    """Return the logarithm of the mean of numbers whose logarithms are given."""
    return float(np.logaddexp.reduce(logs) - np.log(len(logs)))


def _try_fit_law(law: str, points: _Points) -> tuple[Fit, float] | None:
    """Return the fitted law and its χ²; None if it does not fit."""
    term = TERMS[law](points.n)
    constant, factor = (float(each) for each in _fit(term, points))
    chi = float(_chi_squared(constant + factor * term, points))
    parameters = 1 if law == CONSTANT else 2
    if chi > _chi_squared_limit(_FIT_CONFIDENCE, len(points.n) - parameters, points.freedom):
        return None
    errors = []
    for index in range(len(points.n)):
        others = points.without(index)
        base, rise = _fit(np.delete(term, index), others)
        said = base + rise * term[index]
        errors.append(np.log(points.values[index] / said))
    return Fit(law, constant, factor, float(np.sqrt(np.mean(np.square(errors))))), chi


@lru_cache(maxsize=256)
def _chi_squared_limit(odds: float, freedom: int, of_noise: float) -> float:
    """Return the limit below which χ² with `freedom` degrees of freedom lies with probability
    `odds`.

    Noise that was estimated from repetitions is itself uncertain, which `of_noise`, its degrees of
    freedom, accounts for. Noise that the caller knows, or that is assumed where nothing was
    repeated, counts as exact.
    """
    from scipy.stats import chi2, f  # here, since they take 60 MiB that most commands do not need

    if 0 < of_noise < np.inf:
        return float(freedom * f.ppf(odds, freedom, of_noise))
    return float(chi2.ppf(odds, freedom))


def _fit(terms: Floats, points: _Points) -> tuple[Floats, Floats]:
    """Return for each row of `terms` the constant and the factor with the smallest relative
    errors.
    """
    scale = np.maximum(terms.max(axis=-1, keepdims=True), np.finfo(float).tiny)
    term, told = terms / scale, points.values
    for _ in range(_REFITS):
        w = 1 / (told * points.off) ** 2
        ones, cross, squares = (np.sum(w * term**power, axis=-1) for power in (0, 1, 2))
        value, slope = (np.sum(w * points.values * term**power, axis=-1) for power in (0, 1))
        determinant = ones * squares - cross**2
        with np.errstate(divide="ignore", invalid="ignore"):
            constant = (value * squares - slope * cross) / determinant
            factor = (slope * ones - value * cross) / determinant
            alone = slope / squares
        flat = ~(determinant > _MIN_DIFFERENCE * ones * squares) | (factor < 0)
        rising = ~flat & (constant < 0)
        constant = np.where(flat, value / ones, np.where(rising, 0.0, constant))
        factor = np.where(flat, 0.0, np.where(rising, alone, factor))
        told = constant[..., None] + factor[..., None] * term
        told = np.maximum(told, 1e-9 * points.values)
    return constant, factor / scale[..., 0]


def _chi_squared(told: Floats, points: _Points) -> Floats:
    """Return the χ² of predicted values."""
    return np.asarray(np.sum((np.log(points.values / told) / points.off) ** 2, axis=-1))


def _fit_exponent(points: _Points) -> Exponent | None:
    """Return the exponent p > 0 of `constant + factor nᵖ`; None if no p fits."""
    powers = _POWERS[_POWERS > 0]
    terms = (points.n / points.n[0]) ** powers[:, None]
    constant, factor = _fit(terms, points)
    chis = _chi_squared(constant[:, None] + factor[:, None] * terms, points)
    return _exponent_interval(powers, chis, len(points.n) - 3, points.freedom)


def _fit_pure_power(points: _Points) -> Exponent | None:
    """Return the exponent p of `factor nᵖ`, for a quantity that does not grow; None if no p
    fits.
    """
    ratios = np.log(points.values / (points.n / points.n[0]) ** _POWERS[:, None])
    weights = 1 / points.off**2
    levels = np.sum(weights * ratios, axis=-1, keepdims=True) / np.sum(weights)
    chis = np.sum(weights * (ratios - levels) ** 2, axis=-1)
    return _exponent_interval(_POWERS, chis, len(points.n) - 2, points.freedom)


def _exponent_interval(
    powers: Floats, chis: Floats, freedom: int, of_noise: float
) -> Exponent | None:
    """Return the best exponent, with the interval of those that fit nearly as well; None if the
    best one does not fit.
    """
    best = int(chis.argmin())
    if chis[best] > _chi_squared_limit(_FIT_CONFIDENCE, freedom, of_noise):
        return None
    near = powers[chis <= chis[best] + _chi_squared_limit(_EXPONENT_CONFIDENCE, 1, of_noise)]
    return Exponent(float(powers[best]), float(near[0]), float(near[-1]))


def effective_exponent(law: str, sizes: Sequence[int]) -> float:
    """Return the mean exponent of a law's growing term between the smallest and the largest of
    `sizes`.
    """
    n = np.array([min(sizes), max(sizes)], dtype=float)
    if law == CONSTANT:
        return 0.0
    ((low, high),) = pairwise(np.log(TERMS[law](n)))
    return float((high - low) / np.log(n[1] / n[0]))
