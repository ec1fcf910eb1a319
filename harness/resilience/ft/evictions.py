"""Find healthy replicas that views left out, usually because the join timeout is shorter than a
step. Pure.
"""

from collections.abc import Sequence
from itertools import pairwise, takewhile
from statistics import median_low

from emucoll.harness.resilience.ft.exchanges import Process, find_absences, was_absent
from emucoll.harness.resilience.ft.schema import Evictions
from emucoll.harness.resilience.ft.time_accounting import Interval
from emucoll.harness.resilience.ft.tracker import History

MIN_LASTING_STEPS = 2
"""The fewest steps at a job's end that must leave replicas out for that to count as lasting."""


def count_evictions(history: History) -> int:
    """Count how often a replica was a member of one view and missing from the next, although no
    fault had taken it away between the two.
    """
    absences = find_absences(history.disturbances)
    return sum(
        not was_absent(absences, replica, before.at_s, view.at_s)
        for before, view in pairwise(history.views)
        for replica in set(before.replicas) - set(view.replicas)
    )


def summarize_evictions(intervals: Sequence[Interval], history: History) -> Evictions | None:
    """Return how many committed steps left out healthy replicas, or None if no step did.

    A replica counts as healthy from a step that it took part in until its next loss, so one that
    returns and waits to be taken in is not counted.
    """
    absences = find_absences(history.disturbances)
    # For each healthy process (replica, incarnation): when its latest step as a member began.
    last_member_at_s: dict[Process, float] = {}
    left_out = []  # for each committed step, the number of healthy replicas that it left out
    for interval in intervals:
        if interval.step is None:  # the rest of a failed job, after its last commit
            break
        last_member_at_s.update(dict.fromkeys(interval.members, interval.begin_s))
        missing = last_member_at_s.keys() - set(interval.members)
        for process in missing:
            replica, _ = process
            if was_absent(absences, replica, last_member_at_s[process], interval.end_s):
                del last_member_at_s[process]  # it is missing because of a fault
        missing_but_healthy = missing & last_member_at_s.keys()
        left_out.append(len(missing_but_healthy))
    if not any(left_out):
        return None
    # Evictions are lasting if the job ends with an unbroken run of steps that left replicas out.
    lasting = list(takewhile(lambda count: count > 0, reversed(left_out)))
    is_lasting = len(lasting) >= MIN_LASTING_STEPS
    return Evictions(
        steps=sum(count > 0 for count in left_out),
        most=max(left_out),
        lasting_from_step=len(left_out) - len(lasting) if is_lasting else None,
        lasting_replicas=median_low(lasting) if is_lasting else None,
    )
