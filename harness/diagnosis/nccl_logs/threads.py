"""Finds out which thread wrote a line where lines name the same host or launcher differently.

A host's name may be preceded by another program's text that did not end its line, and in a torn
line the beginning of the name is lost. Taken literally, such lines would show processes, jobs and
hangs that never existed. So all spellings of a source are compared:

- Threads with equal process and thread ids are the same one, unless their names contradict this:
  pods often have equal ids and differ only in their names.
- A name in many lines explains one in few lines, if the rare one ends with it or is what a tear
  left of it.
- A line that claims a different rank of the same communicator was written by another process,
  whatever the names look like.

If a line could belong to two threads, it is assigned to neither. The time needed grows with the
number of spellings.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import TypeAlias

from emucoll.harness.diagnosis.nccl_logs.prefixes import Spelling
from emucoll.harness.diagnosis.nccl_logs.records import InitLine, Origin

MAX_ACCIDENTAL_LINES = 2
"""The most lines in which one garbled name may appear. A real process writes more."""
MIN_LINE_COUNT_RATIO = 3
"""A rare name may be a garbled form of one that is at least this many times as frequent."""

Claims: TypeAlias = dict[str, set[int]]
"""The ranks that were claimed in each communicator, by its commId."""
RankKey: TypeAlias = tuple[str, int, int]
"""The address of a communicator, the rank and the number of ranks."""


@dataclass(slots=True, eq=False)
class Writer:
    """One spelling of a thread, and what the lines with this spelling say."""

    spelling: Spelling
    origin: Origin
    """The thread that the spelling names if it is taken literally."""
    lines: int = 0
    """The number of lines with this spelling."""
    claims: Claims = field(default_factory=dict)
    """The ranks that these lines claim."""
    seats: dict[RankKey, int] = field(default_factory=dict)
    """The number of lines for each communicator and rank."""
    step: str | None = None
    """The last step of the current initialization."""

    def record_claim(self, line: InitLine, sure: bool) -> None:
        """Add what an Init line claims. `sure` is False if its commId may come from another
        line.
        """
        seat = (line.comm, line.rank, line.nranks)
        self.seats[seat] = self.seats.get(seat, 0) + 1
        if sure and line.comm_id is not None:
            self.claims.setdefault(line.comm_id, set()).add(line.rank)


def new_writer(spelling: Spelling) -> Writer:
    """Return a writer for a new spelling."""
    origin = Origin(spelling.tag, spelling.host, spelling.pid, spelling.tid)
    return Writer(spelling, origin)


class ThreadResolver:
    """Assigns each spelling of a source to the thread that it means."""

    def __init__(self, writers: Sequence[Writer], mangled: bool) -> None:
        """`mangled` says that lines of this source were torn, or written into one another."""
        self._owner: dict[int, Origin | None] = {}
        """The thread by the id of a writer's origin; None if it cannot be told."""
        self._lines: dict[tuple[str, str, int], int] = defaultdict(int)
        """The number of lines of each process."""
        self._holder: dict[RankKey, Origin | None] = {}
        """The thread that has each communicator and rank; None if it cannot be told."""
        names = _HostNames(writers, mangled)
        alike: dict[tuple[int, int], list[Writer]] = defaultdict(list)
        for each in writers:
            alike[each.spelling.pid, each.spelling.tid].append(each)
        for group in alike.values():
            self._resolve_writers(group, names)
        for each in writers:
            if (owner := self._owner[id(each.origin)]) is not None:
                self._lines[owner.tag, owner.host, owner.pid] += each.lines
        self._assign_ranks(writers)

    def thread_of(self, origin: Origin) -> Origin | None:
        """Return the thread that a writer's origin means, or None if that cannot be told."""
        return self._owner[id(origin)]

    def thread_of_rank(self, line: InitLine) -> Origin | None:
        """Return the thread that wrote most lines about this line's rank, or None if several wrote
        equally many.
        """
        return self._holder.get((line.comm, line.rank, line.nranks))

    def is_rare(self, origin: Origin) -> bool:
        """Return whether there are so few lines of this process that it may never have existed."""
        return self._lines[origin.tag, origin.host, origin.pid] <= MAX_ACCIDENTAL_LINES

    def _resolve_writers(self, alike: Sequence[Writer], names: "_HostNames") -> None:
        """Assign writers with equal process and thread ids to threads, by host and tag."""
        hosts = _by_host(alike) if len(alike) > 1 else {}
        endings = _HostSuffixIndex(hosts)
        same_host: dict[str | None, list[Writer]] = defaultdict(list)
        for each in alike:
            same_host[names.resolve_host(each.spelling.host, hosts, endings)].append(each)
        for host, writers in same_host.items():
            for each, tag in zip(writers, _resolve_tags(writers), strict=True):
                owner = None
                if host is not None and tag is not None:
                    owner = Origin(tag, host, each.spelling.pid, each.spelling.tid)
                self._owner[id(each.origin)] = each.origin if owner == each.origin else owner

    def _assign_ranks(self, writers: Iterable[Writer]) -> None:
        """Find the thread that has each rank. A vote is needed, since a thread's name may stand in
        front of the end of another thread's line.
        """
        votes: dict[RankKey, dict[Origin, int]] = defaultdict(lambda: defaultdict(int))
        for each in writers:
            if (owner := self._owner[id(each.origin)]) is not None:
                for seat, lines in each.seats.items():
                    votes[seat][owner] += lines
        for seat, by_owner in votes.items():
            most = max(by_owner.values())
            holders = [owner for owner, lines in by_owner.items() if lines == most]
            self._holder[seat] = holders[0] if len(holders) == 1 else None


