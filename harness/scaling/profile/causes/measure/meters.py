"""Trace functions that watch the user's lines while a rank runs.

A count of executed lines has no noise, so its growth is exact. Time is measured only to turn counts
into seconds, and to see the work that a single line does in C.
"""

import gc
import inspect
import sys
import tracemalloc
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from time import perf_counter, thread_time
from types import FrameType
from typing import Any, TypeAlias

from emucoll.harness.scaling.profile.causes.measure.resumed_frames import watch_resumed_frames
from emucoll.harness.scaling.profile.causes.users_lines import Owner, line_of, owner_of, users_stack
from emucoll.sim.causes.trail import Call, Line

TraceFunction: TypeAlias = Callable[[FrameType, str, Any], Any]
MAX_LINES_PER_RANK = 3_000_000
"""The number of executed lines after which a rank is no longer watched. They take some seconds."""
_MAX_COLLECTIONS = 12
_LONG_S = 200e-6
"""The time of one execution from which on the CPU clock checks it. That clock is too slow to read
for every line, but the wall clock also runs while another process has the core.
"""


class Meter:
    """Installs a trace function for the turns of some ranks. This base class watches none."""

    def __init__(self) -> None:
        self.was_displaced = False
        """Whether the program has set a trace function of its own."""
        self._trace: TraceFunction | None = None
        self._previous: Any = None

    def trace_function(self, rank: int) -> TraceFunction | None:
        """Return the trace function for a turn of `rank`, or None if that rank is not watched."""
        return None

    def begin_turn(self, rank: int) -> None:
        """Watch the code that runs from now on, if it is that of a watched rank."""
        self._trace = None if self.was_displaced else self.trace_function(rank)
        if self._trace is not None:
            self._previous = sys.gettrace()
            sys.settrace(self._trace)
            watch_resumed_frames()

    def end_turn(self) -> None:
        """Stop watching."""
        if self._trace is None:
            return
        if sys.gettrace() is self._trace:
            sys.settrace(self._previous)
        else:
            self.was_displaced = True
        self._trace = None

    def collect(self) -> dict[Call, float]:
        """Return the virtual seconds of what was executed since the last call of this method."""
        return {}

    def forget(self) -> None:
        """Drop what has been counted so far."""

    def end_job(self) -> None:
        """Release what the meter needs only while ranks run."""


@dataclass(slots=True)
class LineUse:
    """What one rank has done at one line."""

    line: Line
    callers: tuple[Line, ...]
    """The calls that led to its first execution."""
    count: int = 0
    amount: float = 0.0
    """Seconds or bytes, depending on the meter."""
    calls: int = 0
    """The calls of Python functions that it has made, each of which the meter has slowed down."""
    resumptions: int = 0
    """How often a coroutine has gone on after an `await` in this line."""


class LineMeter(Meter, ABC):
    """Counts the lines that the watched ranks execute, and gives each line an amount."""

    def __init__(self, ranks: Container[int]) -> None:
        super().__init__()
        self._ranks = ranks
        self._uses: dict[int, dict[str, dict[int, LineUse]]] = {}
        self._lines_left: dict[int, int] = {}
        self._rank = 0
        self._current: LineUse | None = None
        """The line that is running; None in emucoll's code."""
        self.unfinished: set[int] = set()
        """The ranks that have executed too many lines to count them all."""

    @property
    def watched_count(self) -> int:
        """The number of ranks that have been watched."""
        return len(self._uses)

    def uses(self) -> dict[int, list[LineUse]]:
        """Return the lines of each watched rank."""
        return {
            rank: [use for lines in files.values() for use in lines.values() if use.count]
            for rank, files in self._uses.items()
        }

    def use_of(self, rank: int, line: Line) -> LineUse | None:
        """Return what a rank has done at a line, if it has executed it."""
        return self._uses.get(rank, {}).get(line.file, {}).get(line.number)

    def forget_rank(self, rank: int) -> None:
        """Drop the lines of a rank that has no running frames."""
        self._uses.pop(rank, None)
        self._lines_left.pop(rank, None)

    def forget(self) -> None:
        """See Meter. The running frames keep their entries, so these are emptied in place."""
        for uses in self.uses().values():
            for use in uses:
                use.count, use.amount, use.calls, use.resumptions = 0, 0.0, 0, 0

    @abstractmethod
    def _settle(self, use: LineUse) -> None:
        """Add what was used since `_restart` to a line."""

    @abstractmethod
    def _restart(self) -> None:
        """Begin a new measurement."""

    def trace_function(self, rank: int) -> TraceFunction | None:
        """See Meter."""
        if rank not in self._ranks or rank in self.unfinished:
            return None
        self._rank, self._current = rank, None
        self._uses.setdefault(rank, defaultdict(dict))
        self._lines_left.setdefault(rank, MAX_LINES_PER_RANK)
        return self._on_call

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> TraceFunction | None:
        """Suspend the calling line's measurement, and return the tracer of the new frame. A library
        gets none, so its work counts for the calling line. emucoll's own work counts for no line.
        """
        file = frame.f_code.co_filename
        caller = self._current
        owner = owner_of(file)
        if caller is not None:
            caller.calls += 1
        if owner is Owner.LIBRARY or (caller is None and owner is Owner.EMULATION):
            frame.f_trace = None  # a coroutine would keep the function of its previous step
            return None
        if caller is not None:
            self._settle(caller)
        rank, lines_left = self._rank, self._lines_left
        # A frame of emucoll has no lines. It is traced only to resume the caller when it returns.
        lines = self._uses[rank][file] if owner is Owner.USER else {}
        frame.f_trace_lines = owner is Owner.USER
        # A generator or a coroutine resumes without a line event, so look up its line here.
        self._current = lines.get(frame.f_lineno)
        if self._current is not None and frame.f_code.co_flags & inspect.CO_COROUTINE:
            self._current.resumptions += 1

        def on_event(frame: FrameType, event: str, _value: object) -> object:
            if self._current is not None:
                self._settle(self._current)
            if event == "line":
                number = frame.f_lineno
                use = lines.get(number)
                if use is None:
                    line = line_of(frame.f_code, number)
                    callers = tuple(other for other in users_stack(frame) if other != line)
                    use = lines[number] = LineUse(line, callers)
                use.count += 1
                self._current = use
                lines_left[rank] -= 1
                if not lines_left[rank]:
                    self.unfinished.add(rank)
                    self.end_turn()
            elif event == "return":
                self._current = caller
            self._restart()
            return frame.f_trace  # this function, which would form a cycle if it named itself

        self._restart()
        return on_event


