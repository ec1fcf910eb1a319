"""Reads PyTorch's messages about waits that timed out, and torchrun's report of a failed process.

Most messages only count the ranks that arrived; some name those that are missing.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

TIMEOUT_KEYWORDS = re.compile(
    r"imed out|timeout|monitoredBarrier|ncclUniqueId|got stuck|by peer"
    r"|Root Cause|local_rank|exitcode"
)
"""A quick filter: every line that `Timeouts.feed` understands has one of these."""
_STORE_CLIENTS_TIMEOUT = re.compile(
    r"waiting for clients\. (?P<arrived>\d{1,7})/(?P<size>\d{1,7}) clients joined"
)
_STORE_BARRIER_TIMEOUT = re.compile(
    r"store based barrier on rank:? (?P<rank>\d{1,7}), for key: (?P<key>\S{1,200}) "
    r"\(world_size=(?P<size>\d{1,7}), (?:num_workers_joined|worker_count)=(?P<arrived>\d{1,7}),"
)
_UNIQUE_ID_PHASE, _CONNECTING = "the wait for a unique id", "connecting to the TCPStore"
_GROUP_RANK = re.compile(r"\[(?P<rank>\d{1,7})\] is setting up NCCL communicator")
_P2P_KEY = re.compile(r"by key '(?P<root>\d{1,7}):(?P<peer>\d{1,7})'")
_MESSAGES_NAMING_RANKS = {
    "monitored_barrier": re.compile(r"Ranks? (?P<ranks>[\d, ]+) failed to pass monitoredBarrier"),
    "the elastic agents' barrier": re.compile(r"missing_ranks=\[(?P<ranks>[^\]]{1,9999})\]"),
    _UNIQUE_ID_PHASE: re.compile(r"ncclUniqueId from \[(?P<ranks>\d{1,7})\]"),
}
"""Messages that name missing ranks, by phase. These may be numbered within a group, or be
agents.
"""
_FAILED_RANK = re.compile(r"\brank +: (?P<rank>\d{1,7}) \(local_rank")
_EXIT_CODE = re.compile(r"\bexitcode +: (?P<code>-?\d{1,3})")
_KILLED_BY_OTHERS = "-6", "-15"
"""The exit codes after SIGABRT from NCCL's watchdog, and after SIGTERM from the launcher."""
_NAMED_RANK = re.compile(r"(?:^|, |Rank )(?P<rank>\d{1,7})\b")
_MESSAGES_NAMING_NOBODY = {
    _CONNECTING: re.compile(r"client socket has timed out after .{1,40} to connect to .{0,200}"),
    "a wait for keys of the store": re.compile(r"wait timeout after \d+ms, keys: .{0,200}"),
    "a collective": re.compile(r"Watchdog caught collective operation timeout.{0,200}"),
    "NCCL's watchdog": re.compile(r"watchdog got stuck for \d+ seconds"),
    "an operation of gloo": re.compile(
        r"Timed out waiting \d+ms for \w+ operation|Connection closed by peer \S{0,60}"
    ),
}
"""Messages that name no missing rank, by phase."""
_GLOBAL_RANK = re.compile(r"\[rank(?P<rank>\d{1,7})\]")
_WORK = re.compile(r"SeqNum=(?P<number>\d+), OpType=(?P<operation>\w+)(?:, NumelIn=\d+)?")
_WAITED_SINCE = re.compile(
    r"\[[EW](?P<month>\d\d)(?P<day>\d\d) (?P<time>\d\d:\d\d:\d\d).{0,400} "
    r"ran for (?P<ms>\d{1,12}) milliseconds"
)
_ADVICE_BY_PHASE = {
    _CONNECTING: "see whether the store's process has started there, and that host can be reached"
}


@dataclass
class _StoreWait:
    """A wait at the store for all ranks that has timed out."""

    arrived: int = 0
    expected: int = 0
    reporters: set[int] = field(default_factory=set)
    """The ranks that have reported the timeout, and so had arrived."""


