"""What others print of effective training time, each with the inputs that it needs; and the public
cases, misses included.
"""

import math

import pytest

from emucoll.training.model import TrainingJob, effective, first_order
from emucoll.training.rates import DAY_S, mtbf_s, nodes_of, per_1000_node_days

HOUR_S, MINUTE_S = 3600.0, 60.0


@pytest.mark.parametrize(
    ("n", "interval_min", "printed"), [(16_000, 60, 0.7), (16_000, 5, 0.93), (8_000, 30, 0.9)]
)
def test_the_first_order_gives_what_kokolis_prints(
    n: int, interval_min: float, printed: float
) -> None:
    """A failure stops the job for 5 min, at RSC-1's rate (arXiv 2410.21680v1)."""
    job = TrainingJob(mtbf_s=mtbf_s(nodes_of(n, 8), 6.5), restart_s=300)
    assert first_order(job, interval_min * MINUTE_S) == pytest.approx(printed, abs=0.02)


def test_the_talks_50_percent_in_the_exact_form() -> None:
    """Every 18 minutes of running time, a recovery of 12.5 minutes leaves half."""
    recovery = 1080 * math.log(2)
    assert round(recovery / MINUTE_S, 1) == 12.5
    assert effective(TrainingJob(mtbf_s=1080, restart_s=recovery), 0.0) == pytest.approx(0.5)


# -- public cases


def test_bloom_lost_one_to_two_percent_to_rework() -> None:
    """About 400 GPUs, one to two failures a week, checkpoints every 3 h; outages kept apart."""
    for failures, rework in ((1, 0.0089), (2, 0.0179)):
        job = TrainingJob(mtbf_s=7 * DAY_S / failures)
        assert 1 - effective(job, 3 * HOUR_S) == pytest.approx(rework, abs=2e-4)


def test_opt_175b_restarted_every_14_hours() -> None:
    """992 GPUs for two months (61 days), 35 and 70 restarts."""
    rate = per_1000_node_days(35 + 70, 124, 61 * DAY_S)
    assert nodes_of(992, 8) == 124
    assert round(rate, 1) == 13.9
    assert round(mtbf_s(124, rate) / HOUR_S, 1) == 13.9
    # A miss: RSC-1's rate, of another cluster in other years, gives twice the time.
    assert round(mtbf_s(124, 6.5) / HOUR_S, 1) == 29.8


def test_50_000_hours_a_gpu() -> None:
    """Each GPU a node of its own."""
    rate = 1000 / (50_000 / 24)
    assert mtbf_s(nodes_of(100_000, 1), rate) / MINUTE_S == pytest.approx(30)
    assert mtbf_s(nodes_of(1_000_000, 1), rate) / MINUTE_S == pytest.approx(3)


def test_1_600_h200_failed_every_14_hours() -> None:
    """205 failures in four months (122 days)."""
    rate = per_1000_node_days(205, nodes_of(1600, 8), 122 * DAY_S)
    assert round(rate, 1) == 8.4
    assert round(mtbf_s(200, rate) / HOUR_S) == 14
    # A miss: RSC-1's rate is 30 % too low for it.
    assert round(mtbf_s(200, 6.5) / HOUR_S, 1) == 18.5


def test_mind_cluster_loses_half_an_interval_and_what_a_restart_takes() -> None:
    """Checkpoints every hour: 30 min, beside 30 min until a failure is noticed."""
    month = 30 * DAY_S
    job = TrainingJob(mtbf_s=month)
    assert (1 - effective(job, HOUR_S)) * month / MINUTE_S == pytest.approx(30, rel=1e-3)
    late = TrainingJob(mtbf_s=month, detection_s=1800)
    lost = (1 - effective(late, HOUR_S)) * (month + 1800)
    assert lost / MINUTE_S == pytest.approx(60, rel=1e-3)
