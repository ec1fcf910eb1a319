"""Calculates how far the ranks of a run are, and how long the current stage will still take.

This module is pure: it gets counts and times, and returns shares and seconds.
"""

from collections.abc import Mapping

from emucoll.harness.report.time_left import TimeLeft
from emucoll.harness.runtime.ranks.state import ADMISSION, START_SKEW
from emucoll.harness.runtime.state_machine import Stage

NOT_STARTED = (ADMISSION, START_SKEW)
"""The phases of ranks that have not been let in yet."""
STARTED_SHARE, CHECKED_IN_SHARE, FORMED_SHARE = 0.4, 0.3, 0.3
"""The shares of a rank's formation that count as done when it is let in, has checked in, and has
formed. With these the whole grows most evenly, through a store and through a root.
"""
STAGGER_PHASE, STAGGERED_WEIGHT = "bootstrap.delay", 0.5
"""The phase in which NCCL's ranks sleep before they check in, and how much such a rank counts as
started. It has opened its listeners but has yet to connect. Ranks reach this phase in a burst, and
if they counted in full, the first estimates would be too short by a third or more.
"""


def formed_share(
    nranks: int, phases: Mapping[str, int], checked_in: int, formed: int, together: bool
) -> float:
    """Return which share of the ring formation's work is done. `phases` has the number of ranks in
    each phase; `checked_in` and `formed` count the ranks that have come so far.

    A worker lets its ranks in a few at a time, and a rank does much of its work at once then. So a
    rank counts in three parts: when it has started, has checked in, and has formed.

    With `together`, all ranks start at once, as on a cluster, or form at once, as with a root that
    answers nobody until all have checked in. Then a rank counts as one half when it has checked in,
    and as one when it has formed.
    """
    if together:
        return (checked_in + formed) / (2 * nranks)
    started: float = sum(phases.values()) - sum(phases.get(phase, 0) for phase in NOT_STARTED)
    # A rank that sleeps in NCCL's stagger has yet to connect, and counts as only partly started.
    started -= (1 - STAGGERED_WEIGHT) * phases.get(STAGGER_PHASE, 0)
    return (
        STARTED_SHARE * started + CHECKED_IN_SHARE * checked_in + FORMED_SHARE * formed
    ) / nranks


def share_with_groups(gathered: float, done: int, nranks: int, has_groups: bool) -> float:
    """Return which share is done of everything that follows the formation. `gathered` is the share
    of the AllGathers. Process groups come after them, if the run has any; how long groups take is
    not known beforehand, so they count as half. `done` is the number of ranks that have finished.
    """
    return (gathered + done / nranks) / 2 if has_groups else gathered


class StageTimeLeft:
    """Estimates the time left of each stage of a run, one stage after the other."""

    def __init__(self) -> None:
        """Begin without a stage: a stage begins when its time left is first asked for."""
        self._stage: Stage | None = None
        self._time_left = TimeLeft(0.0)

    def left_s(self, stage: Stage, share: float, now_s: float) -> float | None:
        """Return the seconds that `stage` will still take if `share` of it is done, or None while
        too little is done for an estimate.
        """
        if stage is not self._stage:  # a new stage is estimated from scratch
            self._stage, self._time_left = stage, TimeLeft(now_s)
        if share >= 1:
            return 0.0
        self._time_left.note(now_s, share)
        return self._time_left.left_s(now_s)
