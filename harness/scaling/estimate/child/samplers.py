"""Samples what the user's code computes, at a cost that does not depend on the job's events."""

import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from time import thread_time
from traceback import walk_stack
from types import FrameType

from emucoll.harness.runtime.processes.usage import rss_bytes
from emucoll.harness.scaling.estimate.child import line_timer
from emucoll.harness.scaling.estimate.child.line_timer import LineTimer
from emucoll.harness.scaling.estimate.question import usual_ranks
from emucoll.harness.scaling.estimate.recording.users_lines import (
    Line,
    Owner,
    Stack,
    owner_of,
    running_line,
    users_stack,
)
from emucoll.harness.scaling.estimate.trial import BusiestRank, Refine
from emucoll.source_files import is_own_file

_MEMORY_INTERVAL_S = 0.05
_RECENT_SAMPLES = 500
_AS_BUSY = 0.7
_MIN_REFINED_S = 0.1
"""The CPU time at a sampled line from which on the lines before it are timed one by one."""


def _is_users(frame: FrameType | None) -> bool:
    return frame is not None and owner_of(frame.f_code.co_filename) is Owner.USER


def _is_starting(frame: FrameType) -> bool:
    return frame.f_lineno == frame.f_code.co_firstlineno and frame.f_code.co_name != "<module>"


class CpuSampler:
    """Samples what this process does. Measuring each turn of a rank instead would count emucoll's
    own work for the rank, which is more than most programs do.
    """

    def __init__(
        self,
        on_computation: Callable[[Stack, float], None],
        on_memory: Callable[[Stack, int], None],
    ) -> None:
        """`on_computation` gets each sample of the user's own work, with its seconds. `on_memory`
        is called now and then, with the stack of such work if there is any, and the growth of
        the process's memory since the last call, as far as only such work was sampled.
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
        if not working_stack:
            # emucoll itself can gain hundreds of MiB in a second, which belong to no line.
            with self.paused():
                self._rss_bytes = rss_bytes()
        if now_s > self._memory_read_s + _MEMORY_INTERVAL_S:
            before_bytes = self._rss_bytes
            self._rss_bytes = rss_bytes()
            self._memory_read_s = now_s
            self._on_memory(working_stack, self._rss_bytes - before_bytes)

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

    def moved_lines(self) -> list[tuple[Line, Line]]:
        """See Trial."""
        pairs = ((sampled, self.refined((sampled,))[-1]) for sampled in self._timers)
        return [(sampled, slow) for sampled, slow in pairs if slow != sampled]

    def forget_recent(self) -> None:
        """Keep the samples so far out of `busiest_stack`."""
        self._recent.clear()

    def busiest_stack(self) -> Stack:
        """Return the stack that has most of the recent samples, including emucoll's work for it."""
        seconds: dict[Stack, float] = defaultdict(float)
        for stack, sample_s in self._recent:
            seconds[self.refined(stack)] += sample_s
        return max(seconds, key=seconds.__getitem__, default=())


def find_busiest_ranks(
    computed_s: Mapping[Stack, Mapping[int, float]], refine: Refine, n: int
) -> list[BusiestRank]:
    """Return the computation of each line in a job of `n` ranks, from that by stack and rank."""
    stacks_s: dict[Line, Counter[Stack]] = defaultdict(Counter)
    by_line: dict[Line, dict[int, float]] = defaultdict(lambda: defaultdict(float))
    for charged, by_rank in computed_s.items():
        stack = refine(charged)
        stacks_s[stack[-1]][stack] += sum(by_rank.values())  # type: ignore[assignment]
        for rank, seconds in by_rank.items():
            by_line[stack[-1]][rank] += seconds
    busiest = []
    for line, by_rank in by_line.items():
        if not any(by_rank.values()):
            continue
        [(stack, _)] = stacks_s[line].most_common(1)
        most_s, all_ranks_s = max(by_rank.values()), sum(by_rank.values())
        # Of ranks that are about as busy, prefer one that can be found in a job of another size.
        candidates = (*usual_ranks(n), max(by_rank, key=by_rank.__getitem__))
        rank = next(rank for rank in candidates if by_rank.get(rank, 0.0) > _AS_BUSY * most_s)
        is_alone = most_s > 0.9 * all_ranks_s
        busiest.append(BusiestRank(stack, rank, most_s, is_alone, all_ranks_s, len(by_rank)))
    return busiest


def _at_line(stack: Stack, number: int) -> Stack:
    return (*stack[:-1], stack[-1]._replace(number=number))


def _working_frame(frame: FrameType | None) -> FrameType | None:
    """Return the user's frame that is computing, possibly in a library. Return None during
    emucoll's work, and during the import of an installed package, which all ranks share here.
    """
    if frame is not None and _is_starting(frame):  # the signal has come during the caller's work
        frame = frame.f_back
    while frame is not None and owner_of(frame.f_code.co_filename) is Owner.LIBRARY:
        frame = frame.f_back
    if not _is_users(frame):
        return None
    is_importing_library = any(map(_is_import_of_library, walk_stack(frame)))
    return None if is_importing_library else frame


def _is_import_of_library(entry: tuple[FrameType, int]) -> bool:
    frame, _ = entry
    if frame.f_code.co_name != "<module>" or frame.f_back is None:
        return False
    is_imported = frame.f_back.f_code.co_filename.startswith("<frozen importlib")
    return is_imported and not is_own_file(frame.f_code.co_filename)
