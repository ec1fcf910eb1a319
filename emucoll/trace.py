"""Spans and counters: the time that each rank spent in each phase, and the CPU that each phase
used.

A worker has one Trace for all its ranks. Wall time is kept per rank and phase. CPU time is kept per
phase, summed over the ranks: whenever a rank is resumed, the thread's CPU from then on counts for
that rank's phase, and the rest counts for the phase `loop`. Reading the CPU clock is a system call,
so it is read once a turn of the loop, and shared out among the phases by the monotonic clock.

This module records and does not interpret phases: their names come from the formations and follow
NCCL's timing lines.
"""

import asyncio
from array import array
from collections.abc import Callable, Coroutine, Generator, Mapping
from functools import partial
from time import monotonic, thread_time
from typing import Any, Protocol

from emucoll.spans import SpanLog
from emucoll.wire.tcpstore import Request

LOOP = "loop"
"""The phase for CPU time that belongs to no rank: that of the event loop."""
IDLE = "starting"
"""The phase of a rank that has not entered any yet."""
LONG_STRETCH_S = 200e-6
"""After a longer stay in one phase the CPU clock is read at once: the thread may have slept or lost
its core, and that time must not count as the phase's share.
"""


class DroppedConnections(list[str]):
    """The reasons for which connections of unexpected peers were dropped. The list has the first
    KEPT reasons; `in_all` counts all of them.
    """

    KEPT = 100

    def __init__(self) -> None:
        """Start with an empty list."""
        super().__init__()
        self.in_all = 0

    def append(self, reason: str) -> None:
        """Count a dropped connection, and keep the reason if there is room."""
        self.in_all += 1
        if len(self) < self.KEPT:
            super().append(reason)


class Trace:
    """The phases and counters of `count` ranks that share one thread."""

    on_store_request: Callable[[int, Request, object], None] | None = None
    """An optional function that gets a rank's number, its request to the store and the reply. The
    rank's own code is on the stack. A formation reports only its writes, and no replies.
    """
    on_store_batch: Callable[[int, Request], None] | None = None
    """The same for any request of several keys, before it is sent."""

    def __init__(self, count: int, now: Callable[[], float] = monotonic) -> None:
        """`now` reads the ranks' clock, in seconds."""
        self.count = count
        self.now = now
        self.counts_cpu = True
        self.names: list[str] = [LOOP]
        """The names of the phases, by index."""
        self.wall: list[array[float]] = [array("d", bytes(8 * count))]
        """For each phase, each rank's seconds of wall time, by slot."""
        self.cpu: list[float] = [0.0]
        """The seconds of CPU time of each phase, summed over the ranks. It is complete only after a
        call of `to_loop`.
        """
        self.indexes = {LOOP: 0}
        """The results of `phase` so far."""
        self._resumptions: dict[int, Callable[[], None]] = {}
        self._slot = 0
        self._stretches = [0.0]
        """The seconds on the monotonic clock by phase, since the CPU clock was read."""
        self._switched_at, self._cpu_read = monotonic(), thread_time()
        self.moved: Callable[[Timed], None] | None = None
        """An optional function that is called with a rank whenever it has changed its phase."""
        self.spans: SpanLog | None = None
        """The log to which every span is added; None if spans are not recorded."""
        self.retries = 0
        """The number of times that a rank tried a connection again."""
        self.requests = 0
        """The number of requests that the ranks sent to the store."""
        self.dropped = DroppedConnections()
        """The reasons for which ranks dropped connections of unexpected peers."""

    def phase(self, name: str) -> int:
        """Return the index of the phase `name`, which is created on first use."""
        index = self.indexes.get(name)
        if index is None:
            index = self.indexes[name] = len(self.names)
            self.names.append(name)
            self.wall.append(array("d", bytes(8 * self.count)))
            self.cpu.append(0.0)
            self._stretches.append(0.0)
        return index

    def switch(self, phase: int) -> None:
        """Count this thread's CPU time for `phase` from now on."""
        if phase != self._slot:
            now = monotonic()
            stretch_s = now - self._switched_at
            if stretch_s > LONG_STRETCH_S:
                self._settle()
            else:
                self._stretches[self._slot] += stretch_s
                self._switched_at = now
            self._slot = phase

    def _settle(self) -> None:
        """Count the CPU time so far. The current phase gets what earlier stretches did not use."""
        self.share_out({self._slot: 1})

    def share_out(self, weights: Mapping[int, float]) -> None:
        """Read the CPU clock, and count the time since the last `switch` for these phases, in
        proportion to their weights.
        """
        before, self._cpu_read = self._cpu_read, thread_time()
        self._switched_at, left_s = monotonic(), self._cpu_read - before
        if short_s := sum(self._stretches):
            # The stretches are wall time. If the thread used less CPU time than their sum, it was
            # not running throughout, so they are scaled down.
            running = min(1.0, left_s / short_s)
            for phase, stretch_s in enumerate(self._stretches):
                if stretch_s:
                    self.cpu[phase] += running * stretch_s
                    self._stretches[phase] = 0.0
            left_s = max(0.0, left_s - short_s)
        whole = sum(weights.values())
        for phase, weight in weights.items():
            self.cpu[phase] += left_s * weight / whole

    def resumption(self, phase: int) -> Callable[[], None]:
        """Return a function that calls `switch` with `phase`. All ranks share the same function."""
        resumption = self._resumptions.get(phase)
        if resumption is None:
            resumption = self._resumptions[phase] = partial(self.switch, phase)
        return resumption

    def to_loop(self) -> None:
        """Count this thread's CPU time for no rank from now on."""
        self._settle()
        self._slot = 0

    def within(self, prefix: str) -> Trace:
        """Return a trace that records into this one, but has counters of its own and puts `prefix`
        in place of everything up to the last dot of a phase's name.
        """
        return _PrefixedTrace(self, prefix)


