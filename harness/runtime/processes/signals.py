"""Delay Ctrl-C and SIGTERM while an interruption would do harm."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from emucoll.harness.exit_codes import INTERRUPT_SIGNALS

if TYPE_CHECKING:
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
    received: list[int] = []

    def record(number: int, _frame: object) -> None:
        received.append(number)
        callback()

    previous_handlers = {}
    try:
        if threading.current_thread() is threading.main_thread():  # no other may set handlers
            for number in INTERRUPT_SIGNALS:
                # None stands for a handler that was not set from Python, and cannot be restored.
                if (handler := signal.getsignal(number)) not in (None, signal.SIG_IGN):
                    previous_handlers[number] = handler
                    signal.signal(number, record)
        yield received
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def postpone_signals() -> Iterator[None]:
    """Delay a Ctrl-C or SIGTERM until the end of this block, for example so that a process that is
    being started is not lost.
    """
    signals: list[int] = []
    try:
        with record_signals() as signals:
            yield
    finally:
        if signals:
            # The usual handlers are back in place, so deliver the first recorded signal now.
            signal.raise_signal(signals[0])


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
        signal.setitimer(signal.ITIMER_REAL, 0)  # cancel the alarm
        end()

    def on_signal() -> None:
        """At the first signal, end after the current event, and set an alarm in case that event
        takes too long.
        """
        if len(received) == 1:
            loop.call_first(end_now)
            signal.signal(signal.SIGALRM, interrupt_event)
            signal.setitimer(signal.ITIMER_REAL, MAX_SIGNAL_DELAY_S)

    def interrupt_event(_number: int, _frame: object) -> None:
        if not has_ended:
            raise KeyboardInterrupt

    previous_alarm_handler = signal.getsignal(signal.SIGALRM)
    with record_signals(on_signal) as received:
        try:
            yield
        finally:
            if received:  # only then was the alarm set
                signal.setitimer(signal.ITIMER_REAL, 0)
                signal.signal(signal.SIGALRM, previous_alarm_handler)
