"""Finds the suspects in RAS's answers, and what happened to each rank.

RAS counts launches, not completions, and knows no rank before its bootstrap has ended. So its OK is
no sign of health, and only a dead process is a certain finding.
"""

from collections.abc import Iterator, Sequence

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import MAX_RANKS
from emucoll.harness.diagnosis.diagnose.ras.answer import (
    REMOTE_ERROR,
    SYSTEM_ERROR,
    TIMEOUT,
    Answer,
    Communicator,
    Gpu,
    Process,
    ProcessList,
    RankGroup,
)
from emucoll.harness.diagnosis.diagnose.ras.history import History
from emucoll.harness.diagnosis.diagnose.ras.mismatches import (
    ABORTED,
    contrast_counts,
    counts_ahead,
    diverged_counts,
    fewest_counts,
    judge_statuses,
)
from emucoll.harness.diagnosis.diagnose.ras.suspects import MAX_LINES, Suspects
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks

_DEAD, _UNRESPONSIVE = "died", "did not answer RAS"
_ADVICE_BY_CAUSE = {
    _UNRESPONSIVE: (
        "Check whether the process still exists, and whether it is stopped. Read its launcher's "
        "log, and dmesg on its host. RAS declares a process dead after 60 s."
    ),
    ABORTED: (
        "Read the rank's stderr. PyTorch aborts a communicator after an error, but also after a "
        "timeout."
    ),
    "CUDA error": (
        "Read the last lines of the rank's log, and look for Xid errors in dmesg on its host."
    ),
    SYSTEM_ERROR: "Read the NCCL WARN lines in the rank's log. They name the call that failed.",
}
_Identity = Gpu | int | tuple[str, int]
"""A global rank if it is known, or else a GPU, or else a communicator's hash and a rank in it."""


