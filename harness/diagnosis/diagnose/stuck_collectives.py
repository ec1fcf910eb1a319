"""Finds in flight-recorder dumps who holds the collectives up. This module is pure.

One stuck rank soon stops every group. So a rank that is missing from a collective is blamed only if
it waits for nothing itself, and a group only if none of its ranks is stuck in an earlier call.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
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
_EQUAL_INPUTS = (
    "all_reduce",
    "allreduce",
    "broadcast",
    "reduce",
    "_all_gather_base",
    "_reduce_scatter_base",
    "all_gather_into",
)
"""How the names of collectives begin to which all ranks bring the same size."""
_NEEDING_ALL = (
    "all_reduce",
    "allreduce",
    "all_gather",
    "_all_gather",
    "_reduce_scatter",
    "barrier",
)


def format_moment(seconds: float) -> str:
    """Return a time since the epoch as a date and time."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _finding(
    kind: Kind, ranks: Iterable[int], calls: Iterable[Call], evidence: str, certain: bool = False
) -> Finding:
    """Return a finding about the operation to which `calls` belong."""
    first = min(calls, key=lambda call: call.created_s)
    phase = f"{first.operation}{f' #{first.number}' * (not first.is_p2p)} of {first.group}"
    place = f" (called at {first.place})" * (first.place not in evidence)
    since = format_moment(first.created_s)
    return Finding(
        kind, frozenset(ranks), phase, f"dumps, {phase}{place}: {evidence}", certain, since
    )


