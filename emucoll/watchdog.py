"""Interrupts user code that neither returns nor awaits."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from time import process_time
from traceback import walk_stack
from types import FrameType

CHECKS = 5
"""The number of consecutive checks that must see no progress. Counting checks, instead of reading a
clock, keeps a process that was suspended for a while from looking stuck.
"""
_MIN_CPU_SHARE = 0.01
"""The share of a core below which the code counts as blocked, and not as waiting for a core."""


class Stuck(BaseException):
    """Raised in code that makes no progress. It passes through the user's `except Exception`."""


def _is_taking_sample(frame: FrameType | None) -> bool:
    """Return whether the handler of a sampling timer is running on top of the user's code."""
    handler = Context().run(signal.getsignal, signal.SIGPROF)  # a rank's handlers are emulated
    code = getattr(handler, "__code__", None)
    return any(caller.f_code is code for caller, _ in walk_stack(frame))


@contextmanager
def interrupt_when_stuck(
    progress: Callable[[], object],
    limit_s: float,
    make_error: Callable[[], BaseException | None] = Stuck,
) -> Iterator[None]:
    """Raise an error within the block once `progress()` has kept its value for `limit_s` seconds.
    Time in which other processes have had the core does not count.

    `make_error` is called in the stuck code, and returns None if that is not user code. Only the
    main thread can be interrupted; in any other this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    main_thread, ended = threading.get_ident(), threading.Event()
    stuck_at: object = None

    def watch() -> None:
        nonlocal stuck_at
        interval_s, last, cpu_s, unchanged = limit_s / CHECKS, progress(), process_time(), 0.0
        while not ended.wait(interval_s):
            before, last = last, progress()
            cpu_before_s, cpu_s = cpu_s, process_time()
            cpu_share = min(1.0, (cpu_s - cpu_before_s) / interval_s)
            weight = cpu_share if cpu_share > _MIN_CPU_SHARE else 1.0
            unchanged = unchanged + weight if last == before else 0.0
            if unchanged > CHECKS - 0.5:
                stuck_at = last
                # A signal also ends a blocking call, such as time.sleep. SIGALRM has other users.
                signal.pthread_kill(main_thread, signal.SIGVTALRM)

    def interrupt(_number: int, frame: FrameType | None) -> None:
        if _is_taking_sample(frame):  # the watcher sends its signal again at the next check
            return
        # The code may have made progress between the last check and the signal's arrival.
        if not ended.is_set() and progress() == stuck_at and (error := make_error()) is not None:
            raise error

    previous_handler = signal.signal(signal.SIGVTALRM, interrupt)
    watcher = threading.Thread(target=watch, name="watchdog", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        # Stop the thread before restoring the handler: by default, SIGVTALRM kills the process.
        watcher.join()
        signal.signal(signal.SIGVTALRM, previous_handler)
