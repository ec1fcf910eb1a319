"""Reads the dumps of PyTorch's flight recorder, pickled or as JSON, and keeps of each what can
explain a hang. Source: FlightRecorderDetail.hpp of PyTorch 2.13.
"""

import re
import sys
from collections import Counter
from dataclasses import dataclass
from math import prod
from typing import Annotated, NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.unpickler import (
    PICKLE_BEGINNINGS,
    load_plain,
    memory_bounded_by,
)
from emucoll.harness.spec.releases import release_of
from emucoll.harness.spec.text_files import to_utf8
from emucoll.harness.spec.user_text import quoted

KNOWN_VERSIONS = (2, 1), (2, 10)
"""The first and the last version of the format whose meaning is known."""
MAX_RANKS = 1 << 22
DEFAULT_GROUP = "default_pg"
"""The description of the group of all ranks."""
KEPT_CALLS = 16
"""How many of a rank's last finished calls in each group are kept."""
_RANK_IN_NAME = re.compile(r"rank[-_]?(\d{1,7})(?!\d)[^/]*$|(?<!\d)(\d{1,7})(?:\.[a-z]\w*)*$", re.I)
_RANK_IN_FOLDER = re.compile(r"rank[-_]?(\d{1,7})/[^/]*$", re.I)
_PEER = re.compile(r"(?:send|recv) \d+(?:->|<-)(\d{1,7})")
_Whole = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]


class _Frame(msgspec.Struct):
    filename: str
    line: int


class _Entry(msgspec.Struct):
    process_group: tuple[str, str]
    collective_seq_id: _Whole
    profiling_name: str
    state: str
    time_created_ns: _Whole
    time_discovered_completed_ns: _Whole | None = None
    p2p_seq_id: int = 0
    is_p2p: bool = False
    retired: bool = False
    input_sizes: list[Annotated[list[_Whole], msgspec.Meta(max_length=64)]] = []
    input_dtypes: list[str] = []
    frames: list[_Frame] = []


class _Config(msgspec.Struct):
    desc: str = ""
    ranks: str | list[int] = "[]"


class _File(msgspec.Struct):
    version: str
    pg_config: dict[str, _Config] | None
    entries: list[_Entry] = []


@dataclass(eq=False)
class Group:
    """A process group. All dumps that mean the same one share this object."""

    name: str
    description: str
    members: list[int]
    """Empty if the dumps do not list them."""

    def __str__(self) -> str:
        named = self.description not in ("", "undefined")
        return f"process group {self.name}" + f" ({self.description})" * named


class Call(NamedTuple):
    """One rank's part in a collective, or a send or receive."""

    group: Group
    number: int
    """A collective's place among those of its group."""
    operation: str
    dtypes: str
    elements: int
    created_s: float
    completed_s: float
    """0 if it is not known."""
    is_open: bool
    is_complete: bool
    """Whether it is known to have succeeded. gloo only says that a call has ended."""
    has_started: bool
    """Whether its GPU is known to have begun it. Only TORCH_NCCL_ENABLE_TIMING tells that."""
    is_p2p: bool
    place: str
    """The caller's file and line; empty if the dump has no stacks."""

    @property
    def signature(self) -> tuple[str, str, int]:
        """What the ranks of most collectives must agree on."""
        return self.operation, self.dtypes, self.elements

    @property
    def peer(self) -> int | None:
        """The job's rank at the other end of a send or receive, if the dump tells it."""
        match, members = _PEER.match(self.operation), self.group.members
        return members[int(match[1])] if match and int(match[1]) < len(members) else None


class Dump(NamedTuple):
    """What is kept of one rank's dump."""

    file: str
    calls: list[Call]
    """In the order in which the rank made them."""
    span_s: tuple[float, float]
    """When its first and its last entry were made."""
    has_unnamed_group: bool
    """Whether the rank is in a group of gloo besides that of all. gloo names and lists none."""
    is_gloo_alone: bool


