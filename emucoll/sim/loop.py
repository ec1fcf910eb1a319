"""An asyncio event loop whose clock jumps from event to event.

Events run in order of time, and simultaneous events in the order in which they were scheduled. A
coroutine that an event wakes runs up to its next wait before the next event starts. A run therefore
depends only on its inputs.

Long timeouts, called deadlines, don't keep a simulation alive. If only deadlines remain, it is
deadlocked, and ends with an error at once instead of after hours of virtual time. Waiting for a
real socket, thread, signal or process raises NotInVirtualTime.
"""

import asyncio
import contextvars
import math
from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any, TypeAlias, TypeVarTuple, Unpack

from emucoll.errors import Deadlock, NotInVirtualTime
from emucoll.net.waits import Deadline

_Ts = TypeVarTuple("_Ts")
_Event: TypeAlias = tuple[Callable[[Any, Any], object], Any, Any]
"""A function to call, and its two arguments."""
_EventsByTime: TypeAlias = dict[float, _Event | list[_Event]]
"""What is due at each time: one event, or several in the order in which they were requested."""

_SLOTS_PER_S = 512.0
"""A busy store has a few hundred events in such a slot. A power of two multiplies exactly."""
_END_S = 2.0**40
"""All times from this one on, such as infinity, share the last slot."""
_TIMEOUTS = (Deadline, asyncio.Timeout)
_MAX_CANCELLED = 1000
"""The number of cancelled timers that are kept until they are due. Above it they are removed as
soon as they are half of all timers.
"""
WEAK_S = 60.0
"""A timeout of at least this many seconds is a deadline, which exists only to end a hang."""


def _do_nothing(*_: object) -> None:
    """Do nothing, in place of the callback of a timeout that was cancelled."""


class _Timeout(asyncio.TimerHandle):
    """A timer that ends a wait. Nearly every one is cancelled soon, so it is kept cheap: it has no
    context, and does not notify its loop when it is cancelled.
    """

    __slots__ = ()

    def __init__(
        self, when: float, callback: Callable[[Unpack[_Ts]], object], args: tuple[*_Ts]
    ) -> None:
        self._when, self._callback, self._args = when, callback, args
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self._callback, self._args = _do_nothing, ()  # free the waiter while this stays queued

    def _run(self) -> None:
        self._callback(*self._args)


class _TimeoutQueue:
    """Timeouts of the same duration. The first one is due first."""

    __slots__ = ("duration_s", "is_check_scheduled", "timers")

    def __init__(self, duration_s: float) -> None:
        self.duration_s = duration_s
        self.timers: deque[_Timeout] = deque()
        self.is_check_scheduled = False

    def clear_cancelled(self) -> None:
        """Remove cancelled timeouts from the front."""
        timers = self.timers
        while timers and timers[0]._cancelled:
            timers.popleft()


