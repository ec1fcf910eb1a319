"""Rules for jobs in which ranks have waited for others in vain."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind, Work
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.rules.crashes import LOOPBACK
from emucoll.harness.diagnosis.diagnose.rules.mismatches import (
    EQUAL_SIZES,
    MAX_SIDES,
    collectives_by_group,
)
from emucoll.harness.diagnosis.diagnose.rules.stops import first_stop
from emucoll.harness.diagnosis.diagnose.rules.wording import (
    UNKNOWN_PHASE,
    describe_writers,
    finding_from,
    lines_of,
    ranks_of,
    since,
)
from emucoll.harness.diagnosis.diagnose.stderr.file_events import USUAL_RANKS_PER_HOST
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import pluralize

_STORE_ADVICE = (
    "Check that these ranks have started, and that no firewall keeps them from reaching "
    "MASTER_ADDR and MASTER_PORT."
)
_FIRST_COLLECTIVE_ADVICE = (
    "If the very first collective never ends, the cause is usually not in a single rank. Test the "
    "GPUs' links and the network with nccl-tests. Also try NCCL_P2P_DISABLE=1, which avoids "
    "problems with ACS or the IOMMU, and NCCL_IB_DISABLE=1."
)


def find_missing_by_count(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks that a barrier at the store lacked, if all that arrived say so."""
    for wait, events in _waits_with_headcount(evidence).items():
        arrived = max(event.headcount.arrived for event in events if event.headcount)
        expected = max(event.headcount.expected for event in events if event.headcount)
        text = f"PyTorch reports that {arrived} of {expected} ranks arrived at {wait}"
        finding = _finding_about_waits(Kind.NEVER_CAME, frozenset(), events, text)
        reporters = ranks_of(events)
        if arrived > expected:
            text += (
                ". Either the job was started twice, or the store is left over from an earlier "
                "attempt"
            )
            yield finding._replace(kind=Kind.RANK_TWICE, evidence=text)
        elif "barrier" in wait and 0 < len(reporters) == arrived < expected > max(reporters):
            missing = frozenset(range(expected)) - reporters
            text += ". Each of them logged this"
            has_timed_out = all(event.is_confirmed for event in events)
            yield finding._replace(ranks=missing, evidence=text, certain=has_timed_out)
        elif "barrier" not in wait and arrived == 1:  # only the store's own rank has reached it
            cause = "never reached the TCPStore of rank 0"
            others = frozenset(range(1, expected))
            yield finding._replace(ranks=others, cause=cause, advice=_STORE_ADVICE)


def missing_counts(evidence: Evidence) -> set[int]:
    """Return how many ranks were missing in each wait at the store for the whole job."""
    counts = set()
    for events in _waits_with_headcount(evidence).values():
        arrived, expected = max(event.headcount for event in events if event.headcount)
        if expected == evidence.nranks:
            counts.add(expected - arrived)
    return counts


def _waits_with_headcount(evidence: Evidence) -> dict[str, list[Event]]:
    by_wait: defaultdict[str, list[Event]] = defaultdict(list)
    for event in evidence.of_kind(EventKind.TIMED_OUT):
        if event.headcount is not None:
            by_wait[event.what].append(event)
    return by_wait


