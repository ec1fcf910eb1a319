"""Find the critical path of a measured run: the chain of work and waits that ended last.

The search goes from the end of the run back to its start. If a rank waited for a peer that began
later, the time since then counts as this wait, and the chain continues with the peer. Otherwise the
time counts as the rank's own work. So each moment of the run belongs to exactly one stretch of the
chain.

A root's time is its own while it had something to do. Before that it waited for the next rank to
check in, or for a rank whose connection was on its way. Messages carry no times, since their bytes
are the real ones, so the time at which a message was sent is known from its sender's spans alone.
Pure.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis import heatmap as heat
from emucoll.spans import ANSWER, NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE, SERVED

_SERVERS = {PEER_ROOT: "root", PEER_STORE: "store"}
"""The names of the servers, by the code that stands for each as a span's peer."""
_FIRST_SYN_RETRY_S = 1.0
"""Seconds after which the kernel first repeats an unanswered request for a connection."""
_MAX_CORE_WAIT_S = 0.1
"""The longest pause of a root, in seconds, that is put down to waiting for a core. A longer pause
means that the root was idle: a rank was still connecting (a lost SYN costs a second), or was
talking to another root.
"""


class PathSegment(NamedTuple):
    """One stretch of the critical path."""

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


class Spans(heat.Spans, Protocol):
    """The spans of all ranks, including the peer for which a rank waited in each."""

    @property
    def peer(self) -> npt.NDArray[np.int32]: ...  # noqa: D102
    @property
    def served(self) -> "ServerSpans | None": ...  # noqa: D102


class ServerSpans(Protocol):
    """The recorded work of servers, by the rank that they served, as in
    `emucoll.harness.results.recording`.
    """

    @property
    def server(self) -> npt.NDArray[np.int32]: ...  # noqa: D102
    @property
    def phase(self) -> npt.NDArray[np.uint16]: ...  # noqa: D102
    @property
    def peer(self) -> npt.NDArray[np.int32]: ...  # noqa: D102
    @property
    def begin(self) -> npt.NDArray[np.float64]: ...  # noqa: D102
    @property
    def end(self) -> npt.NDArray[np.float64]: ...  # noqa: D102


class _Leaf(NamedTuple):
    """A stretch of a rank's time in which its innermost span stays the same."""

    phase: int
    """The index of the span's name."""
    peer: int
    """The rank or server for which the span waits."""
    begin: float
    """The time at which the span began."""
    since: float
    """The time at which this stretch began. It is later than `begin` if the span had others inside
    it before.
    """
    end: float


def find_critical_path(
    spans: Spans,
    meetings: Mapping[str, str],
    together: Callable[[str, int], Sequence[int] | None] = lambda _phase, _rank: None,
    full_queues: Collection[str] = (),
) -> list[PathSegment]:
    """Return the critical path in the order of time. It is empty if there are no spans.

    `meetings` are the phases that no rank leaves before all have entered them, each with what
    happens there: the `steps` of an AllGather, which are not told apart, or a `barrier`. `together`
    returns the ranks that a rank meets in a phase, or None for all ranks. `full_queues` names those
    of `root` and `store` whose accept queue was full.
    """
    if not len(spans.rank):
        return []
    index = _SpanIndex(spans, meetings, together, full_queues)
    found: list[PathSegment] = []
    rank, now = index.last_to_finish()
    here = set[int]()
    """The ranks that the chain has visited at this moment. A rank that is reached again in a circle
    has waited for no other.
    """
    while now > 0:
        here.add(rank)
        leaf = index.leaf(rank, now)
        if leaf is None:  # before its first span, or it is external and has none
            phase = "admission" if index.has_spans(rank) else "external"
            found.append(PathSegment(f"rank {rank}", phase, "own", 0.0, now))
            break
        name = spans.names[leaf.phase]
        cause = index.cause(rank, leaf)
        if cause.since >= now and cause.rank not in here:
            rank = cause.rank
            continue
        if cause.since >= now:
            cause = _own_work_cause(rank, leaf)
        found.append(PathSegment(cause.who or f"rank {rank}", name, cause.what, cause.since, now))
        rank, now = cause.rank, cause.since
        here.clear()
    return _merge_segments(found[::-1])


class _Cause(NamedTuple):
    """The reason why a stretch ended when it did, and not earlier."""

    rank: int
    """The rank with which the chain continues."""
    since: float
    """The time from which the chain continues backwards."""
    what: str
    """The kind of work or wait since then, as in `PathSegment.what`."""
    who: str | None = None
    """The server whose time it was. None: it was the time of the rank that waited."""


def _own_work_cause(rank: int, leaf: _Leaf) -> _Cause:
    """Return the cause of a stretch that is the rank's own work."""
    return _Cause(rank, leaf.since, "own")


