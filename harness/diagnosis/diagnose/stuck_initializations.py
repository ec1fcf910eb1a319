"""Turns the problems in NCCL's logs into findings about global ranks.

The largest communicator is assumed to be the world. A truncated log looks like a stuck rank, so a
conclusion from missing lines is certain only if all logs are present and complete.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.log_quotes import LogQuotes, Quote
from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.call_counts import find_deviating_ranks
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    Member,
    Process,
)
from emucoll.harness.diagnosis.init_analysis.naming import format_processes, format_ranks
from emucoll.harness.diagnosis.init_analysis.nccl_warnings import (
    interpret_warning,
    most_relevant_warning,
)
from emucoll.harness.diagnosis.init_analysis.rank_lookup import RankLookup
from emucoll.harness.diagnosis.init_analysis.schema import Problem
from emucoll.harness.diagnosis.init_analysis.unfinished import find_stuck_ranks

MIN_LATE_S = 4.0
"""The delay in seconds from which a late rank is a culprit. Processes of a healthy job reach their
first call of NCCL a few seconds apart.
"""
MIN_DOMINANT_LATE_S, DOMINANT_SHARE = 1.5, 2 / 3
"""A shorter delay counts from this length on, if it is this share of the whole initialization."""
MAX_LINES = 3
"""The most lines that a finding quotes."""
_MAX_QUOTED = 16
"""The most findings, and the most events, whose lines are looked up in the files."""
_BEFORE_START = "the creation of a communicator, before its Init START"
_FINDING_KIND_BY_PROBLEM = {
    "failed": Kind.FAILED,
    "rank-twice": Kind.RANK_TWICE,
    "sizes-differ": Kind.SIZES_DIFFER,
    "late": Kind.LATE,
}
_PHASE_BY_STEP = {
    InitProgress.BEGUN: "bootstrap",
    InitProgress.BOOTSTRAPPED: "topology exchange",
    InitProgress.MAPPED: "connecting",
    InitProgress.CONNECTED: "last barrier",
}


class Initializations:
    """The communicators in a job's logs."""

    def __init__(
        self,
        logs: Logs,
        truncated: Collection[int],
        start_times: Mapping[str, str],
        is_outdated: Callable[[Process], bool] = lambda _: False,
    ) -> None:
        """Take the largest communicator as the world, which gives the global ranks. `truncated` has
        the indices of the logs whose last line is cut off, and `start_times` the first time stamp
        by commId. `is_outdated` tells the processes of earlier attempts.
        """
        self._logs, self._truncated, self._start_times = logs, truncated, start_times
        self._quotes = LogQuotes(logs)
        self._process_index = ProcessIndex(logs.processes)
        self._outdated = {
            comm
            for comm in logs.matched
            if any(is_outdated(one.process) for one in comm.members.values() if one.process)
        }
        self._communicators = [
            comm for comm in logs.matched if comm.nranks and comm not in self._outdated
        ]
        world = max(self._communicators, key=lambda comm: comm.nranks or 0, default=None)
        self.nranks = 0 if world is None else world.nranks or 0
        self.processes = {} if world is None else world.processes_by_rank()
        """The processes by global rank."""
        self._lookup = RankLookup({} if world is None else world.members)
        self._ranks_by_process: dict[Process, list[int]] = {}
        for rank, process in self.processes.items():
            self._ranks_by_process.setdefault(process, []).append(rank)
        self.has_other_jobs = world is not None and any(
            self.nranks in (other.nranks, len(self.processes))
            and self._ranks_by_process.keys().isdisjoint(other.processes_by_rank().values())
            for other in self._communicators
            if other.comm_id not in (None, world.comm_id)
        )
        """Whether some communicator shares no process with the world, and that cannot be due to
        missing logs: it is as large, or all of the world's ranks are known.
        """
        # A process that never began an initialization has a log too, although its rank is unknown.
        idle = (process for process in logs.processes if not process.members)
        has_rank_0 = 0 in self.processes  # otherwise a root may be that rank
        seen = len(self.processes) + sum(not (has_rank_0 and one.is_root_only) for one in idle)
        is_torn = any(file.torn > file.rejoined for file in logs.files)
        self.logs_are_complete = not (truncated or is_torn) and seen >= self.nranks
        """Whether every rank has a log, and no line is lost."""

    def waiting_ranks(self) -> frozenset[int]:
        """Return the global ranks that are in an initialization which no rank has completed."""
        unfinished = (comm for comm in self._communicators if not comm.is_done_anywhere)
        waiting = (self._global_ranks(comm, comm.members) for comm in unfinished)
        return frozenset(self._splitting).union(*waiting)

    def events(self) -> Iterator[Event]:
        """Yield an event for each rank that waits in an initialization which no rank has completed.
        The first few quote their line from the file, and the others give its essential words.
        """
        waits = self._waits()
        first = list(islice(waits, _MAX_QUOTED))
        self._quotes.fetch(quote for _, quote in first)
        for batch in (first, waits):
            for event, quote in batch:
                event.line = self._quotes.line(quote)
                yield event

    def rank_of(self, host: str, pid: int) -> int | None:
        """Return the global rank of a process, or None if it is unknown or ambiguous. `host` may be
        empty, or differ from NCCL's name by a domain.
        """
        return self._lookup.rank_of_process(host, pid)

    def rank_of_bus(self, host: str, bus_id: str) -> int | None:
        """Return the global rank that uses the GPU at a PCI address such as `PCI:0000:4b:00` or
        `00000000:4B:00.0`, or None if it is unknown or ambiguous. `host` is as for `rank_of`.
        """
        return self._lookup.rank_of_bus(host, bus_id)

    def groups(self) -> Iterator[tuple[str, frozenset[int]]]:
        """Yield the name and the global ranks of each communicator whose ranks are all known."""
        for comm in self._logs.matched:
            if comm.comm_id and len(comm.members) == comm.nranks:
                yield f"communicator {comm.comm_id}", self._global_ranks(comm, comm.members)

    def findings(self, in_collective: Collection[int]) -> Iterator[Finding]:
        """Yield a finding for each problem of a communicator. `in_collective` are the global ranks
        whose dumps show an open call, so that they cannot be stuck in an initialization.
        """
        found = [
            *self._problems(in_collective),
            *self._skipped_split(),
            *self._first_bootstrap(),
            *self._deviating_calls(),
        ]
        self._quotes.fetch(quote for _, quotes in found[:_MAX_QUOTED] for quote in quotes)
        for finding, quotes in found:
            processes = (self.processes.get(rank) for rank in sorted(finding.ranks))
            hosts = dict.fromkeys(process.host for process in processes if process and process.host)
            lines = tuple(dict.fromkeys(map(self._quotes.line, quotes)))
            yield finding._replace(lines=lines, hosts=tuple(hosts))

    def _problems(self, in_collective: Collection[int]) -> Iterator[tuple[Finding, list[Quote]]]:
        """Yield the finding for each problem of a communicator, with the lines that show it."""
        waiting = self.waiting_ranks()
        for problem in self._logs.problems:
            if problem.communicator is None:
                continue  # a warning of NCCL that concerns no particular communicator
            if problem.kind == "late" and not self._delay_matters(problem, problem.communicator):
                continue
            communicator = self._logs.matched[problem.communicator]
            if communicator in self._outdated:
                continue
            name = communicator.comm_id or problem.communicator
            ranks = (rank for first, last in problem.ranks for rank in range(first, last + 1))
            finding = Finding(
                # A hang starts as NEVER_CAME, and is refined below.
                kind=_FINDING_KIND_BY_PROBLEM.get(problem.kind, Kind.NEVER_CAME),
                ranks=self._global_ranks(communicator, ranks),
                phase=f"initialization of communicator {name} ({communicator.nranks} ranks)",
                evidence=f"NCCL's logs: {problem.what}",
                # Who was late is certain only if no line is missing, and no rank waits later on.
                certain=problem.kind != "late" or (self.logs_are_complete and not waiting),
                since=self._start_times.get(communicator.comm_id or ""),
                advice=problem.next,
            )
            if problem.kind == "failed":
                finding = self._with_cause(finding)
            if problem.kind != "hang":
                yield finding, self._deciding_lines(communicator, finding)
            elif (hang := self._refine_hang(communicator, finding, in_collective)) is not None:
                yield hang, self._deciding_lines(communicator, hang)

    def _with_cause(self, finding: Finding) -> Finding:
        """Return a finding about failed ranks with the warning that they logged as its cause."""
        process = self.processes.get(min(finding.ranks, default=-1))
        if process is None or (warn := most_relevant_warning(process.warnings)) is None:
            return finding
        cause = interpret_warning(warn).explanation or warn.text
        return finding._replace(cause=cause, cause_is_error=True)

    def _delay_matters(self, problem: Problem, communicator_index: int) -> bool:
        """Return whether the late ranks of `problem` came later than start skew explains."""
        timings = self._logs.communicators[communicator_index]
        groups = (group for group in timings.late_groups if group.ranks[0] == problem.ranks[0])
        late_s = next(groups).late_s
        total_s = max((phase.max_s for phase in timings.phases), default=0.0)
        return late_s >= min(MIN_LATE_S, max(MIN_DOMINANT_LATE_S, DOMINANT_SHARE * total_s))

    def _deciding_lines(self, communicator: Communicator, finding: Finding) -> list[Quote]:
        """Return a suspect's line, and the Init START of ranks that wait for or contradict it."""
        members = communicator.members
        if finding.kind is Kind.RANK_TWICE:
            rank, others = min(communicator.duplicate_claims.items())
            return _start_quotes([members[rank], *others])
        if finding.kind is Kind.SIZES_DIFFER:
            sides = (comm for comm in self._communicators if comm.comm_id == communicator.comm_id)
            return _start_quotes(next(iter(side.members.values())) for side in sides)
        suspects = [self.processes[rank] for rank in sorted(finding.ranks & self.processes.keys())]
        if not suspects and finding.kind in (Kind.NEVER_CAME, Kind.FAILED):
            suspects = self._process_index.absent_from(communicator).processes
        known = set(suspects)
        others_start = _start_quotes(one for one in members.values() if one.process not in known)
        if finding.kind is Kind.LATE:
            own = _start_quotes(one for one in members.values() if one.process in known)
        elif finding.kind is Kind.FAILED:
            own = [_warning_quote(process) for process in suspects[:MAX_LINES]]
        else:
            own = [Quote(process, process.last_line) for process in suspects[:MAX_LINES]]
        return [*own[: MAX_LINES - 1], *others_start[:1]]

    @cached_property
    def _splitting(self) -> dict[int, Process]:
        """The processes, by global rank, that wait in a split before its Init START. If only a few
        have asked for a communicator, or others have begun one, these may be stuck themselves.
        """
        calling = {rank: process for rank, process in self.processes.items() if process.call_line}
        if 2 * len(calling) < len(self.processes) or self._logs.folded:
            return {}
        return {} if any(process.is_stuck for process in self.processes.values()) else calling

    def _skipped_split(self) -> Iterator[tuple[Finding, list[Quote]]]:
        """Yield a finding if most ranks wait in a split, and the others never called it. It is not
        certain, since a rank that passes NCCL_SPLIT_NOCOLOR prints nothing either.
        """
        if not self._splitting or not (absent := self.processes.keys() - self._splitting.keys()):
            return
        finding = Finding(
            kind=Kind.NEVER_CAME,
            ranks=frozenset(absent),
            phase="creation of another communicator, probably by ncclCommSplit",
            evidence=(
                f"NCCL's logs show that {format_ranks(self._splitting)} began to create another "
                "communicator, and never reached its Init START. They show no such attempt by "
                f"{format_ranks(absent)}"
            ),
            advice=(
                "Every rank of the parent communicator must call ncclCommSplit, even a rank that "
                f"joins no group. {Kind.NEVER_CAME.advice}"
            ),
        )
        suspect, waiting = self.processes[min(absent)], self._splitting[min(self._splitting)]
        yield finding, [Quote(suspect, suspect.last_line), _call_quote(waiting)]

    @cached_property
    def _bootstrapping(self) -> list[Process]:
        """The processes whose last line asks for a communicator, unless `_splitting` has them. If
        any rank waits after an Init START, these are stuck before theirs, and do not count.
        """
        processes = self._logs.processes
        asking = [process for process in processes if 0 < process.call_line == process.last_line]
        if not asking or self._splitting or self._logs.folded:
            return []
        return [] if any(process.is_stuck for process in processes) else asking

    def _first_bootstrap(self) -> Iterator[tuple[Finding, list[Quote]]]:
        """Yield a finding without ranks if processes wait in their first bootstrap before any has
        printed its rank.
        """
        if self._communicators or len(self._bootstrapping) < 2:
            return
        finding = Finding(
            kind=Kind.NO_TRACE,
            ranks=frozenset(),
            phase="bootstrap of the first communicator",
            evidence=(
                f"NCCL's logs show that {format_processes(self._bootstrapping)} began to create a "
                "communicator, and never reached Init START. Up to release 2.22, NCCL prints that "
                "line only after all ranks have joined"
            ),
            advice=(
                "Compare these processes with the ones that the launcher started. One may be "
                "missing, or unable to reach the root."
            ),
        )
        yield finding, [_call_quote(self._bootstrapping[0])]

    def _deviating_calls(self) -> Iterator[tuple[Finding, list[Quote]]]:
        """Yield a finding for each communicator in which a few ranks have logged other collectives
        than most. It is not certain, since the job may have been running, or a log be cut.
        """
        if not self.logs_are_complete or self._logs.folded:
            return
        for comm in self._communicators:
            if (deviation := find_deviating_ranks(comm)) is None:
                continue
            ranks = self._global_ranks(comm, deviation.ranks)
            finding = Finding(
                kind=Kind.BEHIND if deviation.is_behind else Kind.OTHER_COLLECTIVE,
                ranks=ranks,
                phase=f"collectives of communicator {comm.comm_id or f'of {comm.nranks} ranks'}",
                evidence=f"NCCL's logs show that {format_ranks(ranks)} called {deviation.text}",
                advice=f"If the logs have stopped growing, the job hangs. {Kind.NEVER_CAME.advice}"
                if deviation.is_behind
                else None,
            )
            compared = comm.members[deviation.ranks[0]], comm.members[deviation.usual_rank]
            quotes = [
                Quote(member.process, member.calls.last_line, "(its last collective)")
                for member in compared
                if member.process and member.calls
            ]
            yield finding, quotes

    def _waits(self) -> Iterator[tuple[Event, Quote]]:
        """Yield the event of each waiting rank, and the line that shows it."""
        for comm in self._communicators:
            if comm.is_done_anywhere:
                continue
            what = f"the initialization of communicator {comm.comm_id or f'of {comm.nranks} ranks'}"
            for member in comm.members.values():
                if member.process is None or not member.started:
                    continue
                ranks = [member.rank] if self._spans_job(comm) else None
                ranks = ranks or self._ranks_by_process.get(member.process, [])
                event = _wait_event(what, member.process, ranks[0] if len(ranks) == 1 else None)
                event.time_s = find_time(member.start_place.stamp) if member.start_place else None
                yield event, _start_quotes([member])[0]
        for rank, process in self._splitting.items():
            yield _wait_event(_BEFORE_START, process, rank), _call_quote(process)
        for process in self._bootstrapping:
            ranks = self._ranks_by_process.get(process, [])
            event = _wait_event(_BEFORE_START, process, ranks[0] if len(ranks) == 1 else None)
            event.is_confirmed = False  # its log may only be cut
            yield event, _call_quote(process)

    def _refine_hang(
        self, communicator: Communicator, finding: Finding, in_collective: Collection[int]
    ) -> Finding | None:
        """Return `finding` with the kind, ranks and certainty that follow from where the
        initialization is stuck. Return None if it only seems stuck: it has completed elsewhere, and
        the other ranks have truncated logs or are already `in_collective`.
        """
        stuck = find_stuck_ranks(communicator, self._process_index)
        assert stuck is not None
        processes, absent = communicator.processes_by_rank(), stuck.absent.processes
        # A rank whose log is cut off may only seem to be stuck.
        truncated = {rank for rank in processes if processes[rank].source in self._truncated}
        pending = [rank for rank in stuck.ranks if rank not in truncated]
        is_done_anywhere = communicator.is_done_anywhere
        if is_done_anywhere:  # a rank that has gone on has only lost its line Init COMPLETE
            pending = [rank for rank in pending if not _has_gone_on(communicator.members[rank])]
        ranks = self._global_ranks(communicator, pending)
        if is_done_anywhere and all(rank in in_collective for rank in ranks):
            return None
        finding = finding._replace(phase=f"{_PHASE_BY_STEP[stuck.step]} in the {finding.phase}")
        # First case: the ranks wait in the bootstrap for missing ones. Those are stuck in another
        # initialization, are in the logs but never came, or have left no trace.
        if stuck.step is InitProgress.BEGUN and stuck.missing:
            if absent and all(process.is_stuck for process in absent):
                ranks = self._ranks_of_processes(absent)
                return finding._replace(kind=Kind.OTHER_ORDER, ranks=ranks, certain=False)
            ranks = self._ranks_of_processes(process for process in absent if not process.is_stuck)
            ranks = ranks or self._global_ranks(communicator, stuck.missing)
            if absent and not stuck.unseen:
                return finding._replace(ranks=ranks, certain=self.logs_are_complete)
            return finding._replace(kind=Kind.NO_TRACE, ranks=ranks, certain=False)
        # Second case: no rank is awaited in the bootstrap, so blame the least advanced ones.
        if stuck.step is InitProgress.MAPPED:
            kind = Kind.STUCK_CONNECTING
        else:
            kind = Kind.NEVER_RETURNED if stuck.ahead or is_done_anywhere else Kind.NOBODY_RETURNED
        # While others have gone on, the rank's last lines may only have stayed in a buffer.
        certain = self.logs_are_complete and not is_done_anywhere
        ranks = self._global_ranks(communicator, pending or stuck.ranks)
        return finding._replace(kind=kind, ranks=ranks, certain=certain)

    def _global_ranks(self, communicator: Communicator, ranks: Iterable[int]) -> frozenset[int]:
        """Translate ranks of `communicator` to global ranks, leaving out those that are unknown."""
        if self._spans_job(communicator):
            return frozenset(ranks)
        processes = communicator.processes_by_rank()
        return self._ranks_of_processes(processes[rank] for rank in ranks if rank in processes)

    def _spans_job(self, communicator: Communicator) -> bool:
        """Return whether its ranks are the global ones. A split could reorder them."""
        return communicator.nranks == self.nranks and not communicator.is_child

    def _ranks_of_processes(self, processes: Iterable[Process]) -> frozenset[int]:
        return frozenset().union(
            *(self._ranks_by_process.get(process, ()) for process in processes)
        )


