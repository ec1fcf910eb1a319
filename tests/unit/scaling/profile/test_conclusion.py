"""The ranking, the summary and the rule for "undecided", which all workloads share."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from emucoll.harness.report.text import render_summary
from emucoll.harness.results.analysis.growth import CPU_TIME
from emucoll.harness.scaling.estimate.fits import growth_at_end
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.costs import Costs, JobCost, Place, Quantity, sum_times
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.tables import profile_tables

SIZES, TARGET = (100, 200, 400, 800, 1600), 100_000
Truth = Callable[[int], float]


def cost(
    location: str,
    truth: Truth,
    users_line: str | None = None,
    resource: str = "wait",
    sizes: Sequence[int] = SIZES,
) -> JobCost:
    """Return a simulated wait, or a measured amount of another resource."""
    noise, kind = (None, "simulated") if resource == "wait" else (CPU_TIME, "measured")
    by_size = {n: [truth(n)] for n in sizes}
    amount = Quantity.fit(by_size, noise, TARGET, resource=resource, kind=kind, location=location)
    return JobCost(amount=amount, place=Place(location, user_location=users_line))


def linear(at_target: float) -> Truth:
    return lambda n: at_target * n / TARGET


def through(*values: float) -> Truth:
    return dict(zip(SIZES, values, strict=True)).__getitem__


def profile_of(*costs: JobCost) -> ProfileResult:
    result = ProfileResult(ok=False, spec=ProfileSpec(n=SIZES, target=TARGET, program="mine:main"))
    whole, amounts = sum_times(costs), [each.amount for each in costs]
    total_s = whole.value if whole.is_supported else None
    conclude(result, Costs(costs=costs, quantities=amounts, whole=whole, total_s=total_s))
    return result


def summary_of(result: ProfileResult) -> str:
    return " ".join(render_summary(build_report(result)).split())


def test_costs_are_added_up_by_the_users_line_before_they_are_ranked() -> None:
    result = profile_of(
        cost("lib.py:1", linear(40), "mine.py:1"),
        cost("lib.py:2", linear(30), "mine.py:2"),
        cost("lib.py:3", linear(25), "mine.py:2"),
    )
    assert [each.location for each in result.findings] == ["lib.py:2", "lib.py:3", "lib.py:1"]
    assert "mine.py:2 leads to, it takes about 55 s" in summary_of(result)


def test_the_summary_has_each_cost_above_a_quarter() -> None:
    seconds = {"a.py:1": 42, "b.py:1": 30, "c.py:1": 26, "d.py:1": 2}
    summary = summary_of(profile_of(*(cost(line, linear(s)) for line, s in seconds.items())))
    assert [line for line in seconds if line in summary] == ["a.py:1", "b.py:1", "c.py:1"]


def test_the_summary_has_the_users_largest_line_however_small_it_is() -> None:
    summary = summary_of(
        profile_of(
            cost("theirs.py:1", linear(100)),
            cost("mine.py:1", linear(0.1), "mine.py:1"),
            cost("mine.py:2", linear(0.2), "mine.py:2"),
        )
    )
    assert "the largest cost of your own code" in summary
    assert "mine.py:2" in summary and "mine.py:1" not in summary


@pytest.mark.parametrize(("gibibytes", "first"), [(1, "wait"), (2, "memory")])
def test_a_gibibyte_counts_as_a_minute(gibibytes: int, first: str) -> None:
    memory = cost("b.py:1", linear(gibibytes * 2**30), resource="memory")
    result = profile_of(cost("a.py:1", linear(90)), memory)
    assert result.verdict is not None and result.verdict.resource == first
    assert "a.py:1" in summary_of(result) and "b.py:1" in summary_of(result)


def test_only_an_exact_figure_has_a_range_without_width() -> None:
    result = profile_of(cost("a.py:1", linear(9)), cost("b.py:1", linear(8), resource="cpu"))
    exact, measured = ((each.at_target_low, each.at_target_high) for each in result.findings)
    assert exact[0] == exact[1] == pytest.approx(9)
    assert measured[0] < 8 < measured[1] and result.findings[1].low < 1 < result.findings[1].high
    assert result.whole_low_s < 17 < result.whole_high_s


ERRATIC = through(0.0001, 0.0002, 0.001, 0.001, 0.006)
"""No law fits this. Its last slope leads to about 260 s, and one power less to 4 s."""


@pytest.mark.parametrize(("rival_s", "verdict"), [(1, "odd.py:1"), (50, None), (900, "even.py:1")])
def test_a_cost_without_a_fit_leaves_the_answer_open_only_if_it_may_or_may_not_lead(
    rival_s: float, verdict: str | None
) -> None:
    result = profile_of(cost("odd.py:1", ERRATIC), cost("even.py:1", lambda n: rival_s))
    assert (result.verdict and result.verdict.location, result.ok) == (verdict, verdict is not None)
    (odd,) = (each for each in result.findings if each.location == "odd.py:1")
    assert (odd.law, odd.at_target, result.total_at_target_s) == ("none fits", None, None)


def test_microseconds_of_noise_do_not_dispute_the_lead_of_a_cost_without_a_fit() -> None:
    """A barrier polls, and the last two times of the loop around its requests suggest n³."""
    polls = cost("a.py:1", through(0.0015, 0.003, 0.006, 0.025, 0.1))
    seconds = {800: 1e-5, 1600: 8e-5}
    loop = Quantity.of(seconds, growth_at_end(seconds), TARGET, resource="cpu")
    loop = replace(loop, at_target=loop.at_target._replace(low=0.0, is_supported=False))
    result = profile_of(polls, JobCost(amount=loop, place=Place("a.py:2")))
    assert result.verdict is not None and result.verdict.location == "a.py:1"


def test_a_cost_that_jumps_about_does_not_decide_by_its_last_slope() -> None:
    assert not profile_of(cost("a.py:1", through(7, 2, 9, 1, 8)), cost("b.py:1", linear(49))).ok


def test_a_cost_that_has_reached_its_limit_is_not_continued() -> None:
    result = profile_of(cost("a.py:1", lambda n: min(n, 800) / 80), cost("b.py:1", linear(49)))
    assert result.verdict is not None and result.verdict.location == "b.py:1"
    assert "a.py:1" in summary_of(result)  # since it leaves the total open


def test_a_cost_without_a_fit_is_not_hidden_by_the_memory_of_another_line() -> None:
    memory = cost("mine.py:1", linear(20 * 2**30), "mine.py:1", resource="memory")
    wait = cost("mine.py:1", lambda n: 50, "mine.py:1")
    assert not profile_of(memory, wait, cost("odd.py:1", ERRATIC)).ok


def test_a_measured_cost_that_rises_only_at_the_largest_size_may_be_noise() -> None:
    spike = cost("a.py:1", through(0.1, 0.1, 0.1, 0.1, 3.0), resource="cpu")
    result = profile_of(spike, cost("b.py:1", linear(2)))
    assert result.verdict is None and result.error is not None
    assert "a.py:1" in str(result.error.evidence)


def sampled(function: str, *milliseconds: float) -> JobCost:
    """Return a function's CPU time at 512 to 8,192 ranks, with one sample for each millisecond."""
    by_size = {512 * 2**step: [value / 1000] for step, value in enumerate(milliseconds)}
    amount = Quantity.fit(by_size, CPU_TIME._replace(quantum=0.001), TARGET, resource="cpu")
    return JobCost(amount=amount, place=Place(function))


