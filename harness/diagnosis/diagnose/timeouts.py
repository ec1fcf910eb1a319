"""Reads PyTorch's messages about waits that timed out. Most say how many ranks had come, and only
some which. torchrun's report of a failed process is read, too. This module is pure.
"""

import re
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

MARKS = re.compile(
    r"imed out|timeout|monitoredBarrier|ncclUniqueId|got stuck|by peer"
    r"|Root Cause|local_rank|exitcode"
)
"""What a line has if it may be such a message."""
_CLIENTS = re.compile(r"waiting for clients\. (?P<came>\d{1,7})/(?P<of>\d{1,7}) clients joined")
_BARRIER = re.compile(
    r"store based barrier on rank:? (?P<rank>\d{1,7}), for key: (?P<key>\S{1,200}) "
    r"\(world_size=(?P<of>\d{1,7}), (?:num_workers_joined|worker_count)=(?P<came>\d{1,7}),"
)
_UNIQUE_ID, _CONNECTING = "the wait for a unique id", "connecting to the TCPStore"
_ASKER = re.compile(r"\[(\d{1,7})\] is setting up NCCL communicator")
_PAIR = re.compile(r"by key '(\d{1,7}):(\d{1,7})'")
_NAMING = {
    "monitored_barrier": re.compile(r"Ranks? ([\d, ]+) failed to pass monitoredBarrier"),
    "the elastic agents' barrier": re.compile(r"missing_ranks=\[([^\]]{1,9999})\]"),
    _UNIQUE_ID: re.compile(r"ncclUniqueId from \[(\d{1,7})\]"),
}
"""Messages that name ranks, by phase. They may be numbered within a group, or be agents."""
_ENDED_RANK = re.compile(r"\brank +: (\d{1,7}) \(local_rank")
_EXIT_CODE = re.compile(r"\bexitcode +: (-?\d{1,3})")
_ENDED_BY_OTHERS = "-6", "-15"
"""The signals of NCCL's watchdog and of the launcher."""
_NAMED_RANK = re.compile(r"(?:^|, |Rank )(\d{1,7})\b")
_OTHERS = {
    _CONNECTING: re.compile(r"client socket has timed out after .{1,40} to connect to .{0,200}"),
    "a wait for keys of the store": re.compile(r"wait timeout after \d+ms, keys: .{0,200}"),
    "a collective": re.compile(r"Watchdog caught collective operation timeout.{0,200}"),
    "NCCL's watchdog": re.compile(r"watchdog got stuck for \d+ seconds"),
    "an operation of gloo": re.compile(
        r"Timed out waiting \d+ms for \w+ operation|Connection closed by peer \S{0,60}"
    ),
}
_WRITER = re.compile(r"\[rank(\d{1,7})\]")
_WORK = re.compile(r"SeqNum=(\d+), OpType=(\w+)(?:, NumelIn=(\d+))?")
_WAITED_SINCE = re.compile(
    r"\[[EW](\d\d)(\d\d) (\d\d:\d\d:\d\d).{0,400} ran for (\d{1,12}) milliseconds"
)
_STORE_ADVICE = "see whether the store's process has started there, and that host can be reached"


def _job_ranks(line: str, in_group: frozenset[int]) -> frozenset[int]:
    """Return the job's rank whose unique id is awaited; none if only its number in a group is
    known. The line's writer has both numbers, which shows whether they are the same.
    """
    writer, asker, pair = (each.search(line) for each in (_WRITER, _ASKER, _PAIR))
    if writer and pair:  # a send or receive has a communicator of two
        return frozenset([int(pair[1])] * (writer[1] == pair[2]))
    return frozenset() if writer and asker and writer[1] != asker[1] else in_group


def _odd_work(by_work: dict[str, list[int]]) -> tuple[Kind, list[int]] | None:
    """Return the few ranks whose call differs from the one with the same number of all others."""
    works = [_WORK.fullmatch(each) for each in sorted(by_work, key=lambda work: len(by_work[work]))]
    if len(works) != 2 or (odd := works[0]) is None or (usual := works[1]) is None:
        return None
    if odd[1] != usual[1] or 2 * len(by_work[odd[0]]) >= len(by_work[usual[0]]):
        return None
    return Kind.OTHER_SIZE if odd[2] == usual[2] else Kind.OTHER_COLLECTIVE, by_work[odd[0]]


