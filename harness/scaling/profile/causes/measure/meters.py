"""Trace functions that watch the user's lines while a rank of a small job runs."""

import gc
import sys
import tracemalloc
from collections import defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass
from time import process_time
from types import FrameType
from typing import Any, TypeAlias

from emucoll.guard import Guard
from emucoll.harness.scaling.estimate.recording.users_lines import (
    Line,
    Owner,
    line_of,
    owner_of,
    users_stack,
)
from emucoll.harness.scaling.profile.causes.measure.resumed_frames import watch_resumed_frames

TraceFunction: TypeAlias = Callable[[FrameType, str, Any], Any]
MAX_LINES_PER_RANK = 3_000_000
"""The number of executed lines after which a rank is no longer watched. They take some seconds."""
_MAX_COLLECTIONS = 12
_UNGUARDED_S = 10.0
"""Longer than measuring the memory of a job should take. The kernel's limit applies meanwhile."""


@dataclass(slots=True)
class LineUse:
    """What one rank has done at one line."""

    line: Line
    callers: tuple[Line, ...]
    """The calls that led to its first execution."""
    count: int = 0
    size_bytes: float = 0.0


class LineMeter:
    """Counts the lines that some ranks execute."""

    def __init__(self, ranks: Container[int]) -> None:
        self.was_displaced = False
        """Whether the program has set a trace function of its own."""
        self._ranks = ranks
        self._trace: TraceFunction | None = None
        self._previous: Any = None
        self._uses: dict[int, dict[str, dict[int, LineUse]]] = {}
        self._lines_left: dict[int, int] = {}
        self._rank = 0
        self._current: LineUse | None = None
        """The line that is running; None in emucoll's code."""
        self.unfinished: set[int] = set()
        """The ranks that have executed too many lines to count them all."""

    def begin_turn(self, rank: int) -> None:
        """Watch the code that runs from now on, if it is that of a watched rank."""
        if self.was_displaced or rank not in self._ranks or rank in self.unfinished:
            return
        self._rank, self._current = rank, None
        self._uses.setdefault(rank, defaultdict(dict))
        self._lines_left.setdefault(rank, MAX_LINES_PER_RANK)
        self._previous, self._trace = sys.gettrace(), self._on_call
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

    def end_job(self) -> None:
        """Release what the meter needs only while ranks run."""

    def uses(self) -> dict[int, list[LineUse]]:
        """Return the lines of each watched rank."""
        return {
            rank: [use for lines in files.values() for use in lines.values() if use.count]
            for rank, files in self._uses.items()
        }

    def _settle(self, use: LineUse) -> None:
        """Add what was used since `_restart` to a line."""

    def _restart(self) -> None:
        """Begin a new measurement."""

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> TraceFunction | None:
        """Suspend the calling line's measurement, and return the tracer of the new frame. A library
        gets none, so its work counts for the calling line. emucoll's own work counts for no line.
        """
        file = frame.f_code.co_filename
        caller = self._current
        owner = owner_of(file)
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
        """See LineMeter."""
        if not self._turns and Guard.current is not None:
            # A sample needs 8 KiB, which would count for the line that it has interrupted.
            Guard.current.quiet_until_s = process_time() + _UNGUARDED_S
        self._turns[rank] += 1
        if rank in self._ranks:
            tracemalloc.start()  # this does nothing if it is running
        if rank in self._ranks and self._turns[rank] <= _MAX_COLLECTIONS:
            # This empties CPython's free lists, from which thousands of objects would come unseen.
            gc.collect()
        super().begin_turn(rank)

    def end_job(self) -> None:
        """See LineMeter."""
        tracemalloc.stop()
        if Guard.current is not None:
            Guard.current.quiet_until_s = 0.0

    def _settle(self, use: LineUse) -> None:
        held_bytes, peak_bytes = tracemalloc.get_traced_memory()
        room_bytes = self._below_peak_bytes[self._rank]
        risen_bytes = peak_bytes - self._since_bytes
        kept_bytes = held_bytes - self._since_bytes
        use.size_bytes += max(0, risen_bytes - room_bytes)
        self._below_peak_bytes[self._rank] = max(room_bytes, risen_bytes) - kept_bytes

    def _restart(self) -> None:
        tracemalloc.reset_peak()
        self._since_bytes = tracemalloc.get_traced_memory()[0]
