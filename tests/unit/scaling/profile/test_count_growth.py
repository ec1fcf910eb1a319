"""Exact counts get the complexity of their formula, and its value at the target."""

from collections.abc import Callable

import pytest

from emucoll.harness.scaling.profile.count_growth import fit_count

SIZES, TARGET = (4, 8, 16, 32, 64), 98_304


@pytest.mark.parametrize(
    ("formula", "law"),
    [
        (lambda n: 1, "constant"),
        (lambda n: n - 1, "n"),
        (lambda n: 2 * n * n + 4 * n, "n²"),
        (lambda n: n * (n - 1) // 2, "n²"),
        (lambda n: n**3 + 5, "n³"),
    ],
)
def test_a_polynomial_is_found_exactly(formula: Callable[[int], int], law: str) -> None:
    growth = fit_count({n: formula(n) for n in SIZES}, TARGET)
    assert (growth.law, growth.at_target) == (law, formula(TARGET))


def test_other_counts_are_fitted() -> None:
    growth = fit_count({n: n * (n.bit_length() - 1) for n in SIZES}, 1024)
    assert (growth.law, growth.at_target) == ("n log n", pytest.approx(10_240))


def test_two_sizes_give_no_complexity() -> None:
    assert fit_count({8: 64, 16: 256}, TARGET).law == "not enough sizes"


def test_a_line_that_is_no_longer_reached_counts_nothing_at_the_target() -> None:
    assert fit_count({8: 3, 16: 1, 32: 0}, TARGET).at_target == 0