class TimeMeter(LineMeter):
    """Measures the seconds of each line, including the meter's own delay at each event."""

    _since_s = _checked_s = _checked_cpu_s = 0.0

    def begin_turn(self, rank: int) -> None:
        """See Meter."""
        if rank in self._ranks:
            self._checked_cpu_s, self._checked_s = thread_time(), perf_counter()
        super().begin_turn(rank)

    def _settle(self, use: LineUse) -> None:
        now_s = perf_counter()
        seconds = now_s - self._since_s
        if seconds > _LONG_S:
            stalled_s = (now_s - self._checked_s) - (thread_time() - self._checked_cpu_s)
            seconds -= min(seconds, max(0.0, stalled_s))
        use.amount += seconds

    def _restart(self) -> None:
        self._since_s = perf_counter()
        # A stall in the meter's own code, or in emucoll's, must not be subtracted from this line.
        if self._since_s - self._checked_s > _LONG_S:
            self._checked_cpu_s = thread_time()
            self._since_s = self._checked_s = perf_counter()


class MemoryMeter(LineMeter):
    """Gives each line the bytes by which it has raised its rank's peak, so that the lines of a rank
    add up to that peak.

    tracemalloc runs from the first watched turn until `end_job`. It would make the search of all
    modules before and after a program's run many times slower.
    """

    def __init__(self, ranks: Container[int]) -> None:
        super().__init__(ranks)
        self._since_bytes = 0
        self._below_peak_bytes: dict[int, int] = defaultdict(int)
        self._turns: dict[int, int] = defaultdict(int)

    def begin_turn(self, rank: int) -> None:
        """See Meter."""
        self._turns[rank] += 1
        if rank in self._ranks:
            tracemalloc.start()  # this does nothing if it is running
        if rank in self._ranks and self._turns[rank] <= _MAX_COLLECTIONS:
            # This empties CPython's free lists, from which thousands of objects would come unseen.
            gc.collect()
        super().begin_turn(rank)

    def end_job(self) -> None:
        """See Meter."""
        tracemalloc.stop()

    def _settle(self, use: LineUse) -> None:
        held_bytes, peak_bytes = tracemalloc.get_traced_memory()
        room_bytes = self._below_peak_bytes[self._rank]
        risen_bytes = peak_bytes - self._since_bytes
        kept_bytes = held_bytes - self._since_bytes
        use.amount += max(0, risen_bytes - room_bytes)
        self._below_peak_bytes[self._rank] = max(room_bytes, risen_bytes) - kept_bytes

    def _restart(self) -> None:
        tracemalloc.reset_peak()
        self._since_bytes = tracemalloc.get_traced_memory()[0]


@dataclass(frozen=True)
class Charge:
    """The virtual time that each execution of a line takes."""

    call: Call
    """What the time is charged to, with any rank. The lines of one loop share it."""
    seconds: float


class ChargingMeter(Meter):
    """Adds up the virtual time of the lines that have a charge, in all ranks. Since it counts and
    does not measure, a simulation with computation is as repeatable as one without.
    """

    def __init__(self, charges: Mapping[Line, Charge]) -> None:
        super().__init__()
        self._charges = list(charges.values())
        self._counts = [0] * len(charges)
        indices: dict[str, dict[int, int]] = defaultdict(dict)
        for index, line in enumerate(charges):
            indices[line.file][line.number] = index
        self._line_tracers = {file: self._make_tracer(lines) for file, lines in indices.items()}

    def _make_tracer(self, indices: Mapping[int, int]) -> TraceFunction:
        counts = self._counts

        def on_event(frame: FrameType, event: str, _value: object) -> TraceFunction:
            if event == "line" and (index := indices.get(frame.f_lineno)) is not None:
                counts[index] += 1
            return on_event

        return on_event

    def trace_function(self, rank: int) -> TraceFunction | None:
        """See Meter."""
        return self._on_call

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> TraceFunction | None:
        return self._line_tracers.get(frame.f_code.co_filename)

    def collect(self) -> dict[Call, float]:
        """See Meter."""
        seconds: dict[Call, float] = {}
        for index, count in enumerate(self._counts):
            if count:
                charge = self._charges[index]
                self._counts[index] = 0
                seconds[charge.call] = seconds.get(charge.call, 0.0) + count * charge.seconds
        return seconds
