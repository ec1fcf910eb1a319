"""Finds the critical path of a recorded run: the chain of work and waits that ended last.

The search goes from the end of the run back to its start. If a rank waited for a peer that began
later, the time since then counts as this wait, and the chain continues with the peer. Otherwise the
time counts as the rank's own work. So each moment of the run belongs to exactly one segment.

A root's time is its own while it had something to do. Before that it waited for the next rank to
check in, or for a rank whose connection was on its way. Messages carry no timestamps, since their
bytes are those of the real protocol, so a send time is known only from the sender's spans.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.spans import Recording, ServerSpans
from emucoll.spans import ANSWER, NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE, SERVED

_SERVER_NAMES = {PEER_ROOT: "root", PEER_STORE: "store"}
"""The names of the servers, by the code that stands for each as a span's peer."""
_FIRST_SYN_RETRY_S = 1.0
"""Seconds after which the kernel first repeats an unanswered request for a connection."""
_MAX_CORE_WAIT_S = 0.1
"""The longest pause of a root, in seconds, that is put down to waiting for a core. A longer pause
means that the root was idle: a rank was still connecting (a lost SYN costs a second), or was
talking to another root.
"""


class PathSegment(NamedTuple):
    """One segment of the critical path."""

    who: str
    """The rank or server whose time it was: `rank 7`, `root 0` (`root` where it recorded no spans)
    or `store`.
    """
    phase: str
    """The name of the phase in which the rank was."""
    what: str
    """The kind of work or wait.

    own: the rank's own work, including its wait for a core. serve: a server's work on requests.
    message: a message was on its way, or in a queue. syn-retry: a request for a connection found
    the server's accept queue full and was sent again. steps: the steps of an AllGather. barrier: a
    barrier.
    """
    from_s: float
    until_s: float


class _Interval(NamedTuple):
    """A period of one rank's time in which its innermost span stays the same."""

    phase: int
    """The index of the span's name."""
    peer: int
    """The rank or server for which the span waits."""
    begin: float
    """The time at which the span began."""
    since: float
    """The time at which this interval began. It is later than `begin` if the span had others inside
    it before.
    """
    end: float


def find_critical_path(
    spans: Recording,
    sync_phases: Mapping[str, str],
    participants: Callable[[str, int], Sequence[int] | None] = lambda _phase, _rank: None,
    full_queues: Collection[str] = (),
) -> list[PathSegment]:
    """Return the critical path in the order of time, found by walking back from the last rank to
    finish. It is empty if there are no spans.

    `sync_phases` maps the phases that no rank leaves before all have entered to their kind: the
    `steps` of an AllGather, or a `barrier`. `participants(phase, rank)` returns the ranks that
    synchronize with `rank` there, or None for all. `full_queues` names the servers (`root`,
    `store`) whose accept queue was full.
    """
    if not len(spans.rank):
        return []
    index = _SpanIndex(spans, sync_phases, participants, full_queues)
    backwards: list[PathSegment] = []
    last_span = spans.end.argmax()
    rank, now = int(spans.rank[last_span]), float(spans.end[last_span])
    # The ranks that the walk has passed without moving back in time. Meeting one again is a cycle.
    visited_now: set[int] = set()
    while now > 0:
        visited_now.add(rank)
        interval = index.interval_before(rank, now)
        if interval is None:
            # The rank was still waiting for its start, or is an external program without spans.
            phase = "admission" if len(index.spans_of_rank(rank)) else "external"
            backwards.append(PathSegment(f"rank {rank}", phase, "own", from_s=0.0, until_s=now))
            break
        cause = index.find_cause(rank, interval)
        if cause.since >= now:  # the wait took no time, so it adds no segment
            if cause.rank not in visited_now:
                rank = cause.rank
                continue
            # Break the cycle by counting the interval as this rank's own work.
            cause = _Cause(rank, interval.since, kind="own")
        owner, phase = cause.server or f"rank {rank}", spans.names[interval.phase]
        backwards.append(PathSegment(owner, phase, cause.kind, cause.since, now))
        rank, now = cause.rank, cause.since
        visited_now.clear()
    return _merge_segments(backwards[::-1])