class _Slots(dict[float, _EventsByTime]):
    """Events by the number of their slot of time. A slot is created when it is first used."""

    def __init__(self) -> None:
        self.numbers: list[float] = []
        """A heap of the keys."""

    def __missing__(self, number: float) -> _EventsByTime:
        heappush(self.numbers, number)
        return self.setdefault(number, {})


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop in virtual time, which starts at 0 s: see the module."""

    def __init__(self, weak_s: float = WEAK_S) -> None:
        """Make a loop for which timeouts of `weak_s` seconds or more are deadlines."""
        super().__init__()
        self._weak_s = weak_s
        self.now = 0.0
        """What `time` returns. The network reads it directly, some forty times for each rank."""
        self._numbers = count()
        self._times: list[float] = []
        """A heap of the times before `_horizon_s` at which something is due."""
        self._due: _EventsByTime = {}
        """What is due at these times."""
        self._horizon_s = 0.0
        self._later = _Slots()
        """The events from `_horizon_s` on. Behind a busy server each rank has one, and a heap of
        that size would not fit into the CPU's cache.
        """
        self._later_times = 0
        """The number of different times in `_later`."""
        self._current: list[_Event] = []
        """The events left at the present time, in reverse order."""
        self._timeout_queues: dict[float, _TimeoutQueue] = {}
        """All timeouts, by their duration in seconds."""
        self._deadlines: list[tuple[float, int, _TimeoutQueue]] = []
        """A heap with the time at which each queue of deadlines is to be checked."""
        self._next_deadline_s = math.inf
        """The first time in that heap."""
        self._cancelled = 0
        self.events = 0
        """The number of events so far."""
        self.looks_at: float = -1
        """The number of events after which `looks` is called next; at first never."""
        self.looks: Callable[[int], float] = lambda events: math.inf
        """A callback that gets the number of events so far, and returns the number at which to call
        it again.
        """

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self.now

    def at(
        self, when: float, call: Callable[[Any, Any], object], subject: Any, argument: Any = None
    ) -> None:
        """Call `call(subject, argument)` at `when`, or now if that has passed. The call can't be
        cancelled. Pass a method as an attribute of its class, and its object as `subject`: a bound
        method would be one more object for each event, and a hundred thousand ranks have as many
        events pending.
        """
        event: Any = (call, subject, argument)
        if when < self._horizon_s:
            if when < self.now:
                when = self.now
            events_by_time = self._due
            due = events_by_time.setdefault(when, event)
            if due is event:
                heappush(self._times, when)
                return
        else:
            events_by_time = self._later[int(when * _SLOTS_PER_S) if when < _END_S else math.inf]
            due = events_by_time.setdefault(when, event)
            if due is event:
                self._later_times += 1
                return
        if isinstance(due, list):
            due.append(event)
        else:
            events_by_time[when] = [due, event]

    def call_first(self, callback: Callable[[], object]) -> None:
        """Call `callback` before all else, as soon as the present event or callback is over. It is
        safe to call this at any moment, as a signal handler does.
        """
        self._ready.appendleft(asyncio.Handle(callback, (), self))  # type: ignore[attr-defined]

    def end_at(self, when: float, callback: Callable[[], object]) -> None:
        """Call `callback` at `when`, if something is still under way then. The timeout has a queue
        of its own, so that it never waits behind a later one.
        """
        queue = _TimeoutQueue(math.inf)
        queue.timers.append(_Timeout(when, callback, ()))
        self._schedule_check(queue)

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[_Ts]], object],
        *args: *_Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        if _is_timeout(callback):
            return self._add_timeout(_Timeout(when, callback, args), when - self.now)
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self.at(when, VirtualLoop._expire, self, timer)
        return timer

    def start_timeout(self, duration_s: float, callback: Callable[[], object]) -> asyncio.Handle:
        """Call `callback` in `duration_s` seconds to end a wait, unless the result is cancelled."""
        return self._add_timeout(_Timeout(self.now + duration_s, callback, ()), duration_s)

    def _add_timeout(self, timer: _Timeout, duration_s: float) -> _Timeout:
        """Add a timeout to the queue of its duration, and first remove cancelled ones from that
        queue's front. Timeouts of one duration are due in the order in which they were requested,
        and nearly all are cancelled soon, so the queue stays short.
        """
        queue = self._timeout_queues.get(duration_s)
        if queue is None:  # rounding is slow, so it is done only after a miss
            # Durations computed as `when - now` differ by rounding, but should share a queue.
            duration_s = round(duration_s, 9)
            queue = self._timeout_queues.setdefault(duration_s, _TimeoutQueue(duration_s))
        queue.clear_cancelled()
        queue.timers.append(timer)
        if not queue.is_check_scheduled:
            self._schedule_check(queue)
        return timer

    def _schedule_check(self, queue: _TimeoutQueue) -> None:
        """Schedule a check of `queue` for when its first timeout is due."""
        queue.is_check_scheduled = True
        when = queue.timers[0].when()
        if queue.duration_s >= self._weak_s:
            heappush(self._deadlines, (when, next(self._numbers), queue))
            self._next_deadline_s = self._deadlines[0][0]
        else:
            self.at(when, VirtualLoop._expire_due, self, queue)

    def _expire_due(self, queue: _TimeoutQueue) -> bool:
        """Let the timeouts of `queue` that are due expire, and return whether there were any."""
        queue.is_check_scheduled = False
        queue.clear_cancelled()
        timers, expired = queue.timers, False
        while timers and timers[0].when() <= self.now:
            self._ready.append(timers.popleft())  # type: ignore[attr-defined]
            expired = True
            queue.clear_cancelled()
        if timers:
            self._schedule_check(queue)
        else:
            self._timeout_queues.pop(queue.duration_s, None)  # those of `end_at` are not listed
        return expired

    def call_later(
        self,
        delay: float,
        callback: Callable[[Unpack[_Ts]], object],
        *args: *_Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        if type(getattr(callback, "__self__", None)) is Deadline:  # several for each rank
            return self._add_timeout(_Timeout(self.now + delay, callback, args), delay)
        return self.call_at(self.now + delay, callback, *args, context=context)

    def _expire(self, timer: asyncio.TimerHandle) -> None:
        if not timer.cancelled():
            self._ready.append(timer)  # type: ignore[attr-defined]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Count a cancelled timer. It stays in the queue and does nothing when it is due; when most
        timers are cancelled, those are all removed.
        """
        self._cancelled += 1
        all_times = len(self._times) + self._later_times
        if self._cancelled < _MAX_CANCELLED or 2 * self._cancelled < all_times:
            return
        self._cancelled = 0
        for events_by_time in (self._due, *self._later.values()):
            _remove_cancelled(events_by_time)
        self._later_times = sum(map(len, self._later.values()))
        # Update the list in place: `_advance` may be running, and holds a reference to it.
        self._times[:] = self._due
        heapify(self._times)

    def _run_once(self) -> None:
        """Run one iteration of the loop, as asyncio's loops do: everything that is ready to run, or
        else events until something is ready.
        """
        ready = self._ready  # type: ignore[attr-defined]
        if not ready:
            self._advance()
            return
        # As in asyncio, callbacks that these callbacks schedule wait for the next iteration.
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def stop(self) -> None:
        """See asyncio."""
        super().stop()
        self.call_first(_do_nothing)  # `_advance` looks for nothing but ready callbacks

    def _advance(self) -> None:
        """Process events until a callback is ready. This is a single function for speed: each rank
        has some fifty events.
        """
        ready, times, current = self._ready, self._times, self._current  # type: ignore[attr-defined]
        take_due = self._due.pop
        due: Any
        for events in count(self.events + 1):
            if ready:
                return
            if current:
                call, subject, argument = current.pop()
            elif not times and not self._move_horizon():
                # Deadlines are not in `times`, so pending ones do not hide a deadlock.
                raise Deadlock(self.now)
            elif self._next_deadline_s < times[0]:
                self._check_next_deadline()
                return
            else:
                self.now = now = heappop(times)
                due = take_due(now)
                if due.__class__ is list:
                    current += reversed(due)
                    due = current.pop()
                call, subject, argument = due
            self.events = events
            if events == self.looks_at:
                self.looks_at = self.looks(events)
            call(subject, argument)

    def _move_horizon(self) -> bool:
        """Fill the empty heap with the next slot that has events. Return False if there is none."""
        while self._later and not self._times:
            number = heappop(self._later.numbers)
            slot = self._later.pop(number)
            self._horizon_s = (number + 1) / _SLOTS_PER_S
            self._later_times -= len(slot)
            self._due.update(slot)
            self._times += sorted(slot)  # a sorted list is a heap
        return bool(self._times)

    def _check_next_deadline(self) -> None:
        """Check the queue whose first deadline is the earliest. If none of its timeouts expires,
        the clock stays where it was.
        """
        when, _, queue = heappop(self._deadlines)
        self._next_deadline_s = self._deadlines[0][0] if self._deadlines else math.inf
        before, self.now = self.now, when
        if not self._expire_due(queue):
            self.now = before

    def _write_to_self(self) -> None:
        """Do nothing: the loop never waits in the kernel, so there is nothing to wake."""

    def _process_events(self, event_list: object) -> None:
        """Do nothing: there are no events from the kernel."""


