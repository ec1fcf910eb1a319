"""Compares the time left that real runs estimate with the time that they then take."""

import statistics
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from emucoll.api import spec
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime import run as worlds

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
        """See Silent."""
        self.told[stage].append((time.monotonic(), time_left_s))

    def told_by_true(self, stage: str, whole_s: float, part: float) -> float:
        """Return the time left that was told nearest to this part of a stage, by the true one."""
        began = self.told[stage][0][0]
        at, left_s = min(self.told[stage], key=lambda each: abs(each[0] - began - part * whole_s))
        assert left_s is not None, f"nothing was told at {part} of {stage}"
        return left_s / (began + whole_s - at)


JOBS: dict[str, tuple[dict[str, Any], int]] = {
    # A fast machine forms this ring in a second, so a single run's ratio is very noisy. With half
    # as many ranks, the first quarter is mostly warm-up, and its estimate is twice too long.
    "ring": ({"np": 12288, "allgather": "ring", "steps": 128}, 7),
    # With records of 28 bytes this one ends within a second, and no shorter time is estimated.
    "pipelined": ({"np": 6144, "allgather": "ring-pipelined", "record_bytes": 512}, 5),
    "root": ({"np": 6144, "formation": "nccl-root", "allgather": "ring-bidir", "steps": 32}, 5),
    "98304": ({"np": 98304, "allgather": "ring-pipelined"}, 1),
}
"""The options of each job, and how often it runs."""


def estimated_over_true(job: str) -> dict[str, float]:
    """Return the median ratio of the estimated time left to the true one, after each quarter."""
    options, runs = JOBS[job]
    ratios = defaultdict(list)
    for _ in range(runs):
        recorded = Recorded()
        result = worlds.run(spec(**options), recorded)
        assert result.ok and result.formation is not None
        stages = {"forming": result.formation.seconds, "gathering": result.allgathers[0].seconds}
        for stage, whole_s in stages.items():
            for part in PARTS:
                ratios[f"{stage} at {part:.0%}"].append(recorded.told_by_true(stage, whole_s, part))
    medians = {moment: statistics.median(each) for moment, each in ratios.items()}
    assert all(1 / 1.5 < ratio < 1.5 for ratio in medians.values()), medians
    return medians
