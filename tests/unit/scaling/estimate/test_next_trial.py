"""Which trials an estimate makes, and what it concludes from them."""

from collections.abc import Callable
from itertools import pairwise

import pytest
from msgspec.structs import replace

from emucoll.harness.scaling.estimate.child.process import OnStatus
from emucoll.harness.scaling.estimate.conclude import Estimate
from emucoll.harness.scaling.estimate.ladder import Ladder
from emucoll.harness.scaling.estimate.needs import predict_cost
from emucoll.harness.scaling.estimate.next_trial import fractions_of
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.search import estimate
from emucoll.harness.scaling.estimate.trial import BusiestRank, Request, Trial
from emucoll.harness.scaling.estimate.wording import describe_target, explain_unfinished
from emucoll.harness.spec.run import Spec
from tests.unit.scaling.estimate.scripted import (
    BUDGET_S,
    COMPUTES,
    EVENT_S,
    MAX_BYTES,
    PROGRAM,
    TARGET,
    WAITS,
    Scripted,
)


def steps_s(made: Estimate) -> float:
    return sum(run.cpu_s for run in made.ladder.runs if run.n != TARGET)


def test_the_sizes_are_fractions_of_the_target_in_whole_hosts() -> None:
    assert fractions_of(TARGET, 8)[:3] == [98_304, 49_152, 24_576]
    assert fractions_of(100_000, 8)[:5] == [100_000, 50_000, 25_000, 8192, 4096]


def test_a_cheap_target_is_run_after_a_few_small_steps() -> None:
    made = Scripted().estimate()
    assert made.ladder.at_target is not None and not made.extrapolated_from
    assert steps_s(made) < made.ladder.at_target.cpu_s / 5
    assert explain_unfinished(made) is None and not made.ladder.timings


@pytest.mark.parametrize("share", [0.2, 0.6, 0.95])
def test_a_target_that_fits_the_budget_is_not_abandoned(share: float) -> None:
    made = Scripted(lambda n: share * BUDGET_S / EVENT_S * (n / TARGET) ** 2 + n).estimate()
    assert made.ladder.has_finished_target


@pytest.mark.parametrize("power", [1, 2, 3])
def test_no_run_is_begun_that_cannot_finish(power: int) -> None:
    made = Scripted(lambda n: 10 * BUDGET_S / EVENT_S * (n / TARGET) ** power + n).estimate()
    assert made.ladder.at_target is None and all(run.is_finished for run in made.ladder.runs)
    assert 10 < steps_s(made) < 65
    target_run = describe_target(made.ladder)
    assert target_run.outcome == "not-tried" and "min of CPU time" in str(target_run.reason)
    assert made.total.value == pytest.approx(1e-4 * TARGET)


def test_no_run_is_begun_that_exceeds_the_memory() -> None:
    ladder = Scripted(lambda n: n, size_bytes=lambda n: 8 * n * n).estimate().ladder
    assert ladder.runs[-1].n == 12_288  # twice as many ranks would need more than half of it
    assert "72 GiB of memory" in str(describe_target(ladder).reason)


def test_a_run_that_never_ends_is_a_surprise_and_leaves_no_figure() -> None:
    made = Scripted(lambda n: 10 * n if n < 2000 else float("inf")).estimate()
    assert made.ladder.stopped and all(map(made.ladder.is_surprise, made.ladder.stopped))
    assert made.ladder.at_target is None and steps_s(made) < 65
    assert not made.total.is_supported and "did not finish" in str(explain_unfinished(made))


@pytest.mark.parametrize("start_s", [2.5, 4, 5, 6, 8, 12, 25])
@pytest.mark.parametrize("budget_s", [60, BUDGET_S])
def test_a_slow_import_is_not_taken_for_an_endless_loop(start_s: float, budget_s: float) -> None:
    design, sizes = Scripted(start_s=start_s), (4, 8, 16, 32)
    small = [Trial(n=n, ending="finished", kind="small", work=10 * n) for n in sizes]
    question = Question(
        run=PROGRAM, max_bytes=MAX_BYTES, budget_s=budget_s, sizes=sizes, demands_sizes=True
    )
    ladder = estimate(question, trials=small, run=design).ladder
    assert not any(map(ladder.is_surprise, ladder.runs))
    assert ladder.finished()[-1].kind == "sampled"


