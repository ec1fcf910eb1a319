"""Fits how an amount grows with the number of ranks, and refuses to where nothing fits."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import numpy as np

from emucoll.harness.results.analysis.exact_growth import NONE_FITS, exponent_between
from emucoll.harness.results.analysis.growth import CONSTANT

MIN_POINTS = 3
_MAX_POINTS = 5
"""Only the largest sizes are fitted, since small ones often behave differently."""
_EXACT = 1e-7
_CLOSE = 0.04
"""The largest relative errors of a curve that has no noise, and of one that fits well enough."""
_CLOSE_WITH_FEW = 0.015
"""The same for three points, which many sums of two terms come close to."""
_MAX_SLOPE_CHANGE = 0.08
_MAX_POWER = 4.0


class Order(NamedTuple):
    """The growth n^power × (log n)^logs."""

    power: float = 0.0
    logs: int = 0

    def at(self, n: float) -> float:
        """Return the value of this term."""
        return float(n**self.power * math.log2(n) ** self.logs)

    def times(self, other: "Order") -> "Order":
        """Return the growth of a product."""
        return Order(self.power + other.power, self.logs + other.logs)

    @property
    def law(self) -> str:
        """The growth as results name it, such as `n log n`."""
        power = {0: "", 1: "n", 2: "n²", 3: "n³", 4: "n⁴"}.get(self.power)  # type: ignore[call-overload]
        if power is None:
            return NONE_FITS
        logs = {0: "", 1: "log n"}.get(max(0, self.logs), f"(log n)^{self.logs}")
        return f"{power} {logs}".strip() or CONSTANT


_ONE, _LOG, _N, _N_LOG, _N2, _N3 = map(
    Order._make, ((0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (3, 0))
)
_EXACT_SUMS = (
    (_ONE,),
    (_ONE, _LOG),
    (_ONE, _N),
    (_ONE, _N, _N2),
    (_ONE, _N, _N_LOG),
    (_ONE, _N, _N2, _N3),
)
"""The sums that counts usually are, with their fastest term last."""
_GROWING = (_LOG, _N, _N_LOG, _N2, Order(2, 1), _N3)


@dataclass(frozen=True)
class Curve:
    """An amount as a function of the number of ranks."""

    at: Callable[[int], float]
    order: Order
    is_supported: bool = True
    """If false, no fit was found. The curve then only continues the last slope, which may decide
    what to look at, but must never be printed.
    """

    def times(self, other: "Curve") -> "Curve":
        """Return the product of two amounts."""
        return Curve(
            lambda n: self.at(n) * other.at(n),
            self.order.times(other.order),
            self.is_supported and other.is_supported,
        )

    def inverse(self) -> "Curve":
        """Return 1 divided by the amount."""
        order = Order(-self.order.power, -self.order.logs)
        return Curve(lambda n: 1 / self.at(n), order, self.is_supported)


def constant(value: float) -> Curve:
    """Return the curve of an amount that does not grow."""
    return Curve(lambda _: value, _ONE)


def fit_curve(by_size: Mapping[int, float]) -> Curve:
    """Fit an amount that has no noise, such as a count or a simulated time."""
    points = _last_positive(by_size)
    if not points:
        return constant(0.0)
    slope = _continue_slope(points)
    # A sum of two terms can follow a power such as √n closely, and still be far off at the target.
    is_odd_power = slope.is_supported and 0.3 < slope.order.power % 1 < 0.7 and len(points) > 3
    curve = _fit_exactly(points) or (slope if is_odd_power else None)
    for count in range(len(points), MIN_POINTS - 1, -1):
        curve = curve or _fit_closely(points[-count:])
    return _through(by_size, curve or slope)


def fit_measured(by_size: Mapping[int, float]) -> Curve:
    """Fit an amount that has noise, which all of `by_size` must stand clear of. Its slope is
    rounded to a whole power, since caches and allocators bend it.
    """
    points = _last_positive(by_size)[-4:]
    if len(points) < 2:
        return _continue_slope(points) if points else constant(0.0)
    slopes = [exponent_between(*first, *last) for first, last in pairwise(points)]
    slope = median([*slopes, exponent_between(*points[0], *points[-1])])
    # A faster term takes over gradually. A sudden jump is the end of a cache, or page faults.
    bends = [later - earlier for earlier, later in pairwise(slopes)]
    if bends and min(bends) > 0.1 and bends[-1] < max(0.7, 2 * bends[0]):
        slope = slopes[-1]
    power = max(0, math.floor(slope + 0.45))
    order = Order(power)
    # The smaller of the last two coefficients, since noise only ever adds.
    factor = min(value / order.at(n) for n, value in points[-2:])
    is_clear = slope < 0.35 or -0.35 < slope - power < 0.5
    return Curve(lambda n: factor * order.at(n), order, is_clear and len(points) >= MIN_POINTS)


def fit_bytes(by_size: Mapping[int, float]) -> Curve:
    """Fit memory, which is exact for arrays but grows in jumps for lists and dictionaries."""
    points = _last_positive(by_size)
    curve = fit_measured(by_size)
    if (offset := _fit_increments(points)) is not None and offset.order < curve.order:
        return _through(by_size, offset)
    closer = _fit_closely(points[-4:]) if points else None
    return _through(by_size, closer if closer and closer.order == curve.order else curve)


def _fit_increments(points: Sequence[tuple[int, float]]) -> Curve | None:
    """Fit a power of n less a constant, whose own slope is too steep. A line shows such memory if
    it has first used up what earlier lines have freed.
    """
    if len(points) < MIN_POINTS:
        return None
    (_, first), (middle_n, middle), (last_n, last) = points[-MIN_POINTS:]
    if not first < middle < last:
        return None
    slope = exponent_between(middle_n, middle - first, last_n, last - middle)
    if (power := round(slope)) < 1 or abs(slope - power) > 0.3:
        return None
    factor = (last - middle) / (last_n**power - middle_n**power)
    return Curve(lambda n: float(last + factor * (n**power - last_n**power)), Order(power))


def _last_positive(by_size: Mapping[int, float]) -> list[tuple[int, float]]:
    """Return the points after the last size at which the amount is 0."""
    points: list[tuple[int, float]] = []
    for n, value in sorted(by_size.items()):
        points = [*points, (n, value)] if value > 0 else []
    return points[-_MAX_POINTS:]


def _through(by_size: Mapping[int, float], curve: Curve) -> Curve:
    """Return the curve with the known values in place of its own."""
    known = dict(by_size)
    return Curve(
        lambda n: known[n] if n in known else max(0.0, curve.at(n)), curve.order, curve.is_supported
    )


def _fit_sum(
    points: Sequence[tuple[int, float]], terms: Sequence[Order]
) -> tuple[float, list[float]]:
    """Return the largest relative error of the best sum of `terms`, and each term's factor."""
    relative = np.array([[term.at(n) / value for term in terms] for n, value in points])
    scale = relative.max(axis=0)  # the terms differ by orders of magnitude
    factors = np.linalg.lstsq(relative / scale, np.ones(len(points)), rcond=None)[0] / scale
    return float(np.abs(relative @ factors - 1).max()), list(map(float, factors))