class Dumps:
    """The dumps of a job."""

    def __init__(self) -> None:
        """Begin without any."""
        self.by_rank: dict[int, Dump] = {}
        self.groups: dict[tuple[str, str], Group] = {}
        self.unknown_versions: set[str] = set()
        self.clash: str | None = None
        """A sentence about two dumps that cannot be of one job."""
        self.misnamed: str | None = None
        """A sentence about a dump whose name ends in a number that cannot be its rank."""

    def add(self, name: str, data: bytes) -> int:
        """Read a dump, and return the number of its entries. Raises UsageError."""
        file = _decode(data)
        match = _RANK_IN_NAME.search(name) or _RANK_IN_FOLDER.search(name)
        if match is None or (rank := int(match[1] or match[2])) >= MAX_RANKS:
            raise UsageError("a dump does not hold its rank: let its name end in it, as trace_7")
        if not KNOWN_VERSIONS[0] <= release_of(file.version) <= KNOWN_VERSIONS[1]:
            self.unknown_versions.add(file.version)
        times_s = [entry.time_created_ns / 1e9 for entry in file.entries] or [0.0]
        has_unnamed_group = (file.pg_config or {}).get("") == _Config()
        is_gloo = all(entry.profiling_name.startswith("gloo:") for entry in file.entries)
        dump = Dump(
            name, self._calls(file), (min(times_s), max(times_s)), has_unnamed_group, is_gloo
        )
        for group, config in (file.pg_config or {}).items():
            size = len(self._group(group, config).members) if config.desc == DEFAULT_GROUP else 0
            if 0 < size <= rank:
                self.misnamed = f"{name} would be of rank {rank}, in a job of {size:,} ranks"
        earlier, later = sorted((self.by_rank.get(rank, dump), dump), key=lambda each: each.span_s)
        if 0 < earlier.span_s[1] < later.span_s[0]:
            self.clash = (
                f"{earlier.file} and {later.file} are both of rank {rank}, and share no entry"
            )
        self.by_rank[rank] = later
        return len(file.entries)

    def _group(self, name: str, config: _Config) -> Group:
        """Return the one object for a group. Groups of one split may share a name."""
        key = name, str(config.ranks)
        if key not in self.groups:
            members = list(map(int, re.findall(r"\d{1,9}", key[1])))
            if max(members, default=0) >= MAX_RANKS:
                raise UsageError(f"a group has rank {max(members)}: expected below {MAX_RANKS}")
            self.groups[key] = Group(name, config.desc, members)
        return self.groups[key]

    def _calls(self, file: _File) -> list[Call]:
        """Return a dump's open calls, and the last others."""
        groups = {name: self._group(name, each) for name, each in (file.pg_config or {}).items()}
        last_of_batch: dict[tuple[str, int, int], _Entry] = {}
        finished: Counter[tuple[str, bool]] = Counter()
        calls = []
        for entry in reversed(file.entries):
            name, description = entry.process_group
            # Only the entry that ends a coalesced batch ever changes its state.
            last = last_of_batch.setdefault(
                (name, entry.collective_seq_id, entry.p2p_seq_id), entry
            )
            backend, _, operation = entry.profiling_name.partition(":")
            is_complete = last.state == "completed"
            is_open = not (is_complete or (backend == "gloo" and last.retired))
            finished[name, entry.is_p2p] += not is_open
            if not is_open and finished[name, entry.is_p2p] > KEPT_CALLS:
                continue
            if name not in groups:
                groups[name] = self._group(name, _Config(description))
            own = (each for each in entry.frames if "/torch/" not in each.filename)
            calls.append(
                Call(
                    groups[name],
                    entry.collective_seq_id,
                    sys.intern(operation),
                    sys.intern("/".join(sorted(set(entry.input_dtypes)))),
                    sum(map(prod, entry.input_sizes)),
                    entry.time_created_ns / 1e9,
                    (last.time_discovered_completed_ns or 0) / 1e9,
                    is_open,
                    is_complete,
                    last.state == "started",
                    entry.is_p2p,
                    sys.intern(next((f"{each.filename}:{each.line}" for each in own), "")),
                )
            )
        return calls[::-1]


def _decode(data: bytes) -> _File:
    """Return a dump's content. Raises UsageError."""
    content: object = None
    try:
        with memory_bounded_by(len(data)):
            is_pickle = data.startswith(PICKLE_BEGINNINGS)
            content = load_plain(data) if is_pickle else msgspec.json.decode(to_utf8(data))
            return msgspec.convert(content, _File, strict=False)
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
