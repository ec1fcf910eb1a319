"""Sums of terms are recovered from noisy values, and noise is not taken for faster growth."""

from collections.abc import Callable

import numpy as np
import pytest

from emucoll.harness.results.analysis.growth_terms import fit_terms

SIZES, TARGET = (1024, 2048, 4096, 8192, 16384), 98304
Truth = Callable[[int], float]


def noisy(truth: Truth, noise: float, seed: int, repeats: int = 3) -> dict[int, list[float]]:
    random = np.random.default_rng(seed)
    return {n: list(truth(n) * random.lognormal(0, noise, repeats)) for n in SIZES}


@pytest.mark.parametrize(
    ("truth", "law"),
    [
        (lambda n: 0.05, "constant"),
        (lambda n: 0.05 + 4e-5 * n, "n"),
        (lambda n: 3e-9 * n**2, "n²"),
        (lambda n: 0.01 + 2e-5 * n + 3e-9 * n**2, "n²"),
        (lambda n: 2e-5 * n + 1e-12 * n**3, "n³"),
    ],
)
def test_exact_values_give_their_terms(truth: Truth, law: str) -> None:
    fit = fit_terms(noisy(truth, noise=0.0, seed=0))
    assert fit.best.law == law
    assert fit.at(TARGET).value == pytest.approx(truth(TARGET), rel=1e-6)


@pytest.mark.parametrize(
    ("truth", "law"),
    [(lambda n: 0.03 + 4e-5 * n, "n"), (lambda n: 4e-6 * n + 1e-9 * n**2, "n²")],
)
def test_noisy_values_give_the_growth_and_a_range_that_covers(truth: Truth, law: str) -> None:
    fits = [fit_terms(noisy(truth, noise=0.15, seed=seed)) for seed in range(40)]
    ranges = [fit.at(TARGET) for fit in fits]
    assert sum(fit.best.law == law for fit in fits) >= 36
    assert sum(low <= truth(TARGET) <= high for low, _, high in ranges) >= 32
    assert np.median([high / low for low, _, high in ranges]) < 3


def test_counted_samples_may_be_zero_at_small_sizes() -> None:
    random, quantum = np.random.default_rng(1), 0.001
    counted = {n: list(random.poisson(4e-10 * n**2 / quantum, 3) * quantum) for n in SIZES}
    counted[256] = [0.0, 0.0, 0.0]
    fit = fit_terms(counted, quantum)
    assert fit.best.law == "n²"
    assert fit.at(TARGET).value == pytest.approx(4e-10 * TARGET**2, rel=0.25)


def test_only_the_given_terms_are_candidates() -> None:
    cubic = noisy(lambda n: 1e-12 * n**3, noise=0.0, seed=0)
    assert fit_terms(cubic, faster_terms=["n²"]).best.law == "n²"


@pytest.mark.parametrize("values", [(0, 0, 0, 0, 0), (5, 4, 3, 2, 1), (0, 0, 7, 0, 0)])
def test_values_that_do_not_grow_are_constant(values: tuple[int, ...]) -> None:
    fit = fit_terms({n: [value] for n, value in zip(SIZES, values, strict=True)})
    low, value, high = fit.at(TARGET)
    assert fit.best.law == "constant"
    assert 0 <= low <= value <= min(high, max(values))