class Collectives:
    """The calls of all ranks that have left a dump."""

    def __init__(self, dumps: Dumps, nranks: int, initializing: frozenset[int]) -> None:
        """`nranks` is the size of the job. Ranks that are `initializing` wait, unseen by dumps."""
        self._initializing = initializing
        self._nranks = nranks
        self._groups = dumps.groups.values()
        self._used = {call.group for dump in dumps.by_rank.values() for call in dump.calls}
        self._last: defaultdict[Group, dict[int, int]] = defaultdict(dict)
        """The number of each rank's last collective."""
        for rank, dump in dumps.by_rank.items():
            for call in dump.calls:
                if not call.is_p2p:
                    self._last[call.group][rank] = call.number
        self.stale = self._stale_ranks(dumps.by_rank)
        self._dumps = self._with_failed_calls_open(
            {rank: dump for rank, dump in dumps.by_rank.items() if rank not in self.stale}
        )
        self._calls: defaultdict[Group, dict[int, dict[int, Call]]] = defaultdict(dict)
        """Collectives by group, number and rank."""
        self._usage = Counter[object](
            call.signature for each in self._dumps.values() for call in each.calls
        )
        self.stuck_in: dict[int, Call] = {}
        """The first open call of each rank that has one."""
        for rank, dump in self._dumps.items():
            for call in dump.calls:
                if call.is_open:
                    self.stuck_in.setdefault(rank, call)
                if not call.is_p2p:
                    self._calls[call.group].setdefault(call.number, {}).setdefault(rank, call)

    def _stale_ranks(self, dumps: dict[int, Dump]) -> set[int]:
        """Return the ranks whose dump is older than the others': it lacks a collective that has
        succeeded, and cannot without them. With gloo that shows in the calls that followed.
        """
        succeeded: dict[Group, int] = {}
        for rank, dump in dumps.items():
            for call in dump.calls:
                went_on = not call.is_open and call.number + 1 < self._last[call.group].get(rank, 0)
                if (call.is_complete or went_on) and call.operation.startswith(_NEEDING_ALL):
                    succeeded[call.group] = max(call.number, succeeded.get(call.group, 0))
        return {
            rank
            for group, number in succeeded.items()
            for rank, last in self._last[group].items()
            if last < number
        }

    def _with_failed_calls_open(self, dumps: dict[int, Dump]) -> dict[int, Dump]:
        """Count a rank's last call as open if a member never came to it: gloo ends a call that has
        timed out like any other.
        """
        by_all = {
            group: min((last.get(r, 0) for r in self._members(group) if r in dumps), default=0)
            for group, last in self._last.items()
        }
        for rank, dump in dumps.items():
            for call in dump.calls[-1:]:
                if not (call.is_complete or call.is_p2p) and call.number > by_all[call.group]:
                    dumps[rank] = dump._replace(
                        calls=[*dump.calls[:-1], call._replace(is_open=True)]
                    )
        return dumps

    def findings(self) -> list[Finding]:
        """Return who holds the job up; if nobody does, who was late."""
        found = [each for group in self._calls for each in self._of_group(group)]
        found += self._of_sends_and_receives()
        if self.stuck_in and not (found or self._initializing):
            return [self._of_cycle()]
        return found or list(self._late_ranks())

    def _members(self, group: Group) -> set[int]:
        """Return a group's ranks. If they are not listed, those that have ever called it."""
        if group.description == DEFAULT_GROUP and not group.members:
            return set(range(self._nranks))
        return set(group.members or self._last[group])

    def _idle(self) -> list[int]:
        """Return the ranks that are in some group of gloo, and wait for nothing."""
        dumps = self._dumps.items()
        return [
            rank for rank, each in dumps if each.has_unnamed_group and rank not in self.stuck_in
        ]

    def _of_group(self, group: Group) -> Iterator[Finding]:
        """Judge a group's first collective that is open, or else its last one if it may have
        failed.
        """
        by_number = self._calls[group]
        still_open = [n for n, calls in by_number.items() if any(c.is_open for c in calls.values())]
        number = min(still_open, default=max(by_number))
        calls, members = by_number[number], self._members(group)
        has_completed = any(call.is_complete for call in calls.values())
        if has_completed and not still_open:
            return
        unknown = {rank for rank in members if rank not in self._dumps}
        absent = {rank for rank in members - unknown if self._last[group].get(rank, -1) < number}
        waiting = {rank for rank, call in calls.items() if call.is_open}
        entered = f"{len(calls)} of {len(members)} ranks entered"
        entered += f", {len(unknown)} left no dump" * bool(unknown)
        if (mismatch := _mismatch(calls, len(members), self._usage)) is not None:
            yield mismatch._replace(certain=mismatch.certain and bool(waiting))
        elif free := {rank for rank in absent - self._initializing if rank not in self.stuck_in}:
            # A collective that has ended anywhere may just be newer than the others' dumps.
            evidence = f"{entered}; {format_ranks(free)} did not, with no other call open"
            certain = bool(waiting) and not has_completed
            if (
                any(self._dumps[rank].is_gloo_alone for rank in calls)
                and len(self._dumps) - len(self.stuck_in) > 1
            ):
                evidence += "; gloo records no send or receive, in which one may wait for another"
                certain = False
            yield _finding(Kind.NEVER_CAME, free, calls.values(), evidence, certain)
        elif absent or any(self.stuck_in[rank] is not calls[rank] for rank in waiting):
            return
        elif unknown and not has_completed:
            yield _finding(
                Kind.NO_TRACE if waiting else Kind.NO_DUMP, unknown, calls.values(), entered
            )
        elif waiting == members and number == 1 and not group.members and (idle := self._idle()):
            evidence = f"{format_ranks(waiting)} entered, and gloo does not list the other members"
            yield _finding(Kind.NEVER_CAME, idle, calls.values(), evidence)
        elif waiting == members:
            yield _of_all_waiting(calls, entered, is_listed=bool(group.members))
        elif waiting:
            evidence = f"{entered}; it has ended on all others"
            certain = has_completed and not unknown
            yield _finding(Kind.NEVER_RETURNED, waiting, calls.values(), evidence, certain)

    def _of_sends_and_receives(self) -> Iterator[Finding]:
        """Name the peers of open sends and receives that wait for nothing. Such calls are not
        numbered by pair, so a peer may also have finished its side.
        """
        for rank, dump in self._dumps.items():
            for call in dump.calls:
                peer = call.peer if call.is_open and call.is_p2p else None
                if peer is None:
                    continue
                if peer not in self.stuck_in:
                    kind = Kind.NEVER_CAME if peer in self._dumps else Kind.NO_TRACE
                    yield _finding(kind, [peer], [call], f"rank {rank} waits for rank {peer}")
                elif rank < peer:
                    yield from self._of_pair(rank, call, peer)

    def _of_pair(self, rank: int, call: Call, peer: int) -> Iterator[Finding]:
        """Name two ranks that wait for each other in calls that do not fit together."""
        theirs = [
            each
            for each in self._dumps[peer].calls
            if each.is_open and each.group is call.group and each.peer == rank
        ]
        is_send = call.operation.startswith("send")
        opposite = [each for each in theirs if each.operation.startswith("send") != is_send]
        if theirs and not any(each.elements == call.elements for each in opposite):
            other = (opposite or theirs)[0]
            evidence = f"rank {rank}: {_describe(call)}; rank {peer}: {_describe(other)}"
            kind = Kind.OTHER_SIZE if opposite else Kind.OTHER_COLLECTIVE
            yield _finding(kind, [rank, peer], [call, other], evidence)

    def unused_group_among(self, ranks: frozenset[int]) -> Group | None:
        """Return a group without any call that has several of these ranks. They may be making its
        communicator, and waiting there for one of them.
        """
        unused = (each for each in self._groups if each not in self._used)
        return next((each for each in unused if len(ranks.intersection(each.members)) > 1), None)

    def _of_cycle(self) -> Finding:
        """Name the ranks that are most alone in their call, where all wait for others that do."""
        waiting: defaultdict[Group, list[int]] = defaultdict(list)
        for rank, call in self.stuck_in.items():
            waiting[call.group].append(rank)
        shares = {
            group: len(ranks) / max(1, len(self._members(group)))
            for group, ranks in waiting.items()
        }
        ranks = waiting[min(shares, key=shares.__getitem__)]
        places = [f"{format_ranks(each)} in {group}" for group, each in list(waiting.items())[:4]]
        evidence = f"every rank that is awaited waits itself: {'; '.join(places)}"
        kind = Kind.OTHER_ORDER if len(waiting) > 1 else Kind.NOBODY_RETURNED
        return _finding(kind, ranks, map(self.stuck_in.__getitem__, ranks), evidence)

    def _late_ranks(self) -> Iterator[Finding]:
        """Name ranks that came long after most of a group, and long after their last wait."""
        usual_s, last_s = {}, {}
        for group, by_number in self._calls.items():
            for number, calls in by_number.items():
                came_s = [call.created_s for call in calls.values()]
                usual_s[group, number], last_s[group, number] = median_low(came_s), max(came_s)
        for rank, dump in self._dumps.items():
            for before, call in zip(dump.calls, dump.calls[1:], strict=False):
                if call.is_p2p:
                    continue
                free_s = max(before.completed_s, last_s.get((before.group, before.number), 0.0))
                late_s = call.created_s - max(free_s, usual_s[call.group, call.number])
                if late_s >= MIN_LATE_S:
                    evidence = f"rank {rank} came {late_s:.1f} s after the others, by its own clock"
                    awaited = call._replace(created_s=call.created_s - late_s)
                    yield _finding(Kind.LATE, [rank], [awaited], evidence)


