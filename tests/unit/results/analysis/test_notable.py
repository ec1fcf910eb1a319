"""Who is worth a look."""

import numpy as np

from emucoll.harness.results.analysis.notable_ranks import (
    extreme_ranks,
    label_notable_ranks,
    natural_sort_key,
)

TOTALS = np.array([5.0, 1.0, 4.0, 9.0, 2.0, 3.0, 6.0, 7.0, 8.0, 4.5])


def test_the_extremes() -> None:
    assert extreme_ranks(range(10), TOTALS) == {"slowest": 3, "median": 9, "fastest": 1}
    assert extreme_ranks([7], np.array([1.0])) == {"slowest": 7, "median": 7, "fastest": 7}
    assert extreme_ranks([], np.array([])) == {}


def test_default_ranks_are_labelled() -> None:
    assert label_notable_ranks(range(10), TOTALS, 4, None) == {
        0: "rank 0 (leader of host 0)",
        1: "rank 1 (fastest)",
        3: "rank 3 (slowest)",
        4: "rank 4 (leader of host 1)",
        8: "rank 8 (leader of host 2)",
        9: "rank 9 (median)",
    }


def test_requested_ranks_are_labelled() -> None:
    names = label_notable_ranks(range(10), TOTALS, 1, (7, 3))
    assert list(names.items()) == [(3, "rank 3 (slowest)"), (7, "rank 7")]


def test_external_ranks_are_skipped() -> None:
    ranks = [1, 2, 5, 6, 7]
    names = label_notable_ranks(ranks, np.array([3.0, 1.0, 2.0, 5.0, 4.0]), 2, None)
    assert names == {
        1: "rank 1 (median)",
        2: "rank 2 (fastest, leader of host 1)",
        6: "rank 6 (slowest, leader of host 3)",
    }


def test_a_single_rank_is_every_extreme() -> None:
    assert label_notable_ranks([0], np.array([1.0]), 8, None) == {
        0: "rank 0 (slowest, median, fastest, leader of host 0)"
    }


def test_numbers_in_names_sort_numerically() -> None:
    names = ["worker 10", "store", "worker 9", "root", "worker 100"]
    assert sorted(names, key=natural_sort_key) == [
        "root",
        "store",
        "worker 9",
        "worker 10",
        "worker 100",
    ]
