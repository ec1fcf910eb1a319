"""How much of the budget the run of the target gets, for runs whose course is given."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.scaling.profile.causes.measure.allowance import EVENTS, Allowance, Expectation
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Request, Status
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.sim.causes.trail import Line

BUDGET_S, GIB = 300, 2**30
LOOP, OTHER_LOOP = Line("main.py", 20, "check"), Line("main.py", 30, "sort")
QUICK = Expectation(cpu_s=20, least_cpu_s=20, work={"main.py:5": 1000, "main.py:9": 1000})
TOO_SLOW = replace(QUICK, cpu_s=500, least_cpu_s=500)
Course = Callable[[int], Status]


def follow(expected: Expectation, course: Course) -> tuple[int, Allowance, list[float]]:
    """Return the CPU second in which a run is stopped, its allowance, and its progress."""
    request = Request(
        spec=ProfileSpec(n=(8,), target=98304),
        n=98304,
        max_cpu_s=BUDGET_S,
        max_bytes=8 * GIB,
        search_path=[],
    )
    allowance, shares, cpu_s = Allowance(request, expected), [], 1
    while allowance.allows(cpu_s, course(cpu_s)):
        shares.append(allowance.share_done)
        cpu_s += 1
    return cpu_s, allowance, shares


def calls(at_5: float, at_9: float) -> Status:
    sites = [
        ProgramCall(file="main.py", line=line, function="main", operation="get", calls=int(count))
        for line, count in ((5, at_5), (9, at_9))
    ]
    return Status(calls=sites)


def steady(total_s: int) -> Course:
    return lambda cpu_s: calls(1000 * cpu_s / total_s, 1000 * cpu_s / total_s)


def computing(line: Line) -> Course:
    """Return a run in which one rank computes from the 20th second on."""
    return lambda cpu_s: Status(turn_s=max(0, cpu_s - 20), busy=(line,))


@pytest.mark.parametrize("expected", [QUICK, TOO_SLOW])
def test_a_run_that_will_finish_goes_on_whatever_was_predicted(expected: Expectation) -> None:
    stopped_s, _, _ = follow(expected, steady(total_s=280))
    assert stopped_s == BUDGET_S


def test_a_formation_is_followed_by_its_events() -> None:
    expected = replace(TOO_SLOW, work={EVENTS: 2800})
    assert follow(expected, lambda cpu_s: Status(events=10 * cpu_s))[0] == BUDGET_S


def test_a_run_that_is_too_slow_gets_only_a_share() -> None:
    stopped_s, allowance, _ = follow(TOO_SLOW, steady(total_s=600))
    assert stopped_s == BUDGET_S / 5 + 1
    assert allowance.reason is not None and "too slow for --budget 300s" in allowance.reason


def test_a_run_that_skips_its_computation_is_not_expected_to_do_it() -> None:
    expected = replace(TOO_SLOW, skipping_cpu_s=50)
    assert follow(expected, lambda _: Status(is_skipping=True))[0] == BUDGET_S


def test_more_calls_than_expected_at_one_line_are_no_progress() -> None:
    stopped_s, _, shares = follow(QUICK, lambda cpu_s: calls(100 * cpu_s, 0))
    assert stopped_s == 0.4 * BUDGET_S + 1
    assert shares == sorted(set(shares)) and shares[-1] < 0.9


def test_a_loop_that_is_predicted_not_to_finish_gets_a_quarter_of_the_budget() -> None:
    expected = replace(QUICK, cpu_s=354, least_cpu_s=354, computing_s={LOOP: 334})
    assert follow(expected, computing(LOOP))[0] == 20 + BUDGET_S / 4 + 1


def test_a_long_loop_that_can_finish_gets_its_time() -> None:
    expected = replace(QUICK, cpu_s=170, least_cpu_s=170, computing_s={LOOP: 150})
    assert follow(expected, computing(LOOP))[0] > 20 + 150
    stopped_s, allowance, _ = follow(expected, computing(OTHER_LOOP))
    assert (stopped_s, allowance.reason) == (20 + BUDGET_S / 4 + 1, None)


@pytest.mark.parametrize(("own_bytes", "is_stopped"), [(70 * GIB, True), (4 * GIB, False)])
def test_a_run_that_will_not_fit_is_stopped_before_it_fills_the_memory(
    own_bytes: int, is_stopped: bool
) -> None:
    expected = replace(QUICK, own_bytes=own_bytes, least_own_bytes=own_bytes)
    stopped_s, allowance, _ = follow(expected, lambda s: Status(rss_bytes=min(s, 6) * GIB))
    assert (stopped_s == 3, allowance.lacks_memory) == (is_stopped, is_stopped)
