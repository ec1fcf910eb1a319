"""The time that a profile may take, and what a larger simulation would take of it."""

import math
from collections.abc import Callable, Sequence
from time import monotonic

from emucoll.harness.results.analysis.curves import exponent_between

_MAX_COST_EXPONENT = 3.0
"""The growth of a simulation in which every rank goes through all pairs of ranks."""


class Budget:
    """A time limit, of which each stage of a profile may use a share. It begins when it is made."""

    def __init__(self, total_s: float = math.inf, clock: Callable[[], float] = monotonic) -> None:
        """`clock` returns seconds. Pass a CPU clock to ignore other load on the machine."""
        self.total_s, self._clock, self._began_s = total_s, clock, clock()

    @property
    def used_s(self) -> float:
        """The time that has counted so far."""
        return self._clock() - self._began_s

    def left_s(self, share: float = 1.0) -> float:
        """Return the time that is left until `share` of the budget is used."""
        return share * self.total_s - self.used_s


def predict_cost(costs: Sequence[tuple[int, float]], n: int, min_cost: float = 0.0) -> float:
    """Return the time or the memory of simulating `n` ranks, from the last two pairs of a size and
    its cost. Return 0 until a cost exceeds `min_cost`, below which it is mostly noise.
    """
    if len(costs) < 2 or costs[-1][1] <= min_cost:
        return 0.0
    (smaller, smaller_cost), (last, last_cost) = costs[-2:]
    # A cost that rises out of the noise would seem to grow without bounds.
    exponent = exponent_between(smaller, max(smaller_cost, min_cost / 4), last, last_cost)
    return float(last_cost * (n / last) ** min(max(1.0, exponent), _MAX_COST_EXPONENT))
