"""Find how a noise-free quantity grows with the number of ranks, as a sum of terms such as n or n
log n with factors of 0 or more.

Only sums count that are everywhere within TOLERANCE of the values. Of these the one with the fewest
terms is chosen, and among equally short ones the closest. Pure.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from math import log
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
"""The terms that a law may consist of, by name."""
TOLERANCE = 0.03
"""The largest relative error of a law that counts as right."""
MIN_SHARE_SHOWN = 0.03
"""The smallest share of the whole, at the largest size, with which a term is named in a
law's text.
"""
NONE_FITS = "none fits"
"""The text where no sum of up to three terms is within TOLERANCE."""
NOT_ENOUGH_SIZES = "not enough sizes"
"""The text where there are fewer than MIN_SIZES."""
ALL_ZERO = "0"
"""The text where all values are 0."""
MIN_SIZES = 4
"""The number of sizes that a law needs."""


class Law(NamedTuple):
    """A sum of terms. Without shares there is no law, and `text` says why."""

    text: str
    """The names of its terms, for example `n² + n`. The term that is largest at the largest size
    comes first.
    """
    shares: dict[str, float]
    """The share of each term in the whole at the largest size."""

    def growth_factor(self, largest: int, n: int) -> float:
        """Return the ratio of the value at `n` ranks to the value at the largest size."""
        ends = np.array([largest, n], dtype=float)
        at = {name: TERMS[name](ends) for name in self.shares}
        return float(sum(share * at[name][1] / at[name][0] for name, share in self.shares.items()))


def law_of(sizes: Sequence[int], values: Sequence[float]) -> Law:
    """Return the law by which `values` grow with `sizes`, which ascend."""
    n, y = np.array(sizes, dtype=float), np.array(values, dtype=float)
    if not y.any():
        return Law(ALL_ZERO, {})
    if len(n) < MIN_SIZES:
        return Law(NOT_ENOUGH_SIZES, {})
    if (y <= 0).any():
        return Law(NONE_FITS, {})
    for count in (1, 2, 3):
        fits = [_fit(names, n, y) for names in combinations(TERMS, count)]
        error, names, factors = min(fits, key=lambda fit: fit[0])
        if error <= TOLERANCE:
            last = {
                name: factor * float(TERMS[name](n[-1:])[0])
                for name, factor in zip(names, factors, strict=True)
            }
            shares = {name: value / sum(last.values()) for name, value in last.items()}
            shown = sorted(
                (name for name in shares if shares[name] >= MIN_SHARE_SHOWN), key=shares.__getitem__
            )
            return Law(" + ".join(reversed(shown)), shares)
    return Law(NONE_FITS, {})


def predict_growth_factor(by_size: Mapping[int, float], n: int) -> float:
    """Return the ratio of the expected value at `n` ranks to the value at the largest size.

    It follows the law of the largest sizes. If there is none, it follows the power by which the
    value grew between the last two sizes, limited to between n⁰ and n².
    """
    known_at = [(size, value) for size, value in sorted(by_size.items()) if value > 0]
    if not known_at:
        return 1.0
    largest, _ = known_at[-1]
    sizes, values = zip(*known_at[-MIN_SIZES:], strict=True)
    law = law_of(sizes, values)
    if law.shares:
        return law.growth_factor(largest, n)
    slope = exponent_between(*known_at[-2], *known_at[-1]) if len(known_at) > 1 else 1.0
    return float((n / largest) ** min(max(slope, 0.0), 2.0))


def exponent_between(fewer: float, before: float, more: float, after: float) -> float:
    """Return the p with which a value grows as nᵖ, if it is `before` at `fewer` ranks and `after`
    at `more`.
    """
    return log(after / before) / log(more / fewer)


def _fit(names: tuple[str, ...], n: Array, y: Array) -> tuple[float, tuple[str, ...], Array]:
    """Return the largest relative error of the best sum of these terms, their names, and their
    factors.
    """
    from scipy.optimize import nnls  # here, since it takes 60 MiB that most commands do not need

    terms = np.stack([TERMS[name](n) / y for name in names], axis=1)
    scale = terms.max(axis=0)
    factors, _ = nnls(terms / scale, np.ones(len(n)))
    error = float(np.abs(terms / scale @ factors - 1).max())
    return error, names, factors / scale
