"""Explains a hang in which every rank that is awaited has an open call itself.

Nothing here is certain: all suspects wait, and sends and receives are not numbered by pair, so a
peer that lacks the matching call may have finished it.
"""

from collections import defaultdict
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.call_findings import (
    MAX_LISTED,
    Suspicion,
    format_call,
    suspect,
)
from emucoll.harness.diagnosis.diagnose.call_index import CallIndex
from emucoll.harness.diagnosis.diagnose.findings import Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import Group, RecordedCall
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks


def explain_deadlock(index: CallIndex) -> list[Suspicion]:
    """Return the suspicions of the first explanation that fits. Some rank must be waiting."""
    transfers = _Transfers(index)
    return (
        list(transfers.stuck_pairs())
        or list(transfers.mismatches())
        or list(transfers.oldest_unanswered())
        or [_explain_order_of_groups(index)]
    )


class _Transfers:
    """The sends and receives in which ranks wait."""

    def __init__(self, index: CallIndex) -> None:
        self._index = index
        self._running: defaultdict[int, list[tuple[int, RecordedCall]]] = defaultdict(list)
        """The peers and calls of each rank's oldest open batch."""
        self._open: defaultdict[tuple[Group, int, int], list[RecordedCall]] = defaultdict(list)
        """All open calls, also the queued ones, by group, rank and peer."""
        for rank in index.stuck_in:
            for call in index.dumps[rank].calls:
                if call.is_open and call.is_p2p and (peer := call.peer) is not None:
                    self._open[call.group, rank, peer].append(call)
                    if index.waits_in(rank, call):
                        self._running[rank].append((peer, call))

    def _answers(self, rank: int, peer: int, call: RecordedCall) -> list[RecordedCall]:
        """Return the peer's open receives for a send, or its open sends for a receive."""
        calls = self._open.get((call.group, peer, rank), ())
        return [other for other in calls if other.is_send != call.is_send]

    def _is_served(self, rank: int, peer: int, call: RecordedCall) -> bool:
        return any(
            answer.elements == call.elements and self._index.waits_in(peer, answer)
            for answer in self._answers(rank, peer, call)
        )

    def stuck_pairs(self) -> Iterator[Suspicion]:
        """Yield the pairs that wait in matching calls, of which one needs nobody else. The other
        may be held up by a further part of its batch, but then this one would have finished.
        """
        for rank, running in self._running.items():
            if all(self._is_served(rank, peer, call) for peer, call in running):
                peer, call = running[0]
                evidence = (
                    f"{format_ranks([rank, peer])} wait for each other in a send and a receive "
                    "that match"
                )
                calls = {rank: call, peer: self._answers(rank, peer, call)[0]}
                yield suspect(Kind.NOBODY_RETURNED, calls, calls, evidence)

    def mismatches(self) -> Iterator[Suspicion]:
        """Yield the pairs that wait for each other in calls that do not match: both send, both
        receive, or the sizes differ.
        """
        for rank, running in self._running.items():
            for peer, call in running:
                answers = self._answers(rank, peer, call)
                if rank > peer or any(answer.elements == call.elements for answer in answers):
                    continue
                candidates = answers or self._open.get((call.group, peer, rank), [])
                if candidates and self._index.waits_in(peer, candidates[0]):
                    calls = {rank: call, peer: candidates[0]}
                    sides = (f"rank {side} called {format_call(calls[side])}" for side in calls)
                    kind = Kind.OTHER_SIZE if answers else Kind.OTHER_COLLECTIVE
                    yield suspect(kind, calls, calls, "; ".join(sides))

    def oldest_unanswered(self) -> Iterator[Suspicion]:
        """Yield the rank with the oldest call for which the peer has not even queued an answer. If
        the peer has finished its side, that rank's GPU has stopped, and before all others.
        """
        unanswered = [
            (call.created_s, rank, peer, call)
            for rank, running in self._running.items()
            for peer, call in running
            if not self._answers(rank, peer, call)
        ]
        if unanswered:
            _, rank, peer, call = min(unanswered, key=lambda transfer: transfer[:2])
            evidence = (
                f"every rank that others wait for is waiting too. Rank {peer} has no open call "
                f"that matches this call of rank {rank}, so it has either finished or skipped its "
                "side"
            )
            yield suspect(Kind.NEVER_RETURNED, [rank], {rank: call}, evidence)


def _explain_order_of_groups(index: CallIndex) -> Suspicion:
    """Blame the ranks that wait in the group of which the smallest share is waiting."""
    waiting: defaultdict[Group, dict[int, RecordedCall]] = defaultdict(dict)
    for rank, call in index.stuck_in.items():
        waiting[call.group][rank] = call
    sizes = {group: max(1, len(index.members(group))) for group in waiting}
    emptiest = min(waiting, key=lambda group: len(waiting[group]) / sizes[group])
    waits = [f"{format_ranks(waiting[group])} in {group}" for group in list(waiting)[:MAX_LISTED]]
    evidence = f"every rank that others wait for is waiting too ({'; '.join(waits)})"
    kind = Kind.OTHER_ORDER if len(waiting) > 1 else Kind.NOBODY_RETURNED
    return suspect(kind, waiting[emptiest], waiting[emptiest], evidence)