def _describe(call: Call) -> str:
    place = f" at {call.place}" * bool(call.place)
    return f"{call.operation} of {call.elements:,} × {call.dtypes}{place}"


def _of_all_waiting(calls: dict[int, Call], entered: str, is_listed: bool) -> Finding:
    """Judge a collective that is open on all its ranks, and in which no mismatch is proven."""
    enqueued = [rank for rank, call in calls.items() if not call.has_started]
    if 0 < len(enqueued) < len(calls):
        evidence = f"{entered}, but no GPU of {format_ranks(enqueued)} has begun it"
        found = _finding(Kind.NEVER_CAME, enqueued, calls.values(), evidence)
        return found._replace(advice="see what that GPU still runs, and look for an Xid in dmesg")
    sizes = {call.elements for call in calls.values()}
    if len(sizes) > 1:
        evidence = f"{entered} with {min(sizes):,} to {max(sizes):,} elements, which may be meant"
        found = _finding(Kind.NOBODY_RETURNED, calls, calls.values(), evidence)
        advice = f"see whether each expects what the others send; if so, {found.kind.advice}"
        return found._replace(advice=advice)
    evidence = f"{entered}, all alike"
    return _finding(Kind.NOBODY_RETURNED, calls, calls.values(), evidence, is_listed)


def _mismatch(calls: dict[int, Call], size: int, usage: Counter[object]) -> Finding | None:
    """Name the ranks whose call differs from that of most. In a tie those whose call is rarer in
    the job, and if that is a tie too, all.
    """

    def weight(side: list[int]) -> tuple[int, int]:
        return len(side), usage[calls[side[0]].signature]

    fields = [(Kind.OTHER_COLLECTIVE, "operation")]
    operation = next(iter(calls.values())).operation
    if operation.startswith((*_EQUAL_INPUTS, "all_gather", "all_to_all")):
        fields.append((Kind.OTHER_DTYPE, "dtypes"))
    if operation.startswith(_EQUAL_INPUTS) or operation == "all_gather":
        fields.append((Kind.OTHER_SIZE, "elements"))
    for kind, field in fields:
        sides: defaultdict[object, list[int]] = defaultdict(list)
        for rank, call in calls.items():
            sides[getattr(call, field)].append(rank)
        if len(sides) > 1:
            most, second, *_ = ordered = sorted(sides.values(), key=weight, reverse=True)
            odd = calls.keys() - set(most) if weight(most) > weight(second) else calls.keys()
            evidence = "; ".join(
                f"{format_ranks(side)}: {_describe(calls[side[0]])}" for side in ordered[:4]
            )
            return _finding(kind, odd, map(calls.__getitem__, most), evidence, 2 * len(most) > size)
    return None
