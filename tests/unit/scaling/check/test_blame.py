"""When a run that emucoll has stopped is the fault of the change."""

from typing import Any

import pytest

from emucoll.harness.scaling.check.decide.endings import is_change_to_blame
from emucoll.harness.scaling.estimate.schema import SizeRun

BASE: dict[str, Any] = {"n": 1024, "cpu_s": 10.0, "peak_rss_bytes": 1000, "reached_s": 5.0}


@pytest.mark.parametrize(
    ("changes", "is_blamed"),
    [
        ({"cpu_s": 19.0, "peak_rss_bytes": 1900, "reached_s": 5.4}, False),
        ({"cpu_s": 21.0}, True),
        ({"peak_rss_bytes": 2100}, True),
        ({"reached_s": 5.6}, True),
        ({"cpu_s": 100.0, "is_expected": True}, False),
    ],
)
def test_only_an_unforeseen_stop_with_clearly_more_work_is_blamed(
    changes: dict[str, Any], is_blamed: bool
) -> None:
    stopped = SizeRun(outcome="too-slow", **BASE | {"is_expected": False} | changes)
    assert is_change_to_blame(stopped, SizeRun(outcome="finished", **BASE)) == is_blamed
    assert not is_change_to_blame(stopped, SizeRun(outcome="too-slow", **BASE))
