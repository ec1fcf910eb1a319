"""Finds the ranks that block collectives, from flight-recorder dumps.

One stuck rank soon stops every group. So a rank that is missing from a collective is blamed only if
it waits for nothing itself, and a group only if none of its ranks is stuck in an earlier call.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import pairwise
from statistics import median_low

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import (
    DEFAULT_GROUP,
    Call,
    Dump,
    Dumps,
    Group,
)
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

MIN_LATE_S = 1.0
"""A shorter delay may be a difference between the hosts' clocks."""
_MAX_LISTED = 4
"""The highest number of groups, or of differing calls, in one sentence of evidence."""
_EQUAL_INPUT_COLLECTIVES = (
    "all_reduce",
    "allreduce",
    "broadcast",
    "reduce",
    "_all_gather_base",
    "_reduce_scatter_base",
    "all_gather_into",
)
"""Prefixes of the collectives to which all ranks must pass the same number of elements."""
_NEED_ALL_RANKS = (
    "all_reduce",
    "allreduce",
    "all_gather",
    "_all_gather",
    "_reduce_scatter",
    "barrier",
)
"""Prefixes of the collectives that cannot complete on any rank before all have entered."""


def _make_finding(
    kind: Kind, ranks: Iterable[int], calls: Iterable[Call], evidence: str, certain: bool = False
) -> Finding:
    """Return a finding against `ranks`. Its phase and time are those of the earliest of `calls`."""
    first = min(calls, key=lambda call: call.created_s)
    number = "" if first.is_p2p else f" #{first.number}"
    phase = f"{first.operation}{number} of {first.group}"
    # Name the call site unless the evidence has it; an unknown one is "", which is in any text.
    site = f" (called at {first.call_site})" if first.call_site not in evidence else ""
    since = f"{datetime.fromtimestamp(first.created_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
    evidence = f"dumps, {phase}{site}: {evidence}"
    return Finding(kind, frozenset(ranks), phase, evidence, certain, since)


