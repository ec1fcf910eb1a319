"""Counts the processes behind tracebacks that have no labels and run into each other.

Unbuffered Python writes an exception's name, the colon, the message and the line break one by one,
so the last lines of simultaneous tracebacks look like `KeyErrorKeyError: : 'a''a'`. But a frame and
a message each take a single write. So these are counted, wherever in a line they stand.
"""

import re
from collections import Counter
from copy import copy
from dataclasses import dataclass, field
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.events import Event

_MAX_LINES = 100_000
_MAX_CANDIDATES = 16
"""How many different messages are counted, since each needs a pass over all lines."""
_REPEATED_NAME = re.compile(r"([\w.]{1,100}?(?:Error|Exception|Interrupt))(?:[: ]*\1)+[: ]*")
_REPEATED_MESSAGE = re.compile(r"(.{3,}?)[: ]*\1")
_NAME_AND_MESSAGE = re.compile(r"((?:[A-Z][a-z]+)?(?:Error|Exception))\b[: ]*(.{0,60})")
_NUMBER = re.compile(r"0x[\da-f]+|\d+")
"""Matches what differs between the messages of ranks that fail in the same way."""


def first_exception(text: str) -> str:
    """Return one exception from a line in which several processes have written the same one."""
    if names := _REPEATED_NAME.match(text):
        message = text[names.end() :]
        repeated = _REPEATED_MESSAGE.match(message)
        text = f"{names[1]}: {repeated[1] if repeated else message}"
    # A message may cite another exception, so the beginning of the message must come again too.
    name = text.partition(":")[0]
    second = text.find(text[: len(name) + len(": abc")], 1)
    return text[:second] if second > len(name) else text


class _Error(NamedTuple):
    event: Event
    name: str
    message: str


@dataclass(slots=True, eq=False)
class TracebackGroup:
    """Tracebacks without a rank or process id that closely follow each other in a file."""

    last_line: int
    headers: int = 0
    """How many lines say `Traceback (most recent call last)`."""
    chained: int = 0
    """How many of these only continue a chain of exceptions."""
    awaits_exception: bool = False
    is_interleaved: bool = False
    """True if one traceback began before the previous one had ended."""
    outermost_frames: Counter[str] = field(default_factory=Counter)
    _lines: list[str] = field(default_factory=list)
    _errors: list[_Error] = field(default_factory=list)

    def add_line(self, text: str) -> None:
        """Keep a line, since it may have the message of an exception."""
        if headers := text.count("Traceback (most recent call last)"):
            self.is_interleaved |= self.awaits_exception or headers > 1
            self.headers += headers
            self.awaits_exception = True
        if len(self._lines) < _MAX_LINES:
            self._lines.append(text)

    def add_error(self, event: Event, text: str) -> None:
        """Note the event that was read from the end of a traceback."""
        self.awaits_exception = False
        found = _NAME_AND_MESSAGE.search(_NUMBER.sub("0", text))
        self._errors.append(_Error(event, *(found.groups() if found else ("", ""))))

    def replacements(self) -> dict[int, list[Event]]:
        """Return, by the `id` of events, what should stand in their place: the most frequent error
        once for each process, and nothing for its garbled copies.
        """
        text = _NUMBER.sub("0", "\n".join(self._lines))
        # A name may have lost its message, or have another process's line of code in its place.
        garbage = {"", *(line.strip() for line in text.split("\n") if line.startswith("    "))}
        messages = Counter(error.message for error in self._errors if error.message not in garbage)
        counts = {
            # In quotes or brackets, it is part of the code that raises the exception.
            message: len(re.findall(rf"(?<![\"'(\[]){re.escape(message)}", text))
            for message, _ in messages.most_common(_MAX_CANDIDATES)
        }
        if not counts:
            return {}
        best = max(counts, key=lambda message: (counts[message], len(message)))
        matching = (error for error in self._errors if error.message == best)
        model, best_name, _ = min(matching, key=lambda error: error.event.work is None)
        # A process may log its error before it raises it, but it leaves the top of its stack once.
        uncaught = max(self.outermost_frames.values(), default=0)
        count = min(counts[best], uncaught or self.headers - self.chained)
        replaced: dict[int, list[Event]] = {}
        for event, name, message in self._errors:
            if uncaught >= self.headers:  # mixed frames only make an exception look caught
                event.may_be_handled = False
            is_garbled = name == best_name and (message in garbage or best in message)
            if is_garbled or event.cause_key == model.cause_key:
                replaced[id(event)] = []
                model.may_be_handled &= event.may_be_handled
        if count > 1:
            model.gpu_index = None  # the other processes may have named other GPUs
        replaced[id(model)] = [model, *(copy(model) for _ in range(count - 1))]
        return replaced


def recount_errors(events: list[Event], groups: set[TracebackGroup]) -> list[Event]:
    """Return the events with one error for each process whose traceback is in these groups."""
    replacements: dict[int, list[Event]] = {}
    for group in groups:
        replacements |= group.replacements()
    return [new for event in events for new in replacements.get(id(event), [event])]
