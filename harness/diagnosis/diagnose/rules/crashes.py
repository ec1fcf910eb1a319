"""Rules for jobs in which a process has failed, was killed, or was lost by its peers."""

import re
import signal
from collections import Counter, defaultdict
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import Evidence, short_host
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.rules.stops import describe_signal, first_stop, is_cleanup
from emucoll.harness.diagnosis.diagnose.rules.wording import (
    describe_writers,
    earliest,
    finding_from,
    ranks_of,
    remark,
)
from emucoll.harness.diagnosis.diagnose.stderr.attempts import line_number
from emucoll.harness.diagnosis.diagnose.stderr.launchers import STOP_CODES
from emucoll.harness.diagnosis.diagnose.stderr.progress import sounds_like_error
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts, format_ranks
from emucoll.harness.formatting import pluralize

SIMULTANEOUS_S = 5.0
"""Errors this close in time cannot be ordered, since clocks differ and launchers poll."""
_GIVING_UP = (EventKind.TIMED_OUT, EventKind.LOST_PEER, EventKind.MISMATCH)
_MAX_MESSAGE_CHARACTERS = 200
_MANY_CAUSES = 4
"""So many different errors without a rank are unusual for one attempt."""
_UNKNOWN_POSITION = 10**6
"""The place of an error without a signature: after all that the table explains."""
_SOUNDS_LIKE_WAIT = re.compile(r"(?i)time[d ]*out|connection|\bpeer|\bremote|\bdied|dead")
_JOB_ENDED = re.compile(r"\*\*\* JOB .* CANCELLED|DUE TO (?:TIME LIMIT|PREEMPTION)")
LOOPBACK = ("127.", "::1", "localhost")


