"""Which evidence decides a line's time: first on runs that the test gives, then on real ones."""

import tomllib
from collections.abc import Callable, Iterable

import pytest
from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import LINEAR, ONE, QUADRATIC, Amount
from emucoll.harness.scaling.estimate.breakdown import (
    Breakdown,
    Impact,
    break_down,
    with_counted_guesses,
)
from emucoll.harness.scaling.estimate.recording.calls import COMPUTE, Site
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime, Part
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import (
    BusiestRank,
    Trial,
    agree_on_lines,
)
from emucoll.harness.scaling.profile.causes.explain.explanations import explain_computation
from emucoll.harness.scaling.profile.causes.explain.stacks import seen_stacks
from tests.unit.scaling.estimate import recorded

TARGET = 98_304
SIZES = (384, 768, 1536, 3072, 6144)
WAITS, COMPUTES = Line("mine.py", 5, "main"), Line("mine.py", 9, "main")


def run_with(n: int, wait_s: float = 0.0, rank_s: float = 0.0, serial: int = 1) -> Trial:
    """Each rank computes for `rank_s`, and `serial` of them do so one after another."""
    causes, busiest = [], []
    if wait_s:
        waiting = Cause(Site(WAITS, "get"), "traffic")
        causes.append(CauseTime(waiting, [Part((), "store-cpu", wait_s)]))
    if rank_s:
        computing = Cause(Site(COMPUTES, COMPUTE), "computation")
        causes.append(CauseTime(computing, [Part((), "computation", serial * rank_s)], serial))
        busiest.append(BusiestRank((COMPUTES,), 0, rank_s, False, n * rank_s, n))
    reached_s = wait_s + serial * rank_s
    return Trial(n=n, ending="finished", reached_s=reached_s, causes=causes, busiest_ranks=busiest)


def timing(n: int, rank_s: float, is_complete: bool = True) -> Trial:
    computed = BusiestRank((COMPUTES,), 0, rank_s, False, 3 * rank_s, 3, is_complete=is_complete)
    return Trial(n=n, ending="finished", kind="timing", busiest_ranks=[computed])


def waiting(seconds: Callable[[int], float], sizes: Iterable[int] = SIZES) -> list[Trial]:
    return [run_with(n, wait_s=seconds(n)) for n in sizes]


def longest(decided: Breakdown) -> Impact:
    return max(decided.impacts, key=lambda impact: impact.time.value)


def test_a_finished_target_answers_by_itself() -> None:
    decided = break_down([*waiting(lambda n: n / 1000), run_with(TARGET, 2.0, 40.0)], TARGET)
    assert decided.total == Amount.exactly(42.0)
    assert {each.cause.site.line: each.time.value for each in decided.impacts} == {
        WAITS: 2.0,
        COMPUTES: 40.0,
    }


@pytest.mark.parametrize("group", [72, 512, TARGET])
def test_a_line_is_fitted_over_the_largest_runs(group: int) -> None:
    """Each rank asks the store for each member of its group, at 1 µs for a request."""
    top = longest(break_down(waiting(lambda n: n * min(n, group) * 1e-6), TARGET))
    assert top.time.value == pytest.approx(TARGET * group * 1e-6, rel=0.05)
    assert top.order == (QUADRATIC if group == TARGET else LINEAR)
    assert not top.growth.alternatives


def test_a_partly_filled_last_group_does_not_make_a_linear_line_quadratic() -> None:
    def seconds(n: int) -> float:
        whole_groups, rest = divmod(n, 280)
        return (whole_groups * 280**2 + rest**2) * 1e-5

    top = longest(break_down(waiting(seconds, SIZES[:-1]), TARGET))
    assert top.order == LINEAR and top.time.low < seconds(TARGET) < top.time.high


def test_a_stagger_that_ends_with_its_group_is_constant() -> None:
    top = longest(break_down(waiting(lambda n: min(n, 1024) / 1000), TARGET))
    assert (top.order, top.time.value) == (ONE, pytest.approx(1.024))


def test_a_rounding_error_does_not_refute_a_constant_time() -> None:
    runs = waiting(lambda n: 23.044240000000002 if n == SIZES[0] else 23.04424)
    assert longest(break_down(runs, TARGET)).time == Amount.exactly(23.04424)


