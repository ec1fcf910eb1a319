"""Summarizes the events: the last state of each rank, the victims, and a timeline."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import pairwise

from emucoll.harness.diagnosis.diagnose.clock import format_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.schema import Moment, RankState, State
from emucoll.harness.diagnosis.init_analysis.naming import rank_ranges

MAX_DETAILS = 24
"""The most situations that are listed one by one. Rarer ones are merged by their state."""
MAX_MOMENTS = 40
_NOTHING = "nothing in these files"
_STATE_BY_KIND: dict[EventKind, State] = {
    EventKind.FAILED: "failed",
    EventKind.MISMATCH: "failed",
    EventKind.KILLED: "killed",
    EventKind.TIMED_OUT: "waiting",
    EventKind.LOST_PEER: "lost-peer",
    EventKind.WAITS: "waiting",
    EventKind.STALLED: "idle",
    EventKind.EXITED: "exited",
    EventKind.PROGRESS: "idle",
    EventKind.STOPPED: "stopped",
}
"""The state that each kind of event shows. Of a rank's events, the earliest kind here counts."""
_KIND_ORDER = {kind: number for number, kind in enumerate(_STATE_BY_KIND)}
_GAVE_UP = (EventKind.TIMED_OUT, EventKind.LOST_PEER)


def find_victims(evidence: Evidence, culprits: Collection[int]) -> list[int]:
    """Return the other ranks that waited, lost a peer, or were stopped by their launcher."""
    stopped = {event.rank for event in evidence.of_kind(EventKind.STOPPED)}
    victims = (rank for rank in evidence.waiting_ranks | stopped if rank is not None)
    return sorted(rank for rank in victims if rank not in culprits)


def list_states(
    evidence: Evidence, culprits: Collection[int], initialized: Collection[int]
) -> list[RankState]:
    """Group all ranks by their last situation, the culprits first. `initialized` are the ranks
    that NCCL's logs show.
    """
    groups: defaultdict[tuple[bool, State, str], list[int]] = defaultdict(list)
    known = sorted({*evidence.ranks_with_events(), *initialized, *culprits})
    for rank in known:
        is_culprit = rank in culprits
        if (event := _deciding_event(evidence.of_rank(rank), is_culprit)) is not None:
            groups[is_culprit, _STATE_BY_KIND[event.kind], _detail(event)].append(rank)
        elif rank in initialized:
            groups[is_culprit, "idle", "only its initialization is in these files"].append(rank)
        else:
            groups[is_culprit, "no-evidence", _NOTHING].append(rank)
    # A log may name a huge size, so ranks without evidence are never listed one by one.
    known = sorted({*known} - {*groups.pop((False, "no-evidence", _NOTHING), ())})
    bounds = pairwise((-1, *known, evidence.nranks))
    unseen = [[last + 1, following - 1] for last, following in bounds if following - last > 1]
    for key in sorted(groups, key=lambda key: (not key[0], -len(groups[key])))[MAX_DETAILS:]:
        is_culprit, state, _ = key
        groups[is_culprit, state, "various others"] += groups.pop(key)
    ordered = sorted(groups.items(), key=lambda item: (not item[0][0], min(item[1])))
    states = [
        RankState(state=state, detail=detail, ranks=rank_ranges(ranks), is_culprit=is_culprit)
        for (is_culprit, state, detail), ranks in ordered
    ]
    if unseen:
        states.append(
            RankState(state="no-evidence", detail=_NOTHING, ranks=unseen, is_culprit=False)
        )
    return states


def _deciding_event(events: list[Event], is_culprit: bool) -> Event | None:
    """Return the event that says most about a rank. A victim's errors follow from its wait."""

    def order(event: Event) -> tuple[bool, int, bool]:
        is_later = not is_culprit and event.kind not in _GAVE_UP
        return (
            is_later,
            _KIND_ORDER[event.kind],
            event.exit_code is not None or event.is_reported_by_peer,
        )

    return min((event for event in events if not event.may_be_handled), key=order, default=None)


def _detail(event: Event) -> str:
    return f"timed out in {event.what}" if event.kind is EventKind.TIMED_OUT else event.what


def build_timeline(evidence: Evidence) -> list[Moment]:
    """Return the first things that happened at a known time, with equal events merged."""
    times_s: defaultdict[tuple[State, str], list[float]] = defaultdict(list)
    ranks: defaultdict[tuple[State, str], set[int]] = defaultdict(set)
    for event in evidence.of_kind(*_STATE_BY_KIND):
        if event.kind is EventKind.PROGRESS and event.rank in evidence.gave_up:
            continue  # gloo's dump shows no open call after a timeout
        for time_s, detail in _moments(event):
            key = _STATE_BY_KIND[event.kind], detail
            times_s[key].append(time_s)
            ranks[key].update(() if event.rank is None else (event.rank,))
    keys = sorted(times_s, key=lambda key: min(times_s[key]))[:MAX_MOMENTS]
    start_s = min(times_s[keys[0]]) if keys else 0.0
    return [
        Moment(
            time=format_time(min(times_s[key])),
            first_s=round(min(times_s[key]) - start_s, 3),
            last_s=round(max(times_s[key]) - start_s, 3),
            state=key[0],
            detail=key[1],
            ranks=rank_ranges(ranks[key]),
        )
        for key in keys
    ]


def _moments(event: Event) -> Iterator[tuple[float, str]]:
    """Yield the times that an event tells. A timeout also tells when its wait began."""
    if event.time_s is None:
        return
    if event.waited_s or event.kind is EventKind.WAITS:
        yield event.time_s - event.waited_s, f"entered {event.what}"
    if event.kind is not EventKind.WAITS:
        yield event.time_s, _detail(event)