def find_missing_by_name(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks that a message names as missing, such as monitored_barrier's."""
    events = [event for event in evidence.of_kind(EventKind.TIMED_OUT) if event.missing]
    if named := frozenset(rank for event in events for rank in event.missing):
        text = f"PyTorch reports that {format_ranks(named)} did not arrive at {events[0].what}"
        finding = _finding_about_waits(Kind.NEVER_CAME, named, events, text)
        known = events[0].recognized
        yield finding._replace(advice=events[0].advice, signature=known and known.signature.name)


def find_idle_ranks(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks that have completed all they enqueued, while others wait in a later call."""
    idle_by_group: defaultdict[str, list[Event]] = defaultdict(list)
    # A rank that answered the dump signal and lost a peer afterwards was still not in the call.
    in_calls = ranks_of(evidence.of_kind(EventKind.TIMED_OUT, EventKind.WAITS))
    for event in evidence.of_kind(EventKind.PROGRESS):
        if event.work is not None and event.rank not in in_calls:
            idle_by_group[event.work.group].append(event)
    calls_by_group = collectives_by_group(evidence)
    for group, idle in idle_by_group.items():
        # A timeout's line names no group, and the status line that does may be missing.
        calls = [
            call for name in dict.fromkeys(("", group)) for call in calls_by_group.get(name, ())
        ]
        awaited = min((work.number or 0 for _, work in calls), default=0)
        behind = [event for event in idle if event.work and (event.work.enqueued or 0) < awaited]
        waits = [event for event, _ in calls]
        ranks, waiting = ranks_of(behind), ranks_of(waits)
        if not behind:
            yield from _only_idle_ranks(idle, evidence)
            continue
        text = (
            f"According to PyTorch's watchdogs, {describe_writers(behind)} {behind[0].what}, while "
        )
        text += _describe_waits(waits)
        finding = _finding_about_waits(Kind.NEVER_CAME, ranks, waits, text)
        finding = finding._replace(lines=lines_of(behind[:2]) + lines_of(waits[:1]))
        is_whole_job = len(ranks) + len(waiting) == evidence.nranks
        if is_whole_job and len(ranks) > 2 * len(waiting):
            cause = "made a call that the other ranks never made"
            yield finding._replace(kind=Kind.OTHER_COLLECTIVE, ranks=waiting, cause=cause)
        else:
            # Of several idle ranks, some may wait for another in a group that printed nothing.
            certain = is_whole_job and evidence.is_size_stated and len(ranks) == 1
            yield finding._replace(certain=certain, cause=f"never entered {waits[0].what}")


def _only_idle_ranks(idle: list[Event], evidence: Evidence) -> Iterator[Finding]:
    """Blame idle ranks although the awaited call is in another group, if most of the job waits."""
    if (ranks := ranks_of(idle)) and 2 * len(evidence.waiting_ranks) > evidence.nranks:
        waits = _reported_waits(evidence)
        text = (
            f"According to PyTorch's watchdogs, {format_ranks(ranks)} {idle[0].what}, while "
            f"{_describe_waits(waits)}"
        )
        finding = _finding_about_waits(Kind.SILENT, ranks, waits, text)
        yield finding._replace(lines=lines_of(idle[:2]) + lines_of(waits[:1]))


def find_stalled_ranks(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks that say that they are stuck without having waited for others."""
    stalled = evidence.of_kind(EventKind.STALLED)
    events = [event for event in stalled if event.rank not in evidence.waiting_ranks]
    # If no rank has waited, they may all be stuck for another's sake.
    if events and (evidence.waiting_ranks or len(ranks_of(events)) == 1):
        yield finding_from(Kind.NEVER_CAME, events, f"{describe_writers(events)}: {events[0].what}")
    elif events:
        finding = finding_from(
            Kind.TIMED_OUT, events, f"{describe_writers(events)}: {events[0].what}"
        )
        yield finding._replace(ranks=frozenset(), subject=None, hosts=())


def find_blocked_task(evidence: Evidence) -> Iterator[Finding]:
    """Suspect the task that the kernel has reported for longest, unless the job has ended."""
    if not evidence.blocked_tasks or evidence.finish_notice or evidence.has_failed:
        return
    task = max(evidence.blocked_tasks, key=lambda task: len(task.lines))
    subject, place = f"process {task.pid} ({task.name})", task.place or "a system call"
    yield Finding(
        Kind.SILENT,
        frozenset(),
        UNKNOWN_PHASE,
        f"The kernel reports {subject} {len(task.lines)} times, until the end of its log",
        advice=f"Check whether this process belongs to your job, and why {place} does not answer.",
        cause=f"is blocked in {place}",
        lines=(task.lines[0], task.lines[-1]),
        subject=subject,
    )


def find_silent_members(evidence: Evidence) -> Iterator[Finding]:
    """Blame the ranks in the gaps among a subgroup's members that timed out. The groups of a
    parallel layout have evenly spaced ranks, so two members tell the global rank of every other.
    """
    by_call: defaultdict[str, list[Event]] = defaultdict(list)
    for event in _reported_waits(evidence):
        if event.rank is not None and event.work and event.work.group_rank is not None:
            by_call[event.what].append(event)
    gaps = {call: _gaps(events) - evidence.waiting_ranks for call, events in by_call.items()}
    if silent := frozenset[int]().union(*gaps.values()):
        waits = [event for call, events in by_call.items() if gaps[call] for event in events]
        text = (
            f"According to PyTorch's watchdogs, {_describe_waits(waits)}. Their ranks within the "
            "group have a gap"
        )
        yield _finding_about_waits(Kind.SILENT, silent, waits, text)


def _gaps(events: list[Event]) -> set[int]:
    """Return the global ranks of the members that are missing between these, if they are few."""
    ranks = {event.work.group_rank or 0: event.rank or 0 for event in events if event.work}
    if len(ranks) < 2 or len(ranks) < len(events):  # or they are of several groups
        return set()
    first, last = min(ranks), max(ranks)
    stride = (ranks[last] - ranks[first]) // (last - first)
    origin = ranks[first] - first * stride
    is_even = all(rank == origin + member * stride for member, rank in ranks.items())
    if not (is_even and stride > 0 and origin >= 0 and last < 2 * len(ranks) - 1):
        return set()
    return {origin + member * stride for member in range(last) if member not in ranks}


def find_silent_ranks(evidence: Evidence) -> Iterator[Finding]:
    """Blame a minority that reported nothing, while the others timed out or lost a peer."""
    waits = _reported_waits(evidence)
    has_timeout = bool(evidence.of_kind(EventKind.TIMED_OUT))
    if not (reporters := ranks_of(waits)) or (first_stop(evidence) and not has_timeout):
        return
    if not has_timeout:  # a peer has ended, so it was not among those that the launcher stopped
        reporters |= ranks_of(evidence.of_kind(EventKind.STOPPED))
    else:
        reporters |= ranks_of(_answered_signal(evidence))
    silent, assumption = _silent_minority(reporters, evidence)
    if not (silent or has_timeout) and _lost_a_further_rank(waits, reporters, evidence):
        silent, assumption = (
            frozenset([len(reporters)]),
            ". So the job must have at least one more rank",
        )
    if silent:
        text = f"According to PyTorch's timeouts and errors, {_describe_waits(waits)}{assumption}"
        finding = _finding_about_waits(Kind.SILENT, silent, waits, text)
        if has_timeout:
            yield finding
        else:
            cause = "exited without an error before the other ranks were done"
            advice = (
                "Find out why the rank exited early. It may have had fewer batches than the "
                "others, or reached a return or sys.exit(0)."
            )
            yield finding._replace(kind=Kind.PEER_LOST, cause=cause, advice=advice)


def _lost_a_further_rank(lost: list[Event], reporters: frozenset[int], evidence: Evidence) -> bool:
    """Return whether all ranks that a launcher reports have lost a peer on their own host. One that
    ends with code 0 is in no report, and must be the next one.
    """
    return (
        evidence.failure_notice is not None
        and not evidence.is_size_stated
        and reporters == frozenset(range(len(reporters)))
        and all(event.peer.startswith(LOOPBACK) for event in lost)
    )


def _answered_signal(evidence: Evidence) -> Iterator[Event]:
    return (event for event in evidence.of_kind(EventKind.PROGRESS) if event.work is not None)


def _silent_minority(reporters: frozenset[int], evidence: Evidence) -> tuple[frozenset[int], str]:
    """Return the ranks that are not among `reporters` if they are few, and what that assumes."""
    heard_of = (event.rank for event in evidence.events if not event.is_reported_by_peer)
    size = max(evidence.stated_size, 1 + max(rank for rank in heard_of if rank is not None))
    cleared = reporters | ranks_of(_signal_origins(evidence))
    silent_count = size - sum(rank < size for rank in cleared)
    if 0 < silent_count < len(reporters) or (silent_count == 1 and evidence.is_size_stated):
        return frozenset(range(size)) - cleared, ""
    # The files may be those of a few hosts only, so look at the hosts on which most ranks report.
    per_host = USUAL_RANKS_PER_HOST
    counts = Counter(rank // per_host for rank in reporters)
    last_host = (size - 1) // per_host
    if not evidence.is_size_stated and counts[last_host] == size % per_host == per_host - 1:
        return frozenset([size]), f". This assumes {per_host} ranks per host"
    first_ranks = (host * per_host for host, count in counts.items() if count > per_host // 2)
    neighbours = (
        rank for first in first_ranks for rank in range(first, min(size, first + per_host))
    )
    return frozenset(
        neighbours
    ) - cleared, ". The logs of the other hosts are not among these files"


def _signal_origins(evidence: Evidence) -> Iterator[Event]:
    return (event for event in evidence.of_kind(EventKind.TIMED_OUT) if event.is_reported_by_peer)


def find_common_wait(evidence: Evidence) -> Iterator[Finding]:
    """Report the timeouts if they name no suspect, and whether all ranks were in the same call."""
    if not (timeouts := evidence.of_kind(EventKind.TIMED_OUT)):
        return
    waits = _reported_waits(evidence)
    reporters = ranks_of(waits)
    reported_by_peers = [
        event for event in _signal_origins(evidence) if event.rank not in reporters
    ]
    text = _describe_waits(waits + reported_by_peers)
    if idle := list(_answered_signal(evidence)):
        group = (idle[0].work or Work()).group or "the group"
        text += f", while {describe_writers(idle)} had no open call in {group}"
    finding = _finding_about_waits(Kind.TIMED_OUT, frozenset(), waits or reported_by_peers, text)
    usual = next((event for event in timeouts if event.what == finding.phase), timeouts[0])
    numbers = {event.work and event.work.number for event in waits if event.rank is not None}
    finding = finding._replace(
        cause=f"timed out in {finding.phase}",
        advice=_FIRST_COLLECTIVE_ADVICE if numbers == {1} else usual.advice,
        signature=usual.recognized and usual.recognized.signature.name,
    )
    is_one_call = len(numbers) == 1 and None not in numbers
    if not (is_one_call and len(reporters) == evidence.nranks > 1):
        yield finding
    elif evidence.is_size_stated:
        subject = f"all {evidence.nranks:,} ranks"
        cause = f"entered {finding.phase}, and none of them returned"
        yield finding._replace(kind=Kind.NOBODY_RETURNED, subject=subject, cause=cause)
    else:
        advice = (
            "If the job has more ranks, pass their logs too. If not, suspect the hardware. "
            f"{Kind.NOBODY_RETURNED.advice}"
        )
        text += ". Unless the job has more ranks, all ranks entered this call"
        yield finding._replace(evidence=text, advice=finding.advice or advice)


def _reported_waits(evidence: Evidence) -> list[Event]:
    """Return each rank's first own report that it timed out, waits or lost a peer. Dumps and NCCL's
    logs have comparisons of their own, and are left out.
    """
    first_by_rank: dict[int, Event] = {}
    anonymous = []
    for event in evidence.of_kind(EventKind.TIMED_OUT, EventKind.WAITS, EventKind.LOST_PEER):
        if event.is_reported_by_peer or (event.kind is EventKind.WAITS and event.work is None):
            continue
        if event.rank is None:
            anonymous.append(event)
        else:
            first_by_rank.setdefault(event.rank, event)
    if first_by_rank:  # the watchdog repeats its message without a rank when it ends the process
        described = {event.what for event in first_by_rank.values()}
        anonymous = [event for event in anonymous if not (event.work or event.what in described)]
    return [*first_by_rank.values(), *anonymous]


def _describe_waits(waits: list[Event]) -> str:
    """Return who waited where, such as `ranks 0 to 2 waited in ALLREDUCE #7`."""
    by_place: defaultdict[str, list[Event]] = defaultdict(list)
    works = ((event.what, event.work) for event in waits if event.work)
    calls = {(what, work.elements) for what, work in works if work.operation in EQUAL_SIZES}
    sizes = Counter(what for what, elements in calls if elements is not None)
    for event in waits:
        place = "lost a peer" if event.kind is EventKind.LOST_PEER else f"waited in {event.what}"
        if sizes[event.what] > 1 and event.work and event.work.elements is not None:
            place += f" with {pluralize(event.work.elements, 'element')}"
        if event.headcount is not None:
            place += (
                f", which {event.headcount.arrived} of {event.headcount.expected} ranks had reached"
            )
        by_place[place].append(event)
    largest = sorted(by_place.items(), key=lambda item: -len(item[1]))[:MAX_SIDES]
    return "; ".join(f"{describe_writers(events)} {place}" for place, events in largest)


def _finding_about_waits(
    kind: Kind, ranks: frozenset[int], waits: list[Event], text: str
) -> Finding:
    """Return a finding against `ranks`, with the phase, time and lines of those that waited."""
    timeouts = [event for event in waits if event.kind is not EventKind.LOST_PEER] or waits
    places = Counter(event.what for event in timeouts if event.kind is not EventKind.LOST_PEER)
    phase = places.most_common(1)[0][0] if places else UNKNOWN_PHASE
    return Finding(kind, ranks, phase, text, since=since(waits), lines=lines_of(timeouts[:2]))
