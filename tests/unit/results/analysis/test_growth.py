"""The growth of series whose true function is known, with and without noise."""

import math
import random
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.harness.results.analysis.curves import (
    ALL_ZERO,
    LINEAR,
    NONE_FITS,
    NOT_ENOUGH_SIZES,
    ONE,
    QUADRATIC,
    Curve,
    Order,
)
from emucoll.harness.results.analysis.growth import (
    ALLOCATED,
    CPU_TIME,
    MEASURED,
    Noise,
    fit_growth,
    fit_sum,
    growth_factor,
)
from tests import growing
from tests.growing import LAWS, is_among, is_covered, is_right

SIZES, TARGET = (128, 256, 512, 1024, 2048), 98_304
ODD_VALUES = (-1, 0, 1e-9, 0.004, 1, 1.1, 2, 4, 1e6, 1e15)
MIDDLE = SIZES[2]
Truth = Callable[[int], float]


def exactly(truth: Truth, sizes: Sequence[int] = SIZES) -> Curve:
    return fit_growth({n: truth(n) for n in sizes}, noise=None)


def noisy(
    truth: Truth, seed: int, repeats: int = 5, noise: float = 0.05, sizes: Sequence[int] = SIZES
) -> dict[int, list[float]]:
    draws = np.random.default_rng(seed)
    return {n: list(truth(n) * (1 + noise * draws.standard_normal(repeats))) for n in sizes}


def of_law(law: str, constant: float) -> Truth:
    """Return a function whose growing term is 1 at the middle size."""
    return lambda n: constant + float(np.divide(*LAWS[law](np.array([n, MIDDLE], dtype=float))))


def width(growth: Curve) -> float:
    assert growth.exponent is not None
    return growth.exponent.high - growth.exponent.low


# -- without noise


