"""The growth of one execution of a line, from given times."""

import pytest

from emucoll.harness.scaling.profile.causes.computation import _fit_each_s, _Timing
from emucoll.harness.scaling.profile.causes.meters import LineUse
from emucoll.sim.causes.trail import Line


@pytest.mark.parametrize(
    ("last_s", "is_await", "grows"), [(3e-6, False, True), (3e-6, True, False), (2e-4, True, True)]
)
def test_microseconds_beyond_the_allowance_of_an_await_are_no_growth(
    last_s: float, is_await: bool, grows: bool
) -> None:
    sizes = {}
    for n in (64, 128, 256, 512, 1024):
        use = LineUse(Line("mine.py", 1, "main"), (), count=n, resumptions=n * is_await)
        sizes[n] = _Timing(n, last_s * n / 1024, use, 0, 1 / n, is_uniform=False)
    assert (_fit_each_s(sizes, None, 98304).order.power > 0) == grows


@pytest.mark.parametrize(
    ("times_us", "grows"),
    [
        pytest.param([0.55, 0.76, 1.06, 3.19, 5.38, 10.0, 13.5], True, id="x in a list"),
        pytest.param([3.3, 2.48, 2.55, 1.94, 4.1], False, id="a comparison"),
        pytest.param([48.9, 64.6, 25.9, 24.0, 48.9], False, id="a write"),
        pytest.param([11.7, 8.66, 10.6, 8.57, 9.6, 10.0, 20.1, 26.8], False, id="a get"),
    ],
)
def test_times_that_were_recorded_on_a_busy_machine(times_us: list[float], grows: bool) -> None:
    sizes = {}
    for doublings, time_us in enumerate(times_us):
        n = 8 << doublings
        use = LineUse(Line("mine.py", 1, "main"), (), count=n)
        sizes[n] = _Timing(n, time_us / 1e6, use, 0, 1 / n, is_uniform=False)
    assert (_fit_each_s(sizes, None, 98304).order.power > 0) == grows