def find_own_failures(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks with the first error of their own, or that were killed first. An error does
    not count if its rank had already given up on others.
    """
    failures = evidence.of_kind(EventKind.FAILED, EventKind.KILLED)
    return _blame_first(
        [event for event in failures if not _was_survived(event, evidence)], evidence
    )


def find_survived_errors(evidence: Evidence) -> Iterator[Finding]:
    """For lack of a better cause, blame an exception after which its rank waited for others."""
    failures = evidence.of_kind(EventKind.FAILED)
    return _blame_first([event for event in failures if _was_survived(event, evidence)], evidence)


def _was_survived(event: Event, evidence: Evidence) -> bool:
    """Return whether a rank timed out in a collective after this exception. It had entered that
    call, so another rank was missing.
    """
    if event.recognized is not None or event.exit_code is not None:
        return False
    waits = (other for other in evidence.of_rank(event.rank) if other.kind is EventKind.TIMED_OUT)
    return any(wait.work and wait.work.number and event.precedes(wait) for wait in waits)


def _blame_first(failures: list[Event], evidence: Evidence) -> Iterator[Finding]:
    """Yield a finding for the first cause among `failures`, and remarks about later ones."""
    stop = first_stop(evidence)
    timeout = earliest(evidence.of_kind(EventKind.TIMED_OUT, EventKind.STALLED))
    by_cause: defaultdict[str, list[Event]] = defaultdict(list)
    explained: set[int | None] = set()
    own_errors = {
        event.cause_key
        for event in failures
        if event.exit_code is None and not _is_consequence(event, evidence, stop, timeout)
    }
    # The best explanation of each rank comes first, so that its SIGKILL or SIGSEGV adds no cause.
    for event in sorted(failures, key=_specificity):
        # The end of the job has not caused an error that other ranks had before it.
        own_stop = None if event.cause_key in own_errors else stop
        if event.rank in explained or _is_consequence(event, evidence, own_stop, timeout):
            continue
        by_cause[event.cause_key].append(event)
        if event.rank is not None:
            explained.add(event.rank)
    if not by_cause:
        return
    causes = list(by_cause.values())
    if _are_of_many_attempts(causes, evidence):
        last = max(causes, key=lambda events: max(map(line_number, events)))
        last = sorted(last, key=line_number, reverse=True)
        text = (
            f"The file has {len(causes):,} different errors, so it probably contains several "
            "attempts. This error is the last one"
        )
        yield finding_from(Kind.FAILED, last, text)._replace(is_shared=True)
        return
    first, *later = _first_cause_first(causes)
    if not ranks_of(first):
        first = _with_ranks_of_exits(first, later)
    kind = Kind.DIED if first[0].kind is EventKind.KILLED else Kind.FAILED
    finding = finding_from(kind, first, f"{describe_writers(first)}: {first[0].what}")
    # Errors of other ranks are rivals, unless they are known to have come later.
    others = [events for events in later if ranks_of(events) - finding.ranks]
    rivals = [events for events in others if not _is_clearly_before(first, events)]
    is_after_timeout = timeout is not None and all(map(timeout.precedes, first))
    is_proven = any(event.is_confirmed and event.rank is not None for event in first)
    may_be_victim = first[0].recognized is None and _SOUNDS_LIKE_WAIT.search(first[0].what)
    # The process that crashed of a signal need not be the one that printed the exception.
    crashed = [event for event in first if event.exit_code and first[0].work]
    is_uncertain = bool(rivals or is_after_timeout or may_be_victim or crashed)
    if not finding.ranks and any(event.launcher for event in first):
        yield _blame_launcher(finding, first, is_uncertain)
    else:
        yield from _widen(finding._replace(certain=is_proven and not is_uncertain), first, evidence)
    if crashed:
        yield remark(f"The launcher reports for {describe_writers(crashed)}: {crashed[0].what}")
    for events in others[:2]:
        order = "at about the same time" if events in rivals else "later"
        text = f"{describe_writers(events)} also failed {order} ({events[0].what})"
        yield remark(text)
    if more := ranks_of(event for events in others[2:] for event in events):
        text = f"{pluralize(len(more), 'further rank')} failed with other errors"
        yield remark(text)
    logged = [
        event
        for event in evidence.events
        if event.may_be_handled and event.work and event.cause_key not in by_cause
    ]
    if not is_proven and logged and not logged[-1].seems_survived:
        writer = describe_writers(logged[-1:])
        yield remark(f"{writer} logged an error that it may have caught ({logged[-1].what})")
    unranked = (events for events in later if events[0].work and not ranks_of(events))
    if not finding.ranks and len(most := max(unranked, key=len, default=[])) > 1:
        yield remark(f"Another error appears {len(most):,} times ({most[0].what})")


def _blame_launcher(finding: Finding, events: list[Event], is_uncertain: bool) -> Finding:
    """Return the finding as one against a launcher that could not import its own modules."""
    name = next(event.launcher for event in events if event.launcher)
    place = f" on {format_hosts(finding.hosts)}" if finding.hosts else ""
    return finding._replace(
        subject=f"the launcher {name}{place}",
        cause=f"failed in its own imports, before it started any rank: {finding.cause}",
        cause_is_error=False,
        evidence=f"The traceback is that of {name} itself",
        certain=all(event.host for event in events) and not is_uncertain,
        is_shared=True,  # so that no other rule supplies a rank
    )


def _are_of_many_attempts(causes: list[list[Event]], evidence: Evidence) -> bool:
    """Return whether one file has more different exceptions than an attempt would, and no
    launcher's lines that tell where the attempts begin.
    """
    events = [event for cause in causes for event in cause]
    files = {event.line and event.line.file for event in events}
    if evidence.failure_notice or len(files) > 1 or any(event.pid for event in events):
        return False
    exceptions = [cause for cause in causes if any(event.work for event in cause)]
    return len(exceptions) >= _MANY_CAUSES and not all(map(ranks_of, exceptions))


def _widen(finding: Finding, events: list[Event], evidence: Evidence) -> Iterator[Finding]:
    """Yield the finding with the processes that fail alike, although no line has both their rank
    and the error. A launcher names only the first of them, and a log filter may keep only one.
    """
    count = _count_processes(events)
    if count > max(1, len(finding.ranks)):
        yield _share_among(finding, count, events, evidence)
    elif silent := _ranks_that_exit_alike(finding, events, evidence):
        yield finding._replace(ranks=finding.ranks | silent, certain=False, is_shared=True)
        yield remark(
            f"Only {format_ranks(finding.ranks)} printed this error in these files, but "
            f"{format_ranks(silent)} exited in the same way"
        )
    else:
        yield finding


def _share_among(finding: Finding, count: int, events: list[Event], evidence: Evidence) -> Finding:
    """Return a finding about `count` processes, which are all ranks if the job has no more."""
    text = f"The same error appears {count:,} times"
    shared = finding._replace(certain=False, is_shared=True, evidence=text)
    size = max(evidence.nranks, evidence.ended_processes)
    has_size = evidence.is_size_stated or evidence.ended_processes == size
    if has_size and count >= size > 1 and not evidence.gave_up:
        return shared._replace(ranks=frozenset(range(size)), subject=None, hosts=())
    if has_size and size == 1 and not evidence.lacks_final_report:  # a logger has printed it too
        return finding
    hosts = finding.hosts if all(event.host for event in events) else ()
    subject = f"{count:,} processes" + (f" on {format_hosts(hosts)}" if hosts else "")
    if finding.ranks:
        text += f". Of these processes, the files identify only {format_ranks(finding.ranks)}"
    return shared._replace(ranks=frozenset(), subject=subject, evidence=text, hosts=hosts)


def _ranks_that_exit_alike(
    finding: Finding, events: list[Event], evidence: Evidence
) -> frozenset[int]:
    """Return the other ranks that exit as after an exception, without a message in the files."""
    if not finding.ranks or finding.kind is not Kind.FAILED or events[0].exit_code is not None:
        return frozenset()
    exits = [ended for ended in _unexplained_exits(evidence) if ended.exit_code == 1]
    exits = [ended for ended in exits if not _is_clearly_before(events, [ended])]
    silent = ranks_of(exits) - finding.ranks
    # Without a process id, the number may be that of a task of srun, which has many ranks.
    are_ranks = all(ended.pid for ended in exits) or len(silent | finding.ranks) == evidence.nranks
    return silent if are_ranks else frozenset()


def _count_processes(events: list[Event]) -> int:
    """Return how many processes have had this error."""
    named = [event for event in events if event.rank is not None and event.exit_code is None]
    unnamed = [event for event in events if event.rank is None and not event.is_from_kernel]
    # Where PyTorch labels tracebacks, one without a label is a copy, such as wandb prints. One with
    # only a local rank comes from a host whose ranks the files do not give.
    if any(event.is_confirmed for event in named):
        return len(ranks_of(events)) + sum(event.has_local_rank for event in unnamed)
    with_pid = {(event.host, event.pid): event.copies for event in unnamed if event.pid}
    # Only an exception is printed once. Other messages may come many times from one process.
    is_exception = any(event.work or event.has_signature("command-line") for event in events)
    without_pid = sum(not event.pid for event in unnamed) if is_exception else 0
    return len(ranks_of(named)) + max(sum(with_pid.values()), without_pid)


def _specificity(event: Event) -> tuple[int, int]:
    """Order a rank's errors: known messages, other messages, and last its exit code."""
    if event.recognized is not None:
        return 0, event.recognized.position
    return (1 if event.exit_code is None else 2), _UNKNOWN_POSITION


def _is_consequence(
    event: Event, evidence: Evidence, stop: Event | None, timeout: Event | None
) -> bool:
    """Return whether an error or exit follows from an earlier event. `stop` and `timeout` are the
    job's first ones.
    """
    is_exit = event.exit_code is not None
    for other in evidence.of_rank(event.rank):
        # A process exits last, wherever its launcher's log stands.
        is_earlier = other.precedes(event) or (is_exit and not event.precedes(other))
        if is_earlier and other.kind in _GIVING_UP and not other.may_be_handled:
            return True
        if is_exit and other.kind is EventKind.STALLED:  # PyTorch then aborts the process
            return True
    if not is_exit:
        # Processes raise all kinds of errors while the scheduler ends them.
        is_ended = stop and _follows_end_of_job(event, stop)
        # An unknown message without a traceback is too little to doubt the scheduler's reason.
        is_bare = not (event.is_confirmed or event.recognized or event.work)
        is_noise = stop and is_bare and evidence.failure_notice is None
        return bool(is_ended or is_noise) and event.kind is EventKind.FAILED
    # Launchers and schedulers clean up with signals.
    if stop is not None and stop.precedes(event):
        return True
    return timeout is not None and event.kind is not EventKind.FAILED and timeout.precedes(event)


def _follows_end_of_job(event: Event, stop: Event) -> bool:
    """Go by the place in the file too, since the scheduler may have another time zone."""
    if stop.line is None or event.line is None or not _JOB_ENDED.search(stop.line.text):
        return False
    is_below = stop.line.file == event.line.file and line_number(stop) < line_number(event)
    return is_below and stop.precedes(event)


def _first_time(events: list[Event]) -> float | None:
    return min((event.time_s for event in events if event.time_s is not None), default=None)


def _is_clearly_before(events: list[Event], others: list[Event]) -> bool:
    first_s, other_s = _first_time(events), _first_time(others)
    return first_s is not None and other_s is not None and first_s + SIMULTANEOUS_S < other_s


def _first_cause_first(causes: list[list[Event]]) -> list[list[Event]]:
    """Sort the events of different causes by how likely each was the first. Time decides where it
    can, then how well a cause explains the failure.
    """
    # An uncertain old line, such as an Xid of another job, must not outrank a proven error.
    proven = [events for events in causes if any(event.is_confirmed for event in events)]
    timed = [events for events in proven or causes if _first_time(events) is not None]
    oldest = min(timed, key=lambda events: _first_time(events) or 0.0, default=[])
    has_ranks = any(map(ranks_of, causes))
    has_sigkill = any(events[0].exit_code == -signal.SIGKILL for events in causes)

    def unlikeliness(events: list[Event]) -> tuple[bool, bool, int, bool, bool]:
        first = events[0]
        # The kernel's log may be about a process of another job.
        is_unmatched = not ranks_of(events) or (first.pid is not None and not first.is_confirmed)
        explains_sigkill = has_sigkill and first.kind is EventKind.KILLED
        is_foreign = has_ranks and first.is_from_kernel and is_unmatched and not explains_sigkill
        # A signal explains unknown exceptions on other ranks better than these explain the signal.
        position = _specificity(first)[1] - (first.exit_code is not None and first.rank is not None)
        # But no signal explains the same exception on several ranks, unless it is about a peer.
        is_shared = len(ranks_of(event for event in events if event.is_confirmed)) > 1
        if is_shared and position == _UNKNOWN_POSITION and not _SOUNDS_LIKE_WAIT.search(first.what):
            position -= 2
        is_root_cause = any(event.is_first_of_host for event in events)
        is_uncertain = not any(event.is_confirmed for event in events)
        is_later = _is_clearly_before(oldest, events)
        return is_later, is_foreign, position, not is_root_cause, is_uncertain

    return sorted(causes, key=unlikeliness)


def _with_ranks_of_exits(events: list[Event], others: list[list[Event]]) -> list[Event]:
    """Add the launcher's report of a signal to errors that name no rank, such as the OOM killer's
    message, since that report does name it.
    """
    exits = (event for cause in others for event in cause if event.exit_code is not None)
    hosts = {short_host(event.host) for event in events}
    return events + [
        ended
        for ended in exits
        if ended.kind is events[0].kind and ("" in hosts or short_host(ended.host) in hosts | {""})
    ]


def _unexplained_exits(evidence: Evidence) -> list[Event]:
    """Return the exits with an error code of processes that said nothing before."""
    stop, timeouts = first_stop(evidence), evidence.of_kind(EventKind.TIMED_OUT)
    timeout = earliest(timeouts)
    failed = ranks_of(evidence.of_kind(EventKind.FAILED))
    exits = [
        event
        for event in evidence.of_kind(EventKind.EXITED)
        if event.exit_code
        and event.rank not in failed
        and (event.rank is None or event.rank not in evidence.gave_up)
        and not _is_consequence(event, evidence, stop, timeout)
    ]
    if timeout is not None:
        # After a timeout every rank exits, with or without a message.
        exits = [event for event in exits if _may_precede_timeout(event, timeout, evidence)]
    # srun reports the exits of torchrun's agents, which only repeat those of their ranks.
    is_stopped = stop is not None and not is_cleanup(stop, evidence)
    if ranks_of(evidence.events) or evidence.of_kind(EventKind.LOST_PEER) or is_stopped:
        exits = [event for event in exits if event.rank is not None]
    return exits


def find_unexplained_exit(evidence: Evidence) -> Iterator[Finding]:
    """Blame the first processes that ended with an error code, and said nothing before."""
    exits = _unexplained_exits(evidence)
    if (first := earliest([event for event in exits if event.is_first_of_host] or exits)) is None:
        return
    # A launcher must list one of them first, even if all of them exit together.
    same = [
        event
        for event in (first, *exits)
        if event.exit_code == first.exit_code and not _is_clearly_before([first], [event])
    ]
    if first.exit_code in STOP_CODES:
        yield describe_signal(same, evidence)
        return
    text = f"The launcher reports that {describe_writers(same)} exited without a known error"
    advice = (
        "Read the last lines of the rank's own log. PYTHONFAULTHANDLER=1 and torchrun's @record "
        "make it show more."
    )
    finding = finding_from(Kind.DIED, same, text)._replace(advice=advice)
    if (message := first.last_message) is not None:
        words = message.text[:_MAX_MESSAGE_CHARACTERS]
        finding = finding._replace(lines=(message, *finding.lines))
        if sounds_like_error(message):
            finding = finding._replace(cause=f'{first.what} after the message "{words}"')
        else:
            finding = finding._replace(evidence=f'{text}. The last output was "{words}"')
    yield finding


def _may_precede_timeout(ended: Event, timeout: Event, evidence: Evidence) -> bool:
    if any(event.work is not None for event in evidence.of_rank(ended.rank)):
        return False  # it still answered the dump signal
    return ended.precedes(timeout) or ended.exit_code not in (1, -6)


def find_network_fault(evidence: Evidence) -> Iterator[Finding]:
    """Blame the peer, or the path to it, that errors of InfiniBand or RoCE name."""
    lost = evidence.of_kind(EventKind.LOST_PEER)
    if errors := [event for event in lost if _has_role(event, "network")]:
        yield _blame_common_peer(Kind.NETWORK, errors, evidence)


def find_lost_peer(evidence: Evidence) -> Iterator[Finding]:
    """Name the peer whose connections broke, if nothing shows what happened to it."""
    if lost := evidence.of_kind(EventKind.LOST_PEER):
        # Of a rank's messages the most specific counts, and the exit only repeats it.
        best = min(map(_specificity, lost))
        relevant = [event for event in lost if event.peer or _specificity(event) == best]
        yield _blame_common_peer(Kind.PEER_LOST, relevant, evidence)


def _has_role(event: Event, role: str) -> bool:
    return event.recognized is not None and event.recognized.signature.role == role


def _blame_common_peer(kind: Kind, events: list[Event], evidence: Evidence) -> Finding:
    """Return a finding against the host that most of the complaining hosts name."""
    complaints = {
        (evidence.host_of(event) or event.rank, evidence.host_name(event.peer))
        for event in events
        if event.peer and not event.peer.startswith(LOOPBACK)
    }
    counts = Counter(peer for _, peer in sorted(complaints, key=str)).most_common(2)
    if not counts or (len(counts) == 2 and counts[0][1] == counts[1][1]):
        peers = (
            f". The errors point to {' and '.join(peer for peer, _ in counts)}" if counts else ""
        )
        text = f"{describe_writers(events)} reported: {events[0].what}{peers}"
        finding = finding_from(kind, events, text)
        if kind is Kind.NETWORK and not counts:  # the fault is somewhere near those who noticed it
            subject = f"the network at {describe_writers(events)}"
            return finding._replace(ranks=frozenset(), subject=subject)
        return finding._replace(ranks=frozenset(), subject=None, hosts=())
    peer, _ = counts[0]
    naming = [event for event in events if evidence.host_name(event.peer) == peer]
    witnesses = describe_writers(naming)
    on_peer = (
        rank for rank, host in evidence.host_by_rank.items() if short_host(host) == short_host(peer)
    )
    is_one_path = kind is Kind.NETWORK and counts[0][1] == 1
    return finding_from(kind, naming, f"the errors of {witnesses} point to {peer}")._replace(
        ranks=frozenset() if is_one_path else frozenset(on_peer) - evidence.waiting_ranks,
        subject=f"the path from {witnesses} to {peer}" if is_one_path else f"host {peer}",
        hosts=(peer,),
        cause=naming[0].what if kind is Kind.NETWORK else None,
    )
