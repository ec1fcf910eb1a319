"""A deadline that passes while calculated steps are under way."""

import pytest

from emucoll import api
from emucoll.harness.formatting import format_duration


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("formation", ["tcpstore", "nccl-root"])
def test_no_rank_is_blamed_for_a_run_that_is_only_slow(formation: str) -> None:
    options = {"np": 1024, "formation": formation, "allgather": "ring", "world": "virtual"}
    whole = api.run(api.spec(**options))
    error = api.run(api.spec(**options, deadline=0.99 * whole.total_s)).error
    assert (error.code, error.rank, error.peer) == ("deadline", None, None)
    assert format_duration(whole.total_s) in error.evidence