class _Cause(NamedTuple):
    """The reason why an interval ended when it did, and not earlier."""

    rank: int
    """The rank with which the critical path continues."""
    since: float
    """The time from which the path continues backwards."""
    kind: str
    """The kind of work or wait since then, as in `PathSegment.what`."""
    server: str | None = None
    """The server whose time it was. None: it was the time of the rank that waited."""


class _SpanIndex:
    """The spans, indexed by rank and by phase."""

    def __init__(
        self,
        spans: Recording,
        sync_phases: Mapping[str, str],
        participants: Callable[[str, int], Sequence[int] | None],
        full_queues: Collection[str],
    ) -> None:
        """Sort the spans by rank and start time, so that those of one rank can be looked up.

        `sync_phases` maps the names of phases that no rank leaves before all have entered to their
        kind (`steps` or `barrier`). `participants(phase, rank)` returns the ranks that synchronize
        there, or None for all. `full_queues` names the servers whose accept queue was full.
        """
        self._spans = spans
        self._full_queues = full_queues
        # Sort by rank, then by start, and outer spans before inner ones. Of two spans with equal
        # times the inner one was recorded first, so the order of recording is reversed.
        inner_last = -np.arange(len(spans.rank))
        self._order = np.lexsort((inner_last, -spans.end, spans.begin, spans.rank))
        self._nranks = int(spans.rank.max()) + 1
        self._rank_offsets = np.searchsorted(spans.rank[self._order], np.arange(self._nranks + 1))
        """Where each rank's spans begin in `_order`."""
        self._sync_phases = {
            phase: sync_phases[name]
            for phase, name in enumerate(spans.names)
            if name in sync_phases
        }
        self._participants = participants
        self._last_to_enter: dict[tuple[int, int | None], tuple[int, float]] = {}
        """The cache of `_find_last_to_enter`."""
        served = spans.served
        self._roots = None
        # Roots are the servers numbered from 0. Only emucoll's own record spans; NCCL's do not.
        if served is not None and (served.server >= 0).any():
            self._roots = _RootActivity(spans, served)

    def spans_of_rank(self, rank: int) -> npt.NDArray[np.intp]:
        """Return the indices of a rank's spans, by start time. A rank that an external program ran
        has none.
        """
        if rank >= self._nranks:
            return np.empty(0, np.intp)
        return self._order[self._rank_offsets[rank] : self._rank_offsets[rank + 1]]

    def interval_before(self, rank: int, now: float) -> _Interval | None:
        """Return the period that ends at `now` and in which the innermost span of `rank` stayed the
        same; None if the rank's first span had not begun by then.
        """
        spans, indices = self._spans, self.spans_of_rank(rank)
        begins, ends = spans.begin[indices], spans.end[indices]
        open_spans = indices[(begins < now) & (ends >= now)]
        earlier_ends = ends[ends < now]
        last_end = float(earlier_ends.max()) if len(earlier_ends) else 0.0
        if not len(open_spans):  # between two spans the rank waits for nobody
            gap = _Interval(phase=0, peer=NO_PEER, begin=last_end, since=last_end, end=now)
            return gap if len(earlier_ends) else None
        innermost = open_spans[-1]  # it began last
        phase, peer = int(spans.phase[innermost]), int(spans.peer[innermost])
        begin = float(spans.begin[innermost])
        # If a span within it has ended since it began, the period starts only there.
        return _Interval(phase, peer, begin, since=max(begin, last_end), end=now)

    def find_cause(self, rank: int, interval: _Interval) -> _Cause:
        """Return what `rank` waited for in this interval: a server, the last rank to enter a
        barrier or AllGather, a peer's message, or nothing but its own work. The cause names the
        rank and the time from which the critical path continues backwards.
        """
        roots, peer = self._roots, interval.peer  # `roots` is None if no root recorded its work
        if roots is not None and (root_work := roots.cause_of_wait(rank, interval)) is not None:
            return root_work
        # Where all ranks wait for each other, the last one to enter has held up the others.
        if interval.phase in self._sync_phases or peer == PEER_ALL:
            last_rank, entered_s = self._find_last_to_enter(interval.phase, rank)
            kind = self._sync_phases.get(interval.phase, "message")
            return _Cause(last_rank, interval.since if last_rank == rank else entered_s, kind)
        if self._waits_for_accept_queue(rank, interval):
            return _Cause(rank, interval.since, kind="syn-retry", server=_SERVER_NAMES[peer])
        # Until a root begins to serve the rank, the request is on its way or in a queue.
        if peer == PEER_ROOT and roots is not None and not roots.has_begun_serving(rank, interval):
            return _Cause(rank, interval.since, kind="message")
        if peer in _SERVER_NAMES:
            return _Cause(rank, interval.since, kind="serve", server=_SERVER_NAMES[peer])
        # Another recorded rank is the cause only if it sent after this one had begun to wait.
        if peer not in (NO_PEER, rank) and peer < self._nranks:
            sent_s = self._latest_send_time(peer, rank, interval)
            if sent_s > interval.since:
                return _Cause(peer, sent_s, kind="message")
        return _Cause(rank, interval.since, kind="own")

    def _waits_for_accept_queue(self, rank: int, interval: _Interval) -> bool:
        """Return whether the rank spent this interval retransmitting its SYN to a server.

        That is so if it is the rank's first wait for a server whose accept queue was full, and if
        the wait is at least as long as the kernel takes to retransmit.
        """
        if _SERVER_NAMES.get(interval.peer) not in self._full_queues:
            return False
        indices = self.spans_of_rank(rank)
        wait_begins = self._spans.begin[indices][self._spans.peer[indices] == interval.peer]
        is_first = interval.begin <= float(wait_begins.min(initial=interval.begin))
        return is_first and interval.end - interval.since >= _FIRST_SYN_RETRY_S

    def _latest_send_time(self, peer: int, rank: int, interval: _Interval) -> float:
        """Return the latest time at which `peer` can have sent the message that ended this interval
        of `rank`: the end of its last span with `rank` or, if there is none in the interval, of its
        last span with any rank.
        """
        indices = self.spans_of_rank(peer)
        ends = self._spans.end[indices]
        in_time = ends <= interval.end
        with_rank = in_time & (ends > interval.since) & (self._spans.peer[indices] == rank)
        candidates = ends[with_rank] if with_rank.any() else ends[in_time]
        return float(candidates.max()) if len(candidates) else 0.0

    def _find_last_to_enter(self, phase: int, rank: int) -> tuple[int, float]:
        """Return which of the ranks that synchronize with `rank` in a phase entered it last, and
        when. The answer is cached for the whole group.
        """
        members = self._participants(self._spans.names[phase], rank)
        # None stands for all ranks. A smaller group is identified by its first member.
        phase_and_group = phase, None if members is None else members[0]
        if phase_and_group not in self._last_to_enter:
            indices = np.flatnonzero(self._spans.phase == phase)
            if members is not None:
                indices = indices[np.isin(self._spans.rank[indices], members)]
            last = indices[self._spans.begin[indices].argmax()]
            self._last_to_enter[phase_and_group] = (
                int(self._spans.rank[last]),
                float(self._spans.begin[last]),
            )
        return self._last_to_enter[phase_and_group]