class Unmetered(Trace):
    """A trace without CPU time, for virtual time, where this thread's CPU time is unrelated to a
    rank's.
    """

    def __init__(self, count: int, now: Callable[[], float] = monotonic) -> None:
        super().__init__(count, now)
        self.counts_cpu = False

    def switch(self, phase: int) -> None:
        """Do nothing: there is no CPU time to count."""

    def to_loop(self) -> None:
        """Do nothing, as `switch`."""


class _PrefixedTrace(Trace):
    """The trace that Trace.within returns."""

    def __init__(self, whole: Trace, prefix: str) -> None:
        self._whole = whole
        self._prefix = prefix
        self.count, self.now, self.counts_cpu = whole.count, whole.now, whole.counts_cpu
        # The same name means another phase here, so the cache of indexes cannot be shared.
        self.indexes = {}
        self.names, self.wall, self.cpu = whole.names, whole.wall, whole.cpu
        self.moved, self.spans = whole.moved, whole.spans
        self.retries = self.requests = 0
        self.dropped = whole.dropped

    def phase(self, name: str) -> int:
        index = self.indexes[name] = self._whole.phase(self._prefix + name.rpartition(".")[2])
        return index

    def switch(self, phase: int) -> None:
        self._whole.switch(phase)

    def to_loop(self) -> None:
        self._whole.to_loop()

    def resumption(self, phase: int) -> Callable[[], None]:
        return self._whole.resumption(phase)


class Timed(Protocol):
    """What spans and CPU meters need to know of a rank."""

    slot: int
    """The rank's index within its trace."""
    trace: Trace
    phase: int
    """The index of the phase that the rank is in."""
    peer: int | str | None
    """The rank or server that this rank may be waiting for."""
    youngest: Span | None
    """The innermost open span."""
    slow: float
    """The factor by which the rank's work takes longer than on other ranks."""


