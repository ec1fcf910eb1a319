"""Fits a sum of a constant, a linear and one faster term to a quantity, and extrapolates it.

`growth` chooses one complexity class. But compiled code has set-up, work for each rank and loops
over pairs of ranks in the same function, and far beyond the measured sizes everything depends on
how the measured time divides among them. A faster term is taken only on clear evidence, because
the noise of a linear part would otherwise be extrapolated with it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from emucoll.harness.results.analysis.growth import (
    CONSTANT,
    SYSTEMATIC_ERROR,
    TERMS,
    Extrapolation,
    Floats,
)

LINEAR, QUADRATIC, CUBIC = "n", "n²", "n³"
_SHAPES = TERMS | {CONSTANT: lambda n: n**0, CUBIC: lambda n: n**3}
_PENALTIES = {CONSTANT: 0.0, LINEAR: 2.0, "n log n": 12.0, QUADRATIC: 8.0, CUBIC: 18.0}
"""By how much a sum with this fastest term must lower χ² to be preferred to a constant. Loops over
ranks and over pairs are common, and the others need more evidence.
"""
_PLAUSIBLE_EXCESS = 2.7
"""Sums whose score is at most this much worse than the best one's count for the range. It is the
90 % quantile of χ² with one degree of freedom.
"""
_MAX_DISCOUNT = 4.0
"""The most by which χ² is divided if no sum fits. Otherwise the penalties alone would decide, and
growth beyond all candidates would be called slow.
"""
_Z_90 = 1.645
_NOISE_IF_UNREPEATED = 0.15
_REWEIGHTING_ROUNDS = 3


@dataclass(frozen=True)
class TermSum:
    """A sum of terms with positive factors, as fitted to measured values."""

    factors: dict[str, float]
    """The factor of each term, from the slowest term to the fastest."""
    covariance: Floats
    score: float
    """χ² plus the penalty of the fastest term."""

    @property
    def law(self) -> str:
        """The fastest term."""
        return list(self.factors)[-1]

    def at(self, n: int) -> float:
        """Return the value for `n` ranks."""
        return float(_design(self.factors, [n])[0] @ list(self.factors.values()))

    def error_at(self, n: int) -> float:
        """Return the standard error of that value."""
        terms = _design(self.factors, [n])[0]
        return float(np.sqrt(max(0.0, terms @ self.covariance @ terms)))


@dataclass(frozen=True)
class TermFit:
    """The sums that explain a quantity."""

    plausible: Sequence[TermSum]
    """The best one first. Each has another fastest term."""

    @property
    def best(self) -> TermSum:
        """The sum that predicts."""
        return self.plausible[0]

    def at(self, n: int) -> Extrapolation:
        """Return the best sum's value for `n` ranks, in a range that covers all plausible sums."""
        low = min(fit.at(n) - _Z_90 * fit.error_at(n) for fit in self.plausible)
        high = max(fit.at(n) + _Z_90 * fit.error_at(n) for fit in self.plausible)
        return Extrapolation(low=max(0.0, low), value=self.best.at(n), high=high)


def fit_terms(
    by_size: Mapping[int, Sequence[float]],
    quantum: float = 0.0,
    systematic_error: float = SYSTEMATIC_ERROR,
    faster_terms: Collection[str] = ("n log n", QUADRATIC, CUBIC),
    is_repeatable: bool = False,
) -> TermFit:
    """Fit the medians of a quantity's repeated values, none of which is below 0.

    If the values are counted samples, `quantum` is what one of them stands for. `systematic_error`
    is the relative error at one size that repeating does not remove. `faster_terms` are the
    candidates for the term that grows faster than n. `is_repeatable` says that the quantity has
    no noise, as a count has none.
    """
    sizes = sorted(by_size)
    medians = np.array([np.median(by_size[n]) for n in sizes])
    if not medians.any():
        return TermFit([TermSum({CONSTANT: 0.0}, np.zeros((1, 1)), score=0.0)])
    repeats = np.array([len(by_size[n]) for n in sizes])
    noise = 0.0 if is_repeatable else _noise(by_size.values(), quantum)
    relative_variance = noise**2 / repeats + systematic_error**2
    closest = []
    for law in (CONSTANT, LINEAR, *faster_terms):
        fits = (
            _fit(terms, sizes, medians, relative_variance, quantum / repeats)
            for terms in _sums_up_to(law)
        )
        closest.append(min(filter(None, fits), key=lambda fit: fit.score))
    return _rank(closest, len(sizes))


