"""Which evidence decides a line's time: first on runs that the test gives, then on real ones."""

import tomllib
from dataclasses import replace

import pytest

from emucoll.harness.results.analysis.curves import LINEAR, ONE, QUADRATIC, Estimate, Order, term
from emucoll.harness.scaling.profile.causes.decide.decision import decide
from emucoll.harness.scaling.profile.causes.measure.baseline import simulate_baseline
from emucoll.harness.scaling.profile.causes.measure.computation import Computation
from emucoll.harness.scaling.profile.causes.measure.line_times import (
    Activity,
    LineTime,
    RunTimes,
    SmallJobs,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    BusiestRank,
    Ending,
    Observation,
    TimeOfStack,
)
from emucoll.harness.scaling.profile.causes.model.blame import Blame, cause_of
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Impact
from emucoll.sim.causes.trail import Call, Cost, Line, Site
from tests.unit.scaling.profile import recorded
from tests.unit.scaling.profile.test_rules import experiments_of

TARGET = 98_304
ENTRY, KNOWN, NEW = (Line("mine.py", number, "main") for number in (1, 5, 9))
STAGGER_S = TARGET / 1000


def model_of(cost: Cost, time: Estimate, order: Order = LINEAR) -> Breakdown:
    growth = term(time.value / order.at(TARGET), order)
    impact = Impact(cause_of(cost), Blame.of(cost, 1.0), time, growth, saves_s=time.value)
    return Breakdown([impact], time.value, blames={64: {}})


STAGGER = model_of(Cost("sleep", Site(KNOWN, "sleep")), Estimate(90.0, STAGGER_S, 108.0))
"""Rank r sleeps for r milliseconds."""


def run_with(
    waits_s: dict[Line, float], n: int = TARGET, computing_s: dict[Line, float] | None = None
) -> RunTimes:
    lines = {
        Activity(line, False): LineTime(
            stack=(line,), seconds=seconds, operation="sleep", is_new=line == NEW
        )
        for line, seconds in waits_s.items()
    }
    for line, seconds in (computing_s or {}).items():
        lines[Activity(line, True)] = LineTime(stack=(line,), seconds=seconds, rank_s=seconds)
    total_s = sum(time.seconds for time in lines.values())
    return RunTimes(n=n, is_finished=True, total_s=total_s, lines=lines)


def longest(breakdown: Breakdown) -> Impact:
    return max(breakdown.impacts, key=lambda impact: impact.seconds)


@pytest.mark.parametrize(
    ("factor", "keeps_growth", "is_unforeseen"),
    [(1.1, True, False), (0.1, False, False), (10, False, True)],
)
def test_a_finished_run_replaces_the_projected_time(
    factor: float, keeps_growth: bool, is_unforeseen: bool
) -> None:
    decided = decide(STAGGER, [run_with({KNOWN: factor * STAGGER_S})], TARGET, ENTRY)
    assert sum(impact.seconds for impact in decided.impacts) == pytest.approx(factor * STAGGER_S)
    top = longest(decided)
    assert (top.line, top.is_unforeseen) == (KNOWN, is_unforeseen)
    assert (top.growth.failure is None) == keeps_growth == decided.is_confirmed
    assert longest(STAGGER).seconds == STAGGER_S  # the evidence is unchanged


def test_a_new_line_does_not_refute_the_projection_of_the_others() -> None:
    decided = decide(STAGGER, [run_with({KNOWN: STAGGER_S, NEW: 500.0})], TARGET, ENTRY)
    assert (longest(decided).line, longest(decided).seconds) == (NEW, 500.0)
    assert decided.is_confirmed


@pytest.mark.parametrize(("total", "is_confirmed"), [(1.0, True), (0.5, False)])
def test_computation_during_a_wait_does_not_refute_its_projection(
    total: float, is_confirmed: bool
) -> None:
    """A fifth of the samples go to ranks that compute, although the job takes no longer for it."""
    total_s = total * STAGGER_S
    run = run_with({KNOWN: 0.8 * total_s}, computing_s={NEW: 0.2 * total_s})
    decided = decide(STAGGER, [run], TARGET, ENTRY)
    assert decided.is_confirmed == is_confirmed
    assert sum(impact.seconds for impact in decided.impacts) == pytest.approx(total_s)


@pytest.mark.parametrize(("reached_s", "refutes"), [(STAGGER_S, False), (3 * STAGGER_S, True)])
def test_a_stopped_run_refutes_a_projection_that_it_has_outlasted(
    reached_s: float, refutes: bool
) -> None:
    run = replace(run_with({NEW: reached_s}), is_finished=False)
    first = decide(STAGGER, [run], TARGET, ENTRY).impacts[0]
    assert (first.seconds, first.is_lower_bound) == (reached_s, refutes)