def test_the_timing_of_the_target_wins_over_a_fit_and_the_total_is_the_sum() -> None:
    runs = [run_with(n, n / 10_000, n / 10_000) for n in SIZES]
    decided = break_down([*runs, timing(TARGET, 100.0)], TARGET)
    assert longest(decided).time.value == 100.0
    assert decided.total.is_supported and decided.total.value == pytest.approx(100 + 9.8304)


def test_a_computation_counts_once_if_only_a_timing_finds_its_line() -> None:
    slow = COMPUTES._replace(number=8)
    found = BusiestRank((slow,), 0, 100.0, False, 300.0, 3)
    timed = replace(timing(TARGET, 0), busiest_ranks=[found], moved_lines=[(COMPUTES, slow)])
    runs = agree_on_lines([*(run_with(n, rank_s=n / 1000) for n in SIZES), timed])
    [impact] = break_down(runs, TARGET).impacts
    assert (impact.cause.site.line, impact.time.value, impact.order) == (slow, 100.0, LINEAR)


def test_an_incomplete_timing_is_only_a_lower_bound() -> None:
    runs = [run_with(n, rank_s=n / 10_000) for n in SIZES]
    decided = break_down([*runs, timing(TARGET, 100.0, is_complete=False)], TARGET)
    assert not decided.total.is_supported and decided.least_total_s == 100.0


def test_ranks_that_compute_one_after_another_add_up() -> None:
    runs = [run_with(n, rank_s=n * 1e-6, serial=n) for n in SIZES]
    top = longest(break_down([*runs, timing(TARGET, TARGET * 1e-6)], TARGET))
    assert top.time.value == pytest.approx(TARGET**2 * 1e-6, rel=0.1)


def test_a_few_chance_samples_on_the_critical_path_are_no_chain() -> None:
    """Where all ranks depend on each other, the path goes through any rank that was sampled."""

    def with_samples(n: int, count: int) -> Trial:
        run = run_with(n, wait_s=n * 1e-5, rank_s=0.004, serial=count)
        sampled = run.busiest_ranks[0]._replace(all_ranks_s=count * 0.004, ranks=count)
        return replace(run, busiest_ranks=[sampled])

    runs = [run_with(32, wait_s=32e-5), with_samples(64, 1), with_samples(128, 3)]
    total = break_down(runs, TARGET).total
    assert total.is_supported and total.value == pytest.approx(TARGET * 1e-5, rel=0.05)