def _sums_up_to(law: str) -> list[tuple[str, ...]]:
    """Return the terms of all sums whose fastest term is `law`."""
    slower = {CONSTANT: (), LINEAR: (CONSTANT,)}.get(law, (CONSTANT, LINEAR))
    return [(*terms, law) for count in range(3) for terms in combinations(slower, count)]


def _noise(repeats_by_size: Collection[Sequence[float]], quantum: float) -> float:
    """Return the relative standard deviation of one value, apart from the error of counting.

    Sizes are weighted by their values: the large ones decide the extrapolation.
    """
    repeated = [values for values in repeats_by_size if len(values) > 1 and any(values)]
    if not repeated:
        return _NOISE_IF_UNREPEATED
    means = np.array([np.mean(values) for values in repeated])
    variances = np.array([np.var(values, ddof=1) for values in repeated]) - quantum * means
    return float(np.sqrt(max(0.0, np.average(variances / means**2, weights=np.sqrt(means)))))


def _design(terms: Collection[str], sizes: Sequence[int]) -> Floats:
    """Return a row for each size, with a column for each term."""
    n = np.array(sizes, dtype=float)
    return np.stack([_SHAPES[term](n) for term in terms], axis=1)


def _fit(
    terms: Sequence[str],
    sizes: Sequence[int],
    values: Floats,
    relative_variance: Floats,
    quantum: Floats,
) -> TermSum | None:
    """Fit these terms by weighted least squares; None if one of them does not add anything."""
    design = _design(terms, sizes)
    scale = design[-1]  # columns of similar size keep the equations well conditioned
    expected = values
    for _ in range(_REWEIGHTING_ROUNDS):
        # Errors follow the fitted values, or a value that is low by chance would weigh too much.
        expected = np.maximum(expected, np.maximum(quantum, 1e-6 * values.max()))
        errors = np.sqrt(relative_variance * expected**2 + quantum * expected)
        inverse = np.linalg.pinv(design / scale / errors[:, None])
        factors = inverse @ (values / errors) / scale
        expected = design @ factors
    if (factors <= 0).any():
        return None
    # Noise is a factor, so twice the fitted value must count as no worse a miss than half of it.
    middle = (values + expected) / 2
    variances = relative_variance * middle**2 + quantum * middle
    chi_squared = float(np.sum((values - expected) ** 2 / variances))
    covariance = inverse @ inverse.T / np.outer(scale, scale)
    return TermSum(dict(zip(terms, map(float, factors), strict=True)), covariance, chi_squared)


def _rank(fits: Sequence[TermSum], size_count: int) -> TermFit:
    """Return the plausible ones of `fits`, whose scores are still χ² alone."""
    closest = min(fits, key=lambda fit: fit.score)
    # If even the closest sum misses the values, their errors are larger than the repeats show.
    inflation = max(1.0, closest.score / max(1, size_count - len(closest.factors)))
    scored = [
        TermSum(
            fit.factors,
            fit.covariance * inflation,
            fit.score / min(inflation, _MAX_DISCOUNT) + _PENALTIES[fit.law],
        )
        for fit in fits
    ]
    scored.sort(key=lambda fit: fit.score)
    return TermFit([fit for fit in scored if fit.score <= scored[0].score + _PLAUSIBLE_EXCESS])
