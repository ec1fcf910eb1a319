"""The result of many equal rounds, without simulating each of them.

A round without noise is linear in the max-plus algebra: a rank's time after the round is the
largest of the times that its neighbours had before it, each plus a fixed weight. Over many rounds,
a rank's time is determined by the longest of all paths that lead to it through the rounds. The
cycle with the largest weight per round sets the pace, and a path can stay in such a cycle for any
number of rounds.

The method subtracts the pace from every round's weight. The longest path that touches such a cycle
is then a lower bound, provided that it needs no more rounds than there are. The longest path with
any number of rounds is an upper bound. If the two are equal the answer is exact, and only then is
it returned. If all ranks are alike, the slowest path keeps moving in one direction, so it is
treated as a cycle in a frame of reference that moves with it.

This module is pure.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.sim.kernels import Array, Kernel, read_only

Floats = npt.NDArray[np.float64]
CYCLE_ROUNDS = (1, 2)
"""The lengths, in rounds, of the cycles that are tried as the one that sets the pace: a rank with
itself, and a rank with its neighbour in turns.
"""
_MAX_SWEEPS = 64
"""The most passes over all ranks in the search for the longest paths."""
_ROUNDING_OF_MEAN = 1e-6
"""A generous bound on the relative rounding error of a mean of weights."""


class Hop(NamedTuple):
    """The timing of one message of an exchange."""

    line: int
    """The line on which it travels: from rank - line to rank."""
    latency_s: Floats
    """The latency to each rank, in seconds."""
    busy_s: float | Floats
    """How long the message keeps the network interface of all senders busy, or that of each."""


class Band(NamedTuple):
    """The effect of one or more rounds on the ranks' times, as a band matrix of the max-plus
    algebra: `weights[r, reach + k]` is the time from rank r - k before the rounds to rank r after
    them, or -inf where the one does not affect the other.
    """

    reach: int
    weights: Floats

    def moving_along(self, k: int) -> Band:
        """Return the band as seen by an observer that moves `k` ranks on with every round, for
        ranks that are all alike.
        """
        n, reach = len(self.weights), self.reach + abs(k)
        weights = _no_effect(n, reach)
        first = reach - self.reach - k
        weights[:, first : first + 2 * self.reach + 1] = self.weights
        return Band(reach, weights)

    def then(self, other: Band) -> Band:
        """Return the effect of these rounds followed by those of `other`."""
        n, reach = len(self.weights), self.reach + other.reach
        weights = _no_effect(n, reach)
        for k in range(2 * other.reach + 1):
            before = np.roll(self.weights, k - other.reach, axis=0)
            part = weights[:, k : k + 2 * self.reach + 1]
            np.maximum(part, before + other.weights[:, k, None], out=part)
        return Band(reach, weights)


def _no_effect(n: int, reach: int) -> Floats:
    """Return the weights of a band in which no rank affects any. They are stored by columns, since
    numpy is slow on many short rows.
    """
    return np.full((n, 2 * reach + 1), -np.inf, order="F")


def band(exchanges: Sequence[Sequence[Hop]], send_s: Floats, recv_s: Floats) -> Band | None:
    """Return the effect of one round, or None if an exchange may find the network interface still
    busy with the one before. In each exchange a rank writes all its messages, then reads all;
    `send_s` and `recv_s` are the CPU seconds of one write and one read on each rank.
    """
    n = len(send_s)
    whole = Band(0, np.zeros((n, 1)))
    for hops in exchanges:
        reach = max((abs(hop.line) for hop in hops), default=0)
        weights = _no_effect(n, reach)
        weights[:, reach] = len(hops) * send_s
        left = np.zeros(n)
        for number, hop in enumerate(hops, start=1):
            left = np.maximum(left, number * send_s) + hop.busy_s
            part = weights[:, reach + hop.line]
            np.maximum(part, np.roll(left, hop.line) + hop.latency_s, out=part)
            weights += recv_s[:, None]
        if np.any(left > weights[:, reach] + send_s):
            return None
        whole = whole.then(Band(reach, weights))
    return whole


def predict(round_band: Band, times: int, starts: Floats, same: float) -> tuple[int, Floats] | None:
    """Return how many of the next `times` rounds can be predicted, and the ranks' times after them,
    if the ranks begin at `starts`. All rounds can be predicted, except for a last one that does not
    complete a cycle. Returns None where no exact answer is known. Weights that differ by `same` or
    less count as equal.
    """
    reach, weights = round_band
    if np.all(np.max(weights, axis=0) <= np.min(weights, axis=0) + same):
        along = int(weights[0].argmax()) - reach  # ranks that the slowest path moves per round
        found = _predict_cycles(round_band.moving_along(along), times, starts, same)
        return None if found is None else (times, np.roll(found, along * times))
    turn = round_band
    for unit in CYCLE_ROUNDS:
        if unit > 1:
            turn = turn.then(round_band)
        found = _predict_cycles(turn, times // unit, starts, same)
        if found is not None:
            return times // unit * unit, found
    return None


def _predict_cycles(turn: Band, times: int, starts: Floats, same: float) -> Floats | None:
    """Return the ranks' times after `times` repetitions of `turn`, or None where no exact answer is
    known.
    """
    own = turn.weights[:, turn.reach]
    pace = float(own.max())
    weights = turn.weights - pace
    if _has_simple_cycle_above(Band(turn.reach, weights), 2 * same + _ROUNDING_OF_MEAN * pace):
        return None  # the search would only use up its sweeps
    upper, length = starts.copy(), np.zeros(len(starts), dtype=np.int64)
    by_distance, tolerance, steps = read_only(weights.T), np.array([same]), weights.size
    if not _SEARCH.run(upper, length, by_distance, tolerance, steps=steps):
        return None  # a longer cycle than those tried sets the pace
    # A path can spend its spare rounds at these ranks without falling behind the pace, so the paths
    # through them give the lower bound.
    waits = own >= pace - same
    lower = np.where(waits, upper, -np.inf)
    if not _SEARCH.run(lower, length, by_distance, tolerance, steps=steps):
        return None
    if length.max() > times or not np.all(lower >= upper - same):
        return None
    return lower + times * pace


def _has_simple_cycle_above(turn: Band, mean_s: float) -> bool:
    """Return whether a cycle that is quick to find has a mean weight above `mean_s`: one that goes
    around the ring in equal steps, or back and forth between two ranks.
    """
    reach, weights = turn
    for k in range(1, reach + 1):
        forth, back = weights[:, reach + k], weights[:, reach - k]
        if max(forth.mean(), back.mean(), np.max(forth + np.roll(back, k)) / 2) > mean_s:
            return True
    return False


def _find_longest_paths(
    times: Array, length: Array, weights: Array, tolerance: Array, _number: int
) -> int:
    """Find the longest paths of any length to each rank, and return False if they keep growing.
    `times` gets the paths' durations, and `length` the number of bands that each path passes.
    `weights` are those of a `Band`, transposed. Times that differ by `tolerance[0]` or less count
    as equal.
    """
    n, reach, same = len(times), len(weights) // 2, tolerance[0]
    for _ in range(_MAX_SWEEPS):
        settled = True
        # Sweep up and then down, so that a path in either direction crosses many ranks at once.
        for number in range(2 * n):
            r = number if number < n else 2 * n - 1 - number
            for k in range(-reach, reach + 1):
                other = r - k
                if not 0 <= other < n:  # a division for every rank would take most of the time
                    other %= n
                time = times[other] + weights[reach + k][r]
                if time > times[r] + same:
                    times[r] = time
                    length[r] = length[other] + 1
                    settled = False
        if settled:
            return True
    return False


_SEARCH = Kernel(_find_longest_paths, step_s=0.7e-6)
"""Its steps are the weights."""