class Span:
    """One stay of one rank in one phase, nested spans included: `with rank.span("bootstrap.recv",
    peer="root"):`.

    If a rank runs several Tasks side by side, their spans may overlap. The rank is then in the
    phase of the span that was opened last and is still open.
    """

    # A rank enters eight spans while it forms, so this code is written for speed. There is no
    # `__init__`, whose call would cost more than its work: `Rank.span` sets the first three fields.
    __slots__ = ("_outer_peer", "_outer_phase", "_start", "outer", "peer", "phase", "rank", "since")

    rank: Timed
    phase: int
    """An index into the trace's names."""
    peer: int | str | None
    """The rank or server that the rank may wait for in this phase."""
    outer: Span | None
    """The span that contains this one; None for an outermost one."""
    since: float
    """The time at which the span began, in seconds on the trace's clock."""
    _start: float | None
    """`since` plus what is excused; None once the span has ended."""

    def __enter__(self) -> None:
        """Begin the span."""
        rank = self.rank
        self.outer = outer = rank.youngest
        if outer is None:  # otherwise the outer span has these
            self._outer_phase = rank.phase
            self._outer_peer = rank.peer
        rank.youngest = self
        rank.phase = phase = self.phase
        rank.peer = self.peer
        trace = rank.trace
        if trace.counts_cpu:
            trace.switch(phase)
        if trace.moved is not None:
            trace.moved(rank)
        now = trace.now
        self._start = self.since = now()

    def leave_out(self, s: float) -> None:
        """Leave `s` seconds out of the phase's wall time."""
        if self._start is not None:
            self._start += s

    def __exit__(self, kind: object, _error: object, _traceback: object) -> None:
        """End the span. After an error the rank stays in the phase, so that reports can name it."""
        rank = self.rank
        trace = rank.trace
        now = trace.now
        ended = now()
        trace.wall[self.phase][rank.slot] += ended - self._start  # type: ignore[operator]
        self._start = None
        if trace.spans is not None:
            trace.spans.add(rank.slot, self.phase, self.peer, self.since, ended)
        if kind is not None:
            return
        # No `switch` here: the next span or resumption calls it, and little runs until then.
        # Spans of concurrent Tasks can end in any order, so look for the youngest open one.
        span = self.outer if rank.youngest is self else rank.youngest
        if span is None or span._start is None:
            _leave_ended_spans(rank)
        else:
            rank.youngest = span
            rank.phase = span.phase
            rank.peer = span.peer
        if trace.moved is not None:
            trace.moved(rank)


def _leave_ended_spans(rank: Timed) -> None:
    """Put a rank into the phase of its youngest open span, or into the one that it had before its
    outermost span if none is open.
    """
    span = rank.youngest
    while span is not None and span._start is None:
        if span.outer is None:
            rank.phase, rank.peer = span._outer_phase, span._outer_peer
        span = rank.youngest = span.outer
    if span is not None:
        rank.phase, rank.peer = span.phase, span.peer


class Metered(Coroutine[Any, Any, Any]):
    """Wraps a rank's coroutine to count its CPU time for the rank's phase at every resumption, and
    to slow it down if the rank is one of the injected slow ranks.
    """

    __slots__ = ("_coroutine", "_rank")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], rank: Timed) -> None:
        """Wrap the coroutine of one of the rank's Tasks."""
        self._coroutine = coroutine
        self._rank = rank

    @property
    def rank(self) -> Timed:
        """The rank that runs this coroutine."""
        return self._rank

    @property
    def wrapped(self) -> Coroutine[Any, Any, Any]:
        """The coroutine itself."""
        return self._coroutine

    def send(self, value: Any) -> Any:
        """Resume the coroutine with a value."""
        rank = self._rank
        rank.trace.switch(rank.phase)
        if rank.slow > 1.0:
            return slowly(self._coroutine.send, value, rank.slow)
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Resume the coroutine with an exception."""
        self._rank.trace.switch(self._rank.phase)
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """Close the coroutine."""
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        """Await the wrapped coroutine."""
        return self._coroutine.__await__()


def slowly(call: Callable[[Any], Any], value: Any, factor: float) -> Any:
    """Call a function, then burn CPU until the call has taken `factor` times its own CPU time, as
    on a slower core.
    """
    start = thread_time()
    try:
        return call(value)
    finally:
        until = start + factor * (thread_time() - start)
        while thread_time() < until:
            pass


def current_rank(loop: asyncio.AbstractEventLoop | None = None) -> Timed | None:
    """Return the rank to which the running Task belongs, or None. The rank is found through the
    Task's coroutine, which is cheaper than a context variable for each rank.
    """
    task = asyncio.current_task(loop)
    coroutine = None if task is None else task.get_coro()
    return coroutine.rank if isinstance(coroutine, Metered) else None
