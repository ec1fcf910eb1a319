"""The time left that real runs tell, beside the time that they then take."""

import statistics
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import pytest

from emucoll.api import spec
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime import run as worlds

pytestmark = [pytest.mark.scale, pytest.mark.alone, pytest.mark.timeout(1800)]

PARTS = (0.25, 0.5, 0.75)


class Recorded(Silent):
    """Keeps when which time left was told, by stage."""

    def __init__(self) -> None:
        super().__init__()
        self.told: dict[str, list[tuple[float, float | None]]] = defaultdict(list)

    def update(
        self,
        phase_counts: Mapping[str, int],
        nranks: int,
        stage: str,
        fraction: float,
        time_left_s: float | None = None,
    ) -> None:
        self.told[stage].append((time.monotonic(), time_left_s))

    def told_by_true(self, stage: str, whole_s: float, part: float) -> float:
        """Return the time left that was told nearest to this part of a stage, by the true one."""
        began = self.told[stage][0][0]
        at, left_s = min(self.told[stage], key=lambda each: abs(each[0] - began - part * whole_s))
        assert left_s is not None, f"nothing was told at {part} of {stage}"
        return left_s / (began + whole_s - at)


@pytest.mark.parametrize(
    ("options", "runs"),
    [
        ({"np": 6144, "allgather": "ring", "steps": 256}, 3),
        # With records of 28 bytes this one is over within a second, and less is never told.
        ({"np": 6144, "allgather": "ring-pipelined", "record_bytes": 512}, 5),
        ({"np": 6144, "formation": "nccl-root", "allgather": "ring-bidir", "steps": 32}, 5),
        ({"np": 98304, "allgather": "ring-pipelined"}, 1),
    ],
    ids=["ring", "pipelined", "root", "98304"],
)
def test_the_time_left_is_right_within_a_half(
    options: dict[str, Any], runs: int, bounded_scale: bool
) -> None:
    if bounded_scale:
        pytest.skip("recorded curves stand for it in the bounded run")
    ratios = defaultdict(list)
    for _ in range(runs):
        recorded = Recorded()
        result = worlds.run(spec(**options), recorded)
        assert result.ok and result.formation is not None
        stages = {"forming": result.formation.seconds, "gathering": result.allgathers[0].seconds}
        for stage, whole_s in stages.items():
            for part in PARTS:
                ratios[stage, part].append(round(recorded.told_by_true(stage, whole_s, part), 2))
    print(dict(ratios))
    assert all(1 / 1.5 < statistics.median(each) < 1.5 for each in ratios.values())
