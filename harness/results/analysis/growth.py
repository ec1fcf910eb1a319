"""Finds how an amount grows with the number of ranks. This is emucoll's only fitter.

An amount without noise that is a polynomial is recognized exactly. Anything else is compared with
all candidates of `growth_models`: sums of terms, fractional powers, and changes of behaviour at
some size. The likeliest candidate gives the growth and the value at a larger size. The range of
that value covers all candidates, each weighted by its probability.

    >>> growth = fit_growth({n: 40 * n + n * n for n in (8, 16, 32, 64)}, noise=None)
    >>> growth.law, growth.at(1000)
    ('n²', 1040000.0)

No fit can see growth that does not show at all at the given sizes.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cache, partial
from itertools import compress, takewhile
from statistics import NormalDist, fmean, median
from typing import NamedTuple, TypeAlias

import numpy as np

from emucoll.harness.results.analysis.curves import (
    ALL_ZERO,
    MIN_TERM_SHARE,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    ONE,
    Amount,
    Curve,
    Exponent,
    Order,
    as_guess,
    exponent_between,
    term,
)
from emucoll.harness.results.analysis.growth_models import (
    MIN_POINTS,
    POWER_STEP,
    Fits,
    Floats,
    Points,
    quantiles,
    weigh,
)

Values: TypeAlias = Mapping[int, float] | Mapping[int, Sequence[float]]
"""An amount by number of ranks: a single value, or one for each repeat."""

MIN_SIZES = 5
"""The number of sizes with which noisy values can usually tell n from n²."""
USUAL_TARGET = 98_304
_MIN_RELATIVE_ODDS = 0.07
"""A law fits about as well as the best one if it is at least this likely in comparison."""
_MAX_ERROR, _MIN_PROBABILITY = 3.0, 0.8
"""A value is supported if it is off by at most this factor, with at least this probability."""
_EXACT = 1e-7
"""The largest relative error of a formula that counts as exact."""
_MAX_MISFIT, _MAX_NOISE_FACTOR = 0.05, 3.0
"""The largest relative error of a model that fits values without noise, and the most by which the
errors of noisy values may exceed their noise.
"""
_MAX_GUESSED_POWER = 3.0
_MIN_DRIFT = 0.02
"""The error that each doubling adds to any value that is not exact."""
_NORMAL_QUANTILES = np.array([NormalDist().inv_cdf((step + 0.5) / 10) for step in range(10)])


class Noise(NamedTuple):
    """What is known about the errors of measured values. All but `quantum` are relative."""

    systematic: float = 0.02
    """The error at one size that repeating does not remove."""
    unrepeated: float = 0.05
    """The error of a single run, which is assumed if no size was repeated."""
    drift: float = 0.0
    """By how much the cost of the same work changes when the size doubles, mostly because its data
    outgrows a cache. That imitates a logarithm or a faster power, so these need more evidence.
    """
    quantum: float | Mapping[int, float] = 0.0
    """What one sample stands for, if the values come from counting samples. It may be by size."""
    min_sizes: int = MIN_SIZES
    """The number of sizes below which no law is named."""


MEASURED = Noise()
CPU_TIME = Noise(systematic=0.05, unrepeated=0.12, drift=0.1, min_sizes=MIN_POINTS)
ALLOCATED = Noise(systematic=0.03, unrepeated=0.0, drift=0.05, min_sizes=MIN_POINTS)
"""Memory is the same in every run, but lists and dictionaries grow in jumps."""
_NO_NOISE = Noise(systematic=0.003, unrepeated=0.0, drift=0.01)
"""Values without noise still differ from every model, for example because keys get more digits."""
_NOISE_FACTORS = {0.6: 0.25, 1.0: 0.6, 2.0: 0.11, 4.0: 0.03, 10.0: 0.01}
_MISFIT_FACTORS = dict.fromkeys((1e-4, 1e-3, 0.01, 0.1, 0.3, 1.0, 3.0, 10.0, 50.0), 1.0)
"""The priors of the factors by which the real errors differ from those two kinds of `Noise`."""


def fit_growth(
    by_size: Values, noise: Noise | None, target: int = USUAL_TARGET, fastest: Order | None = None
) -> Curve:
    """Return how an amount grows. `noise` is None for counts and for simulated times.

    The law is that of the fastest term which matters at `target`, or at the largest size if that
    is larger. `fastest` rules out faster growth, where the caller knows that there is none.
    """
    repeats = _repeats(by_size)
    values = {n: _typical(runs) for n, runs in repeats.items()}
    if not any(values.values()):
        return Curve(lambda _: Amount.exactly(0.0), ONE, None, ALL_ZERO)
    target = max(target, *values)
    # A count of samples can be 0 by chance. Otherwise, the amount begins after its last 0.
    is_sampled = noise is not None and bool(noise.quantum)
    last_zero = max((n for n, value in values.items() if not value), default=0)
    usable = {n: value for n, value in values.items() if is_sampled or n > last_zero}
    if len(values) < (MIN_POINTS if noise is None else noise.min_sizes):
        growth = _guess(usable, NOT_ENOUGH_SIZES)
    elif not usable and noise is not None:  # a measurement can miss a small amount
        growth = as_guess(term(fmean(values.values()), spread=_MAX_ERROR))
    elif len(usable) < MIN_POINTS:
        growth = _name_if_whole_power(_guess(usable, NONE_FITS), usable, noise)
    elif noise is None and (polynomial := _find_polynomial(usable, target)) is not None:
        growth = polynomial
    else:
        growth = _Posterior(usable, repeats, noise, target, fastest).growth()
    if noise is not None:
        return growth

    def estimate(n: float) -> Amount:
        return Amount.exactly(values[int(n)]) if n in values else growth.estimate(n)

    return replace(growth, estimate=estimate)


def noise_of_count(by_size: Mapping[int, Sequence[float]]) -> Noise | None:
    """Return the noise of a count. It has none, unless timing makes it differ between repeats."""
    return MEASURED if any(len(set(repeats)) > 1 for repeats in by_size.values()) else None


def growth_factor(by_size: Mapping[int, float]) -> Callable[[int], float]:
    """Return the function that gives, for a size, the ratio of a simulated time to that at the
    largest of `by_size`. A size at which the time is 0, because something else hid it, is left out.
    """
    positive = {n: value for n, value in by_size.items() if value > 0}
    if not positive:
        return lambda _: 1.0
    curve, last = fit_growth(positive, noise=None), positive[max(positive)]
    return lambda n: max(1.0, curve.at(n) / last)


def _repeats(by_size: Values) -> dict[int, list[float]]:
    # A difference of two measurements, such as the growth of memory, can be below 0 by chance.
    return {n: np.maximum(np.atleast_1d(by_size[n]), 0).tolist() for n in sorted(by_size)}


def _typical(repeats: Sequence[float]) -> float:
    """Return the mean of the repeats, without those that a disturbance has put far off."""
    middle = median(repeats)
    close = [value for value in repeats if middle / 1.5 <= value <= middle * 1.5]
    return middle if len(set(close)) < 2 else fmean(close)


def _guess(values: Mapping[int, float], reason: str) -> Curve:
    """Continue the slope between the last two sizes, or from a single size linearly."""
    points = [(n, value) for n, value in values.items() if value]
    if not points:  # the amount has ended, as when a line is no longer reached
        return Curve(lambda _: Amount.exactly(0.0), ONE, None, reason)
    (largest, last), slope = points[-1], 1.0
    if len(points) > 1:
        slope = exponent_between(*points[-2], largest, last)
    power = min(max(slope, 0.0), _MAX_GUESSED_POWER)

    def estimate(n: float) -> Amount:
        reach = n / largest
        # It may stop growing, or grow by one power more.
        ends = last, last * reach ** (power + 1)
        return Amount(min(ends), last * reach**power, max(ends), is_supported=False)

    shown = round(slope, 2)
    exponent = Exponent(shown, min(shown, 0.0), round(shown + 1, 2)) if len(points) > 1 else None
    return Curve(estimate, Order(round(power, 1)), exponent, reason)


def _name_if_whole_power(guess: Curve, values: Mapping[int, float], noise: Noise | None) -> Curve:
    """Return the growth of an amount that has begun at the second largest size, as NCCL's stagger
    may. Two values are too few for a fit, but their slope is hardly a whole number by chance.
    """
    if guess.exponent is None:
        return guess
    slope, (threshold, largest) = guess.exponent.value, values
    order = Order(round(slope))
    if order < ONE or abs(slope - order.power) > (0.02 if noise is None else 0.35):
        return guess
    curve = term(values[largest] / order.at(largest), order, spread=1.2)
    estimate = curve.estimate if noise is None else guess.estimate
    return Curve(estimate, order, guess.exponent, shares={order: 1.0}, threshold=threshold)


def _find_polynomial(values: Mapping[int, float], target: int) -> Curve | None:
    """Return the polynomial of at most the third degree that the largest sizes follow exactly."""
    points = [(n, Fraction(value)) for n, value in sorted(values.items(), reverse=True)]
    # Newton's form adds one point at a time. `product` is the polynomial that is 0 at all so far.
    factors, product = [points[0][1]], [Fraction(1)]

    def evaluate(polynomial: Sequence[Fraction], n: float) -> Fraction:
        return Fraction(sum(factor * int(n) ** power for power, factor in enumerate(polynomial)))

    def is_on_it(n: int, value: Fraction) -> bool:
        return abs(evaluate(factors, n) - value) <= _EXACT * value

    for degree in range(min(4, len(points) - 1)):
        # Any polynomial fits as many points as it has terms, so others have to confirm it.
        if all(is_on_it(*point) for point in points[degree + 1 : max(degree + 2, MIN_POINTS)]):
            break
        (previous, _), (n, value) = points[degree : degree + 2]
        zero = Fraction(0)
        pairs = zip([zero, *product], [*product, zero], strict=True)
        product = [raised - previous * same for raised, same in pairs]
        step = (value - evaluate(factors, n)) / evaluate(product, n)
        factors = [a + step * b for a, b in zip([*factors, zero], product, strict=True)]
    else:
        return None
    if factors[-1] <= 0 or (at_target := evaluate(factors, target)) <= 0:
        return None

    largest, last = points[0]
    terms = list(enumerate(factors))
    power = max(p for p, factor in terms if factor * target**p >= MIN_TERM_SHARE * at_target)
    agreeing = list(takewhile(lambda point: is_on_it(*point), points))
    return Curve(
        estimate=lambda n: Amount.exactly(max(0.0, float(evaluate(factors, n)))),
        order=Order(power),
        exponent=Exponent(float(power), float(power), float(power)),
        shares={Order(p): float(factor * largest**p / last) for p, factor in terms},
        threshold=agreeing[-1][0] if len(agreeing) < len(points) else None,
    )


def _make_points(
    values: Mapping[int, float], repeats: Mapping[int, Sequence[float]], noise: Noise
) -> tuple[Points, float]:
    """Return the values with their errors, and the unit by which they are divided."""
    sizes, quantum = tuple(values), noise.quantum
    means = np.array(list(values.values()), dtype=float)
    counts = np.array([len(repeats[n]) for n in sizes])
    quanta = np.array([quantum[n] if isinstance(quantum, Mapping) else quantum for n in sizes])
    # The variance of a single run, as the repeats of all sizes show it apart from counting.
    variance, is_repeated = noise.unrepeated**2, (counts > 1) & (means > 10 * quanta)
    if is_repeated.any():
        spreads = [
            (np.var(repeats[n], ddof=1) - step * fmean(repeats[n])) / fmean(repeats[n]) ** 2
            for n, step in compress(zip(sizes, quanta, strict=True), is_repeated)
        ]
        variance = max(0.0, float(np.average(spreads, weights=counts[is_repeated] - 1)))
    quanta = quanta / counts
    # A count of k samples has the variance k. The 0.35 makes that hold roughly for 0 as well.
    counting = quanta * (means + 0.35 * quanta) / (means + quanta) ** 2
    variances = variance / counts + noise.systematic**2 + counting
    # Drift is a random walk, which is pinned at the largest size.
    doublings = np.log2(sizes[-1] / np.array(sizes))
    covariance = np.diag(variances) + noise.drift**2 * np.minimum.outer(doublings, doublings)
    unit = float(means[-1] + quanta[-1])
    return Points(sizes, means / unit, quanta / unit, covariance), unit


class _Posterior:
    """The probabilities of all models for one amount."""

    def __init__(
        self,
        values: Mapping[int, float],
        repeats: Mapping[int, Sequence[float]],
        noise: Noise | None,
        target: int,
        fastest: Order | None,
    ) -> None:
        self._values, self._has_noise, self._target = values, noise is not None, target
        self._noise = noise or _NO_NOISE
        points, self._unit = _make_points(values, repeats, self._noise)
        self._fits, self._largest = Fits(points), points.sizes[-1]
        factors = _NOISE_FACTORS if self._has_noise else _MISFIT_FACTORS
        self._scales = np.array(list(factors))
        self._evidence = self._fits.log_evidence(self._scales) + np.log(list(factors.values()))
        # Whole numbers may match a formula by chance, if only a single further size confirms it.
        self._is_barely_confirmed = (self._fits.freedom < 2) & (self._fits.catalogue.firsts > 0)
        self._evidence[np.ix_(self._is_barely_confirmed, self._scales < 1)] = -np.inf
        if fastest is not None:
            self._evidence[self._fits.catalogue.powers[:, -1] > fastest.power] = -np.inf
        self._hypotheses = weigh(self._evidence + self._log_priors()[:, None], self._scales)

    def _log_priors(self) -> Floats:
        """Return the priors of the models, which depend on what the errors can imitate."""
        catalogue, shares = self._fits.catalogue, self._fits.factors[:, -1]
        powers, priors = catalogue.powers[:, -1], catalogue.priors.copy()
        if not self._has_noise:
            # A slight bend is rarely a faster power, unless that explains it much better.
            is_faster = (catalogue.powers[:, -2] > 0) & (powers > catalogue.powers[:, -2])
            priors[is_faster] *= np.clip(shares[is_faster] / 0.15, 0.01, 1.0) ** 2
        elif self._noise.drift:
            priors[(powers % 1 != 0) | (catalogue.logs[:, -1] > 0)] *= 0.05
            # Noise can pass for a faster term beside a slower one, but hardly for one alone.
            is_alone = np.clip(shares, 0.0, 1.0) ** 16
            priors *= np.where(powers > 1, 0.04 + 0.25 * is_alone, 1.0)
            priors[powers > 2] *= 0.03
            # Drift already allows for small jumps, and a cache explains no huge one.
            priors[catalogue.starts[:, -1] > catalogue.starts[:, -2]] *= 0.07
            priors[self._fits.is_jump & (shares > 0.65)] *= 0.1
            priors[(self._fits.factors[:, -2] < -0.03) & (catalogue.starts[:, -2] == 0)] *= 0.15
        return np.log(priors)

    def growth(self) -> Curve:
        """Return the likeliest growth."""
        best_by_order = self._likely_orders()
        order, row = next(iter(best_by_order.items()))
        model, sizes = self._fits.catalogue.models[row], self._fits.points.sizes
        misfits = np.abs(self._fits.residuals[row, model.first :])
        threshold = max(model.starts, default=sizes[model.first] if model.first else None)
        # A term that only one or two sizes show can follow them by chance.
        is_confirmed = threshold is None or threshold <= sizes[-MIN_POINTS]
        is_confirmed = is_confirmed and not self._is_barely_confirmed[row]
        is_exact = not self._has_noise and bool(misfits.max() < _EXACT) and is_confirmed
        estimate = cache(lambda n: self._estimate(row, n, is_exact))
        exponent = self._exponent(order, row, is_exact)

        # In small jobs, fixed costs overlap with the growing ones, so they follow a law less well.
        is_small = self._fits.points.values[model.first :] < 0.1
        does_fit = bool(np.all(misfits <= np.where(is_small, 3, 1) * _MAX_MISFIT))
        if self._has_noise:
            _, scales, weights = self._hypotheses
            does_fit = float(weights @ (scales > _MAX_NOISE_FACTOR)) < 0.5
        # An amount that falls behind at the last size has probably reached a limit.
        falls_behind = threshold == sizes[-1] and self._fits.factors[row, -1] < -_MAX_MISFIT
        if not self._has_noise and (not does_fit or (falls_behind and self._target > sizes[-1])):
            return _guess(self._values, NONE_FITS)
        if not does_fit:
            return as_guess(Curve(estimate, order, exponent, threshold=threshold))

        shares: dict[Order, float] = defaultdict(float)
        for part, factor in zip(model.orders[::-1], self._fits.factors[row][::-1], strict=False):
            shares[part] += float(factor)
        runners_up = list(best_by_order)[1:]
        others = {other: partial(self._value, best_by_order[other]) for other in runners_up}
        return Curve(estimate, order, exponent, None, others, shares, threshold)

    def _likely_orders(self) -> dict[Order, int]:
        """Return the likeliest orders of growth, the best first, each with its best model."""
        rows, _, weights = self._hypotheses
        by_model = np.bincount(rows, weights)
        likely = np.flatnonzero(by_model > 1e-3 * by_model.max())
        # All fractional powers between two whole ones count as one answer.
        groups: dict[Order, list[tuple[float, Order, int]]] = defaultdict(list)
        at_target = self._fits.terms_at(likely, self._target) * self._fits.factors[likely]
        for row, parts in zip(likely.tolist(), at_target.tolist(), strict=True):
            order = self._order_of(row, parts)
            group = Order(math.floor(order.power) + 0.5) if order.power % 1 else order
            groups[group].append((by_model[row], order, row))
        totals = {group: sum(weight for weight, *_ in groups[group]) for group in groups}
        ranked = sorted(totals, key=lambda group: -totals[group])
        least = _MIN_RELATIVE_ODDS * totals[ranked[0]]
        return dict(max(groups[group])[1:] for group in ranked if totals[group] >= least)

    def _order_of(self, row: int, parts: Sequence[float]) -> Order:
        """Return a model's fastest term that matters. `parts` are its terms at the target."""
        model = self._fits.catalogue.models[row]
        orders = model.orders
        shares = dict.fromkeys(orders, 0.0)
        for order, part in zip(orders, parts[-len(orders) :], strict=True):
            shares[order] += part / sum(parts)
        notable = [order for order in orders if shares[order] >= MIN_TERM_SHARE]
        order = max(notable, default=ONE)
        # A rank's number in a key adds a few digits, which is not what people mean by n log n.
        is_exact = np.abs(self._fits.residuals[row, model.first :]).max() < _EXACT
        if order.power and shares.get(Order(order.power), 0.0) > 0.5 and not is_exact:
            return Order(order.power)
        return Order(round(order.power, 1), order.logs)

    def _value(self, row: int, n: float) -> float:
        terms = self._fits.terms_at(np.array([row]), n)[0]
        return max(0.0, self._unit * float(terms @ self._fits.factors[row]))

    def _estimate(self, row: int, n: float, is_exact: bool) -> Amount:
        """Return the value of the model in `row`, in a range that covers all hypotheses."""
        value = self._value(row, n)
        if is_exact:
            return Amount.exactly(value)
        if not value:  # the model has not begun, or has ended
            return Amount(0.0, 0.0, max(self._values.values()), is_supported=False)
        rows, scales, weights = self._hypotheses
        terms = self._fits.terms_at(rows, n)
        values = np.maximum(np.sum(terms * self._fits.factors[rows], axis=1), 1e-12)
        variances = np.einsum("hi,hij,hj->h", terms, self._fits.covariance[rows], terms)
        # Clean measurements do not show that no cache ends beyond them.
        drifts = np.maximum(self._noise.drift * np.maximum(scales, 1.0), _MIN_DRIFT)
        doublings = max(0.0, math.log2(n / self._largest))
        errors = np.sqrt(np.abs(variances) * (scales / values) ** 2 + drifts**2 * doublings)
        spread = np.minimum(errors, 2.0)[:, None] * _NORMAL_QUANTILES
        logs = (np.log(self._unit * values)[:, None] + spread).ravel()
        weights = np.repeat(weights, len(_NORMAL_QUANTILES)) / len(_NORMAL_QUANTILES)
        log_low, log_high = quantiles(logs, weights, (0.05, 0.95))
        probability = weights @ (np.abs(logs - math.log(value)) <= math.log(_MAX_ERROR))
        low, high = min(value, math.exp(log_low)), max(value, math.exp(log_high))
        # Without noise, a change at the last size is real, but could be the start of anything.
        has_just_changed = (
            self._fits.catalogue.starts[row, -1] == self._largest
            and abs(self._fits.factors[row, -1]) > _MAX_MISFIT
            and not self._has_noise
        )
        is_supported = probability >= _MIN_PROBABILITY and not has_just_changed
        return Amount(low, value, high, bool(is_supported))

    def _exponent(self, order: Order, row: int, is_exact: bool) -> Exponent | None:
        """Return the p of the models a + b·nᵖ, over the sizes that the best model describes."""
        catalogue, sizes = self._fits.catalogue, self._fits.points.sizes
        model = catalogue.models[row]
        if is_exact:
            slope = order.slope(max(2, sizes[model.first]), sizes[-1])
            return Exponent(slope, slope, slope)
        first = model.first
        if model.starts:
            first = min(sizes.index(max(model.starts)), len(sizes) - MIN_POINTS)
        is_wanted = catalogue.is_free_power & (catalogue.firsts == first)
        if order == ONE or first not in catalogue.firsts:  # a + 0·nᵖ would fit with any p
            is_wanted = catalogue.is_free_power & np.isinf(catalogue.starts[:, -2])
        evidence = np.where(is_wanted[:, None], self._evidence, -np.inf)
        if not np.isfinite(evidence).any():
            return None
        rows, _, weights = weigh(evidence, self._scales)
        low, value, high = quantiles(catalogue.powers[rows, -1], weights, (0.01, 0.5, 0.99))
        return Exponent(value, round(low - POWER_STEP / 2, 2), round(high + POWER_STEP / 2, 2))