@pytest.mark.parametrize(
    ("formula", "law"),
    [
        (lambda n: 1, "constant"),
        (lambda n: n - 1, "n"),
        (lambda n: 2 * n * n + 4 * n, "n²"),
        (lambda n: n * (n - 1) // 2, "n²"),
        (lambda n: 10_000 * n + n * n, "n²"),  # the square is less than 1 % at the largest size
        (lambda n: n**3 + 5, "n³"),
    ],
)
def test_a_polynomial_is_found_exactly(formula: Callable[[int], int], law: str) -> None:
    growth = exactly(formula, (4, 8, 16, 32, 64))
    assert growth.law == law
    assert growth.estimate(TARGET) == (*[formula(TARGET)] * 3, True)


@pytest.mark.parametrize(
    ("truth", "law"),
    [
        (lambda n: 3 * math.log2(n) + 1, "log n"),
        (lambda n: math.log2(n / 8), "log n"),
        (lambda n: n**0.5, "n^0.5"),
        (lambda n: n * math.log2(n) + n, "n log n"),
        (lambda n: n * math.log2(n) + 50 * n, "n log n"),
        (lambda n: n**1.5, "n^1.5"),
        (lambda n: 0.2 + n * n * math.log2(n), "n² log n"),
        (lambda n: n + 1e-6 * n**2.5, "n^2.5"),
        (lambda n: 100 / n, "n^-1"),
        (lambda n: 5.0 if n > MIDDLE else 1.0, "constant"),
        (lambda n: n * (5.0 if n > MIDDLE else 1.0), "n"),
        (lambda n: 0.01 * n + (1e-4 * n * n if n > MIDDLE else 0), "n²"),
        (lambda n: n / 7000 if n > MIDDLE else 0.0, "n"),
        (lambda n: max(0, n - 300), "n"),
    ],
)
def test_other_formulas_are_continued(truth: Truth, law: str) -> None:
    growth = exactly(truth)
    low, value, high, is_supported = growth.estimate(TARGET)
    assert (growth.law, is_supported) == (law, True)
    assert value == pytest.approx(truth(TARGET), rel=1e-4)
    assert low <= value <= high < 2 * low


def test_a_count_that_follows_no_formula_exactly_has_a_range() -> None:
    def key_bytes(n: int) -> int:
        return sum(len(f"address/of/rank/{rank}") for rank in range(n))

    growth = exactly(key_bytes)
    low, _, high, is_supported = growth.estimate(TARGET)
    assert (growth.law, is_supported) == ("n", True)
    assert low < key_bytes(TARGET) < high and width(growth) > 0


@pytest.mark.parametrize(
    "values",
    [(1, 1, 1, 2, 40), (5, 1, 7, 2, 9), (0, 0, 0, 0, 3), (1, 1, 1, 1, 5), (1, 4, 16, 64, 128)],
)
def test_an_irregular_amount_is_not_supported(values: tuple[int, ...]) -> None:
    growth = fit_growth(dict(zip(SIZES, values, strict=True)), noise=None)
    low, _, high, is_supported = growth.estimate(TARGET)
    assert not is_supported and high > 3 * low


def test_the_smallest_sizes_may_stray_from_the_law() -> None:
    # These are the simulated times of a program in which each rank gets every address.
    growth = fit_growth({4: 0.001428, 8: 0.003511, 16: 0.01265, 32: 0.04856, 64: 0.1911}, None)
    low, _, high, is_supported = growth.estimate(128)
    assert growth.law == "n²" and is_supported and low < 0.759 < high


def test_whole_numbers_that_match_a_formula_by_chance_are_not_exact() -> None:
    """For each rank, the last three sizes have 8, 11 and 14, as a logarithm would."""

    def count(n: int) -> int:
        return 3 * n + n * math.isqrt(n)

    low, _, high, _ = exactly(count, (8, 16, 32, 64, 128)).estimate(TARGET)
    assert low < count(TARGET) < high


@pytest.mark.full
def test_no_value_without_noise_is_supported_and_far_off() -> None:
    scores = growing.score(growing.our_answer, seed=1, noise="no noise")
    for family in growing.FAMILIES:
        assert (scores[family, "misleading"], scores[family, "range"]) == (0, 1), family
        # A faster term that only the last size has looks like a jump.
        assert scores[family, "value"] == 1 or family == "threshold at the last size", family


@pytest.mark.parametrize(
    ("truth", "formula"),
    [
        (lambda n: 3.0, "1"),
        (lambda n: 1e-9 * n * n + 2e-5 * n, "n² + n"),
        (lambda n: 4.0 + 2e-5 * n, "1 + n"),
        (lambda n: 1e-3 * math.log2(n), "log n"),
        (lambda n: 5e-5 * n + 0.02, "n"),
        (lambda n: 0.0, ALL_ZERO),
        (lambda n: n % 3 * 4 + 1.0, NONE_FITS),
    ],
)
def test_the_formula_has_the_terms_that_matter_at_the_largest_size(
    truth: Truth, formula: str
) -> None:
    assert exactly(truth, (512, 1024, 2048, 4096, 8192, TARGET)).formula == formula


def test_two_sizes_give_no_law() -> None:
    growth = fit_growth({8: 64, 16: 256}, noise=None)
    assert (growth.law, growth.estimate(TARGET).is_supported) == (NOT_ENOUGH_SIZES, False)


def test_a_line_that_is_no_longer_reached_counts_nothing_at_the_target() -> None:
    assert fit_growth({8: 3, 16: 1, 32: 0}, noise=None).at(TARGET) == 0


@pytest.mark.parametrize(
    ("by_size", "factor"),
    [
        ({64: 9.0, 128: 3.0, 256: 5.0, 512: 9.0, 1024: 17.0}, 33 / 17),  # 1 + n, from 128 on
        ({256: 5.0, 512: 0.0, 1024: 10.0}, 2**0.5),
        ({256: 1.0, 512: 1e-9, 1024: 1.0}, 8.0),  # a guess is no faster than n³
        ({256: 5.0, 1024: 1.0}, 1.0),
        ({1024: 3.0}, 2.0),
        ({1024: 0.0}, 1.0),
    ],
)
def test_a_simulated_time_is_continued(by_size: dict[int, float], factor: float) -> None:
    assert growth_factor(by_size)(2048) == pytest.approx(factor)


# -- with noise


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "law", [pytest.param(law, marks=() if law in ("n", "n²") else pytest.mark.full) for law in LAWS]
)
@pytest.mark.parametrize("constant", [0.0, 0.1, 1.0])
def test_law_and_exponent_are_recovered(law: str, constant: float) -> None:
    fits = [fit_growth(noisy(of_law(law, constant), seed), MEASURED) for seed in range(20)]
    assert sum(growth.law == law for growth in fits) >= 14
    assert sum(law in {order.law for order in growth.orders} for growth in fits) >= 19
    exponents = [growth.exponent for growth in fits if growth.exponent is not None]
    assert sum(low <= growing.slope(law, SIZES) <= high for _, low, high in exponents) >= 18


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("truth", "power"),
    [
        (lambda n: (n / MIDDLE) ** 1.5, 1.5),
        (lambda n: (n / MIDDLE) ** 0.5, 0.5),
        (lambda n: (n / MIDDLE) ** 3, 3),
        (lambda n: 5.0 if n > MIDDLE else 1.0, 0),
        (lambda n: n * (5.0 if n > MIDDLE else 1.0), 1),
        (lambda n: n / MIDDLE + (n / MIDDLE) ** 2, 2),
    ],
)
def test_powers_steps_and_sums_are_recognized(truth: Truth, power: float) -> None:
    fits = [fit_growth(noisy(truth, seed), MEASURED) for seed in range(20)]
    assert sum(abs(growth.order.power - power) < 0.15 for growth in fits) >= 16
    ranges = [growth.estimate(TARGET) for growth in fits]
    assert sum(each.low <= truth(TARGET) <= each.high for each in ranges) >= 18


