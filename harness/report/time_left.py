"""Estimates how long something will still take, from how it has gone so far.

The stages of a run rarely go at one pace: ranks are let in a few at a time, buffers fill, and other
programs come and go. The mean pace is slow to notice that, and the pace of the latter half of the
time swings with every hiccup. The estimate is the geometric mean of the estimates from both.

This module is pure: it gets times and shares, and returns seconds.
"""

from bisect import bisect_right
from dataclasses import dataclass, field
from operator import itemgetter

MIN_SHARE_TO_ESTIMATE = 0.05
"""The share that must be done before the time left is estimated."""
EARLY_ESTIMATE_S, EARLY_ESTIMATE_SHARE = 10.0, 0.03
"""After EARLY_ESTIMATE_S seconds the smaller share EARLY_ESTIMATE_SHARE suffices."""
MAX_WARMUP_SHARE = 0.6
"""The largest share of the elapsed time that is ignored as warm-up.

The warm-up (connecting, filling buffers) lasts until the first recorded step, and is left out of
the mean pace. A longer one is counted, because the few steps since then may have arrived in one
burst and say nothing about the pace.
"""
MIN_SHARE_STEP = 0.002
"""Smaller steps are not kept, because a run of hours reports a hundred thousand of them."""


@dataclass(slots=True)
class TimeLeft:
    """Estimates the time left of one piece of work that began at `began_s`. All times, in seconds,
    are by the same clock.
    """

    began_s: float
    _steps: list[tuple[float, float]] = field(default_factory=list)
    """Pairs of a time and the share that was done by then, both growing."""

    def note(self, now_s: float, share: float) -> None:
        """Record that this share of the work, 0 to 1, is done at `now_s`."""
        _, last_share = self._steps[-1] if self._steps else (self.began_s, 0.0)
        # Tiny steps are dropped to save memory, and a step that took no time gives no pace.
        if share >= last_share + MIN_SHARE_STEP and now_s > self.began_s:
            self._steps.append((now_s, share))

    def left_s(self, now_s: float) -> float | None:
        """Return the seconds from now until all of the work is done, or None while too little is
        done for an estimate. It is also None if no progress was recorded for much longer than the
        rest should have taken.
        """
        if not self._steps:
            return None
        at_s, share = self._steps[-1]  # the latest report: its time, and the share that was done
        passed_s = at_s - self.began_s
        # After a long time a smaller share is enough for an estimate.
        min_share = MIN_SHARE_TO_ESTIMATE if passed_s < EARLY_ESTIMATE_S else EARLY_ESTIMATE_SHARE
        if share < min_share:
            return None
        # The mean pace is measured from the first step, unless the warm-up was most of the time.
        first_s, first_share = self._steps[0]
        if first_s - self.began_s > MAX_WARMUP_SHARE * passed_s:
            first_s, first_share = self.began_s, 0.0
        mean_pace = (share - first_share) / (at_s - first_s)
        # The mean pace is slow to notice a change, and that of the latter half of the time swings
        # with every hiccup, so their geometric mean is used.
        late_pace = (share - self._share_at(at_s - passed_s / 2)) / (passed_s / 2)
        pace = (mean_pace * late_pace) ** 0.5
        estimated_s = max(0.0, 1.0 - share) / pace
        since_report_s = now_s - at_s
        if since_report_s > 2 * estimated_s + 1.0:  # long overdue
            return None
        return max(0.0, estimated_s - since_report_s)

    def _share_at(self, when_s: float) -> float:
        """Return the share that was done at `when_s`, as if it had grown evenly between the
        recorded steps.
        """
        steps = [(self.began_s, 0.0), *self._steps]
        after = bisect_right(steps, when_s, key=itemgetter(0))
        (from_s, from_share), (until_s, until_share) = steps[after - 1], steps[after]
        return from_share + (until_share - from_share) * (when_s - from_s) / (until_s - from_s)