def _unique_id_owner(line: str, group_ranks: frozenset[int]) -> frozenset[int]:
    """Return the global rank whose ncclUniqueId the message `line` waits for, or none if that is
    unknown. The message names it by its rank in the group, which is in `group_ranks`.
    """
    writer, p2p_key = _GLOBAL_RANK.search(line), _P2P_KEY.search(line)
    if writer and p2p_key:
        # A send or receive has a communicator of two ranks, whose key is `root:peer`. These count
        # as global ranks only if the peer is the global rank that wrote the line.
        return frozenset([int(p2p_key["root"])] if writer["rank"] == p2p_key["peer"] else [])
    # The line has both ranks of its writer, which shows whether the group is numbered like the job.
    in_group = _GROUP_RANK.search(line)
    is_renumbered = writer and in_group and writer["rank"] != in_group["rank"]
    return frozenset() if is_renumbered else group_ranks


def _find_mismatch(ranks_by_work: dict[str, list[int]]) -> tuple[Kind, list[int]] | None:
    """Return the kind of mismatch and the deviating ranks, if the watchdogs report two different
    calls with the same sequence number and one is less than half as frequent. The keys of
    `ranks_by_work` are the calls as PyTorch prints them: `SeqNum=7, OpType=ALLREDUCE, NumelIn=8`.
    """
    if len(ranks_by_work) != 2:
        return None
    rare_work, usual_work = sorted(ranks_by_work, key=lambda work: len(ranks_by_work[work]))
    few, many = ranks_by_work[rare_work], ranks_by_work[usual_work]
    rare, usual = _WORK.fullmatch(rare_work), _WORK.fullmatch(usual_work)
    if not (rare and usual and rare["number"] == usual["number"] and 2 * len(few) < len(many)):
        return None
    is_same_operation = rare["operation"] == usual["operation"]
    return Kind.OTHER_SIZE if is_same_operation else Kind.OTHER_COLLECTIVE, few


