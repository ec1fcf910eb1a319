"""The curve that a growth law draws from the largest measured size to the target size. Pure."""

import numpy as np

from emucoll.harness.results.analysis.growth import TERMS

_POINTS = 40
"""The number of points on a curve."""


def curve(
    law: str, largest: tuple[int, float], target: tuple[int, float]
) -> tuple[list[float], list[float]] | None:
    """Return the sizes and values of a curve through `largest` and `target`, which are both (ranks,
    value).

    The curve is a constant plus the term of `law`, or a power of n if TERMS has no such law. Return
    None if no curve leads from one to the other.
    """
    (fewer, begin), (more, end) = largest, target
    if fewer >= more or begin <= 0 or end <= 0:
        return None
    n = np.geomspace(fewer, more, _POINTS)
    term = TERMS.get(law)
    if term is None:
        values = begin * (end / begin) ** (np.log(n / fewer) / np.log(more / fewer))
        return n.tolist(), values.tolist()
    shape = term(n)
    rise = shape[-1] - shape[0]
    share = (shape - shape[0]) / rise if rise else np.linspace(0.0, 1.0, _POINTS)
    return n.tolist(), (begin + (end - begin) * share).tolist()
