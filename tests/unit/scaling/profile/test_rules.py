"""The rules on budgets and on the target's run, with a clock and with runs that the test gives."""

from itertools import count

import pytest

from emucoll.harness.results.analysis.curves import LINEAR, Estimate, term
from emucoll.harness.scaling.profile.budget import Budget, predict_cost
from emucoll.harness.scaling.profile.causes import traced_run
from emucoll.harness.scaling.profile.causes.baseline import simulate_baseline
from emucoll.harness.scaling.profile.causes.blame import Blame, cause_of
from emucoll.harness.scaling.profile.causes.breakdown import Breakdown, Estimator, Impact
from emucoll.harness.scaling.profile.causes.computation import Computation, _calibrate_cheap_lines
from emucoll.harness.scaling.profile.causes.corrections import Corrections
from emucoll.harness.scaling.profile.causes.costs import CostsOfLines
from emucoll.harness.scaling.profile.causes.experiments import Experiments, GivenUp
from emucoll.harness.scaling.profile.causes.memory import Allocation
from emucoll.harness.scaling.profile.causes.meters import LineUse
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.causes.sampled.observation import (
    BusiestRank,
    Observation,
    TimeOfStack,
)
from emucoll.harness.scaling.profile.causes.slow_lines import find_unforeseen_stack
from emucoll.harness.scaling.profile.causes.target import TargetRun, describe_run
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.sim.causes.trail import Call, Cost, Line, Site
from tests.unit.scaling.profile.small_profiles import source_at

TARGET = 98_304
STAGGER_S = TARGET / 1000
NEW_LINE = Line("only_in_large_jobs.py", 3, "main")


