"""The gates on two profiles, and the picture of their difference."""

import pytest
from msgspec.structs import replace

from emucoll.harness.scaling.check.decide.endings import FAILURES, judge_failures, judge_unfinished
from emucoll.harness.scaling.check.decide.profile_gates import (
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
from tests.unit.scaling.profile.small_profiles import profile_with_target, small_profile, source_at

HEALTHY = "examples.find_neighbours:fixed"
LARGE = 8192
"""A size at which the hidden loop has many samples."""


def profile_of(name: str, **sizes: int) -> ProfileResult:
    return small_profile(program=name if ":" in name else f"tests.planted.causes:{name}", **sizes)


def gates_of(base: str, candidate: str, **sizes: int) -> dict[str, GateResult]:
    profiles = Profiles("start-up", profile_of(base, **sizes), profile_of(candidate, **sizes))
    return {gate.metric: gate for gate in judge_profiles(profiles, "all")}


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "size", "metric"),
    [
        ("hidden_loop", LARGE, COMPUTATION),
        pytest.param("chain", 32, WAITING, marks=pytest.mark.full),
        pytest.param("polling", 1024, WAITING, marks=pytest.mark.full),
        pytest.param("large_table", 32, MEMORY, marks=pytest.mark.full),
    ],
)
def test_regression_fails_with_its_line(name: str, size: int, metric: str) -> None:
    gate = gates_of(HEALTHY, name, max_size=size)[metric]
    assert gate.verdict == "fail", gate.note
    assert source_at(gate.location).endswith(f"# {name}")
    assert "98,304 ranks" in str(gate.note)


@pytest.mark.ci
def test_the_computation_that_has_risen_is_blamed_and_not_the_longest() -> None:
    profile = profile_of("hidden_loop", max_size=LARGE)
    computation = next(finding for finding in profile.findings if finding.resource == "cpu")

    computation = replace(computation, at_target_low=None, at_target_high=None)

    def with_lines(**seconds: float) -> ProfileResult:
        findings = [
            replace(computation, source_line=name, location=f"{name}.py:1", at_target=line_s)
            for name, line_s in seconds.items()
        ]
        return replace(profile, findings=findings, figures=findings)

    # Measured time has to triple before the gate fails.
    base = with_lines(old=1000.0)
    candidate = with_lines(old=1000.0, first=800.0, second=950.0, third=900.0)
    gates = {gate.metric: gate for gate in judge_profiles(Profiles("", base, candidate), "all")}
    assert (gates[COMPUTATION].verdict, gates[COMPUTATION].location) == ("fail", "second.py:1")


@pytest.mark.full
def test_failed_time_gate_names_the_sleeper_and_not_those_that_wait() -> None:
    failed = GateResult(
        name="time", kind="projection", verdict="fail", metric="total_s", of="start-up",
        nranks=32, base=0.01, candidate=2.0, bound=0.011, unit="s", location="waiter.py:1",
    )  # fmt: skip
    profiles = Profiles("start-up", profile_of(HEALTHY), profile_of("hidden_loop"))
    assert "time.sleep(2)" in source_at(blame_cause(failed, profiles).location)


@pytest.mark.full
def test_a_projection_from_very_small_sizes_passes_nothing() -> None:
    gates = gates_of(HEALTHY, HEALTHY)
    assert (gates[WAITING].verdict, gates[COMPUTATION].verdict) == ("inconclusive", "inconclusive")
    assert "time for only 32" in str(gates[WAITING].note)


def gates_at_target(
    base: str, candidate: str, candidate_budget_s: float = 300
) -> dict[str, GateResult]:
    sides = (
        profile_with_target(768, budget_s, program=f"tests.planted.at_scale:{name}")[0]
        for name, budget_s in ((base, 300), (candidate, candidate_budget_s))
    )
    profiles = Profiles("start-up", *sides)
    gates = [*judge_profiles(profiles, "all"), *judge_unfinished(*profiles)]
    return {gate.metric: gate for gate in filter(None, [*gates, judge_failures(*profiles)])}


@pytest.mark.full
@pytest.mark.parametrize(
    ("base", "candidate", "metric"),
    [
        ("neighbour", "timeout", FAILURES),
        ("neighbour", "needs_whole_hosts", FAILURES),
        ("neighbour", "slow_above", WAITING),
    ],
)
def test_what_only_the_large_runs_show_fails_with_its_line(
    base: str, candidate: str, metric: str
) -> None:
    gate = gates_at_target(base, candidate)[metric]
    assert gate.verdict == "fail"
    assert source_at(gate.location).endswith(f"# {candidate}")


@pytest.mark.full
def test_a_candidate_that_cannot_finish_fails_if_the_base_can() -> None:
    """The endless rank has to be given far more time than a run is expected to take."""
    gate = gates_at_target("neighbour", "never_ends", candidate_budget_s=60)[FAILURES]
    assert gate.verdict == "fail" and source_at(gate.location).endswith("# never_ends")


@pytest.mark.full
@pytest.mark.parametrize("name", ["neighbour", "timeout", "needs_whole_hosts"])
def test_what_the_base_does_too_fails_nothing(name: str) -> None:
    assert {gate.verdict for gate in gates_at_target(name, name).values()} == {"pass"}


@pytest.mark.full
def test_difference_shows_what_a_stack_took_in_the_base() -> None:
    """The target runs, so that the graph does not depend on a fit to measured times."""
    programs = HEALTHY, "tests.planted.causes:hidden_loop"
    svg = difference_svg(*(profile_with_target(20_480, program=name)[0] for name in programs))
    assert svg is not None
    tooltips = [line for line in svg.splitlines() if "<title>compute:" in line]
    assert tooltips and all("0 s in the base" in tooltip for tooltip in tooltips)
