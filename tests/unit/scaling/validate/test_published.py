"""Published times beside the model's: the fitted constant, the misses, and each figure's basis."""

import pytest

from emucoll.harness.report.progress import Silent
from emucoll.harness.report.text import render_full
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.projection.simulators import Simulators
from emucoll.harness.scaling.project.published import published_values
from emucoll.harness.scaling.validate import published as comparison
from emucoll.harness.scaling.validate import scoreboard
from emucoll.harness.scaling.validate.published import (
    compare_phases,
    compare_ratios,
    compare_totals,
    excess_over_trend_s,
    fit_constant,
    scaled_total_s,
)
from emucoll.harness.scaling.validate.report import build_report
from emucoll.harness.scaling.validate.run import (
    _cancellation_warnings,
    _out_of_range_warnings,
    validate,
)
from emucoll.harness.scaling.validate_schema import ValidateResult, ValidateSpec
from emucoll.harness.spec.profiles.loader import Value

SIZES = (8192, 32768, 98304)


def published(*totals: float) -> dict[str, Value]:
    return {
        f"nccl.{n}": Value(total, total, total, "somebody", "somebody")
        for n, total in zip(SIZES, totals, strict=True)
    }


def line(per_rank: float) -> dict[int, float]:
    """A total of so much a rank."""
    return {n: per_rank * n for n in SIZES}


def test_totals_that_match_the_model_have_no_residual() -> None:
    exact = published(*(3.0 + 1e-3 * n for n in SIZES))
    draws = [line(each) for each in (0.9e-3, 1e-3, 1.1e-3)]
    rows = compare_totals("nccl", exact, fit_constant(line(1e-3), draws, 3.0 + 8.192))
    assert [row.knob_value_s for row in rows] == pytest.approx([3.0] * 3)
    assert [row.residual for row in rows] == pytest.approx([0.0] * 3, abs=1e-12)
    assert all(row.inside for row in rows)
    assert [row.fitted for row in rows] == [True, False, False]
    assert rows[0].low_s == pytest.approx(rows[0].high_s)  # every draw has a knob of its own
    assert rows[2].low_s < rows[2].published_s < rows[2].high_s


def test_totals_outside_the_interval_are_marked() -> None:
    rows = compare_totals(
        "nccl", published(11.2, 40.0, 300.0), fit_constant(line(1e-3), [line(1e-3)] * 3, 11.2)
    )
    assert [row.inside for row in rows] == [True, False, False]
    assert rows[2].residual == pytest.approx((98.304 + 11.2 - 8.192) / 300.0 - 1)


def test_a_total_above_the_line_between_its_neighbours_is_reported() -> None:
    """Between 10 s and 100.112 s the line is at 34.576 s."""
    rows = compare_totals(
        "nccl", published(10.0, 40.0, 100.112), fit_constant(line(1e-3), [line(1e-3)], 10.0)
    )
    assert [excess_over_trend_s(rows, row) for row in rows] == pytest.approx([0.0, 5.424, 0.0])
    (warning,) = _out_of_range_warnings(rows)
    assert "nccl at 32,768 ranks lies 5.4 s above the straight line" in warning.text


def test_the_ratio_of_two_systems_is_surer_than_either() -> None:
    """A cluster that is twice as slow is so for both."""
    draws = [line(each) for each in (1e-3, 2e-3)]
    fitted = {
        "nccl": fit_constant(
            line(3e-3), [{n: 3 * s for n, s in each.items()} for each in draws], 0.0
        ),
        "ncclx": fit_constant(line(1e-3), draws, 0.0),
    }
    for ratio in compare_ratios(fitted, published_values()):
        assert (ratio.low, ratio.projected, ratio.high) == pytest.approx((3.0, 3.0, 3.0))
    assert ratio.published == pytest.approx(265 / 24)


def test_a_constant_is_never_negative() -> None:
    (row, *_) = compare_totals(
        "nccl", published(1.0, 2.0, 3.0), fit_constant(line(1e-3), [line(1e-3)], 1.0)
    )
    assert (row.knob_value_s, row.projected_s) == (0.0, pytest.approx(8.192))


def simulated(task: Task) -> Times:
    """Stand in for virtual time: 0.2 ms a rank of bootstrap, 0.4 of AllGathers, 0.05 of rest."""
    n = task.spec.nranks
    phases = {"bootstrap": 0.2e-3 * n, "allgathers": 0.4e-3 * n, "rest": 0.05e-3 * n}
    return Times(0.65e-3 * n, phases, dict.fromkeys(phases))


@pytest.fixture
def compared(monkeypatch: pytest.MonkeyPatch) -> ValidateResult:
    """The result of `validate --published` if plans took the times of `simulated`."""
    monkeypatch.setattr(comparison, "simulate", simulated)
    monkeypatch.setattr(scoreboard, "read_real_figures", lambda: scoreboard.RealFigures([], []))
    monkeypatch.setattr(
        Simulators, "simulate_all", lambda _self, tasks, _done: [simulated(task) for task in tasks]
    )
    return validate(ValidateSpec(published=True), Silent())


def test_nothing_but_the_constant_is_added_to_a_plans_time(compared: ValidateResult) -> None:
    totals = [row.projected_s for row in compared.published if row.system == "nccl"]
    assert totals == pytest.approx([14.5 + 0.65e-3 * (n - 8192) for n in SIZES])