def test_laws_that_look_the_same_are_all_reported() -> None:
    growth = fit_growth(noisy(of_law("n", 2.0), seed=3, repeats=1), MEASURED)
    assert {"n", "n log n"} <= {order.law for order in growth.orders}
    values = [growth.at(TARGET), *(value_at(TARGET) for value_at in growth.alternatives.values())]
    assert max(values) > 1.3 * min(values)


def test_few_sizes_and_zeros_have_no_law() -> None:
    assert fit_growth(dict.fromkeys(SIZES[:4], 1.0), MEASURED).law == NOT_ENOUGH_SIZES
    assert fit_growth({n: [0.0, 0.0] for n in SIZES}, MEASURED).law == ALL_ZERO
    assert fit_growth({n: float(n == 2048) for n in SIZES}, MEASURED).law == NONE_FITS
    assert fit_growth({n: float(n < 2048) for n in SIZES}, MEASURED).law == NONE_FITS


def test_a_measured_zero_at_the_largest_size_is_not_exact() -> None:
    low, _, high, is_supported = fit_growth(
        {n: 0.01 * (n < 2048) for n in SIZES}, CPU_TIME
    ).estimate(TARGET)
    assert low < high and not is_supported


def test_a_stored_sum_survives_timers_that_were_rounded_to_zero() -> None:
    by_size = dict(zip(SIZES, (0, 0, 0.01, 0.02, 0.04), strict=True))
    factors = fit_sum(by_size, CPU_TIME, (ONE, LINEAR, QUADRATIC))
    at_largest = sum(factor * order.at(2048) for order, factor in factors.items())
    assert at_largest == pytest.approx(0.04, rel=0.5)