# -- hosts


@dataclass(slots=True)
class _Host:
    """The number of lines that name one host, with equal process and thread ids, and the ranks that
    they claim.
    """

    lines: int = 0
    claims: Claims = field(default_factory=dict)


def _by_host(writers: Iterable[Writer]) -> dict[str, _Host]:
    """Combine the writers that name the same host."""
    hosts: dict[str, _Host] = {}
    for each in writers:
        host = hosts.setdefault(each.spelling.host, _Host())
        host.lines += each.lines
        for comm_id, ranks in each.claims.items():
            host.claims.setdefault(comm_id, set()).update(ranks)
    return hosts


def _have_conflict(one: Claims, other: Claims) -> bool:
    """Return whether two sets of claims have different ranks in the same communicator."""
    return any(other[comm_id].isdisjoint(one[comm_id]) for comm_id in one if comm_id in other)


class _HostNames:
    """The host names of a source, and the number of lines that have each."""

    def __init__(self, writers: Iterable[Writer], mangled: bool) -> None:
        self._mangled = mangled
        self._lines: dict[str, int] = defaultdict(int)
        for each in writers:
            self._lines[each.spelling.host] += each.lines
        self._shapes = {
            _mask_numbers(name)
            for name, lines in self._lines.items()
            if lines > MAX_ACCIDENTAL_LINES
        }

    def resolve_host(
        self, name: str, alike: Mapping[str, _Host], endings: "_HostSuffixIndex"
    ) -> str | None:
        """Return the host that `name` stands for, or None if it may be several. `alike` has the
        hosts that threads with equal ids name, if there are several.
        """
        rare = self._lines[name] <= MAX_ACCIDENTAL_LINES
        for ending in (name[start:] for start in range(1, len(name))):
            if ending in alike:  # the name of this thread's host, preceded by other text
                one, other = alike[name], alike[ending]
                enough = other.lines >= one.lines * (1 if rare else MIN_LINE_COUNT_RATIO)
                if enough and not _have_conflict(one.claims, other.claims):
                    return ending
            elif rare and self._lines.get(ending, 0) > MIN_LINE_COUNT_RATIO * MAX_ACCIDENTAL_LINES:
                return ending
        if not rare or name not in alike or _mask_numbers(name) in self._shapes:
            return name
        left = [
            host
            for host in endings.best_matches(name)
            # Even without torn lines, the first line of a file may have lost its beginning.
            if (self._mangled or host.endswith(name))
            and not _have_conflict(alike[name].claims, alike[host].claims)
        ]
        return name if not left else left[0] if len(left) == 1 else None


