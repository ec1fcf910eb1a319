"""Completes the records of a source when all its lines are read.

Each record is assigned to the thread that wrote it, and the oldest record comes first. Records are
left out if nothing says which thread they belong to.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from msgspec.structs import replace

from emucoll.harness.diagnosis.nccl_logs.records import (
    BootstrapTimings,
    InitLine,
    InitTimings,
    Origin,
    ProcessSeen,
    Record,
    Warn,
)
from emucoll.harness.diagnosis.nccl_logs.threads import ThreadResolver, Writer

WEIGHT_SURE, WEIGHT_DOUBTFUL, WEIGHT_JOINED = 4, 2, 1
"""How much the commId in an Init line counts: in a line that is surely complete, in one that may
consist of two halves, and in one that was joined from two pieces.
"""
UnsureWeights: TypeAlias = Mapping[int, int]
"""The positions of Init records that are not surely correct, and how much their commId counts."""
_ThreadCommKey: TypeAlias = tuple[Origin, str]
"""A thread, and the address of its communicator."""
UNKNOWN_ORIGIN = Origin("", "", 0, 0)
"""Stands for the thread of a line whose beginning was lost."""


@dataclass(frozen=True, slots=True)
class ResolvedRecords:
    """The completed records, and the number of timings that were left out."""

    records: list[Record]
    left_out: int


def resolve_records(
    records: Sequence[Record | None],
    writers: Sequence[Writer],
    unsure: UnsureWeights,
    mangled: bool,
) -> ResolvedRecords:
    """Return the completed records of a source. `mangled` says that lines of this source were torn,
    or written into one another.
    """
    if not mangled and _are_threads_of_one_process(writers):
        return ResolvedRecords(_of_one_process(records), 0)
    owners = ThreadResolver(writers, mangled)
    found = list(_assign_threads(records, owners, mangled))
    if mangled:
        comm_ids = _CommIds(records, owners, unsure)
        found = [
            (comm_ids.correct_comm_id(record, place in unsure), place)
            if isinstance(record, InitLine)
            else (record, place)
            for record, place in found
        ]
    ordered = [record for record, _ in found]
    if _is_newest_first(ordered):
        ordered.reverse()
    kept = list(_drop_stray_records(ordered)) if mangled else ordered
    return ResolvedRecords(kept, sum(map(_is_timed, ordered)) - sum(map(_is_timed, kept)))


def _are_threads_of_one_process(writers: Sequence[Writer]) -> bool:
    """Return whether no two writers can mean the same thread, as in a file of NCCL_DEBUG_FILE."""
    spellings = [each.spelling for each in writers]
    processes = {(each.tag, each.rest, each.host, each.pid) for each in spellings}
    return len(processes) == 1


def _of_one_process(records: Sequence[Record | None]) -> list[Record]:
    """Return the records of such a source, the oldest first. There is nothing to resolve."""
    first_seen = next(each for each in records if isinstance(each, ProcessSeen))
    ordered = [
        each
        for each in filter(None, records)
        if each is first_seen or not isinstance(each, ProcessSeen)
    ]
    return ordered[::-1] if _is_newest_first(ordered) else ordered


def _is_timed(record: Record) -> bool:
    return isinstance(record, InitTimings | BootstrapTimings)


def _assign_threads(
    records: Iterable[Record | None], owners: ThreadResolver, mangled: bool
) -> Iterable[tuple[Record, int]]:
    """Yield each record with its thread, and its position. Records whose thread cannot be told are
    left out.
    """
    processes: set[tuple[str, str, int]] = set()
    for place, record in enumerate(records):
        if record is None:
            continue
        if record.origin is None:  # the version line that names no process
            yield record, place
            continue
        if (owner := _owner(record, owners, mangled)) is None:
            continue
        if isinstance(record, ProcessSeen):
            process = (owner.tag, owner.host, owner.pid)
            if process in processes or (mangled and owners.is_rare(owner)):
                continue
            processes.add(process)
        yield record if owner is record.origin else replace(record, origin=owner), place


def _owner(record: Record, owners: ThreadResolver, mangled: bool) -> Origin | None:
    """Return the thread that wrote the record's line, or None if it cannot be told. Warnings are
    kept even then, with `UNKNOWN_ORIGIN` as their thread.
    """
    if isinstance(record, InitLine) and (mangled or record.origin is UNKNOWN_ORIGIN):
        return owners.thread_of_rank(record)
    if record.origin is None or record.origin is UNKNOWN_ORIGIN:
        return None
    owner = owners.thread_of(record.origin)
    return UNKNOWN_ORIGIN if owner is None and isinstance(record, Warn) else owner


class _CommIds:
    """Finds the commId of each thread's communicators from all lines of a mangled log."""

    def __init__(
        self, records: Iterable[Record | None], owners: ThreadResolver, unsure: UnsureWeights
    ) -> None:
        self._weights: dict[_ThreadCommKey, Counter[str | None]] = defaultdict(Counter)
        """How much the lines of a thread count for each commId. None stands for a split
        communicator, which is identified by its parent.
        """
        self._holders: dict[tuple[str, int], set[_ThreadCommKey]] = defaultdict(set)
        """The threads that claim a rank, by commId and rank."""
        self._members: dict[str, set[_ThreadCommKey]] = defaultdict(set)
        """The threads in each communicator, by commId."""
        self._sizes: dict[int, set[str]] = defaultdict(set)
        """The commIds by number of ranks."""
        for place, record in enumerate(records):
            if not isinstance(record, InitLine) or record.stage is None:
                continue
            if (owner := owners.thread_of_rank(record)) is None:
                continue
            seat, comm_id = (owner, record.comm), record.comm_id
            self._weights[seat][comm_id] += unsure.get(place, WEIGHT_SURE)
            if comm_id is not None:
                self._holders[comm_id, record.rank].add(seat)
                self._members[comm_id].add(seat)
                self._sizes[record.nranks].add(comm_id)

    def correct_comm_id(self, line: InitLine, unsure: bool) -> InitLine:
        """Return `line` with the commId that all lines of its thread agree on, if its own one is
        not sure.
        """
        if line.stage is not None and not unsure:
            return line
        return replace(line, comm_id=self._comm_id_of((line.origin, line.comm), line))

    def _comm_id_of(self, seat: _ThreadCommKey, line: InitLine) -> str | None:
        """Return the commId of a thread's communicator, or None if it cannot be told."""
        if seat not in self._weights:
            # Then it must be the only communicator of this size that lacks this rank.
            sizes = self._sizes[line.nranks]
            free = [each for each in sizes if not self._holders.get((each, line.rank))]
            return free[0] if len(free) == 1 else None
        ((comm_id, weight), *others) = self._weights[seat].most_common(2)
        if weight <= WEIGHT_JOINED or (others and others[0][1] == weight):
            return None
        if comm_id is None or weight > WEIGHT_DOUBTFUL:
            return comm_id
        alone = self._holders[comm_id, line.rank] == {seat}
        return comm_id if alone and len(self._members[comm_id]) > 1 else None


