"""The logs of 64 simulated ranks predict a full run of 4,096 in virtual time."""

from pathlib import Path

import pytest

from tests.calibration import predicted_over_true

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]
CASES = [
    ("nccl-2.27.7", "uniform:4s", 1),
    ("pytorch-2.13", "uniform:5s", 1),
    ("pytorch-2.15", "normal:2s:800ms", 2),
    ("nccl-2.30.7", "normal:2s:800ms", 1),
    ("nccl-2.30.7", "uniform:10s", 3),
    ("nccl-2.22.3", "uniform:3s", 2),
    ("nccl-2.28.9", "ranks:7=6s,40=4s", 1),
    ("nccl-2.23.4", "uniform:0s", 1),
]


@pytest.mark.parametrize(("plan", "skew", "seed"), CASES)
def test_each_large_phase_is_within_a_fifth(
    tmp_path: Path, plan: str, skew: str, seed: int
) -> None:
    ratios = predicted_over_true(tmp_path, plan, skew, seed, n=4096)
    print(ratios)
    assert {"total", "bootstrap", "kernels", "allgathers"} <= ratios.keys()
    assert ratios == pytest.approx(dict.fromkeys(ratios, 1.0), abs=0.2)
