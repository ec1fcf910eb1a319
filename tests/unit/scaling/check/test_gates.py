"""Gates, from values alone."""

import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import pytest

from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate, GateKind

SIZES = 128, 256, 512, 1024, 2048


def judged(
    gate: Gate, sizes: Mapping[int, tuple[Sequence[float], Sequence[float]]], in_pairs: bool = True
) -> GateResult:
    values = {n: Values(*value) for n, value in sizes.items()}
    return judge(gate, MetricSeries(gate.metrics[0], "", "ring", values, in_pairs))


def gate(kind: GateKind, metric: str = "ranks.messages", **bounds: object) -> Gate:
    return Gate(kind=kind, metrics=(metric,), **bounds)  # type: ignore[arg-type]


def test_one_message_more_a_rank_fails_and_one_less_passes() -> None:
    exact = gate("exact", above_base=0.0)
    for more, verdict in ((1, "fail"), (0, "pass"), (-1, "pass")):
        result = judged(exact, {n: ([6.0 * n], [(6.0 + more) * n]) for n in SIZES})
        assert result.verdict == verdict
        assert result.base is not None and result.candidate is not None
        assert result.candidate - result.base == more * (result.nranks or 0)


def test_the_failing_size_is_reported() -> None:
    result = judged(gate("exact", above_base=0.0), {8: ([8.0], [8.0]), 16: ([16.0], [17.0])})
    assert (result.verdict, result.nranks, result.bound, result.ratio) == (
        "fail",
        16,
        16.0,
        17 / 16,
    )


def test_of_several_runs_the_least_counts() -> None:
    """A retry adds to a count now and then."""
    result = judged(gate("exact", above_base=0.0), {8: ([9.0, 8.0], [10.0, 8.0])})
    assert result.verdict == "pass"


def test_a_bound_per_rank_needs_no_base() -> None:
    twice = gate("exact", per_rank=True, at_most=2.0)
    for value, verdict in ((2, "pass"), (2.01, "fail")):
        result = judged(twice, {n: ([], [value * n]) for n in SIZES})
        assert (result.verdict, result.base, result.bound) == (verdict, None, 2.0)
        assert result.name == "ranks.messages of ring, per rank"


def test_where_the_base_had_none_any_is_more() -> None:
    assert judged(gate("exact", above_base=0.0), {8: ([0.0], [1.0])}).verdict == "fail"


@pytest.mark.parametrize(
    ("power", "allowed", "verdict"),
    [(1, "n", "pass"), (2, "n", "fail"), (1, "n²", "pass"), (0, "constant", "pass"),
     (1, "constant", "fail"), (1, "log n", "fail")],
)  # fmt: skip
@pytest.mark.parametrize("metric", ["ranks.messages", "ranks.cpu_s"])
def test_growth(metric: str, power: int, allowed: str, verdict: str) -> None:
    draws = np.random.default_rng(3)
    noise = 0.0 if metric == "ranks.messages" else 0.02
    sizes = {
        n: ([], [(3.0 + 0.5 * n**power) * (1 + noise * draws.standard_normal()) for _ in range(4)])
        for n in SIZES
    }
    result = judged(gate("law", metric, grows=allowed), sizes)
    assert result.verdict == verdict, result
    assert result.bound == allowed