class Collectives:
    """The calls of all ranks that have left a dump."""

    def __init__(self, dumps: Dumps, nranks: int, initializing: frozenset[int]) -> None:
        """Index the calls of a job of `nranks` ranks. `initializing` are the ranks that wait in a
        communicator's initialization, which no dump shows.
        """
        self._initializing = initializing
        self._nranks = nranks
        self._groups = dumps.groups.values()
        self._used_groups = {call.group for dump in dumps.by_rank.values() for call in dump.calls}
        self._last_collective_number: defaultdict[Group, dict[int, int]] = defaultdict(dict)
        """The number of each rank's last collective."""
        for rank, dump in dumps.by_rank.items():
            for call in dump.calls:
                if not call.is_p2p:
                    self._last_collective_number[call.group][rank] = call.number
        self.stale_ranks = self._find_stale_ranks(dumps.by_rank)
        self._dumps = self._with_failed_calls_open(
            {rank: dump for rank, dump in dumps.by_rank.items() if rank not in self.stale_ranks}
        )
        self._calls: defaultdict[Group, dict[int, dict[int, Call]]] = defaultdict(dict)
        """Collectives by group, number and rank."""
        self._signature_counts = Counter[object](
            call.signature for dump in self._dumps.values() for call in dump.calls
        )
        self.stuck_in: dict[int, Call] = {}
        """The first open call of each rank that has one."""
        for rank, dump in self._dumps.items():
            for call in dump.calls:
                if call.is_open:
                    self.stuck_in.setdefault(rank, call)
                if not call.is_p2p:
                    self._calls[call.group].setdefault(call.number, {}).setdefault(rank, call)

    def _find_stale_ranks(self, dumps: dict[int, Dump]) -> set[int]:
        """Return the ranks whose dump was taken earlier than the others': it lacks a collective
        that has succeeded elsewhere, which it cannot have without them.
        """
        # For each group, find the last collective that needs all ranks and has succeeded somewhere.
        succeeded: dict[Group, int] = {}
        for rank, dump in dumps.items():
            for call in dump.calls:
                # gloo does not record success, but two later calls of the same rank imply it.
                last_number = self._last_collective_number[call.group].get(rank, 0)
                went_on = not call.is_open and call.number + 1 < last_number
                if (call.is_complete or went_on) and call.operation.startswith(_NEED_ALL_RANKS):
                    succeeded[call.group] = max(call.number, succeeded.get(call.group, 0))
        return {
            rank
            for group, number in succeeded.items()
            for rank, last in self._last_collective_number[group].items()
            if last < number
        }

    def _with_failed_calls_open(self, dumps: dict[int, Dump]) -> dict[int, Dump]:
        """Mark each rank's last collective as open if some member of the group never entered it,
        and return `dumps`. This is needed for gloo, which retires a call that timed out like any
        other.
        """
        # For each group, find the number of the last collective that all ranks with a dump entered.
        entered_by_all = {}
        for group, last_numbers in self._last_collective_number.items():
            numbers = (last_numbers.get(rank, 0) for rank in self._members(group) if rank in dumps)
            entered_by_all[group] = min(numbers, default=0)
        for rank, dump in dumps.items():
            if not dump.calls:
                continue
            *earlier, last = dump.calls
            if not (last.is_complete or last.is_p2p) and last.number > entered_by_all[last.group]:
                dumps[rank] = dump._replace(calls=[*earlier, last._replace(is_open=True)])
        return dumps

    def findings(self) -> list[Finding]:
        """Return the findings about ranks that block the job, or else about ranks that were
        late.
        """
        findings = [finding for group in self._calls if (finding := self._check_group(group))]
        findings += self._check_p2p()
        # Ranks wait, but for no idle rank and no initialization, so they wait for each other.
        if self.stuck_in and not (findings or self._initializing):
            return [self._explain_deadlock()]
        return findings or list(self._late_ranks())

    def _members(self, group: Group) -> set[int]:
        """Return a group's ranks. If the dumps do not list them, these are all ranks for the
        default group, and otherwise those that have ever called it.
        """
        if group.description == DEFAULT_GROUP and not group.members:
            return set(range(self._nranks))
        return set(group.members or self._last_collective_number[group])

    def _idle_gloo_ranks(self) -> list[int]:
        """Return the ranks that are in some gloo subgroup and have no open call."""
        in_subgroup = (rank for rank, dump in self._dumps.items() if dump.has_unnamed_group)
        return [rank for rank in in_subgroup if rank not in self.stuck_in]

    def _check_group(self, group: Group) -> Finding | None:
        """Find who blocks the group's first open collective, or else its last one if that may have
        failed. Return None if nobody does, or if the cause lies in another group.
        """
        by_number = self._calls[group]
        open_numbers = [
            number
            for number in by_number
            if any(call.is_open for call in by_number[number].values())
        ]
        number = min(open_numbers, default=max(by_number))
        calls, members = by_number[number], self._members(group)
        has_completed = any(call.is_complete for call in calls.values())
        if has_completed and not open_numbers:
            return None
        # Sort the members: without a dump, not yet in this collective (absent), or waiting in it.
        no_dump = {rank for rank in members if rank not in self._dumps}
        last_numbers = self._last_collective_number[group]
        absent = {rank for rank in members - no_dump if last_numbers.get(rank, -1) < number}
        waiting = {rank for rank, call in calls.items() if call.is_open}
        entered = f"{len(calls)} of {len(members)} ranks entered"
        if no_dump:
            entered += f", {len(no_dump)} left no dump"
        if (mismatch := _find_mismatch(calls, len(members), self._signature_counts)) is not None:
            # The calls differ. That is a certain cause only if some rank still waits.
            return mismatch._replace(certain=mismatch.certain and bool(waiting))
        # Absent ranks that wait for nothing else are to blame.
        if idle := {rank for rank in absent - self._initializing if rank not in self.stuck_in}:
            evidence = f"{entered}; {format_ranks(idle)} did not, with no other call open"
            # A collective that has ended anywhere may just be newer than the others' dumps.
            certain = bool(waiting) and not has_completed
            several_are_idle = len(self._dumps) - len(self.stuck_in) > 1
            if several_are_idle and any(self._dumps[rank].is_gloo_only for rank in calls):
                evidence += "; gloo records no send or receive, in which one may wait for another"
                certain = False
            return _make_finding(Kind.NEVER_CAME, idle, calls.values(), evidence, certain)
        if absent or any(self.stuck_in[rank] is not calls[rank] for rank in waiting):
            return None  # some rank is stuck in an earlier call, so the cause lies there
        # All ranks with a dump have entered, so suspect those without one.
        if no_dump and not has_completed:
            kind = Kind.NO_TRACE if waiting else Kind.NO_DUMP
            return _make_finding(kind, no_dump, calls.values(), entered)
        if waiting == members:
            # If a dump lists no members, they are known only by their calls. So in the first
            # collective an idle rank may be a member that never came.
            if number == 1 and not group.members and (suspects := self._idle_gloo_ranks()):
                ranks = format_ranks(waiting)
                evidence = f"{ranks} entered, and gloo does not list the other members"
                return _make_finding(Kind.NEVER_CAME, suspects, calls.values(), evidence)
            return _explain_all_waiting(calls, entered, members_are_listed=bool(group.members))
        if not waiting:
            return None
        # The collective has ended on some ranks, so those that still wait in it are to blame.
        evidence, certain = f"{entered}; it has ended on all others", has_completed and not no_dump
        return _make_finding(Kind.NEVER_RETURNED, waiting, calls.values(), evidence, certain)

    def _check_p2p(self) -> Iterator[Finding]:
        """Yield a finding for each open send or receive whose peer has no open call, or one that
        does not match. None is certain: such calls are not numbered by pair, so the peer may have
        finished its side.
        """
        for rank, dump in self._dumps.items():
            for call in dump.calls:
                peer = call.peer if call.is_open and call.is_p2p else None
                if peer is None:
                    continue
                if peer not in self.stuck_in:
                    kind = Kind.NEVER_CAME if peer in self._dumps else Kind.NO_TRACE
                    evidence = f"rank {rank} waits for rank {peer}"
                    yield _make_finding(kind, ranks=[peer], calls=[call], evidence=evidence)
                elif rank < peer:  # check each pair once
                    yield from self._check_p2p_pair(rank, call, peer)

    def _check_p2p_pair(self, rank: int, call: Call, peer: int) -> Iterator[Finding]:
        """Yield a finding if `peer` also waits for `rank`, but in no call that matches `call`: both
        send, both receive, or the sizes differ.
        """
        open_calls = (other for other in self._dumps[peer].calls if other.is_open)
        in_group = (other for other in open_calls if other.group is call.group)
        peer_calls = [other for other in in_group if other.peer == rank]
        is_send = call.operation.startswith("send")
        opposite = [other for other in peer_calls if other.operation.startswith("send") != is_send]
        if peer_calls and not any(other.elements == call.elements for other in opposite):
            peer_call = (opposite or peer_calls)[0]
            evidence = f"rank {rank}: {_format_call(call)}; rank {peer}: {_format_call(peer_call)}"
            kind = Kind.OTHER_SIZE if opposite else Kind.OTHER_COLLECTIVE
            yield _make_finding(kind, [rank, peer], [call, peer_call], evidence)

    def unused_group_among(self, ranks: frozenset[int]) -> Group | None:
        """Return a group without any call that has several of these ranks. They may be making its
        communicator, and waiting there for one of them.
        """
        unused = (group for group in self._groups if group not in self._used_groups)
        return next((group for group in unused if len(ranks.intersection(group.members)) > 1), None)

    def _explain_deadlock(self) -> Finding:
        """Explain a hang in which every awaited rank is itself waiting in another call. The ranks
        blamed are those in the group of which the smallest share is waiting.
        """
        waiting: defaultdict[Group, list[int]] = defaultdict(list)
        for rank, call in self.stuck_in.items():
            waiting[call.group].append(rank)
        sizes = {group: max(1, len(self._members(group))) for group in waiting}
        emptiest = min(waiting, key=lambda group: len(waiting[group]) / sizes[group])
        listed = list(waiting)[:_MAX_LISTED]
        waits = [f"{format_ranks(waiting[group])} in {group}" for group in listed]
        evidence = f"every rank that is awaited waits itself: {'; '.join(waits)}"
        kind = Kind.OTHER_ORDER if len(waiting) > 1 else Kind.NOBODY_RETURNED
        ranks = waiting[emptiest]
        return _make_finding(kind, ranks, [self.stuck_in[rank] for rank in ranks], evidence)

    def _late_ranks(self) -> Iterator[Finding]:
        """Yield a finding for each rank that entered a collective at least `MIN_LATE_S` after the
        median of its group. Time in which it was blocked in its previous call does not count.
        """
        median_entry_s, last_entry_s = {}, {}
        for group, by_number in self._calls.items():
            for number, calls in by_number.items():
                entries_s = [call.created_s for call in calls.values()]
                median_entry_s[group, number] = median_low(entries_s)
                last_entry_s[group, number] = max(entries_s)
        for rank, dump in self._dumps.items():
            for previous, call in pairwise(dump.calls):
                if call.is_p2p:
                    continue
                # The previous call may have blocked the rank until the last rank entered it.
                all_entered_s = last_entry_s.get((previous.group, previous.number), 0.0)
                unblocked_s = max(previous.completed_s, all_entered_s)
                late_s = call.created_s - max(unblocked_s, median_entry_s[call.group, call.number])
                if late_s >= MIN_LATE_S:
                    evidence = f"rank {rank} came {late_s:.1f} s after the others, by its own clock"
                    # Date the finding to when the others began to wait.
                    awaited = call._replace(created_s=call.created_s - late_s)
                    yield _make_finding(Kind.LATE, [rank], [awaited], evidence)