def test_the_order_of_sizes_does_not_matter() -> None:
    by_size = noisy(of_law("n²", 0.1), seed=5, repeats=2)
    there, back = (
        fit_growth(by_size, MEASURED),
        fit_growth(dict(reversed(by_size.items())), MEASURED),
    )
    assert (there.exponent, there.orders) == (back.exponent, back.orders)


@pytest.mark.ci
def test_few_samples_give_a_wider_interval() -> None:
    """The counts grow as n, from 20, which is 22 % off, to 320."""
    counted = [
        {n: float(np.random.default_rng([seed, n]).poisson(20 * n / SIZES[0])) for n in SIZES}
        for seed in range(40)
    ]
    fits = [fit_growth(by_size, MEASURED._replace(quantum=1.0)) for by_size in counted]
    assert sum(LINEAR in growth.orders for growth in fits) >= 36
    assert sum(growth.exponent.low <= 1 <= growth.exponent.high for growth in fits) >= 36
    expected = {n: 20 * n / SIZES[0] for n in SIZES}
    few, many = (fit_growth(expected, MEASURED._replace(quantum=each)) for each in (1.0, 0.01))
    assert width(few) > 1.5 * width(many)


def test_counted_samples_may_be_zero_at_small_sizes() -> None:
    draws, quantum = np.random.default_rng(1), 0.001
    sizes = (256, 1024, 2048, 4096, 8192, 16384)
    counted = {n: list(draws.poisson(4e-10 * n**2 / quantum, 3) * quantum) for n in sizes}
    assert not any(counted[256])
    growth = fit_growth(counted, CPU_TIME._replace(quantum=quantum))
    assert growth.law == "n²"
    assert growth.at(TARGET) == pytest.approx(4e-10 * TARGET**2, rel=0.25)


def test_hidden_noise_widens_the_range() -> None:
    """This is a server's CPU at few ranks, once each, and 30 % off."""
    values = dict(zip(SIZES, (0.011, 0.009, 0.017, 0.013, 0.026), strict=True))
    unclear = fit_growth(values, MEASURED).estimate(TARGET)
    assert unclear.high > 30 * unclear.low and not unclear.is_supported
    clear = fit_growth(noisy(of_law("n", 1), seed=1), MEASURED).estimate(TARGET)
    assert clear.low < clear.high < 3 * clear.low and clear.is_supported


def test_values_that_are_measured_never_get_an_exact_answer() -> None:
    growth = fit_growth({n: [3.0 * n] * 3 for n in SIZES}, MEASURED)
    low, value, high, _ = growth.estimate(TARGET)
    assert low < value == pytest.approx(3.0 * TARGET) and value < high < 2 * low
    assert width(growth) > 0


@pytest.mark.ci
@pytest.mark.parametrize(
    ("truth", "law"),
    [(lambda n: 0.03 + 4e-5 * n, "n"), (lambda n: 4e-6 * n + 1e-9 * n**2, "n²")],
)
def test_noisy_cpu_gives_the_growth_and_a_range_that_covers(truth: Truth, law: str) -> None:
    sizes = (1024, 2048, 4096, 8192, 16384)
    fits = [fit_growth(noisy(truth, seed, 3, 0.15, sizes), CPU_TIME) for seed in range(40)]
    ranges = [growth.estimate(TARGET) for growth in fits]
    assert sum(growth.law == law for growth in fits) >= 36
    assert sum(each.low <= truth(TARGET) <= each.high for each in ranges) >= 32
    assert np.median([each.high / each.low for each in ranges]) < 3


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("power", range(4))
def test_a_whole_power_survives_a_busy_machine(power: int) -> None:
    draws = random.Random(power)
    for _ in range(25):
        by_size = {n: n**power * draws.uniform(1.0, 1.25) for n in (8, 16, 32, 64, 128)}
        growth = fit_growth(by_size, CPU_TIME)
        assert growth.order == Order(power)
        assert growth.at(TARGET) == pytest.approx(1.125 * TARGET**power, rel=0.25)


