"""Finds the ranks that came late to a collective, from flight-recorder dumps."""

from collections.abc import Iterator
from itertools import pairwise
from statistics import median_low

from emucoll.harness.diagnosis.diagnose.call_findings import Suspicion, suspect
from emucoll.harness.diagnosis.diagnose.call_index import CallIndex
from emucoll.harness.diagnosis.diagnose.findings import Kind

MIN_LATE_S = 1.0
"""A shorter delay may be a difference between the hosts' clocks."""


def find_late_ranks(index: CallIndex) -> Iterator[Suspicion]:
    """Yield a finding for each rank that entered a collective at least `MIN_LATE_S` after the
    median of its group. Time in which it was blocked in its previous call does not count.
    """
    median_entry_s, last_entry_s = {}, {}
    for group, by_number in index.collectives.items():
        for number, calls in by_number.items():
            entries_s = [call.created_s for call in calls.values()]
            median_entry_s[group, number] = median_low(entries_s)
            last_entry_s[group, number] = max(entries_s)
    for rank, dump in index.dumps.items():
        for previous, call in pairwise(dump.calls):
            # It is unknown for how long a send or receive without a time of completion has blocked.
            is_unknown = previous.is_p2p and not previous.completed_s
            if call.is_p2p or call.group.counts_batches or is_unknown:
                continue
            # The previous call may have blocked the rank until the last rank entered it.
            all_entered_s = last_entry_s.get((previous.group, previous.number), 0.0)
            unblocked_s = max(previous.completed_s, all_entered_s)
            late_s = call.created_s - max(unblocked_s, median_entry_s[call.group, call.number])
            if late_s >= MIN_LATE_S:
                evidence = (
                    f"rank {rank} entered the call {late_s:.1f} s after the others, according to "
                    "its host's clock"
                )
                # Date the finding to when the others began to wait.
                awaited = call._replace(created_s=call.created_s - late_s)
                yield suspect(Kind.LATE, [rank], {rank: awaited}, evidence)
