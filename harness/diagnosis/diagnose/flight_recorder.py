"""Reads the dumps of PyTorch's flight recorder, pickled or as JSON, and keeps the entries that can
explain a hang. Source: FlightRecorderDetail.hpp of PyTorch 2.13.
"""

import re
import sys
from collections import Counter
from dataclasses import dataclass
from math import prod
from operator import attrgetter
from typing import Annotated, NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.unpickler import (
    PICKLE_BEGINNINGS,
    load_plain,
    memory_bounded_by,
)
from emucoll.harness.spec.releases import parse_release
from emucoll.harness.spec.text_files import to_utf8
from emucoll.harness.spec.user_text import quoted

OLDEST_VERSION, NEWEST_VERSION = (2, 1), (2, 10)
"""The first and the last version of the format whose meaning is known."""
MAX_RANKS = 1 << 22
DEFAULT_GROUP = "default_pg"
"""The description of the group of all ranks."""
KEPT_CALLS = 16
"""How many of a rank's last finished calls in each group are kept."""
_RANK_IN_NAME = re.compile(
    r"rank[-_]?(?P<rank>\d{1,7})(?!\d)[^/]*$|(?<!\d)(?P<suffix>\d{1,7})(?:\.[a-z]\w*)*$", re.I
)
_RANK_IN_FOLDER = re.compile(r"rank[-_]?(?P<rank>\d{1,7})/[^/]*$", re.I)
_PEER = re.compile(r"(?:send|recv) \d+(?:->|<-)(?P<peer>\d{1,7})")
_Int64 = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]


class _Frame(msgspec.Struct):
    filename: str
    line: int


class _Entry(msgspec.Struct):
    process_group: tuple[str, str]
    collective_seq_id: _Int64
    profiling_name: str
    state: str
    time_created_ns: _Int64
    time_discovered_completed_ns: _Int64 | None = None
    p2p_seq_id: int = 0
    is_p2p: bool = False
    retired: bool = False
    input_sizes: list[Annotated[list[_Int64], msgspec.Meta(max_length=64)]] = []
    input_dtypes: list[str] = []
    frames: list[_Frame] = []


class _GroupConfig(msgspec.Struct):
    desc: str = ""
    ranks: str | list[int] = "[]"


class _DumpFile(msgspec.Struct):
    version: str
    pg_config: dict[str, _GroupConfig] | None
    entries: list[_Entry] = []


@dataclass(eq=False)
class Group:
    """A process group. All dumps that mean the same one share this object."""

    name: str
    description: str
    members: list[int]
    """Empty if the dumps do not list them."""

    def __str__(self) -> str:
        suffix = "" if self.description in ("", "undefined") else f" ({self.description})"
        return f"process group {self.name}{suffix}"


class Call(NamedTuple):
    """One rank's part in a collective, or a send or receive."""

    group: Group
    number: int
    """The collective's sequence number within its group."""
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


class Dump(NamedTuple):
    """What is kept of one rank's dump."""

    file: str
    calls: list[Call]
    """In the order in which the rank made them."""
    first_s: float
    last_s: float
    """When its first and its last entry were made."""
    has_unnamed_group: bool
    """Whether the rank is in a gloo group other than the world. gloo records neither names nor
    members of those.
    """
    is_gloo_only: bool