class Timeouts:
    """The timeouts that a job has reported."""

    def __init__(self) -> None:
        self._store_waits: defaultdict[str, _StoreWait] = defaultdict(_StoreWait)
        """The waits by phase."""
        self._findings: dict[tuple[str, frozenset[int]], Finding] = {}
        """The first finding for each phase and set of ranks."""
        self._work_by_rank: dict[int, str] = {}
        """The operation in which each rank first reported a timeout."""
        self._since: str | None = None
        """When the first wait began that a watchdog has reported."""
        self._in_root_cause = False
        self._root_cause_rank: int | None = None
        self._first_failures: list[Finding] = []

    @property
    def nranks(self) -> int:
        """The highest number of ranks that any wait has expected."""
        return max((wait.expected for wait in self._store_waits.values()), default=0)

    @property
    def missing_counts(self) -> set[int]:
        """The numbers of ranks that were missing in the waits for the whole job."""
        waits = self._store_waits.values()
        return {wait.expected - wait.arrived for wait in waits if wait.expected == self.nranks}

    def feed(self, line: str) -> bool:
        """Record the timeout or failure that a line reports, and return whether it was a message of
        PyTorch or torchrun.
        """
        barrier = _STORE_BARRIER_TIMEOUT.search(line)
        # Timeouts of a store barrier, and of connecting to the store, say how many ranks arrived.
        if counts := barrier or _STORE_CLIENTS_TIMEOUT.search(line):
            wait = self._store_waits[f"store barrier {barrier['key']}" if barrier else _CONNECTING]
            wait.arrived = max(wait.arrived, int(counts["arrived"]))
            wait.expected = int(counts["size"])
            if barrier:
                wait.reporters.add(int(barrier["rank"]))
            return True
        for phase, pattern in (_MESSAGES_NAMING_RANKS | _MESSAGES_NAMING_NOBODY).items():
            if message := pattern.search(line):
                self._add_timeout(phase, message, line)
                return True
        return self._read_root_cause(line)

    def _add_timeout(self, phase: str, message: re.Match[str], line: str) -> None:
        """Record the `message` in `line` about a timeout in `phase`."""
        # Only some messages name the ranks that were missing.
        ranks = frozenset(map(int, _NAMED_RANK.findall(message.groupdict().get("ranks", ""))))
        evidence = f"PyTorch: {message[0][:300]}"
        if phase == _UNIQUE_ID_PHASE and not (ranks := _unique_id_owner(line, ranks)):
            evidence += ", which is a rank's number in its process group"
        kind = Kind.NEVER_CAME if ranks else Kind.TIMED_OUT
        finding = Finding(kind, ranks, phase, evidence, advice=_ADVICE_BY_PHASE.get(phase))
        self._findings.setdefault((phase, ranks), finding)
        if self._since is None and (waited := _WAITED_SINCE.search(line)):
            reported_at = f"{waited['month']}-{waited['day']} {waited['time']}"
            self._since = f"{int(waited['ms']) / 1e3:.0f} s before {reported_at}"
        # If a message names nobody, note who wrote it: ranks that report nothing are suspects.
        if phase in _MESSAGES_NAMING_NOBODY and (writer := _GLOBAL_RANK.search(line)):
            work = _WORK.search(line)
            self._work_by_rank.setdefault(int(writer["rank"]), work[0] if work else phase)

    def _read_root_cause(self, line: str) -> bool:
        """Read torchrun's block "Root Cause", which names the first of its processes to exit.
        Return whether `line` belongs to it.
        """
        if "Root Cause (first observed failure)" in line:
            self._in_root_cause, self._root_cause_rank = True, None
        elif not self._in_root_cause:
            return False
        elif match := _FAILED_RANK.search(line):
            self._root_cause_rank = int(match["rank"])
        elif match := _EXIT_CODE.search(line):
            self._in_root_cause, rank, code = False, self._root_cause_rank, match["code"]
            # A rank that the watchdog or the launcher killed is a victim, and not the cause.
            if rank is not None and code not in _KILLED_BY_OTHERS:
                evidence = f"torchrun: rank {rank} was the first of its host to end, with {code}"
                failure = Finding(Kind.DIED, frozenset([rank]), "not known", evidence)
                self._first_failures.append(failure)
        return True

    def _summarize_operations(self, nranks: int) -> Finding:
        """Return one finding about the operations in which ranks timed out. It blames the ranks
        that reported nothing if they are a minority, or a minority that made another call.
        """
        reporters = self._work_by_rank
        ranks_by_work: dict[str, list[int]] = {}
        for rank, work in reporters.items():
            ranks_by_work.setdefault(work, []).append(rank)
        rarest_first = sorted(ranks_by_work, key=lambda work: len(ranks_by_work[work]))
        waits = [f"{format_ranks(ranks_by_work[work])} in {work}" for work in rarest_first[:4]]
        # `nranks` may be unknown (0), but the job reaches at least to the highest reporter.
        silent = [rank for rank in range(max(nranks, *reporters)) if rank not in reporters]
        kind, ranks = Kind.TIMED_OUT, []
        if 0 < len(silent) < len(reporters):
            kind, ranks = Kind.SILENT, silent
        elif not silent and (mismatch := _find_mismatch(ranks_by_work)):
            kind, ranks = mismatch
        phase = rarest_first[-1]  # the operation in which most ranks timed out
        evidence = f"PyTorch's timeouts and errors: {'; '.join(waits)}"
        advice = _ADVICE_BY_PHASE.get(phase)
        return Finding(kind, frozenset(ranks), phase, evidence, since=self._since, advice=advice)

    def findings(self, nranks: int) -> Iterator[Finding]:
        """Yield the findings of all messages. `nranks` is the job's size, or 0 if unknown."""
        if self._work_by_rank:
            yield self._summarize_operations(nranks)
        yield from self._findings.values()
        # After a timeout any waiting rank may exit first, so that would prove nothing.
        if not (self._findings or self._store_waits):
            yield from self._first_failures
        for phase, wait in self._store_waits.items():
            evidence = f"PyTorch, {phase}: {wait.arrived} of {wait.expected} ranks had come"
            # If every rank that arrived has reported the timeout, all others are the missing ones.
            all_have_reported = 0 < len(wait.reporters) == wait.arrived < wait.expected
            if all_have_reported and max(wait.reporters) < wait.expected:
                silent = frozenset(range(wait.expected)) - wait.reporters
                evidence += ", and each says so"
                yield Finding(Kind.NEVER_CAME, silent, phase, evidence, certain=True)
            elif wait.arrived > wait.expected:
                evidence += ": the job was started twice, or the store is an earlier attempt's"
                yield Finding(Kind.RANK_TWICE, frozenset(), phase, evidence)
            else:
                yield Finding(Kind.TIMED_OUT, frozenset(), phase, evidence)
