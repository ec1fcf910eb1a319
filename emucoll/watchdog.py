"""Interrupts user code that neither returns nor awaits."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

_CHECKS = 5
"""The number of consecutive checks that must see no progress. Counting checks, instead of reading a
clock, keeps a process that was suspended for a while from looking stuck.
"""


class Stuck(BaseException):
    """Raised in code that makes no progress. It passes through the user's `except Exception`."""


@contextmanager
def interrupt_when_stuck(
    progress: Callable[[], object],
    limit_s: float,
    make_error: Callable[[], BaseException | None] = Stuck,
) -> Iterator[None]:
    """Raise an error within the block once `progress()` has kept its value for `limit_s` seconds.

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
        last, unchanged = progress(), 0
        while not ended.wait(limit_s / _CHECKS):
            before, last = last, progress()
            unchanged = unchanged + 1 if last == before else 0
            if unchanged >= _CHECKS:
                stuck_at = last
                # A signal also ends a blocking call, such as time.sleep. SIGALRM has other users.
                signal.pthread_kill(main_thread, signal.SIGVTALRM)

    def interrupt(_number: int, _frame: FrameType | None) -> None:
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