@pytest.fixture(autouse=True)
def ticking_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each turn of a rank reads the clock twice, and so takes 1 ms on any machine."""
    monkeypatch.setattr(traced_run, "thread_time", count(0.0, 0.0005).__next__)


def experiments_of(name: str, budget_s: float) -> Experiments:
    program = f"tests.planted.at_scale:{name}"
    spec = ProfileSpec(n=(8, 16), target=TARGET, program=program, chooses_sizes=True)
    budget = Budget(budget_s, traced_run.thread_time)
    return Experiments(spec, find_cluster(spec.cluster, TARGET), budget, lambda *_: None)


@pytest.mark.ci
def test_four_times_the_budget_simulates_four_times_the_ranks() -> None:
    largest = []
    for budget_s in (1.0, 4.0):
        experiments = experiments_of("neighbour", budget_s)
        baseline = simulate_baseline(experiments, TARGET)
        assert baseline.given_up is None and experiments.budget.used_s < budget_s / 2
        largest.append(baseline.largest.n)
    assert largest[1] == 4 * largest[0]


@pytest.mark.ci
def test_the_progress_of_a_quick_profile_nears_its_end() -> None:
    program = "tests.planted.at_scale:neighbour"
    limits = {"budget_s": 3600, "max_np": 32, "chooses_sizes": True}
    spec = ProfileSpec(n=(4, 8), target=TARGET, program=program, **limits)
    shares: list[float] = []
    cluster = find_cluster(spec.cluster, TARGET)
    follow_causes(ProfileResult(ok=False), spec, cluster, lambda _, share: shares.append(share))
    assert shares == sorted(shares) and shares[0] < 0.1 and 0.8 < shares[-1] <= 1


def test_a_run_is_given_up_at_its_limit() -> None:
    with pytest.raises(GivenUp) as stop:
        experiments_of("neighbour", 3600).run(512, max_cpu_s=0.2)
    assert 0.2 < stop.value.cost_s < 1.0


@pytest.mark.parametrize(
    ("costs", "predicted"),
    [((4, 16), 64), ((16, 16), 32), ((0, 100), 800), ((0.1, 0.9), 0)],
    ids=["quadratic", "at least linear", "at most cubic", "noise"],
)
def test_the_cost_of_the_next_size(costs: tuple[float, float], predicted: float) -> None:
    by_size = list(zip((8, 16), costs, strict=True))
    assert predict_cost(by_size, 32, min_cost=1.0) == pytest.approx(predicted)


Projection = tuple[Breakdown, Corrections]


@pytest.fixture
def projection() -> Projection:
    """Rank r sleeps for r milliseconds."""
    experiments = experiments_of("stagger", 3600)
    baseline = simulate_baseline(experiments, 32)
    breakdown = Estimator(experiments, baseline, []).estimate()
    assert longest(breakdown).seconds == pytest.approx(STAGGER_S, rel=0.05)
    return breakdown, Corrections(baseline, [], experiments.entry, TARGET)


def longest(breakdown: Breakdown) -> Impact:
    return max(breakdown.impacts, key=lambda impact: impact.seconds)


def run_with(waits_s: dict[Line, float], ending: str = "finished") -> Observation:
    times = [TimeOfStack((line,), False, seconds) for line, seconds in waits_s.items()]
    return Observation(n=TARGET, ending=ending, times=times, reached_s=sum(waits_s.values()))


@pytest.mark.parametrize(
    ("factor", "keeps_growth", "is_unforeseen"),
    [(1.1, True, False), (0.1, False, False), (10, False, True)],
)
def test_a_finished_run_replaces_the_projected_time(
    projection: Projection, factor: float, keeps_growth: bool, is_unforeseen: bool
) -> None:
    breakdown, corrections = projection
    sleep = longest(breakdown).cause.site.line
    assert source_at(f"{sleep.file}:{sleep.number}").endswith("# stagger")
    corrections.use_finished(breakdown, run_with({sleep: factor * STAGGER_S}))
    assert sum(impact.seconds for impact in breakdown.impacts) == pytest.approx(factor * STAGGER_S)
    top = longest(breakdown)
    assert (top.cause.site.line, top.is_unforeseen) == (sleep, is_unforeseen)
    assert (top.growth.failure is None) == keeps_growth == breakdown.is_confirmed


def test_a_new_line_does_not_refute_the_projection_of_the_others(projection: Projection) -> None:
    breakdown, corrections = projection
    sleep = longest(breakdown).cause.site.line
    corrections.use_finished(breakdown, run_with({sleep: STAGGER_S, NEW_LINE: 500.0}))
    assert (longest(breakdown).cause.site.line, longest(breakdown).seconds) == (NEW_LINE, 500.0)
    assert breakdown.is_confirmed


@pytest.mark.parametrize(("total", "is_confirmed"), [(1.0, True), (0.5, False)])
def test_computation_during_a_wait_does_not_refute_its_projection(
    projection: Projection, total: float, is_confirmed: bool
) -> None:
    """A fifth of the samples go to ranks that compute, although the job takes no longer for it."""
    breakdown, corrections = projection
    sleep, total_s = longest(breakdown).cause.site.line, total * STAGGER_S
    times = [
        TimeOfStack((sleep,), False, 0.8 * total_s),
        TimeOfStack((NEW_LINE,), True, 0.2 * total_s),
    ]
    run = Observation(n=TARGET, ending="finished", times=times, reached_s=total_s)
    corrections.use_finished(breakdown, run)
    assert breakdown.is_confirmed == is_confirmed
    assert sum(impact.seconds for impact in breakdown.impacts) == pytest.approx(total_s)


@pytest.mark.parametrize(("reached_s", "refutes"), [(STAGGER_S, False), (3 * STAGGER_S, True)])
def test_a_stopped_run_refutes_a_projection_that_it_has_outlasted(
    projection: Projection, reached_s: float, refutes: bool
) -> None:
    breakdown, corrections = projection
    target_run = TargetRun(experiments_of("stagger", 1).spec, 1)
    target_run.observation = run = run_with({NEW_LINE: reached_s}, "stopped")
    target_run.result = describe_run(run)
    assert find_unforeseen_stack(breakdown, corrections, target_run) == (NEW_LINE,) * refutes
    corrections.use_unfinished(breakdown, [run], (NEW_LINE,), None, reached_s, has_stalled=False)
    stopped = breakdown.impacts[0]
    assert (stopped.seconds, stopped.is_lower_bound) == (reached_s, True)


@pytest.mark.ci
@pytest.mark.parametrize("ending", ["finished", "stopped"])
def test_the_line_of_a_loop_that_is_slow_only_at_the_target_is_named(ending: str) -> None:
    """Small jobs know the loop by its head. `out += entry` takes the time in a large one."""
    head, body = Line("mine.py", 3, "main"), Line("mine.py", 4, "main")
    counts, each_s = (dict.fromkeys((head, body), c) for c in (term(1.0, LINEAR), term(1e-7)))
    loop = Computation(Call(Site(head, "compute"), 0), counts, each_s, False, {}, TARGET)
    experiments = experiments_of("neighbour", 3600)
    corrections = Corrections(simulate_baseline(experiments, 16), [loop], experiments.entry, TARGET)
    times = [TimeOfStack((head,), True, 0.004), TimeOfStack((body,), True, 54.0)]
    # The only sample of the head happens to be that of one rank.
    busiest = [BusiestRank((head,), 1149, 0.004, is_alone=True)]
    run = Observation(n=TARGET, ending=ending, times=times, reached_s=54.004, busiest_ranks=busiest)
    breakdown = Breakdown([], 0.0)
    if run.is_finished:
        corrections.use_finished(breakdown, run)
    else:
        corrections.use_unfinished(breakdown, [run], (body,), None, 54.0, has_stalled=False)
    assert (longest(breakdown).cause.site.line, longest(breakdown).only_rank) == (body, None)


@pytest.mark.parametrize("is_same_line", [True, False])
def test_large_memory_takes_over_the_proof_of_the_time_that_fills_it(is_same_line: bool) -> None:
    experiments = experiments_of("neighbour", 3600)
    cost = Cost("computation", Site(NEW_LINE, "compute"))
    filling = Impact(
        cause_of(cost), Blame.of(cost, 30.0), Estimate.exactly(30.0), term(30.0), saves_s=30.0
    )
    lines = CostsOfLines(
        experiments, simulate_baseline(experiments, 16), [], Breakdown([filling], 30.0), []
    )
    line = NEW_LINE if is_same_line else NEW_LINE._replace(number=4)
    table = Allocation(line, (), {8: 8e6, 16: 16e6}, term(1e6, LINEAR), {16: 0})
    assert lines.memory(table, lines.times()).proof.saves_s == (30.0 if is_same_line else None)


@pytest.mark.ci
@pytest.mark.parametrize(("turns", "is_timed"), [(2, True), (10_000, False)])
def test_a_loop_is_not_timed_in_a_rank_that_mostly_runs_emucolls_code(
    turns: int, is_timed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiments = experiments_of("neighbour", 3600)
    baseline = simulate_baseline(experiments, 16)
    baseline.traces[8].turns[0] = turns
    meter, loop = baseline.meters[8], LineUse(NEW_LINE, (), count=400, amount=600e-6)
    monkeypatch.setattr(meter, "uses", lambda: {0: [loop]})
    calibration = _calibrate_cheap_lines(experiments, baseline, {8: meter}, delay_s=0.0)
    assert (calibration is not None) == is_timed