class _RootActivity:
    """The work of the roots in the order of time, which shows for which rank a root's answer was
    delayed.
    """

    def __init__(self, spans: Recording, served: ServerSpans) -> None:
        """Sort the roots' spans by root and time, and find when each root was idle. The arrays have
        one entry per span, in which a bootstrap root either read a rank's check-in, or answered a
        rank with its successor's address. `served` has the servers' spans, and `spans` the ranks'.
        """
        order = np.lexsort((served.begin, served.server))
        order = order[served.server[order] >= 0]  # the store has a negative number
        self._root, self._peer = served.server[order], served.peer[order]
        self._begin, ends = served.begin[order], served.end[order]
        is_answer = served.phase[order] == spans.names.index(SERVED[ANSWER])
        answers = np.flatnonzero(is_answer)
        self._answer_by_rank = dict(
            zip(self._peer[answers].tolist(), answers.tolist(), strict=True)
        )

        # Find when the same root had finished its previous span; -inf before its first one.
        previous_ends = np.concatenate([[-np.inf], ends[:-1]])
        first_of_each_root = np.flatnonzero(np.diff(self._root, prepend=-1))
        previous_ends[first_of_each_root] = -np.inf
        requested_s = _last_request_times(spans, self._peer, ends)
        # A request arrives when it is sent. But if the root was busy then, and afterwards paused
        # for long, the request cannot have been in its queue: it arrived when it was served.
        arrived_late = (requested_s < previous_ends) & (
            self._begin - previous_ends > _MAX_CORE_WAIT_S
        )
        self._arrival_s = np.where(arrived_late, self._begin, requested_s)
        self._busy_starts = np.flatnonzero(~is_answer & (self._arrival_s >= previous_ends))
        """The check-ins that arrived at an idle root."""

        # Find for each rank when a root first served it; inf if none did.
        self._first_served_s = np.full(int(self._peer.max(initial=0)) + 1, np.inf)
        np.minimum.at(self._first_served_s, self._peer, self._begin)

    def has_begun_serving(self, rank: int, interval: _Interval) -> bool:
        """Return whether a root had begun to serve `rank` before this interval ended."""
        return rank < len(self._first_served_s) and bool(self._first_served_s[rank] < interval.end)

    def cause_of_wait(self, rank: int, interval: _Interval) -> _Cause | None:
        """If a bootstrap root answered `rank` in this interval, return that root's work as the
        cause of the rank's wait; otherwise None.

        The time since the root was last idle is the root's. The critical path continues with the
        rank whose check-in began that busy period.
        """
        answer = self._answer_by_rank.get(rank)  # an index into the arrays of the roots' spans
        if answer is None or not interval.since <= self._begin[answer] < interval.end:
            return None
        # Find the last check-in before this answer that arrived at an idle root.
        check_in = self._busy_starts[np.searchsorted(self._busy_starts, answer, side="right") - 1]
        root = f"root {self._root[answer]}"
        first_rank, busy_since_s = int(self._peer[check_in]), float(self._arrival_s[check_in])
        return _Cause(first_rank, busy_since_s, kind="serve", server=root)