def test_a_slow_import_leaves_time_for_the_ranks_that_are_timed() -> None:
    timings = Scripted(rank_s=lambda n: 1e-6 * n, start_s=8).estimate().ladder.timings
    assert timings[-1].n == TARGET and all(timing.is_finished for timing in timings)


def test_an_endless_loop_after_a_slow_import_is_still_a_surprise() -> None:
    ladder = Scripted(lambda n: 10 * n if n < 4096 else 1e12, start_s=5).estimate().ladder
    assert ladder.stopped and all(map(ladder.is_surprise, ladder.stopped))


def test_code_that_never_ends_at_any_size_gets_few_runs() -> None:
    made = Scripted(lambda n: float("inf")).estimate(sizes=(16,))
    assert [run.n for run in made.ladder.runs] == [8, 16, 96] and steps_s(made) < 60
    assert not made.total.is_supported and "Not even 8 ranks" in str(explain_unfinished(made))


@pytest.mark.parametrize("sizes", [(), (512,)])
def test_code_that_needs_a_large_job_still_gets_its_target(sizes: tuple[int, ...]) -> None:
    made = Scripted(works=lambda n: n % 512 == 0).estimate(sizes=sizes)
    assert made.ladder.has_finished_target and made.ladder.failure is None


def test_a_failure_of_only_the_target_is_the_answer() -> None:
    ladder = Scripted(works=lambda n: n < TARGET).estimate().ladder
    assert ladder.failure is not None and ladder.failure.n == TARGET and not ladder.timings


@pytest.mark.parametrize("rank_s", [0.01, 2.2, 11.0])
def test_computation_that_keeps_the_target_from_running_is_timed_there(rank_s: float) -> None:
    made = Scripted(rank_s=lambda n: rank_s * n / TARGET).estimate(budget_s=120)
    assert made.extrapolated_from and made.total.is_supported
    assert made.computing_s() == pytest.approx(rank_s, rel=0.01)
    assert made.waiting_s() == pytest.approx(1e-4 * TARGET)
    assert made.total.value == pytest.approx(made.computing_s() + made.waiting_s())
    assert "mostly at mine.py:9" in str(explain_unfinished(made))


@pytest.mark.parametrize(
    "design",
    [
        Scripted(rank_s=lambda n: 2e-5 * n),
        Scripted(rank_s=lambda n: 2e-5 * n, slowest_factor=6),
        Scripted(rank_s=lambda n: 2e-6 * n),
    ],
    ids=["steady", "one rank is disturbed", "only the largest run shows the line"],
)
def test_the_waits_are_fitted_to_runs_in_which_parallel_computation_takes_no_time(
    design: Scripted,
) -> None:
    fitted = design.estimate(budget_s=120).ladder.finished()[-3:]
    assert len(fitted) == 3 and all(run.uncharged_lines == {COMPUTES} for run in fitted)


@pytest.mark.parametrize(("stops", "sizes"), [(False, [6144, 24_576, 98_304]), (True, [6144])])
def test_the_timings_go_up_to_the_target_until_one_is_stopped(
    stops: bool, sizes: list[int]
) -> None:
    made = Scripted(rank_s=lambda n: n * 1e-5, stops_timings=stops).estimate()
    assert [run.n for run in made.ladder.timings] == sizes


