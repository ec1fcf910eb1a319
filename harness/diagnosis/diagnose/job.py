"""Joins the sources of one job: its size and hosts, the events of all ranks, and all findings."""

from emucoll.harness.diagnosis.diagnose.events import Event
from emucoll.harness.diagnosis.diagnose.findings import OWN_MISTAKES, Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import DEFAULT_GROUP, MAX_RANKS
from emucoll.harness.diagnosis.diagnose.loader import JobFiles
from emucoll.harness.diagnosis.diagnose.rules.order import apply_rules, weigh
from emucoll.harness.diagnosis.diagnose.stuck_collectives import Collectives
from emucoll.harness.diagnosis.diagnose.stuck_initializations import Initializations
from emucoll.harness.diagnosis.init_analysis.collector import Logs

_MAX_LISTED_SIZES = 3


class DiagnosedJob:
    """Everything that the files show of one job."""

    def __init__(self, files: JobFiles, logs: Logs) -> None:
        self.files, self.logs, self.evidence = files, logs, files.evidence
        dumps, evidence = files.dumps, files.evidence
        self.inits = Initializations(
            logs, files.truncated_logs, files.start_times, files.is_of_earlier_attempt
        )
        # Each source may have seen only a part of the job, so the largest size counts.
        for size in (self.inits.nranks, files.ras.nranks):
            evidence.note_size(size)
        for group in dumps.groups.values():
            evidence.note_size(1 + max(group.members, default=-1))
        named_ranks = (event.rank or 0 for event in evidence.events)
        known_ranks = (*dumps.by_rank, *(rank for rank in named_ranks if rank < MAX_RANKS))
        size = max(evidence.stated_size, 1 + max(known_ranks, default=-1))
        self._initializing_ranks = self.inits.waiting_ranks()
        self.collectives = Collectives(dumps, size, self._initializing_ranks)
        self._is_ras_partial = 0 < files.ras.nranks < size
        """Whether RAS has seen only a part of the job, or another job."""
        evidence.events += (*self.collectives.events(), *self.inits.events())
        for event in files.ras.events():
            event.is_confirmed = event.is_confirmed and not self._is_ras_partial
            evidence.events.append(event)
        ras_hosts = files.ras.host_by_rank.items()
        evidence.host_by_rank = {rank: evidence.host_name(address) for rank, address in ras_hosts}
        processes = self.inits.processes
        evidence.host_by_rank |= {rank: one.host for rank, one in processes.items() if one.host}
        evidence.complete(self._find_rank)
        self.nranks = evidence.nranks
        self.seen_ranks = processes.keys() | dumps.by_rank.keys()
        """The ranks that have an Init line or a dump."""

    @property
    def may_be_several_jobs(self) -> bool:
        """Whether NCCL's logs have unrelated communicators, or several versions."""
        return self.inits.has_other_jobs or len(self.logs.versions) > 1

    def sign_of_mixed_jobs(self) -> str | None:
        """Return evidence that the files are of several jobs, or None if there is none."""
        groups = self.files.dumps.groups.values()
        worlds = (group for group in groups if group.description == DEFAULT_GROUP)
        sizes = sorted({len(world.members) for world in worlds if world.members})
        if len(sizes) > 1:
            return (
                "The dumps disagree on the number of ranks "
                f"({' and '.join(map(str, sizes[:_MAX_LISTED_SIZES]))})."
            )
        # Logs and RAS may show only a part of the job, but never more ranks than it has.
        for source, nranks in (("logs", self.inits.nranks), ("RAS reports", self.files.ras.nranks)):
            if sizes and nranks > sizes[0]:
                return f"The dumps show {sizes[0]} ranks, but the {source} show {nranks}."
        return self.files.dumps.conflict

    def findings(self) -> list[Finding]:
        """Return the findings of all sources, with their certainty adjusted to what the other
        sources show, in the order in which they count.
        """
        ras = self.files.ras
        from_logs = list(self.inits.findings(in_collective=self.collectives.stuck_in))
        from_dumps = self.collectives.findings()
        # A rank beyond all limits comes from a garbled answer.
        from_ras = [found for found in ras.findings() if max(found.ranks, default=0) < MAX_RANKS]
        if self._initializing_ranks and not self.inits.logs_are_complete:
            from_dumps = _uncertain(from_dumps)  # a missing rank may be initializing, too
        if self.inits.nranks < self.nranks:  # the logs show only subgroups
            from_logs = [finding._replace(ranks=frozenset()) for finding in _uncertain(from_logs)]
            from_dumps = self._uncertain_if_initializing(from_dumps)
        if self._is_ras_partial:
            from_ras = _uncertain(from_ras)
        elif ras.nranks == self.inits.nranks and self.inits.logs_are_complete:
            from_ras = list(map(self._confirm_death, from_ras))
        from_events = apply_rules(self.evidence)
        if any(finding.kind in OWN_MISTAKES for finding in from_dumps):
            # Dumps tell the groups and the arguments of calls, which stderr leaves to guess.
            from_events = [finding for finding in from_events if finding.kind not in OWN_MISTAKES]
        findings = weigh([*from_events, *from_logs, *from_dumps, *from_ras], self.evidence)
        is_uncertain = self.files.dumps.unknown_versions or self.may_be_several_jobs
        may_have_gone_on = self.evidence.has_steps_after_failure
        return _uncertain(findings) if is_uncertain or may_have_gone_on else findings

    def _confirm_death(self, finding: Finding) -> Finding:
        """Make it certain that a few ranks which do not answer RAS are gone. RAS itself waits a
        minute before it says so, but the logs of all ranks show no other problem to wait for.
        """
        is_minority = 0 < 2 * len(finding.ranks) < self.nranks
        return (
            finding._replace(certain=True) if finding.kind is Kind.DIED and is_minority else finding
        )

    def _find_rank(self, event: Event) -> int | None:
        """Look up a process or a GPU in NCCL's logs. In a container, process ids differ from those
        that the kernel prints, so the GPU's address is tried too.
        """
        rank = None if event.pid is None else self.inits.rank_of(event.host, event.pid)
        if rank is None and event.bus:
            rank = self.inits.rank_of_bus(event.host, event.bus)
            event.is_confirmed = False  # the message may be from an earlier job on this GPU
        # GPU 0 tells nothing: a process may see only its own GPU, or use the first by mistake.
        if event.pid is None and 0 < (event.gpu_index or 0) < self.evidence.ranks_of_only_host:
            rank = event.gpu_index
            event.is_confirmed = False  # a rank can allocate on any GPU of its host
        return rank

    def _uncertain_if_initializing(self, findings: list[Finding]) -> list[Finding]:
        """Return the dumps' findings, made uncertain if several ranks that never came share a
        process group without any call. Some may only be waiting in its initialization, which no
        dump shows.
        """
        absent = (finding.ranks for finding in findings if finding.kind is Kind.NEVER_CAME)
        if (group := self.collectives.unused_group_among(frozenset().union(*absent))) is None:
            return findings
        advice = (
            f"Some of these ranks may only be waiting for the others to initialize {group}. Dumps "
            f"do not show that, so pass NCCL's logs too. {Kind.NEVER_CAME.advice}"
        )
        return [
            finding._replace(certain=False, advice=advice)
            if finding.kind is Kind.NEVER_CAME
            else finding
            for finding in findings
        ]


def _uncertain(findings: list[Finding]) -> list[Finding]:
    return [finding._replace(certain=False) for finding in findings]
