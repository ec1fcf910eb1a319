"""The time of a line on a busy machine, with clocks that the test gives."""

import pytest

from emucoll.harness.scaling.profile.causes.measure import meters

WORK_S, STALL_S = 0.002, 0.010


class Machine:
    """Gives the core to another process once, right after a clock has been read."""

    def __init__(self, readings_before_stall: int) -> None:
        self._readings_left = readings_before_stall
        self._stalled_s = 0.0
        self.work_s: list[float] = []

    def cpu_clock(self) -> float:
        return self._read(sum(self.work_s))

    def wall_clock(self) -> float:
        return self._read(sum(self.work_s) + self._stalled_s)

    def _read(self, time_s: float) -> float:
        self._readings_left -= 1
        if self._readings_left == 0:
            self._stalled_s = STALL_S
        return time_s


@pytest.mark.parametrize("readings_before_stall", range(1, 16))
def test_a_stall_neither_lengthens_nor_shortens_a_line(
    readings_before_stall: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(readings_before_stall)
    monkeypatch.setattr(meters, "thread_time", machine.cpu_clock)
    monkeypatch.setattr(meters, "perf_counter", machine.wall_clock)
    code = compile(f"work({WORK_S})\n" * 3, "mine.py", "exec")
    meter = meters.TimeMeter({0})
    meter.begin_turn(0)
    exec(code, {"work": machine.work_s.append})
    meter.end_turn()
    times_s = [use.amount for use in meter.uses()[0] if use.line.file == "mine.py"]
    assert times_s == pytest.approx([WORK_S] * 3)