@pytest.mark.parametrize("group", [72, TARGET])
def test_the_largest_runs_overrule_a_model_only_if_they_contradict_it(group: int) -> None:
    """Each rank asks the store for each member of its group, at 1 µs for a request."""
    all_pairs_s = TARGET**2 * 1e-6
    model = model_of(Cost("latency", Site(KNOWN, "get")), Estimate.exactly(all_pairs_s), QUADRATIC)
    runs = [run_with({KNOWN: n * min(n, group) * 1e-6}, n) for n in (128, 256, 512, 1024)]
    top = longest(decide(model, runs, TARGET, ENTRY))
    assert top.seconds == pytest.approx(TARGET * group * 1e-6, rel=0.05)
    assert top.is_refuted == (group == 72) == (top.order == LINEAR)


def test_a_line_that_has_slowed_keeps_a_figure_and_refutes_no_other() -> None:
    """The stagger ends with a group of 1,024. The samples give a part of it to the next call, whose
    load the model has hidden behind the stagger.
    """
    [store] = model_of(Cost("store-cpu", Site(ENTRY, "add")), Estimate(2.0, 2.3, 2.5)).impacts
    hidden = replace(store, time=Estimate.exactly(0.1))
    model = replace(STAGGER, impacts=[*STAGGER.impacts, hidden])
    runs = [run_with({KNOWN: 0.8, ENTRY: 0.3}, n) for n in (2048, 4096)]
    of_store, stagger = decide(model, runs, TARGET, ENTRY).impacts
    assert (of_store.seconds, stagger.seconds) == pytest.approx((2.3, 0.8))
    assert stagger.time.is_supported and stagger.time.high == pytest.approx(STAGGER_S)


def test_the_largest_runs_give_a_figure_where_the_model_has_only_a_guess() -> None:
    model = model_of(Cost("sleep", Site(KNOWN, "sleep")), Estimate(1.0, 20.0, 400.0, False), ONE)
    runs = [run_with({KNOWN: 20.0}, n) for n in (1024, 2048, 4096)]
    time = longest(decide(model, runs, TARGET, ENTRY)).time
    assert time.is_supported and time.value == pytest.approx(20, rel=0.05)


def test_the_largest_runs_overrule_a_computation_that_was_timed_too_high() -> None:
    """A generator is nine times as slow while its lines are counted."""
    cost = Cost("computation", Site(KNOWN, "compute"))
    model = model_of(cost, Estimate(162.0, 330.0, 678.0), QUADRATIC)
    runs = [run_with({}, n, {KNOWN: 37 * (n / TARGET) ** 2}) for n in (8192, 16384, 32768)]
    assert longest(decide(model, runs, TARGET, ENTRY)).seconds == pytest.approx(37, rel=0.2)


