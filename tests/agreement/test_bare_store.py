"""A program makes as many requests in emucoll as in the bare simulation of the benchmarks."""

import pytest

from benchmarks.bare_store import BareStore
from emucoll.api import run, spec


@pytest.mark.full
def test_both_sides_of_the_benchmark_make_the_same_requests() -> None:
    program = "benchmarks.bare_store:start_up"
    result = run(spec(np=100, world="virtual", cluster="h100-roce-98k", program=program))
    bare = BareStore()
    bare.run(100)
    assert result.ok and result.work.ranks.requests == bare.requests
