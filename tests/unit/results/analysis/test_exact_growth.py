"""Laws of growth, from sizes at which something is known without noise."""

import math
from collections.abc import Callable

import pytest

from emucoll.harness.results.analysis.exact_growth import (
    ALL_ZERO,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    fit_exact_growth,
    predict_growth_factor,
)

SIZES = [512, 1024, 2048, 4096, 8192, 98304]


def growing(how: Callable[[int], float], sizes: list[int] = SIZES) -> list[float]:
    return [how(n) for n in sizes]


@pytest.mark.parametrize(
    ("how", "text"),
    [
        (lambda n: 3.0, "1"),
        (lambda n: 2e-5 * n, "n"),
        (lambda n: 1e-9 * n * n, "n²"),
        (lambda n: 1e-9 * n * n + 2e-5 * n, "n² + n"),
        (lambda n: 4.0 + 2e-5 * n, "1 + n"),
        (lambda n: 1e-3 * math.log2(n), "log n"),
        (lambda n: 5e-5 * n + 0.02, "n"),
    ],
)
def test_sums_are_found(how: Callable[[int], float], text: str) -> None:
    assert fit_exact_growth(SIZES, growing(how)).text == text


def test_shares_are_those_at_the_largest_size() -> None:
    law = fit_exact_growth(SIZES, growing(lambda n: 1e-9 * n * n + 2e-5 * n))
    quadratic, linear = 1e-9 * 98304**2, 2e-5 * 98304
    assert law.shares["n²"] == pytest.approx(quadratic / (quadratic + linear), rel=1e-6)


def test_the_reason_is_given_if_no_sum_fits() -> None:
    assert fit_exact_growth(SIZES, growing(lambda n: n**-0.5)).text == NONE_FITS
    assert fit_exact_growth(SIZES, [1.0, 5.0, 1.0, 5.0, 1.0, 5.0]).text == NONE_FITS
    assert fit_exact_growth(SIZES, [0.0] * 6).text == ALL_ZERO
    assert fit_exact_growth([1, 2, 4], [1.0, 2.0, 4.0]).text == NOT_ENOUGH_SIZES
    assert fit_exact_growth(SIZES, [0.0, 0.0, 1.0, 2.0, 4.0, 8.0]).text == NONE_FITS


@pytest.mark.parametrize(
    ("by_size", "times"),
    [
        ({64: 9.0, 128: 3.0, 256: 5.0, 512: 9.0, 1024: 17.0}, 33 / 17),  # 1 + n, of the last four
        ({256: 5.0, 512: 0.0, 1024: 10.0}, 2**0.5),  # too few: as between those that have any
        ({256: 1.0, 512: 1e-9, 1024: 1.0}, 4.0),  # no faster than n²
        ({256: 5.0, 1024: 1.0}, 1.0),
        ({1024: 3.0}, 2.0),
        ({1024: 0.0}, 1.0),
    ],
)
def test_growth_is_extrapolated_beyond_the_sizes(by_size: dict[int, float], times: float) -> None:
    assert predict_growth_factor(by_size, 2048) == pytest.approx(times)