def _remove_cancelled(events_by_time: _EventsByTime) -> None:
    for when, due in list(events_by_time.items()):
        if isinstance(due, list):
            due[:] = [event for event in due if not _is_cancelled(event)]
        if not due or (isinstance(due, tuple) and _is_cancelled(due)):
            del events_by_time[when]


def _is_cancelled(event: _Event) -> bool:
    call, _, timer = event
    return call is VirtualLoop._expire and timer.cancelled()


def _is_timeout(callback: Callable[..., object]) -> bool:
    """Return whether `callback` is one with which asyncio or emucoll ends a wait."""
    owner = type(getattr(callback, "__self__", None))
    # `asyncio.wait` passes its private function `_release_waiter` as the timeout's callback.
    return owner in _TIMEOUTS or callback.__name__ == "_release_waiter"


_REAL_TIME_METHODS = {
    "a descriptor": "add_reader add_writer remove_reader remove_writer connect_read_pipe "
    "connect_write_pipe",
    "a signal": "add_signal_handler",
    "a thread": "run_in_executor",
    "a name server": "getaddrinfo getnameinfo",
    "a socket": "create_connection create_server create_datagram_endpoint create_unix_connection "
    "create_unix_server sock_connect sock_accept sock_recv sock_recv_into sock_recvfrom "
    "sock_recvfrom_into sock_sendall sock_sendto sock_sendfile sendfile start_tls",
    "a process": "subprocess_exec subprocess_shell",
}


def _make_refusing_method(name: str, what: str) -> Callable[..., object]:
    """Return a method that raises NotInVirtualTime for `name`, which would wait for `what` in real
    time.
    """

    def refuse(*_: object, **__: object) -> object:
        raise NotInVirtualTime(
            f"{name} waits for {what} in real time, which does not pass in a simulation. Use the "
            "rank's network and clock instead."
        )

    return refuse


for _what, _names in _REAL_TIME_METHODS.items():
    for _name in _names.split():
        setattr(VirtualLoop, _name, _make_refusing_method(_name, _what))
