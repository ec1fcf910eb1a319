"""Finds how an exact count, such as the requests of one line, grows with the number of ranks."""

from collections.abc import Mapping
from fractions import Fraction
from math import prod
from typing import NamedTuple

from emucoll.harness.results.analysis.exact_growth import (
    MIN_SIZES,
    TERMS,
    exponent_between,
    fit_exact_growth,
    predict_growth_factor,
)
from emucoll.harness.results.analysis.growth import CONSTANT, Exponent, fit_growth

_POLYNOMIALS = (CONSTANT, "n", "n²", "n³")
"""The complexities by degree."""


class CountGrowth(NamedTuple):
    """The growth of a count, and its value at the target."""

    law: str
    """The complexity of its fastest term, or why none is known."""
    exponent: Exponent | None
    at_target: float


def fit_count(counts: Mapping[int, int], target: int) -> CountGrowth:
    """Return how `counts`, which are by size, grow. The largest sizes decide."""
    points = [(n, count) for n, count in sorted(counts.items()) if count > 0]
    if not points or counts[max(counts)] == 0:
        return CountGrowth(CONSTANT, None, 0.0)
    exponents = [exponent_between(*point, *points[-1]) for point in points[-MIN_SIZES:-1]]
    exponent = Exponent(exponents[-1], min(exponents), max(exponents)) if exponents else None
    # Most counts are polynomials, and a fit with factors above 0 does not find n² - n.
    for degree, law in enumerate(_POLYNOMIALS):
        needed = max(degree + 2, min(MIN_SIZES, len(points)))
        through, others = points[-degree - 1 :], points[-needed : -degree - 1]
        is_exact = all(_interpolate(through, n) == count for n, count in others)
        if len(points) >= needed and is_exact and (there := _interpolate(through, target)) > 0:
            return CountGrowth(law, exponent, float(there))
    at_target = points[-1][1] * predict_growth_factor(counts, target)
    return CountGrowth(_approximate_law(points), exponent, float(counts.get(target, at_target)))


def _interpolate(points: list[tuple[int, int]], n: int) -> Fraction:
    """Return the value at `n` of the polynomial through the points, by Lagrange's formula."""
    terms = (
        count * prod(Fraction(n - other, size - other) for other, _ in points if other != size)
        for size, count in points
    )
    return Fraction(sum(terms))


def _approximate_law(points: list[tuple[int, int]]) -> str:
    """Return the complexity of a count that is no polynomial, such as the bytes of keys that have a
    rank's digits in them.
    """
    sizes, counts = zip(*points, strict=True)
    exact = fit_exact_growth(sizes[-MIN_SIZES:], counts[-MIN_SIZES:])
    if exact.shares:
        fastest = max(exact.text.split(" + "), key=list(TERMS).index)
        return CONSTANT if fastest == "1" else fastest
    noisy = fit_growth(sizes, [[count] for count in counts])
    return noisy.fits[0].law if noisy.fits else exact.text
