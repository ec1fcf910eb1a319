"""Finds the ranks that block a job, from flight-recorder dumps.

One stuck rank soon stops every group. Each rank waits in its oldest open call, for the ranks that
have not come to it or have only queued it. The culprits are where these waits end: at a rank with
no open call or no dump, at one whose call has ended on its partners, or at a collective in which
all members wait. If they end nowhere, the ranks wait for each other.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cached_property

from emucoll.harness.diagnosis.diagnose import clock
from emucoll.harness.diagnosis.diagnose.call_findings import (
    Suspicion,
    explain_all_waiting,
    find_mismatch,
    format_call,
    suspect,
)
from emucoll.harness.diagnosis.diagnose.call_index import NEED_ALL_RANKS, CallIndex
from emucoll.harness.diagnosis.diagnose.deadlocks import explain_deadlock
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import Dumps, Group, RecordedCall
from emucoll.harness.diagnosis.diagnose.late_ranks import find_late_ranks
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

_MAX_LINES = 3
_NO_OPEN_CALL = "no open call"


class Collectives:
    """What the dumps of a job show."""

    def __init__(self, dumps: Dumps, nranks: int, initializing: frozenset[int]) -> None:
        """Index the calls of a job of `nranks` ranks. `initializing` are the ranks that wait in a
        communicator's initialization, which no dump shows.
        """
        self._initializing, self._all_dumps = initializing, dumps
        self._index = CallIndex(dumps.by_rank, nranks)
        self._dumps = self._index.dumps
        self.stale_ranks = self._index.stale_ranks
        """The ranks whose dump is left out, since it was taken earlier than the others'."""
        self.stuck_in = self._index.stuck_in
        """The oldest open call of each rank that has one."""

    @property
    def has_completed_calls(self) -> bool:
        """Whether some call is known to have ended, from its entry or from `pg_status`."""
        statuses = (
            status for dump in self._dumps.values() for status in dump.counters.all_statuses
        )
        return self._index.has_ended_entries or any(status.completed > 0 for status in statuses)

    def events(self) -> Iterator[Event]:
        """Yield one event for each rank with a dump: the call in which it waits, or that it has no
        open call. The event of a stale dump is not confirmed.
        """
        for rank, dump in self._all_dumps.by_rank.items():
            call, is_stale = self.stuck_in.get(rank), rank in self.stale_ranks
            unix_s = call.created_s if call else dump.last_s
            yield Event(
                kind=EventKind.WAITS if call else EventKind.PROGRESS,
                what=call.name if call else "an older dump" if is_stale else _NO_OPEN_CALL,
                rank=rank,
                time_s=clock.from_unix_time(unix_s) if unix_s else None,
                line=self._quote(rank, call),
                is_confirmed=not is_stale,
            )

    def findings(self) -> list[Finding]:
        """Return the findings about ranks that block the job, or else about ranks that were
        late.
        """
        suspicions = [*self._check_groups(), *self._check_peers()]
        # Nobody waits in a call that is only queued, so such calls count last.
        suspicions = list(filter(self._is_awaited, suspicions)) or [
            suspicion.amend(certain=False) for suspicion in suspicions
        ]
        if self.stuck_in and not (suspicions or self._initializing):
            suspicions = explain_deadlock(self._index)
        return list(map(self._with_lines, suspicions or find_late_ranks(self._index)))

    def unused_group_among(self, ranks: frozenset[int]) -> Group | None:
        """Return a group without any call that has several of these ranks. They may be making its
        communicator, and waiting there for one of them.
        """
        used: set[Group] = set()
        for dump in self._all_dumps.by_rank.values():
            used.update(call.group for call in dump.calls)
            used.update(
                group for group, status in dump.counters.statuses.items() if status.enqueued > 0
            )
        unused = (group for group in self._all_dumps.groups.values() if group not in used)
        return next((group for group in unused if len(ranks.intersection(group.members)) > 1), None)

    @cached_property
    def _signature_counts(self) -> Counter[object]:
        return Counter(call.signature for dump in self._dumps.values() for call in dump.calls)

    def _is_awaited(self, suspicion: Suspicion) -> bool:
        """Return False if all calls behind a suspicion are only queued."""
        return suspicion.finding.kind is Kind.NEVER_RETURNED or any(
            not call.is_open or self._index.waits_in(rank, call)
            for rank, call in suspicion.calls.items()
        )

    def _check_groups(self) -> Iterator[Suspicion]:
        """Check each group's first open collective, or else its last if that may have failed."""
        for group, by_number in self._index.collectives.items():
            open_numbers = [
                number
                for number, calls in by_number.items()
                if any(call.is_open for call in calls.values())
            ]
            calls = by_number[min(open_numbers, default=max(by_number))]
            may_block = open_numbers or not any(call.is_complete for call in calls.values())
            if may_block and (suspicion := self._check_collective(group, calls)):
                yield suspicion.amend(certain=False) if group.counts_batches else suspicion

    def _check_collective(self, group: Group, calls: dict[int, RecordedCall]) -> Suspicion | None:
        """Find who blocks a collective, whose calls are given by rank. Return None if nobody does,
        or if the cause lies in another call.
        """
        members, sample = self._index.members(group), next(iter(calls.values()))
        waiting = {rank: call for rank, call in calls.items() if call.is_open}
        if (mismatch := find_mismatch(calls, len(members), self._signature_counts)) is not None:
            # The calls differ. That is a certain cause only if some rank still waits.
            return mismatch if waiting else mismatch.amend(certain=False)
        no_dump = {rank for rank in members if rank not in self._dumps}
        without_entry = members - no_dump - calls.keys()
        # A rank that has entered and has no entry for it has finished the collective.
        finished = {rank for rank in without_entry if self._index.has_entered(rank, sample)}
        has_completed = bool(finished) or any(call.is_complete for call in calls.values())
        absent = without_entry - finished
        all_have_begun = has_completed and sample.operation.startswith(NEED_ALL_RANKS)
        if all_have_begun:  # so dumps that do not tell are of ranks that have finished, too
            absent = {rank for rank in absent if self._index.has_entered(rank, sample) is False}
        entered = (
            f"{len(members) - len(absent) - len(no_dump)} of {len(members)} ranks entered the call"
        )
        if no_dump:
            entered += f" ({len(no_dump)} left no dump)"
        if idle := {rank for rank in absent - self._initializing if rank not in self.stuck_in}:
            # A collective that has ended anywhere may just be newer than the others' dumps.
            return self._blame_idle(idle, calls, entered, bool(waiting) and not has_completed)
        is_queued = not all(self._index.waits_in(rank, call) for rank, call in waiting.items())
        if absent or (is_queued and not all_have_begun):
            return None  # some rank is stuck in an earlier call, so the cause lies there
        if no_dump and not has_completed:
            if waiting:
                return suspect(Kind.NO_TRACE, no_dump, calls, entered)
            return self._blame_ranks_without_dump(no_dump, calls, entered)
        if waiting.keys() == members:
            return self._blame_unlisted_members(calls) or explain_all_waiting(calls, entered)
        if not waiting:
            return None
        return suspect(
            Kind.NEVER_RETURNED,
            waiting,
            calls,
            f"{entered}. It has finished on all ranks except {format_ranks(waiting)}",
        )

    def _blame_ranks_without_dump(
        self, no_dump: set[int], calls: dict[int, RecordedCall], entered: str
    ) -> Suspicion:
        """Blame ranks without a dump for a collective of gloo, which retires a call that failed
        like any other. If its ranks went on to further calls, only their last one can have failed.
        """
        last_calls = {rank: self._dumps[rank].calls[-1] for rank in calls}
        if any(last_calls[rank] is call for rank, call in calls.items()):
            return suspect(Kind.NO_DUMP, no_dump, calls, entered)
        first = min(last_calls.values(), key=lambda call: call.created_s)
        same = {rank: call for rank, call in last_calls.items() if call.name == first.name}
        return suspect(Kind.NO_DUMP, no_dump, same, f"it is the last call of {format_ranks(same)}")

    def _blame_idle(
        self, idle: set[int], calls: dict[int, RecordedCall], entered: str, is_blocked: bool
    ) -> Suspicion:
        """Blame the ranks that are absent from a collective and have no open call."""
        sample = next(iter(calls.values()))
        evidence = (
            f"{entered}. {format_ranks(idle).capitalize()} did not, and had no other open call"
        )
        certain = is_blocked and all(self._index.is_surely_absent(rank, sample) for rank in idle)
        if any(self._index.has_entered(rank, sample) is None for rank in idle):
            evidence = (
                f"{entered}. {format_ranks(idle).capitalize()} either did not, or finished it and "
                "kept no entry"
            )
        elif hasty := [rank for rank in calls if self._dumps[rank].has_skipped_unrecorded_call]:
            evidence += (
                f". Before this call, {format_ranks(hasty)} made fewer sends and receives than "
                "usual"
            )
            cause = "skipped a send or receive that another rank waits for"
            return suspect(Kind.OTHER_COLLECTIVE, hasty, calls, evidence).amend(cause=cause)
        elif len(calls) == 1 and len(idle) == len(self._dumps) - 1 > 2:
            cause = "made a call that the other ranks never made"
            return suspect(Kind.OTHER_COLLECTIVE, calls, calls, evidence).amend(cause=cause)
        elif self._may_wait_unrecorded(calls):
            evidence += ". A rank could be waiting in a send or receive, which gloo does not record"
            certain = False
        return suspect(Kind.NEVER_CAME, idle, calls, evidence, certain)

    def _may_wait_unrecorded(self, calls: dict[int, RecordedCall]) -> bool:
        """Return whether an idle rank may be waiting in a send or receive of gloo: the job makes
        such calls, or another rank is idle too and could be its peer.
        """
        dumps = [self._dumps[rank] for rank in calls]
        several_are_idle = len(self._dumps) - len(self.stuck_in) > 1
        return any(dump.is_gloo_only for dump in dumps) and (
            several_are_idle or any(dump.has_unrecorded_calls for dump in dumps)
        )

    def _blame_unlisted_members(self, calls: dict[int, RecordedCall]) -> Suspicion | None:
        """Blame idle ranks for the first collective of a gloo subgroup. Its members are known only
        by their calls, so any rank that is in some subgroup may be one that never came.
        """
        sample = next(iter(calls.values()))
        if sample.number != 1 or sample.group.members:
            return None
        in_subgroup = {rank for rank, dump in self._dumps.items() if dump.has_unnamed_group}
        if not (idle := in_subgroup - self.stuck_in.keys()):
            return None
        evidence = (
            f"{format_ranks(calls)} entered the call, but gloo does not list the other members of "
            "the group"
        )
        return suspect(Kind.NEVER_CAME, idle, calls, evidence)

    def _check_peers(self) -> Iterator[Suspicion]:
        """Blame the peers of open sends and receives that have no open call or no dump. That is
        never certain: such calls are not numbered by pair, so the peer may have finished its side.
        """
        for rank in self.stuck_in:
            blamed = set()
            for call in self._dumps[rank].calls:
                peer = call.peer if call.is_open and call.is_p2p else None
                if peer is None or peer in self.stuck_in or peer in blamed:
                    continue
                blamed.add(peer)
                if peer not in self._initializing:
                    kind = Kind.NEVER_CAME if peer in self._dumps else Kind.NO_TRACE
                    yield suspect(kind, [peer], {rank: call}, f"rank {rank} waits for rank {peer}")

    def _with_lines(self, suspicion: Suspicion) -> Finding:
        """Return the finding with lines from the dumps of its first suspects and of a witness."""
        finding, calls = suspicion
        suspects = sorted(rank for rank in finding.ranks if rank in self._dumps)[: _MAX_LINES - 1]
        witnesses = sorted(calls.keys() - finding.ranks)[:1]
        lines = (self._quote(rank, calls.get(rank)) for rank in (*suspects, *witnesses))
        return finding._replace(lines=tuple(lines))

    def _quote(self, rank: int, call: RecordedCall | None) -> SourceLine:
        """Return a call of a rank in words, or else where the rank stands."""
        dump = self._all_dumps.by_rank[rank]
        if call := call or self.stuck_in.get(rank):
            state = "not completed" if call.is_open else "ended"
            text = f"{call.name}, {state}: {format_call(call)}"
        else:
            text = "older than the other dumps" if rank in self.stale_ranks else _NO_OPEN_CALL
            if dump.calls and dump.has_ended_entries:
                text += f"; the last call was {dump.calls[-1].name}"
        return SourceLine(dump.file, None, text)
