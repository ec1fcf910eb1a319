"""Finds the line whose samples land on a later one.

Python handles a signal only at a call or at the end of a loop. So the samples of a slow
`if item in items` land on a later line, and only tracing shows where the time has gone.
"""

import math
import sys
from collections import defaultdict
from collections.abc import Collection
from time import thread_time
from types import CodeType, FrameType
from typing import Any

from emucoll.harness.scaling.estimate.recording.users_lines import Owner, owner_of

_MAX_LINES, _MAX_CALLS = 300, 3000
"""The events after which a timing ends, since tracing slows the code down. Each item of a generator
is a call.
"""
_DOMINANT_SHARE = 0.8
"""The share that one line must have among those that lead to the sampled one."""
_MIN_TRACED_SHARE = 0.2
"""The share that it must have of all traced time. The sampled line may be slow in only a few
ranks, and any line would outweigh it in the others.
"""


class LineTimer:
    """Times a sampled line and the lines before it, in every rank that runs their function."""

    def __init__(self, code: CodeType, sampled_number: int) -> None:
        self.code, self._sampled_number = code, sampled_number
        self._line_s: dict[int, float] = defaultdict(float)
        """The time of the lines whose samples would land on the sampled one, in all timings."""
        self._traced_s = 0.0
        self._overhead_s = math.inf
        """The shortest time between two events, which is what tracing adds to every line."""
        self._pending_s: dict[int, float] = defaultdict(float)
        """The time of each line since Python could last handle a signal."""
        self._other_sampled: Collection[int] = ()
        self.running_number, self._since_s, self._lines_left = sampled_number, 0.0, 0
        self._calls_left = 0

    @property
    def is_timing(self) -> bool:
        """Whether lines are being traced now."""
        return self._lines_left > 0

    def slowest_number(self) -> int:
        """Return the number of the line that has caused the samples."""
        dominant_s = _DOMINANT_SHARE * sum(self._line_s.values())
        min_s = max(dominant_s, _MIN_TRACED_SHARE * self._traced_s)
        slow = (number for number, seconds in self._line_s.items() if seconds > min_s)
        return next(slow, self._sampled_number)

    def start(self, frame: FrameType, other_sampled: Collection[int]) -> None:
        """Begin a timing at the sampled line. `other_sampled` are the numbers of the lines that get
        their own samples, because they call a function of C.
        """
        self._other_sampled, self._lines_left = other_sampled, _MAX_LINES
        self._calls_left = _MAX_CALLS
        self.running_number, self._since_s = self._sampled_number, thread_time()
        # A signal handler calls this, perhaps while `_note_time` goes through the earlier times.
        self._pending_s = defaultdict(float)
        frame.f_trace = self._on_line
        sys.settrace(self._on_call)

    def stop(self) -> None:
        """End the timing."""
        if self.is_timing:
            self._lines_left = 0
            sys.settrace(None)

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> Any:
        caller = frame.f_back
        is_users_time = caller and owner_of(caller.f_code.co_filename) is not Owner.EMULATION
        self._note_time(counts=bool(is_users_time))
        self._pending_s.clear()
        self._calls_left -= 1
        if not self._calls_left:
            self.stop()
        if frame.f_code is not self.code:
            return None
        self.running_number = frame.f_lineno  # a coroutine that resumes goes on in this line
        return self._on_line

    def _on_line(self, frame: FrameType, _event: str, _value: object) -> Any:
        if not self.is_timing:
            frame.f_trace = None
            return None
        self._note_time(counts=True)
        self.running_number = frame.f_lineno or self.running_number
        if self._lines_left == 1:
            self.stop()
        self._lines_left -= 1
        return self._on_line

    def _note_time(self, counts: bool) -> None:
        """Give the time since the last event to the running line."""
        seconds = thread_time() - self._since_s
        self._traced_s += seconds
        self._overhead_s = min(self._overhead_s, seconds)
        pending_s = self._pending_s
        pending_s[self.running_number] += seconds - self._overhead_s if counts else 0.0
        if self.running_number == self._sampled_number:
            for number, line_s in pending_s.items():
                self._line_s[number] += line_s
            pending_s.clear()
        elif self.running_number in self._other_sampled:
            pending_s.clear()
        self._since_s = thread_time()
