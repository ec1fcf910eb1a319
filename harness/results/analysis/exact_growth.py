"""Finds how a noise-free quantity grows with the number of ranks, as a sum of terms such as n or n
log n with factors of 0 or more.

Only sums count that are everywhere within TOLERANCE of the values. Of these the one with the fewest
terms is chosen, and among equally short ones the closest.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from math import inf, log
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Array: TypeAlias = npt.NDArray[np.float64]

TERMS: dict[str, Callable[[Array], Array]] = {
    "1": lambda n: np.ones_like(n),
    "log n": np.log2,
    "n": lambda n: n,
    "n log n": lambda n: n * np.log2(n),
    "n²": lambda n: n**2,
}
"""The terms that a sum may consist of, by name."""
TOLERANCE = 0.03
"""The largest relative error of a sum that is accepted."""
MIN_SHARE_SHOWN = 0.03
"""The smallest share of the value at the largest size with which a term is named in the text."""
NONE_FITS = "none fits"
"""The text where no sum of up to three terms is within TOLERANCE."""
NOT_ENOUGH_SIZES = "not enough sizes"
"""The text where there are fewer than MIN_SIZES."""
ALL_ZERO = "0"
"""The text where all values are 0."""
MIN_SIZES = 4
"""The number of sizes that a fit needs."""


class ExactGrowth(NamedTuple):
    """A fitted sum of terms. If `shares` is empty nothing fits, and `text` has the reason."""

    text: str
    """The names of its terms, for example `n² + n`. The term that is largest at the largest size
    comes first.
    """
    shares: dict[str, float]
    """The share of each term in the whole at the largest size."""

    def growth_factor(self, largest: int, n: int) -> float:
        """Return the ratio of the value at `n` ranks to the value at `largest`, the largest size
        that was fitted. Each term of the fitted sum, such as `n log n`, contributes its own ratio,
        weighted by its share of the value at `largest`.
        """
        factor = 0.0
        for name, share in self.shares.items():
            at_largest, at_n = TERMS[name](np.array([largest, n], dtype=float))
            factor += share * at_n / at_largest
        return float(factor)


def fit_exact_growth(sizes: Sequence[int], values: Sequence[float]) -> ExactGrowth:
    """Fit noise-free `values` at ascending numbers of ranks with the shortest sum of TERMS, such as
    `n² + n`, that is within TOLERANCE of all of them. The result has a text that names the sum, and
    each term's share of the value at the largest size. Without a fit, the text gives the reason.
    """
    n, observed = np.array(sizes, dtype=float), np.array(values, dtype=float)
    if not observed.any():
        return ExactGrowth(ALL_ZERO, shares={})
    if len(n) < MIN_SIZES:
        return ExactGrowth(NOT_ENOUGH_SIZES, shares={})
    if (observed <= 0).any():  # the fit minimizes relative errors, which need positive values
        return ExactGrowth(NONE_FITS, shares={})
    for term_count in (1, 2, 3):
        fits = [_fit_terms(names, n, observed) for names in combinations(TERMS, term_count)]
        error, factors = min(fits, key=lambda error_and_factors: error_and_factors[0])
        if error <= TOLERANCE:
            at_largest = {name: factors[name] * float(TERMS[name](n)[-1]) for name in factors}
            shares = {name: value / sum(at_largest.values()) for name, value in at_largest.items()}
            # The text names the largest term first, and leaves out negligible ones.
            shown = [name for name in shares if shares[name] >= MIN_SHARE_SHOWN]
            shown.sort(key=lambda name: shares[name])
            return ExactGrowth(" + ".join(reversed(shown)), shares)
    return ExactGrowth(NONE_FITS, shares={})


def predict_growth_factor(by_size: Mapping[int, float], n: int) -> float:
    """Return the ratio of the expected value at `n` ranks to the value at the largest size.

    `by_size` has a noise-free value for each number of ranks. The ratio follows the sum of terms,
    such as `n² + n`, that fits the largest sizes. If none does, it follows the power by which the
    value grew between the last two sizes, limited to between n⁰ and n². With only one size, the
    growth is taken to be linear.
    """
    points = [(size, value) for size, value in sorted(by_size.items()) if value > 0]
    if not points:
        return 1.0
    largest, _ = points[-1]
    sizes, values = zip(*points[-MIN_SIZES:], strict=True)
    growth = fit_exact_growth(sizes, values)
    if growth.shares:  # empty if no sum fits
        return growth.growth_factor(largest, n)
    slope = exponent_between(*points[-2], *points[-1]) if len(points) > 1 else 1.0
    return float((n / largest) ** min(max(slope, 0.0), 2.0))


def exponent_between(n1: float, value1: float, n2: float, value2: float) -> float:
    """Return the exponent p of the curve c·nᵖ through (`n1`, `value1`) and (`n2`, `value2`)."""
    return log(value2 / value1) / log(n2 / n1)


def _fit_terms(names: Sequence[str], n: Array, observed: Array) -> tuple[float, dict[str, float]]:
    """Fit a sum of the named TERMS to the values `observed` at sizes `n`, by least squares.
    Return the largest relative error, and each term's factor. The error is infinite if a factor is
    negative: the best sum without such factors has fewer terms, and was tried before.
    """
    # Dividing by the observed values makes the errors relative, and the target all ones.
    terms = np.stack([TERMS[name](n) / observed for name in names], axis=1)
    scale = terms.max(axis=0)  # the terms differ by orders of magnitude, so each is scaled to 1
    factors = np.linalg.lstsq(terms / scale, np.ones(len(n)), rcond=None)[0]
    error = float(np.abs(terms / scale @ factors - 1).max()) if factors.min() >= 0 else inf
    return error, dict(zip(names, factors / scale, strict=True))