def _format_call(call: Call) -> str:
    site = f" at {call.call_site}" if call.call_site else ""
    return f"{call.operation} of {call.elements:,} × {call.dtypes}{site}"


def _explain_all_waiting(calls: dict[int, Call], entered: str, members_are_listed: bool) -> Finding:
    """Explain a collective that is open on all its ranks and has no proven mismatch. `calls` are by
    rank, and `entered` is the beginning of the evidence. The finding can be certain only if the
    dumps list the group's members.
    """
    # If only some GPUs have begun the collective, the others hold it up.
    not_started = [rank for rank, call in calls.items() if not call.has_started]
    if 0 < len(not_started) < len(calls):
        evidence = f"{entered}, but no GPU of {format_ranks(not_started)} has begun it"
        finding = _make_finding(Kind.NEVER_CAME, not_started, calls.values(), evidence)
        return finding._replace(advice="see what that GPU still runs, and look for an Xid in dmesg")
    sizes = {call.elements for call in calls.values()}
    # Some collectives allow different sizes, so this is only a hint.
    if len(sizes) > 1:
        evidence = f"{entered} with {min(sizes):,} to {max(sizes):,} elements, which may be meant"
        finding = _make_finding(Kind.NOBODY_RETURNED, calls, calls.values(), evidence)
        advice = f"see whether each expects what the others send; if so, {finding.kind.advice}"
        return finding._replace(advice=advice)
    evidence = f"{entered}, all alike"
    return _make_finding(
        Kind.NOBODY_RETURNED, calls, calls.values(), evidence, certain=members_are_listed
    )


