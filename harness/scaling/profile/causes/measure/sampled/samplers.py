"""Finds out where a simulated job spends its time, at a cost that does not depend on its events."""

import heapq
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import thread_time
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple

from emucoll.harness.runtime.processes.usage import rss_bytes
from emucoll.harness.scaling.profile.causes.measure.resumed_frames import watch_resumed_frames
from emucoll.harness.scaling.profile.causes.measure.sampled import line_timer
from emucoll.harness.scaling.profile.causes.measure.sampled.line_timer import LineTimer
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Stack,
    StackActivity,
    TimeOfStack,
)
from emucoll.harness.scaling.profile.causes.users_lines import (
    Owner,
    owner_of,
    running_line,
    users_stack,
)
from emucoll.sim.causes.trail import Line
from emucoll.sim.loop import VirtualLoop

_MEMORY_INTERVAL_S = 0.05
_RECENT_SAMPLES = 500
_MIN_REFINED_S = 0.1
"""The CPU time at a sampled line from which on the lines before it are timed one by one."""
_FIRST_STEP_S, _STEP_SHARE = 1e-4, 0.002
"""The total time is not known beforehand, so each step of virtual time is this share of the time
so far. That takes a few thousand samples.
"""
_MAX_WATCHED_CALLS = 1000
"""The calls and returns after which a sample waits for the next one. Watching them is slow."""


def _is_users(frame: FrameType | None) -> bool:
    return frame is not None and owner_of(frame.f_code.co_filename) is Owner.USER


def _is_starting(frame: FrameType) -> bool:
    return frame.f_lineno == frame.f_code.co_firstlineno


def _resumed_frame(frame: FrameType, event: str) -> FrameType | None:
    """Return the user's frame that an event of `sys.setprofile` shows to be running, if any."""
    if not _is_users(frame):
        returns_to_user = event == "return" and _is_users(frame.f_back)
        return frame.f_back if returns_to_user else None
    # Resuming a coroutine enters each of its frames, although the innermost may go on waiting.
    is_only_passed = event == "call" and not _is_starting(frame)
    return None if is_only_passed else frame


class _Computation(NamedTuple):
    until_s: float
    from_s: float
    rank: int
    stack: Stack


class _Batch(NamedTuple):
    """The store's work on the keys of one request."""

    until_s: float
    from_s: float
    stack: Stack


class _Sample(NamedTuple):
    seconds: float
    computation: _Computation | None
    """One that was under way when the sample was taken."""
    batch_stack: Stack
    """The call on whose keys the store was working then, or empty."""


