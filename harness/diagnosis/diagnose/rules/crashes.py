"""Rules for jobs in which a process has failed, was killed, or was lost by its peers."""

import re
import signal
from collections import Counter, defaultdict
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import Evidence, short_host
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.rules.wording import (
    describe_writers,
    earliest,
    finding_from,
    ranks_of,
)
from emucoll.harness.formatting import pluralize

SIMULTANEOUS_S = 5.0
"""Errors this close in time cannot be ordered, since clocks differ and launchers poll."""
_GIVING_UP = (EventKind.TIMED_OUT, EventKind.LOST_PEER, EventKind.MISMATCH)
_UNKNOWN_POSITION = 10**6
"""The place of an error without a signature: after all that the table explains."""
_NUMBER = re.compile(r"(?<!Xid )\b\d+|(?<=[_a-z])\d+")
_SOUNDS_LIKE_WAIT = re.compile(r"(?i)time[d ]*out|connection|\bpeer|\bremote|\bdied|dead")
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
    # The best explanation of each rank comes first, so that its SIGKILL or SIGSEGV adds no cause.
    for event in sorted(failures, key=_specificity):
        if event.rank in explained or _is_consequence(event, evidence, stop, timeout):
            continue
        # An exception's text often has the rank's number, or that of its file or sample.
        by_cause[event.what if event.exit_code else _NUMBER.sub("", event.what)].append(event)
        if event.rank is not None:
            explained.add(event.rank)
    if not by_cause:
        return
    first, *later = _first_cause_first(list(by_cause.values()))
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
    is_in_doubt = bool(rivals or is_after_timeout or may_be_victim)
    yield finding._replace(certain=is_proven and not is_in_doubt)
    for events in others[:2]:
        order = "at about the same time" if events in rivals else "later"
        text = f"{describe_writers(events)} also failed {order} ({events[0].what})"
        yield Finding(Kind.TIMED_OUT, frozenset(), "", text, is_remark=True)
    if more := ranks_of(event for events in others[2:] for event in events):
        text = f"{pluralize(len(more), 'further rank')} failed with other errors"
        yield Finding(Kind.TIMED_OUT, frozenset(), "", text, is_remark=True)


def _specificity(event: Event) -> tuple[int, int]:
    """Order a rank's errors: known messages, other messages, and last its exit code."""
    if event.recognized is not None:
        return 0, event.recognized.position
    return (1 if event.exit_code is None else 2), _UNKNOWN_POSITION


def first_stop(evidence: Evidence) -> Event | None:
    """Return when the scheduler or a user began to end the whole job."""
    stops = evidence.of_kind(EventKind.STOPPED)
    return min((stop for stop in stops if stop.recognized), key=_specificity, default=None)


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
        return False
    # Launchers and schedulers clean up with signals.
    if stop is not None and stop.precedes(event):
        return True
    return timeout is not None and event.kind is not EventKind.FAILED and timeout.precedes(event)


def _first_time(events: list[Event]) -> float | None:
    return min((event.time_s for event in events if event.time_s is not None), default=None)


def _is_clearly_before(events: list[Event], others: list[Event]) -> bool:
    first_s, other_s = _first_time(events), _first_time(others)
    return first_s is not None and other_s is not None and first_s + SIMULTANEOUS_S < other_s


def _first_cause_first(causes: list[list[Event]]) -> list[list[Event]]:
    """Sort the events of different causes by how likely each was the first. Time decides where it
    can, then how well a cause explains the failure.
    """
    # A doubtful old line, such as an Xid of another job, must not outrank a proven error.
    proven = [events for events in causes if any(event.is_confirmed for event in events)]
    timed = [events for events in proven or causes if _first_time(events) is not None]
    oldest = min(timed, key=lambda events: _first_time(events) or 0.0, default=[])
    has_ranks = any(map(ranks_of, causes))
    has_sigkill = any(events[0].exit_code == -signal.SIGKILL for events in causes)

    def unlikeliness(events: list[Event]) -> tuple[bool, bool, int, bool]:
        first = events[0]
        # The kernel's log may be about a process of another job.
        is_unmatched = not ranks_of(events) or (first.pid is not None and not first.is_confirmed)
        explains_sigkill = has_sigkill and first.kind is EventKind.KILLED
        is_foreign = has_ranks and first.is_from_kernel and is_unmatched and not explains_sigkill
        # A signal explains unknown exceptions on other ranks better than these explain the signal.
        position = _specificity(first)[1] - (first.exit_code is not None and first.rank is not None)
        is_root_cause = any(event.is_first_of_host for event in events)
        return _is_clearly_before(oldest, events), is_foreign, position, not is_root_cause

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


def find_unexplained_exit(evidence: Evidence) -> Iterator[Finding]:
    """Blame the first process that ended with an error code, and said nothing before."""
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
    if ranks_of(evidence.events) or evidence.of_kind(EventKind.LOST_PEER) or stop:
        exits = [event for event in exits if event.rank is not None]
    if (first := earliest([event for event in exits if event.is_first_of_host] or exits)) is None:
        return
    same = [event for event in exits if event.line == first.line]  # srun lists tasks together
    text = (
        f"The launcher reports that {describe_writers(same)} exited first, without an error message"
    )
    advice = (
        "Read the last lines of the rank's own log. PYTHONFAULTHANDLER=1 and torchrun's @record "
        "make it show more."
    )
    yield finding_from(Kind.DIED, same, text)._replace(advice=advice)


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


def find_stop(evidence: Evidence) -> Iterator[Finding]:
    """Report that the scheduler or a user ended the job, if no rank had failed or timed out."""
    if (stop := first_stop(evidence)) is None:
        return
    finding = finding_from(Kind.STOPPED, [stop], stop.what)
    # Slurm also cancels a step because one of its tasks has failed.
    lost = evidence.of_kind(EventKind.LOST_PEER)
    if not (finding.signature == "cancelled" and any(event.precedes(stop) for event in lost)):
        yield finding._replace(ranks=frozenset(), subject=None, hosts=())