class _SpanIndex:
    """The spans, indexed by rank and by phase."""

    def __init__(
        self,
        spans: Spans,
        meetings: Mapping[str, str],
        together: Callable[[str, int], Sequence[int] | None],
        full_queues: Collection[str],
    ) -> None:
        """Index the spans. The other parameters are those of `find_critical_path`."""
        self._spans = spans
        self._full_queues = full_queues
        # Of spans that begin and end together the inner one ended first, and has to come last.
        inner_last = -np.arange(len(spans.rank))
        order = np.lexsort((inner_last, -spans.end, spans.begin, spans.rank))
        self._order = order
        ranks = spans.rank[order]
        count = int(ranks[-1]) + 1
        self._first = np.searchsorted(ranks, np.arange(count + 1))
        self._meetings = {
            number: meetings[name] for number, name in enumerate(spans.names) if name in meetings
        }
        self._together = together
        self._last_to_enter: dict[tuple[int, int | None], tuple[int, float]] = {}
        served = spans.served
        self._roots = None
        if served is not None and (served.server >= 0).any():  # a real root records no spans
            self._roots = _RootActivity(spans, served)

    def last_to_finish(self) -> tuple[int, float]:
        """Return the rank that finished last, and when it did."""
        at = int(self._spans.end.argmax())
        return int(self._spans.rank[at]), float(self._spans.end[at])

    def has_spans(self, rank: int) -> bool:
        """Return whether the rank recorded spans. An external rank has none."""
        return rank + 1 < len(self._first) and bool(self._first[rank] < self._first[rank + 1])

    def leaf(self, rank: int, now: float) -> _Leaf | None:
        """Return the stretch that a rank was in just before `now`; None if there was none."""
        if not self.has_spans(rank):
            return None
        spans = self._spans
        of_rank = self._order[self._first[rank] : self._first[rank + 1]]
        begins, ends = spans.begin[of_rank], spans.end[of_rank]
        inside = np.flatnonzero((begins < now) & (ends >= now))
        before = ends[ends < now]
        since = float(before.max()) if len(before) else 0.0
        if not len(inside):  # between two spans: the time is its own
            return None if not len(before) else _Leaf(0, NO_PEER, since, since, now)
        at = of_rank[inside[-1]]  # the innermost of the spans that contain `now`
        begin = float(spans.begin[at])
        return _Leaf(int(spans.phase[at]), int(spans.peer[at]), begin, max(begin, since), now)

    def cause(self, rank: int, leaf: _Leaf) -> _Cause:
        """Return the reason why this stretch of `rank` ended when it did."""
        if (
            self._roots is not None
            and (served := self._roots.cause_of_wait(rank, leaf)) is not None
        ):
            return served
        if leaf.phase in self._meetings or leaf.peer == PEER_ALL:
            last, since = self._last_to_begin(leaf.phase, rank)
            what = self._meetings.get(leaf.phase, "message")
            return _Cause(*((last, since) if last != rank else (rank, leaf.since)), what)
        if self._waits_for_accept_queue(rank, leaf):
            return _Cause(rank, leaf.since, "syn-retry", _SERVERS[leaf.peer])
        if (
            leaf.peer == PEER_ROOT
            and self._roots is not None
            and not self._roots.has_begun_serving(rank, leaf)
        ):
            return _Cause(rank, leaf.since, "message")
        if leaf.peer in _SERVERS:
            return _Cause(rank, leaf.since, "serve", _SERVERS[leaf.peer])
        if leaf.peer == NO_PEER or leaf.peer == rank or leaf.peer + 1 >= len(self._first):
            return _own_work_cause(rank, leaf)
        sent = self._latest_send_time(leaf.peer, rank, leaf)
        return (
            _Cause(leaf.peer, sent, "message") if sent > leaf.since else _own_work_cause(rank, leaf)
        )

    def _waits_for_accept_queue(self, rank: int, leaf: _Leaf) -> bool:
        """Return whether the rank spent this stretch on repeated requests for a connection to a
        server.

        That is so if it is the rank's first wait for a server whose accept queue was full, and if
        the wait is at least as long as the kernel takes to ask again.
        """
        if _SERVERS.get(leaf.peer) not in self._full_queues:
            return False
        of_rank = self._order[self._first[rank] : self._first[rank + 1]]
        with_server = self._spans.begin[of_rank][self._spans.peer[of_rank] == leaf.peer]
        is_first = leaf.begin <= float(with_server.min(initial=leaf.begin))
        return is_first and leaf.end - leaf.since >= _FIRST_SYN_RETRY_S

    def _latest_send_time(self, peer: int, rank: int, leaf: _Leaf) -> float:
        """Return the latest time at which `peer` can have sent the message that ended this stretch
        of `rank`: the end of its last span with `rank` or, if there is none in the stretch, of its
        last span with any rank.
        """
        of_peer = self._order[self._first[peer] : self._first[peer + 1]]
        ends = self._spans.end[of_peer]
        with_rank = (self._spans.peer[of_peer] == rank) & (ends > leaf.since) & (ends <= leaf.end)
        before = ends[with_rank] if with_rank.any() else ends[ends <= leaf.end]
        return float(before.max()) if len(before) else 0.0

    def _last_to_begin(self, phase: int, rank: int) -> tuple[int, float]:
        """Return which rank came last to a phase that `rank` was in, and when. Only ranks that
        `rank` meets there count.
        """
        members = self._together(self._spans.names[phase], rank)
        key = phase, None if members is None else members[0]
        if key not in self._last_to_enter:
            of_phase = np.flatnonzero(self._spans.phase == phase)
            if members is not None:
                of_phase = of_phase[np.isin(self._spans.rank[of_phase], members)]
            at = of_phase[self._spans.begin[of_phase].argmax()]
            self._last_to_enter[key] = int(self._spans.rank[at]), float(self._spans.begin[at])
        return self._last_to_enter[key]


