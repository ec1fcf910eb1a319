"""Lines up the calls of all ranks: where each rank waits, and how far it has come in each group.

The CPU runs ahead of the GPU, so a stuck rank has many open calls. It waits in the oldest of them;
the later ones are only queued.
"""

from collections import defaultdict

from emucoll.harness.diagnosis.diagnose.flight_recorder import (
    DEFAULT_GROUP,
    Dump,
    Group,
    RecordedCall,
)

NEED_ALL_RANKS = (
    "all_reduce",
    "allreduce",
    "all_gather",
    "_all_gather",
    "_reduce_scatter",
    "reduce_scatter",
    "barrier",
)
"""Prefixes of the collectives that cannot complete on any rank before all have entered."""


class CallIndex:
    """The calls of all ranks that have left a dump."""

    def __init__(self, dumps: dict[int, Dump], nranks: int) -> None:
        """Index the dumps, by rank, of a job of `nranks` ranks."""
        self._nranks = nranks
        self._last_numbers: defaultdict[Group, dict[int, int]] = defaultdict(dict)
        """The number of each rank's last collective, as its entries show it."""
        for rank, dump in dumps.items():
            for call in dump.calls:
                if not call.is_p2p:
                    self._last_numbers[call.group][rank] = call.number
            for group, number in dump.counters.last_numbers.items():
                self._last_numbers[group][rank] = number
        self.has_ended_entries = any(dump.has_ended_entries for dump in dumps.values())
        self.stale_ranks = self._find_stale_ranks(dumps)
        self.dumps = {rank: dump for rank, dump in dumps.items() if rank not in self.stale_ranks}
        self._reopen_failed_calls()
        self._close_unretired_calls()
        self._ranks_that_may_wait: set[int] = set()
        self._close_completed_batches()
        self.collectives: defaultdict[Group, dict[int, dict[int, RecordedCall]]] = defaultdict(dict)
        """By group, number and rank."""
        self.stuck_in: dict[int, RecordedCall] = {}
        """The oldest open call of each rank that has one."""
        for rank, dump in self.dumps.items():
            for call in dump.calls:
                if call.is_open:
                    self.stuck_in.setdefault(rank, call)
                # Where numbers cannot be compared, each rank's first open collective is the same.
                if not call.is_p2p and (call.is_open or not call.group.counts_batches):
                    number = 0 if call.group.counts_batches else call.number
                    self.collectives[call.group].setdefault(number, {}).setdefault(rank, call)

    def members(self, group: Group) -> set[int]:
        """Return a group's ranks. If the dumps do not list them, these are all ranks for the
        default group, and otherwise those that have ever called it.
        """
        if group.description == DEFAULT_GROUP and not group.members:
            return set(range(self._nranks))
        return set(group.members or self._last_numbers[group])

    def waits_in(self, rank: int, call: RecordedCall) -> bool:
        """Return whether a rank's open call is its oldest, or in one batch with the oldest."""
        oldest = self.stuck_in[rank]
        return (call.group, call.number, call.is_p2p) == (
            oldest.group,
            oldest.number,
            oldest.is_p2p,
        )

    def has_entered(self, rank: int, call: RecordedCall) -> bool | None:
        """Return whether a rank has made its call of the same collective as `call`, or None if its
        dump does not tell. A call that the dump lacks may have completed, or been overwritten.
        """
        dump, group = self.dumps[rank], call.group
        if group.counts_batches:
            return True if rank in self.collectives[group].get(0, ()) else None
        if (last := self._last_numbers[group].get(rank)) is not None and last >= call.number:
            return True
        if dump.has_ended_entries and (last is not None or not dump.has_wrapped):
            return False
        if (status := dump.counters.statuses.get(group)) is not None:
            if group.has_p2p and status.enqueued not in (-1, call.number - 1, call.number):
                return None  # it is the number of a send or receive
            return status.enqueued >= call.number
        if dump.counters.other_statuses is None:
            return False if self.has_ended_entries and not dump.has_wrapped else None
        if any(
            group.has_p2p or other.enqueued >= call.number for other in dump.counters.other_statuses
        ):
            return None
        return False

    def is_surely_absent(self, rank: int, call: RecordedCall) -> bool:
        """Return whether an idle rank's dump proves that it has not come to a collective, and
        waits for nothing else.
        """
        if rank in self._ranks_that_may_wait or self.has_entered(rank, call) is not False:
            return False
        # Without finished entries, a dump that lags further may have been taken earlier.
        status = self.dumps[rank].counters.statuses.get(call.group)
        return (
            self.has_ended_entries or status is None or max(0, status.enqueued) + 1 >= call.number
        )

    def _find_stale_ranks(self, dumps: dict[int, Dump]) -> set[int]:
        """Return the ranks whose dump was taken earlier than the others': it lacks a collective
        that has succeeded elsewhere, which it cannot have without them.
        """
        # For each group, find the last collective that needs all ranks and has succeeded somewhere.
        succeeded: dict[Group, int] = {}
        for rank, dump in dumps.items():
            for call in dump.calls:
                # gloo does not record success, but two later calls of the same rank imply it.
                last_number = self._last_numbers[call.group].get(rank, 0)
                went_on = not call.is_open and call.number + 1 < last_number
                if (call.is_complete or went_on) and call.operation.startswith(NEED_ALL_RANKS):
                    succeeded[call.group] = max(call.number, succeeded.get(call.group, 0))
        return {
            rank
            for group, number in succeeded.items()
            for rank, last in self._last_numbers[group].items()
            if last < number
            and not group.counts_batches
            and not _status_has(dumps[rank], group, number)
        }

    def _reopen_failed_calls(self) -> None:
        """Mark each rank's last collective as open if some member of the group never entered it.
        This is needed for gloo, which retires a call that failed like any other.
        """
        # For each group, find the number of the last collective that all ranks with a dump entered.
        entered_by_all = {}
        for group, last_numbers in self._last_numbers.items():
            ranks = (rank for rank in self.members(group) if rank in self.dumps)
            entered_by_all[group] = min((last_numbers.get(rank, 0) for rank in ranks), default=0)
        for rank, dump in self.dumps.items():
            if not dump.calls or (last := dump.calls[-1]).is_open:
                continue
            if not (last.is_complete or last.is_p2p) and last.number > entered_by_all[last.group]:
                self._mark_last_call(rank, is_open=True)

    def _close_unretired_calls(self) -> None:
        """Close a gloo collective that is the last call of all its members, with equal arguments.
        gloo wakes the caller before it retires the entry, so a dump that a healthy job takes right
        after a collective may still show it as open.
        """
        ranks_by_call: defaultdict[tuple[Group, int, object], set[int]] = defaultdict(set)
        for rank, dump in self.dumps.items():
            if dump.is_gloo_only and dump.calls:
                last = dump.calls[-1]
                ranks_by_call[last.group, last.number, last.signature].add(rank)
        for (group, number, _), ranks in ranks_by_call.items():
            # The members of a subgroup are known only once they have made a call.
            are_known = number > 1 or group.members or group.description == DEFAULT_GROUP
            if are_known and ranks == self.members(group):
                for rank in ranks:
                    self._mark_last_call(rank, is_open=False)

    def _mark_last_call(self, rank: int, is_open: bool) -> None:
        *earlier, last = self.dumps[rank].calls
        calls = [*earlier, last._replace(is_open=is_open)]
        self.dumps[rank] = self.dumps[rank]._replace(calls=calls)

    def _close_completed_batches(self) -> None:
        """Close the sends and receives that completed batches have left in dumps of only the active
        entries. One alone looks like an isend that is still open, but batches leave them on both
        sides.
        """
        leftovers = {
            (call.group, rank, call.peer, call.is_send)
            for rank, dump in self.dumps.items()
            for call in dump.calls
            if call.may_have_ended
        }
        for rank in {rank for _, rank, _, _ in leftovers}:
            dump = self.dumps[rank]
            calls = [
                call._replace(is_open=False)
                if call.may_have_ended
                and (
                    call.group.has_p2p_batches
                    or (call.group, call.peer, rank, not call.is_send) in leftovers
                )
                else call
                for call in dump.calls
            ]
            self.dumps[rank], statuses = dump._replace(calls=calls), dump.counters.all_statuses
            if not statuses or any(status.enqueued != status.completed for status in statuses):
                self._ranks_that_may_wait.add(rank)


def _status_has(dump: Dump, group: Group, number: int) -> bool:
    return group in dump.counters.statuses and dump.counters.statuses[group].enqueued >= number