def _find_mismatch(
    calls: dict[int, Call], group_size: int, signature_counts: Counter[object]
) -> Finding | None:
    """Return a finding against the ranks whose call of one collective differs from the majority's,
    or None if all agree. In a tie, blame those whose signature is rarer in the whole job; if that
    is a tie too, blame all.
    """

    def weight(side: list[int]) -> tuple[int, int]:
        """Weigh ranks with equal calls by their count, then by how common that call is."""
        return len(side), signature_counts[calls[side[0]].signature]

    # Which fields must agree depends on the collective: some allow different sizes or dtypes.
    checks = {"operation": Kind.OTHER_COLLECTIVE}
    operation = next(iter(calls.values())).operation
    if operation.startswith((*_EQUAL_INPUT_COLLECTIVES, "all_gather", "all_to_all")):
        checks["dtypes"] = Kind.OTHER_DTYPE
    if operation.startswith(_EQUAL_INPUT_COLLECTIVES) or operation == "all_gather":
        checks["elements"] = Kind.OTHER_SIZE
    for field, kind in checks.items():
        ranks_by_value: defaultdict[object, list[int]] = defaultdict(list)
        for rank, call in calls.items():
            ranks_by_value[getattr(call, field)].append(rank)
        if len(ranks_by_value) > 1:
            sides = sorted(ranks_by_value.values(), key=weight, reverse=True)
            majority, runner_up = sides[:2]
            is_tie = weight(majority) == weight(runner_up)
            blamed = calls.keys() if is_tie else calls.keys() - set(majority)
            evidence = "; ".join(
                f"{format_ranks(side)}: {_format_call(calls[side[0]])}"
                for side in sides[:_MAX_LISTED]
            )
            expected = [calls[rank] for rank in majority]
            is_absolute_majority = len(majority) > group_size / 2
            return _make_finding(kind, blamed, expected, evidence, certain=is_absolute_majority)
    return None
