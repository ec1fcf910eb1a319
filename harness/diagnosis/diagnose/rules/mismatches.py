"""Rules for ranks whose calls do not fit those of the others."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind, Work
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import DEFAULT_GROUP
from emucoll.harness.diagnosis.diagnose.rules.wording import (
    UNKNOWN_PHASE,
    describe_writers,
    finding_from,
    lines_of,
    ranks_of,
    remark,
    since,
)
from emucoll.harness.diagnosis.diagnose.stderr.watchdog import UNKNOWN_SUBGROUP
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import pluralize

MAX_SIDES = 4
"""The most differing calls that a sentence lists."""
_POINT_TO_POINT = re.compile(r"SEND|RECV|COALESCED|^i?send|^i?recv|^batch_isend")
EQUAL_SIZES = ("ALLREDUCE", "BROADCAST", "REDUCE", "_ALLGATHER_BASE", "_REDUCE_SCATTER_BASE")
"""The collectives to which all ranks must pass the same number of elements."""
Calls = list[tuple[Event, Work]]


def find_reported_mismatch(evidence: Evidence) -> Iterator[Finding]:
    """Blame the rank that is a party to all mismatches which the library has noticed itself."""
    if not (events := evidence.of_kind(EventKind.MISMATCH)):
        return
    first = events[0]
    is_size = first.recognized is not None and "size" in first.recognized.signature.name
    text = f"{describe_writers(events)}: {first.what}"
    finding = finding_from(Kind.OTHER_SIZE if is_size else Kind.OTHER_COLLECTIVE, events, text)
    pairs = {
        frozenset((event.rank, int(event.peer)))
        for event in events
        if event.rank is not None and event.peer.isdecimal()
    }
    if pairs:
        counts = Counter(rank for pair in pairs for rank in pair)
        in_all = frozenset(rank for rank, count in counts.items() if count == len(pairs))
        text = f"PyTorch compared the calls of {format_ranks(counts)}, and they differ"
        yield finding._replace(ranks=in_all, evidence=text, subject=None, hosts=())
    else:
        peer = f" on {evidence.host_name(first.peer)}" if first.peer else ""
        yield finding._replace(evidence=f"{text}. The mistake may instead be in its peer{peer}")


def collectives_by_group(evidence: Evidence) -> dict[str, Calls]:
    """Return the numbered collective in which each rank first waited, by process group. Sends and
    receives are numbered apart, and are left out.
    """
    by_group: defaultdict[str, dict[int, tuple[Event, Work]]] = defaultdict(dict)
    for event in evidence.of_kind(EventKind.TIMED_OUT, EventKind.WAITS):
        work = event.work
        if event.rank is None or work is None or work.number is None:
            continue
        if work.group != UNKNOWN_SUBGROUP and not _POINT_TO_POINT.search(work.operation):
            by_group[work.group].setdefault(event.rank, (event, work))
    if by_group.keys() == {"", DEFAULT_GROUP}:  # some ranks' status lines are missing
        by_group[DEFAULT_GROUP] |= by_group.pop("")
    return {group: list(calls.values()) for group, calls in by_group.items()}


def find_different_calls(evidence: Evidence) -> Iterator[Finding]:
    """Blame the minority, if watchdogs report different calls with the same sequence number."""
    for group, calls in collectives_by_group(evidence).items():
        calls = [(event, work) for event, work in calls if work.operation]
        numbers = Counter(work.number for _, work in calls)
        # Without a group's name, the calls may be those of several groups.
        if not calls or (not group and (len(numbers) > 1 or 2 * len(calls) <= evidence.nranks)):
            continue
        number = numbers.most_common(1)[0][0]
        calls = [(event, work) for event, work in calls if work.number == number]
        kind, sides = Kind.OTHER_COLLECTIVE, _sides(calls, lambda work: work.operation)
        if len(sides) == 1 and calls[0][1].operation in EQUAL_SIZES:
            kind, sides = Kind.OTHER_SIZE, _sides(calls, lambda work: work.elements)
        # Several ranks in another call may be a subgroup that waits for a silent rank too.
        has_silent = not group and len(calls) < evidence.nranks
        if has_silent and not (2 < len(calls) == len(sides[0]) + 1):
            continue
        if len(sides) == 2 or (group and len(sides) > 2):
            yield _blame_minority(kind, sides, "PyTorch's watchdogs")
            if has_silent and (silent := set(range(evidence.nranks)) - evidence.waiting_ranks):
                yield remark(f"{format_ranks(silent)} reported no timeout, and may be at fault too")


def find_different_numbers(evidence: Evidence) -> Iterator[Finding]:
    """Blame a minority that waits in an earlier collective than the others, or in a later one."""
    for group, calls in collectives_by_group(evidence).items():
        sides = _sides(calls, lambda work: work.number)
        is_one_group = group or len({(work.operation, work.elements) for _, work in calls}) == 1
        if len(sides) < 2 or not is_one_group:
            continue
        lowest = min(sides, key=lambda side: side[0][1].number or 0)
        have_other_operations = len({work.operation for _, work in calls} - {""}) > 1
        if have_other_operations and len(sides) == 2 and len(sides[0]) == len(sides[1]):
            # Either half may have taken another path through the code.
            finding = _blame_minority(Kind.OTHER_ORDER, sides, "PyTorch's watchdogs")
            yield finding._replace(cause="waited in different calls", phase=UNKNOWN_PHASE)
        elif lowest is not sides[0] or len(lowest) == len(sides[1]):
            finding = _blame_minority(Kind.NEVER_RETURNED, sides, "PyTorch's watchdogs")
            if have_other_operations:
                advice = (
                    f"{Kind.OTHER_COLLECTIVE.advice} If they are the same, suspect the hardware. "
                    f"{finding.kind.advice}"
                )
                finding = finding._replace(advice=advice)
            yield finding._replace(
                ranks=ranks_of(event for event, _ in lowest),
                subject=None,
                cause="got stuck in a collective that the other ranks have completed",
            )
        else:
            finding = _blame_minority(Kind.OTHER_ORDER, sides, "PyTorch's watchdogs")
            yield finding._replace(
                cause="moved on from a collective in which the other ranks still wait"
            )


def find_different_call_sites(evidence: Evidence) -> Iterator[Finding]:
    """Blame a minority whose tracebacks end in another collective than those of the others."""
    by_rank: dict[int, tuple[Event, Work]] = {}
    for event in evidence.of_kind(EventKind.TIMED_OUT, EventKind.LOST_PEER):
        if event.rank is not None and event.work and event.work.call_site and event.work.operation:
            by_rank.setdefault(event.rank, (event, event.work))
    # After a crash, ranks notice the loss wherever they happen to be.
    if not any(event.kind is EventKind.TIMED_OUT for event, _ in by_rank.values()):
        return
    sides = _sides(list(by_rank.values()), lambda work: work.call_site)
    has_minority = len(sides) == 2 and len(sides[0]) > len(sides[1])
    if has_minority and not any(_POINT_TO_POINT.search(side[0][1].operation) for side in sides):
        finding = _blame_minority(Kind.OTHER_COLLECTIVE, sides, "the tracebacks")
        yield finding._replace(
            cause="called a different collective than the other ranks, or skipped one"
        )


def _sides(calls: Calls, key: Callable[[Work], Hashable]) -> list[Calls]:
    """Group calls that agree in `key`, the largest group first."""
    by_value: defaultdict[Hashable, Calls] = defaultdict(list)
    for event, work in calls:
        by_value[key(work)].append((event, work))
    return sorted(by_value.values(), key=len, reverse=True)


def _blame_minority(kind: Kind, sides: list[Calls], source: str) -> Finding:
    """Return a finding against all but the largest side, or against no rank if there is a tie."""
    events = [[event for event, _ in side] for side in sides]
    calls = [
        f"{describe_writers(side)} waited in {_describe_call(side[0])}"
        for side in events[:MAX_SIDES]
    ]
    is_tie = len(sides[0]) == len(sides[1])
    tied = " versus ".join(describe_writers(side) for side in events[:MAX_SIDES])
    return Finding(
        kind,
        frozenset() if is_tie else ranks_of(event for side in events[1:] for event in side),
        events[0][0].what,
        f"According to {source}, {'; '.join(calls)}",
        since=since([event for side in events for event in side]),
        lines=lines_of(side[0] for side in reversed(events[:MAX_SIDES])),
        subject=f"{len(sides)} sets of ranks ({tied})" if is_tie else None,
        cause="made calls that do not match" if is_tie else None,
    )


def _describe_call(event: Event) -> str:
    work = event.work or Work()
    if work.call_site:
        return f"{work.operation} at {work.call_site}"
    if work.elements is None:
        return event.what
    return f"{event.what} with {pluralize(work.elements, 'element')}"
