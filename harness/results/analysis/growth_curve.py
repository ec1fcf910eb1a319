"""Computes the curve that a chart shows from the largest measured size to the target size."""

import numpy as np

from emucoll.harness.results.analysis.growth import TERMS

_POINTS = 40
"""The number of points on a curve."""


def extrapolation_curve(
    complexity: str, largest: tuple[int, float], target: tuple[int, float]
) -> tuple[list[float], list[float]] | None:
    """Return the sizes and values of a curve from `largest` to `target`, which are both (ranks,
    value); None if no curve joins them.

    The curve is a constant plus the term of TERMS that `complexity` names, or else a power of n.
    """
    (first_n, first_value), (last_n, last_value) = largest, target
    if first_n >= last_n or first_value <= 0 or last_value <= 0:
        return None
    n = np.geomspace(first_n, last_n, _POINTS)
    term = TERMS.get(complexity)
    if term is None:  # a power of n is a straight line between the logarithms
        values = first_value * (last_value / first_value) ** (
            np.log(n / first_n) / np.log(last_n / first_n)
        )
        return n.tolist(), values.tolist()
    # Stretch the term's curve so that it passes through both points. The constant's term does not
    # rise, so then the values are spaced evenly.
    shape = term(n)
    rise = shape[-1] - shape[0]
    share = (shape - shape[0]) / rise if rise else np.linspace(0.0, 1.0, _POINTS)
    return n.tolist(), (first_value + (last_value - first_value) * share).tolist()