class Timeouts:
    """The timeouts of a job."""

    def __init__(self) -> None:
        """Begin without any."""
        self._counts: dict[str, tuple[int, int, set[int]]] = {}
        """By phase: how many ranks came, of how many, and which have said so."""
        self._found: dict[tuple[str, frozenset[int]], Finding] = {}
        self._waited: dict[int, str] = {}
        """What each rank waited in that has reported a timeout of an operation."""
        self._since: str | None = None
        """When the first wait began that a watchdog has reported."""
        self._root_cause: list[int] | None = None
        """The rank in the block "Root Cause" of torchrun that is being read."""
        self._ended: list[Finding] = []

    @property
    def nranks(self) -> int:
        """The most ranks that any wait has expected."""
        return max((expected for _, expected, _ in self._counts.values()), default=0)

    @property
    def missing_counts(self) -> set[int]:
        """How many ranks were missing from each wait for all."""
        return {of - came for came, of, _ in self._counts.values() if of == self.nranks}

    def feed(self, line: str) -> bool:
        """Read a line, and return whether it was such a message."""
        if match := _BARRIER.search(line) or _CLIENTS.search(line):
            is_barrier = match.re is _BARRIER
            phase = f"store barrier {match['key']}" if is_barrier else _CONNECTING
            came, _, ranks = self._counts.get(phase, (0, 0, set()))
            ranks.update([int(match["rank"])] if is_barrier else [])
            self._counts[phase] = max(came, int(match["came"])), int(match["of"]), ranks
            return True
        for phase, pattern in (_NAMING | _OTHERS).items():
            if match := pattern.search(line):
                named = frozenset(map(int, _NAMED_RANK.findall("".join(match.groups()))))
                evidence = f"PyTorch: {match[0][:300]}"
                if phase == _UNIQUE_ID and not (named := _job_ranks(line, named)):
                    evidence += ", which is a rank's number in its process group"
                kind = Kind.NEVER_CAME if named else Kind.TIMED_OUT
                advice = _STORE_ADVICE if phase == _CONNECTING else None
                found = Finding(kind, named, phase, evidence, advice=advice)
                if self._since is None and (at := _WAITED_SINCE.search(line)):
                    self._since = f"{int(at[4]) / 1e3:.0f} s before {at[1]}-{at[2]} {at[3]}"
                if phase in _OTHERS and (writer := _WRITER.search(line)):
                    work = _WORK.search(line)
                    self._waited.setdefault(int(writer[1]), work[0] if work else phase)
                self._found.setdefault((phase, named), found)
                return True
        return self._read_root_cause(line)

    def _read_root_cause(self, line: str) -> bool:
        """Read a line of torchrun's report on the first of its processes that ended."""
        if "Root Cause (first observed failure)" in line:
            self._root_cause = []
        elif self._root_cause is None:
            return False
        elif match := _ENDED_RANK.search(line):
            self._root_cause = [int(match[1])]
        elif match := _EXIT_CODE.search(line):
            for rank in self._root_cause if match[1] not in _ENDED_BY_OTHERS else ():
                evidence = (
                    f"torchrun: rank {rank} was the first of its host to end, with {match[1]}"
                )
                self._ended.append(Finding(Kind.DIED, frozenset((rank,)), "not known", evidence))
            self._root_cause = None
        return True

    def _of_operations(self, nranks: int) -> Finding:
        """Say which ranks have timed out in what. Name the others, if they are the fewer."""
        by_work: dict[str, list[int]] = {}
        for rank, work in self._waited.items():
            by_work.setdefault(work, []).append(rank)
        rarest = sorted(by_work, key=lambda work: len(by_work[work]))
        places = "; ".join(f"{format_ranks(by_work[work])} in {work}" for work in rarest[:4])
        silent = frozenset(range(max(nranks, *self._waited))).difference(self._waited)
        named = silent if len(silent) < len(self._waited) else frozenset()
        kind = Kind.SILENT if named else Kind.TIMED_OUT
        if not silent and (odd := _odd_work(by_work)):
            kind, named = odd[0], frozenset(odd[1])
        evidence = f"PyTorch's timeouts and errors: {places}"
        advice = _STORE_ADVICE if rarest[-1] == _CONNECTING else None
        return Finding(kind, named, rarest[-1], evidence, since=self._since, advice=advice)

    def findings(self, nranks: int) -> Iterator[Finding]:
        """Yield what the messages hold against ranks. `nranks` is 0 if it is not known."""
        if self._waited:
            yield self._of_operations(nranks)
        yield from self._found.values()
        if not (self._found or self._counts):  # after a timeout any waiting rank may end first
            yield from self._ended
        for phase, (came, expected, ranks) in self._counts.items():
            evidence = f"PyTorch, {phase}: {came} of {expected} ranks had come"
            if 0 < len(ranks) == came < expected and max(ranks) < expected:
                silent = frozenset(range(expected)) - ranks
                yield Finding(Kind.NEVER_CAME, silent, phase, f"{evidence}, and each says so", True)
            elif came > expected:
                evidence += ": the job was started twice, or the store is an earlier attempt's"
                yield Finding(Kind.RANK_TWICE, frozenset(), phase, evidence)
            else:
                yield Finding(Kind.TIMED_OUT, frozenset(), phase, evidence)
