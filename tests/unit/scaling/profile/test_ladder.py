"""Which sizes a profile runs. The test gives what each would cost, so no machine is timed."""

from collections.abc import Callable
from typing import Any

import pytest

from emucoll.guard import MEMORY_VARIABLE
from emucoll.harness.scaling.profile.budget import predict_cost
from emucoll.harness.scaling.profile.causes.measure import ladder
from emucoll.harness.scaling.profile.causes.measure.ladder import Ladder, fractions_of
from emucoll.harness.scaling.profile.causes.measure.observation import Observation
from emucoll.harness.scaling.profile.causes.measure.target import describe_target
from emucoll.harness.scaling.profile.spec import ProfileSpec

TARGET, BUDGET_S, EVENT_S = 98_304, 300.0, 2e-5
SPEC = ProfileSpec(n=(8, 16), target=TARGET, program="mine:main", chooses_sizes=True)
Climb = Callable[..., Ladder]


@pytest.fixture
def climb(monkeypatch: pytest.MonkeyPatch) -> Climb:
    monkeypatch.setenv(MEMORY_VARIABLE, "8")

    def climb_with(
        events: Callable[[int], float], size_bytes: Callable[[int], float] = lambda n: 10_000 * n
    ) -> Ladder:
        def observe(n: int, max_cpu_s: float, **fields: Any) -> Observation:
            cpu_s = min(events(n) * EVENT_S, max_cpu_s)
            return Observation(
                n=n,
                ending="finished" if cpu_s < max_cpu_s else "stopped",
                work=cpu_s / EVENT_S,
                cpu_s=cpu_s,
                running_s=cpu_s,
                grown_bytes=int(size_bytes(n)),
                **fields,
            )

        monkeypatch.setattr(
            ladder, "observe_sampled", lambda _, n, max_cpu_s, *__, **___: observe(n, max_cpu_s)
        )
        small = [observe(n, 60, kind="small") for n in (8, 16, 32, 64, 128)]
        climbed = Ladder(SPEC, small, 8, lambda *_: None)
        climbed.climb(has_failed=False)
        return climbed

    return climb_with


def steps_s(climbed: Ladder) -> float:
    return sum(run.cpu_s for run in climbed.runs if run.n != TARGET)


def test_the_sizes_are_fractions_of_the_target_in_whole_hosts() -> None:
    assert fractions_of(TARGET, 8)[:3] == [98_304, 49_152, 24_576]
    assert fractions_of(100_000, 8)[:5] == [100_000, 50_000, 25_000, 8192, 4096]


def test_a_cheap_target_is_run_after_a_few_small_steps(climb: Climb) -> None:
    climbed = climb(lambda n: 10 * n)
    assert climbed.at_target is not None and climbed.at_target.is_finished
    assert steps_s(climbed) < climbed.at_target.cpu_s / 5


@pytest.mark.parametrize("share", [0.2, 0.6, 0.95])
def test_a_target_that_fits_the_budget_is_not_abandoned(climb: Climb, share: float) -> None:
    climbed = climb(lambda n: share * BUDGET_S / EVENT_S * (n / TARGET) ** 2 + n)
    assert climbed.at_target is not None and climbed.at_target.is_finished


@pytest.mark.parametrize("power", [1, 2, 3])
def test_no_run_is_begun_that_cannot_finish(climb: Climb, power: int) -> None:
    climbed = climb(lambda n: 10 * BUDGET_S / EVENT_S * (n / TARGET) ** power + n)
    assert climbed.at_target is None and all(run.is_finished for run in climbed.runs)
    assert 10 < steps_s(climbed) < 65
    target_run = describe_target(SPEC, climbed, was_interrupted=False)
    assert target_run.outcome == "not-tried" and "min of CPU time" in str(target_run.reason)


def test_no_run_is_begun_that_exceeds_the_memory(climb: Climb) -> None:
    climbed = climb(lambda n: n, size_bytes=lambda n: 8 * n * n)
    assert climbed.runs[-1].n == 12_288  # twice as many ranks would need more than half of it
    reason = describe_target(SPEC, climbed, was_interrupted=False).reason
    assert "72 GiB of memory" in str(reason)


def test_a_run_that_never_ends_is_a_surprise_and_ends_the_climb(climb: Climb) -> None:
    climbed = climb(lambda n: 10 * n if n < 2000 else float("inf"))
    stopped = [run for run in climbed.runs if not run.is_finished]
    assert stopped and all(map(climbed.is_surprise, stopped))
    assert climbed.at_target is None and steps_s(climbed) < 65


def test_only_smaller_runs_that_have_finished_count_as_evidence_for_a_size() -> None:
    runs = [
        Observation(n=8, ending="finished"),
        Observation(n=16, ending="stopped"),
        Observation(n=32, ending="finished"),
    ]
    measured = Ladder(SPEC, runs, 8, lambda *_: None)
    assert [run.n for run in measured.finished()] == [8, 32]
    assert [run.n for run in measured.finished(below=32)] == [8]


@pytest.mark.parametrize(
    ("costs", "predicted"),
    [((4, 16), 64), ((16, 16), 32), ((0, 100), 800), ((0.1, 0.9), 0)],
    ids=["quadratic", "at least linear", "at most cubic", "noise"],
)
def test_the_cost_of_the_next_size(costs: tuple[float, float], predicted: float) -> None:
    by_size = list(zip((8, 16), costs, strict=True))
    assert predict_cost(by_size, 32, min_cost=1.0) == pytest.approx(predicted)
