"""The order of the rules, and the choice of culprits among the findings of all sources.

1. The first of `RULES` that applies gives the finding from the ranks' own reports. The comparisons
   of dumps, of NCCL's logs and of RAS add theirs.
2. A rank that reports waiting for others is cleared of every suspicion that rests on its absence.
3. Certain findings count before all others, and among equals the earlier `Kind` counts.
"""

from collections.abc import Callable, Iterable, Iterator

from emucoll.harness.diagnosis.diagnose.events import EventKind
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.findings import ABSENCES, OWN_MISTAKES, Finding, Kind
from emucoll.harness.diagnosis.diagnose.rules import crashes, mismatches, stops, waits
from emucoll.harness.diagnosis.diagnose.rules.wording import ranks_of

RULES: tuple[Callable[[Evidence], Iterator[Finding]], ...] = (
    stops.find_interruption,
    crashes.find_own_failures,
    mismatches.find_reported_mismatch,
    waits.find_missing_by_count,
    crashes.find_unexplained_exit,
    waits.find_missing_by_name,
    mismatches.find_different_calls,
    waits.find_idle_ranks,
    waits.find_stalled_ranks,
    crashes.find_network_fault,
    waits.find_silent_members,
    waits.find_silent_ranks,
    mismatches.find_different_numbers,
    mismatches.find_different_call_sites,
    crashes.find_survived_errors,
    waits.find_common_wait,
    stops.find_stop,
    crashes.find_lost_peer,
    waits.find_blocked_task,
)
_KIND_ORDER = {kind: number for number, kind in enumerate(Kind)}
_ENDINGS = (Kind.FAILED, Kind.DIED)


def apply_rules(evidence: Evidence) -> list[Finding]:
    """Return the findings of the first rule that applies. If that is an error without a rank, the
    next one that names ranks is added, since it tells whose the error may be.
    """
    results = (findings for rule in RULES if (findings := list(rule(evidence))))
    first = next(results, [])
    if first and first[0].kind in _ENDINGS and not (first[0].ranks or first[0].is_shared):
        first += next((findings for findings in results if findings[0].ranks), [])
    return first


def weigh(findings: Iterable[Finding], evidence: Evidence) -> list[Finding]:
    """Return the findings adjusted to each other and to the ranks' own reports. Causes precede
    symptoms, and then the oldest comes first.
    """
    gave_up = evidence.gave_up
    failed = ranks_of(evidence.of_kind(EventKind.FAILED, EventKind.KILLED, EventKind.EXITED))
    missing_counts = waits.missing_counts(evidence)
    timeouts = evidence.of_kind(EventKind.TIMED_OUT)
    in_collectives = ranks_of(event for event in timeouts if event.work and event.work.number)
    # These are absent for all that they gave up: the GPU has not begun an enqueued call, or the
    # watchdog says that the call was never enqueued.
    idle = (event for event in evidence.of_kind(EventKind.PROGRESS) if event.work is not None)
    still_absent = ranks_of(evidence.of_kind(EventKind.WAITS)) | ranks_of(idle)
    weighed = []
    for finding in findings:
        if finding.kind is Kind.FAILED and finding.ranks and finding.ranks <= gave_up - failed:
            continue  # NCCL's warning was only about a peer
        if finding.kind is Kind.NO_TRACE and finding.ranks and finding.ranks <= in_collectives:
            cause = "left no dump, and may have made a different call than the other ranks"
            finding = finding._replace(kind=Kind.TIMED_OUT, cause=cause, certain=False, advice=None)
        elif finding.kind in ABSENCES and finding.ranks & gave_up:
            excused = gave_up - still_absent if finding.kind is Kind.NEVER_CAME else gave_up
            ranks = finding.ranks - gave_up or finding.ranks - excused
            if not ranks:
                continue
            finding = finding._replace(ranks=ranks, certain=finding.certain and not ranks & gave_up)
        if finding.kind is Kind.NO_DUMP and timeouts:  # a timeout proves that the others waited
            finding = finding._replace(kind=Kind.NO_TRACE)
        elif finding.kind is Kind.NO_TRACE and len(finding.ranks) in missing_counts:
            # The store has missed exactly as many ranks, so their files were not just lost.
            finding = finding._replace(kind=Kind.NEVER_CAME, certain=True)
        weighed.append(finding)
    # Findings without a time come last: "~" sorts after every time stamp.
    weighed.sort(
        key=lambda finding: (_KIND_ORDER[finding.kind], not finding.ranks, finding.since or "~")
    )
    return _join_endings_with_absences(weighed)


def _join_endings_with_absences(findings: list[Finding]) -> list[Finding]:
    """Let an error and the absence of a rank explain each other: the error is the cause, and the
    absence confirms or supplies its rank.
    """
    absences = [
        finding
        for finding in findings
        if finding.kind in (*ABSENCES, Kind.PEER_LOST)
        and finding.ranks
        # A watchdog also gets stuck on a rank that only waits.
        and finding.signature != "watchdog-stuck"
    ]
    has_ending = any(finding.kind in (*_ENDINGS, Kind.NETWORK) for finding in findings)
    has_named_ending = any(finding.kind in _ENDINGS and finding.ranks for finding in findings)
    joined = []
    for finding in findings:
        if finding.kind in _ENDINGS and finding.ranks:
            is_missed = any(other.certain and other.ranks == finding.ranks for other in absences)
            finding = finding._replace(certain=finding.certain or is_missed)
        elif finding.kind in _ENDINGS and absences and not has_named_ending:
            missed = max(absences, key=lambda other: other.certain)
            # The error of a single process cannot be that of many ranks, unless it names a host.
            if (len(missed.ranks) == 1 and not finding.is_shared) or finding.hosts:
                finding = finding._replace(ranks=missed.ranks, certain=False)
        elif finding.kind is Kind.NOBODY_RETURNED and has_ending:
            finding = finding._replace(certain=False)  # it is no surprise that nobody returned
        joined.append(finding)
    return joined


def choose(findings: list[Finding]) -> list[Finding]:
    """Return the findings that name the culprits: all certain ones, or without any those of the
    first kind. `findings` are as `weigh` returns them.
    """
    suspicions = [finding for finding in findings if not finding.is_remark]
    # Late ranks matter only if nothing blocks the job.
    relevant = [finding for finding in suspicions if finding.kind is not Kind.LATE] or suspicions
    certain = [finding for finding in relevant if finding.certain]
    return certain or [finding for finding in relevant if finding.kind is relevant[0].kind]


def may_be_certain(finding: Finding, evidence: Evidence) -> bool:
    """Return False if the evidence shows one of the suspects waiting. That is no excuse for a rank
    whose own call is provably wrong, or which was last seen waiting and then crashed.
    """
    if finding.kind in OWN_MISTAKES or finding.ranks.isdisjoint(evidence.waiting_ranks):
        return True
    return finding.kind in _ENDINGS and finding.ranks.isdisjoint(evidence.gave_up)