def _drop_stray_records(records: Sequence[Record]) -> Iterable[Record]:
    """Yield the records of a mangled log, but leave out initializations that no line names, and
    timings that fit no initialization of their thread.
    """
    lines = [record for record in records if isinstance(record, InitLine)]
    named = {(line.origin, line.comm) for line in lines if line.comm_id or line.parent}
    inside: dict[Origin, _CurrentInit] = {}
    for record in records:
        if isinstance(record, InitLine):
            if (record.origin, record.comm) not in named:
                inside.pop(record.origin, None)
                continue
            current = inside.get(record.origin)
            if current is None or current.line.comm != record.comm:
                if current is not None and current.lacks_complete_line:
                    yield replace(current.line, stage="COMPLETE")
                inside[record.origin] = _CurrentInit(record)
            else:
                current.line = record
        elif isinstance(record, Warn) and record.origin in inside:
            inside[record.origin].complains = True
        elif isinstance(record, InitTimings | BootstrapTimings) and lines:
            current = inside.get(record.origin)
            if current is None or not current.accepts_timings(record):
                continue
        yield record


@dataclass(slots=True)
class _CurrentInit:
    """The initialization that a thread is in, or was in last."""

    line: InitLine
    init: InitTimings | None = None
    bootstrap: BootstrapTimings | None = None
    complains: bool = False
    """True if the thread printed a warning meanwhile."""

    @property
    def lacks_complete_line(self) -> bool:
        """True if the initialization seems to have ended and only the line that says so is lost. A
        thread that begins another one without a warning has completed this one.
        """
        return self.line.stage != "COMPLETE" and self.init is None and not self.complains

    def accepts_timings(self, times: InitTimings | BootstrapTimings) -> bool:
        """Return whether these timings can belong to this initialization. Each line may occur
        twice.
        """
        if isinstance(times, BootstrapTimings):
            if self.bootstrap is None and self.line.stage != "COMPLETE":
                self.bootstrap = times
            return self.bootstrap == times
        if self.init is None and (self.line.rank, self.line.nranks) == (times.rank, times.nranks):
            self.init = times
        return self.init == times


def _is_newest_first(records: Iterable[Record]) -> bool:
    """Return whether most threads end their initializations before they start them, since some log
    collectors show the newest line first.
    """
    votes = 0
    before: dict[Origin, InitLine | InitTimings] = {}
    for record in records:
        if isinstance(record, InitLine | InitTimings):
            last = before.get(record.origin)
            before[record.origin] = record
            if last is not None and (last.rank, last.nranks) == (record.rank, record.nranks):
                votes += _ORDER_VOTES.get((_kind(last), _kind(record)), 0)
    return votes < 0


_ORDER_VOTES: dict[tuple[str | None, str | None], int] = {
    **{("START", "COMPLETE"): 1, ("COMPLETE", "START"): -1},
    **{("COMPLETE", "timings"): 1, ("timings", "COMPLETE"): -1},
}
"""Votes on the log's order, by the kinds of two consecutive lines: 1 for oldest first, -1 for
newest first.
"""


def _kind(record: InitLine | InitTimings) -> str | None:
    """Return the stage of an Init line, or `timings`."""
    return record.stage if isinstance(record, InitLine) else "timings"
