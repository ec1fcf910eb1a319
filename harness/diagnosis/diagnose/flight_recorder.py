"""Turns the entries of flight-recorder dumps into the calls of each rank, and keeps those that can
explain a hang.

The parts of a coalesced batch stay `scheduled` for ever; only the entry that ends the batch changes
its state. A dump of only the active entries drops that end once it has completed, and keeps the
parts. Source: ProcessGroupNCCL.cpp.
"""

import re
import sys
from collections import defaultdict
from dataclasses import dataclass
from itertools import groupby, pairwise
from math import prod
from operator import attrgetter
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.dump_format import (
    DumpFile,
    Entry,
    GroupConfig,
    GroupStatus,
    decode_dump,
    rank_in_name,
)
from emucoll.harness.spec.releases import parse_release

OLDEST_VERSION, NEWEST_VERSION = (2, 1), (2, 10)
"""The first and the last version of the format whose meaning is known."""
MAX_RANKS = 1 << 22
DEFAULT_GROUP = "default_pg"
"""The description of the group of all ranks."""
KEPT_CALLS = 16
"""How many of a rank's last finished calls in each group are kept."""
_PEER = re.compile(r"(?:send|recv) \d+(?:->|<-)(?P<peer>\d{1,7})")
_PROCESS_GROUP = attrgetter("process_group")
_BATCH_KEY = attrgetter("process_group", "collective_seq_id", "p2p_seq_id")


@dataclass(eq=False)
class Group:
    """A process group. All dumps that mean the same one share this object."""

    name: str
    description: str
    members: list[int]
    """Empty if the dumps do not list them."""
    has_p2p: bool = False
    """Whether some rank has sent or received in it."""
    has_p2p_batches: bool = False
    counts_batches: bool = False
    """Whether a batch of sends and receives takes a collective's number, as in PyTorch 2.4. The
    ranks then have different numbers for one collective.
    """

    def __str__(self) -> str:
        suffix = "" if self.description in ("", "undefined") else f" ({self.description})"
        return f"process group {self.name}{suffix}"


class RecordedCall(NamedTuple):
    """One rank's part in a collective, or a send or receive."""

    group: Group
    number: int
    """The sequence number within its group. Sends and receives are counted apart, by each rank for
    itself. The calls of one batch share their number.
    """
    operation: str
    dtypes: str
    elements: int
    created_s: float
    completed_s: float
    """0 if it is not known."""
    is_open: bool
    is_complete: bool
    """Whether it is known to have succeeded. gloo only records that a call has ended."""
    has_started: bool
    """Whether its GPU is known to have begun it, which needs TORCH_NCCL_ENABLE_TIMING."""
    is_p2p: bool
    may_have_ended: bool
    """Whether this open send or receive may be left over from a batch that has completed."""
    call_site: str
    """The caller's file and line; empty if the dump has no stacks."""

    @property
    def signature(self) -> tuple[str, str, int]:
        """What the ranks of most collectives must agree on."""
        return self.operation, self.dtypes, self.elements

    @property
    def peer(self) -> int | None:
        """The global rank at the other end of a send or receive, if the dump has it."""
        # The operation reads like `send 0->1`, with ranks that are numbered within the group.
        match, members = _PEER.match(self.operation), self.group.members
        if match is None or (group_rank := int(match["peer"])) >= len(members):
            return None
        return members[group_rank]

    @property
    def is_send(self) -> bool:
        """Whether it is a send, as opposed to a receive or a collective."""
        return self.operation.startswith("send")

    @property
    def name(self) -> str:
        """A phrase such as `all_reduce #7 of process group 3 (tp)`."""
        number = "" if self.is_p2p else f" #{self.number}"
        return f"{self.operation}{number} of {self.group}"


class Counters(NamedTuple):
    """How far a rank has come in its groups, where its dump lacks the entries to show it."""

    last_numbers: dict[Group, int]
    """The number of the last collective; the entries of sends and receives carry it, too."""
    statuses: dict[Group, GroupStatus]
    other_statuses: list[GroupStatus] | None
    """The values of `pg_status` whose group is unknown; None if the dump has no `pg_status`."""

    @property
    def all_statuses(self) -> list[GroupStatus]:
        """All values of `pg_status`."""
        return [*self.statuses.values(), *(self.other_statuses or ())]


