"""Who is to blame together is named together."""

import pytest

from emucoll.harness.report.rank_ranges import name_ranks


@pytest.mark.parametrize(
    ("ranks", "nranks", "name"),
    [
        ([5], 64, "rank 5"),
        ([5], 6, "rank 5"),
        ([3, 2], 64, "ranks 2 and 3"),
        ([2, 3, 4, 9], 64, "ranks 2 to 4 and 9"),
        (range(2, 10), 64, "ranks 2 to 9"),
        (range(8, 16), 64, "host 1 (ranks 8 to 15)"),
        ([*range(8, 16), *range(32, 48)], 64, "hosts 1, 4 and 5 (ranks 8 to 15 and 32 to 47)"),
        ([*range(8, 16), 20], 64, "ranks 8 to 15 and 20"),
        ([16, 17, 18], 19, "host 2 (ranks 16 to 18)"),
        (range(12), 12, "all 12 ranks"),
        ([0], 1, "rank 0"),
        (range(1, 41, 2), 64, "ranks 1, 3, 5, 7, 9, 11 and 14 more"),
    ],
)
def test_names(ranks: list[int], nranks: int, name: str) -> None:
    assert name_ranks(ranks, nranks, 8) == name


def test_where_each_rank_has_a_host_hosts_say_nothing_more() -> None:
    assert name_ranks([4, 5], 64, 1) == "ranks 4 and 5"
