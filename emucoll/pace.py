"""Predicts how long a simulation will take, from the pace at which it gets through its ranks.

Ranks that do the same thing take their turns in the order of their numbers. If a few seconds have
covered only a few hundred of them, the others will be no quicker.
"""

from collections import deque
from collections.abc import Callable

_WINDOW_S, _WINDOWS = 1.0, 4
"""One slow window proves nothing, since a rank may have built a table for all."""


class Pace:
    """Follows the running rank over the CPU time of a simulation."""

    def __init__(self, nranks: int, running_rank: Callable[[], int | None]) -> None:
        """`running_rank` returns None between the turns of ranks."""
        self._nranks, self._running_rank = nranks, running_rank
        self._next_s = 0.0
        self._last: tuple[float, int] | None = None
        self._predictions_s = deque([0.0], maxlen=_WINDOWS)

    def least_remaining_s(self, now_s: float) -> float:
        """Return the time that the later ranks need at the quickest recent pace, or 0 if the ranks
        have not run in order.
        """
        if now_s >= self._next_s:
            self._next_s = now_s + _WINDOW_S
            if (rank := self._running_rank()) is not None:
                before_s, before = self._last or (now_s, rank)
                rank_s = (now_s - before_s) / (rank - before) if rank > before else 0.0
                self._predictions_s.append(rank_s * (self._nranks - rank))
                self._last = now_s, rank
        return min(self._predictions_s)
