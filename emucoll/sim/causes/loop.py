"""The event loop that hands each event's trail on to the events that it schedules."""

import asyncio
import contextvars
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVarTuple, Unpack

from emucoll.sim.causes.trail import Call, Cost, Device, Kind, Scaling, Site, Step
from emucoll.sim.loop import WEAK_S, VirtualLoop, _Timeout
from emucoll.sim.network import _Connecting
from emucoll.sim.sleep import Sleeper

_Ts = TypeVarTuple("_Ts")


@dataclass
class Timeouts:
    """The timeouts that one site has set, whether or not they have expired."""

    shortest_s: float
    by_rank: Counter[int] = field(default_factory=Counter)


class TracingLoop(VirtualLoop):
    """A virtual loop that keeps trails, and scales the waits that are not a device's."""

    def __init__(self, weak_s: float = WEAK_S) -> None:
        super().__init__(weak_s)
        self.scaling = Scaling()
        self.trail: Step | None = None
        """What has led to the present event."""
        self.call: Call | None = None
        """The call that is charged for whatever is scheduled now."""
        self.loads: defaultdict[Cost, defaultdict[int, float]] = defaultdict(
            lambda: defaultdict(float)
        )
        """The seconds of each cost by the process that has spent them, on the path or not."""
        self.timeouts: dict[Site, Timeouts] = {}
        self.device_waits: list[tuple[float, Kind, Device | None]] = []
        """The devices that the next event has to wait for, and when each is done."""
        self.not_before_s = 0.0
        """The earliest time of the next event, which keeps a connection's data in order."""
        self.last_scheduled_s = 0.0
        self.on_timer: Callable[[object], Call | None] = lambda callback: None
        """Gets the callback of each timer, and returns the rank's sleep that it ends, if any."""

    def at(
        self, when: float, call: Callable[[Any, Any], object], subject: Any, argument: Any = None
    ) -> None:
        """See VirtualLoop. The time until `when` is first that of the devices that were given work
        for this event, and then a sleep or a latency.
        """
        trail, from_s = self.trail, self.now
        for until_s, work, device in self.device_waits:
            if from_s < until_s <= when:
                trail, from_s = Step(trail, until_s, self.call, work, device), until_s
        self.device_waits.clear()
        kind = _kind_of_wait(call, subject)
        if when > from_s and kind is not None and self.call is not None:
            cost = Cost(kind, self.call.site)
            seconds = self.scaling.scale(cost, when - from_s)
            self.loads[cost][self.call.rank] += seconds
            when = from_s + seconds
        self.last_scheduled_s = when = max(when, self.not_before_s)
        if when > from_s:
            trail = Step(trail, when, None if kind is None else self.call, kind or "sleep")
        super().at(when, TracingLoop._run_event, self, (trail, self.call, call, subject, argument))

    def _run_event(self, event: Any) -> None:
        self.trail, self.call, call, subject, argument = event
        self.device_waits.clear()
        call(subject, argument)

    def call_soon(
        self,
        callback: Callable[[Unpack[_Ts]], object],
        *args: *_Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """See asyncio. Futures wake their waiters this way, and so do locks and threads."""
        resume: Any = self._resume
        return super().call_soon(resume, self.trail, self.call, callback, args, context=context)

    def _resume(self, trail: Step | None, call: Call | None, callback: Any, arguments: Any) -> None:
        self.trail, self.call = trail, call
        callback(*arguments)

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[_Ts]], object],
        *args: *_Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        if getattr(callback, "__name__", "") == "_give_up":  # the timeout of a program's lock
            return self._add_timeout(_Timeout(when, callback, args), when - self.now)
        if (call := self.on_timer(callback)) is not None:
            seconds, expire = self.trace_timer(call, when - self.now, callback, is_timeout=False)
            return super().call_at(self.now + seconds, lambda: expire(*args), context=context)
        timer = super().call_at(when, callback, *args, context=context)
        if not isinstance(timer, _Timeout):
            # A timer that is due waits among the ready callbacks, whose trails are their own.
            private: Any = timer
            trail = Step(self.trail, when, None, "sleep")
            private._callback, private._args = self._resume, (trail, self.call, callback, args)
        return timer

    def _add_timeout(self, timer: _Timeout, duration_s: float) -> _Timeout:
        private: Any = timer
        duration_s, private._callback = self.trace_timer(
            self.call, duration_s, private._callback, is_timeout=True
        )
        private._when = self.now + duration_s
        return super()._add_timeout(timer, duration_s)

    def trace_timer(
        self, call: Call | None, seconds: float, callback: Callable[..., object], is_timeout: bool
    ) -> tuple[float, Callable[..., object]]:
        """Return the scaled duration of a timer that `call` sets, and a callback that continues the
        present trail. The time is charged only if the timer expires.
        """
        trail = self.trail
        cost = None if call is None else Cost("sleep", call.site)
        if call is not None and is_timeout:
            if call.site not in self.timeouts:
                self.timeouts[call.site] = Timeouts(seconds)
            timeouts = self.timeouts[call.site]
            timeouts.shortest_s = min(timeouts.shortest_s, seconds)
            timeouts.by_rank[call.rank] += 1
        if cost is not None:
            scale = self.scaling.scale_timeout if is_timeout else self.scaling.scale
            seconds = scale(cost, seconds)

        def expire(*arguments: object) -> None:
            if call is not None and cost is not None:
                self.loads[cost][call.rank] += seconds
            self.trail, self.call = Step(trail, self.now, call, "sleep"), call
            callback(*arguments)

        return seconds, expire


def _kind_of_wait(call: object, subject: object) -> Kind | None:
    """Return what passes before an event. It is None for timers, which are traced where they are
    set, or else are emucoll's own.
    """
    if call is Sleeper.end:
        return "sleep"
    if call is VirtualLoop._expire or call is VirtualLoop._expire_due:
        return None
    if isinstance(subject, _Connecting):
        if call is _Connecting.give_up:
            return None
        is_retry = subject.tries and (
            call is _Connecting._resend_syn or call is _Connecting._syn_arrives
        )
        return "backlog" if is_retry else "latency"
    return "latency"
