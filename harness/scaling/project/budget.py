"""Stops a simulation that has used up its CPU time, and finds the line that it was busy with."""

import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType

from emucoll.collectives.dry_run import name_line
from emucoll.source_files import is_own_file

DEFAULT_BUDGET_S = 120.0
"""A formation of the user's takes about a third of this at 98,304 ranks, on a 2 GHz core."""
_SAMPLES, _INTERVAL_S = 50, 0.005
"""Most samples land in the simulator, so it takes some to find the user's line."""


class OverBudget(Exception):
    """A simulation was stopped."""

    def __init__(self, line: str | None) -> None:
        """`line` is where the user's code spent most of the last samples, as `file:line`."""
        super().__init__(line)
        self.line = line


@contextmanager
def within_budget(budget_s: float | None) -> Iterator[None]:
    """Raise OverBudget once the block has taken this CPU time. That makes the outcome independent
    of the machine's load. Only the main thread can do this.
    """
    if budget_s is None:
        yield
        return
    samples: list[str | None] = []

    def sample(_number: int, frame: FrameType | None) -> None:
        places = ((each.f_code.co_filename, line) for each, line in walk_stack(frame))
        samples.append(next((name_line(place) for place in places if is_own_file(place[0])), None))
        if len(samples) == _SAMPLES:
            raise KeyboardInterrupt  # the simulator and the dry run know how to end after this

    earlier_handler = signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, budget_s, _INTERVAL_S)
    try:
        yield
    except KeyboardInterrupt:
        if len(samples) < _SAMPLES:
            raise
        lines = Counter(filter(None, samples[:_SAMPLES])).most_common(1)
        raise OverBudget(lines[0][0] if lines else None) from None
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, earlier_handler)
