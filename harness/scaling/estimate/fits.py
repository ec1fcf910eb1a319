"""Finds the growth of a line's time from the largest runs. This module is pure."""

from collections.abc import Mapping
from dataclasses import replace

from emucoll.harness.results.analysis.curves import (
    LINEAR,
    Curve,
    Order,
    as_guess,
    exponent_between,
    term,
)
from emucoll.harness.results.analysis.growth import CPU_TIME, Noise, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS

_WAITING_NOISE = Noise(systematic=0.03, unrepeated=0.0, drift=0.05, min_sizes=MIN_POINTS)
"""A simulation has no noise, but its last group of ranks may be partly filled."""
_EXACT_SIZES = 5
_MIN_STEP = 1.5
"""The least ratio between two sizes to which a measured time is fitted."""
_MAX_SLOWDOWN = 2.5
"""How much longer the same work may take while another process shares its physical core."""
_WHOLE_POWER = 0.15
"""How close to a whole number an exponent has to be to get that name."""


def fit_largest(seconds: Mapping[int, float], target: int, is_measured: bool) -> Curve:
    """Return the one growth of a time. Earlier sizes are left out, since the code may behave
    differently once its groups are full.
    """

    def fit(count: int, noise: Noise | None) -> Curve:
        largest = {n: seconds[n] for n in sorted(seconds)[-count:]}
        return replace(fit_growth(largest, noise, target), alternatives={})

    if is_measured:
        seconds = _far_apart(seconds)
        return fit(MIN_POINTS, CPU_TIME)
    longer, shorter = fit(_EXACT_SIZES, None), fit(MIN_POINTS, _WAITING_NOISE)
    low, value, high, is_supported = longer.estimate(target)
    rough = shorter.estimate(target)
    # Three sizes cannot tell a fractional power from a sum of two whole ones, but more can.
    settles = not rough.is_supported and rough.low <= value <= rough.high
    return longer if is_supported and (low == high or settles) else shorter


def _far_apart(seconds: Mapping[int, float]) -> Mapping[int, float]:
    """Leave out sizes that are close to a larger one, if enough others remain. Between such sizes,
    the noise of a measured time exceeds its growth.
    """
    sizes: list[int] = []
    for n in sorted(seconds, reverse=True):
        if seconds[n] and (not sizes or _MIN_STEP * n <= sizes[-1]):
            sizes.append(n)
    is_enough = len(sizes) >= MIN_POINTS and sizes[0] == max(seconds)
    return {n: seconds[n] for n in sizes} if is_enough else seconds


def guess_from_executions(
    seconds: Mapping[int, float], executions: Mapping[int, int], target: int
) -> float:
    """Return a line's time at the target, as its projected number of executions times the shortest
    measured time of one. Return 0 unless the measured times are about proportional to that number.
    """
    count = fit_largest(executions, target, is_measured=False)
    if not count.estimate(target).is_supported:
        return 0.0
    sizes = sorted(_far_apart(seconds))[-MIN_POINTS:]
    per_execution_s = [seconds[n] / count.at(n) for n in sizes if count.at(n)]
    if len(per_execution_s) < MIN_POINTS:
        return 0.0
    if max(per_execution_s) > _MAX_SLOWDOWN * min(per_execution_s):
        return 0.0
    return min(per_execution_s) * count.at(target)


def growth_at_end(seconds: Mapping[int, float]) -> Curve:
    """Return how a time has grown between the two largest sizes. It need not be extrapolated, and
    no formula would fit more sizes where a group fills up or a cache ends.
    """
    *earlier, (n, last_s) = sorted(seconds.items())
    if not earlier or not earlier[-1][1] or not last_s:
        return replace(as_guess(term(last_s / n, LINEAR)), exponent=None)
    slope = max(0.0, exponent_between(*earlier[-1], n, last_s))
    order = Order(round(slope) if abs(slope - round(slope)) < _WHOLE_POWER else round(slope, 1))
    return term(last_s / order.at(n), order, spread=2.0)