class _RootActivity:
    """The work of the roots in the order of time, which shows for which rank a root's answer was
    delayed.
    """

    def __init__(self, spans: Spans, served: ServerSpans) -> None:
        """Index the roots' work, and find when each root had nothing to do."""
        order = np.lexsort((served.begin, served.server))
        order = order[served.server[order] >= 0]
        self._root, self._peer = served.server[order], served.peer[order]
        self._begin, self._end = served.begin[order], served.end[order]
        is_answer = served.phase[order] == spans.names.index(SERVED[ANSWER])
        answers = np.flatnonzero(is_answer)
        self._answers = dict(zip(self._peer[answers].tolist(), answers.tolist(), strict=True))
        before = np.concatenate([[-np.inf], self._end[:-1]])
        before[np.flatnonzero(np.diff(self._root, prepend=-1))] = -np.inf
        came = _last_request_s(spans, self._peer, self._end)
        paused = (came < before) & (self._begin - before > _MAX_CORE_WAIT_S)
        self._last_request_s = np.where(paused, self._begin, came)
        self._idle = np.flatnonzero(~is_answer & (self._last_request_s >= before))
        """The check-ins before which a root had nothing to do."""
        first = np.full(int(self._peer.max(initial=0)) + 1, np.inf)
        np.minimum.at(first, self._peer, self._begin)
        self._began = first

    def has_begun_serving(self, rank: int, leaf: _Leaf) -> bool:
        """Return whether a root had begun to serve `rank` before this stretch ended."""
        return rank < len(self._began) and bool(self._began[rank] < leaf.end)

    def cause_of_wait(self, rank: int, leaf: _Leaf) -> _Cause | None:
        """Return the cause of a wait for a root's answer; None if no root's answer came in this
        stretch.

        The time since the root was last idle is the root's own. The chain continues with the rank
        whose check-in ended that idleness.
        """
        answer = self._answers.get(rank)
        if answer is None or not leaf.since <= self._begin[answer] < leaf.end:
            return None
        first = int(self._idle[np.searchsorted(self._idle, answer, side="right") - 1])
        who = f"root {self._root[answer]}"
        return _Cause(int(self._peer[first]), float(self._last_request_s[first]), "serve", who)


def _last_request_s(
    spans: Spans, ranks: npt.NDArray[np.int32], by: npt.NDArray[np.float64]
) -> npt.NDArray[np.float64]:
    """Return for each of `ranks` when it began its last request to a root before the time in `by`.
    Without a request that is the time in `by` itself.
    """
    asked = np.flatnonzero(spans.peer == PEER_ROOT)
    if not len(asked):
        return by
    asked = asked[np.lexsort((spans.begin[asked], spans.rank[asked]))]
    whole_s = 2 * max(float(by.max(initial=0.0)), float(spans.end.max(initial=0.0)), 1e-9)
    keys = spans.rank[asked] + spans.begin[asked] / whole_s
    at = asked[np.maximum(np.searchsorted(keys, ranks + by / whole_s, side="right") - 1, 0)]
    return np.where(spans.rank[at] == ranks, spans.begin[at], by)


def _merge_segments(found: list[PathSegment]) -> list[PathSegment]:
    """Merge consecutive stretches that differ only in their times."""
    joined: list[PathSegment] = []
    for each in found:
        last = joined[-1] if joined else None
        if last is not None and last[:3] == each[:3]:
            joined[-1] = last._replace(until_s=each.until_s)
        else:
            joined.append(each)
    return joined
