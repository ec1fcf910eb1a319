"""Worse, better, the same, or too noisy to tell."""

import numpy as np
import pytest

from emucoll.harness.results.schema import MetricKind
from emucoll.harness.scaling.compare.significance import compare_samples

DRAWS = np.random.default_rng(7)


def noisy(middle: float, spread: float, count: int = 8) -> list[float]:
    return (middle * DRAWS.lognormal(0.0, spread, count)).tolist()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("base", "candidate", "kind", "verdict"),
    [
        ([100.0] * 3, [100.0] * 3, "exact", "same"),
        ([100.0], [101.0], "exact", "worse"),
        ([100.0] * 2, [99.0] * 2, "exact", "better"),
        ([0.0], [0.0], "exact", "same"),
        ([0.0], [3.0], "exact", "worse"),
        ([1.0, 1.1, 0.9], [2.0, 2.1, 1.9], "cpu", "noise"),
        (noisy(1.0, 0.02), noisy(1.3, 0.02), "cpu", "worse"),
        (noisy(1.0, 0.02), noisy(0.7, 0.02), "cpu", "better"),
        (noisy(1.0, 0.01), noisy(1.0, 0.01), "cpu", "same"),
        (noisy(1.0, 0.01), noisy(1.05, 0.01), "time", "same"),
        (noisy(1.0, 0.5), noisy(1.1, 0.5), "time", "noise"),
    ],
)
def test_verdicts(
    base: list[float], candidate: list[float], kind: MetricKind, verdict: str
) -> None:
    found = compare_samples(base, candidate, kind, np.random.default_rng(1))
    assert found.verdict == verdict, found


@pytest.mark.full
def test_equal_samples_are_rarely_reported_as_different() -> None:
    """What does not differ is told apart in few cases, however noisy it is."""
    rng = np.random.default_rng(3)
    for spread in (0.03, 0.1, 0.3):
        results = [
            compare_samples(
                rng.lognormal(0, spread, 6).tolist(),
                rng.lognormal(0, spread, 6).tolist(),
                "cpu",
                rng,
            ).verdict
            for _ in range(300)
        ]
        assert sum(result in ("worse", "better") for result in results) <= 0.05 * len(results)


@pytest.mark.ci
def test_a_ratio_that_matters_is_found() -> None:
    rng = np.random.default_rng(3)
    results = [
        compare_samples(
            rng.lognormal(0, 0.05, 6).tolist(),
            rng.lognormal(np.log(1.25), 0.05, 6).tolist(),
            "cpu",
            rng,
        )
        for _ in range(200)
    ]
    assert sum(result.verdict == "worse" for result in results) >= 0.95 * len(results)
    inside = sum(
        result.low is not None and result.high is not None and result.low <= 1.25 <= result.high
        for result in results
    )
    assert inside >= 0.85 * len(results)
