"""Interrupts code of the user's that neither returns nor awaits."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

_CHECKS = 5
"""How often in a row no progress must be seen. Counting checks, instead of reading a clock, keeps a
process that was suspended for a while from looking stuck.
"""


class Stuck(BaseException):
    """Raised in code that makes no progress. It passes through the user's `except Exception`."""


@contextmanager
def interrupt_when_stuck(progress: Callable[[], object], limit_s: float) -> Iterator[None]:
    """Raise Stuck within the block once `progress()` has kept its value for `limit_s` seconds. Only
    the main thread can be interrupted; in any other this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    main_thread, ended = threading.get_ident(), threading.Event()

    def watch() -> None:
        last, unchanged = progress(), 0
        while not ended.wait(limit_s / _CHECKS):
            before, last = last, progress()
            unchanged = unchanged + 1 if last == before else 0
            if unchanged >= _CHECKS:
                # A signal also ends a blocking call, such as time.sleep. SIGALRM has other users.
                signal.pthread_kill(main_thread, signal.SIGVTALRM)

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        if not ended.is_set():
            raise Stuck

    previous_handler = signal.signal(signal.SIGVTALRM, interrupt)
    watcher = threading.Thread(target=watch, name="watchdog", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        watcher.join()
        signal.signal(signal.SIGVTALRM, previous_handler)
