"""Amounts as functions of the number of ranks, and arithmetic that keeps their ranges.

`growth.fit_growth` makes such curves from data. Nothing is fitted here.
"""

import math
import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

CONSTANT = "constant"
NONE_FITS, NOT_ENOUGH_SIZES, ALL_ZERO = "none fits", "not enough sizes", "0"
"""What stands in place of a law where there is none."""
MIN_TERM_SHARE = 0.03
"""The share of a value from which on a term counts for its growth."""
_WHOLE_POWERS = {0.0: "", 1.0: "n", 2.0: "n²", 3.0: "n³", 4.0: "n⁴"}


class Order(NamedTuple):
    """The growth n^power × (log n)^logs. Orders compare as they grow."""

    power: float = 0.0
    logs: int = 0

    def at(self, n: float) -> float:
        """Return the value of this term."""
        return float(n**self.power * math.log2(n) ** self.logs)

    def times(self, other: Order) -> Order:
        """Return the growth of a product."""
        return Order(round(self.power + other.power, 2), self.logs + other.logs)

    def slope(self, smaller: int, larger: int) -> float:
        """Return the exponent between two sizes. For `n log n`, it is a little above 1."""
        return exponent_between(smaller, self.at(smaller), larger, self.at(larger))

    @property
    def law(self) -> str:
        """The growth as results name it, such as `n log n` or `n^1.5`."""
        power = _WHOLE_POWERS.get(self.power, f"n^{self.power:g}")
        logs = {0: "", 1: "log n"}.get(max(0, self.logs), f"(log n)^{self.logs}")
        return f"{power} {logs}".strip() or CONSTANT


ONE, LINEAR, QUADRATIC, CUBIC = Order(0), Order(1), Order(2), Order(3)
ORDERS = {
    order.law: order for order in (ONE, Order(0, 1), LINEAR, Order(1, 1), QUADRATIC, Order(2, 1))
}
"""The growth that a gate can allow, by its name, from slow to fast."""


def exponent_between(n1: float, value1: float, n2: float, value2: float) -> float:
    """Return the exponent p of the curve c·nᵖ through (`n1`, `value1`) and (`n2`, `value2`)."""
    return math.log(value2 / value1) / math.log(n2 / n1)


class Amount(NamedTuple):
    """An amount at one size. With a probability of 0.9, it lies between `low` and `high`."""

    low: float
    value: float
    high: float
    is_supported: bool = True
    """If false, the data do not tell the amount within a factor of 3."""

    @classmethod
    def exactly(cls, value: float) -> Amount:
        """Return an amount that is known."""
        return cls(value, value, value)

    def times(self, other: Amount) -> Amount:
        """Return the product of two amounts whose errors are independent."""
        value = self.value * other.value
        is_supported = self.is_supported and other.is_supported
        if min(self.low, other.low) <= 0:
            return Amount(0.0, value, self.high * other.high, is_supported)
        below = math.hypot(math.log(self.value / self.low), math.log(other.value / other.low))
        above = math.hypot(math.log(self.high / self.value), math.log(other.high / other.value))
        return Amount(value / math.exp(below), value, value * math.exp(above), is_supported)

    def scaled_to(self, value: float) -> Amount:
        """Return another amount that is as uncertain as this one."""
        if self.low == self.high or not self.value:
            return Amount(value, value, value, self.is_supported)
        low, high = self.low / self.value, self.high / self.value
        return Amount(low * value, value, high * value, self.is_supported)


MAX_UNSUPPORTED_SHARE = 0.1
"""The share of a sum that may rest on no fit, for the sum to count as supported."""


def add_up(parts: Iterable[Amount]) -> Amount:
    """Return the sum of amounts whose errors are independent."""
    parts = list(parts)
    value = sum(part.value for part in parts)
    unsupported = sum(part.value for part in parts if not part.is_supported)
    return Amount(
        low=value - math.hypot(*(part.value - part.low for part in parts)),
        value=value,
        high=value + math.hypot(*(part.high - part.value for part in parts)),
        is_supported=unsupported <= MAX_UNSUPPORTED_SHARE * value,
    )


class Exponent(NamedTuple):
    """The exponent of the growing part of an amount, with its 95 % interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True)
class Curve:
    """An amount as a function of the number of ranks."""

    estimate: Callable[[float], Amount]
    order: Order
    """The growth of its fastest term that matters."""
    exponent: Exponent | None
    failure: str | None = None
    """Why there is no law, such as NONE_FITS. The curve is then only a guess."""
    alternatives: Mapping[Order, Callable[[float], float]] = field(default_factory=dict)
    """Other orders that fit about as well, the likeliest first, each with its own values."""
    shares: Mapping[Order, float] = field(default_factory=dict)
    """Each term's share of the value at the largest size. One that is subtracted is negative."""
    threshold: int | None = None
    """The size from which on the amount behaves as it does at the largest, if it has changed."""

    @property
    def law(self) -> str:
        """The growth as results name it, or else why it has no name."""
        return self.failure or self.order.law

    @property
    def orders(self) -> list[Order]:
        """All orders that fit, the best first."""
        return [] if self.failure else [self.order, *self.alternatives]

    @property
    def formula(self) -> str:
        """The terms that matter at the largest size, the largest first, such as `n² + n`."""
        shown = [order for order, share in self.shares.items() if share >= MIN_TERM_SHARE]
        shown.sort(key=lambda order: -self.shares[order])
        return " + ".join("1" if order == ONE else order.law for order in shown) or self.law

    def at(self, n: float) -> float:
        """Return the likeliest value for `n` ranks."""
        return self.estimate(n).value

    def times(self, other: Curve) -> Curve:
        """Return the product of two amounts."""
        exponent = None
        if self.exponent is not None and other.exponent is not None:
            exponent = Exponent(*map(operator.add, self.exponent, other.exponent, strict=True))
        return Curve(
            lambda n: self.estimate(n).times(other.estimate(n)),
            self.order.times(other.order),
            exponent,
            self.failure or other.failure,
        )


def term(factor: float, order: Order = ONE, spread: float = 1.0) -> Curve:
    """Return the curve `factor × order`. The truth may be `spread` times as large or as small."""

    def estimate(n: float) -> Amount:
        value = factor * order.at(n)
        return Amount(value / spread, value, value * spread)

    # This is the change of the exponent that has the same effect over a thousandfold growth.
    margin = round(math.log(spread, 1000), 2)
    return Curve(estimate, order, Exponent(order.power, order.power - margin, order.power + margin))


def as_guess(curve: Curve, failure: str = NONE_FITS) -> Curve:
    """Return a curve that may decide what to look at, but that supports no figure."""

    def estimate(n: float) -> Amount:
        return curve.estimate(n)._replace(is_supported=False)

    return Curve(estimate, curve.order, curve.exponent, failure, threshold=curve.threshold)