_NO_COUNTERS = Counters({}, {}, None)


class Dump(NamedTuple):
    """What is kept of one rank's dump."""

    file: str
    calls: list[RecordedCall]
    """In the order in which the rank made them."""
    first_s: float
    last_s: float
    """When its first and its last entry were made."""
    has_unnamed_group: bool
    """Whether the rank is in a gloo group other than the world. gloo records neither names nor
    members of those.
    """
    is_gloo_only: bool
    has_unrecorded_calls: bool
    """Whether the rank has made sends or receives with gloo, which only leave gaps in `op_id`."""
    has_skipped_unrecorded_call: bool
    """Whether it made fewer of them before its last collective than before each earlier one of
    that kind.
    """
    has_ended_entries: bool
    """False for a dump of only the active entries, as Megatron asks for by default."""
    has_wrapped: bool
    """Whether older entries are missing."""
    counters: Counters


class Dumps:
    """The dumps of a job."""

    def __init__(self) -> None:
        self.by_rank: dict[int, Dump] = {}
        self.groups: dict[tuple[str, str], Group] = {}
        self.versions: set[str] = set()
        self.unknown_versions: set[str] = set()
        self.conflict: str | None = None
        """A sentence about two dumps that cannot be of one job."""
        self.misnamed: str | None = None
        """A sentence about a dump whose name ends in a number that cannot be its rank."""

    def add(self, name: str, data: bytes) -> int:
        """Read the dump in the file `name`, and return the number of its entries. Of two dumps of
        one rank the later is kept. Raises UsageError.
        """
        file = decode_dump(data)
        if (rank := rank_in_name(name)) is None or rank >= MAX_RANKS:
            raise UsageError(
                "the name of a dump must end in its rank, as in trace_7, because a dump does not "
                "record its rank"
            )
        self.versions.add(file.version)
        if not OLDEST_VERSION <= parse_release(file.version) <= NEWEST_VERSION:
            self.unknown_versions.add(file.version)
        configs = file.pg_config or {}
        groups = {pg_name: self._intern_group(pg_name, configs[pg_name]) for pg_name in configs}
        # The default group has all ranks of the job, so the rank must be below its size.
        for pg_name, config in configs.items():
            if config.desc == DEFAULT_GROUP and 0 < (size := len(groups[pg_name].members)) <= rank:
                self.misnamed = (
                    f"By its name, {name} belongs to rank {rank}, but the job has only {size:,} "
                    "ranks."
                )
        for pg_name, description in dict.fromkeys(map(_PROCESS_GROUP, file.entries)):
            if pg_name not in groups:
                groups[pg_name] = self._intern_group(pg_name, GroupConfig(description))
        has_ended_entries = any(map(_has_ended, file.entries))
        has_wrapped = bool(file.entries and file.entries[0].record_id)
        # Counters only stand in for missing entries, and are left out otherwise to save memory.
        is_whole = has_ended_entries and not has_wrapped
        counters = _NO_COUNTERS if is_whole else _read_counters(file, groups)
        times_s = [entry.time_created_ns / 1e9 for entry in file.entries] or [0.0]
        has_unrecorded_calls = any(map(_follows_unrecorded_call, file.entries))
        dump = Dump(
            file=name,
            calls=_read_calls(file.entries, groups, counters, has_ended_entries),
            first_s=min(times_s),
            last_s=max(times_s),
            # gloo records its subgroups as one empty entry without a name.
            has_unnamed_group=configs.get("") == GroupConfig(),
            is_gloo_only=all(map(_is_gloo, file.entries)),
            has_unrecorded_calls=has_unrecorded_calls,
            has_skipped_unrecorded_call=has_unrecorded_calls and _has_shorter_gap(file.entries),
            has_ended_entries=has_ended_entries,
            has_wrapped=has_wrapped,
            counters=counters,
        )
        # Two dumps of one rank overlap in time, unless they are of different jobs. The time is 0 in
        # a dump without entries.
        both = self.by_rank.get(rank, dump), dump
        earlier, later = sorted(both, key=attrgetter("first_s", "last_s"))
        if 0 < earlier.last_s < later.first_s:
            files = f"{earlier.file} and {later.file}"
            self.conflict = f"{files} both belong to rank {rank}, but have no entry in common."
        self.by_rank[rank] = later
        return len(file.entries)

    def _intern_group(self, name: str, config: GroupConfig) -> Group:
        """Return the shared object for a process group, creating it if it is new. The ranks are
        part of the key, since the groups of one split may share a name.
        """
        key = name, str(config.ranks)
        if key not in self.groups:
            # The ranks are a list, or a list printed as text.
            members = list(map(int, re.findall(r"\d{1,9}", str(config.ranks))))
            if max(members, default=0) >= MAX_RANKS:
                raise UsageError(f"a group has rank {max(members)}: expected below {MAX_RANKS}")
            self.groups[key] = Group(name, config.desc, members)
        return self.groups[key]


