"""Reads PyTorch's messages about waits that timed out. Most say how many ranks had come, and only
some which. torchrun's report of a failed process is read, too. This module is pure.
"""

import re
from collections.abc import Iterator

from emucoll.harness.compare.naming import format_ranks
from emucoll.harness.diagnose.findings import Finding, Kind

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
_NAMING = {
    "monitored_barrier": re.compile(r"Ranks? ([\d, ]+) failed to pass monitoredBarrier"),
    "the elastic agents' barrier": re.compile(r"missing_ranks=\[([^\]]{1,9999})\]"),
    "the wait for a unique id": re.compile(r"ncclUniqueId from \[(\d{1,7})\]"),
}
"""Messages that name ranks, by phase. They may be numbered within a group, or be agents."""
_ENDED_RANK = re.compile(r"\brank +: (\d{1,7}) \(local_rank")
_EXIT_CODE = re.compile(r"\bexitcode +: (-?\d{1,3})")
_ENDED_BY_OTHERS = "-6", "-15"
"""The signals of NCCL's watchdog and of the launcher."""
_NAMED_RANK = re.compile(r"(?:^|, |Rank )(\d{1,7})\b")
_OTHERS = {
    "a wait for keys of the store": re.compile(r"wait timeout after \d+ms, keys: .{0,200}"),
    "a collective": re.compile(r"Watchdog caught collective operation timeout.{0,200}"),
    "NCCL's watchdog": re.compile(r"watchdog got stuck for \d+ seconds"),
    "an operation of gloo": re.compile(
        r"Timed out waiting \d+ms for \w+ operation|Connection closed by peer \S{0,60}"
    ),
}
_WRITER = re.compile(r"\[rank(\d{1,7})\]")
_WORK = re.compile(r"SeqNum=(\d+), OpType=(\w+)(?:, NumelIn=(\d+))?")


class Timeouts:
    """The timeouts of a job."""

    def __init__(self) -> None:
        """Begin without any."""
        self._counts: dict[str, tuple[int, int, set[int]]] = {}
        """By phase: how many ranks came, of how many, and which have said so."""
        self._found: dict[tuple[str, frozenset[int]], Finding] = {}
        self._waited: dict[int, str] = {}
        """What each rank waited in that has reported a timeout of an operation."""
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
            phase = f"store barrier {match['key']}" if is_barrier else "connecting to the TCPStore"
            came, _, ranks = self._counts.get(phase, (0, 0, set()))
            ranks.update([int(match["rank"])] if is_barrier else [])
            self._counts[phase] = max(came, int(match["came"])), int(match["of"]), ranks
            return True
        for phase, pattern in (_NAMING | _OTHERS).items():
            if match := pattern.search(line):
                named = frozenset(map(int, _NAMED_RANK.findall("".join(match.groups()))))
                kind = Kind.NEVER_CAME if named else Kind.TIMED_OUT
                found = Finding(kind, named, phase, f"PyTorch: {match[0][:300]}")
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
        return Finding(kind, named, rarest[-1], f"PyTorch's timeouts and errors: {places}")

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
            else:
                yield Finding(Kind.TIMED_OUT, frozenset(), phase, evidence)