def test_the_range_of_a_fit_widens_with_its_distance() -> None:
    spreads = []
    for largest in (1024, 32768):
        runs = [run_with(n, rank_s=n / 100) for n in (largest // 4, largest // 2, largest)]
        time = longest(break_down(runs, TARGET)).time
        assert time.low < TARGET / 100 < time.high
        spreads.append(time.high / time.low)
    assert spreads[0] > spreads[1]


@pytest.mark.parametrize(
    "seconds", [{512: 256.0, 1024: 512.0}, {256: 400.0, 512: 3.0, 1024: 512.0}], ids=str
)
def test_too_few_or_erratic_runs_give_only_a_lower_bound(seconds: dict[int, float]) -> None:
    decided = break_down(waiting(seconds.__getitem__, seconds), TARGET)
    assert not decided.total.is_supported and decided.least_total_s == 512


def test_many_pollers_leave_the_total_open() -> None:
    runs = waiting(lambda n: n / 1000)
    polled = [replace(run, causes=[run.causes[0]._replace(is_polling=True)]) for run in runs]
    assert break_down(runs, TARGET).total.is_supported
    assert not break_down(polled, TARGET).total.is_supported


def test_a_line_that_has_stopped_a_run_leaves_the_total_open() -> None:
    endless = BusiestRank((COMPUTES,), 0, 30.0, True, 30.0)
    stopped = Trial(
        n=12_288, ending="stopped", busy=(COMPUTES,), busiest_ranks=[endless], running_s=31.0
    )
    decided = break_down([*waiting(lambda n: n / 1000), stopped], TARGET, surprise=stopped)
    [culprit] = [impact for impact in decided.impacts if impact.has_stopped_run]
    assert (culprit.cause.site.line, culprit.least_s) == (COMPUTES, 30.0)
    assert not (culprit.time.is_supported or decided.total.is_supported)


def test_the_flame_graph_of_a_stopped_run_is_marked_as_a_lower_bound() -> None:
    runs = waiting(lambda n: n / 1000)
    finished = seen_stacks(runs[-1], break_down(runs, TARGET))
    assert (finished.n, finished.is_lower_bound) == (6144, False)

    stopped = replace(run_with(12_288, 200.0), ending="stopped")
    seen = seen_stacks(runs[-1], break_down([*runs, stopped], TARGET, surprise=stopped))
    assert (seen.n, seen.is_lower_bound) == (12_288, True)
    assert [stack.seconds for stack in seen.stacks] == [200.0]


@pytest.mark.parametrize(
    ("power", "who", "remedy"),
    [
        (0, "rank 0", "Make this code faster"),
        (1, "rank 0", "Divide this work among the ranks"),
        (1, None, "only its own part"),
        (2, None, "all pairs of ranks"),
    ],
)
def test_the_remedy_for_a_computation_fits_its_growth(
    power: int, who: str | None, remedy: str
) -> None:
    top = longest(break_down([run_with(n, rank_s=(n / 100) ** power) for n in SIZES], TARGET))
    assert remedy in explain_computation(top, who, is_serial=False).fix


QUADRATIC_COUNTS = {COMPUTES: {n: n * n for n in (16, 32, 64, 128)}}


def test_a_quadratic_loop_leads_although_the_machine_was_slow_at_one_size() -> None:
    slowness = {512: 1, 1024: 1, 2048: 2.1, 4096: 1}
    runs = [run_with(n, n * 1e-4, factor * n * n * 14e-9) for n, factor in slowness.items()]
    fitted = break_down(runs, TARGET)
    assert longest(fitted).cause.site.line == WAITS
    counted = with_counted_guesses(fitted, QUADRATIC_COUNTS, TARGET)
    assert longest(counted).time.value == pytest.approx(TARGET**2 * 14e-9)
    assert not (longest(counted).time.is_supported or counted.total.is_supported)


def test_the_counts_of_small_jobs_do_not_raise_a_time_that_has_not_followed_them() -> None:
    rank_s = {512: 0.2, 1024: 0.5, 2048: 0.3, 4096: 0.7}
    fitted = break_down([run_with(n, rank_s=each) for n, each in rank_s.items()], TARGET)
    assert not longest(fitted).time.is_supported
    assert with_counted_guesses(fitted, QUADRATIC_COUNTS, TARGET) == fitted


@pytest.mark.parametrize(("power", "may_never_end"), [(2, False), (1, True)])
def test_only_polls_that_have_grown_fast_explain_a_stop(power: int, may_never_end: bool) -> None:
    runs = waiting(lambda n: (n / 1000) ** power)
    polled = [replace(run, causes=[run.causes[0]._replace(is_polling=True)]) for run in runs]
    stopped = replace(run_with(12_288, 200.0), ending="stopped", busy=(WAITS,))
    [impact] = break_down([*polled, stopped], TARGET, surprise=stopped).impacts
    assert impact.has_stopped_run and impact.may_never_end == may_never_end


ANSWERS = tomllib.loads((recorded.FOLDER / "answers.toml").read_text())
RECORDED = sorted(file.name.partition(".")[0] for file in recorded.FOLDER.glob("*.json.xz"))


@pytest.mark.parametrize("name", RECORDED)
def test_a_real_profile_gets_its_line_and_its_total(name: str) -> None:
    decided, truth = break_down(*recorded.load(name)), ANSWERS[name]
    # Only a line that has stopped a run comes before the one that takes longest.
    top = max(decided.impacts, key=lambda impact: (impact.has_stopped_run, impact.time.value))
    line = top.cause.site.line
    assert f"{line.file}:{line.number}" in truth["lines"]
    if "total_s" in truth:
        assert decided.total.is_supported
        assert truth["total_s"] / 2 < decided.total.value < truth["total_s"] * 2


def test_a_stop_at_a_line_that_a_timing_has_seen_end_leaves_the_total_known() -> None:
    runs = [*(run_with(n, rank_s=n / 10_000) for n in SIZES), timing(TARGET, 10.0)]
    stopped = replace(run_with(12_288, rank_s=1.2), ending="stopped", busy=(COMPUTES,))
    assert break_down(runs, TARGET, surprise=stopped).total.is_supported


def test_a_stop_outside_of_the_users_code_is_put_down_to_the_longest_cause() -> None:
    stopped = replace(run_with(12_288, 200.0), ending="stopped")
    [impact] = break_down([*waiting(lambda n: n / 1000), stopped], TARGET, surprise=stopped).impacts
    assert impact.has_stopped_run and impact.least_s == 200.0