class Analysis:
    """The conclusions from all answers about one job."""

    def __init__(
        self, answers: Sequence[Answer], declared_dead: ProcessList, logged_dead: ProcessList
    ) -> None:
        self.history = History(answers)
        self.nranks = min(MAX_RANKS, max((answer.nranks for answer in answers), default=0))
        self.rank_by_gpu: dict[Gpu, int] = {}
        for answer in answers:
            for comm in filter(self._spans_job, answer.communicators):
                self._learn_ranks(answer, comm)
        self._suspects: dict[tuple[Kind, str | None, bool], Suspects] = {}
        self._events: dict[_Identity | Process, Event] = {}
        """The most telling event of each rank. Deaths and errors are noted first."""
        self._blamed: set[_Identity] = set()
        self._ahead: set[_Identity] = set()
        """The ranks that are ahead in some communicator, and so may only wait for others."""
        self._comms = sorted(
            ((answer, comm) for answer in self.history.current for comm in answer.communicators),
            key=lambda pair: (not pair[0].is_json, -pair[1].size),
        )
        self._find_deaths([declared_dead, *(answer.dead for answer in answers)], logged_dead)
        self._find_errors()
        self._find_stragglers()

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each cause."""
        for suspects in self._suspects.values():
            advice = _ADVICE_BY_CAUSE.get(suspects.cause or "")
            if suspects.kind is Kind.BEHIND and self.history.stands_still:
                advice = Kind.NEVER_CAME.advice
            elif suspects.kind is Kind.BEHIND and suspects.cause:
                advice = (
                    "Query RAS again. If nothing has changed, the job hangs. "
                    f"{Kind.NEVER_CAME.advice}"
                )
            yield suspects.to_finding(advice)

    def events(self) -> Iterator[Event]:
        """Yield one event for each rank or process of which RAS tells something."""
        yield from self._events.values()
        seen = set(self._events)
        # A rank that waits in one communicator is not merely making progress in another.
        for kind in (EventKind.WAITS, EventKind.PROGRESS):
            for answer, comm in self._comms:
                for what, group in self._describe_counts(comm, kind):
                    line = group.line or SourceLine(answer.file, None, what)
                    for rank, gpu in self._members(comm, group).items():
                        if (identity := self._identify(comm, rank, gpu)) not in seen:
                            seen.add(identity)
                            source = group.line_by_rank.get(rank, line)
                            yield _make_event(kind, what, identity, gpu, source)

    # Global ranks

    def _spans_job(self, comm: Communicator) -> bool:
        """Tell whether its ranks are the global ones. An excerpt without sizes allows a guess."""
        return comm.size == self.nranks if comm.size else comm.is_largest

    def _learn_ranks(self, answer: Answer, comm: Communicator) -> None:
        missing, gpus = comm.unresponsive, [*answer.dead.gpus, *answer.unresponsive.gpus]
        if missing.count == len(gpus) == 1 and list(missing.listed.values()) == [None]:
            # Before 2.26, missing ranks and missing processes are listed apart.
            missing.listed = dict.fromkeys(missing.listed, gpus[0])
        for group in comm.groups:
            for rank, gpu in group.listed.items():
                if gpu:
                    self.rank_by_gpu.setdefault(gpu, rank)

    def _identify(self, comm: Communicator, rank: int, gpu: Gpu | None) -> _Identity:
        if gpu:
            return self.rank_by_gpu.get(gpu, gpu)
        return rank if self._spans_job(comm) else (comm.hash, rank)

    def _members(self, comm: Communicator, group: RankGroup) -> dict[int, Gpu | None]:
        """Return the ranks of a group in `by_counts`. If the text lists all ranks of the job but
        these, they follow by elimination.
        """
        if group.is_complete or not self._spans_job(comm):
            return group.listed
        absent = comm.unresponsive, comm.by_status.get("NOCOMM", RankGroup())
        others = {rank for other in (*absent, *comm.by_counts.values()) for rank in other.listed}
        if len(others) + group.count != comm.size:
            return group.listed
        return {rank: None for rank in range(comm.size) if rank not in others}

    # Collecting suspects

    def _suspects_for(self, kind: Kind, cause: str | None, certain: bool = False) -> Suspects:
        return self._suspects.setdefault((kind, cause, certain), Suspects(kind, cause, certain))

    def _blame(
        self,
        suspects: Suspects,
        place: tuple[Answer, Communicator],
        group: RankGroup,
        ranks: Sequence[int],
        detail: str = "",
    ) -> None:
        """Add these `ranks` of a group to the suspects, or the whole group if none is listed."""
        answer, comm = place
        if not suspects.phase:
            suspects.phase, suspects.detail = comm.name, detail
        if not ranks:
            suspects.unnamed = suspects.unnamed or _name_unlisted(comm, group)
            suspects.is_list_cut = True
            suspects.quote(group.line)
        for rank in ranks:
            gpu = group.listed[rank]
            identity = self._identify(comm, rank, gpu)
            if isinstance(identity, int):
                suspects.ranks.add(identity)
            elif not suspects.unnamed:
                suspects.unnamed = f"{format_ranks(ranks)} of {comm.name}"
            if gpu:
                suspects.processes[Process(gpu.node, gpu.pid)] = None
            if len(suspects.lines) < MAX_LINES and identity not in self._blamed:
                what = detail or suspects.cause or suspects.kind.text
                suspects.quote(_line_of(answer, comm, group, rank, what))
            self._blamed.add(identity)

    def _note_events(
        self,
        kind: EventKind,
        what: str,
        place: tuple[Answer, Communicator],
        group: RankGroup,
        ranks: Sequence[int],
        is_confirmed: bool = True,
    ) -> None:
        answer, comm = place
        for rank in ranks:
            gpu = group.listed[rank]
            if (identity := self._identify(comm, rank, gpu)) not in self._events:
                line = _line_of(answer, comm, group, rank, what)
                event = self._events[identity] = _make_event(kind, what, identity, gpu, line)
                event.is_confirmed = is_confirmed and comm.size > 0

    # Deaths and errors

    def _find_deaths(self, dead_lists: list[ProcessList], logged_dead: ProcessList) -> None:
        dead = {process for processes in dead_lists for process in processes.listed}
        for place in self._comms:
            answer, comm = place
            group = comm.unresponsive
            # Without their processes, ranks are known to be dead if there are enough dead GPUs and
            # no other explanation. The last number of a cut text may be torn.
            are_all_dead = (
                0 < group.count <= max(answer.dead.count, len(answer.dead.listed))
                or (group.count > 0 and group.count == len(answer.dead.gpus))
            ) and not (answer.unresponsive.count or answer.is_json)
            by_death: dict[bool, list[int]] = {}
            if group.count and not group.listed:
                by_death[are_all_dead] = []
            for rank, gpu in group.listed.items():
                is_dead = Process(gpu.node, gpu.pid) in dead if gpu else are_all_dead
                by_death.setdefault(is_dead, []).append(rank)
            for is_dead, ranks in by_death.items():
                cause = _DEAD if is_dead else _UNRESPONSIVE
                self._blame(self._suspects_for(Kind.DIED, cause, is_dead), place, group, ranks)
                self._note_events(EventKind.KILLED, cause, place, group, ranks, is_dead)
        for processes in dead_lists:
            self._blame_processes(processes, _DEAD, certain=True, except_for=set())
        for answer in self.history.current:
            self._blame_processes(answer.unresponsive, _UNRESPONSIVE, False, except_for=dead)
        if not self._suspects:
            # A node that is cut off declares all others dead in its own logs.
            self._blame_processes(logged_dead, _DEAD, certain=False, except_for=set())
        if not self.nranks:  # the ranks of an excerpt without sizes are a guess
            for suspects in self._suspects.values():
                suspects.certain &= not suspects.ranks

    def _blame_processes(
        self, processes: ProcessList, cause: str, certain: bool, except_for: set[Process]
    ) -> None:
        listed = [process for process in processes.listed if process not in except_for]
        if not listed and (processes.listed or not processes.count):
            return
        suspects = self._suspects_for(Kind.DIED, cause, certain)
        if not listed:
            noun = "process" if processes.count == 1 else "processes"
            suspects.unnamed, suspects.is_list_cut = f"{processes.count:,} {noun}", True
            suspects.quote(processes.line)
        new = [process for process in listed if process not in suspects.processes]
        ranks_by_process: dict[Process, list[int]] = {}
        for gpu, rank in self.rank_by_gpu.items() if new else ():
            ranks_by_process.setdefault(Process(gpu.node, gpu.pid), []).append(rank)
        for process in listed:
            suspects.quote(processes.listed[process].line)
        for process in new:
            suspects.processes[process] = None
            sighting, ranks = processes.listed[process], ranks_by_process.get(process, [])
            suspects.ranks.update(ranks)
            self._blamed.update(ranks)
            identities: list[int | Process] = [*ranks] or [process]
            for identity in identities:
                self._events[identity] = Event(
                    kind=EventKind.KILLED,
                    what=cause,
                    rank=identity if isinstance(identity, int) else None,
                    host=process.node,
                    pid=process.pid,
                    line=sighting.line,
                    time_s=sighting.time_s,
                    is_confirmed=certain,
                )

    def _find_errors(self) -> None:
        # A broken socket is reported as a system error, so a death explains that too.
        of_victims = {REMOTE_ERROR, TIMEOUT, *([SYSTEM_ERROR] if self._suspects else [])}
        errors = [
            (error, place, group)
            for place in self._comms
            for error, group in place[1].by_error.items()
        ]
        for error, place, group in sorted(errors, key=lambda entry: entry[0] in of_victims):
            ranks = list(group.listed)
            if error not in of_victims:
                self._blame(self._suspects_for(Kind.FAILED, error), place, group, ranks)
                self._note_events(EventKind.FAILED, error, place, group, ranks)
            elif error == TIMEOUT:
                self._note_events(EventKind.WAITS, place[1].name, place, group, ranks)
            else:
                self._note_events(EventKind.LOST_PEER, error, place, group, ranks)

    # Ranks that differ from the others

    def _find_stragglers(self) -> None:
        for _, comm in self._comms:
            for counts in counts_ahead(comm):
                members = self._members(comm, comm.by_counts[counts])
                self._ahead.update(self._identify(comm, *member) for member in members.items())
        has_cause = bool(self._suspects)
        # JSON shows who waits in which communicator, so the text has nothing to add to it.
        for is_json in (True, False):
            known = len(self._suspects)
            places = [place for place in self._comms if place[0].is_json is is_json]
            for place in places:
                if not has_cause:  # after a failure, the others abort or leave as they notice it
                    self._compare_statuses(place)
                self._compare_functions(place)
            for place in places if not self.history.has_advanced else ():
                self._compare_counts(place)
            if len(self._suspects) > known or any("MISMATCH" in p[0].problems for p in places):
                break
        if self.history.stands_still and not self._suspects:
            self._blame_deadlock()

    def _unexplained(self, comm: Communicator, group: RankGroup) -> list[int] | None:
        """Return the listed ranks that neither wait elsewhere nor have an error or a finding.
        Return None if this clears the group.
        """
        identities = ((rank, self._identify(comm, rank, gpu)) for rank, gpu in group.listed.items())
        ranks = [
            rank
            for rank, identity in identities
            if not (identity in self._ahead or identity in self._events or identity in self._blamed)
        ]
        return ranks if ranks or not group.listed else None

    def _compare_statuses(self, place: tuple[Answer, Communicator]) -> None:
        comm = place[1]
        if len(comm.by_status) < 2:
            return
        kind, cause, statuses = judge_statuses(comm.by_status)
        if kind is Kind.BEHIND and self.history.has_advanced:
            return
        detail = ", ".join(f"{group.count:,} {name}" for name, group in comm.by_status.items())
        for group in (comm.by_status[name] for name in statuses if name in comm.by_status):
            if (ranks := self._unexplained(comm, group)) is None:
                continue
            if kind is Kind.FAILED and counts_ahead(comm):
                # A rank that is not the furthest behind has aborted after waiting.
                laggards = comm.by_counts[fewest_counts(comm)].listed
                if not (ranks := [rank for rank in ranks if rank in laggards]):
                    continue
            self._blame(self._suspects_for(kind, cause), place, group, ranks, detail)
            if kind is Kind.FAILED:
                self._note_events(EventKind.FAILED, cause, place, group, ranks, is_confirmed=False)

    def _compare_functions(self, place: tuple[Answer, Communicator]) -> None:
        """Blame ranks that are ahead of the majority in one function and behind in another, which
        no delay explains.
        """
        comm = place[1]
        for counts, usual in diverged_counts(comm).items():
            group = comm.by_counts[counts]
            if group.count < comm.by_counts[usual].count:
                suspects = self._suspects_for(Kind.OTHER_COLLECTIVE, None)
            else:
                # Either side may be wrong. The weaker kind lets a dump decide which one.
                suspects = self._suspects_for(Kind.OTHER_ORDER, "called different collectives")
            self._blame(
                suspects, place, group, list(group.listed), contrast_counts(comm, counts, usual)
            )

    def _compare_counts(self, place: tuple[Answer, Communicator]) -> None:
        comm = place[1]
        if not (ahead := counts_ahead(comm)):
            return
        fewest = fewest_counts(comm)
        group = comm.by_counts[fewest]
        if fewest not in diverged_counts(comm) and (
            (ranks := self._unexplained(comm, group)) is not None
        ):
            detail = contrast_counts(comm, fewest, max(ahead, key=sum))
            if self.history.stands_still:
                interval_s = self.history.interval_s
                detail += ", unchanged in two reports"
                detail += f" {interval_s:,.0f} s apart" if interval_s else ""
            self._blame(self._suspects_for(Kind.BEHIND, None), place, group, ranks, detail)

    def _blame_deadlock(self) -> None:
        """Blame the ranks that are behind, given that each of them waits somewhere else."""
        for place in self._comms:
            comm = place[1]
            if counts_ahead(comm):
                group = comm.by_counts[fewest_counts(comm)]
                members = group.listed.items()
                if ranks := [
                    r for r, gpu in members if self._identify(comm, r, gpu) in self._ahead
                ]:
                    self._blame(self._suspects_for(Kind.OTHER_ORDER, None), place, group, ranks)

    def _describe_counts(
        self, comm: Communicator, kind: EventKind
    ) -> Iterator[tuple[str, RankGroup]]:
        """Yield the groups of ranks whose counts give an event of this kind, with its phrase."""
        waiting = counts_ahead(comm) if self.history.stands_still else set()
        for counts, group in comm.by_counts.items():
            if kind is EventKind.WAITS and counts in waiting:
                yield f"a collective of {comm.name}", group
            elif kind is EventKind.PROGRESS and counts not in waiting:
                launched = zip(comm.functions, counts, strict=True)
                words = ", ".join(f"{name} #{count}" for name, count in launched if count)
                yield f"launched {words or 'nothing'} in {comm.name}", group


def _name_unlisted(comm: Communicator, group: RankGroup) -> str:
    """Return words for a group that the text only counts."""
    others = [other for other in comm.by_counts.values() if other is not group]
    if 0 < len(others) < len(comm.by_counts) and all(other.is_complete for other in others):
        ranks = [rank for other in others for rank in other.listed]
        return f"all but {format_ranks(ranks)} of {comm.name}"
    return f"{group.count:,} rank{'' if group.count == 1 else 's'}"


def _line_of(
    answer: Answer, comm: Communicator, group: RankGroup, rank: int, what: str
) -> SourceLine:
    """Return the rank's line of the text, or its entry of the JSON in words."""
    line = group.line_by_rank.get(rank)
    return line or SourceLine(answer.file, None, f"rank {rank} of {comm.name}: {what}")


def _make_event(
    kind: EventKind, what: str, identity: _Identity, gpu: Gpu | None, line: SourceLine
) -> Event:
    return Event(
        kind=kind,
        what=what,
        rank=identity if isinstance(identity, int) else None,
        host=gpu.node if gpu else "",
        pid=gpu.pid if gpu else None,
        line=line,
    )
