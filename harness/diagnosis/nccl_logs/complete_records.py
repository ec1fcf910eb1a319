"""Completes the records of one log after its last line was read.

Each record is assigned to the thread that wrote it, and the oldest record comes first. Records
whose thread cannot be determined are dropped.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from msgspec.structs import replace

from emucoll.harness.diagnosis.nccl_logs.records import (
    UNKNOWN_ORIGIN,
    BootstrapTimings,
    InitLine,
    InitTimings,
    Origin,
    ProcessSeen,
    Record,
    Timings,
    Warn,
)
from emucoll.harness.diagnosis.nccl_logs.threads import ThreadResolver, Writer

WEIGHT_SURE, WEIGHT_UNCERTAIN, WEIGHT_JOINED = 4, 2, 1
"""How much the commId in an Init line counts: in a line that is surely complete, in one that may
consist of two halves, and in one that was joined from two pieces.
"""
UnsureWeights: TypeAlias = Mapping[int, int]
"""The positions of Init records that are not surely correct, and how much their commId counts."""
_ThreadCommKey: TypeAlias = tuple[Origin, str]
"""A thread, and the address of its communicator."""


def resolve_records(
    records: Sequence[Record | None],
    writers: Sequence[Writer],
    unsure: UnsureWeights,
    has_torn_lines: bool,
) -> tuple[list[Record], int]:
    """Return the records of a log with their threads, oldest first, and the number of timings that
    had to be dropped.

    A None in `records` is a torn line without a usable field. `writers` are the thread names as the
    lines print them. `unsure` has the positions of Init lines whose commId may come from another
    line.
    """
    if not has_torn_lines and _are_threads_of_one_process(writers):
        # Every thread name has left a `ProcessSeen`, but one for the process is enough.
        first_seen = next(record for record in records if isinstance(record, ProcessSeen))
        kept = [
            record
            for record in filter(None, records)
            if record is first_seen or not isinstance(record, ProcessSeen)
        ]
        return _oldest_first(kept), 0
    threads = ThreadResolver(writers, has_torn_lines)
    by_index = dict(_assign_threads(records, threads, has_torn_lines))
    if not has_torn_lines:
        return _oldest_first(list(by_index.values())), 0
    # Repair the commIds of Init lines that are torn (they have no stage) or in doubt.
    comm_ids = _CommIds(records, threads, unsure)
    for index, record in by_index.items():
        if isinstance(record, InitLine) and (record.stage is None or index in unsure):
            by_index[index] = replace(record, comm_id=comm_ids.infer_comm_id(record))
    kept = list(_drop_stray_records(_oldest_first(list(by_index.values()))))
    timings_before = sum(isinstance(record, Timings) for record in by_index.values())
    return kept, timings_before - sum(isinstance(record, Timings) for record in kept)


def _are_threads_of_one_process(writers: Sequence[Writer]) -> bool:
    """Return whether the writers differ only in their thread ids, as in an NCCL_DEBUG_FILE."""
    printed_names = [writer.printed_name for writer in writers]
    return len({(name.tag, name.other_text, name.host, name.pid) for name in printed_names}) == 1


def _assign_threads(
    records: Iterable[Record | None], threads: ThreadResolver, has_torn_lines: bool
) -> Iterable[tuple[int, Record]]:
    """Yield the index of each record, and the record with its real thread as its origin. Skip
    records whose thread is unknown, and all but the first `ProcessSeen` of a process.
    """
    processes: set[tuple[str, str, int]] = set()
    for index, record in enumerate(records):
        if record is None:
            continue
        if record.origin is None:  # the version line that names no process
            yield index, record
            continue
        if (thread := _find_thread(record, threads, has_torn_lines)) is None:
            continue
        if isinstance(record, ProcessSeen):
            process = (thread.tag, thread.host, thread.pid)
            # In a torn log, a process with very few lines may only be a garbled name.
            if process in processes or (has_torn_lines and threads.is_rare(thread)):
                continue
            processes.add(process)
        yield index, record if thread is record.origin else replace(record, origin=thread)


def _find_thread(record: Record, threads: ThreadResolver, has_torn_lines: bool) -> Origin | None:
    """Return the thread that wrote the record's line, or None if that is ambiguous. A warning is
    kept even then, with `UNKNOWN_ORIGIN` as its thread. That origin also marks lines whose
    beginning was lost.
    """
    if isinstance(record, InitLine) and (has_torn_lines or record.origin is UNKNOWN_ORIGIN):
        # The line's prefix is lost or unreliable, so its communicator and rank decide.
        return threads.thread_of_rank(record)
    if record.origin is None or record.origin is UNKNOWN_ORIGIN:
        return None
    thread = threads.thread_of(record.origin)
    return UNKNOWN_ORIGIN if thread is None and isinstance(record, Warn) else thread


class _CommIds:
    """Finds the commId of each thread's communicators from all lines of a log with torn lines."""

    def __init__(
        self, records: Iterable[Record | None], threads: ThreadResolver, unsure: UnsureWeights
    ) -> None:
        """Count the votes of all complete Init lines for their commIds. `unsure` has lower weights
        for uncertain lines, by their position in `records`.
        """
        self._votes: dict[_ThreadCommKey, Counter[str | None]] = defaultdict(Counter)
        """How much the lines of a thread count for each commId. None stands for a split
        communicator, which is identified by its parent.
        """
        self._claimants: dict[tuple[str, int], set[_ThreadCommKey]] = defaultdict(set)
        """The threads that claim a rank, by commId and rank."""
        self._threads_by_comm_id: dict[str, set[_ThreadCommKey]] = defaultdict(set)
        """The threads in each communicator, by commId."""
        self._ids_by_size: dict[int, set[str]] = defaultdict(set)
        """The commIds by number of ranks."""
        for index, record in enumerate(records):
            if not isinstance(record, InitLine) or record.stage is None:
                continue
            if (thread := threads.thread_of_rank(record)) is None:
                continue
            thread_comm, comm_id = (thread, record.comm), record.comm_id
            self._votes[thread_comm][comm_id] += unsure.get(index, WEIGHT_SURE)
            if comm_id is not None:
                self._claimants[comm_id, record.rank].add(thread_comm)
                self._threads_by_comm_id[comm_id].add(thread_comm)
                self._ids_by_size[record.nranks].add(comm_id)

    def infer_comm_id(self, line: InitLine) -> str | None:
        """Return the commId of a torn or uncertain Init line, by a vote among the lines of its
        thread. Return None if the vote is not conclusive.
        """
        thread_comm = (line.origin, line.comm)
        if thread_comm not in self._votes:
            # No line has voted, so take the only communicator of this size that lacks this rank.
            same_size = self._ids_by_size[line.nranks]
            vacant = [
                comm_id for comm_id in same_size if not self._claimants.get((comm_id, line.rank))
            ]
            return vacant[0] if len(vacant) == 1 else None
        (comm_id, weight), *runner_up = self._votes[thread_comm].most_common(2)
        is_tie = any(other_weight == weight for _, other_weight in runner_up)
        if weight <= WEIGHT_JOINED or is_tie:
            return None  # one line that was joined from two pieces is too little evidence
        # A split communicator has no commId, so there is nothing to confirm.
        if comm_id is None or weight > WEIGHT_UNCERTAIN:
            return comm_id
        # Weak evidence counts if no other thread claims the rank, and others use the same commId.
        is_only_claimant = self._claimants[comm_id, line.rank] == {thread_comm}
        return comm_id if is_only_claimant and len(self._threads_by_comm_id[comm_id]) > 1 else None


