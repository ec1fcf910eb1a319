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
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import TypeAlias

from emucoll.harness.diagnosis.nccl_logs.prefixes import PrintedName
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
    """A thread's name as some lines print it, and statistics of the lines that have it."""

    printed_name: PrintedName
    origin: Origin
    """The thread that the name means if it is taken literally."""
    lines: int = 0
    """The number of lines with this name."""
    warnings: int = 0
    """How many of them are warnings."""
    claims: Claims = field(default_factory=dict)
    """The ranks that these lines claim."""
    lines_by_rank: dict[RankKey, int] = field(default_factory=dict)
    """The number of lines for each communicator and rank."""
    step: str | None = None
    """The last step of the current initialization."""
    last_line: int = 0
    """The number of the last line with this name."""
    has_found_interface: bool = False
    """True after `Bootstrap: Using`, which a process prints at its first call of NCCL."""
    has_loaded_cuda: bool = False
    """True after `cudaDriverVersion`, which it prints only when it asks for a communicator."""

    def record_claim(self, line: InitLine, sure: bool) -> None:
        """Count an Init line as evidence that this writer is the rank which the line names. Its
        commId is noted only if it is `sure`, that is, if it cannot come from another line.
        """
        rank_key = (line.comm, line.rank, line.nranks)
        self.lines_by_rank[rank_key] = self.lines_by_rank.get(rank_key, 0) + 1
        if sure and line.comm_id is not None:
            self.claims.setdefault(line.comm_id, set()).add(line.rank)


class ThreadResolver:
    """Assigns each printed name of a source to the thread that it means."""

    def __init__(self, writers: Sequence[Writer], has_torn_lines: bool) -> None:
        """Find the real thread of each writer, and of each rank. A writer is a thread's name as
        some lines print it, which may be garbled.
        """
        self._thread_by_origin: dict[int, Origin | None] = {}
        """The thread by the `id` of a writer's origin; None if it is ambiguous. Origins of
        different writers can be equal, so they cannot be keys themselves.
        """
        self._lines: Counter[tuple[str, str, int]] = Counter()
        """The number of lines of each process."""
        host_names = _HostNames(writers, has_torn_lines)
        by_ids: dict[tuple[int, int], list[Writer]] = defaultdict(list)
        for writer in writers:
            by_ids[writer.printed_name.pid, writer.printed_name.tid].append(writer)
        for same_ids in by_ids.values():
            self._resolve_writers(same_ids, host_names)
        # A thread's name may precede the end of another thread's line, so ranks go by vote.
        votes: dict[RankKey, Counter[Origin]] = defaultdict(Counter)
        for writer in writers:
            if (thread := self.thread_of(writer.origin)) is not None:
                self._lines[thread.tag, thread.host, thread.pid] += writer.lines
                for rank_key, lines in writer.lines_by_rank.items():
                    votes[rank_key][thread] += lines
        self._thread_by_rank = {rank_key: _sole_winner(vote) for rank_key, vote in votes.items()}

    def thread_of(self, origin: Origin) -> Origin | None:
        """Return the thread that a writer's origin stands for, or None if that is ambiguous."""
        # The key is the identity, since different writers can have equal origins.
        return self._thread_by_origin[id(origin)]

    def thread_of_rank(self, line: InitLine) -> Origin | None:
        """Return the thread that wrote most lines about this line's rank, or None if several wrote
        equally many.
        """
        return self._thread_by_rank.get((line.comm, line.rank, line.nranks))

    def is_rare(self, origin: Origin) -> bool:
        """Return whether there are so few lines of this process that it may never have existed."""
        return self._lines[origin.tag, origin.host, origin.pid] <= MAX_ACCIDENTAL_LINES

    def _resolve_writers(self, same_ids: Sequence[Writer], host_names: _HostNames) -> None:
        """Find the real thread of each writer in `same_ids`, which all have one process id and
        thread id: first its host, then its launcher's label (tag). The thread is None if either is
        ambiguous.
        """
        # A single writer has no other host names to be compared with.
        hosts = _group_by_host(same_ids) if len(same_ids) > 1 else {}
        endings = _HostSuffixIndex(hosts)
        by_host: dict[str | None, list[Writer]] = defaultdict(list)
        for writer in same_ids:
            real_host = host_names.resolve_host(writer.printed_name.host, hosts, endings)
            by_host[real_host].append(writer)
        for host, writers in by_host.items():
            for writer, tag in zip(writers, _resolve_tags(writers), strict=True):
                thread = None
                if host is not None and tag is not None:
                    thread = Origin(tag, host, writer.printed_name.pid, writer.printed_name.tid)
                if thread == writer.origin:
                    thread = writer.origin  # the same object, so that records need not be copied
                self._thread_by_origin[id(writer.origin)] = thread


