"""Delay Ctrl-C and SIGTERM while an interruption would do harm."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from emucoll.harness.exit_codes import INTERRUPT_SIGNALS
from emucoll.sim.loop import VirtualLoop

MAX_SIGNAL_DELAY_S = 1.0
"""The seconds that one event of a simulation may take after a signal. Most events take
microseconds.
"""


@contextmanager
def record_signals(callback: Callable[[], object] = lambda: None) -> Iterator[list[int]]:
    """Record Ctrl-C, SIGTERM and SIGHUP within the block instead of acting on them: the list
    receives the number of each signal, and `callback` is called.

    Afterwards signals have their former effect. A signal that was ignored (nohup, or a shell's &)
    stays ignored.
    """
    came: list[int] = []

    def note(number: int, _frame: object) -> None:
        came.append(number)
        callback()

    before = {}
    if threading.current_thread() is threading.main_thread():  # no other may set handlers
        before = {number: signal.getsignal(number) for number in INTERRUPT_SIGNALS}
    before = {
        number: handler
        for number, handler in before.items()
        if handler is not None and handler is not signal.SIG_IGN
    }
    try:
        for number in before:
            signal.signal(number, note)
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def interrupt_between_events(loop: VirtualLoop, end: Callable[[], object]) -> Iterator[None]:
    """Call `end` at the first signal within the block, but only when `loop` has finished its
    current event. An exception in the middle of an event could leave a rank half resumed.

    An event that takes longer than MAX_SIGNAL_DELAY_S seconds is a long calculation or an endless
    loop: it is interrupted with KeyboardInterrupt.
    """
    has_ended = False

    def end_now() -> None:
        nonlocal has_ended
        has_ended = True
        signal.setitimer(signal.ITIMER_REAL, 0)
        end()

    def hear() -> None:
        if len(came) == 1:
            loop.call_first(end_now)
            signal.signal(signal.SIGALRM, break_off)
            signal.setitimer(signal.ITIMER_REAL, MAX_SIGNAL_DELAY_S)

    def break_off(_number: int, _frame: object) -> None:
        if not has_ended:
            raise KeyboardInterrupt

    before = signal.getsignal(signal.SIGALRM)
    with record_signals(hear) as came:
        try:
            yield
        finally:
            if came:
                signal.setitimer(signal.ITIMER_REAL, 0)
                signal.signal(signal.SIGALRM, before)