def _mask_numbers(name: str) -> str:
    """Return a name with its numbers replaced, such as `gpu-#` for gpu-17, since the hosts of a
    cluster mostly differ only in numbers.
    """
    return re.sub(r"\d+", "#", name)


class _HostSuffixIndex:
    """The hosts with many lines, by the last characters of their names."""

    def __init__(self, hosts: Mapping[str, _Host]) -> None:
        self._hosts = hosts
        self._by_ending: dict[str, list[str]] | None = None

    def best_matches(self, name: str) -> list[str]:
        """Return the hosts that have the longest ending in common with `name`, which was torn; at
        most two, since that is enough to see that it is ambiguous. If nothing is left of a name,
        every host matches.
        """
        if self._by_ending is None:
            self._by_ending = defaultdict(list)
            for host, known in self._hosts.items():
                for start in range(len(host) + 1) if known.lines > MAX_ACCIDENTAL_LINES else ():
                    if len(same_ending := self._by_ending[host[start:]]) < 2:
                        same_ending.append(host)
        endings = (name[start:] for start in range(len(name) + 1))
        return next((self._by_ending[each] for each in endings if each in self._by_ending), [])


# -- tags


def _resolve_tags(writers: Sequence[Writer]) -> list[str | None]:
    """Return the launcher's label for the process of each writer, or None if it cannot be told. All
    writers have the same host and equal ids.

    Text in front of a line that has no known form counts as a label only if it is needed to tell
    processes apart: if lines with different texts claim different ranks of a communicator.
    """
    if len(writers) == 1:
        return [writers[0].spelling.tag]
    tags = _resolve_names([(each.spelling.tag, each.lines) for each in writers])
    rests = [(each.spelling.rest, each.lines) for each in writers]
    if not _has_conflict_within_tag(writers, tags):
        return tags
    return [
        None if tag is None or rest is None else f"{tag} {rest}".strip()
        for tag, rest in zip(tags, _resolve_names(rests), strict=True)
    ]


def _has_conflict_within_tag(writers: Sequence[Writer], tags: Sequence[str | None]) -> bool:
    """Return whether lines with the same tag, but with different other text in front of them, claim
    different ranks of one communicator.
    """
    seen: dict[tuple[str | None, str], tuple[str, set[int]]] = {}
    for each, tag in zip(writers, tags, strict=True):
        rest = each.spelling.rest
        for comm_id, ranks in each.claims.items():
            other_rest, other_ranks = seen.setdefault((tag, comm_id), (rest, ranks))
            if other_rest != rest and other_ranks.isdisjoint(ranks):
                return True
    return False


def _resolve_names(texts: Sequence[tuple[str, int]]) -> list[str | None]:
    """Return the name that each text stands for. The texts come with the number of lines that have
    them; a text in many lines is a name.
    """
    lines: dict[str, int] = defaultdict(int)
    for text, count in texts:
        lines[text] += count
    names = {text for text, count in lines.items() if count > MAX_ACCIDENTAL_LINES}
    return [_leading_name(text, names) for text, _ in texts]


def _leading_name(text: str, names: Set[str]) -> str | None:
    """Return the name that `text` begins with, if another program's text follows it. A text that
    contains no known name is a name itself, since a process may have written only little. Return
    None if several names are possible.
    """
    if not names or text in names:
        return text
    if not text:
        return next(iter(names)) if len(names) == 1 else None
    if names == {""}:
        return ""
    words = text.split(" ")
    begins = (" ".join(words[:count]) for count in range(len(words) - 1, 0, -1))
    return next((each for each in begins if each in names), text)
