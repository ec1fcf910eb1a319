"""Which absent rank is started because it would sleep longer than the real ones."""

from types import SimpleNamespace
from typing import Any

import pytest

from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.messages import Operand, RankBranch
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.unlike_ranks import UnlikeRanks


@pytest.mark.parametrize(
    ("seconds", "started"), [("v0 % 100 * 0.1", [99]), ("v0 * 0.1", []), ("str(v0)", [])]
)
def test_the_longest_sleeper_is_started_unless_it_is_real(seconds: str, started: list[int]) -> None:
    roster: Any = SimpleNamespace(recording=Recording(1024, "2.13.0"))  # a real one needs PyTorch
    views = {
        rank: RankBranch(seconds, seconds, [Operand(rank, is_of_rank=True)], is_sleep=True)
        for rank in (0, 637, 1023)
    }
    assert UnlikeRanks(roster, JobShape(1024, 8))._longest_sleeper(views) == started
