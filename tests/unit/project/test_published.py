"""One knob, fitted at the smallest size, and what is left over at the others."""

import pytest

from emucoll.harness.project.beside_published import (
    excess_over_trend_s,
    fit,
    ratios_of,
    rows_of,
    scaled_total_s,
)
from emucoll.harness.project.published import (
    published_values,
    topology_at_largest,
    topology_s,
)
from emucoll.harness.project.simulate import Times
from emucoll.harness.project.validate import _out_of_range_warnings
from emucoll.harness.values.file import Value

SIZES = (8192, 32768, 98304)


def published(*totals: float) -> dict[str, Value]:
    return {
        f"nccl.{n}": Value(total, total, total, "somebody", "somebody")
        for n, total in zip(SIZES, totals, strict=True)
    }


def line(per_rank: float) -> dict[int, float]:
    """A total of so much a rank."""
    return {n: per_rank * n for n in SIZES}


def test_what_the_model_has_is_left_with_no_residual() -> None:
    exact = published(*(3.0 + 1e-3 * n for n in SIZES))
    draws = [line(each) for each in (0.9e-3, 1e-3, 1.1e-3)]
    rows = rows_of("nccl", exact, fit(line(1e-3), draws, 3.0 + 8.192))
    assert [row.knob_value_s for row in rows] == pytest.approx([3.0] * 3)
    assert [row.residual for row in rows] == pytest.approx([0.0] * 3, abs=1e-12)
    assert all(row.inside for row in rows)
    assert [row.fitted for row in rows] == [True, False, False]
    assert rows[0].low_s == pytest.approx(rows[0].high_s)  # every draw has a knob of its own
    assert rows[2].low_s < rows[2].published_s < rows[2].high_s


def test_a_miss_is_a_miss() -> None:
    rows = rows_of("nccl", published(11.2, 40.0, 300.0), fit(line(1e-3), [line(1e-3)] * 3, 11.2))
    assert [row.inside for row in rows] == [True, False, False]
    assert rows[2].residual == pytest.approx((98.304 + 11.2 - 8.192) / 300.0 - 1)


def test_what_no_sum_of_growing_parts_can_explain_is_bounded() -> None:
    """Between 10 s and 100.112 s the line is at 34.576 s."""
    rows = rows_of("nccl", published(10.0, 40.0, 100.112), fit(line(1e-3), [line(1e-3)], 10.0))
    assert [excess_over_trend_s(rows, row) for row in rows] == pytest.approx([0.0, 5.424, 0.0])
    (warning,) = _out_of_range_warnings(rows)
    assert "nccl at 32768 lies 5.4 s above the line between its neighbours" in warning.text


def test_the_ratio_of_two_systems_is_surer_than_either() -> None:
    """A cluster that is twice as slow is so for both."""
    draws = [line(each) for each in (1e-3, 2e-3)]
    fitted = {
        "nccl": fit(line(3e-3), [{n: 3 * s for n, s in each.items()} for each in draws], 0.0),
        "ncclx": fit(line(1e-3), draws, 0.0),
    }
    for ratio in ratios_of(fitted, published_values()):
        assert (ratio.low, ratio.projected, ratio.high) == pytest.approx((3.0, 3.0, 3.0))
    assert ratio.published == pytest.approx(265 / 24)


def test_a_constant_is_never_negative() -> None:
    (row, *_) = rows_of("nccl", published(1.0, 2.0, 3.0), fit(line(1e-3), [line(1e-3)], 1.0))
    assert (row.knob_value_s, row.projected_s) == (0.0, pytest.approx(8.192))


def test_topology_work_goes_through_both_published_points() -> None:
    values = published_values()
    at_most = topology_at_largest(values)
    assert topology_s(values, at_most.value, 49152) == pytest.approx(10.0)
    assert topology_s(values, at_most.value, 98304) == pytest.approx(95.0)
    # At the low end of its range it grows by n².
    assert topology_s(values, at_most.low, 24576) == pytest.approx(2.5)


def test_parts_change_as_they_did_at_few_ranks() -> None:
    within = {"bootstrap": None, "bootstrap.ring": "bootstrap", "rest": None}
    base = Times(3.0, {"bootstrap": 2.0, "bootstrap.ring": 1.5, "rest": 1.0}, within)
    changed = Times(4.0, {"bootstrap": 3.5, "bootstrap.ring": 3.0, "rest": 1.0}, within)
    large = Times(33.0, {"bootstrap": 20.0, "bootstrap.ring": 18.0, "rest": 10.0}, within)
    # The ring twice as long: 36 + 2 + 10 in the mean, of which the total was 33 / 30.
    assert scaled_total_s(large, base, changed) == pytest.approx(48.0 * 33 / 30)
