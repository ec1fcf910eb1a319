"""Collects the ranks and processes that are suspected for one cause, and words the finding."""

from dataclasses import dataclass, field

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.ras.answer import Process
from emucoll.harness.diagnosis.diagnose.ras.mismatches import ABORTED
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts, format_ranks
from emucoll.harness.formatting import join_words

MAX_LINES = 3


@dataclass
class Suspects:
    """Those of whom RAS reports the same problem, in any number of communicators."""

    kind: Kind
    cause: str | None
    certain: bool
    phase: str = ""
    """The first communicator in which the problem shows."""
    detail: str = ""
    """What RAS reports there, such as the counts."""
    ranks: set[int] = field(default_factory=set)
    processes: dict[Process, None] = field(default_factory=dict)
    unnamed: str | None = None
    """Words for suspects whose global ranks and processes RAS does not print."""
    is_list_cut: bool = False
    lines: list[SourceLine] = field(default_factory=list)

    def quote(self, line: SourceLine | None) -> None:
        """Keep a line, if it is among the first."""
        if line and len(self.lines) < MAX_LINES and line not in self.lines:
            self.lines.append(line)

    def to_finding(self, advice: str | None) -> Finding:
        """Return the finding. `advice` replaces the general one of its kind."""
        hosts = tuple(dict.fromkeys(process.node for process in self.processes))
        if len(self.processes) > MAX_LINES:
            processes = f"{len(self.processes):,} processes on {format_hosts(hosts)}"
        else:
            processes = join_words([str(process) for process in self.processes])
        subject = processes or self.unnamed
        who = subject or "some ranks"
        if self.ranks:
            who = format_ranks(self.ranks) + (f" ({processes})" if processes else "")
        if self.is_list_cut and not (self.ranks or self.processes):
            advice = "Query RAS with `ncclras -v` or `ncclras -f json`, which list more ranks."
        finding = Finding(
            self.kind,
            frozenset(self.ranks),
            self.phase or "the job",
            evidence="",
            certain=self.certain,
            advice=advice,
            cause=self.cause,
            cause_is_error=self.kind is Kind.FAILED and self.cause != ABORTED,
            lines=tuple(self.lines),
            hosts=hosts,
            subject=None if self.ranks else subject,
        )
        details = ", ".join(filter(None, (self.phase, self.detail)))
        evidence = f"RAS report: {finding.describe(who)}" + (f" ({details})" if details else "")
        return finding._replace(evidence=evidence)
