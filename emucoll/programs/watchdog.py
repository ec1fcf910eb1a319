"""Stops a rank that loops or blocks without letting the other ranks of its worker run."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from emucoll.programs.green import current_thread
from emucoll.programs.process import CURRENT, Shared, Stopped
from emucoll.watchdog import interrupt_when_stuck

MIN_LIMIT_S = 5.0
SHARE_OF_DEADLINE = 0.1
_is_paused = False


class Blocked(Stopped):
    """A rank has kept its worker to itself for too long."""


def limit_s(shared: Shared) -> float:
    """Return the seconds for which a rank may run without a pause."""
    return max(MIN_LIMIT_S, SHARE_OF_DEADLINE * shared.job.deadline_s)


@contextmanager
def paused() -> Iterator[None]:
    """Let the running rank take as long as it needs within the block."""
    global _is_paused
    _is_paused = True
    try:
        yield
    finally:
        _is_paused = False
        if (process := CURRENT.get()) is not None:
            process.shared.turns += 1


def watch(shared: Shared) -> AbstractContextManager[None]:
    """Return a context in which a rank that runs for `limit_s` on end gets the exception Blocked.

    The time is real also in a simulation, whose own clock stands still meanwhile.
    """
    most_s = limit_s(shared)

    def make_error() -> Blocked | None:
        if current_thread() is None or _is_paused:  # outside of a rank, the worker is only idle
            return None
        return Blocked(f"it has run or blocked for {most_s:g} s without letting other ranks run")

    return interrupt_when_stuck(lambda: shared.turns, most_s, make_error)