def test_memory_that_first_fills_freed_space_is_not_taken_for_quadratic() -> None:
    growth = fit_growth({n: 64 * n - 1950 for n in (32, 64, 128, 256)}, ALLOCATED)
    assert growth.order == LINEAR
    assert growth.at(TARGET) == pytest.approx(64 * TARGET, rel=0.01)


def test_page_faults_at_the_largest_size_do_not_raise_the_power() -> None:
    measured_us = {64: 33.1, 128: 120.0, 256: 504.5, 512: 5190.4}  # of filling 8 n² bytes
    assert fit_growth(measured_us, CPU_TIME).order == QUADRATIC


def test_a_caller_can_rule_out_faster_growth() -> None:
    assert fit_growth({n: n**2 for n in SIZES}, CPU_TIME, fastest=LINEAR).order <= LINEAR


def test_a_stored_sum_has_only_the_given_terms_and_subtracts_none() -> None:
    orders = (ONE, LINEAR, QUADRATIC)
    factors = fit_sum({n: 0.05 + 2e-4 * n + 3e-7 * n**2 for n in SIZES}, MEASURED, orders)
    assert factors == pytest.approx({ONE: 0.05, LINEAR: 2e-4, QUADRATIC: 3e-7})
    assert list(fit_sum({n: n**3 for n in SIZES}, MEASURED, orders)) == [QUADRATIC]


@pytest.mark.ci
@given(
    by_size=st.dictionaries(
        st.sampled_from([1, 2, 3, 8, 9, 100, 128, 1000, 4096, TARGET]),
        st.lists(st.sampled_from(ODD_VALUES), min_size=1, max_size=3),
    ),
    noise=st.sampled_from([None, MEASURED, ALLOCATED, CPU_TIME._replace(quantum=0.004)]),
    fastest=st.sampled_from([None, LINEAR]),
)
@settings(max_examples=60, deadline=None)
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_any_values_get_an_ordered_range(
    by_size: dict[int, list[float]], noise: Noise | None, fastest: Order | None
) -> None:
    growth = fit_growth(by_size, noise, fastest=fastest)
    for n in (5, TARGET):
        low, value, high, _ = growth.estimate(n)
        assert 0 <= low <= value <= high < math.inf
    assert growth.exponent is None or growth.exponent.low <= growth.exponent.high


@pytest.mark.full
def test_laws_and_intervals_hold_over_many_series() -> None:
    """These are the series of `tests/interop/test_growth_laws.py`, four times over."""
    fits = [(each, fit_growth(each.by_size, MEASURED)) for each in growing.series(seed=2, times=4)]
    of_one_law = [pair for pair in fits if pair[0].kind in LAWS]
    assert np.mean([is_right(*pair) for pair in of_one_law]) >= 0.8
    assert np.mean([is_among(*pair) for pair in of_one_law]) >= 0.95
    assert np.mean([is_right(*pair) for pair in fits if pair[0].kind not in LAWS]) >= 0.8
    assert np.mean([is_covered(*pair) for pair in fits if pair[0].exponent is not None]) >= 0.9


@pytest.mark.full
@pytest.mark.parametrize(("repeats", "noise"), [(5, 0.05), (1, 0.05), (3, 0.2)])
def test_the_range_covers_the_truth(repeats: int, noise: float) -> None:
    """The target has 16 to 64 times as many ranks as were measured."""
    covered, exponents = [], []
    for case in growing.series(seed=3, repeats=repeats, noise=noise):
        growth = fit_growth(case.by_size, MEASURED)
        low, value, high, _ = growth.estimate(growing.TARGET)
        assert low <= value <= high
        covered.append(0.97 * low <= case.at_target <= 1.03 * high)
        if case.exponent is not None:
            exponents.append(is_covered(case, growth))
    assert np.mean(covered) >= 0.9
    assert np.mean(exponents) >= 0.9