def _sole_winner(votes: Mapping[Origin, int]) -> Origin | None:
    """Return the thread with the most votes, or None in a tie."""
    most = max(votes.values())
    winners = [thread for thread, count in votes.items() if count == most]
    return winners[0] if len(winners) == 1 else None


# -- hosts


@dataclass(slots=True)
class _Host:
    """The number of lines that name one host, with equal process and thread ids, and the ranks that
    they claim.
    """

    lines: int = 0
    claims: Claims = field(default_factory=dict)


def _group_by_host(writers: Iterable[Writer]) -> dict[str, _Host]:
    """Combine the writers that name the same host."""
    hosts: dict[str, _Host] = {}
    for writer in writers:
        host = hosts.setdefault(writer.printed_name.host, _Host())
        host.lines += writer.lines
        for comm_id, ranks in writer.claims.items():
            host.claims.setdefault(comm_id, set()).update(ranks)
    return hosts


def _claims_conflict(first: Claims, second: Claims) -> bool:
    """Return whether two sets of claims have different ranks in the same communicator."""
    return any(second[comm_id].isdisjoint(first[comm_id]) for comm_id in first if comm_id in second)


class _HostNames:
    """The host names of a source, and the number of lines that have each."""

    def __init__(self, writers: Iterable[Writer], has_torn_lines: bool) -> None:
        """Count the lines of each host name, and note the patterns (such as `gpu-#`) of the names
        that are too frequent to be garbled.
        """
        self._has_torn_lines = has_torn_lines
        self._lines: Counter[str] = Counter()
        for writer in writers:
            self._lines[writer.printed_name.host] += writer.lines
        self._frequent_name_patterns = {
            _mask_numbers(name)
            for name, lines in self._lines.items()
            if lines > MAX_ACCIDENTAL_LINES
        }

    def resolve_host(
        self, name: str, hosts: Mapping[str, _Host], endings: _HostSuffixIndex
    ) -> str | None:
        """Return the real host for which the possibly garbled `name` stands, or None if several are
        possible. `hosts` has the names in lines with the same process and thread ids; it is empty
        if there is only one such name.
        """
        is_rare = self._lines[name] <= MAX_ACCIDENTAL_LINES
        # First case: the name is a real one with another program's text glued to its front.
        for ending in (name[start:] for start in range(1, len(name))):
            if ending in hosts:
                glued, real = hosts[name], hosts[ending]
                min_ratio = 1 if is_rare else MIN_LINE_COUNT_RATIO
                is_frequent = real.lines >= glued.lines * min_ratio
                # Names that claim different ranks of a communicator are different hosts.
                if is_frequent and not _claims_conflict(glued.claims, real.claims):
                    return ending
            elif is_rare and self._lines[ending] > MIN_LINE_COUNT_RATIO * MAX_ACCIDENTAL_LINES:
                return ending  # a frequent host, although in lines with other ids
        # The name is real if it is frequent, has no rival, or differs from a frequent name only in
        # its numbers.
        if not is_rare or name not in hosts or _mask_numbers(name) in self._frequent_name_patterns:
            return name
        # Second case: the name is what a tear left of a real one.
        candidates = [
            host
            for host in endings.best_matches(name)
            # Even without torn lines, the first line of a file may have lost its beginning.
            if (self._has_torn_lines or host.endswith(name))
            and not _claims_conflict(hosts[name].claims, hosts[host].claims)
        ]
        if len(candidates) > 1:
            return None
        return candidates[0] if candidates else name


