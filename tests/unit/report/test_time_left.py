"""What would have been told while real runs went on: their curves were recorded."""

import pytest

from emucoll.harness.report.time_left import TimeLeft

Curve = list[tuple[float, float]]
"""Seconds since the beginning, and which share was done by then. Others computed on the machine: of
formations, which are short, the seconds are those of CPU that the run's processes had.
"""
# fmt: off
CURVES: dict[str, tuple[float, Curve]] = {
    "tcpstore, 6,144 ranks": (5.13, [
        (0.2, 0.018), (0.58, 0.091), (0.98, 0.15), (1.38, 0.25), (1.7, 0.311), (2.17, 0.443),
        (2.74, 0.514), (3.18, 0.595), (3.88, 0.677), (4.15, 0.768), (4.7, 0.86),
    ]),
    "tcpstore in windows, 98,304 ranks": (83.8, [
        (2.28, 0.026), (5.64, 0.052), (8.9, 0.082), (12.36, 0.121), (15.62, 0.149), (18.99, 0.194),
        (22.33, 0.221), (25.62, 0.265), (28.95, 0.311), (32.37, 0.347), (35.61, 0.416),
        (38.95, 0.445), (42.24, 0.47), (45.54, 0.534), (48.77, 0.541), (52.11, 0.569),
        (55.44, 0.639), (58.72, 0.657), (62.09, 0.665), (65.48, 0.711), (68.79, 0.772),
        (72.13, 0.781), (75.48, 0.806), (78.74, 0.89), (82.03, 0.92),
    ]),
    "nccl-root, 6,144 ranks": (5.74, [
        (0.28, 0.097), (0.57, 0.153), (0.82, 0.18), (1.45, 0.284), (1.91, 0.353), (2.19, 0.396),
        (2.45, 0.479), (3.05, 0.576), (3.32, 0.629), (3.76, 0.687), (4.18, 0.732), (4.64, 0.901),
        (4.93, 0.956), (5.49, 0.966),
    ]),
    "ring-pipelined, 98,304 ranks": (1079.2, [
        (100.6, 0.018), (146.6, 0.044), (192.2, 0.084), (237.2, 0.13), (282.7, 0.173),
        (328.1, 0.215), (373.4, 0.273), (418.5, 0.321), (463.6, 0.367), (508.6, 0.418),
        (554.1, 0.467), (599.4, 0.506), (645.2, 0.548), (690.4, 0.588), (735.4, 0.638),
        (780.5, 0.678), (825.8, 0.729), (870.9, 0.772), (916.1, 0.82), (961.6, 0.87),
        (1007.0, 0.916), (1052.1, 0.966),
    ]),
    "tcpstore in virtual time, 98,304 ranks": (39.6, [
        (4.87, 0.024), (7.06, 0.071), (8.81, 0.119), (10.48, 0.167), (12.21, 0.198), (14.43, 0.27),
        (16.4, 0.333), (18.34, 0.381), (20.49, 0.452), (22.22, 0.5), (24.5, 0.548), (26.25, 0.595),
        (27.94, 0.643), (30.02, 0.698), (32.25, 0.77), (34.08, 0.833), (35.83, 0.881),
        (37.45, 0.929),
    ]),
}
# fmt: on


def told(curve: Curve, at_s: float) -> float | None:
    """What is said at `at_s` to somebody who has seen the curve until then."""
    time_left = TimeLeft(0.0)
    for now_s, share in curve:
        if now_s <= at_s:
            time_left.note(now_s, share)
    return time_left.left_s(at_s)


@pytest.mark.parametrize("name", CURVES)
@pytest.mark.parametrize("part", [0.25, 0.5, 0.75])
def test_the_time_left_of_a_real_run(name: str, part: float) -> None:
    whole_s, curve = CURVES[name]
    left_s = told(curve, part * whole_s)
    assert left_s is not None
    assert 1 / 1.5 < left_s / ((1 - part) * whole_s) < 1.5


def test_no_estimate_before_enough_progress() -> None:
    assert told([], 3.0) is None
    assert told([(0.1, 0.01)], 0.2) is None
    assert told([(100.0, 0.04)], 100.0) == pytest.approx(2400)


def test_the_time_since_the_last_report_has_passed() -> None:
    assert told([(10.0, 0.5)], 10.0) == pytest.approx(10)
    assert told([(10.0, 0.5)], 14.0) == pytest.approx(6)


def test_no_estimate_when_progress_stalls() -> None:
    """A rank that hangs must not read as `about 0 s left` until the deadline."""
    assert told([(10.0, 0.5)], 60.0) is None


def test_a_slow_beginning_does_not_count() -> None:
    curve = [(20.0 + step, step / 100) for step in range(1, 51)]
    assert told(curve, 70.0) == pytest.approx(50, rel=0.1)


def test_first_reports_that_come_together_are_no_pace() -> None:
    """Each of two workers says after 20 s that it has done a third."""
    assert told([(20.0, 0.17), (20.5, 0.35)], 20.5) == pytest.approx(38, rel=0.35)


def test_a_slower_pace_is_noticed() -> None:
    fast_then_slow = [(step, step / 20) for step in range(1, 11)]
    fast_then_slow += [(10.0 + 10 * step, 0.5 + step / 100) for step in range(1, 11)]
    left_s = told(fast_then_slow, 110.0)
    assert left_s is not None and left_s > 100


def test_what_is_done_has_nothing_left() -> None:
    assert told([(5.0, 0.5), (10.0, 1.0)], 10.0) == 0
