"""The growth of one execution of a line, from given times."""

import pytest

from emucoll.harness.scaling.profile.causes.computation import _fit_each_s, _Observation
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
        sizes[n] = _Observation(n, last_s * n / 1024, use, 0, 1 / n, is_uniform=False)
    assert (_fit_each_s(sizes, None, 98304).order.power > 0) == grows