class Dumps:
    """The dumps of a job."""

    def __init__(self) -> None:
        self.by_rank: dict[int, Dump] = {}
        self.groups: dict[tuple[str, str], Group] = {}
        self.unknown_versions: set[str] = set()
        self.conflict: str | None = None
        """A sentence about two dumps that cannot be of one job."""
        self.misnamed: str | None = None
        """A sentence about a dump whose name ends in a number that cannot be its rank."""

    def add(self, name: str, data: bytes) -> int:
        """Read the dump in the file `name`, and return the number of its entries. Of two dumps of
        one rank the later is kept. Raises UsageError.
        """
        file = _decode(data)
        # A dump does not record its rank, so the name of the file or its folder has to.
        match = _RANK_IN_NAME.search(name) or _RANK_IN_FOLDER.search(name)
        if match is None or (rank := int(match["rank"] or match["suffix"])) >= MAX_RANKS:
            raise UsageError("a dump does not hold its rank: let its name end in it, as trace_7")
        if not OLDEST_VERSION <= parse_release(file.version) <= NEWEST_VERSION:
            self.unknown_versions.add(file.version)
        configs = file.pg_config or {}
        groups = {pg_name: self._intern_group(pg_name, configs[pg_name]) for pg_name in configs}
        # The default group has all ranks of the job, so the rank must be below its size.
        for pg_name, config in configs.items():
            if config.desc == DEFAULT_GROUP and 0 < (size := len(groups[pg_name].members)) <= rank:
                self.misnamed = f"{name} would be of rank {rank}, in a job of {size:,} ranks"
        times_s = [entry.time_created_ns / 1e9 for entry in file.entries] or [0.0]
        dump = Dump(
            file=name,
            calls=self._relevant_calls(file.entries, groups),
            first_s=min(times_s),
            last_s=max(times_s),
            # gloo records its subgroups as one empty entry without a name.
            has_unnamed_group=configs.get("") == _GroupConfig(),
            is_gloo_only=all(entry.profiling_name.startswith("gloo:") for entry in file.entries),
        )
        # Two dumps of one rank overlap in time, unless they are of different jobs. The time is 0 in
        # a dump without entries.
        both = self.by_rank.get(rank, dump), dump
        earlier, later = sorted(both, key=attrgetter("first_s", "last_s"))
        if 0 < earlier.last_s < later.first_s:
            files = f"{earlier.file} and {later.file}"
            self.conflict = f"{files} are both of rank {rank}, and share no entry"
        self.by_rank[rank] = later
        return len(file.entries)

    def _intern_group(self, name: str, config: _GroupConfig) -> Group:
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

    def _relevant_calls(self, entries: list[_Entry], groups: dict[str, Group]) -> list[Call]:
        """Return all open calls among a dump's entries, and the last `KEPT_CALLS` finished ones of
        each group, oldest first. `groups` has the dump's process groups by name.
        """
        last_of_batch: dict[tuple[str, int, int], _Entry] = {}
        finished: Counter[tuple[str, bool]] = Counter()
        calls = []
        # Go from the newest entry to the oldest, so that the last calls are the ones that are kept.
        for entry in reversed(entries):
            name, description = entry.process_group
            # Only the entry that ends a coalesced batch ever changes its state.
            batch = name, entry.collective_seq_id, entry.p2p_seq_id
            last = last_of_batch.setdefault(batch, entry)
            backend, _, operation = entry.profiling_name.partition(":")
            is_complete = last.state == "completed"
            # gloo does not record success; it only retires a call that has ended.
            is_open = not (is_complete or (backend == "gloo" and last.retired))
            if not is_open:
                finished[name, entry.is_p2p] += 1
                if finished[name, entry.is_p2p] > KEPT_CALLS:
                    continue
            if name not in groups:
                groups[name] = self._intern_group(name, _GroupConfig(description))
            # The call site is the first frame outside PyTorch itself.
            frames = (frame for frame in entry.frames if "/torch/" not in frame.filename)
            call_site = next((f"{frame.filename}:{frame.line}" for frame in frames), "")
            # Strings are interned, since all ranks have the same few.
            call = Call(
                group=groups[name],
                number=entry.collective_seq_id,
                operation=sys.intern(operation),
                dtypes=sys.intern("/".join(sorted(set(entry.input_dtypes)))),
                elements=sum(map(prod, entry.input_sizes)),
                created_s=entry.time_created_ns / 1e9,
                completed_s=(last.time_discovered_completed_ns or 0) / 1e9,
                is_open=is_open,
                is_complete=is_complete,
                has_started=last.state == "started",
                is_p2p=entry.is_p2p,
                call_site=sys.intern(call_site),
            )
            calls.append(call)
        return calls[::-1]


def _decode(data: bytes) -> _DumpFile:
    """Parse a flight-recorder dump, pickled or in JSON, with a limit on memory. Raises UsageError
    if it is broken, is no dump, or has an unknown format.
    """
    content: object = None
    try:
        with memory_bounded_by(len(data)):
            is_pickle = data.startswith(PICKLE_BEGINNINGS)
            content = load_plain(data) if is_pickle else msgspec.json.decode(to_utf8(data))
            return msgspec.convert(content, _DumpFile, strict=False)
    except msgspec.ValidationError as error:
        version = content.get("version") if isinstance(content, dict) else None
        if not isinstance(version, str):
            raise UsageError("no dump of the flight recorder: it has no version") from None
        raise UsageError(
            f"a dump of format {quoted(version)} that emucoll cannot read ({error}): try a newer "
            "emucoll, or torchfrtrace of the PyTorch that wrote it"
        ) from None
    except (msgspec.DecodeError, UnicodeError, RecursionError, MemoryError) as error:
        raise UsageError(f"a torn or broken dump: {str(error) or type(error).__name__}") from None