def test_every_figure_says_what_it_is_based_on(compared: ValidateResult) -> None:
    assert [row.basis for row in compared.published] == ["reconstructed"] * 6
    assert [ratio.basis for ratio in compared.published_ratios] == ["reconstructed"] * 2
    predicted = [row.phase for row in compared.published_phases if row.basis == "predicted"]
    assert predicted == ["bootstrap"]  # the inputs of the others changed while the line was known
    lines = render_full(build_report(compared)).splitlines()
    assert max(map(len, lines)) <= 100
    assert [line.split()[-1] for line in lines if not line.startswith("#")] == ["reconstructed"] * 6
    words = " ".join(line.lstrip("# ") for line in lines)
    for origin in (
        "fitted to the total at 8,192",
        "measured in the real library",
        "cpu.store_read",
        "#1791",
    ):
        assert origin in words


def test_the_scoreboard_has_metas_figures_without_the_constant(compared: ValidateResult) -> None:
    *totals, timing_line = compared.scoreboard
    assert [job.figures[0].projected_s for job in totals] == pytest.approx(
        [0.65e-3 * n for n in SIZES * 2]
    )
    assert [job.figures[0].real_s for job in totals] == [14.5, 55.7, 265, 3.97, 11.89, 24]
    assert [figure.verdict for figure in timing_line.figures] == ["miss", "miss", "miss", "ok"]


def test_the_verdict_counts_the_times_that_the_model_comes_close_to(
    compared: ValidateResult,
) -> None:
    verdicts = [figure.verdict for job in compared.scoreboard for figure in job.figures]
    (statement,) = build_report(compared).verdict
    assert f"for {verdicts.count('ok')} of 10 published times" in statement.text
    assert statement.text.endswith("for 0 of 1."), "only the timing line's bootstrap is predicted"


def test_the_timing_line_is_compared_phase_by_phase(compared: ValidateResult) -> None:
    phases = {row.phase: (row.published_s, row.projected_s) for row in compared.published_phases}
    assert phases == {
        "bootstrap": pytest.approx((46.74, 19.6608)),
        "allgathers": pytest.approx((9.12, 39.3216)),
        "other": pytest.approx((2.10, 4.9152)),
        "total": pytest.approx((57.96, 63.8976)),
    }
    warnings = {warning.code: warning.text for warning in compared.warnings}
    assert "0.42 times the real bootstrap and 4.3 times" in warnings["errors-cancel"]


@pytest.mark.parametrize(
    ("bootstrap_s", "allgathers_s"),
    [(45.0, 10.0), (50.0, 20.0), (20.0, 200.0)],
    ids=["both agree", "one misses", "the total misses too"],
)
def test_no_warning_for_errors_that_do_not_cancel(bootstrap_s: float, allgathers_s: float) -> None:
    phases = {"bootstrap": bootstrap_s, "allgathers": allgathers_s}
    times = Times(bootstrap_s + allgathers_s + 2, phases, dict.fromkeys(phases))
    assert _cancellation_warnings(compare_phases(times, published_values())) == []


@pytest.mark.full
@pytest.mark.timeout(900)
def test_the_model_misses_nccls_largest_total_and_the_phases_of_the_timing_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The expected times are sums of the cluster file's values."""
    monkeypatch.setattr(comparison, "SAMPLES", 4)
    result = validate(ValidateSpec(published=True), Silent())
    n = 98304
    pairs = n * n / 2
    stagger_s, ring_check_s, pair_loop_s = n * 1e-3, 16 * pairs * 0.55e-9, pairs * 1.7e-9
    tables_s = 16 * n * 1.54e-6
    # A step is a size and then a block. Seven of eight links are within a host.
    allgather_s = n * 2 * ((7 * 15e-6 + 50e-6) / 8 + 5e-6 + 5e-6)
    # After the last check-in the root dials every rank in turn, which takes a round trip at least.
    root_s = n * (2 * 50e-6 + 15e-6 + 5e-6)
    (largest,) = (row for row in result.published if (row.system, row.n) == ("nccl", n))
    assert largest.projected_s - largest.knob_value_s == pytest.approx(
        stagger_s + root_s + 5 * allgather_s + ring_check_s + pair_loop_s + tables_s, rel=0.03
    )
    assert (largest.published_s, largest.inside) == (265, False)
    phases = {row.phase: row.projected_s for row in result.published_phases}
    assert phases["bootstrap"] == pytest.approx(n / 7000 + allgather_s, rel=0.05)
    assert phases["allgathers"] == pytest.approx(2 * allgather_s + ring_check_s, rel=0.05)
    assert {warning.code for warning in result.warnings} == {"outside", "errors-cancel"}
    figures = scoreboard.read_real_figures()
    names = {entry.name for entry in (*figures.jobs, *figures.stories)}
    assert names < {job.name for job in result.scoreboard}


def test_parts_change_as_they_did_at_few_ranks() -> None:
    within = {"bootstrap": None, "bootstrap.ring": "bootstrap", "rest": None}
    base = Times(3.0, {"bootstrap": 2.0, "bootstrap.ring": 1.5, "rest": 1.0}, within)
    changed = Times(4.0, {"bootstrap": 3.5, "bootstrap.ring": 3.0, "rest": 1.0}, within)
    large = Times(33.0, {"bootstrap": 20.0, "bootstrap.ring": 18.0, "rest": 10.0}, within)
    # The ring twice as long: 36 + 2 + 10 in the mean, of which the total was 33 / 30.
    assert scaled_total_s(large, base, changed) == pytest.approx(48.0 * 33 / 30)