def _read_counters(file: DumpFile, groups: dict[str, Group]) -> Counters:
    numbers = {groups[entry.process_group[0]]: entry.collective_seq_id for entry in file.entries}
    # gloo's status also counts sends and receives, and calls that have failed.
    if file.pg_status is None or any(map(_is_gloo, file.entries)):
        return Counters(numbers, {}, None)
    by_id, statuses = _groups_by_id(file, groups), file.pg_status.items()
    return Counters(
        last_numbers=numbers,
        statuses={by_id[pg_id]: status for pg_id, status in statuses if pg_id in by_id},
        other_statuses=[status for pg_id, status in statuses if pg_id not in by_id],
    )


def _groups_by_id(file: DumpFile, groups: dict[str, Group]) -> dict[int, Group]:
    """Return the groups by the process's own numbers for them, as far as the dump reveals these."""
    names = {entry.pg_id: entry.process_group[0] for entry in file.entries}
    known = {pg_id: groups[name] for pg_id, name in names.items() if pg_id is not None}
    # Both the ids and the usual names count up as groups are created. So if every group has a
    # status, they can be paired in order.
    ids = sorted(file.pg_status or ())
    if len(ids) == len(groups) and all(name.isdecimal() for name in groups):
        in_order = (groups[name] for name in sorted(groups, key=lambda name: (len(name), name)))
        paired = dict(zip(ids, in_order, strict=True))
        if known.items() <= paired.items():
            return paired
    world = next((group for group in groups.values() if group.description == DEFAULT_GROUP), None)
    return known if world is None or world in known.values() else {0: world} | known


def _follows_unrecorded_call(entry: Entry) -> bool:
    return entry.op_id > entry.collective_seq_id and _is_gloo(entry)


def _has_shorter_gap(entries: list[Entry]) -> bool:
    """Return whether fewer calls precede the last entry than precede each earlier entry like it."""
    last = entries[-1]
    in_group = [entry for entry in entries if entry.process_group == last.process_group]
    gaps = [
        entry.op_id - previous.op_id
        for previous, entry in pairwise(in_group)
        if (entry.profiling_name, entry.input_sizes) == (last.profiling_name, last.input_sizes)
    ]
    return len(gaps) > 1 and gaps[-1] < min(gaps[:-1])


def _is_gloo(entry: Entry) -> bool:
    return entry.profiling_name.startswith("gloo:")


def _has_ended(entry: Entry) -> bool:
    # gloo does not record success; it only retires a call that has ended.
    return entry.state == "completed" or (entry.retired and _is_gloo(entry))


def _ends_batch(entry: Entry) -> bool:
    # A collective such as allreduce_coalesced has inputs, and is a call of its own.
    return entry.profiling_name.endswith("coalesced") and not entry.input_sizes


