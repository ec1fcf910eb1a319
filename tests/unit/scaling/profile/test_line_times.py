"""The growth of one execution of a line, from given times."""

from collections import Counter

import pytest

from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.measure import baseline, computation
from emucoll.harness.scaling.profile.causes.measure.computation import _fit_each_s, _Timing
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.meters import LineUse, TimeMeter
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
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


@pytest.mark.full
@pytest.mark.parametrize("is_repeatable", [False, True])
def test_short_line_grows_only_if_a_second_timing_agrees(
    is_repeatable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    timings = Counter[int]()

    class GivenTimes(TimeMeter):
        def __init__(self, ranks: set[int]) -> None:
            super().__init__(ranks)
            n = max(ranks) + 1
            timings[n] += 1
            self.each_s = 5e-6 * n if is_repeatable or timings[n] == 1 else 20e-6

        def _settle(self, use: LineUse) -> None:
            use.amount = self.each_s * use.count

    monkeypatch.setattr(baseline, "TimeMeter", GivenTimes)
    monkeypatch.setattr(computation, "TimeMeter", GivenTimes)
    monkeypatch.setattr(computation, "_meter_delay_s", lambda: 0.0)
    spec = ProfileSpec(n=(4, 8, 16, 32), target=98304, program="tests.planted.causes:chain")
    cluster = find_cluster(spec.cluster, spec.target)
    experiments = Experiments(spec, cluster, Budget(3600), lambda *_: None)
    found = computation.find_computations(experiments, baseline.simulate_baseline(experiments, 32))
    assert any(line.is_in_c for line in found) == is_repeatable