def fit_sum(by_size: Values, noise: Noise, orders: Collection[Order]) -> dict[Order, float]:
    """Return the factors of the likeliest sum of some of `orders`, none of which is subtracted.
    This is for a file that stores a curve in that form.
    """
    repeats = _repeats(by_size)
    values = {n: _typical(each) for n, each in repeats.items()}
    if not any(values.values()):
        return {}
    if not noise.quantum and not all(values.values()):  # a value of 0 has been rounded
        noise = noise._replace(quantum=min(filter(None, values.values())))
    points, unit = _make_points(values, repeats, noise)
    fits, scales = Fits(points), np.array(list(_NOISE_FACTORS))
    evidence = np.logaddexp.reduce(
        fits.log_evidence(scales) + np.log(list(_NOISE_FACTORS.values())), axis=1
    )
    allowed = {
        row: evidence[row] + math.log(model.prior)
        for row, model in enumerate(fits.catalogue.models)
        if set(model.orders) <= set(orders) and not model.first and not model.starts
        if fits.factors[row].min() >= 0
    }
    if not allowed:
        return {ONE: fmean(values.values())}
    best = max(allowed, key=allowed.__getitem__)
    terms = zip(fits.catalogue.models[best].orders[::-1], fits.factors[best][::-1], strict=False)
    return {order: unit * float(share) / order.at(points.sizes[-1]) for order, share in terms}
