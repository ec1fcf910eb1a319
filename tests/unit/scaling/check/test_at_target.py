"""The gates on two profiles, and the picture of their difference."""

import pytest

from emucoll.harness.scaling.check.at_target import (
    COMPUTATION,
    MEMORY,
    WAITING,
    Profiles,
    blame_cause,
    judge_profiles,
)
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.target_flame_graph import difference_svg
from tests.unit.scaling.profile.small_profiles import small_profile, source_at

HEALTHY = "examples.find_neighbours:fixed"


def profile_of(name: str) -> ProfileResult:
    return small_profile(program=name if ":" in name else f"tests.planted.causes:{name}")


def gates_of(base: str, candidate: str) -> dict[str, GateResult]:
    profiles = Profiles("start-up", profile_of(base), profile_of(candidate))
    return {gate.metric: gate for gate in judge_profiles(profiles, "all")}


@pytest.mark.parametrize(
    ("name", "metric"),
    [
        ("hidden_loop", COMPUTATION),
        pytest.param("chain", WAITING, marks=pytest.mark.full),
        pytest.param("polling", WAITING, marks=pytest.mark.full),
        pytest.param("large_table", MEMORY, marks=pytest.mark.full),
    ],
)
def test_regression_fails_with_its_line(name: str, metric: str) -> None:
    gate = gates_of(HEALTHY, name)[metric]
    assert gate.verdict == "fail"
    assert source_at(gate.location).endswith(f"# {name}")
    assert "98,304 ranks" in str(gate.note)


def test_failed_time_gate_names_the_sleeper_and_not_those_that_wait() -> None:
    failed = GateResult(
        name="time", kind="projection", verdict="fail", metric="total_s", of="start-up",
        nranks=32, base=0.01, candidate=2.0, bound=0.011, unit="s", location="waiter.py:1",
    )  # fmt: skip
    profiles = Profiles("start-up", profile_of(HEALTHY), profile_of("hidden_loop"))
    assert "time.sleep(2)" in source_at(blame_cause(failed, profiles).location)


def test_improvement_and_unchanged_bottleneck_pass() -> None:
    for candidate in (HEALTHY, "hidden_loop"):
        assert {gate.verdict for gate in gates_of("hidden_loop", candidate).values()} == {"pass"}


def test_difference_shows_what_a_stack_took_in_the_base() -> None:
    svg = difference_svg(profile_of(HEALTHY), profile_of("hidden_loop"))
    assert svg is not None
    (tooltip,) = (line for line in svg.splitlines() if "<title>compute:" in line)
    assert "0 s in the base" in tooltip