def _wait_event(what: str, process: Process, rank: int | None) -> Event:
    return Event(kind=EventKind.WAITS, what=what, rank=rank, host=process.host, pid=process.pid)


def _has_gone_on(member: Member) -> bool:
    """Return whether the process has completed a later initialization on the same GPU."""
    return member.process is not None and any(
        other.done
        and other.cuda_dev == member.cuda_dev
        and other.start_position > member.start_position
        for other in member.process.members
    )


def _warning_quote(process: Process) -> Quote:
    """Return the warning that explains a failure. The last line is often about the cleanup."""
    if (warn := most_relevant_warning(process.warnings)) is None:
        return Quote(process, process.last_line)
    return Quote(process, warn.line, f"NCCL {warn.level} {warn.text}")


def _call_quote(process: Process) -> Quote:
    return Quote(process, process.call_line, "(its request for a communicator)")


def _start_quotes(members: Iterable[Member]) -> list[Quote]:
    """Return the lines Init START of the first `MAX_LINES` members that have one."""
    quotes = (
        Quote(
            member.process,
            member.start_place.line if member.start_place else 0,
            f"comm {member.comm} rank {member.rank} nranks {member.nranks} … - Init START",
        )
        for member in members
        if member.process and member.started
    )
    return list(islice(quotes, MAX_LINES))
