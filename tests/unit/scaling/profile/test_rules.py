"""The rules on budgets and on timing, with a clock that the test gives."""

from collections import Counter
from itertools import count

import pytest

from emucoll.harness.results.analysis.curves import LINEAR, Estimate, term
from emucoll.harness.scaling.profile.budget import Budget, predict_cost
from emucoll.harness.scaling.profile.causes.explain.costs import CostsOfLines
from emucoll.harness.scaling.profile.causes.measure import traced_run
from emucoll.harness.scaling.profile.causes.measure.baseline import simulate_baseline
from emucoll.harness.scaling.profile.causes.measure.computation import _calibrate_cheap_lines
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments, GivenUp
from emucoll.harness.scaling.profile.causes.measure.memory import Allocation
from emucoll.harness.scaling.profile.causes.measure.meters import LineUse
from emucoll.harness.scaling.profile.causes.model.blame import Blame, cause_of
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Impact
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.sim.causes.trail import Cost, Line, Site

TARGET = 98_304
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


@pytest.mark.full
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


def test_the_wait_for_a_shared_link_is_time_for_bytes_and_no_latency() -> None:
    seconds = []
    for change in ("", "+link_bandwidth=none"):
        options = {"allgather": "tests.planted.copying:bruck", "record_bytes": 1 << 17}
        spec = ProfileSpec(n=(16,), target=16, cluster=f"h100-roce-98k{change}", **options)  # type: ignore[arg-type]
        cluster = find_cluster(spec.cluster, 16)
        path = Experiments(spec, cluster, Budget(3600), lambda *_: None).run(16).path
        by_kind = Counter[str]()
        for piece in path:
            by_kind[piece.kind] += piece.seconds  # type: ignore[assignment]
        seconds.append(by_kind)
    shared, separate = seconds
    added_s = shared.total() - separate.total()
    assert added_s > 0 and shared["bytes"] - separate["bytes"] >= 0.9 * added_s