def _drop_stray_records(records: Sequence[Record]) -> Iterable[Record]:
    """Yield the records of a torn log, without Init lines whose communicator is never identified,
    and without timings that fit no initialization of their thread. An Init COMPLETE that was
    evidently lost is added.
    """
    init_lines = [record for record in records if isinstance(record, InitLine)]
    identified = {(line.origin, line.comm) for line in init_lines if line.comm_id or line.parent}
    current_inits: dict[Origin, _CurrentInit] = {}
    for record in records:
        if isinstance(record, InitLine):
            if (record.origin, record.comm) not in identified:
                # The timings that follow must not count for the previous initialization.
                current_inits.pop(record.origin, None)
                continue
            current = current_inits.get(record.origin)
            if current is None or current.line.comm != record.comm:
                # The thread begins another initialization, so the previous one has ended.
                if current is not None and current.lacks_complete_line:
                    yield replace(current.line, stage="COMPLETE")
                current_inits[record.origin] = _CurrentInit(record)
            else:
                current.line = record
        elif isinstance(record, Warn) and record.origin in current_inits:
            current_inits[record.origin].has_warned = True
        elif isinstance(record, Timings) and init_lines:
            # A log without any Init line keeps all timings: nothing can contradict them.
            current = current_inits.get(record.origin)
            if current is None or not current.accepts_timings(record):
                continue
        yield record


@dataclass(slots=True)
class _CurrentInit:
    """The initialization that a thread is in, or was in last."""

    line: InitLine
    init_timings: InitTimings | None = None
    bootstrap_timings: BootstrapTimings | None = None
    has_warned: bool = False
    """True if the thread printed a warning meanwhile."""

    @property
    def lacks_complete_line(self) -> bool:
        """True if only the Init COMPLETE line seems to be lost. Ask this when the thread begins
        another initialization: without a warning, it must have completed this one.
        """
        return self.line.stage != "COMPLETE" and self.init_timings is None and not self.has_warned

    def accepts_timings(self, timings: Timings) -> bool:
        """Keep the first timings of each kind that fit this initialization, and return whether
        `timings` are those. They may be offered twice, since a log can repeat a line.
        """
        if isinstance(timings, BootstrapTimings):
            # NCCL prints Bootstrap timings before Init COMPLETE, and Init timings after it.
            if self.bootstrap_timings is None and self.line.stage != "COMPLETE":
                self.bootstrap_timings = timings
            return self.bootstrap_timings == timings
        is_same_rank = (self.line.rank, self.line.nranks) == (timings.rank, timings.nranks)
        if self.init_timings is None and is_same_rank:
            self.init_timings = timings
        return self.init_timings == timings


def _oldest_first(records: list[Record]) -> list[Record]:
    """Return the records, reversed if most threads seem to end their initializations before they
    start them. Some log collectors show the newest line first.
    """
    # NCCL prints START, COMPLETE and timings in this order. Count how often each stage directly
    # follows each other one, for the same thread and rank.
    successions: Counter[tuple[str | None, str | None]] = Counter()
    previous: dict[Origin, tuple[int, int, str | None]] = {}
    for record in records:
        if isinstance(record, InitLine | InitTimings):
            stage = record.stage if isinstance(record, InitLine) else "timings"
            rank, nranks, previous_stage = previous.get(record.origin, (None, None, None))
            previous[record.origin] = record.rank, record.nranks, stage
            if (rank, nranks) == (record.rank, record.nranks):
                successions[previous_stage, stage] += 1
    forwards = successions["START", "COMPLETE"] + successions["COMPLETE", "timings"]
    backwards = successions["COMPLETE", "START"] + successions["timings", "COMPLETE"]
    return records[::-1] if backwards > forwards else records