def _sum_curve(terms: Sequence[Order], factors: Sequence[float]) -> Curve:
    pairs = list(zip(terms, factors, strict=True))
    return Curve(lambda n: sum(factor * term.at(n) for term, factor in pairs), terms[-1])


def _fit_exactly(points: Sequence[tuple[int, float]]) -> Curve | None:
    for terms in _EXACT_SUMS:
        # Any sum fits as many points as it has terms, so one more has to confirm it.
        needed = max(MIN_POINTS, len(terms) + 1)
        if len(points) >= needed:
            error, factors = _fit_sum(points[-needed:], terms)
            if error < _EXACT and factors[-1] > 0:
                return _sum_curve(terms, factors)
    return None


def _fit_closely(points: Sequence[tuple[int, float]]) -> Curve | None:
    if len(points) < MIN_POINTS:
        return None
    last_n, last = points[-1]
    if _fit_sum(points, (_ONE,))[0] <= _CLOSE:
        return constant(last)
    fits, max_error = [], _CLOSE if len(points) > MIN_POINTS else _CLOSE_WITH_FEW
    for term in _GROWING:
        # A sum of a term and the next slower one, or of a term and a constant.
        for slower in {_ONE, Order(max(0, term.power - 1))}:
            error, factors = _fit_sum(points, (slower, term))
            # A term that is still small at the largest size may only be fitting the noise.
            if error <= max_error and factors[1] * term.at(last_n) > last / 4:
                # Slight bends are common, and logarithms rare.
                fits.append((error + 0.01 * term.logs, (slower, term), factors))
    return _sum_curve(*min(fits)[1:]) if fits else None


def _continue_slope(points: Sequence[tuple[int, float]]) -> Curve:
    """Return the power through the last two points. It is supported if the slope is steady."""
    slopes = [exponent_between(*first, *last) for first, last in pairwise(points[-4:])]
    is_steady = len(slopes) >= 2 and max(slopes) - min(slopes) <= _MAX_SLOPE_CHANGE
    power = min(_MAX_POWER, max(0.0, slopes[-1])) if slopes else 1.0
    last_n, last = points[-1]
    return Curve(lambda n: float(last * (n / last_n) ** power), Order(power), is_steady)