@pytest.mark.parametrize(
    ("count", "verdict"),
    [
        (lambda n: 1000 * n + n * n, "fail"),
        (lambda n: 50 * n + n * math.log2(n), "fail"),
        (lambda n: 3 * n + (n // 24) ** 2, "fail"),
        (lambda n: n * min(n, 64), "pass"),
        (lambda n: sum(len(f"address/{rank}") for rank in range(n)), "pass"),
    ],
    ids=["small-square", "small-logarithm", "rounded-square", "levels-off", "digits"],
)
def test_counts_that_are_nearly_linear(count: Callable[[int], float], verdict: str) -> None:
    sizes = {n: ([], [float(count(n))]) for n in (8, 16, 32, 64, 128)}
    assert judged(gate("law", grows="n"), sizes).verdict == verdict


def test_a_librarys_memory_that_just_leaves_its_floor_decides_nothing() -> None:
    measured_mib = {32: 9.33, 64: 9.20, 128: 9.33, 256: 9.36, 512: 11.0}
    sizes = {n: ([], [mib * 2**20] * 4) for n, mib in measured_mib.items()}
    result = judged(gate("law", "library.peak_rss_bytes", grows="n log n"), sizes)
    assert result.verdict == "inconclusive" and "larger" in result.note


def test_a_zero_metric_passes_a_growth_gate() -> None:
    assert judged(gate("law", grows="constant"), {n: ([], [0.0]) for n in SIZES}).verdict == "pass"
    cpu = gate("law", "ranks.cpu_s", grows="constant")
    assert judged(cpu, {n: ([], [0.0]) for n in SIZES}).verdict == "pass"


def measured(ratio: float, seed: int, pairs: int, noise: float = 0.055) -> GateResult:
    """As measured here: what the machine does to both is 10 times what it does to their ratio."""
    draws = np.random.default_rng(seed)
    speed = np.exp(0.5 * draws.standard_normal(pairs))
    base = speed * np.exp(noise / 2**0.5 * draws.standard_normal(pairs))
    candidate = ratio * speed * np.exp(noise / 2**0.5 * draws.standard_normal(pairs))
    return judged(gate("time", "store.cpu_s", above_base=0.07), {8: (list(base), list(candidate))})


def repeat_until_clear(ratio: float, seed: int, most: int = 15) -> str:
    """As a check goes: another pair, until it is clear."""
    for pairs in range(1, most + 1):
        result = measured(ratio, seed, pairs)
        if result.verdict != "inconclusive":
            break
    return result.verdict


@pytest.mark.ci
def test_a_slowdown_is_detected_and_noise_is_not() -> None:
    """Of 300 that take as long hardly one fails and few are left open; of 300 that take 15 % longer
    nearly all fail.
    """
    same = [repeat_until_clear(1.0, seed) for seed in range(300)]
    assert same.count("fail") <= 1
    assert same.count("inconclusive") <= 15
    slower = [repeat_until_clear(1.15, 1000 + seed) for seed in range(300)]
    assert slower.count("fail") >= 285


def test_few_runs_are_inconclusive() -> None:
    result = measured(2.0, 1, 3)
    assert (result.verdict, result.pairs, result.ratio) == ("inconclusive", 3, None)


def test_a_bound_in_seconds_without_a_base() -> None:
    second = gate("time", "total_s", at_most=1.0)
    assert judged(second, {8: ([], [0.5, 0.55, 0.6, 0.5])}).verdict == "pass"
    assert judged(second, {8: ([], [1.5, 1.55, 1.6, 1.5])}).verdict == "fail"


def test_a_stored_base_is_not_taken_in_pairs() -> None:
    seconds = gate("time", "rss_bytes_per_rank", above_base=0.01)
    same = {8: ([100.0, 100.1, 99.9, 100.0], [100.1, 100.0, 99.9, 100.0, 100.1])}
    assert judged(seconds, same, in_pairs=False).verdict == "pass"
    more = {8: ([100.0, 100.1, 99.9, 100.0], [103.1, 103.0, 102.9, 103.0, 103.1])}
    assert judged(seconds, more, in_pairs=False).verdict == "fail"


def test_a_time_gate_with_a_base_of_zero() -> None:
    """A base without a store has made 0 requests."""
    requests = gate("time", "store.requests", above_base=0.1)
    assert judged(requests, {8: ([0.0], [0.0])}).verdict == "pass"
    assert judged(requests, {8: ([0.0], [24.0])}).verdict == "fail"


def test_counts_that_differ_in_small_jobs_are_judged_and_not_called_noisy() -> None:
    """Each rank reads the keys of its host's ranks, of which a job of 4 has fewer."""
    sizes = {n: ([], [float(6 * n + 2 * min(n, 8) * n + 4)]) for n in (4, 8, 16, 32, 64)}
    assert judged(gate("law", "ranks.requests", grows="n"), sizes).verdict == "pass"
    erratic = dict(
        zip(SIZES, (([], [value]) for value in (9.0, 2.0, 30.0, 7.0, 90.0)), strict=True)
    )
    assert judged(gate("law", "ranks.requests", grows="n"), erratic).verdict == "fail"


@pytest.mark.parametrize(
    ("base_power", "power", "verdict"), [(0, 1, "pass"), (1, 2, "fail"), (2, 2, "pass")]
)
def test_growth_may_be_that_of_the_base_or_linear(
    base_power: int, power: int, verdict: str
) -> None:
    sizes = {n: ([float(n**base_power)], [3.0 * n**power]) for n in SIZES}
    assert judged(gate("law", grows="base"), sizes).verdict == verdict
