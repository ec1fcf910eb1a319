"""To which frame a real signal's sample of a script is charged."""

import signal
from collections import Counter
from types import FrameType

from emucoll.harness.runtime.script.rank.frames import frame_to_charge


def differ(a: int, b: int) -> bool:
    return abs(a - b) > min(a, b)


def test_the_start_of_a_function_is_charged_to_the_line_that_calls_it() -> None:
    def_line = differ.__code__.co_firstlineno
    charged: Counter[tuple[str, str]] = Counter()

    def sample(_signal: int, frame: FrameType | None) -> None:
        if frame is not None and frame.f_code is differ.__code__:
            place = "start" if frame.f_lineno == def_line else "body"
            charged[place, frame_to_charge(frame).f_code.co_name] += 1

    def loop() -> None:
        while charged.total() < 20 or len({place for place, _ in list(charged)}) < 2:
            for b in range(10_000):
                differ(5, b)

    before = signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
    try:
        loop()
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    assert set(charged) == {("start", "loop"), ("body", "differ")}