def _mask_numbers(name: str) -> str:
    """Return a name with its numbers replaced, such as `gpu-#` for gpu-17, since the hosts of a
    cluster mostly differ only in numbers.
    """
    return re.sub(r"\d+", "#", name)


class _HostSuffixIndex:
    """The hosts with many lines, by the last characters of their names."""

    def __init__(self, hosts: Mapping[str, _Host]) -> None:
        self._hosts = [name for name, host in hosts.items() if host.lines > MAX_ACCIDENTAL_LINES]
        self._by_ending: dict[str, list[str]] | None = None

    def best_matches(self, name: str) -> list[str]:
        """Return the hosts that have the longest ending in common with `name`, which was torn; at
        most two, since that is enough to see that it is ambiguous. If nothing is left of a name,
        every host matches.
        """
        # The index is built at the first use, since most logs never need it.
        if self._by_ending is None:
            self._by_ending = defaultdict(list)
            for host in self._hosts:
                for start in range(len(host) + 1):
                    if len(same_ending := self._by_ending[host[start:]]) < 2:
                        same_ending.append(host)
        # Try the longest ending first, and the empty one last.
        endings = (name[start:] for start in range(len(name) + 1))
        return next((self._by_ending[end] for end in endings if end in self._by_ending), [])


# -- tags


def _resolve_tags(writers: Sequence[Writer]) -> list[str | None]:
    """Return the launcher's label for the process of each writer, or None if it is ambiguous. All
    writers have the same host and equal ids.

    Text in front of a line that has no known form counts as a label only if it is needed to tell
    processes apart: if lines with different texts claim different ranks of a communicator.
    """
    if len(writers) == 1:
        return [writers[0].printed_name.tag]
    tags = _resolve_names([(writer.printed_name.tag, writer.lines) for writer in writers])
    if not _has_conflict_within_tag(writers, tags):
        return tags
    other_texts = [(writer.printed_name.other_text, writer.lines) for writer in writers]
    return [
        None if tag is None or other_text is None else f"{tag} {other_text}".strip()
        for tag, other_text in zip(tags, _resolve_names(other_texts), strict=True)
    ]


def _has_conflict_within_tag(writers: Sequence[Writer], tags: Sequence[str | None]) -> bool:
    """Return whether lines with the same tag, but with different other text in front of them, claim
    different ranks of one communicator.
    """
    first_claims: dict[tuple[str | None, str], tuple[str, set[int]]] = {}
    for writer, tag in zip(writers, tags, strict=True):
        other_text = writer.printed_name.other_text
        for comm_id, ranks in writer.claims.items():
            first_text, other_ranks = first_claims.setdefault((tag, comm_id), (other_text, ranks))
            if first_text != other_text and other_ranks.isdisjoint(ranks):
                return True
    return False


def _resolve_names(texts: Sequence[tuple[str, int]]) -> list[str | None]:
    """Return the label that each text in front of a line stands for, or None where that is
    ambiguous. The texts come with the number of lines that have them. A text in many lines is a
    real label; a rare one may be a label with other text behind it.
    """
    lines: dict[str, int] = defaultdict(int)
    for text, count in texts:
        lines[text] += count
    names = {text for text, count in lines.items() if count > MAX_ACCIDENTAL_LINES}
    return [_leading_name(text, names) for text, _ in texts]


def _leading_name(text: str, names: Set[str]) -> str | None:
    """Return the label among the known `names` that `text` begins with; the rest is another
    program's text. A text that begins with none is a label itself, since a process may have written
    only little. Return None if several are possible.
    """
    if not names or text in names:
        return text
    if not text:  # the line has lost its label
        return next(iter(names)) if len(names) == 1 else None
    if names == {""}:  # this process has no label, so all of the text is another program's
        return ""
    words = text.split(" ")
    prefixes = (" ".join(words[:count]) for count in range(len(words) - 1, 0, -1))
    return next((prefix for prefix in prefixes if prefix in names), text)
