"""The defaults of a search for faults."""

import pytest

from emucoll.harness.resilience.ft.search_spec import SearchSpec


@pytest.mark.parametrize(("nranks", "crashes"), [(2, 1), (3, 1), (4, 1), (5, 2), (6, 2), (7, 3)])
def test_fewer_than_half_of_the_ranks_may_crash_but_at_least_one(nranks: int, crashes: int) -> None:
    assert SearchSpec(program="mine:main", nranks=nranks).allowed_crashes == crashes