def disturbed_ring_check() -> JobCost:
    """Return real times of NCCL 2.22's quadratic loop. A busy machine slowed the middle sizes."""
    return sampled("ncclBuildRings", 2.0, 7.2, 27.4, 88.7, 203.8)


@pytest.mark.parametrize("largest_ms", [200, 220])  # below and above the loop at 8,192 ranks
def test_a_linear_cost_does_not_win_because_a_quadratic_one_is_noisy(largest_ms: float) -> None:
    sockets = sampled("socketProgressOpt", 16.3, 37.9, 69.0, 106.9, largest_ms)
    result = profile_of(disturbed_ring_check(), sockets)
    assert result.verdict is None and result.error is not None
    assert "ncclBuildRings may be the largest" in str(result.error.evidence)


def test_a_noisy_cost_leaves_the_verdict_to_one_that_it_cannot_reach() -> None:
    memory = cost("a.py:1", linear(20 * 2**30), resource="memory")
    result = profile_of(disturbed_ring_check(), memory)
    assert result.verdict is not None and result.verdict.location == "a.py:1"


def test_two_sizes_decide_nothing() -> None:
    result = profile_of(cost("a.py:1", linear(50), sizes=SIZES[:2]))
    assert result.error is not None and "Only 100 and 200 ranks" in str(result.error.evidence)


def test_a_figure_that_is_extrapolated_from_measurements_is_not_called_measured() -> None:
    result = profile_of(cost("mine.py:5", linear(100), resource="cpu"))
    assert result.spec is not None and result.findings[0].kind == "measured"
    findings = profile_tables(result, result.spec)[0]
    assert findings is not None and [row[-1] for row in findings.rows] == ["projected"]