class Timeline:
    """Samples virtual time. A sample belongs to the call that returns next in any rank, because the
    job could not go on without that. While a server is busy, these are the calls that it serves.
    A request of many keys takes far longer than the others and may return much later, so it gets
    the samples during which the store works on it.

    Unlike a critical path, this gives a share to costs that overlap with a longer one.
    """

    def __init__(self, loop: VirtualLoop, is_polling: Callable[[FrameType], bool]) -> None:
        """`is_polling` says whether a frame is resumed whether or not the job makes progress."""
        self._loop, self._is_polling = loop, is_polling
        self._seconds: dict[StackActivity, float] = defaultdict(float)
        self._sampled_until_s = self._counts_from_s = 0.0
        """The virtual times of the latest sample, and from which on the result counts."""
        self._unassigned: list[_Sample] = []
        """The samples since the last call returned."""
        self._computations: list[_Computation] = []
        """A heap of the computations that have not ended in virtual time, the next to end first."""
        self._computing_until_s: dict[int, float] = {}
        """By rank, when its latest computation ends."""
        self._batches: deque[_Batch] = deque()
        """Those that the store has not finished, in the order in which it works on them."""
        self._resumed_stack: Stack = ()
        self._ended_s: float | None = None
        self._events_left_to_watch = 0
        self.knows_turns = False
        """Whether `watch` is called whenever a rank resumes. Otherwise each sample calls it."""
        # An ordinary timer would hide a deadlock, so samples are scheduled with `end_at`.
        loop.end_at(_FIRST_STEP_S, self._sample)

    def add_computation(self, rank: int, stack: Stack, seconds: float) -> None:
        """Note that a rank computes for so much longer."""
        from_s = max(self._loop.now, self._computing_until_s.get(rank, 0.0))
        self._computing_until_s[rank] = from_s + seconds
        heapq.heappush(self._computations, _Computation(from_s + seconds, from_s, rank, stack))

    def add_batch(self, stack: Stack, from_s: float, until_s: float) -> None:
        """Note when the store works on the keys of a call."""
        self._batches.append(_Batch(until_s, from_s, stack))

    def forget(self) -> None:
        """Leave the time so far out of the result."""
        self._sampled_until_s = self._counts_from_s = self._loop.now
        self._seconds.clear()
        self._unassigned.clear()

    def note_end(self) -> None:
        """Note that the last rank has returned. What follows is emucoll's cleanup."""
        self._ended_s = self._loop.now

    def _sample(self) -> None:
        if self._ended_s is not None:
            return
        now_s = self._loop.now
        self._note_time_until(now_s)
        if not self.knows_turns:
            self.watch()
        self._loop.end_at(now_s + max(_FIRST_STEP_S, _STEP_SHARE * now_s), self._sample)

    def watch(self) -> None:
        """Give the samples since the last return to the next call that returns, if that is soon."""
        if self._unassigned:
            self._events_left_to_watch = _MAX_WATCHED_CALLS
            sys.setprofile(self._watch_for_return)
            watch_resumed_frames()

    def _note_time_until(self, now_s: float) -> None:
        computations = self._computations
        while computations and computations[0].until_s < now_s:
            heapq.heappop(computations)
        under_way = computations[0] if computations and computations[0].from_s <= now_s else None
        batches = self._batches
        while batches and batches[0].until_s < now_s:
            batches.popleft()
        batch_stack = batches[0].stack if batches and batches[0].from_s <= now_s else ()
        self._unassigned.append(_Sample(now_s - self._sampled_until_s, under_way, batch_stack))
        self._sampled_until_s = now_s

    def _watch_for_return(self, frame: FrameType, event: str, _value: object) -> None:
        """A profile function that gives the pending samples to the first user's frame to resume."""
        resumed = _resumed_frame(frame, event)
        if resumed is not None:
            sys.setprofile(None)
            self._resumed_stack = users_stack(resumed)
            self._assign(is_progress=not self._is_polling(resumed))
            return
        self._events_left_to_watch -= 1
        if not self._events_left_to_watch:
            sys.setprofile(None)

    def _assign(self, is_progress: bool) -> None:
        """Give each pending sample to its computation, unless the job has gone on without that."""
        for seconds, computation, batch_stack in self._unassigned:
            if computation is not None and (
                not is_progress or computation.until_s <= self._loop.now
            ):
                self._seconds[StackActivity(computation.stack, is_computation=True)] += seconds
            elif stack := batch_stack or self._resumed_stack:
                self._seconds[StackActivity(stack, is_computation=False)] += seconds
        self._unassigned.clear()

    def finish(self, has_failed: bool) -> tuple[float, list[TimeOfStack]]:
        """Return the virtual time that was reached, and its parts. It includes the computation that
        has been done, but has yet to pass in virtual time.
        """
        sys.setprofile(None)
        now_s = self._loop.now if self._ended_s is None else self._ended_s
        self._note_time_until(now_s)
        if has_failed:
            # No code of the user's has run since the error. emucoll has only waited to see if
            # anybody handles it, so the job has ended before these samples.
            now_s -= sum(sample.seconds for sample in self._unassigned)
            self._unassigned.clear()
        self._assign(is_progress=False)  # no further call will return
        end_s = now_s
        if self._computations:  # the job lasts until the last rank has finished computing
            last = max(self._computations)
            end_s = last.until_s
            for computation in self._computations:
                if computation.rank == last.rank:
                    from_s = max(now_s, computation.from_s)
                    activity = StackActivity(computation.stack, is_computation=True)
                    self._seconds[activity] += computation.until_s - from_s
        times = [TimeOfStack(*key, seconds) for key, seconds in self._seconds.items() if seconds]
        return end_s - self._counts_from_s, times


