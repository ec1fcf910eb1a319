"""The time that a profile may take."""

import math
from collections.abc import Callable
from time import monotonic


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
