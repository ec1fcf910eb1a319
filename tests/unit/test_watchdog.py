"""The watchdog interrupts the code that is stuck, and not what samples that code."""

import signal
import threading

import pytest

from emucoll.watchdog import Stuck, interrupt_when_stuck


def test_a_sample_is_finished_before_the_stuck_code_is_interrupted() -> None:
    checks = threading.Semaphore(0)
    is_sampled = False

    def take_sample(*_: object) -> None:
        nonlocal is_sampled
        for _check in range(20):  # far more than it takes to be found stuck
            checks.acquire()
        is_sampled = True

    def be_stuck() -> None:
        signal.raise_signal(signal.SIGPROF)
        threading.Event().wait()

    before = signal.signal(signal.SIGPROF, take_sample)
    try:
        with pytest.raises(Stuck), interrupt_when_stuck(checks.release, limit_s=0.05):
            be_stuck()
    finally:
        signal.signal(signal.SIGPROF, before)
    assert is_sampled
