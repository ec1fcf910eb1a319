"""Curves are fitted to small sizes, and compared with the true function at 98,304 ranks."""

import math
import random
from collections.abc import Callable

import pytest

from emucoll.harness.scaling.profile.causes.curves import Order, fit_bytes, fit_curve, fit_measured

SIZES, TARGET = (8, 16, 32, 64, 128), 98_304


@pytest.mark.parametrize(
    ("function", "law"),
    [
        (lambda n: 7.0, "constant"),
        (lambda n: 3 * math.log2(n) + 1, "log n"),
        (lambda n: 0.002 * (n - 1), "n"),
        (lambda n: n * math.log2(n) + n, "n log n"),
        (lambda n: n * (n - 1) / 2, "n²"),
        (lambda n: 1e4 * n + n * n, "n²"),  # the square is 1 % at the largest size
        (lambda n: n**3 / 6 + n, "n³"),
    ],
)
def test_exact_amount_is_exact_at_the_target(function: Callable[[int], float], law: str) -> None:
    curve = fit_curve({n: function(n) for n in SIZES})
    assert (curve.order.law, curve.is_supported) == (law, True)
    assert curve.at(TARGET) == pytest.approx(function(TARGET), rel=1e-4)


def test_steady_power_is_supported() -> None:
    curve = fit_curve({n: n**0.5 for n in SIZES})
    assert curve.is_supported
    assert curve.at(TARGET) == pytest.approx(TARGET**0.5, rel=0.01)


@pytest.mark.parametrize("values", [(1, 1, 1, 2, 40), (5, 1, 7, 2, 9), (0, 0, 0, 0, 3)])
def test_irregular_amount_is_not_supported(values: tuple[int, ...]) -> None:
    assert not fit_curve(dict(zip(SIZES, values, strict=True))).is_supported


@pytest.mark.parametrize("power", range(4))
def test_measured_power_survives_noise(power: int) -> None:
    rng = random.Random(power)
    for _ in range(100):
        curve = fit_measured({n: n**power * rng.uniform(1.0, 1.25) for n in SIZES})
        assert curve.order.power == power
        assert 1 <= curve.at(TARGET) / TARGET**power <= 1.25


def test_memory_that_first_fills_freed_space_is_not_taken_for_quadratic() -> None:
    curve = fit_bytes({n: 64 * n - 1950 for n in (32, 64, 128, 256)})
    assert curve.order == Order(1)
    assert curve.at(98_304) == pytest.approx(64 * 98_304, rel=0.01)


def test_page_faults_at_the_largest_size_do_not_raise_the_power() -> None:
    measured_us = {64: 33.1, 128: 120.0, 256: 504.5, 512: 5190.4}  # of filling 8 n² bytes
    assert fit_measured(measured_us).order == Order(2)