def test_the_range_of_a_fit_widens_with_its_distance() -> None:
    spreads = []
    for largest in (1024, 32768):
        runs = [run_with({NEW: n / 100}, n) for n in (largest // 4, largest // 2, largest)]
        time = longest(decide(STAGGER, runs, TARGET, ENTRY)).time
        assert time.low < TARGET / 100 < time.high
        spreads.append(time.high / time.low)
    assert spreads[0] > spreads[1]


@pytest.mark.parametrize("largest", [64, 4096])
def test_the_range_of_a_model_covers_groups_that_are_larger_than_all_runs(largest: int) -> None:
    """Each rank asks the store for each member of its group, which has `largest` ranks."""
    all_pairs = Estimate.exactly(TARGET**2 * 1e-6)
    model = model_of(Cost("store-cpu", Site(KNOWN, "get")), all_pairs, QUADRATIC)
    runs = [run_with({KNOWN: largest**2 * 1e-6}, largest)]
    time = longest(decide(model, runs, TARGET, ENTRY)).time
    assert time.low == pytest.approx(TARGET * largest * 1e-6) and time.value == all_pairs.value


def test_the_range_covers_turns_of_groups_that_no_run_has_had() -> None:
    """With 2,048 ranks, the only group of 4,096 has waited for no other."""
    model = model_of(Cost("sleep", Site(KNOWN, "sleep")), Estimate(5.5, 6.0, 6.6), ONE)
    runs = [run_with({KNOWN: 6.0}, 2048)]
    usual, warned = (longest(decide(model, runs, TARGET, ENTRY, flag)) for flag in (False, True))
    assert usual.time.high < 6.0 * TARGET / 4096 < warned.time.high


def test_the_store_has_to_serve_every_rank_whatever_the_groups_are() -> None:
    model = model_of(Cost("store-cpu", Site(KNOWN, "get")), Estimate(4.0, 4.5, 5.0))
    assert longest(decide(model, [], TARGET, ENTRY)).time.low == 4.0


def test_ranks_that_compute_while_others_wait_do_not_refute_the_model() -> None:
    run = run_with({KNOWN: 2.0}, n=4096)
    sampled = LineTime(stack=(NEW,), seconds=2.1, rank_s=0.004)
    run = replace(run, total_s=4.1, lines={**run.lines, Activity(NEW, True): sampled})
    [impact] = decide(STAGGER, [run], TARGET, ENTRY).impacts
    assert (impact.line, impact.seconds, impact.is_refuted) == (KNOWN, STAGGER_S, False)


def test_a_smaller_run_gives_the_growth_of_a_line_that_the_model_lacks() -> None:
    sizes = TARGET // 16, TARGET
    runs = [run_with({KNOWN: n / 1000}, n, {NEW: 500 * (n / TARGET) ** 2}) for n in sizes]
    top = longest(decide(STAGGER, runs, TARGET, ENTRY))
    assert (top.line, top.time, top.order) == (NEW, Estimate.exactly(500), QUADRATIC)


def test_two_runs_give_only_a_lower_bound() -> None:
    runs = [run_with({NEW: n / 2}, n) for n in (512, 1024)]
    top = longest(decide(STAGGER, runs, TARGET, ENTRY))
    assert (top.at_least_s, top.is_lower_bound, top.time.is_supported) == (512, True, False)


def bounded(seen_s: float) -> Impact:
    """Return a line that is projected to take 2 s, once a rank has taken `seen_s`."""
    model = model_of(Cost("computation", Site(KNOWN, "compute")), Estimate(1.0, 2.0, 4.0), ONE)
    lines = {Activity(KNOWN, True): LineTime(stack=(KNOWN,), rank_s=seen_s)}
    run = RunTimes(n=TARGET, is_finished=False, total_s=0.0, lines=lines)
    [impact] = decide(model, [run], TARGET, ENTRY).impacts
    return impact


@pytest.mark.parametrize(
    ("seen_s", "time"), [(0.5, (1, 2, 4)), (1.5, (1.5, 2, 4)), (3.0, (3, 3, 4))]
)
def test_a_range_begins_at_what_a_rank_has_taken(seen_s: float, time: tuple[float, ...]) -> None:
    assert bounded(seen_s).time == (*time, True)


def test_a_range_that_a_rank_has_exceeded_is_dropped() -> None:
    stopped = bounded(40.0)
    assert stopped.is_lower_bound and stopped.at_least_s == 40 and not stopped.time.is_supported


@pytest.mark.ci
@pytest.mark.parametrize("ending", ["finished", "stopped"])
def test_the_line_of_a_loop_that_is_slow_only_at_the_target_is_named(ending: Ending) -> None:
    """Small jobs know the loop by its head. `out += entry` takes the time in a large one."""
    head, body = Line("mine.py", 3, "main"), Line("mine.py", 4, "main")
    counts, each_s = (dict.fromkeys((head, body), c) for c in (term(1.0, LINEAR), term(1e-7)))
    loop = Computation(Call(Site(head, "compute"), 0), counts, each_s, False, {}, TARGET)
    small_jobs = SmallJobs(simulate_baseline(experiments_of("neighbour", 3600), 16), [loop])
    times = [TimeOfStack((head,), True, 0.004), TimeOfStack((body,), True, 54.0)]
    # The only sample of the head happens to be that of one rank.
    busiest = [BusiestRank((head,), 1149, 0.004, is_alone=True)]
    run = Observation(n=TARGET, ending=ending, times=times, reached_s=54.004, busiest_ranks=busiest)
    top = longest(decide(Breakdown([], 0.0), [small_jobs.read(run)], TARGET, ENTRY))
    assert (top.line, top.only_rank) == (body, None)


ANSWERS = tomllib.loads((recorded.FOLDER / "answers.toml").read_text())
RECORDED = sorted(file.name.partition(".")[0] for file in recorded.FOLDER.glob("*.json.xz"))


@pytest.mark.parametrize("name", RECORDED)
def test_a_real_profile_gets_its_line_and_its_total(name: str) -> None:
    decided, truth = decide(*recorded.load(name)), ANSWERS[name]
    # Only a line that has stopped a run comes before the one that takes longest.
    top = max(decided.impacts, key=lambda impact: (impact.is_lower_bound, impact.seconds))
    assert f"{top.line.file}:{top.line.number}" in truth["lines"]
    if "total_s" in truth:
        assert truth["total_s"] / 2 < decided.total_s < truth["total_s"] * 2
