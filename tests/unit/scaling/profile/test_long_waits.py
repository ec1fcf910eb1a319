"""Whether a wait would outlast its timeout at the target, from waits that the test gives."""

import math
from collections.abc import Callable

import pytest

from emucoll.harness.scaling.estimate.recording.timeouts import Wait
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.causes.decide.timeouts import LongWait, find_long_waits

TARGET, SIZES = 100_000, (64, 128, 256, 512, 1024)
LINE = Line("mine.py", 5, "main")
BySize = Callable[[int], float]


def long_waits(seconds: BySize, timeout_s: BySize, total_s: float = math.inf) -> list[LongWait]:
    runs = [
        Trial(n=n, ending="finished", waits=[Wait(LINE, seconds(n), timeout_s(n))]) for n in SIZES
    ]
    return list(find_long_waits(runs, TARGET, total_s))


@pytest.mark.parametrize(("timeout_s", "failures"), [(50, [True]), (190, [False]), (210, [])])
def test_a_wait_of_100_s_fails_or_is_warned_of(timeout_s: float, failures: list[bool]) -> None:
    found = long_waits(lambda n: n / 1000, lambda _: timeout_s)
    assert [wait.failure is not None for wait in found] == failures
    for wait in found:
        assert (wait.line, wait.warning.code) == (LINE, "near-timeout")
        assert wait.failure is None or wait.failure.is_projected


def test_no_wait_is_longer_than_the_whole_job() -> None:
    [wait] = long_waits(lambda n: n / 1000, lambda _: 120, total_s=80)
    assert "takes 80 s (projected), and its timeout is 120 s" in wait.warning.text
    assert long_waits(lambda n: n / 1000, lambda _: 120, total_s=50) == []


def test_a_wait_whose_range_includes_its_timeout_may_fail_on_this_cluster() -> None:
    seconds = dict(zip(SIZES, (0.066, 0.125, 0.26, 0.5, 1.03), strict=True))
    [wait] = long_waits(seconds.__getitem__, lambda _: 95)
    assert wait.failure is None and "may fail there" in wait.warning.text


def test_a_timeout_that_grows_with_the_job_keeps_up() -> None:
    assert long_waits(lambda n: n / 1000, lambda n: n / 100) == []


def test_a_wait_that_grows_ever_faster_fails_although_no_curve_fits_it() -> None:
    """Its slowest growth, which is linear, would already take 100 s."""
    seconds = dict(zip(SIZES, (0.001, 0.002, 0.006, 0.05, 1.0), strict=True))
    [wait] = long_waits(seconds.__getitem__, lambda _: 60)
    assert wait.failure is not None


def test_an_erratic_wait_fails_nothing() -> None:
    seconds = dict(zip(SIZES, (0.001, 0.9, 0.002, 0.8, 0.001), strict=True))
    assert long_waits(seconds.__getitem__, lambda _: 60) == []