def test_a_line_whose_few_samples_suggest_a_steep_growth_is_timed() -> None:
    """The two largest runs alone would say that the line is too brief for that."""
    samples = {128: 1, 256: 16, 512: 45}
    design = Scripted(
        lambda n: n * n / 2, rank_s=lambda n: samples[n] * 0.004 / n if n in samples else 6e-7 * n
    )
    target = replace(PROGRAM, nranks=16_384)
    made = design.estimate(run=target, budget_s=10)
    assert [run.n for run in made.ladder.runs] == list(samples)
    assert made.ladder.timings[-1].n == target.nranks and made.total.is_supported


def with_pause(design: Scripted, rank: int, is_paused: Callable[[Request], bool]) -> Estimate:
    """Return the estimate of a design in which one rank takes 40 ms at the line that waits."""

    def run(question: Question, request: Request, on_status: OnStatus) -> Trial:
        trial = design(question, request, on_status)
        if not is_paused(request):
            return trial
        paused = BusiestRank((WAITS,), rank, 0.04, is_alone=True, all_ranks_s=0.04)
        return replace(trial, busiest_ranks=[*trial.busiest_ranks, paused])

    return estimate(Question(run=PROGRAM, max_bytes=MAX_BYTES), run=run)


def sampled_sizes(made: Estimate) -> list[int]:
    return [trial.n for trial in made.ladder.trials if trial.kind == "sampled"]


@pytest.mark.parametrize("position", [-1, -2], ids=["largest run", "smaller run"])
def test_a_stall_of_the_machine_is_neither_timed_nor_blamed(position: int) -> None:
    design = Scripted(lambda n: n * n)
    undisturbed = design.estimate()
    stalls, timed_lines = [undisturbed.extrapolated_from[position]], []

    def stalls_once(request: Request) -> bool:
        timed_lines.extend(request.timing.lines if request.timing else ())
        return request.n in stalls and bool(stalls.pop())

    made = with_pause(design, 15, stalls_once)
    assert not stalls and not timed_lines
    assert made.computing_s() == 0 and made.total == undisturbed.total


@pytest.mark.parametrize(("rank", "repeats"), [(15, 1), (0, 0)])
def test_a_computation_that_only_the_largest_run_has_is_kept(rank: int, repeats: int) -> None:
    design = Scripted(lambda n: n * n)
    largest = design.estimate().extrapolated_from[-1]
    made = with_pause(design, rank, lambda request: request.n >= largest)
    assert made.computing_s() == pytest.approx(0.04)
    assert sampled_sizes(made).count(largest) == 1 + repeats


def test_a_computation_that_several_runs_show_costs_no_further_run() -> None:
    design = Scripted(lambda n: n * n)
    sizes = sampled_sizes(with_pause(design, 15, lambda _: True))
    assert len(set(sizes)) == len(sizes)


@pytest.mark.parametrize(("formation", "runs_alone"), [("tcpstore", True), ("mine:Ring", False)])
def test_only_a_built_in_formation_runs_without_its_slow_allgather(
    formation: str, runs_alone: bool
) -> None:
    run = Spec(nranks=TARGET, formation=formation, allgather="mine:gather", ranks_per_host=8)
    made = Scripted(lambda n: n * n).estimate(run=run)
    assert (made.ladder.formation is not None) == runs_alone


def test_the_progress_keeps_rising_in_a_run_that_takes_longer_than_was_predicted() -> None:
    shares: list[float] = []
    design = Scripted(lambda n: 10 * n if n < TARGET else 0.95 * BUDGET_S / EVENT_S)
    design.estimate(lambda stage, share: shares.append(share) if "98,304" in stage else None)
    assert all(later - earlier > 0.01 for earlier, later in pairwise(shares[::30]))
    assert len(shares) > 250 and shares[-1] <= 1


def test_only_smaller_runs_that_have_finished_count_as_evidence_for_a_size() -> None:
    runs = [
        Trial(n=8, ending="finished"),
        Trial(n=16, ending="stopped"),
        Trial(n=32, ending="finished"),
    ]
    measured = Ladder(Question(run=PROGRAM, max_bytes=MAX_BYTES), runs)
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
