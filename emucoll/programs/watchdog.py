"""Stops a rank that loops or blocks without letting the other ranks of its worker run."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from emucoll.programs.process import CURRENT, Shared, Stopped

MIN_LIMIT_S = 5.0
SHARE_OF_DEADLINE = 0.1
CHECKS_PER_LIMIT = 5
_SIGNAL = signal.SIGVTALRM
"""Nothing else in emucoll or pytest uses it. A signal also interrupts a blocking system call."""
_is_paused = False


class Blocked(Stopped):
    """A rank has kept its worker to itself for too long."""


def limit_s(shared: Shared) -> float:
    """Return how long a rank is given the benefit of the doubt."""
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


@contextmanager
def watch(shared: Shared) -> Iterator[None]:
    """Within the block, raise Blocked in a rank that runs for a tenth of the deadline on end.

    The time is real also in a simulation, whose own clock stands still meanwhile.
    """
    if threading.current_thread() is not threading.main_thread():  # no other receives signals
        yield
        return
    most_s = limit_s(shared)
    is_over, watched = threading.Event(), threading.get_ident()
    stuck_at = -1

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        # Outside of a rank, the worker has been idle and not stuck.
        if CURRENT.get() is not None and shared.turns == stuck_at and not _is_paused:
            raise Blocked(f"it has run or blocked for {most_s:g} s without letting other ranks run")

    def look() -> None:
        nonlocal stuck_at
        turns, unchanged = shared.turns, 0
        while not is_over.wait(most_s / CHECKS_PER_LIMIT):
            unchanged = unchanged + 1 if turns == shared.turns else 0
            turns = shared.turns
            if unchanged >= CHECKS_PER_LIMIT:
                stuck_at = turns
                signal.pthread_kill(watched, _SIGNAL)

    previous = signal.signal(_SIGNAL, interrupt)
    thread = threading.Thread(target=look, name="emucoll watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
        signal.signal(_SIGNAL, previous)
