"""Pass the events of an epoll instance to the objects that handle them, in the order in which they
arrived or by priority.

The work of one turn of the event loop is bounded, so that timers and the controller's messages are
not kept waiting by busy ranks.
"""

import asyncio
import select
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from typing import Protocol

from emucoll.net.counters import Counters

EVENTS_PER_POLL = 1024
"""The most events that one poll returns."""
POLLS_A_TURN = 8
"""The number of polls in one turn of the event loop, for events that arrive meanwhile. Another poll
is cheaper than another turn.
"""
READS_A_TURN = 8192
"""The number of reads after which a turn ends. A limit on events is not enough: when a ring starts,
each rank finds one message more than the rank before it, and one poll's events take many seconds.
"""
ORDERED_BATCH = 512
"""The most events, and reads, in one turn of serving by priority. These reads are large."""


class Watched(Protocol):
    """An object that handles the events of one descriptor."""

    order: float

    def ready(self, event: int, /) -> None:
        """Handle an `event` that the kernel reported."""

    def abort(self) -> None:
        """Close the descriptor at once, leaving no connection in TIME_WAIT."""


class Borrower(Protocol):
    """A compiled loop that has borrowed some of the descriptors, and polls for all of them."""

    can_go_on: bool
    """True if it has work that no further event will announce."""

    def turn(self, postpone: Callable[[list[tuple[int, int]]], None], /) -> None:
        """Work for a bounded time. Other descriptors and their events go to `postpone`, before
        anything runs that could close them.
        """

    def poll(self) -> list[tuple[int, int]]:
        """Note the events of the borrowed descriptors, and return the others with theirs."""


class Dispatcher:
    """Serves the events of one epoll instance from the running event loop."""

    def __init__(
        self,
        epoll: select.epoll,
        channels: Sequence[Watched | None],
        counters: Counters,
        after_turn: Callable[[], None] | None,
    ) -> None:
        """Serve the events of `epoll` with `channels`, by descriptor. `after_turn`, if given, is
        called whenever the dispatcher returns to the event loop.
        """
        self.by_priority = False
        """True if the ready channel with the lowest `order` is served first."""
        self._epoll = epoll
        self._channels = channels
        self._counters = counters
        self._after_turn = after_turn
        self._postponed: list[tuple[int, int, Watched]] = []
        """The events that the last turn polled but did not serve, with descriptor and channel."""
        self._pending: dict[int, int] = {}
        """The events of the descriptors in `_heap`."""
        self._heap: list[tuple[float, int]] = []
        self._next_turn: asyncio.Handle | None = None
        self._borrower: Borrower | None = None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(epoll.fileno(), self._serve_batch)

    def lend(self, borrower: Borrower | None) -> None:
        """Let `borrower` poll from now on, and give it a turn soon. None ends the loan."""
        self._borrower = borrower
        if borrower is not None:
            self._ask_for_turn()

    def _ask_for_turn(self) -> None:
        if self._next_turn is None:
            self._next_turn = self._loop.call_soon(self._serve_batch)

    def _serve_batch(self) -> None:
        """Serve a bounded number of events, and ask for another turn if some are left."""
        # The event loop also calls this when epoll is readable. That call replaces a scheduled one.
        if self._next_turn is not None:
            self._next_turn.cancel()
            self._next_turn = None
        if self._borrower is not None:
            self._borrower.turn(self._postpone)
        if self.by_priority:
            self._serve_by_priority()
        else:
            self._serve_as_arrived()
        if self._heap or self._postponed or (self._borrower and self._borrower.can_go_on):
            self._ask_for_turn()  # epoll will not report these again
        if self._after_turn is not None:
            self._after_turn()

    def _poll(self) -> list[tuple[int, int]]:
        """Return the postponed events if there are any, else new ones, each with its descriptor."""
        if self._postponed:
            postponed, self._postponed = self._postponed, []
            # A descriptor may have been closed meanwhile, and its number given to another socket.
            return [(fd, event) for fd, event, was in postponed if self._channels[fd] is was]
        if self._borrower is not None:
            return self._borrower.poll()
        self._counters.other += 1
        return self._epoll.poll(0, EVENTS_PER_POLL)

    def _serve_as_arrived(self) -> None:
        """Serve events in the order of their arrival, for up to READS_A_TURN reads."""
        channels, counters = self._channels, self._counters
        last_read = counters.reads + READS_A_TURN
        for _ in range(POLLS_A_TURN):
            if not (polled := self._poll()):
                return
            # With an iterator, `_postpone` gets only the events that the loop has not reached.
            events = iter(polled)
            for fd, event in events:
                channel = channels[fd]
                if channel is not None:  # None if an earlier event of this batch closed it
                    channel.ready(event)
                    if counters.reads > last_read:
                        self._postpone(events)
                        return

    def _postpone(self, events: Iterable[tuple[int, int]]) -> None:
        """Keep the events for the next turn."""
        for fd, event in events:
            if (channel := self._channels[fd]) is not None:
                self._postponed.append((fd, event, channel))

    def _serve_by_priority(self) -> None:
        """Serve up to ORDERED_BATCH events, the lowest `order` first, and poll before each."""
        channels, pending, heap = self._channels, self._pending, self._heap
        last_read = self._counters.reads + ORDERED_BATCH
        for _ in range(ORDERED_BATCH):
            # Serving one channel can make another ready, which may have to go before those that are
            # already in the heap.
            for fd, event in self._poll():
                if fd in pending:
                    pending[fd] |= event
                elif (channel := channels[fd]) is not None:
                    pending[fd] = event
                    heappush(heap, (channel.order, fd))
            if not heap or self._counters.reads > last_read:
                return
            _, fd = heappop(heap)
            event = pending.pop(fd)
            if (channel := channels[fd]) is not None:
                channel.ready(event)

    def close(self) -> None:
        """Stop serving events."""
        self._loop.remove_reader(self._epoll.fileno())
        if self._next_turn is not None:
            self._next_turn.cancel()
