"""Turns the chosen findings into the culprits of a diagnosis, with their evidence."""

from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.common_cause import (
    describe_common_group,
    describe_common_hosts,
)
from emucoll.harness.diagnosis.diagnose.findings import ABSENCES, Finding, Kind
from emucoll.harness.diagnosis.diagnose.job import DiagnosedJob
from emucoll.harness.diagnosis.diagnose.rules.order import choose, may_be_certain
from emucoll.harness.diagnosis.diagnose.rules.wording import UNKNOWN_PHASE
from emucoll.harness.diagnosis.diagnose.schema import Culprit, SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import as_sentence

MAX_EVIDENCE = 3
"""The most sentences for one culprit."""
MAX_LINES = 4
"""The most lines that are quoted for one culprit."""
MAX_HOSTS = 1000


class Blame(NamedTuple):
    """A culprit, the finding that it rests on, and its evidence."""

    culprit: Culprit
    finding: Finding
    evidence: list[str]
    lines: list[SourceLine]


def find_culprits(findings: list[Finding], job: DiagnosedJob) -> Iterator[Blame]:
    """Yield the culprits, the first cause first. `findings` are as `weigh` orders them."""
    is_blocked = any(finding.kind is not Kind.LATE for finding in findings)
    relevant = [finding for finding in findings if not (is_blocked and finding.kind is Kind.LATE)]
    blamed: set[int] = set()
    for kind, same_kind in groupby(choose(findings), key=lambda finding: finding.kind):
        # A finding is only a symptom if one of its ranks is already blamed for a cause.
        if not (primary := [finding for finding in same_kind if blamed.isdisjoint(finding.ranks)]):
            continue
        ranks = frozenset().union(*(finding.ranks for finding in primary))
        # Findings of other kinds support these if they name a subset or a superset of the ranks.
        supporting = [
            other
            for other in relevant
            if other.kind is not kind
            and not other.is_remark
            and (other.ranks <= ranks or other.ranks >= ranks)
        ]
        related = (*primary, *supporting)
        with_time = (finding for finding in related if finding.since and finding.ranks)
        timed = next(with_time, primary[0])
        phases = (finding.phase for finding in (timed, *related) if finding.phase != UNKNOWN_PHASE)
        merged = primary[0]._replace(
            ranks=ranks,
            phase=next(phases, UNKNOWN_PHASE),
            since=timed.since,
            hosts=tuple(host for finding in primary for host in finding.hosts),
        )
        quoting = (*primary[:MAX_EVIDENCE], *supporting[:1])
        lines = list(dict.fromkeys(line for finding in quoting for line in finding.lines))
        evidence = _first_evidence(primary) + _first_evidence(supporting)[:1]
        yield Blame(_make_culprit(merged, job), merged, evidence, lines[:MAX_LINES])
        blamed |= ranks


def _make_culprit(finding: Finding, job: DiagnosedJob) -> Culprit:
    """Return the culprit for a finding, with what its ranks have in common, or with the process or
    host of a single rank.
    """
    ranks, evidence = finding.ranks, job.evidence
    rank_hosts = [evidence.host_by_rank.get(rank, "") for rank in sorted(ranks)]
    named_hosts = map(evidence.host_name, finding.hosts)
    # The hosts of only some suspects would seem to be those of all.
    is_partial = any(rank_hosts) and not all(rank_hosts)
    candidates = rank_hosts if any(rank_hosts) else named_hosts
    hosts = [] if is_partial else list(dict.fromkeys(filter(None, candidates)))
    in_common = _describe_common_trait(ranks, job, with_groups=True)
    # A group that absent ranks happen to form would be mistaken for the one that waits for them.
    is_absence = finding.kind in ABSENCES
    trait = _describe_common_trait(ranks, job, with_groups=False) if is_absence else in_common
    subject = format_ranks(ranks) if ranks else finding.subject
    if fail_alike(finding, job):
        subject = "both ranks" if len(ranks) == 2 else f"all {len(ranks):,} ranks"
        subject += "" if evidence.is_size_stated else " in these files"
    elif trait:
        subject = f"{subject} ({trait})"
    elif len(ranks) == 1 and (process := job.inits.processes.get(min(ranks))):
        subject = f"{subject} (process {process.host}:{process.pid})"
    elif ranks and len(hosts) == 1:
        subject = f"{subject} on {hosts[0]}"
    return Culprit(
        ranks=sorted(ranks),
        group=in_common,
        phase=finding.phase,
        kind=finding.kind.code,
        what=as_sentence(finding.describe(subject) if subject else finding.evidence),
        certain=finding.certain and may_be_certain(finding, evidence),
        since=finding.since,
        cause=finding.cause or finding.kind.text,
        signature=finding.signature,
        hosts=hosts[:MAX_HOSTS],
    )


def fail_alike(finding: Finding, job: DiagnosedJob) -> bool:
    """Return whether every rank of the job has this error of its own."""
    is_own = finding.kind in (Kind.FAILED, Kind.DIED)
    return is_own and len(finding.ranks) >= max(2, job.nranks, job.evidence.ended_processes)


def _describe_common_trait(
    ranks: frozenset[int], job: DiagnosedJob, with_groups: bool
) -> str | None:
    """Return the hosts or the group that consist of exactly these ranks, if there are any."""
    if len(ranks) < 2:
        return None
    if len(ranks) == job.nranks:
        return "the whole job" if job.evidence.is_size_stated else None
    host_by_rank = job.evidence.host_by_rank
    # If only the suspects' hosts are known, nothing shows that they fill these hosts.
    has_others = not host_by_rank.keys() <= ranks and 2 * len(host_by_rank) > job.nranks - len(
        ranks
    )
    hosts = describe_common_hosts(ranks, host_by_rank, job.nranks) if has_others else None
    if not with_groups:
        return hosts
    process_group = describe_common_group(ranks, job.files.dumps.groups.values())
    communicators = (name for name, members in job.inits.groups() if members == ranks)
    return "; ".join(filter(None, (hosts, process_group or next(communicators, None)))) or None


def _first_evidence(findings: list[Finding]) -> list[str]:
    """Return the first `MAX_EVIDENCE` distinct sentences of evidence, and a count of the rest."""
    sentences = list(dict.fromkeys(as_sentence(finding.evidence) for finding in findings))
    if (more := len(sentences) - MAX_EVIDENCE) > 0:
        return [*sentences[:MAX_EVIDENCE], f"The evidence includes {more:,} more like these."]
    return sentences