class CpuSampler:
    """Samples what this process does. Measuring each turn of a rank instead would count emucoll's
    own work for the rank, which is more than most programs do.
    """

    def __init__(
        self,
        on_computation: Callable[[Stack, float], None],
        on_memory: Callable[[Stack, int, int], None],
    ) -> None:
        """`on_computation` gets each sample of the user's own work, with its seconds. `on_memory`
        is called now and then, with the stack of such work if there is any, the process's memory,
        and its growth since the last call.
        """
        self._on_computation, self._on_memory = on_computation, on_memory
        self._sampled_until_s = self._memory_read_s = thread_time()
        self._rss_bytes = rss_bytes()
        self._recent: deque[tuple[Stack, float]] = deque(maxlen=_RECENT_SAMPLES)
        self._unrefined_s: dict[Line, float] = defaultdict(float)
        self._timers: dict[Line, LineTimer] = {}
        self._timer: LineTimer | None = None
        """The one that has started last."""

    def sample(self, frame: FrameType | None) -> None:
        """Count the CPU time since the last sample for `frame`."""
        now_s = thread_time()
        seconds, self._sampled_until_s = now_s - self._sampled_until_s, now_s
        interrupted, timer = frame, self._timer
        while frame is not None and frame.f_code.co_filename == line_timer.__file__:
            frame = frame.f_back
        working = _working_frame(frame)
        working_stack = users_stack(working)  # empty while emucoll works for the rank
        if timer is not None and (working is None or working.f_code is not timer.code):
            timer.stop()  # tracing would slow other code down
        if timer is not None and timer.is_timing and frame is not interrupted:
            # The signal has come during a traced line, and is handled when that ends.
            self._on_computation(_at_line(working_stack, timer.running_number), seconds)
        else:
            if stack := users_stack(frame):
                self._recent.append((stack, seconds))
            if working is not None:
                self._on_computation(working_stack, seconds)
                self._refine_if_slow(working, seconds)
        if now_s > self._memory_read_s + _MEMORY_INTERVAL_S:
            before_bytes = self._rss_bytes
            self._rss_bytes = rss_bytes()
            self._memory_read_s = now_s
            self._on_memory(working_stack, self._rss_bytes, self._rss_bytes - before_bytes)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Count the CPU time of the block for no sample."""
        began_s = thread_time()
        yield
        self._sampled_until_s += thread_time() - began_s

    def _refine_if_slow(self, frame: FrameType, seconds: float) -> None:
        """Time the lines before a sampled one, if that has taken long."""
        sampled = running_line(frame)
        self._unrefined_s[sampled] += seconds
        if self._unrefined_s[sampled] < _MIN_REFINED_S or sys.gettrace() is not None:
            return
        # The answer may change as data grows, so time the loop again, but after a longer interval.
        self._unrefined_s[sampled] = -10 * _MIN_REFINED_S
        recent_s: dict[int, float] = defaultdict(float)
        for stack, sample_s in self._recent:
            for line in stack:
                if line.file == sampled.file:
                    recent_s[line.number] += sample_s
        often = {number for number in recent_s if 2 * recent_s[number] >= recent_s[sampled.number]}
        self._timer = self._timers.setdefault(sampled, LineTimer(frame.f_code, sampled.number))
        self._timer.start(frame, other_sampled=often)

    def refined(self, stack: Stack) -> Stack:
        """Return a sampled stack with the line that has really taken the time."""
        timer = self._timers.get(stack[-1])
        return stack if timer is None else _at_line(stack, timer.slowest_number())

    def busiest_stack(self) -> Stack:
        """Return the stack that has most of the recent samples, including emucoll's work for it."""
        seconds: dict[Stack, float] = defaultdict(float)
        for stack, sample_s in self._recent:
            seconds[self.refined(stack)] += sample_s
        return max(seconds, key=seconds.__getitem__, default=())


def _at_line(stack: Stack, number: int) -> Stack:
    return (*stack[:-1], stack[-1]._replace(number=number))


def _working_frame(frame: FrameType | None) -> FrameType | None:
    """Return the user's frame that is computing, possibly in a library. Return None during
    emucoll's work, and during imports, which only the first rank pays for here.
    """
    if frame is not None and _is_starting(frame):  # the signal has come during the caller's work
        frame = frame.f_back
    while frame is not None and owner_of(frame.f_code.co_filename) is Owner.LIBRARY:
        frame = frame.f_back
    if not _is_users(frame):
        return None
    files = (caller.f_code.co_filename for caller, _ in walk_stack(frame))
    is_importing = any(file.startswith("<frozen importlib") for file in files)
    return None if is_importing else frame