def _last_request_times(
    spans: Recording, ranks: npt.NDArray[np.int32], until_s: npt.NDArray[np.float64]
) -> npt.NDArray[np.float64]:
    """Return for each i when `ranks[i]` began its last request to a root up to `until_s[i]`, or
    `until_s[i]` itself if it made none.
    """
    requests = np.flatnonzero(spans.peer == PEER_ROOT)
    if not len(requests):
        return until_s
    requests = requests[np.lexsort((spans.begin[requests], spans.rank[requests]))]
    # Times are scaled to below 1 and added to the rank, so that one binary search finds both.
    scale_s = 2 * max(float(until_s.max(initial=0.0)), float(spans.end.max(initial=0.0)), 1e-9)
    keys = spans.rank[requests] + spans.begin[requests] / scale_s
    positions = np.searchsorted(keys, ranks + until_s / scale_s, side="right") - 1
    latest = requests[np.maximum(positions, 0)]
    # For a rank without such a request, the search has landed on another rank's.
    return np.where(spans.rank[latest] == ranks, spans.begin[latest], until_s)


def _merge_segments(segments: list[PathSegment]) -> list[PathSegment]:
    """Merge consecutive segments that differ only in their times."""
    by_activity = groupby(segments, key=attrgetter("who", "phase", "what"))
    groups = (list(group) for _, group in by_activity)
    return [group[0]._replace(until_s=group[-1].until_s) for group in groups]