def _read_calls(
    entries: list[Entry],
    groups: dict[str, Group],
    counters: Counters,
    has_ended_entries: bool,
) -> list[RecordedCall]:
    """Return all open calls of a dump and the last `KEPT_CALLS` finished ones of each group, oldest
    first. `groups` is by name.
    """
    calls: list[RecordedCall] = []
    finished: defaultdict[tuple[Group, bool], int] = defaultdict(int)
    later_p2p: dict[Group, Entry] = {}
    following: Entry | None = None
    # Go from the newest entry to the oldest, so that the last calls are the ones that are kept.
    for _, newest_first in groupby(reversed(entries), _BATCH_KEY):
        batch = list(newest_first)
        first, last = batch[-1], batch[0]
        group, is_p2p = groups[last.process_group[0]], first.is_p2p
        if is_p2p or last.p2p_seq_id:
            group.has_p2p = True
        if is_p2p and _ends_batch(last):
            later = later_p2p.get(group)
            later_p2p[group], group.has_p2p_batches = last, True
            if last.p2p_seq_id in (0, later and later.p2p_seq_id):
                group.counts_batches = True
        elif len(batch) == 1 and _ends_batch(last):
            # The ring buffer has overwritten the parts of this batch, or they were not recorded.
            is_p2p = last.p2p_seq_id > 0
        is_complete, may_have_ended = last.state == "completed", False
        if not (has_ended_entries or last.retired or _ends_batch(last)):
            status = counters.statuses.get(group)
            if is_p2p:
                may_have_ended = _may_have_lost_its_end(last, following, status)
                group.has_p2p_batches |= may_have_ended and len(batch) > 1
            else:
                # The collectives of a group complete in order.
                completed = status.completed if status and not last.p2p_seq_id else -1
                is_complete = len(batch) > 1 or completed >= last.collective_seq_id
        following = first
        is_open = not (is_complete or _has_ended(last))
        if not is_open:
            finished[group, is_p2p] += 1
            if finished[group, is_p2p] > KEPT_CALLS:
                continue
        for entry in _parts(batch):
            # Strings are interned, since all ranks have the same few.
            call = RecordedCall(
                group=group,
                number=(entry.p2p_seq_id if is_p2p else 0) or entry.collective_seq_id,
                operation=sys.intern(entry.profiling_name.partition(":")[2]),
                dtypes=sys.intern("/".join(sorted(set(entry.input_dtypes)))),
                elements=sum(map(prod, entry.input_sizes)),
                created_s=entry.time_created_ns / 1e9,
                completed_s=(last.time_discovered_completed_ns or 0) / 1e9,
                is_open=is_open,
                is_complete=is_complete,
                has_started=last.state == "started",
                is_p2p=is_p2p,
                may_have_ended=may_have_ended,
                call_site=sys.intern(_call_site(entry)),
            )
            calls.append(call)
    return calls[::-1]


def _call_site(entry: Entry) -> str:
    """Return the file and line of the first frame outside PyTorch itself."""
    for frame in entry.frames:
        if "/torch/" not in frame.filename:
            return f"{frame.filename}:{frame.line}"
    return ""


def _parts(batch: list[Entry]) -> list[Entry]:
    """Return the entries that are calls, of a batch whose newest entry comes first. Of a collective
    in several parts, such as an all-gather of unequal sizes, the first stands for all.
    """
    if not batch[-1].is_p2p:
        return batch[-1:]
    return batch[1:] if len(batch) > 1 and _ends_batch(batch[0]) else batch


def _may_have_lost_its_end(
    entry: Entry, following: Entry | None, status: GroupStatus | None
) -> bool:
    """Return whether a send or receive, in a dump of only the active entries, may be the last part
    of a batch that has completed. `following` is the next entry of the dump.
    """
    if not entry.p2p_seq_id:
        return False
    # The end of a batch is the very next record, so its removal leaves a gap.
    if following and entry.record_id is not None and following.record_id == entry.record_id + 1:
        return False
    if status is None:
        return True
    # A status with other numbers than this call's is that of collectives, and tells nothing.
    is_pending = status.completed < entry.p2p_seq_id <= status.enqueued
    return not is_pending
